// A storage adapter for Keyv. Its durations are milliseconds.
"use strict";

const { EventEmitter } = require("node:events");
const { PendingWrites, clampTtl, hashIfTooLong } = require("./lib/adapters.js");
const check = require("./lib/check.js");
const { CLAIM_CONTENT_TYPE, Deletion } = require("./lib/deletion.js");
const { StoreError } = require("./lib/errors.js");
const { GatheredCalls, directTransport } = require("./lib/gather.js");
const rest = require("./lib/rest.js");
const { connect } = require("./lib/store.js");
const { now } = require("./lib/time.js");
const { transports } = require("./lib/transport.js");

// The value of a hashed key is `[key, value]` with this type, so that `iterator` can return the
// key.
const PAIR_CONTENT_TYPE = "application/vnd.a3.keyv-pair+json";
// How many seconds a conditional delete may take. This leaves time to retry after a stall.
const CONDITIONAL_DELETE_TIMEOUT = 3;
// For how many seconds a failed `set` is expected to appear after all.
const FAILED_SET_SECONDS = 60;

/** @param {import("./index.js").Entry | undefined} entry */
const valueOf = (entry) =>
  entry?.contentType === PAIR_CONTENT_TYPE ? entry.json()[1] : entry?.text();

/**
 * @param {import("./index.js").Entry} entry
 * @param {string} prefix
 * @returns {string[]} Keyv's key and value.
 */
const pairOf = (entry, prefix) =>
  entry.contentType === PAIR_CONTENT_TYPE
    ? entry.json()
    : [entry.key.slice(prefix.length), entry.text()];

/**
 * Keyv 6 passes its namespace only to an adapter with these methods. Keyv 5 must not see them,
 * because it would then skip the application's hooks.
 * @param {KeyvStore & Record<string, unknown>} adapter
 */
function addBatchMethods(adapter) {
  adapter.setMany ??= (/** @type {{key: string, value: string, ttl?: number}[]} */ entries) =>
    Promise.all(entries.map(({ key, value, ttl }) => adapter.set(key, value, ttl)));
  adapter.deleteMany ??= (/** @type {string[]} */ keys) =>
    Promise.all(keys.map((key) => adapter.delete(key)));
}

class KeyvStore extends EventEmitter {
  /** Keyv only offers `iterator()` for a hard-coded list of dialects. */
  opts = { dialect: "sqlite", url: "" };
  /** @type {string | undefined} */
  #namespace;
  #namespaces = new Set();
  #keyv6Count = 0;
  #store;
  #gathered;
  #prefix;
  #ownsStore;
  #pendingSets = new PendingWrites();
  #pendingDeletes = new PendingWrites();
  #setFailedAt = -Infinity;

  /** @param {{store?: import("./index.js").Store, prefix?: string}} options */
  constructor(options = {}) {
    super();
    const { store = connect(), prefix = "keyv/" } = check.adapterOptions(options);
    this.#store = store;
    this.#gathered = new GatheredCalls(store, CONDITIONAL_DELETE_TIMEOUT);
    this.#prefix = prefix;
    this.#ownsStore = !options.store;
  }

  /** Keyv sets this. */
  get namespace() {
    return this.#namespace;
  }

  set namespace(namespace) {
    this.#namespace = namespace;
    this.#namespaces.add(namespace);
  }

  static {
    // Only Keyv 6 reads this, just before it looks for the adapter's methods.
    Object.defineProperty(this.prototype, "capabilities", {
      get() {
        this.#keyv6Count++;
        addBatchMethods(this);
        return undefined;
      },
    });
  }

  /** With `useKeyPrefix: false`, Keyv leaves it to the adapter to keep namespaces apart. */
  get #namespacePrefix() {
    return `${this.#prefix}${encodeURIComponent(this.namespace ?? "")}/`;
  }

  /** Where a3-store 0.5.0 and older kept all of Keyv 6's entries. */
  get #unmigratedPrefix() {
    return `${this.#prefix}/`;
  }

  /**
   * @param {string} key
   * @returns {Promise<any>}
   */
  async get(key) {
    return valueOf(await this.#store.get(this.#key(key)));
  }

  /**
   * @param {string[]} keys
   * @returns {Promise<any[]>}
   */
  async getMany(keys) {
    const fullKeys = keys.map((key) => this.#key(key));
    const found = await this.#store.getMany(fullKeys);
    return fullKeys.map((key) => valueOf(found.get(key)));
  }

  /** @param {string} key */
  has(key) {
    return this.#gathered.exists(this.#key(key));
  }

  /** @param {string[]} keys */
  hasMany(keys) {
    return Promise.all(keys.map((key) => this.has(key)));
  }

  /**
   * @param {string} key
   * @param {string} value
   * @param {number} [ttl]
   * @returns {Promise<boolean>} Whether the value was stored.
   */
  async set(key, value, ttl) {
    const name = this.#key(key);
    return this.#pendingSets.track(name, this.#put(name, key, value, ttl));
  }

  /**
   * @param {string} name
   * @param {string} key
   * @param {string} value
   * @param {number | undefined} ttl
   */
  async #put(name, key, value, ttl) {
    const options = { ttl: ttl && ttl < Infinity ? clampTtl(ttl / 1000) : undefined };
    const isHashed = name !== this.#namespacePrefix + key;
    await this.#pendingDeletes.settled(name);

    try {
      if (!isHashed) await this.#gathered.put(name, value, options);
      else
        await this.#gathered.put(name, check.json([key, String(value)]), {
          ...options,
          contentType: PAIR_CONTENT_TYPE,
        });
      return true;
    } catch (error) {
      if (error instanceof StoreError && error.mayBeApplied) this.#setFailedAt = now();
      if (!(error instanceof StoreError && error.status === 413)) throw error;

      this.#warn(`a value is too large, so it is not cached: ${error.message}`);
      await this.#gathered.delete(name); // Otherwise reads would return the outdated value.
      return false;
    }
  }

  /**
   * Returns true only if this call is known to be the one that removed the value. Applications rely
   * on that to redeem a one-time token.
   * @param {string} key
   */
  async delete(key) {
    const name = this.#key(key);
    return this.#pendingDeletes.track(name, this.#remove(name, key));
  }

  /**
   * @param {string} name
   * @param {string} key
   */
  async #remove(name, key) {
    const prefix = this.#namespacePrefix;
    await this.#pendingSets.settled(name);

    const version = await this.#gathered.versionOf(name);
    if (version) return new Deletion(this.#gathered, prefix, name).run(version);

    if (await this.#needsTombstone(key)) await this.#gathered.delete(name);
    return false;
  }

  /**
   * Whether a key that seems to be absent could still get a value from before its deletion. Only
   * then is a tombstone worth the risk of erasing what another client is just setting.
   * @param {string} key
   */
  async #needsTombstone(key) {
    if (now() < this.#setFailedAt + FAILED_SET_SECONDS) return true;
    if (transports.get(this.#store)?.consistency === "one") return true;
    if (!this.namespace || !this.#keyv6Count) return false;

    // `migrateNamespace` would bring this entry back.
    const oldPrefix = this.#unmigratedPrefix;
    return this.#gathered.exists(oldPrefix + hashIfTooLong(`${this.namespace}::${key}`, oldPrefix));
  }

  async clear() {
    this.#refuseIfShared();
    await this.#store.deletePrefix(this.#namespacePrefix);
  }

  /** @returns {AsyncGenerator<string[], void>} */
  async *iterator() {
    const prefix = this.#namespacePrefix;
    for await (const entry of this.#store.list(prefix)) {
      if (entry.contentType !== CLAIM_CONTENT_TYPE) yield pairOf(entry, prefix);
    }
  }

  /**
   * Moves the entries that Keyv 6 stored with a3-store 0.5.0 or older into this namespace, unless
   * they have been set or deleted since. Returns how many it moved.
   */
  async migrateNamespace() {
    if (!this.namespace) return 0;
    const oldPrefix = this.#unmigratedPrefix;
    const keyPrefix = `${this.namespace}::`;

    let movedCount = 0;
    for await (const entry of this.#store.list(oldPrefix)) {
      const [oldKey, value] = pairOf(entry, oldPrefix);
      if (!oldKey.startsWith(keyPrefix)) continue;

      const key = oldKey.slice(keyPrefix.length);
      if (!(await this.#wasWritten(key))) {
        const ttl = entry.expiresAt && Math.max(entry.expiresAt.getTime() - Date.now(), 1);
        // A subclass's `set` has already encoded this key and value.
        if (!(await KeyvStore.prototype.set.call(this, key, value, ttl))) continue;
        movedCount++;
      }
      await this.#store.delete(entry.key);
    }
    return movedCount;
  }

  /**
   * Whether the key has a value or a tombstone.
   * @param {string} key
   */
  async #wasWritten(key) {
    const transport = directTransport(this.#store);
    if (!transport)
      throw new TypeError("migrateNamespace() needs a store that is not wrapped or overridden");

    const response = await transport.request(rest.read(this.#key(key), {}));
    return Boolean(response.headers["a3-version"]);
  }

  async disconnect() {
    if (this.#ownsStore) await this.#store.close();
  }

  /** @param {string} key */
  #key(key) {
    if (![...this.#namespaces].some((name) => String(key).startsWith(`${name}:`)))
      this.#refuseIfShared();
    // This only warns, because the caches may all have asked for the same namespace.
    if (this.namespace && this.#keyv6Count > 1)
      this.#warn("caches that share a KeyvStore share one namespace: give each its own KeyvStore");

    return this.#namespacePrefix + hashIfTooLong(String(key), this.#namespacePrefix);
  }

  /**
   * Throws if several Keyv instances share this adapter. Each one adds an error listener, which
   * distinguishes sharing from a single Keyv that changed its namespace.
   */
  #refuseIfShared() {
    if (this.#namespaces.size < 2 || this.listenerCount("error") < 2) return;

    const message = "this call would reach another namespace: give each Keyv its own KeyvStore";
    this.#warn(message); // Keyv swallows errors by default.
    throw new Error(message);
  }

  /** @param {string} message */
  #warn(message) {
    transports.get(this.#store)?.warn("keyv", message);
  }
}

module.exports = { KeyvStore };
