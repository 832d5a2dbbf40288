/**
 * The list of folders and keys on the left. A folder has the keys with a common beginning, up to a
 * slash.
 */
import * as api from "./api.js";
import { attribute, button, el, empty, field, follow, panel, row, table } from "./dom.js";
import { bytes, duration, state } from "./format.js";
import { SLASH, folderOf, nameOf, shown } from "./names.js";
import * as removal from "./removal.js";
import * as session from "./session.js";

/** @typedef {import("./names.js").Name} Name */

const PAGE = 100;
/** Milliseconds without typing before the keys are listed. */
const TYPING_MS = 150;

const parts = {};
/** The beginning of all listed keys. @type {Name} */
let prefix = "";
/** @type {Name | undefined} */
let selected;

/**
 * @param {{ open: (name: Name) => void, create: (folder: Name) => void, level: () => string, moved: () => void }} view
 *   `level` returns the selected consistency level, and `moved` runs when a prefix is listed
 */
export function build({ open, create, level, moved }) {
  Object.assign(parts, { open, level, moved });
  parts.find = el("input", { id: "find", class: "mono", type: "search", placeholder: "all keys", maxlength: 1024, autocomplete: "off", autocapitalize: "off", spellcheck: "false", oninput: typed });
  parts.up = button("Up", () => enter(folderOf(prefix)), { "aria-label": "One folder up" });
  const { whole, body } = table("Folders and keys", ["Name", "#Size", "Type", "Expires in"]);
  Object.assign(parts, { whole, body, notes: el("div", { role: "status" }), question: el("div", { tabindex: -1 }) });
  parts.more = button("More", () => load(1, parts.pages));
  parts.remove = button("Delete all of these", () => removal.ask(parts.question, prefix, () => list()), { class: "danger" });
  const search = el("form", { class: "row", role: "search", onsubmit: event => {
    event.preventDefault();
    submitted();
  } }, parts.up, field("Key or prefix", parts.find), el("button", {}, "Open"));
  return panel("Keys", [search, parts.notes, whole, el("div", { class: "row" }, parts.more, parts.remove), parts.question],
    button("New key", () => create(folder()), { class: "primary" }));
}

/** The prefix of the list. */
export const listed = () => prefix;

/** @param {Name} name */
function setPrefix(name) {
  if (name !== prefix) removal.dismiss(parts.question);
  prefix = name;
}

function typed() {
  setPrefix(nameOf(parts.find.value));
  clearTimeout(parts.typing);
  parts.typing = setTimeout(list, TYPING_MS);
}

/** Opens the typed key, unless the list shows that it is only the beginning of others. */
async function submitted() {
  const name = prefix;
  await list();
  if (!name || name !== prefix) return;
  const [page] = parts.pages ?? [], isKey = page?.items.some(item => nameOf(item.key, item.key_base64) === name);
  if (!page || isKey || page.unreachable_slots?.length) parts.open(name);
  else parts.body.querySelector("button")?.focus();
}

/** Lists the keys that begin with a name, which may be that of a folder. @param {Name} name */
export function enter(name) {
  setPrefix(name);
  parts.find.value = shown(name);
  return list();
}

/** Marks a key. If it is elsewhere, its folder is listed. @param {Name} name */
export function select(name) {
  selected = name;
  if (!parts.asked || !name.startsWith(prefix)) enter(folderOf(name));
  for (const key of parts.body.querySelectorAll("[data-name]")) attribute(key, "aria-current", key.dataset.name === name && "true");
}

/** Shows the first page. */
export function list() {
  clearTimeout(parts.typing);
  parts.moved();
  return load(1);
}

/** Fetches the pages that are shown again, unless the user waits for others. */
export const refresh = () => parts.isLoading || load(parts.pages?.length || 1);

/** Shows some pages, and `count` more. @param {number} count @param {object[]} [kept] */
async function load(count, kept = []) {
  const mine = (parts.asked = Symbol()), pages = [...kept], wanted = prefix;
  let answer, cursor = pages.at(-1)?.next;
  // A listing has no level above a quorum.
  const consistency = parts.level() === "one" ? "one" : undefined;
  parts.isLoading = true;
  await session.known;
  do {
    answer = permitted() ?? await api.list({ prefix, delimiter: SLASH, limit: PAGE, partial: true, cursor, consistency });
    if (parts.asked !== mine || prefix !== wanted) return;
    cursor = answer.body?.next;
    // A page without keys is not the end: the node examines a limited number of keys for each.
    if (answer.ok && answer.body.items.length + answer.body.common_prefixes.length) pages.push(answer.body);
  } while (cursor && pages.length < kept.length + count);
  parts.isLoading = false;
  // One failed refresh must not cost the user the pages that they have opened.
  if (answer.ok || count === 1) {
    parts.pages = pages;
    draw(pages);
    parts.more.hidden = !cursor;
  }
  parts.up.disabled = parts.remove.disabled = !prefix;
  parts.whole.hidden = !parts.body.childElementCount;
  follow(parts.notes, notes(answer, consistency).filter(Boolean), note => note.textContent, note => note);
}

/** A page with the prefixes of the token below this folder, if the token may not list the folder itself. */
function permitted() {
  const below = session.readable().filter(name => name.startsWith(prefix));
  if (!below.length || session.mayRead(prefix)) return undefined;
  return { ok: true, body: { items: [], common_prefixes: below.map(name => ({ prefix: shown(name) })) } };
}

/** Folders are above the keys, whatever page they are on. A row keeps its button, which may have the focus. */
function draw(pages) {
  const all = [
    ...pages.flatMap(page => page.common_prefixes).map(one => [nameOf(one.prefix, one.prefix_base64)]),
    ...pages.flatMap(page => page.items).map(item => [nameOf(item.key, item.key_base64), item]),
  ].map(([name, item]) => ({ id: `${folder()} ${name}`, made: item ? keyRow(name, item) : folderRow(name) }));
  follow(parts.body, all, ({ id }) => id, ({ made }) => made, (old, { made }) => {
    [...made.cells].forEach((cell, at) => at && !cell.isEqualNode(old.cells[at]) && old.cells[at].replaceWith(cell));
  });
}

const folder = () => (prefix.endsWith(SLASH) ? prefix : folderOf(prefix));

const inside = name => shown(name.slice(folder().length)) || shown(name);

function folderRow(name) {
  return row(button(inside(name), () => enter(name), { class: "link mono", title: shown(name) }), "", "folder", "");
}

function keyRow(name, { bytes: size, content_type: type, expires_at_ms: expires, damaged }) {
  const open = button(inside(name), () => parts.open(name), { class: "link mono", title: shown(name), "data-name": name, "aria-current": name === selected && "true" });
  if (damaged) return row(open, "", state("bad", "damaged"), "");
  const left = expires && el("time", { datetime: new Date(expires).toISOString(), title: new Date(expires).toISOString() }, duration(Math.max(0, expires - Date.now())));
  return row(open, bytes(size), el("span", { title: type }, type.split(";")[0]), left);
}

function notes({ ok, body, problem }, consistency) {
  if (!ok) return [empty(problem.title, problem.detail)];
  const missing = body.unreachable_slots?.length ?? 0;
  const none = !parts.body.childElementCount && !missing;
  const advice = consistency ? "" : " The consistency level “one” needs only one replica of each.";
  return [
    missing > 0 && el("p", { class: "hint" }, `Keys are missing here: too few replicas of ${missing} of 256 slots can be reached.${advice} You can still open a key by its name.`),
    consistency && el("p", { class: "quiet" }, "At the level “one”, this list may be stale."),
    none && (prefix ? empty("No keys have this prefix") : empty("There are no keys yet", "Store the first one with “New key”.")),
  ];
}
