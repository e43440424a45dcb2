// Says what a worker is doing now, for the list of all workers and for the Workers tab of a queue.

import { currentCauses } from "./diagnostics_cache.js";
import { h } from "./dom.js";
import { age, count, pluralize, time } from "./format.js";

const HANG_CAUSES = new Set(["long-lease", "blocked-group", "silent-worker"]);

/** Return whether the cluster reports that the worker takes far too long for a message of this queue, or of one of its partitions. */
export const mayHang = (worker, queue) =>
  worker.holds > 0 &&
  (currentCauses() ?? []).some((cause) => HANG_CAUSES.has(cause.type) && cause.worker === worker.worker && [cause.queue, cause.queue.replace(/\.\d+$/, "")].includes(queue));

/** Count the live workers by the version of their application, and the other workers. A worker has a row for each of its queues. */
export const workerSummary = (rows) => {
  const number = (some) => new Set(some.map((row) => row.worker)).size;
  const living = rows.filter((row) => row.live);
  const byVersion = Map.groupBy(living.filter((row) => row.app_version), (row) => row.app_version);
  const versions = [...byVersion].map(([version, some]) => `${count(number(some))} of version ${version}`).sort().join(", ");
  const silent = number(rows.filter((row) => row.silent));
  const gone = number(rows) - number(rows.filter((row) => row.live || row.silent));
  const parts = [`${pluralize(number(living), "live worker")}${versions && ` (${versions})`}`, silent && `${count(silent)} silent`, gone && `${count(gone)} no longer seen`];
  return parts.filter(Boolean).join(", ");
};

export const startedAgo = ({ started_at_ms: at }) => (at ? h("span", { title: time(at) }, `${age(at)} ago`) : "–");

/** A worker with free slots keeps requesting messages while one of its handlers hangs, so its leases matter more than its requests. */
export const workerState = (worker, queue) => {
  if (worker.silent) return h("span", { class: "level stuck" }, `silent, last request ${age(worker.asked_at_ms)} ago`);
  if (mayHang(worker, queue)) return h("span", { class: "level look" }, `slow: on one job for ${age(worker.holds_since_ms)}`);
  if (worker.holds) return `on a job for ${age(worker.holds_since_ms)}`;
  if (!worker.live) return h("span", { class: "quiet" }, `not seen for ${age(worker.asked_at_ms)}`);
  return worker.waiting ? "waiting for messages" : `last request ${age(worker.asked_at_ms)} ago`;
};
