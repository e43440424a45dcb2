// Helpers that create DOM elements and patch them in place. User-supplied text is always set as text, never as markup.

const SVG = "http://www.w3.org/2000/svg";
/** Key of the element property that stores the element's listeners: event name -> function. */
const LISTENERS = Symbol("listeners");

/** Attributes that patching does not copy: the user controls `open`, and `style` is set as a property. */
const PRESERVED_ATTRIBUTES = new Set(["open", "style"]);

const listen = (element, event, callback) => {
  const listeners = (element[LISTENERS] ??= {});
  if (!(event in listeners)) element.addEventListener(event, (fired) => element[LISTENERS][event](fired));
  listeners[event] = callback;
};

const fill = (element, props, children) => {
  for (const [name, value] of Object.entries(props ?? {})) {
    if (value === null || value === undefined || value === false) continue;
    if (typeof value === "function") listen(element, name, value);
    else element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.flat(4).filter((child) => child !== null && child !== undefined && child !== false));
  return element;
};

/** Create an HTML element. A function in `props` becomes the listener for the event of that name. */
export const h = (tag, props, ...children) => fill(document.createElement(tag), props, children);

/** Create an SVG element. */
export const svg = (tag, props, ...children) => fill(document.createElementNS(SVG, tag), props, children);

/** Template tag for a sentence with users' text. Each value is isolated, so that it cannot change the direction of the other words. */
export const isolated = (texts, ...values) => texts.flatMap((text, index) => (index < values.length ? [text, h("bdi", {}, showBidiControls(values[index]))] : [text]));

/** An unmatched control character could end the isolation, so all of them are shown as escape sequences. */
export const showBidiControls = (text) => String(text).replace(/[\u2029-\u202e\u2066-\u2069]/g, (character) => `\\u${character.charCodeAt(0).toString(16)}`);

/** Return a label with its value, for a `<dl class="facts">`. */
export const fact = (label, value) => h("div", {}, h("dt", {}, label), h("dd", {}, value));

/** Return a plain table. `columns` maps each column's label to its CSS class. */
export const simpleTable = (columns, rows) =>
  h(
    "table",
    {},
    h("thead", {}, h("tr", {}, Object.entries(columns).map(([label, kind]) => h("th", { scope: "col", class: kind || null }, label)))),
    h("tbody", {}, rows),
  );

/** Return a table whose last column has buttons. To keep them in view, its cells wrap, and a narrow screen shows each row as a card. */
export const actionTable = (columns, rows) => {
  const table = simpleTable(columns, rows);
  const labels = Object.keys(columns);
  table.className = "with-actions";
  for (const cell of table.querySelectorAll("td")) cell.dataset.label = labels[cell.cellIndex];
  return table;
};

const events = (node) => Object.keys(node[LISTENERS] ?? {}).join();
const isReusable = (old, fresh) => old.nodeName === fresh.nodeName && old.dataset?.key === fresh.dataset?.key && events(old) === events(fresh);

/**
 * Patch the node `old` to equal `fresh`. Text in which the user has selected something is left unchanged. So is an element with `data-keep`, which
 * has a state of its own: only another `data-key` replaces it.
 */
const patch = (old, fresh) => {
  if (old.nodeType === Node.TEXT_NODE) {
    const selection = getSelection();
    if (old.data !== fresh.data && (selection.isCollapsed || !selection.containsNode(old, true))) old.data = fresh.data;
    return;
  }
  if (old.hasAttribute("data-keep")) return;

  for (const { name } of [...old.attributes]) if (!fresh.hasAttribute(name) && !PRESERVED_ATTRIBUTES.has(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value && !PRESERVED_ATTRIBUTES.has(name)) old.setAttribute(name, value);
  if (old.style.cssText !== fresh.style.cssText) old.style.cssText = fresh.style.cssText; // the content security policy forbids setting the attribute
  if (old.type === "checkbox") old.checked = fresh.checked;
  if (fresh[LISTENERS]) Object.assign(old[LISTENERS], fresh[LISTENERS]);
  patchChildren(old, fresh);
};

const patchChildren = (old, fresh) => {
  const keys = new Set([...fresh.children].map((child) => child.dataset.key));
  const byKey = new Map();
  for (const child of [...old.children]) {
    if (child.dataset.key === undefined) continue;
    if (keys.has(child.dataset.key)) byKey.set(child.dataset.key, child);
    else child.remove();
  }
  let cursor = old.firstChild;
  const drop = () => {
    const next = cursor.nextSibling;
    cursor.remove();
    cursor = next;
  };
  for (const next of [...fresh.childNodes]) {
    let reused = byKey.get(next.dataset?.key);
    if (reused && reused !== cursor && isReusable(reused, next)) old.insertBefore(reused, cursor);
    else {
      for (reused = cursor; reused && !isReusable(reused, next); ) reused = reused.nextSibling;
      if (reused) {
        while (cursor !== reused) drop();
        cursor = cursor.nextSibling;
      }
    }
    if (reused) patch(reused, next);
    else old.insertBefore(next, cursor);
  }
  while (cursor) drop();
};

/**
 * Patch an element so that it has these children. Unchanged children keep their DOM nodes, and so their focus, text selection and any click in
 * progress. Rows with a `data-key` keep their nodes even when they move.
 */
export const render = (element, ...children) => patchChildren(element, fill(document.createElement(element.localName), {}, children));

/** Return a function that calls `callback` only after `milliseconds` have passed without another call. */
export const debounce = (milliseconds, callback) => {
  let timer;
  return (...args) => {
    clearTimeout(timer);
    timer = setTimeout(() => callback(...args), milliseconds);
  };
};
