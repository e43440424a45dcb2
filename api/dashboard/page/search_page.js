// The Search view: finds a text in the whole namespace: in the names of queues and workers, as an external id or a batch's name, in messages of any state, in finished jobs, and in stored signals.

import { h, isolated, render, showBidiControls } from "./dom.js";
import { mayReadArchive } from "./finished_job_list.js";
import { outcomeOf } from "./finished_job_panel.js";
import { age, clock, count, pluralize } from "./format.js";
import { searchAllQueues } from "./global_search.js";
import { get, path, unlessMissing } from "./http.js";
import { nameOf } from "./job_call.js";
import { batchUrl, queueLink } from "./links.js";
import { live, revisionOf } from "./live_state.js";
import { compact } from "./lossless_json.js";
import { hasEnded, readHistory } from "./message_history.js";
import { originOf, signalText, stateText } from "./message_state.js";
import { may } from "./permissions.js";
import { poll } from "./polling.js";
import { urlOf, withFilter } from "./routing.js";
import { batchByName, jobsByExternalId } from "./search_lookups.js";
import { Table } from "./table.js";

/** Maximum number of matching queues, and of workers, that are listed. */
const NAMES_MAX = 8;
/** The search pauses after this many matches, until the user continues it. */
const FOUND_MAX = 1000;
/** Characters of an excerpt that precede the match, and the excerpt's maximum length. */
const EXCERPT_LEAD = 24;
const EXCERPT_MAX = 200;

const contains = (name, text) => name.toLowerCase().includes(text.toLowerCase());

/** Return the name of the job, and an excerpt of its message around the text, which may be in the body, the attributes, the group key or an error. */
const excerpt = (message, text) => {
  const body = message.has_body === false ? "body not kept" : message.encoding === "base64" ? "binary body" : compact(message.body);
  const others = [message.group && `group ${message.group}`, message.attributes && compact(message.attributes), message.nack_reason, message.dead_letter?.reason, message.reason, message.wait_for && `signal ${message.wait_for}`];
  const source = [body, ...others].find((part) => part && contains(part, text)) ?? body;
  const from = Math.max(source.toLowerCase().indexOf(text.toLowerCase()) - EXCERPT_LEAD, 0);
  const name = nameOf(message);
  return `${name ? `${name}: ` : ""}${from ? "…" : ""}${source.slice(from, from + EXCERPT_MAX)}`;
};

/** Return `{queues, note}`: the queues whose finished jobs can be searched, and a sentence that says which finished jobs the search covers. */
const archiveCoverage = async () => {
  let archive;
  try {
    archive = await get("v1/archive");
  } catch (error) {
    return { queues: [], note: `The search leaves out finished jobs: ${error.message}` };
  }
  if (!archive.enabled) return { queues: [], note: "The search leaves out finished jobs, because the archive is off." };
  const denied = [...live.queues.keys()].filter((name) => may("read", name) && !mayReadArchive(name)).length;
  const note = denied
    ? `The search leaves out the finished jobs of ${pluralize(denied, "queue")}, because they need a token with the scopes admin and read.`
    : "The search includes the finished jobs that the archive has kept.";
  return { queues: archive.queues.map((queue) => queue.name).sort(), note };
};

const line = (label, links, more) => links.length > 0 && h("p", { class: "matches" }, h("span", { class: "quiet" }, label), links.slice(0, NAMES_MAX), links.length > NAMES_MAX && more);

const DELIVERY = { true: " A job has received it.", false: " No job has received it." };

const signalLines = (signals) => [
  signals.slice(0, NAMES_MAX).map(({ queue, name, value, delivered }) => h("p", { class: "signal-match" }, queueLink(queue), isolated` stores the signal ${name} with the value ${JSON.stringify(value).slice(0, EXCERPT_MAX)}.`, DELIVERY[delivered])),
  signals.length > NAMES_MAX && h("p", { class: "quiet" }, "More signals match: search for a longer text."),
];

const place = (queue) => (queue ? queueLink(queue) : h("span", {}, "a queue that the token may not read"));

/**
 * Say where a job is, or how it has ended. The API calls every end without success `dead`, also a cancellation, and a deletion of the dead letter. Only
 * the history tells these apart.
 */
const whereabouts = async ({ id, state, queue, now_queue: now = queue }, index) => {
  if (state !== "dead") return [h("span", {}, `${state} in`), place(now)];

  const history = index < NAMES_MAX && now ? await readHistory(id).catch(() => null) : null;
  if (!history) return [h("span", {}, "failed or cancelled, last in"), place(now)];
  return hasEnded(history) ? [h("span", {}, "was last in"), place(now), h("span", {}, history.text)] : [h("span", {}, "dead letter in"), place(now)];
};

/** Return `{lines, queues}`: a line for each job, and the queues in which these can change. A text that is no valid id has no jobs. */
const externalIdLines = async (text) => {
  try {
    const jobs = await jobsByExternalId(text);
    const link = ({ id, task }) => h("a", { class: "name", href: urlOf("messages", id) }, showBidiControls(task ?? "a job"), ` ${id}`);
    const jobLine = async (job, index) => h("p", { class: "matches external-id" }, h("span", { class: "quiet" }, "External id of"), link(job), await whereabouts(job, index));
    return { lines: await Promise.all(jobs.map(jobLine)), queues: jobs.filter((job) => job.state !== "acked").map((job) => job.now_queue) };
  } catch (error) {
    return { lines: error.status !== 422 && h("p", { class: "problem" }, `The search leaves out external ids: ${error.message}`), queues: [] };
  }
};

const liveStage = (message) => ({ state: `${stateText(message)}${originOf(message) && `, from ${originOf(message)}`}`, worker: message.worker });

const batchLine = async (text) => {
  try {
    return (await batchByName(text)) && line("Batch", [h("a", { class: "name", href: batchUrl(text) }, text)]);
  } catch (error) {
    return h("p", { class: "problem" }, `The search leaves out batches: ${error.message}`);
  }
};

export const searchPage = (params) => {
  let text;
  let first;
  /** The generator of the current search. null once the search has finished. */
  let search = null;
  /** Incremented when the search is started, stopped or resumed, so that an outdated loop exits. */
  let generation = 0;
  let isRunning = false;
  let needsStart = false;
  let results = new Map();
  let searched = 0;
  /** The first matching signals. All partitions of a queue list the same signals, so the key omits the partition. */
  const signals = new Map();
  const signalList = h("div");
  const jobList = h("div");
  const names = h("div");
  const coverage = h("p", { class: "quiet" });
  const status = h("span", { class: "quiet", role: "status" });
  const button = h("button", { click: () => (isRunning ? stop() : search ? run() : start()) });
  const table = new Table(
    "Messages",
    [
      { name: "message", label: "Message", kind: "short", value: (message) => message.at, cell: (message) => [h("a", { href: messageUrl(message) }, message.id), h("span", { class: "note narrow" }, message.excerpt)] },
      { name: "queue", label: "Queue", kind: "place lead", value: (message) => message.queue, cell: (message) => queueLink(message.queue) },
      { name: "text", label: "Text", kind: "body", cell: (message) => h("span", { title: message.excerpt }, message.excerpt) },
      { name: "state", label: "State", kind: "place lead", value: (message) => message.state, cell: (message) => (message.worker ? h("span", { title: message.worker }, message.worker) : h("span", { title: message.state }, message.state)) },
      { name: "age", label: "Age", number: true, value: (message) => -message.enqueued_at_ms, cell: (message) => age(message.enqueued_at_ms) },
    ],
    { key: (message) => `${message.queue} ${message.id}` },
  );
  const messageUrl = ({ queue, id, isFinished, isGone }) => {
    if (isGone) return urlOf("messages", id);
    return isFinished ? withFilter(urlOf("queues", queue, "finished"), { text, job: id }) : withFilter(urlOf("queues", queue), { state: "any", text, message: id });
  };

  const showStatus = (progress, action) => {
    const queues = new Set([...results.values()].map((message) => message.queue)).size;
    render(status, `${count(results.size)} ${results.size === 1 ? "message" : "messages"}${queues > 1 ? ` in ${count(queues)} queues` : ""}. ${progress}`);
    render(button, action);
  };
  const stop = () => {
    generation += 1;
    isRunning = false;
    showStatus("Stopped.", "Continue");
  };

  /** Run the search until all queues are searched, the user stops it, or FOUND_MAX more messages are found. */
  const run = async () => {
    const ownSearch = search;
    generation += 1;
    const ownGeneration = generation;
    const enough = results.size + FOUND_MAX;
    isRunning = true;
    render(button, "Stop");
    try {
      while (ownGeneration === generation) {
        const { value: step, done } = await ownSearch.next();
        if (ownSearch !== search) return;
        if (done) {
          search = null;
          isRunning = false;
          return showStatus(`Searched all queues at ${clock(Date.now())}.`, "Search again");
        }
        searched += step.searched;
        for (const message of step.messages) {
          const key = `${message.queue} ${message.id}`;
          const { queue, id, enqueued_at_ms } = message; // do not keep the body, which may be large
          const stage = step.inArchive ? { state: `finished: ${outcomeOf(message).label}${signalText(message) && `, ${signalText(message)}`}`, isFinished: true } : { ...liveStage(message), revision: revisionOf(queue) };
          results.set(key, { at: results.get(key)?.at ?? results.size, queue, id, ...stage, enqueued_at_ms, excerpt: excerpt(message, text) });
        }
        for (const signal of step.signals ?? []) {
          if (signals.size <= NAMES_MAX) signals.set(`${step.inSignals.replace(/\.\d+$/, "")} ${signal.name} ${signal.expires_at_ms}`, { ...signal, queue: step.inSignals });
        }
        render(signalList, signalLines([...signals.values()]));
        table.show([...results.values()]);
        if (ownGeneration !== generation) return;
        const all = [...live.queues.keys()].filter((name) => may("read", name)).length;
        if (step.inSignals) showStatus(`Searching the signals of ${step.inSignals} …`, "Stop");
        else if (step.inArchive) showStatus(`Searching the finished jobs of ${step.inArchive} …`, "Stop");
        else if (searched < all) showStatus(`Searched ${count(searched)} of ${count(all)} queues …`, "Stop");
        else showStatus(`Searching the rest of ${step.rest.slice(0, 3).join(", ")}${step.rest.length > 3 ? ` and ${step.rest.length - 3} more` : ""} …`, "Stop");
        if (results.size >= enough) stop();
      }
    } catch (error) {
      if (ownSearch !== search) return;
      search = null;
      isRunning = false;
      showStatus(error.message, "Search again");
    }
  };

  /** The queues of the jobs that have the text as their external id, and may still change. */
  let jobQueues = [];
  const loadJobs = async ({ isCurrent }) => {
    if (!text || needsStart) return;
    const { lines, queues } = await externalIdLines(text);
    if (!isCurrent()) return;
    jobQueues = queues;
    render(jobList, lines);
  };
  const jobPoller = poll(jobList, loadJobs, { intervalMs: Infinity, revision: () => revisionOf(...jobQueues) });

  /** A search is too costly to repeat, so only the matches on the screen are read again, after their queues have changed. */
  const liveRows = () => table.visibleRows.filter((row) => !row.isFinished && !row.isGone);
  const checkRows = async ({ isCurrent }) => {
    for (const row of liveRows()) {
      const revision = revisionOf(row.queue);
      if (revision === row.revision) continue;

      const message = await unlessMissing(get(path`v1/queues/${row.queue}/messages/${row.id}?body=false`));
      if (!isCurrent()) return;
      Object.assign(row, message ? { ...liveStage(message), revision } : { state: "has left the queue", worker: null, isGone: true });
      table.show([...results.values()]);
    }
  };
  poll(table.element, checkRows, { intervalMs: Infinity, revision: () => liveRows().map((row) => `${row.id} ${revisionOf(row.queue)}`).join(), isHeld: () => isRunning });

  const findNames = async () => {
    const wanted = text;
    const [{ consumers }, batch] = await Promise.all([get("v1/consumers").catch(() => ({ consumers: [] })), batchLine(text), jobPoller.reload()]);
    if (wanted !== text) return;
    const queues = [...live.queues.keys()].filter((name) => contains(name, text)).sort();
    const workers = [...new Set(consumers.map((consumer) => consumer.worker))].filter((name) => contains(name, text)).sort();
    const worker = (name) => h("a", { class: "name", href: withFilter(urlOf("workers"), { text: name }) }, name);
    render(
      names,
      batch,
      line("Queues", queues.map(queueLink), h("a", { href: withFilter(urlOf("queues"), { name: text }) }, `all ${count(queues.length)}`)),
      line("Workers", workers.map(worker), h("a", { href: withFilter(urlOf("workers"), { text }) }, `all ${count(workers.length)}`)),
    );
  };

  const start = async () => {
    needsStart = false;
    results = new Map();
    searched = 0;
    signals.clear();
    render(signalList);
    table.show([], true);
    render(status, "Searching …");
    generation += 1;
    const ownGeneration = generation;
    const [archive] = await Promise.all([archiveCoverage(), findNames()]);
    if (ownGeneration !== generation) return;
    render(coverage, archive.note);
    search = searchAllQueues(text, live.queues.has(first) && may("read", first) ? first : null, archive.queues);
    run();
  };

  const navigate = ({ filter }) => {
    if (filter.text === text) return;
    ({ text = "", first } = filter);
    search = null;
    generation += 1;
    needsStart = Boolean(text);
    button.hidden = !text;
    render(status, text ? "Searching …" : "Type a name, an id or any text into the search field above.");
  };
  navigate(params);
  return {
    title: "Search",
    element: h("div", { class: "full" }, jobList, names, signalList, h("div", { class: "bar" }, status, button), coverage, table.element),
    navigate,
    update: () => needsStart && live.complete && start(),
    close() {
      search = null;
      generation += 1;
    },
  };
};
