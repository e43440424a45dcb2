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

const isActive = (history) => history.state === "leased" || history.chain?.some((step) => ["ready", "leased"].includes(step.state));
const intervalFor = (history) => (isActive(history) ? ACTIVE_POLL_MS : WAITING_POLL_MS);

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
  /** An id never returns to its queue. A message that was never seen there may only be missing on a node that lags. */
  let hasLeft = Boolean(isFinished);
  let hasSearchedArchive = false;
  let intervalMs = ACTIVE_POLL_MS;

  const readLive = async (message, controls) => {
    const history = await readHistory(id).catch((error) => ({ error }));
    lastSeen = message;
    intervalMs = intervalFor(history);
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
    const history = await readHistory(id).catch((error) => ({ error }));
    const needsStatus = archived ? archived.outcome === "acked" : !lastSeen || history.state === "acked";
    const status = needsStatus ? await readMessage(queue, id).catch((error) => ({ error })) : null;

    const mayPass = [history.error, status?.error].some((error) => error && !isPermanent(error));
    const isOver = !mayPass && (Boolean(history.error) || isSettled(history));
    intervalMs = isOver ? Infinity : intervalFor(history);
    if (archived) return { ...finishedJobPanel(archived, history, status, controls), message: archived, history };

    const known = status?.error ? null : status;
    if (!lastSeen && !known && history.error) throw status.error;
    return { ...departedMessagePanel(queue, { id, lastSeen, status: known }, history, controls), message: lastSeen, history };
  };

  return {
    async read(controls, isCurrent) {
      // Without `wait`, the node does not follow the id out of the queue.
      const message = hasLeft ? null : await unlessMissing(get(path`v1/queues/${queue}/messages/${id}`));
      hasLeft = !message && (hasLeft || Boolean(lastSeen));
      return message ? readLive(message, { ...controls, handler }) : readDeparted({ ...controls, handler }, isCurrent);
    },
    intervalMs: () => intervalMs,
    revision: () => (hasLeft || intervalMs === Infinity ? "" : revisionOf(queue)),
  };
};
