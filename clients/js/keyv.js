// A storage adapter for Keyv. Its durations are milliseconds.
"use strict";

const { EventEmitter } = require("node:events");
const check = require("./lib/check.js");
const { connect } = require("./lib/store.js");

class KeyvStore extends EventEmitter {
  /** Keyv offers `iterator()` only for the dialects on a list of its own. */
  opts = { dialect: "etcd", url: "" };
  /** Keyv sets this. @type {string | undefined} */
  namespace;
  #store;
  #prefix;
  #ownsStore;

  /** @param {{store?: import("./index.js").Store, prefix?: string}} options */
  constructor(options = {}) {
    super();
    const { store = connect(), prefix = "keyv/" } = check.adapterOptions(options);
    this.#store = store;
    this.#prefix = prefix;
    this.#ownsStore = !options.store;
  }

  /** With `useKeyPrefix: false`, Keyv leaves it to the adapter to keep namespaces apart. */
  get #folder() {
    return `${this.#prefix}${encodeURIComponent(this.namespace ?? "")}/`;
  }

  /**
   * @param {string} key
   * @returns {Promise<any>}
   */
  async get(key) {
    return (await this.#store.get(this.#folder + key))?.text();
  }

  /**
   * @param {string[]} keys
   * @returns {Promise<any[]>}
   */
  async getMany(keys) {
    const whole = keys.map((key) => this.#folder + key),
      found = await this.#store.getMany(whole);
    return whole.map((key) => found.get(key)?.text());
  }

  /** @param {string} key */
  has(key) {
    return this.#store.exists(this.#folder + key);
  }

  /**
   * @param {string} key
   * @param {string} value
   * @param {number} [ttl]
   */
  async set(key, value, ttl) {
    await this.#store.put(this.#folder + key, value, {
      ttl: ttl && ttl < Infinity ? Math.max(ttl, 1) / 1000 : undefined,
    });
  }

  /**
   * A condition would tell in one request whether the key had a value, but needs a majority of the
   * copies.
   * @param {string} key
   */
  async delete(key) {
    const hadValue = await this.has(key);
    await this.#store.delete(this.#folder + key);
    return hadValue;
  }

  async clear() {
    await this.#store.deletePrefix(this.#folder);
  }

  /** @returns {AsyncGenerator<string[], void>} */
  async *iterator() {
    const folder = this.#folder;
    for await (const entry of this.#store.list(folder))
      yield [entry.key.slice(folder.length), entry.text()];
  }

  async disconnect() {
    if (this.#ownsStore) await this.#store.close();
  }
}

module.exports = { KeyvStore };
