"use strict";

const check = require("./check.js");
const { ClusterClock } = require("./deadlines.js");
const { HeldWrites } = require("./held-writes.js");
const { ClusterIdentity } = require("./identity.js");
const { connectionsTo } = require("./platform.js");
const { refusedWrite } = require("./redirects.js");
const rest = require("./rest.js");
const { Nodes } = require("./retries.js");

/** @import { Request, Response } from "./rest.js" */
/** @typedef {{token?: string, caFile?: string}} Credentials */
/**
 * @typedef {{link: Link, node: number, limit: number, abort: AbortController,
 *   deadlineHeaders?: Record<string, string>, testClusters?: string[],
 *   onHeaders?: () => void}} Attempt
 */

/** The connections to one cluster, and what the client knows about it. */
class Link {
  clock = new ClusterClock();
  #connections;
  #headers;

  /**
   * @param {string | string[]} addresses
   * @param {Credentials} credentials
   */
  constructor(addresses, { token, caFile }) {
    this.addresses = check.addresses(addresses, Boolean(token || caFile));
    this.heldWrites = HeldWrites.of(this.addresses);
    this.identity = new ClusterIdentity(this.addresses);
    this.nodes = new Nodes(this.addresses.length);

    this.#connections = this.addresses.map(({ origin }) => connectionsTo(origin, caFile));
    this.#headers = {
      ...(token && { Authorization: `Bearer ${token.trim()}` }),
      ...(this.nodes.count > 1 && { "A3-Route": "true" }),
    };
  }

  /**
   * @param {Request} request
   * @param {Attempt} attempt
   */
  async send(request, { node, limit, abort, deadlineHeaders, testClusters, onHeaders }) {
    const { method, path, headers, body } = request;
    const address = this.addresses[node];
    if (testClusters?.length === 0) throw refusedWrite(address);

    /** @type {Record<string, string>} */
    const allHeaders = { ...this.#headers, ...headers, ...deadlineHeaders };
    if (testClusters) allHeaders["A3-Cluster"] = testClusters.join(",");
    else if (this.nodes.count > 1) allHeaders["A3-Cluster"] = this.identity.id ?? "*";

    const incoming = await this.#connections[node].send({
      method,
      path: address.pathname.replace(/\/$/, "") + path,
      headers: allHeaders,
      body,
      signal: abort.signal,
      attemptTimeout: limit,
    });
    onHeaders?.();

    const error = rest.errorOfOtherServer(address, path, incoming.statusCode, incoming.headers);
    if (!error) return incoming;

    await incoming.bytes(); // This frees the connection.
    throw error;
  }

  /**
   * Returns the error for a response that is not a result.
   * @param {Response} response
   * @param {Attempt} attempt
   */
  errorOf(response, { node, testClusters }) {
    const address = this.addresses[node];
    const otherId = response.status === 421 && response.headers["a3-cluster"];
    if (!otherId) return rest.errorOfResponse(address, response);
    return testClusters ? refusedWrite(address) : this.identity.onRefusal(node, otherId);
  }

  /**
   * Handles an attempt that got no complete response, and returns the error to report.
   * @param {number} node
   * @param {unknown} cause
   * @param {boolean} wasReceiving Whether a response had begun to arrive.
   */
  onFailure(node, cause, wasReceiving) {
    const address = this.addresses[node];
    const error = wasReceiving
      ? rest.errorOfBody(address, cause)
      : rest.errorOfNetwork(address, cause);
    // The idle connections may be broken too, and each one would waste an attempt.
    if (error.mayBeApplied) this.dropIdleConnections();

    if (rest.isRefusal(cause) && !this.nodes.hasResponded) {
      error.message +=
        ". Start a cluster with `a3 dev`, or check the addresses (A3_HOST): " +
        this.addresses.join(", ");
    }
    return error;
  }

  dropIdleConnections() {
    for (const connections of this.#connections) connections.dropIdle();
  }
}

module.exports = { Link };
