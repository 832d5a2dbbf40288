// Platform support for Node.js and Bun. Browser bundles use platform-browser.js instead.
"use strict";

const { randomUUID } = require("node:crypto");
const { readFileSync } = require("node:fs");
const { performance } = require("node:perf_hooks");
const { clearTimeout, setTimeout } = require("node:timers");
const { runInThisContext } = require("node:vm");
const { FetchConnections } = require("./fetch.js");
const { UndiciConnections } = require("./undici.js");

/**
 * @typedef {{method: string, path: string, headers: Record<string, string>, body?: string |
 *   Uint8Array, signal: AbortSignal, attemptTimeout: number}} Outgoing
 */
/**
 * @typedef {{statusCode: number, headers: Record<string, any>, body: AsyncIterable<Uint8Array>,
 *   bytes(): Promise<Buffer>}} Incoming
 */

const TIMED_OUT = "timed out";
// How many of a client's requests may wait at a node. A node accepts up to 512, and Bun sends only
// 256 requests at once.
const LONG_POLLS_MAX = 128;

// A test may have replaced the globals even before this module is loaded. Sinon also replaces the
// exports of Node's modules, and keeps the real timers in its clock.
const fakeClock = Object(setTimeout).clock;
const timers = {
  clearTimeout: fakeClock?._clearTimeout ?? clearTimeout,
  performance: fakeClock ? { now: () => 1000 * process.uptime() } : performance,
  setTimeout: fakeClock?._setTimeout ?? setTimeout,
};

/**
 * @param {string} origin
 * @param {string | undefined} caFile
 */
function connectionsTo(origin, caFile) {
  const ca = caFile ? readFileSync(caFile) : undefined;
  if (!process.versions.bun) return new UndiciConnections(origin, ca);
  // Bun replaces undici with a stub, but its `fetch` accepts a CA.
  return new FetchConnections(
    origin,
    (url, options) => fetch(url, { ...options, redirect: "manual", ...(ca && { tls: { ca } }) }),
    (content) => Buffer.from(content),
  );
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
const getEnv = (name) => process.env[name] || undefined;

/**
 * Sets variables for this process and its children. Returns the function that restores them.
 * @param {Record<string, string>} variables
 */
function overrideEnv(variables) {
  // Jest gives each test file a copy of `process.env`, but child processes inherit the real one.
  const realProcess = runInThisContext("globalThis.process") ?? process;
  const restorers = [realProcess, process].map((owner) => overrideIn(owner, variables));

  // The two are usually the same object, so the order matters.
  return () => [...restorers].reverse().forEach((restore) => restore());
}

/**
 * @param {NodeJS.Process} owner
 * @param {Record<string, string>} variables
 */
function overrideIn(owner, variables) {
  const overridden = owner.env;
  const original = new Map(Object.keys(variables).map((name) => [name, overridden[name]]));
  Object.assign(overridden, variables);

  return () => {
    // A test may have replaced `process.env` with a copy.
    for (const env of [overridden, owner.env]) {
      for (const [name, value] of original) {
        if (value === undefined) delete env[name];
        else env[name] = value;
      }
    }
  };
}

module.exports = {
  LONG_POLLS_MAX,
  TIMED_OUT,
  connectionsTo,
  fromBase64,
  overrideEnv,
  randomId,
  timers,
  toBase64,
  toBytes,
  toText,
  getEnv,
};
