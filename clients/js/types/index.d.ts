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
export class LockLost extends StoreError {
}
/** A client of one cluster. All durations are seconds. */
export class Store {
    /**
     * An address without a scheme uses HTTPS if there is a `token` or a `caFile`.
     * @param {string | string[]} addresses @param {Options} options
     */
    constructor(addresses: string | string[], options?: Options);
    /** Closes the connections. Idle ones do not keep a process alive. */
    close(): void;
    /**
     * Returns undefined if the key has no value.
     * @param {string} key @returns {Promise<Entry | undefined>}
     */
    get(key: string): Promise<Entry | undefined>;
    /**
     * Returns the new version.
     * @param {string} key @param {string | Uint8Array} value @param {{ttl?: Ttl, contentType?: string}} options
     */
    put(key: string, value: string | Uint8Array, { ttl, contentType }?: {
        ttl?: Ttl;
        contentType?: string;
    }): Promise<string>;
    /** @param {string} key */
    delete(key: string): Promise<void>;
    /**
     * Yields the keys that begin with the prefix and are UTF-8, in byte order. A listing is no snapshot.
     * @returns {AsyncGenerator<Entry>}
     */
    list(prefix?: string): AsyncGenerator<Entry>;
    /**
     * Adds to a counter once, and returns the sum. Throws `OutOfRange`. The `ttl` counts only if this creates the key.
     * The default limits keep the sum exact as a number.
     * @param {string} key @param {number} amount @param {{min?: number, max?: number, ttl?: number}} options
     * @returns {Promise<number>}
     */
    add(key: string, amount?: number, { min, max, ttl }?: {
        min?: number;
        max?: number;
        ttl?: number;
    }): Promise<number>;
    /**
     * Applies a JSON merge patch once, and returns the new JSON. After a retry, the JSON may include later changes.
     * @param {string} key @param {object} patch @returns {Promise<any>}
     */
    merge(key: string, patch: object): Promise<any>;
    /**
     * Writes only if the key has this version, or with the version undefined, if it has no value. The value null deletes.
     * Returns the new version, or undefined if the condition is false.
     * @param {string} key @param {string | undefined} version @param {string | Uint8Array | null} value
     * @param {{ttl?: Ttl, contentType?: string}} options
     */
    swap(key: string, version: string | undefined, value: string | Uint8Array | null, { ttl, contentType }?: {
        ttl?: Ttl;
        contentType?: string;
    }): Promise<string | undefined>;
    /**
     * Stores `change(value)` and returns it. Calls `change` again if another client has written meanwhile.
     * @param {string} key @param {(value: Buffer | undefined) => string | Uint8Array | Promise<string | Uint8Array>} change
     * @param {{ttl?: Ttl}} options @returns {Promise<Buffer>}
     */
    update(key: string, change: (value: Buffer | undefined) => string | Uint8Array | Promise<string | Uint8Array>, { ttl }?: {
        ttl?: Ttl;
    }): Promise<Buffer>;
    /**
     * Waits for a lock, and renews it until `work` ends. Throws a `TimeoutError` after `wait`, and `LockLost` at the end.
     * @template T
     * @param {string} key @param {(lock: Lock) => T | Promise<T>} work @param {{ttl?: number, wait?: number, holder?: string}} options
     * @returns {Promise<T>}
     */
    lock<T>(key: string, work: (lock: Lock) => T | Promise<T>, { ttl, wait, holder }?: {
        ttl?: number;
        wait?: number;
        holder?: string;
    }): Promise<T>;
    /**
     * Yields the current keys, `synced`, and then the changes. After a gap, it yields the differences and `synced` again.
     * @param {string} prefix @param {{signal?: AbortSignal}} options The signal ends the watch.
     * @returns {AsyncGenerator<Change>}
     */
    watch(prefix?: string, { signal }?: {
        signal?: AbortSignal;
    }): AsyncGenerator<Change>;
    #private;
}
export type Consistency = "one" | "quorum" | "all" | "linearizable";
export type Ttl = number | "keep" | "none";
export type Entry = {
    key: string;
    value: Buffer;
    version: string;
    contentType: string;
    expiresAt?: Date;
};
/**
 * An event of a watch. `synced` follows the events that report the current state.
 */
export type Change = {
    kind: "put";
    key: string;
    value: Buffer;
    version: string;
} | {
    kind: "delete";
    key: string;
    version: string;
} | {
    kind: "synced";
};
export type Lock = {
    /**
     * The fencing token. The token of a later holder is greater, as text.
     */
    fence: string;
    held: boolean;
    /**
     * Aborts when the lock is lost.
     */
    signal: AbortSignal;
};
export type Options = {
    token?: string | undefined;
    caFile?: string | undefined;
    /**
     * The limit of a request with its retries (30).
     */
    timeout?: number | undefined;
    /**
     * The limit of one attempt (3).
     */
    attemptTimeout?: number | undefined;
    /**
     * The level of `get`, `put` and `delete`. Below `linearizable`, the default, a retried
     * write may be applied twice.
     */
    consistency?: Consistency | undefined;
};
import { OutOfRange } from "./transport.js";
import { StoreError } from "./transport.js";
export { OutOfRange, StoreError };
