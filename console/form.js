/**
 * The form for a new key, and for a new value of a key. What was typed stays as a draft until it is
 * stored or canceled.
 */
import { attribute, button, choice, el, field, replace, text } from "./dom.js";
import { moment } from "./format.js";
import { nameOf, shown } from "./names.js";
import { mayRead } from "./session.js";
import { lineEnd } from "./value.js";

/**
 * @typedef {import("./names.js").Name} Name
 * @typedef {{ drafts: [Name, object][], open?: Name }} Bundle drafts for another page, and the one in the form
 */

/** The name of the draft of a new key. */
export const NEW_KEY = "";
const TEXT = "text/plain; charset=utf-8";
const TYPES = [TEXT, "application/json", "application/octet-stream"];
const CONDITIONS = [["absent", "only if there is no value"], ["", "always"], ["present", "only if there is a value"], ["version", "only if the version is …"]];
const FIELDS = ["key", "value", "type", "ttl", "condition", "version"];

const parts = {};
/** The record that is edited. @type {{ name: Name, lineEnd: string, expires_at_ms?: number } | null} */
let edited = null;
/** The drafts that are not in the form, by the name of their record. */
const drafts = new Map();
/** Milliseconds by which the node's clock is ahead of the browser's. */
let ahead = 0;

/**
 * @param {(what: object) => void} store gets the operands of `api.write`
 * @param {() => void} cancel runs when the form was closed without a write
 * @param {(id: Name) => void} chosen runs when a draft is selected
 */
export function build(store, cancel, chosen) {
  parts.chosen = chosen;
  parts.drafts = el("p", { id: "drafts", class: "hint" });
  parts.title = el("h3", {});
  parts.key = el("input", { id: "key", class: "mono", autocomplete: "off", autocapitalize: "off", spellcheck: "false", required: true });
  parts.value = el("textarea", { id: "value", class: "mono", rows: 8, autocomplete: "off", spellcheck: "false" });
  parts.type = el("input", { id: "type", list: "types", autocomplete: "off" });
  parts.ttl = el("input", { id: "ttl", autocomplete: "off" });
  parts.expiry = el("small", { id: "expiry" });
  parts.ttl.setAttribute("aria-describedby", "expiry");
  parts.condition = choice(CONDITIONS, { id: "condition", onchange: conditionChanged });
  parts.version = el("input", { id: "version", class: "mono", autocomplete: "off", spellcheck: "false", pattern: ".*\\S.*" });
  parts.versionField = field("Version", parts.version);
  parts.store = el("button", { class: "primary" }, "Store");
  parts.form = el("form", { id: "form", hidden: true, oninput: () => (parts.isChanged = true), onsubmit: event => {
    event.preventDefault();
    store(what());
  } },
    parts.title,
    field("Key", parts.key, "Any text. A slash makes a folder."),
    field("Value", parts.value),
    el("datalist", { id: "types" }, ...TYPES.map(value => el("option", { value }))),
    el("div", { class: "pair" }, field("Content type", parts.type), el("div", {}, field("Expires in", parts.ttl), parts.expiry)),
    field("Store", parts.condition, "A write with a condition is always linearizable."), parts.versionField,
    el("div", { class: "row" }, parts.store, button("Cancel", () => {
      discard();
      cancel();
    })));
  addEventListener("beforeunload", guard);
  return [parts.drafts, parts.form];
}

/** Makes the browser ask before it leaves a draft behind. */
export const guard = event => unsaved().size > 0 && event.preventDefault();

/** What the form shows. */
export const draft = () => ({ edited, ...Object.fromEntries(FIELDS.map(name => [name, parts[name].value])) });
const idOf = ({ edited }) => edited?.name ?? NEW_KEY;
export const openId = () => (parts.form.hidden ? undefined : idOf({ edited }));

/** All that was typed and not stored. @returns {Map<Name, object>} */
export const unsaved = () => new Map(parts.isChanged ? [...drafts, [openId(), draft()]] : drafts);

/** The drafts and the open form, for another page. @returns {Bundle} */
export function bundle() {
  const open = openId();
  return { drafts: open === undefined ? [...drafts] : [...drafts, [open, draft()]], open };
}

/**
 * Adds the drafts of another page. That page may have had another token, so the drafts of keys that
 * this one may not read are dropped. Returns whether the draft of that page's form was added.
 * @param {Bundle} other
 */
export function adopt(other) {
  for (const [id, one] of other.drafts) {
    const name = one.edited?.name ?? nameOf(one.key);
    if (!name || mayRead(name)) drafts.set(id, one);
  }
  listDrafts();
  return drafts.has(other.open);
}

/** Shows that a write is on its way. A disabled button would lose the focus. @param {boolean} isBusy */
export function showBusy(isBusy) {
  text(parts.store, isBusy ? "Storing…" : "Store");
  attribute(parts.store, "aria-disabled", isBusy && "true");
}

/** Opens the form with the draft of this record, or else with `fresh`. @param {Name} id */
export function resume(id, fresh) {
  close();
  const given = drafts.get(id) ?? fresh;
  parts.isChanged = drafts.delete(id);
  listDrafts();
  edited = given.edited;
  for (const name of FIELDS) parts[name].value = given[name] ?? "";
  if (edited) parts.key.value = shown(edited.name);
  parts.key.readOnly = !!edited;
  showExpiry(edited?.expires_at_ms);
  conditionChanged();
  text(parts.title, edited ? "Edit" : "New key");
  parts.form.hidden = false;
  (edited ? parts.value : parts.key).focus();
}

function listDrafts() {
  const links = [...drafts].map(([id, { key }]) => button(key || "untitled", () => parts.chosen(id), { class: "link mono" }));
  replace(parts.drafts, links.length > 0 && "Not stored yet: ", ...links);
}

function showExpiry(expires) {
  parts.ttl.required = false;
  parts.ttl.placeholder = expires ? "unchanged" : "never";
  parts.expiry.replaceChildren(...(expires ? ["It expires at ", moment(expires), ". Type “never” to keep it forever."] : ["Such as 60s, 15m, 24h."]));
}

/** Requires a new expiry time, because there is none to keep. */
export function askForExpiry(sent) {
  if (idOf(sent) !== openId()) return;
  Object.assign(parts.ttl, { required: true, placeholder: "" });
  const why = edited ? "The key has expired." : "A new key has no expiry time to keep.";
  text(parts.expiry, `${why} Type a new time, such as 15m, or “never”.`);
  parts.ttl.focus();
  parts.expiry.scrollIntoView({ block: "nearest" });
}

function conditionChanged() {
  parts.version.required = parts.condition.value === "version";
  parts.versionField.hidden = !parts.version.required;
}

/** Opens the form for a new key, with what was typed there last. @param {Name} folder */
export function create(folder) {
  resume(NEW_KEY, { edited: null, key: shown(folder), type: TEXT, condition: "absent" });
}

/**
 * Opens the form with a record. It keeps the type and the expiry time. Its condition rejects the
 * write if the key has changed since.
 * @param {Name} name @param {object} record
 */
export function edit(name, { value, content_type: type, version, expires_at_ms }) {
  resume(name, { edited: { name, lineEnd: lineEnd(value), expires_at_ms }, key: shown(name), value, type, condition: "version", version });
}

/** Hides the form, and keeps what was typed. */
export function close() {
  if (parts.isChanged) drafts.set(openId(), draft());
  discard();
}

function discard() {
  parts.isChanged = false;
  parts.form.hidden = true;
  edited = null;
  listDrafts();
}

/** Forgets a draft that was stored, unless more was typed meanwhile. */
export function stored(sent) {
  const isSent = other => FIELDS.every(name => other?.[name] === sent[name]);
  if (isSent(drafts.get(idOf(sent)))) drafts.delete(idOf(sent));
  if (isSent(draft())) discard();
  else listDrafts();
}

export function storeAlways() {
  parts.condition.value = "";
  conditionChanged();
  parts.form.requestSubmit();
}

/**
 * Lets the next write replace the current value, which the user has asked to see.
 * @param {Name} name @param {{ version?: string, expires_at_ms?: number }} record empty if the key has no value
 */
export function seen(name, { version, expires_at_ms }) {
  if (edited?.name !== name) return;
  if (!version) {
    if (parts.condition.value === "version") parts.condition.value = "absent";
    return conditionChanged();
  }
  parts.version.value = version;
  edited.expires_at_ms = expires_at_ms;
  showExpiry(expires_at_ms);
}

/** Takes the node's time, which decides when a value expires. @param {number} now_ms */
export function tick(now_ms) {
  ahead = now_ms - Date.now();
}

/** The write that the form describes, for `api.write`. */
function what() {
  const conditions = { absent: { if_none_match: "*" }, present: { if_match: "*" }, version: { if_match: parts.version.value.trim() } };
  return {
    name: edited?.name ?? nameOf(parts.key.value),
    value: parts.value.value.replaceAll("\n", edited?.lineEnd ?? "\n"),
    content_type: parts.type.value.trim(),
    ttl: ttl(parts.ttl.value.trim()),
    ...conditions[parts.condition.value],
  };
}

/** The time to live. Without a new one, an edited value keeps its expiry time. */
function ttl(typed) {
  if (/^(never|none)$/i.test(typed)) return "";
  return typed || (edited?.expires_at_ms ? "keep" : "");
}

/** The time that a record has left to live, or undefined if it has expired. */
export function remainingTtl({ expires_at_ms: expires }) {
  if (!expires) return "";
  const left = Math.round(expires - Date.now() - ahead);
  return left > 0 ? `${left}ms` : undefined;
}
