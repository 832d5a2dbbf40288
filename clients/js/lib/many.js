// Requests for many keys: batches and listings.
"use strict";

const { IncompleteResponse, StoreError, setMessage, withOutcome } = require("./errors.js");
const { keyField, keyOf, sortKeys } = require("./keys.js");
const rest = require("./rest.js");
const { now } = require("./time.js");

/** @import { Consistency, Entry, ListOptions } from "./shapes.js" */
/** @import { SendOptions, Transport } from "./transport.js" */
/**
 * @typedef {object} Listener
 * @property {(index: number, result: any) => void} onResult
 * @property {(index: number, error: StoreError) => void} onError Called for an operation that has
 *   failed permanently, or that may have been applied when the whole batch fails.
 */

const KEYS_MAX = 1000;
// The longest timeout that a node accepts, in seconds.
const NODE_TIMEOUT_MAX = 60;
// A node accepts batches of 16 MiB, but a smaller one can finish within a single attempt.
const LENGTH_MAX = 2 * 2 ** 20;
// After a slow download, little time is left and TCP starts over on a new connection. So the page
// size drops sharply, and then doubles with each page, like TCP's own window.
const PAGE_SHRINK_FACTOR = 128;

/** @param {any} result */
const didNotFit = (result) => result.problem?.code === "batch-answer-full";

/** @param {any} result */
const isOmitted = (result) => result.problem?.code === "value-omitted";

/** @param {any} result */
const isDone = (result) =>
  !result.problem ||
  result.problem.code === "no-such-key" ||
  result.status === 412 ||
  didNotFit(result) ||
  isOmitted(result);

/** @param {any} result */
const errorOf = ({ status, problem }) => rest.errorOfProblem(status, problem);

/**
 * Returns each operation's result. Failed operations are retried, and the timeout restarts whenever
 * an operation succeeds.
 * @param {Transport} transport
 * @param {{op: string, key: string}[]} operations
 * @param {SendOptions & {nodeTimeout?: number, omitsLarge?: boolean}} [sendOptions]
 * @param {Listener} [listener] With a listener, an operation's permanent error does not stop the
 *   others.
 * @returns {Promise<any[]>}
 */
async function batch(transport, operations, sendOptions, listener) {
  const encoded = operations.map(({ key, ...fields }) =>
    JSON.stringify({ ...fields, ...keyField(key) }),
  );
  const isWrite = operations[0]?.op !== "get";

  // Give the node a shorter timeout, so that partial results arrive before we give up.
  const timeout = sendOptions?.timeout ?? transport.timeout;
  const attemptTimeout = Math.min(transport.attemptTimeout, timeout / 2, NODE_TIMEOUT_MAX);
  const nodeTimeout = Math.min(
    sendOptions?.nodeTimeout ?? (attemptTimeout * 2) / 3,
    NODE_TIMEOUT_MAX,
  );
  const path = rest.target("/batch", {
    timeout: rest.duration(Math.max(nodeTimeout, 0.05)),
    omit_large: sendOptions?.omitsLarge ? "true" : undefined,
  });

  /** @type {any[]} */
  const results = [];
  // The indexes of the unfinished operations. The request contains the first `batchSize`.
  const pending = [...encoded.keys()];
  /** The indexes of the writes that have had an attempt with an unknown outcome. */
  const uncertain = new Set();
  /** The operations below this index have had an attempt. */
  let attemptedCount = 0;
  let batchSize = 0;
  let batchSizeMax = KEYS_MAX;
  /** @type {rest.Request} */
  const request = {
    method: "POST",
    path,
    headers: { "Content-Type": "application/json" },
    inspect,
  };

  /** @param {StoreError} error */
  const mayRetry = (error) =>
    error.isTransient && !(error.mayBeApplied && sendOptions?.stopsIfUncertain);

  /** @param {any} result */
  const isFinal = (result) => isDone(result) || Boolean(listener && !mayRetry(errorOf(result)));

  function fill() {
    let length = encoded[pending[0]].length;
    for (batchSize = 1; batchSize < Math.min(batchSizeMax, pending.length); batchSize++) {
      // A node takes every write in a retry for one that has had an attempt.
      if (request.firstAttemptAt !== undefined && pending[batchSize] >= attemptedCount) break;
      length += encoded[pending[batchSize]].length;
      if (length > LENGTH_MAX) break;
    }

    const indexes = pending.slice(0, batchSize);
    attemptedCount = Math.max(attemptedCount, indexes[batchSize - 1] + 1);
    if (isWrite) request.writtenKeys = indexes.map((index) => operations[index].key);
    request.body = `{"ops":[${indexes.map((index) => encoded[index])}]}`;
  }

  /** @param {rest.Response} response */
  function inspect(response) {
    const replies = /** @type {any[]} */ (rest.jsonOf(response).results);
    replies.forEach((reply, index) => (results[pending[index]] = reply));
    if (replies.some(isFinal)) return;

    const errors = replies.map(errorOf);
    throw Object.assign(errors.find((error) => !error.isTransient) ?? errors[0], {
      mayBeApplied: errors.some((error) => error.mayBeApplied),
    });
  }

  /**
   * @param {number[]} indexes
   * @param {StoreError} error
   */
  function recordFailure(indexes, error) {
    if (isWrite && error.mayBeApplied) for (const index of indexes) uncertain.add(index);
  }

  /**
   * A busy cluster or a slow link may still finish a smaller batch.
   * @param {number} elapsed
   * @param {StoreError} error
   */
  function onRetry(elapsed, error) {
    recordFailure(pending.slice(0, batchSize), error);
    if (elapsed > nodeTimeout / 2) batchSizeMax = Math.ceil(batchSize / 4);
    fill();
  }

  try {
    while (pending.length) {
      fill();
      const sentAt = now();
      await transport.request(request, { ...sendOptions, onRetry });

      const unfinished = [];
      for (const index of pending.splice(0, batchSize)) {
        const result = results[index];
        if (isDone(result)) {
          listener?.onResult(index, result);
        } else if (isFinal(result)) {
          listener?.onError(index, withOutcome(errorOf(result), uncertain.has(index)));
        } else {
          recordFailure([index], errorOf(result));
          unfinished.push(index);
        }
      }
      pending.unshift(...unfinished);

      // Operations that have had an attempt come first, and all fit into one batch.
      const isRetry = pending.slice(0, KEYS_MAX).some((index) => uncertain.has(index));
      request.firstAttemptAt = isRetry ? (request.firstAttemptAt ?? sentAt) : undefined;
      batchSizeMax = Math.min(2 * batchSizeMax, KEYS_MAX);
    }
  } catch (error) {
    if (!(error instanceof StoreError)) throw error;

    const uncertainIndexes = pending.filter((index) => uncertain.has(index));
    withOutcome(error, uncertainIndexes.length > 0 || (isWrite && results.some(isDone)));
    for (const index of uncertainIndexes) listener?.onError(index, error);
    throw error;
  }
  return results;
}

/**
 * Yields the state of each key, in order. The values that a node omits from a batch are read in
 * requests of their own when the caller is ready for them.
 * @param {Transport} transport
 * @param {string[]} keys
 * @param {Consistency | undefined} consistency
 * @param {SendOptions} [sendOptions]
 * @param {number} concurrency How many of those requests may run at once.
 * @returns {AsyncGenerator<rest.ReadResult>}
 */
async function* readMany(transport, keys, consistency, sendOptions, concurrency = 1) {
  /** The states that have not been yielded yet, by index. @type {Map<number, rest.ReadResult>} */
  const states = new Map();
  /** The indexes of the omitted values that have not been read yet. @type {Set<number>} */
  const omitted = new Set();

  /** @param {number} index */
  const needsBatch = (index) => !states.has(index) && !omitted.has(index);

  /** @param {number} start */
  async function readBatch(start) {
    const window = keys.slice(start, start + KEYS_MAX).map((_, offset) => start + offset);
    const indexes = window.filter(needsBatch);
    const operations = indexes.map((index) => ({ op: "get", key: keys[index], consistency }));
    const options = { ...sendOptions, omitsLarge: true };
    const replies = await batch(transport, operations, options).catch(explainOldNode);

    for (const [position, reply] of replies.entries()) {
      const index = indexes[position];
      if (isOmitted(reply)) omitted.add(index);
      else if (!didNotFit(reply)) states.set(index, stateOf(keys[index], reply));
    }
  }

  /** @param {number} first */
  async function readSeparately(first) {
    const indexes = [...new Set([first, ...omitted])].slice(0, concurrency);
    const group = indexes.map((index) => keys[index]);
    const found = await readConcurrently(transport, group, consistency, sendOptions);

    for (const [position, index] of indexes.entries()) {
      states.set(index, found[position]);
      omitted.delete(index);
    }
  }

  for (const index of keys.keys()) {
    if (needsBatch(index)) await readBatch(index);
    if (!states.has(index)) await readSeparately(index);

    yield /** @type {rest.ReadResult} */ (states.get(index));
    states.delete(index);
  }
}

/**
 * @param {StoreError} error
 * @returns {never}
 */
function explainOldNode(error) {
  if (error.code === "bad-parameters" && error.message.includes("unknown")) {
    const advice = "This package needs a3.store 0.14.0: upgrade the nodes first";
    setMessage(error, `${error.message}. ${advice}`);
  }
  throw error;
}

/**
 * The reads share the link, so one that fails among the others is repeated on its own.
 * @param {Transport} transport
 * @param {string[]} keys
 * @param {Consistency | undefined} consistency
 * @param {SendOptions} [sendOptions]
 */
async function readConcurrently(transport, keys, consistency, sendOptions) {
  /** @type {SendOptions["onRetry"]} */
  const giveUp = (_elapsed, error) => {
    throw error;
  };
  const options = keys.length > 1 ? { ...sendOptions, onRetry: giveUp } : sendOptions;
  const reads = keys.map((key) => readOne(transport, key, consistency, options));

  const states = [];
  for (const [index, outcome] of (await Promise.allSettled(reads)).entries()) {
    if (outcome.status === "fulfilled") states.push(outcome.value);
    else if (keys.length === 1 || outcome.reason.code === "closed") throw outcome.reason;
    else states.push(await readOne(transport, keys[index], consistency, sendOptions));
  }
  return states;
}

/**
 * @param {string} key
 * @param {any} result The result of a batch's read.
 * @returns {rest.ReadResult}
 */
const stateOf = (key, { record, version }) => ({
  key,
  version: record?.version ?? version ?? "",
  entry: record && rest.entryOfItem(record),
});

/**
 * Reads a key that a listing has reported without its value.
 * @param {Transport} transport
 * @param {string} key
 * @param {Consistency} consistency
 * @param {SendOptions} [sendOptions]
 */
async function readDamaged(transport, key, consistency, sendOptions) {
  const { entry, version } = await readOne(transport, key, consistency, sendOptions);
  // A deleted key would have the version of its tombstone.
  if (!version) {
    const message = `the record of "${key}" is lost. Write or delete the key`;
    throw new StoreError(message, 500, "store-damaged");
  }
  return entry;
}

/**
 * @param {Transport} transport
 * @param {string} key
 * @param {Consistency | undefined} consistency
 * @param {SendOptions} [sendOptions]
 * @returns {Promise<rest.ReadResult>}
 */
async function readOne(transport, key, consistency, sendOptions) {
  // `fetch` would remove these two keys from a URL.
  if (key === "." || key === "..") {
    const operations = [{ op: "get", key, consistency }];
    const [result] = await batch(transport, operations, sendOptions);
    if (didNotFit(result)) throw rest.errorOfProblem(result.status, result.problem);
    return stateOf(key, result);
  }

  const response = await transport.request(rest.read(key, {}, consistency), sendOptions);
  const version = response.headers["a3-version"] ?? "";
  return { key, version, entry: rest.entryOfResponse(key, response) };
}

/**
 * Yields each page's items and folders, up to the limit. A listing with values has no use for
 * folders, so they do not count toward its limit.
 * @param {Transport} transport
 * @param {string} prefix
 * @param {ListOptions & {values?: "true"}} options
 * @param {SendOptions} [sendOptions]
 * @returns {AsyncGenerator<{items: {key: string, key_base64?: string}[], folders: string[]}>}
 */
async function* pages(transport, prefix, options, sendOptions) {
  const { after, before, reverse, delimiter, values, consistency = "quorum" } = options;
  const attemptTimeout = Math.min(transport.attemptTimeout, transport.timeout / 2);
  const direction = reverse ? "true" : undefined;
  const query = { prefix, values, consistency, before, reverse: direction, delimiter };
  let remaining = options.limit ?? Infinity;
  let pageSize = KEYS_MAX;
  // Pages grow by this much, or a small limit would take a request for each folder.
  let skippedFolders = 0;

  for (let cursor = ""; cursor !== null && remaining > 0;) {
    pageSize = Math.min(pageSize, remaining + skippedFolders);
    // Going forward, the cursor replaces `after`.
    const position = cursor && !reverse ? { cursor } : { after, cursor };
    const path = () => rest.target("/kv", { ...query, limit: pageSize, ...position });
    const request = { method: "GET", path: path() };

    /**
     * A node that is slow to find keys shortens the page itself, so silence says nothing about the
     * page's size.
     * @param {number} elapsed
     * @param {StoreError} error
     */
    const onRetry = (elapsed, error) => {
      if (error instanceof IncompleteResponse && elapsed > attemptTimeout / 2)
        pageSize = Math.ceil(pageSize / PAGE_SHRINK_FACTOR);
      request.path = path();
    };

    const response = transport.request(request, { ...sendOptions, onRetry });
    const page = rest.jsonOf(await response.catch(explainOldNode));
    const items = page.items.slice(0, remaining);
    const folders = (page.common_prefixes ?? []).map(folderOf);
    yield { items, folders };

    remaining -= items.length;
    if (values) skippedFolders += folders.length;
    else remaining -= folders.length;
    cursor = page.next ?? null;
    pageSize = Math.min(2 * pageSize, KEYS_MAX);
  }
}

/** @param {{prefix: string, prefix_base64?: string}} commonPrefix */
const folderOf = ({ prefix, prefix_base64 }) => keyOf({ key: prefix, key_base64: prefix_base64 });

/**
 * Yields each page's keys and folders, in the order of the listing.
 * @param {Transport} transport
 * @param {string} prefix
 * @param {ListOptions} options
 * @returns {AsyncGenerator<string[]>}
 */
async function* keyPages(transport, prefix, options) {
  for await (const { items, folders } of pages(transport, prefix, options)) {
    const keys = items.map(keyOf);
    if (folders.length) {
      const names = sortKeys([...keys, ...folders]);
      yield options.reverse ? names.reverse() : names;
    } else {
      yield keys;
    }
  }
}

/**
 * @param {Transport} transport
 * @param {string} prefix
 * @param {ListOptions} options
 * @param {SendOptions} [sendOptions]
 * @returns {AsyncGenerator<Entry>}
 */
async function* entries(transport, prefix, options, sendOptions) {
  const { consistency = "quorum" } = options;
  const listing = pages(transport, prefix, { ...options, values: "true" }, sendOptions);
  for await (const { items } of listing) {
    for (const item of items) {
      const entry =
        rest.entryOfItem(item) ??
        (await readDamaged(transport, keyOf(item), consistency, sendOptions));
      if (entry) yield entry;
    }
  }
}

module.exports = { batch, didNotFit, entries, keyPages, readMany };
