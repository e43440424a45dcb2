// The log and the traceback of each attempt of a message. They are users' text, so they only ever become text nodes.

import { h, showBidiControls } from "./dom.js";
import { time } from "./format.js";
import { get, path } from "./http.js";
import { isEncrypted } from "./job_call.js";

/** A worker sends a log shortly after its attempt has ended, so the logs of a recent attempt are loaded once more. */
const RELOAD_MS = 2000;
const RECENT_MS = 10000;

/** The start of a line in the text format of `raftq worker`. The panel already shows the date and the job's id. */
const LINE_START = /^\d{4}-\d\d-\d\d (\S+ UTC [A-Z]+ \S+?)(?: \[[\d-]+\])?: /;
/** The first match in a line is its level, in a text format or in JSON. */
const LEVEL = /\b(DEBUG|INFO|WARNING|ERROR|CRITICAL)\b|"level": ?"(\w+)"/;
/** Log level -> CSS class of its colour. */
const LEVEL_CLASSES = { WARNING: "level look", ERROR: "level stuck", CRITICAL: "level stuck" };
const RUNNING_NOTE = "The lines of a running attempt appear after it has ended, if its worker uses keep_log.";

const logLine = (line) => {
  const [, inText, inJson] = line.match(LEVEL) ?? [];
  const level = inText ?? inJson?.toUpperCase();
  return h("span", { class: LEVEL_CLASSES[level] }, showBidiControls(line.replace(LINE_START, "$1: ")));
};
const logLines = (text) => text.split(/(?<=\n)/).map(logLine);

const textBlock = (label, text, format) => {
  if (!text) return null;
  if (isEncrypted(JSON.stringify(text))) return h("p", { class: "quiet" }, `The ${label.toLowerCase()} is encrypted.`);
  return h("pre", { class: label.toLowerCase(), tabindex: "0", "aria-label": label }, format(text.trimEnd()));
};

/** Return a text that changes when a message moves, or an attempt begins or ends. */
export const stageOf = (history) => `${history.now_id} ${history.state} ${history.events?.length} ${history.earlier_attempts}`;

/** After a redrive, a job has a new id, and its attempts count from 1 again. */
const attemptItem = (attempt, index, attempts) =>
  h(
    "details",
    { class: "attempt", open: index === attempts.length - 1 },
    h("summary", {}, `Attempt ${attempt.delivery}`, attempt.id !== attempts[0].id && ` with the new id ${attempt.id}`, h("span", { class: "quiet" }, `, ${time(attempt.at_ms)}`)),
    textBlock("Log", attempt.log, logLines),
    attempt.traceback && h("small", { class: "quiet" }, "Where it failed"),
    textBlock("Traceback", attempt.traceback, showBidiControls),
  );

/**
 * Return `{element, follow, setMessage}`. The section stays hidden while it has nothing to show.
 *
 * follow: gets the message's latest history. The search for logs is costly, so it runs only when an attempt has begun or ended.
 * setMessage: adds the traceback of a dead letter, unless the last attempt shows it. Unlike logs, it needs no archive.
 */
export const attemptLogs = (id, props = {}) => {
  const element = h("section", { ...props, hidden: true });
  let latest = { logs: [] };
  let deadTraceback = null;
  let shown = null;
  let loads = 0;
  let followed = null;

  const show = (history) => {
    latest = history;
    const { logs } = history;
    const notes = [history.logs_note, history.state === "leased" && RUNNING_NOTE].filter(Boolean);
    const traceback = deadTraceback === logs.at(-1)?.traceback ? null : deadTraceback;
    const summary = JSON.stringify([logs, notes, traceback]);
    if (summary === shown) return; // keeps the attempts open that the user has opened
    shown = summary;
    const hasLogs = logs.length > 0 || notes.length > 0;
    element.hidden = !hasLogs && !traceback;
    const logParts = hasLogs && [h("h2", {}, "Logs"), logs.map(attemptItem), notes.map((note) => h("p", { class: "quiet" }, note))].flat();
    element.replaceChildren(h("div", {}, logParts, traceback && [h("h2", {}, "Where it failed"), h("pre", {}, traceback)]));
  };
  const setMessage = (message) => {
    deadTraceback = message?.dead_letter?.traceback ?? null;
    show(latest);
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
  const follow = (history) => {
    const isKnown = history.error && followed !== null;
    if (isKnown || stageOf(history) === followed) return;
    followed = stageOf(history);
    load();
  };
  return { element, follow, setMessage };
};
