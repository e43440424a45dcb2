// The page of one queue: why its work is stuck, its statistics and charts, and tabs for messages, workers, settings and more.

import { causeList } from "./cause_list.js";
import { deadLetterCounts, deadLetterQueueOf, deadLetterSources, formatEstimate } from "./dead_letter_counts.js";
import { fact, h, render } from "./dom.js";
import { age, bytes, count, duration, elapsed, rate } from "./format.js";
import { queueCharts } from "./history_charts.js";
import { get, path } from "./http.js";
import { queueLink } from "./links.js";
import { live, rateOf } from "./live_state.js";
import { menu } from "./menu.js";
import { mutedTypes } from "./mute_causes.js";
import { may, maySee } from "./permissions.js";
import { poll } from "./polling.js";
import { deleteQueue, enqueue, pauseText, purgeQueue, togglePause } from "./queue_actions.js";
import { moveReadyMessages, redriveAll, redriveDeadLetters } from "./queue_redrives.js";
import { TABS } from "./queue_tabs.js";
import { redriveProgress } from "./redrive_progress.js";
import { undoOffer } from "./replays.js";
import { urlOf, withFilter } from "./routing.js";
import { listVisible } from "./visible_lists.js";

const POLL_MS = 3000;
/** The skipped ticks are loaded less often, because that lists all schedules. */
const SCHEDULES_POLL_MS = 30000;
/** Maximum number of source queues that a dead-letter queue names. */
const ORIGINS_MAX = 12;
const largeScreen = matchMedia("(min-width: 720px) and (min-height: 900px)");
/** Whether the user has expanded or collapsed the charts. Null until then. */
let wantsCharts = null;

/** The charts give way to the reasons of dead letters, and on a small screen to the messages of any queue that nobody works on. */
const showsCharts = (stats) => {
  const isUnattended = stats?.ready > 0 && !stats.totals.acked;
  return wantsCharts ?? (!isUnattended || (largeScreen.matches && !deadLetterSources(stats.name).length));
};

/** Say when the ready messages will be done, from the rates of the last seconds. */
const backlogTrend = (stats) => {
  if (!stats.ready) return "none";
  const speed = rateOf(stats, "acked") - rateOf(stats, "enqueued");
  if (speed > 0) return `clears in ${duration((stats.ready + stats.leased) / speed)}`;
  return speed < 0 ? "growing" : "not shrinking";
};

/** A dead-letter queue usually has no traffic, so it shows only the figures that are not zero. */
const statFacts = (stats, holdsDeadLetters) => {
  const [enqueued, acked] = [rateOf(stats, "enqueued"), rateOf(stats, "acked")];
  const failed = rateOf(stats, "nacked") + rateOf(stats, "expired") + rateOf(stats, "rejected");
  const unlessZero = (number, label, text) => (number > 0 || !holdsDeadLetters) && fact(label, text);
  return [
    fact(holdsDeadLetters ? "dead" : "ready", count(stats.ready)),
    unlessZero(stats.leased, "leased", count(stats.leased)),
    unlessZero(stats.delayed, "delayed", count(stats.delayed)),
    unlessZero(stats.ready, holdsDeadLetters ? "oldest" : "oldest ready", age(stats.oldest_ready_ms)),
    unlessZero(stats.bytes, "size", bytes(stats.bytes)),
    unlessZero(enqueued, "enqueued", rate(enqueued)),
    unlessZero(acked, "acked", rate(acked)),
    unlessZero(failed, "failed", rate(failed)),
    unlessZero(acked, "backlog", backlogTrend(stats)),
  ];
};

/** Return the number of the queue's own dead letters, as a link to their reasons, if it has some. */
const deadLetterFact = (name, counts) => {
  const number = counts?.origins[name];
  return number > 0 && fact("dead letters", h("a", { href: urlOf("queues", name, "reasons") }, formatEstimate(number, counts.estimated)));
};

/** Return the totals of messages that never entered the queue, which may otherwise look idle. */
const droppedFacts = (duplicates, schedules) => {
  const skipped = schedules.reduce((sum, schedule) => sum + schedule.skipped, 0);
  const title = schedules.map((schedule) => `${schedule.name}: ${count(schedule.skipped)}`).join(", ");
  return [duplicates > 0 && fact("dropped duplicates", count(duplicates)), skipped > 0 && fact("skipped ticks", h("a", { href: urlOf("schedules"), title }, count(skipped)))];
};

const timingFacts = (kind, percentiles) =>
  Object.entries({ median: "p50", p99: "p99" }).map(([label, field]) =>
    fact(`${label} ${kind}`, percentiles ? elapsed(percentiles[field] * 1000) : h("span", { class: "zero" }, "–")),
  );

/** Return a link to the dead letters of each source queue that may have some, with their number if `counts` has it. */
const originLinks = (name, sources, counts) => {
  const numbers = new Map(Object.entries(counts?.origins ?? {}));
  const link = (origin) => h("a", { class: "name", href: withFilter(urlOf("queues", name), { origin }), title: `Show only the dead letters of ${origin}` }, origin);
  const isExact = numbers.size > 0 && !counts.estimated;
  const names = isExact ? [...numbers.keys()] : [...new Set([...numbers.keys(), ...sources])];
  const item = (origin, index) => [index > 0 && ", ", link(origin), counts && `\u00a0${formatEstimate(numbers.get(origin) ?? 0, counts.estimated)}`];
  return [names.slice(0, ORIGINS_MAX).map(item), names.length > ORIGINS_MAX && ` and ${count(names.length - ORIGINS_MAX)} more`];
};

export const queue = (name, { parts, filter }) => {
  let settings = null;
  let causes = [];
  let muted = [];
  let duplicates = 0;
  let schedules = [];
  let tab = null;
  let opened = null;
  const numbers = h("dl", { class: "facts" });
  const charts = queueCharts(name);
  const timings = h("dl", { class: "facts timings", title: "In the last 5 minutes. Wait time lasts until the first lease, and run time from lease to ack." });
  const toggle = () => (wantsCharts = !chartsSection.open);
  const chartsSection = h("details", { class: "past" }, h("summary", { click: toggle }, "Charts"), charts.element);
  let hasPlacedCharts = false;
  const causeView = causeList({ onQueuePage: true });
  const mutedView = h("div");
  const problem = h("p", { class: "problem", role: "alert" });
  const redrive = redriveProgress(name);
  const undo = undoOffer(name);
  const bar = h("nav", { class: "tabs queue-tabs", "aria-label": "Tabs" });
  const content = h("div");

  /** A dead-letter queue shows no empty timings. Only the complete list of queues tells whether this is one. */
  const hideEmptyTimings = () => {
    const mayHoldDeadLetters = !live.complete || deadLetterSources(name).length > 0;
    timings.hidden = mayHoldDeadLetters && timings.classList.contains("empty");
  };
  const showTimings = ({ wait_seconds: wait, run_seconds: run }) => {
    timings.classList.toggle("empty", !wait && !run);
    render(timings, timingFacts("wait", wait), timingFacts("run", run));
    hideEmptyTimings();
  };
  /** The live state lists only the partitions of a queue that has some. */
  const isMissing = () => live.complete && !live.queues.has(name) && !live.queues.has(`${name}.0`);
  const load = async ({ isCurrent }) => {
    if (isMissing()) {
      settings = null;
      causes = [];
      return render(problem);
    }

    const read = (rest) => get(path`v1/queues/${name}` + rest);
    const [loaded, stats, diagnosis] = await Promise.all([read(""), read("/stats"), read("/causes")]);
    if (!isCurrent()) return;

    settings = loaded;
    ({ causes, muted } = diagnosis);
    duplicates = stats.totals.duplicates;
    showTimings(stats);
    render(problem);
  };
  const loadSchedules = async () => {
    schedules = (await listVisible("schedules")).filter((schedule) => schedule.queue === name && schedule.skipped > 0);
  };
  const isPaused = () => Boolean((live.queues.get(name) ?? settings)?.paused);
  const pause = h("button", { click: () => togglePause(name, isPaused()) }, "Pause");
  const enqueueButton = h("button", { class: "main", click: () => enqueue(name) }, "Enqueue a message");
  const enqueueItem = h("button", { hidden: true, click: () => enqueue(name) }, "Enqueue a message");
  const redriveButton = h("button", { class: "main", hidden: true, click: () => redriveAll(name) }, "Redrive all");
  /** Highlight what the queue needs most: a redrive of its dead letters, a pause while its jobs fail, or else a message. */
  const showButtons = (holdsDeadLetters, stats) => {
    const isFailing = causes.some((cause) => cause.type === "failing-queue"); // if only one worker fails, a pause would stop the others too
    redriveButton.hidden = !holdsDeadLetters || !stats.ready;
    enqueueButton.hidden = !redriveButton.hidden && may("admin", name);
    enqueueItem.hidden = !enqueueButton.hidden || !may("produce", name);
    pause.classList.toggle("main", isFailing && redriveButton.hidden);
    enqueueButton.classList.toggle("main", !isFailing && !holdsDeadLetters);
  };
  const shares = deadLetterCounts(() => showFigures());
  const showFigures = () => {
    const stats = live.queues.get(name);
    if (!stats) return;
    const sources = deadLetterSources(name);
    const dlq = deadLetterQueueOf(stats);
    shares.refresh([sources.length > 1 && name, dlq].filter(Boolean));
    const origins = sources.length > 0 && fact("dead letters of", sources.length > 1 ? originLinks(name, sources, shares.of(name)) : queueLink(sources[0]));
    render(numbers, origins, stats.paused && fact("state", pauseText(settings?.pause)), statFacts(stats, sources.length > 0), dlq && deadLetterFact(name, shares.of(dlq)), droppedFacts(duplicates, schedules));
    showButtons(sources.length > 0, stats);
  };
  const menuItems = [
    enqueueItem,
    h("button", { click: () => redriveDeadLetters(name) }, "Redrive dead letters"),
    h("button", { click: () => moveReadyMessages(name) }, "Move ready messages"),
    h("button", { class: "danger", click: () => purgeQueue(name) }, "Purge"),
    h("button", { class: "danger", click: () => deleteQueue(name) }, "Delete"),
  ];

  /** Open the tab that the URL names. If that tab is already open, only apply the new filter. */
  const navigate = ({ parts: [first = ""], filter }) => {
    const target = TABS.find((candidate) => candidate.path === first) ?? TABS[0];
    if (target === opened && tab.navigate) tab.navigate(filter);
    else {
      tab?.close?.();
      opened = target;
      tab = target.open(name, filter);
      content.replaceChildren(tab.element);
    }
    showTabs();
  };
  const showTabs = () => {
    const link = (candidate) => {
      const stuck = causes.filter((cause) => cause.type === candidate.stuck).length;
      const props = { href: urlOf("queues", name, ...(candidate.path ? [candidate.path] : [])), "aria-current": candidate === opened ? "page" : null };
      return h("a", props, candidate.title, stuck > 0 && [" ", h("span", { class: "note stuck" }, `${count(stuck)} blocked`)]);
    };
    const isShown = (candidate) => candidate === opened || ((candidate.mayOpen?.(name) ?? true) && (!candidate.appliesTo || candidate.appliesTo(settings)));
    render(bar, TABS.filter(isShown).map(link));
  };

  poll(problem, load, { intervalMs: POLL_MS, revision: isMissing, onError: (error) => render(problem, error.message) });
  poll(numbers, loadSchedules, { intervalMs: SCHEDULES_POLL_MS });
  navigate({ parts, filter });
  return {
    title: name,
    parent: { title: "Queues", path: "queues" },
    actions: [
      may("admin", name) && pause,
      may("produce", name) && enqueueButton,
      may("admin", name) && redriveButton,
      may("admin", name) && menu("More", "…", ...menuItems),
    ],
    element: h("div", {}, problem, undo, causeView.element, mutedView, h("div", { class: "figures" }, numbers, timings), redrive, chartsSection, bar, content),
    navigate,
    update() {
      charts.update();
      const stats = live.queues.get(name);
      if (live.complete && !hasPlacedCharts) [chartsSection.open, hasPlacedCharts] = [showsCharts(stats), true];
      pause.textContent = isPaused() ? "Resume" : "Pause";
      if (isMissing()) causeView.clear();
      else causeView.update(causes);
      render(mutedView, !isMissing() && mutedTypes(name, muted));
      showTabs();
      hideEmptyTimings();
      tab.update?.();
      if (!stats) {
        const partitions = Array.from({ length: settings?.partitions ?? 0 }, (_, index) => `${name}.${index}`);
        // Only partitions list messages, so a filter, such as the running jobs of a worker, is passed on to them.
        const link = (partition, index) => [index > 0 && ", ", h("a", { class: "name", href: withFilter(urlOf("queues", partition), filter) }, partition)];
        const absence = maySee(name) ? "There is no such queue now." : `The token lacks read on ${name}.`;
        const state = partitions.length ? fact("partitions", partitions.map(link)) : fact("state", absence);
        if (live.complete) render(numbers, state, partitions.length > 0 && droppedFacts(duplicates, schedules));
        if (live.complete && !partitions.length) render(timings);
        return;
      }
      showFigures();
    },
    close() {
      charts.close();
      tab.close?.();
    },
  };
};
