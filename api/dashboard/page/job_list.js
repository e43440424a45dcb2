// The Jobs view: the jobs of all queues in one state, with filters for the queue and the handler, actions on the jobs, and a side panel for one job.

import { debounce, h, render } from "./dom.js";
import { count, pluralize } from "./format.js";
import { get } from "./http.js";
import { actionsFor, runJobAction } from "./job_actions.js";
import { countText, deadCountText, listedCounts, liveCounts } from "./job_counts.js";
import { jobReader } from "./job_reader.js";
import { columnsOf, JOB_STATES } from "./job_states.js";
import { live } from "./live_state.js";
import { isPermanent, poll } from "./polling.js";
import { storeFilter, urlOf, withFilter } from "./routing.js";
import { followRowLink, sidePanel } from "./side_panel.js";
import { Table } from "./table.js";

/** A load stops after this many jobs or requests, until the user continues it. */
const JOBS_MAX = 300;
const REQUESTS_MAX = 8;
/** An action on all matches takes about this many jobs at most, so that its search ends while producers are busy. */
const ACTION_JOBS_MAX = 50000;
const SUGGESTIONS_MAX = 20;

const keyOf = (job) => `${job.queue} ${job.id}`;
const parseKey = (key) => ({ queue: key.split(" ")[0], id: key.split(" ").at(-1) });
const stateIn = (filter) => (Object.hasOwn(JOB_STATES, filter.state) ? filter.state : Object.keys(JOB_STATES)[0]);

/** The jobs that were found so far, and the cursors that remain. Large queues take turns after all queues were visited. */
class Listing {
  jobs = new Map();
  notes = new Set();
  cursors = [""];
  hasVisitedAll = false;

  constructor(query) {
    this.query = query;
  }

  async readPage() {
    const page = await get(withFilter("v1/jobs", { ...this.query, cursor: this.cursors[0] }));
    const clockOffset = page.now_ms - Date.now();
    for (const job of page.jobs) this.jobs.set(keyOf(job), { ...job, clockOffset });
    for (const note of page.notes) this.notes.add(note);
    this.hasVisitedAll ||= !page.cursor;
    this.cursors = [page.cursor, ...this.cursors.slice(1), ...page.rest.map((rest) => rest.cursor)].filter(Boolean);
  }
}

/** Return `{jobs, notes}` with all matches of the query. */
const findAll = async (query, progress) => {
  const listing = new Listing({ ...query, limit: 500 });
  while (listing.cursors.length && listing.jobs.size < ACTION_JOBS_MAX && !progress.stopped) {
    await listing.readPage();
    progress.onProgress(`${pluralize(listing.jobs.size, "job")} found so far`);
  }
  const more = listing.cursors.length ? ["More jobs may match. Repeat the action for them."] : [];
  return { jobs: [...listing.jobs.values()], notes: [...listing.notes, ...more] };
};

/** Return the current matches of the query in the queue of these jobs. The search ends when it has met them all. */
const findAgain = async (query, jobs, progress) => {
  const origin = query.status === "dead" && query.queue;
  const listing = new Listing({ ...query, queue: origin || jobs[0].queue, limit: 500 });
  const lacksJobs = () => jobs.some((job) => !listing.jobs.has(keyOf(job)));

  progress.onProgress("Checking the jobs again");
  try {
    while (listing.cursors.length && lacksJobs() && listing.jobs.size < jobs.length + ACTION_JOBS_MAX && !progress.stopped) await listing.readPage();
  } catch (error) {
    const isQueueGone = error.status === 404 && error.fields.type;
    if (!isQueueGone) throw error;
  }
  return [...listing.jobs.values()];
};

export const jobList = ({ filter: initial }) => {
  const state = stateIn(initial);
  /** The listing on the screen. */
  let shown = null;
  /** State -> the text of its number of jobs. */
  let counts = {};
  /** The keys of the selected jobs. Rows are virtual, and polls replace the jobs. */
  const selected = new Set();
  const toggle = (job) => (event) => {
    if (event.target.checked) selected.add(keyOf(job));
    else selected.delete(keyOf(job));
    showActions();
  };
  const checkbox = (job) =>
    actionsFor(state, [job]).length > 0 && h("input", { type: "checkbox", "aria-label": `Select ${job.id}`, checked: selected.has(keyOf(job)), change: toggle(job) });
  const panelUrl = (job) => withFilter(urlOf("jobs"), { state, ...query(), job: keyOf(job) });
  const table = new Table("Jobs", columnsOf(state, checkbox, panelUrl), { key: keyOf, sort: JOB_STATES[state].sort, descending: JOB_STATES[state].descending });
  table.body.addEventListener("click", followRowLink);
  const tabs = h("nav", { class: "tabs", "aria-label": "States" });
  const status = h("span", { class: "quiet", role: "status" }, "Loading …");
  const notes = h("div");
  const actions = h("div", { class: "buttons" });
  const outcome = h("p", { class: "notice-box", role: "status", hidden: true });
  const suggestions = h("datalist", { id: "job-queues" });
  const more = h("button", { hidden: true, click: () => poller.reload({ previous: shown }) }, "Find more");
  const refresh = h("button", { hidden: true, click: () => poller.reload() }, "Refresh");
  const reload = debounce(250, () => queue.isConnected && poller.reload());
  const storeUrl = () => storeFilter({ state, ...query(), job: panel.opened });
  const onInput = () => {
    storeUrl();
    counts = {};
    selected.clear();
    showFilter();
    showActions();
    reload();
  };
  const queue = h("input", { type: "search", placeholder: "Queue", "aria-label": "Queue", list: "job-queues", value: initial.queue, input: onInput });
  const handler = h("input", { type: "search", placeholder: "Handler or task", "aria-label": "Handler or task", maxlength: 200, value: initial.handler, input: onInput });
  const conditions = () => ({ queue: queue.value.trim(), handler: handler.value.trim() });
  const timedOut = h("input", { type: "checkbox", checked: state === "finished" && initial.timed_out === "true", change: onInput });
  const timedOutField = state === "finished" && h("label", {}, timedOut, " Only waits that timed out");
  const query = () => ({ ...conditions(), timed_out: timedOut.checked ? "true" : "" });

  const showTabs = () => {
    const hasCounters = live.complete && !Object.values(conditions()).some(Boolean);
    const numbers = { ...counts, ...(hasCounters && liveCounts()) };
    numbers.dead = deadCountText(numbers.dead, conditions().queue);
    const number = (name) => numbers[name] && h("span", { class: "note" }, numbers[name]);
    const tab = ([name, { label }]) => h("a", { href: withFilter(urlOf("jobs"), { state: name, ...conditions() }), "aria-current": name === state ? "page" : null }, label, number(name));
    render(tabs, Object.entries(JOB_STATES).map(tab));
  };
  const showFilter = () => {
    showTabs();
    const names = [...live.queues.keys()].filter((name) => name.includes(conditions().queue)).slice(0, SUGGESTIONS_MAX);
    render(suggestions, names.map((value) => h("option", { value })));
  };
  queue.addEventListener("focus", showFilter);

  const selectedJobs = () => [...selected].map((key) => shown.jobs.get(key)).filter(Boolean);
  const act = (action) => async () => {
    const jobs = selectedJobs();
    const listed = shown.query;
    const find = selected.size ? async () => ({ jobs, notes: [] }) : (progress) => findAll(listed, progress);
    const sentence = await runJobAction(action, {
      find,
      findAgain: (chosen, progress) => findAgain(listed, chosen, progress),
      handlerFilter: selected.size ? "" : listed.handler,
    });
    if (sentence === null || !queue.isConnected) return;

    clearSelection();
    outcome.hidden = false;
    render(outcome, sentence);
  };
  const clearSelection = () => {
    selected.clear();
    showActions();
    table.show([...shown.jobs.values()]);
  };
  /** A selection stays until the user ends it, even if its jobs are gone. Otherwise its button would come to mean all matches. */
  const showActions = () => {
    const isCurrent = Object.entries(query()).every(([name, value]) => shown?.query[name] === value);
    const what = selected.size ? `${count(selectedJobs().length)} selected` : "all matching";
    const isDisabled = !isCurrent || (selected.size > 0 && !selectedJobs().length);
    const button = (action) =>
      h("button", { "data-key": action.title, class: action.word ? "danger" : null, disabled: isDisabled, click: act(action) }, `${action.title}: ${what}`);
    const offered = actionsFor(state, [...(shown?.jobs.values() ?? [])]);
    render(actions, selected.size > 0 && h("button", { "data-key": "clear", click: clearSelection }, "Clear the selection"), offered.map(button));
  };

  const show = (listing, isLoading, resort) => {
    shown = listing;
    const { size } = listing.jobs;
    const isFiltered = Object.values(query()).some(Boolean);
    const complete = size ? `${pluralize(size, "job")}.` : `${listing.notes.size ? "No job was found" : JOB_STATES[state].none}${isFiltered ? " for this filter" : ""}.`;
    render(status, listing.cursors.length ? `${pluralize(size, "job")} so far${isLoading ? " …" : ". There may be more."}` : complete);
    render(notes, [...listing.notes].map((note) => h("p", { class: "quiet" }, note)));
    more.hidden = isLoading || !listing.cursors.length;
    table.show([...listing.jobs.values()], resort);
    showActions();
  };

  /** Continue `previous`, or else start again. A poll replaces the list only when it is done, so that the list does not flicker. */
  const load = async ({ previous, isCurrent, isRequested }) => {
    const listing = previous ?? new Listing({ status: state, ...query() });
    const enough = listing.jobs.size + JOBS_MAX;
    refresh.hidden = !previous;

    // Any queue may have the newest dead letter.
    const wantsMore = (requests) => (state === "dead" && !listing.hasVisitedAll) || (requests < REQUESTS_MAX && listing.jobs.size < enough);
    for (let requests = 0; listing.cursors.length && wantsMore(requests); requests += 1) {
      await listing.readPage();
      if (!isCurrent()) return;
      if (isRequested) show(listing, true, true);
    }
    show(listing, false, false);

    const others = await listedCounts(conditions(), state).catch(() => ({}));
    if (!isCurrent()) return;
    counts = { ...others, ...(state !== "finished" && { [state]: countText(listing.jobs.size, !listing.cursors.length) }) };
    showTabs();
  };
  const showError = (error) => {
    if (isPermanent(error)) show(new Listing({}), true, true);
    render(status, h("span", { class: "problem" }, error.status === 404 ? `There is no queue ${conditions().queue}.` : error.message));
  };

  const panel = sidePanel({
    keys: () => table.rows.map(keyOf),
    idOf: (key) => parseKey(key).id,
    readerOf(key) {
      const handlerName = table.rows.find((job) => keyOf(job) === key)?.handler;
      return jobReader({ ...parseKey(key), handler: handlerName, isFinished: state === "finished", searchesArchive: true });
    },
    change() {
      storeUrl();
      table.currentKey = panel.opened;
      if (shown) table.show([...shown.jobs.values()]);
    },
  });

  showFilter();
  // A poll would drop what the user has loaded with "Find more".
  const poller = poll(status, load, { isScan: true, isHeld: () => !refresh.hidden, onError: showError });
  panel.open(initial.job);
  const bar = h("div", { class: "bar filters" }, queue, handler, timedOutField, suggestions, status, more, refresh, actions);
  return {
    title: "Jobs",
    element: h("div", { class: "full with-panel" }, h("div", { class: "full jobs" }, tabs, bar, outcome, notes, table.element), panel.element),
    canNavigate: ({ filter }) => stateIn(filter) === state && Object.entries(query()).every(([name, value]) => (filter[name] ?? "") === value),
    navigate: ({ filter }) => panel.open(filter.job),
    update() {
      showTabs();
      if (shown) table.show([...shown.jobs.values()]);
    },
    close: panel.dispose,
  };
};
