// Client of a3.store. docs/clients.md in its repository shows how to use it.

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { OutOfRange, StoreError, Transport, now, pause, target } from "./transport.js";

export { OutOfRange, StoreError };

/** @typedef {"one" | "quorum" | "all" | "linearizable"} Consistency */
/** @typedef {number | "keep" | "none"} Ttl */
/** @typedef {{key: string, value: Buffer, version: string, contentType: string, expiresAt?: Date}} Entry */
/**
 * An event of a watch. `synced` follows the events that report the current state.
 * @typedef {{kind: "put", key: string, value: Buffer, version: string} | {kind: "delete", key: string, version: string}
 *   | {kind: "synced"}} Change
 */
/**
 * @typedef {object} Lock
 * @property {string} fence The fencing token. The token of a later holder is greater, as text.
 * @property {boolean} held
 * @property {AbortSignal} signal Aborts when the lock is lost.
 */
/**
 * @typedef {object} Options
 * @property {string} [token]
 * @property {string} [caFile]
 * @property {number} [timeout] The limit of a request with its retries (30).
 * @property {number} [attemptTimeout] The limit of one attempt (3).
 * @property {Consistency} [consistency] The level of `get`, `put` and `delete`. Below `linearizable`, the default, a retried
 *   write may be applied twice.
 */

/** The lock expired or was deleted before the work was done. */
export class LockLost extends StoreError {}

/** @param {string} version */
const sortable = version => version.split("-").map(part => part.padStart(16, "0")).join("-");

/** @param {string} key @param {Ttl} [ttl] @param {Record<string, string | number>} [query] */
const pathOf = (key, ttl, query) =>
  target(`/kv/${encodeURIComponent(key)}`, { ttl: typeof ttl === "number" ? `${Math.ceil(ttl * 1000)}ms` : ttl, ...query });

/** @param {string | undefined} version @returns {Record<string, string>} */
const condition = version => version ? { "If-Match": `"${version}"` } : { "If-None-Match": "*" };

/** @param {string} [contentType] @returns {Record<string, string>} */
const typed = contentType => contentType ? { "Content-Type": contentType } : {};

/** @param {string | Uint8Array} value */
function bytes(value) {
  if (typeof value !== "string" && !(value instanceof Uint8Array)) throw new TypeError("a value must be a string or a Uint8Array");
  return Buffer.from(value);
}

/**
 * Yields the change from the known version of a key to this one, if there is any, and records it.
 * @param {string} key @param {{entry?: Entry, version: string}} found @param {Map<string, string>} known
 * @returns {Generator<Change>}
 */
function* difference(key, { entry, version }, known) {
  if (version && sortable(version) <= (known.get(key) ?? "")) return;
  if (entry) {
    known.set(key, sortable(version));
    yield { kind: "put", key, value: entry.value, version };
  } else if (known.delete(key)) {
    yield { kind: "delete", key, version };
  }
}

/** A client of one cluster. All durations are seconds. */
export class Store {
  #transport;
  #consistency;

  /**
   * An address without a scheme uses HTTPS if there is a `token` or a `caFile`.
   * @param {string | string[]} addresses @param {Options} options
   */
  constructor(addresses, options = {}) {
    this.#transport = new Transport(typeof addresses === "string" ? addresses.split(",").map(text => text.trim()) : addresses, options);
    this.#consistency = options.consistency ?? "linearizable";
  }

  /** Closes the connections. Idle ones do not keep a process alive. */
  close() {
    this.#transport.close();
  }

  /**
   * Returns undefined if the key has no value.
   * @param {string} key @returns {Promise<Entry | undefined>}
   */
  async get(key) {
    return (await this.#read(key, this.#consistency)).entry;
  }

  /**
   * Returns the new version.
   * @param {string} key @param {string | Uint8Array} value @param {{ttl?: Ttl, contentType?: string}} options
   */
  async put(key, value, { ttl, contentType } = {}) {
    return (await this.#write("PUT", key, ttl, { body: bytes(value), headers: typed(contentType) })).version;
  }

  /** @param {string} key */
  async delete(key) {
    await this.#write("DELETE", key);
  }

  /**
   * Yields the keys that begin with the prefix and are UTF-8, in byte order. A listing is no snapshot.
   * @returns {AsyncGenerator<Entry>}
   */
  async *list(prefix = "") {
    let cursor;
    do {
      const path = target("/kv", { prefix: prefix || undefined, values: "true", limit: 1000, cursor });
      const page = JSON.parse(String((await this.#transport.request("GET", path)).body));
      for (const item of page.items) {
        if (item.key_base64) continue;
        if ("value" in item || "value_base64" in item) {
          const value = "value_base64" in item ? Buffer.from(item.value_base64, "base64") : Buffer.from(item.value);
          const expiresAt = item.expires_at_ms ? new Date(item.expires_at_ms) : undefined;
          yield { key: item.key, value, version: item.version, contentType: item.content_type, expiresAt };
        } else { // The listing has met a damaged copy.
          const { entry } = await this.#read(item.key, "quorum");
          if (entry) yield entry;
        }
      }
      cursor = page.next;
    } while (cursor);
  }

  /**
   * Adds to a counter once, and returns the sum. Throws `OutOfRange`. The `ttl` counts only if this creates the key.
   * The default limits keep the sum exact as a number.
   * @param {string} key @param {number} amount @param {{min?: number, max?: number, ttl?: number}} options
   * @returns {Promise<number>}
   */
  async add(key, amount = 1, { min = Number.MIN_SAFE_INTEGER, max = Number.MAX_SAFE_INTEGER, ttl } = {}) {
    if (![amount, min, max].every(Number.isSafeInteger)) throw new RangeError("amount, min and max must be safe integers");
    return JSON.parse(String((await this.#once("PATCH", pathOf(key, ttl, { add: amount, min, max }))).body)).value;
  }

  /**
   * Applies a JSON merge patch once, and returns the new JSON. After a retry, the JSON may include later changes.
   * @param {string} key @param {object} patch @returns {Promise<any>}
   */
  async merge(key, patch) {
    const request = { body: bytes(JSON.stringify(patch)), headers: typed("application/merge-patch+json") };
    const receipt = JSON.parse(String((await this.#once("PATCH", pathOf(key), request)).body));
    if ("value" in receipt) return receipt.value;
    // The receipt of a repeat or of a large value has no JSON.
    const { entry } = await this.#read(key, "linearizable").catch(error => Promise.reject(Object.assign(error, { mayBeApplied: true })));
    return entry && JSON.parse(String(entry.value));
  }

  /**
   * Writes only if the key has this version, or with the version undefined, if it has no value. The value null deletes.
   * Returns the new version, or undefined if the condition is false.
   * @param {string} key @param {string | undefined} version @param {string | Uint8Array | null} value
   * @param {{ttl?: Ttl, contentType?: string}} options
   */
  async swap(key, version, value, { ttl, contentType } = {}) {
    const request = { headers: { ...condition(version), ...typed(contentType) }, expected: 412 };
    const response = await (value === null
      ? this.#once("DELETE", pathOf(key), request)
      : this.#once("PUT", pathOf(key, ttl), { ...request, body: bytes(value) }));
    return response.status === 412 ? undefined : response.version;
  }

  /**
   * Stores `change(value)` and returns it. Calls `change` again if another client has written meanwhile.
   * @param {string} key @param {(value: Buffer | undefined) => string | Uint8Array | Promise<string | Uint8Array>} change
   * @param {{ttl?: Ttl}} options @returns {Promise<Buffer>}
   */
  async update(key, change, { ttl = "keep" } = {}) {
    const deadline = now() + this.#transport.timeout;
    for (let attempt = 0; ; await pause(attempt++)) {
      const { entry } = await this.#read(key, "linearizable");
      const value = bytes(await change(entry?.value));
      if (await this.swap(key, entry?.version, value, { ttl, contentType: entry?.contentType })) return value;
      if (now() >= deadline) throw new StoreError(`other clients always wrote "${key}" first`, 409, "conflict");
    }
  }

  /**
   * Waits for a lock, and renews it until `work` ends. Throws a `TimeoutError` after `wait`, and `LockLost` at the end.
   * @template T
   * @param {string} key @param {(lock: Lock) => T | Promise<T>} work @param {{ttl?: number, wait?: number, holder?: string}} options
   * @returns {Promise<T>}
   */
  async lock(key, work, { ttl = 30, wait = Infinity, holder = "locked" } = {}) {
    const lease = await this.#acquire(key, ttl, now() + wait, holder);
    const done = new AbortController(), lost = new AbortController(), isHeld = () => now() < lease.deadline;
    const loss = new LockLost(`the lock "${key}" was lost before the work was done`, 0, "lock-lost");
    const renewer = (async () => {
      while (isHeld()) {
        const delay = Math.min(1000 * (lease.deadline - now() - ttl * 2 / 3), 2 ** 31 - 1);
        if (await sleep(Math.max(delay, 0), false, { signal: done.signal }).catch(() => true)) return;
        await this.#renew(key, lease, ttl, lease.deadline - now());
      }
      lost.abort(loss);
    })();
    let result, wasHeld;
    try {
      result = await work({ fence: sortable(lease.version), signal: lost.signal, get held() { return isHeld(); } });
    } finally {
      wasHeld = isHeld();
      done.abort();
      await renewer;
      lease.deadline = -Infinity;
      // If the release fails, the lock expires.
      const request = { headers: condition(lease.version), expected: 412, timeout: ttl };
      if ((await this.#once("DELETE", pathOf(key), request).catch(() => undefined))?.status === 412) wasHeld = false;
    }
    if (!wasHeld) throw loss;
    return result;
  }

  /**
   * Yields the current keys, `synced`, and then the changes. After a gap, it yields the differences and `synced` again.
   * @param {string} prefix @param {{signal?: AbortSignal}} options The signal ends the watch.
   * @returns {AsyncGenerator<Change>}
   */
  async *watch(prefix = "", { signal } = {}) {
    const known = new Map();
    let cursor, deadline = now() + this.#transport.timeout;
    for (let attempt = 0; !signal?.aborted; await pause(attempt++)) {
      try {
        let isSynced = cursor !== undefined;
        for await (const { name, data, id } of this.#transport.events(target("/watch", { prefix: prefix || undefined, cursor }), signal)) {
          if (!isSynced) { // The watch has begun, so it reports all that the listing misses.
            yield* this.#sync(prefix, known);
            [isSynced, deadline] = [true, Infinity];
          }
          if (["put", "delete", "expire"].includes(name) && !data.key_base64) yield* this.#follow(data, name === "put", known);
          cursor = id ?? cursor;
        }
      } catch (error) {
        if (signal?.aborted) return;
        if (!(error instanceof StoreError)) throw error;
        if (error.status === 410) cursor = undefined;
        else if (!error.isTransient || now() >= deadline) throw error;
      }
    }
  }

  /**
   * Also returns the version, which may be that of a tombstone.
   * @param {string} key @param {Consistency} consistency
   */
  async #read(key, consistency) {
    const path = pathOf(key, undefined, { consistency });
    const { status, body, version, contentType, expiresAt } = await this.#transport.request("GET", path, { expected: 404 });
    return { version, entry: status === 404 ? undefined : { key, value: body, version, contentType, expiresAt } };
  }

  /** @param {string} method @param {string} path @param {import("./transport.js").Request} request */
  #once(method, path, request = {}) {
    return this.#transport.request(method, path, { ...request, headers: { ...request.headers, "Idempotency-Key": randomUUID() } });
  }

  /** @param {string} method @param {string} key @param {Ttl} [ttl] @param {import("./transport.js").Request} [request] */
  #write(method, key, ttl, request) {
    if (this.#consistency === "linearizable" || ttl === "keep") return this.#once(method, pathOf(key, ttl), request);
    return this.#transport.request(method, pathOf(key, ttl, { consistency: this.#consistency }), request);
  }

  /** @param {string} key @param {number} ttl @param {number} deadline @param {string} holder */
  async #acquire(key, ttl, deadline, holder) {
    for (let attempt = 0; ; await pause(attempt++)) {
      const begin = now(), version = await this.swap(key, undefined, holder, { ttl });
      if (version) {
        const lease = { version, deadline: begin + ttl };
        if (now() - begin > ttl / 3) await this.#renew(key, lease, ttl, ttl); // Retries have used up much of the ttl.
        if (now() < lease.deadline) return lease;
      }
      if (now() >= deadline) throw new DOMException(`another client has the lock "${key}"`, "TimeoutError");
    }
  }

  /** @param {string} key @param {{version: string, deadline: number}} lease @param {number} ttl @param {number} timeout */
  async #renew(key, lease, ttl, timeout) {
    const begin = now();
    try {
      lease.version = (await this.#once("PATCH", pathOf(key, ttl), { headers: condition(lease.version), timeout })).version;
      lease.deadline = begin + ttl;
    } catch {
      lease.deadline = -Infinity;
    }
  }

  /** @param {string} prefix @param {Map<string, string>} known @returns {AsyncGenerator<Change>} */
  async *#sync(prefix, known) {
    const missing = new Set(known.keys());
    for await (const entry of this.list(prefix)) {
      missing.delete(entry.key);
      yield* difference(entry.key, { entry, version: entry.version }, known);
    }
    for (const key of missing) yield* difference(key, await this.#read(key, "quorum"), known);
    yield { kind: "synced" };
  }

  /** @param {{key: string, version: string}} event @param {boolean} isPut @param {Map<string, string>} known */
  async *#follow({ key, version }, isPut, known) {
    if (sortable(version) <= (known.get(key) ?? "")) return;
    // An event may come before a majority has its write. If the write fails, no read ever returns it.
    const deadline = now() + this.#transport.attemptTimeout;
    for (let attempt = 0; ; await pause(attempt++)) {
      const isLast = now() >= deadline, found = await this.#read(key, "quorum");
      if (sortable(found.version) >= sortable(version) || !(isPut || found.entry) || isLast) return yield* difference(key, found, known);
    }
  }
}
