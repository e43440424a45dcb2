// Actions on messages: cancel one, or delete, redrive or make ready the selected messages, or all matches of a search.

import { field, notice, requestDialog } from "./dialog.js";
import { h, render } from "./dom.js";
import { count, pluralize } from "./format.js";
import { path, request } from "./http.js";
import { describeSearch, findMessages } from "./message_search.js";
import { isRetry, lastError } from "./message_state.js";
import { may } from "./permissions.js";

/** Number of message ids in one request. */
const IDS_PER_REQUEST = 500;
/** Maximum number of different errors that are shown before a destructive action. */
const ERRORS_MAX = 20;

/**
 * Action -> its title, its past participle, its extra fields, the message states that it is offered for, and whether it is destructive. `route` is
 * given if it differs from the action, and `only` if the action skips some of the messages.
 */
export const ACTIONS = {
  redrive: { title: "Redrive", done: "redriven", fields: () => [field("To another queue", "to", { placeholder: "their original queues" })] },
  retry: { title: "Retry", done: "made ready", route: "ready", only: isRetry, fields: () => [h("p", {}, "Only retries run now. Scheduled jobs and waits for signals stay.")], states: ["delayed"] },
  ready: { title: "Make ready", done: "made ready", fields: () => [h("p", {}, "A message that waits for a signal times out.")], states: ["delayed"] },
  delete: { title: "Delete", done: "deleted", danger: true },
};

const toChunks = (ids) => Array.from({ length: Math.ceil(ids.length / IDS_PER_REQUEST) }, (_, index) => ids.slice(index * IDS_PER_REQUEST, (index + 1) * IDS_PER_REQUEST));

/** Return the text without its numbers, except those that may be HTTP error codes. */
const shapeOf = (text) => text.replace(/\w*\d\w*/g, (word) => (/^[45]\d\d$/.test(word) ? word : "#"));

/** List the different errors of the messages with their counts. One text of each shape comes first, so that similar texts hide no other. */
const errorList = (messages) => {
  const counts = new Map();
  for (const error of messages.map(lastError)) counts.set(error, (counts.get(error) ?? 0) + 1);
  if (![...counts.keys()].some(Boolean)) return null;
  const seen = new Map();
  const withRank = ([error, number]) => [error, number, seen.set(shapeOf(error), (seen.get(shapeOf(error)) ?? 0) + 1).get(shapeOf(error))];
  const sorted = [...counts].sort((a, b) => b[1] - a[1]).map(withRank).sort((a, b) => a[2] - b[2]);
  const rest = sorted.slice(ERRORS_MAX);
  const item = (number, text) => h("li", {}, h("strong", {}, `${count(number)} × `), text);
  return h(
    "ul",
    { class: "plain errors", tabindex: "0", "aria-label": "Their errors" },
    sorted.slice(0, ERRORS_MAX).map(([error, number]) => item(number, error || "no error")),
    rest.length > 0 && item(rest.reduce((sum, [, number]) => sum + number, 0), `with ${pluralize(rest.length, "other text")}`),
  );
};

/**
 * After confirmation, apply the action to the `messages`. If `cursor` is not null, also include the matches of the search `by` from that cursor
 * on ("" is the beginning). With `autoSubmit`, the dialog only shows the progress. Returns whether any request was sent.
 */
export const runBulkAction = async (queue, action, { messages: listed, cursor, by: search, selected, autoSubmit }) => {
  const { title, done, fields, danger, route = action, only = () => true } = ACTIONS[action];
  const idsOf = (messages) => {
    const ids = messages.filter(only).map((item) => item.id);
    // A redrive must keep the order of a group, whatever the order of the list.
    return search.newest ? ids.sort((a, b) => a.split("-")[2] - b.split("-")[2]) : ids;
  };
  let targets = idsOf(listed);
  const errors = h("div", {}, danger && cursor === null && errorList(listed));
  const headline = () => `${title} ${pluralize(targets.length, "message")}?`;
  const findRest = async (progress) => {
    const onProgress = (messages) => {
      progress.onProgress(`${pluralize(targets.length + messages.length, "message")} found so far`);
      return !progress.stopped;
    };
    const rest = await findMessages(queue, search, { cursor, limit: Infinity, onProgress });
    const all = [...listed, ...rest.messages];
    targets = idsOf(all);
    render(errors, danger && errorList(all));
    return headline();
  };
  const results = [];
  const response = await requestDialog({
    title: cursor === null ? headline() : `${title} all messages found?`,
    text: selected ? `The selected messages of ${queue}.` : describeSearch(queue, search),
    button: title,
    fields: [errors, fields?.()],
    name: danger ? queue : null,
    buildRequest: (values) =>
      toChunks(targets).map((chunk) => ({
        method: "POST",
        path: path`v1/queues/${queue}/messages/${route}`,
        body: { ids: chunk, ...(values.to && { to: values.to }) },
      })),
    prepare: cursor === null ? null : findRest,
    autoSubmit,
    send: async (requests, progress) => {
      for (const item of requests.slice(results.length / IDS_PER_REQUEST)) {
        if (progress.stopped) break;
        results.push(...(await request(item.method, item.path, item.body)).results);
        progress.onProgress(`${count(results.length)} of ${count(targets.length)} messages`);
      }
      return results;
    },
  });
  if (response && !targets.length) notice("No message matches now, so nothing was changed.");
  if (!results.length) return false;
  const changed = results.filter((item) => item.status === "done").length;
  const all = pluralize(targets.length, "message was", "messages were");
  notice(`${changed === targets.length ? "" : `${count(changed)} of `}${all} ${done}.`);
  return true;
};

/** Return the button that cancels a live message, if the token may do so. `changed` is called after the cancellation. */
export const cancelMessageButton = (queue, message, changed) => {
  const cancel = async () => {
    const response = await requestDialog({
      title: `Cancel ${message.id}?`,
      text: message.state === "leased" ? "Its worker is told to stop. If it does not, it may still finish the work." : "The message is removed from its queue, and no worker gets it.",
      button: "Cancel the message",
      buildRequest: () => ({ method: "POST", path: path`v1/queues/${queue}/messages/${message.id}/cancel`, body: {} }),
    });
    if (response) changed();
  };
  return !message.cancelled && (may("consume", queue) || may("cancel", queue)) && h("button", { type: "button", class: "cancel", click: cancel }, "Cancel the message");
};
