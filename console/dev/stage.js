/**
 * The scrolling picture of a timeline, with a cursor. `a3 dev` draws the picture. The stage scales it
 * to the window, and keeps its names, values and legend readable while it scrolls.
 *
 * @typedef {import("../types").TimelineEvent} TimelineEvent
 */
import { attribute, button, el, replace, svg, text } from "../dom.js";

/** The picture's smallest text is 12 pixels high, and must not shrink below 10. */
const SCALE_MIN = 0.84, SCALE_MAX = 1.3;
/** The pixels of the window's height that the buttons and the sentences need below the picture. */
const RESERVED = 155;
/** In the picture's units: the width of the names, and the cursor's distance from the edges. */
const NAMES = 64, MARGIN = 110;
/** The space for a value below a name. */
const HELD_WIDTH_MAX = 48;
/** A request counts as visible if this much of its box is. */
const BOX_VISIBLE_MIN = 40;
/** The height of a line of notes, and the space that notes keep so that the buttons below rarely move. */
const NOTE_LINE = 18, NOTES_RESERVED = 72;
const STYLE = /<style>(.*?)<\/style>/s;

/** The picture is the only markup that the console parses. Its renderer escapes keys and values. */
const markup = globalThis.trustedTypes?.createPolicy("timeline", { createHTML: source => source });
const sheet = new CSSStyleSheet();
document.adoptedStyleSheets = [sheet];

/** The content security policy forbids inline styles, so they move to a style sheet. @param {string} source */
function parse(source) {
  sheet.replaceSync(STYLE.exec(source)?.[1] ?? "");
  const rest = source.replace(STYLE, "");
  return new DOMParser().parseFromString(markup?.createHTML(rest) ?? rest, "image/svg+xml").documentElement;
}

/**
 * What a disk holds after an event, short enough to fit below its name.
 * @param {TimelineEvent} event @param {boolean} isOverdue whether the value's deadline has passed
 */
function held({ version, tombstone, expired, value, rank }, isOverdue) {
  if (!version) return "";
  if (expired || isOverdue) return "expired";
  return tombstone ? "deleted" : value?.length <= 6 ? `${value} v${rank}` : `v${rank}`;
}

export class Stage {
  /** The drawn events, in order. @type {(TimelineEvent & { index: number, x: number, y: number, deadline: number })[]} */
  #marks = [];
  #scale = 1;
  #veil = svg("rect", { class: "veil", x: 10, width: "100%", height: "100%" });
  #cursor = svg("g", { class: "cursor" }, svg("path", {}), svg("circle", { r: 7 }));
  #values = svg("g", { class: "held" });
  #legend = svg("g", {});
  /** Each footnote, with the left and right edges of its requests. @type {{ part: Element, boxes: number[][] }[]} */
  #notes = [];
  /** The latest event that has a note and is scrolled out of view. */
  #unseen;

  /** @param {(index: number) => void} picked gets the event that is nearest to a click */
  constructor(picked) {
    const reveal = () => {
      const { index } = this.#unseen;
      // Approach the anomaly from the left, so that its cause is in view as well.
      this.root.scrollLeft = 0;
      this.root.focus();
      picked(index);
    };
    /** Leads to an anomaly that is scrolled out of view. */
    this.shortcut = button("", reveal, { class: "unseen", hidden: true });
    const onclick = ({ target, clientX }) => {
      const x = (clientX - this.root.firstChild.getBoundingClientRect().left) / this.#scale;
      const [nearest] = this.#marks.toSorted((a, b) => Math.abs(a.x - x) - Math.abs(b.x - x));
      if (target !== this.root && nearest) picked(Number(target.closest("[data-event]")?.dataset.event ?? nearest.index));
    };
    this.root = el("div", { class: "stage", tabindex: 0, role: "group", "aria-label": "Timeline. Use the arrow keys to step through it.", onclick, onscroll: () => this.#pin() });
  }

  /** @param {string} source the picture @param {TimelineEvent[]} events */
  load(source, events) {
    const picture = parse(source), { top, bottom } = picture.dataset, { width, height } = picture.viewBox.baseVal;
    this.#marks = [...picture.querySelectorAll("[data-event]")].map(({ dataset: { event, x, deadline = Infinity }, lastChild: spot }) =>
      ({ ...events[event], index: Number(event), x: Number(x), y: Number(spot.getAttribute("cy")), deadline: Number(deadline) }));
    this.#notes = [...picture.querySelectorAll("[data-boxes]")].map(part => ({ part, boxes: JSON.parse(part.dataset.boxes) }));
    // The panel has a heading of its own, so the picture's title is cropped.
    attribute(picture, "viewBox", `0 ${top} ${width} ${height - top}`);
    attribute(this.#veil, "y", top);
    attribute(this.#cursor.firstChild, "d", `M0 ${top}V${bottom}l5 7h-10l5 -7`);
    this.root.replaceChildren(picture);
    this.#legend.replaceChildren(...[...picture.children].filter(part => part.getBBox?.().y > bottom));
    const names = picture.querySelector(".names");
    names.before(this.#veil, this.#cursor, this.#legend);
    names.append(this.#values);
  }

  /** Moves the cursor to an event, and scrolls there. @param {number} at @param {boolean} isLive */
  show(at, isLive) {
    const { root } = this, picture = root.firstChild, { width, height } = picture.viewBox.baseVal;
    const scale = (this.#scale = Math.max(SCALE_MIN, Math.min(SCALE_MAX, root.clientWidth / width, (innerHeight - root.offsetTop - RESERVED) / height)));
    attribute(picture, "width", Math.floor(width * scale));
    attribute(picture, "height", Math.ceil(height * scale));
    // The picture of a long timeline leaves events out, so the cursor waits at the last drawn event.
    const { x = 0, y, index } = this.#marks.findLast(mark => mark.index <= at) ?? {};
    for (const part of [this.#veil, this.#cursor]) attribute(part, "transform", `translate(${x})`);
    attribute(this.#cursor.lastChild, "cy", index === at && y);
    const least = (x + MARGIN) * scale - root.clientWidth;
    root.scrollLeft = isLive ? least + NAMES : Math.min((x - MARGIN) * scale, Math.max(root.scrollLeft, least));
    this.#pin();
  }

  #pin() {
    const left = this.root.scrollLeft / this.#scale, { x, width } = this.#legend.getBBox();
    attribute(this.#values.parentNode, "transform", `translate(${left})`);
    attribute(this.#legend, "transform", `translate(${Math.min(left, this.root.firstChild.viewBox.baseVal.width - x - width)})`);
    const right = left + this.root.clientWidth / this.#scale;
    this.#showValues(left + NAMES, right);
    this.#showNotes(left + NAMES, right);
  }

  /**
   * Once the label of a band has scrolled away, only its color would tell the value, so the value
   * moves below the node's name. There it seems to describe the whole lane, which therefore must
   * not change within this range.
   * @param {number} left @param {number} right
   */
  #showValues(left, right) {
    const changes = this.#marks.filter(mark => mark.x < right && ["stored", "gap", "left"].includes(mark.kind));
    const known = changes.slice(changes.findLastIndex(mark => !mark.node) + 1);
    const latest = [...new Map(known.map(mark => [mark.y, mark])).values()];
    const steady = latest.filter(({ x, deadline }) => x < left && (deadline <= left || deadline >= right));
    replace(this.#values, ...steady.map(mark => svg("text", { x: 12, y: mark.y + 20 }, held(mark, mark.deadline <= left))));

    for (const label of this.#values.children) {
      if (label.getComputedTextLength() <= HELD_WIDTH_MAX) continue;
      attribute(label, "textLength", HELD_WIDTH_MAX);
      attribute(label, "lengthAdjust", "spacingAndGlyphs");
    }
  }

  /** Hides the notes of requests outside this range, which would seem to be about the visible ones. @param {number} left @param {number} right */
  #showNotes(left, right) {
    const hidden = new Set(this.#notes.filter(({ boxes }) => boxes.every(([start, end]) => end < left + BOX_VISIBLE_MIN || start > right - BOX_VISIBLE_MIN)));
    for (const note of this.#notes) attribute(note.part, "visibility", hidden.has(note) && "hidden");
    this.#closeUpLegend();

    const boxes = [...hidden].flatMap(note => note.boxes);
    this.#unseen = this.#marks.findLast(({ note, x }) => note && boxes.some(([start, end]) => start < x && x < end));
    this.shortcut.hidden = !this.#unseen;
    text(this.shortcut, `Show ${this.#unseen?.anomaly?.replace("-", " ") ?? "note"}`);
  }

  /** Frees the space of hidden notes, of which a long timeline can have dozens. */
  #closeUpLegend() {
    let freed = 0;
    const rest = this.#legend.querySelectorAll(":scope > :not([data-boxes])");
    for (const part of [...this.#notes.map(note => note.part), ...rest]) {
      part.style.translate = `0 ${-freed}px`;
      if (part.hasAttribute("visibility")) freed += NOTE_LINE * part.childElementCount;
    }

    const total = this.#notes.reduce((sum, { part }) => sum + NOTE_LINE * part.childElementCount, 0);
    const cropped = Math.min(freed, Math.max(0, total - NOTES_RESERVED));
    this.root.firstChild.style.marginBottom = `${-cropped * this.#scale}px`;
  }
}
