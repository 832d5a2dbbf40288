// The calls of a client.
"use strict";

const check = require("./check.js");
const { ConditionFailed, StoreError } = require("./errors.js");
const { Lease, elect } = require("./lock.js");
const { batch, entries, pages, readMany } = require("./many.js");
const { toBase64, toBytes } = require("./platform.js");
const { Follower, listeners } = require("./redirects.js");
const rest = require("./rest.js");
const { withVariables } = require("./settings.js");
const { now, onAbort, pause } = require("./time.js");
const { Transport, transports } = require("./transport.js");
const { Watch, changeOf, mirror } = require("./watch.js");

/**
 * @import { Change, Election, Entry, Level, Lock, Mirror, Options, PutOptions, ReadOptions,
 *   Receipts, Ttl, WriteOptions } from "./shapes.js"
 */

// The names of options.
const CLIENT = [
  "token",
  "caFile",
  "timeout",
  "attemptTimeout",
  "consistency",
  "failFast",
  "cancelOnClose",
  "onWarning",
];
const READ = ["consistency", "timeout", "onTrace"];
const WRITE = ["ifMatch", "ifAbsent", "ifExists", "idempotencyKey", "onReceipt", ...READ];
const PUT = ["ttl", "contentType", ...WRITE];

/**
 * `keys.map(store.get, store)` passes an index as the options.
 * @template {object} T
 * @param {T} options
 * @returns {Partial<T>}
 */
const withoutIndex = (options) => (typeof options === "number" ? {} : options);

/**
 * @template {Level} T
 * @param {string} prefix
 * @param {T} options
 * @param {string[]} names
 */
function checkListing(prefix, options, ...names) {
  check.argument("prefix", prefix);
  check.level(
    "a listing or a watch",
    check.options(options, [...names, "consistency"]).consistency,
    "quorum",
  );
  return options;
}

/** A client of one cluster. All durations are seconds. */
class Store {
  #transport;
  #consistency;
  /** What `close` must end. @type {Set<{close(): unknown}>} */
  #running = new Set();

  /**
   * Prefer `connect`. This constructor has other defaults, and ignores the environment.
   * @param {string | string[]} addresses
   * @param {Options} options
   */
  constructor(addresses, options = {}) {
    // Programs for version 0.3.0 may pass their whole configuration.
    check.options(
      Object.fromEntries(
        Object.entries(check.argument("options", options)).filter(([name]) =>
          CLIENT.includes(name),
        ),
      ),
      CLIENT,
    );
    this.#transport = new Transport(addresses, options);
    transports.set(this, this.#transport);
    this.#consistency = options.consistency ?? "linearizable";
  }

  /**
   * Ends watches, mirrors, waits and elections, releases locks, and closes the connections. A later
   * call opens new ones.
   */
  async close() {
    if (this.#running.size) await Promise.all([...this.#running].map((task) => task.close()));
    this.#transport.close();
  }

  /**
   * Returns undefined if the key has no value.
   * @param {string} key
   * @param {ReadOptions} options
   * @returns {Promise<Entry | undefined>}
   */
  async get(key, options = {}) {
    return this.#get(key, check.options(withoutIndex(options), READ));
  }

  /**
   * `merge` and `update` need their level, which the `get` of a subclass may drop.
   * @type {Store["get"]}
   */
  async #get(key, options = {}) {
    return rest.entryOfResponse(
      key,
      await this.#send(rest.read(key, options, this.#consistency), options),
    );
  }

  /**
   * @param {string} key
   * @param {ReadOptions} options
   */
  async exists(key, options = {}) {
    // The error of a HEAD would lack the node's advice.
    const request = {
      ...rest.read(key, check.options(options, READ), this.#consistency),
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
    return (
      await this.#write("PUT", key, {
        ...check.options(options, PUT),
        value: check.argument("value", value),
      })
    ).version;
  }

  /**
   * Stores data as JSON, and returns the new version.
   * @param {string} key
   * @param {unknown} data
   * @param {PutOptions} options
   */
  async putJson(key, data, options = {}) {
    return this.put(key, check.json(data), {
      ...check.options(options, PUT),
      contentType: options.contentType ?? "application/json",
    });
  }

  /**
   * @param {string} key
   * @param {WriteOptions} options
   */
  async delete(key, options = {}) {
    await this.#write("DELETE", key, check.options(withoutIndex(options), WRITE));
  }

  /**
   * Changes the expiry time. Returns the new version, or undefined if the key has no value.
   * @param {string} key
   * @param {number | "none"} ttl
   * @param {WriteOptions} options
   */
  async touch(key, ttl, options = {}) {
    try {
      return (
        await this.#write("PATCH", key, {
          ...check.options(options, WRITE),
          ttl: check.argument("ttl", ttl),
        })
      ).version;
    } catch (error) {
      if (error instanceof StoreError && error.code === "no-such-key") return undefined;
      throw error;
    }
  }

  /**
   * Adds to a counter once, and returns the sum. Throws `OutOfRange`. The `ttl` counts only if this
   * creates the key. The default limits keep the sum exact as a number.
   * @param {string} key
   * @param {number} amount
   * @param {WriteOptions & {min?: number, max?: number, ttl?: number | "none"}} options
   * @returns {Promise<number>}
   */
  async add(key, amount = 1, options = {}) {
    const { min = Number.MIN_SAFE_INTEGER, max = Number.MAX_SAFE_INTEGER } = check.options(
      options,
      ["min", "max", "ttl", ...WRITE],
    );
    return (
      await this.#write(
        "PATCH",
        key,
        { ...options, add: check.argument("amount", amount), min, max },
        true,
      )
    ).value;
  }

  /**
   * Applies a JSON merge patch once, and returns the new JSON. After a retry, the JSON may include
   * later changes. The `ttl` counts only if this creates the key, which `ifExists` prevents.
   * @param {string} key
   * @param {object} patch
   * @param {WriteOptions & {ttl?: number | "none"}} options
   * @returns {Promise<any>}
   */
  async merge(key, patch, options = {}) {
    const body = {
      value: check.json(check.argument("patch", patch)),
      contentType: "application/merge-patch+json",
    };
    const receipt = await this.#write(
      "PATCH",
      key,
      { ...check.options(options, ["ttl", ...WRITE]), ...body },
      true,
    );
    if ("value" in receipt) return receipt.value;
    // The receipt of a retry or of a large value has no JSON.
    const entry = await this.#get(key, {
      consistency: "linearizable",
      timeout: options.timeout,
    }).catch((error) => Promise.reject(Object.assign(error, { mayBeApplied: true })));
    return entry?.json();
  }

  /**
   * Writes only if the key has this version, or with the version undefined, if it has no value. The
   * value null deletes. Returns the new version, or undefined if the condition is false.
   * @param {string} key
   * @param {string | undefined} version
   * @param {string | Uint8Array | null} value
   * @param {Omit<PutOptions, "ifMatch" | "ifAbsent" | "ifExists">} options
   */
  async swap(key, version, value, options = {}) {
    check.options(options, ["ttl", "contentType", "idempotencyKey", "onReceipt", ...READ]);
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
   * @param {ReadOptions & Receipts & {ttl?: Ttl, ifExists?: boolean}} options
   * @returns {Promise<Buffer>}
   */
  async update(key, change, options = {}) {
    const { ifExists, ...write } = check.options(options, [
      "ttl",
      "ifExists",
      "onReceipt",
      ...READ,
    ]);
    const { ttl = "keep", timeout = this.#transport.timeout, consistency } = write;
    check.argument("change", change);
    check.level("an update", consistency, "linearizable", "quorum");
    for (let attempt = 0, deadline = now() + timeout; ; await pause(attempt++)) {
      const entry = await this.#get(key, { consistency: "linearizable", timeout });
      if (ifExists && !entry)
        throw new ConditionFailed(`"${key}" has no value`, 412, "precondition-failed");
      const value = toBytes(check.argument("value", await change(entry?.value)));
      if (
        await this.swap(key, entry?.version, value, {
          ...write,
          ttl,
          contentType: entry?.contentType,
        })
      )
        return value;
      if (now() >= deadline)
        throw new StoreError(`other clients always wrote "${key}" first`, 409, "conflict");
    }
  }

  /**
   * Returns the entries of those keys that have a value.
   * @param {Iterable<string>} keys
   * @param {Level} options
   * @returns {Promise<Map<string, Entry>>}
   */
  async getMany(keys, options = {}) {
    const { consistency = this.#consistency } = check.options(options, ["consistency"]),
      map = new Map();
    for (const { key, entry } of await readMany(
      this.#transport,
      check.list("keys", keys).map(check.batchKey),
      consistency,
    )) {
      if (entry) map.set(key, entry);
    }
    return map;
  }

  /**
   * Returns the new version of each key. It is not atomic: after an error, some values may be
   * stored.
   * @param {Iterable<readonly [string, string | Uint8Array]> | Record<string, string | Uint8Array>}
   *   values
   * @param {Level & Receipts & {ttl?: Ttl, contentType?: string}} options
   * @returns {Promise<Map<string, string>>}
   */
  async putMany(values, options = {}) {
    const { ttl, contentType } = check.options(options, [
      "ttl",
      "contentType",
      "consistency",
      "onReceipt",
    ]);
    const operations = check.pairs(values).map(([key, value]) => ({
      op: "put",
      key: check.batchKey(key),
      value_base64: toBase64(toBytes(check.argument("value", value))),
      ttl: rest.duration(ttl),
      content_type: contentType,
    }));
    return new Map(
      (await this.#writeMany(operations, options)).map(({ key, version }) => [key, version]),
    );
  }

  /**
   * Yields the entries whose keys begin with the prefix and are UTF-8, in byte order. A listing is
   * no snapshot.
   * @param {string} prefix
   * @param {Level & {limit?: number}} options
   * @returns {AsyncGenerator<Entry>}
   */
  list(prefix = "", options = {}) {
    return entries(this.#transport, prefix, checkListing(prefix, options, "limit").limit);
  }

  /**
   * Like `list`, without the values.
   * @param {string} prefix
   * @param {Level & {limit?: number}} options
   * @returns {AsyncGenerator<string>}
   */
  keys(prefix = "", options = {}) {
    const listing = pages(this.#transport, prefix, checkListing(prefix, options, "limit"));
    return (async function* () {
      for await (const items of listing) yield* items.map((item) => item.key);
    })();
  }

  /**
   * Deletes the keys that a listing finds, and returns their number.
   * @param {string} prefix
   * @param {Level & Receipts} options
   */
  async deletePrefix(prefix, options = {}) {
    check.options(options, ["consistency", "onReceipt"]);
    if (!check.argument("prefix", prefix))
      throw new RangeError("an empty prefix would delete all keys");
    let count = 0;
    try {
      for await (const items of pages(this.#transport, prefix, { hasAll: true })) {
        await this.#writeMany(
          items.map(({ key, key_base64 }) => ({
            op: "delete",
            ...(key_base64 ? { key_base64 } : { key }),
          })),
          options,
        );
        count += items.length;
      }
    } catch (error) {
      if (error instanceof StoreError && count) error.mayBeApplied = true;
      throw error;
    }
    return count;
  }

  /**
   * Waits for a lock, and renews it until `work` ends. Throws a `TimeoutError` after `wait`, and
   * `LockLost` at the end.
   * @template T
   * @param {string} key
   * @param {(lock: Lock) => T | Promise<T>} work
   * @param {Level & {ttl?: number, wait?: number, holder?: string}} options
   * @returns {Promise<T>}
   */
  async lock(key, work, options = {}) {
    const {
      ttl = 30,
      wait = Infinity,
      holder = "locked",
      consistency,
    } = check.options(options, ["ttl", "wait", "holder", "consistency"]);
    const lease = this.#leases(key, ttl, holder, consistency)();
    check.argument("work", work);
    this.#running.add(lease);
    return lease
      .run(
        (lock) => {
          if (!this.#transport.cancelOnClose) this.#running.delete(lease);
          return work(lock);
        },
        { wait },
      )
      .finally(() => this.#running.delete(lease));
  }

  /**
   * Campaigns until it is closed. `work` runs for each term, and must end when `lock.signal`
   * aborts. If it returns, the term continues. If it throws, this client resigns and campaigns
   * again.
   * @param {string} key
   * @param {(lock: Lock) => unknown} [work]
   * @param {Level & {ttl?: number, holder?: string}} options
   * @returns {Election}
   */
  elect(key, work, options = {}) {
    const {
      ttl = 15,
      holder = "leader",
      consistency,
    } = check.options(options, ["ttl", "holder", "consistency"]);
    if (work != null) check.argument("work", work);
    /** @param {any} error */
    const warn = (error) =>
      this.#transport.warn(
        `election ${key}`,
        `campaigning for "${key}" again after ` +
          (error instanceof StoreError ? error : (error?.stack ?? error)),
      );
    const election = elect(this.#leases(key, ttl, holder, consistency), work, warn, () => {
      this.#running.delete(election);
      forget();
    });
    const forget = this.#endWithTest(election);
    this.#running.add(election);
    return election;
  }

  /**
   * Yields the current keys, `synced`, and then the changes. After a gap, it yields the differences
   * and `synced` again.
   * @param {string} prefix
   * @param {Level & {signal?: AbortSignal}} options The signal ends the watch.
   * @returns {AsyncGenerator<Change>}
   */
  watch(prefix = "", options = {}) {
    const { signal } = checkListing(prefix, options, "signal"),
      watch = this.#watch(prefix);
    onAbort(watch.signal, this.#endWithTest(watch));
    return (
      /** @returns {AsyncGenerator<Change>} */ async function* () {
        const forget = onAbort(signal, () => watch.close());
        try {
          for await (const found of watch.changes()) {
            if (watch.signal.aborted) return;
            yield changeOf(found);
          }
        } finally {
          forget();
          watch.close();
        }
      }
    )();
  }

  /**
   * Returns a read-only map of the entries with this prefix, which follows the store until it is
   * closed.
   * @param {string} prefix
   * @param {Level & {onChange?: (change: Change & {key: string}) => unknown}} options `onChange`
   *   runs after each later change of the map.
   * @returns {Promise<Mirror>}
   */
  async mirror(prefix, options = {}) {
    const { onChange } = checkListing(prefix, options, "onChange");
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
   * Closes a task that a test has begun before it can reach real data. Returns a function that
   * cancels this.
   * @param {{close(): unknown}} task
   * @returns {() => void}
   */
  #endWithTest(task) {
    const { link } = this.#transport;
    const end = () => this.#transport.hasLeftTest(link) && task.close();
    listeners.add(end);
    return () => listeners.delete(end);
  }

  /** @param {string} prefix */
  #watch(prefix) {
    const watch = new Watch(this.#transport, prefix);
    this.#running.add(watch);
    onAbort(watch.signal, () => this.#running.delete(watch));
    return watch;
  }

  /**
   * @param {string} key
   * @param {number} ttl
   * @param {string} holder
   * @param {string} [consistency]
   */
  #leases(key, ttl, holder, consistency) {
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
    let last;
    try {
      return await this.#transport.request(request, {
        timeout,
        onResponse: (response) => (last = response),
      });
    } finally {
      const trace = last && (await this.#transport.trace(last));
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
    const response = await this.#send(rest.write(method, key, options, this.#consistency), options),
      json = rest.jsonOf(response);
    if (response.status >= 300)
      throw rest.errorOfProblem(response.status, json ?? {}, response.headers);
    if (needsThreeCopies) this.#transport.checkCopies(json);
    options.onReceipt?.(json);
    return json;
  }

  /**
   * @param {{op: string}[]} operations
   * @param {PutOptions} options
   */
  async #writeMany(operations, options) {
    const leveled = operations.map((operation) => ({
      ...operation,
      ...rest.levelOfWrite(options, this.#consistency),
    }));
    const results = await batch(this.#transport, leveled);
    for (const { receipt } of results) options.onReceipt?.(receipt);
    return results.map(({ receipt }) => receipt);
  }
}

/**
 * Returns a client that uses the nodes' default level, and fails within seconds. It sends nothing
 * yet. The addresses are by default those of `A3_HOST`, or else the nodes of `a3 dev`.
 * @param {string | string[] | Options} [addresses]
 * @param {Options} [options]
 * @returns {Store}
 */
function connect(addresses, options) {
  if (typeof addresses === "object" && !Array.isArray(addresses)) {
    if (options) throw new TypeError("expected connect(options) or connect(addresses, options)");
    return connect(undefined, check.options(addresses, CLIENT));
  }
  const { urls, ...given } = withVariables(addresses, check.options(options ?? {}, CLIENT));
  const { timeout = 4, consistency = "quorum", failFast = true, cancelOnClose = true } = given;
  const store = new Store(urls, { ...given, timeout, consistency, failFast, cancelOnClose });
  if (addresses === undefined) transports.get(store)?.followTests(new Follower(), options?.token);
  return store;
}

module.exports = { Store, connect };
