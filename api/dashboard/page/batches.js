// The Batches view: for each batch workflow a progress bar, the part that it waits for, and links to its dead letters.

import { batchStatus, deadLetterLinks, isWaiting, pendingParts, progressBar } from "./batch_status.js";
import { debounce, h, render } from "./dom.js";
import { age, count, pluralize } from "./format.js";
import { get } from "./http.js";
import { batchUrl, queueLink } from "./links.js";
import { poll } from "./polling.js";
import { storeFilter, urlOf, withFilter } from "./routing.js";
import { Table } from "./table.js";

const POLL_MS = 2000;
const ROWS_MAX = 200;
/** Finding a batch's pending parts needs a scan, so they are loaded only for this many batches, oldest first. */
const PENDING_MAX = 10;

/** Return batch name -> pending parts, for the oldest waiting batches. The value is null if the node is busy. */
const loadPending = async (all) => {
  const oldest = all.filter(isWaiting).sort((a, b) => a.created_at_ms - b.created_at_ms);
  const load = async (batch) => [batch.name, await pendingParts(batch)];
  return new Map(await Promise.all(oldest.slice(0, PENDING_MAX).map(load)));
};

/** Describe the first pending part that is not a dead letter: its queue, message and worker. */
const firstPart = (batch, pending) => {
  if (pending === undefined) return h("a", { href: batchUrl(batch.name) }, "show parts");
  const part = pending?.parts.find((candidate) => !candidate.dead_letter);
  const open = batch.left - batch.dead_letters;
  if (!part) return h("span", { class: "quiet" }, `${pluralize(open, "part")}${pending?.complete ? " not sent yet" : ""}`);
  const text = `, ${part.worker ? `leased by ${part.worker}` : part.state}${open > 1 ? `, and ${count(open - 1)} more` : ""}`;
  const message = h("a", { href: withFilter(urlOf("queues", part.queue), { message: part.id }) }, part.id);
  return h("span", { title: `${part.queue} ${part.id}${text}` }, queueLink(part.queue), " ", message, text);
};

const waitsFor = (batch, pending) => {
  const hasOthers = isWaiting(batch) && batch.left > batch.dead_letters;
  if (!batch.dead_letters) return hasOthers ? firstPart(batch, pending) : h("span", { class: "quiet" }, "–");
  return [deadLetterLinks(batch), hasOthers && ["; ", firstPart(batch, pending)]];
};

export const batches = ({ filter: initial }) => {
  let rows = [];
  let pending = new Map();
  let isUndone = initial.undone === "true";
  const state = (batch, kind) => {
    const { text, level = "" } = batchStatus(batch, pending.get(batch.name));
    return h("span", { class: `${kind} ${level}`, title: text }, text);
  };
  const name = (batch) => [h("a", { class: "name", href: batchUrl(batch.name), title: batch.name }, batch.name), state(batch, "note narrow")];
  const table = new Table(
    "Batches",
    [
      { name: "batch", label: "Batch", value: (batch) => batch.name, cell: name },
      { name: "parts", label: "Parts", kind: "lead short", cell: progressBar },
      {
        name: "ended",
        label: "Acked",
        kind: "lead short",
        value: (batch) => batch.acked / (batch.parts || 1),
        cell: (batch) => `${count(batch.acked)} of ${count(batch.parts)}`,
      },
      { name: "letters", label: "Waits for", kind: "third", value: (batch) => -batch.dead_letters, cell: (batch) => waitsFor(batch, pending.get(batch.name)) },
      { name: "state", label: "State", kind: "phrase", value: (batch) => batch.state, cell: (batch) => state(batch, "level") },
      { name: "age", label: "Age", number: true, value: (batch) => -batch.created_at_ms, cell: (batch) => age(batch.created_at_ms) },
    ],
    { sort: initial.sort, descending: initial.order === "down", change: () => saveFilter() },
  );
  const status = h("span", { class: "quiet", role: "status" });
  const problem = h("p", { class: "problem", role: "alert" });
  const choice = h("div", { class: "choice", role: "group", "aria-label": "State" });
  const prefix = h("input", {
    type: "search",
    placeholder: "Name starts with",
    "aria-label": "Name starts with",
    value: initial.prefix,
    input: debounce(300, () => change()),
  });
  const saveFilter = () => storeFilter({ prefix: prefix.value.trim(), undone: isUndone && "true", ...table.order() });
  const change = () => {
    saveFilter();
    draw();
    poller.reload();
  };
  const draw = () => {
    const choose = (value) => () => {
      isUndone = value;
      change();
    };
    const button = (value, text) => h("button", { "data-key": text, "aria-pressed": String(value === isUndone), click: choose(value) }, text);
    render(choice, button(false, "all"), button(true, "running or failed"));
  };
  const load = async ({ isCurrent, isRequested }) => {
    const page = await get(`v1/batches?${new URLSearchParams({ prefix: prefix.value.trim(), undone: isUndone, limit: ROWS_MAX })}`);
    const parts = await loadPending(page.batches);
    if (!isCurrent()) return;

    [rows, pending] = [page.batches, parts];
    const none = "No batch found. A batch sends a message when all of its parts are done.";
    render(status, page.cursor ? `Showing the first ${ROWS_MAX}. Filter by name to find others.` : rows.length ? pluralize(rows.length, "batch", "batches") : none);
    render(problem);
    table.show(rows, isRequested);
  };
  draw();
  const poller = poll(table.element, load, { intervalMs: POLL_MS, onError: (error) => render(problem, error.message) });
  return {
    title: "Batches",
    element: h("div", { class: "full" }, h("div", { class: "bar" }, choice, prefix, status), problem, table.element),
    update: () => table.show(rows),
  };
};
