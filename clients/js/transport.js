// Requests to a cluster: connections, retries, and the choice of the node.
// `fetch` takes no CA, and removes the keys `.` and `..` from a path.

import { readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { setTimeout as sleep } from "node:timers/promises";

// A node keeps the result of an Idempotency-Key for ten minutes. A later retry could be applied again.
const TIMEOUT_MAX = 540;
// A node sends an event at least every 10 s.
const SILENCE_MAX = 15;
// How many routes a client remembers, and for how many seconds it routes nothing to a node that has failed.
const ROUTES_MAX = 20_000, ROUTE_PAUSE = 300;

/** A failed request. `code` is the code of the node's problem, or `unreachable` or `untrusted` with the status 0. */
export class StoreError extends Error {
  /** Whether the write may have happened in spite of the error. */
  mayBeApplied = false;

  /** @param {string} message */
  constructor(message, status = 0, code = "unreachable") {
    super(message);
    this.name = new.target.name;
    this.status = status;
    this.code = code;
  }

  get isTransient() {
    return this.status >= 500 || [408, 429].includes(this.status) || ["unreachable", "conflict"].includes(this.code);
  }
}

/** An addition that would pass `min` or `max`. Nothing was written. */
export class OutOfRange extends StoreError {
  /** The expiry time of the counter. @type {Date | undefined} */
  expiresAt;
}

/**
 * @typedef {{status: number, version: string, contentType: string, expiresAt?: Date, body: Buffer}} Response
 * @typedef {{body?: string | Uint8Array, headers?: Record<string, string>, expected?: number, timeout?: number}} Request
 */

/** Seconds of a clock that never goes back. */
export const now = () => performance.now() / 1000;

/**
 * Waits longer after each attempt, and for a random time, so that clients do not retry together.
 * @param {number} attempt
 */
export const pause = attempt => sleep((0.5 + Math.random() / 2) * Math.min(10 * 2 ** attempt, 300));

/** @param {string} path @param {Record<string, string | number | undefined>} query */
export function target(path, query) {
  const pairs = Object.entries(query).flatMap(([name, value]) => value === undefined ? [] : `${name}=${encodeURIComponent(value)}`);
  return pairs.length ? `${path}?${pairs.join("&")}` : path;
}

/** @param {http.IncomingMessage} reply @returns {Promise<Response>} */
async function read(reply) {
  const parts = [];
  for await (const part of reply) parts.push(part);
  const expiry = reply.headers["a3-expires-at"];
  return {
    status: reply.statusCode ?? 0,
    version: String(reply.headers["a3-version"] ?? ""),
    contentType: reply.headers["content-type"] ?? "",
    expiresAt: expiry ? new Date(String(expiry)) : undefined,
    body: Buffer.concat(parts),
  };
}

/** @param {Response} response */
function errorOf({ status, body, expiresAt }) {
  let problem;
  try {
    problem = JSON.parse(String(body));
  } catch {
    // The response of a proxy.
  }
  const { code = "unknown", detail = String(body.subarray(0, 200)), outcome, parameters } = problem ?? {};
  const more = parameters?.length > 1 ? ` ${JSON.stringify(parameters)}` : ""; // The detail then only counts them.
  const error = new (code === "out-of-range" ? OutOfRange : StoreError)(`${status} ${code}: ${detail}${more}`, status, code);
  error.mayBeApplied = status >= 500 && outcome !== "not_applied";
  if (error instanceof OutOfRange) error.expiresAt = expiresAt;
  return error;
}

/** @param {URL} node @param {any} cause */
function networkError(node, cause) {
  if (cause instanceof StoreError) return cause;
  if (cause instanceof TypeError) throw cause; // An invalid argument, which no retry repairs.
  const isUntrusted = /CERT|UNABLE_TO_VERIFY/.test(cause.code);
  const reason = cause.code === "ABORT_ERR" ? "timed out" : cause.message || cause.code;
  const error = new StoreError(`${node.host}: ${reason}`, 0, isUntrusted ? "untrusted" : "unreachable");
  error.mayBeApplied = !isUntrusted && !["ECONNREFUSED", "ENOTFOUND"].includes(cause.code);
  return Object.assign(error, { cause });
}

/** The home replicas that nodes have named for earlier requests. A request that goes there saves a hop. */
class Routes {
  /** @type {Map<string, string>} */
  #homes = new Map();
  /** @type {(string | undefined)[]} */
  #names;
  /** @type {number[]} */
  #pausedUntil;

  /** @param {number} nodes */
  constructor(nodes) {
    this.#names = Array(nodes).fill(undefined);
    this.#pausedUntil = Array(nodes).fill(0);
  }

  /**
   * Returns the index of the home replica. If no address is known to be that node, returns one that is not known at all.
   * @param {string} route
   */
  choose(route) {
    const home = this.#homes.get(route), wanted = this.#names.includes(home) ? home : undefined;
    const index = this.#names.findIndex((name, at) => name === wanted && now() >= this.#pausedUntil[at]);
    return home && index >= 0 ? index : undefined;
  }

  /** @param {string} route @param {number} index @param {http.IncomingHttpHeaders} headers */
  learn(route, index, { "a3-node": node, "a3-home": home }) {
    this.#names[index] = String(node ?? this.#names[index] ?? "");
    if (this.#homes.size >= ROUTES_MAX) this.#homes.clear();
    if (home) this.#homes.set(route, String(home));
  }

  /** @param {number} index */
  pause(index) {
    this.#pausedUntil[index] = now() + ROUTE_PAUSE;
  }
}

/** Sends requests without a route to one node until it fails, and then to the next one. */
export class Transport {
  /** @type {URL[]} */
  #nodes;
  #headers;
  #http = new http.Agent({ keepAlive: true });
  #https;
  #current = 0;
  #routes;

  /**
   * @param {string[]} addresses
   * @param {{token?: string, caFile?: string, timeout?: number, attemptTimeout?: number}} options
   */
  constructor(addresses, { token, caFile, timeout = 30, attemptTimeout = 3 }) {
    const scheme = token || caFile ? "https" : "http";
    this.#nodes = addresses.map(address => new URL(address.includes("://") ? address : `${scheme}://${address}`));
    if (!addresses.length || this.#nodes.some(node => !["http:", "https:"].includes(node.protocol))) {
      throw new RangeError(`expected addresses such as host:8001 or https://host:8001, got [${addresses}]`);
    }
    if (!(timeout > 0 && timeout <= TIMEOUT_MAX && attemptTimeout > 0)) {
      throw new RangeError(`timeouts must be positive, and timeout at most ${TIMEOUT_MAX} s`);
    }
    this.timeout = timeout;
    this.attemptTimeout = attemptTimeout;
    this.#headers = { ...token && { Authorization: `Bearer ${token.trim()}` }, ...addresses.length > 1 && { "A3-Route": "true" } };
    this.#routes = new Routes(addresses.length);
    this.#https = new https.Agent({ keepAlive: true, ca: caFile ? readFileSync(caFile) : undefined });
  }

  close() {
    this.#http.destroy();
    this.#https.destroy();
  }

  /**
   * @param {URL} node @param {string} method @param {string} path @param {Request} request @param {AbortSignal} signal
   * @returns {Promise<http.IncomingMessage>}
   */
  #open(node, method, path, { body, headers }, signal) {
    const [client, agent] = node.protocol === "https:" ? [https, this.#https] : [http, this.#http];
    const options = { method, agent, signal, path: node.pathname.replace(/\/$/, "") + path, headers: { ...this.#headers, ...headers } };
    return new Promise((resolve, reject) => client.request(node, options, resolve).on("error", reject).end(body));
  }

  /** @param {number} index @param {StoreError} error */
  #avoid(index, error) {
    // Another request may have chosen the next node already.
    if (this.#current === index && (error.isTransient || error.code === "untrusted")) this.#current = (index + 1) % this.#nodes.length;
  }

  /**
   * Retries until the status is 2xx or expected, the error is permanent, or the deadline has passed.
   * @param {string} method @param {string} path @param {Request} request
   */
  async request(method, path, request = {}) {
    const timeout = Math.min(request.timeout ?? Infinity, this.timeout), deadline = now() + timeout;
    const route = `${method} ${path.split("?")[0]}`;
    // A route may lead to a silent node. At the level `one`, a client reads its own writes only at one node.
    const mayRoute = timeout > 2 * this.attemptTimeout && !path.includes("consistency=one");
    for (let attempt = 0, mayBeApplied = false; ; await pause(attempt++)) {
      const usual = this.#current, index = (mayRoute && !attempt ? this.#routes.choose(route) : undefined) ?? usual;
      const node = this.#nodes[index], abort = new AbortController();
      const timer = setTimeout(() => abort.abort(), 1000 * Math.max(Math.min(this.attemptTimeout, deadline - now()), 0.05));
      try {
        const reply = await this.#open(node, method, path, request, abort.signal), response = await read(reply);
        // The 404 of a wrong address says nothing about the key.
        const isExpected = response.status === request.expected && (index === usual || "a3-node" in reply.headers);
        if (response.status >= 300 && !isExpected) throw errorOf(response);
        this.#routes.learn(route, index, reply.headers);
        return response;
      } catch (cause) {
        const error = networkError(node, cause);
        mayBeApplied = error.mayBeApplied = method !== "GET" && (mayBeApplied || error.mayBeApplied);
        // Any error but a conflict may be the fault of the route's address.
        const isMisled = index !== usual && error.status !== 409;
        if (isMisled || error.status === 0) this.#routes.pause(index);
        this.#avoid(index, error);
        if (!(error.isTransient || isMisled) || now() >= deadline) throw error;
      } finally {
        clearTimeout(timer);
      }
    }
  }

  /**
   * Yields the events of one connection. Ends with an error.
   * @param {string} path @param {AbortSignal} [signal]
   * @returns {AsyncGenerator<{name: string, data: any, id?: string}>}
   */
  async *events(path, signal) {
    const index = this.#current, node = this.#nodes[index], abort = new AbortController(), stop = () => abort.abort();
    let timer = setTimeout(stop, 1000 * this.attemptTimeout), text = "";
    signal?.addEventListener("abort", stop);
    try {
      const reply = await this.#open(node, "GET", path, { headers: { Accept: "text/event-stream" } }, abort.signal);
      if (reply.statusCode !== 200) throw errorOf(await read(reply));
      for await (const part of reply.setEncoding("utf8")) {
        clearTimeout(timer);
        const events = (text + part).split("\n\n");
        text = events.pop() ?? "";
        for (const lines of events) {
          const { event, data, id } = Object.fromEntries(lines.split("\n").map(line => line.split(/: ?(.*)/s)));
          if (event === "gone") throw new StoreError("the watch cannot continue", 410, "watch-gone");
          if (data) yield { name: event, data: JSON.parse(data), id };
        }
        timer = setTimeout(stop, 1000 * SILENCE_MAX);
      }
      throw new Error("the stream has ended");
    } catch (cause) {
      const error = networkError(node, cause);
      if (!signal?.aborted) this.#avoid(index, error);
      throw error;
    } finally {
      clearTimeout(timer);
      signal?.removeEventListener("abort", stop);
    }
  }
}
