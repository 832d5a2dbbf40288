// Decides which node gets an attempt, and when a request gives up, without I/O. A node is the index
// of its address.
"use strict";

const { StoreError } = require("./errors.js");
const { isRefusal } = require("./rest.js");

const ROUTES_MAX = 20_000;
// For how many seconds a node that has failed gets no routed request, and one without a response is
// asked last.
const ROUTE_PAUSE = 300,
  SILENT_PAUSE = 10;

/** What a client knows of the nodes. Requests without a route go to one node until it fails. */
class Nodes {
  current = 0;
  hasResponded = false;
  /**
   * The home replicas that nodes have named. A request that goes there saves a hop.
   * @type {Map<string, string>}
   */
  #homes = new Map();
  /** @type {{name?: string, unroutedUntil: number, silentUntil: number}[]} */
  #states;

  /** @param {number} count */
  constructor(count) {
    this.count = count;
    this.#states = Array.from({ length: count }, () => ({ unroutedUntil: 0, silentUntil: 0 }));
  }

  /**
   * Returns the home replica. If no address is known to be that node, returns one that is not known
   * at all.
   * @param {string} route
   * @param {number} now
   */
  home(route, now) {
    const home = this.#homes.get(route),
      wanted = this.#states.some(({ name }) => name === home) ? home : undefined;
    const node = this.#states.findIndex(
      ({ name, unroutedUntil }) => name === wanted && now >= unroutedUntil,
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
      (failures[node] ?? 0) + (now < this.#states[node].silentUntil ? 2 : 0);
    return this.#states
      .map((_, step) => (last + 1 + step) % this.count)
      .reduce((best, node) => (cost(node) < cost(best) ? node : best));
  }

  /**
   * @param {number} node
   * @param {string | undefined} route
   * @param {Record<string, string | undefined>} headers
   */
  succeeded(node, route, { "a3-node": name, "a3-home": home }) {
    this.hasResponded = true;
    this.#states[node].silentUntil = 0;
    if (!route || !home) return;
    this.#states[node].name = name;
    if (this.#homes.size >= ROUTES_MAX) this.#homes.clear();
    this.#homes.set(route, home);
  }

  /**
   * @param {number} node
   * @param {StoreError} error
   * @param {number} now
   */
  failed(node, error, now) {
    if (error.status === 409) return; // A conflict is not the fault of the node.
    this.#states[node].unroutedUntil = now + ROUTE_PAUSE;
    if (!error.status) this.#states[node].silentUntil = now + SILENT_PAUSE;
    if (this.current === node) this.current = this.next(node, now);
  }
}

/** @param {StoreError} error */
const isWrongAddress = (error) => ["untrusted", "wrong-address"].includes(error.code);

/**
 * A node's advice says more than a wrong address or a proxy's page, and those say more than
 * silence.
 * @param {StoreError} error
 */
const worth = (error) =>
  error.code === "unreachable" ? 0 : isWrongAddress(error) || error.code === "unknown" ? 1 : 2;

/** The attempts of one request. */
class Attempts {
  #nodes;
  #deadline;
  #limit;
  #failFast;
  #isRouted;
  #timeout;
  mayBeApplied = false;
  isClockCorrected = false;
  /** The nodes that have refused the connection. @type {number[]} */
  #refusing = [];
  /** The nodes that have reported a long outage of a replica. @type {number[]} */
  #reporting = [];
  /** @type {number[]} */
  #failures = [];
  /** The nodes that are not worth a wait. @type {number[]} */
  #hopeless = [];
  /** @type {StoreError | undefined} */
  #best;

  /**
   * With `failFast`, it does not wait for a cluster that it has never reached, or for a replica
   * that has long been down.
   * @param {Nodes} nodes
   * @param {number} now
   * @param {{timeout: number, attemptTimeout: number, failFast: boolean, route?: string, first?:
   *   number}} options
   */
  constructor(nodes, now, { timeout, attemptTimeout, failFast, route, first }) {
    this.#nodes = nodes;
    this.#timeout = timeout;
    this.#deadline = now + timeout;
    this.#limit = Math.min(attemptTimeout, nodes.count > 1 ? timeout / 2 : timeout);
    this.#failFast = failFast;
    // A route may lead to a silent node, so it needs time to spare.
    this.node =
      first ??
      (route && timeout > 2 * attemptTimeout ? nodes.home(route, now) : undefined) ??
      nodes.current;
    this.#isRouted = first === undefined && this.node !== nodes.current;
  }

  /**
   * Returns the seconds that the next attempt may take.
   * @param {number} now
   */
  limit(now) {
    return Math.max(Math.min(this.#limit, this.#deadline - now), 0.05);
  }

  /**
   * Chooses the next node, or throws the error of the request.
   * @param {StoreError} error
   * @param {number} now
   */
  failed(error, now) {
    if (error.code === "mistimed" && !this.isClockCorrected) {
      this.isClockCorrected = true;
      return;
    }
    const nodes = this.#nodes,
      { node } = this,
      mayBeApplied = (this.mayBeApplied ||= error.mayBeApplied);
    // The address of a route may lead to another cluster, or have a host name that its node
    // rejects.
    const isMisled =
      this.#isRouted &&
      (error.code === "unknown" ||
        ["needs-token", "needs-https", "unknown-host"].includes(error.code));
    if (!(error.isTransient || isWrongAddress(error) || isMisled))
      throw Object.assign(error, { mayBeApplied });
    nodes.failed(node, error, now);
    if (!this.#best || worth(error) >= worth(this.#best)) this.#best = error;
    const isAbsent = isRefusal(error.cause) && !nodes.hasResponded && this.#failFast;
    if ((isAbsent || isWrongAddress(error)) && !this.#hopeless.includes(node))
      this.#hopeless.push(node);
    if (now >= this.#deadline || this.#hopeless.length === nodes.count || this.#isLongOutage(error))
      throw Object.assign(this.#best, { mayBeApplied });
    this.#failures[node] = (this.#failures[node] ?? 0) + (error.status ? 1 : 2);
    this.node = this.#isRouted ? nodes.current : nodes.next(node, now, this.#failures);
    this.#isRouted = false;
  }

  /**
   * Throws if the request has used up its time while it waited for a permit.
   * @param {number} now
   */
  checkTime(now) {
    if (now < this.#deadline) return;
    const error = this.#best ?? new StoreError("timed out while earlier calls got no response");
    throw Object.assign(error, { mayBeApplied: this.mayBeApplied });
  }

  /**
   * A replica that has been down for longer than we would wait is not just restarting. One report
   * is not enough, because its node may be the one that is cut off.
   * @param {StoreError} error
   */
  #isLongOutage(error) {
    if (isRefusal(error.cause)) this.#refusing.push(this.node);
    if ((error.downFor ?? 0) >= this.#timeout) this.#reporting.push(this.node);
    const listening = this.#nodes.count - new Set(this.#refusing).size;
    return this.#failFast && 2 * new Set(this.#reporting).size > listening;
  }
}

module.exports = { Attempts, Nodes };
