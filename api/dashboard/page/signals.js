// The button that sends the signal for which a message waits.

import { field, notice, requestDialog } from "./dialog.js";
import { h, isolated } from "./dom.js";
import { idempotentSender, path } from "./http.js";
import { parseJsonField } from "./message_form.js";
import { may } from "./permissions.js";

const OUTCOMES = {
  delivered: "The signal was delivered.",
  stored: "No message waits for the signal any more. The queue has stored it.",
  duplicate: "An earlier signal has this name, so this one was ignored.",
};

const valueOf = (text) => {
  if (!text.trim()) throw new Error("Enter the value that the job's handler expects.");
  return parseJsonField("The value", text, " A text needs double quotes.");
};

/** Return the button, if the token may send the signal `name` to the queue. */
export const signalButton = (queue, name) => {
  const send = async () => {
    const response = await requestDialog({
      title: "Send the signal?",
      text: isolated`Every message of ${queue} that waits for ${name} runs with this value. The first signal wins, so a later one from your application is ignored.`,
      button: "Send the signal",
      fields: [field("Value, as JSON", "value", { required: true, autocomplete: "off" })],
      buildRequest: (values) => ({ method: "POST", path: path`v1/queues/${queue}/signals`, body: { name, value: valueOf(values.value) } }),
      send: idempotentSender(),
    });
    if (response) notice(OUTCOMES[response.outcome]);
  };
  return may("produce", queue) && h("button", { type: "button", click: send }, "Send the signal");
};
