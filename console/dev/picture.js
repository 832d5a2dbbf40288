/**
 * The picture of the network as it is. Each line is a button that cuts or restores its link.
 */
import { attribute, follow, svg, text } from "../dom.js";
import { colour, duration } from "../format.js";
import { amount, isCut, life, nodes, order } from "./control.js";

const WIDTH = 520, HEIGHT = 290, MARGIN = 38;

export const create = () => svg("svg", { class: "net", viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "group", "aria-label": "The network" }, svg("g", {}), svg("g", {}));

/** @param {number} ms */
const offset = ms => `${ms < 0 ? "−" : "+"}${Math.abs(ms) / 1000} s`;

/** @param {SVGElement} picture */
export function draw(picture) {
  const all = placed();
  const links = all.flatMap((a, at) => all.slice(at + 1).map((b, gap) => ({ a, b, isDiagonal: all.length > 3 && 2 * (gap + 1) === all.length })));
  follow(picture.firstChild, links, ({ a, b }) => `${a.node}-${b.node}`, link, drawLink);
  follow(picture.lastChild, all, row => String(row.node), node, (group, row) => drawNode(group, row, Math.min(1, 9 / all.length)));
}

/** The nodes on an ellipse that fills the height. */
function placed() {
  const all = nodes(), angles = all.map((_, at) => (2 * Math.PI * (at - (all.length % 2 ? 0 : 0.5))) / all.length);
  const heights = angles.map(angle => -Math.cos(angle)), top = Math.min(...heights), span = Math.max(...heights) - top;
  return all.map((row, at) => ({ ...row, x: WIDTH / 2 + 125 * Math.sin(angles[at]), y: span < 0.1 ? HEIGHT / 2 : MARGIN + ((heights[at] - top) / span) * (HEIGHT - 2 * MARGIN) }));
}

function link({ a, b }) {
  const toggle = () => order({ do: isCut(a.node, b.node) ? "heal" : "cut", node: a.node, from: [b.node] });
  const onkeydown = event => {
    if (event.key !== "Enter" && event.key !== " ") return;
    event.preventDefault();
    toggle();
  };
  return svg("g", { role: "button", tabindex: 0, onclick: toggle, onkeydown },
    svg("title", {}), svg("path", { class: "reach" }), svg("path", { class: "wire" }),
    svg("g", {}, svg("rect", { y: -14, height: 28, rx: 14 }), svg("text", { y: 5.5 })));
}

function drawLink(group, { a, b, isDiagonal }) {
  const [title, reach, wire, badge] = group.children;
  const cut = isCut(a.node, b.node), delay = amount("slow_ms", a.node) + amount("slow_ms", b.node);
  const label = cut ? "✕ cut" : delay ? `+${duration(delay)}` : "✂", width = label.length * 10 + 18;
  // Diagonals cross in the middle, where their labels would hide each other.
  const part = isDiagonal ? 0.32 : 0.5;
  attribute(group, "class", `line ${cut ? "cut" : delay ? "slow" : life(a) === "running" && life(b) === "running" ? "" : "idle"}`);
  text(title, `${cut ? "Restore" : "Cut"} the link between n${a.node} and n${b.node}`);
  for (const path of [reach, wire]) attribute(path, "d", `M${a.x} ${a.y}L${b.x} ${b.y}`);
  attribute(badge, "transform", `translate(${a.x + (b.x - a.x) * part} ${a.y + (b.y - a.y) * part})`);
  attribute(badge.firstChild, "x", -width / 2);
  attribute(badge.firstChild, "width", width);
  text(badge.lastChild, label);
}

function node(row) {
  return svg("g", {}, svg("circle", { r: 30 }), svg("text", { class: "name", y: 7 }, `n${row.node}`),
    svg("g", {}, svg("text", { class: "life" }), svg("text", { class: "clock", y: 20 })));
}

function drawNode(group, row, scale) {
  const notes = group.lastChild, clock = amount("clock_ms", row.node), isLeft = row.x < WIDTH / 2 - 1;
  attribute(group, "class", `host ${colour(`n${row.node}`)} ${life(row)}`);
  attribute(group, "transform", `translate(${row.x} ${row.y}) scale(${scale})`);
  attribute(notes, "transform", `translate(${isLeft ? -39 : 39} ${clock ? -4 : 5})`);
  attribute(notes, "text-anchor", isLeft ? "end" : "start");
  text(notes.firstChild, life(row));
  text(notes.lastChild, clock ? `clock ${offset(clock)}` : "");
}
