// The side panel for one message: its body, its last error, its logs, its history, and the actions on it.

import { loadedAttemptLogs } from "./attempt_logs.js";
import { notice, requestDialog } from "./dialog.js";
import { h } from "./dom.js";
import { endLease } from "./end_leases.js";
import { path, request } from "./http.js";
import { cancelMessageButton, hasChanged } from "./message_actions.js";
import { messageContent } from "./message_content.js";
import { editMessage, mayEdit } from "./message_edit.js";
import { messageHistory } from "./message_history.js";
import { lastError } from "./message_state.js";
import { may } from "./permissions.js";
import { urlOf } from "./routing.js";
import { panelHeading } from "./side_panel.js";
import { signalButton } from "./signals.js";

/** Return the panel. `controls` are those of `panelHeading`, and `changed`, which is called after an action. */
export const messagePanel = (queue, message, controls) => {
  const { changed } = controls;
  const actionButton = (action, text) => {
    const buildRequest = () => ({ method: "POST", path: path`v1/queues/${queue}/messages/${action}`, body: { ids: [message.id] } });
    const send = async (item) => {
      const isSpared = action === "delete" && (await hasChanged(queue, message));
      return isSpared ? { results: [{ status: "no longer in that state" }] } : request(item.method, item.path, item.body);
    };
    const onClick = async () => {
      const response = await requestDialog({ title: `${text}: ${message.id}?`, button: text, name: action === "delete" ? queue : null, buildRequest, send });
      if (!response) return;
      const [{ status }] = response.results;
      if (status !== "done") notice(`Nothing was changed: the message is ${status}.`);
      changed();
    };
    return h("button", { type: "button", class: action === "delete" ? "danger" : null, click: onClick }, text);
  };
  const isEditable = ["ready", "delayed"].includes(message.state) && may("admin", queue);
  const error = lastError(message);
  return h(
    "aside",
    { class: "card panel", tabindex: "-1", "aria-label": `Message ${message.id}` },
    panelHeading(message, controls),
    h(
      "div",
      { class: "buttons" },
      message.state === "leased" &&
        may("admin", queue) &&
        h("button", { type: "button", click: async () => (await endLease(queue, message.id)) && changed() }, "End the lease"),
      message.state === "leased" && cancelMessageButton(queue, message, changed),
      message.waiting && signalButton(queue, message.wait_for, changed),
      isEditable && message.state === "delayed" && actionButton("ready", message.waiting ? "Time out now" : "Make ready now"),
      isEditable && message.dead_letter && actionButton("redrive", "Redrive"),
      mayEdit(queue, message) && h("button", { type: "button", click: async () => (await editMessage(queue, message.id)) && changed() }, "Edit and send again"),
      isEditable && actionButton("delete", "Delete"),
    ),
    error && h("section", {}, h("h2", {}, "Last error"), h("p", { class: "problem error" }, error)),
    loadedAttemptLogs(message),
    messageContent(message),
    h("h2", {}, h("a", { href: urlOf("messages", message.id) }, "What happened to it")),
    messageHistory(message.id, message),
  );
};
