/**
 * Deletes all keys with a common beginning, after a question.
 */
import * as api from "./api.js";
import { button, el, replace, text } from "./dom.js";
import { count, counted } from "./format.js";
import { member, nameOf, shown } from "./names.js";
import { refused } from "./record.js";

/** @typedef {import("./names.js").Name} Name */

/** Keys in one batch, which is the limit of the API. */
const BATCH = 1000;
/** The question counts no further than this. */
const COUNTED_MAX = 20_000;

/** The keys, a page at a time. The last page may be a problem. @param {Name} prefix */
async function* pages(prefix) {
  let cursor;
  do {
    const answer = await api.list({ prefix, cursor, limit: BATCH });
    yield answer;
    cursor = answer.body?.next;
  } while (cursor);
}

/** Closes the question, because its list is gone. A deletion that runs keeps its "Stop". @param {Element} place */
export function dismiss(place) {
  if (!place.dataset.busy) replace(place);
}

/**
 * Asks in `place` whether to delete the keys, and then deletes them.
 * @param {Element} place @param {Name} prefix @param {() => void} done runs after the last deletion
 */
export async function ask(place, prefix, done) {
  if (place.dataset.busy) return;
  const said = el("div", { role: "status" }, "Counting the keys");
  const close = button("Cancel", () => replace(place));
  const remove = button("Delete", () => run(place, prefix, done), { class: "danger", disabled: true });
  const box = el("div", { class: "question" },
    el("p", {}, el("strong", {}, "Delete all keys that begin with ", el("code", {}, shown(prefix)), "?")),
    said, el("div", { class: "row" }, remove, close));
  replace(place, box);
  close.focus();
  let keys = 0, isMore = false;
  for await (const { ok, body, problem } of pages(prefix)) {
    if (!box.isConnected) return;
    if (!ok) return replace(said, refused(problem));
    keys += body.items.length;
    isMore = keys >= COUNTED_MAX && body.next !== null;
    if (isMore) break;
  }
  const number = `${isMore ? "More than " : ""}${counted(keys, "key")}`;
  text(said, keys ? `${number} will be deleted permanently.` : "No keys have this prefix.");
  text(remove, isMore ? "Delete them all" : `Delete ${number}`);
  remove.disabled = !keys;
}

/** Deletes page after page, until the end, a problem, or a press on "Stop". */
async function run(place, prefix, done) {
  let deleted = 0, isStopped = false, failure;
  const said = el("p", { role: "status" }, "Deleting");
  const stop = button("Stop", () => (isStopped = true));
  place.dataset.busy = "yes";
  replace(place, el("div", { class: "question" }, said, stop));
  for await (const page of pages(prefix)) {
    failure = page.problem ?? failure;
    if (isStopped || !page.ok) break;
    const ops = page.body.items.map(({ key, key_base64 }) => ({ op: "delete", ...member(nameOf(key, key_base64)) }));
    if (!ops.length) continue;
    const answer = await api.batch(ops);
    const problems = answer.ok ? answer.body.results.flatMap(({ problem }) => problem ?? []) : [answer.problem];
    failure = problems[0] ?? failure;
    if (!answer.ok) break;
    deleted += ops.length - problems.length;
    text(said, `Deleted ${count(deleted)}`);
  }
  delete place.dataset.busy;
  const end = failure ? "Some keys may be left." : isStopped ? "The other keys were not deleted." : "";
  replace(place, el("div", { class: "question" },
    el("p", { role: "status" }, `Deleted ${counted(deleted, "key")} that began with `, el("code", {}, shown(prefix)), `. ${end}`),
    failure && refused(failure),
    el("div", { class: "row" }, failure && button("Try again", () => run(place, prefix, done)), button("Close", () => replace(place)))));
  done();
}
