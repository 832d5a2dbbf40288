// Keeps an abandoned attempt from undoing a later write.
//
// The network may deliver an attempt long after the client has retried elsewhere. So each attempt
// carries a deadline after which nodes reject it, and the application's next write to the same key
// waits until that deadline has passed (see held-writes.js).
"use strict";

const { now } = require("./time.js");

// Seconds allowed for differences between clocks, and for a write to reach its replicas.
const DEADLINE_MARGIN = 0.25;

/**
 * An estimate of the cluster's time. It lags by the response time, so deadlines are never too late.
 */
class ClusterClock {
  /** Until a node has answered a write, the estimate is this machine's time. */
  isLearned = false;
  #offset = Math.max(Date.now(), 0) / 1000 - now();

  /** Seconds since 1970. */
  get time() {
    return now() + this.#offset;
  }

  /** @param {Record<string, string | undefined>} headers */
  learn(headers) {
    const time = Number(headers["a3-time"]);
    if (!(time > 0)) return;

    this.#offset = time / 1000 - now();
    this.isLearned = true;
  }

  /**
   * Returns the headers that tell a node when an attempt is valid. `A3-Not-Before` lets the node
   * detect an estimate that runs ahead, unless a node has just corrected the estimate.
   * @param {number} seconds
   * @param {boolean} isCorrected
   */
  deadlineHeaders(seconds, isCorrected) {
    const { time } = this;
    const notBefore = isCorrected ? 0 : Math.max(time - DEADLINE_MARGIN, 0);
    return {
      "A3-Not-Before": String(Math.floor(1000 * notBefore)),
      "A3-Deadline": String(Math.floor(1000 * (time + seconds))),
    };
  }

  /**
   * Returns the header that lets a node recognize the attempts since that time, if any.
   * @param {number | undefined} firstAttemptAt
   * @returns {Record<string, string>}
   */
  retryHeaders(firstAttemptAt) {
    if (firstAttemptAt === undefined) return {};

    // Nodes accept attempts from a clock that is ahead by up to the margin.
    const margin = this.isLearned ? 0 : DEADLINE_MARGIN;
    const sentAt = Math.max(firstAttemptAt + this.#offset - margin, 0);
    return { "A3-First-Attempt": String(Math.floor(1000 * sentAt)) };
  }
}

module.exports = { ClusterClock, DEADLINE_MARGIN };
