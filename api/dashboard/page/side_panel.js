// The panel beside a list of jobs: which job is open, the keys that move through the list, and the heading that all panels share.

import { h } from "./dom.js";
import { pluralize } from "./format.js";
import { callOf } from "./job_call.js";
import { onKey } from "./keyboard_shortcuts.js";
import { isMessageId } from "./message_search.js";
import { attemptsOf } from "./message_state.js";
import { urlOf } from "./routing.js";

/** Return the top of a panel. `handler` is the job's name, if only the list knows it. */
export const panelHeading = (message, { move, close, handler }) => {
  const call = callOf(message, handler);
  const attempts = attemptsOf(message);
  // The producer and the worker's log know a dead letter by the id that it had before.
  const id = message.dead_letter?.id ?? message.id;
  const about = [call && id, attempts > 0 && pluralize(attempts, "attempt")].filter(Boolean);
  return [
    h("h2", { class: "call", title: call }, call ?? id),
    h(
      "div",
      { class: "bar" },
      h("span", { class: "quiet" }, about.join(", ")),
      h(
        "div",
        { class: "buttons" },
        h("button", { click: () => move(-1), "aria-keyshortcuts": "k", title: "k" }, "Previous"),
        h("button", { click: () => move(1), "aria-keyshortcuts": "j", title: "j" }, "Next"),
        h("button", { click: close, "aria-keyshortcuts": "Escape", title: "Escape" }, "Close"),
      ),
    ),
  ];
};

const errorPanel = (error, id, close) =>
  h(
    "aside",
    { class: "card panel", tabindex: "-1" },
    h("p", { class: "problem" }, error.message),
    isMessageId(id) && h("p", {}, h("a", { href: urlOf("messages", id) }, "What happened to it")),
    h("button", { click: close }, "Close"),
  );

/** A listener that makes a click anywhere in a row follow the row's first link. */
export const followRowLink = (event) => {
  const isOnControl = event.target.closest("a, button, input");
  if (!isOnControl && getSelection().isCollapsed) event.target.closest("tr")?.querySelector("a")?.click();
};

/**
 * Return `{element, opened, open, dispose}`. `opened` is the key of the open job, and `open(null)` closes the panel.
 *
 * keys: returns the keys of the listed jobs, in their order.
 * idOf: returns the message id in a key.
 * load: gets a key and `{move, close, isOpen}`, and returns a promise of the panel.
 * change: is called when `opened` has changed.
 */
export const sidePanel = ({ keys, idOf = (key) => key, load, change }) => {
  const element = h("div", { class: "beside", hidden: true });
  const close = () => open(null);
  const move = (step) => {
    const listed = keys();
    const next = listed[listed.indexOf(panel.opened) + step];
    if (panel.opened && next) open(next);
  };
  const read = async (key, isOpen) => {
    if (!isMessageId(idOf(key))) throw new Error(`${idOf(key)} is not the id of a message.`);
    return load(key, { move, close, isOpen });
  };
  const open = async (key = null) => {
    if (key === panel.opened) return;
    panel.opened = key;
    element.hidden = !key;
    change();
    if (!key) return element.replaceChildren();

    const isOpen = () => panel.opened === key;
    const content = await read(key, isOpen).catch((error) => errorPanel(error, idOf(key), close));
    if (!isOpen()) return;
    element.replaceChildren(content);
    content.focus({ preventScroll: true });
  };

  const unbinders = [onKey("j", () => move(1)), onKey("k", () => move(-1)), onKey("Escape", close)];
  const dispose = () => {
    panel.opened = null;
    unbinders.forEach((unbind) => unbind());
  };
  const panel = { element, opened: null, open, dispose };
  return panel;
};
