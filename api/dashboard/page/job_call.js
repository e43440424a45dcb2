// Shows a job as a call, such as `shop.welcome(user=7)`. Lists have only the beginning of a body, so its JSON may be cut off anywhere.

import { showBidiControls } from "./dom.js";
import { bodyPreview } from "./format.js";

const CUT = "…";
const BODY_CHARACTERS_MAX = 2000;
const ARGUMENT_CHARACTERS_MAX = 160;
const NAME_CHARACTERS_MAX = 200;
/** Matches one JSON token. The last string may lack its end. */
const TOKENS = /"(?:[^"\\]|\\.)*"?|[[\]{},:]|[^"[\]{},:\s]+/gs;
const IDENTIFIER = /^[\p{ID_Start}_]\p{ID_Continue}*$/u;
const DJANGO_TASK = /^\{"task": ?"([^"\\]{1,200})"/;
/** The key of a task's body that names the types of its arguments. See `client/values/type_notes.py`. */
export const TYPE_NOTES = "raftq-types";

/** Return whether a JSON text is a value that a client's codec has encoded. */
export const isEncrypted = (json) => json.startsWith('"raftq-codec:');

/** Return the value of a JSON text, or undefined if the text is cut off. */
const valueOf = (json) => {
  try {
    return JSON.parse(json);
  } catch {
    return undefined;
  }
};

/** Join tokens into one line. Numbers keep their digits, and strings lose their needless escapes. */
const join = (tokens) =>
  tokens
    .map((token) => {
      if (token === "," || token === ":") return `${token} `;
      return token.includes("\\") ? (JSON.stringify(valueOf(token)) ?? token) : token;
    })
    .join("");

/** Split the tokens of an array or an object into the tokens of each item. */
const itemsOf = (tokens = []) => {
  const items = [[]];
  let depth = 0;
  for (const token of tokens.slice(1)) {
    if (token === "{" || token === "[") depth += 1;
    if (token === "}" || token === "]") depth -= 1;
    if (depth < 0) break;
    if (depth === 0 && token === ",") items.push([]);
    else items.at(-1).push(token);
  }
  return items.filter((item) => item.length);
};

/** Return the tokens of the value of an object's member, or undefined. */
const memberOf = (tokens, name) => itemsOf(tokens).find(([key, colon]) => valueOf(key) === name && colon === ":")?.slice(2);

/** Return a member that is a string, as far as the body has it. Any other member is an empty string. */
const textOf = (tokens, name) => {
  const [token = ""] = memberOf(tokens, name) ?? [];
  return token.startsWith('"') ? (valueOf(token) ?? valueOf(`${token}"`) ?? CUT) : "";
};

const keywordArguments = (members) =>
  members.map(([key, colon, ...value]) => {
    if (colon !== ":") return CUT;
    return `${IDENTIFIER.test(valueOf(key)) ? valueOf(key) : key}=${join(value)}`;
  });

/** Return `{parts, hasLast}`: the arguments in a body, and whether the body reaches the member with the last of them. */
const argumentsOf = (name, tokens) => {
  if (tokens[0] !== "{") return { parts: tokens[0] === "null" ? [] : [join(tokens)], hasLast: true };

  const isDjango = textOf(tokens, "task") === name;
  if (isDjango) {
    const keywords = memberOf(tokens, "kwargs");
    return { parts: [...itemsOf(memberOf(tokens, "args")).map(join), ...keywordArguments(itemsOf(keywords))], hasLast: keywords?.[0] === "{" };
  }

  // Celery's headers have Python's text of the arguments, from which a producer may have removed secrets.
  const headers = memberOf(tokens, "headers");
  const isCelery = textOf(headers, "task") === name;
  if (isCelery) {
    const positional = textOf(headers, "argsrepr").replace(/^[([](.*?)(?:,?[)\]])?$/s, "$1");
    const keywords = textOf(headers, "kwargsrepr");
    if (!keywords) return { parts: [positional || CUT], hasLast: false };
    return { parts: [positional, keywords !== "{}" && `**${keywords}`].filter(Boolean), hasLast: true };
  }

  // If the body is cut off within its notes, further arguments may follow them.
  const members = itemsOf(tokens);
  const isArgument = ([key] = []) => valueOf(key) !== TYPE_NOTES;
  return { parts: keywordArguments(members.filter(isArgument)), hasLast: isArgument(members.at(-1)) };
};

const argumentText = (name, json) => {
  if (!json || isEncrypted(json)) return CUT;

  const beginning = json.slice(0, BODY_CHARACTERS_MAX);
  const isCut = valueOf(beginning) === undefined;
  const { parts, hasLast } = argumentsOf(name, (isCut ? beginning + CUT : beginning).match(TOKENS));
  const mayHaveMore = isCut && !hasLast && !parts.at(-1)?.endsWith(CUT);

  const text = (mayHaveMore ? [...parts, CUT] : parts).join(", ");
  return text.length > ARGUMENT_CHARACTERS_MAX ? text.slice(0, ARGUMENT_CHARACTERS_MAX) + CUT : text;
};

/** Return the call of the job `name`. `json` is its body or the beginning of it, and is missing if the body cannot be shown. */
export const callText = (name, json) => showBidiControls(`${name}(${argumentText(name, json)})`);

/** A completed message has no attributes, and has its result in place of the body. */
const bodyJson = (message) => (message.attributes && message.has_body !== false && message.encoding !== "base64" ? message.body.text : "");

/** Return the message's kind, or its Celery or Django task, like `handler_of` in `queues/views/handler_names.py`. */
export const nameOf = (message) => {
  const { kind, task } = valueOf(message.attributes?.text) ?? {};
  const name = [kind, task].find((value) => typeof value === "string") ?? bodyJson(message).match(DJANGO_TASK)?.[1];
  return name?.slice(0, NAME_CHARACTERS_MAX);
};

/** Return the call of a message, or null if it has no name. `handler` names a message that does not name itself. */
export const callOf = (message, handler) => {
  const name = nameOf(message) ?? handler;
  return name ? callText(name, bodyJson(message)) : null;
};

/** Return what a list shows of a message: its call, or else its body, or else its id. */
export const summaryOf = (message) => callOf(message) ?? (message.has_body === false ? message.id : bodyPreview(message));
