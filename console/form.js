/**
 * The form for a new key, and for a new value of a key. What was typed stays as a draft until it is
 * stored or canceled.
 */
import { button, choice, el, field, replace, text } from "./dom.js";
import { moment } from "./format.js";
import { nameOf, shown } from "./names.js";
import { lineEnd } from "./value.js";

/** @typedef {import("./names.js").Name} Name */

const TEXT = "text/plain; charset=utf-8";
const TYPES = [TEXT, "application/json", "application/octet-stream"];
const CONDITIONS = [["absent", "only if there is no value"], ["", "always"], ["present", "only if there is a value"], ["version", "only if the version is …"]];
const FIELDS = ["key", "value", "type", "ttl", "condition", "version"];

const parts = {};
/** The record that is edited. @type {{ name: Name, lineEnd: string, expires_at_ms?: number } | null} */
let edited = null;
/** The drafts that are not in the form, by the name of their record. A new key has the empty name. */
export const drafts = new Map();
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
  parts.key = el("input", { id: "key", class: "mono", autocomplete: "off", autocapitalize: "off", spellcheck: "false", maxlength: 1024, required: true });
  parts.value = el("textarea", { id: "value", class: "mono", rows: 8, spellcheck: "false" });
  parts.type = el("input", { id: "type", list: "types", autocomplete: "off" });
  parts.ttl = el("input", { id: "ttl", autocomplete: "off" });
  parts.expiry = el("small", { id: "expiry" });
  parts.ttl.setAttribute("aria-describedby", "expiry");
  parts.condition = choice(CONDITIONS, { id: "condition", onchange: conditionChanged });
  parts.version = el("input", { id: "version", class: "mono", autocomplete: "off", spellcheck: "false", pattern: ".*\\S.*" });
  parts.versionField = field("Version", parts.version);
  parts.form = el("form", { id: "form", hidden: true, oninput: () => (parts.isChanged = true), onsubmit: event => {
    event.preventDefault();
    store(what());
  } },
    parts.title,
    field("Key", parts.key, "Any text. A slash makes a folder."),
    field("Value", parts.value),
    el("datalist", { id: "types" }, ...TYPES.map(value => el("option", { value }))),
    el("div", { class: "pair" }, field("Content type", parts.type), el("div", {}, field("Expires in", parts.ttl), parts.expiry)),
    field("Store", parts.condition), parts.versionField,
    el("div", { class: "row" }, el("button", { class: "primary" }, "Store"), button("Cancel", () => {
      discard();
      cancel();
    })));
  addEventListener("beforeunload", guard);
  return [parts.drafts, parts.form];
}

/** Makes the browser ask before it leaves a draft behind. */
export const guard = event => (parts.isChanged || drafts.size) && event.preventDefault();

/** What the form shows. */
export const draft = () => ({ edited, ...Object.fromEntries(FIELDS.map(name => [name, parts[name].value])) });
const idOf = ({ edited }) => edited?.name ?? "";
export const openId = () => (parts.form.hidden ? undefined : idOf({ edited }));

/** Opens the form with the draft of this record, or else with `fresh`. @param {Name} id */
export function resume(id, fresh) {
  close();
  const given = drafts.get(id) ?? fresh;
  parts.isChanged = drafts.delete(id);
  listDrafts();
  edited = given.edited;
  for (const name of FIELDS) parts[name].value = given[name] ?? "";
  parts.key.readOnly = !!edited;
  showExpiry(edited?.expires_at_ms);
  conditionChanged();
  text(parts.title, edited ? "Edit" : "New key");
  parts.form.hidden = false;
  (edited ? parts.value : parts.key).focus();
}

export function listDrafts() {
  const links = [...drafts].map(([id, { key }]) => button(key || "untitled", () => parts.chosen(id), { class: "link mono" }));
  replace(parts.drafts, links.length > 0 && "Not stored yet: ", ...links);
}

function showExpiry(expires) {
  parts.ttl.required = false;
  parts.ttl.placeholder = expires ? "unchanged" : "never";
  parts.expiry.replaceChildren(...(expires ? ["It expires at ", moment(expires), ". Type “never” to keep it forever."] : ["Such as 60s, 15m, 24h."]));
}

/** Requires a new expiry time, because that of the draft has passed. */
export function askForExpiry(sent) {
  if (idOf(sent) !== edited?.name) return;
  Object.assign(parts.ttl, { required: true, placeholder: "" });
  text(parts.expiry, "The key has expired. Type a new time, such as 15m, or “never”.");
  parts.ttl.focus();
}

function conditionChanged() {
  parts.version.required = parts.condition.value === "version";
  parts.versionField.hidden = !parts.version.required;
}

/** Opens the form for a new key, with what was typed there last. @param {Name} folder */
export function create(folder) {
  resume("", { edited: null, key: shown(folder), type: TEXT, condition: "absent" });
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

/** Notes that the present value was seen, so that the next write may replace it. */
export function seen(name, { version, expires_at_ms }) {
  if (edited?.name !== name) return;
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
