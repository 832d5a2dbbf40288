// Adapts other libraries' keys and TTLs to the store's limits.
"use strict";

const { createHash } = require("node:crypto");
const { KEY_BYTES_MAX } = require("./check.js");

const TTL_MAX = 9999 * 86_400;

/** @param {number} seconds */
const clampTtl = (seconds) => Math.min(Math.max(seconds, 0.001), TTL_MAX);

/**
 * Returns the name, or its hash if the whole key would be too long.
 * @param {string} name
 * @param {string} others The other parts of the key.
 */
function hashIfTooLong(name, others) {
  if (Buffer.byteLength(name + others) <= KEY_BYTES_MAX) return name;
  return `sha256-${createHash("sha256").update(name).digest("hex")}`;
}

module.exports = { hashIfTooLong, clampTtl };
