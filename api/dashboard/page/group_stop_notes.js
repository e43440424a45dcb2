// Finds out whether the groups of dead letters have stopped, for the dialogs that edit, move or delete them.

import { showBidiControls } from "./dom.js";
import { count } from "./format.js";
import { get, path } from "./http.js";

/** Maximum number of groups that a sentence names. */
const NAMED_MAX = 5;
/** Stopped groups are listed first, so only this many groups of a queue are read. */
const GROUPS_MAX = 500;

/** Return `{stops, paused, isComplete}`. `stops` maps each stopped group of the queue to the id of its failed job. */
const readStops = async (queue) => {
  try {
    const { groups, cursor } = await get(`${path`v1/queues/${queue}/groups`}?limit=${GROUPS_MAX}`);
    const stopped = groups.filter(({ pause }) => pause?.failed_message);
    const paused = groups.filter(({ pause }) => pause && !pause.failed_message).map(({ group }) => group);
    const isComplete = cursor === null || groups.some(({ pause }) => !pause);
    return { stops: new Map(stopped.map(({ group, pause }) => [group, pause.failed_message])), paused, isComplete };
  } catch (error) {
    const hasNoGroups = [404, 409, 422].includes(error.fields.status);
    return { stops: new Map(), paused: [], isComplete: hasNoGroups };
  }
};

/** Return whether the message is the dead letter at which its group has stopped, or null if that is unknown. A group lists only one of its stops. */
export const stopsItsGroup = async ({ group, dead_letter: dead }) => {
  if (!group || !dead) return false;

  const { stops, isComplete } = await readStops(dead.queue);
  if (stops.get(group) === dead.id) return true;
  return isComplete && !stops.has(group) ? false : null;
};

/** Return a dialog's `send` that refuses if the group of this dead letter was skipped meanwhile. A repeat after a lost response is not checked. */
export const unlessSkipped = (deadLetter, send) => {
  let mayHaveSent = false;
  return async (item, progress) => {
    const wasSkipped = !mayHaveSent && (await stopsItsGroup(deadLetter)) === false;
    if (wasSkipped) throw new Error("Nothing was changed: the group no longer waits for this job.");
    if (progress.stopped) return null;

    return send(item).catch((error) => {
      const isRefusal = error.status >= 400 && error.status < 500;
      mayHaveSent ||= !isRefusal;
      throw error;
    });
  };
};

/** Return a sentence on the groups of the queue that an operator or a worker has paused, if it has any. */
export const pausedGroupSentences = async (queue) => {
  const { paused } = await readStops(queue);
  return paused.length ? [`Pauses stay behind, so the jobs of ${groupNames(paused)} can run at once in the other queue. The command raftq move takes a pause along.`] : [];
};

const groupNames = (groups) => {
  const names = groups.slice(0, NAMED_MAX).map((group) => `“${showBidiControls(group)}”`).join(", ");
  return groups.length > NAMED_MAX ? `${names} and ${count(groups.length - NAMED_MAX)} more` : names;
};

const stoppedSentence = (queue, groups) => {
  const names = groupNames(groups);
  if (groups.length === 1) return `The group ${names} of ${queue} has stopped at a failed job. Without that job, it stays stopped until you skip the job in the tab “Groups”.`;
  return `The groups ${names} of ${queue} have stopped at failed jobs. Without these jobs, they stay stopped until you skip the jobs in the tab “Groups”.`;
};

/** Return sentences on the groups that stay stopped if these dead letters do not return. Each is `{origin, group}`, and an undefined `group` stands for all groups. */
export const stoppedGroupSentences = async (deadLetters) => {
  const mayHaveGroup = ({ origin, group }) => origin && group !== null;
  const sentences = [];
  for (const [queue, members] of Map.groupBy(deadLetters.filter(mayHaveGroup), ({ origin }) => origin)) {
    const { stops, isComplete } = await readStops(queue);
    const own = new Set(members.map(({ group }) => group));
    const groups = [...stops.keys()].filter((group) => own.has(group) || own.has(undefined));
    if (groups.length) sentences.push(stoppedSentence(queue, groups));
    else if (!isComplete) sentences.push(`If a group of ${queue} has stopped at a job that does not return, it stays stopped until you skip that job.`);
  }
  return sentences;
};
