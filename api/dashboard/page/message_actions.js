// Actions on messages: cancel one, or delete, redrive or make ready the selected messages, or all matches of a search.

import { field, notice, requestDialog } from "./dialog.js";
import { h } from "./dom.js";
import { count, pluralize } from "./format.js";
import { path, request } from "./http.js";
import { describeSearch, findMessages } from "./message_search.js";
import { may } from "./permissions.js";

/** Number of message ids in one request. */
const IDS_PER_REQUEST = 500;

/** Action -> its title, its past participle, its extra fields, the message states that it is offered for, and whether it is destructive. */
export const ACTIONS = {
  redrive: { title: "Redrive", done: "redriven", fields: () => [field("To another queue", "to", { placeholder: "their original queues" })] },
  ready: { title: "Make ready", done: "made ready", states: ["delayed"] },
  delete: { title: "Delete", done: "deleted", danger: true },
};

const toChunks = (ids) => Array.from({ length: Math.ceil(ids.length / IDS_PER_REQUEST) }, (_, index) => ids.slice(index * IDS_PER_REQUEST, (index + 1) * IDS_PER_REQUEST));

/**
 * After confirmation, apply the action to the messages `ids`. If `cursor` is not null, also include the matches of the search `by` from that cursor
 * on ("" is the beginning). With `autoSubmit`, the dialog only shows the progress. Returns whether any request was sent.
 */
export const runBulkAction = async (queue, action, { ids, cursor, by: search, selected, autoSubmit }) => {
  const { title, done, fields, danger } = ACTIONS[action];
  const targets = [...ids];
  const headline = () => `${title} ${pluralize(targets.length, "message")}?`;
  const findRest = async (progress) => {
    const onProgress = (messages) => {
      progress.onProgress(`${pluralize(targets.length + messages.length, "message")} found so far`);
      return !progress.stopped;
    };
    const rest = await findMessages(queue, search, { cursor, limit: Infinity, onProgress });
    targets.push(...rest.messages.map((item) => item.id));
    return headline();
  };
  const results = [];
  await requestDialog({
    title: cursor === null ? headline() : `${title} all messages found?`,
    text: selected ? `The selected messages of ${queue}.` : describeSearch(queue, search),
    button: title,
    fields: fields?.(),
    name: danger ? queue : null,
    buildRequest: (values) =>
      toChunks(targets).map((chunk) => ({
        method: "POST",
        path: path`v1/queues/${queue}/messages/${action}`,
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
