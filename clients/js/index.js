// Client of a3.store. The package is CommonJS, so that `import`, `require` and Jest all get the
// same classes without a build.
"use strict";

const { ConditionFailed, LockLost, OutOfRange, StoreError } = require("./lib/errors.js");
const { Store, connect } = require("./lib/store.js");

/** @typedef {import("./lib/shapes.js").Change} Change */
/** @typedef {import("./lib/shapes.js").Consistency} Consistency */
/** @typedef {import("./lib/shapes.js").Election} Election */
/** @typedef {import("./lib/shapes.js").Entry} Entry */
/** @typedef {import("./lib/shapes.js").ListOptions} ListOptions */
/** @typedef {import("./lib/shapes.js").Lock} Lock */
/** @typedef {import("./lib/shapes.js").Mirror} Mirror */
/** @typedef {import("./lib/shapes.js").Options} Options */
/** @typedef {import("./lib/shapes.js").PutOptions} PutOptions */
/** @typedef {import("./lib/shapes.js").ReadOptions} ReadOptions */
/** @typedef {import("./lib/shapes.js").Receipt} Receipt */
/** @typedef {import("./lib/shapes.js").Ttl} Ttl */
/** @typedef {import("./lib/shapes.js").WriteOptions} WriteOptions */

module.exports = { ConditionFailed, LockLost, OutOfRange, Store, StoreError, connect };
