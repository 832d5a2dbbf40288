// A store for express-session.
//
// A request that started before a logout may save its session afterward. A conditional write would
// prevent that, but with two replicas it fails while a node is down. So a logout writes a marker
// under a second key, and any session that has a marker is ignored.
"use strict";

const session = require("express-session");
const { hashIfTooLong, clampTtl } = require("./lib/adapters.js");
const check = require("./lib/check.js");
const { isTransient } = require("./lib/errors.js");
const { GatheredCalls } = require("./lib/gather.js");
const { connect } = require("./lib/store.js");
const { now } = require("./lib/time.js");
const { transports } = require("./lib/transport.js");

/** @import { SessionData } from "express-session" */
/** @template T @typedef {(error: any, result?: T) => void} Callback */

const DAY = 86_400;
// How long a response waits for a touch, in seconds.
const TOUCH_TIMEOUT = 0.8;
// How long touches are skipped after one fails, in seconds.
const TOUCH_COOLDOWN = 30;
// A touch is a round of Paxos, so it must move the expiry time by this part of the TTL.
const TOUCH_CHANGE_MIN = 0.01;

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
  #gathered;
  #prefix;
  #ttl;
  #skipTouchUntil = 0;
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
    this.#gathered = new GatheredCalls(store);
    this.#prefix = prefix;
    this.#ttl = check.argument("this ttl", ttl);
  }

  /**
   * @param {string} id
   * @param {(error: Error | null, data?: SessionData | null) => void} [callback]
   */
  get(id, callback) {
    return reply(callback, async () => {
      // express-session sends the headers before it saves, so a browser that follows a redirect can
      // be back before the save has finished.
      await this.#writes.get(id);
      const found = await this.#store.getMany([this.#key(id), this.#logoutMarkerKey(id)]);
      return found.has(this.#logoutMarkerKey(id))
        ? null
        : (found.get(this.#key(id))?.json() ?? null);
    });
  }

  /**
   * @param {string} id
   * @param {SessionData} data
   * @param {Callback<void>} [callback]
   */
  set(id, data, callback) {
    return reply(callback, async () =>
      this.#track(id, this.#save(id, JSON.stringify(data), this.#ttlOf(data))),
    );
  }

  /**
   * @param {string} id
   * @param {SessionData} data
   * @param {Callback<void>} [callback]
   */
  touch(id, data, callback) {
    return reply(callback, async () => {
      const key = this.#key(id);
      const ttl = this.#ttlOf(data);
      let entry = await this.#store.get(key);
      if (!entry || this.#needsNoTouch(entry, ttl)) return;

      if (now() >= this.#skipTouchUntil) {
        try {
          return void (await this.#store.touch(key, ttl, { timeout: TOUCH_TIMEOUT }));
        } catch (error) {
          if (!isTransient(error)) throw error;
          this.#skipTouchUntil = now() + TOUCH_COOLDOWN;
          entry = await this.#store.get(key);
        }
      }

      // A touch needs a majority of the replicas, so fall back to a plain write. That could
      // overwrite a concurrent request's save, so wait until 10% of the TTL has passed.
      if (entry && this.#remainingTtl(entry) < ttl * 0.9) await this.#save(id, entry.value, ttl);
    });
  }

  /**
   * @param {string} id
   * @param {Callback<void>} [callback]
   */
  destroy(id, callback) {
    return reply(callback, async () => this.#track(id, this.#logOut(id)));
  }

  /** @param {Callback<Record<string, SessionData>>} [callback] */
  all(callback) {
    return reply(callback, async () => Object.fromEntries(await this.#sessions()));
  }

  /** @param {Callback<number>} [callback] */
  length(callback) {
    return reply(callback, async () => (await this.#sessions()).length);
  }

  /** @param {Callback<void>} [callback] */
  clear(callback) {
    return reply(callback, async () => {
      const sessions = await this.#sessions();
      await Promise.all(sessions.map(([id, data]) => this.#end(id, data)));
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
    return this.#prefix + hashIfTooLong(encodeURIComponent(check.key(id)), `${this.#prefix}/ended`);
  }

  /** @param {string} id */
  #logoutMarkerKey(id) {
    return `${this.#key(id)}/ended`;
  }

  /** The cluster's clock, which expiry times follow. A wrapped client does not expose it. */
  get #clock() {
    return transports.get(this.#store)?.link.clock;
  }

  /**
   * @param {import("./index.js").Entry} entry
   * @param {number} ttl
   */
  #needsNoTouch(entry, ttl) {
    const change = Math.abs(ttl - this.#remainingTtl(entry));
    return this.#clock?.isLearned && change < ttl * TOUCH_CHANGE_MIN;
  }

  /** @param {import("./index.js").Entry} entry */
  #remainingTtl({ expiresAt }) {
    const time = this.#clock?.time ?? Date.now() / 1000;
    return Number(expiresAt ?? Infinity) / 1000 - time;
  }

  /** @param {SessionData} data */
  #ttlOf({ cookie }) {
    return clampTtl(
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
    if (await this.#store.exists(this.#logoutMarkerKey(id)))
      await this.#store.delete(this.#key(id));
  }

  /** @param {string} id */
  async #logOut(id) {
    await this.#end(id, (await this.#store.get(this.#key(id)))?.json());
  }

  /**
   * @param {string} id
   * @param {SessionData | undefined} data
   */
  async #end(id, data) {
    // The marker must outlive the session, in case a process dies halfway through `#save`.
    const maxAge = data?.cookie?.originalMaxAge ?? 0;
    await this.#gathered.put(this.#logoutMarkerKey(id), "", {
      ttl: clampTtl((maxAge > 0 ? maxAge / 1000 : this.#ttl) + DAY),
    });
    await this.#gathered.delete(this.#key(id));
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
