// Locks and elections.
"use strict";

const { TIMEOUT_MAX } = require("./check.js");
const { LockLost, StoreError, closedError, isTransient } = require("./errors.js");
const rest = require("./rest.js");
const { countdown, now, onAbort, pause, sleep } = require("./time.js");

/** @import { Election, Lock } from "./shapes.js" */
/** @import { Transport } from "./transport.js" */

// The seconds that `close()` waits for the work to stop, and then for the release.
const WORK_TIMEOUT = 0.7;
const RELEASE_TIMEOUT = 1.2;
// Timers stop while the machine sleeps, so a holder looks at the clocks this often.
const CLOCK_CHECK = 0.25;

/** One wait for a lock, and the time in which it is held. */
class Lease {
  #transport;
  /** The lock is void once the client has switched to the cluster of a test, or back. */
  #link;
  #key;
  #ttl;
  #holder;
  /** The version of the key, if it may still be ours. @type {string | undefined} */
  #version;
  /** For how many seconds the lock is certain to be held. */
  #left = () => 0;
  /**
   * A write without a result. Only a retry can tell whether it was applied.
   * @type {{request: rest.Request, left: () => number} | undefined}
   */
  #pending;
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
   * @param {{wait: number, outlastsOutage?: boolean}} options
   */
  async run(work, { wait, outlastsOutage = false }) {
    const isHeld = () => this.#isHeld();
    let result, wasHeld;
    try {
      await this.#acquire(now() + wait, outlastsOutage);
      if (this.#ended.signal.aborted) throw closedError();
    } catch (error) {
      await this.close();
      throw error;
    }
    try {
      this.#working = new AbortController();
      void this.#keep();
      void this.#guard();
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
    if (!wasHeld) throw this.#loss();
    return result;
  }

  async close() {
    this.#closed.abort();
    this.#lose();
    if (this.#working) await sleep(WORK_TIMEOUT, this.#working.signal);
    // The next holder must not overlap with running work. `run` releases the lock when it stops.
    if (this.#working && !this.#working.signal.aborted) return;
    await (this.#released ??= this.#release());
  }

  #loss() {
    return new LockLost(
      `the lock "${this.#key}" was lost before the work was done`,
      0,
      "lock-lost",
    );
  }

  #lose() {
    this.#ended.abort();
    this.#lost.abort(this.#loss());
  }

  /**
   * Sends the pending write again, or else this one.
   * @param {rest.Request} request
   * @param {number} timeout
   */
  async #write(request, timeout) {
    if (this.#link !== this.#transport.link) throw closedError();
    const isRepeat = Boolean(this.#pending),
      pending = (this.#pending ??= { request, left: countdown(this.#ttl) });
    try {
      const response = await this.#transport.request(pending.request, {
        timeout,
        signal: this.#ended.signal,
        // A renewal is retried for as long as the lock lasts.
        ...(this.#version && { failFast: false }),
      });
      this.#settle(response);
      this.#left = this.#version ? pending.left : () => 0;
      this.#transport.checkCopies(rest.jsonOf(response));
    } catch (error) {
      if (!isRepeat && error instanceof StoreError && !error.mayBeApplied)
        this.#pending = undefined;
      throw error;
    }
  }

  /** @param {rest.Response} response */
  #settle({ status, headers }) {
    this.#pending = undefined;
    this.#version = status < 300 ? headers["a3-version"] : undefined;
  }

  /** @param {number} timeout */
  #renew(timeout) {
    return this.#write(
      rest.write("PATCH", this.#key, { ifMatch: this.#version, ttl: this.#ttl }),
      timeout,
    );
  }

  /**
   * Without `outlastsOutage`, the first request fails like any call. A client that waits for a
   * holder outlasts failures.
   * @param {number} deadline
   * @param {boolean} outlastsOutage
   */
  async #acquire(deadline, outlastsOutage) {
    const ttl = this.#ttl,
      usual = this.#transport.timeout;
    for (let attempt = 0; ; await pause(attempt++, this.#ended.signal)) {
      if (this.#ended.signal.aborted) throw closedError();
      const timeout = attempt
        ? Math.min(usual, Math.max(deadline - now(), 2 * this.#transport.attemptTimeout))
        : usual;
      try {
        if (!this.#version)
          await this.#write(
            rest.write("PUT", this.#key, { ifAbsent: true, ttl, value: this.#holder }),
            timeout,
          );
        // Retries have used up much of the ttl.
        if (this.#version && this.#left() < (ttl * 2) / 3) await this.#renew(timeout);
        if (this.#left() > 0) return;
      } catch (error) {
        if (!isTransient(error) || !(attempt || outlastsOutage) || now() >= deadline) throw error;
        this.#transport.warn(
          "lock",
          `the wait for the lock "${this.#key}" continues after an error: ${error.message}`,
        );
      }
      if (now() >= deadline)
        throw new DOMException(`another client has the lock "${this.#key}"`, "TimeoutError");
    }
  }

  /** Renews after each third of the ttl, and retries for as long as the lock lasts. */
  async #keep() {
    const { signal } = this.#ended;
    while (!signal.aborted) {
      const left = this.#left();
      const pause = left - (this.#ttl * 2) / 3;
      if (left <= 0) return this.#lose();
      if (pause > 0) await sleep(Math.min(pause, CLOCK_CHECK), signal);
      else
        await this.#renew(Math.min(left, TIMEOUT_MAX)).catch(
          (error) => isTransient(error) || signal.aborted || this.#lose(),
        );
    }
  }

  /** Reports the loss on time, even while a renewal is in progress. */
  async #guard() {
    const { signal } = this.#ended;
    while (this.#isHeld()) await sleep(Math.min(this.#left(), CLOCK_CHECK), signal);
  }

  #isHeld() {
    if (!this.#ended.signal.aborted && (this.#left() <= 0 || this.#link !== this.#transport.link))
      this.#lose();
    return !this.#ended.signal.aborted;
  }

  /** Returns false if the lock was not ours any more. */
  async #release() {
    let closeBy = 0;
    this.#ended.abort();
    const transport = this.#transport,
      { signal } = this.#closed,
      timeout = Math.min(this.#ttl, transport.timeout);
    /** @param {rest.Request} request */
    const send = (request) =>
      transport
        .request(request, { timeout, signal })
        .catch((error) =>
          signal.aborted
            ? transport.hurry(request, (closeBy ||= now() + RELEASE_TIMEOUT))
            : Promise.reject(error),
        );
    try {
      if (this.#link !== transport.link) return false;
      if (this.#pending) this.#settle(await send(this.#pending.request));
      return (
        Boolean(this.#version) &&
        (await send(rest.write("DELETE", this.#key, { ifMatch: this.#version }))).status !== 412
      );
    } catch {
      return true; // The lock expires.
    }
  }
}

/**
 * Campaigns until it is closed. A term begins only after the work of the one before has ended.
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
    // The pause gives other candidates their turn.
    for (; !stop.signal.aborted; await sleep(1, stop.signal)) {
      lease = newLease();
      await lease
        .run(lead, { wait: Infinity, outlastsOutage: true })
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
