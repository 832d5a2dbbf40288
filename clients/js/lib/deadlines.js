// Keeps an abandoned attempt from undoing a later write.
//
// The network may deliver an attempt long after the client has retried elsewhere. So each attempt
// carries a deadline after which nodes reject it, and the program's next write of the same key
// waits until that deadline has passed.
"use strict";

const { now } = require("./time.js");

// Seconds allowed for differences between clocks, and for a write to reach its replicas.
const MARGIN = 0.25;

/**
 * Until when an abandoned write of each key may still be applied. All clients share this.
 * @type {Map<string, number>}
 */
const unsettled = new Map();

/**
 * An estimate of the cluster's time. It lags by the response time, so deadlines are never too late.
 */
class ClusterClock {
  #offset = Date.now() / 1000 - now();

  /** @param {Record<string, string | undefined>} headers */
  learn(headers) {
    const time = Number(headers["a3-time"]);
    if (time > 0) this.#offset = time / 1000 - now();
  }

  /**
   * Returns the headers of an attempt. Unless a node has just corrected the estimate, it must also
   * check that.
   * @param {number} seconds
   * @param {boolean} isCorrected
   */
  window(seconds, isCorrected) {
    const time = now() + this.#offset;
    const notBefore = isCorrected ? 0 : Math.max(time - MARGIN, 0);
    return {
      "A3-Not-Before": String(Math.floor(1000 * notBefore)),
      "A3-Deadline": String(Math.floor(1000 * (time + seconds))),
    };
  }
}

/**
 * @param {string[]} keys
 * @param {number} deadline
 */
function abandon(keys, deadline) {
  const time = now();
  for (const [key, until] of unsettled) if (until < time) unsettled.delete(key);
  for (const key of keys) unsettled.set(key, Math.max(deadline + MARGIN, unsettled.get(key) ?? 0));
}

/**
 * Returns the seconds until no abandoned write of these keys can be applied.
 * @param {string[]} keys
 */
const timeToSettle = (keys) =>
  unsettled.size && Math.max(...keys.map((key) => unsettled.get(key) ?? 0)) - now();

module.exports = { ClusterClock, abandon, timeToSettle };
