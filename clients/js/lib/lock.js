// Locks and elections.
"use strict";

const { TIMEOUT_MAX } = require("./check.js");
const { LockLost, StoreError, closedError, isTransient } = require("./errors.js");
const rest = require("./rest.js");
const { after, now, onAbort, pause, sleep } = require("./time.js");

/** @import { Election, Lock } from "./shapes.js" */
/** @import { Transport } from "./transport.js" */

// The seconds that `close()` takes at most, and how many of them it waits for the work to end. An
// unreleased lock expires.
const CLOSE_TIMEOUT = 1.2,
  WORK_TIMEOUT = 0.3;

/** One wait for a lock, and the time in which it is held. */
class Lease {
  #transport;
  #key;
  #ttl;
  #holder;
  /** The version of the key, if it may still be ours. @type {string | undefined} */
  #version;
  #deadline = -Infinity;
  /**
   * A write without a result. Only a repeat can tell whether it was applied.
   * @type {{request: rest.Request, begin: number} | undefined}
   */
  #pending;
  /** Aborts the wait and the renewals. */
  #ended = new AbortController();
  #lost = new AbortController();
  #closed = new AbortController();
  #closeBy = 0;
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
    this.#key = key;
    this.#ttl = ttl;
    this.#holder = holder;
  }

  /**
   * @template T
   * @param {(lock: Lock) => T | Promise<T>} work
   * @param {number} wait
   * @param {boolean} isPatient
   */
  async run(work, wait, isPatient) {
    const isHeld = () => !this.#ended.signal.aborted && now() < this.#deadline;
    let result, wasHeld;
    try {
      await this.#acquire(now() + wait, isPatient);
      if (this.#ended.signal.aborted) throw closedError();
    } catch (error) {
      await this.close();
      throw error;
    }
    try {
      this.#working = new AbortController();
      void this.#keep();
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
    this.#closeBy ||= now() + CLOSE_TIMEOUT;
    this.#closed.abort();
    this.#lose();
    if (this.#working) await sleep(WORK_TIMEOUT, this.#working.signal);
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
    const isRepeat = Boolean(this.#pending),
      pending = (this.#pending ??= { request, begin: now() });
    try {
      const response = await this.#transport.request(pending.request, {
        timeout,
        signal: this.#ended.signal,
      });
      this.#settle(response);
      this.#deadline = this.#version ? pending.begin + this.#ttl : -Infinity;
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
   * Unless it is patient, the first request fails like any call. A client that waits for a holder
   * outlasts failures.
   * @param {number} deadline
   * @param {boolean} isPatient
   */
  async #acquire(deadline, isPatient) {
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
        if (this.#version && this.#deadline - now() < (ttl * 2) / 3) await this.#renew(timeout);
        if (now() < this.#deadline) return;
      } catch (error) {
        if (!isTransient(error) || !(attempt || isPatient) || now() >= deadline) throw error;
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
      await sleep(this.#deadline - now() - (this.#ttl * 2) / 3, signal);
      if (signal.aborted) return;
      const left = this.#deadline - now();
      if (left <= 0) return this.#lose();
      const timer = after(left, () => this.#lose());
      await this.#renew(Math.min(left, TIMEOUT_MAX)).catch(
        (error) => isTransient(error) || signal.aborted || this.#lose(),
      );
      clearTimeout(timer);
    }
  }

  /** Returns false if the lock was not ours any more. */
  async #release() {
    this.#ended.abort();
    const transport = this.#transport,
      { signal } = this.#closed,
      timeout = Math.min(this.#ttl, transport.timeout);
    /** @param {rest.Request} request */
    const send = (request) =>
      transport
        .request(request, { timeout, signal })
        .catch((error) =>
          signal.aborted ? transport.hurry(request, this.#closeBy) : Promise.reject(error),
        );
    try {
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
      await lease.run(lead, Infinity, true).catch((error) => stop.signal.aborted || onError(error));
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
