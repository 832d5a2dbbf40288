// Connections and bytes in a browser: the equal of platform.js.
"use strict";

/**
 * Safari cannot iterate over a stream.
 * @param {Response} response
 */
async function* parts(response) {
  const reader = response.body?.getReader();
  for (let part; (part = (await reader?.read())?.value);) yield part;
}

class Connections {
  #origin;

  /**
   * @param {string} origin
   * @param {string | undefined} caFile
   */
  constructor(origin, caFile) {
    if (caFile) throw new TypeError("a page cannot use caFile: add the CA to the browser");
    this.#origin = origin;
  }

  /** @param {import("./platform.js").Outgoing} request */
  async send({ path, ...request }) {
    if (/\/\.\.?(\?|$)/.test(path))
      throw new RangeError(
        'browsers remove the keys "." and ".." from a URL: use getMany or putMany',
      );
    const response = await fetch(this.#origin + path, {
      .../** @type {RequestInit} */ (request),
      cache: "no-store",
    }).catch((cause) => {
      throw new Error(`the node is down, or its CORS_ORIGINS does not list ${globalThis.origin}`, {
        cause,
      });
    });
    const bytes = async () => new Uint8Array(await response.arrayBuffer());
    return {
      statusCode: response.status,
      headers: Object.fromEntries(response.headers),
      body: parts(response),
      bytes,
    };
  }

  /** The browser manages its connections. */
  reset() {}
}

/** @param {string | Uint8Array} value */
const toBytes = (value) =>
  typeof value === "string" ? new TextEncoder().encode(value) : new Uint8Array(value);
/** @param {Uint8Array} bytes */
const toText = (bytes) => new TextDecoder("utf-8", { ignoreBOM: true }).decode(bytes);
/** @param {Uint8Array} bytes */
const toBase64 = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
/** @param {string} text */
const fromBase64 = (text) => Uint8Array.from(atob(text), (letter) => letter.charCodeAt(0));
// A page without HTTPS has no `randomUUID`.
const randomId = () => crypto.getRandomValues(new Uint32Array(4)).join("-");
const variable = () => undefined;

module.exports = { Connections, fromBase64, randomId, toBase64, toBytes, toText, variable };
