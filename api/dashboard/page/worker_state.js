// Says what a worker is doing now, for the list of all workers and for the Workers tab of a queue.

import { currentCauses } from "./diagnostics_cache.js";
import { h } from "./dom.js";
import { age, time } from "./format.js";

const HANG_CAUSES = new Set(["long-lease", "blocked-group", "silent-worker"]);

/** Return whether the cluster reports that the worker takes far too long for a message of this queue, or of one of its partitions. */
export const mayHang = (worker, queue) =>
  worker.holds > 0 &&
  (currentCauses() ?? []).some((cause) => HANG_CAUSES.has(cause.type) && cause.worker === worker.worker && [cause.queue, cause.queue.replace(/\.\d+$/, "")].includes(queue));

export const startedAgo = ({ started_at_ms: at }) => (at ? h("span", { title: time(at) }, `${age(at)} ago`) : "–");

/** A worker with free slots keeps requesting messages while one of its handlers hangs, so its leases matter more than its requests. */
export const workerState = (worker, queue) => {
  if (worker.silent) return h("span", { class: "level stuck" }, `silent, last request ${age(worker.asked_at_ms)} ago`);
  if (mayHang(worker, queue)) return h("span", { class: "level look" }, `slow: on one job for ${age(worker.holds_since_ms)}`);
  if (worker.holds) return `on a job for ${age(worker.holds_since_ms)}`;
  return worker.waiting ? "waiting for messages" : `last request ${age(worker.asked_at_ms)} ago`;
};
