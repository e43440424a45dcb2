// The panel beside a list of jobs: which job is open, its updates, the keys that move through the list, and the heading that all panels share.

import { attemptLogs } from "./attempt_logs.js";
import { h, render } from "./dom.js";
import { pluralize } from "./format.js";
import { callOf } from "./job_call.js";
import { onKey } from "./keyboard_shortcuts.js";
import { isMessageId } from "./message_search.js";
import { attemptsOf } from "./message_state.js";
import { isPermanent, poll } from "./polling.js";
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

const errorContent = (error, id, close) => [
  h("p", { class: "problem" }, error.message),
  isMessageId(id) && h("p", {}, h("a", { href: urlOf("messages", id) }, "What happened to it")),
  h("button", { click: close }, "Close"),
];

/** Return `{element, show}`: the panel of one job. Its parts are patched, so that it keeps its scroll position, its focus and any selected text. */
const panelCard = (id) => {
  const top = h("div", { class: "top" });
  const bottom = h("div");
  const logs = attemptLogs(id);
  const element = h("aside", { class: "card panel", tabindex: "-1" }, top, logs.element, bottom);
  const show = ({ label, above, below, message, history }) => {
    if (label) element.setAttribute("aria-label", label);
    render(top, above);
    render(bottom, below);
    logs.setMessage(message);
    if (history) logs.follow(history);
  };
  return { element, show };
};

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
 * readerOf: gets a key, and returns its `jobReader`.
 * change: is called when `opened` has changed.
 */
export const sidePanel = ({ keys, idOf = (key) => key, readerOf, change }) => {
  const element = h("div", { class: "beside", hidden: true });
  /** The reader and the card of the open job. */
  let reader = null;
  let card = null;
  /** Where the open job was last seen in the list. */
  let position = 0;
  const notePosition = () => {
    const index = keys().indexOf(panel.opened);
    if (index >= 0) position = index;
    return index >= 0;
  };
  const close = () => open(null);
  const move = (step) => {
    // If the job has left the list, the next job has taken its position.
    const offset = notePosition() ? step : Math.min(step, 0);
    const next = keys()[position + offset];
    if (panel.opened && next) open(next);
  };

  /** The previous job stays until this one has loaded, so that the panel does not flicker. */
  const show = (content) => {
    card.show(content);
    if (card.element.isConnected) return;
    element.replaceChildren(card.element);
    card.element.focus({ preventScroll: true });
  };
  const load = async ({ isCurrent }) => {
    if (!panel.opened) return;
    if (!isMessageId(idOf(panel.opened))) throw new Error(`${idOf(panel.opened)} is not the id of a message.`);

    notePosition();
    const content = await reader.read({ move, close }, isCurrent);
    if (isCurrent()) show(content);
  };
  const showError = (error) => {
    if (!card.element.isConnected || isPermanent(error)) show({ above: errorContent(error, idOf(panel.opened), close) });
  };
  const options = { intervalMs: () => reader.intervalMs(), revision: () => reader?.revision(), isHeld: () => !panel.opened, onError: showError };
  const poller = poll(element, load, options);

  const open = (key = null) => {
    if (key === panel.opened) return;
    panel.opened = key;
    reader = key && readerOf(key);
    card = key && panelCard(idOf(key));
    element.hidden = !key;
    if (!key) element.replaceChildren();
    change();
    poller.reload();
  };

  const unbinders = [onKey("j", () => move(1)), onKey("k", () => move(-1)), onKey("Escape", close)];
  const dispose = () => {
    panel.opened = null;
    unbinders.forEach((unbind) => unbind());
  };
  const panel = { element, opened: null, open, dispose };
  return panel;
};
