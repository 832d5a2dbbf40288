// Validates arguments before anything is sent. The checks avoid `instanceof`, because Jest gives
// each test its own copies of the built-in classes.
"use strict";

const { byteLength, isKeyText, isUnicode } = require("./keys.js");

// A node keeps the result of an Idempotency-Key for ten minutes. A later retry could be applied
// again.
const TIMEOUT_MAX = 540;
const KEY_BYTES_MAX = 1024;

/** @param {unknown} value */
const kindOf = (value) => Object.prototype.toString.call(value).slice(8, -1);

/**
 * Describes a value for an error message. Strings are never shown, because they may be secrets.
 * @param {unknown} value
 */
const describe = (value) =>
  value == null || typeof value === "number" ? String(value) : `a value of type ${kindOf(value)}`;

/** @typedef {[expected: string, kinds: string[], isInRange?: (value: any) => boolean]} Rule */
/** @type {Rule} */
const FUNCTION = ["a function", ["Function", "AsyncFunction"]];
/** @type {Rule} */
const BOOLEAN = ["true or false", ["Boolean"]];
/** @type {Rule} */
const INTEGER = ["a safe integer", ["Number"], Number.isSafeInteger];
/** @type {Rule} */
const KEY = ["a non-empty string", ["String"], (text) => text !== "" && isKeyText(text)];
/** @type {Rule} */
const VALUE = ["a string or a Uint8Array", ["String", "Uint8Array"]];
/** @type {Rule} */
const VERSION = ["the version of an entry", ["String"], (text) => /^[!#-~]+$/.test(text)];

/** The rule for each argument and option, by name. @type {Record<string, Rule>} */
const RULES = {
  key: KEY,
  prefix: ["text", ["String"], isKeyText],
  after: ["text", ["String"], isKeyText],
  before: KEY,
  delimiter: KEY,
  cursor: ["the cursor of a change", ["String"], isUnicode],
  patch: ["an object", ["Object"]],
  options: ["an object such as { ttl: 60 }", ["Object"]],
  ttl: [
    'a positive number of seconds, "keep" or "none"',
    ["Number", "String"],
    (ttl) => (typeof ttl === "number" ? ttl > 0 && ttl < Infinity : /^(keep|none)$/.test(ttl)),
  ],
  "this ttl": ["a positive number of seconds", ["Number"]],
  consistency: [
    '"one", "quorum", "all" or "linearizable"',
    ["String"],
    (text) => /^(one|quorum|all|linearizable)$/.test(text),
  ],
  contentType: ["a media type", ["String"], (text) => /^[ -~]*$/.test(text)],
  idempotencyKey: [
    "1 to 255 visible ASCII characters",
    ["String"],
    (text) => /^[!-~]{1,255}$/.test(text),
  ],
  limit: ["a whole number", ["Number"], (count) => Number.isInteger(count) && count >= 0],
  wait: ["a number of seconds", ["Number"], (seconds) => !Number.isNaN(seconds)],
  timeout: [
    `positive, and at most ${TIMEOUT_MAX} s`,
    ["Number"],
    (seconds) => seconds > 0 && seconds <= TIMEOUT_MAX,
  ],
  attemptTimeout: ["a positive number of seconds", ["Number"], (seconds) => seconds > 0],
  token: ["an access token", ["String", "Null"], (text) => /^\s*[!-~]*\s*$/.test(text)],
  caFile: ["the path of a file", ["String", "URL", "Null"]],
  signal: ["an AbortSignal", ["AbortSignal"]],
  store: ["the result of connect()", ["Object"], (store) => "getMany" in store],
  value: VALUE,
  holder: VALUE,
  version: VERSION,
  ifMatch: VERSION,
  failFast: BOOLEAN,
  cancelOnClose: BOOLEAN,
  fromNow: BOOLEAN,
  reverse: BOOLEAN,
  ifAbsent: BOOLEAN,
  ifExists: BOOLEAN,
  amount: INTEGER,
  min: INTEGER,
  max: INTEGER,
  change: FUNCTION,
  work: FUNCTION,
  onChange: FUNCTION,
  onReceipt: FUNCTION,
  onTrace: FUNCTION,
  onWarning: FUNCTION,
};

/**
 * @template T
 * @param {string} name
 * @param {T} value
 */
function argument(name, value) {
  const [expected, kinds, isInRange] = RULES[name];
  if (!kinds.includes(kindOf(value)))
    throw new TypeError(`${name} must be ${expected}, got ${describe(value)}`);
  if (isInRange && !isInRange(value)) throw new RangeError(`${name} must be ${expected}`);
  return value;
}

/**
 * @template {object} T
 * @param {T} input
 * @param {string[]} names
 */
function options(input, names) {
  for (const [name, value] of Object.entries(argument("options", input))) {
    if (!names.includes(name))
      throw new TypeError(`unknown option "${name}"; the options are ${names.join(", ")}`);
    if (value !== undefined) argument(name, value);
  }
  return input;
}

/**
 * @template {{prefix?: string}} T
 * @param {T} input
 * @param {string[]} names
 */
function adapterOptions(input, ...names) {
  if ("getMany" in options(input, ["store", "prefix", ...names]))
    throw new TypeError("pass the client as an option: { store }");
  if (input.prefix === "") throw new RangeError("prefix must not be empty");
  return input;
}

/** @param {string} input */
const key = (input) => argument("key", input);

/**
 * Also checks the length, because a node would reject a long key but write the rest of the batch.
 * @param {string} input
 */
function batchKey(input) {
  const text = key(input);
  if (text.length * 3 <= KEY_BYTES_MAX || byteLength(text) <= KEY_BYTES_MAX) return text;
  throw new RangeError(`key must be at most ${KEY_BYTES_MAX} bytes long`);
}

/**
 * @template T
 * @param {string} name
 * @param {Iterable<T>} input
 */
function list(name, input) {
  if (typeof input !== "object" || !input?.[Symbol.iterator])
    throw new TypeError(`${name} must be an array, got ${describe(input)}`);
  return [...input];
}

/**
 * @template T
 * @param {Iterable<readonly [string, T]> | Record<string, T>} input
 * @returns {[string, T][]}
 */
function pairs(input) {
  if (kindOf(input) === "Object" && !(Symbol.iterator in input)) return Object.entries(input);
  return [...new Map(list("entries", /** @type {Iterable<[string, T]>} */ (input)))];
}

/**
 * Whether `JSON.stringify` would silently turn this property into `null` or `{}`, or drop it.
 * @param {any} parent
 * @param {string} name
 * @param {unknown} value The property's value after `toJSON`.
 */
function isLostInJson(parent, name, value) {
  if (typeof value === "number") return !Number.isFinite(value);
  if (value === null) return kindOf(parent[name]) === "Date";
  if (value === undefined) return Array.isArray(parent);
  return !["String", "Boolean", "Array", "Object"].includes(kindOf(value));
}

/**
 * Serializes to JSON, and throws instead of losing data. Undefined object fields are allowed.
 * @param {unknown} data
 */
function json(data) {
  if (data === undefined) throw new TypeError("JSON cannot hold undefined");
  return JSON.stringify(data, function (name, value) {
    if (isLostInJson(this, name, value))
      throw new TypeError(`JSON cannot hold ${describe(this[name])}${name && ` (at "${name}")`}`);
    return value;
  });
}

/**
 * Validates the consistency option for calls whose level is fixed by the REST API.
 * @param {string} callName
 * @param {string | undefined} input
 * @param {string[]} levels
 */
function level(callName, input, ...levels) {
  if (input && !levels.includes(input))
    throw new RangeError(`${callName} is always ${levels[0]}, so consistency cannot be "${input}"`);
}

/**
 * Returns the URLs of the nodes.
 * @param {string | string[]} input
 * @param {boolean} isSecured
 */
function addresses(input, isSecured) {
  const texts =
    typeof input === "string"
      ? input.split(",").filter((text) => text.trim())
      : list("addresses", input);
  const invalidAddresses = new RangeError(
    `expected addresses such as host:8001 or https://host:8001, got [${texts}]`,
  );
  if (!texts.length) throw invalidAddresses;

  return texts.map((text) => {
    const address = text.trim().replace(/^:?(\d+)$/, "127.0.0.1:$1");
    const url = new URL(
      address.includes("://") ? address : `${isSecured ? "https" : "http"}://${address}`,
    );
    if (!["http:", "https:"].includes(url.protocol)) throw invalidAddresses;
    return url;
  });
}

module.exports = {
  KEY_BYTES_MAX,
  TIMEOUT_MAX,
  adapterOptions,
  addresses,
  argument,
  batchKey,
  json,
  key,
  level,
  list,
  options,
  pairs,
};
