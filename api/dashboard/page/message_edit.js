// The dialog that corrects a dead letter or a waiting message, and sends it again in one atomic request.

import { checkbox, notice, requestDialog } from "./dialog.js";
import { h, isolated } from "./dom.js";
import { time } from "./format.js";
import { stopsItsGroup, unlessSkipped } from "./group_stop_notes.js";
import { get, path, request } from "./http.js";
import { indented } from "./lossless_json.js";
import { progressFacts } from "./message_content.js";
import { bodyFields, headerFields, readAttributes, readEditedBody, readPriority } from "./message_form.js";
import { readMessage } from "./message_search.js";
import { originOf } from "./message_state.js";
import { may } from "./permissions.js";

/** Return whether the message can be edited now, with this token. */
export const mayEdit = (queue, message) => ["ready", "delayed"].includes(message.state) && may("admin", queue) && may("produce", originOf(message) || queue);

/** Show what earlier attempts have saved, and offer to drop it. */
const savedWork = (message) => {
  if (!message.progress || message.progress.text === "null") return null;
  const { checkpoints } = progressFacts(message.progress);
  const text = checkpoints ? isolated`The job has passed the checkpoints ${checkpoints}. It skips these steps, and reuses their results.` : "The job continues from its saved progress or checkpoints.";
  return h(
    "section",
    { class: "saved" },
    h("p", { class: "level look" }, text, " They were saved before this edit."),
    h("pre", { tabindex: "0", "aria-label": "Saved checkpoints" }, indented(message.progress)),
    checkbox("drop", "Drop them, and run every step again"),
  );
};

/** Return whether the message has a place in an ordered group, which its copy would lose. Throws an Error if its queue forbids that. */
const isInOrderedGroup = async (queue, message) => {
  if (!message.group || message.dead_letter) return false;

  const settings = await get(path`v1/queues/${queue}`);
  if (settings.strict_order) throw new Error(`${queue} has a strict order, so a waiting job of a group cannot be edited.`);
  return settings.max_leased_per_group === 1;
};

/** Say where the copy goes. `isStop` is the result of `stopsItsGroup`. */
const placeText = ({ group }, isStop) => {
  if (isStop === false) return "A copy with your changes replaces this message, at the end of the queue.";

  const otherGroup = "With another group, it goes to the end of the queue, and the old group stays stopped.";
  if (isStop) return [isolated`The group ${group} has stopped at this job. A copy with your changes returns to its old place, and runs first. `, otherGroup];
  return [isolated`A copy with your changes replaces this message, at the end of the queue. But if the group ${group} has stopped at this job, the copy returns to its old place. `, otherGroup];
};

/** Return the fields of the request for the values that differ from `before`, so that everything else stays byte for byte. */
const changes = (values, before, message) => ({
  ...((values.body !== before.body || values.format !== before.format) && readEditedBody(values, message)),
  ...(values.attributes !== before.attributes && { attributes: readAttributes(values) }),
  ...(values.group !== before.group && { group: values.group || null }),
  ...(values.priority !== before.priority && { priority: readPriority(values) }),
  ...(values.drop && { drop_checkpoints: true }),
  ...(values.reorder && { reorder: true }),
});

/** Let the user edit the message `id`. Returns whether it was replaced. */
export const editMessage = async (queue, id) => {
  let message;
  let isOrdered;
  let isStop;
  try {
    message = await readMessage(queue, id);
    if (!mayEdit(queue, message)) throw new Error(`The message is ${message.state} now.`);
    isOrdered = await isInOrderedGroup(queue, message);
    isStop = await stopsItsGroup(message);
  } catch (error) {
    notice(error.message);
    return false;
  }
  const delay = message.due_ms && !message.dead_letter ? ` It stays delayed until ${time(message.due_ms)}.` : "";
  let before = null;
  const response = await requestDialog({
    title: `Edit and send to ${originOf(message) || queue}`,
    text: [placeText(message, isStop), ` The copy keeps its checkpoints, its batch, and the next steps of its chain, unless an error callback has ended the chain.${delay}`],
    button: "Send",
    fields: [
      bodyFields(message, "edit_message"),
      savedWork(message),
      message.wait_for && h("p", { class: "level look" }, isolated`The copy keeps ${message.waiting ? "its wait" : "the outcome of its wait"} for the signal ${message.wait_for}. An approval of the old body also counts for the new one.`),
      headerFields(message),
      isOrdered && checkbox("reorder", isolated`Let the later messages of the ordered group ${message.group} run first (required)`),
    ],
    buildRequest: (values) => ({ method: "POST", path: path`v1/queues/${queue}/messages/${id}/edit`, body: changes(values, (before ??= values), message) }),
    send: isStop ? unlessSkipped(message, (item) => request(item.method, item.path, item.body)) : undefined,
  });
  if (response) notice(`Sent to ${response.queue} as ${response.id}.`);
  return Boolean(response);
};
