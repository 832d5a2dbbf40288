// Sends the single-key calls that start together as one batch.
//
// An adapter cannot simply offer bulk methods: Keyv 5 skips the application's hooks if it finds
// them, and a subclass that overrides `set` expects `setMany` to call it. Calls that start together
// also finish together, so a sequence of calls for each key becomes a sequence of batches.
"use strict";

const check = require("./check.js");
const { ConditionFailed, isTransient, repeatIfOvertaken } = require("./errors.js");
const { batch, didNotFit } = require("./many.js");
const rest = require("./rest.js");
const { attemptTimeoutOf } = require("./retries.js");
const { Store } = require("./store.js");
const { transports } = require("./transport.js");

/** @import { Consistency } from "./shapes.js" */
/** @import { SendOptions, Transport } from "./transport.js" */
/**
 * @typedef {object} Call
 * @property {string} key
 * @property {() => Promise<any>} alone Makes the call in a request of its own.
 * @property {(transport: Transport) => {op: string, key: string}} operation
 * @property {(result: any) => any} decode Turns the operation's result into that of the call.
 */
/** @typedef {Call & {resolve: (result: any) => void, reject: (error: any) => void}} WaitingCall */

// A longer value gains nothing from a batch, and would delay the other calls.
const VALUE_LENGTH_MAX = 64 * 1024;
// The share of an attempt that the node gets. On a slow disk, a call needs about as much time in a
// batch as it would have had alone.
const NODE_TIME_SHARE = 0.9;
// The methods that a batch stands in for.
const { get, exists, put, delete: remove } = Store.prototype;

/**
 * Returns the client's transport, unless the application has wrapped the client or replaced its
 * methods. They may change keys or values, so every call must then go through them.
 * @param {Store} store
 */
function directTransport(store) {
  const isUnchanged =
    store.get === get && store.exists === exists && store.put === put && store.delete === remove;
  return isUnchanged ? transports.get(store) : undefined;
}

/** The calls of one kind that are waiting to be sent. */
class Queue {
  #store;
  #sendOptions;
  /** @type {WaitingCall[]} */
  #calls = [];

  /**
   * @param {Store} store
   * @param {SendOptions} [sendOptions]
   */
  constructor(store, sendOptions) {
    this.#store = store;
    this.#sendOptions = sendOptions;
  }

  /** @param {Call} call */
  add(call) {
    const transport = directTransport(this.#store);
    // A batch would wait for as long as any of its keys is held.
    if (!transport || transport.link.heldWrites.isHeld(call.key)) return call.alone();

    // Unlike `queueMicrotask`, a promise is not replaced by a test's fake timers.
    if (!this.#calls.length) void Promise.resolve().then(() => this.#send(transport));
    return new Promise((resolve, reject) => this.#calls.push({ ...call, resolve, reject }));
  }

  /** @param {Transport} transport */
  async #send(transport) {
    const calls = this.#calls.splice(0);
    const unfinished = new Set(calls);

    /** @type {(index: number, result: any) => void} */
    const onResult = (index, result) => {
      if (didNotFit(result)) return;
      unfinished.delete(calls[index]);
      calls[index].resolve(calls[index].decode(result));
    };

    /** @type {(index: number, error: unknown) => void} */
    const onError = (index, error) => {
      unfinished.delete(calls[index]);
      calls[index].reject(error);
    };

    try {
      if (calls.length > 1) {
        const operations = calls.map((call) => call.operation(transport));
        await batch(transport, operations, this.#batchOptions(transport), { onResult, onError });
      }
    } catch (error) {
      if (isTransient(error) || Object(error).code === "closed") {
        for (const call of unfinished) call.reject(error);
        return;
      }
    }

    // One key may have made the whole batch invalid, or a read did not fit into the response. None
    // of these calls has been applied, so they can take new idempotency keys.
    for (const call of unfinished) call.alone().then(call.resolve, call.reject);
  }

  /** @param {Transport} transport */
  #batchOptions({ link, timeout, attemptTimeout }) {
    const seconds = attemptTimeoutOf(
      link.nodes,
      this.#sendOptions?.timeout ?? timeout,
      attemptTimeout,
    );
    return { ...this.#sendOptions, nodeTimeout: NODE_TIME_SHARE * seconds };
  }
}

/** The calls that the adapters make for many keys at once. */
class GatheredCalls {
  #store;
  #conditionalTimeout;
  #reads;
  #writes;
  #conditionalDeletes;
  #singleDeletes;
  #singleDeleteOptions;

  /**
   * @param {Store} store
   * @param {number} conditionalTimeout The timeout of `deleteVersion`, in seconds.
   */
  constructor(store, conditionalTimeout = Infinity) {
    const transport = transports.get(store);
    this.#store = store;
    this.#conditionalTimeout = Math.min(conditionalTimeout, transport?.timeout ?? Infinity);

    this.#reads = new Queue(store);
    this.#writes = new Queue(store);
    this.#conditionalDeletes = new Queue(store, { timeout: this.#conditionalTimeout });
    // A linearizable write is applied once, however often it is sent.
    this.#singleDeleteOptions = { stopsIfUncertain: transport?.consistency !== "linearizable" };
    this.#singleDeletes = new Queue(store, this.#singleDeleteOptions);
  }

  /** The client's timeout in seconds, or 0 if it is wrapped. */
  get timeout() {
    return directTransport(this.#store)?.timeout ?? 0;
  }

  /**
   * @param {string} key
   * @returns {Promise<boolean>}
   */
  exists(key) {
    return this.#reads.add({
      key,
      alone: () => this.#store.exists(key),
      operation: ({ consistency }) => operation("get", key, { consistency, if_none_match: "*" }),
      decode: ({ status }) => status === 200 || status === 304,
    });
  }

  /**
   * Returns undefined if the key has no value.
   * @param {string} key
   * @param {Consistency} [level]
   * @returns {Promise<string | undefined>}
   */
  versionOf(key, level) {
    return this.#reads.add({
      key,
      alone: () => this.#readVersion(key, level),
      operation: ({ consistency }) =>
        operation("get", key, { consistency: level ?? consistency, if_none_match: "*" }),
      decode: ({ status, version }) => (status === 304 ? version : undefined),
    });
  }

  /**
   * @param {string} key
   * @param {Consistency | undefined} consistency
   */
  async #readVersion(key, consistency) {
    const transport = directTransport(this.#store);
    if (!transport) return (await this.#store.get(key, { consistency }))?.version;

    const { status, headers } = await transport.request({
      ...rest.read(key, { consistency }, transport.consistency),
      headers: { "If-None-Match": "*" },
    });
    return status === 404 ? undefined : headers["a3-version"];
  }

  /**
   * Returns the new version.
   * @param {string} key
   * @param {string | Uint8Array} value
   * @param {{ttl?: number, contentType?: string, consistency?: Consistency}} options
   * @returns {Promise<string>}
   */
  put(key, value, options) {
    const alone = () => this.#store.put(key, value, options);
    if (value?.length > VALUE_LENGTH_MAX) return alone();

    return this.#writes.add({
      key,
      alone,
      operation: ({ consistency }) => ({
        ...rest.putOperation(key, value, options),
        ...rest.levelOfWrite(options, consistency),
      }),
      decode: ({ receipt }) => receipt?.version,
    });
  }

  /**
   * @param {string} key
   * @returns {Promise<void>}
   */
  delete(key) {
    const call = deleteCall(key, () => this.#store.delete(key));
    return repeatIfOvertaken(() => this.#writes.add(call));
  }

  /**
   * Fails rather than repeat an attempt that may have been applied, once that attempt can no longer
   * arrive. A wrapped client retries as usual.
   * @param {string} key
   */
  async deleteOnce(key) {
    const transport = directTransport(this.#store);
    if (!transport) return this.delete(key);

    const request = rest.write("DELETE", key, {}, transport.consistency);
    const alone = () => transport.request(request, this.#singleDeleteOptions);
    try {
      await this.#singleDeletes.add(deleteCall(key, alone));
    } catch (error) {
      if (isTransient(error)) await transport.link.heldWrites.waitForRelease(key);
      throw error;
    }
  }

  /**
   * Deletes the value if it has this version. Otherwise, reports the version that it has instead.
   * @param {string} key
   * @param {string} version
   * @param {string} idempotencyKey
   * @returns {Promise<{isDeleted: boolean, nextVersion?: string}>}
   */
  deleteVersion(key, version, idempotencyKey) {
    const options = { ifMatch: version, idempotencyKey, timeout: this.#conditionalTimeout };
    return this.#conditionalDeletes.add({
      key,
      alone: () => this.#store.delete(key, options).then(() => ({ isDeleted: true }), notDeleted),
      operation: () =>
        operation("delete", key, { if_match: version, idempotency_key: idempotencyKey }),
      decode: (result) => ({
        isDeleted: result.status < 300,
        nextVersion: result.status === 412 ? result.version : undefined,
      }),
    });
  }
}

/**
 * @param {string} op
 * @param {string} key
 * @param {object} fields
 */
const operation = (op, key, fields) => ({ op, key: check.batchKey(key), ...fields });

/**
 * @param {string} key
 * @param {Call["alone"]} alone
 * @returns {Call}
 */
const deleteCall = (key, alone) => ({
  key,
  alone,
  operation: ({ consistency }) => operation("delete", key, rest.levelOfWrite({}, consistency)),
  decode: () => undefined,
});

/** @param {unknown} error */
function notDeleted(error) {
  if (error instanceof ConditionFailed) return { isDeleted: false, nextVersion: error.version };
  throw error;
}

module.exports = { GatheredCalls, directTransport };
