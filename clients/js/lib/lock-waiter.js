// Decides when a client that waits for a lock tries again.
//
// A long poll reports a release at once, but to every waiter, and all except one then lose the
// race. The more of them take part, the slower their attempts become. So after a slow attempt, a
// waiter stops polling for a while, and backs off between attempts instead.
//
// A waiter that does not poll can win only while the lock is free. So those that do poll hesitate
// after a release, for a small share of the time that the lock was held. They do so only after half
// of the releases, because a holder that takes the lock again right away would otherwise always win.
//
// Each pause ends with an attempt, even if the lock was not seen to be free. Otherwise, a waiter
// could never win against a holder that takes the lock again right after releasing it.
"use strict";

const { toBytes } = require("./platform.js");
const rest = require("./rest.js");
const { now, backoff, sleep } = require("./time.js");

/** @import { Response } from "./rest.js" */
/** @import { Transport } from "./transport.js" */

// All durations are in seconds. A poll is short, because the lock's expiry may not end it.
const POLL_DURATION = 0.5;
// The shortest long poll that a node accepts.
const POLL_DURATION_MIN = 0.05;
const SHORT_PAUSE_MAX = 0.05;
const HESITATION_SHARE_MAX = 0.1;
// This is the longest backoff, so any waiter then has a fair chance.
const HESITATION_MAX = 0.3;
// Up to this duration, a race leaves the lock idle for less time than backing off would.
const FAST_ATTEMPT_MAX = 0.05;
// The cooldown after a slower attempt is random, and up to this many times as long as the excess.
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
  #cooldownEndsAt = 0;
  /** The lock's version, and when an attempt first reported it. */
  #holder = { version: "", seenAt: 0 };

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
   * @param {number} attemptDuration
   */
  async wait(response, attemptDuration) {
    const attempt = this.#attempts++;
    this.#coolDown(cooldownAfter(attemptDuration));

    const version = response?.status === 412 && response.headers["a3-version"];
    if (version && version !== this.#holder.version) this.#holder = { version, seenAt: now() };

    const mayPoll = version && now() >= this.#cooldownEndsAt;
    const status = mayPoll ? await this.#poll(version, response.node) : undefined;
    if (status === 503) this.#coolDown(OVERLOAD_COOLDOWN);

    if (status === 404) {
      if (callsForHesitation(this.#holder.version)) await this.#hesitate();
    } else if (status === 200 || status === 304) {
      await this.#pause(SHORT_PAUSE_MAX);
    } else {
      await backoff(attempt, this.#signal, this.#remaining);
    }
  }

  #hesitate() {
    const heldFor = now() - this.#holder.seenAt;
    return this.#pause(Math.min(HESITATION_SHARE_MAX * heldFor, HESITATION_MAX));
  }

  /** @param {number} secondsMax */
  #pause(secondsMax) {
    return sleep(Math.min(Math.random() * secondsMax, this.#remaining), this.#signal);
  }

  get #remaining() {
    return this.#deadline - now();
  }

  /**
   * @param {string} version
   * @param {Response["node"]} node
   */
  #poll(version, node) {
    const seconds = Math.max(Math.min(POLL_DURATION, this.#remaining), POLL_DURATION_MIN);
    const request = rest.longPoll(this.#key, version, seconds);
    return this.#transport.longPoll(request, node, 2 * seconds, this.#signal);
  }

  /** @param {number} seconds */
  #coolDown(seconds) {
    this.#cooldownEndsAt = Math.max(this.#cooldownEndsAt, now() + seconds);
  }
}

/**
 * A coin toss that all waiters share, in both packages. They must agree, because one that did not
 * hesitate would take the lock at once.
 * @param {string} releasedVersion
 */
function callsForHesitation(releasedVersion) {
  const checksum = toBytes(releasedVersion).reduce((sum, byte) => sum + byte, 0);
  return checksum % 2 === 1;
}

/** @param {number} attemptDuration */
function cooldownAfter(attemptDuration) {
  const excess = Math.max(attemptDuration - FAST_ATTEMPT_MAX, 0);
  return Math.random() * Math.min(COOLDOWN_FACTOR * excess, COOLDOWN_MAX);
}

module.exports = { LockWaiter };
