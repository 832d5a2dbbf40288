// Sends clients without explicit addresses to a test's cluster, and so away from real data.
//
// Workers and child processes find the cluster in the environment. A client that already exists has
// read the environment, so it follows the list of running clusters instead.
"use strict";

const { StoreError } = require("./errors.js");
const { variable } = require("./platform.js");

/** @typedef {{variables: Record<string, string>}} Redirect */
/**
 * @typedef {object} State
 * @property {Redirect[]} active One for each running test cluster.
 * @property {Set<() => void>} listeners They are called when a redirect begins or ends.
 * @property {Record<string, string | undefined>} original The values that redirects have replaced.
 */

// Another process cannot choose among several clusters either, so it gets an invalid name.
const AMBIGUOUS = { A3_HOST: "http://several-test-clusters.invalid" };

/**
 * It is global because test runners load a module several times, as in `jest.resetModules()`.
 * @type {State}
 */
const state = (Object(globalThis)[Symbol.for("a3-store.redirects")] ??= {
  active: [],
  listeners: new Set(),
  original: {},
});
const { listeners } = state;

function exportedVariables() {
  if (state.active.length > 1) return AMBIGUOUS;
  return state.active[0]?.variables ?? {};
}

function updateEnvironment() {
  for (const [name, value] of Object.entries(state.original)) {
    if (value === undefined) delete process.env[name];
    else process.env[name] = value;
  }

  state.original = {};
  for (const [name, value] of Object.entries(exportedVariables())) {
    state.original[name] = variable(name);
    process.env[name] = value;
  }
}

/** Whether a test has set the variables itself. Restoring the original A3_HOST does not count. */
function isOverridden() {
  const host = variable("A3_HOST");
  if (!host || host === state.original.A3_HOST) return false;
  return Object.entries(exportedVariables()).some(([name, value]) => variable(name) !== value);
}

/** @param {Redirect[]} redirects */
function publish(redirects) {
  state.active = redirects;
  updateEnvironment();
  for (const listener of [...listeners]) listener();
}

/**
 * Returns the function that ends the redirect.
 * @param {Record<string, string>} variables
 */
function begin(variables) {
  const redirect = { variables };
  publish([...state.active, redirect]);
  return () => publish(state.active.filter((other) => other !== redirect));
}

/** Finds the test cluster that one client must use. */
class Follower {
  #earlier = state.active;
  #ignored = isOverridden() ? state.active : [];
  /** A client that a test has created never falls back to real data. */
  #home = this.#candidates().at(-1);

  #candidates() {
    return state.active.filter((redirect) => !this.#ignored.includes(redirect));
  }

  get redirect() {
    return (state.active.length ? this.#candidates().at(-1) : undefined) ?? this.#home;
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
    if (state.active.length < 2 || this.#candidates().length < 2) return;
    throw new StoreError(
      "several test clusters are running, so a client without addresses cannot choose one. " +
        "Run these tests one at a time, or use cluster.connect()",
      0,
      "wrong-address",
    );
  }
}

module.exports = { Follower, begin, listeners };
