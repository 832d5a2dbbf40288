/**
 * The view "Timeline": chooses a key for the workbench. The address is `#timeline/KEY`, so the key
 * stays selected when the page moves to another node.
 */
import * as address from "../address.js";
import { attribute, el, follow } from "../dom.js";
import { nameIn, nameOf, shown } from "../names.js";
import { now, receive, send } from "./control.js";
import { arrived, sources } from "./handover.js";
import { Workbench } from "./workbench.js";

const FIRST_KEY = "color";

const parts = {};
/** The selected key. Until there is one, the view waits for the first key that any client uses. */
let key = "", isAsking = false;

export function build(root) {
  const choose = name => name && (location.hash = `timeline/${name}`);
  parts.key = el("input", { class: "mono", "aria-label": "Key", required: true, maxlength: 1024, autocomplete: "off", autocapitalize: "off", spellcheck: "false", onchange: () => choose(nameOf(parts.key.value)) });
  parts.recent = el("select", { "aria-label": "Recent keys", onchange: () => choose(parts.recent.value) });
  parts.bench = new Workbench("timeline", [el("h2", {}, "Timeline of"), el("div", { class: "chooser compact" }, parts.key, parts.recent)], null, confirmKey);
  sources.typedKey = () => (isTyped() ? parts.key.value : undefined);
  root.append(parts.bench.root);
  list([]);
}

/** @param {string} rest of the address */
export function show(rest) {
  now.redraw = () => parts.bench.draw();
  key = nameIn(rest) || key;
  if (key) address.replace(`timeline/${key}`);
  parts.key.value = shown(key || FIRST_KEY);
  // The field cannot show every key exactly, so only a change of its text selects another key.
  parts.untouched = parts.key.value;
  parts.key.value = arrived.typedKey ?? parts.untouched;
  delete arrived.typedKey;
  parts.bench.open(key || FIRST_KEY);
}

const isTyped = () => parts.key.value !== (parts.untouched ?? "");

/** Selects the key in the field at once, because a tap on a button can come before the field's event. */
function confirmKey() {
  if (parts.key.value) show(isTyped() ? nameOf(parts.key.value) : key || FIRST_KEY);
  return parts.key.reportValidity();
}

/** @param {import("../types").Snapshot} snapshot */
export async function update(snapshot) {
  receive(snapshot);
  now.redraw();
  if (isAsking) return;
  isAsking = true;
  const { ok, body } = await send({ do: "keys" });
  isAsking = false;
  // Nothing may change under the user's hands, or after they have left the view.
  if (!ok || !body || !parts.key.offsetParent || document.activeElement === parts.recent) return;
  list(body);
  if (!key && body.length && document.activeElement !== parts.key && !isTyped()) show(body[0].path);
}

/** @param {{ key: string, path: string }[]} keys the newest first */
function list(keys) {
  follow(parts.recent, [{ key: "Recent keys", path: "" }, ...keys], one => one.path, one => el("option", { value: one.path }, one.key));
  parts.recent.value = "";
  attribute(parts.recent, "disabled", !keys.length);
}
