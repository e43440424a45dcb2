// Reads the job of an open panel wherever it is now: in its queue, in the archive, or only in its history.

import { findFinished, mayReadArchive } from "./finished_job_list.js";
import { finishedJobPanel } from "./finished_job_panel.js";
import { get, path, unlessMissing } from "./http.js";
import { revisionOf } from "./live_state.js";
import { isSettled, readHistory } from "./message_history.js";
import { departedMessagePanel, messagePanel } from "./message_panel.js";
import { readMessage } from "./message_search.js";
import { isPermanent } from "./polling.js";

/** A running job and the steps of a chain change without the counters of the panel's queue. */
const ACTIVE_POLL_MS = 3000;
const WAITING_POLL_MS = 10000;

/**
 * Return `{read, intervalMs, revision}` for `sidePanel`.
 *
 * handler: the job's name, if only the list knows it.
 * isFinished: whether the job was listed from the archive. `archived` is its record, if the list has that.
 * searchesArchive: whether a job that finishes is then shown from the archive.
 */
export const jobReader = ({ queue, id, handler, isFinished, archived, searchesArchive }) => {
  /** The message when it was last seen in its queue. */
  let lastSeen = null;
  let hasSearchedArchive = false;
  let intervalMs = ACTIVE_POLL_MS;

  const readLive = async (message, controls) => {
    const history = await readHistory(id).catch((error) => ({ error }));
    lastSeen = message;
    intervalMs = message.state === "leased" || history.error ? ACTIVE_POLL_MS : WAITING_POLL_MS;
    return { ...messagePanel(queue, message, history, controls), message, history };
  };

  const findArchived = async (isCurrent) => {
    if (isFinished) return findFinished(queue, id, isCurrent);
    if (!searchesArchive || hasSearchedArchive || !mayReadArchive(queue)) return null;

    const job = await findFinished(queue, id, isCurrent).catch(() => null);
    hasSearchedArchive = isCurrent();
    return job;
  };

  const readDeparted = async (controls, isCurrent) => {
    archived ??= await findArchived(isCurrent);
    const needsStatus = !archived || archived.outcome === "acked";
    const reading = needsStatus ? readMessage(queue, id).catch((error) => ({ error })) : null;
    const [history, status] = await Promise.all([readHistory(id).catch((error) => ({ error })), reading]);

    const mayPass = [history.error, status?.error].some((error) => error && !isPermanent(error));
    const isOver = !mayPass && (Boolean(history.error) || isSettled(history));
    intervalMs = isOver ? Infinity : ACTIVE_POLL_MS;
    if (archived) return { ...finishedJobPanel(archived, history, status, controls), message: archived, history };

    const known = status.error ? null : status;
    if (!lastSeen && !known && history.error) throw status.error;
    return { ...departedMessagePanel(queue, { id, lastSeen, status: known }, history, controls), message: lastSeen, history };
  };

  return {
    async read(controls, isCurrent) {
      // Without `wait`, the node does not follow the id out of the queue.
      const message = isFinished || archived ? null : await unlessMissing(get(path`v1/queues/${queue}/messages/${id}`));
      return message ? readLive(message, { ...controls, handler }) : readDeparted({ ...controls, handler }, isCurrent);
    },
    intervalMs: () => intervalMs,
    revision: () => (isFinished || intervalMs === Infinity ? "" : revisionOf(queue)),
  };
};
