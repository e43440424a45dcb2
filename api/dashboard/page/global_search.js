// Searches the messages of all queues, page by page: first the queue that most likely has a match, then the first messages of every queue, the
// rest of the large queues, the finished jobs in the archive, and finally the stored signals.
// Only one request runs at a time, so a search never starves the workers.

import { get, path } from "./http.js";
import { live } from "./live_state.js";
import { isMessageId } from "./message_search.js";
import { may } from "./permissions.js";

const PAGE_SIZE = 200;
const RETRY_MS = 1000;
/** How often a failed request is retried before the search gives up. */
const RETRIES_MAX = 10;

/** Return the response, or null if the queue was deleted. Retries while the node is unreachable, busy or without a leader. */
const getWithRetry = async (url, fields) => {
  for (let retries = 0; ; retries += 1) {
    const query = Object.entries({ ...fields, limit: PAGE_SIZE, consistency: live.leader ? "" : "stale" }).filter(([, value]) => value);
    try {
      return await get(`${url}?${new URLSearchParams(query)}`);
    } catch (error) {
      if (error.status === 404) return null;
      if (![0, 429, 503].includes(error.status) || retries >= RETRIES_MAX) throw error;
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  }
};

/**
 * Yield `{messages, searched, rest}` after each request: the matches (each with its `queue`), the number of queues that the request searched, and the
 * queues that are only partly searched so far. A message may be yielded twice. The finished jobs of the queues `archived` follow, in steps that have
 * `inArchive`. The last steps have `inSignals`, and the matching `signals` of that queue.
 */
export async function* searchAllQueues(text, first, archived) {
  /** Partly searched queue -> cursor at which to continue. */
  const rest = new Map();
  const step = (queue, messages, searched) => ({ messages: messages.map((item) => ({ ...item, queue })), searched, rest: [...rest.keys()] });
  const continueQueue = async (queue) => {
    const before = rest.get(queue);
    const page = await getWithRetry(path`v1/queues/${queue}/messages`, { state: "any", text, cursor: before });
    // At the end of a queue, the node returns the same cursor again.
    if (!page || page.cursor === before) rest.delete(queue);
    else rest.set(queue, page.cursor);
    return step(queue, page?.messages ?? [], 0);
  };
  if (first) yield await continueQueue(first);
  for (let cursor = ""; cursor !== null; ) {
    const page = await getWithRetry("v1/messages", { text, cursor });
    for (const item of page.queues) if (item.cursor !== null && !rest.has(item.queue)) rest.set(item.queue, item.cursor);
    yield { ...step(null, [], page.searched), messages: page.queues.flatMap((item) => step(item.queue, item.messages).messages) };
    cursor = page.cursor;
  }
  while (rest.size) for (const queue of [...rest.keys()]) yield await continueQueue(queue);
  const selection = isMessageId(text) ? { id: text } : { text };
  for (const queue of archived) {
    for (let cursor = ""; cursor !== null; ) {
      const page = await getWithRetry(path`v1/queues/${queue}/archive/messages`, { ...selection, cursor });
      yield { ...step(queue, page?.messages ?? [], 0), inArchive: queue };
      cursor = page?.cursor ?? null;
    }
  }
  if (isMessageId(text)) return;
  for (const queue of [...live.queues.keys()].filter((name) => may("read", name))) {
    for (let cursor = ""; cursor !== null; ) {
      // The signals of a partition need rights on its whole queue.
      const page = await getWithRetry(path`v1/queues/${queue}/signals`, { cursor }).catch((error) => (error.status === 403 ? null : Promise.reject(error)));
      const signals = (page?.signals ?? []).filter((signal) => `${signal.name}\n${JSON.stringify(signal.value)}`.toLowerCase().includes(text.toLowerCase()));
      yield { ...step(queue, [], 0), inSignals: queue, signals };
      cursor = page?.cursor ?? null;
    }
  }
}
