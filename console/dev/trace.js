/**
 * Draws a trace: a lane for the client and for each node, and a row for each step.
 */
import { el, svg } from "../dom.js";
import { colour } from "../format.js";

const TIME = 56, LANE = 130, ROW = 30, HEAD = 50, LETTER = 7.2;

/** @param {import("../types").Trace} trace */
export function diagram(trace) {
  const lanes = ["client", ...trace.nodes], x = lane => TIME + 32 + LANE * Math.max(0, lanes.indexOf(lane));
  const steps = [{ at_us: 0, kind: "send", node: "client", peer: trace.node, label: trace.method, detail: `the key ${trace.key}` }, ...trace.steps];
  const right = x(lanes.at(-1)) + 100, height = HEAD + ROW * steps.length - 8;
  const width = right + 12 + LETTER * Math.max(...steps.map(step => step.detail.length));
  const picture = svg("svg", { class: "trace", viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": steps.map(step => `${step.node}: ${step.label} ${step.peer ?? ""} ${step.detail}`).join(". ") },
    svg("text", { class: "time", x: TIME - 12, y: 18 }, "ms"),
    ...lanes.map((lane, at) => svg("g", { class: `lane ${at ? colour(lane) : ""}`, transform: `translate(${x(lane)})` },
      svg("path", { d: `M0 26V${height}` }), svg("rect", { x: -30, y: 1, width: 60, height: 25, rx: 12 }), svg("text", { y: 18 }, lane))),
    ...steps.map((step, at) => svg("g", { class: `step ${step.kind}`, transform: `translate(0 ${HEAD + ROW * at})` },
      step.detail && svg("path", { class: "leader", d: `M${x(trace.node)} 0H${right - 8}` }),
      svg("text", { class: "time", x: TIME - 12, y: 4 }, (step.at_us / 1000).toFixed(1)), ...figure(step, x), svg("text", { class: "detail", x: right, y: 4 }, step.detail))));
  picture.style.setProperty("--width", `${width}px`);
  return el("div", { class: "scroll", tabindex: 0, role: "region", "aria-label": "Trace" }, picture);
}

/** An arrow, or a sign on one lane. @param {import("../types").TraceStep} step */
function figure({ kind, node, peer, label }, x) {
  const [from, to] = ({ send: [node, peer], reply: [peer, node], response: [node, "client"], skip: [peer, peer], silence: [peer, peer] }[kind] ?? [node, node]).map(x);
  if (from === to) {
    const sign = { skip: "✕", silence: "?", send: "○", reply: "●" }[kind] ?? "◆";
    return [svg("text", { class: "sign", x: to, y: 5 }, sign), svg("text", { x: to + 12, y: 4 }, label)];
  }
  const back = to > from ? -8 : 8;
  return [svg("path", { class: "arrow", d: `M${from} 0H${to}m${back} -4L${to} 0l${back} 4` }), svg("text", { class: "over", x: Math.min(from, to) + LANE / 2, y: -5 }, label)];
}
