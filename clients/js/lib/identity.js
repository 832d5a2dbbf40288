// Keeps a client from failing over to another cluster.
//
// Two clusters may share one list of addresses, for example two single nodes on the default ports.
// So each request names the cluster that answered first, and the nodes of any other refuse it.
"use strict";

const { StoreError } = require("./errors.js");

/** The cluster that a client means. A node is the index of its address. */
class ClusterIdentity {
  /** @type {string | undefined} */
  id;
  #addresses;
  /** The nodes at which this cluster has answered. @type {Set<number>} */
  #members = new Set();
  /** The nodes that have failed since it last answered. @type {Set<number>} */
  #failed = new Set();

  /** @param {URL[]} addresses */
  constructor(addresses) {
    this.#addresses = addresses;
  }

  /**
   * @param {number} node
   * @param {Record<string, string | undefined>} headers
   */
  onSuccess(node, { "a3-cluster": clusterId }) {
    if (this.#failed.size) this.#failed.clear();

    // Only the response to `*` names a cluster.
    this.id ??= clusterId;
    if (!clusterId || clusterId === this.id) this.#members.add(node);
  }

  /** @param {number} node */
  onFailure(node) {
    this.#failed.add(node);
  }

  /**
   * Returns the error for an attempt that has reached another cluster. If that cluster has replaced
   * the client's own, as after a restart of `a3 dev`, the next attempt names it.
   * @param {number} node
   * @param {string} otherId
   */
  onRefusal(node, otherId) {
    this.#failed.add(node);
    if (this.#members.has(node) && this.#failed.size === this.#addresses.length) {
      this.id = otherId;
      this.#members = new Set([node]);
      this.#failed.clear();
    }

    return new StoreError(
      `421 wrong-cluster: ${this.#addresses[node]} belongs to another cluster than the one that ` +
        "this client has been using. If the cluster was rebuilt, restart the application or " +
        "create a new client. Otherwise, start the original cluster again, and list only its " +
        "nodes in A3_HOST",
      421,
      "wrong-cluster",
    );
  }
}

module.exports = { ClusterIdentity };
