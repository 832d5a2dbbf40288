/**
 * The form for a new key, and for a new value of a key. It keeps what was typed until it is stored.
 */
import { button, choice, el, field, text } from "./dom.js";
import { moment } from "./format.js";
import { nameOf, shown } from "./names.js";
import { lineEnd } from "./value.js";

/** @typedef {import("./names.js").Name} Name */

const TEXT = "text/plain; charset=utf-8";
const TYPES = [TEXT, "application/json", "application/octet-stream"];
const CONDITIONS = [["absent", "only if there is no value"], ["", "always"], ["present", "only if there is a value"], ["version", "only if the version is …"]];

const parts = {};
/** The record that is edited, and its name. @type {{ name: Name, record: object } | null} */
let edited = null;
/** Milliseconds by which the node's clock is ahead of the browser's. */
let ahead = 0;

/**
 * @param {(what: object) => void} store gets the operands of `api.write`
 * @param {() => void} cancel runs when the form was closed without a write
 */
export function build(store, cancel) {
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
  parts.form = el("form", { id: "form", hidden: true, onsubmit: event => {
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
      close();
      cancel();
    })));
  clear();
  return parts.form;
}

function clear() {
  edited = null;
  fill({ key: "", value: "", content_type: TEXT, condition: "absent", version: "" });
}

function fill({ key, value, content_type: type, condition, version, expires_at_ms: expires }) {
  parts.key.value = key;
  parts.key.readOnly = !!edited;
  parts.value.value = value;
  parts.type.value = type;
  parts.ttl.value = "";
  showExpiry(expires);
  parts.condition.value = condition;
  parts.version.value = version;
  conditionChanged();
}

function showExpiry(expires) {
  parts.ttl.placeholder = expires ? "unchanged" : "never";
  parts.expiry.replaceChildren(...(expires ? ["It expires at ", moment(expires), ". Type “none” to keep it forever."] : ["Such as 60s, 15m, 24h."]));
}

function conditionChanged() {
  parts.version.required = parts.condition.value === "version";
  parts.versionField.hidden = !parts.version.required;
}

/** Opens the form for a new key, with what was typed there last. @param {Name} folder */
export function create(folder) {
  if (edited) clear();
  if (!parts.value.value) parts.key.value = shown(folder);
  text(parts.title, "New key");
  parts.form.hidden = false;
  parts.key.focus();
}

/**
 * Opens the form with a record. It keeps the type and the expiry time. Its condition rejects the
 * write if the key has changed since.
 * @param {Name} name @param {object} record
 */
export function edit(name, record) {
  edited = { name, record };
  fill({ ...record, key: shown(name), condition: "version" });
  text(parts.title, "Edit");
  parts.form.hidden = false;
  parts.value.focus();
}

export function close() {
  parts.form.hidden = true;
}

/** Empties the form after its content was stored. */
export function stored() {
  clear();
  close();
}

/** Notes that the present value was seen, so that the next write may replace it. */
export function seen(name, { version, expires_at_ms }) {
  if (edited?.name !== name) return;
  parts.version.value = version;
  edited.record = { ...edited.record, expires_at_ms };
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
    value: parts.value.value.replaceAll("\n", lineEnd(edited?.record.value ?? "")),
    content_type: parts.type.value.trim(),
    ttl: ttl(parts.ttl.value.trim()),
    ...conditions[parts.condition.value],
  };
}

/** The time to live. Without a new one, an edited value keeps its expiry time. */
function ttl(typed) {
  if (typed === "none") return "";
  return typed || (edited?.record.expires_at_ms ? "keep" : "");
}

/** The time that a record has left to live. @param {object} [record] by default, the edited one */
export function remainingTtl(record = edited?.record) {
  const expires = record?.expires_at_ms;
  if (!expires) return "";
  return `${Math.max(1, Math.round(expires - Date.now() - ahead))}ms`;
}
