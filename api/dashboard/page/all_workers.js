// The Workers view: the workers of all queues, with their leases and lease rates. Silent and hanging workers come first.
// A worker has one row, or one for each of its queues while the list is filtered.

import { h, render } from "./dom.js";
import { endLeases } from "./end_leases.js";
import { count, rate } from "./format.js";
import { get } from "./http.js";
import { queueLink, runningJobsLink } from "./links.js";
import { may } from "./permissions.js";
import { poll } from "./polling.js";
import { storeFilter, urlOf } from "./routing.js";
import { Table } from "./table.js";
import { mayHang, startedAgo, workerState, workerSummary } from "./worker_state.js";

const POLL_MS = 5000;
/** The second poll comes sooner than the others, because rates need two samples. */
const SECOND_POLL_MS = 1500;
/** Rates are averaged over about this time. */
const RATE_WINDOW_MS = 15000;

/** Offer "End leases" only for leases at least this old. For short leases the button would vanish before it could be clicked. */
const END_BUTTON_DELAY_MS = 10000;

const keyOf = (worker) => `${worker.queue} ${worker.worker}`;

/** Pad the numbers, so that 0.10.0 sorts after 0.9.0. */
const versionSortKey = (version) => (version ?? "").replace(/\d+/g, (digits) => digits.padStart(20, "0"));

/** Return a function to call with all workers after each poll. It sets each worker's `speed`, in messages per second. */
const rateTracker = () => {
  let samplesByWorker = new Map();
  return (workers) => {
    const now = performance.now();
    const previous = samplesByWorker;
    samplesByWorker = new Map();
    for (const worker of workers) {
      const samples = [...(previous.get(keyOf(worker)) ?? []), { at: now, leased: worker.leased }];
      while (samples.length > 2 && samples[1].at < now - RATE_WINDOW_MS) samples.shift();
      samplesByWorker.set(keyOf(worker), samples);
      const growth = worker.leased - samples[0].leased;
      worker.speed = samples.length > 1 ? (Math.max(growth, 0) * 1000) / (now - samples[0].at) : null;
    }
  };
};

const mayEnd = (worker) => worker.holds > 0 && Date.now() - worker.holds_since_ms > END_BUTTON_DELAY_MS && may("admin", worker.queue);

const rank = (worker) => {
  if (worker.silent) return 0;
  if (mayHang(worker, worker.queue)) return 1;
  return worker.live ? 2 : 3;
};

const state = (worker) => workerState(worker, worker.queue);

/** Merge the rows of one worker. The status and the action are those of the queue that most needs attention. */
const merge = (rows) => {
  if (rows.length === 1) return rows[0];
  const heldSince = (row) => row.holds_since_ms ?? Number.MAX_SAFE_INTEGER;
  const [worst] = rows.toSorted((a, b) => rank(a) - rank(b) || heldSince(a) - heldSince(b));
  const sum = (field) => rows.reduce((total, row) => total + row[field], 0);
  return { ...worst, queues: rows.map((row) => row.queue), totalHolds: sum("holds"), speed: worst.speed === null ? null : sum("speed") };
};

const holdsCell = (worker) => (worker.queues ? count(worker.totalHolds) : runningJobsLink(worker.queue, worker));

export const allWorkers = ({ filter: initial }) => {
  const measure = rateTracker();
  let workers = [];
  let intervalMs = SECOND_POLL_MS;
  const showQueuesOf = (worker) => {
    filter.value = worker.worker;
    search();
  };
  const queueCell = (worker) =>
    worker.queues ? h("button", { class: "link", title: worker.queues.join(", "), click: () => showQueuesOf(worker) }, `${count(worker.queues.length)} queues`) : queueLink(worker.queue);
  const table = new Table(
    "Workers",
    [
      {
        name: "worker",
        label: "Worker",
        value: (worker) => `${rank(worker)} ${worker.worker}`,
        cell: (worker) => [h("strong", { class: worker.live || worker.silent ? null : "quiet", title: worker.worker }, worker.worker), h("span", { class: "note narrow" }, worker.app_version && `${worker.app_version} · `, state(worker))],
      },
      { name: "app", label: "App version", kind: "app-version", value: (worker) => versionSortKey(worker.app_version), cell: (worker) => h("span", { title: worker.app_version }, worker.app_version ?? "–") },
      { name: "started", label: "Started", number: true, kind: "started minor", value: (worker) => worker.started_at_ms, cell: startedAgo },
      { name: "version", label: "raftq", kind: "version", value: (worker) => versionSortKey(worker.version), cell: (worker) => worker.version ?? "–" },
      { name: "queue", label: "Queue", kind: "short lead", value: (worker) => worker.queue, cell: queueCell },
      { name: "holds", label: "Leased", number: true, kind: "lead", unit: "leased", value: (worker) => worker.totalHolds ?? worker.holds, cell: holdsCell },
      { name: "speed", label: "Lease rate", number: true, kind: "minor", value: (worker) => worker.speed, cell: (worker) => (worker.speed === null ? "–" : rate(worker.speed)) },
      { name: "asked", label: "Status", kind: "phrase", value: (worker) => worker.holds_since_ms ?? (worker.waiting ? Infinity : worker.asked_at_ms), cell: state },
      {
        name: "actions",
        label: "Action",
        kind: "action lead",
        cell: (worker) => mayEnd(worker) && h("button", { class: "link", click: () => endLeases(worker.queue, worker.worker) }, "End leases"),
      },
    ],
    { key: (worker) => (filter.value.trim() ? keyOf(worker) : worker.worker), sort: initial.sort, descending: initial.order === "down", change: () => saveFilter() },
  );
  const status = h("span", { class: "quiet", role: "status" });
  const problem = h("p", { class: "problem", role: "alert" });
  const search = () => {
    saveFilter();
    update(true);
  };
  const filter = h("input", { type: "search", placeholder: "Filter by worker or queue", "aria-label": "Filter by worker or queue", value: initial.text, input: search });
  const saveFilter = () => storeFilter({ text: filter.value.trim(), ...table.order() });
  const update = (resort = false) => {
    const text = filter.value.trim().toLowerCase();
    const matches = (worker) => `${keyOf(worker)} ${worker.app_version ?? ""}`.toLowerCase().includes(text);
    const rows = text ? workers.filter(matches) : [...Map.groupBy(workers, (row) => row.worker).values()].map(merge);
    table.show(rows, resort);
  };
  const load = async ({ isCurrent }) => {
    const { consumers, complete, silent_nodes: nodes } = await get("v1/consumers");
    if (!isCurrent()) return;

    intervalMs = workers.length || !consumers.length ? POLL_MS : SECOND_POLL_MS;
    measure(consumers);
    workers = consumers;
    render(status, workers.length ? workerSummary(workers) : "No worker has requested messages in the last ten minutes.");
    render(problem, nodes.length > 0 && `${nodes.join(", ")} did not respond: workers may be missing. `, !complete && "There are more workers than this list has.");
    update();
  };
  poll(status, load, { intervalMs: () => intervalMs, onError: (error) => render(problem, error.message) });
  return {
    title: "Workers",
    element: h("div", { class: "full workers" }, h("div", { class: "bar" }, filter, status), problem, table.element),
    update: () => update(),
  };
};
