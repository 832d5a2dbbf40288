/**
 * Builds and updates the page. All text is inserted as text, never as markup.
 */

const SVG = "http://www.w3.org/2000/svg";

/**
 * @typedef {Node | string | number | null | undefined | false} Child
 * @typedef {Record<string, unknown>} Props
 *   `on…` adds a listener. Any other name sets an attribute, unless its value is false.
 */

/**
 * An HTML element.
 * @param {string} tag @param {Props} [props] @param {...Child} children @returns {HTMLElement}
 */
export function el(tag, props, ...children) {
  return fill(document.createElement(tag), props, children);
}

/**
 * An SVG element.
 * @param {string} tag @param {Props} [props] @param {...Child} children @returns {SVGElement}
 */
export function svg(tag, props, ...children) {
  return fill(document.createElementNS(SVG, tag), props, children);
}

function fill(node, props, children) {
  for (const [name, value] of Object.entries(props ?? {})) {
    if (name.startsWith("on")) node.addEventListener(name.slice(2), value);
    else attribute(node, name, value);
  }
  node.append(...children.filter(child => child || child === 0).map(child => (child instanceof Node ? child : String(child))));
  return node;
}

/** Sets an attribute, or removes it if the value is false, null or undefined. */
export function attribute(node, name, value) {
  if (value === false || value === null || value === undefined) node.removeAttribute(name);
  else if (node.getAttribute(name) !== String(value)) node.setAttribute(name, value === true ? "" : String(value));
}

/** Sets a text. The page changes only if the text differs. */
export function text(node, value) {
  if (node.textContent !== String(value)) node.textContent = String(value);
}

/** @param {Element} node @param {...Child} children */
export function replace(node, ...children) {
  node.replaceChildren();
  fill(node, {}, children);
}

/**
 * Updates the children of a node to match a list. Items keep their elements, focus and hover.
 * @template T
 * @param {Element} parent @param {T[]} items @param {(item: T) => string} key
 * @param {(item: T) => Element} create @param {(node: Element, item: T) => void} [update]
 */
export function follow(parent, items, key, create, update) {
  const known = new Map([...parent.children].map(node => [node.dataset.key, node]));
  // A node that moves loses the focus, so the others must not have to pass one that goes.
  const names = new Set(items.map(key));
  for (const [name, node] of known) if (!names.has(name)) node.remove();
  let place = parent.firstElementChild;
  for (const item of items) {
    const name = key(item);
    let node = known.get(name);
    known.delete(name);
    if (!node) {
      node = create(item);
      node.dataset.key = name;
    }
    if (node === place) place = place.nextElementSibling;
    else parent.insertBefore(node, place);
    update?.(node, item);
  }
}

/**
 * Keeps the keyboard's place inside `root`. When the focused control is removed, hidden or disabled,
 * the focus goes to the closest element around it that has a `tabindex`, and not to the body.
 * @param {Element} root
 */
export function holdFocus(root) {
  /** The focused element, and those around it. @type {HTMLElement[]} */
  let places = [];
  const isUsable = node => !node.disabled && node.getClientRects().length > 0;

  root.addEventListener("focusin", event => {
    places = event.composedPath().filter(node => node === event.target || node.hasAttribute?.("tabindex"));
  });
  new MutationObserver(() => {
    const [focused] = places;
    if (!focused) return;
    const hasLeft = document.activeElement !== focused;
    if (isUsable(focused) || (hasLeft && document.activeElement !== document.body)) {
      if (hasLeft) places = [];
      return;
    }
    places.find(isUsable)?.focus({ preventScroll: true });
  }).observe(root, { subtree: true, childList: true, attributeFilter: ["hidden", "disabled"] });
}

/**
 * A button that submits no form.
 * @param {string} label @param {(event: Event) => void} onclick @param {Props} [props]
 */
export function button(label, onclick, props) {
  return el("button", { type: "button", onclick, ...props }, label);
}

/** A row of a table. @param {...Child} cells the contents of each cell */
export function row(...cells) {
  return el("tr", {}, ...cells.map(cell => el("td", {}, ...[cell].flat())));
}

/** A panel with a heading, and `beside` next to the heading. */
export function panel(title, body, beside) {
  return el("section", { class: "panel" }, el("div", { class: "head" }, el("h2", {}, title), beside), ...[body].flat());
}

/** An input with its label and an optional help text. */
export function field(label, input, help) {
  const id = input.id || `field-${label.toLowerCase().replace(/\W+/g, "-")}`;
  input.id = id;
  const note = help && el("small", { id: `${id}-help` }, help);
  if (note) input.setAttribute("aria-describedby", note.id);
  return el("div", { class: "field" }, el("label", { for: id }, label), input, note);
}

/** A drop-down list. `options` are [value, label] pairs. */
export function choice(options, props) {
  return el("select", props, ...options.map(([value, label]) => el("option", { value }, label)));
}

/** A text in place of missing content. `help` says why, or what to do. */
export function empty(title, help) {
  return el("div", { class: "empty" }, el("p", {}, el("strong", {}, title)), help && el("p", {}, help));
}

/** A table, as `whole`, and its empty `body`. `#` starts the name of a numeric column. */
export function table(caption, columns) {
  const body = el("tbody", {});
  const head = el("tr", {}, ...columns.map(column => el("th", { scope: "col", class: column.startsWith("#") && "number" }, column.replace("#", ""))));
  const whole = el("div", { class: "scroll", tabindex: 0, role: "region", "aria-label": caption },
    el("table", {}, el("caption", { class: "hidden" }, caption), el("thead", {}, head), body));
  return { whole, body };
}
