// Decides when a client that waits for a lock tries again.
//
// A long poll reports a release at once, but to every waiter, and all except one then lose the
// race. The more of them take part, the longer that race lasts. So a loser stops polling for a
// multiple of the time that its attempt took, and pauses between attempts instead. Only the last
// race counts, because a longer memory would put old waiters at a disadvantage against new ones.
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
const SHORT_PAUSE_MAX = 0.05;
const PAUSE_MAX = 0.5;
// The cooldown after a lost race is random, and up to this many times as long as the attempt.
const COOLDOWN_FACTOR = 400;
const COOLDOWN_MAX = 20;
// A node limits its long polls, and applications need them more than a waiter does.
const OVERLOAD_COOLDOWN = 5;

class LockWaiter {
  #transport;
  #key;
  #deadline;
  #signal;
  #attempts = 0;
  /** How many more seconds to pause before the next poll. */
  #cooldown = 0;
  /** When the attempt after a change of the lock began. @type {number | undefined} */
  #raceStartedAt;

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
    if (this.#raceStartedAt) this.#cooldown = cooldownAfter(now() - this.#raceStartedAt);
    this.#raceStartedAt = undefined;

    const version = response?.status === 412 && response.headers["a3-version"];
    if (!version) return backoff(attempt, this.#signal, this.#remaining);
    if (this.#cooldown > 0) return this.#coolDown();

    const seconds = Math.max(Math.min(POLL_DURATION, this.#remaining), POLL_DURATION_MIN);
    const request = rest.longPoll(this.#key, version, seconds);
    const status = await this.#transport.longPoll(
      request,
      response.node,
      2 * seconds,
      this.#signal,
    );

    if (status === 200 || status === 304) await this.#sleep(Math.random() * SHORT_PAUSE_MAX);
    else if (status !== 404) await backoff(attempt, this.#signal, this.#remaining);

    if (status === 503) this.#cooldown = OVERLOAD_COOLDOWN;
    if (status === 200 || status === 404) this.#raceStartedAt = now();
  }

  get #remaining() {
    return this.#deadline - now();
  }

  #coolDown() {
    const seconds = Math.min(Math.random() * PAUSE_MAX, this.#cooldown);
    this.#cooldown -= seconds;
    return this.#sleep(seconds);
  }

  /** @param {number} seconds */
  #sleep(seconds) {
    return sleep(Math.min(seconds, this.#remaining), this.#signal);
  }
}

/** @param {number} raceDuration */
const cooldownAfter = (raceDuration) =>
  Math.random() * Math.min(COOLDOWN_FACTOR * raceDuration, COOLDOWN_MAX);

module.exports = { LockWaiter };
