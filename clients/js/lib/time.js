// Clocks, timers and abortable waits. All durations are in seconds.
"use strict";

const { timers } = require("./platform.js");

// These are captured at load, because the cluster's time keeps running under a test's fake timers.
const { clearTimeout, performance, setTimeout } = timers;
const milliseconds = performance.now.bind(performance);

/** A clock that never goes back. */
const now = () => milliseconds() / 1000;

/**
 * @param {number} seconds
 * @param {() => void} action
 */
const startTimer = (seconds, action) =>
  setTimeout(action, Math.min(Math.max(1000 * seconds, 0), 2 ** 31 - 1));

/**
 * Runs the action on abort, or now if already aborted. Returns a function that stops listening.
 * @param {AbortSignal | undefined} signal
 * @param {() => void} action
 */
function onAbort(signal, action) {
  if (signal?.aborted) action();
  else signal?.addEventListener("abort", action, { once: true });
  return () => signal?.removeEventListener("abort", action);
}

/**
 * Returns early if the signal aborts.
 * @param {number} seconds
 * @param {AbortSignal} [signal]
 */
async function sleep(seconds, signal) {
  let timer;
  let unlisten = () => {};
  await new Promise((resolve) => {
    timer = startTimer(seconds, () => resolve(undefined));
    unlisten = onAbort(signal, () => resolve(undefined));
  });

  clearTimeout(timer);
  unlisten();
}

/**
 * Sleeps for an exponential delay with jitter, so that clients do not retry in lockstep.
 * @param {number} attempt
 * @param {AbortSignal} [signal]
 * @param {number} [secondsMax]
 */
function backoff(attempt, signal, secondsMax = Infinity) {
  const seconds = (0.5 + Math.random() / 2) * Math.min(0.01 * 2 ** attempt, 0.3);
  return sleep(Math.max(Math.min(seconds, secondsMax), 0), signal);
}

/**
 * Returns a function that tells how many of these seconds are left. It reads two clocks, because
 * the monotonic one stops during sleep, and the wall clock can go back.
 * @param {number} seconds
 */
function countdown(seconds) {
  const monotonic = now();
  const wall = Date.now();
  return () => seconds - Math.max(now() - monotonic, (Date.now() - wall) / 1000);
}

module.exports = { startTimer, clearTimeout, countdown, now, onAbort, backoff, sleep };
