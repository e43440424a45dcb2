// The form fields for entering a message: its body as JSON, text or base64, and its attributes, group and priority.

import { field } from "./dialog.js";
import { h } from "./dom.js";
import { bodyText } from "./format.js";
import { TYPE_NOTES } from "./job_call.js";
import { RawJson, compact, indented, parse, rawMembersOf, rawObject } from "./lossless_json.js";
import { KIND } from "./task_field.js";
import { INTEGER, amountField } from "./typed_fields.js";

const FORMATS = [["json", "JSON"], ["text", "text"], ["base64", "base64"]];
const PRIORITY = amountField("Priority", "priority", INTEGER);
const PRIORITY_MAX = 9;

/** How a body begins that a client's codec has encoded: as base64 of bytes, and as the JSON of one or many results. */
const ENCRYPTED_BASE64 = btoa("raftq-codec:");
const ENCRYPTED_JSON = /^(\[(null,)*)?"raftq-codec:/;

const isEncrypted = (message) => (message.encoding === "base64" ? bodyText(message).startsWith(ENCRYPTED_BASE64) : ENCRYPTED_JSON.test(message.body.text));

const notesOf = (body) => (body instanceof RawJson ? rawMembersOf(body).get(TYPE_NOTES) : undefined);

/** Validate the JSON in a form field, and return it as RawJson. Throws an Error that names the mistake, followed by `hint`. */
export const parseJsonField = (label, text, hint = "") => {
  try {
    parse(text);
    return new RawJson(text);
  } catch (error) {
    const quotes = /[“”„‟]/.test(text) ? " It has typographic quotes: JSON needs \"." : "";
    const mistake = text.trim() ? `${label} is not JSON: ${error.message}.` : `${label} is empty.`;
    throw new Error(mistake + quotes + hint);
  }
};

/** Return the form fields for a body, prefilled from `message` if there is one. `method` names the method of the Python client that changes an encrypted body. */
export const bodyFields = (message, method) => {
  if (message && isEncrypted(message)) return h("p", { class: "level look" }, `The body is encrypted. To change it, call ${method} of a Python client that has the codec.`);

  // A text area turns each CR into LF, so text with a CR is edited as a JSON string.
  const text = message && !bodyText(message)?.includes("\r") ? bodyText(message) : null;
  return [
    field("Format", "format", { options: FORMATS, value: message?.encoding ?? (typeof text === "string" ? "text" : "json") }),
    field("Body", "body", { text: true, rows: 8, value: message ? (text ?? indented(message.body)) : "" }),
    notesOf(message?.body) && h("p", {}, `"${TYPE_NOTES}" names the types of the arguments. If you add, move or remove a value, change it too.`),
  ];
};

/** Return a message's `body` and `encoding` from the form's values. Throws an Error if the format is JSON and the body is not. */
const readBody = ({ format, body, task }) => {
  if (format === "text") return { body };
  if (format === "base64") return { body, encoding: format };
  const hasNoArguments = task?.trim() && !body.trim();
  return { body: parseJsonField("Body", hasNoArguments ? "{}" : body, " To send it as text, choose “text” as its format.") };
};

/** Return the edited body. Throws an Error if it has lost the notes of a task's job, which could not run without them. */
export const readEditedBody = (values, message) => {
  const edited = readBody(values);
  if (notesOf(message.body) && !notesOf(edited.body)) throw new Error(`Keep "${TYPE_NOTES}" in the body, so that the arguments keep their types. If none needs a type, write "${TYPE_NOTES}": {}.`);
  return edited;
};

export const headerFields = (message) => [
  field("Attributes", "attributes", { value: message?.attributes ? compact(message.attributes) : "{}" }, 'JSON, such as {"color": "red"}'),
  h("div", { class: "field-row" }, field("Group", "group", { value: message?.group ?? "" }), PRIORITY.input(message?.priority ?? 0)),
];

export const messageFields = () => [bodyFields(), headerFields()];

export const readPriority = (values) => {
  const priority = PRIORITY.read(values) ?? 0;
  if (priority > PRIORITY_MAX) throw new Error(`Priority: write a number from 0 to ${PRIORITY_MAX}.`);
  return priority;
};

/** Return the attributes, with the task of a form that has a `taskField`. */
export const readAttributes = (values) => {
  const attributes = parseJsonField("Attributes", values.attributes.trim() || "{}");
  if (!attributes.text.startsWith("{")) throw new Error('Attributes: write a JSON object, such as {"color": "red"}.');
  const task = values.task?.trim();
  if (!task) return attributes;

  const members = rawMembersOf(attributes);
  if (members.has(KIND)) throw new Error(`The attribute “${KIND}” names the task: remove it, or leave Task empty.`);
  return rawObject(members.set(KIND, new RawJson(JSON.stringify(task))));
};

/** Return the message that the form's values describe. `body` replaces the form's body and encoding. */
export const readMessage = (values, body = readBody(values)) => {
  const attributes = readAttributes(values);
  const priority = readPriority(values);
  return { ...body, ...(compact(attributes) !== "{}" && { attributes }), ...(values.group && { group: values.group }), ...(priority && { priority }) };
};
