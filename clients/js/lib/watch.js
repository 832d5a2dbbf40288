// Follows the keys of a prefix: watches and mirrors.
"use strict";

const { StoreError, closedError, isTransient } = require("./errors.js");
const { entries, readMany } = require("./many.js");
const redirects = require("./redirects.js");
const { sortable, target } = require("./rest.js");
const { now, pause, sleep } = require("./time.js");
const { SILENCE_MAX } = require("./transport.js");

/** @import { Found } from "./rest.js" */
/** @import { Change, Entry, Mirror } from "./shapes.js" */
/** @import { Manner, Transport } from "./transport.js" */

// Limits the values that are in memory at a time.
const READS_MAX = 200;

/**
 * FNV-1a. After a restore, a version may come again with another value.
 * @param {Uint8Array} bytes
 */
const checksum = (bytes) =>
  bytes.reduce((sum, byte) => Math.imul(sum ^ byte, 16777619), 2166136261);

class Watch {
  #transport;
  #prefix;
  #link;
  #stop = new AbortController();
  /**
   * Reads go to the node of the stream, or to the last one that has responded in its place.
   * @type {Manner}
   */
  #manner = {};
  /** Aborts the requests to the current cluster. */
  #leave = new AbortController();
  /** Runs when the watch moves to the cluster of a test, or back. */
  onRedirect = () => {};
  /** What has been reported. @type {Map<string, {version: string, sum: number}>} */
  #known = new Map();
  #freshUntil = 0;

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
    this.#leave.abort();
    this.onRedirect();
  };

  /** Makes the next listing report every key. */
  forget() {
    this.#known.clear();
  }

  get isStale() {
    return this.signal.aborted || now() >= this.#freshUntil;
  }

  close() {
    redirects.listeners.delete(this.#followRedirect);
    this.#stop.abort();
    this.#leave.abort();
  }

  /**
   * Once it has yielded `synced`, it retries without a timeout.
   * @returns {AsyncGenerator<Found | "synced">}
   */
  async *changes() {
    for (let hasMoved = false; !this.signal.aborted; hasMoved = true) {
      const { signal } = (this.#leave = new AbortController());
      yield* this.#changesAt(this.#link.nodes, signal, hasMoved);
    }
  }

  /**
   * @param {import("./retries.js").Nodes} nodes
   * @param {AbortSignal} signal
   * @param {boolean} hasBegun
   * @returns {AsyncGenerator<Found | "synced">}
   */
  async *#changesAt(nodes, signal, hasBegun) {
    /** @type {Manner} */
    const manner = { signal, onResponse: ({ node }) => (manner.first = node) };
    this.#manner = manner;
    let cursor;
    for (let attempt = 0; !signal.aborted; await pause(attempt++, signal)) {
      let streamNode = (manner.first ??= nodes.current);
      try {
        let isSynced = cursor !== undefined;
        for await (const { node, events } of this.#transport.events(
          target("/watch", { prefix: this.#prefix, cursor }),
          manner,
        )) {
          streamNode = manner.first = node;
          if (!events.length) continue;
          if (!isSynced) {
            // The watch has begun, so it reports all that the listing misses.
            yield* this.#list();
            isSynced = hasBegun = true;
            this.#refresh();
            yield "synced";
          }
          for (let at = 0; at < events.length; at += READS_MAX)
            yield* this.#follow(events.slice(at, at + READS_MAX));
          for (const { id } of events) cursor = id ?? cursor;
          this.#refresh();
          if (manner.first !== node) break; // A node that cannot read is late with its events, too.
        }
        // The stream has ended. The next one has a second to take over.
        this.#freshUntil = Math.min(this.#freshUntil, now() + 1);
        if (!hasBegun && attempt >= nodes.count)
          throw new StoreError("the watch sends no event: does a proxy buffer it?");
      } catch (error) {
        this.#freshUntil = 0;
        if (signal.aborted) return;
        if (error instanceof StoreError && error.status === 410) cursor = undefined;
        else if (!hasBegun || !isTransient(error)) throw error;
      }
      if (manner.first === streamNode) manner.first = (streamNode + 1) % nodes.count;
    }
  }

  #refresh() {
    this.#freshUntil = now() + SILENCE_MAX + 1;
  }

  /**
   * Yields the state of a key, if it differs from the reported one.
   * @param {Found} found
   */
  *#report(found) {
    if (this.#leave.signal.aborted) return;
    const { key, entry } = found,
      before = this.#known.get(key);
    const state = entry && { version: sortable(entry.version), sum: checksum(entry.value) };
    if (state) this.#known.set(key, state);
    else this.#known.delete(key);
    if (state?.version !== before?.version || state?.sum !== before?.sum) yield found;
  }

  /** @param {{key: string, version: string}} change */
  #isNew({ key, version }) {
    return sortable(version) > (this.#known.get(key)?.version ?? "");
  }

  /** Believes even older versions: the cluster may be restored, or a new one. */
  async *#list() {
    const missing = new Set(this.#known.keys());
    for await (const entry of entries(this.#transport, this.#prefix, Infinity, this.#manner)) {
      missing.delete(entry.key);
      yield* this.#report({ key: entry.key, version: entry.version, entry });
    }
    for (const found of await readMany(this.#transport, [...missing], "quorum", this.#manner))
      yield* this.#report(found);
  }

  /** @param {{name: string, data: any}[]} events */
  async *#follow(events) {
    let open = events.filter(
      ({ name, data }) =>
        ["put", "delete", "expire"].includes(name) && !data.key_base64 && this.#isNew(data),
    );
    // An event may come before a majority has its write. If the write fails, no read ever returns
    // it.
    const deadline = now() + Math.max(this.#transport.attemptTimeout, 3);
    for (let attempt = 0; open.length; attempt++) {
      if (attempt) await pause(attempt - 1, this.signal);
      const isLast = now() >= deadline,
        keys = [...new Set(open.map(({ data }) => data.key))];
      for (const found of await readMany(this.#transport, keys, "quorum", this.#manner)) {
        const isAhead = (/** @type {typeof events[0]} */ { name, data }) =>
          !isLast &&
          sortable(data.version) > sortable(found.version) &&
          (name === "put" || found.entry);
        open = open.filter((event) => event.data.key !== found.key || isAhead(event));
        if (found.version ? this.#isNew(found) : !open.some(({ data }) => data.key === found.key))
          yield* this.#report(found);
      }
    }
  }
}

/**
 * Returns a map once the watch has filled it. After that, no error ends it: it is stale until the
 * watch works again.
 * @param {Watch} watch
 * @param {((change: Change & {key: string}) => unknown) | undefined} onChange
 * @param {(problem: string) => void} warn
 * @returns {Promise<Mirror>}
 */
function mirror(watch, onChange, warn) {
  const refusal = {
    value() {
      throw new TypeError("a mirror is read-only: write to the store");
    },
  };
  /** @type {Map<string, Entry>} */
  const map = new Map(),
    set = map.set.bind(map),
    remove = map.delete.bind(map);
  const members = {
    set: refusal,
    delete: refusal,
    clear: refusal,
    stale: { get: () => watch.isStale },
    close: { value: async () => watch.close() },
  };
  const view = /** @type {Map<string, Entry> & Mirror} */ (Object.defineProperties(map, members));
  let isFilled = false;

  /** @param {Found} found */
  function apply(found) {
    if (found.entry) set(found.key, found.entry);
    else remove(found.key);
    if (!isFilled || !onChange) return;
    const notify = async () => onChange({ ...changeOf(found), key: found.key });
    notify().catch((error) => warn(`got an error from onChange: ${error?.stack ?? error}`));
  }

  // A test must not see the entries of another cluster.
  watch.onRedirect = () => {
    watch.forget();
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
 * @param {Found | "synced"} found
 * @returns {Change}
 */
function changeOf(found) {
  if (found === "synced") return { kind: "synced" };
  const { key, entry, version } = found;
  return entry
    ? { kind: "put", key, value: entry.value, version }
    : { kind: "delete", key, version };
}

module.exports = { Watch, changeOf, mirror };
