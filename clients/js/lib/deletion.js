// Deletes a value so that at most one of the callers that race for it is told that it has won.
//
// A conditional delete decides that, but needs a majority of the home replicas. Without one, the
// callers race for a claim on the value's version, which needs only quorums. Keyv has no call
// that gives the same value another version, so this is simpler than Python's `_deletion.py`.
"use strict";

const { sha256 } = require("./adapters.js");
const { isTransient } = require("./errors.js");
const { randomId } = require("./platform.js");
const { now } = require("./time.js");

/** @import { GatheredCalls } from "./gather.js" */
/** @typedef {{hasWon: boolean, nextVersion?: string}} Round */

// The claims' keys follow the adapter's prefix, so that an access token for it covers them.
const CLAIM_PREFIX = "~a3-claim/";
// Distinguishes claims from an application's entries, whose keys may begin with anything.
const CLAIM_CONTENT_TYPE = "application/vnd.a3.claim";
// A claim must outlast every call that has read its version. In seconds.
const CLAIM_TTL = 3600;
// How many versions a call tries to delete, if other clients keep replacing the value.
const ROUNDS_MAX = 5;

/**
 * @template T
 * @param {Promise<T>} call
 * @param {T} fallback The result if the call fails with a transient error.
 */
const orElse = (call, fallback) =>
  call.catch((error) => (isTransient(error) ? fallback : Promise.reject(error)));

/**
 * Returns the part of a version that only plain writes change.
 * @param {string} version
 */
const baseOf = (version) => version.replace(/-\w+$/, "");

/**
 * Lamport's splitter on two keys: a lone caller gets the claim, and of several, at most one does.
 */
class Claim {
  #calls;
  #lastCallerKey;
  #doorKey;

  /**
   * @param {GatheredCalls} calls
   * @param {string} name The common prefix of the two keys.
   */
  constructor(calls, name) {
    this.#calls = calls;
    this.#lastCallerKey = `${name}/last`;
    this.#doorKey = `${name}/door`;
  }

  /** Whether some caller may get the claim, or already has. */
  isContested() {
    return orElse(this.#versionOf(this.#doorKey).then(Boolean), true);
  }

  take() {
    return orElse(this.#split(), false);
  }

  async #split() {
    // The version identifies the caller. An ID would not do, because a late copy of the write
    // could restore it after a rival has won.
    const ownVersion = await this.#write(this.#lastCallerKey);
    if (await this.isContested()) return false;

    await this.#write(this.#doorKey);
    return (await this.#versionOf(this.#lastCallerKey)) === ownVersion;
  }

  /** @param {string} key */
  #write(key) {
    // A retry would adopt the version of a rival's write if their values were equal.
    return this.#calls.put(key, randomId(), {
      ttl: CLAIM_TTL,
      contentType: CLAIM_CONTENT_TYPE,
      consistency: "quorum",
    });
  }

  /** @param {string} key */
  #versionOf(key) {
    return this.#calls.versionOf(key, "quorum");
  }
}

/** One call's deletion of a key. It never deletes a second value after it may have deleted one. */
class Deletion {
  #calls;
  #prefix;
  #key;

  /**
   * @param {GatheredCalls} calls
   * @param {string} prefix The adapter's prefix.
   * @param {string} key
   */
  constructor(calls, prefix, key) {
    this.#calls = calls;
    this.#prefix = prefix;
    this.#key = key;
  }

  /**
   * Returns true only if this call is the one that has redeemed the value.
   * @param {string} version The version that the caller has read.
   */
  async run(version) {
    for (let round = 0; round < ROUNDS_MAX; round++) {
      const { hasWon, nextVersion } = await this.#deleteVersion(version);
      if (!nextVersion) return hasWon;
      version = nextVersion;
    }

    await this.#deleteUnconditionally(version);
    return false;
  }

  /**
   * @param {string} version
   * @returns {Promise<Round>}
   */
  async #deleteVersion(version) {
    const id = sha256(`${version} ${this.#key}`).slice(0, 32);
    const claim = new Claim(this.#calls, this.#prefix + CLAIM_PREFIX + id);
    const idempotencyKey = randomId();
    const send = () => this.#calls.deleteVersion(this.#key, version, idempotencyKey);

    try {
      // A claimant closes the door before it looks for the value, and this call does the reverse.
      // So at least one of the two notices the other.
      const { isDeleted, nextVersion } = await send();
      return { hasWon: isDeleted && !(await claim.isContested()), nextVersion };
    } catch (error) {
      if (!isTransient(error)) throw error;
      return this.#deleteAtQuorum(version, claim, error.mayBeApplied ? send : undefined);
    }
  }

  /**
   * @param {string} version
   * @param {Claim} claim
   * @param {() => ReturnType<GatheredCalls["deleteVersion"]>} [resend] Repeats the conditional
   *   delete, if its outcome is unknown.
   * @returns {Promise<Round>}
   */
  async #deleteAtQuorum(version, claim, resend) {
    const hasClaim = await claim.take();
    const current = await orElse(this.#calls.versionOf(this.#key, "quorum"), "unknown");

    // A loser deletes too, because the race may have no winner.
    if (current === version || current === "unknown") {
      await this.#deleteUnconditionally(version);
      return { hasWon: hasClaim && current === version };
    }

    if (!resend || (!hasClaim && !current)) return { hasWon: false, nextVersion: current };

    // The conditional delete may be what has removed the version, so a newer value must stay unless
    // the replicas now say otherwise.
    const { isDeleted, nextVersion } = await orElse(resend(), { isDeleted: false });
    return { hasWon: hasClaim && isDeleted, nextVersion };
  }

  /**
   * An ordinary retry could erase a value that someone has set after seeing the key gone.
   * @param {string} version The last version that the key was seen to have.
   */
  async #deleteUnconditionally(version) {
    const deadline = now() + this.#calls.timeout;
    for (;;) {
      try {
        return await this.#calls.deleteOnce(this.#key);
      } catch (error) {
        if (!isTransient(error) || !error.mayBeApplied) throw error;

        // If a node has reported the failure, a tombstone may have too few copies.
        const current = await orElse(this.#calls.versionOf(this.#key, "quorum"), version);
        if (current ? baseOf(current) !== baseOf(version) : !error.status) return;
        if (now() >= deadline) throw error;
      }
    }
  }
}

module.exports = { CLAIM_CONTENT_TYPE, Deletion };
