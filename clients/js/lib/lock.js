// Locks and elections.
"use strict";

const { TIMEOUT_MAX } = require("./check.js");
const { LockLost, StoreError, closedError, isTransient } = require("./errors.js");
const rest = require("./rest.js");
const { backoff, countdown, now, onAbort, sleep } = require("./time.js");
const { WAIT_MIN } = require("./transport.js");

/** @import { Election, Lock } from "./shapes.js" */
/** @import { Transport, Wait } from "./transport.js" */
/** @import { Waiter } from "./waiters.js" */

// How long `close()` waits for the work to stop, and then for the release, in seconds.
const WORK_TIMEOUT = 0.7;
const RELEASE_TIMEOUT = 1.2;
// Timers stop while the machine is suspended, so a lock holder also polls the clocks.
const CLOCK_CHECK_INTERVAL = 0.25;
// One request waits in line only briefly, because the holder's TTL counts from before the request.
const WAIT_MAX = 1.5;
const WAIT_SHARE_OF_TTL = 0.2;

/** The life cycle of one lock: acquiring, renewing and releasing it. */
class Lease {
  #transport;
  /** The lock's cluster. Switching to or from a test cluster invalidates the lock. */
  #link;
  #key;
  #ttl;
  #holder;
  /** The version of the key, if it may still be ours. @type {string | undefined} */
  #version;
  /** How many more seconds the lock is guaranteed to be held. */
  #remaining = () => 0;
  /**
   * A write with an unknown outcome. Only a retry can tell whether it was applied.
   * @type {{request: rest.Request, remaining: () => number} | undefined}
   */
  #pending;
  /** Keeps our place in line from one request to the next. @type {string | undefined} */
  #ticket;
  /** Aborts the wait and the renewals. */
  #ended = new AbortController();
  #lost = new AbortController();
  #closed = new AbortController();
  /** Aborts when the work has ended. @type {AbortController | undefined} */
  #working;
  /** @type {Promise<boolean> | undefined} */
  #released;

  /**
   * @param {Transport} transport
   * @param {string} key
   * @param {number} ttl
   * @param {string} holder
   */
  constructor(transport, key, ttl, holder) {
    this.#transport = transport;
    this.#link = transport.link;
    this.#key = key;
    this.#ttl = ttl;
    this.#holder = holder;
  }

  /**
   * @template T
   * @param {(lock: Lock) => T | Promise<T>} work
   * @param {{wait: number, survivesOutage?: boolean}} options
   */
  async run(work, { wait, survivesOutage = false }) {
    const { waiters } = this.#transport;
    const waiter = waiters.join(this.#key);
    try {
      await this.#acquire(waiter, wait, survivesOutage).finally(() => waiters.leave(waiter));
      if (this.#ended.signal.aborted) throw closedError();
    } catch (error) {
      await this.close();
      throw error;
    }

    const isHeld = () => this.#isHeld();
    let result;
    let wasHeld;
    try {
      this.#working = new AbortController();
      void this.#keepRenewing();
      void this.#watchExpiry();
      result = await work({
        fence: rest.sortable(this.#version ?? ""),
        signal: this.#lost.signal,
        get held() {
          return isHeld();
        },
      });
    } finally {
      this.#working?.abort();
      wasHeld = isHeld();
      if (!(await (this.#released ??= this.#release()))) wasHeld = false;
    }

    if (!wasHeld) throw this.#lostError();
    return result;
  }

  async close() {
    this.#closed.abort();
    this.#markLost();
    if (this.#working) await sleep(WORK_TIMEOUT, this.#working.signal);

    // The next holder must not overlap with running work. `run` releases the lock when it stops.
    if (this.#working && !this.#working.signal.aborted) return;
    await (this.#released ??= this.#release());
  }

  #lostError() {
    return new LockLost(
      `the lock "${this.#key}" was lost before the work was done`,
      0,
      "lock-lost",
    );
  }

  #timeoutError() {
    return new DOMException(`another client has the lock "${this.#key}"`, "TimeoutError");
  }

  #markLost() {
    this.#ended.abort();
    this.#lost.abort(this.#lostError());
  }

  /**
   * Sends the request, unless an earlier write is still pending, in which case that is retried.
   * @param {rest.Request} request
   * @param {number} timeout
   * @param {Wait} [wait]
   */
  async #write(request, timeout, wait) {
    if (this.#link !== this.#transport.link) throw closedError();

    const isRetry = Boolean(this.#pending);
    const pending = (this.#pending ??= { request, remaining: countdown(this.#ttl) });
    const options = {
      timeout,
      signal: this.#ended.signal,
      // A renewal is retried for as long as the lock lasts.
      ...(this.#version && { failFast: false }),
    };
    try {
      const response = await (wait && !isRetry
        ? this.#transport.requestInLine(request, wait, options)
        : this.#transport.request(pending.request, options));
      this.#recordOutcome(response);
      this.#remaining = this.#version ? pending.remaining : () => 0;
      this.#transport.warnIfTwoCopies(rest.jsonOf(response));
      return response;
    } catch (error) {
      if (!isRetry && error instanceof StoreError && !error.mayBeApplied) this.#pending = undefined;
      throw error;
    }
  }

  /** @param {rest.Response} response */
  #recordOutcome({ status, headers }) {
    this.#pending = undefined;
    this.#version = status < 300 ? headers["a3-version"] : undefined;
  }

  /**
   * @param {number} timeout
   * @param {number} seconds How long the request may wait in line.
   */
  async #create(timeout, seconds) {
    const ttl = this.#ttl;
    const request = rest.write("PUT", this.#key, { ifAbsent: true, ttl, value: this.#holder });
    const wait = { seconds, ticket: this.#ticket };

    try {
      return await this.#write(request, timeout, wait);
    } finally {
      this.#ticket = wait.ticket;
    }
  }

  /**
   * Returns how long the next create waits in line. One that did not wait could jump the line.
   * @param {Waiter} waiter
   * @param {number} deadline
   */
  #nextWait({ hasPlace }, deadline) {
    const seconds = Math.min(WAIT_MAX, WAIT_SHARE_OF_TTL * this.#ttl, deadline - now());
    return hasPlace ? Math.max(seconds, WAIT_MIN) : WAIT_MIN;
  }

  /** @param {number} timeout */
  #renew(timeout) {
    return this.#write(
      rest.write("PATCH", this.#key, { ifMatch: this.#version, ttl: this.#ttl }),
      timeout,
    );
  }

  /**
   * Unless `survivesOutage` is set, the first request can fail like any other call. After that,
   * transient errors no longer interrupt the wait.
   * @param {Waiter} waiter
   * @param {number} wait
   * @param {boolean} survivesOutage
   */
  async #acquire(waiter, wait, survivesOutage) {
    const { signal } = this.#ended;
    const { waiters, timeout: defaultTimeout } = this.#transport;
    const deadline = now() + wait;
    let failures = 0;

    if (!(await waiters.reachFront(waiter, deadline, signal))) throw this.#timeoutError();

    for (let attempt = 0; ; attempt++) {
      if (signal.aborted) throw closedError();
      const timeout = attempt
        ? Math.min(defaultTimeout, Math.max(deadline - now(), 2 * this.#transport.attemptTimeout))
        : defaultTimeout;

      waiters.offerPlace(waiter);
      const seconds = wait < WAIT_MIN ? 0 : this.#nextWait(waiter, deadline);

      const startedAt = now();
      let response;
      try {
        if (!this.#version) response = await this.#create(timeout, seconds);
        // Renew right away if the wait and retries have used up much of the TTL.
        if (this.#version && this.#remaining() < (this.#ttl * 2) / 3) await this.#renew(timeout);
        if (this.#remaining() > 0) return;
      } catch (error) {
        if (!isTransient(error) || !(attempt || survivesOutage) || now() >= deadline) throw error;
        this.#transport.warn(
          "lock",
          `still waiting for the lock "${this.#key}" after an error: ${error.message}`,
        );
      }

      if (now() >= deadline) throw this.#timeoutError();

      if (response?.status === 409 && waiter.hasPlace) {
        // It is not our turn yet. The pause matters only if a stopping node has cut the wait short.
        failures = 0;
        await sleep(startedAt + WAIT_MIN - now(), signal);
      } else {
        await backoff(failures++, signal, deadline - now());
      }
    }
  }

  /** Renews whenever a third of the TTL has passed, retrying until the lock expires. */
  async #keepRenewing() {
    const { signal } = this.#ended;
    while (!signal.aborted) {
      const remaining = this.#remaining();
      if (remaining <= 0) return this.#markLost();

      const delay = remaining - (this.#ttl * 2) / 3;
      if (delay > 0) {
        await sleep(Math.min(delay, CLOCK_CHECK_INTERVAL), signal);
      } else {
        await this.#renew(Math.min(remaining, TIMEOUT_MAX)).catch((error) => {
          if (!isTransient(error) && !signal.aborted) this.#markLost();
        });
      }
    }
  }

  /** Detects expiry promptly, even while a renewal is in flight. */
  async #watchExpiry() {
    const { signal } = this.#ended;
    while (this.#isHeld()) await sleep(Math.min(this.#remaining(), CLOCK_CHECK_INTERVAL), signal);
  }

  #isHeld() {
    if (
      !this.#ended.signal.aborted &&
      (this.#remaining() <= 0 || this.#link !== this.#transport.link)
    )
      this.#markLost();
    return !this.#ended.signal.aborted;
  }

  /** Returns false if the lock was taken from us before it expired. */
  async #release() {
    this.#ended.abort();

    const transport = this.#transport;
    const { signal } = this.#closed;
    const timeout = Math.min(this.#ttl, transport.timeout);
    let closeDeadline = 0;
    /** @param {rest.Request} request */
    const send = (request) =>
      transport.request(request, { timeout, signal }).catch((error) => {
        if (!signal.aborted) throw error;

        // The client is closing, so there is no time to try the nodes one by one.
        closeDeadline ||= now() + RELEASE_TIMEOUT;
        return transport.sendHedged(request, closeDeadline);
      });

    try {
      if (this.#link !== transport.link) return false;
      if (this.#pending) this.#recordOutcome(await send(this.#pending.request));
      if (this.#version) {
        const response = await send(rest.write("DELETE", this.#key, { ifMatch: this.#version }));
        if (response.status !== 412) return true;
      }
      // A lock that has expired during a slow release was still held for all of the work.
      return this.#remaining() <= 0;
    } catch {
      return true; // The lock will simply expire.
    }
  }
}

/**
 * Campaigns until it is closed. A new term starts only after the previous term's work finishes.
 * @param {() => Lease} newLease
 * @param {((lock: Lock) => unknown) | undefined} work
 * @param {(error: unknown) => void} onError
 * @param {() => void} onClosed
 * @returns {Election}
 */
function elect(newLease, work, onError, onClosed) {
  const stop = new AbortController();
  /** @type {Lease | undefined} */
  let lease;
  /** @type {Lock | undefined} */
  let term;

  /** @param {Lock} lock */
  async function lead(lock) {
    term = lock;
    try {
      await work?.(lock);
    } catch (error) {
      if (!lock.signal.aborted) throw error;
    }
    await new Promise((resolve) => onAbort(lock.signal, () => resolve(undefined)));
  }

  async function campaign() {
    // The delay between campaigns gives other candidates a chance to win.
    for (; !stop.signal.aborted; await sleep(1, stop.signal)) {
      lease = newLease();
      await lease
        .run(lead, { wait: Infinity, survivesOutage: true })
        .catch((error) => stop.signal.aborted || onError(error));
    }
  }

  void campaign();
  return {
    get isLeader() {
      return term?.held ?? false;
    },
    get fence() {
      return term?.held ? term.fence : undefined;
    },
    async close() {
      stop.abort();
      await lease?.close();
      onClosed();
    },
  };
}

module.exports = { Lease, elect };
