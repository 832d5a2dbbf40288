export type Callback<T> = (error: any, result?: T) => void;
/**
 * A promise of T, except where `void` is expected, as in a subclass that uses only callbacks. The
 * first half lets an override return nothing, and the second lets TypeScript infer `Expected`.
 */
export type Reply<T, Expected> = (Expected extends void ? [any] : [Promise<T | undefined>])[0] | (Expected extends void ? Expected : never);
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
     * @template Expected
     * @param {string} id
     * @param {(error: Error | null, data?: SessionData | null) => void} [callback]
     * @returns {Reply<SessionData | null, Expected>}
     */
    get<Expected>(id: string, callback?: (error: Error | null, data?: session.SessionData | null) => void): Reply<session.SessionData | null, Expected>;
    /**
     * @template Expected
     * @param {string} id
     * @param {SessionData} data
     * @param {Callback<void>} [callback]
     * @returns {Reply<void, Expected>}
     */
    set<Expected>(id: string, data: session.SessionData, callback?: Callback<void>): Reply<void, Expected>;
    /**
     * @template Expected
     * @param {string} id
     * @param {SessionData} data
     * @param {Callback<void>} [callback]
     * @returns {Reply<undefined, Expected>}
     */
    touch<Expected>(id: string, data: session.SessionData, callback?: Callback<void>): Reply<undefined, Expected>;
    /**
     * @template Expected
     * @param {string} id
     * @param {Callback<void>} [callback]
     * @returns {Reply<void, Expected>}
     */
    destroy<Expected>(id: string, callback?: Callback<void>): Reply<void, Expected>;
    /**
     * @template Expected
     * @param {Callback<Record<string, SessionData>>} [callback]
     * @returns {Reply<Record<string, SessionData>, Expected>}
     */
    all<Expected>(callback?: Callback<Record<string, session.SessionData>>): Reply<Record<string, session.SessionData>, Expected>;
    /**
     * @template Expected
     * @param {Callback<number>} [callback]
     * @returns {Reply<number, Expected>}
     */
    length<Expected>(callback?: Callback<number>): Reply<number, Expected>;
    /**
     * @template Expected
     * @param {Callback<void>} [callback]
     * @returns {Reply<void, Expected>}
     */
    clear<Expected>(callback?: Callback<void>): Reply<void, Expected>;
    #private;
}
import session = require("express-session");
