// Finds the dead letter at which a group has stopped, and redrives it. The Groups tab and the lists of causes share this.

import { deadLetterQueueOf } from "./dead_letter_counts.js";
import { notice, requestDialog } from "./dialog.js";
import { isolated } from "./dom.js";
import { unlessSkipped } from "./group_stop_notes.js";
import { get, idempotentSender, path, unlessMissing } from "./http.js";
import { live, revisionOf } from "./live_state.js";
import { unchangedText } from "./message_actions.js";
import { hasEnded, readHistory } from "./message_history.js";
import { findMessages } from "./message_search.js";
import { may } from "./permissions.js";
import { isPermanent } from "./polling.js";
import { urlOf, withFilter } from "./routing.js";

/** Maximum number of dead letters that one load looks up. The others have their turn in the next loads. */
const LOOKUPS_MAX = 10;
/** Maximum number of requests for a search of the dead-letter queue. */
const SEARCH_REQUESTS_MAX = 3;

const UNKNOWN = { state: "unknown" };
const GONE = { state: "gone" };

/** Return the name of the queue that gets the dead letters of a queue or partition, or null. */
export const deadLetterQueueNamed = (queue) => (live.queues.has(queue) ? deadLetterQueueOf(live.queues.get(queue)) : null);

/** An undo or a restore gives a dead letter a new id, to which no history leads. */
const search = async ({ queue, group, message }) => {
  const dlq = deadLetterQueueNamed(queue);
  if (!dlq || !may("read", dlq)) return UNKNOWN;

  let requests = 1;
  const onProgress = () => (requests += 1) <= SEARCH_REQUESTS_MAX;
  const page = await unlessMissing(findMessages(dlq, { state: "any", text: "", group }, { limit: Infinity, onProgress }));
  const letter = page?.messages.find((candidate) => candidate.dead_letter?.id === message);
  if (letter) return { state: "found", queue: dlq, id: letter.id };
  return page?.cursor ? UNKNOWN : GONE;
};

/**
 * Return `{state, queue, id}` for a stop `{queue, group, message}`, whose `message` is the id that the job had in its queue. The state is `found`,
 * `gone`, or `unknown`, as when the token may not read the dead letters.
 */
const findDeadLetter = async (stop) => {
  const history = await readHistory(stop.message).catch((error) => ([403, 404].includes(error.status) ? null : Promise.reject(error)));
  const lastMove = history?.events.findLast((event) => ["dead-lettered", "redriven"].includes(event.did));
  const isFound = lastMove?.did === "dead-lettered" && !hasEnded(history) && history.now_id !== stop.message && may("read", history.queue);
  const letter = isFound && (await unlessMissing(get(path`v1/queues/${history.queue}/messages/${history.now_id}?body=false`)));
  const isOwnLetter = letter?.dead_letter?.id === stop.message; // the job may have failed again in another queue or group
  return isOwnLetter ? { state: "found", queue: history.queue, id: history.now_id } : search(stop);
};

/** Return a text that changes when the dead letter of a stop may have changed. */
export const revisionFor = (stop) => `${stop.message} ${revisionOf(deadLetterQueueNamed(stop.queue))}`;

/** Return `{load, of}`: the dead letters of some stops. `of` is undefined before the first lookup. Another follows only after a change of the dead-letter queue. */
export const stoppedJobs = () => {
  /** Id of a failed job -> `{letter, revision}`, the oldest lookup first. */
  const known = new Map();
  const load = async (stops) => {
    const byId = new Map(stops.map((stop) => [stop.message, stop]));
    for (const id of known.keys()) if (!byId.has(id)) known.delete(id);

    const unseen = stops.filter((stop) => !known.has(stop.message));
    const outdated = [...known.keys()].map((id) => byId.get(id)).filter((stop) => known.get(stop.message).revision !== revisionFor(stop));
    for (const stop of [...unseen, ...outdated].slice(0, LOOKUPS_MAX)) {
      const revision = revisionFor(stop);
      const failed = (error) => ({ letter: UNKNOWN, revision: isPermanent(error) ? revision : null });
      const entry = await findDeadLetter(stop).then((letter) => ({ letter, revision }), failed);
      known.delete(stop.message);
      known.set(stop.message, entry);
    }
  };
  return { load, of: (stop) => known.get(stop.message)?.letter };
};

/** Return the address of a dead letter's panel. */
export const deadLetterUrl = ({ queue, id }) => withFilter(urlOf("queues", queue), { state: "any", message: id });

export const mayRedrive = (letter) => letter?.state === "found" && may("admin", letter.queue);

/** After confirmation, return only this dead letter to its place in its group. */
export const redriveStoppedJob = async ({ queue, group, message }, letter) => {
  const response = await requestDialog({
    title: `Redrive the failed job of the group ${group}?`,
    text: isolated`The job ${message} returns from ${letter.queue} to its place in ${queue}, and runs before the later jobs of its group. Fix the cause first, or the group stops again. Other dead letters stay.`,
    button: "Redrive",
    buildRequest: () => ({ method: "POST", path: path`v1/queues/${letter.queue}/messages/redrive`, body: { ids: [letter.id] } }),
    send: unlessSkipped({ group, dead_letter: { queue, id: message } }, idempotentSender()),
  });
  if (!response) return;

  const [{ status }] = response.results;
  notice(status === "done" ? "The job was redriven." : `Nothing was changed: the message ${unchangedText(status)}.`);
};
