/**
 * The timeline of a key, beside a form that sends requests for it and the buttons that inject
 * faults. The view "Timeline" and the challenges each have one.
 *
 * @typedef {import("../names.js").Name} Name
 */
import { placement } from "../api.js";
import { button, choice, el, follow, panel, text } from "../dom.js";
import { listed } from "../format.js";
import { shown } from "../names.js";
import { nodePicker, nodes, now, preselect, send } from "./control.js";
import * as faults from "./faults.js";
import { arrived, sources } from "./handover.js";
import * as picture from "./picture.js";
import { Player } from "./player.js";

const LEVELS = ["one", "quorum", "all", "linearizable"];
/** The form suggests these values in turn, because the picture draws them in their own color. */
const COLORS = ["blue", "green", "red", "yellow", "purple", "orange"];
/** A condition can name this many of the latest versions. */
const VERSIONS = 8;
/** Most requests have finished after one of these delays. Later events appear with a snapshot. */
const REFRESH_MS = [120, 400];
/** The times of events are rounded, so a request can seem to arrive this long before it was sent. */
const ROUNDING_MS = 2;

const labeled = (label, input) => el("label", { class: "field" }, el("span", {}, label), input);

export class Workbench {
  /** @type {Name} */
  #key = "";
  #since_ms;
  /** The key and the epoch whose replicas are shown. */
  #placed = "";
  /** The form's latest request: why it was not sent, or when. @type {{ method: string, node: string, refusal?: string, at_ms?: number, result?: string } | undefined} */
  #sent;
  /** The condition from before a move, as its value and label, until the timeline has loaded. */
  #carried;
  #confirmKey;
  #node = nodePicker({ name: "node" });
  #level = choice(LEVELS.map(level => [level, level]), { name: "level" });
  #value = el("input", { name: "value", value: COLORS[0], maxlength: 1000, autocomplete: "off", autocapitalize: "off" });
  #ttl = choice([["", "never"], ["5s", "in 5 s"], ["30s", "in 30 s"]], { name: "ttl" });
  #condition = el("select", { name: "condition", onchange: () => (this.#carried = undefined) });
  #response = el("p", { class: "response", role: "status" });
  #replicas = el("span", { class: "quiet" });
  #save = button("Save as SVG", () => this.#download(), { class: "link" });
  #picture = picture.create();
  #faults = faults.create();
  #player = new Player("Press Put to write a value, then cut off a node and write another. Requests from curl, the CLI and your own programs appear here too.", () => this.#changed());

  /**
   * @param {string} name of the view @param {Element[]} heading @param {Element} [above] goes above the timeline
   * @param {() => boolean} [confirmKey] opens the key that the heading shows, and returns whether there is one
   */
  constructor(name, heading, above, confirmKey = () => true) {
    this.#confirmKey = confirmKey;
    this.#restore(arrived[name] ?? { level: "quorum", ttl: "" });
    sources[name] = () => this.#state();
    const onsubmit = event => {
      event.preventDefault();
      this.#send("PUT");
    };
    const form = el("form", { class: "request", onsubmit },
      labeled("To node", this.#node.root), labeled("Level", this.#level), labeled("Value", this.#value), labeled("Condition", this.#condition), labeled("Expires", this.#ttl),
      el("button", { class: "primary" }, "Put"), button("Get", () => this.#send("GET")), button("Delete", () => this.#send("DELETE")));
    const injector = panel("Inject a fault", [this.#picture, this.#faults.root], el("div", { class: "row" }, this.#faults.picker, faults.healAll()));
    injector.addEventListener("click", () => this.#expectEvents());
    this.root = el("div", { class: "workbench" },
      el("div", {}, above, el("section", { class: "panel" }, el("div", { class: "head" }, ...heading, this.#replicas, this.#save), this.#player.root)),
      el("div", { class: "compact" }, panel("Send a request", [form, this.#response]), injector));
  }

  /** What the form takes along to another node. */
  #state() {
    const { value, defaultValue } = this.#value, [option] = this.#condition.selectedOptions;
    return { node: Number(this.#node.root.value), level: this.#level.value, ttl: this.#ttl.value, value: value === defaultValue ? undefined : value, condition: option && [option.value, option.text] };
  }

  #restore({ node, level, ttl, value, condition }) {
    this.#node.draw();
    this.#node.root.value = node !== arrived.from && nodes().some(row => row.node === node && row.pid) ? node : now.own;
    this.#level.value = level;
    this.#ttl.value = ttl;
    if (value !== undefined) this.#value.value = value;
    this.#carried = condition;
  }

  /** @param {Name} key @param {number} [since_ms] */
  open(key, since_ms) {
    if (key !== this.#key || since_ms !== this.#since_ms) this.#sent = undefined;
    this.#since_ms = since_ms;
    this.#key = key;
    this.#player.open(key, since_ms);
    this.draw();
  }

  draw() {
    this.#node.draw();
    picture.draw(this.#picture);
    this.#faults.draw();
    this.#player.refresh();
    this.#place();
  }

  async #place() {
    const wanted = `${this.#key} ${now.snapshot.cluster?.epoch}`;
    if (!this.#key || wanted === this.#placed) return;
    this.#placed = wanted;
    const { body, problem } = await placement(this.#key);
    if (wanted !== this.#placed) return;
    text(this.#replicas, problem?.detail ?? `Home replicas: ${listed(body.home_replicas)}`);
    if (!problem) preselect(body.home_replicas);
  }

  /** @param {"GET" | "PUT" | "DELETE"} method */
  async #send(method) {
    const isPut = method === "PUT", { value } = this.#value, condition = method === "GET" ? "" : this.#condition.value;
    // Another key would reset the value and the condition, so they are read first.
    if (!this.#confirmKey()) return;
    const node = Number(this.#node.root.value), sent = (this.#sent = { method, node: `n${node}` });
    this.#showResponse();
    const { ok, status, body, problem } = await send({
      do: "send", method, key: this.#key, node,
      // A conditional write is always linearizable.
      level: condition ? null : this.#level.value,
      value: isPut ? value : null,
      ttl: (isPut && this.#ttl.value) || null,
      if_absent: condition === "absent",
      if_match: (condition !== "absent" && condition) || null,
    });
    if (ok) sent.at_ms = body;
    else sent.refusal = status === 400 ? `The ${method} was not sent: ${problem.detail}` : `The result of the ${method} is unknown. ${problem.title}.`;
    this.#showResponse();
    this.#expectEvents();
  }

  /** Shows the result of the form's latest request. Before the first one, it shows that of any client. */
  #showResponse() {
    const { events } = this.#player;
    if (!this.#sent) return text(this.#response, events.findLast(({ kind }) => kind === "request" || kind === "response")?.text ?? "");
    const { method, node, refusal, at_ms } = this.#sent;
    const request = events.findIndex(one => one.kind === "request" && one.node === node && one.label.startsWith(method) && one.at_ms >= at_ms - ROUNDING_MS);
    // The result stays, because a busy key's timeline drops its oldest events.
    this.#sent.result ??= events.find(({ kind, follows }) => kind === "response" && follows === request)?.text;
    text(this.#response, refusal ?? this.#sent.result ?? `${node} has not responded to the ${method}.`);
  }

  #expectEvents() {
    this.#player.resume();
    for (const ms of REFRESH_MS) setTimeout(() => this.#player.refresh(), ms);
  }

  #changed() {
    const { events } = this.#player, [option] = this.#condition.selectedOptions;
    const [chosen, chosenLabel] = this.#carried ?? [option?.value ?? "", option?.text];
    const stored = events.filter(event => event.kind === "stored" && event.rank && !event.tombstone).sort((a, b) => b.rank - a.rank);
    const versions = [...new Map(stored.map(({ version, value, rank }) => [version, `if still ${value} (v${rank})`]))];
    const conditions = new Map([["", "none"], ["absent", "if absent"], ...versions.slice(0, VERSIONS)]);
    // Otherwise, newer versions would silently make the next write unconditional.
    if ((events.length || this.#carried) && !conditions.has(chosen)) conditions.set(chosen, chosenLabel);
    if (events.length) this.#carried = undefined;
    follow(this.#condition, [...conditions], ([value]) => value, ([value]) => el("option", { value }), (one, [, label]) => text(one, label));
    this.#condition.value = conditions.has(chosen) ? chosen : "";
    this.#showResponse();
    // Suggest a value that differs from the last one, unless the user has typed their own.
    const written = events.findLast(({ kind, value }) => kind === "request" && value)?.value;
    this.#value.defaultValue = COLORS[(COLORS.indexOf(written) + 1) % COLORS.length];
    this.#save.disabled = !events.length;
  }

  #download() {
    const href = URL.createObjectURL(new Blob([this.#player.svg], { type: "application/octet-stream" }));
    el("a", { href, download: `${shown(this.#key).replace(/[^\w-]+/g, "_")}.svg` }).click();
    setTimeout(() => URL.revokeObjectURL(href), 1000);
  }
}
