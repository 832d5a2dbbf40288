// Follows the keys of a prefix: watches and mirrors.
"use strict";

const { StoreError, closedError, isTransient } = require("./errors.js");
const { keyOf } = require("./keys.js");
const { entries, readMany } = require("./many.js");
const redirects = require("./redirects.js");
const { ENTRY_METHODS, sortable, target } = require("./rest.js");
const { now, backoff, sleep } = require("./time.js");
const { STREAM_IDLE_TIMEOUT } = require("./transport.js");

/** @import { ReadResult } from "./rest.js" */
/** @import { Change, Entry, Mirror } from "./shapes.js" */
/** @import { SendOptions, Transport } from "./transport.js" */

// The keys per batch. Its size in bytes is limited by the node.
const READS_MAX = 200;

/**
 * FNV-1a. Values are compared too, because a restore can reuse a version for a different value.
 * @param {Uint8Array} bytes
 */
const checksum = (bytes) =>
  bytes.reduce((hash, byte) => Math.imul(hash ^ byte, 16777619), 2166136261);

class Watch {
  #transport;
  #prefix;
  #link;
  #stop = new AbortController();
  /**
   * Reads go to the node that serves the stream, or to whichever node last responded instead.
   * @type {SendOptions}
   */
  #sendOptions = {};
  /** Aborts the requests to the current cluster. */
  #clusterAbort = new AbortController();
  /** Called when the watch switches to or from a test cluster. */
  onRedirect = () => {};
  /** The last reported state of each key. @type {Map<string, {version: string, hash: number}>} */
  #known = new Map();
  #freshUntil = 0;
  /** All events up to this cursor have been reported. @type {string | undefined} */
  cursor;
  /** Whether the watch continues from a cursor, and does not know the keys before it. */
  #isResumed = false;
  #isFromNow = false;

  /**
   * @param {Transport} transport
   * @param {string} prefix
   */
  constructor(transport, prefix) {
    this.#transport = transport;
    this.#prefix = prefix;
    this.signal = this.#stop.signal;
    this.#link = transport.link;
    redirects.listeners.add(this.#followRedirect);
  }

  #followRedirect = () => {
    if (this.#link === this.#transport.link) return;
    this.#link = this.#transport.link;
    this.#freshUntil = 0;
    this.#clusterAbort.abort();
    this.onRedirect();
  };

  /** Makes the next listing report every key. */
  reset() {
    this.#known.clear();
  }

  get isStale() {
    return this.signal.aborted || now() >= this.#freshUntil;
  }

  close() {
    redirects.listeners.delete(this.#followRedirect);
    this.#stop.abort();
    this.#clusterAbort.abort();
  }

  /**
   * Once it has yielded `synced` or has resumed, it retries without a timeout.
   * @param {string} [cursor] Where to resume.
   * @param {boolean} fromNow Whether to yield `synced` without listing the keys.
   * @returns {AsyncGenerator<ReadResult | "synced">}
   */
  async *changes(cursor, fromNow = false) {
    this.#isFromNow = fromNow;
    for (let wasRedirected = false; !this.signal.aborted; wasRedirected = true) {
      this.cursor = wasRedirected ? undefined : cursor;
      this.#isResumed = this.cursor !== undefined;

      const { signal } = (this.#clusterAbort = new AbortController());
      yield* this.#changesAt(this.#link.nodes, signal, wasRedirected);
    }
  }

  /**
   * @param {import("./retries.js").Nodes} nodes
   * @param {AbortSignal} signal
   * @param {boolean} hasSynced
   * @returns {AsyncGenerator<ReadResult | "synced">}
   */
  async *#changesAt(nodes, signal, hasSynced) {
    /** @type {{node?: number}} */
    const affinity = {};
    this.#sendOptions = { signal, affinity };
    let isOpening = this.#isFromNow;

    for (let attempt = 0; !signal.aborted; await backoff(attempt++, signal)) {
      let streamNode = (affinity.node ??= nodes.defaultNode);
      try {
        let isSynced = this.cursor !== undefined;
        const path = target("/watch", { prefix: this.#prefix, cursor: this.cursor });
        for await (const { node, events } of this.#transport.events(path, this.#sendOptions)) {
          streamNode = affinity.node = node;
          hasSynced ||= this.#isResumed;
          if (!events.length) continue;

          if (isOpening) {
            // Without a cursor, a reconnect would hide a gap.
            this.cursor ??= events.find(({ id }) => id)?.id;
            if (this.cursor === undefined) continue;

            isOpening = false;
            isSynced = hasSynced = this.#isResumed = true;
            yield "synced";
          } else if (!isSynced) {
            // List only once the stream is open, so that it reports any change the listing misses.
            yield* this.#list();
            isSynced = hasSynced = true;
            if (events[0].name === "cursor") this.cursor = events[0].id;
            this.#markFresh();
            yield "synced";
          }

          for (let start = 0; start < events.length; start += READS_MAX)
            yield* this.#readChanges(events.slice(start, start + READS_MAX));
          this.#markFresh();

          // If reads had to fail over to another node, this node's events will be late too.
          if (affinity.node !== node) break;
        }

        // The stream has ended. Allow one second to reconnect before the watch counts as stale.
        this.#freshUntil = Math.min(this.#freshUntil, now() + 1);
        if (!hasSynced && attempt >= nodes.count)
          throw new StoreError("the watch received no events; is a proxy buffering them?");
      } catch (error) {
        this.#freshUntil = 0;
        if (signal.aborted) return;
        // A listing cannot tell a resumed watch which keys have been deleted.
        const isGone = error instanceof StoreError && error.status === 410;
        if (isGone && !this.#isResumed) this.cursor = undefined;
        else if (!hasSynced || !isTransient(error)) throw error;
      }

      if (affinity.node === streamNode) affinity.node = (streamNode + 1) % nodes.count;
    }
  }

  #markFresh() {
    this.#freshUntil = now() + STREAM_IDLE_TIMEOUT + 1;
  }

  /**
   * Yields the state of a key, if it differs from the reported one.
   * @param {ReadResult} found
   */
  *#report(found) {
    if (this.#clusterAbort.signal.aborted) return;

    const { key, entry } = found;
    const previous = this.#known.get(key);
    const state = entry && { version: sortable(entry.version), hash: checksum(entry.value) };
    if (state) this.#known.set(key, state);
    else this.#known.delete(key);

    if (state?.version !== previous?.version || state?.hash !== previous?.hash) yield found;
  }

  /** @param {{key: string, version: string}} change */
  #isNew({ key, version }) {
    return sortable(version) > (this.#known.get(key)?.version ?? "");
  }

  /**
   * Lists the prefix. Even older versions are accepted, because the cluster may have been restored
   * or replaced.
   */
  async *#list() {
    const missing = new Set(this.#known.keys());
    for await (const entry of entries(this.#transport, this.#prefix, {}, this.#sendOptions)) {
      missing.delete(entry.key);
      yield* this.#report({ key: entry.key, version: entry.version, entry });
    }

    for await (const found of readMany(this.#transport, [...missing], "quorum", this.#sendOptions))
      yield* this.#report(found);
  }

  /** @param {{name: string, data: any, id?: string}[]} events */
  async *#readChanges(events) {
    const cursorAfter = events.reduce((cursor, { id }) => id ?? cursor, this.cursor);
    let pending = events
      .filter(({ name }) => ["put", "delete", "expire"].includes(name))
      .map(({ name, data }) => ({ name, data: { key: keyOf(data), version: data.version } }))
      .filter(({ data }) => this.#isNew(data));

    // An event can arrive before its write reaches a majority. If that write fails, no read will
    // ever return it, so we stop trying at a deadline.
    const deadline = now() + Math.max(this.#transport.attemptTimeout, 3);
    for (let attempt = 0; pending.length; attempt++) {
      if (attempt) await backoff(attempt - 1, this.signal);
      const isLastAttempt = now() >= deadline;
      const keys = [...new Set(pending.map(({ data }) => data.key))];

      for await (const found of readMany(this.#transport, keys, "quorum", this.#sendOptions)) {
        const isAhead = (/** @type {typeof events[0]} */ { name, data }) =>
          !isLastAttempt &&
          sortable(data.version) > sortable(found.version) &&
          (name === "put" || found.entry);
        const eventsOfKey = pending.filter(({ data }) => data.key === found.key);
        const isSettled = !eventsOfKey.some(isAhead);
        pending = pending.filter((event) => event.data.key !== found.key || isAhead(event));

        // Only the last change gets the new cursor, because a caller may stop after any of them.
        if (!pending.length) this.cursor = cursorAfter;

        if (this.#isResumed && !found.entry && !this.#known.has(found.key))
          yield* deletionOfUnknownKey(eventsOfKey);
        else if (found.version ? this.#isNew(found) : isSettled) yield* this.#report(found);
      }
    }
    this.cursor = cursorAfter;
  }
}

/**
 * Yields a key's last deletion, because an earlier watch may have reported a value.
 * @param {{name: string, data: any}[]} events
 * @returns {Generator<ReadResult>}
 */
function* deletionOfUnknownKey(events) {
  const deletion = events.filter(({ name }) => name !== "put").pop();
  if (deletion) yield { key: deletion.data.key, version: deletion.data.version };
}

/**
 * Returns a map once the watch has filled it. From then on, errors only make the map stale until
 * the watch recovers.
 * @param {Watch} watch
 * @param {((change: Change & {key: string}) => unknown) | undefined} onChange
 * @param {(problem: string) => void} warn
 * @returns {Promise<Mirror>}
 */
function mirror(watch, onChange, warn) {
  const readOnlyMethod = {
    value() {
      throw new TypeError("a mirror is read-only: write to the store");
    },
  };
  /** @type {Map<string, Entry>} */
  const map = new Map();
  const set = map.set.bind(map);
  const remove = map.delete.bind(map);

  const properties = {
    set: readOnlyMethod,
    delete: readOnlyMethod,
    clear: readOnlyMethod,
    stale: { get: () => watch.isStale },
    close: { value: async () => watch.close() },
  };
  const view = /** @type {Map<string, Entry> & Mirror} */ (
    Object.defineProperties(map, properties)
  );
  let isFilled = false;

  /** @param {ReadResult} found */
  function apply(found) {
    if (found.entry) set(found.key, found.entry);
    else remove(found.key);

    if (!isFilled || !onChange) return;
    const change = Object.assign(changeOf(found, watch.cursor), { key: found.key });
    const notify = async () => onChange(change);
    notify().catch((error) => warn(`got an error from onChange: ${error?.stack ?? error}`));
  }

  // A test must not see the entries of another cluster.
  watch.onRedirect = () => {
    watch.reset();
    for (const key of [...map.keys()]) apply({ key, version: "" });
  };

  /** @param {(view: Mirror) => void} onFilled */
  async function follow(onFilled) {
    for (; !watch.signal.aborted; await sleep(1, watch.signal)) {
      try {
        for await (const found of watch.changes()) {
          if (found === "synced") {
            isFilled = true;
            onFilled(view);
          } else apply(found);
        }
      } catch (error) {
        if (!isFilled) throw error;
        warn(`is stale: ${error}`);
      }
    }
    if (!isFilled) throw closedError();
  }

  return new Promise(
    (resolve, reject) =>
      void follow(resolve)
        .finally(() => watch.close())
        .catch(reject),
  );
}

/**
 * @param {ReadResult | "synced"} found
 * @param {string | undefined} cursor
 * @returns {Change}
 */
function changeOf(found, cursor) {
  if (found === "synced") return { kind: "synced", cursor };

  const { key, entry, version } = found;
  // The last number of a version is odd only in the tombstone of an expired value.
  if (!entry) return { kind: "delete", key, version, expired: /[13579bdf]$/.test(version), cursor };

  const { value, expiresAt } = entry;
  const put = { kind: "put", key, value, version, expiresAt, cursor };
  return /** @type {Change} */ (Object.defineProperties(put, ENTRY_METHODS));
}

module.exports = { Watch, changeOf, mirror };
