// Handles users' JSON without changing it. JSON.parse would turn 1.0 into 1, round long numbers, and drop duplicate keys.

/** Matches one JSON token: a string, a punctuation character, or a literal between them. */
const TOKENS = /"[^"\\]*(?:\\.[^"\\]*)*"|[[\]{},:]|[^"[\]{},:\s]+/gs;
/** Fields of API responses whose values are user-supplied JSON. */
const USER_FIELDS = new Set(["body", "attributes", "result", "progress"]);
const PLACEHOLDER = `json ${Math.random()} `;

/** A JSON value, kept as its source text. */
export class RawJson {
  constructor(text) {
    this.text = text;
  }
}

/** Split a JSON text into tokens. Unnecessary escapes in strings are removed. */
const tokenize = (text) => (text.match(TOKENS) ?? []).map((token) => (token.includes("\\") ? JSON.stringify(JSON.parse(token)) : token));

/** Format a RawJson on one line. */
export const compact = ({ text }) => tokenize(text).join("");

/** Format a RawJson with indentation, one member per line. */
export const indented = ({ text }) => {
  const tokens = tokenize(text);
  let depth = 0;
  let output = "";
  const line = () => `\n${"  ".repeat(depth)}`;
  tokens.forEach((token, index) => {
    const isEmpty = /^[[{]$/.test(tokens[index - 1]);
    if (/^[\]}]$/.test(token)) {
      depth -= 1;
      output += isEmpty ? token : line() + token;
      return;
    }
    if (isEmpty) output += line();
    output += token === ":" ? ": " : token;
    if (/^[[{]$/.test(token)) depth += 1;
    if (token === ",") output += line();
  });
  return output;
};

/** Parse JSON. Numbers with more digits than JavaScript can represent keep their source text. */
export const parse = (text) =>
  JSON.parse(text, (_, value, context) => {
    const source = context?.source;
    const long = typeof value === "number" && source?.replace(/\D/g, "").length > 15 && String(value) !== source;
    return long && JSON.rawJSON ? JSON.rawJSON(source) : value;
  });

/** Return the entries of a RawJson object, with each number as its source text. */
export const membersOf = ({ text }) => Object.entries(JSON.parse(text, (_, value, context) => (typeof value === "number" ? (context?.source ?? value) : value)) ?? {});

/** Return the members of a RawJson object as a Map of RawJson values, in their order. It is empty for any other value. */
export const rawMembersOf = ({ text }) => {
  const tokens = tokenize(text);
  const members = new Map();
  let depth = 0;
  let start = 1;
  if (tokens[0] !== "{") return members;
  tokens.forEach((token, index) => {
    if (token === "{" || token === "[") depth += 1;
    if (token === "}" || token === "]") depth -= 1;
    if (index > start && (depth === 0 || (depth === 1 && token === ","))) {
      members.set(JSON.parse(tokens[start]), new RawJson(tokens.slice(start + 2, index).join("")));
      start = index + 1;
    }
  });
  return members;
};

/** Return the RawJson object with these members. This is the inverse of `rawMembersOf`. */
export const rawObject = (members) => new RawJson(`{${[...members].map(([name, { text }]) => `${JSON.stringify(name)}:${text}`).join(",")}}`);

/** Parse a response that contains messages. User-supplied values become `RawJson`. */
export const parseMessages = (text) => {
  let output = "";
  let copied = 0;
  let depth = 0;
  /** The previous token if it was a string, and the user-supplied value being scanned: its field name, offset and depth. */
  let name = "";
  let userValue = null;
  const end = (offset) => {
    const value = text.slice(userValue.from, offset).trim();
    if (value !== "null" || userValue.name === "body") {
      output += text.slice(copied, userValue.from) + JSON.stringify(value);
      copied = offset;
    }
    userValue = null;
  };
  for (const { 0: token, index } of text.matchAll(TOKENS)) {
    if (token === "}" || token === "]") depth -= 1;
    if (userValue) {
      if (depth < userValue.depth || (depth === userValue.depth && token === ",")) end(index);
    } else if (token === ":" && USER_FIELDS.has(name)) userValue = { name, from: index + 1, depth };
    if (token === "{" || token === "[") depth += 1;
    name = token[0] === '"' ? token.slice(1, -1) : "";
  }
  return JSON.parse(output + text.slice(copied), (key, value) => (USER_FIELDS.has(key) && typeof value === "string" ? new RawJson(value) : value));
};

/** Encode a value as JSON, inserting the text of any `RawJson` in it. */
export const encode = (value) => {
  const texts = [];
  const output = JSON.stringify(value, (_, item) => (item instanceof RawJson ? `${PLACEHOLDER}${texts.push(compact(item)) - 1}` : item));
  return output.replace(new RegExp(`"${PLACEHOLDER}(\\d+)"`, "g"), (_, index) => texts[index]);
};
