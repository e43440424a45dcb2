// The numbers of jobs on the tabs of the Jobs view.

import { deadLetterQueueOf } from "./dead_letter_counts.js";
import { compactCount } from "./format.js";
import { get } from "./http.js";
import { live } from "./live_state.js";
import { may } from "./permissions.js";
import { withFilter } from "./routing.js";

/** The counters of a queue do not tell these states apart, so their jobs are listed to count them. */
const DELAYED_STATES = ["retrying", "waiting", "scheduled"];
const REQUESTS_MAX = 2;

/** Return a count, with a plus sign if there may be more. */
export const countText = (number, isComplete) => `${compactCount(number)}${isComplete ? "" : "+"}`;

/** Return state -> text, for the states that the counters of all queues give. */
export const liveCounts = () => {
  const queues = [...live.queues.values()];
  const deadLetterQueues = new Set(queues.map(deadLetterQueueOf));
  const sums = { running: 0, ready: 0, dead: 0 };
  for (const queue of queues.filter(({ name }) => may("read", name))) {
    sums.running += queue.leased;
    sums[deadLetterQueues.has(queue.name) ? "dead" : "ready"] += queue.ready;
  }
  return Object.fromEntries(Object.entries(sums).map(([state, number]) => [state, compactCount(number)]));
};

/** Mark the number of dead jobs as incomplete if the token may not read the dead letters of a queue that it covers. An empty `name` covers all queues. */
export const deadCountText = (text, name) => {
  const queues = [...live.queues.values()];
  const deadLetterQueues = new Set(queues.map(deadLetterQueueOf));
  const isCovered = (queue) => (!name || queue.name === name) && may("read", queue.name) && !deadLetterQueues.has(queue.name);
  const hasHidden = queues.filter(isCovered).map(deadLetterQueueOf).some((dlq) => dlq && !may("read", dlq));
  if (!text || !hasHidden) return text;
  return text === "0" ? "–" : text.replace(/\+?$/, "+");
};

const countListed = async (query) => {
  const cursors = [""];
  let number = 0;
  for (let requests = 0; requests < REQUESTS_MAX && cursors.length; requests += 1) {
    const page = await get(withFilter("v1/jobs", { ...query, cursor: cursors.shift() }));
    number += page.jobs.length;
    cursors.push(...[page, ...page.rest].map((item) => item.cursor).filter(Boolean));
  }
  return countText(number, !cursors.length);
};

/** Return state -> text, for the states that `liveCounts` cannot give under these conditions, except the state `shown`. */
export const listedCounts = async (conditions, shown) => {
  const states = Object.values(conditions).some(Boolean) ? ["running", "ready", "dead", ...DELAYED_STATES] : DELAYED_STATES;
  const counts = {};
  for (const status of states.filter((state) => state !== shown)) counts[status] = await countListed({ status, ...conditions });
  return counts;
};
