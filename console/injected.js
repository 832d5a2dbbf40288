/**
 * The state of `a3 dev`, with the faults that it has injected. The header, the views and the fault
 * buttons all read it here. Other clusters have no such state, and thus no faults.
 *
 * @typedef {import("./types").Dev} Dev
 */

/** For this many milliseconds, a snapshot may be older than a response. */
const LAG_MS = 2_000;

/** @type {Dev | undefined} */
let state;
let isCurrent = false;
let acceptedAt = 0;
/** @type {(() => void)[]} */
const listeners = [];

/** The last known state. */
export const devState = () => state;

/** A sentence for each fault, in the words of `a3 dev`. A page without a connection knows none. @returns {string[]} */
export const faults = () => (isCurrent && state?.injected) || [];

/** Calls `listener` now, and whenever the faults may have changed. @param {() => void} listener */
export function subscribe(listener) {
  listeners.push(listener);
  listener();
}

function announce() {
  for (const listener of listeners) listener();
}

/** @param {import("./types").Snapshot} snapshot */
export function receive({ dev }) {
  const isOutdated = Date.now() - acceptedAt <= LAG_MS && dev?.serial < state?.serial;
  if (dev && !isOutdated) state = dev;
  isCurrent = true;
  announce();
}

/**
 * Takes the state from a response of `a3 dev`. Returns false if it has no newer one.
 * @param {import("./types").Answer} answer
 */
export function accept({ ok, body }) {
  if (!ok || !(body?.serial > state?.serial)) return false;
  state = body;
  acceptedAt = Date.now();
  announce();
  return true;
}

/** Notes that no snapshots arrive any more. */
export function disconnect() {
  isCurrent = false;
  announce();
}
