// Sends clients without explicit addresses to a test's cluster, and so away from real data.
"use strict";

const { StoreError } = require("./errors.js");
const { variable } = require("./platform.js");

/** @typedef {{variables: Record<string, string>, replacedHost: string | undefined}} Redirect */

/** One for each running test cluster. @type {Redirect[]} */
let active = [];
/** They are called when a redirect begins or ends. @type {Set<() => void>} */
const listeners = new Set();

/** @param {Redirect[]} redirects */
function publish(redirects) {
  active = redirects;
  for (const listener of [...listeners]) listener();
}

/**
 * Returns the function that ends the redirect.
 * @param {Record<string, string>} variables
 */
function begin(variables) {
  const redirect = { variables, replacedHost: variable("A3_HOST") };
  publish([...active, redirect]);
  return () => publish(active.filter((other) => other !== redirect));
}

/** Finds the test cluster that one client must use. */
class Follower {
  #earlier = active;
  /** If a test itself has set A3_HOST before it made the client, that wins. */
  #ignored = active.filter(({ replacedHost }) => replacedHost !== variable("A3_HOST"));

  #candidates() {
    return active.filter((redirect) => !this.#ignored.includes(redirect));
  }

  /** A client that a test has created never falls back to real data. */
  #home = this.#candidates().at(-1);

  get redirect() {
    return (active.length ? this.#candidates().at(-1) : undefined) ?? this.#home;
  }

  /**
   * Only then can the client's own token be meant for that cluster.
   * @param {Redirect} redirect
   */
  wasCreatedDuring(redirect) {
    return this.#earlier.includes(redirect);
  }

  /** Concurrent tests share a process, and a call does not show which of them made it. */
  checkUnambiguous() {
    if (active.length < 2 || this.#candidates().length < 2) return;
    throw new StoreError(
      "several test clusters are running, so a client without addresses cannot choose one. " +
        "Run these tests one at a time, or use cluster.connect()",
      0,
      "wrong-address",
    );
  }
}

module.exports = { Follower, begin, listeners };
