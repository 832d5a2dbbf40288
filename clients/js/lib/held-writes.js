// Holds back the writes of a key while an abandoned attempt could still undo them.
//
// Held writes are sent one at a time, in call order. If they all woke at once, an older value could
// overwrite a newer one. For the same reason, a new write queues behind those that are still held.
//
// One write per round trip is too slow for a busy key. In a long queue of blind writes
// (unconditional puts and deletes), only the newest determines the final state, so it waits for all
// the others while they run concurrently.
"use strict";

const { DEADLINE_MARGIN } = require("./deadlines.js");
const { StoreError, closedError } = require("./errors.js");
const { now, sleep } = require("./time.js");

// A blind write beyond this position supersedes the blind writes ahead of it.
const ORDERED_BLIND_WRITES_MAX = 16;
// The queue of a busy key would never drain. So writes beyond this position wait for the queue
// without joining it, and then run concurrently again.
const POSITION_MAX = 256;
// How often a waiting write checks whether the client was closed, in seconds.
const POLL_INTERVAL = 0.02;

/** A write's position in the queue of each key that it writes. */
class Ticket {
  isDone = false;
  /** Whether a later write will replace this one, which then need not wait for its turn. */
  isSuperseded = false;
  resolve = () => {};
  /** @type {Promise<void>} */
  done = new Promise((resolve) => (this.resolve = resolve));

  /**
   * @param {string[]} keys
   * @param {Ticket[]} ahead The writes that must finish first.
   * @param {string} [blindMethod] The HTTP method, if this is a blind write.
   */
  constructor(keys, ahead, blindMethod) {
    this.keys = keys;
    this.ahead = ahead;
    this.blindMethod = blindMethod;
    /** @type {number} */
    this.position = 1 + ahead.reduce((last, { position }) => Math.max(last, position), 0);
  }

  /** @param {Ticket} earlier */
  mayOvertake(earlier) {
    // If a delete overtook a put, the deleted key would come back.
    if (this.blindMethod === "DELETE" && earlier.blindMethod === "PUT") return false;
    return this.isSuperseded;
  }
}

/** The held writes of one cluster. */
class HeldWrites {
  /** @type {Map<string, HeldWrites>} */
  static #byAddress = new Map();

  /**
   * For each key, the latest time at which an abandoned write may still be applied.
   * @type {Map<string, number>}
   */
  #heldUntil = new Map();
  /** @type {Map<string, Set<Ticket>>} */
  #queues = new Map();
  #progressAt = 0;

  /**
   * Clients that have an address in common share one instance.
   * @param {URL[]} addresses
   */
  static of(addresses) {
    const known = HeldWrites.#byAddress;
    const shared = addresses.map(({ href }) => known.get(href)).find(Boolean) ?? new HeldWrites();
    for (const { href } of addresses) if (!known.has(href)) known.set(href, shared);
    return shared;
  }

  /**
   * @param {string[]} keys
   * @param {number} deadline The deadline of the abandoned attempt.
   */
  hold(keys, deadline) {
    const time = now();
    for (const [key, releaseAt] of this.#heldUntil)
      if (releaseAt < time) this.#heldUntil.delete(key);

    for (const key of keys)
      this.#heldUntil.set(key, Math.max(deadline + DEADLINE_MARGIN, this.#heldUntil.get(key) ?? 0));
  }

  /**
   * Whether a write of this key would have to wait.
   * @param {string} key
   */
  isHeld(key) {
    return this.#queues.has(key) || (this.#heldUntil.get(key) ?? 0) > now();
  }

  /**
   * Waits until the writes of this key that are abandoned now can no longer be applied.
   * @param {string} key
   */
  async waitForRelease(key) {
    await sleep(this.#releaseTime([key]) - now());
  }

  /**
   * Returns a ticket if a write of these keys has to wait. The caller must pass it to `leave`.
   * @param {string[]} keys
   * @param {string} [blindMethod]
   */
  enter(keys, blindMethod) {
    if (!this.#heldUntil.size && !this.#queues.size) return undefined;
    const ahead = new Set(keys.flatMap((key) => [...(this.#queues.get(key) ?? [])]));
    if (!ahead.size && this.#releaseTime(keys) <= now()) return undefined;

    const ticket = new Ticket(keys, [...ahead], blindMethod);
    if (ticket.position <= POSITION_MAX)
      for (const key of keys)
        this.#queues.set(key, (this.#queues.get(key) ?? new Set()).add(ticket));
    return ticket;
  }

  /**
   * Waits until the write may be sent. Throws if the writes ahead make no progress for `timeout`
   * seconds, or if the whole wait would exceed `waitMax`.
   * @param {Ticket} ticket
   * @param {{timeout: number, waitMax?: number, isClosed: () => boolean}} options
   */
  async wait(ticket, { timeout, waitMax = Infinity, isClosed }) {
    const { keys, ahead } = ticket;
    const deadline = now() + waitMax;
    const firstRelease = this.#releaseTime(keys);
    if (firstRelease > deadline) throw timeoutError();

    // Only a write that is not rejected above may release the others from their order.
    const areAllBlind = ticket.blindMethod && ahead.every((earlier) => earlier.blindMethod);
    if (areAllBlind && ticket.position > ORDERED_BLIND_WRITES_MAX)
      for (const earlier of ahead) earlier.isSuperseded = true;

    for (let earlier; (earlier = ahead.pop());) {
      while (!earlier.isDone && !ticket.mayOvertake(earlier)) {
        const stalledAt = Math.max(firstRelease, this.#progressAt) + timeout;
        if (now() > Math.min(stalledAt, deadline)) throw timeoutError();
        await Promise.race([earlier.done, sleep(POLL_INTERVAL)]);
        if (isClosed()) throw closedError();
      }
    }

    // The writes ahead may have abandoned attempts of their own.
    const release = this.#releaseTime(keys);
    if (release > deadline) throw timeoutError();
    while (now() < release) {
      await sleep(POLL_INTERVAL);
      if (isClosed()) throw closedError();
    }
  }

  /**
   * @param {Ticket} ticket
   * @param {boolean} hasSucceeded
   */
  leave(ticket, hasSucceeded) {
    if (hasSucceeded) this.#progressAt = Math.max(this.#progressAt, this.#releaseTime(ticket.keys));

    for (const key of ticket.keys) {
      const queue = this.#queues.get(key);
      queue?.delete(ticket);
      if (!queue?.size) this.#queues.delete(key);
    }
    ticket.isDone = true;
    ticket.resolve();
  }

  /**
   * Returns the earliest time, from now on, at which no abandoned write of the keys can be applied.
   * @param {string[]} keys
   */
  #releaseTime(keys) {
    return Math.max(now(), ...keys.map((key) => this.#heldUntil.get(key) ?? 0));
  }
}

const timeoutError = () =>
  new StoreError(
    "timed out: an earlier write of this key may still be in transit, so this one was not sent",
  );

module.exports = { HeldWrites };
