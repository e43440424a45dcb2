// The side panel for one message: its body, its last error, its logs, its history, and the actions on it.

import { notice, requestDialog } from "./dialog.js";
import { h } from "./dom.js";
import { endLease } from "./end_leases.js";
import { idempotentSender, path } from "./http.js";
import { STOP_CONSENT, abandonedGroups, cancelMessageButton, hasChanged, unchangedText } from "./message_actions.js";
import { messageBody, messageContent } from "./message_content.js";
import { editMessage, mayEdit } from "./message_edit.js";
import { historyEvents, openThereLink } from "./message_history.js";
import { lastError } from "./message_state.js";
import { may } from "./permissions.js";
import { urlOf } from "./routing.js";
import { panelHeading } from "./side_panel.js";
import { signalButton } from "./signals.js";

/** Say what the action does to the message. */
const effectOf = (action, message) => {
  if (action === "redrive") return `It returns to ${message.dead_letter.queue}, with a new id.`;
  if (action === "ready") return message.waiting ? "It runs without the signal, as after its timeout." : "Its delay ends.";
  return "It is removed from its queue, and no worker gets it.";
};

const historySection = (id, history, message) =>
  h(
    "div",
    { "data-key": "history" },
    h("h2", {}, h("a", { href: urlOf("messages", id) }, "What happened to it")),
    history.error ? h("p", { class: "quiet" }, history.error.message) : historyEvents(history, message),
  );

/** A key keeps a patch from turning the focused button into another one. */
const withKey = (button) => {
  button.dataset.key = button.textContent;
  return button;
};

/**
 * Return `{label, above, below}`: the parts of the panel around the logs. `history` has an `error` if it could not be read. `controls` are those of
 * `panelHeading`.
 */
export const messagePanel = (queue, message, history, controls) => {
  const actionButton = (action, text) => {
    const buildRequest = () => ({ method: "POST", path: path`v1/queues/${queue}/messages/${action}`, body: { ids: [message.id] } });
    const onClick = async () => {
      const sendOnce = idempotentSender();
      const send = async (item) => {
        const isSpared = action === "delete" && (await hasChanged(queue, message));
        return isSpared ? { results: [{ status: "is no longer in that state" }] } : sendOnce(item);
      };
      const deletion = action === "delete" && { name: queue, risks: { find: () => abandonedGroups([message]), consent: STOP_CONSENT } };
      const response = await requestDialog({ title: `${text}: ${message.id}?`, text: effectOf(action, message), button: text, buildRequest, send, ...deletion });
      if (!response) return;
      const [{ status }] = response.results;
      if (status !== "done") notice(`Nothing was changed: the message ${unchangedText(status)}.`);
    };
    return h("button", { type: "button", class: action === "delete" ? "danger" : null, click: onClick }, text);
  };
  const isEditable = ["ready", "delayed"].includes(message.state) && may("admin", queue);
  const error = lastError(message);
  const buttons = [
    message.state === "leased" && may("admin", queue) && h("button", { type: "button", click: () => endLease(queue, message.id) }, "End the lease"),
    message.state === "leased" && cancelMessageButton(queue, message),
    message.waiting && signalButton(queue, message.wait_for),
    isEditable && message.state === "delayed" && actionButton("ready", message.waiting ? "Time out now" : "Make ready now"),
    isEditable && message.dead_letter && actionButton("redrive", "Redrive"),
    mayEdit(queue, message) && h("button", { type: "button", click: () => editMessage(queue, message.id) }, "Edit and send again"),
    isEditable && actionButton("delete", "Delete"),
  ];
  return {
    label: `Message ${message.id}`,
    above: [
      panelHeading(message, controls),
      h("div", { class: "buttons", "data-key": "actions" }, buttons.filter(Boolean).map(withKey)),
      error && h("section", { "data-key": "error" }, h("h2", {}, "Last error"), h("p", { class: "problem error" }, error)),
    ],
    below: [h("div", { "data-key": "content" }, messageContent(message)), historySection(message.id, history, message)],
  };
};

/**
 * Return the parts for a message that has left its queue: what became of it, and no actions. `lastSeen` is the message as the panel has shown it, and
 * `status` what the queue still knows of it. Both may be null.
 */
export const departedMessagePanel = (queue, { id, lastSeen, status }, history, controls) => {
  const fate = history.error ? null : [history.text, " ", history.now_id !== id && openThereLink(history)]; // the node hides an id that the token may not read
  const hasResult = status?.state === "acked" && status.body.text !== "null";
  const source = lastSeen ?? (status?.state !== "acked" && status?.body.text !== "null" && status);
  return {
    label: `Message ${id}`,
    above: [
      panelHeading(source || { id, deliveries: 0, has_body: false }, controls),
      h("p", { class: "notice-box", role: "status", "data-key": "fate" }, `The message ${id} is no longer in ${queue}. `, fate),
    ],
    below: [
      hasResult && h("div", { "data-key": "result" }, messageBody(status, "Result")),
      source && h("div", { "data-key": "content" }, messageBody(source, "Body")),
      !history.error && historySection(id, history, null),
    ],
  };
};
