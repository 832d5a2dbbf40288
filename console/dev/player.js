/**
 * Shows the timeline of a key, and steps through its events. `a3 dev` draws the picture and writes
 * the sentences. The player follows new events, except while the user has stepped back.
 *
 * @typedef {import("../types").TimelineEvent} TimelineEvent
 */
import { attribute, button, el, empty, follow, replace, text } from "../dom.js";
import { send } from "./control.js";
import { Stage } from "./stage.js";

/** The number of sentences below the picture. */
const LINES = 3;
const ANOMALIES = { "stale-read": "Stale read: ", "lost-write": "Lost write: " };

export class Player {
  /** @type {TimelineEvent[]} */
  events = [];
  svg = "";
  /** The index of the selected event, or undefined while following. @type {number | undefined} */
  #at;
  #query = {};
  #pending;
  #stage = new Stage(index => this.#select(index));
  #slider = el("input", { type: "range", min: 0, "aria-label": "Event", oninput: () => this.#select(this.#slider.valueAsNumber) });
  #live = button("Live", () => this.resume(), { title: "Follow new events (End)" });
  #all = button("All events", () => this.#toggleAll(), { title: "Also draw repetitions and routine messages", "aria-pressed": "false" });
  #lines = el("ol", { class: "sentences" });
  #spoken = el("p", { class: "hidden", role: "status" });
  #none = el("div", {});
  #body = el("div", { hidden: true }, this.#stage.root, el("div", { class: "caption" },
    el("div", { class: "stepper" },
      button("←", () => this.#select(this.#index - 1), { "aria-label": "Previous event" }),
      button("→", () => this.#select(this.#index + 1), { "aria-label": "Next event" }), this.#slider, this.#stage.shortcut, this.#all, this.#live),
    this.#lines, this.#spoken));
  root = el("div", { class: "player" }, this.#none, this.#body);

  /** @param {string} help what to do while nothing is recorded @param {() => void} [changed] */
  constructor(help, changed) {
    Object.assign(this, { help, changed });
    addEventListener("keydown", event => this.#press(event));
    addEventListener("resize", () => this.events.length && this.#draw());
  }

  /** @param {import("../names.js").Name} [key] @param {number} [since_ms] hides earlier events */
  open(key, since_ms) {
    if (!this.#query.do || key !== this.#query.key || since_ms !== this.#query.since_ms) {
      this.#query = { do: "timeline", key, since_ms, all: !!this.#query.all };
      this.#clear();
    }
    this.resume();
  }

  /** Jumps to the last event, and follows new ones. */
  resume() {
    this.#at = undefined;
    if (this.events.length) this.#draw();
    this.refresh();
  }

  #toggleAll() {
    this.#query = { ...this.#query, all: !this.#query.all };
    attribute(this.#all, "aria-pressed", String(this.#query.all));
    this.resume();
  }

  async refresh() {
    const query = this.#query;
    if (!query.key || this.#pending === query || this.#at !== undefined) return;
    this.#pending = query;
    const { ok, status, body, problem } = await send(query);
    if (query !== this.#query) return;
    this.#pending = undefined;
    // Without a status, the node is unreachable, and the page already says so.
    if (!status || this.#at !== undefined) return;
    if (!ok) this.#clear(status === 400 ? undefined : problem);
    else if (body && (body.svg !== this.svg || body.timeline.events.length !== this.events.length)) this.#load(body);
  }

  /** @param {import("../types").Problem} [problem] */
  #clear(problem) {
    this.events = [];
    this.svg = "";
    this.#body.hidden = true;
    const notice = problem ? empty(problem.title, problem.detail) : empty("Nothing is recorded yet", this.help);
    if (notice.textContent !== this.#none.textContent) replace(this.#none, notice);
    this.changed?.();
  }

  #load({ timeline, svg }) {
    if (!timeline.events.length) return this.#clear();
    this.events = timeline.events;
    this.svg = svg;
    replace(this.#none);
    this.#body.hidden = false;
    this.#stage.load(svg, this.events);
    this.#draw();
    this.changed?.();
  }

  get #index() {
    return this.#at ?? this.events.length - 1;
  }

  /** @param {number} index */
  #select(index) {
    if (index >= this.events.length - 1) this.resume();
    else this.#at = Math.max(0, index);
    this.#draw();
    text(this.#spoken, this.#lines.querySelector("[aria-current] span").textContent);
  }

  /** The arrow keys work anywhere on the page, except in controls that need them. @param {KeyboardEvent} event */
  #press(event) {
    const { key, target, shiftKey } = event, at = this.#index;
    if (!this.#body.offsetParent || event.defaultPrevented || event.altKey || event.ctrlKey || event.metaKey) return;
    if (target !== this.#slider && target.matches("input, select, pre")) return;
    const stops = ({ kind }) => !shiftKey || !["sent", "received", "reply", "lost"].includes(kind);
    const next = this.events.findIndex((one, index) => index > at && stops(one));
    const ends = this.root.contains(target) && { Home: 0, End: Infinity };
    const to = { ArrowLeft: this.events.slice(0, at).findLastIndex(stops), ArrowRight: next < 0 ? Infinity : next, ...ends }[key];
    if (to === undefined) return;
    event.preventDefault();
    this.#select(to);
  }

  #draw() {
    const at = this.#index, isLive = this.#at === undefined;
    this.root.classList.toggle("live", isLive);
    this.#stage.show(at, isLive);
    Object.assign(this.#slider, { max: this.events.length - 1, value: at });
    attribute(this.#live, "aria-pressed", String(isLive));
    const first = Math.max(0, Math.min(at - Math.floor(LINES / 2), this.events.length - LINES));
    const shown = this.events.slice(first, first + LINES).map((event, offset) => ({ ...event, index: first + offset }));
    follow(this.#lines, shown, event => `${event.index} ${event.note} ${event.text}`, event => this.#sentence(event), (line, { index }) => attribute(line, "aria-current", index === at && "step"));
  }

  /** @param {TimelineEvent & { index: number }} event */
  #sentence({ index, anomaly, note, text: sentence }) {
    return el("li", { onclick: () => this.#select(index) }, el("small", {}, index + 1),
      el("span", {}, sentence, " ", note && el("span", { class: "anomaly" }, ANOMALIES[anomaly], note)));
  }
}
