// Limits the connections that a client's lock waiters hold, without letting any jump the line.
//
// A waiter with one of the client's *places* may keep a request waiting at a node all the time. The
// others queue here, by key and in order of arrival. Only the first of each queue asks a node, with
// the shortest wait, so that the waiters for one lock cannot keep another lock from being taken.
"use strict";

const { LONG_POLLS_MAX } = require("./platform.js");
const { now, onAbort, sleep } = require("./time.js");

/**
 * @typedef {object} Waiter
 * @property {string} key
 * @property {boolean} hasPlace
 * @property {AbortController} queuing Aborts when the waiter no longer waits behind another one.
 */

class Waiters {
  #freePlaces = LONG_POLLS_MAX;
  /** The waiters without a place, by key. @type {Map<string, Set<Waiter>>} */
  #queues = new Map();

  /**
   * @param {string} key
   * @returns {Waiter}
   */
  join(key) {
    const waiter = { key, hasPlace: false, queuing: new AbortController() };
    const queue = this.#queues.get(key) ?? new Set();
    this.#queues.set(key, queue.add(waiter));
    if (queue.size === 1) waiter.queuing.abort();
    return waiter;
  }

  /**
   * Waits until the waiter is the first of its queue, or the signal aborts. Returns false if the
   * deadline comes first.
   * @param {Waiter} waiter
   * @param {number} deadline
   * @param {AbortSignal} signal
   */
  async reachFront({ queuing }, deadline, signal) {
    const unlisten = onAbort(signal, () => queuing.abort());
    do await sleep(deadline - now(), queuing.signal);
    while (!queuing.signal.aborted && now() < deadline);

    unlisten();
    return queuing.signal.aborted;
  }

  /**
   * Gives the first waiter of a queue a place, if one is free. It keeps that place until it leaves.
   * @param {Waiter} waiter
   */
  offerPlace(waiter) {
    if (waiter.hasPlace || !this.#freePlaces) return;

    this.#freePlaces--;
    waiter.hasPlace = true;
    this.#dequeue(waiter);
  }

  /** @param {Waiter} waiter */
  leave(waiter) {
    if (waiter.hasPlace) this.#freePlaces++;
    else this.#dequeue(waiter);
  }

  /** @param {Waiter} waiter */
  #dequeue(waiter) {
    const queue = this.#queues.get(waiter.key);
    queue?.delete(waiter);

    const [first] = queue ?? [];
    if (first) first.queuing.abort();
    else this.#queues.delete(waiter.key);
  }
}

module.exports = { Waiters };
