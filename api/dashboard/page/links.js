// Links to queues, topics, batches, and the running jobs of a worker.

import { h } from "./dom.js";
import { count } from "./format.js";
import { may } from "./permissions.js";
import { urlOf, withFilter } from "./routing.js";

export const queueLink = (name) => h("a", { class: "name", href: urlOf("queues", name), title: name }, name);
export const topicLink = (name) => h("a", { class: "name", href: urlOf("topics", name), title: name }, name);

export const batchUrl = (name) => urlOf("batches", name);

/** Return the number of messages that a worker holds in a queue, as a link to them. */
export const runningJobsLink = (queue, { worker, holds }) =>
  holds > 0 && may("read", queue) ? h("a", { href: withFilter(urlOf("queues", queue), { state: "leased", worker }), title: `Show the running jobs of ${worker}` }, count(holds)) : count(holds);
