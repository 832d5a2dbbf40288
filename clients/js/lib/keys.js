// Converts between the store's keys, which are any bytes, and strings.
//
// A byte that is not part of valid UTF-8 becomes a lone surrogate from U+DC80 to U+DCFF, as with
// Python's `surrogateescape`. Valid text never contains these, so no two keys get the same string.
// Inside this file, bytes are strings of the characters up to U+00FF, which `atob` and `btoa` use.
"use strict";

const { toBytes, toText } = require("./platform.js");

const ESCAPE_OFFSET = 0xdc00;
const ESCAPE_OR_TEXT = /([\udc80-\udcff])|[^\udc80-\udcff]+/gu;

// The multibyte sequences of UTF-8, from RFC 3629.
const SEQUENCES = [
  /[\xc2-\xdf][\x80-\xbf]/,
  /\xe0[\xa0-\xbf][\x80-\xbf]/,
  /[\xe1-\xec\xee\xef][\x80-\xbf]{2}/,
  /\xed[\x80-\x9f][\x80-\xbf]/,
  /\xf0[\x90-\xbf][\x80-\xbf]{2}/,
  /[\xf1-\xf3][\x80-\xbf]{3}/,
  /\xf4[\x80-\x8f][\x80-\xbf]{2}/,
];
const SEQUENCE_OR_STRAY_BYTE = new RegExp(
  `${SEQUENCES.map(({ source }) => source).join("|")}|([\\x80-\\xff])`,
  "g",
);

/** @param {string} text */
const isUnicode = (text) => !/\p{Surrogate}/u.test(text);

/** @param {string} key */
const encode = (key) =>
  key.replace(ESCAPE_OR_TEXT, (text, escape) =>
    escape
      ? String.fromCharCode(escape.charCodeAt(0) - ESCAPE_OFFSET)
      : Array.from(toBytes(text), (byte) => String.fromCharCode(byte)).join(""),
  );

/** @param {string} bytes */
const decode = (bytes) =>
  bytes.replace(SEQUENCE_OR_STRAY_BYTE, (sequence, strayByte) =>
    strayByte
      ? String.fromCharCode(ESCAPE_OFFSET + strayByte.charCodeAt(0))
      : toText(toBytes(Uint8Array.from(sequence, (char) => char.charCodeAt(0)))),
  );

/**
 * Whether some bytes decode to this string. Any other string would be a second name for a key.
 * @param {string} text
 */
const isKeyText = (text) => isUnicode(text) || decode(encode(text)) === text;

/** @param {string} key */
const byteLength = (key) => encode(key).length;

/**
 * Like `encodeURIComponent`, which rejects surrogates.
 * @param {string} key
 */
function percentEncode(key) {
  if (isUnicode(key)) return encodeURIComponent(key);
  return key.replace(ESCAPE_OR_TEXT, (text, escape) =>
    escape ? `%${encode(escape).charCodeAt(0).toString(16)}` : encodeURIComponent(text),
  );
}

/**
 * Leaves slashes as they are, because some proxies reject `%2F`. They are encoded only where a
 * proxy or URL library might merge or resolve them.
 * @param {string} key
 */
function keyPath(key) {
  const segments = key.split("/");
  const mayBeNormalized =
    segments.slice(0, -1).includes("") || segments.includes(".") || segments.includes("..");
  return `/kv/${segments.map(percentEncode).join(mayBeNormalized ? "%2F" : "/")}`;
}

/**
 * Returns the field that names a key in a batch.
 * @param {string} key
 */
const keyField = (key) => (isUnicode(key) ? { key } : { key_base64: btoa(encode(key)) });

/**
 * Returns the key of a listing item, a record, a receipt or an event.
 * @param {{key: string, key_base64?: string}} item
 */
const keyOf = ({ key, key_base64 }) => (key_base64 ? decode(atob(key_base64)) : key);

/**
 * Returns the keys in byte order, which differs from the order of strings.
 * @param {string[]} keys
 */
const sortKeys = (keys) => keys.map(encode).sort().map(decode);

module.exports = {
  byteLength,
  isKeyText,
  isUnicode,
  keyField,
  keyOf,
  keyPath,
  percentEncode,
  sortKeys,
};
