// The page of one queue: why its work is stuck, its statistics and charts, and tabs for messages, workers, settings and more.

import { causeList } from "./cause_list.js";
import { fact, h, render } from "./dom.js";
import { age, bytes, count, duration, elapsed, rate } from "./format.js";
import { queueCharts } from "./history_charts.js";
import { get, path } from "./http.js";
import { queueLink } from "./links.js";
import { live, rateOf } from "./live_state.js";
import { menu } from "./menu.js";
import { mutedTypes } from "./mute_causes.js";
import { may } from "./permissions.js";
import { deleteQueue, enqueue, pauseText, purgeQueue, redriveAll, togglePause } from "./queue_actions.js";
import { TABS } from "./queue_tabs.js";
import { redriveProgress } from "./redrive_progress.js";
import { undoOffer } from "./replays.js";
import { urlOf, withFilter } from "./routing.js";

const POLL_MS = 3000;
const largeScreen = matchMedia("(min-width: 720px) and (min-height: 900px)");
/** Whether the user has expanded or collapsed the charts. Null until then. */
let wantsCharts = null;

/** On a small screen, the charts give way to the messages of a queue that nobody works on, such as a dead-letter queue. */
const showsCharts = (stats) => wantsCharts ?? (largeScreen.matches || !stats || !stats.ready || stats.totals.acked > 0);

/** Say when the ready messages will be done, from the rates of the last seconds. */
const backlogTrend = (stats) => {
  if (!stats.ready) return "none";
  const speed = rateOf(stats, "acked") - rateOf(stats, "enqueued");
  if (speed > 0) return `clears in ${duration((stats.ready + stats.leased) / speed)}`;
  return speed < 0 ? "growing" : "not shrinking";
};

const statFacts = (stats) => [
  fact("ready", count(stats.ready)),
  fact("leased", count(stats.leased)),
  fact("delayed", count(stats.delayed)),
  fact("oldest ready", age(stats.oldest_ready_ms)),
  fact("size", bytes(stats.bytes)),
  fact("enqueued", rate(rateOf(stats, "enqueued"))),
  fact("acked", rate(rateOf(stats, "acked"))),
  fact("failed", rate(rateOf(stats, "nacked") + rateOf(stats, "expired"))),
  fact("backlog", backlogTrend(stats)),
];

const timingFacts = (kind, percentiles) =>
  Object.entries({ median: "p50", p99: "p99" }).map(([label, field]) =>
    fact(`${label} ${kind}`, percentiles ? elapsed(percentiles[field] * 1000) : h("span", { class: "zero" }, "–")),
  );

/** Return the names of the queues whose dead letters go to `name`. */
const deadLetterSources = (name) => [...live.queues.values()].filter((stats) => stats.dead_letter_queue === name).map((stats) => stats.name);

const links = (names) => names.map((name, index) => [index > 0 && ", ", queueLink(name)]);

export const queue = (name, { parts, filter }) => {
  let settings = null;
  let causes = [];
  let muted = [];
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
  const bar = h("nav", { class: "tabs", "aria-label": "Tabs" });
  const content = h("div");

  const showTimings = ({ wait_seconds: wait, run_seconds: run }) => {
    timings.classList.toggle("empty", !wait && !run);
    render(timings, timingFacts("wait", wait), timingFacts("run", run));
  };
  const load = async () => {
    if (live.complete && !live.queues.has(name) && !settings?.partitions) return;
    try {
      settings = await get(path`v1/queues/${name}`);
      const [stats, diagnosis] = await Promise.all([get(path`v1/queues/${name}/stats`), get(path`v1/queues/${name}/causes`)]);
      ({ causes, muted } = diagnosis);
      showTimings(stats);
      render(problem);
    } catch (error) {
      render(problem, error.message);
    }
  };
  const act = (action) => async () => {
    await action();
    charts.load();
    undo.load();
    await load();
    tab.load?.();
  };
  const isPaused = () => Boolean((live.queues.get(name) ?? settings)?.paused);
  const pause = h("button", { click: act(() => togglePause(name, isPaused())) }, "Pause");
  const menuItems = [
    h("button", { click: act(() => redriveAll(name)) }, "Redrive"),
    h("button", { class: "danger", click: act(() => purgeQueue(name)) }, "Purge"),
    h("button", { class: "danger", click: () => deleteQueue(name).then(undo.load) }, "Delete"),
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

  const timer = setInterval(load, POLL_MS);
  load();
  navigate({ parts, filter });
  return {
    title: name,
    parent: { title: "Queues", path: "queues" },
    actions: [
      may("admin", name) && pause,
      may("produce", name) && h("button", { class: "main", click: act(() => enqueue(name)) }, "Enqueue a message"),
      may("admin", name) && menu("More", "…", ...menuItems),
    ],
    element: h("div", {}, problem, undo.element, causeView.element, mutedView, h("div", { class: "figures" }, numbers, timings), redrive.element, chartsSection, bar, content),
    navigate,
    update() {
      charts.update();
      const stats = live.queues.get(name);
      if (live.complete && !hasPlacedCharts) [chartsSection.open, hasPlacedCharts] = [showsCharts(stats), true];
      pause.textContent = isPaused() ? "Resume" : "Pause";
      causeView.update(causes);
      render(mutedView, mutedTypes(name, muted, load));
      showTabs();
      tab.update?.();
      if (!stats) {
        const partitions = Array.from({ length: settings?.partitions ?? 0 }, (_, index) => `${name}.${index}`);
        // Only partitions list messages, so a filter, such as the running jobs of a worker, is passed on to them.
        const link = (partition, index) => [index > 0 && ", ", h("a", { class: "name", href: withFilter(urlOf("queues", partition), filter) }, partition)];
        const state = partitions.length ? fact("partitions", partitions.map(link)) : fact("state", "There is no such queue now.");
        if (live.complete) render(numbers, state);
        if (live.complete && !partitions.length) render(timings);
        return;
      }
      const sources = deadLetterSources(name);
      render(numbers, sources.length > 0 && fact("dead letters of", links(sources)), stats.paused && fact("state", pauseText(settings?.pause)), statFacts(stats));
    },
    close() {
      clearInterval(timer);
      charts.close();
      redrive.close();
      undo.close();
      tab.close?.();
    },
  };
};
