// Decides which node gets an attempt, and when a request gives up, without I/O. A node is the index
// of its address.
"use strict";

const { IncompleteResponse, StoreError, setMessage, withOutcome } = require("./errors.js");
const { TIMED_OUT } = require("./platform.js");
const { isRefusal } = require("./rest.js");

const ROUTES_MAX = 20_000;
// How long cached routes to a node are ignored after it fails, in seconds.
const ROUTE_COOLDOWN = 300;
// How long an unresponsive node is tried last, in seconds.
const UNRESPONSIVE_COOLDOWN = 10;
// An attempt may outlast the deadline by this many seconds, so that its response can arrive.
const GRACE = 0.05;
// A retry is worth making with this many seconds left, however slowly its node has answered before.
const ANSWER_TIME_MAX = 0.25;

/** What a client knows about the nodes. Requests without a route stick to one until it fails. */
class Nodes {
  defaultNode = 0;
  hasResponded = false;
  /**
   * The home replicas that responses have reported, by route. Going there directly saves a hop.
   * @type {Map<string, string>}
   */
  #homes = new Map();
  /** @type {{name?: string, pausedUntil: number, downUntil: number}[]} */
  #states;

  /** @param {number} count */
  constructor(count) {
    this.count = count;
    this.#states = Array.from({ length: count }, () => ({ pausedUntil: 0, downUntil: 0 }));
  }

  /**
   * Returns the route's home replica. If its address is not known yet, tries an address that has
   * not been identified.
   * @param {string} route
   * @param {number} now
   */
  home(route, now) {
    const home = this.#homes.get(route);
    const targetName = this.#states.some(({ name }) => name === home) ? home : undefined;
    const node = this.#states.findIndex(
      ({ name, pausedUntil }) => name === targetName && now >= pausedUntil,
    );
    return home && node >= 0 ? node : undefined;
  }

  /**
   * Returns the next node after this one, preferring those that have failed least.
   * @param {number} last
   * @param {number} now
   * @param {number[]} failures
   */
  next(last, now, failures = []) {
    const cost = (/** @type {number} */ node) =>
      (failures[node] ?? 0) + (now < this.#states[node].downUntil ? 2 : 0);
    return this.#states
      .map((_, step) => (last + 1 + step) % this.count)
      .reduce((best, node) => (cost(node) < cost(best) ? node : best));
  }

  /**
   * @param {number} node
   * @param {string | undefined} route
   * @param {Record<string, string | undefined>} headers
   */
  onSuccess(node, route, { "a3-node": name, "a3-home": home }) {
    this.hasResponded = true;
    this.#states[node].downUntil = 0;
    if (!route || !home) return;

    this.#states[node].name = name;

    // A retry or a search may have reached another site, whose advice is wrong for this client.
    if (node !== this.defaultNode && name !== this.#homes.get(route)) return;

    if (this.#homes.size >= ROUTES_MAX) this.#homes.clear();
    this.#homes.set(route, home);
  }

  /**
   * @param {number} node
   * @param {StoreError} error
   * @param {number} now
   */
  onFailure(node, error, now) {
    if (error.status === 409) return; // A conflict is not the fault of the node.
    this.#states[node].pausedUntil = now + ROUTE_COOLDOWN;
    if (!error.status || error.code === "wrong-cluster")
      this.#states[node].downUntil = now + UNRESPONSIVE_COOLDOWN;
    if (this.defaultNode === node) this.defaultNode = this.next(node, now);
  }
}

/** @param {StoreError} error */
const isWrongAddress = (error) => ["untrusted", "wrong-address"].includes(error.code);

/**
 * Ranks errors so that the most helpful one is reported. A node's error response beats a wrong
 * address, a proxy's error page or an incomplete response, which in turn beat no response at all.
 * @param {StoreError} error
 */
function helpfulness(error) {
  if (error instanceof IncompleteResponse) return 1;
  if (error.code === "unreachable") return 0;
  if (isWrongAddress(error) || ["unknown", "wrong-cluster"].includes(error.code)) return 1;
  return 2;
}

/** The attempts of one request. */
class Attempts {
  #nodes;
  #deadline;
  #attemptTimeout;
  #failFast;
  #isRouted;
  #timeout;
  mayBeApplied = false;
  isClockCorrected = false;
  /** The nodes that have refused the connection. @type {number[]} */
  #refusingNodes = [];
  /** The nodes that have reported a long outage of a replica. @type {number[]} */
  #outageReporters = [];
  /** @type {number[]} */
  #failures = [];
  /** How long each node took to send its last error response. @type {number[]} */
  #answerTimes = [];
  /** The nodes that are not worth retrying. @type {number[]} */
  #unusableNodes = [];
  /** @type {StoreError | undefined} */
  #bestError;

  /**
   * With `failFast`, the request does not wait for a cluster that was never reachable, or for a
   * replica that has been down for a long time.
   * @param {Nodes} nodes
   * @param {number} now
   * @param {{timeout: number, attemptTimeout: number, failFast: boolean, route?: string,
   *   firstNode?: number}} options
   */
  constructor(nodes, now, { timeout, attemptTimeout, failFast, route, firstNode }) {
    this.#nodes = nodes;
    this.#timeout = timeout;
    this.#deadline = now + timeout;
    this.#attemptTimeout = attemptTimeoutOf(nodes, timeout, attemptTimeout);
    this.#failFast = failFast;

    // A route may lead to an unresponsive node, so use it only if there is time left to retry.
    this.node =
      firstNode ??
      (route && timeout > 2 * attemptTimeout ? nodes.home(route, now) : undefined) ??
      nodes.defaultNode;
    this.#isRouted = firstNode === undefined && this.node !== nodes.defaultNode;
  }

  /**
   * Returns the timeout for the next attempt, in seconds.
   * @param {number} now
   */
  limit(now) {
    const remaining = this.#deadline - now;
    const needed = (this.#answerTimes[this.node] ?? 0) + GRACE;
    return Math.max(Math.min(this.#attemptTimeout, Math.max(remaining, needed)), GRACE);
  }

  /**
   * Returns how long the next attempt can be delayed without being cut short, in seconds.
   * @param {number} now
   */
  spareTime(now) {
    return this.#deadline - now - (this.#answerTimes[this.node] ?? 0);
  }

  /**
   * Picks the next node, or throws if it is time to give up.
   * @param {StoreError} error
   * @param {number} now
   * @param {number} elapsed How long the attempt took.
   */
  onFailure(error, now, elapsed) {
    if (error.code === "mistimed" && !this.isClockCorrected) {
      this.isClockCorrected = true;
      return;
    }

    const nodes = this.#nodes;
    const { node } = this;
    const mayBeApplied = (this.mayBeApplied ||= error.mayBeApplied);

    // A cached route may point to another cluster, or use a host name that its node rejects.
    const mayBeMisrouted =
      this.#isRouted &&
      (error.code === "unknown" ||
        ["needs-token", "needs-https", "unknown-host"].includes(error.code));
    if (!(error.isTransient || isWrongAddress(error) || mayBeMisrouted))
      throw withOutcome(error, mayBeApplied);

    nodes.onFailure(node, error, now);
    if (!this.#bestError || helpfulness(error) >= helpfulness(this.#bestError))
      this.#bestError = error;

    const isNotRunning = isRefusal(error.cause) && !nodes.hasResponded && this.#failFast;
    if ((isNotRunning || isWrongAddress(error)) && !this.#unusableNodes.includes(node))
      this.#unusableNodes.push(node);
    if (this.#unusableNodes.length === nodes.count || this.#isLongOutage(error))
      throw withOutcome(this.#bestError, mayBeApplied);

    if (error.status) this.#answerTimes[node] = Math.min(elapsed, ANSWER_TIME_MAX);
    this.#failures[node] = (this.#failures[node] ?? 0) + (error.status ? 1 : 2);
    this.node = this.#isRouted ? nodes.defaultNode : nodes.next(node, now, this.#failures);
    this.#isRouted = false;

    // A retry that is cut short would turn a definite refusal into an unknown outcome.
    if (this.spareTime(now) <= 0) throw this.#outOfTime(this.#bestError);
  }

  /**
   * Throws if the request has used up its time while it waited for a permit.
   * @param {number} now
   */
  checkTime(now) {
    if (now < this.#deadline) return;
    const error =
      this.#bestError ?? new StoreError("timed out while earlier calls got no response");
    throw this.#outOfTime(error);
  }

  /**
   * Returns the error of a request that has no time left. The timeout of one attempt names only
   * its own node, as if the others had not been tried.
   * @param {StoreError} error
   */
  #outOfTime(error) {
    const hasTimedOut = error.cause instanceof Error && error.cause.message === TIMED_OUT;
    if (hasTimedOut && !(error instanceof IncompleteResponse))
      setMessage(error, `no node answered in time: ${error.message}`);
    return withOutcome(error, this.mayBeApplied);
  }

  /**
   * A replica that has been down for longer than we would wait is not just restarting. One report
   * is not enough, because its node may be the one that is cut off.
   * @param {StoreError} error
   */
  #isLongOutage(error) {
    if (isRefusal(error.cause)) this.#refusingNodes.push(this.node);
    if ((error.downFor ?? 0) >= this.#timeout) this.#outageReporters.push(this.node);

    const listeningCount = this.#nodes.count - new Set(this.#refusingNodes).size;
    return this.#failFast && 2 * new Set(this.#outageReporters).size > listeningCount;
  }
}

/**
 * Returns how many seconds of a request's timeout one attempt may use.
 * @param {Nodes} nodes
 * @param {number} timeout
 * @param {number} attemptTimeout
 */
function attemptTimeoutOf(nodes, timeout, attemptTimeout) {
  return Math.min(attemptTimeout, nodes.count > 1 ? timeout / 2 : timeout);
}

module.exports = { Attempts, Nodes, attemptTimeoutOf };
