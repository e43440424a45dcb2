// Renders the causes of stuck work as a list, each with the button that helps to resolve it.

import { alwaysShowsAdvice, causeTitle, otherRemedies, quotesError, remedyButton } from "./cause_types.js";
import { h, render, showBidiControls } from "./dom.js";
import { age, count, inLocalTime, pluralize } from "./format.js";
import { completeCommands } from "./http.js";
import { queueLink } from "./links.js";
import { live } from "./live_state.js";
import { menu } from "./menu.js";
import { mute } from "./mute_causes.js";
import { may } from "./permissions.js";
import { poll } from "./polling.js";
import { recentAttempts } from "./recent_attempts.js";
import { Sparklines } from "./sparklines.js";
import { inUse, keepOrder } from "./freeze_rows_on_hover.js";
import { revisionFor, stoppedJobs } from "./stopped_groups.js";

const ROWS_MAX = 20;
/** If more queues than this have the same cause, they are collapsed into one row. */
const COLLAPSE_ABOVE = 10;
/** How long a row stays visible after its cause has ended. */
const LINGER_MS = 60000;

const keyOf = (cause) => [cause.type, cause.queue, cause.schedule, cause.batch, cause.node, cause.worker, cause.group, cause.message].join(" ");

/** Cause types that the cluster detects only while all nodes respond, because a worker may be using the unreachable node. */
const NEED_ALL_NODES = new Set(["no-consumer", "silent-worker", "long-lease", "blocked-group"]);

const isUnknown = (cause) => NEED_ALL_NODES.has(cause.type) && live.nodes.some((node) => !node.reachable && node.role !== "standby");

const kindOf = ({ type, level }) => `${type} ${level}`;

const typeOf = (cause) => `${cause.type} ${cause.queue}`;

/** A quoted error, which is users' text, or a command or a name between backticks. A quoted word of a command may contain backticks. */
const ERROR_OR_TERM = /(".*")|`(raftq (?:'[^']*'(?:"'"'[^']*')*|[^`'])*|[^`]+)`(?![\w`])/gs;

/** Split a cause's text into `{text, kind}`. Only the backticks that the node has added are removed, and times become local. */
const splitSentence = (text) => {
  const pieces = text.split(ERROR_OR_TERM); // prose, error, term, prose, and so on
  const isAmbiguous = pieces.some((piece, index) => index % 3 === 0 && piece.includes("`"));
  if (isAmbiguous) return [{ text }];
  return pieces.map((piece, index) => ({ text: index % 3 ? piece : inLocalTime(piece), kind: [null, "quotation", "term"][index % 3] })).filter((part) => part.text);
};

/** Return a cause's text without markup. */
export const plainSentence = (text) => splitSentence(text).map((part) => escapeControls(part).text).join("");

const isCommand = ({ text, kind }) => kind === "term" && text.startsWith("raftq ");

/** Escape direction controls, since a backtick in a name moves the rest of the name into the prose. A command must stay exact. */
const escapeControls = ({ text, kind }) => ({ text: isCommand({ text, kind }) ? text : showBidiControls(text), kind });

const formatSentence = (text) => splitSentence(text).map(escapeControls).map((part) => (part.kind ? h("bdi", { class: isCommand(part) ? "term command" : part.kind }, part.text) : part.text));

/** Return the advice of a cause. If a button offers a remedy, the sentences from the first command on are collapsed. */
const advice = (cause, hasButton) => {
  const help = completeCommands(cause.help);
  const commandAt = help.indexOf("`raftq ");
  if (!hasButton || commandAt < 0 || alwaysShowsAdvice(cause)) return h("small", {}, formatSentence(help));

  const sentenceAt = help.slice(0, commandAt).search(/(?<=^|\. )(?!.*\. )/s);
  const commands = h("details", { class: "commands" }, h("summary", {}, "On the command line"), h("small", {}, formatSentence(help.slice(sentenceAt))));
  return [sentenceAt > 0 && h("small", {}, formatSentence(help.slice(0, sentenceAt))), commands];
};

/** Return whether the cause was about failed attempts, and its queue's counters still show some. */
const stillFails = (cause) => /^(failing-|crash-)/.test(cause.type) && recentAttempts(live.queues.get(cause.queue)).failed > 0;

/** These causes can end while their backlog remains. */
const BACKLOG_TYPES = new Set(["slow-consumers", "long-wait", "starved-priority"]);

const endedText = (cause, isMuted) => {
  if (isMuted) return "Muted.";
  if (isUnknown(cause)) return "Unknown until all nodes respond.";
  const ready = live.queues.get(cause.queue)?.ready;
  if (BACKLOG_TYPES.has(cause.type) && ready > 0) return `No longer reported, but ${pluralize(ready, "message still waits", "messages still wait")}.`;
  return stillFails(cause) ? "No longer reported, but attempts have failed in the last minute." : "This has ended.";
};

/** Return the error of a cause for a phone, which does not show the cause's text. A token without the scope `read` gets no error. */
const errorLine = ({ reason, text, schedule }) => {
  const error = reason ?? (schedule ? splitSentence(text).map((part) => part.text).join("") : text.match(/"(.*?)"(?:, \d| and \d|\.$)/)?.[1]);
  return Boolean(error) && h("small", { class: "error" }, error);
};

const headings = () =>
  h(
    "div",
    { class: "headings" },
    h("span"),
    h("span", {}, "Where"),
    h("span", { class: "why" }, "Problem, most serious first"),
    h("div", { class: "number" }, h("span", {}, "Waiting"), h("span", {}, "Duration")),
    h("span", { class: "sparkline" }, "Last hour"),
    h("span", { class: "acts" }, "Remedy"),
  );

/** Return `{element, update, clear}`. With `onQueuePage`, rows show advice instead of the queue's name. */
export const causeList = ({ onQueuePage = false } = {}) => {
  const sparklines = new Sparklines();
  const list = h("ul");
  const card = h("div", { class: onQueuePage ? "causes card alone" : "causes card", hidden: true }, !onQueuePage && headings(), list);
  /** Row key -> `{cause, ended, isMuted}`, where `ended` is the time at which the cause disappeared. */
  let entries = new Map();
  /** The (type, queue) pairs that the user has just muted. They are hidden here until the cluster stops reporting them. */
  const muted = new Set();
  const onMute = (cause) => async () => {
    if (!(await mute(cause.queue, cause.type))) return;
    muted.add(typeOf(cause));
    for (const item of entries.values()) if (muted.has(typeOf(item.cause))) Object.assign(item, { ended: Date.now(), isMuted: true });
  };
  const moreMenu = (cause) =>
    cause.queue && may("admin", cause.queue) && menu(`More about ${cause.queue}`, "…", otherRemedies(cause), h("button", { click: onMute(cause) }, "Mute"));
  const row = ([key, { cause, ended, isMuted }]) =>
    h(
      "li",
      { "data-key": key, class: ended ? "ended" : cause.level },
      h("span", { class: "dot" }),
      !onQueuePage && (cause.queue ? queueLink(cause.queue) : h("strong", { class: "name" }, cause.schedule ?? cause.batch ?? cause.node)),
      h(
        "div",
        { class: "why" },
        causeTitle(cause),
        h("small", {}, ended ? endedText(cause, isMuted) : formatSentence(cause.text)),
        (onQueuePage || alwaysShowsAdvice(cause)) && !ended && advice(cause, Boolean(remedyButton(cause, onQueuePage))),
      ),
      !onQueuePage && !ended && quotesError(cause) && errorLine(cause),
      h("div", { class: "number" }, h("span", { class: cause.waiting ? null : "zero" }, cause.waiting !== undefined && count(cause.waiting)), h("small", {}, cause.since_ms && age(cause.since_ms))),
      !onQueuePage && (cause.queue ? sparklines.cell(cause.queue) : h("span")),
      h("div", { class: "acts" }, !ended && [remedyButton(cause, onQueuePage), moreMenu(cause)]),
    );
  /** Kinds of causes whose collapsed row the user has expanded. */
  const expanded = new Set();
  const expand = (kind) => {
    expanded.add(kind);
    render(list, buildRows());
  };
  const collapsedRow = (kind, causes) =>
    h(
      "li",
      { "data-key": `many ${kind}`, class: causes[0].level },
      h("span", { class: "dot" }),
      h("strong", { class: "name" }, `${count(causes.length)} queues`),
      h("div", { class: "why" }, causeTitle(causes[0]), h("small", {}, causes.slice(0, 3).map((item, index) => [index > 0 && ", ", queueLink(item.queue)]), ` and ${count(causes.length - 3)} more`)),
      h("div", { class: "number" }, h("span", {}, count(causes.reduce((sum, item) => sum + (item.waiting ?? 0), 0)))),
      h("span"),
      h("div", { class: "acts" }, h("button", { click: () => expand(kind) }, "Show each")),
    );
  /** Return one row per cause, collapsing causes that many queues share. */
  const buildRows = () => {
    const byKind = Map.groupBy([...entries.values()].filter(({ cause, ended }) => cause.queue && !ended), ({ cause }) => kindOf(cause));
    const collapsed = new Set();
    const rows = [...entries].flatMap((entry) => {
      const kind = kindOf(entry[1].cause);
      const same = entry[1].ended || !entry[1].cause.queue || expanded.has(kind) ? [] : byKind.get(kind);
      if (same.length <= COLLAPSE_ABOVE) return [() => row(entry)];
      if (collapsed.has(kind)) return [];
      collapsed.add(kind);
      return [() => collapsedRow(kind, same.map((item) => item.cause))];
    });
    const rest = rows.length > ROWS_MAX && h("li", { class: "more quiet" }, `and ${count(rows.length - ROWS_MAX)} more`);
    return [rows.slice(0, ROWS_MAX).map((buildRow) => buildRow()), rest];
  };
  const letters = stoppedJobs();
  const isStop = (cause) => cause.type === "stopped-group" && Boolean(cause.message);
  const withLetter = (cause) => (isStop(cause) ? { ...cause, letter: letters.of(cause) } : cause);
  const stops = () => [...entries.values()].filter(({ cause, ended }) => !ended && isStop(cause)).map(({ cause }) => cause);
  // A load sends no request unless a stop is new, or its dead-letter queue has changed.
  poll(card, () => letters.load(stops()), { revision: () => stops().map(revisionFor).join() });
  /** Show the causes, which are ordered worst first. */
  const update = (causes) => {
    const now = Date.now();
    for (const type of muted) if (!causes.some((cause) => typeOf(cause) === type)) muted.delete(type);
    const current = new Map(causes.filter((cause) => !muted.has(typeOf(cause))).map((cause) => [keyOf(cause), { cause: withLetter(cause) }]));
    const stays = ([key, item]) => !current.has(key) && (item.isMuted ? inUse(list) : isUnknown(item.cause) || !(item.ended < now - LINGER_MS));
    const ended = [...entries].filter(stays).map(([key, item]) => [key, { ended: now, ...item }]);
    const rows = [...current, ...ended];
    entries = new Map(inUse(list) ? keepOrder(rows, [...entries.keys()], ([key]) => key) : rows);
    card.hidden = !entries.size;
    render(list, buildRows());
  };
  /** Remove all rows at once, because their subject no longer exists. */
  const clear = () => {
    entries.clear();
    update([]);
  };
  return { element: card, update, clear };
};
