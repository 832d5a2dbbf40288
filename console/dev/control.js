/**
 * The true state of the cluster, requests to `a3 dev`, and the move of the page to another node.
 *
 * @typedef {import("../types").Snapshot} Snapshot @typedef {import("../types").Dev} Dev
 */
import { ask } from "../api.js";
import { el, follow, text } from "../dom.js";
import * as injected from "../injected.js";
import * as handover from "./handover.js";

const TOAST_MS = 8_000;
const PROBE_MS = 4_000;
const FORWARD_ADVICE = "If the cluster is remote, forward each node's port under its own number.";

/** @type {{ snapshot: Snapshot, dev: Dev, own: number, redraw: () => void }} */
export const now = { redraw() {}, get dev() { return injected.devState(); } };
export const toast = el("p", { class: "notice toast", role: "alert" });
let timer, isMoving = false, selection = handover.arrived.selection, homes = [], clusterId;
handover.sources.selection = () => selected()?.node;

/** @param {Snapshot} snapshot */
export function receive(snapshot) {
  now.snapshot = snapshot;
  now.own = Number(snapshot.node.slice(1));
  clusterId = snapshot.cluster?.cluster_id ?? clusterId;
}

export const nodes = () => now.dev.nodes.filter(row => !row.left);
/** @param {import("../types").DevNode} row */
export const life = row => (!row.pid ? "dead" : row.state);
/** The delay or clock offset of a node. @param {"slow_ms" | "clock_ms"} fault @param {number} node */
export const amount = (fault, node) => new Map(now.dev.faults[fault]).get(node) ?? 0;
/** @param {number} a @param {number} b */
export const isCut = (a, b) => now.dev.faults.cuts.some(pair => a !== b && pair.includes(a) && pair.includes(b));

/**
 * The node that the fault buttons apply to. At first it is a home replica of the shown key, so that
 * a fault has an effect, and the last of those, which rarely serves the page.
 */
export const selected = () => nodes().find(row => row.node === selection) ?? nodes().findLast(row => homes.includes(`n${row.node}`)) ?? nodes().at(-1);

/** @param {string[]} names the home replicas of the shown key */
export function preselect(names) {
  homes = names;
  now.redraw();
}

/** @param {number} node */
export function select(node) {
  selection = node;
  now.redraw();
}

/** A drop-down list of the nodes. @param {import("../dom.js").Props} props */
export function nodePicker(props) {
  const root = el("select", props);
  return { root, draw: () => follow(root, nodes(), ({ node }) => String(node), ({ node }) => el("option", { value: node }, `n${node}`)) };
}

/** The request continues if the page moves. @param {object} request */
export const send = request => ask("POST", "/dev", { body: JSON.stringify(request), headers: { "Content-Type": "application/json" }, keepalive: true });

/** Sends a request, and shows its effect or why it failed. @param {object} request */
export async function order(request) {
  const answer = await send(request);
  warn(answer.ok || isMoving ? "" : answer.problem.detail);
  accept(answer);
  return answer;
}

/** Shows the state that a response has. @param {import("../types").Answer} answer */
export function accept(answer) {
  if (injected.accept(answer)) now.redraw();
}

/** @param {string} message */
export function warn(message) {
  text(toast, message);
  clearTimeout(timer);
  timer = setTimeout(text, TOAST_MS, toast, "");
}

/** @param {import("../types").DevNode} row */
const port = row => row.http.split(":").pop();
/** @param {import("../types").DevNode} row */
export const address = row => `//${location.hostname}:${port(row)}/${location.hash}`;

/**
 * Whether the browser finds a node of this cluster at this URL. If the cluster is remote and the port
 * is not forwarded, any local server may answer there, including a node of another cluster.
 * @param {string} url
 */
async function isReachable(url) {
  const options = { credentials: "omit", signal: AbortSignal.timeout(PROBE_MS) };
  const isOurs = response => response.ok && response.headers.get("A3-Cluster") === clusterId;
  return fetch(`//${new URL(url, location).host}/livez`, options).then(isOurs, () => false);
}

/** The address of a reachable node that is not among these. @param {number[]} ending */
async function refuge(ending) {
  for (const row of nodes()) {
    if (life(row) === "running" && !ending.includes(row.node) && await isReachable(address(row))) return address(row);
  }
}

/** Returns whether the page moves. @param {string | undefined} url @param {string} why see `handover.pack` */
async function moveTo(url, why) {
  if (!url || isMoving) return isMoving;
  const hash = handover.pack(now.own, why);
  isMoving = !!hash;
  if (hash) await handover.leave(new URL(hash, new URL(url, location)));
  else warn("Your drafts in Keys cannot move to another node in this tab, so the page stays here.");
  return isMoving;
}

/** Opens the same view on a node that does not end, if there is one. @param {number[]} ending @param {string} why */
export const move = (ending, why) => refuge(ending).then(url => moveTo(url, why));

/** Sends a request that ends the page's own node, provided that the page can move. @param {object} request */
export async function orderAndMove(request) {
  const url = await refuge([now.own]);
  if (url) return await moveTo(url, request.do) && order(request);
  const hasPeers = nodes().some(row => life(row) === "running" && row.node !== now.own);
  warn(hasPeers ? `n${now.own} serves this page, and your browser cannot reach another node. Choose another node, or use a terminal. ${FORWARD_ADVICE}`
    : `n${now.own} is the last node that serves this page. Start another node first.`);
}

/** Follows a link to a node only if the browser can reach it. @param {MouseEvent} event */
export async function followLink(event) {
  const link = event.target.closest("a[href^='//']");
  if (!link) return;
  event.preventDefault();
  const { href, host, target } = link, isNewTab = target || event.ctrlKey || event.metaKey;
  // The notice has links only if this node is going away, and then Back must not lead here.
  const isFinal = !isNewTab && link.closest("#notice");
  if (!await isReachable(href)) warn(`The node at ${host} is down, or your browser cannot reach it. ${FORWARD_ADVICE}`);
  else if (isFinal) moveTo(href, now.snapshot.left ? "left" : "lost");
  else open(href, isNewTab ? "_blank" : "_self", "noopener");
}

/**
 * Moves if the node has left, or was killed from elsewhere. A node that stops in order is not ready
 * at the end. The page then stays, because all nodes may be stopping.
 * @param {Snapshot} last
 */
export async function onLost(last) {
  receive(last);
  if (last.left) move([now.own], "left");
  else if (last.ready && (await ask("GET", "/livez")).problem?.code === "unreachable") move([now.own], "lost");
}
