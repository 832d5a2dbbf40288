/**
 * Calls the node's REST API. No call throws: a response without `ok` has a `problem`.
 *
 * @typedef {import("./types").Answer} Answer @typedef {import("./types").Problem} Problem
 * @typedef {import("./names.js").Name} Name
 */
import { member } from "./names.js";
import { authorization } from "./session.js";

/** Request timeouts, in milliseconds. The long one is for comparing all keys. */
const TIMEOUT_MS = 15_000;
const LONG_TIMEOUT_MS = 300_000;

/**
 * The path begins at the page, which a proxy may serve below a path of its own.
 * @param {string} method @param {string} path
 * @param {RequestInit & { timeout?: number }} [more]
 * @returns {Promise<Answer>}
 */
export async function ask(method, path, { headers = {}, timeout = TIMEOUT_MS, ...more } = {}) {
  try {
    const signal = AbortSignal.timeout(timeout);
    const response = await fetch(`.${path}`, { method, headers: { ...authorization(), ...headers }, ...more, signal, cache: "no-store", credentials: "omit" });
    const json = await response.json().catch(() => null);
    const answer = { ok: response.ok, status: response.status, headers: response.headers, body: json };
    return response.ok ? answer : { ...answer, problem: json?.title ? json : unexplained(response.status) };
  } catch (error) {
    return { ok: false, status: 0, headers: new Headers(), body: null, problem: unanswered(error, method) };
  }
}

/** @returns {Problem} */
function unexplained(status) {
  return { title: "Unexpected response", detail: `A proxy returned status ${status}.`, code: "unexplained", status };
}

/** @returns {Problem} */
function unanswered(error, method) {
  const late = error?.name === "TimeoutError";
  const outcome = method === "GET" ? undefined : "unknown";
  const title = late ? "The node did not respond in time" : "The node cannot be reached";
  return { title, detail: "Try again, or open the console of another node.", code: late ? "late" : "unreachable", status: 0, outcome };
}

/** The given parameters as a query. Their values are percent-encoded already. */
function query(parameters) {
  const given = Object.entries(parameters).filter(([, value]) => value);
  return given.length ? `?${given.map(([name, value]) => `${name}=${value}`).join("&")}` : "";
}

/** Sends a JSON document. */
const send = (path, document, timeout) =>
  ask("POST", path, { body: JSON.stringify(document), headers: { "Content-Type": "application/json" }, timeout });

/** Runs operations, each by itself. `results` in the body has the result of each. @param {object[]} ops */
export const batch = ops => send("/batch", { ops }, LONG_TIMEOUT_MS);

/** Runs one operation, and returns its result like the response of a request. @returns {Promise<Answer>} */
async function operate(operation) {
  const answer = await send("/batch", { ops: [operation] });
  if (!answer.ok) return answer;
  const { status, record, receipt, problem, version } = answer.body.results[0];
  return { ok: !problem, status, headers: new Headers(version ? { "A3-Version": version } : {}), body: record ?? receipt ?? null, problem };
}

/**
 * A key's record, and the copy of each replica. Browsers remove `.` and `..` from a path, even if
 * they are escaped. So these two keys are read by a batch, which returns fewer copies.
 * @param {Name} name
 */
export async function record(name, consistency) {
  if (name !== "." && name !== "..") return ask("GET", `/kv/${name}${query({ consistency, view: "record" })}`);
  const answer = await operate({ op: "get", ...member(name), consistency: consistency || undefined });
  return answer.ok ? { ...answer, body: { ...answer.body, partial: true } } : answer;
}

/**
 * Writes a key. All members but `name` are those of an operation of a batch. Empty ones are omitted.
 * @param {"put" | "delete"} op
 * @param {{ name: Name, value?: string, content_type?: string, ttl?: string, consistency?: string,
 *   if_match?: string, if_none_match?: string }} what
 */
export function write(op, { name, value, ...more }) {
  const given = Object.entries(more).filter(([, text]) => text);
  return operate({ op, ...member(name), value, ...Object.fromEntries(given) });
}

/**
 * A page of the keys that begin with `prefix`. With `delimiter`, it has the folders among them.
 * @param {{ prefix: Name, delimiter?: Name, cursor?: string, limit?: number, partial?: boolean }} which
 */
export const list = which => ask("GET", `/kv${query(which)}`);

export const ring = () => ask("GET", "/cluster/ring");
/** @param {Name} name */
export const placement = name => ask("GET", `/cluster/placement?key=${name}`);

/** Whether the copies are equal. With `keys`, the response lists the keys that differ. */
export const convergence = keys => ask("GET", `/cluster/convergence${keys ? "?keys" : ""}`, { timeout: keys ? LONG_TIMEOUT_MS : TIMEOUT_MS });

export const repair = dryRun => send("/repair", { dry_run: dryRun });
export const tombstones = () => ask("GET", "/tombstones");
export const abort = id => ask("DELETE", `/operations/${encodeURIComponent(id)}`);
