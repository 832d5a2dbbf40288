/**
 * Calls the node's REST API. No call throws: a response without `ok` has a `problem`.
 *
 * @typedef {import("./types").Answer} Answer @typedef {import("./types").Problem} Problem
 * @typedef {import("./names.js").Name} Name
 */
import { member } from "./names.js";
import * as session from "./session.js";

/** Request timeouts, in milliseconds. The long one is for comparing all keys. */
const TIMEOUT_MS = 15_000;
const LONG_TIMEOUT_MS = 300_000;

/**
 * The path begins at the page, which a proxy may serve below a path of its own.
 * @param {string} method @param {string} path
 * @param {RequestInit & { timeout?: number }} [more]
 * @returns {Promise<Answer>}
 */
export async function ask(method, path, more) {
  const answer = await request(method, path, more);
  if (answer.problem?.code === "needs-token") session.refuse(answer.problem.detail);
  // While the page is being replaced, no view may go on with what its token has loaded.
  return session.hasEnded ? new Promise(() => {}) : answer;
}

/** @returns {Promise<Answer>} */
async function request(method, path, { headers = {}, timeout = TIMEOUT_MS, ...more } = {}) {
  try {
    const signal = AbortSignal.timeout(timeout);
    const response = await fetch(`.${path}`, { method, headers: { ...session.authorization(), ...headers }, ...more, signal, cache: "no-store", credentials: "omit" });
    const answer = { ok: response.ok, status: response.status, headers: response.headers, body: parse(await response.text()) };
    if (answer.ok && answer.body !== undefined) return answer;
    return { ...answer, ok: false, problem: answer.body?.title ? answer.body : unexplained(response.status, method) };
  } catch (error) {
    return { ok: false, status: 0, headers: new Headers(), body: null, problem: unanswered(error, method) };
  }
}

/** The document in a body: null if the body is empty, and undefined if it is not JSON. @param {string} text */
function parse(text) {
  try {
    return text ? JSON.parse(text) : null;
  } catch {
    return undefined;
  }
}

/** The outcome of a request to which the node's response is missing. */
const outcomeOf = method => (method === "GET" ? undefined : "unknown");

/** @returns {Problem} */
function unexplained(status, method) {
  return { title: "Unexpected response", detail: `A proxy returned status ${status}.`, code: "unexplained", status, outcome: outcomeOf(method) };
}

/** @returns {Problem} */
function unanswered(error, method) {
  const late = error?.name === "TimeoutError";
  const title = late ? "The node did not respond in time" : "The node cannot be reached";
  return { title, detail: "Try again, or open the console of another node.", code: late ? "late" : "unreachable", status: 0, outcome: outcomeOf(method) };
}

/** The given parameters as a query. Their values are percent-encoded already. */
function query(parameters) {
  const given = Object.entries(parameters).filter(([, value]) => value);
  return given.length ? `?${given.map(([name, value]) => `${name}=${value}`).join("&")}` : "";
}

/** Sends a JSON document. */
const send = (path, document, timeout) =>
  ask("POST", path, { body: JSON.stringify(document), headers: { "Content-Type": "application/json" }, timeout });

/** This page's last write, if it had a condition and its outcome is unknown. @type {{ json: string, key: string } | undefined} */
let unsettled;

/** Makes the next write a new one. As a retry, it would get the earlier result even if the key has been deleted since. */
export function abandonRetry() {
  unsettled = undefined;
}

/** Runs writes, each by itself. `results` in the body has the result of each. @param {object[]} ops */
export function batch(ops) {
  abandonRetry();
  return send("/batch", { ops }, LONG_TIMEOUT_MS);
}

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
export function write(op, { name, value, consistency, ...more }) {
  const given = Object.entries(more).filter(([, text]) => text);
  const operation = { op, ...member(name), value, ...Object.fromEntries(given) };
  if (more.if_match || more.if_none_match) return writeOnce(operation);
  abandonRetry();
  return operate({ ...operation, consistency: consistency || undefined });
}

/**
 * Sends a conditional write, which is always linearizable. If its response is lost, the browser or
 * the user sends it again. Without an idempotency key, that retry would fail on the write's own value.
 */
async function writeOnce(operation) {
  const json = JSON.stringify(operation);
  const isRetry = unsettled?.json === json;
  // `randomUUID` is missing on pages that are served over plain HTTP.
  const key = isRetry ? unsettled.key : crypto.getRandomValues(new Uint32Array(4)).join("-");
  const answer = await operate({ ...operation, idempotency_key: key });

  // A retry that fails says nothing about the earlier attempt, unless it has checked the condition.
  if (isRetry && !answer.ok && answer.status !== 412) answer.problem.outcome = "unknown";
  unsettled = answer.problem?.outcome === "unknown" ? { json, key } : undefined;
  return answer;
}

/**
 * A page of the keys that begin with `prefix`. With `delimiter`, it has the folders among them.
 * @param {{ prefix: Name, delimiter?: Name, cursor?: string, limit?: number, partial?: boolean,
 *   consistency?: string }} which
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
