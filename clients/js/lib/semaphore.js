"use strict";

/** @typedef {{admit: () => void, next?: Waiter}} Waiter */

/** Admits a limited number of holders, in order of arrival. */
class Semaphore {
  #free;
  // A linked list, because `shift` takes linear time on a long array.
  /** @type {Waiter | undefined} */
  #first;
  /** @type {Waiter | undefined} */
  #last;

  /** @param {number} permits */
  constructor(permits) {
    this.#free = permits;
  }

  /** @returns {Promise<void> | undefined} */
  acquire() {
    if (this.#free-- > 0) return undefined;
    return new Promise((admit) => {
      const waiter = { admit };
      if (this.#first && this.#last) this.#last.next = waiter;
      else this.#first = waiter;
      this.#last = waiter;
    });
  }

  release() {
    this.#free++;
    this.#first?.admit();
    this.#first = this.#first?.next;
  }
}

module.exports = { Semaphore };
