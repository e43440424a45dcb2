// The log and the traceback of each attempt of a message. They are users' text, so they only ever become text nodes.

import { h, showBidiControls } from "./dom.js";
import { time } from "./format.js";
import { get, path } from "./http.js";
import { isEncrypted } from "./job_call.js";

/** A worker sends a log shortly after its attempt has ended, so the logs of a recent attempt are loaded once more. */
const RELOAD_MS = 2000;
const RECENT_MS = 10000;

const textBlock = (label, text) => {
  if (!text) return null;
  if (isEncrypted(JSON.stringify(text))) return h("p", { class: "quiet" }, `The ${label.toLowerCase()} is encrypted.`);
  return h("pre", { class: label.toLowerCase(), tabindex: "0", "aria-label": label }, showBidiControls(text.trimEnd()));
};

const attemptItem = (attempt, history, isLast) =>
  h(
    "details",
    { class: "attempt", open: isLast },
    h("summary", {}, `Attempt ${attempt.delivery}`, attempt.id !== history.now_id && ` as ${attempt.id}`, h("span", { class: "quiet" }, `, ${time(attempt.at_ms)}`)),
    textBlock("Log", attempt.log),
    attempt.traceback && h("small", { class: "quiet" }, "Where it failed"),
    textBlock("Traceback", attempt.traceback),
  );

/** Return `{element, load}`. The section stays hidden while it has nothing to show. A search is costly, so call `load` only when an attempt has ended. */
export const attemptLogs = (id, props = {}) => {
  const element = h("section", { ...props, hidden: true });
  let shown = null;
  let loads = 0;

  const show = (history) => {
    const { logs, logs_note: note } = history;
    const summary = JSON.stringify([logs, note, history.now_id]);
    if (summary === shown) return; // keeps the attempts open that the user has opened
    shown = summary;
    element.hidden = !logs.length && !note;
    const items = logs.map((attempt, index) => attemptItem(attempt, history, index === logs.length - 1));
    element.replaceChildren(h("div", {}, h("h2", {}, "Logs"), items, note && h("p", { class: "quiet" }, note)));
  };
  const read = async () => {
    const number = ++loads;
    const failed = (error) => ({ logs: [], logs_note: error.status === 404 ? null : `The logs could not be loaded: ${error.message}`, events: [] });
    const history = await get(path`v1/messages/${id}/story?logs=true`).catch(failed);
    if (number === loads) show(history);
    return history;
  };
  const load = async () => {
    const { events } = await read();
    const isRecent = events.some((event) => event.began_at_ms && Date.now() - event.at_ms < RECENT_MS);
    if (isRecent) setTimeout(() => element.isConnected && read(), RELOAD_MS);
  };
  return { element, load };
};

/** Return the section for a panel, which shows one moment. */
export const loadedAttemptLogs = (id) => {
  const logs = attemptLogs(id);
  logs.load();
  return logs.element;
};
