// The dialog that corrects a dead letter or a waiting message, and sends it again in one atomic request.

import { checkbox, notice, requestDialog } from "./dialog.js";
import { h, isolated } from "./dom.js";
import { bodyText, time } from "./format.js";
import { get, path } from "./http.js";
import { TYPE_NOTES } from "./job_call.js";
import { RawJson, indented, rawMembersOf } from "./lossless_json.js";
import { progressFacts } from "./message_content.js";
import { bodyFields, headerFields, parseJsonField, readBody } from "./message_form.js";
import { readMessage } from "./message_search.js";
import { originOf } from "./message_state.js";
import { may } from "./permissions.js";

/** How a body begins that a client's codec has encoded: as base64 of bytes, and as the JSON of one or many results. */
const ENCRYPTED_BASE64 = btoa("raftq-codec:");
const ENCRYPTED_JSON = /^(\[(null,)*)?"raftq-codec:/;

const isEncrypted = (message) => (message.encoding === "base64" ? bodyText(message).startsWith(ENCRYPTED_BASE64) : ENCRYPTED_JSON.test(message.body.text));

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

const notesOf = (body) => (body instanceof RawJson ? rawMembersOf(body).get(TYPE_NOTES) : undefined);

/** Return the edited body. Throws an Error if it has lost the notes of a task's job, which could not run without them. */
const readEditedBody = (values, message) => {
  const edited = readBody(values);
  if (notesOf(message.body) && !notesOf(edited.body)) throw new Error(`Keep "${TYPE_NOTES}" in the body, so that the arguments keep their types. If none needs a type, write "${TYPE_NOTES}": {}.`);
  return edited;
};

const isInOrderedGroup = async (queue, message) => Boolean(message.group) && !message.dead_letter && (await get(path`v1/queues/${queue}`)).max_leased_per_group === 1;

/** Return the fields of the request for the values that differ from `before`, so that everything else stays byte for byte. */
const changes = (values, before, message) => ({
  ...((values.body !== before.body || values.format !== before.format) && readEditedBody(values, message)),
  ...(values.attributes !== before.attributes && { attributes: parseJsonField("Attributes", values.attributes.trim() || "{}") }),
  ...(values.group !== before.group && { group: values.group || null }),
  ...(values.priority !== before.priority && { priority: Number(values.priority) }),
  ...(values.drop && { drop_checkpoints: true }),
  ...(values.reorder && { reorder: true }),
});

/** Let the user edit the message `id`. Returns whether it was replaced. */
export const editMessage = async (queue, id) => {
  let message;
  let isOrdered;
  try {
    message = await readMessage(queue, id);
    if (!mayEdit(queue, message)) throw new Error(`The message is ${message.state} now.`);
    isOrdered = await isInOrderedGroup(queue, message);
  } catch (error) {
    notice(error.message);
    return false;
  }
  const delay = message.due_ms && !message.dead_letter ? ` It stays delayed until ${time(message.due_ms)}.` : "";
  let before = null;
  const response = await requestDialog({
    title: `Edit and send to ${originOf(message) || queue}`,
    text: `A copy with your changes replaces this message, at the end of the queue. The copy keeps its checkpoints, its batch, and the next steps of its chain, unless an error callback has ended the chain.${delay}`,
    button: "Send",
    fields: [
      isEncrypted(message) ? h("p", { class: "level look" }, "The body is encrypted. To change it, call edit_message of a Python client that has the codec.") : bodyFields(message),
      notesOf(message.body) && h("p", {}, `"${TYPE_NOTES}" names the types of the arguments. If you add, move or remove a value, change it too.`),
      savedWork(message),
      message.wait_for && h("p", { class: "level look" }, isolated`The copy keeps ${message.waiting ? "its wait" : "the outcome of its wait"} for the signal ${message.wait_for}. An approval of the old body also counts for the new one.`),
      headerFields(message),
      isOrdered && checkbox("reorder", isolated`Let the later messages of the ordered group ${message.group} run first (required)`),
    ],
    buildRequest: (values) => ({ method: "POST", path: path`v1/queues/${queue}/messages/${id}/edit`, body: changes(values, (before ??= values), message) }),
  });
  if (response) notice(`Sent to ${response.queue} as ${response.id}.`);
  return Boolean(response);
};
