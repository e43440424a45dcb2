// The Reasons tab of a queue: each failure reason with its count and its queues of origin, a link to its messages, and bulk actions on them.

import { deadLetterQueueOf } from "./dead_letter_counts.js";
import { h, simpleTable } from "./dom.js";
import { count, time } from "./format.js";
import { get, path } from "./http.js";
import { revisionOf } from "./live_state.js";
import { runBulkAction } from "./message_actions.js";
import { may } from "./permissions.js";
import { polled, scrollRegion } from "./polling.js";
import { urlOf, withFilter } from "./routing.js";
import { disableIfGone, stableRows } from "./freeze_rows_on_hover.js";

const POLL_MS = 10000;
/** Maximum number of queues of origin that a row names. */
const ORIGINS_MAX = 4;
/** Number of reasons above the messages of a dead-letter queue. */
const TOP_REASONS = 5;
/** Action -> the state of the messages that it searches. */
const STATES = { redrive: "ready", retry: "delayed", delete: "any" };

/**
 * Return an async function that reads the reasons of the queue, and returns their table, or null if there are none. With an `origin`, the table counts
 * and changes only the dead letters of that queue. `view` returns the `{element}` that shows the table.
 */
const reasonTable = (queue, view, { origin = "", rowsMax = Infinity }) => {
  const tabUrl = urlOf("queues", queue, "reasons");
  const stable = stableRows(() => view().element, (item) => item.reason);
  const act = (action, reason) => () => {
    const targets = { messages: [], cursor: "", by: { state: STATES[action], text: "", reason, origin }, autoSubmit: action !== "delete", onlyFailed: action === "delete" };
    return runBulkAction(queue, action, targets);
  };
  const button = (action, text, reason) => h("button", { class: action === "delete" ? "danger" : null, click: act(action, reason) }, text);
  const originLinks = (origins = {}) => {
    const sorted = Object.entries(origins).sort(([, a], [, b]) => b - a);
    const link = ([name, number], index) => [index > 0 && ", ", h("a", { href: withFilter(tabUrl, { origin: name }), title: `Show only the dead letters of ${name}` }, name), sorted.length > 1 && `\u00a0${count(number)}`];
    return [sorted.slice(0, ORIGINS_MAX).map(link), sorted.length > ORIGINS_MAX && ` and ${count(sorted.length - ORIGINS_MAX)} more`];
  };
  const buttons = (reason, origins, retries, isSample) => {
    const dead = Object.values(origins ?? {}).reduce((sum, number) => sum + number, 0);
    const amount = (number) => (isSample ? "all" : count(number));
    return [retries > 0 && button("retry", `Retry ${amount(retries)} now`, reason), " ", dead > 0 && button("redrive", `Redrive ${amount(dead)}`, reason), " ", button("delete", "Delete", reason)];
  };
  const row = ({ reason, varies, texts, origins, retries, count: number, first_at_ms: first, last_at_ms: last }, isSample) =>
    h(
      "tr",
      { "data-key": reason },
      h("td", { class: "number" }, count(number)),
      h("td", { class: "reason", title: texts?.join("\n") }, varies && h("span", { class: "quiet" }, "like "), h("a", { href: withFilter(urlOf("queues", queue), { reason, origin, state: Object.keys(origins ?? {}).length ? "" : "any" }) }, reason)),
      h("td", { class: "origins" }, originLinks(origins)),
      h("td", { class: "when" }, time(first)),
      h("td", { class: "when" }, time(last)),
      may("admin", queue) && h("td", { class: "actions" }, buttons(reason, origins, retries, isSample)),
    );
  return async () => {
    const response = await get(withFilter(path`v1/queues/${queue}/reasons`, { origin }));
    const rows = stable.stabilize(response.reasons.slice(0, rowsMax));
    const more = response.more && h("p", { class: "quiet" }, `Only the ${response.newest ? "newest" : "first"} ${count(response.messages)} messages of ${queue} are counted. The buttons also apply to the messages that are not counted.`);
    if (!rows.length) return more || null;

    const columns = { Messages: "number", Reason: "", From: "", "First failure": "when", "Last failure": "when", ...(may("admin", queue) && { Actions: "" }) };
    const table = scrollRegion("Reasons", simpleTable(columns, rows.map((item) => disableIfGone(row(item, response.more), stable.isGone(item)))));
    const hidden = response.reasons.slice(rowsMax).reduce((sum, item) => sum + item.count, 0);
    const unlisted = (response.unlisted ?? 0) + hidden;
    const rest = unlisted > 0 && h("p", { class: "quiet" }, `Messages with other reasons: ${count(unlisted)}. `, hidden > 0 && h("a", { href: tabUrl }, "Show all reasons"));
    return [h("div", { class: "reasons" }, table), rest, more];
  };
};

/** Return the tab, which includes the queue's own dead letters. With an `origin` in the URL's filter, it has only the dead letters from there. */
export const reasons = (queue, { origin = "" }) => {
  const readOwn = reasonTable(queue, () => tab, { origin });
  /** Name of a dead-letter queue -> its `reasonTable`. */
  const deadTables = new Map();
  const readDead = async (dlq) => {
    if (!dlq) return null;
    if (!may("read", dlq)) return h("p", { class: "quiet" }, `The token may not read its dead letters, which are in ${dlq}.`);

    if (!deadTables.has(dlq)) deadTables.set(dlq, reasonTable(dlq, () => tab, { origin: queue }));
    const table = await deadTables.get(dlq)().catch((error) => error.status !== 404 && h("p", { class: "problem" }, error.message)); // the first dead letter creates the queue
    return table && h("section", { "data-key": "dead" }, h("h2", {}, "Its dead letters, in ", h("a", { href: withFilter(urlOf("queues", dlq), { origin: queue }) }, dlq)), table);
  };
  const tab = polled(async () => {
    const settings = await get(path`v1/queues/${queue}`);
    const partitionsNote = h("p", { class: "quiet" }, "The reasons of its retries are on the pages of its partitions.");
    const [own, dead] = await Promise.all([settings.partitions ? partitionsNote : readOwn(), !origin && readDead(deadLetterQueueOf(settings))]);
    const scope = origin && h("p", {}, `Only the dead letters of ${origin}. `, h("a", { href: urlOf("queues", queue, "reasons") }, "Show all"));
    const none = !own && !dead && h("p", { class: "quiet" }, "No message here has failed with a reason.");
    return [scope, h("div", {}, own), dead, none];
  }, { intervalMs: POLL_MS, revision: () => revisionOf(queue, ...deadTables.keys()) });
  return tab;
};

/** Return the most frequent reasons of a dead-letter queue, for its first tab. */
export const topReasons = (queue) => {
  const read = reasonTable(queue, () => list, { rowsMax: TOP_REASONS });
  const list = polled(read, { intervalMs: POLL_MS, revision: () => revisionOf(queue) });
  return list;
};
