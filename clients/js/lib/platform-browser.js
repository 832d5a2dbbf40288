// The browser counterpart of platform.js.
"use strict";

const { FetchConnections } = require("./fetch.js");

const TIMED_OUT =
  "timed out. If the node is up, you may have hit the browser's limit of six connections to it, " +
  "which all tabs share: each watch or mirror takes one";

// Waiters must leave most of those connections to other requests, such as a lock's renewals.
const LONG_POLLS_MAX = 1;

const timers = { clearTimeout, performance, setTimeout };

/**
 * @param {string} url
 * @param {RequestInit} options
 */
const send = (url, options) =>
  fetch(url, { ...options, cache: "no-store" }).catch((cause) => {
    throw new Error(`the node is down, or its CORS_ORIGINS does not list ${globalThis.origin}`, {
      cause,
    });
  });

/**
 * @param {string} origin
 * @param {string | undefined} caFile
 */
function connectionsTo(origin, caFile) {
  if (caFile) throw new TypeError("a page cannot use caFile: add the CA to the browser");
  return new FetchConnections(origin, send, (content) => new Uint8Array(content));
}

/** @param {string | Uint8Array} value */
const toBytes = (value) =>
  typeof value === "string" ? new TextEncoder().encode(value) : new Uint8Array(value);
/** @param {Uint8Array} bytes */
const toText = (bytes) => new TextDecoder("utf-8", { ignoreBOM: true }).decode(bytes);
/** @param {Uint8Array} bytes */
const toBase64 = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
/** @param {string} text */
const fromBase64 = (text) => Uint8Array.from(atob(text), (char) => char.charCodeAt(0));
// A page without HTTPS has no `randomUUID`.
const randomId = () => crypto.getRandomValues(new Uint32Array(4)).join("-");
/**
 * Edge runtimes, such as that of Next.js middleware, use this file and have an environment.
 * @param {string} name
 */
const getEnv = (name) => globalThis.process?.env?.[name] || undefined;

module.exports = {
  LONG_POLLS_MAX,
  TIMED_OUT,
  connectionsTo,
  fromBase64,
  randomId,
  timers,
  toBase64,
  toBytes,
  toText,
  getEnv,
};
