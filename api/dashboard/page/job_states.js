// The states of the Jobs view, each with its label, its columns and its order, and the cells that describe a job.

import { h } from "./dom.js";
import { outcomeOf } from "./finished_job_panel.js";
import { count, duration, elapsed, pluralize, time } from "./format.js";
import { callText } from "./job_call.js";
import { queueLink } from "./links.js";
import { urlOf, withFilter } from "./routing.js";
import { signalButton } from "./signals.js";

/** Return the address of a job's panel on its queue's page. */
export const jobUrl = ({ queue, id, state }) =>
  state === "finished" ? withFilter(urlOf("queues", queue, "finished"), { job: id }) : withFilter(urlOf("queues", queue), { state: "any", message: id });

const text = (value) => h("span", { title: value }, value ?? "");

/** A job's `clockOffset` is the cluster's time minus the browser's. */
const secondsSince = (job, at) => (Date.now() + job.clockOffset - at) / 1000;
const timeCell = (field, format) => (job) => (job[field] ? h("span", { title: time(job[field]) }, format(secondsSince(job, job[field]))) : "–");
const since = (seconds) => duration(Math.max(Math.floor(seconds), 0));

const runMs = (job) => (job.started_at_ms ? Math.max(job.ended_at_ms - job.started_at_ms, 0) : null);

const signalCell = (job) =>
  job.waited_for && h("span", { class: job.timed_out ? "level look" : null, title: job.waited_for }, job.timed_out ? "timed out" : (job.signal ?? "not kept"));

/** Return the second line of a job on a phone. */
const jobNote = (job) => {
  if (job.state === "waiting") return `waits for ${job.wait_for}`;
  const detail = job.error ?? (job.waited_for ? ["signal: ", signalCell(job)] : job.worker);
  const attempts = job.attempts > 0 ? pluralize(job.attempts, "attempt") : `id ${job.id}`;
  return detail ? [attempts, ", ", detail] : attempts;
};

/** Return the call of a job, or else its body, or else its id. */
const jobText = (job) => (job.handler ? callText(job.handler, job.preview) : (job.preview ?? job.id));

/** Columns of `Table`, by name. */
const COLUMNS = {
  id: { label: "Id", kind: "job-id minor", cell: (job) => text(job.id) },
  queue: { label: "Queue", kind: "short lead", value: (job) => job.origin ?? job.queue, cell: (job) => queueLink(job.state === "dead" ? job.origin : job.queue) },
  worker: { label: "Worker", kind: "short worker", value: (job) => job.worker ?? "", cell: (job) => job.worker && h("a", { href: withFilter(urlOf("workers"), { text: job.worker }), title: job.worker }, job.worker) },
  error: { label: "Last error", value: (job) => job.error ?? "", cell: (job) => text(job.error) },
  attempts: { label: "Attempts", number: true, kind: "minor", value: (job) => job.attempts, cell: (job) => count(job.attempts) },
  running: { label: "Running for", number: true, kind: "long-label lead", value: (job) => -job.started_at_ms, cell: timeCell("started_at_ms", since) },
  age: { label: "Age", number: true, kind: "lead", value: (job) => -job.enqueued_at_ms, cell: timeCell("enqueued_at_ms", since) },
  due: { label: "Due", number: true, kind: "long-label lead", value: (job) => job.due_ms, cell: timeCell("due_ms", (seconds) => (seconds < 0 ? `in ${duration(Math.ceil(-seconds))}` : "now")) },
  signal: { label: "Waits for", kind: "place", value: (job) => job.wait_for, cell: (job) => text(job.wait_for) },
  send: { label: "Action", kind: "send lead", cell: (job) => signalButton(job.queue, job.wait_for) },
  got: { label: "Signal", kind: "signal", isNeeded: (job) => job.waited_for, value: (job) => (job.timed_out ? "" : (job.signal ?? "~")), cell: signalCell },
  ended: { label: "Ended", number: true, kind: "long-label lead", value: (job) => -job.ended_at_ms, cell: timeCell("ended_at_ms", (seconds) => `${since(seconds)} ago`) },
  outcome: { label: "Outcome", kind: "outcome", value: (job) => job.outcome, cell: (job) => h("span", { class: `level ${outcomeOf(job).level ?? ""}`, title: job.error }, outcomeOf(job).label) },
  ran: { label: "Ran", number: true, kind: "minor", value: runMs, cell: (job) => elapsed(runMs(job)) },
};

/** State, as the API names it -> its tab's label, its own columns, and the column that sorts it. The first state is the default. */
export const JOB_STATES = {
  running: { label: "Running", columns: ["worker", "attempts", "running"], sort: "running", descending: true, none: "No job is running" },
  ready: { label: "Ready", columns: ["attempts", "age"], sort: "age", descending: true, none: "No job waits for a worker" },
  retrying: { label: "Retrying", columns: ["error", "attempts", "due"], sort: "due", none: "No job waits for a retry" },
  waiting: { label: "Waiting", columns: ["signal", "due", "send"], sort: "due", none: "No job waits for a signal" },
  scheduled: { label: "Scheduled", columns: ["due"], sort: "due", none: "No job is scheduled" },
  dead: { label: "Dead", columns: ["error", "attempts", "ended"], sort: "ended", none: "There are no dead letters" },
  finished: { label: "Finished", columns: ["outcome", "got", "worker", "attempts", "ran", "ended"], sort: "ended", none: "No finished job was found" },
};

/** `checkbox` returns the control that selects a job, and `panelUrl` the address of its panel. Both are in the first cell, which phones show too. */
export const columnsOf = (state, checkbox, panelUrl) => {
  const jobCell = (job) => [
    checkbox(job),
    h("a", { class: "name call", href: panelUrl(job), title: jobText(job) }, jobText(job)),
    h("span", { class: "note narrow" }, jobNote(job)),
  ];
  const first = { name: "job", label: "Job", kind: "selectable", value: jobText, cell: jobCell };
  return [first, ...["id", "queue", ...JOB_STATES[state].columns].map((name) => ({ name, ...COLUMNS[name] }))];
};
