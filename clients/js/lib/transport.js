// Sends requests to a cluster, as retries.js decides.
"use strict";

const { StoreError, closedError } = require("./errors.js");
const { Link } = require("./link.js");
const { TIMED_OUT } = require("./platform.js");
const rest = require("./rest.js");
const { Attempts } = require("./retries.js");
const { Semaphore } = require("./semaphore.js");
const { after, clearTimeout, now, onAbort, pause, sleep } = require("./time.js");

/** @import { Attempt } from "./link.js" */
/** @import { Follower, Redirect } from "./redirects.js" */
/** @import { Request, Response } from "./rest.js" */
/**
 * @typedef {object} Manner
 * @property {number} [timeout]
 * @property {boolean} [failFast]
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

// Without a limit, the calls of a large `Promise.all` would delay each other until all time out.
// Retries have their own, so that calls that keep failing do not block the others.
const PERMITS_MAX = 64;
// From this length on, a body may be the reason why an attempt times out.
const LARGE_BODY = 16 * 1024;

class Transport {
  #ownLink;
  /** @type {{follower: Follower, token?: string} | undefined} */
  #following;
  /** @type {{redirect: Redirect, link: Link} | undefined} */
  #redirected;
  #failFast;
  #onWarning;
  #closes = 0;
  #firstAttempts = new Semaphore(PERMITS_MAX);
  #retries = new Semaphore(PERMITS_MAX);
  #succeededAt = 0;
  /** @type {Map<string, number>} */
  #quietUntil = new Map();

  /**
   * @param {string | string[]} addresses
   * @param {import("./shapes.js").Options} options
   */
  constructor(addresses, options) {
    const {
      timeout = 30,
      attemptTimeout,
      failFast = false,
      cancelOnClose = false,
      onWarning,
    } = options;
    this.#ownLink = new Link(addresses, options);
    this.timeout = timeout;
    // A silent node must leave time for the others.
    const usual = this.#ownLink.nodes.count > 1 ? Math.min(3, 0.4 * timeout) : 3;
    this.attemptTimeout = Math.min(attemptTimeout ?? usual, timeout);
    this.#failFast = failFast;
    this.cancelOnClose = cancelOnClose;
    this.#onWarning = onWarning ?? ((message) => console.warn(`a3-store: ${message}`));
  }

  /**
   * @param {Follower} follower
   * @param {string} [token] The token that the caller has passed.
   */
  followTests(follower, token) {
    this.#following = { follower, token };
  }

  /** The cluster to use: the client's own, or that of a running test. */
  get link() {
    const redirect = this.#following?.follower.redirect;
    if (!this.#following || !redirect) return this.#ownLink;
    if (this.#redirected?.redirect !== redirect) {
      const { A3_HOST, A3_TOKEN, A3_CA_FILE } = redirect.variables;
      const { follower, token = A3_TOKEN } = this.#following;
      const credentials = {
        token: follower.wasCreatedDuring(redirect) ? token : A3_TOKEN,
        caFile: A3_CA_FILE,
      };
      this.#redirected = { redirect, link: new Link(A3_HOST, credentials) };
      if (!follower.wasCreatedDuring(redirect))
        this.warn("redirect", `switching to the test cluster at ${A3_HOST}`, Infinity);
    }
    return this.#redirected.link;
  }

  /**
   * Whether work that began on a test's cluster, over this link, would now reach real data.
   * @param {Link} link
   */
  hasLeftTest(link) {
    return link !== this.#ownLink && this.link === this.#ownLink;
  }

  close() {
    this.#closes++;
    this.#ownLink.dropIdleConnections();
    this.#redirected?.link.dropIdleConnections();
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
      "a3.store keeps two copies of each key, so counters, merges and locks will not " +
        "survive a dead node. Start with `a3 dev --rf 3`, or run `a3 replication-factor 3` " +
        "while all nodes are up",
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
    return this.#retry(request, manner, async (attempt) => {
      const { link, node, abort } = attempt;
      const incoming = await link.send(request, attempt);
      const response = {
        status: incoming.statusCode,
        headers: incoming.headers,
        body: await incoming.bytes(),
        node,
      };
      // The next attempt may have changed the request.
      if (abort.signal.aborted) throw abort.signal.reason;
      link.clock.learn(response.headers);
      manner.onResponse?.(response);
      if (!rest.isResult(request, response))
        throw rest.errorOfResponse(link.addresses[node], response);
      request.inspect?.(response);
      link.nodes.succeeded(node, request.route, response.headers);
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
    const { current, count } = this.link.nodes,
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
    const { node, abort, body } = await this.#retry(request, manner, async (attempt) => {
      const { link, node, abort } = attempt;
      const { statusCode: status, headers, body, bytes } = await link.send(request, attempt);
      if (status === 200 && headers["content-type"]?.startsWith("text/event-stream"))
        return { node, abort, body };
      throw rest.errorOfResponse(link.addresses[node], {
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
   * @template T
   * @param {Request} request
   * @param {Manner} manner
   * @param {(attempt: Attempt) => Promise<T>} send
   */
  async #retry(request, manner, send) {
    const { timeout = this.timeout, failFast = this.#failFast, signal, first, onRetry } = manner;
    const { route, writtenKeys } = request;
    const { link, attemptTimeout } = this;
    this.#following?.follower.checkUnambiguous();
    // Locks and watches bring their own signal, and nothing may hold them up.
    const isCall = !signal;
    const closes = this.#closes;
    const isClosed = () => isCall && this.cancelOnClose && closes !== this.#closes;

    const ticket = isCall && writtenKeys && link.heldWrites.enter(writtenKeys);
    let attempts;
    let abandonedUntil = 0;
    let hasSucceeded = false;
    try {
      if (ticket) {
        this.warn(
          "held",
          "a write is waiting, because an earlier write of its key may still be in transit",
        );
        await link.heldWrites.wait(ticket, { timeout, waitMax: manner.timeout, isClosed });
      }

      const calledAt = now();
      for (let count = 0; !signal?.aborted; await pause(count++, signal)) {
        const permits = count ? this.#retries : this.#firstAttempts;
        const waiting = isCall && permits.acquire();
        if (waiting) await waiting;
        try {
          // The wait for the first permit counts only since the last success.
          attempts ??= new Attempts(link.nodes, Math.max(calledAt, this.#succeededAt), {
            timeout,
            attemptTimeout,
            failFast,
            route,
            first,
          });
          if (waiting) attempts.checkTime(now());
          const begin = now();
          const limit = attempts.limit(begin);
          const { node, isClockCorrected } = attempts;
          const window = writtenKeys && link.clock.window(limit, isClockCorrected);
          const outcome = await limited(limit, signal, (abort) =>
            send({ link, node, abort, window }),
          );
          if ("result" in outcome) {
            this.#succeededAt = now();
            hasSucceeded = true;
            // A late attempt would only repeat this result.
            if (request.headers?.["Idempotency-Key"]) abandonedUntil = 0;
            return outcome.result;
          }
          const { cause } = outcome;
          if (signal?.aborted) break;
          if (cause instanceof RangeError) throw cause; // The platform cannot send this request.
          const error = cause instanceof StoreError ? cause : link.failed(node, cause);
          if (now() - begin > limit / 2) explainSlowUpload(error, request);
          error.mayBeApplied &&= Boolean(writtenKeys);
          if (mayArriveLate(error)) abandonedUntil = begin + limit;
          attempts.failed(error, now());
          if (error.code === "mistimed") continue;
          // Retries would delay the exit.
          if (isClosed()) break;
          this.#warnOfRetry(error, timeout);
          onRetry?.(now() - begin);
        } finally {
          if (isCall) permits.release();
        }
      }
    } finally {
      if (isCall && writtenKeys && abandonedUntil)
        link.heldWrites.hold(writtenKeys, abandonedUntil);
      if (ticket) link.heldWrites.leave(ticket, hasSucceeded);
    }
    throw Object.assign(closedError(), { mayBeApplied: Boolean(writtenKeys) });
  }

  /**
   * A client that waits for long says why.
   * @param {StoreError} error
   * @param {number} timeout
   */
  #warnOfRetry({ status, message }, timeout) {
    if (this.#failFast || status === 409) return;
    this.warn(
      `retry ${status}`,
      `a request failed, and is retried for up to ${Math.ceil(timeout)} s: ${message}`,
    );
  }
}

/**
 * Even a proxy that reports an error may still deliver the request.
 * @param {StoreError} error
 */
const mayArriveLate = (error) =>
  error.mayBeApplied && ["unreachable", "unknown"].includes(error.code);

/**
 * Every retry starts the upload again, so a longer `timeout` alone would not help.
 * @param {StoreError} error The error of an attempt that took long to fail.
 * @param {Request} request
 */
function explainSlowUpload(error, { body = "" }) {
  if (body.length < LARGE_BODY || ![0, 408].includes(error.status)) return;

  const message =
    error.message + ". If the upload is too slow for one attempt, raise attemptTimeout and timeout";
  error.stack = error.stack?.replace(error.message, () => message);
  error.message = message;
}

/**
 * Fails on time even if the work ignores the abort, as undici does while it connects.
 * @template T
 * @param {number} seconds
 * @param {AbortSignal | undefined} signal
 * @param {(abort: AbortController) => Promise<T>} work
 * @returns {Promise<{result: T} | {cause: unknown}>}
 */
function limited(seconds, signal, work) {
  return new Promise((resolve) => {
    const abort = new AbortController(),
      timer = after(seconds, stop),
      forget = onAbort(signal, stop);
    function tidy() {
      clearTimeout(timer);
      forget();
    }
    function stop() {
      tidy();
      resolve({ cause: new Error(TIMED_OUT) });
      abort.abort();
    }
    work(abort)
      .then(
        (result) => resolve({ result }),
        (cause) => resolve({ cause }),
      )
      .then(tidy);
  });
}

/**
 * The transport of each client, for the other modules of this package.
 * @type {WeakMap<object, Transport>}
 */
const transports = new WeakMap();

module.exports = { SILENCE_MAX, Transport, transports };
