// The table of a queue's finished jobs, and the notes on what the archive lacks. The Finished tab and the queue's first tab share them.

import { h, simpleTable } from "./dom.js";
import { outcomeOf } from "./finished_job_panel.js";
import { clock, count, elapsed, time } from "./format.js";
import { get, path } from "./http.js";
import { summaryOf } from "./job_call.js";
import { originOf, signalText } from "./message_state.js";
import { may } from "./permissions.js";
import { followRowLink } from "./side_panel.js";

const COLUMNS = { Job: "", Finished: "at", Outcome: "outcome", Signal: "signal", From: "origin", Worker: "worker", Waited: "number waited", Ran: "number ran", Attempts: "number tries" };
/** Maximum number of gaps that are named. */
const GAPS_MAX = 3;

export const mayReadArchive = (queue) => may("admin", queue) && may("read", queue);

export const NO_RIGHTS = "This token may not see finished jobs: it needs the scopes admin and read on this queue.";

/** Return a page of the queue's finished jobs, newest first. Empty parameters are omitted. */
export const readFinished = (queue, parameters) => {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value));
  return get(`${path`v1/queues/${queue}/archive/messages`}?${query}`);
};

/** Return the finished job with this id. The search may take many requests, and stops when `isWanted` returns false. */
export const findFinished = async (queue, id, isWanted) => {
  let cursor = null;
  do {
    const page = await readFinished(queue, { id, limit: 1, cursor });
    if (page.messages.length) return page.messages[0];
    cursor = page.cursor;
  } while (cursor && isWanted());
  throw new Error(`The archive has no job ${id}.`);
};

/** Return the time of day, with the date if it is not today. */
const shortTime = (at) => (new Date(at).toDateString() === new Date().toDateString() ? clock(at) : time(at).slice(5, 16));

/** Return the table. `urlOf(job)` is the address that a click on the job's row opens, and `openedId` the job that is open. */
export const finishedTable = (jobs, urlOf, openedId = null) => {
  const number = (kind, text, isZero) => h("td", { class: `number ${kind}${isZero ? " zero" : ""}` }, text);
  const hasOrigins = jobs.some(originOf);
  const hasSignals = jobs.some(signalText);
  const columns = Object.fromEntries(Object.entries(COLUMNS).filter(([name]) => ({ From: hasOrigins, Signal: hasSignals })[name] ?? true));
  const row = (job) => {
    const { label, level = "" } = outcomeOf(job);
    return h(
      "tr",
      { "data-key": job.position, "aria-current": job.id === openedId ? "true" : null, click: followRowLink },
      h("td", { class: job.has_body ? "body" : "body zero", title: summaryOf(job) }, summaryOf(job)),
      h("td", { class: "at" }, h("a", { class: "name", href: urlOf(job), title: `Job ${job.id}` }, shortTime(job.finished_at_ms))),
      h("td", { class: `outcome level ${level}`, title: job.reason }, label),
      hasSignals && h("td", { class: signalText(job) === "timed out" ? "signal level look" : "signal", title: job.wait_for }, signalText(job)),
      hasOrigins && h("td", { class: "origin", title: originOf(job) }, originOf(job)),
      h("td", { class: "worker", title: job.worker }, job.worker ?? ""),
      number("waited", elapsed(job.wait_ms), job.wait_ms === null),
      number("ran", elapsed(job.run_ms), job.run_ms === null),
      number("tries", count(job.deliveries), job.deliveries <= 1),
    );
  };
  return h("div", { class: "scroll finished", tabindex: "0", role: "region", "aria-label": "Finished jobs" }, simpleTable(columns, jobs.map(row)));
};

/** Return the sentences that say why finished jobs or their bodies may be missing from this page of the archive. */
export const archiveNotes = (queue, { enabled, mode, gaps, complete_since_ms: since }) => {
  const note = (...content) => h("p", { class: "quiet" }, content);
  if (!enabled) return note("The archive is off, so finished jobs are not kept. To turn it on, set ", h("code", {}, "archive_seconds"), " on each node.");
  const holes = gaps.filter((gap) => gap.from_ms > 0);
  const start = gaps.find((gap) => !gap.from_ms)?.to_ms ?? (holes.length ? 0 : since);
  const periods = holes.slice(-GAPS_MAX).map((gap) => `from ${shortTime(gap.from_ms)} to ${shortTime(gap.to_ms)}`);
  const others = holes.length > GAPS_MAX ? `, and in ${count(holes.length - GAPS_MAX)} earlier periods` : "";
  return [
    mode === "off" && note(`The archive of ${queue} is off, so its finished jobs are not kept.`),
    mode === "no-bodies" && note(`The archive keeps no bodies of ${queue}.`),
    holes.length > 0 && h("p", { class: "level look" }, `The archive has a gap: jobs that finished ${periods.join(", ")}${others} may be missing.`),
    start > 0 && note(`The archive reaches back to ${time(start)}.`),
  ];
};

/** Return whether the archive records the queue's jobs. */
export const isRecording = ({ enabled, mode }) => enabled && mode !== "off";
