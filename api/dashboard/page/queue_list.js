// The Queues view: all queues in one sortable table, filtered as the user types.

import { currentCauses } from "./diagnostics_cache.js";
import { causeTitle } from "./cause_types.js";
import { deadLetterCounts, deadLetterQueueOf, deadLetterTotal, formatEstimate } from "./dead_letter_counts.js";
import { h, render } from "./dom.js";
import { age, bytes, count, inLocalTime, pluralize, rate } from "./format.js";
import { queueLink } from "./links.js";
import { live, rateOf } from "./live_state.js";
import { mayCreate, maySee } from "./permissions.js";
import { createQueue } from "./queue_actions.js";
import { failureShare, recentAttempts } from "./recent_attempts.js";
import { storeFilter, urlOf, withFilter } from "./routing.js";
import { Sparklines } from "./sparklines.js";
import { Table } from "./table.js";

export const queues = (params) => {
  const sparklines = new Sparklines();
  /** Queue name -> its worst cause, and dead-letter queue name -> the names of its source queues. */
  let worst = new Map();
  let sourcesByDlq = new Map();
  const shares = deadLetterCounts(() => update());
  const isShared = (dlq) => sourcesByDlq.get(dlq)?.length > 1;
  /** Return whether a row counts the dead letters that its queue contains, instead of those that have left it. */
  const countsOwnMessages = (queue) => sourcesByDlq.has(queue.name) && !queue.dead_letter_queue;
  /** Return the number of a queue's dead letters, or null if it is unknown. */
  const deadLetterCount = (queue) => {
    if (countsOwnMessages(queue)) return deadLetterTotal(queue.name);
    const dlq = deadLetterQueueOf(queue);
    if (!dlq) return 0;
    if (!isShared(dlq)) return deadLetterTotal(dlq);
    const origins = shares.of(dlq)?.origins;
    return origins ? (Object.hasOwn(origins, queue.name) ? origins[queue.name] : 0) : null;
  };
  const deadLetterCell = (queue) => {
    const origin = queue.name;
    const dlq = countsOwnMessages(queue) ? null : deadLetterQueueOf(queue);
    const number = deadLetterCount(queue);
    if (number === null) return h("span", { title: maySee(dlq) ? `Counted in ${dlq}` : `The token lacks read on ${dlq}` }, "–");
    const isEstimated = isShared(dlq) && shares.of(dlq).estimated;
    const text = formatEstimate(number, isEstimated);
    const href = withFilter(urlOf("queues", dlq ?? origin), { origin: isShared(dlq) ? origin : "" });
    return number || isEstimated ? h("a", { href, title: isEstimated ? `An estimate of its share of ${dlq}` : null }, text) : text;
  };
  const note = (queue) => {
    const cause = worst.get(queue.name);
    if (cause) return h("span", { class: `note ${cause.level}`, title: inLocalTime(cause.text) }, causeTitle(cause));
    if (recentAttempts(queue).isFailing && !queue.paused) return h("span", { class: "note narrow" }, failureShare(queue), " failed");
    return queue.paused && h("span", { class: "note look" }, "Paused");
  };
  const name = (queue) => [
    queueLink(queue.name),
    note(queue),
    !worst.has(queue.name) && sourcesByDlq.has(queue.name) && h("span", { class: "note" }, `dead letters of ${sourcesByDlq.get(queue.name).join(", ")}`),
    !note(queue) && !countsOwnMessages(queue) && deadLetterCount(queue) > 0 && h("span", { class: "note narrow" }, deadLetterCell(queue), " dead"),
  ];
  const number = (name, label, value = (queue) => queue[name]) => ({ name, label, number: true, value, cell: (queue) => count(value(queue)) });
  const speed = (name, label) => ({ ...number(name, label, (queue) => rateOf(queue, name)), cell: (queue) => rate(rateOf(queue, name)) });
  const table = new Table(
    "Queues",
    [
      { name: "name", label: "Queue", value: (queue) => queue.name, cell: name },
      { ...number("ready", "Ready"), kind: "lead", unit: "ready" },
      { ...number("leased", "Leased"), kind: "minor" },
      number("delayed", "Delayed"),
      { ...number("bytes", "Size"), kind: "size", cell: (queue) => bytes(queue.bytes) },
      { name: "oldest", label: "Oldest", number: true, kind: "lead", unit: "oldest", value: (queue) => -(queue.oldest_ready_ms ?? Infinity), cell: (queue) => age(queue.oldest_ready_ms) },
      { ...speed("enqueued", "Enqueued"), kind: "minor" },
      speed("acked", "Acked"),
      { ...number("failed", "Failed", (queue) => recentAttempts(queue).share), cell: failureShare },
      { ...number("dead", "Dead letters", deadLetterCount), kind: "long-label", cell: deadLetterCell },
      { name: "hour", label: "Last hour", kind: "line-cell", cell: (queue) => sparklines.cell(queue.name) },
    ],
    { sort: params.filter.sort, descending: params.filter.order === "down", change: () => saveFilter() },
  );
  const status = h("span", { class: "quiet", role: "status" });
  const label = "Filter by name";
  const filter = h("input", { type: "search", placeholder: label, "aria-label": label, value: params.filter.name, input: () => search() });
  const saveFilter = () => storeFilter({ name: filter.value.trim(), ...table.order() });
  const update = (resort = false) => {
    worst = new Map((currentCauses() ?? []).map((cause) => [cause.queue, cause]).reverse());
    sourcesByDlq = new Map();
    for (const queue of live.queues.values()) {
      const dlq = deadLetterQueueOf(queue);
      if (dlq) sourcesByDlq.set(dlq, [...(sourcesByDlq.get(dlq) ?? []), queue.name]);
    }
    shares.refresh([...sourcesByDlq.keys()].filter(isShared));
    const text = filter.value.trim().toLowerCase();
    const rows = [...live.queues.values()].filter((queue) => queue.name.toLowerCase().includes(text));
    render(status, text ? `${count(rows.length)} of ${count(live.queues.size)}` : pluralize(rows.length, "queue"));
    table.show(rows, resort);
  };
  const search = () => {
    saveFilter();
    update(true);
  };
  return {
    title: "Queues",
    actions: [mayCreate() && h("button", { class: "main", click: createQueue }, "New queue")],
    element: h("div", { class: "full" }, h("div", { class: "bar" }, filter, status), table.element),
    update: () => update(),
  };
};
