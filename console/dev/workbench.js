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
import { nodePicker, now, order, preselect } from "./control.js";
import * as faults from "./faults.js";
import * as picture from "./picture.js";
import { Player } from "./player.js";

const LEVELS = ["one", "quorum", "all", "linearizable"];
/** The form suggests these values in turn, because the picture draws them in their own color. */
const COLORS = ["blue", "green", "red", "yellow", "purple", "orange"];
/** A condition can name this many of the latest versions. */
const VERSIONS = 8;
/** Most requests have finished after one of these delays. Later events appear with a snapshot. */
const REFRESH_MS = [120, 400];

const labeled = (label, input) => el("label", { class: "field" }, el("span", {}, label), input);

export class Workbench {
  /** @type {Name} */
  #key = "";
  /** The key and the epoch whose replicas are shown. */
  #placed = "";
  #node = nodePicker({ name: "node" });
  #level = choice(LEVELS.map(level => [level, level]), { name: "level" });
  #value = el("input", { name: "value", value: COLORS[0], maxlength: 1000, autocomplete: "off", autocapitalize: "off" });
  #ttl = choice([["", "never"], ["5s", "in 5 s"], ["30s", "in 30 s"]], { name: "ttl" });
  #condition = el("select", { name: "condition" });
  #response = el("p", { class: "response", role: "status" });
  #replicas = el("span", { class: "quiet" });
  #save = button("Save as SVG", () => this.#download(), { class: "link" });
  #picture = picture.create();
  #faults = faults.create();
  #player = new Player("Press Put to write a value, then cut off a node and write another. Requests from curl, the CLI and your own programs appear here too.", () => this.#changed());

  /** @param {Element[]} heading @param {Element} [above] goes above the timeline */
  constructor(heading, above) {
    this.#level.value = "quorum";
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

  /** @param {Name} key @param {number} [since_ms] */
  open(key, since_ms) {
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
    await order({
      do: "send", method, key: this.#key, node: Number(this.#node.root.value),
      // A conditional write is always linearizable.
      level: condition ? null : this.#level.value,
      value: isPut ? value : null,
      ttl: (isPut && this.#ttl.value) || null,
      if_absent: condition === "absent",
      if_match: (condition !== "absent" && condition) || null,
    });
    this.#expectEvents();
  }

  #expectEvents() {
    this.#player.resume();
    for (const ms of REFRESH_MS) setTimeout(() => this.#player.refresh(), ms);
  }

  #changed() {
    const { events } = this.#player, { value: chosen, selectedOptions: [option] } = this.#condition;
    const stored = events.filter(event => event.kind === "stored" && event.rank && !event.tombstone).sort((a, b) => b.rank - a.rank);
    const versions = [...new Map(stored.map(({ version, value, rank }) => [version, `if still ${value} (v${rank})`]))];
    const conditions = new Map([["", "none"], ["absent", "if absent"], ...versions.slice(0, VERSIONS)]);
    // Otherwise, newer versions would silently make the next write unconditional.
    if (events.length && !conditions.has(chosen)) conditions.set(chosen, option.text);
    follow(this.#condition, [...conditions], ([value]) => value, ([value]) => el("option", { value }), (one, [, label]) => text(one, label));
    text(this.#response, events.findLast(({ kind }) => kind === "request" || kind === "response")?.text ?? "");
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
