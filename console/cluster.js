/**
 * The view "Cluster": its health, the ring, and a card or a row for each node.
 */
import * as api from "./api.js";
import * as change from "./change.js";
import { nameOf } from "./names.js";
import { attribute, el, empty, field, follow, panel, replace, row, svg, table, text } from "./dom.js";
import { UNKNOWN, bytes, chip, chips, colour, count, counted, duration, listed, say } from "./format.js";
import { faults } from "./injected.js";
import * as ring from "./ring.js";

/** The time span of the curve on a card, in seconds. */
const CURVE_SECONDS = 60;
/** Up to this many cards form one column. More cards form several. */
const FEW = 4;
/** From this many nodes on, a table replaces the cards. */
const MANY = 10;

/** @typedef {import("./types").Member} Member @typedef {import("./types").Snapshot} Snapshot */

const parts = {};
/** The latest operations per second of each node, the newest last. @type {Map<string, number[]>} */
const rates = new Map();
/** The epoch of the ring in the picture. */
let drawn = null;

export function build(root) {
  parts.figures = el("dl", { class: "figures" });
  parts.word = el("p", { class: "word" });
  parts.said = el("p", { class: "said" });
  parts.ring = ring.create(slot => replace(parts.slot, ...told(slot)));
  parts.slot = el("p", { class: "legend", "aria-live": "polite" });
  parts.notes = el("div", { class: "result", role: "status" });
  parts.cards = el("div", { class: "cards" });
  parts.table = table("Nodes", ["Node", "State", "Zone", "#Ops/s", "#p99", "#Keys", "#Slots", "#Hints"]);
  parts.rows = panel("Nodes", parts.table.whole);
  parts.nodes = el("section", { "aria-label": "Nodes" }, parts.cards);
  parts.none = el("div", {});
  root.append(
    el("section", { class: "panel hero", "aria-label": "Health" }, el("div", {}, parts.word, parts.said), parts.figures),
    change.create(),
    parts.none,
    el("div", { class: "split" },
      panel("Ring", [parts.ring.picture, parts.slot, parts.notes, finder()]),
      parts.nodes),
  );
  rest();
}

/** Explains the ring until a slot is selected. */
function rest() {
  replace(parts.slot, "Each band is a copy; the outer one is asked first. Point at a slot, or use the arrow keys.");
}

function told(slot) {
  return [`Slot ${slot.slot}: `, chips(slot.replicas), ...(slot.before ? [" before: ", chips(slot.before)] : [])];
}

/** A form that finds the replicas of a key. */
function finder() {
  const key = el("input", { name: "key", class: "mono", autocomplete: "off", spellcheck: "false" });
  return el("form", { class: "row", onsubmit: async event => {
    event.preventDefault();
    if (!key.value) return key.focus();
    const answer = await api.placement(nameOf(key.value));
    if (!answer.ok) return replace(parts.slot, answer.problem.detail);
    const { slot, home_replicas: homes, fallbacks, group_fallbacks: inGroup = [] } = answer.body;
    parts.ring.pick(parseInt(slot, 16));
    const others = fallbacks.length ? [" Fallbacks: ", chips(fallbacks)] : [];
    replace(parts.slot, `In slot ${slot}: `, chips(homes), ...others, ...(inGroup.length ? [" Counts toward a quorum: ", chips(inGroup)] : []));
  } }, field("Where does a key live?", key), el("button", {}, "Find"));
}

/** @param {Snapshot} snapshot */
export function update(snapshot) {
  const { cluster, health } = snapshot;
  if (snapshot.left) change.track(null);
  else change.refresh();
  if (!cluster || !health) {
    replace(parts.none, empty("There is no cluster yet", "The node is still looking for the other members: see the message above."));
    return;
  }
  parts.none.replaceChildren();
  hero(cluster, health);
  const gone = new Set(cluster.members.filter(member => !member.reachable).map(member => member.id));
  parts.cards.classList.toggle("few", cluster.members.length <= FEW);
  const shown = cluster.members.length < MANY ? parts.cards : parts.rows;
  if (!shown.parentNode) replace(parts.nodes, shown);
  if (shown === parts.rows) follow(parts.table.body, cluster.members, member => member.id, line, refreshLine);
  else follow(parts.cards, cluster.members, member => member.id, card, (node, member) => refresh(node, member, snapshot));
  if (drawn !== cluster.epoch && !snapshot.left) redraw(cluster.epoch, gone);
  parts.ring.gone(gone);
  parts.ring.rest(counted(cluster.members.length, "node"), `${counted(cluster.rf, "copy", "copies")} of each key`);
}

async function redraw(epoch, gone) {
  drawn = epoch;
  const answer = await api.ring();
  if (drawn !== epoch) return;
  if (!answer.ok) return void (drawn = null);
  /** @type {import("./types").Ring} */
  const { slots, warnings, moving } = answer.body;
  parts.ring.draw(slots);
  change.track(moving);
  replace(parts.notes, ...warnings.map(note => el("p", { class: "hint" }, note)));
  parts.ring.gone(gone);
}

function hero(cluster, health) {
  const short = health.slots_total - health.slots_full;
  const hasFaults = faults().length > 0;
  const failing = (what, slots) => (slots ? `${what} fail or are delayed in ${count(slots)} of ${health.slots_total} slots.` : "");
  const works = [failing("Plain writes", health.slots_without_writes) || "Plain reads and writes work.", failing("Conditional and linearizable writes", health.slots_without_conditions)].join(" ").trim();
  const missing = short ? ` ${counted(short, "slot")} of ${health.slots_total} ${short === 1 ? "is" : "are"} missing a copy while ${cause(health)}.` : "";
  // The node's advice is about real hardware, which is not the cause while faults are injected.
  const advice = one => (hasFaults ? "" : `: ${one.advice}`);
  const sick = health.sick.map(one => `${one.text[0] === "n" ? one.text : capital(one.text)}${advice(one)}. `).join("");
  const said = {
    healthy: "All copies of all keys are reachable.",
    degraded: works + missing,
    unavailable: `${counted(health.slots_unavailable, "slot")} of ${health.slots_total} cannot be served at quorum while ${cause(health)}. Bring back a node; ${health.slots_without_replicas === 0 ? "every key can still be read, written and listed at one" : "reads and writes at one may still work"}.`,
  }[health.status];
  const [kind, word] = verdict(health);
  say(parts.word, kind, capital(word));
  text(parts.said, sick + said);
  const sum = of => cluster.members.reduce((all, member) => all + (member.reachable ? member[of] ?? 0 : 0), 0);
  figures(parts.figures, [
    ["Nodes up", `${count(cluster.members.length - health.members_down.length)} of ${count(cluster.members.length)}`],
    ["Operations/s", count(sum("requests_per_second"))],
    ["Copies stored", count(sum("keys"))],
    ["Hints waiting", count(health.hints_pending)],
    ["Epoch", count(cluster.epoch)],
  ]);
}

/**
 * The health of the cluster, in a word. A node does not notice every injected fault.
 * @param {import("./types").Health} health @returns {["ok" | "warn" | "bad", string]}
 */
export function verdict({ status }) {
  if (status === "healthy" && faults().length) return ["warn", `${counted(faults().length, "fault")} injected`];
  return [{ healthy: "ok", degraded: "warn", unavailable: "bad" }[status], status];
}

function capital(word) {
  return word[0].toUpperCase() + word.slice(1);
}

function cause(health) {
  const down = health.members_down.length ? [`${listed(health.members_down)} cannot be reached`] : [];
  const unready = (health.members_not_ready ?? []).map(node => `${node} is not ready`);
  return [...down, ...unready].join(" and ") || "a node cannot be reached";
}

/** Updates a list of names and figures. @param {Element} list @param {[string, string][]} pairs */
function figures(list, pairs) {
  follow(list, pairs, ([name]) => name, ([name]) => el("div", {}, el("dt", {}, name), el("dd", {})), (node, [, value]) => text(node.lastChild, value));
}

/** Extends the curves. It needs every snapshot, even while another view is open. @param {Snapshot} snapshot */
export function remember({ cluster }) {
  for (const member of cluster?.members ?? []) {
    const known = rates.get(member.id) ?? [];
    known.push(member.reachable ? member.requests_per_second ?? 0 : 0);
    rates.set(member.id, known.slice(-CURVE_SECONDS));
  }
}

/** Starts the curves again, because they cannot show a time without snapshots. */
export const restartCurves = () => rates.clear();

/** @param {Member} member */
function line(member) {
  const made = row(el("a", { href: `//${member.http_address}/` }, chip(member.id)), el("span", { class: "is" }), ...Array(6).fill(""));
  [...made.children].slice(3).forEach(cell => attribute(cell, "class", "number"));
  return made;
}

/** @param {Element} node @param {Member} member */
function refreshLine(node, member) {
  say(node.querySelector(".is"), ...condition(member));
  const now = member.reachable ? [count(member.requests_per_second), duration(member.latency_p99_ms)] : [UNKNOWN, UNKNOWN];
  [member.zone ?? "", ...now, ...[member.keys, member.slots, member.hints_owed].map(n => count(n))].forEach((value, at) => text(node.children[at + 2], value));
}

/** @param {Member} member */
function card(member) {
  const light = on => parts.ring.light(on ? member.id : undefined);
  return el("article", { class: `card ${colour(member.id)}`, "aria-label": `Node ${member.id}`, onpointerenter: () => light(true), onpointerleave: () => light(false) },
    el("header", {}, el("h3", {}, chip(member.id)), el("span", { class: "tag" }), el("span", { class: "is" })),
    svg("svg", { class: "curve", viewBox: `0 0 ${CURVE_SECONDS - 1} 20`, preserveAspectRatio: "none", "aria-hidden": "true" }, svg("title", {}, "Operations each second, in the last minute"), svg("polyline", {})),
    el("dl", { class: "figures" }),
    el("footer", {}, el("span", { class: "facts" }), el("a", {})));
}

/** @param {Element} node @param {Member} member @param {Snapshot} snapshot */
function refresh(node, member, snapshot) {
  const [kind, word] = condition(member);
  say(node.querySelector(".is"), kind, word);
  node.dataset.state = word;
  node.classList.toggle("away", !member.reachable);
  text(node.querySelector(".tag"), member.id === snapshot.node ? "this node" : "");
  const now = value => (member.reachable ? value : UNKNOWN);
  figures(node.querySelector("dl"), [
    ["Ops/s", now(count(member.requests_per_second))],
    ["p99", now(duration(member.latency_p99_ms))],
    ["Keys", count(member.keys)],
    ["Bytes", bytes(member.bytes)],
    ["Slots", `${count(member.slots)} of ${snapshot.health.slots_total}`],
    ["Hints waiting", count(member.hints_owed)],
  ]);
  node.querySelector("dl").lastChild.classList.toggle("owed", member.hints_owed > 0);
  const facts = [member.zone ? `zone ${member.zone}` : "no zone", member.program ? `version ${member.program}` : "version unknown"];
  if (member.epoch !== null && member.epoch !== snapshot.cluster.epoch) facts.push(`still at epoch ${member.epoch}`);
  text(node.querySelector(".facts"), facts.join(" · "));
  const link = node.querySelector("a");
  text(link, member.http_address);
  attribute(link, "href", `//${member.http_address}/`);
  attribute(link, "title", `The console of ${member.id}`);
  curve(node.querySelector("polyline"), rates.get(member.id));
}

/**
 * The state of a node, in a word.
 * @param {Member} member @returns {["ok" | "warn" | "bad" | "quiet", string]}
 */
export function condition(member) {
  if (member.liveness === "down") return member.state === "draining" ? ["bad", "stopped"] : ["bad", "down"];
  if (!member.reachable) return ["bad", "unreachable"];
  if (member.sick.length) return ["warn", member.sick.join(", ").replaceAll("-", " ")];
  if (member.liveness === "suspect") return ["warn", "suspect"];
  return { serving: ["ok", "serving"], draining: ["warn", "draining"], failed: ["bad", "failed"], starting: ["quiet", "starting"] }[member.state] ?? ["quiet", "unknown"];
}

/** Draws the operations of the last minute. The highest value is at the top. */
function curve(line, values) {
  const most = Math.max(...values, 1);
  const from = CURVE_SECONDS - values.length;
  attribute(line, "points", values.map((value, at) => `${from + at},${(19 - (value / most) * 18).toFixed(1)}`).join(" "));
}
