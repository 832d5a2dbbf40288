// What the adapters share: keys and TTLs within the store's limits, and the order of their calls.
"use strict";

const { createHash } = require("node:crypto");
const { KEY_BYTES_MAX } = require("./check.js");

const TTL_MAX = 9999 * 86_400;

/** @param {number} seconds */
const clampTtl = (seconds) => Math.min(Math.max(seconds, 0.001), TTL_MAX);

/** @param {string} text */
const sha256 = (text) => createHash("sha256").update(text).digest("hex");

/**
 * Returns the name, or its hash if the whole key would be too long.
 * @param {string} name
 * @param {string} others The other parts of the key.
 */
function hashIfTooLong(name, others) {
  if (Buffer.byteLength(name + others) <= KEY_BYTES_MAX) return name;
  return `sha256-${sha256(name)}`;
}

/** The writes that an adapter has started, so that a later call for their key can wait for them. */
class PendingWrites {
  /** @type {Map<string, Promise<unknown>>} */
  #byKey = new Map();

  /**
   * @template T
   * @param {string} key
   * @param {Promise<T>} write
   */
  track(key, write) {
    const all = Promise.allSettled([this.#byKey.get(key), write]).then(() => {
      if (this.#byKey.get(key) === all) this.#byKey.delete(key);
    });
    this.#byKey.set(key, all);
    return write;
  }

  /** @param {string} key */
  async settled(key) {
    await this.#byKey.get(key);
  }
}

module.exports = { PendingWrites, clampTtl, hashIfTooLong, sha256 };
