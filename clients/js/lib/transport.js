// Sends requests to a cluster, following the retry policy in retries.js.
"use strict";

const { StoreError, closedError, setMessage, withOutcome } = require("./errors.js");
const { Link } = require("./link.js");
const { TIMED_OUT } = require("./platform.js");
const { writableClusters } = require("./redirects.js");
const rest = require("./rest.js");
const { Attempts, attemptTimeoutOf } = require("./retries.js");
const { Semaphore } = require("./semaphore.js");
const { startTimer, clearTimeout, now, onAbort, backoff, sleep } = require("./time.js");
const { Waiters } = require("./waiters.js");

/** @import { Attempt } from "./link.js" */
/** @import { Follower, Redirect } from "./redirects.js" */
/** @import { Request, Response } from "./rest.js" */
/** @typedef {{seconds: number, ticket?: string}} Wait The ticket keeps an earlier wait's place. */
/**
 * @typedef {object} SendOptions
 * @property {number} [timeout]
 * @property {boolean} [failFast]
 * @property {boolean} [stopsIfUncertain] Whether a write ends with the first attempt that may have
 *   been applied.
 * @property {AbortSignal} [signal]
 * @property {{node?: number}} [affinity] The node to try first. It changes to whichever node
 *   responds, even with an error, for all the requests that share this object.
 * @property {(response: Response) => void} [onResponse] Called for every response, even errors.
 * @property {(seconds: number, error: StoreError) => void} [onRetry] Called with the duration and
 *   the error of a failed attempt. It may modify the request.
 */

// Nodes send an event every 3 to 4 s.
const STREAM_IDLE_TIMEOUT = 7;
// The minimum time between warnings of the same kind, in seconds.
const WARNING_INTERVAL = 10;
// A hedged request is resent at this interval until it succeeds, up to `HEDGES_MAX` copies.
const HEDGE_DELAY = 0.15;
const HEDGES_MAX = 8;
// The shortest wait that a node accepts, in seconds.
const WAIT_MIN = 0.05;

// Without a limit, the calls of a large `Promise.all` would delay each other until all time out.
// Retries have a separate limit, so calls that keep failing do not block the others.
const PERMITS_MAX = 64;
// A body of at least this size may be too large to upload within one attempt.
const LARGE_BODY_BYTES = 16 * 1024;

class Transport {
  waiters = new Waiters();
  #ownLink;
  /** @type {{follower: Follower, token?: string} | undefined} */
  #testFollower;
  /** @type {{redirect: Redirect, link: Link} | undefined} */
  #redirected;
  #failFast;
  #onWarning;
  #closeCount = 0;
  #firstAttemptPermits = new Semaphore(PERMITS_MAX);
  #retryPermits = new Semaphore(PERMITS_MAX);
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
      consistency = "linearizable",
      failFast = false,
      cancelOnClose = false,
      onWarning,
    } = options;

    this.#ownLink = new Link(addresses, options);
    this.timeout = timeout;
    // Leave time to try other nodes if one does not respond.
    const defaultAttemptTimeout = this.#ownLink.nodes.count > 1 ? Math.min(3, 0.4 * timeout) : 3;
    this.attemptTimeout = Math.min(attemptTimeout ?? defaultAttemptTimeout, timeout);

    this.consistency = consistency;
    this.#failFast = failFast;
    this.cancelOnClose = cancelOnClose;
    this.#onWarning = onWarning ?? ((message) => console.warn(`a3-store: ${message}`));
  }

  /**
   * @param {Follower} follower
   * @param {string} [token] The token that the caller has passed.
   */
  followTests(follower, token) {
    this.#testFollower = { follower, token };
  }

  /** Whether the client was created without explicit addresses. */
  get followsTests() {
    return Boolean(this.#testFollower);
  }

  /** The cluster to use: the client's own, or that of a running test. */
  get link() {
    const redirect = this.#testFollower?.follower.redirect;
    if (!this.#testFollower || !redirect) return this.#ownLink;

    if (this.#redirected?.redirect !== redirect) {
      const { A3_HOST, A3_TOKEN, A3_CA_FILE } = redirect.variables;
      const { follower, token = A3_TOKEN } = this.#testFollower;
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

  close() {
    this.#closeCount++;
    this.#ownLink.dropIdleConnections();
    this.#redirected?.link.dropIdleConnections();
  }

  /**
   * @param {string} kind
   * @param {string} message
   */
  warn(kind, message, interval = WARNING_INTERVAL) {
    if (now() < (this.#quietUntil.get(kind) ?? 0)) return;
    this.#quietUntil.set(kind, now() + interval);
    this.#onWarning(message);
  }

  /**
   * Warns once if keys have only two replicas, since a majority then cannot survive a failure.
   * @param {{replicas?: string[]} | undefined} receipt
   */
  warnIfTwoCopies(receipt) {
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
   * @param {SendOptions} sendOptions
   * @returns {Promise<Response>}
   */
  request(request, sendOptions = {}) {
    return this.#retry(request, sendOptions, async (attempt) => {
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
      if (sendOptions.affinity) sendOptions.affinity.node = node;
      sendOptions.onResponse?.(response);
      if (!rest.isResult(request, response)) throw link.errorOf(response, attempt);
      request.inspect?.(response);

      link.identity.onSuccess(node, response.headers);
      link.nodes.onSuccess(node, request.route, response.headers);
      return response;
    });
  }

  /**
   * Fetches a response's trace, waiting briefly for it to complete. A missing trace must not fail
   * the request.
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
        await backoff(attempt);
        trace = rest.jsonOf(await this.request(request, { affinity: { node } }));
      }
    } catch (error) {
      this.warn("trace", `cannot get the trace: ${error}`);
    }
    return trace;
  }

  /**
   * Sends a write to more and more nodes until one succeeds. It must have an idempotency key.
   * @param {Request} request
   * @param {number} deadline
   */
  async sendHedged(request, deadline) {
    const { defaultNode, count } = this.link.nodes;
    const done = new AbortController();
    const { signal } = done;
    const timer = startTimer(deadline - now(), () => done.abort());

    try {
      return await Promise.any(
        Array.from({ length: HEDGES_MAX }, async (_, step) => {
          await sleep(step * HEDGE_DELAY, signal);
          // A node may forward the write to an unresponsive one, but avoids it afterward. That
          // makes it worth trying the same node twice.
          const offset = step && 1 + ((step - 1) % Math.max(count - 1, 1));
          const node = (defaultNode + offset) % count;
          return this.request(request, { signal, affinity: { node } });
        }),
      );
    } finally {
      clearTimeout(timer);
      done.abort();
    }
  }

  /**
   * Sends a create that waits for its turn in the key's line. A retry after an unknown outcome
   * does not wait, because an earlier attempt may have created the value that it would wait for.
   * @param {Request} request
   * @param {Wait} wait Its ticket is updated from each response.
   * @param {SendOptions & {timeout: number}} sendOptions
   */
  async requestInLine(request, wait, sendOptions) {
    // The wait is part of an ordinary attempt, so an unresponsive node is noticed as soon as ever.
    const limit = attemptTimeoutOf(this.link.nodes, sendOptions.timeout, this.attemptTimeout);
    const seconds = Math.min(wait.seconds, limit / 2);
    if (seconds < WAIT_MIN) return this.request(request, sendOptions);

    const { path } = request;
    const waitEndsAt = now() + seconds;
    /** @param {number} seconds */
    const pathWithWait = (seconds) =>
      rest.target(path, { wait: rest.duration(Math.max(seconds, WAIT_MIN)), ticket: wait.ticket });

    /** @param {Response} response */
    function onResponse({ headers }) {
      wait.ticket = headers["a3-ticket"] ?? wait.ticket;
    }

    function onRetry() {
      const remaining = waitEndsAt - now();
      const mayBeApplied = request.firstAttemptAt !== undefined;
      request.path = remaining > 0 && !mayBeApplied ? pathWithWait(remaining) : path;
    }

    request.path = pathWithWait(seconds);
    try {
      return await this.request(request, { ...sendOptions, onResponse, onRetry });
    } catch (error) {
      if (error instanceof StoreError) explainOldNode(error);
      throw error;
    } finally {
      request.path = path;
    }
  }

  /**
   * Opens an event stream and yields its events in batches as they arrive. Returns when the stream
   * ends or times out.
   * @param {string} path
   * @param {SendOptions} sendOptions
   */
  async *events(path, sendOptions) {
    const request = { method: "GET", path, headers: { Accept: "text/event-stream" } };
    const read = rest.eventReader();
    const { node, abort, body } = await this.#retry(request, sendOptions, async (attempt) => {
      const { link, node, abort } = attempt;
      const { statusCode: status, headers, body, bytes } = await link.send(request, attempt);
      if (status === 200 && headers["content-type"]?.startsWith("text/event-stream")) {
        link.identity.onSuccess(node, headers);
        return { node, abort, body };
      }
      throw link.errorOf({ status, headers, body: await bytes(), node }, attempt);
    });

    const stop = () => abort.abort();
    const unlisten = onAbort(sendOptions.signal, stop);
    let timer = startTimer(STREAM_IDLE_TIMEOUT, stop);
    try {
      yield { node, events: [] };
      for await (const chunk of body) {
        clearTimeout(timer);
        yield { node, events: read(chunk) };
        timer = startTimer(STREAM_IDLE_TIMEOUT, stop);
      }
    } catch (error) {
      if (error instanceof StoreError) throw error;
    } finally {
      clearTimeout(timer);
      unlisten();
      stop();
    }
  }

  /**
   * @template T
   * @param {Request} request
   * @param {SendOptions} sendOptions
   * @param {(attempt: Attempt) => Promise<T>} send
   */
  async #retry(request, sendOptions, send) {
    const {
      timeout = this.timeout,
      failFast = this.#failFast,
      signal,
      affinity,
      onRetry,
    } = sendOptions;
    const { route, writtenKeys, blindMethod } = request;
    const { link, attemptTimeout } = this;
    this.#testFollower?.follower.checkUnambiguous();

    // Locks and watches pass their own signal, and never queue behind other requests.
    const isCall = !signal;
    const closeCount = this.#closeCount;
    const isClosed = () => isCall && this.cancelOnClose && closeCount !== this.#closeCount;

    const ticket = isCall && writtenKeys && link.heldWrites.enter(writtenKeys, blindMethod);
    let attempts;
    let abandonedUntil = 0;
    let hasSucceeded = false;
    try {
      if (ticket) {
        this.warn(
          "held",
          "a write is waiting, because an earlier write of its key may still be in transit",
        );
        await link.heldWrites.wait(ticket, { timeout, waitMax: sendOptions.timeout, isClosed });
      }

      const calledAt = now();
      let spareTime = Infinity;
      for (let count = 0; !signal?.aborted; await backoff(count++, signal, spareTime)) {
        const permits = count ? this.#retryPermits : this.#firstAttemptPermits;
        const pendingPermit = isCall && permits.acquire();
        if (pendingPermit) await pendingPermit;

        try {
          // Waiting for the first permit does not use up the timeout while other calls succeed.
          attempts ??= new Attempts(link.nodes, Math.max(calledAt, this.#succeededAt), {
            timeout,
            attemptTimeout,
            failFast,
            route,
            firstNode: affinity?.node,
          });
          if (pendingPermit) attempts.checkTime(now());

          const startedAt = now();
          const limit = attempts.limit(startedAt);
          const { node, isClockCorrected } = attempts;
          const deadlineHeaders = writtenKeys && {
            ...link.clock.deadlineHeaders(limit, isClockCorrected),
            ...link.clock.retryHeaders(request.firstAttemptAt),
          };
          const testClusters = writtenKeys && this.#testFollower && writableClusters();
          let isReceiving = false;
          const onHeaders = () => (isReceiving = true);
          const outcome = await withTimeout(limit, signal, (abort) =>
            send({ link, node, limit, abort, deadlineHeaders, testClusters, onHeaders }),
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
          const error =
            cause instanceof StoreError ? cause : link.onFailure(node, cause, isReceiving);
          const elapsed = now() - startedAt;
          if (elapsed > limit / 2) explainSlowUpload(error, request);
          error.mayBeApplied &&= Boolean(writtenKeys);
          if (error.mayBeApplied) request.firstAttemptAt ??= startedAt;
          if (mayArriveLate(error)) abandonedUntil = startedAt + limit;

          link.identity.onFailure(node);
          attempts.onFailure(error, now(), elapsed);
          if (error.mayBeApplied && sendOptions.stopsIfUncertain) throw withOutcome(error, true);
          spareTime = attempts.spareTime(now());
          if (error.code === "mistimed") continue;
          // Retrying after `close()` would keep the process from exiting.
          if (isClosed()) break;
          this.#warnOfRetry(error, timeout);
          onRetry?.(elapsed, error);
        } finally {
          if (isCall) permits.release();
        }
      }
    } finally {
      if (isCall && writtenKeys && abandonedUntil)
        link.heldWrites.hold(writtenKeys, abandonedUntil);
      if (ticket) link.heldWrites.leave(ticket, hasSucceeded);
    }
    throw withOutcome(closedError(), Boolean(writtenKeys));
  }

  /**
   * Explains the delay, because without `failFast` a call may keep retrying for a long time.
   * @param {StoreError} error
   * @param {number} timeout
   */
  #warnOfRetry({ status, message }, timeout) {
    if (this.#failFast || status === 409) return;
    this.warn(
      `retry ${status}`,
      `a request failed; retrying for up to ${Math.ceil(timeout)} s: ${message}`,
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
  if (body.length < LARGE_BODY_BYTES || ![0, 408].includes(error.status)) return;

  const advice = "If the upload is too slow for one attempt, raise attemptTimeout and timeout";
  setMessage(error, `${error.message}. ${advice}`);
}

/** @param {StoreError} error The error of a create with `wait`. */
function explainOldNode(error) {
  if (error.status !== 400 || !/\bwait\b/.test(error.message)) return;

  setMessage(error, `${error.message}. Locks need a3.store 0.14.0: upgrade the nodes first`);
}

/**
 * Fails on time even if the work ignores the abort, as undici does while it connects.
 * @template T
 * @param {number} seconds
 * @param {AbortSignal | undefined} signal
 * @param {(abort: AbortController) => Promise<T>} work
 * @returns {Promise<{result: T} | {cause: unknown}>}
 */
function withTimeout(seconds, signal, work) {
  return new Promise((resolve) => {
    const abort = new AbortController();
    const timer = startTimer(seconds, stop);
    const unlisten = onAbort(signal, stop);

    function cleanUp() {
      clearTimeout(timer);
      unlisten();
    }

    function stop() {
      cleanUp();
      resolve({ cause: new Error(TIMED_OUT) });
      abort.abort();
    }

    work(abort)
      .then(
        (result) => resolve({ result }),
        (cause) => resolve({ cause }),
      )
      .then(cleanUp);
  });
}

/**
 * The transport of each client, for the other modules of this package.
 * @type {WeakMap<object, Transport>}
 */
const transports = new WeakMap();

module.exports = { STREAM_IDLE_TIMEOUT, Transport, WAIT_MIN, transports };
