/**
 * The topology change in progress: how far it has come, and whom it waits for.
 */
import { ask } from "./api.js";
import { attribute, el, follow, text } from "./dom.js";

const parts = {};
/** The epoch in which the pending change started. @type {number | undefined} */
let pending;
let isAsking = false;

export function create() {
  parts.title = el("h2", {});
  parts.progress = el("p", {});
  parts.bar = el("progress", { max: 1, "aria-label": "Slots transferred" });
  parts.causes = el("ul", {});
  parts.root = el("section", { class: "panel change", "aria-label": "Topology change", hidden: true },
    el("div", { class: "head" }, parts.title, parts.progress), el("div", {}, parts.bar), parts.causes);
  return parts.root;
}

/** Follows this change, or none. @param {import("./types").Ring["moving"]} moving */
export function track(moving) {
  if (moving?.since === pending) return;
  pending = moving?.since;
  parts.root.hidden = !moving;
  if (moving) draw({ text: moving.text, progress: "asking the members …", done: 0, total: 0, waiting_for: [] });
  refresh();
}

/** Asks for the progress. The node waits up to two seconds for a silent member, so snapshots cannot carry it. */
export async function refresh() {
  if (pending === undefined || isAsking) return;
  isAsking = true;
  const answer = await ask("GET", "/cluster/change");
  isAsking = false;
  if (answer.ok && answer.body?.since === pending) draw(answer.body);
}

/** @param {import("./types").Change} change */
function draw({ text: title, progress, done, total, waiting_for: waiting }) {
  text(parts.title, `In progress: ${title}`);
  text(parts.progress, progress);
  attribute(parts.bar, "value", total ? done / total : null);
  follow(parts.causes, waiting, ({ node }) => node, () => el("li", {}), (line, { node, reason }) => text(line, `Waits for ${node}: ${reason}`));
}
