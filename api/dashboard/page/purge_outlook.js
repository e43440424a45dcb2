// Says what the purge or deletion of a queue would do beyond deleting its messages, and whether it could be undone.

import { deadLetterQueueOf, messageCount } from "./dead_letter_counts.js";
import { duration, pluralize } from "./format.js";
import { stoppedGroupSentences } from "./group_stop_notes.js";
import { get, path } from "./http.js";
import { maySee } from "./permissions.js";

/** A purge does nothing to an empty queue or partition, so their results stay. */
const resultsSentence = (settings, stats, deletesQueue) => {
  const sentence = (exception) => `Stored results are erased too${exception}, and no undo returns them.`;
  if (deletesQueue) return sentence("");
  if (settings?.partitions) return sentence(", except in empty partitions");
  return sentence(stats && !messageCount(stats) ? ", unless the queue is still empty" : "");
};

const workflowSentences = async (queue) => {
  const preview = await get(path`v1/queues/${queue}/purge`).catch(() => null);
  if (!preview) return ["Error callbacks and parts of batches could not be counted. An undo skips such parts, and the jobs whose callback is sent."];

  const amount = (number, singular, plural) => `${preview.complete ? "" : "At least "}${pluralize(number, singular, plural)}`;
  const callbacks = (number) => amount(number, "error callback is", "error callbacks are");
  const lost = (number) => `${amount(number, "part of a batch counts", "parts of batches count")} as lost.`;
  const skipped = preview.parts - preview.returning_parts;
  return [
    preview.dropped_callbacks > 0 && `${callbacks(preview.dropped_callbacks)} dropped, and not sent.`,
    preview.sent_callbacks > 0 && `${callbacks(preview.sent_callbacks)} sent. An undo skips the jobs that send one.`,
    skipped > 0 && `${lost(skipped)} An undo skips such parts, and the chains that lead to them.`,
    preview.returning_parts > 0 && `${lost(preview.returning_parts)} An undo returns such dead letters with their later steps, but not into their batches.`,
    preview.finished_batches > 0 &&
      `${amount(preview.finished_batches, "batch finishes, and sends the", "batches finish, and send the")} follow-ups that need no success, such as error callbacks. No undo reopens a batch.`,
    !preview.complete && "Not all error callbacks and parts of batches could be counted.",
  ];
};

const deadLetterSentence = async (dlq) => {
  if (!dlq) return false;
  if (!maySee(dlq)) return `Any dead letters remain in ${dlq}, which the token may not read.`;
  try {
    const number = messageCount(await get(path`v1/queues/${dlq}/stats`));
    return `${pluralize(number, "dead letter remains", "dead letters remain")} in ${dlq}.`;
  } catch (error) {
    return error.status !== 404 && `Any dead letters remain in ${dlq}.`; // the first dead letter creates the queue
  }
};

/** Return `{canUndo, text}`. `archive` and `stats` are null if they could not be read. */
const undoOutlook = (archive, stats) => {
  const cannot = (why) => ({ canUndo: false, text: `It cannot be undone, because ${why}.` });
  if (!archive || !stats) return { canUndo: false, text: "It may not be possible to undo it." };
  if (!archive.enabled) return cannot("the archive is off");
  if (archive.mode !== "on") return cannot(`the archive of this queue is set to ${archive.mode}`);
  if (stats.bytes > archive.purge_bytes_max) return cannot("the queue is too large for the archive or for the free disk space");

  const eviction = stats.bytes > archive.spare_purge_bytes ? " It may push earlier purges out of the archive, which then cannot be undone." : "";
  const withheld = archive.may_withhold_dead_letters ? " The undo cannot bring back dead letters from a queue whose archive is set to no-bodies or off." : "";
  return { canUndo: true, text: `It can be undone for ${duration(archive.keep_seconds)}, unless later purges fill the archive.${eviction}${withheld}` };
};

/** Return `{canUndo, sentences}`. A request that fails makes its sentence vaguer, and never prevents the purge. */
export const purgeOutlook = async (queue, { deletesQueue }) => {
  const read = (rest) => get(path`v1/queues/${queue}` + rest).catch(() => null);
  const [settings, stats, archive, held, workflows] = await Promise.all([read(""), read("/stats"), read("/archive"), read("/origins"), workflowSentences(queue)]);
  const stops = await stoppedGroupSentences(Object.keys(held?.origins ?? {}).map((origin) => ({ origin })));
  const deadLetters = await deadLetterSentence(settings && deadLetterQueueOf(settings));

  const { canUndo, text } = undoOutlook(archive, stats);
  return { canUndo, sentences: [resultsSentence(settings, stats, deletesQueue), ...workflows, ...stops, deadLetters, text].filter(Boolean) };
};
