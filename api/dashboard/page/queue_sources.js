// Lists the topics and schedules that send messages to a queue.

import { h, render } from "./dom.js";
import { get, path } from "./http.js";
import { topicLink } from "./links.js";
import { poll } from "./polling.js";
import { urlOf } from "./routing.js";
import { listVisible } from "./visible_lists.js";

/** Only this many topics are checked for a subscription of the queue. Each topic's own page lists all of its queues. */
const TOPICS_MAX = 50;
/** A load takes a request for each topic. */
const POLL_MS = 60000;

const find = async (queue) => {
  const [schedules, topics] = await Promise.all([listVisible("schedules"), listVisible("topics", TOPICS_MAX)]);
  const subscribed = await Promise.all(
    topics.map(async (topic) => (await get(path`v1/topics/${topic.name}/subscriptions`)).subscriptions.some((item) => item.queue === queue)),
  );
  return [
    topics.filter((_, index) => subscribed[index]).map((topic) => ["the topic ", topicLink(topic.name)]),
    schedules.filter((item) => item.queue === queue).map((item) => ["the schedule ", h("a", { href: urlOf("schedules") }, item.name)]),
  ].flat();
};

export const sources = (queue) => {
  const list = h("ul", { class: "plain" }, h("li", { class: "quiet" }, "Reading …"));
  const line = (parts) => h("li", {}, parts);
  const load = async () => {
    const items = await find(queue);
    render(list, items.length ? items.map(line) : line("No topic or schedule sends to it."));
  };
  poll(list, load, { intervalMs: POLL_MS, onError: (error) => render(list, line(error.message)) });
  return h("section", {}, h("h2", {}, "Gets messages from"), list);
};
