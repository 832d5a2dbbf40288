// A store for express-session.
//
// A request that began before a logout may save its session after it. A condition would prevent
// that, but fails with two copies while a node is down. So a logout leaves a mark under a second
// key, and a session with a mark does not count.
"use strict";

const session = require("express-session");
const { fittingName, fittingTtl } = require("./lib/adapters.js");
const check = require("./lib/check.js");
const { isTransient } = require("./lib/errors.js");
const { connect } = require("./lib/store.js");
const { now } = require("./lib/time.js");

/** @import { SessionData } from "express-session" */
/** @template T @typedef {(error: any, result?: T) => void} Callback */
/**
 * A promise of T, except where `void` is expected, as in a subclass that uses only callbacks. The
 * first half lets an override return nothing, and the second lets TypeScript infer `Expected`.
 * @template T, Expected
 * @typedef {(Expected extends void ? [any] : [Promise<T | undefined>])[0]
 *   | (Expected extends void ? Expected : never)} Reply
 */

const DAY = 86_400;
// The seconds that a response waits for a touch, and that no touch is tried after one has failed.
const TOUCH_TIMEOUT = 0.8,
  TOUCH_PAUSE = 30;

/**
 * Reports to the callback if there is one, and otherwise through the promise.
 * @template T
 * @param {Callback<T> | undefined} callback
 * @param {() => Promise<T>} work
 * @returns {Promise<T | undefined>}
 */
function reply(callback, work) {
  const result = work();
  if (callback)
    return result.then(
      (value) => void callback(null, value),
      (error) => void callback(error),
    );
  // `request.session.destroy()` ignores the promise, and a failure must not end the process.
  result.catch(() => {});
  return result;
}

class SessionStore extends session.Store {
  #store;
  #prefix;
  #ttl;
  #touchFrom = 0;
  /** The saves and logouts in progress, by session ID. @type {Map<string, Promise<unknown>>} */
  #writes = new Map();

  /**
   * @param {{store?: import("./index.js").Store, prefix?: string, ttl?: number}} options `ttl` is
   *   for cookies without `maxAge`.
   */
  constructor(options = {}) {
    super();
    const {
      store = connect(),
      prefix = "sessions/",
      ttl = DAY,
    } = check.adapterOptions(options, "ttl");
    this.#store = store;
    this.#prefix = prefix;
    this.#ttl = check.argument("this ttl", ttl);
  }

  /**
   * @template Expected
   * @param {string} id
   * @param {(error: Error | null, data?: SessionData | null) => void} [callback]
   * @returns {Reply<SessionData | null, Expected>}
   */
  get(id, callback) {
    return reply(callback, async () => {
      // express-session sends the headers before it saves, and a browser follows a redirect at
      // once.
      await this.#writes.get(id);
      const found = await this.#store.getMany([this.#key(id), this.#mark(id)]);
      return found.has(this.#mark(id)) ? null : (found.get(this.#key(id))?.json() ?? null);
    });
  }

  /**
   * @template Expected
   * @param {string} id
   * @param {SessionData} data
   * @param {Callback<void>} [callback]
   * @returns {Reply<void, Expected>}
   */
  set(id, data, callback) {
    return reply(callback, async () =>
      this.#track(id, this.#save(id, JSON.stringify(data), this.#ttlOf(data))),
    );
  }

  /**
   * @template Expected
   * @param {string} id
   * @param {SessionData} data
   * @param {Callback<void>} [callback]
   * @returns {Reply<undefined, Expected>}
   */
  touch(id, data, callback) {
    return reply(callback, async () => {
      const key = this.#key(id),
        ttl = this.#ttlOf(data);
      try {
        if (now() >= this.#touchFrom)
          return void (await this.#store.touch(key, ttl, { timeout: TOUCH_TIMEOUT }));
      } catch (error) {
        if (!isTransient(error)) throw error;
        this.#touchFrom = now() + TOUCH_PAUSE;
      }
      // A touch needs a majority of the copies. A plain write may replace that of a parallel
      // request, so it is done rarely.
      const entry = await this.#store.get(key);
      if (entry && Number(entry.expiresAt) - Date.now() < 1000 * ttl * 0.9)
        await this.#save(id, entry.value, ttl);
    });
  }

  /**
   * @template Expected
   * @param {string} id
   * @param {Callback<void>} [callback]
   * @returns {Reply<void, Expected>}
   */
  destroy(id, callback) {
    return reply(callback, async () => this.#track(id, this.#end(id)));
  }

  /**
   * @template Expected
   * @param {Callback<Record<string, SessionData>>} [callback]
   * @returns {Reply<Record<string, SessionData>, Expected>}
   */
  all(callback) {
    return reply(callback, async () => Object.fromEntries(await this.#sessions()));
  }

  /**
   * @template Expected
   * @param {Callback<number>} [callback]
   * @returns {Reply<number, Expected>}
   */
  length(callback) {
    return reply(callback, async () => (await this.#sessions()).length);
  }

  /**
   * @template Expected
   * @param {Callback<void>} [callback]
   * @returns {Reply<void, Expected>}
   */
  clear(callback) {
    return reply(callback, async () => {
      for (const [id] of await this.#sessions()) await this.#end(id);
    });
  }

  /**
   * @param {string} id
   * @param {Promise<void>} write
   */
  #track(id, write) {
    const all = Promise.allSettled([this.#writes.get(id), write]).then(() => {
      if (this.#writes.get(id) === all) this.#writes.delete(id);
    });
    this.#writes.set(id, all);
    return write;
  }

  /** @param {string} id */
  #key(id) {
    return this.#prefix + fittingName(encodeURIComponent(check.key(id)), `${this.#prefix}/ended`);
  }

  /** @param {string} id */
  #mark(id) {
    return `${this.#key(id)}/ended`;
  }

  /** @param {SessionData} data */
  #ttlOf({ cookie }) {
    return fittingTtl(
      cookie?.expires ? (Number(new Date(cookie.expires)) - Date.now()) / 1000 : this.#ttl,
    );
  }

  /**
   * @param {string} id
   * @param {string | Uint8Array} json
   * @param {number} ttl
   */
  async #save(id, json, ttl) {
    await this.#store.put(this.#key(id), json, { ttl, contentType: "application/json" });
    if (await this.#store.exists(this.#mark(id))) await this.#store.delete(this.#key(id));
  }

  /** @param {string} id */
  async #end(id) {
    // The mark outlasts the session of a process that dies between the two steps of `#save`.
    const maxAge = (await this.#store.get(this.#key(id)))?.json().cookie?.originalMaxAge;
    await this.#store.put(this.#mark(id), "", {
      ttl: fittingTtl((maxAge > 0 ? maxAge / 1000 : this.#ttl) + DAY),
    });
    await this.#store.delete(this.#key(id));
  }

  /** @returns {Promise<[string, SessionData][]>} */
  async #sessions() {
    const found = new Map();
    for await (const entry of this.#store.list(this.#prefix))
      found.set(entry.key.slice(this.#prefix.length), entry);
    return [...found]
      .filter(([id]) => !id.includes("/") && !found.has(`${id}/ended`))
      .map(([id, entry]) => [decodeURIComponent(id), entry.json()]);
  }
}

module.exports = { SessionStore };
