/**
 * The clients of `a3 dev`: a row of figures and a chart for each way to count, and the last case
 * behind a figure.
 *
 * @typedef {import("../types").Way} Way @typedef {import("../types").Load} Load
 */
import { attribute, button, el, follow, panel, replace, svg, table, text } from "../dom.js";
import { count, duration, listed, say } from "../format.js";
import { now, order } from "./control.js";
import { needed } from "./setup.js";
import { term } from "./words.js";

/** The time span of the chart. */
const SECONDS = 60;
/** A node counts as refusing for this many milliseconds after its last refusal, and a turn of the keys. */
const RECENT_MS = 1_600;
/** Makes the heading of each way's row. */
const WAYS = {
  one: () => [term("one")],
  quorum: () => [term("quorum")],
  linearizable: () => [term("linearizable")],
  conditional: () => ["quorum with a ", term("condition")],
  add: () => ["add"],
};
const twoCopies = () => ["This cluster keeps two copies of each key. If a node fails, plain reads and writes continue. However, ",
  term("linearizable"), ", a ", term("condition"), " and add need both copies, so they fail for the keys of that node. "];
const CASES = {
  refused: ["refusal", "The node returned an error, or did not respond in time. If the outcome of a write is unknown, it may have been applied."],
  old: ["stale read", "The read began after the write was acknowledged, and still returned an older value."],
  lost: ["lost addition", "The addition was acknowledged, but a write that did not include it won."],
};

const parts = {};
/** The refusals of each way at each node, and when they last grew. */
const refusals = new Map();

export function create() {
  const { whole, body } = table("Results of the clients", ["Level", "Now", "#Latency", "#Refused", "#", "#", ""]);
  const [, , , , old, lost, chart] = whole.querySelectorAll("th");
  old.append(term("Stale reads", "stale read"));
  lost.append(term("Lost additions", "lost update"));
  chart.append(el("span", { class: "hidden" }, "History"), (parts.marks = svg("svg", { class: "marks", role: "img", "aria-label": "Faults in the last minute" })));
  parts.rows = body;
  parts.case = el("div", { class: "case", role: "status" });
  parts.all = el("div", { class: "clients" }, whole, el("p", { class: "legend" }, "Click a count to see its latest example. An unknown write may have been applied. Latency is the mean time per attempt over the last 10 s.",
    el("span", {}, "Per second:", ...["answered", "old", "refused"].map(kind => el("span", { class: kind }, kind === "old" ? "stale" : kind)))), parts.case);
  parts.toggle = button("", () => {
    replace(parts.case);
    order({ do: "load", on: !now.dev.load?.running });
  });
  const about = el("p", { class: "quiet" }, "A client at each node increments counters: by reading and writing them in four ways, and with the atomic add.");
  parts.three = button("Heal, and keep three copies", async () => {
    const wasRunning = now.dev.load?.running;
    parts.restarts = (await order({ do: "setup" })).ok && wasRunning;
  });
  parts.two = el("p", { class: "hint" }, ...twoCopies(), parts.three, (parts.how = el("span", { role: "status" })));
  const all = panel("Clients at work", [parts.all, parts.two], parts.toggle);
  parts.toggle.before(about);
  return all;
}

export function draw() {
  const { load } = now.dev;
  text(parts.toggle, load?.running ? "Stop the clients" : "Start the clients");
  parts.toggle.classList.toggle("primary", !load?.running);
  offerThirdCopy();
  parts.all.hidden = !load;
  if (!load) return;
  const marks = load.marks.map(mark => ({ ...mark, x: mark.second - load.first_second })).filter(({ x }) => x >= 0);
  follow(parts.rows, load.ways, way => way.way, line, (row, way) => refresh(row, way, load, marks));
  replace(parts.marks, ...labels(marks));
}

/** The setup of the lessons makes the third copy. It is not offered if it would also change the members. */
function offerThirdCopy() {
  const { running, changes, error } = needed() ?? {};
  parts.two.hidden = !running && now.snapshot.cluster?.rf !== 2;
  parts.three.hidden = changes?.length !== 1;
  text(parts.how, running ? "Changing …" : parts.three.hidden ? "For three copies, run: a3 replication-factor 3" : ` ${error ?? ""}`);
  if (running || !parts.restarts) return;
  parts.restarts = false;
  order({ do: "load", on: true });
}

/** Puts the labels on two lines, the newest first. A letter is about as wide as a second. */
function labels(marks) {
  const free = [Infinity, Infinity];
  return marks.toReversed().map(({ x, text: label }) => {
    const width = label.length + 2, isLeft = x + width > SECONDS;
    const at = free.findIndex(limit => (isLeft ? x : x + width) <= limit);
    if (at < 0) return null;
    free[at] = isLeft ? x - width : x;
    return svg("text", { x: `${(100 * x) / SECONDS}%`, y: 26 - 14 * at, dx: isLeft ? 3 : -3, "text-anchor": isLeft && "end" }, isLeft ? `${label} ▾` : `▾ ${label}`);
  });
}

/** @param {Way} way */
function line({ way }) {
  return el("tr", {}, el("th", { scope: "row" }, ...WAYS[way]()), el("td", { class: "now" }), el("td", { class: "number latency", "data-label": "Latency" }),
    ...Object.keys(CASES).map(kind => el("td", { class: "number", "data-label": `${CASES[kind][0]}s` }, button("", () => showCase(way, kind), { class: `link ${kind}`, title: `Show the last ${CASES[kind][0]}` }), el("small", {}))),
    el("td", {}, svg("svg", { viewBox: `0 0 ${SECONDS} 1`, preserveAspectRatio: "none", "aria-hidden": "true" }, ...["answered", "old", "refused", "fault"].map(kind => svg("path", { class: kind })))));
}

/** @param {Element} row @param {Way} way @param {Load} load */
function refresh(row, way, load, marks) {
  const recent = RECENT_MS + way.keys.length * load.interval_ms, isRecent = way.last_refused[0]?.end_ms + recent > 1000 * load.seconds;
  const refusing = way.refused_at.filter(([node, total]) => {
    const key = `${way.way} ${node}`, known = refusals.get(key);
    if (known?.total !== total) refusals.set(key, { total, at: isRecent ? Date.now() : 0 });
    return Date.now() - refusals.get(key).at < recent;
  }).map(([node]) => `n${node}`);
  say(row.children[1], ...(!load.running ? ["quiet", "stopped"] : refusing.length ? ["bad", `refused at ${listed(refusing)}`] : ["ok", "answered"]));
  text(row.querySelector(".latency"), duration(way.latency_ms));
  const notes = { refused: way.unknown ? ` (${count(way.unknown)} unknown)` : "", old: "", lost: ` of ${count(way.acknowledged)}` };
  for (const kind of Object.keys(CASES)) {
    const figure = row.querySelector(`button.${kind}`);
    text(figure, count(way[kind]));
    figure.disabled = !way[kind];
    text(figure.nextSibling, notes[kind]);
  }
  const { answered, old, refused } = way.per_second;
  const most = Math.max(1, ...load.ways.flatMap(({ per_second: all }) => all.answered.map((n, at) => n + all.refused[at])));
  const bars = (heights, base) => heights.map((n, at) => `M${at} ${1 - base(at) / most}v${-n / most}h.8v${n / most}z`).join("");
  const paths = [bars(answered, () => 0), bars(old, at => answered[at] - old[at]), bars(refused, at => answered[at]), marks.map(({ x }) => `M${x} -1V2`).join("")];
  row.querySelectorAll("path").forEach((path, at) => attribute(path, "d", paths[at]));
}

/** Shows the operations of a case, each with a bar from its begin to its end. */
function showCase(name, kind) {
  const all = now.dev.load.ways.find(({ way }) => way === name)[`last_${kind}`].toSorted((a, b) => a.begin_ms - b.begin_ms);
  const begin = all[0]?.begin_ms, span = Math.max(1, ...all.map(one => one.end_ms - begin)), share = ms => `${(99 * ms) / span}%`;
  const [first, second] = all.filter(one => one.kind === "read").map(one => one.value);
  const race = kind === "lost" && Number.isInteger(first) && first === second ? `Both reads returned ${first}. ` : "";
  replace(parts.case,
    el("div", { class: "head" }, el("h3", {}, `The last ${CASES[kind][0]} at ${el("span", {}, ...WAYS[name]()).textContent}`), button("Close", () => replace(parts.case), { class: "link" })),
    el("p", {}, all.length ? race + CASES[kind][1] : "The clients have no example of it yet."),
    ...all.map(one => el("div", { class: "operation" }, el("span", {}, one.text),
      svg("svg", { "aria-hidden": "true" }, svg("rect", { x: share(one.begin_ms - begin), width: share(one.end_ms - one.begin_ms + span / 99), height: 12, rx: 3 })),
      el("small", {}, `${count(one.begin_ms - begin)} to ${count(one.end_ms - begin)} ms`))));
  parts.case.scrollIntoView({ block: "nearest" });
}
