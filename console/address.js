/**
 * The owner of this page's entries in the tab's history. Not all browsers can list them, so the
 * state of each entry holds the views that lead to it. A view is an address without the `#`.
 */

/** Browsers keep about this many entries. */
const ENTRIES_MAX = 50;
/** Milliseconds to wait for a step back, which a browser may ignore without notice. */
const REWIND_MS = 2_000;

/** The views before the current one, oldest first. @type {string[]} */
let earlier = history.state ?? [];
let current = location.hash.slice(1);
/** Whether the entry has been shown before, so that Forward may lead to others. */
let isRevisited = !!history.state;

/** Changes the address without adding an entry. @param {string} view */
export function replace(view) {
  current = view;
  history.replaceState(earlier, "", `#${view}`);
}

/** Adds an entry without showing its view. @param {string} view */
export function push(view) {
  advance(view);
  history.pushState(earlier, "", `#${view}`);
}

/** @param {string} view */
function advance(view) {
  earlier = [...earlier, current].slice(-ENTRIES_MAX);
  current = view;
  isRevisited = false;
}

/** The entries with which another page can replace those of this one. */
export function trail() {
  // Only adding an entry removes those that Forward leads to.
  return isRevisited && !earlier.length ? [current, current] : [...earlier, current];
}

/** Goes back to this page's first entry, if the browser allows it. */
export async function rewind() {
  const steps = Math.min(earlier.length, history.length - 1);
  if (!steps) return;

  await new Promise(resolve => {
    // Firefox completes the step after the event. Until then, `location.replace` adds an entry.
    addEventListener("popstate", () => setTimeout(resolve), { once: true });
    setTimeout(resolve, REWIND_MS);
    history.go(-steps);
  });
}

// Browsers also send this event when a link or a script changes the fragment.
addEventListener("popstate", ({ state }) => {
  const view = location.hash.slice(1);
  if (state) {
    earlier = state;
    current = view;
    isRevisited = true;
    return;
  }

  // A link to the current address replaces the entry.
  if (view !== current) advance(view);
  history.replaceState(earlier, "");
});

history.replaceState(earlier, "");
