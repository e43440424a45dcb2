// The form fields for entering a message: its body as JSON, text or base64, and its attributes, group and priority.

import { field } from "./dialog.js";
import { bodyText } from "./format.js";
import { RawJson, compact, indented, parse } from "./lossless_json.js";

const FORMATS = [["json", "JSON"], ["text", "text"], ["base64", "base64"]];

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

/** Return the form fields for a body, prefilled from `message` if there is one. */
export const bodyFields = (message) => {
  // A text area turns each CR into LF, so text with a CR is edited as a JSON string.
  const text = message && !bodyText(message)?.includes("\r") ? bodyText(message) : null;
  return [
    field("Format", "format", { options: FORMATS, value: message?.encoding ?? (typeof text === "string" ? "text" : "json") }),
    field("Body", "body", { text: true, rows: 8, value: message ? (text ?? indented(message.body)) : "" }),
  ];
};

/** Return a message's `body` and `encoding` from the form's values. Throws an Error if the format is JSON and the body is not. */
export const readBody = ({ format, body }) => {
  if (format === "text") return { body };
  if (format === "base64") return { body, encoding: format };
  return { body: parseJsonField("Body", body, " To send it as text, choose “text” as its format.") };
};

export const headerFields = (message) => [
  field("Attributes", "attributes", { value: message?.attributes ? compact(message.attributes) : "{}" }, 'JSON, such as {"color": "red"}'),
  field("Group", "group", { value: message?.group ?? "" }),
  field("Priority", "priority", { type: "number", min: 0, max: 9, value: message?.priority ?? 0 }),
];

export const messageFields = () => [...bodyFields(), ...headerFields()];

export const readMessage = (values) => ({
  ...readBody(values),
  ...(values.attributes.trim() && values.attributes.trim() !== "{}" && { attributes: parseJsonField("Attributes", values.attributes) }),
  ...(values.group && { group: values.group }),
  ...(Number(values.priority) && { priority: Number(values.priority) }),
});
