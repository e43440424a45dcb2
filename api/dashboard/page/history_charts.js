// Rate and backlog charts for one queue or for all. They join the node's history of up to a day with one point per second from the live events.

import { chart } from "./chart.js";
import { deadLetterQueueOf } from "./dead_letter_counts.js";
import { h, render } from "./dom.js";
import { get, namespace, path } from "./http.js";
import { live } from "./live_state.js";
import { mayReadTotals } from "./permissions.js";

const SECOND = 1000;
const MINUTE = 60 * SECOND;
const HOUR = 60 * MINUTE;
const RANGES = { "5 min": 5 * MINUTE, "1 h": HOUR, "24 h": 24 * HOUR };
const RANGE_STORAGE_KEY = "raftq-range";
/** How long points sampled in the browser are kept. Older data comes from the node's history. */
const RETENTION_MS = 10 * MINUTE;
/** Rates are averaged over this time. */
const RATE_WINDOW_MS = 5 * SECOND;
const POLL_MS = MINUTE;
/** Replaces POLL_MS after a load that may have missed something, and while the live points cannot continue the history. */
const QUICK_POLL_MS = 5 * SECOND;
const POINTS_MAX = 200;
const STEPS = [1, 2, 5, 10, 20, 30, 60, 120, 300, 600].map((count) => count * SECOND);

const RATES = ["enqueued", "acked", "failed"];
/** The overview reads the history of at most this many dead-letter queues. */
const DEAD_LETTER_QUEUES_MAX = 20;
const STATES = ["ready", "leased", "delayed"];

const RATE_COUNTERS = { enqueued: ["enqueued"], acked: ["acked"], failed: ["nacked", "expired", "rejected"] };

/** Chart points sampled in the browser from the live state, one for each call of `add`. */
class LiveSamples {
  points = [];
  #totals = [];

  /** Add a point with the sums of these queues. The messages of the `deadLetterQueues` do not count as ready. */
  add(queues, deadLetterQueues = []) {
    const now = { at: Date.now() };
    for (const name of STATES) now[name] = queues.reduce((sum, queue) => sum + queue[name], 0);
    for (const queue of deadLetterQueues) now.ready -= queue.ready;
    const totals = { at: now.at };
    for (const name of RATES)
      totals[name] = queues.reduce((sum, queue) => RATE_COUNTERS[name].reduce((more, item) => more + (queue.totals[item] ?? 0), sum), 0);
    while (this.#totals.length > 1 && this.#totals[1].at <= now.at - RATE_WINDOW_MS) this.#totals.shift();
    const before = this.#totals[0];
    this.#totals.push(totals);
    for (const name of RATES)
      now[name] = before ? Math.max(0, ((totals[name] - before[name]) * SECOND) / Math.max(now.at - before.at, SECOND)) : null;
    this.points.push(now);
    while (this.points[0].at < now.at - RETENTION_MS) this.points.shift();
  }
}

/** Convert a history response to chart points. */
const toPoints = (history) => {
  const step = history.step_seconds * SECOND;
  const { enqueued, acked, failed, rejected, ready, leased, delayed } = history;
  const speed = (count) => (count === null ? null : (count * SECOND) / step);
  return ready.map((_, index) => ({
    at: history.until_ms - (ready.length - 1 - index) * step,
    enqueued: speed(enqueued[index]),
    acked: speed(acked[index]),
    failed: speed(failed[index] === null ? null : failed[index] + (rejected?.[index] ?? 0)),
    ready: ready[index],
    leased: leased[index],
    delayed: delayed[index],
  }));
};

/**
 * Reduce the points to about POINTS_MAX. A merged point has the average rates, and the last time and message counts.
 * The first point stays apart, because the chart shows no mark before it.
 */
const downsample = (points) => {
  const step = STEPS.find((item) => (points.at(-1).at - points[0].at) / item <= POINTS_MAX) ?? STEPS.at(-1);
  const buckets = [{ points: [points[0]] }];
  for (const point of points.slice(1)) {
    const group = Math.floor(point.at / step);
    if (buckets.at(-1).group === group) buckets.at(-1).points.push(point);
    else buckets.push({ group, points: [point] });
  }
  return buckets.map(({ points: bucket }) => {
    const merged = { ...bucket.at(-1) };
    for (const name of RATES) {
      const known = bucket.map((item) => item[name]).filter((value) => value !== null);
      merged[name] = known.length ? known.reduce((sum, value) => sum + value, 0) / known.length : null;
    }
    return merged;
  });
};

const readHistory = (url, range) => get(`${url}?range=${range}`);

/** Return the statistics of the queues that are the dead-letter queue of another, and have had messages. The fullest comes first. */
const deadLetterQueues = () => {
  const names = new Set([...live.queues.values()].map(deadLetterQueueOf));
  const isUsed = (queue) => queue?.ready > 0 || queue?.totals.enqueued > 0;
  return [...names].map((name) => live.queues.get(name)).filter(isUsed).sort((a, b) => b.ready - a.ready);
};

/** Read the history of all queues, and subtract the dead letters from the ready messages. */
const readWithoutDeadLetters = async (url, range) => {
  const readPart = (queue) => readHistory(path`v1/queues/${queue.name}/history`, range).catch(() => null);
  const [total, ...parts] = await Promise.all([readHistory(url, range), ...deadLetterQueues().slice(0, DEAD_LETTER_QUEUES_MAX).map(readPart)]);
  for (const part of parts.filter(Boolean)) {
    const shift = part.ready.length - total.ready.length + Math.round((total.until_ms - part.until_ms) / (total.step_seconds * SECOND));
    total.ready = total.ready.map((ready, index) => ready && Math.max(ready - (part.ready[Math.min(index + shift, part.ready.length - 1)] ?? 0), 0));
  }
  return total;
};

const MARK_LABELS = {
  leader: (mark) => `leader ${mark.before} → ${mark.node}`,
  restart: (mark) => `${mark.node} restarted`,
  pause: (mark) => `paused by ${mark.by}`,
  version: (mark) => `version ${mark.version}`,
  resume: (mark) => `resumed by ${mark.by}`,
};

/**
 * Return the rate chart and the backlog chart. `update` redraws them.
 *
 * recent: returns the points sampled in the browser.
 * url: returns the URL of the node's history, or null.
 * read: requests a range of that history.
 * coversSameQueues: returns whether the node's history counts the same queues as the page.
 * onLoad: gets the result of `coversSameQueues` each time that the history is loaded.
 * isPaused: returns whether the queue that the charts show is paused. The history is reloaded when this or the
 *   cluster's leader changes, so that the charts mark the pause, resume or new leader at once.
 */
const charts = (recent, url, { read = readHistory, coversSameQueues = () => true, isPaused = () => false, onLoad = () => {} }) => {
  let range = sessionStorage.getItem(RANGE_STORAGE_KEY) ?? "1 h";
  let rows = [];
  let marks = [];
  let sameQueues = true;
  let loadedAt = -Infinity;
  // Loads are numbered, because they can end in any order.
  let startedLoads = 0;
  let shownLoad = 0;
  let doubtfulLoad = 0;
  let loadedState = "";
  let drawnAt = 0;
  const point = (time) => {
    for (const item of both) item.point(time);
  };
  const ranges = h(
    "span",
    { class: "ranges", role: "group", "aria-label": "Range" },
    Object.keys(RANGES).map((name) =>
      h("button", { "aria-pressed": String(name === range), click: (event) => choose(event.currentTarget) }, name),
    ),
  );
  const both = [
    chart("Messages a second", RATES, { minStep: 0.1, area: "acked", controls: ranges, onPoint: point }),
    chart("Waiting", STATES, { area: "ready", onPoint: point }),
  ];

  const draw = () => {
    const livePoints = sameQueues ? recent() : [];
    const from = Date.now() - RANGES[range];
    const points = [...rows.filter((item) => !livePoints.length || item.at < livePoints[0].at), ...livePoints].filter((item) => item.at >= from);
    const first = points.findIndex((item) => item.ready !== null);
    if (first >= 0) for (const item of both) item.update(downsample(points.slice(first)), marks);
  };

  const state = () => `${live.leader} ${isPaused()}`;

  const load = async () => {
    loadedAt = Date.now();
    const expectsMark = loadedState !== "" && loadedState !== state();
    loadedState = state();
    const historyUrl = url();
    if (!historyUrl) return;

    const number = ++startedLoads;
    if (expectsMark) doubtfulLoad = number; // a response lacks the marks of a slow node
    try {
      const [hour, day] = await Promise.all([read(historyUrl, "1h"), RANGES[range] > HOUR && read(historyUrl, "24h")]);
      const isSame = await coversSameQueues();
      if (number < shownLoad) return;

      shownLoad = number;
      sameQueues = isSame;
      onLoad(sameQueues);
      const last = toPoints(hour);
      const points = day ? [...toPoints(day).filter((item) => item.at < last[0].at), ...last] : last;
      // Correct for a wrong browser clock, using the fact that the last row is at most one step old.
      const age = Date.now() - hour.until_ms;
      const clockOffset = age - Math.min(Math.max(age, 0), (hour.step_seconds + 2) * SECOND);
      rows = points.map((item) => ({ ...item, at: item.at + clockOffset }));
      marks = (day || hour).marks.map((mark) => ({ at: mark.at_ms + clockOffset, text: MARK_LABELS[mark.kind]?.(mark) ?? mark.kind, kind: mark.kind }));
    } catch (error) {
      // Without the node's history, the points sampled in the browser are still drawn.
      const isTemporary = error.status === 0 || error.status >= 500;
      if (isTemporary) doubtfulLoad = Math.max(doubtfulLoad, number);
    }
    draw();
  };

  const choose = (button) => {
    range = button.textContent;
    sessionStorage.setItem(RANGE_STORAGE_KEY, range);
    for (const item of ranges.children) item.setAttribute("aria-pressed", String(item === button));
    draw();
    load();
  };

  return {
    element: h("div", { class: "charts" }, both.map((item) => item.element)),
    update() {
      if (!live.complete) return;
      const hasChanged = live.leader !== null && state() !== loadedState;
      const reloadsSoon = !sameQueues || doubtfulLoad === startedLoads;
      if (hasChanged || Date.now() - loadedAt >= (reloadsSoon ? QUICK_POLL_MS : POLL_MS)) load();
      if (Date.now() - drawnAt < SECOND) return;
      drawnAt = Date.now();
      draw();
    },
  };
};

let all = { namespace: namespace(), recent: new LiveSamples() };
setInterval(() => {
  if (all.namespace !== namespace()) all = { namespace: namespace(), recent: new LiveSamples() };
  if (live.connected && live.complete) all.recent.add([...live.queues.values()], deadLetterQueues());
}, SECOND);

/** Return the charts of all queues together. The node's history covers all namespaces, unlike the live state. */
export const overviewCharts = () => {
  const note = h("p", { class: "quiet", hidden: true });
  const showNote = (sameQueues) => {
    const hasMore = deadLetterQueues().length > DEAD_LETTER_QUEUES_MAX;
    const scope = !sameQueues && "These charts show the whole cluster, with the queues of all namespaces. Dead letters of other namespaces count as ready. ";
    render(note, scope, hasMore && `The history leaves out only the dead letters of the ${DEAD_LETTER_QUEUES_MAX} fullest dead-letter queues.`);
    note.hidden = sameQueues && !hasMore;
  };
  const result = charts(
    () => all.recent.points,
    () => (mayReadTotals() ? "v1/history" : null),
    {
      coversSameQueues: async () => (await get("v1/stats?consistency=stale")).queues === live.queues.size,
      read: readWithoutDeadLetters,
      onLoad: showNote,
    },
  );
  return { ...result, element: h("div", {}, note, result.element) };
};

/** Return the charts of a queue, or of all its partitions together. The caller must call `close`. */
export const queueCharts = (name) => {
  const recent = new LiveSamples();
  const isPartition = (queue) => queue.name.startsWith(`${name}.`) && /^\d+$/.test(queue.name.slice(name.length + 1));
  const add = () => {
    const queue = live.queues.get(name);
    const queues = queue ? [queue] : [...live.queues.values()].filter(isPartition);
    if (live.connected && live.complete && queues.length) recent.add(queues);
  };
  const timer = setInterval(add, SECOND);
  add();
  const result = charts(
    () => recent.points,
    () => (live.queues.has(name) ? path`v1/queues/${name}/history` : null),
    { isPaused: () => Boolean(live.queues.get(name)?.paused) },
  );
  return { ...result, close: () => clearInterval(timer) };
};
