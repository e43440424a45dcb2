// The headline of the overview: a summary of what is stuck, or that all queues keep up.

import { h } from "./dom.js";
import { age, compactCount, count, pluralize, rate } from "./format.js";
import { queueLink } from "./links.js";
import { live, rateOf } from "./live_state.js";
import { percent, recentAttempts } from "./recent_attempts.js";

/** A queue counts as idle only if its oldest ready message has waited this long. A younger message may be leased at any moment. */
const IDLE_AFTER_MS = 10000;
/** A queue does not keep up if its workers need this long for the ready messages, once the oldest has waited for `BEHIND_AFTER_MS`. */
const LONG_WAIT_SECONDS = 600;
const BEHIND_AFTER_MS = 30000;
const NAMES_MAX = 3;

const isBehind = (queue) => {
  const acks = Math.max(rateOf(queue, "acked"), recentAttempts(queue).attempts / 60);
  return acks > 0 && queue.ready > acks * LONG_WAIT_SECONDS && queue.oldest_ready_ms < Date.now() - BEHIND_AFTER_MS;
};

/**
 * Return whether a queue without a cause belongs to Celery's transport, whose events and commands expire without a lease.
 * A renamed event exchange shows only by its discards, for which the nodes would otherwise report a cause.
 */
const isCeleryQueue = ({ name, totals }) => name.startsWith("kombu-consumers.") || (!totals.delivered && (/^celeryev$|\.(pidbox|broadcast)$/.test(name) || totals.discarded > 0));

/** Describe whether the cluster still has a quorum while nodes are down. Return false if all voters are reachable. */
const quorumText = (causes) => {
  const voters = live.nodes.filter((node) => node.voter);
  const run = voters.filter((node) => node.reachable).length;
  const needed = Math.floor(voters.length / 2) + 1;
  if (run === voters.length) return false;
  const nodes = `${run} of ${voters.length} nodes ${run === 1 ? "runs" : "run"}`;
  if (run >= needed && !live.leader) return `${nodes}, and are electing a leader. `;
  if (run < needed) return `${nodes}. Nothing is enqueued, leased or acked until ${needed} run. You can still look at queues and messages. `;
  if (causes.some((cause) => cause.type === "halted")) return `${nodes}. `;
  return `${nodes}: the cluster works, ${run > needed ? `and would survive ${pluralize(run - needed, "more failure")}` : "but one more failure would stop the cluster"}. `;
};

/** The subjects that a cause can have, in order of precedence for the headline, with singular and plural texts. */
const SUBJECTS = [
  ["queue", "queue is stuck", "queues are stuck"],
  ["node", "node needs attention", "nodes need attention"],
  ["schedule", "schedule is failing", "schedules are failing"],
  ["batch", "batch is stuck", "batches are stuck"],
  ["topic", "topic is stuck", "topics are stuck"],
];

const headline = (stuck, healthy, queues) => {
  if (stuck[0]?.headline) return stuck[0].headline;
  for (const [kind, singular, plural] of SUBJECTS) {
    const names = new Set(stuck.map((cause) => cause[kind]).filter(Boolean));
    if (names.size) return pluralize(names.size, singular, plural);
  }
  if (stuck.length) return "The cluster needs attention";
  const failing = queues.filter((queue) => recentAttempts(queue).isFailing);
  if (failing.length > 1) return `Attempts have failed in ${count(failing.length)} queues in the last minute`;
  if (failing.length) return `${percent(recentAttempts(failing[0]).share)} of the attempts in ${failing[0].name} have failed in the last minute`;
  if (!queues.length) return "No queue is stuck";
  if (!healthy) return "No queue keeps up";
  if (healthy < queues.length) return `${count(healthy)} of ${pluralize(queues.length, "queue keeps up", "queues keep up")}`;
  return healthy === 1 ? "The only queue keeps up" : `All ${count(healthy)} queues keep up`;
};

/** Name the queues with the most ready messages, as in "a, b, c and 2 more queues". */
const largestQueues = (queues) => {
  const parts = queues.toSorted((a, b) => b.ready - a.ready).slice(0, NAMES_MAX).map((queue) => queueLink(queue.name));
  if (queues.length > NAMES_MAX) parts.push(pluralize(queues.length - NAMES_MAX, "more queue"));
  return parts.flatMap((part, index) => [index > 0 && (index < parts.length - 1 ? ", " : " and "), part]);
};

/** Return the headline and a summary sentence for these causes. `causes` is null until they have loaded. */
export const statusHeadline = (causes) => {
  if (!live.complete || !causes) return h("h1", {}, "Reading the queues …");
  if (!live.queues.size) return h("h1", {}, "There are no queues yet");
  const named = new Set(causes.map((item) => item.queue));
  const queues = [...live.queues.values()].filter((item) => named.has(item.name) || !isCeleryQueue(item));
  const others = queues.filter((item) => !named.has(item.name));
  const idle = others.filter((item) => item.ready && !item.leased && item.oldest_ready_ms < Date.now() - IDLE_AFTER_MS && !rateOf(item, "delivered"));
  const sum = (value) => queues.reduce((total, queue) => total + value(queue), 0);
  const [oldest] = others.filter((item) => item.oldest_ready_ms).toSorted((a, b) => a.oldest_ready_ms - b.oldest_ready_ms);
  const stuck = causes.filter((item) => item.level === "stuck");
  const warnings = causes.length - stuck.length;
  // An idle queue still keeps up if it has had deliveries: its workers may run periodically, and the cluster reports a cause if they are late.
  const healthy = others.length - idle.filter((item) => !item.totals.delivered).length - others.filter(isBehind).length;
  const waiting = idle.reduce((total, item) => total + item.ready, 0);
  const where = largestQueues(idle);
  const speed = (name) => rate(sum((item) => rateOf(item, name)));
  return [
    h("h1", {}, headline(stuck, healthy, queues)),
    h(
      "p",
      { class: "quiet" },
      quorumText(causes),
      warnings > 0 && `${pluralize(warnings, "warning")}. `,
      waiting > 0 && [`${pluralize(waiting, "message waits", "messages wait")} in `, where, ", where nothing is being processed. "],
      `${speed("enqueued")} enqueued, ${speed("acked")} acked, ${compactCount(sum((item) => item.leased))} leased`,
      oldest && [`, longest wait ${age(oldest.oldest_ready_ms)} in `, queueLink(oldest.name), others.length < queues.length && " (not counting queues with a problem)"],
      ".",
    ),
  ];
};
