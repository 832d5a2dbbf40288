/**
 * The frame of the page: tabs, header and notice. It passes each snapshot to the visible view.
 */
import { el, replace, text } from "./dom.js";
import { say } from "./format.js";
import * as injected from "./injected.js";
import { listen } from "./live.js";
import * as drafts from "./drafts.js";
import * as signin from "./signin.js";
import * as cluster from "./cluster.js";
import * as keys from "./keys.js";
import * as healing from "./healing.js";
import * as events from "./events.js";

/**
 * The views. `build` fills a view's panel once. `show` runs when the view is selected, with the
 * rest of the address. `update` gets each snapshot while the view is visible. `isDenied` marks a
 * view that the token may not use.
 */
let views = {};
const byId = id => document.getElementById(id);

/** @type {import("./types").Snapshot | null} */
let snapshot = null;
/** @type {import("./types").Connection} */
let connection = "connecting";
/** Why the node has refused the stream. @type {string | undefined} */
let refusal;
let shown = "";
let dev;

/** The view that the address names, and the rest of the address. */
function addressed() {
  const [name, ...rest] = location.hash.slice(1).split("/");
  const first = Object.keys(views).find(view => !views[view].isDenied);
  return { name: Object.hasOwn(views, name) ? name : first, rest: rest.join("/") };
}

function show() {
  if (location.hash === "#main" && shown) return;
  const { name, rest } = addressed();
  for (const view of Object.keys(views)) {
    const tab = byId(`tab-${view}`), chosen = view === name;
    tab.setAttribute("aria-selected", String(chosen));
    tab.tabIndex = chosen ? 0 : -1;
    byId(`view-${view}`).hidden = !chosen;
  }
  shown = name;
  views[name].show?.(rest);
  update();
}

function update() {
  if (snapshot) views[shown].update(snapshot);
}

/** Arrow keys, Home and End select a tab, as in any tab list. */
function tabs() {
  const all = Object.keys(views).map(name => byId(`tab-${name}`));
  all.forEach((tab, at) => {
    tab.onclick = () => (location.hash = tab.id.slice("tab-".length));
    tab.onkeydown = event => {
      const to = { ArrowRight: at + 1, ArrowLeft: at - 1, Home: 0, End: all.length - 1 }[event.key];
      if (to === undefined) return;
      event.preventDefault();
      const next = all.at(to % all.length);
      next.focus();
      next.click();
    };
  });
}

/** The health of the cluster, in a word. It is known only while snapshots arrive. */
function health() {
  if (!snapshot) return ["quiet", "no data yet"];
  if (snapshot.left) return ["quiet", "not a member"];
  if (connection !== "live") return ["quiet", "health unknown"];
  return snapshot.health ? cluster.verdict(snapshot.health) : ["quiet", "no cluster yet"];
}

function header() {
  const pills = [[byId("health"), ...health()], [byId("connection"), ...{ live: ["ok", "live"], lost: ["bad", "no connection"], connecting: ["quiet", "connecting"], locked: ["warn", "locked"] }[connection]]];
  for (const [pill, of, is] of pills) {
    say(pill, of, is);
    pill.className = `pill ${of}`;
  }
  if (!snapshot) return;
  text(byId("seen"), `as ${snapshot.node} sees it`);
  const down = snapshot.health?.members_down.length ?? 0;
  document.title = `${down ? `(${down} down) ` : ""}a3.store · ${snapshot.node}`;
}

/** Shows a problem that affects all views, and what to do. */
function notice() {
  const box = byId("notice");
  const said = connection === "locked" ? signin.notice() : trouble();
  box.hidden = !said;
  if (said && box.dataset.said !== said.key) replace(box, ...said.parts);
  box.dataset.said = said?.key ?? "";
  document.body.classList.toggle("stale", connection === "lost");
  document.body.classList.toggle("locked", connection === "locked");
  signin.draw();
}

/** What is wrong with the node that serves the page, if anything. */
function trouble() {
  if (snapshot?.left) return left();
  if (connection === "lost") return lost();
  return snapshot && !snapshot.ready ? unready(snapshot) : null;
}

/** A sentence with links to the consoles of the other nodes, and a key that changes with it. */
function elsewhere() {
  const others = (snapshot?.cluster?.members ?? []).filter(member => member.id !== snapshot.node && member.reachable);
  const links = others.map(member => el("a", { href: `//${member.http_address}/${location.hash}` }, member.id));
  const parts = links.length ? [" Open the console of another node: ", ...links.flatMap(link => [link, " "])] : [];
  return { key: links.map(link => link.href).join(), parts };
}

function left() {
  const { key, parts } = elsewhere();
  return { key: `left ${key}`, parts: [el("strong", {}, `${snapshot.node} has left the cluster.`), " Showing the last state that it knew.", ...parts] };
}

function lost() {
  const node = snapshot?.node ?? "The node";
  const others = elsewhere();
  const parts = [el("strong", {}, refusal ? `${node} refused the request: ${refusal}.` : `${node} does not respond.`), " Showing the last known state while reconnecting."];
  if (snapshot?.dev && !refusal) parts.push(" If it was killed or paused, run ", el("code", {}, `a3 dev start ${node}`), " in a terminal to continue here.");
  return { key: `lost ${refusal} ${others.key}`, parts: [...parts, ...others.parts] };
}

function unready(told) {
  const waits = told.checks.filter(check => !check.ok);
  if (waits.some(check => check.name === "draining")) {
    const { key, parts } = elsewhere();
    return { key: `draining ${key}`, parts: [el("strong", {}, `${told.node} is about to stop.`), ...parts] };
  }
  const why = waits.map(check => `${check.name}: ${check.detail}`).join("; ");
  return { key: why, parts: [el("strong", {}, `${told.node} is not ready yet.`), ` It is waiting for ${why}.`] };
}

/** Adds views before the others. */
function mount(more) {
  for (const [name, view] of Object.entries(more)) view.build(byId(`view-${name}`));
  views = { ...more, ...views };
  tabs();
  show();
}

/** A double click or a held key is one action. Its repetition could confirm a deletion, or undo the first press. */
function pressOnce(event) {
  const isRepeated = event.detail > 1 || (event.repeat && event.key === "Enter");
  if (!isRepeated || !event.target.closest("button, [role=button]") || event.target.closest(".stepper")) return;
  event.preventDefault();
  event.stopPropagation();
}

function start() {
  for (const type of ["click", "keydown"]) addEventListener(type, pressOnce, { capture: true });
  mount({ cluster, keys, healing, events });
  addEventListener("hashchange", show);
  injected.subscribe(header);
  listen({
    snapshot: told => {
      snapshot = told;
      injected.receive(told);
      cluster.remember(told);
      drafts.arrive(told);
      if (told.dev) dev ??= import("./dev/views.js").then(module => module.install(told, mount));
      notice();
      update();
    },
    event: events.add,
    connection: (now, reason) => {
      if (now === "live" && connection !== "live") cluster.restartCurves();
      connection = now;
      refusal = reason;
      if (now !== "live") injected.disconnect();
      if (now === "lost") dev?.then(onLost => onLost(snapshot));
      header();
      notice();
    },
  });
}

start();
