/** A client for one cluster. All durations are in seconds. */
export class Store {
    /**
     * Prefer `connect`. This constructor has different defaults and ignores the environment.
     * @param {string | string[]} addresses
     * @param {Options} options
     */
    constructor(addresses: string | string[], options?: Options);
    /**
     * Stops watches, mirrors, lock waits and elections, and releases locks and connections. The
     * client remains usable: a later call reconnects.
     */
    close(): Promise<void>;
    /**
     * Returns undefined if the key has no value.
     * @param {string} key
     * @param {ReadOptions} options
     * @returns {Promise<Entry | undefined>}
     */
    get(key: string, options?: ReadOptions): Promise<Entry | undefined>;
    /**
     * @param {string} key
     * @param {ReadOptions} options
     */
    exists(key: string, options?: ReadOptions): Promise<boolean>;
    /**
     * Returns the new version.
     * @param {string} key
     * @param {string | Uint8Array} value
     * @param {PutOptions} options
     */
    put(key: string, value: string | Uint8Array, options?: PutOptions): Promise<string>;
    /**
     * Stores data as JSON, and returns the new version.
     * @param {string} key
     * @param {unknown} data
     * @param {PutOptions} options
     */
    putJson(key: string, data: unknown, options?: PutOptions): Promise<string>;
    /**
     * @param {string} key
     * @param {WriteOptions} options
     */
    delete(key: string, options?: WriteOptions): Promise<void>;
    /**
     * Changes the expiry time. Returns the new version, or undefined if the key has no value.
     * @param {string} key
     * @param {number | "none"} ttl
     * @param {WriteOptions} options
     */
    touch(key: string, ttl: number | "none", options?: WriteOptions): Promise<string | undefined>;
    /**
     * Adds to a counter exactly once and returns the new value. Throws `OutOfRange` if it would be
     * below `min` or above `max`, which default to the range of safe integers. The `ttl` applies only
     * if this call creates the key.
     * @param {string} key
     * @param {number} amount
     * @param {WriteOptions & Optional<{min: number, max: number, ttl: number | "none"}>} options
     * @returns {Promise<number>}
     */
    add(key: string, amount?: number, options?: WriteOptions & Optional<{
        min: number;
        max: number;
        ttl: number | "none";
    }>): Promise<number>;
    /**
     * Applies a JSON merge patch once, and returns the new JSON. After a retry, the JSON may include
     * later changes. A missing key is created unless `ifExists` is set. The `ttl` applies only to a
     * new key.
     * @param {string} key
     * @param {object} patch
     * @param {WriteOptions & Optional<{ttl: number | "none"}>} options
     * @returns {Promise<any>}
     */
    merge(key: string, patch: object, options?: WriteOptions & Optional<{
        ttl: number | "none";
    }>): Promise<any>;
    /**
     * Writes only if the key's current version is `version`. Pass an undefined version to require
     * that the key is absent, and a null value to delete it. Returns the new version, or undefined if
     * the condition failed.
     * @param {string} key
     * @param {string | undefined} version
     * @param {string | Uint8Array | null} value
     * @param {Omit<PutOptions, "ifMatch" | "ifAbsent" | "ifExists">} options
     */
    swap(key: string, version: string | undefined, value: string | Uint8Array | null, options?: Omit<PutOptions, "ifMatch" | "ifAbsent" | "ifExists">): Promise<string | undefined>;
    /**
     * Stores `change(value)` and returns it. Calls `change` again if another client has written
     * meanwhile.
     * @param {string} key
     * @param {(value: Buffer | undefined) => string | Uint8Array | Promise<string | Uint8Array>}
     *   change
     * @param {ReadOptions & Receipts & Optional<{ttl: Ttl, ifExists: boolean}>} options
     * @returns {Promise<Buffer>}
     */
    update(key: string, change: (value: Buffer | undefined) => string | Uint8Array | Promise<string | Uint8Array>, options?: ReadOptions & Receipts & Optional<{
        ttl: Ttl;
        ifExists: boolean;
    }>): Promise<Buffer>;
    /**
     * Returns the entries of those keys that have a value.
     * @param {Iterable<string>} keys
     * @param {Level} options
     * @returns {Promise<Map<string, Entry>>}
     */
    getMany(keys: Iterable<string>, options?: Level): Promise<Map<string, Entry>>;
    /**
     * Returns the new version of each key. It is not atomic: after an error, some values may be
     * stored.
     * @param {Iterable<readonly [string, string | Uint8Array]> | Record<string, string | Uint8Array>}
     *   values
     * @param {Level & Receipts & Optional<{ttl: Ttl, contentType: string}>} options
     * @returns {Promise<Map<string, string>>}
     */
    putMany(values: Iterable<readonly [string, string | Uint8Array]> | Record<string, string | Uint8Array>, options?: Level & Receipts & Optional<{
        ttl: Ttl;
        contentType: string;
    }>): Promise<Map<string, string>>;
    /**
     * Yields the entries whose keys begin with the prefix, in byte order or in `reverse`.
     *
     * `after` and `before` are exclusive bounds in either direction. They are full keys, which need
     * not exist. Keys that contain the `delimiter` after the prefix are skipped.
     *
     * A listing is not a snapshot. It reads at `quorum` whatever the client's level, unless you pass
     * `consistency: "one"`.
     * @param {string} prefix
     * @param {ListOptions} options
     * @returns {AsyncGenerator<Entry>}
     */
    list(prefix?: string, options?: ListOptions): AsyncGenerator<Entry>;
    /**
     * Like `list`, without the values. With a `delimiter`, it also yields each folder of skipped
     * keys, such as `users/`.
     * @param {string} prefix
     * @param {ListOptions} options
     * @returns {AsyncGenerator<string>}
     */
    keys(prefix?: string, options?: ListOptions): AsyncGenerator<string>;
    /**
     * Deletes the values of those keys that have one. It is not atomic: after an error, some values
     * may be deleted.
     * @param {Iterable<string>} keys
     * @param {Level & Receipts} options
     */
    deleteMany(keys: Iterable<string>, options?: Level & Receipts): Promise<void>;
    /**
     * Deletes the keys that begin with the prefix, and returns how many there were. The keys are
     * always listed at `quorum`, whatever the level of the deletes.
     * @param {string} prefix
     * @param {Level & Receipts} options
     */
    deletePrefix(prefix: string, options?: Level & Receipts): Promise<number>;
    /**
     * Waits for a lock, and renews it until `work` finishes. Throws a `TimeoutError` after `wait`, or
     * `LockLost` once the work finishes if the lock was lost.
     * @template T
     * @param {string} key
     * @param {(lock: Lock) => T | Promise<T>} work
     * @param {Level & Optional<{ttl: number, wait: number, holder: string}>} options
     * @returns {Promise<T>}
     */
    lock<T>(key: string, work: (lock: Lock) => T | Promise<T>, options?: Level & Optional<{
        ttl: number;
        wait: number;
        holder: string;
    }>): Promise<T>;
    /**
     * Campaigns until it is closed. `work` runs for each term, and must end when `lock.signal`
     * aborts. If it returns, the term continues. If it throws, this client resigns and campaigns
     * again.
     * @param {string} key
     * @param {(lock: Lock) => unknown} [work]
     * @param {Level & Optional<{ttl: number, holder: string}>} options
     * @returns {Election}
     */
    elect(key: string, work?: (lock: Lock) => unknown, options?: Level & Optional<{
        ttl: number;
        holder: string;
    }>): Election;
    /**
     * Yields the current keys, `synced`, and then the changes. If it misses events, it catches up by
     * yielding what changed, followed by `synced` again.
     *
     * Given the `cursor` of an earlier change, it yields only the changes since then. If it cannot,
     * it throws a `StoreError` with the code `watch-gone`.
     *
     * With `fromNow`, it skips the current keys, and yields `synced` as soon as it is open. If it
     * misses events, it throws the same error.
     * @param {string} prefix
     * @param {Level & Optional<{cursor: string, fromNow: boolean, signal: AbortSignal}>} options The
     *   signal ends the watch.
     * @returns {AsyncGenerator<Change>}
     */
    watch(prefix?: string, options?: Level & Optional<{
        cursor: string;
        fromNow: boolean;
        signal: AbortSignal;
    }>): AsyncGenerator<Change>;
    /**
     * Loads the keys under the prefix into a read-only map that stays up to date until it is closed.
     * @param {string} prefix
     * @param {Level & Optional<{onChange: (change: Change & {key: string}) => unknown}>} options
     *   `onChange` runs after each later change of the map.
     * @returns {Promise<Mirror>}
     */
    mirror(prefix: string, options?: Level & Optional<{
        onChange: (change: Change & {
            key: string;
        }) => unknown;
    }>): Promise<Mirror>;
    #private;
}
/**
 * Returns a client that uses the nodes' default consistency level and fails within seconds. It
 * connects on first use. The addresses default to `A3_HOST`, or to `a3 dev` if that is not set.
 * @param {string | string[] | Options} [addresses]
 * @param {Options} [options]
 * @returns {Store}
 */
export function connect(addresses?: string | string[] | Options, options?: Options): Store;
import type { ReadOptions } from "./shapes.js";
import type { Entry } from "./shapes.js";
import type { PutOptions } from "./shapes.js";
import type { WriteOptions } from "./shapes.js";
import type { Optional } from "./shapes.js";
import type { Receipts } from "./shapes.js";
import type { Ttl } from "./shapes.js";
import type { Level } from "./shapes.js";
import type { ListOptions } from "./shapes.js";
import type { Lock } from "./shapes.js";
import type { Election } from "./shapes.js";
import type { Change } from "./shapes.js";
import type { Mirror } from "./shapes.js";
import type { Options } from "./shapes.js";
