/**
 * The view "Keys": folders and keys on the left, the selected record or the form on the right.
 */
import * as address from "./address.js";
import * as api from "./api.js";
import { button, choice, el, empty, holdFocus, panel, replace } from "./dom.js";
import * as drafts from "./drafts.js";
import * as folders from "./folders.js";
import * as form from "./form.js";
import { folderOf, nameIn, nameOf, shown } from "./names.js";
import * as record from "./record.js";

/** @typedef {import("./names.js").Name} Name */

const LEVELS = [["", "quorum (default)"], ["one", "one"], ["all", "all"], ["linearizable", "linearizable"]];
/** The pause between two refreshes: in milliseconds, and in durations of the last one, to spare a large cluster. */
const PAUSE_MS = 1_500, PAUSE_FACTOR = 10;
/** In the address, this separates the open key from the listed prefix. */
const PREFIX = "?prefix=";

const parts = {};
/** The key that is shown. @type {Name | undefined} */
let current;
/** The last read: its key, the version that it found, and the element that shows it. */
let seen;
let refreshAt = 0;

export function build(root) {
  parts.level = choice(LEVELS, { id: "level", onchange: levelChanged });
  parts.result = el("div", { "aria-live": "polite", id: "result", tabindex: -1 }, none());
  const panels = [
    folders.build({ open, create, level: () => parts.level.value, moved: saveAddress }),
    panel("Record", [...form.build(store, cancel, resume), parts.result], el("label", {}, "Consistency", parts.level)),
  ];
  for (const one of panels) one.tabIndex = -1;
  root.append(el("div", { class: "split keys" }, ...panels));
  holdFocus(root);
  drafts.install(restore);
}

function levelChanged() {
  folders.list();
  // Below an open form, the read would replace the reason why the write has failed.
  if (current && (form.openId() === undefined || seen?.view.isConnected)) read(current);
}

const none = () => empty("No key is open", "Select one on the left, or store a new one.");

/** Opens the key and the folder that a link or the address names. @param {string} place */
export function show(place) {
  const [key, prefix] = place.split(PREFIX).map(nameIn);
  if (key && key !== current) open(key);
  if (prefix === undefined) folders.list();
  else folders.enter(prefix);
}

/** Puts the open key and the listed prefix into the address, so that a reload shows them again. */
function saveAddress() {
  // The user may have selected another view meanwhile.
  if (!location.hash.startsWith("#keys")) return;
  const key = current ?? "";
  const prefix = folders.listed();
  const isImplied = key ? key.startsWith(prefix) && prefix.startsWith(folderOf(key)) : !prefix;
  const rest = isImplied ? key : key + PREFIX + prefix;
  address.replace(rest ? `keys/${rest}` : "keys");
}

/** Sends a request and shows the response, unless a later request was sent meanwhile. */
async function asking(name, request, shownAs) {
  const mine = (parts.asked = Symbol(name));
  parts.result.setAttribute("aria-busy", "true");
  const answer = await request();
  if (parts.asked !== mine) return;
  parts.result.removeAttribute("aria-busy");
  current = name;
  saveAddress();
  replace(parts.result, shownAs(answer));
  inSight();
  if (answer.status === 404) where(name, mine);
}

/** Scrolls to the response: it is below the form, and in a narrow window below the list. */
function inSight() {
  if (form.openId() !== undefined && parts.result.childElementCount) return parts.result.scrollIntoView({ block: "nearest" });
  const panel = parts.result.parentElement, { top } = panel.getBoundingClientRect();
  if (top < 0 || top > innerHeight / 2) panel.scrollIntoView({ block: "start" });
}

/** Shows the home replicas of a key without a value. */
async function where(name, mine) {
  const answer = await api.placement(name);
  if (answer.ok && parts.asked === mine) parts.result.append(record.place(answer.body));
}

function open(name) {
  form.close();
  current = name;
  folders.select(name);
  return read(name);
}

/**
 * @param {Name} name
 * @param {{ level?: string, isForForm?: boolean }} [how] `isForForm` takes the version into the form
 */
function read(name, { level = parts.level.value, isForForm = false } = {}) {
  return asking(name, () => api.record(name, level), ({ ok, status, body, problem }) => {
    const isShort = status === 503 && level !== "one";
    const view = ok ? record.found(body, { edit: () => openForm(() => form.edit(name, body)), remove: () => remove(name) })
      : record.refused(problem, shown(name), isShort && button("Read any copy (one)", () => read(name, { level: "one", isForForm })));
    if (!ok && status !== 404) return view;
    if (isForForm) form.seen(name, ok ? body : {});
    seen = { name, version: ok ? body.version : undefined, view };
    return view;
  });
}

/** Opens the form for a new key. @param {Name} folder where the key is to be */
const create = folder => openForm(() => form.create(folder));
/** Opens the form with a draft. @param {Name} id */
const resume = id => openForm(() => form.resume(id));

/** Continues with the drafts of another page. @param {import("./form.js").Bundle} bundle */
export function restore(bundle) {
  if (form.adopt(bundle)) resume(bundle.open);
}

/** Replaces the result with the form, and ignores a response that is still on its way. */
function openForm(fill) {
  parts.asked = undefined;
  parts.result.removeAttribute("aria-busy");
  replace(parts.result);
  fill();
  inSight();
}

/** Shows again what the form has replaced. */
function cancel() {
  api.abandonRetry();
  if (current) read(current);
  else replace(parts.result, none());
}

/** Stores what the form has. If that fails, the form stays as it is. @param {object} what */
async function store(what) {
  if (parts.storing) return; // The condition of a second write would fail because of the first.
  parts.storing = true;
  form.showBusy(true);
  try {
    await write(what, form.draft());
  } finally {
    parts.storing = false;
    form.showBusy(false);
  }
}

async function write(what, draft) {
  const ttl = await ttlToSend(what, draft);
  if (ttl === undefined) return form.askForExpiry(draft);
  const request = async () => {
    const answer = await api.write("put", { consistency: parts.level.value, ...what, ttl });
    if (answer.ok) form.stored(draft);
    return answer;
  };
  await asking(what.name, request, ({ ok, status, body, problem }) => {
    if (ok) return written(what.name, body);
    // With two copies, one dead node is enough to prevent conditional writes.
    const isShort = status === 503 && (what.if_match || what.if_none_match);
    return record.refused(problem, shown(what.name),
      isShort && button("Store without the condition", form.storeAlways),
      status === 412 && button("Show the current value", () => read(what.name, { isForForm: true })));
  });
}

/**
 * Replaces `keep` with the current TTL, unless the write requires an existing value. `keep` fails
 * without a majority, and would store a value forever if its key has just expired. Returns undefined
 * if there is no expiry time to keep.
 */
async function ttlToSend({ name, ttl, if_match }, { edited }) {
  if (ttl !== "keep" || if_match) return ttl;
  const { ok, status, body } = await api.record(name, parts.level.value);
  if (ok || edited) return form.remainingTtl(ok ? body : edited);
  return status === 404 ? undefined : ttl;
}

function remove(name) {
  const request = () => api.write("delete", { name, consistency: parts.level.value });
  return asking(name, request, ({ ok, body, problem }) => (ok ? written(name, body) : record.refused(problem, shown(name))));
}

/** The receipt of a write, beside the new list. */
function written(name, receipt) {
  folders.list();
  return record.receipt(receipt, receipt.message === "stored" && button("Show the record", () => open(name)));
}

/** Marks the open record if its key has changed. A read would fetch the whole value, and repair its copies. */
async function markOutdated() {
  const { name, version, view } = seen ?? {};
  if (!view?.isConnected || view.querySelector(".outdated")) return;
  const { ok, body } = await api.list({ prefix: name, limit: 1, partial: true });
  if (!ok || body.unreachable_slots?.length || (body.next && !body.items.length)) return;
  if (body.items.find(item => nameOf(item.key, item.key_base64) === name)?.version === version) return;
  view.prepend(el("p", { class: "hint outdated" }, "This key has changed. ", button("Read it again", () => read(name))));
}

/** @param {import("./types").Snapshot} snapshot */
export async function update(snapshot) {
  form.tick(snapshot.at_ms);
  const began = performance.now();
  if (began < refreshAt) return;
  refreshAt = Infinity;
  await Promise.allSettled([folders.refresh(), markOutdated()]);
  refreshAt = began + Math.max(PAUSE_MS, PAUSE_FACTOR * (performance.now() - began));
}
