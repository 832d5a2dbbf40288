export type Callback<T> = (error: any, result?: T) => void;
export class SessionStore extends session.Store {
    /**
     * @param {{store?: import("./index.js").Store, prefix?: string, ttl?: number}} options `ttl` is
     *   for cookies without `maxAge`.
     */
    constructor(options?: {
        store?: import("./index.js").Store;
        prefix?: string;
        ttl?: number;
    });
    /**
     * @param {string} id
     * @param {(error: Error | null, data?: SessionData | null) => void} [callback]
     */
    get(id: string, callback?: (error: Error | null, data?: session.SessionData | null) => void): Promise<session.SessionData | null | undefined>;
    /**
     * @param {string} id
     * @param {SessionData} data
     * @param {Callback<void>} [callback]
     */
    set(id: string, data: session.SessionData, callback?: Callback<void>): Promise<void | undefined>;
    /**
     * @param {string} id
     * @param {SessionData} data
     * @param {Callback<void>} [callback]
     */
    touch(id: string, data: session.SessionData, callback?: Callback<void>): Promise<void | undefined>;
    /**
     * @param {string} id
     * @param {Callback<void>} [callback]
     */
    destroy(id: string, callback?: Callback<void>): Promise<void | undefined>;
    /** @param {Callback<Record<string, SessionData>>} [callback] */
    all(callback?: Callback<Record<string, session.SessionData>>): Promise<{
        [k: string]: session.SessionData;
    } | undefined>;
    /** @param {Callback<number>} [callback] */
    length(callback?: Callback<number>): Promise<number | undefined>;
    /** @param {Callback<void>} [callback] */
    clear(callback?: Callback<void>): Promise<void | undefined>;
    #private;
}
import session = require("express-session");
