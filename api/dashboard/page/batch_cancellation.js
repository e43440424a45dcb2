// The button that cancels a batch, after a confirmation.

import { isCancelled } from "./batch_status.js";
import { notice, requestDialog } from "./dialog.js";
import { h } from "./dom.js";
import { count } from "./format.js";
import { path, request } from "./http.js";
import { may } from "./permissions.js";

/** Repeat the request with its cursor until no part is left to cancel, or the user stops. Return the batch. */
const sendAll = async (first, progress) => {
  let step = await request(first.method, first.path, first.body);
  while (step.cursor) {
    if (progress.stopped) throw new Error(`The batch is cancelled, but ${count(step.batch.left)} of its parts are left. Cancel it again to remove them.`);
    progress.onProgress(`${count(step.batch.cancelled)} of ${count(step.batch.parts)} parts are cancelled`);
    step = await request(first.method, `${first.path}?cursor=${step.cursor}`, first.body);
  }
  return step.batch;
};

/** Return the button, or false if nothing is left to cancel or the token lacks the scope. */
export const cancelButton = (batch) => {
  const isOver = batch.state === "done" || (batch.state === "failed" && !batch.left);
  if (isOver || !(may("admin", batch.name) || may("cancel", batch.name))) return false;
  const click = async () => {
    const result = await requestDialog({
      title: `Cancel ${batch.name}?`,
      text: "Its waiting parts and dead letters are removed, and the workers of its running parts are told to stop. Of its follow-ups, those with “when” set to “failed” or “always” are sent, and the others are dropped. There is no undo.",
      button: "Cancel the batch",
      name: batch.name,
      buildRequest: () => ({ method: "POST", path: path`v1/batches/${batch.name}/cancel`, body: {} }),
      send: sendAll,
    });
    if (result && !isCancelled(result)) notice("Nothing was cancelled: the batch was done already.");
  };
  return h("div", { class: "buttons" }, h("button", { class: "danger", click }, isCancelled(batch) ? "Cancel the remaining parts" : "Cancel the batch"));
};
