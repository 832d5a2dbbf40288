/**
 * What the page takes along when it moves to another node. Each port has its own storage, so the
 * state travels in the fragment of the address, which the browser sends to no server.
 * The tab's history travels too, because Back would otherwise lead to the node that has stopped.
 */
import * as address from "../address.js";
import * as form from "../form.js";
import { devState } from "../injected.js";
import * as keys from "../keys.js";
import * as session from "../session.js";

const PREFIX = "#moved/";
/** Browsers refuse much longer addresses. */
const LENGTH_MAX = 900_000;
const REASONS = { kill: "was killed", pause: "was paused", setup: "is leaving the cluster", step: "is stopped by this step", lost: "stopped responding", left: "has left the cluster" };

/** Functions that return the state of a form, by name. @type {Record<string, () => unknown>} */
export const sources = {};
/** What the previous page has handed over. */
export const arrived = unpack();

function unpack() {
  if (!location.hash.startsWith(PREFIX)) return {};
  try {
    const state = JSON.parse(decodeURIComponent(location.hash.slice(PREFIX.length)));
    const [first, ...later] = state.views;
    address.replace(first);
    for (const view of later) address.push(view);
    return state;
  } catch {
    return {};
  }
}

/** Opens the next page in place of this page's first entry in the history. @param {URL} url */
export async function leave(url) {
  // This page must not show the view that it passes through.
  addEventListener("hashchange", event => event.stopImmediatePropagation(), { capture: true });
  await address.rewind();
  location.replace(url);
}

/**
 * The drafts that may travel in an address, or undefined if that would lose one. An edit contains a
 * value that the token has loaded, which the next page and the browser's history would show without it.
 */
function portableDrafts() {
  const bundle = form.bundle();
  if (!session.isSignedIn) return bundle;
  if ([...form.unsaved().keys()].some(id => id !== form.NEW_KEY)) return undefined;
  return { ...bundle, drafts: bundle.drafts.filter(([id]) => id === form.NEW_KEY) };
}

/** The fragment for the next page, unless the drafts cannot travel in it. @param {number} from @param {keyof REASONS} why */
export function pack(from, why) {
  const drafts = portableDrafts();
  if (!drafts) return undefined;
  const forms = Object.entries(sources).map(([name, source]) => [name, source()]);
  const state = { ...Object.fromEntries(forms), from, why, views: address.trail(), ...drafts };
  const hash = PREFIX + encodeURIComponent(JSON.stringify(state));
  if (hash.length > LENGTH_MAX) return undefined;
  removeEventListener("beforeunload", form.guard);
  session.release();
  return hash;
}

/** Restores the drafts of Keys, and returns why the page has moved. @param {number} own */
export function arrive(own) {
  if (!arrived.drafts) return "";
  keys.restore(arrived);

  // A hidden tab gets no snapshots, so the previous page may not know that its node has left.
  const from = Number(arrived.from);
  const hasLeft = devState().nodes.some(({ node, left }) => node === from && left);
  return `n${from} ${REASONS[hasLeft ? "left" : arrived.why]}, so this page has moved to n${own}.`;
}
