/**
 * The owner of this tab's access token. The token is in no cookie, because a browser sends cookies
 * to all ports of a machine.
 *
 * A page has one token for as long as it lives. When the token changes or is refused, the page is
 * loaded again, so that no view can keep anything that the previous token has loaded.
 *
 * @typedef {import("./types").Token} Token @typedef {import("./names.js").Name} Name
 * @typedef {(isSignOut: boolean) => string | undefined} EndListener may return a sentence for the next page
 */
import * as address from "./address.js";
import { nameOf } from "./names.js";

const TOKEN = "a3-token";
/** Why the previous page has lost its token. */
const REASON = "a3-token-lost";

const token = sessionStorage.getItem(TOKEN);
/** Tells this node's other tabs about a sign-out. */
const tabs = new BroadcastChannel(TOKEN);
/** @type {EndListener[]} */
const endListeners = [];
/** Whether this page is being replaced. */
export let hasEnded = false;

/** What the node has said about the token. Without a token, nothing is limited. @type {Token | undefined} */
let described;
let stopWaiting = () => {};

/** Resolves once the node has described the token, or has failed to. */
export const known = token ? new Promise(resolve => (stopWaiting = resolve)) : Promise.resolve();

/** Why this page has no token, if the previous one had one. */
export const reason = take(REASON);

/** Removes and returns what the previous page has left in the tab's storage. @param {string} name */
export function take(name) {
  const value = sessionStorage.getItem(name);
  sessionStorage.removeItem(name);
  return value;
}

/** The headers with the token, or none. @returns {Record<string, string>} */
export const authorization = () => (token ? { Authorization: `Bearer ${token}` } : {});

/** Takes the node's description of the token. @param {Token | undefined} description */
export function describe(description) {
  described = description;
  stopWaiting();
}

/** Lets those who wait for the description go on without it. */
export const proceed = () => stopWaiting();

export const isSignedIn = !!token;
export const name = () => described?.name;
export const isAdmin = () => described?.admin ?? true;

/** The prefixes of the keys that the token may read. @returns {Name[]} */
export const readable = () => (described?.readable ?? [""]).map(prefix => nameOf(prefix));

/** Whether the token may read all keys with this beginning. @param {Name} beginning */
export const mayRead = beginning => readable().some(prefix => beginning.startsWith(prefix));

/** Calls `listener` just before the page is replaced. @param {EndListener} listener */
export const onEnd = listener => endListeners.push(listener);

/** @param {string} typed */
export function signIn(typed) {
  // A header takes no other characters.
  sessionStorage.setItem(TOKEN, typed.replace(/[^!-~]/g, ""));
  end(false);
}

/** Removes the token from the tab. A page that moves must, because a sign-out at another node cannot reach it. */
export const release = () => sessionStorage.removeItem(TOKEN);

export function signOut() {
  tabs.postMessage(token);
  release();
  // The rest of the address may name a key.
  address.replace(location.hash.slice(1).split("/")[0]);
  end(true);
}

/**
 * Forgets the token because the node has refused it. Returns false if there is none.
 * @param {string} [detail] of the node's problem
 */
export function refuse(detail = "it is not valid") {
  if (token) forget(`The node refused the token: ${detail}.`);
  return !!token;
}

/** @param {string} why */
function forget(why) {
  if (hasEnded) return;
  release();
  end(false, why);
}

/** Replaces the page. @param {boolean} isSignOut @param {string} [why] is shown on the next page */
function end(isSignOut, why) {
  if (hasEnded) return;
  hasEnded = true;
  // The old page stays in the window until the new one arrives, and the node may hang.
  for (const view of document.querySelectorAll("[role=tabpanel]")) view.replaceChildren();
  // Selecting a view changes the address, which would cancel the reload.
  document.body.inert = true;
  try {
    const remarks = endListeners.flatMap(listener => listener(isSignOut) ?? []);
    if (why) sessionStorage.setItem(REASON, [why, ...remarks].join(" "));
  } finally {
    location.reload();
  }
}

tabs.onmessage = ({ data }) => {
  if (token && data === token) forget("You have signed out in another tab.");
};

// Back can restore a page as it was, although a later page has changed the token.
addEventListener("pageshow", () => {
  if (sessionStorage.getItem(TOKEN) !== token) end(true);
});
