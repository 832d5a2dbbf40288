export class KeyvStore extends EventEmitter<[never]> {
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
    set namespace(namespace: string | undefined);
    /** Keyv sets this. */
    get namespace(): string | undefined;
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
    /** @param {string[]} keys */
    hasMany(keys: string[]): Promise<boolean[]>;
    /**
     * @param {string} key
     * @param {string} value
     * @param {number} [ttl]
     * @returns {Promise<boolean>} Whether the value was stored.
     */
    set(key: string, value: string, ttl?: number): Promise<boolean>;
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
