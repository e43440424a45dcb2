// The live state of all queues and nodes, kept up to date through the WebSocket `/v1/events`.

import { failOver } from "./failover.js";
import { get, namespace, token } from "./http.js";

/** Rates are averaged over about this time. */
const RATE_WINDOW_MS = 10000;
const RECONNECT_DELAYS_MS = [250, 500, 1000, 2000];
/** After this long without hearing from the node, the page checks its health, and fails over if that fails too. */
const SILENCE_TIMEOUT_MS = 4000;

export const live = {
  /** Queue name -> the queue's `ready`, `leased` and `delayed` counts, its `totals`, and its settings. */
  queues: new Map(),
  nodes: [],
  node: null,
  leader: null,
  term: 0,
  /** Whether the WebSocket is connected, so that the data is current. */
  connected: false,
  /** True once the initial list of all queues has arrived. */
  complete: false,
  lastHeardAt: Date.now(),
};

const watchers = new Set();
let isNotifyScheduled = false;

/** Call `callback` as soon as all queues have arrived, and after changes, at most a few times a second. Returns a function that unsubscribes. */
export const watch = (callback) => {
  watchers.add(callback);
  return () => watchers.delete(callback);
};

const notify = (delay = 200) => {
  if (isNotifyScheduled) return;
  isNotifyScheduled = true;
  setTimeout(() => {
    isNotifyScheduled = false;
    for (const callback of watchers) callback();
  }, delay);
};

const update = (name, fields) => {
  const now = performance.now();
  const queue = live.queues.get(name) ?? { name, samples: [], totals: {} };
  if (fields.totals) {
    queue.samples.push({ at: now, totals: fields.totals });
    while (queue.samples.length > 2 && queue.samples[1].at < now - RATE_WINDOW_MS) queue.samples.shift();
  }
  live.queues.set(name, Object.assign(queue, fields));
};

/** Return the recent growth of the queue's counter `name`, in messages per second. */
export const rateOf = (queue, name) => {
  const now = performance.now();
  const first = queue.samples[0];
  const last = queue.samples.at(-1);
  if (!first || last.at < now - RATE_WINDOW_MS) return 0;
  const since = Math.max(first.at, now - RATE_WINDOW_MS);
  return ((last.totals[name] - first.totals[name]) * 1000) / Math.max(now - since, 1000);
};

/** Return a text that changes when the messages of one of these queues change, or when one is created, paused or deleted. */
export const revisionOf = (...names) =>
  JSON.stringify(names.map((name) => live.queues.get(name)).map((queue) => queue && [queue.ready, queue.leased, queue.delayed, queue.paused, queue.totals]));

const seen = new Set();

const eventHandlers = {
  cluster: (event) => Object.assign(live, { node: event.node, nodes: event.nodes, leader: event.leader, term: event.term }),
  leader: (event) => Object.assign(live, { leader: event.leader, term: event.term }),
  queues(event) {
    if (event.first) seen.clear();
    for (const { queue, ...fields } of event.queues) {
      seen.add(queue);
      update(queue, fields);
    }
    if (!event.last) return;
    for (const name of live.queues.keys()) if (!seen.has(name)) live.queues.delete(name);
    live.complete = true;
  },
  queue({ event: _, queue, ...fields }) {
    seen.add(queue);
    update(queue, fields);
  },
  "queue-defined"({ event: _, queue, created, ...fields }) {
    seen.add(queue);
    update(queue, created ? { ready: 0, leased: 0, delayed: 0, bytes: 0, oldest_ready_ms: null, ...fields } : fields);
  },
  "queue-deleted": (event) => live.queues.delete(event.queue),
  "node-joined": (event) => live.nodes.push(event.node),
  "node-changed"(event) {
    live.nodes = live.nodes.map((node) => (node.id === event.node.id ? event.node : node));
  },
  "node-left"(event) {
    live.nodes = live.nodes.filter((node) => node.id !== event.node.id);
  },
};

let socket;

/** Probe a quiet node with /healthz, and fail over if it does not respond. A node that vanishes or hangs does not close the WebSocket. */
const checkHealth = async () => {
  if (socket && Date.now() - live.lastHeardAt > SILENCE_TIMEOUT_MS) {
    try {
      await fetch("healthz", { cache: "no-store", signal: AbortSignal.timeout(SILENCE_TIMEOUT_MS) });
      if (live.connected) live.lastHeardAt = Date.now();
    } catch {
      live.connected = false;
      notify();
      await failOver(live);
      socket?.close();
      connect();
    }
  }
  setTimeout(checkHealth, 1000);
};
setTimeout(checkHealth, 1000);

/** Open the WebSocket, and reconnect whenever it closes. */
export const connect = (attempt = 0) => {
  const url = new URL("v1/events", document.baseURI);
  url.protocol = url.protocol.replace("http", "ws");
  url.search = new URLSearchParams({ queues: "true", ...(namespace() && { namespace: namespace() }) });
  const ownSocket = (socket = new WebSocket(url, ["raftq.v1.json", ...(token() ? [`raftq.token.${token()}`] : [])]));
  ownSocket.onmessage = ({ data }) => {
    attempt = 0;
    live.connected = true;
    live.lastHeardAt = Date.now();
    const wasComplete = live.complete;
    for (const event of JSON.parse(data)) eventHandlers[event.event]?.(event);
    if (live.complete) notify(wasComplete ? 200 : 0);
  };
  ownSocket.onclose = () => {
    if (ownSocket !== socket) return;
    if (live.connected) live.lastHeardAt = Date.now();
    live.connected = false;
    notify();
    // If the token is no longer valid, reload the page, which then prompts for a new token.
    get("v1/token").catch((error) => error.status === 401 && location.reload());
    setTimeout(() => ownSocket === socket && connect(attempt + 1), RECONNECT_DELAYS_MS[Math.min(attempt, RECONNECT_DELAYS_MS.length - 1)]);
  };
};

/** Discard the state and reconnect, because the token or the namespace has changed. */
export const restart = () => {
  const old = socket;
  socket = null;
  old?.close();
  live.queues.clear();
  live.complete = false;
  connect();
};
