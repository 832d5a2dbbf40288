/**
 * Texts with `code` and *marked words*. A marked word has a tooltip from the glossary.
 */
import { el, replace } from "../dom.js";
import { send } from "./control.js";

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
    replace(tip, el("strong", {}, entry.word), el("p", {}, ...inline(entry.text)), entry.dynamo && el("small", {}, `In the Dynamo paper: ${entry.dynamo}`));
    tip.hidden = false;
    const { left, top, bottom } = target.getBoundingClientRect(), height = tip.offsetHeight + 6;
    tip.style.left = `${scrollX + Math.max(8, Math.min(left, innerWidth - tip.offsetWidth - 24))}px`;
    tip.style.top = `${scrollY + (bottom + height > innerHeight ? top - height : bottom + 6)}px`;
  };
  return el("span", { class: "term", tabindex: 0, "data-word": word, "aria-describedby": "tip", onpointerenter: show, onfocus: show, onblur: hide }, shown);
}

/** @param {string} line @param {Record<string, string>} [words] */
export function inline(line, words = {}) {
  return line.split(/(`[^`]+`|\*[^*`]+\*)/).map((part, at) => {
    const inner = part.slice(1, -1);
    return at % 2 === 0 ? part : part[0] === "`" ? el("code", {}, inner) : term(inner, words[inner]);
  });
}
