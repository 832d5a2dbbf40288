// Decides when a client that waits for a lock tries again.
//
// A long poll reports a release at once, but to every waiter, and all except one then lose the
// race. So a waiter pauses after a lost race, and polls less often the more holders it has seen.
// Among many waiters, some pause is always about to end, and polls would only slow the nodes down.
//
// Each pause ends with an attempt, even if the lock was not seen to be free. Otherwise, a waiter
// could never win against a holder that takes the lock again right after releasing it.
"use strict";

const rest = require("./rest.js");
const { now, backoff, sleep } = require("./time.js");

/** @import { Response } from "./rest.js" */
/** @import { Transport } from "./transport.js" */

// All durations are in seconds. A poll is short, because the lock's expiry may not end it.
const POLL_DURATION = 0.5;
// The shortest long poll that a node accepts.
const POLL_DURATION_MIN = 0.05;
// The limit of a pause doubles with each change of the lock.
const FIRST_PAUSE_MAX = 0.05;
const PAUSE_MAX = 0.5;
// Up to this many changes of the lock, a waiter always polls.
const POLLED_CHANGES = 3;

class LockWaiter {
  #transport;
  #key;
  #deadline;
  #signal;
  #attempts = 0;
  /** @type {string | undefined} */
  #version;
  /** How often the lock has changed since it last stayed the same for a whole poll. */
  #changes = 0;
  #wasFree = false;

  /**
   * @param {Transport} transport
   * @param {string} key
   * @param {number} deadline
   * @param {AbortSignal} signal
   */
  constructor(transport, key, deadline, signal) {
    this.#transport = transport;
    this.#key = key;
    this.#deadline = deadline;
    this.#signal = signal;
  }

  /**
   * Returns when the next attempt is due.
   * @param {Response | undefined} response The response to the last attempt, if it got one.
   */
  async wait(response) {
    const attempt = this.#attempts++;
    const hasLostRace = this.#wasFree;
    this.#wasFree = false;

    const version = response?.status === 412 && response.headers["a3-version"];
    if (!version) return backoff(attempt, this.#signal, this.#remaining);

    if (this.#version && version !== this.#version) this.#changes++;
    this.#version = version;
    if (hasLostRace || Math.random() * this.#changes ** 2 > POLLED_CHANGES ** 2)
      return this.#pause();

    const seconds = Math.max(Math.min(POLL_DURATION, this.#remaining), POLL_DURATION_MIN);
    const request = rest.longPoll(this.#key, version, seconds);
    const status = await this.#transport.longPoll(
      request,
      response.node,
      2 * seconds,
      this.#signal,
    );
    if (status === 304) this.#changes = 0;

    if (status === 404) this.#wasFree = true;
    else if (status === 200 || status === 304) await this.#pause();
    else await backoff(attempt, this.#signal, this.#remaining);
  }

  get #remaining() {
    return this.#deadline - now();
  }

  #pause() {
    const seconds = Math.random() * Math.min(FIRST_PAUSE_MAX * 2 ** this.#changes, PAUSE_MAX);
    return sleep(Math.min(seconds, this.#remaining), this.#signal);
  }
}

module.exports = { LockWaiter };
