// Form fields for amounts and names. Each is a plain text field, because a browser's number field drops letters and commas while the user types.

import { field } from "./dialog.js";
import { h, render } from "./dom.js";
import { count, pluralize } from "./format.js";
import { exactDuration, exactSize, integer, number, seconds, size } from "./units.js";

/** The kinds of amounts. `write` is the inverse of `parse`, and `explain` tells the user how the text was understood. */
export const DURATION = { parse: seconds, write: exactDuration, explain: exactDuration };
/** A duration whose plain numbers are minutes. Its value is in seconds too. */
export const MINUTES = { ...DURATION, parse: (text) => seconds(text, "minutes") };
export const SIZE = { parse: size, write: exactSize, explain: (value) => pluralize(value, "byte") };
export const INTEGER = { parse: integer, write: String, explain: count };
/** The zero at the end keeps a number such as 1.125 from being ambiguous. */
export const NUMBER = { parse: number, write: (value) => String(value).replace(/\.\d{3}$/, "$&0"), explain: String };

/**
 * Return `{input, read}` for one amount. `input(value, props)` returns its field, and `read(values)` the amount in a form's values, or null if the field is
 * empty. `read` throws an Error that names the field.
 */
export const amountField = (label, name, kind) => {
  const read = (values) => {
    try {
      return values[name].trim() ? kind.parse(values[name]) : null;
    } catch (error) {
      throw new Error(`${label}: ${error.message}`);
    }
  };
  const explanation = (text) => {
    if (!text.trim()) return null;
    try {
      const understood = kind.explain(kind.parse(text));
      return understood.replaceAll(",", "") !== text.trim() && `= ${understood}`;
    } catch (error) {
      return error.message;
    }
  };
  const input = (value = null, props = {}) => {
    const note = h("small", { class: "quiet", id: `note-${name}` });
    const explain = (event) => render(note, explanation(event.target.value));
    const element = field(label, name, { value: value === null ? null : kind.write(value), autocomplete: "off", "aria-describedby": note.id, input: explain, ...props });
    element.append(note);
    return element;
  };
  return { input, read };
};

const NAME_CHARACTERS_MAX = 128;

const nameMistake = (text) => {
  const [wrong] = text.match(/[^A-Za-z0-9._-]/u) ?? [];
  if (wrong) return `“${text}” contains ${/\s/.test(wrong) ? "a space" : `“${wrong}”`}`;
  if (text.length > NAME_CHARACTERS_MAX) return `this one has ${count(text.length)}`;
  if (!text) return "this one is empty";
  return /^\.\.?$/.test(text) && `cannot be “${text}”`;
};

/** Return the name of a queue, a topic or a schedule, or throw an Error. The node cannot check `.` and `..`, which the browser resolves in a URL. */
export const checkedName = (label, text) => {
  const mistake = nameMistake(text);
  if (mistake) throw new Error(`${label}: a name has 1 to ${NAME_CHARACTERS_MAX} characters of A-Z a-z 0-9 . _ -, but ${mistake}.`);
  return text;
};
