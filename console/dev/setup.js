/**
 * The offer to change a cluster that is not the one of the lessons. `a3 dev` makes the changes.
 */
import { button, el } from "../dom.js";
import { counted, listed } from "../format.js";
import { now, order, orderAndMove } from "./control.js";

const NODES = ["n1", "n2", "n3"];

/** How the cluster differs, or `undefined` if a lesson can begin. */
export function needed() {
  const { cluster } = now.snapshot, { running, error } = now.dev.setup ?? {};
  if (running) return { running };
  const members = cluster?.members.map(({ id }) => id) ?? NODES, rf = cluster?.rf ?? NODES.length;
  const missing = NODES.filter(id => !members.includes(id)), extra = members.filter(id => !NODES.includes(id));
  const changes = [
    missing.length && [`has no ${listed(missing)}`, `add ${listed(missing)}`],
    rf !== NODES.length && [`keeps ${rf === 2 ? "two copies" : counted(rf, "copy", "copies")}`, "change to three copies"],
    extra.length && [`also has ${listed(extra)}`, `remove ${listed(extra)}`],
  ].filter(Boolean);
  return changes.length ? { changes, error } : undefined;
}

/** @param {ReturnType<typeof needed>} need @param {() => void} leaveRun because the change ends the running lesson */
export function offer({ running, changes, error }, leaveRun) {
  const all = at => listed(changes.map(change => change[at]));
  const start = () => {
    leaveRun();
    (NODES.includes(`n${now.own}`) ? order : orderAndMove)({ do: "setup" });
  };
  return el("section", { class: "panel slide" },
    el("p", {}, "The lessons need the nodes n1, n2 and n3, and three copies of each key."),
    el("p", { role: "status" }, running ? "The cluster is being changed. This takes a few seconds." : `This cluster ${all(0)}. The change keeps your data.`),
    error && el("p", { class: "hint" }, error),
    el("div", { class: "row" }, button(running ? "Changing …" : all(1).replace(/./, first => first.toUpperCase()), start, { class: "primary", disabled: running })));
}
