/**
 * Takes drafts to another page: to the one that follows a refused token, or to another node's.
 *
 * @typedef {import("./form.js").Bundle} Bundle
 */
import * as form from "./form.js";
import * as session from "./session.js";

/** The name of the drafts in the tab's storage, and of the message that asks for them. */
const DRAFTS = "a3-drafts";

/** The cluster of this page's node. @type {string | undefined} */
let cluster;
/** @type {(bundle: Bundle) => void} */
let restore;

/** @param {(bundle: Bundle) => void} receive gets the drafts of another page */
export function install(receive) {
  restore = receive;
  session.onEnd(leave);
  addEventListener("click", followLink, { capture: true });
}

/**
 * Keeps the draft of a new key for the next token. The draft of an edit contains a value that this
 * token has loaded, so it goes with the token.
 * @param {boolean} isSignOut
 */
function leave(isSignOut) {
  const unsaved = form.unsaved();
  const typed = unsaved.get(form.NEW_KEY);
  removeEventListener("beforeunload", form.guard);
  if (isSignOut) sessionStorage.removeItem(DRAFTS);
  else if (typed) sessionStorage.setItem(DRAFTS, JSON.stringify({ drafts: [[form.NEW_KEY, typed]] }));

  unsaved.delete(form.NEW_KEY);
  return unsaved.size ? "Your unsaved edits of existing keys were discarded." : undefined;
}

/** Fetches the drafts of the previous page, once the node has accepted the token. @param {import("./types").Snapshot} snapshot */
export function arrive(snapshot) {
  if (cluster || !snapshot.cluster) return;
  cluster = snapshot.cluster.cluster_id;

  const kept = session.take(DRAFTS);
  if (kept) restore(JSON.parse(kept));

  if (!opener) return;
  addEventListener("message", ({ source, data }) => {
    // Any site can open this page, but only the cluster's own pages know its ID.
    if (source === opener && data?.cluster === cluster) restore(data);
  });
  opener.postMessage(DRAFTS, "*");
}

/**
 * Opens another node's console in a new tab, and sends it the drafts when it asks for them. An
 * address would put them into the browser's history, and lose them if that node cannot be reached.
 * @param {MouseEvent} event
 */
function followLink(event) {
  const link = event.target.closest("#notice a[href^='//']");
  if (!link || !form.unsaved().size) return;
  event.preventDefault();
  event.stopPropagation();

  const tab = open(new URL(location.hash, link.href));
  addEventListener("message", function send({ source, origin, data }) {
    if (source !== tab || origin !== link.origin || data !== DRAFTS) return;
    removeEventListener("message", send);
    tab.postMessage({ ...form.bundle(), cluster }, origin);
  });
}
