// Sends requests to a cluster, as retries.js decides.
"use strict";

const check = require("./check.js");
const { StoreError, closedError } = require("./errors.js");
const { Connections } = require("./platform.js");
const rest = require("./rest.js");
const { Attempts, Nodes } = require("./retries.js");
const { after, now, onAbort, pause, sleep } = require("./time.js");

/** @import { Request, Response } from "./rest.js" */
/**
 * @typedef {object} Manner
 * @property {number} [timeout]
 * @property {AbortSignal} [signal]
 * @property {number} [first] The node of the first attempt.
 * @property {(response: Response) => void} [onResponse] Gets each response, errors included.
 * @property {(seconds: number) => void} [onRetry] Gets the time that a failed attempt took, and may
 *   change the request.
 */

// A node sends an event every 3 to 4 s. Up to version 0.3.0 it takes 10 s, and an idle watch then
// reconnects with its cursor.
const SILENCE_MAX = 7;
// The seconds between two warnings of one kind.
const WARNING_PAUSE = 10;
// A hurried request is sent again after this many seconds, and this often at most.
const HURRY_STEP = 0.15,
  HURRY_MAX = 8;

class Transport {
  #addresses;
  #connections;
  #headers;
  #isPatient;
  #onWarning;
  #closes = 0;
  /** @type {Map<string, number>} */
  #quietUntil = new Map();

  /**
   * @param {string | string[]} addresses
   * @param {import("./shapes.js").Options} options
   * @param {boolean} isPatient
   */
  constructor(addresses, { token, caFile, timeout, attemptTimeout, onWarning }, isPatient) {
    this.timeout = timeout ?? (isPatient ? 30 : 4);
    this.#addresses = check.addresses(addresses, Boolean(token || caFile));
    // A silent node must leave time for the others.
    this.attemptTimeout = Math.min(
      attemptTimeout ?? (this.#addresses.length > 1 ? Math.min(3, 0.4 * this.timeout) : 3),
      this.timeout,
    );
    this.#connections = this.#addresses.map(
      ({ origin }) => new Connections(origin, caFile, this.attemptTimeout),
    );
    this.nodes = new Nodes(this.#addresses.length);
    this.#headers = {
      ...(token && { Authorization: `Bearer ${token.trim()}` }),
      ...(this.nodes.count > 1 && { "A3-Route": "true" }),
    };
    this.#isPatient = isPatient;
    this.#onWarning = onWarning ?? ((message) => console.warn(`a3-store: ${message}`));
  }

  close() {
    this.#closes++;
    for (const connections of this.#connections) connections.reset();
  }

  /**
   * @param {string} kind
   * @param {string} message
   */
  warn(kind, message, quiet = WARNING_PAUSE) {
    if (now() < (this.#quietUntil.get(kind) ?? 0)) return;
    this.#quietUntil.set(kind, now() + quiet);
    this.#onWarning(message);
  }

  /**
   * Warns once if a write that needs a majority has two copies.
   * @param {{replicas?: string[]} | undefined} receipt
   */
  checkCopies(receipt) {
    if (receipt?.replicas?.length !== 2) return;
    this.warn(
      "copies",
      "a3.store keeps two copies of each key, so counters, merges and locks will not survive a dead node. " +
        "Run `a3 replication-factor 3`, or start with `a3 dev --rf 3`",
      Infinity,
    );
  }

  /**
   * Retries until there is a result, the error is permanent, or the time is up.
   * @param {Request} request
   * @param {Manner} manner
   * @returns {Promise<Response>}
   */
  request(request, manner = {}) {
    return this.#retry(request, manner, async (node, abort) => {
      const incoming = await this.#send(node, request, abort);
      const response = {
        status: incoming.statusCode,
        headers: incoming.headers,
        body: await incoming.bytes(),
        node,
      };
      // The next attempt may have changed the request.
      if (abort.signal.aborted) throw abort.signal.reason;
      manner.onResponse?.(response);
      if (!rest.isResult(request, response))
        throw rest.errorOfResponse(this.#addresses[node], response);
      request.inspect?.(response);
      this.nodes.succeeded(node, request.route, response.headers);
      return response;
    });
  }

  /**
   * Returns the trace of a response, and waits a little for late steps. A missing trace must not
   * fail its request.
   * @param {Response} response
   */
  async trace({ node, headers }) {
    const request = {
      method: "GET",
      path: `/traces/${encodeURIComponent(headers["x-request-id"] ?? "")}`,
    };
    let trace;
    try {
      for (let attempt = 0; attempt < 6 && !trace?.complete; attempt++) {
        await pause(attempt);
        trace = rest.jsonOf(await this.request(request, { first: node }));
      }
    } catch (error) {
      this.warn("trace", `cannot get the trace: ${error}`);
    }
    return trace;
  }

  /**
   * Asks further nodes without waiting for the first. The request must have an idempotency key.
   * @param {Request} request
   * @param {number} deadline
   */
  async hurry(request, deadline) {
    const { current, count } = this.nodes,
      done = new AbortController(),
      { signal } = done;
    const timer = after(deadline - now(), () => done.abort());
    try {
      return await Promise.any(
        Array.from({ length: HURRY_MAX }, async (_, step) => {
          await sleep(step * HURRY_STEP, signal);
          // A node may forward the write to a silent one. It then avoids that one, so a second
          // request there succeeds.
          const offset = step && 1 + ((step - 1) % Math.max(count - 1, 1));
          return this.request(request, { signal, first: (current + offset) % count });
        }),
      );
    } finally {
      clearTimeout(timer);
      done.abort();
    }
  }

  /**
   * Yields the events of one connection, as many at a time as have come. Returns if it ends or
   * falls silent.
   * @param {string} path
   * @param {Manner} manner
   */
  async *events(path, manner) {
    const request = { method: "GET", path, headers: { Accept: "text/event-stream" } },
      read = rest.eventReader();
    const { node, abort, body } = await this.#retry(request, manner, async (node, abort) => {
      const { statusCode: status, headers, body, bytes } = await this.#send(node, request, abort);
      if (status === 200 && headers["content-type"]?.startsWith("text/event-stream"))
        return { node, abort, body };
      throw rest.errorOfResponse(this.#addresses[node], {
        status,
        headers,
        body: await bytes(),
        node,
      });
    });
    const stop = () => abort.abort(),
      forget = onAbort(manner.signal, stop);
    let timer = after(SILENCE_MAX, stop);
    try {
      yield { node, events: [] };
      for await (const part of body) {
        clearTimeout(timer);
        yield { node, events: read(part) };
        timer = after(SILENCE_MAX, stop);
      }
    } catch (error) {
      if (error instanceof StoreError) throw error;
    } finally {
      clearTimeout(timer);
      forget();
      stop();
    }
  }

  /**
   * @param {number} node
   * @param {Request} request
   * @param {AbortController} abort
   */
  #send(node, { method, path, headers, body }, { signal }) {
    const base = this.#addresses[node].pathname.replace(/\/$/, "");
    return this.#connections[node].send({
      method,
      path: base + path,
      headers: { ...this.#headers, ...headers },
      body,
      signal,
    });
  }

  /**
   * @template T
   * @param {Request} request
   * @param {Manner} manner
   * @param {(node: number, abort: AbortController) => Promise<T>} attempt
   */
  async #retry(
    { route, isWrite = false },
    { timeout = this.timeout, signal, first, onRetry },
    attempt,
  ) {
    const attempts = new Attempts(this.nodes, now(), {
      timeout,
      attemptTimeout: this.attemptTimeout,
      isPatient: this.#isPatient,
      route,
      first,
    });
    for (let count = 0, closes = this.#closes; !signal?.aborted; await pause(count++, signal)) {
      const { node } = attempts,
        begin = now();
      try {
        return await limited(attempts.limit(begin), signal, (abort) => attempt(node, abort));
      } catch (cause) {
        if (signal?.aborted) break;
        if (cause instanceof RangeError) throw cause; // The platform cannot send this request.
        const error =
          cause instanceof StoreError ? cause : rest.errorOfNetwork(this.#addresses[node], cause);
        error.mayBeApplied &&= isWrite;
        // The node's other connections are likely dead, too. Each would cost an attempt.
        if (!error.status) this.#connections[node].reset();
        if (rest.isRefusal(cause) && !this.nodes.hasResponded) {
          error.message += `. Start a cluster with \`a3 dev\`, or check the addresses (A3_HOST): ${this.#addresses.join(", ")}`;
        }
        attempts.failed(error, now());
        // Retries would delay the exit. But a call of `new Store()` has always outlived `close()`.
        if (closes !== this.#closes && !this.#isPatient && !signal) break;
        if (this.#isPatient && error.status !== 409) {
          this.warn(
            `retry ${error.status}`,
            `a request failed, and is retried for up to ${Math.ceil(timeout)} s: ${error.message}`,
          );
        }
        onRetry?.(now() - begin);
      }
    }
    throw Object.assign(closedError(), { mayBeApplied: isWrite });
  }
}

/**
 * Fails on time even if the work ignores the abort, as undici does while it connects.
 * @template T
 * @param {number} seconds
 * @param {AbortSignal | undefined} signal
 * @param {(abort: AbortController) => Promise<T>} work
 * @returns {Promise<T>}
 */
function limited(seconds, signal, work) {
  return new Promise((resolve, reject) => {
    const abort = new AbortController(),
      timer = after(seconds, stop),
      forget = onAbort(signal, stop);
    function tidy() {
      clearTimeout(timer);
      forget();
    }
    function stop() {
      tidy();
      reject(new Error("timed out"));
      abort.abort();
    }
    work(abort).then(resolve, reject).then(tidy);
  });
}

module.exports = { SILENCE_MAX, Transport };
