// Requests for many keys: batches and listings.
"use strict";

const { StoreError } = require("./errors.js");
const rest = require("./rest.js");

/** @import { Consistency, Entry } from "./shapes.js" */
/** @import { Manner, Transport } from "./transport.js" */

// A node takes 16 MiB in a batch, but a smaller one fits into the time of an attempt.
const KEYS_MAX = 1000,
  LENGTH_MAX = 2 * 2 ** 20;

/** @param {any} result */
const isDone = (result) => !result.problem || result.problem.code === "no-such-key";

/**
 * Returns the result of each operation, and repeats those that fail. The timeout counts from the
 * last progress.
 * @param {Transport} transport
 * @param {{op: string, key?: string}[]} operations
 * @param {Manner} [manner]
 * @returns {Promise<any[]>}
 */
async function batch(transport, operations, manner) {
  const texts = operations.map((operation) => JSON.stringify(operation)),
    isWrite = operations[0]?.op !== "get";
  // The node must report its progress before the attempt ends.
  const seconds = (Math.min(transport.attemptTimeout, transport.timeout / 2, 60) * 2) / 3;
  const path = rest.target("/batch", { timeout: rest.duration(Math.max(seconds, 0.05)) });
  /** @type {any[]} */
  const results = [];
  // The indexes of the operations without a result. The first `sent` of them are in the request.
  const open = [...texts.keys()];
  let sent = 0,
    most = KEYS_MAX;
  /** @type {rest.Request} */
  const request = {
    method: "POST",
    path,
    headers: { "Content-Type": "application/json" },
    inspect,
  };

  function fill() {
    let length = texts[open[0]].length;
    for (
      sent = 1;
      sent < Math.min(most, open.length) && (length += texts[open[sent]].length) <= LENGTH_MAX;
    )
      sent++;
    if (isWrite)
      request.writtenKeys = open.slice(0, sent).flatMap((index) => operations[index].key ?? []);
    request.body = `{"ops":[${open.slice(0, sent).map((index) => texts[index])}]}`;
  }

  /** @param {rest.Response} response */
  function inspect(response) {
    const replies = /** @type {any[]} */ (rest.jsonOf(response).results);
    replies.forEach((reply, at) => (results[open[at]] = reply));
    if (replies.some(isDone)) return;
    const errors = replies.map(({ status, problem }) => rest.errorOfProblem(status, problem));
    throw Object.assign(errors.find((error) => !error.isTransient) ?? errors[0], {
      mayBeApplied: errors.some((error) => error.mayBeApplied),
    });
  }

  /**
   * A busy cluster or a slow link may still finish a smaller batch.
   * @param {number} spent
   */
  function onRetry(spent) {
    if (spent > seconds / 2) most = Math.ceil(sent / 4);
    fill();
  }

  try {
    for (; open.length; most = Math.min(2 * most, KEYS_MAX)) {
      fill();
      await transport.request(request, { ...manner, onRetry });
      open.unshift(...open.splice(0, sent).filter((index) => !isDone(results[index])));
    }
  } catch (error) {
    if (error instanceof StoreError) error.mayBeApplied ||= isWrite && results.some(isDone);
    throw error;
  }
  return results;
}

/**
 * @param {Transport} transport
 * @param {string[]} keys
 * @param {Consistency | undefined} consistency
 * @param {Manner} [manner]
 * @returns {Promise<rest.Found[]>}
 */
async function readMany(transport, keys, consistency, manner) {
  const results = await batch(
    transport,
    keys.map((key) => ({ op: "get", key, consistency })),
    manner,
  );
  return results.map(({ record, version }, at) => ({
    key: keys[at],
    version: record?.version ?? version ?? "",
    entry: record && rest.entryOfItem(record),
  }));
}

/**
 * Yields the items of each page, without keys that are not UTF-8, unless `hasAll` is set.
 * @param {Transport} transport
 * @param {string} prefix
 * @param {{limit?: number, values?: "true", hasAll?: boolean}} options
 * @param {Manner} [manner]
 * @returns {AsyncGenerator<{key: string, key_base64?: string}[]>}
 */
async function* pages(transport, prefix, { limit = Infinity, values, hasAll }, manner) {
  for (let cursor = ""; cursor !== null && limit > 0;) {
    const path = rest.target("/kv", { prefix, values, limit: Math.min(limit, KEYS_MAX), cursor });
    const page = rest.jsonOf(await transport.request({ method: "GET", path }, manner));
    const items = /** @type {any[]} */ (page.items).filter((item) => hasAll || !item.key_base64);
    yield items;
    limit -= items.length;
    cursor = page.next ?? null;
  }
}

/**
 * @param {Transport} transport
 * @param {string} prefix
 * @param {number} [limit]
 * @param {Manner} [manner]
 * @returns {AsyncGenerator<Entry>}
 */
async function* entries(transport, prefix, limit, manner) {
  for await (const items of pages(transport, prefix, { limit, values: "true" }, manner)) {
    for (const item of items) {
      const entry =
        rest.entryOfItem(item) ??
        (await readMany(transport, [item.key], "quorum", manner))[0].entry;
      if (entry) yield entry;
    }
  }
}

module.exports = { batch, entries, pages, readMany };
