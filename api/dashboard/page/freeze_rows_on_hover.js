// Keeps live-updating lists from moving while the user interacts with them, so that a click never lands on another row's button.

import { pollAround } from "./polling.js";

const hasPointer = matchMedia("(hover: hover)");

/** Two clicks within this time and distance count as one double click. */
const DOUBLE_CLICK_MS = 500;
const DOUBLE_CLICK_PIXELS = 8;
/** A list counts as in use for this long after a click, until the browser has updated what the pointer hovers over. */
const CLICKED_MS = 1000;
/** How often a list that holds removed rows is checked for the end of its use. */
const RELEASE_CHECK_MS = 250;

let last = { control: null, identity: "", at: -Infinity, x: 0, y: 0 };

/** Identify a control as the user perceives it: by its text, its row, and whether it is in a dialog. */
const identityOf = (control) =>
  [control.getAttribute("aria-label") ?? control.textContent, control.closest("[data-key]")?.dataset.key, Boolean(control.closest("dialog"))].join("\n");

/** Suppress the second click of a double click if the first click has moved a different control under the pointer. */
const guardDoubleClick = (event) => {
  const control = event.target.closest("a, button, input, summary");
  if (!control || !event.detail) return; // clicks from the keyboard have a `detail` of 0
  const identity = identityOf(control);
  const isSecond = event.timeStamp - last.at < DOUBLE_CLICK_MS && Math.hypot(event.clientX - last.x, event.clientY - last.y) < DOUBLE_CLICK_PIXELS;
  if (isSecond && control !== last.control && identity !== last.identity) {
    event.preventDefault();
    event.stopImmediatePropagation();
  } else last = { control, identity, at: event.timeStamp, x: event.clientX, y: event.clientY };
};
window.addEventListener("click", guardDoubleClick, true);

/** Return whether the user hovers over, selects text in or has focused this list, has just clicked, or has a dialog open. */
export const inUse = (list) => {
  const selection = getSelection();
  return (
    document.querySelector("dialog[open]") !== null ||
    performance.now() - last.at < CLICKED_MS ||
    (hasPointer.matches && list.matches(":hover")) ||
    (!selection.isCollapsed && list.contains(selection.anchorNode)) ||
    (list.contains(document.activeElement) && document.activeElement.matches(":focus-visible"))
  );
};

/** Sort the rows into the order of the keys in `before`. New rows go to the end. */
export const keepOrder = (rows, before, key) => {
  const positions = new Map(before.map((id, index) => [id, index]));
  const position = (row) => positions.get(key(row)) ?? Infinity;
  return rows.toSorted((a, b) => (position(a) === position(b) ? 0 : position(a) - position(b)));
};

/**
 * Return `{stabilize, isGone}`. `stabilize` gets the list's current rows after each poll, and returns the rows to show. While the list is in use,
 * rows keep their positions, even rows that no longer exist: `isGone` identifies those. They leave as soon as the list is no longer in use.
 */
export const stableRows = (list, key) => {
  let shown = [];
  let gone = new Set();
  let timer;
  const awaitRelease = () => {
    clearTimeout(timer);
    if (!gone.size || !list().isConnected) return;
    timer = setTimeout(() => (inUse(list()) ? awaitRelease() : pollAround(list())), RELEASE_CHECK_MS);
  };
  const stabilize = (rows, resort = false) => {
    const keys = new Set(rows.map(key));
    const isFrozen = !resort && shown.length > 0 && inUse(list());
    const removed = isFrozen ? shown.filter((row) => !keys.has(key(row))) : [];
    gone = new Set(removed.map(key));
    shown = isFrozen ? keepOrder([...rows, ...removed], shown.map(key), key) : rows;
    awaitRelease();
    return shown;
  };
  return { stabilize, isGone: (row) => gone.has(key(row)) };
};

/** Return the row element, marked as ended and with its controls disabled if its item no longer exists. */
export const disableIfGone = (row, isGone) => {
  if (!isGone) return row;
  row.classList.add("ended");
  for (const control of row.querySelectorAll("button, input")) control.disabled = true;
  return row;
};
