// Checks of arguments, before anything is sent. They avoid `instanceof`, as Jest gives tests their
// own built-in classes.
"use strict";

// A node keeps the result of an Idempotency-Key for ten minutes. A later retry could be applied
// again.
const TIMEOUT_MAX = 540;
const KEY_BYTES_MAX = 1024;

/** @param {unknown} value */
const kindOf = (value) => Object.prototype.toString.call(value).slice(8, -1);

/**
 * Errors are logged, so this shows no text, which may be a secret.
 * @param {unknown} value
 */
const describe = (value) =>
  value == null || typeof value === "number"
    ? String(value)
    : `a value of the type ${kindOf(value)}`;

/** @typedef {[expected: string, kinds: string[], isInRange?: (value: any) => boolean]} Rule */
/** @type {Rule} */
const FUNCTION = ["a function", ["Function", "AsyncFunction"]];
/** @type {Rule} */
const BOOLEAN = ["true or false", ["Boolean"]];
/** @type {Rule} */
const INTEGER = ["a safe integer", ["Number"], Number.isSafeInteger];
/** @type {Rule} */
const VALUE = ["a string or a Uint8Array", ["String", "Uint8Array"]];
/** @type {Rule} */
const VERSION = ["the version of an entry", ["String"], (text) => /^[!#-~]+$/.test(text)];
/** @param {string} text */
const isUnicode = (text) => !/\p{Surrogate}/u.test(text);

/** The rule for each name of an argument or option. @type {Record<string, Rule>} */
const RULES = {
  key: ["text that is not empty", ["String"], (text) => text !== "" && isUnicode(text)],
  prefix: ["text", ["String"], isUnicode],
  patch: ["an object", ["Object"]],
  options: ["an object such as { ttl: 60 }", ["Object"]],
  ttl: [
    'a positive number of seconds, "keep" or "none"',
    ["Number", "String"],
    (ttl) =>
      typeof ttl === "number"
        ? ttl > 0 && ttl < Infinity
        : /^(keep|none|\d+(ms|s|m|h|d))$/.test(ttl),
  ],
  "this ttl": ["a positive number of seconds", ["Number"]],
  consistency: [
    '"one", "quorum", "all" or "linearizable"',
    ["String"],
    (text) => /^(one|quorum|all|linearizable)$/.test(text),
  ],
  contentType: ["a media type", ["String", "Null"], (text) => /^[ -~]*$/.test(text)],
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
 * @param {T} given
 * @param {string[]} names
 */
function options(given, names) {
  for (const [name, value] of Object.entries(argument("options", given))) {
    if (!names.includes(name))
      throw new TypeError(`unknown option "${name}"; the options are ${names.join(", ")}`);
    if (value !== undefined) argument(name, value);
  }
  return given;
}

/**
 * @template {{prefix?: string}} T
 * @param {T} given
 * @param {string[]} names
 */
function adapterOptions(given, ...names) {
  if ("getMany" in options(given, ["store", "prefix", ...names]))
    throw new TypeError("pass the client as an option: { store }");
  if (given.prefix === "") throw new RangeError("prefix must not be empty");
  return given;
}

/**
 * Programs for version 0.3.0 may pass an ID as a number.
 * @param {string} given
 */
const key = (given) =>
  Number.isFinite(given) || typeof given === "bigint" ? String(given) : argument("key", given);

/**
 * A node would reject a long key, and still write the others of its batch.
 * @param {string} given
 */
function batchKey(given) {
  const text = key(given);
  if (text.length * 3 <= KEY_BYTES_MAX || new TextEncoder().encode(text).length <= KEY_BYTES_MAX)
    return text;
  throw new RangeError(`key must have at most ${KEY_BYTES_MAX} bytes`);
}

/**
 * @template T
 * @param {string} name
 * @param {Iterable<T>} given
 */
function list(name, given) {
  if (typeof given !== "object" || !given?.[Symbol.iterator])
    throw new TypeError(`${name} must be an array, got ${describe(given)}`);
  return [...given];
}

/**
 * @template T
 * @param {Iterable<readonly [string, T]> | Record<string, T>} given
 * @returns {[string, T][]}
 */
function pairs(given) {
  if (kindOf(given) === "Object" && !(Symbol.iterator in given)) return Object.entries(given);
  return [...new Map(list("entries", /** @type {Iterable<[string, T]>} */ (given)))];
}

/**
 * Returns JSON text. Rejects what `JSON.stringify` would silently turn into `null`, `{}` or
 * nothing, but for undefined members.
 * @param {unknown} data
 */
function json(data) {
  if (data === undefined) throw new TypeError("JSON cannot hold undefined");
  return JSON.stringify(data, function (name, value) {
    const isLost =
      typeof value === "number"
        ? !Number.isFinite(value)
        : value === null
          ? kindOf(this[name]) === "Date"
          : value === undefined
            ? Array.isArray(this)
            : !["String", "Boolean", "Array", "Object"].includes(kindOf(value));
    if (isLost)
      throw new TypeError(`JSON cannot hold ${describe(this[name])}${name && ` (at "${name}")`}`);
    return value;
  });
}

/**
 * For calls whose level REST does not let a client choose.
 * @param {string} what
 * @param {string | undefined} given
 * @param {string[]} levels
 */
function level(what, given, ...levels) {
  if (given && !levels.includes(given))
    throw new RangeError(`${what} is always ${levels[0]}, so consistency cannot be "${given}"`);
}

/**
 * Returns the URLs of the nodes.
 * @param {string | string[]} given
 * @param {boolean} isSecured
 */
function addresses(given, isSecured) {
  const texts =
    typeof given === "string"
      ? given.split(",").filter((text) => text.trim())
      : list("addresses", given);
  const wrong = new RangeError(
    `expected addresses such as host:8001 or https://host:8001, got [${texts}]`,
  );
  if (!texts.length) throw wrong;
  return texts.map((text) => {
    const address = text.trim().replace(/^:?(\d+)$/, "127.0.0.1:$1");
    const url = new URL(
      address.includes("://") ? address : `${isSecured ? "https" : "http"}://${address}`,
    );
    if (!["http:", "https:"].includes(url.protocol)) throw wrong;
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
