// The client's public API.
"use strict";

const check = require("./check.js");
const { ConditionFailed, StoreError, repeatIfOvertaken, withOutcome } = require("./errors.js");
const { keyOf } = require("./keys.js");
const { Lease, elect } = require("./lock.js");
const { batch, entries, keyPages, readMany } = require("./many.js");
const { toBytes } = require("./platform.js");
const { Follower, onClusterClosed } = require("./redirects.js");
const rest = require("./rest.js");
const { withEnvironment } = require("./settings.js");
const { now, onAbort, backoff } = require("./time.js");
const { Transport, transports } = require("./transport.js");
const { Watch, changeOf, mirror } = require("./watch.js");

/**
 * @import { Change, Election, Entry, Level, ListOptions, Lock, Mirror, Optional, Options,
 *   PutOptions, ReadOptions, Receipts, Ttl, WriteOptions } from "./shapes.js"
 */

// How many large values `getMany` reads at once.
const LARGE_READS_MAX = 8;

// The options that each kind of call accepts.
const CLIENT_OPTIONS = [
  "token",
  "caFile",
  "timeout",
  "attemptTimeout",
  "consistency",
  "failFast",
  "cancelOnClose",
  "onWarning",
];
const LIST_OPTIONS = ["after", "before", "reverse", "delimiter", "limit", "consistency"];
const READ_OPTIONS = ["consistency", "timeout", "onTrace"];
const WRITE_OPTIONS = [
  "ifMatch",
  "ifAbsent",
  "ifExists",
  "idempotencyKey",
  "onReceipt",
  ...READ_OPTIONS,
];
const PUT_OPTIONS = ["ttl", "contentType", ...WRITE_OPTIONS];

/**
 * @template {Level} T
 * @param {string} prefix
 * @param {T} options
 */
function checkListing(prefix, options) {
  check.argument("prefix", prefix);
  const { consistency } = check.options(options, LIST_OPTIONS);
  if (consistency && consistency !== "quorum" && consistency !== "one")
    throw new RangeError(`a listing is quorum or one, so consistency cannot be "${consistency}"`);
  return options;
}

/**
 * @template {Level} T
 * @param {string} prefix
 * @param {T} options
 * @param {string[]} names
 */
function checkWatch(prefix, options, ...names) {
  check.argument("prefix", prefix);
  check.level("a watch", check.options(options, [...names, "consistency"]).consistency, "quorum");
  return options;
}

/** A client for one cluster. All durations are in seconds. */
class Store {
  #transport;
  /** The background tasks that `close` must stop. @type {Set<{close(): unknown}>} */
  #tasks = new Set();

  /**
   * Prefer `connect`. This constructor has different defaults and ignores the environment.
   * @param {string | string[]} addresses
   * @param {Options} options
   */
  constructor(addresses, options = {}) {
    check.options(options, CLIENT_OPTIONS);

    this.#transport = new Transport(addresses, options);
    transports.set(this, this.#transport);
  }

  /**
   * Stops watches, mirrors, lock waits and elections, and releases locks and connections. The
   * client remains usable: a later call reconnects.
   */
  async close() {
    if (this.#tasks.size) await Promise.all([...this.#tasks].map((task) => task.close()));
    this.#transport.close();
  }

  /**
   * Returns undefined if the key has no value.
   * @param {string} key
   * @param {ReadOptions} options
   * @returns {Promise<Entry | undefined>}
   */
  async get(key, options = {}) {
    check.options(options, READ_OPTIONS);

    const response = await this.#send(
      rest.read(key, options, this.#transport.consistency),
      options,
    );
    return rest.entryOfResponse(key, response);
  }

  /**
   * @param {string} key
   * @param {ReadOptions} options
   */
  async exists(key, options = {}) {
    // Use a conditional GET, because a failed HEAD has no body to explain the error.
    const request = {
      ...rest.read(key, check.options(options, READ_OPTIONS), this.#transport.consistency),
      headers: { "If-None-Match": "*" },
    };
    return (await this.#send(request, options)).status !== 404;
  }

  /**
   * Returns the new version.
   * @param {string} key
   * @param {string | Uint8Array} value
   * @param {PutOptions} options
   */
  async put(key, value, options = {}) {
    check.options(options, PUT_OPTIONS);
    check.argument("value", value);

    const receipt = await this.#write("PUT", key, { ...options, value });
    return receipt.version;
  }

  /**
   * Stores data as JSON, and returns the new version.
   * @param {string} key
   * @param {unknown} data
   * @param {PutOptions} options
   */
  async putJson(key, data, options = {}) {
    return this.put(key, check.json(data), {
      ...check.options(options, PUT_OPTIONS),
      contentType: options.contentType ?? "application/json",
    });
  }

  /**
   * @param {string} key
   * @param {WriteOptions} options
   */
  async delete(key, options = {}) {
    await this.#write("DELETE", key, check.options(options, WRITE_OPTIONS));
  }

  /**
   * Changes the expiry time. Returns the new version, or undefined if the key has no value.
   * @param {string} key
   * @param {number | "none"} ttl
   * @param {WriteOptions} options
   */
  async touch(key, ttl, options = {}) {
    check.options(options, WRITE_OPTIONS);
    check.argument("ttl", ttl);

    try {
      const receipt = await this.#write("PATCH", key, { ...options, ttl });
      return receipt.version;
    } catch (error) {
      if (error instanceof StoreError && error.code === "no-such-key") return undefined;
      throw error;
    }
  }

  /**
   * Adds to a counter exactly once and returns the new value. Throws `OutOfRange` if it would be
   * below `min` or above `max`, which default to the range of safe integers. The `ttl` applies only
   * if this call creates the key.
   * @param {string} key
   * @param {number} amount
   * @param {WriteOptions & Optional<{min: number, max: number, ttl: number | "none"}>} options
   * @returns {Promise<number>}
   */
  async add(key, amount = 1, options = {}) {
    check.options(options, ["min", "max", "ttl", ...WRITE_OPTIONS]);
    check.argument("amount", amount);

    const { min = Number.MIN_SAFE_INTEGER, max = Number.MAX_SAFE_INTEGER } = options;
    const receipt = await this.#write("PATCH", key, { ...options, add: amount, min, max }, true);
    return receipt.value;
  }

  /**
   * Applies a JSON merge patch once, and returns the new JSON. After a retry, the JSON may include
   * later changes. A missing key is created unless `ifExists` is set. The `ttl` applies only to a
   * new key.
   * @param {string} key
   * @param {object} patch
   * @param {WriteOptions & Optional<{ttl: number | "none"}>} options
   * @returns {Promise<any>}
   */
  async merge(key, patch, options = {}) {
    const body = {
      value: check.json(check.argument("patch", patch)),
      contentType: "application/merge-patch+json",
    };
    check.options(options, ["ttl", ...WRITE_OPTIONS]);

    const receipt = await this.#write("PATCH", key, { ...options, ...body }, true);
    if ("value" in receipt) return receipt.value;

    // The receipt omits the value after a retry or if the value is large, so read it back.
    const entry = await this.get(key, {
      consistency: "linearizable",
      timeout: options.timeout,
    }).catch((error) => Promise.reject(withOutcome(error, true)));
    return entry?.json();
  }

  /**
   * Writes only if the key's current version is `version`. Pass an undefined version to require
   * that the key is absent, and a null value to delete it. Returns the new version, or undefined if
   * the condition failed.
   * @param {string} key
   * @param {string | undefined} version
   * @param {string | Uint8Array | null} value
   * @param {Omit<PutOptions, "ifMatch" | "ifAbsent" | "ifExists">} options
   */
  async swap(key, version, value, options = {}) {
    check.options(options, ["ttl", "contentType", "idempotencyKey", "onReceipt", ...READ_OPTIONS]);
    const write = {
      ...options,
      ...(version ? { ifMatch: check.argument("version", version) } : { ifAbsent: true }),
    };

    try {
      if (value === null)
        return (await this.#write("DELETE", key, { ...write, ttl: undefined })).version;
      return (await this.#write("PUT", key, { ...write, value: check.argument("value", value) }))
        .version;
    } catch (error) {
      if (error instanceof ConditionFailed) return undefined;
      throw error;
    }
  }

  /**
   * Stores `change(value)` and returns it. Calls `change` again if another client has written
   * meanwhile.
   * @param {string} key
   * @param {(value: Buffer | undefined) => string | Uint8Array | Promise<string | Uint8Array>}
   *   change
   * @param {ReadOptions & Receipts & Optional<{ttl: Ttl, ifExists: boolean}>} options
   * @returns {Promise<Buffer>}
   */
  async update(key, change, options = {}) {
    check.options(options, ["ttl", "ifExists", "onReceipt", ...READ_OPTIONS]);
    const { ifExists, ...write } = options;
    const { ttl = "keep", timeout = this.#transport.timeout, consistency } = write;
    check.argument("change", change);
    check.level("an update", consistency, "linearizable", "quorum");

    const deadline = now() + timeout;
    for (let attempt = 0; ; await backoff(attempt++)) {
      const entry = await this.get(key, { consistency: "linearizable", timeout });
      if (ifExists && !entry)
        throw new ConditionFailed(`"${key}" has no value`, 412, "precondition-failed");

      const value = toBytes(check.argument("value", await change(entry?.value)));
      const swapOptions = { ...write, ttl, contentType: entry?.contentType };
      if (await this.swap(key, entry?.version, value, swapOptions)) return value;

      if (now() >= deadline) {
        const message = `timed out updating "${key}": other clients kept changing it`;
        throw new StoreError(message, 409, "conflict");
      }
    }
  }

  /**
   * Returns the entries of those keys that have a value.
   * @param {Iterable<string>} keys
   * @param {Level} options
   * @returns {Promise<Map<string, Entry>>}
   */
  async getMany(keys, options = {}) {
    const { consistency = this.#transport.consistency } = check.options(options, ["consistency"]);
    const validKeys = check.list("keys", keys).map(check.batchKey);

    const map = new Map();
    const states = readMany(this.#transport, validKeys, consistency, {}, LARGE_READS_MAX);
    for await (const { key, entry } of states) {
      if (entry) map.set(key, entry);
    }
    return map;
  }

  /**
   * Returns the new version of each key. It is not atomic: after an error, some values may be
   * stored.
   * @param {Iterable<readonly [string, string | Uint8Array]> | Record<string, string | Uint8Array>}
   *   values
   * @param {Level & Receipts & Optional<{ttl: Ttl, contentType: string}>} options
   * @returns {Promise<Map<string, string>>}
   */
  async putMany(values, options = {}) {
    check.options(options, ["ttl", "contentType", "consistency", "onReceipt"]);
    const operations = check
      .pairs(values)
      .map(([key, value]) => rest.putOperation(key, value, options));

    const receipts = await this.#writeMany(operations, options);
    return new Map(receipts.map((receipt) => [keyOf(receipt), receipt.version]));
  }

  /**
   * Yields the entries whose keys begin with the prefix, in byte order or in `reverse`.
   *
   * `after` and `before` are exclusive bounds in either direction. They are full keys, which need
   * not exist. Keys that contain the `delimiter` after the prefix are skipped.
   *
   * A listing is not a snapshot. It reads at `quorum` whatever the client's level, unless you pass
   * `consistency: "one"`.
   * @param {string} prefix
   * @param {ListOptions} options
   * @returns {AsyncGenerator<Entry>}
   */
  list(prefix = "", options = {}) {
    return entries(this.#transport, prefix, checkListing(prefix, options));
  }

  /**
   * Like `list`, without the values. With a `delimiter`, it also yields each folder of skipped
   * keys, such as `users/`.
   * @param {string} prefix
   * @param {ListOptions} options
   * @returns {AsyncGenerator<string>}
   */
  keys(prefix = "", options = {}) {
    const listing = keyPages(this.#transport, prefix, checkListing(prefix, options));
    return (async function* () {
      for await (const keys of listing) yield* keys;
    })();
  }

  /**
   * Deletes the values of those keys that have one. It is not atomic: after an error, some values
   * may be deleted.
   * @param {Iterable<string>} keys
   * @param {Level & Receipts} options
   */
  async deleteMany(keys, options = {}) {
    check.options(options, ["consistency", "onReceipt"]);
    const validKeys = new Set(check.list("keys", keys).map(check.batchKey));

    const operations = Array.from(validKeys, (key) => ({ op: "delete", key }));
    await this.#writeMany(operations, options);
  }

  /**
   * Deletes the keys that begin with the prefix, and returns how many there were. The keys are
   * always listed at `quorum`, whatever the level of the deletes.
   * @param {string} prefix
   * @param {Level & Receipts} options
   */
  async deletePrefix(prefix, options = {}) {
    check.options(options, ["consistency", "onReceipt"]);
    if (!check.argument("prefix", prefix))
      throw new RangeError("an empty prefix would delete all keys");

    let count = 0;
    try {
      for await (const keys of keyPages(this.#transport, prefix, {})) {
        await repeatIfOvertaken(() => this.deleteMany(keys, options));
        count += keys.length;
      }
    } catch (error) {
      if (error instanceof StoreError) throw withOutcome(error, count > 0);
      throw error;
    }
    return count;
  }

  /**
   * Waits for a lock, and renews it until `work` finishes. Throws a `TimeoutError` after `wait`, or
   * `LockLost` once the work finishes if the lock was lost.
   * @template T
   * @param {string} key
   * @param {(lock: Lock) => T | Promise<T>} work
   * @param {Level & Optional<{ttl: number, wait: number, holder: string}>} options
   * @returns {Promise<T>}
   */
  async lock(key, work, options = {}) {
    check.options(options, ["ttl", "wait", "holder", "consistency"]);
    const { ttl = 30, wait = Infinity, holder = "locked", consistency } = options;
    const lease = this.#leaseFactory(key, ttl, holder, consistency)();
    check.argument("work", work);

    const unlisten = this.#closeAfterTest(lease);
    this.#tasks.add(lease);
    return lease
      .run(
        (lock) => {
          if (!this.#transport.cancelOnClose) this.#tasks.delete(lease);
          return work(lock);
        },
        { wait },
      )
      .finally(() => {
        this.#tasks.delete(lease);
        unlisten();
      });
  }

  /**
   * Campaigns until it is closed. `work` runs for each term, and must end when `lock.signal`
   * aborts. If it returns, the term continues. If it throws, this client resigns and campaigns
   * again.
   * @param {string} key
   * @param {(lock: Lock) => unknown} [work]
   * @param {Level & Optional<{ttl: number, holder: string}>} options
   * @returns {Election}
   */
  elect(key, work, options = {}) {
    check.options(options, ["ttl", "holder", "consistency"]);
    const { ttl = 15, holder = "leader", consistency } = options;
    if (work != null) check.argument("work", work);

    /** @param {any} error */
    const warn = (error) =>
      this.#transport.warn(
        `election ${key}`,
        `campaigning for "${key}" again after ` +
          (error instanceof StoreError ? error : (error?.stack ?? error)),
      );

    const election = elect(this.#leaseFactory(key, ttl, holder, consistency), work, warn, () => {
      this.#tasks.delete(election);
      unlisten();
    });
    const unlisten = this.#closeAfterTest(election);
    this.#tasks.add(election);
    return election;
  }

  /**
   * Yields the current keys, `synced`, and then the changes. If it misses events, it catches up by
   * yielding what changed, followed by `synced` again.
   *
   * Given the `cursor` of an earlier change, it yields only the changes since then. If it cannot,
   * it throws a `StoreError` with the code `watch-gone`.
   *
   * With `fromNow`, it skips the current keys, and yields `synced` as soon as it is open. If it
   * misses events, it throws the same error.
   * @param {string} prefix
   * @param {Level & Optional<{cursor: string, fromNow: boolean, signal: AbortSignal}>} options The
   *   signal ends the watch.
   * @returns {AsyncGenerator<Change>}
   */
  watch(prefix = "", options = {}) {
    const { cursor, fromNow, signal } = checkWatch(prefix, options, "cursor", "fromNow", "signal");
    const watch = this.#watch(prefix);

    return (
      /** @returns {AsyncGenerator<Change>} */ async function* () {
        const unlisten = onAbort(signal, () => watch.close());
        try {
          for await (const found of watch.changes(cursor || undefined, fromNow)) {
            if (watch.signal.aborted) return;
            yield changeOf(found, watch.cursor);
          }
        } finally {
          unlisten();
          watch.close();
        }
      }
    )();
  }

  /**
   * Loads the keys under the prefix into a read-only map that stays up to date until it is closed.
   * @param {string} prefix
   * @param {Level & Optional<{onChange: (change: Change & {key: string}) => unknown}>} options
   *   `onChange` runs after each later change of the map.
   * @returns {Promise<Mirror>}
   */
  async mirror(prefix, options = {}) {
    const { onChange } = checkWatch(prefix, options, "onChange");
    return mirror(this.#watch(prefix), onChange, (problem) =>
      this.#transport.warn("mirror", `the mirror of "${prefix}" ${problem}`),
    );
  }

  static {
    // Not a method, so that it stays out of the type declarations.
    Object.defineProperty(this.prototype, Symbol.for("nodejs.util.inspect.custom"), {
      value() {
        return `Store of ${transports.get(this)?.link.addresses.join(", ")}`;
      },
    });
  }

  /**
   * If a task was started on a test cluster, closes it with that cluster, so that it reaches
   * neither real data nor the next test. Returns a function that unregisters the task.
   * @param {{close(): unknown}} task
   */
  #closeAfterTest(task) {
    if (!this.#transport.followsTests) return () => {};
    return onClusterClosed(this.#transport.link.addresses[0], () => task.close());
  }

  /** @param {string} prefix */
  #watch(prefix) {
    const watch = new Watch(this.#transport, prefix);
    this.#tasks.add(watch);
    onAbort(watch.signal, () => this.#tasks.delete(watch));
    onAbort(watch.signal, this.#closeAfterTest(watch));
    return watch;
  }

  /**
   * @param {string} key
   * @param {number} ttl
   * @param {string} holder
   * @param {string} [consistency]
   */
  #leaseFactory(key, ttl, holder, consistency) {
    check.key(key);
    check.argument("this ttl", ttl);
    check.level("a lock", consistency, "linearizable", "quorum");
    return () => new Lease(this.#transport, key, ttl, holder);
  }

  /**
   * @param {rest.Request} request
   * @param {ReadOptions} options
   */
  async #send(request, { timeout, onTrace }) {
    if (!onTrace) return this.#transport.request(request, { timeout });

    /** @type {rest.Response | undefined} */
    let lastResponse;
    try {
      return await this.#transport.request(request, {
        timeout,
        onResponse: (response) => (lastResponse = response),
      });
    } finally {
      const trace = lastResponse && (await this.#transport.trace(lastResponse));
      if (trace) onTrace(trace);
    }
  }

  /**
   * @param {Parameters<typeof rest.write>[0]} method
   * @param {string} key
   * @param {Parameters<typeof rest.write>[2]} options
   * @returns {Promise<import("./shapes.js").Receipt>}
   */
  async #write(method, key, options, needsThreeCopies = false) {
    const response = await this.#send(
      rest.write(method, key, options, this.#transport.consistency),
      options,
    );
    const json = rest.jsonOf(response);
    if (response.status >= 300)
      throw rest.errorOfProblem(response.status, json ?? {}, response.headers);

    if (needsThreeCopies) this.#transport.warnIfTwoCopies(json);
    options.onReceipt?.(json);
    return json;
  }

  /**
   * @param {{op: string, key: string}[]} operations
   * @param {PutOptions} options
   */
  async #writeMany(operations, options) {
    const withLevels = operations.map((operation) => ({
      ...operation,
      ...rest.levelOfWrite(options, this.#transport.consistency),
    }));
    const results = await batch(this.#transport, withLevels);
    for (const { receipt } of results) options.onReceipt?.(receipt);
    return results.map(({ receipt }) => receipt);
  }
}

/**
 * Returns a client that uses the nodes' default consistency level and fails within seconds. It
 * connects on first use. The addresses default to `A3_HOST`, or to `a3 dev` if that is not set.
 * @param {string | string[] | Options} [addresses]
 * @param {Options} [options]
 * @returns {Store}
 */
function connect(addresses, options) {
  if (typeof addresses === "object" && !Array.isArray(addresses)) {
    if (options) throw new TypeError("expected connect(options) or connect(addresses, options)");
    return connect(undefined, check.options(addresses, CLIENT_OPTIONS));
  }

  const { urls, ...settings } = withEnvironment(
    addresses,
    check.options(options ?? {}, CLIENT_OPTIONS),
  );
  const { timeout = 4, consistency = "quorum", failFast = true, cancelOnClose = true } = settings;
  const store = new Store(urls, { ...settings, timeout, consistency, failFast, cancelOnClose });
  if (addresses === undefined) transports.get(store)?.followTests(new Follower(), options?.token);
  return store;
}

module.exports = { Store, connect };
