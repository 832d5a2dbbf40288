// Connections and bytes in Node.js. For a browser, bundlers take platform-browser.js instead.
"use strict";

const { randomUUID } = require("node:crypto");
const { readFileSync } = require("node:fs");
const { Pool, buildConnector } = require("undici");

/**
 * @typedef {{method: string, path: string, headers: Record<string, string>, body?: string |
 *   Uint8Array, signal: AbortSignal}} Outgoing
 */
/**
 * @typedef {{statusCode: number, headers: Record<string, any>, body: AsyncIterable<Uint8Array>,
 *   bytes(): Promise<Buffer>}} Incoming
 */

/** The connections to one node. Idle ones do not keep a process alive. */
class Connections {
  #origin;
  #connect;
  /** @type {Pool | undefined} */
  #pool;

  /**
   * @param {string} origin
   * @param {string | undefined} caFile
   * @param {number} timeout
   */
  constructor(origin, caFile, timeout) {
    this.#origin = origin;
    this.#connect = buildConnector({
      ca: caFile ? readFileSync(caFile) : undefined,
      timeout: Math.ceil(1000 * timeout),
    });
  }

  /**
   * Unlike `fetch`, a pool leaves `.` and `..` in a path.
   * @param {Outgoing} request
   * @returns {Promise<Incoming>}
   */
  async send(request) {
    const { statusCode, headers, body } = await (this.#pool ??= this.#open()).request(
      /** @type {any} */ (request),
    );
    return { statusCode, headers, body, bytes: async () => Buffer.from(await body.arrayBuffer()) };
  }

  /** Later requests get new connections. Those in progress may finish. */
  reset() {
    this.#pool?.close(() => {});
    this.#pool = undefined;
  }

  #open() {
    /** @type {Pool} */
    const pool = new Pool(this.#origin, {
      headersTimeout: 0,
      bodyTimeout: 0,
      // undici connects once more for a request that was aborted. That must neither burden a silent
      // node nor delay an exit.
      connect: (options, done) => {
        if (pool.closed) done(new Error("the connection was closed"), null);
        else /** @type {any} */ (this.#connect(options, done))?.unref();
      },
    });
    return pool;
  }
}

/**
 * Returns a copy.
 * @param {string | Uint8Array} value
 * @returns {Buffer}
 */
const toBytes = (value) => Buffer.from(value);
/** @param {Buffer} bytes */
const toText = (bytes) => bytes.toString();
/** @param {Uint8Array} bytes */
const toBase64 = (bytes) => Buffer.from(bytes).toString("base64");
/**
 * @param {string} text
 * @returns {Buffer}
 */
const fromBase64 = (text) => Buffer.from(text, "base64");
/** @returns {string} */
const randomId = () => randomUUID();
/** @param {string} name */
const variable = (name) => process.env[name] || undefined;

module.exports = { Connections, fromBase64, randomId, toBase64, toBytes, toText, variable };
