// Links to queues, topics and batches, by their names.

import { h } from "./dom.js";
import { urlOf } from "./routing.js";

export const queueLink = (name) => h("a", { class: "name", href: urlOf("queues", name), title: name }, name);
export const topicLink = (name) => h("a", { class: "name", href: urlOf("topics", name), title: name }, name);

export const batchUrl = (name) => urlOf("batches", name);
