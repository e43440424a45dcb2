// JSON as users have written it. JavaScript's own values would change 1.0 to 1, long numbers, and objects with a name that is there twice.

/** A string, a mark, or anything between them. */
const PARTS = /"[^"\\]*(?:\\.[^"\\]*)*"|[[\]{},:]|[^"[\]{},:\s]+/gs;
/** Members of the node's answers whose values come from users. */
const GIVEN = new Set(["body", "attributes", "result", "progress"]);
const MARK = `json ${Math.random()} `;

/** The text of a value. */
export class Json {
  constructor(text) {
    this.text = text;
  }
}

/** Return the parts of a JSON text. Strings have the escapes that they need. */
const partsOf = (text) => (text.match(PARTS) ?? []).map((part) => (part.includes("\\") ? JSON.stringify(JSON.parse(part)) : part));

/** Return the text in one line. */
export const compact = ({ text }) => partsOf(text).join("");

/** Return the text with a line for each member. */
export const indented = ({ text }) => {
  const parts = partsOf(text);
  let depth = 0;
  let made = "";
  const line = () => `\n${"  ".repeat(depth)}`;
  parts.forEach((part, at) => {
    const isEmpty = /^[[{]$/.test(parts[at - 1]);
    if (/^[\]}]$/.test(part)) {
      depth -= 1;
      made += isEmpty ? part : line() + part;
      return;
    }
    if (isEmpty) made += line();
    made += part === ":" ? ": " : part;
    if (/^[[{]$/.test(part)) depth += 1;
    if (part === ",") made += line();
  });
  return made;
};

/** Decode JSON. Numbers with more digits than JavaScript keeps stay as they are written. */
export const parse = (text) =>
  JSON.parse(text, (_, value, context) => {
    const source = context?.source;
    const long = typeof value === "number" && source?.replace(/\D/g, "").length > 15 && String(value) !== source;
    return long && JSON.rawJSON ? JSON.rawJSON(source) : value;
  });

/** Return the members of an object, with each number as it is written. */
export const membersOf = ({ text }) => Object.entries(JSON.parse(text, (_, value, context) => (typeof value === "number" ? (context?.source ?? value) : value)) ?? {});

/** Decode an answer with messages. What users gave is `JsonFormat`. */
export const parseMessages = (text) => {
  let made = "";
  let copied = 0;
  let depth = 0;
  /** The last string, and the value of a user that has begun: its name, place and depth. */
  let name = "";
  let given = null;
  const end = (at) => {
    const value = text.slice(given.from, at).trim();
    if (value !== "null" || given.name === "body") {
      made += text.slice(copied, given.from) + JSON.stringify(value);
      copied = at;
    }
    given = null;
  };
  for (const { 0: part, index } of text.matchAll(PARTS)) {
    if (part === "}" || part === "]") depth -= 1;
    if (given) {
      if (depth < given.depth || (depth === given.depth && part === ",")) end(index);
    } else if (part === ":" && GIVEN.has(name)) given = { name, from: index + 1, depth };
    if (part === "{" || part === "[") depth += 1;
    name = part[0] === '"' ? part.slice(1, -1) : "";
  }
  return JSON.parse(made + text.slice(copied), (key, value) => (GIVEN.has(key) && typeof value === "string" ? new Json(value) : value));
};

/** Encode a value that may have `JsonFormat` in it. */
export const encode = (value) => {
  const texts = [];
  const made = JSON.stringify(value, (_, one) => (one instanceof Json ? `${MARK}${texts.push(compact(one)) - 1}` : one));
  return made.replace(new RegExp(`"${MARK}(\\d+)"`, "g"), (_, at) => texts[at]);
};
