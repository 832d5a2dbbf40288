/**
 * The view "Network": the true state beside this node's view of it, faults, and the clients.
 */
import { ask } from "../api.js";
import { condition } from "../cluster.js";
import { attribute, button, el, follow, replace, text } from "../dom.js";
import { count, say } from "../format.js";
import * as clients from "./clients.js";
import { accept, address, isCut, life, nodes, now, order, receive } from "./control.js";
import * as faults from "./faults.js";
import * as picture from "./picture.js";
import { term } from "./words.js";

/** The clients' figures change twice a second, so they are also fetched between two snapshots. */
const BETWEEN_MS = 500;

const parts = {};

export function build(root) {
  parts.picture = picture.create();
  parts.faults = faults.create();
  parts.cards = el("ul", { class: "views" });
  parts.title = el("h2", {});
  root.classList.add("compact");
  root.append(
    el("section", { class: "panel network" },
      el("div", {}, el("div", { class: "head" }, el("h2", {}, "The actual network"), el("small", {}, "Click a node to select it, or a link to cut it.")), parts.picture),
      el("div", {}, parts.title, parts.cards),
      el("div", { class: "head" }, parts.faults.picker, parts.faults.root, el("div", { class: "row" }, button("Add a node", () => order({ do: "add" })), faults.healAll()))),
    clients.create());
}

export const show = () => (now.redraw = draw);

/** @param {import("../types").Snapshot} snapshot */
export function update(snapshot) {
  receive(snapshot);
  draw();
  if (now.dev.load?.running) setTimeout(() => ask("GET", "/dev").then(accept), BETWEEN_MS);
}

function draw() {
  picture.draw(parts.picture);
  text(parts.title, `The cluster as n${now.own} sees it`);
  follow(parts.cards, nodes(), row => String(row.node), card, refresh);
  parts.faults.draw();
  clients.draw();
}

function card(row) {
  return el("li", {}, el("b", {}, `n${row.node}`), el("span", { class: "is" }), el("span", { class: "quiet" }), el("a", { target: "_blank" }));
}

function refresh(node, row) {
  const [, is, note, link] = node.children;
  const member = now.snapshot.cluster?.members.find(({ id }) => id === `n${row.node}`);
  const [kind, word] = member ? condition(member) : ["quiet", "not a member"];
  say(is, kind, word);
  const difference = surprise(row, kind), owed = member?.hints_owed ?? 0, said = `${difference} ${owed}`;
  if (note.dataset.said !== said) replace(note, difference, ...(owed ? waitingHints(owed) : []));
  note.dataset.said = said;
  const isOther = row.node !== now.own;
  text(link, !isOther ? "this node" : life(row) === "running" ? "Open its view" : "");
  attribute(link, "href", isOther && life(row) === "running" && address(row));
}

/** @param {number} owed */
function waitingHints(owed) {
  const [noun, verb] = owed === 1 ? ["hint", "is"] : ["hints", "are"];
  return [` ${count(owed)} `, term(noun, "hint"), ` ${verb} waiting for it.`];
}

/** Explains where this node's view differs from the truth. */
function surprise(row, kind) {
  const own = `n${now.own}`, state = life(row), cut = isCut(now.own, row.node);
  if (kind === "bad" && state === "running" && cut) return `It is running, but ${own} cannot tell a cut from a crash.`;
  if (kind === "bad" && state === "paused") return `It is only paused, but ${own} cannot know that.`;
  const disk = new Map(now.dev.faults.disks).get(row.node);
  if (kind === "ok" && state === "running" && disk) return `Its disk is ${disk}, but ${own} has not noticed yet.`;
  return kind === "ok" && state !== "running" ? `It is ${state}, but ${own} has not noticed yet.` : "";
}
