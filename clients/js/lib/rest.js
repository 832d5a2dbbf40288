// Encodes requests and decodes responses, without I/O.
"use strict";

const check = require("./check.js");
const {
  ConditionFailed,
  IncompleteResponse,
  OutOfRange,
  StoreError,
  setMessage,
} = require("./errors.js");
const { keyOf, keyPath, percentEncode } = require("./keys.js");
const { fromBase64, randomId, toBase64, toBytes, toText } = require("./platform.js");

/** @import { Consistency, Entry, PutOptions, ReadOptions, Ttl } from "./shapes.js" */
/**
 * @typedef {{status: number, headers: Record<string, string | undefined>, body: Buffer, node:
 *   number}} Response
 */
/**
 * @typedef {object} Request
 * @property {string} method
 * @property {string} path
 * @property {Record<string, string>} [headers]
 * @property {string | Uint8Array} [body]
 * @property {string[]} [writtenKeys] Set only for writes.
 * @property {number} [firstAttemptAt] When the first attempt was sent that may have written any of
 *   the keys.
 * @property {string} [blindMethod] The method, if its effect does not depend on earlier writes.
 * @property {string} [route] Requests with the same route have the same home replica.
 * @property {(response: Response) => void} [inspect] Throws if a 200 response actually reports a
 *   failure.
 */
/**
 * The result of reading a key. For a missing key, the version is the tombstone's, or else empty.
 * @typedef {{key: string, version: string, entry?: Entry}} ReadResult
 */

/**
 * Pads a version so that newer versions compare greater as strings.
 * @param {string} version
 */
const sortable = (version) =>
  version
    .split("-")
    .map((chunk) => chunk.padStart(16, "0"))
    .join("-");

/** @param {Ttl | undefined} ttl */
const duration = (ttl) => (typeof ttl === "number" ? `${Math.ceil(ttl * 1000)}ms` : ttl);

/**
 * @param {string} path
 * @param {Record<string, string | number | undefined>} query
 */
function target(path, query) {
  let text = path;
  for (const [name, value] of Object.entries(query)) {
    if (value !== undefined && value !== "")
      text += `${text.includes("?") ? "&" : "?"}${name}=${percentEncode(String(value))}`;
  }
  return text;
}

/**
 * @param {string} method
 * @param {string} key
 * @param {ReadOptions} options
 * @param {Parameters<typeof target>[1]} query
 * @returns {Request}
 */
function forKey(method, key, { onTrace }, query) {
  const path = keyPath(check.key(key));
  // At level `one`, a client must stick to one node in order to read its own writes.
  const route = query.consistency === "one" ? undefined : method + path;
  return { method, path: target(path, onTrace ? { ...query, trace: "true" } : query), route };
}

/**
 * @param {string} key
 * @param {ReadOptions} options
 * @param {Consistency} [defaultLevel] The client's level.
 */
const read = (key, options, defaultLevel) =>
  forKey("GET", key, options, { consistency: options.consistency ?? defaultLevel });

/** @param {PutOptions} options */
const dependsOnEarlierWrites = ({ ttl, ifMatch, ifAbsent, ifExists, idempotencyKey }) =>
  Boolean(ttl === "keep" || ifMatch || ifAbsent || ifExists || idempotencyKey);

/**
 * A write carries either a consistency level or an idempotency key. The key makes it linearizable
 * and safe to retry.
 * @param {PutOptions} options
 * @param {Consistency | undefined} defaultLevel
 */
function levelOfWrite(options, defaultLevel, isUpdate = false) {
  const { consistency, idempotencyKey } = options;
  const needsConsensus = isUpdate || dependsOnEarlierWrites(options);
  if (needsConsensus)
    check.level("an update or a conditional write", consistency, "linearizable", "quorum");

  const level = consistency ?? defaultLevel;
  return needsConsensus || level === "linearizable"
    ? { idempotency_key: idempotencyKey ?? randomId() }
    : { consistency: level };
}

/**
 * @param {"PUT" | "PATCH" | "DELETE"} method
 * @param {string} key
 * @param {PutOptions & {value?: string | Uint8Array, add?: number, min?: number, max?: number}}
 *   options
 * @param {Consistency} [defaultLevel]
 * @returns {Request}
 */
function write(method, key, options, defaultLevel) {
  const { ttl, contentType, ifMatch, ifAbsent, ifExists, value, add, min, max } = options;
  if (ifAbsent && (ifMatch || ifExists))
    throw new TypeError("ifAbsent cannot be combined with ifMatch or ifExists");
  const { consistency, idempotency_key } = levelOfWrite(options, defaultLevel, method === "PATCH");

  /** @type {Record<string, string>} */
  const headers = {};
  if (ifMatch || ifExists) headers["If-Match"] = ifMatch ? `"${ifMatch}"` : "*";
  if (ifAbsent) headers["If-None-Match"] = "*";
  if (contentType) headers["Content-Type"] = contentType;
  if (idempotency_key) headers["Idempotency-Key"] = idempotency_key;

  const request = forKey(method, key, options, { ttl: duration(ttl), consistency, add, min, max });
  return Object.assign(request, {
    headers,
    body: value === undefined ? undefined : toBytes(value),
    writtenKeys: [check.key(key)],
    blindMethod: method === "PATCH" || dependsOnEarlierWrites(options) ? undefined : method,
  });
}

/**
 * Returns a put for a batch, without its consistency level.
 * @param {string} key
 * @param {string | Uint8Array} value
 * @param {PutOptions} options
 */
const putOperation = (key, value, { ttl, contentType }) => ({
  op: "put",
  key: check.batchKey(key),
  value_base64: toBase64(toBytes(check.argument("value", value))),
  ttl: duration(ttl),
  content_type: contentType,
});

/**
 * These methods are not enumerable, so an entry compares and prints as plain data.
 * @type {Record<string, {value(this: Entry): unknown}>}
 */
const ENTRY_METHODS = {
  text: {
    value() {
      return toText(this.value);
    },
  },
  json: {
    value() {
      return JSON.parse(this.text());
    },
  },
};

/**
 * @param {string} key
 * @param {Buffer} value
 * @param {string} version
 * @param {string} contentType
 * @param {string | number} [expiry]
 */
function entry(key, value, version, contentType, expiry) {
  const data = {
    key,
    value,
    version,
    contentType,
    expiresAt: expiry ? new Date(expiry) : undefined,
  };
  return /** @type {Entry} */ (Object.defineProperties(data, ENTRY_METHODS));
}

/**
 * @param {string} key
 * @param {Response} response
 */
const entryOfResponse = (key, { status, headers, body }) =>
  status === 404
    ? undefined
    : entry(
        key,
        body,
        headers["a3-version"] ?? "",
        headers["content-type"] ?? "",
        headers["a3-expires-at"],
      );

/**
 * Decodes a listing or batch item. Returns undefined for a corrupt copy, which has no value.
 * @param {any} item
 */
function entryOfItem(item) {
  let value;
  if ("value_base64" in item) value = fromBase64(item.value_base64);
  else if ("value" in item) value = toBytes(item.value);

  return value && entry(keyOf(item), value, item.version, item.content_type, item.expires_at_ms);
}

/**
 * Parses the body. Returns undefined if it is not JSON, like a proxy's error page.
 * @param {Response} response
 * @returns {any}
 */
function jsonOf({ body }) {
  try {
    return JSON.parse(toText(body));
  } catch {
    return undefined;
  }
}

/**
 * @param {number} status
 * @param {any} problem
 * @param {Response["headers"]} headers
 */
function errorOfProblem(
  status,
  { code = "unknown", detail, outcome, parameters, down_for_ms },
  headers = {},
) {
  // If several parameters are invalid, `detail` only gives their count.
  const parameterList = parameters?.length > 1 ? ` ${JSON.stringify(parameters)}` : "";
  const ErrorClass =
    status === 412 ? ConditionFailed : code === "out-of-range" ? OutOfRange : StoreError;
  const error = new ErrorClass(`${status} ${code}: ${detail}${parameterList}`, status, code);

  const expiry = headers["a3-expires-at"];
  error.mayBeApplied = status >= 500 && outcome !== "not_applied";
  if (down_for_ms) error.downFor = down_for_ms / 1000;
  if (error instanceof OutOfRange && expiry) error.expiresAt = new Date(expiry);
  if (error instanceof ConditionFailed) error.version = headers["a3-version"];
  return error;
}

/**
 * @param {URL} address
 * @param {number} status
 */
const wrongAddress = (address, status) =>
  new StoreError(
    `${address} is not the API of a3.store (status ${status}): check its scheme, port and path`,
    status,
    "wrong-address",
  );

/**
 * Every response of a node has a request ID. Other servers may send one too, so the rest must fit.
 * @param {string} path
 * @param {number} status
 * @param {Response["headers"]} headers
 */
function isFromNode(path, status, headers) {
  if (!("x-request-id" in headers)) return false;

  const [type] = String(headers["content-type"]).split(";");
  if (status >= 400) return type === "application/problem+json";
  if (path.startsWith("/kv/")) return "a3-version" in headers;
  return type === "application/json" || type === "text/event-stream";
}

/**
 * Returns an error if another server's response, such as a sign-in page or a proxy's own 404, would
 * pass for a result. A proxy's report of a failure is an error like any other.
 * @param {URL} address
 * @param {string} path
 * @param {number} status
 * @param {Response["headers"]} headers
 */
function errorOfOtherServer(address, path, status, headers) {
  const reportsFailure = status >= 400 && ![404, 405, 412, 501].includes(status);
  if (reportsFailure || isFromNode(path, status, headers)) return undefined;

  const error = wrongAddress(address, status);
  if (status === 404 && /^[^?]*%2F/.test(path))
    setMessage(error, `${error.message}. A proxy may also have rejected the %2F in this key`);
  return error;
}

/**
 * @param {URL} address
 * @param {Response} response
 */
function errorOfResponse(address, response) {
  const { status, headers, body } = response;
  const problem = jsonOf(response);

  if (status < 400 || problem?.code === "no-such-page") return wrongAddress(address, status);
  return errorOfProblem(status, { detail: toText(body.subarray(0, 200)), ...problem }, headers);
}

/**
 * Whether a node's response is a result for the request, and not an error.
 * @param {Request} request
 * @param {Response} response
 */
function isResult({ path }, response) {
  const { status } = response;
  if (!path.startsWith("/kv/")) return status === 200;
  if (status < 300 || status === 304 || status === 412) return true;
  return ["no-such-key", "no-turn", "out-of-range"].includes(jsonOf(response)?.code);
}

/** @param {any} cause */
const isRefusal = (cause) =>
  ["ECONNREFUSED", "ConnectionRefused", "ENOTFOUND", "EAI_AGAIN"].includes(cause?.code);

/**
 * @param {URL} address
 * @param {any} cause
 */
function errorOfNetwork(address, cause) {
  let code = /CERT|UNABLE_TO_VERIFY/.test(cause.code) ? "untrusted" : "unreachable";
  let reason = cause.message || cause.code;
  if (/SSL_(WRONG_VERSION|PACKET_LENGTH)|HPE_INVALID_CONSTANT/.test(cause.code)) {
    code = "wrong-address";
    reason = `this port does not speak ${address.protocol}//`;
  }

  const mayBeApplied = code === "unreachable" && !isRefusal(cause);
  return Object.assign(new StoreError(`${address.host}: ${reason}`, 0, code), {
    cause,
    mayBeApplied,
  });
}

/**
 * @param {URL} address
 * @param {any} cause
 */
function errorOfBody(address, cause) {
  const message = `${address.host}: the response was incomplete: ${cause.message || cause.code}`;
  return Object.assign(new IncompleteResponse(message), { cause, mayBeApplied: true });
}

/**
 * Returns a parser that takes the next chunk of a watch stream and returns any complete events.
 */
function eventReader() {
  const decoder = new TextDecoder();
  let buffer = "";

  /**
   * @param {Uint8Array} chunk
   * @returns {{name: string, data: any, id?: string}[]}
   */
  return (chunk) => {
    const blocks = (buffer + decoder.decode(chunk, { stream: true })).split("\n\n");
    buffer = blocks.pop() ?? "";
    return blocks.flatMap((block) => {
      const { event, data, id } = Object.fromEntries(
        block.split("\n").map((line) => line.split(/: ?(.*)/s)),
      );
      if (event === "gone") throw new StoreError("the watch cannot continue", 410, "watch-gone");
      return data ? { name: event, data: JSON.parse(data), id } : [];
    });
  };
}

module.exports = {
  ENTRY_METHODS,
  duration,
  entryOfItem,
  entryOfResponse,
  errorOfBody,
  errorOfNetwork,
  errorOfOtherServer,
  errorOfProblem,
  errorOfResponse,
  eventReader,
  isRefusal,
  isResult,
  jsonOf,
  levelOfWrite,
  putOperation,
  read,
  sortable,
  target,
  write,
};
