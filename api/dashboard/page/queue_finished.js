// The Finished tab of a queue: its archived jobs, filtered by time, outcome, worker and text, with a side panel for one job.

import { debounce, h, render } from "./dom.js";
import { archiveNotes, finishedTable, isRecording, mayReadArchive, NO_RIGHTS, readFinished } from "./finished_job_list.js";
import { OUTCOMES } from "./finished_job_panel.js";
import { count } from "./format.js";
import { inUse } from "./freeze_rows_on_hover.js";
import { jobReader } from "./job_reader.js";
import { isMessageId } from "./message_search.js";
import { poll } from "./polling.js";
import { mayReplay, replay } from "./replays.js";
import { storeFilter, urlOf, withFilter } from "./routing.js";
import { sidePanel } from "./side_panel.js";

const POLL_MS = 2000;
const PAGE_SIZE = 50;

/** Convert a time in the URL, which is UTC so that it means the same to a colleague, to the value of a `datetime-local` field. */
const toLocal = (text) => (Date.parse(text) ? new Date(text).toLocaleString("sv-SE").replace(" ", "T") : "");
const toUtc = (value) => (Date.parse(value) ? new Date(value).toISOString() : "");

/** Return the parameters of the archive's routes for a filter. */
const selection = ({ from, to, outcome, worker, text }) => ({
  since_ms: Date.parse(from),
  until_ms: Date.parse(to) + 999, // the whole last second
  outcome,
  worker,
  ...(isMessageId(text) ? { id: text } : { text }),
});

/** Return `{what, when, read, write}`: two rows of fields, and access to their values. `change` is called when the user has changed a field. */
const filterFields = (change) => {
  const typed = debounce(300, change);
  const search = (label, placeholder) => h("input", { type: "search", "aria-label": label, placeholder, maxlength: 200, input: typed });
  const moment = () => h("input", { type: "datetime-local", step: 1, change });
  const options = Object.entries(OUTCOMES).map(([value, { label }]) => h("option", { value }, label));
  const outcome = h("select", { "aria-label": "Outcome", change }, h("option", { value: "" }, "any outcome"), options);
  const [text, worker, from, to] = [search("Search finished jobs", "Text or id"), search("Worker", "Worker"), moment(), moment()];
  return {
    what: [text, outcome, worker],
    when: [h("label", {}, "From ", from), h("label", {}, "To ", to)],
    read: () => ({ text: text.value.trim(), outcome: outcome.value, worker: worker.value.trim(), from: toUtc(from.value), to: toUtc(to.value) }),
    write(filter) {
      [text.value, outcome.value, worker.value] = [filter.text ?? "", Object.hasOwn(OUTCOMES, filter.outcome) ? filter.outcome : "", filter.worker ?? ""];
      [from.value, to.value] = [toLocal(filter.from), toLocal(filter.to)];
    },
  };
};

/** Return the tab. `initial` is the filter from the URL, with the `job` that is open. */
export const finished = (queue, initial) => {
  if (!mayReadArchive(queue)) return { element: h("p", { class: "quiet" }, NO_RIGHTS) };
  const fields = filterFields(() => search());
  fields.write(initial);
  let filter = fields.read();
  /** The latest response, with the jobs of all pages that are shown. Null before the first response. */
  let page = null;
  /** Whether the list follows new jobs. A filtered list does not, because each request may scan the whole archive. */
  let isLive = false;
  let isLoading = false;
  const status = h("span", { class: "quiet", role: "status" });
  const problem = h("p", { class: "problem", role: "alert" });
  const notes = h("div");
  const list = h("div");
  const more = h("button", { hidden: true, click: () => poller.reload({ cursor: page.cursor }) }, "Show more");
  const replayButton = mayReplay(queue) && h("button", { click: () => replay(queue, selection(fields.read())) }, "Replay");
  const actions = h("div", { class: "buttons" }, h("button", { click: () => poller.reload() }, "Refresh"), replayButton);

  const isFiltered = () => Object.values(filter).some(Boolean);
  const statusText = () => {
    if (isLoading && !isLive) return `${count(page?.messages.length ?? 0)} found, searching …`;
    if (!page.messages.length) return isFiltered() ? "None found" : isRecording(page) ? "No job has finished." : "";
    return isLive ? "Newest first, updated live" : `${count(page.messages.length)} ${page.cursor ? "shown" : "found"}`;
  };
  const draw = () => {
    if (!page) return;
    const jobUrl = (job) => withFilter(urlOf("queues", queue, "finished"), { ...filter, job: job.id });
    render(list, page.messages.length > 0 && finishedTable(page.messages, jobUrl, panel.opened));
    render(notes, archiveNotes(queue, page));
    render(status, statusText());
    more.hidden = !page.cursor || isLoading;
  };

  /** Show the first page, or append the page at `cursor`. A search may need many requests to fill a page. */
  const load = async ({ cursor = null, isCurrent }) => {
    const jobs = cursor ? [...page.messages] : [];
    const wanted = jobs.length + PAGE_SIZE;
    isLive = !cursor && !isFiltered();
    isLoading = true;
    while (isLoading) {
      const result = await readFinished(queue, { ...selection(filter), limit: wanted - jobs.length, cursor });
      if (!isCurrent()) return;
      jobs.push(...result.messages);
      cursor = result.cursor;
      page = { ...result, messages: jobs };
      isLoading = cursor !== null && jobs.length < wanted;
      render(problem);
      draw();
    }
  };
  const showError = (error) => {
    isLoading = false;
    render(status);
    render(problem, error.message);
  };
  /** Apply the filter in the fields. The old list is removed at once, so that it is never taken for the new filter's result. */
  const search = () => {
    if (!list.isConnected) return; // the user left the tab while typing
    filter = fields.read();
    storeFilter({ ...filter, job: panel.opened });
    page = null;
    more.hidden = true;
    render(list);
    render(status, "Searching …");
    poller.reload();
  };

  const panel = sidePanel({
    keys: () => page?.messages.map((job) => job.id) ?? [],
    readerOf: (id) => jobReader({ queue, id, isFinished: true, archived: page?.messages.find((item) => item.id === id) }),
    change() {
      storeFilter({ ...filter, job: panel.opened });
      draw();
    },
  });

  const isHeld = () => !isLive || Boolean(panel.opened) || inUse(list);
  const poller = poll(list, load, { intervalMs: POLL_MS, isHeld, onError: showError });
  panel.open(initial.job);
  const bars = [h("div", { class: "bar filters" }, fields.what, actions), h("div", { class: "bar" }, fields.when, status)];
  return {
    element: h("div", { class: "with-panel" }, h("div", {}, bars, problem, notes, list, more), panel.element),
    navigate(next) {
      fields.write(next);
      if (JSON.stringify(fields.read()) !== JSON.stringify(filter)) search();
      panel.open(next.job);
    },
    close: panel.dispose,
  };
};
