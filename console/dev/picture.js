/**
 * The picture of the actual network. Each line is a button that cuts or restores its link, and each
 * node is a button that selects it. Nodes are neutral, because colors stand for values.
 */
import { attribute, follow, svg, text } from "../dom.js";
import { duration } from "../format.js";
import { amount, isCut, life, nodes, now, order, select, selected } from "./control.js";

const WIDTH = 360, HEIGHT = 200, MARGIN = 26, LINE = 13;
/** With more nodes than this, only the links of the selected node have a badge and a tab stop. */
const FEW = 4;

export const create = () => svg("svg", { class: "net", viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "group", "aria-label": "The network" }, svg("g", {}), svg("g", {}));

/** @param {number} ms */
const offset = ms => `${ms < 0 ? "−" : "+"}${Math.abs(ms) / 1000} s`;

/** @param {SVGElement} picture */
export function draw(picture) {
  const all = placed();
  const links = all.flatMap((a, at) => all.slice(at + 1).map((b, gap) => ({ a, b, isDiagonal: all.length === FEW && gap === 1 })));
  follow(picture.firstChild, links, ({ a, b }) => `${a.node}-${b.node}`, link, drawLink);
  follow(picture.lastChild, all, row => String(row.node), node, (group, row) => drawNode(group, row, Math.min(1, 9 / all.length)));
}

/** The nodes on an ellipse that fills the height. */
function placed() {
  const all = nodes(), angles = all.map((_, at) => (2 * Math.PI * (at - (all.length % 2 ? 0 : 0.5))) / all.length);
  const heights = angles.map(angle => -Math.cos(angle)), top = Math.min(...heights), span = Math.max(...heights) - top;
  return all.map((row, at) => ({ ...row, x: WIDTH / 2 + 82 * Math.sin(angles[at]), y: span < 0.1 ? HEIGHT / 2 : MARGIN + ((heights[at] - top) / span) * (HEIGHT - 2 * MARGIN) }));
}

/** @param {() => void} onclick @param {...SVGElement} children */
function pressable(onclick, ...children) {
  const onkeydown = event => {
    if (event.key !== "Enter" && event.key !== " ") return;
    event.preventDefault();
    onclick();
  };
  return svg("g", { role: "button", tabindex: 0, onclick, onkeydown }, ...children);
}

function link({ a, b }) {
  return pressable(() => order({ do: isCut(a.node, b.node) ? "heal" : "cut", node: a.node, from: [b.node] }),
    svg("title", {}), svg("path", { class: "reach" }), svg("path", { class: "wire" }),
    svg("g", {}, svg("circle", { r: 10 }), svg("text", { y: 4.5 })));
}

function drawLink(group, { a, b, isDiagonal }) {
  const [title, reach, wire, badge] = group.children;
  const cut = isCut(a.node, b.node), delay = amount("slow_ms", a.node) + amount("slow_ms", b.node);
  const isMinor = nodes().length > FEW && ![a.node, b.node].includes(selected().node);
  // Diagonals cross in the middle, where their badges would hide each other.
  const part = isDiagonal ? 0.32 : 0.5;
  attribute(group, "class", `line ${cut ? "cut" : delay ? "slow" : life(a) === "running" && life(b) === "running" ? "" : "idle"} ${isMinor ? "minor" : ""}`);
  attribute(group, "tabindex", isMinor ? -1 : 0);
  text(title, `${cut ? "Restore" : "Cut"} the link between n${a.node} and n${b.node}`);
  for (const path of [reach, wire]) attribute(path, "d", `M${a.x} ${a.y}L${b.x} ${b.y}`);
  attribute(badge, "transform", `translate(${a.x + (b.x - a.x) * part} ${a.y + (b.y - a.y) * part})`);
  text(badge.lastChild, cut ? "✕" : "✂");
}

function node(row) {
  return pressable(() => select(row.node), svg("circle", { r: 19 }), svg("text", { class: "name", y: 5 }, `n${row.node}`), svg("g", { class: "notes" }));
}

/** What is wrong with a node. @param {import("../types").DevNode} row */
function troubles(row) {
  const clock = amount("clock_ms", row.node), delay = amount("slow_ms", row.node), disk = new Map(now.dev.faults.disks).get(row.node);
  return [life(row) !== "running" && life(row), disk && `disk ${disk}`, delay && `+${duration(delay)}`, clock && `clock ${offset(clock)}`, now.dev.drops.includes(row.node) && "drops reply"].filter(Boolean);
}

function drawNode(group, row, scale) {
  const notes = troubles(row), isLeft = row.x < WIDTH / 2 - 1;
  attribute(group, "class", `host ${life(row)} ${notes.length ? "faulty" : ""}`);
  attribute(group, "aria-pressed", String(row.node === selected().node));
  attribute(group, "transform", `translate(${row.x} ${row.y}) scale(${scale})`);
  // The notes of the top node move up, away from its links.
  const y = row.y === MARGIN ? -10 : 4 - (LINE * (notes.length - 1)) / 2;
  attribute(group.lastChild, "transform", `translate(${isLeft ? -25 : 25} ${y})`);
  attribute(group.lastChild, "text-anchor", isLeft ? "end" : "start");
  follow(group.lastChild, notes, String, note => svg("text", {}, note), (line, note) => attribute(line, "y", LINE * notes.indexOf(note)));
}
