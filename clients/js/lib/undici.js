// Connections in Node.js.
"use strict";

const net = require("node:net");
const { Client, buildConnector } = require("undici");

/** @import { Incoming, Outgoing } from "./platform.js" */

/**
 * undici waits for `setImmediate` before it reuses a connection, so reuse hangs under fake timers.
 * Vitest, Jest and Sinon add a `clock` property, and node:test's fake is recognized by its name.
 */
const hasFakeTimers = () => "clock" in setTimeout || setTimeout.name.endsWith("#createTimer");

// Node.js abandons a host's address after 250 ms, which is less than a distant node's round trip.
const ADDRESS_TIMEOUT_MS = 500;

/**
 * Returns how long to wait for one of a host's addresses, leaving time to try the next.
 * @param {number} attemptTimeout
 */
function addressTimeoutMs(attemptTimeout) {
  // An application may have raised the default. Node.js 18.17 has no such setting.
  const defaultMs = net.getDefaultAutoSelectFamilyAttemptTimeout?.() ?? 250;
  const halfAttemptMs = Math.round((1000 * attemptTimeout) / 2);
  return Math.max(defaultMs, Math.min(ADDRESS_TIMEOUT_MS, halfAttemptMs));
}

/** One connection. undici's own pool would not reveal which socket an abandoned request is on. */
class Connection {
  /** @type {net.Socket | undefined} */
  #socket;
  /** The time limit of the current request, for which undici may have to reconnect. */
  attemptTimeout = Infinity;

  /**
   * @param {string} origin
   * @param {buildConnector.connector} startTls
   */
  constructor(origin, startTls) {
    this.client = new Client(origin, {
      headersTimeout: 0,
      bodyTimeout: 0,
      connect: (options, done) => {
        const hasTls = options.protocol === "https:";
        const port = Number(options.port) || (hasTls ? 443 : 80);
        const socket = (this.#socket = net.connect({
          host: options.hostname,
          port,
          noDelay: true,
          // Node.js 18 would try only the first address of `localhost`, which may be ::1.
          autoSelectFamily: true,
          autoSelectFamilyAttemptTimeout: addressTimeoutMs(this.attemptTimeout),
        }));

        const fail = (/** @type {Error} */ error) => done(error, null);
        socket.once("error", fail).once("connect", () => {
          socket.off("error", fail);
          if (hasTls) startTls({ ...options, httpSocket: socket }, done);
          else done(null, socket);
        });
      },
    });
  }

  /** Sends a TCP reset, so the kernel stops retransmitting an abandoned request. */
  reset() {
    if (this.#socket?.readyState === "open") this.#socket.resetAndDestroy();
    else this.#socket?.destroy();
    this.close();
  }

  close() {
    this.client.destroy(() => {});
  }
}

/** The connections to one node. Idle ones do not keep a process alive. */
class UndiciConnections {
  #origin;
  #startTls;
  /** @type {Connection[]} */
  #idle = [];

  /**
   * @param {string} origin
   * @param {Buffer | undefined} ca
   */
  constructor(origin, ca) {
    this.#origin = origin;
    this.#startTls = buildConnector({ ca, timeout: 0 });
  }

  /**
   * Unlike `fetch`, this leaves `.` and `..` in a path.
   * @param {Outgoing} request
   * @returns {Promise<Incoming>}
   */
  async send({ signal, attemptTimeout, ...request }) {
    if (hasFakeTimers()) this.dropIdle();

    const idle = this.#idle;
    const connection = idle.pop() ?? new Connection(this.#origin, this.#startTls);
    connection.attemptTimeout = attemptTimeout;

    const reset = () => connection.reset();
    signal.addEventListener("abort", reset);

    // Before Node.js 20.10, a reset beneath TLS does not end the response, so undici needs the
    // signal too. Its listener runs after ours, and cannot close the socket before the reset.
    const { statusCode, headers, body } = await connection.client.request(
      /** @type {any} */ ({ ...request, signal }),
    );
    body.on("error", () => {}); // A stream may be reset before anyone reads it.

    const bytes = async () => {
      const content = Buffer.from(await body.arrayBuffer());
      signal.removeEventListener("abort", reset);
      if (idle === this.#idle && !signal.aborted && !hasFakeTimers()) idle.push(connection);
      else connection.close();
      return content;
    };
    return { statusCode, headers, body, bytes };
  }

  /** Later requests get new connections. Those in progress may finish. */
  dropIdle() {
    for (const connection of this.#idle) connection.close();
    this.#idle = [];
  }
}

module.exports = { UndiciConnections };
