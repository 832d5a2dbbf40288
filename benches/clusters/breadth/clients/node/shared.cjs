// What the clients in this directory have in common.
"use strict";

const path = require("node:path");

const TTL_SECONDS = 3600;

/** Loads a module of the package in this checkout. */
function requirePackage(name) {
  return require(path.join(__dirname, "../../../../../clients/js", name));
}

module.exports = { TTL_SECONDS, requirePackage };
