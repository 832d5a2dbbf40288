/**
 * The map of equal and different copies. Each pair of nodes has a row, and each of the 16 chunks
 * of the keyspace a column.
 */
import * as api from "./api.js";
import { nameOf } from "./names.js";
import { button, el, empty, panel, replace, table } from "./dom.js";
import { chip, counted, listed, moment, state } from "./format.js";
import { faults } from "./injected.js";

const CHUNKS = 16;
/** Milliseconds between two refreshes of the visible map. */
const EVERY_MS = 10_000;
/** The same while some pairs cannot be compared, although this node reaches all members. */
const RETRY_MS = 1_000;
/** The maximum number of listed keys per pair. */
const KEYS_MAX = 200;

const SIGNS = { equal: "=", differs: "≠", unknown: "?" };

const parts = {};
let drawn, shownPairs = [], reachable = new Set();
/** The circumstances under which the map is valid. @type {string | undefined} */
let basis;
/** The number of the latest comparison. The answer to an earlier one is ignored. */
let latest = 0;
/** When the next comparison is due. None is while one is in progress. */
let dueAt = 0;
let isListing = false, reachesAll = false, hasHints = false;

export function create() {
  parts.map = el("div", {});
  parts.keys = el("div", {});
  parts.said = el("span", { role: "status" });
  parts.compare = button("Compare now", () => {
    if (dueAt !== Infinity) compare(false);
  });
  parts.name = button("List the keys that differ", () => compare(true));
  return panel("Are the copies in sync?", [
    el("p", { class: "quiet" }, "The page compares each pair of nodes that share keys. Writes in progress show as ≠ for a moment."),
    parts.map, (parts.scrubs = el("p", { class: "quiet" })),
    el("p", { class: "legend" }, ...Object.entries(SIGNS).flatMap(([status, sign]) => [el("span", { class: `cell ${status}` }, sign), ` ${status} `]), el("span", { class: "cell" }), " not shared"),
    el("div", { class: "row" }, parts.compare, parts.name), parts.keys], parts.said);
}

/**
 * The facts on which a report about all members rests. If they change, the report is outdated.
 * @param {import("./types").Snapshot} snapshot
 */
export function circumstances({ cluster, health, operations }) {
  const members = cluster?.members.map(member => [member.reachable, member.state, member.hints_owed > 0]);
  const repairs = operations.map(operation => [operation.id, operation.state]);
  return JSON.stringify([cluster?.epoch, members, health?.hints_pending > 0, repairs, faults()]);
}

/** @param {import("./types").Snapshot} snapshot */
export function update(snapshot) {
  const members = snapshot.cluster?.members ?? [];
  reachable = new Set([snapshot.node, ...members.filter(member => member.reachable).map(member => member.id)]);
  reachesAll = members.every(member => member.reachable);
  hasHints = snapshot.health?.hints_pending > 0;

  const current = circumstances(snapshot);
  if (current !== basis) {
    basis = current;
    withdraw();
    compare(isListing);
  } else if (Date.now() >= dueAt) {
    compare(false);
  }
}

/** Removes the verdict. The rows of the map stay, so that the buttons below it do not move. */
function withdraw() {
  replace(parts.said, state("quiet", "comparing …"));
  replace(parts.keys);
  if (shownPairs.length) drawMap(shownPairs.map(({ nodes }) => ({ nodes, chunks: [], reason: "comparing …" })));
  else replace(parts.map, el("p", { class: "quiet" }, "Asking every pair of nodes …"));
}

/** Compares the copies. With `keys`, it lists the keys that differ. @param {boolean} keys */
async function compare(keys) {
  const number = ++latest;
  dueAt = Infinity;
  isListing = keys;
  if (keys) replace(parts.keys, el("p", { class: "quiet" }, "Comparing key by key …"));
  const answer = await api.convergence(keys);
  if (number !== latest) return;

  isListing = false;
  shownPairs = answer.body?.pairs ?? [];
  const isUnsettled = !answer.ok || (reachesAll && shownPairs.some(pair => pair.reason));
  dueAt = Date.now() + (isUnsettled ? RETRY_MS : EVERY_MS);
  // A list of keys describes one moment, so it is removed once the map contradicts it.
  const summary = answer.body?.pairs?.map(pair => pair.status).join();
  if (!answer.ok || summary !== drawn) replace(parts.keys);
  drawn = summary;
  if (!answer.ok) {
    replace(parts.said, state("bad", "unknown"));
    return replace(parts.map, empty(answer.problem.title, answer.problem.detail));
  }
  draw(answer.body);
  if (keys) named(answer.body.pairs);
}

function draw({ status, pairs, scrubs }) {
  // A scrub also has no time if its node did not reply.
  const verified = ({ node, ended_ms: ended }) => (ended ? moment(ended) : reachable.has(node) ? "not since it started" : "unknown");
  replace(parts.said, verdict(status));
  replace(parts.scrubs, "All rows on disk were last verified: ", ...scrubs.flatMap(scrub => [chip(scrub.node), " ", verified(scrub), "  "]));
  if (!pairs.length) return replace(parts.map, empty("There are no copies to compare", "There is one node, or each key has one copy. Add nodes, or raise the replication factor."));
  drawMap(pairs);
}

function drawMap(pairs) {
  const { whole, body } = table("Comparison by pair and chunk", ["Pair", ...Array.from({ length: CHUNKS }, (_, chunk) => chunk.toString(16)), "Result"]);
  whole.classList.add("map");
  body.append(...pairs.map(line));
  replace(parts.map, whole);
}

function verdict(status) {
  // A hint holds a write that a replica may lack, even if the replicas agree with each other.
  if (status === "equal" && hasHints) return state("warn", "hints are waiting");
  return { equal: () => state("ok", "all copies are equal"), differs: () => state("warn", "some copies differ"), unknown: () => state("quiet", "not fully compared") }[status]();
}

function line(pair) {
  const of = new Map(pair.chunks.map(chunk => [chunk.chunk, chunk]));
  const cells = Array.from({ length: CHUNKS }, (_, chunk) => cell(chunk, pair.reason ? { status: "unknown" } : of.get(chunk)));
  return el("tr", {}, el("th", { scope: "row" }, chip(pair.nodes[0]), " ", chip(pair.nodes[1])), ...cells, el("td", { class: "short" }, ...inShort(pair)));
}

function cell(chunk, told) {
  if (!told) return el("td", {}, el("span", { class: "cell", title: `chunk ${chunk.toString(16)}: not shared` }, el("span", { class: "hidden" }, "not shared")));
  const since = told.since_ms ? ` since ${new Date(told.since_ms).toLocaleTimeString("en", { hourCycle: "h23" })}` : "";
  return el("td", {}, el("span", { class: `cell ${told.status}`, title: `chunk ${chunk.toString(16)}: ${told.status}${since}` }, SIGNS[told.status], el("span", { class: "hidden" }, ` ${told.status}`)));
}

/** The result for a pair, in words. */
function inShort(pair) {
  if (pair.reason) return [state("quiet", "unknown"), el("small", {}, ` ${pair.reason}`)];
  const differ = pair.chunks.filter(chunk => chunk.status === "differs").length;
  if (differ) return [state("warn", `${counted(differ, "chunk")} ${differ === 1 ? "differs" : "differ"}`)];
  if (pair.status !== "equal") return [state("quiet", "not fully compared")];
  const known = pair.chunks.map(chunk => chunk.equal_up_to_ms).filter(Boolean);
  return known.length ? [state("ok", "equal"), el("small", {}, " for writes up to "), el("small", {}, moment(Math.min(...known)))] : [state("ok", "equal")];
}

function named(pairs) {
  const differing = pairs.filter(pair => pair.keys?.length);
  const skipped = pairs.filter(pair => pair.reason || !pair.keys).map(pair => pair.nodes.join("–"));
  const caveat = skipped.length > 0 && el("p", {}, state("warn", "incomplete"), ` ${listed(skipped)} could not be compared, so their keys may differ.`);
  if (!differing.length) return replace(parts.keys, caveat || el("p", {}, state("ok", "no key differs"), " (writes of the last five seconds are not compared)."));
  const link = ({ key, key_base64 }) => el("li", {}, el("a", { class: "mono", href: `#keys/${nameOf(key, key_base64)}` }, key));
  replace(parts.keys, caveat, ...differing.flatMap(pair => [
    el("h3", {}, chip(pair.nodes[0]), " and ", chip(pair.nodes[1]), `: ${counted(pair.differing, "key differs", "keys differ")}`),
    el("ul", { class: "recent" }, ...pair.keys.slice(0, KEYS_MAX).map(link))]));
}
