// The views of topics: the list, and one topic's page with its subscriptions and a preview of which queues would get a message.

import { checkbox, field, notice, requestDialog } from "./dialog.js";
import { debounce, h, render, simpleTable } from "./dom.js";
import { count, pluralize } from "./format.js";
import { get, idempotentSender, path, putIfMissing, request } from "./http.js";
import { queueLink, topicLink } from "./links.js";
import { menu } from "./menu.js";
import { messageFields, parseJsonField, readMessage } from "./message_form.js";
import { may, mayCreate } from "./permissions.js";
import { poll } from "./polling.js";
import { urlOf } from "./routing.js";
import { checkedName } from "./typed_fields.js";
import { listVisible } from "./visible_lists.js";
import { disableIfGone, stableRows } from "./freeze_rows_on_hover.js";

const POLL_MS = 10000;

export const topics = () => {
  const list = h("div");
  const load = async ({ isCurrent }) => {
    const items = await listVisible("topics");
    if (!isCurrent()) return;

    const row = (topic) => h("tr", {}, h("td", {}, topicLink(topic.name)), h("td", { class: "number" }, count(topic.published)));
    render(
      list,
      items.length
        ? simpleTable({ Topic: "", Published: "number" }, items.map(row))
        : h("p", { class: "quiet" }, "There are no topics. A topic sends each message to all queues that want it."),
    );
  };
  const create = async () => {
    const created = await requestDialog({
      title: "New topic",
      button: "Create",
      fields: [field("Name", "name", { required: true })],
      buildRequest: (values) => ({ method: "PUT", path: path`v1/topics/${checkedName("Name", values.name || "NAME")}`, body: {} }),
      send: (built, progress) => putIfMissing(built, progress, ({ name }) => `There is a topic ${name} already.`),
    });
    if (created) location.hash = urlOf("topics", created.name);
  };
  poll(list, load, { intervalMs: POLL_MS, onError: (error) => render(list, error.message) });
  return {
    title: "Topics",
    actions: [mayCreate() && h("button", { class: "main", click: create }, "New topic")],
    element: list,
  };
};

export const topic = (name) => {
  const list = h("ul", { class: "plain" });
  const stable = stableRows(() => list, (subscription) => subscription.queue);
  const preview = h("div", { role: "status" });
  const base = path`v1/topics/${name}`;
  const line = (subscription) =>
    h(
      "li",
      { "data-key": subscription.queue },
      queueLink(subscription.queue),
      " gets ",
      Object.keys(subscription.filter).length ? h("code", {}, JSON.stringify(subscription.filter)) : "every message",
      " ",
      may("admin", name) && h("button", { class: "link", click: () => remove(subscription.queue) }, "Unsubscribe"),
    );
  const load = async ({ isCurrent }) => {
    const { subscriptions } = await get(`${base}/subscriptions`);
    if (!isCurrent()) return;

    const rows = stable.stabilize(subscriptions).map((subscription) => disableIfGone(line(subscription), stable.isGone(subscription)));
    render(list, rows.length ? rows : h("li", { class: "quiet" }, "No queue is subscribed."));
  };
  const remove = async (queue) => {
    await requestDialog({
      title: `Unsubscribe ${queue}?`,
      text: "It gets no further messages of this topic, and keeps those that it has.",
      button: "Unsubscribe",
      buildRequest: () => ({ method: "DELETE", path: `${base}${path`/subscriptions/${queue}`}` }),
      send: idempotentSender(),
    });
  };
  const subscribe = async () => {
    const replace = checkbox("replace", "Replace an existing subscription");
    const describe = ({ queue, filter }) =>
      `${queue} already gets ${Object.keys(filter).length ? JSON.stringify(filter) : "every message"}. A queue has one filter for each topic: combine both filters, and choose to replace the subscription.`;
    await requestDialog({
      title: `Subscribe a queue to ${name}`,
      text: "It gets the messages that are published from now on. A queue that does not exist is created.",
      button: "Subscribe",
      fields: [field("Queue", "queue", { required: true }), field("Filter", "filter", { value: "{}" }, "JSON, such as {\"color\": [\"red\"]}. {} takes every message."), replace],
      buildRequest: (values) => ({ method: "PUT", path: `${base}${path`/subscriptions/${checkedName("Queue", values.queue || "QUEUE")}`}`, body: { filter: parseJsonField("Filter", values.filter) } }),
      send: (built, progress) => (replace.control.checked ? request(built.method, built.path, built.body) : putIfMissing(built, progress, describe)),
    });
  };
  const publish = async () => {
    const response = await requestDialog({
      title: `Publish to ${name}`,
      button: "Publish",
      fields: messageFields(),
      buildRequest: (values) => ({ method: "POST", path: `${base}/messages`, body: readMessage(values) }),
      send: idempotentSender(),
    });
    if (!response) return;
    const [{ queues }] = response.messages;
    notice(queues ? `${pluralize(queues, "queue")} got it.` : "No subscription matches, so the message was not stored anywhere.");
  };
  const destroy = async () => {
    const response = await requestDialog({
      title: `Delete ${name}?`,
      text: "This deletes the topic and its subscriptions. The queues stay.",
      button: "Delete the topic",
      name,
      buildRequest: () => ({ method: "DELETE", path: base }),
      send: idempotentSender(),
    });
    if (response) location.hash = urlOf("topics");
  };
  const attributesField = field("Attributes", "previewed-attributes", { placeholder: "{\"color\": \"red\"}", input: debounce(300, () => tester.reload()) });
  const test = async ({ isCurrent }) => {
    const text = attributesField.querySelector("input").value.trim();
    if (!text) return render(preview);
    let result;
    try {
      const { subscriptions } = await get(`${base}/subscriptions?${new URLSearchParams({ attributes: text })}`);
      result = subscriptions.length ? subscriptions.map((subscription, index) => [index > 0 && ", ", queueLink(subscription.queue)]) : "No queue would get it.";
    } catch (error) {
      result = error.message;
    }
    if (isCurrent()) render(preview, result);
  };
  const tester = poll(preview, test, { intervalMs: POLL_MS });
  poll(list, load, { intervalMs: POLL_MS, onError: (error) => render(list, error.message) });
  return {
    title: name,
    parent: { title: "Topics", path: "topics" },
    actions: [
      may("admin", name) && h("button", { click: subscribe }, "Subscribe a queue"),
      may("produce", name) && h("button", { class: "main", click: publish }, "Publish a message"),
      may("admin", name) && menu("More", "…", h("button", { class: "danger", click: destroy }, "Delete the topic")),
    ],
    element: h(
      "div",
      {},
      h("section", {}, h("h2", {}, "Subscriptions"), list),
      h("section", {}, h("h2", {}, "Which queues would get this message?"), attributesField, preview),
    ),
  };
};
