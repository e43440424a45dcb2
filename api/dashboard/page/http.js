// The HTTP client for the node's API. It sends the token and the namespace that are stored for this browser tab.

import { encode, parse, parseMessages } from "./lossless_json.js";

const TOKEN = "raftq-token";
const NAMESPACE = "raftq-namespace";

export const token = () => sessionStorage.getItem(TOKEN);
export const setToken = (text) => (text ? sessionStorage.setItem(TOKEN, text) : sessionStorage.removeItem(TOKEN));
export const namespace = () => sessionStorage.getItem(NAMESPACE) ?? "";
export const setNamespace = (name) => sessionStorage.setItem(NAMESPACE, name);

const quoted = (text) => `'${text.replaceAll("'", "'\\''")}'`;
const shellWord = (text) => (/^[\w@%+=:,./-]+$/.test(text) ? text : quoted(text));

/** The commands that take --namespace and --url, and the commands that take only --url. A test compares them with the command line. */
const IN_NAMESPACE =
  "ack|activity|apply|enqueue|export|jobs|lease|move|nack|read|reasons|restore|signal|stats|stress|tail|top|why|write|archive(?: list| replay| forget)?|(?:queues|messages|leases|topics|schedules|batches|quarantine) [a-z]+";
const IN_CLUSTER = "backup|tokens (?!first)[a-z]+|secret (?!new)[a-z]+|cluster(?: (?:add|remove|replace|promote|demote|transfer|verify|void|accept-clocks|can-restart))?";

/** A quoted word, which is users' text, or the start of a command that acts on a namespace or on the whole cluster. */
const QUOTED_OR_COMMAND = new RegExp(
  [
    `(?<=[\\s\`])'[^']*'(?:"'"'[^']*')*`,
    `(?<inNamespace>raftq (?:${IN_NAMESPACE}))(?![\\w-]| --url)`,
    `(?<inCluster>raftq (?:${IN_CLUSTER}))(?![\\w-])`,
  ].join("|"),
  "g",
);

/** Add this page's namespace and cluster to each `raftq` command in a node's advice, as the command line does. */
export const completeCommands = (advice) => {
  const { origin, pathname } = new URL(".", document.baseURI);
  const url = ` --url ${shellWord(origin + pathname.slice(0, -1))}`;
  const space = namespace() && ` --namespace ${shellWord(namespace())}`;
  return advice.replace(QUOTED_OR_COMMAND, (found, inNamespace, inCluster) => found + (inNamespace ? space + url : inCluster ? url : ""));
};

/** An error response, or a network failure (status 0). `message` tells the user what to do. */
export class Problem extends Error {
  constructor(status, fields) {
    super(completeCommands(fields.detail ?? `The node responded with status ${status}.`));
    this.status = status;
    this.fields = fields;
  }
}

/** Paths whose responses contain messages, and so need lossless JSON parsing. */
const HAS_MESSAGES = /^v1\/(queues\/[^/]+\/(archive\/)?messages|messages|schedules)\b/;

const UNKNOWN_OUTCOME = "The request may have had an effect: check before you repeat it.";

const headers = () => {
  const result = { "Raftq-Forward": "proxy" };
  if (token()) result.Authorization = `Bearer ${token()}`;
  if (namespace()) result["Raftq-Namespace"] = namespace();
  return result;
};

/** Send a request and return the decoded response. Throws Problem. */
export const request = async (method, path, body, extraHeaders = {}) => {
  const options = { method, headers: { ...headers(), ...extraHeaders }, cache: "no-store" };
  if (body !== undefined) {
    options.body = encode(body);
    options.headers["Content-Type"] = "application/json";
  }
  let response;
  let text;
  try {
    response = await fetch(path, options);
    text = await response.text();
  } catch {
    throw new Problem(0, { detail: `The node does not respond. ${UNKNOWN_OUTCOME}` });
  }
  const json = (response.headers.get("Content-Type") ?? "").includes("json");
  // A node responds to a change with JSON or with 204. A proxy may send its sign-in page, or time out after it has passed the request on.
  if (method !== "GET" && !json && (response.status === 200 || response.status >= 500)) {
    throw new Problem(0, { detail: `A proxy responded with status ${response.status} instead of the node. ${UNKNOWN_OUTCOME}` });
  }
  if (!response.ok) throw new Problem(response.status, json ? parse(text) : {});
  if (!json) return text;
  return HAS_MESSAGES.test(path) ? parseMessages(text) : parse(text);
};

/**
 * Return a `send` function for one dialog, which gives equal requests the same request id. So a request takes effect once, even if the browser or the
 * user repeats it after a lost response.
 */
export const idempotentSender = () => {
  const ids = new Map();
  return ({ method, path, body }) => {
    const key = encode([path, body]);
    // `crypto.randomUUID` is missing on pages without HTTPS.
    if (!ids.has(key)) ids.set(key, crypto.getRandomValues(new Uint32Array(4)).join("-"));
    const id = ids.get(key);
    return method === "DELETE" ? request(method, path, body, { "Rq-Request-Id": id }) : request(method, path, { ...body, request_id: id });
  };
};

/**
 * Send a dialog's PUT that must not replace anything. If the resource exists, it throws an Error with the text `describe(resource)`. It
 * queries the leader, because the page's own list may be out of date.
 */
export const putIfMissing = async ({ path, body }, progress, describe) => {
  const existing = await request("GET", path.split("?")[0]).catch((error) => (error.fields?.status === 404 ? null : Promise.reject(error)));
  if (existing) throw new Error(describe(existing));
  return progress.stopped ? null : request("PUT", path, body); // the user may have left for another namespace
};

/** Send a GET. If the cluster has no leader, fall back to a stale read, which may miss the latest changes. */
export const get = async (path) => {
  try {
    return await request("GET", path);
  } catch (error) {
    if (!error.fields.type?.endsWith("/no-leader")) throw error;
    const stale = `${path}${path.includes("?") ? "&" : "?"}consistency=stale`;
    return request("GET", stale).catch(() => Promise.reject(error));
  }
};

/** Return the response of a request, or null if a node has responded with 404. A proxy's 404 says nothing about the resource. */
export const unlessMissing = (reading) => reading.catch((error) => (error.status === 404 && error.fields.type ? null : Promise.reject(error)));

/** Return all items of the list v1/`name` that have the `prefix`, following its pagination. */
export const getAll = async (name, prefix = "") => {
  const items = [];
  let cursor = null;
  do {
    const page = await get(`v1/${name}?${new URLSearchParams({ limit: 500, ...(prefix && { prefix }), ...(cursor !== null && { cursor }) })}`);
    items.push(...page[name]);
    cursor = page.cursor;
  } while (cursor !== null);
  return items;
};

/** Template tag that URL-encodes the interpolated segments: path`v1/queues/${name}`. */
export const path = (texts, ...values) =>
  texts.map((text, index) => text + (index < values.length ? encodeURIComponent(values[index]) : "")).join("");

/** Return the curl command that sends the same request. */
export const curl = (method, target, body) => {
  const parts = ["curl -L", method === "GET" ? "" : `-X ${method}`];
  if (token()) parts.push('-H "Authorization: Bearer $RAFTQ_TOKEN"');
  if (namespace()) parts.push(`-H ${quoted(`Raftq-Namespace: ${namespace()}`)}`);
  if (body !== undefined) parts.push("--json", quoted(encode(body)));
  return [...parts.filter(Boolean), quoted(new URL(target, document.baseURI).href)].join(" ");
};
