// Counts the acked and the failed attempts of each queue in about the last minute, from the live totals.

import { h } from "./dom.js";
import { count } from "./format.js";
import { get, path } from "./http.js";
import { live, watch } from "./live_state.js";
import { may } from "./permissions.js";
import { urlOf } from "./routing.js";

const WINDOW_MS = 60000;
const BUCKET_MS = 5000;
/** For this many queues, the node is queried for the minute before the page was opened. */
const BACKFILLS_MAX = 50;
/** A queue counts as failing from this share and number of failed attempts on. Fewer are occasional retries. */
const FAILING_SHARE = 0.05;
const FAILING_MIN = 3;

/** Queue of the live state -> `{totals, buckets}`: its counters when they were last read, and their recent increases. */
const records = new WeakMap();

const attemptsIn = ({ acked = 0, nacked = 0, expired = 0, rejected = 0 }) => ({ acked, failed: nacked + expired + rejected });

const backfill = async (queues) => {
  const used = queues.map((queue) => ({ queue, ...attemptsIn(queue.totals) })).filter(({ queue, acked, failed }) => acked + failed > 0 && may("read", queue.name));
  used.sort((a, b) => b.failed - a.failed || b.acked - a.acked);
  for (const { queue } of used.slice(0, BACKFILLS_MAX)) {
    const stats = await get(path`v1/queues/${queue.name}/stats?consistency=stale`).catch(() => null);
    if (!stats) continue;
    // The times of these attempts are unknown, so they count as half a minute old.
    const rates = stats.rates.last_60_seconds;
    const { acked, failed } = attemptsIn(rates);
    const bucket = { at: performance.now() - WINDOW_MS / 2, acked: Math.round(acked * rates.seconds), failed: Math.round(failed * rates.seconds) };
    records.set(queue, { totals: attemptsIn(stats.totals), buckets: [bucket] });
  }
};

const addIncrease = (record, totals, now) => {
  while (record.buckets[0]?.at < now - WINDOW_MS) record.buckets.shift();
  for (const name of ["acked", "failed"]) {
    if (totals[name] <= record.totals[name]) continue;
    if (!(record.buckets.at(-1)?.at > now - BUCKET_MS)) record.buckets.push({ at: now, acked: 0, failed: 0 });
    record.buckets.at(-1)[name] += totals[name] - record.totals[name];
    record.totals[name] = totals[name];
  }
};

watch(() => {
  const now = performance.now();
  const unknown = [];
  for (const queue of live.queues.values()) {
    if (records.has(queue)) addIncrease(records.get(queue), attemptsIn(queue.totals), now);
    else unknown.push(queue);
  }
  for (const queue of unknown) records.set(queue, { totals: attemptsIn(queue.totals), buckets: [] });
  backfill(unknown);
});

/** Return `{attempts, failed, share, isFailing}` for a queue of the live state. `share` is null without attempts. */
export const recentAttempts = (queue) => {
  const buckets = (records.get(queue)?.buckets ?? []).filter((bucket) => bucket.at >= performance.now() - WINDOW_MS);
  const failed = buckets.reduce((sum, bucket) => sum + bucket.failed, 0);
  const attempts = buckets.reduce((sum, bucket) => sum + bucket.acked, failed);
  const share = attempts ? failed / attempts : null;
  return { attempts, failed, share, isFailing: failed >= FAILING_MIN && share >= FAILING_SHARE };
};

export const percent = (share) => (share > 0 && share < 0.01 ? "<\u00a01\u00a0%" : `${Math.floor(share * 100 + 1e-9)}\u00a0%`);

/** Return a queue's share of failed attempts, as a link to their reasons. */
export const failureShare = (queue) => {
  const { attempts, failed, share, isFailing } = recentAttempts(queue);
  if (!failed) return h("span", { class: "zero" }, attempts ? percent(0) : "–");
  const title = `${count(failed)} of ${count(attempts)} attempts in the last minute`;
  return h("a", { class: isFailing ? "level stuck" : null, href: urlOf("queues", queue.name, "reasons"), title }, percent(share));
};
