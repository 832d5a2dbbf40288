// Redirects clients without explicit addresses to the test cluster, to protect real data.
//
// Workers and child processes find the cluster in the environment. A client that already exists has
// read the environment, so it follows the list of running clusters instead.
//
// An address can still lead to real data, for example if it comes from a `.env` file or belongs to
// a process that started earlier. So during tests, the writes of such clients name the test
// clusters, and no other cluster accepts them.
"use strict";

const { StoreError } = require("./errors.js");
const { getEnv, overrideEnv } = require("./platform.js");

/** @typedef {{variables: Record<string, string>}} Redirect */
/**
 * @typedef {object} State
 * @property {Redirect[]} active One for each running test cluster.
 * @property {Set<() => void>} listeners They are called when a redirect begins or ends.
 * @property {Record<string, string | undefined>} original The values that redirects have replaced.
 * @property {() => void} [restoreEnv] Puts those values back.
 * @property {string} [outerClusters] The value of CLUSTER_IDS between tests. It is kept here, as a
 *   test may clear the environment.
 */

// Another process cannot choose among several clusters either, so it gets an invalid name.
const AMBIGUOUS_HOST = "http://several-test-clusters.invalid";
// Lists the clusters that tests may write to, separated by commas.
const CLUSTER_IDS = "A3_TEST_CLUSTER_ID";
// Its value while tests are running, but no test cluster is.
const NO_CLUSTER = "none";

/**
 * It is global because test runners load a module several times, as in `jest.resetModules()`.
 * @type {State}
 */
const state = (Object(globalThis)[Symbol.for("a3-store.redirects")] ??= {
  active: [],
  listeners: new Set(),
  original: {},
  outerClusters: getEnv(CLUSTER_IDS),
});
const { listeners } = state;

const activeClusters = () => state.active.map(({ variables }) => variables[CLUSTER_IDS]);

/**
 * A3_TOKEN and A3_CA_FILE stay unchanged, because clients of other clusters need them.
 * @returns {Record<string, string>}
 */
function exportedVariables() {
  if (state.active.length === 0) return {};

  const ids = { [CLUSTER_IDS]: activeClusters().join(",") };
  if (state.active.length > 1) return { ...ids, A3_HOST: AMBIGUOUS_HOST };

  const { variables } = state.active[0];
  const { A3_HOST, A3_DEV_DIR } = variables;
  return { ...ids, A3_HOST, A3_DEV_DIR, A3_TEST_CLUSTER: JSON.stringify(variables) };
}

/**
 * Returns the variables of the test cluster in A3_HOST, unless the test has exported that cluster's
 * credentials itself, perhaps with another token.
 * @returns {Record<string, string> | undefined}
 */
function testVariables() {
  const variables = JSON.parse(getEnv("A3_TEST_CLUSTER") ?? "{}");
  if (variables.A3_HOST !== getEnv("A3_HOST")) return undefined;
  if (variables.A3_CA_FILE && variables.A3_CA_FILE === getEnv("A3_CA_FILE")) return undefined;
  return variables;
}

/** It never runs in a browser, which cannot start a test cluster. */
function updateEnvironment() {
  state.restoreEnv?.();

  const variables = exportedVariables();
  state.original = Object.fromEntries(Object.keys(variables).map((name) => [name, getEnv(name)]));
  state.restoreEnv = overrideEnv(variables);
}

/** Whether a test has set the variables itself. Restoring the original A3_HOST does not count. */
function isOverridden() {
  const host = getEnv("A3_HOST");
  if (!host || host === state.original.A3_HOST) return false;
  return host !== AMBIGUOUS_HOST && !testVariables();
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

/**
 * If a running test cluster has this address, calls `listener` when that cluster closes. Returns
 * the function that cancels this.
 * @param {URL} address
 * @param {() => void} listener
 * @returns {() => void}
 */
function onClusterClosed({ origin }, listener) {
  const redirect = state.active.find(({ variables }) =>
    variables.A3_HOST.split(",").includes(origin),
  );
  if (!redirect) return () => {};

  const onChange = () => {
    if (!state.active.includes(redirect)) listener();
  };
  listeners.add(onChange);
  return () => listeners.delete(onChange);
}

/** From now on, this process and its new children write only to test clusters. */
function confineWrites() {
  if (state.outerClusters) return;

  state.outerClusters = getEnv(CLUSTER_IDS) ?? NO_CLUSTER;
  // An edge runtime has no child processes, and cannot change its environment.
  overrideEnv?.({ [CLUSTER_IDS]: state.outerClusters });
}

/** Returns the IDs of the test clusters, or undefined unless tests are running. */
function writableClusters() {
  if (!state.outerClusters && !state.active.length) return undefined;

  const lists = [state.outerClusters, getEnv(CLUSTER_IDS), ...activeClusters()];
  const ids = new Set(lists.flatMap((list) => list?.split(",") ?? []));
  ids.delete(NO_CLUSTER);
  return [...ids];
}

/** @param {URL} address */
const refusedWrite = (address) =>
  new StoreError(
    `refusing to write to ${address} during tests, because it is not a test cluster. ` +
      "Run the tests with `a3 dev -- COMMAND` and leave A3_HOST as it sets it (a .env file may " +
      "override it), or pass the addresses to connect()",
    421,
    "not-a-test-cluster",
  );

/** Finds the test cluster that one client must use. */
class Follower {
  #activeAtCreation = state.active;
  #ignored = isOverridden() ? state.active : [];
  /** A client that a test has created never falls back to real data. */
  #initialRedirect = this.#candidates().at(-1);
  #hasAmbiguousHost = getEnv("A3_HOST") === AMBIGUOUS_HOST;

  #candidates() {
    return state.active.filter((redirect) => !this.#ignored.includes(redirect));
  }

  get redirect() {
    return (state.active.length ? this.#candidates().at(-1) : undefined) ?? this.#initialRedirect;
  }

  /**
   * If it was not, the client's own token cannot be meant for that test cluster.
   * @param {Redirect} redirect
   */
  wasCreatedDuring(redirect) {
    return this.#activeAtCreation.includes(redirect);
  }

  /** Concurrent tests share a process, and a call does not show which of them made it. */
  checkUnambiguous() {
    const isAmbiguous = this.redirect ? this.#candidates().length > 1 : this.#hasAmbiguousHost;
    if (!isAmbiguous) return;

    throw new StoreError(
      "several test clusters are running, so a client without addresses cannot choose one. " +
        "Run these tests one at a time, or use cluster.connect()",
      0,
      "wrong-address",
    );
  }
}

// Playwright starts its web server before any code that could start a test cluster.
if (getEnv("PLAYWRIGHT_TEST")) confineWrites();

module.exports = {
  CLUSTER_IDS,
  Follower,
  begin,
  confineWrites,
  listeners,
  onClusterClosed,
  refusedWrite,
  testVariables,
  writableClusters,
};
