/**
 * The view "Network": the truth beside this node's view, faults, clients and the last trace.
 */
import { ask } from "../api.js";
import { condition } from "../cluster.js";
import { attribute, button, el, empty, follow, panel, replace, text } from "../dom.js";
import { chip, colour, counted, say } from "../format.js";
import * as clients from "./clients.js";
import { accept, address, amount, isCut, life, move, nodes, now, order, receive, refuge, warn } from "./control.js";
import * as picture from "./picture.js";
import { diagram } from "./trace.js";
import { inline } from "./words.js";

const SLOW_MS = 200, CLOCK_MS = 90_000, TRACED = "/kv/traced?trace=true";

/** The clients' figures change twice a second, so they are also fetched between two snapshots. */
const BETWEEN_MS = 500;

const parts = {};
/** The trace on the page. */
let drawn = "", isAsking = false;

export function build(root) {
  parts.picture = picture.create();
  parts.cards = el("div", { class: "views" });
  parts.trace = el("div", {}, empty("No request has been traced on this node yet", "Press a button, or add --trace to a3 put or a3 get."));
  const seen = panel("", parts.cards);
  parts.title = seen.querySelector("h2");
  const buttons = (...all) => el("div", { class: "row" }, ...all);
  root.append(
    el("div", { class: "split" },
      panel("The network as it is", [parts.picture, el("p", { class: "legend" }, "Click a line to cut it, and again to restore it.")],
        buttons(button("Add a node", () => order({ do: "add" })), button("Heal all", () => order({ do: "heal" })))),
      seen),
    clients.create(),
    panel("Inside one request", parts.trace, buttons(
      button("Trace a write", () => ask("PUT", TRACED, { body: new Date().toISOString() }).then(onTraced)),
      button("Trace a read", () => ask("GET", TRACED).then(onTraced)))));
}

/** A request that its token does not allow has no trace. @param {import("../types").Answer} answer */
const onTraced = ({ status, problem }) => (status === 403 ? warn(problem.detail) : lastTrace());

export const show = () => (now.redraw = draw);

/** @param {import("../types").Snapshot} snapshot */
export function update(snapshot) {
  receive(snapshot);
  draw();
  lastTrace();
  if (now.dev.load?.running) setTimeout(() => ask("GET", "/dev").then(accept), BETWEEN_MS);
}

function draw() {
  picture.draw(parts.picture);
  text(parts.title, `The cluster as n${now.own} sees it`);
  follow(parts.cards, nodes(), row => String(row.node), card, refresh);
  clients.draw();
}

/** The label and the request of each button of a node. @param {import("../types").DevNode} row */
function actions(row) {
  const { node } = row, from = nodes().map(other => other.node).filter(other => other !== node);
  const isAlone = from.length && from.every(other => isCut(node, other));
  const slow = amount("slow_ms", node), clock = amount("clock_ms", node), disk = new Map(now.dev.faults.disks).get(node);
  const drops = now.dev.drops.includes(node);
  const ofDisk = (fault, label) => [disk === fault ? "Fix disk" : label, { do: "disk", node, fault: disk === fault ? null : fault }, disk === fault];
  return [
    row.pid ? ["Kill", { do: "kill", node }] : ["Start", { do: "start", node }, true],
    life(row) === "paused" ? ["Resume", { do: "start", node }, true] : ["Pause", row.pid && { do: "pause", node }],
    isAlone ? ["Reconnect", { do: "heal", node, from }, true] : ["Cut off", from.length && { do: "cut", node }],
    [slow ? "Speed up" : "Slow down", { do: "slow", node, ms: slow ? 0 : SLOW_MS }, slow],
    [clock ? "Fix clock" : "Wrong clock", { do: "clock", node, ms: clock ? 0 : CLOCK_MS }, clock],
    ofDisk("full", "Fill disk"),
    ofDisk("frozen", "Freeze disk"),
    drops ? ["Keep response", { do: "heal", node, only: "drop" }, true] : ["Drop response", { do: "drop", node }],
  ];
}

function card(row) {
  const name = `n${row.node}`;
  const press = at => {
    const [, request] = actions(nodes().find(({ node }) => node === row.node))[at];
    const endsOwn = row.node === now.own && ["kill", "pause"].includes(request.do);
    if (endsOwn && !refuge([row.node])) return warn(`${name} is the last node that serves this page. Start another node first.`);
    order(request);
    if (endsOwn) move([row.node]);
  };
  return el("article", { class: colour(name), "aria-label": `Faults of ${name}` },
    el("header", {}, el("h3", {}, chip(name)), el("span", { class: "is" }), el("span", { class: "quiet" })),
    el("div", { class: "row" }, ...actions(row).map((_, at) => button("", () => press(at))), el("a", { target: "_blank" })));
}

function refresh(node, row) {
  const [, is, note] = node.firstChild.children, link = node.querySelector("a");
  const member = now.snapshot.cluster?.members.find(({ id }) => id === `n${row.node}`);
  const [kind, word] = member ? condition(member) : ["quiet", "not a member"];
  say(is, kind, word);
  const said = [surprise(row, kind), member?.hints_owed && `${counted(member.hints_owed, "*hint* waits", "*hints* wait")} for it.`].filter(Boolean).join(" ");
  if (note.dataset.said !== said) replace(note, ...inline(said, { hints: "hint" }));
  note.dataset.said = said;
  const isOther = row.node !== now.own;
  text(link, !isOther ? "this node" : life(row) === "running" ? "Open its view" : "");
  attribute(link, "href", isOther && life(row) === "running" && address(row));
  actions(row).forEach(([label, request, isOn], at) => {
    const one = node.lastChild.children[at];
    text(one, label);
    one.disabled = !request;
    one.classList.toggle("on", !!isOn);
  });
}

/** Explains where this node's view differs from the truth. */
function surprise(row, kind) {
  const own = `n${now.own}`, state = life(row), cut = isCut(now.own, row.node);
  if (kind === "bad" && state === "running" && cut) return `But it runs: ${own} cannot tell a cut from a crash.`;
  if (kind === "bad" && state === "paused") return `But it is only paused, and ${own} cannot know.`;
  return kind === "ok" && state !== "running" ? `But it is ${state}. ${own} has not noticed yet.` : "";
}

async function lastTrace() {
  if (isAsking) return;
  isAsking = true;
  const trace = (await ask("GET", "/traces")).body?.traces?.[0];
  isAsking = false;
  const key = `${trace?.id} ${trace?.steps.length}`;
  if (trace && key !== drawn) replace(parts.trace, diagram(trace));
  drawn = key;
}
