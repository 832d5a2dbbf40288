// A store for express-session.
//
// A request that started before a logout may save its session afterward. A conditional write would
// prevent that, but with two replicas it fails while a node is down. So a logout writes a marker
// under a second key, and any session that has a marker is ignored.
//
// Extending a session is a conditional write too. Its fallback must not write the session's key,
// where it could overwrite a concurrent save. So it writes a copy under a third key, which takes
// over once the session has expired. Saves and logouts delete the copy.
"use strict";

const session = require("express-session");
const { PendingWrites, clampTtl, hashIfTooLong } = require("./lib/adapters.js");
const check = require("./lib/check.js");
const { isTransient, repeatIfOvertaken } = require("./lib/errors.js");
const { GatheredCalls } = require("./lib/gather.js");
const { connect } = require("./lib/store.js");
const { now } = require("./lib/time.js");
const { transports } = require("./lib/transport.js");

/** @import { SessionData } from "express-session" */
/** @import { Entry } from "./index.js" */
/** @template T @typedef {(error: any, result?: T) => void} Callback */

const DAY = 86_400;
// The suffixes of a session's other keys. None may be longer than the marker's, which determines
// the IDs that are hashed.
const MARKER = "/ended";
const COPY = "/copy";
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
  /** The saves and logouts in progress, by session ID. */
  #writes = new PendingWrites();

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
      await this.#writes.settled(id);
      return (await this.#find(id))?.json() ?? null;
    });
  }

  /**
   * @param {string} id
   * @param {SessionData} data
   * @param {Callback<void>} [callback]
   */
  set(id, data, callback) {
    return reply(callback, async () =>
      this.#writes.track(id, this.#save(id, JSON.stringify(data), this.#ttlOf(data))),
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
      const entry = await this.#store.get(key);
      if (entry && (this.#needsNoTouch(entry, ttl) || (await this.#tryTouch(key, ttl)))) return;

      await this.#extendCopy(key, ttl);
    });
  }

  /**
   * @param {string} id
   * @param {Callback<void>} [callback]
   */
  destroy(id, callback) {
    return reply(callback, async () => this.#writes.track(id, this.#logOut(id)));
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

  /** @param {string} id */
  #key(id) {
    return this.#prefix + hashIfTooLong(encodeURIComponent(check.key(id)), this.#prefix + MARKER);
  }

  /**
   * Returns the session or its copy, unless it has ended.
   * @param {string} id
   */
  async #find(id) {
    const key = this.#key(id);
    let state = await this.#read(key);
    // The keys are not read at one instant, so a save may have replaced the copy in between.
    if (!state.entry && !state.copy && !state.hasEnded) state = await this.#read(key);

    return state.hasEnded ? undefined : (state.entry ?? state.copy);
  }

  /** @param {string} key */
  async #read(key) {
    const found = await this.#store.getMany([key, key + COPY, key + MARKER]);
    return {
      entry: found.get(key),
      copy: found.get(key + COPY),
      hasEnded: found.has(key + MARKER),
    };
  }

  /**
   * Returns whether the session's own key has got the new expiry time.
   * @param {string} key
   * @param {number} ttl
   */
  async #tryTouch(key, ttl) {
    if (now() < this.#skipTouchUntil) return false;

    try {
      if (!(await this.#store.touch(key, ttl, { timeout: TOUCH_TIMEOUT }))) return false;
    } catch (error) {
      if (!isTransient(error)) throw error;
      this.#skipTouchUntil = now() + TOUCH_COOLDOWN;
      return false;
    }

    await this.#deleteCopy(key);
    return true;
  }

  /**
   * @param {string} key
   * @param {number} ttl
   */
  async #extendCopy(key, ttl) {
    const { entry, copy, hasEnded } = await this.#read(key);
    const source = entry ?? copy;
    if (!source || hasEnded) return;
    if (copy?.text() === source.text() && this.#needsNoTouch(copy, ttl)) return;

    await this.#store.put(key + COPY, source.value, { ttl, contentType: "application/json" });

    // A save or a logout may have looked for the copy before it was there.
    const after = await this.#read(key);
    if (after.hasEnded || (after.entry && after.entry.text() !== source.text()))
      await this.#store.delete(key + COPY);
  }

  /** @param {string} key */
  async #deleteCopy(key) {
    if (await this.#gathered.exists(key + COPY)) await this.#store.delete(key + COPY);
  }

  /** The cluster's clock, which expiry times follow. A wrapped client does not expose it. */
  get #clock() {
    return transports.get(this.#store)?.link.clock;
  }

  /**
   * @param {Entry} entry
   * @param {number} ttl
   */
  #needsNoTouch(entry, ttl) {
    const change = Math.abs(ttl - this.#remainingTtl(entry));
    return this.#clock?.isLearned && change < ttl * TOUCH_CHANGE_MIN;
  }

  /** @param {Entry} entry */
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
   * @param {string} json
   * @param {number} ttl
   */
  async #save(id, json, ttl) {
    const key = this.#key(id);
    const options = { ttl, contentType: "application/json" };
    await repeatIfOvertaken(() => this.#store.put(key, json, options));

    const [hasEnded] = await Promise.all([
      this.#gathered.exists(key + MARKER),
      this.#deleteCopy(key),
    ]);
    if (hasEnded) await this.#gathered.delete(key);
  }

  /** @param {string} id */
  async #logOut(id) {
    const { entry, copy } = await this.#read(this.#key(id));
    await this.#end(id, (entry ?? copy)?.json());
  }

  /**
   * @param {string} id
   * @param {SessionData | undefined} data
   */
  async #end(id, data) {
    const key = this.#key(id);

    // The marker must outlive the session, in case a process dies halfway through `#save`.
    const maxAge = data?.cookie?.originalMaxAge ?? 0;
    await this.#gathered.put(key + MARKER, "", {
      ttl: clampTtl((maxAge > 0 ? maxAge / 1000 : this.#ttl) + DAY),
    });
    await Promise.all([this.#gathered.delete(key), this.#gathered.delete(key + COPY)]);
  }

  /** @returns {Promise<[string, SessionData][]>} */
  async #sessions() {
    const found = new Map();
    for await (const entry of this.#store.list(this.#prefix))
      found.set(entry.key.slice(this.#prefix.length), entry);

    const ids = new Set([...found.keys()].map((name) => name.split("/")[0]));
    return [...ids].flatMap((id) => {
      const entry = found.get(id) ?? found.get(id + COPY);
      return entry && !found.has(id + MARKER) ? [[decodeURIComponent(id), entry.json()]] : [];
    });
  }
}

module.exports = { SessionStore };
