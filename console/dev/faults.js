/**
 * The buttons that inject faults into the selected node or heal them, and the bar that names the
 * faults in the views without such buttons.
 */
import { button, el, text } from "../dom.js";
import { faults, subscribe } from "../injected.js";
import { isAdmin } from "../session.js";
import { amount, isCut, life, nodePicker, nodes, now, order, orderAndMove, select, selected } from "./control.js";

const SLOW_MS = 200, CLOCK_MS = 90_000;

const heal = () => order({ do: "heal" });

export const healAll = () => button("Heal all", heal);

export function createBar() {
  const list = el("span", {});
  const remedy = isAdmin() ? button("Heal the faults", heal) : el("small", {}, "Healing requires an admin token, or the command ", el("code", {}, "a3 dev heal"), ".");
  const root = el("aside", { class: "injected", "aria-label": "Injected faults", hidden: true },
    el("p", { role: "status" }, el("strong", {}, "Injected faults: "), list), remedy);
  subscribe(() => {
    root.hidden = !faults().length;
    text(list, `${faults().join("; ")}.`);
  });
  return root;
}

export function create() {
  const picker = nodePicker({ "aria-label": "Selected node", onchange: ({ target }) => select(Number(target.value)) });
  const buttons = actions(selected()).map((_, at) => button("", () => press(at)));
  const draw = () => {
    picker.draw();
    if (Number(picker.root.value) !== selected().node) picker.root.value = selected().node;
    actions(selected()).forEach(([label, request, isOn], at) => {
      text(buttons[at], label);
      buttons[at].disabled = !request;
      buttons[at].classList.toggle("on", !!isOn);
    });
  };
  return { root: el("div", { class: "faults", role: "group", "aria-label": "Faults" }, ...buttons), picker: picker.root, draw };
}

/** The label and the request of each button of a node. @param {import("../types").DevNode} row */
function actions(row) {
  const { node } = row, from = nodes().map(other => other.node).filter(other => other !== node);
  const isAlone = from.length && from.every(other => isCut(node, other));
  const slow = amount("slow_ms", node), clock = amount("clock_ms", node), disk = new Map(now.dev.faults.disks).get(node);
  const drops = now.dev.drops.includes(node);
  const ofDisk = (fault, label) => [disk === fault ? "Fix disk" : label, { do: "disk", node, fault: disk === fault ? null : fault }, disk === fault];
  const ofClock = (ms, label) => (clock * ms > 0 ? ["Fix clock", { do: "clock", node, ms: 0 }, true] : [label, { do: "clock", node, ms }]);
  return [
    row.pid ? ["Kill", { do: "kill", node }] : ["Start", { do: "start", node }, true],
    life(row) === "paused" ? ["Resume", { do: "start", node }, true] : ["Pause", row.pid && { do: "pause", node }],
    isAlone ? ["Reconnect", { do: "heal", node, from }, true] : ["Cut off", from.length && { do: "cut", node }],
    [slow ? "Speed up" : "Slow down", { do: "slow", node, ms: slow ? 0 : SLOW_MS }, slow],
    ofClock(CLOCK_MS, "Clock ahead"),
    ofClock(-CLOCK_MS, "Clock behind"),
    ofDisk("full", "Fill disk"),
    ofDisk("frozen", "Freeze disk"),
    drops ? ["Keep response", { do: "heal", node, only: "drop" }, true] : ["Drop response", { do: "drop", node }],
  ];
}

/** @param {number} at the index of the button */
function press(at) {
  const [, request] = actions(selected())[at], { node } = request;
  // The button that ends this fault must stay, even if the page shows another key next.
  select(node);
  const stopsOwn = node === now.own && ["kill", "pause"].includes(request.do);
  if (stopsOwn) orderAndMove(request);
  else order(request);
}
