/**
 * Shows the result of a request for a key: a record with its copies, a receipt, or a problem.
 */
import { button, el, row, table, text } from "./dom.js";
import { bytes, chip, chips, counted, listed, moment, state } from "./format.js";
import { bytesOf, isEditable, viewer } from "./value.js";

/** The timeout for the second press on "Delete", in milliseconds. */
const SURE_MS = 4000;

/** @typedef {import("./types").Problem} Problem */

/** A list of names and values. Names without a value are omitted. */
function facts(pairs) {
  const given = pairs.filter(([, value]) => value !== null && value !== undefined && value !== false);
  return el("dl", { class: "facts" }, ...given.map(([name, value]) => el("div", {}, el("dt", {}, name), el("dd", {}, value))));
}

/**
 * @param {object} record of `?view=record`
 * @param {{ edit: () => void, remove: () => void }} actions
 */
export function found(record, { edit, remove }) {
  const weak = !record.strict && el("p", { class: "hint" }, "A fallback stood in for an unreachable home replica.");
  return el("div", { class: "result" },
    el("h3", {}, state("ok", "found"), el("code", {}, record.key)),
    weak,
    facts([
      ["Version", el("code", {}, record.version)],
      ["Written", moment(record.written_ms)],
      ["Expires", record.expires_at_ms && moment(record.expires_at_ms)],
      ["Type", record.content_type],
      ["Size", bytes(record.bytes)],
    ]),
    viewer(record),
    el("div", { class: "row" }, editor(record, edit), button("Download", () => download(record)), remover(remove)),
    el("h4", {}, "Copies"),
    copies(record));
}

/** The button "Edit". A text field would change some values, so they cannot be edited. */
function editor({ value }, edit) {
  const reason = value === undefined ? "The value is not text" : isEditable(value) ? "" : "The value has mixed line endings, which editing would change";
  return button("Edit", edit, { disabled: !!reason, title: reason || false });
}

/** The button "Delete", which needs two presses. */
function remover(remove) {
  let timer;
  const calm = () => {
    delete once.dataset.sure;
    text(once, "Delete");
  };
  const once = button("Delete", () => {
    clearTimeout(timer);
    if (once.dataset.sure) return remove();
    once.dataset.sure = "yes";
    text(once, "Press again to delete");
    timer = setTimeout(calm, SURE_MS);
  }, { class: "danger" });
  return once;
}

/** The copy of each replica, compared with the version of the record. */
function copies(record) {
  const { whole, body } = table("Copies of the key", ["Node", "Holds", "Version"]);
  const homes = new Set(record.replicas);
  const silent = record.replicas.filter(node => !record.copies.some(copy => copy.node === node));
  for (const copy of record.copies) {
    body.append(row([chip(copy.node), !homes.has(copy.node) && el("small", {}, " fallback")], held(copy, record.version), el("code", {}, copy.version ?? "–")));
  }
  for (const node of silent) body.append(row(chip(node), record.partial ? state("quiet", "not asked") : state("bad", "no answer"), "–"));
  return whole;
}

function held(copy, newest) {
  if (copy.version === null) return state("warn", "nothing yet");
  if (copy.version === newest) return state("ok", "this version");
  return state("warn", copy.live ? "another version" : "a tombstone");
}

/** Saves the stored bytes as a file. */
function download(record) {
  const url = URL.createObjectURL(new Blob([bytesOf(record)], { type: "application/octet-stream" }));
  const link = el("a", { href: url, download: record.key.replace(/[^\w.-]+/g, "_") || "value" });
  link.click();
  setTimeout(() => URL.revokeObjectURL(url), 1000);
}

/** Shows which nodes have a write. @param {object} receipt @param {...Element} buttons */
export function receipt(receipt, ...buttons) {
  const hinted = Object.entries(receipt.hinted);
  return el("div", { class: "result" },
    el("h3", {}, state(receipt.strict ? "ok" : "warn", receipt.message), el("code", {}, receipt.key)),
    hinted.length > 0 && el("p", { class: "hint" }, `${listed(hinted.map(([home, fallback]) => `${fallback} stores it for ${home}`))}, and delivers it when ${hinted.length === 1 ? "that node is" : "those nodes are"} back.`),
    !receipt.strict && el("p", { class: "hint" }, "A majority of the home replicas does not have it yet, so conditions and linearizable reads may not see it."),
    facts([
      ["Version", el("code", {}, receipt.version)],
      ["On disk at", receipt.acked.length ? chips(receipt.acked) : "no home replica yet"],
      ["Home replicas", chips(receipt.replicas)],
      ["Consistency", receipt.consistency],
      ["Expires", receipt.expires_at_ms && moment(receipt.expires_at_ms)],
    ]),
    el("div", { class: "row" }, ...buttons));
}

/**
 * The cause of a failure, the outcome of a write, and what to do.
 * @param {Problem} problem @param {string} [key] @param {...Element} buttons
 */
export function refused(problem, key, ...buttons) {
  const outcome = {
    applied: "The write was applied.",
    not_applied: "Nothing was written.",
    unknown: "The write may or may not have been applied. It can still appear later, even if a read does not show it now.",
  }[problem.outcome];
  const soft = [404, 412].includes(problem.status);
  const repeats = problem.status === 404 || sentence(problem.detail).startsWith(problem.title);
  return el("div", { class: "result" },
    el("h3", {}, state(soft ? "warn" : "bad", problem.code.replaceAll("-", " ")), key && el("code", {}, key)),
    el("p", {}, !repeats && el("strong", {}, `${problem.title}. `), sentence(problem.detail)),
    outcome && el("p", {}, outcome),
    problem.retryable && el("p", {}, "The same request may succeed later."),
    facts([
      ...(problem.parameters ?? []).map(({ name, reason }) => [name, reason]),
      ["Failed", problem.failed?.length ? listed(problem.failed.map(({ node, reason }) => `${node}: ${reason}`)) : null],
      ["Status", problem.status || null],
      ["Request", problem.request_id && el("code", {}, problem.request_id)],
    ]),
    el("div", { class: "row" }, ...buttons));
}

function sentence(words = "") {
  return words && `${words[0].toUpperCase()}${words.slice(1)}${/[.!?]$/.test(words) ? "" : "."}`;
}

/** The home replicas of a key. @param {{ slot: string, home_replicas: string[] }} placement */
export function place(placement) {
  return facts([["Slot", placement.slot], ["Home replicas", chips(placement.home_replicas)], ["Copies", counted(placement.home_replicas.length, "node")]]);
}
