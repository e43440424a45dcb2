// Each queue's own share of a shared dead-letter queue. The node caches these counts, and the page requests them only after a change.

import { count } from "./format.js";
import { get, path } from "./http.js";
import { live } from "./live_state.js";
import { may, maySee } from "./permissions.js";
import { isPermanent } from "./polling.js";

const POLL_MS = 3000;

/** Return the number of messages in a queue of the live state, which may be missing. */
export const messageCount = (queue) => (queue ? queue.ready + queue.leased + queue.delayed : 0);

/** Return the name of the queue that gets the dead letters of a queue, given its settings or its live state. That queue may not exist yet. */
export const deadLetterQueueOf = (queue) => queue.dead_letter_queue ?? queue.dead_letters_to ?? null;

/** Return the number of messages in a dead-letter queue, or null if the token cannot see it, or the queue has partitions. */
export const deadLetterTotal = (name) => {
  if (live.queues.has(name)) return messageCount(live.queues.get(name));
  return live.complete && maySee(name) && !live.queues.has(`${name}.0`) ? 0 : null;
};

/** Return the names of the queues whose dead letters go to `name`. */
export const deadLetterSources = (name) => [...live.queues.values()].filter((stats) => deadLetterQueueOf(stats) === name).map((stats) => stats.name);

/** Return a count, with a mark if it is an estimate. A sample cannot show that a queue has no dead letters. */
export const formatEstimate = (number, isEstimated) => {
  if (!isEstimated) return count(number);
  return number ? `≈ ${count(number)}` : "?";
};

/** Return `{refresh, of}`. `onChange` is called when new counts have arrived. */
export const deadLetterCounts = (onChange) => {
  /** Dead-letter queue -> `{revision, at, counts}`. `counts` is the node's response, or null if the node has refused the request. */
  const known = new Map();
  let isLoading = false;
  const revisionOf = (name) => `${live.queues.get(name)?.totals.enqueued} ${messageCount(live.queues.get(name))}`;
  const isDue = (name) => {
    const entry = known.get(name);
    if (!may("read", name) || !messageCount(live.queues.get(name))) return false;
    return !entry || (Date.now() - entry.at >= POLL_MS && (entry.revision !== revisionOf(name) || entry.counts?.estimated));
  };
  return {
    /** Update the counts of these dead-letter queues, with one request at a time. */
    async refresh(names) {
      if (isLoading) return;
      isLoading = true;
      for (const name of names.filter(isDue)) {
        const revision = revisionOf(name);
        try {
          known.set(name, { revision, counts: await get(path`v1/queues/${name}/origins`), at: Date.now() });
        } catch (error) {
          known.set(name, { revision: isPermanent(error) ? revision : null, counts: null, at: Date.now() });
        }
        onChange();
      }
      isLoading = false;
    },
    /** Return `{origins, estimated}` of a dead-letter queue, or null if that is unknown. */
    of(name) {
      if (deadLetterTotal(name) === 0) return { origins: {}, estimated: false };
      return known.get(name)?.counts ?? null;
    },
  };
};
