// Finds messages in one queue: by id, or by state, text, failure reason, group key, batch, worker and queue of origin.

import { get, path } from "./http.js";
import { RawJson } from "./lossless_json.js";

/** Maximum number of messages in one response. */
const PAGE_MAX = 500;
const ID = /^\d+-\d+-\d+$/;

export const isMessageId = (text) => ID.test(text);

/** Read one message. A completed message has only its id and its result, which is returned as the body. */
export const readMessage = async (queue, id) => {
  const message = await get(path`v1/queues/${queue}/messages/${id}?wait=0`);
  return "body" in message ? message : { ...message, body: message.result ?? new RawJson("null"), deliveries: 0, failures: 0 };
};

/** The conditions that links from other views set: query parameter -> function that describes the matching messages. */
export const CONDITIONS = {
  group: (group) => `in the group “${group}”`,
  batch: (batch) => `in the batch “${batch}”`,
  worker: (worker) => `leased by “${worker}”`,
  origin: (origin) => `from the queue “${origin}”`,
  reason: (reason) => `failed like “${reason}”`,
};

/** Describe a search in words, such as “All ready messages of mail with “4711””. */
export const describeSearch = (queue, { state, text, reason, group, batch, worker, origin }, noun = "messages") => {
  if (isMessageId(text)) return `The message ${text} of ${queue}.`;
  const kind = state === "any" ? "" : `${state} `;
  const conditions = [origin && CONDITIONS.origin(origin), group && CONDITIONS.group(group), batch && CONDITIONS.batch(batch), worker && CONDITIONS.worker(worker), text && `with “${text}”`, reason && `that ${CONDITIONS.reason(reason)}`];
  return `${[`All ${kind}${noun} of ${queue}`, ...conditions.filter(Boolean)].join(" ")}.`;
};

/**
 * Return up to `limit` matching messages, and the cursor of the next ones or null. The search may take many requests: after each it calls
 * `onProgress` with the matches so far, and stops if that returns false.
 */
export const findMessages = async (queue, search, { cursor = null, limit, onProgress }) => {
  if (isMessageId(search.text)) return { messages: [await readMessage(queue, search.text)], cursor: null };
  const messages = [];
  for (;;) {
    const query = new URLSearchParams({ state: search.state, limit: Math.min(limit - messages.length, PAGE_MAX) });
    for (const name of ["text", ...Object.keys(CONDITIONS)]) if (search[name]) query.set(name, search[name]);
    if (cursor) query.set("cursor", cursor);
    const url = `${path`v1/queues/${queue}/messages`}?${query}`;
    const page = await get(search.newest ? `${url}&newest=true` : url);
    messages.push(...page.messages);
    // With the state `any`, the node returns the same cursor again at the end of the queue.
    const next = page.cursor === cursor ? null : page.cursor;
    if (next === null || messages.length >= limit || !onProgress(messages)) return { messages, cursor: next };
    cursor = next;
  }
};
