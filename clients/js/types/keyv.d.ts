declare const KeyvStore_base: new () => EventEmitter & Record<"namespace", string | undefined>;
export class KeyvStore extends KeyvStore_base {
    /** @param {{store?: import("./index.js").Store, prefix?: string}} options */
    constructor(options?: {
        store?: import("./index.js").Store;
        prefix?: string;
    });
    /** Keyv only offers `iterator()` for a hard-coded list of dialects. */
    opts: {
        dialect: string;
        url: string;
    };
    /**
     * @param {string} key
     * @returns {Promise<any>}
     */
    get(key: string): Promise<any>;
    /**
     * @param {string[]} keys
     * @returns {Promise<any[]>}
     */
    getMany(keys: string[]): Promise<any[]>;
    /** @param {string} key */
    has(key: string): Promise<boolean>;
    /**
     * @param {string} key
     * @param {string} value
     * @param {number} [ttl]
     * @returns {Promise<any>} Whether the value was stored. A subclass may return nothing.
     */
    set(key: string, value: string, ttl?: number): Promise<any>;
    /**
     * Returns true only if this call is known to be the one that removed the value. Applications rely
     * on that to redeem a one-time token.
     * @param {string} key
     */
    delete(key: string): Promise<boolean>;
    clear(): Promise<void>;
    /** @returns {AsyncGenerator<string[], void>} */
    iterator(): AsyncGenerator<string[], void>;
    /**
     * Moves the entries that Keyv 6 stored with a3-store 0.5.0 or older into this namespace, unless
     * they have been set or deleted since. Returns how many it moved.
     */
    migrateNamespace(): Promise<number>;
    disconnect(): Promise<void>;
    #private;
}
import { EventEmitter } from "events";
export {};
