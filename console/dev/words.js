/**
 * Displays the prose that `a3 dev` has parsed, and the words that have a tooltip from the glossary.
 */
import { el, replace } from "../dom.js";
import { send } from "./control.js";

/** The element for each kind of markup that needs no attributes. */
const TAGS = { paragraph: "p", heading: "h3", quote: "blockquote", item: "li", rule: "hr", emphasis: "em", strong: "strong", code: "code", "line-break": "br" };

export const tip = el("div", { id: "tip", role: "tooltip", hidden: true });
/** @type {import("../types").Word[]} */
let glossary = [];

export async function load() {
  addEventListener("keydown", event => event.key === "Escape" && hide());
  // A word that was removed from the page reports no leaving pointer.
  addEventListener("pointerover", ({ target }) => target.closest(".term") || document.activeElement.matches(".term") || hide());
  const answer = await send({ do: "words" });
  if (answer.ok) glossary = answer.body;
}

const hide = () => (tip.hidden = true);

/** @param {string} shown @param {string} [word] its name in the glossary */
export function term(shown, word = shown) {
  const show = ({ target }) => {
    const entry = glossary.find(entry => [entry.word, ...entry.also].includes(word));
    if (!entry) return;
    replace(tip, el("strong", {}, entry.word), el("p", {}, ...prose(entry.text)), entry.dynamo && el("small", {}, `In the Dynamo paper: ${entry.dynamo}`));
    tip.hidden = false;
    const { left, top, bottom } = target.getBoundingClientRect(), height = tip.offsetHeight + 6;
    tip.style.left = `${scrollX + Math.max(8, Math.min(left, innerWidth - tip.offsetWidth - 24))}px`;
    tip.style.top = `${scrollY + (bottom + height > innerHeight ? top - height : bottom + 6)}px`;
  };
  return el("span", { class: "term", tabindex: 0, "data-word": word, "aria-describedby": "tip", onpointerenter: show, onfocus: show, onblur: hide }, shown);
}

/**
 * Builds the elements of a text. Emphasized text becomes a term if `words` has an entry for it.
 * @param {import("../types").Prose} nodes @param {Record<string, string>} [words]
 * @returns {(HTMLElement | string)[]}
 */
export function prose(nodes, words = {}) {
  return nodes.map(node => {
    if (typeof node === "string") return node;
    const { markup, url, start } = node, children = prose(node.children, words);
    // The link opens a new tab, because the lesson goes on in this one.
    if (markup === "link") return el("a", { href: url, target: "_blank", rel: "noreferrer" }, ...children);
    if (markup === "list") return el(start === null ? "ul" : "ol", { start }, ...children);

    const element = el(TAGS[markup], {}, ...children), shown = element.textContent;
    return markup === "emphasis" && Object.hasOwn(words, shown) ? term(shown, words[shown]) : element;
  });
}
