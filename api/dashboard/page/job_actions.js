// Bulk actions of the Jobs view, on jobs of several queues.
//
// Invariant: an action changes only jobs that its confirmation has counted. So it fixes their ids first, and never uses a route for a whole queue,
// which would also take other queues' dead letters. A deletion also lists each queue again, and takes only the jobs that are still as shown.

import { requestDialog } from "./dialog.js";
import { h, render, showBidiControls } from "./dom.js";
import { count, pluralize } from "./format.js";
import { stoppedGroupSentences } from "./group_stop_notes.js";
import { idempotentSender, path, request } from "./http.js";
import { STOP_CONSENT, errorList, oldestFirst, requestsFor, shapeOf } from "./message_actions.js";
import { may } from "./permissions.js";

const isAdmin = (queue) => may("admin", queue);
const CALLBACKS = "Each job's error callback is sent, if it has one.";

/** Action -> its title and its question, its past participle, its route, who may use it, and its effect. A destructive action has a `word` that the user must type. */
const ACTIONS = {
  run: { title: "Run now", question: "Run these jobs now?", done: "made ready", route: "ready", mayAct: isAdmin, text: "The delays of these jobs end." },
  redrive: { title: "Redrive", question: "Redrive these jobs?", done: "redriven", route: "redrive", mayAct: isAdmin, text: "These dead letters return to their queues." },
  delete: { title: "Delete", question: "Delete these jobs?", done: "deleted", route: "delete", mayAct: isAdmin, word: "delete", text: `These jobs are removed, unless their state or their error has changed by then. ${CALLBACKS}` },
  cancel: {
    title: "Cancel",
    question: "Cancel these jobs?",
    button: "Cancel the jobs",
    done: "cancelled",
    mayAct: (queue) => may("consume", queue) || may("cancel", queue),
    word: "cancel",
    text: `Their workers are told to stop, but may still finish the work. ${CALLBACKS}`,
  },
};

/** State of the Jobs view -> its actions. Running a job that waits for a signal would time out its wait. */
const ACTIONS_OF_STATE = { running: ["cancel"], ready: ["delete"], retrying: ["run", "delete"], waiting: ["delete"], scheduled: ["run", "delete"], dead: ["redrive", "delete"] };

/** Status of a job that was not changed -> why. */
const UNCHANGED = {
  gone: "had left the queue",
  leased: "had started to run",
  stays: "had no queue to return to",
  waiting: "waited for a signal",
  ended: "had stopped running",
  changed: "could no longer be found in that state",
  unknown: "may have been deleted by the request that failed",
};

/** Return the actions that fit the state, and that the token may apply to at least one of the jobs. */
export const actionsFor = (state, jobs) => (ACTIONS_OF_STATE[state] ?? []).map((name) => ACTIONS[name]).filter((action) => jobs.some((job) => action.mayAct(job.queue)));

/** A dead letter is stored in the dead-letter queue, but the user knows it by its origin. */
const shownQueue = (job) => job.origin ?? job.queue;

/** Return `{queue, handler, isSpared, jobs, isChosen}` for each queue and handler. A destructive action spares released jobs, unless the user chooses them. The filter also matches parts of names, and the names of functions. If it has found several handlers, only the one that it names exactly is chosen. */
const toGroups = (action, jobs, handlerFilter) => {
  const isSpared = (job) => Boolean(action.word && job.released);
  const isAmbiguous = handlerFilter !== "" && new Set(jobs.map((job) => job.handler)).size > 1;
  const byKey = Map.groupBy(jobs, (job) => `${isSpared(job)} ${shownQueue(job)} ${job.handler ?? ""}`);
  const toGroup = (members) => {
    const [first] = members;
    const isMeant = !isAmbiguous || first.handler === handlerFilter;
    return { queue: shownQueue(first), handler: first.handler, isSpared: isSpared(first), jobs: members, isChosen: isMeant && !isSpared(first) };
  };
  return [...byKey.values()].map(toGroup).sort((a, b) => b.jobs.length - a.jobs.length);
};

const currentError = (job) => {
  if (job.released) return "released by a worker, and may be healthy";
  const isCopy = job.error && job.attempts === 0 && job.state !== "dead";
  return isCopy ? "not run since it was redriven or copied" : (job.error ?? "");
};

/** Return the ids of the `shown` jobs that are among the `current` ones, with the same error. */
const unchangedIds = (shown, current) => {
  const describe = (job) => `${job.queue} ${job.id} ${shapeOf(currentError(job))}`;
  const descriptions = new Set(current.map(describe));
  return new Set(shown.filter((job) => descriptions.has(describe(job))).map((job) => job.id));
};

const cancelRequest = ({ queue, id }) => ({ method: "POST", path: path`v1/queues/${queue}/messages/${id}/cancel`, body: {} });

const requestsOf = (action, jobs) => {
  if (!action.route) return jobs.map(cancelRequest);
  const byQueue = Map.groupBy(jobs, (job) => job.queue);
  return [...byQueue].flatMap(([queue, members]) => requestsFor(queue, action.route, oldestFirst(members.map((job) => job.id))).map((item) => ({ ...item, members })));
};

/** Return the status of the job. A cancellation would follow a job that has failed meanwhile, even to its dead letter, so its state is checked first. */
const cancelIfRunning = async (item) => {
  try {
    const { state } = await request("GET", item.path.replace(/\/cancel$/, ""));
    if (state !== "leased") return "ended";
    await request(item.method, item.path, item.body);
    return "done";
  } catch (error) {
    const isFinished = error.status === 409 && !error.fields.reason;
    if (error.fields.type && (error.status === 404 || isFinished)) return "ended";
    throw error;
  }
};

const describeResults = (action, statuses, total) => {
  const number = (status) => statuses.filter((each) => each === status).length;
  const changed = number("done");
  const headline = `${changed === total ? "" : `${count(changed)} of `}${pluralize(total, "job was", "jobs were")} ${action.done}.`;
  const reasons = Object.entries(UNCHANGED).filter(([status]) => number(status) > 0);
  const rest = total - statuses.length;
  return [headline, ...reasons.map(([status, text]) => `${count(number(status))} ${text}.`), rest > 0 && `The action stopped before ${count(rest)} had a result.`].filter(Boolean).join(" ");
};

/**
 * After confirmation, apply the action. Returns the sentence on its results, or null if it has sent nothing.
 *
 * find: gets `{onProgress, stopped}`, and returns `{jobs, notes}`. The notes say why jobs may be missing.
 * findAgain: gets jobs of one queue and the same object, and returns the jobs of that queue that now have their state.
 * handlerFilter: the text with which the jobs were searched, or "".
 */
export const runJobAction = async (action, { find, findAgain, handlerFilter }) => {
  let groups = [];
  /** The requests that the user has confirmed, without those that have a response. Null before the confirmation. */
  let pending = null;
  const statuses = [];
  const sentIds = new Set();
  const sendOnce = idempotentSender();
  const chosen = () => groups.filter((group) => group.isChosen).flatMap((group) => group.jobs);

  const choices = h("fieldset", { class: "job-groups", "aria-label": "Jobs by queue and handler" });
  const summary = h("div");
  const notes = h("div");
  const showSummary = () => {
    const jobs = chosen();
    render(summary, h("p", { role: "status" }, h("strong", {}, `${pluralize(jobs.length, "job")} will be ${action.done}.`)), action.word && errorList(jobs.map(currentError)));
  };
  const choice = (group) => {
    const toggle = (event) => {
      group.isChosen = event.target.checked;
      showSummary();
    };
    const handler = group.handler ? h("bdi", {}, showBidiControls(group.handler)) : "unknown handler";
    return h("label", { class: "checkbox" }, h("input", { type: "checkbox", checked: group.isChosen, input: toggle }), h("span", {}, h("strong", {}, `${count(group.jobs.length)} × `), handler, ` in ${group.queue}`, group.isSpared && ", released by a worker"));
  };

  const prepare = async (progress) => {
    const found = await find(progress);
    const allowed = found.jobs.filter((job) => action.mayAct(job.queue));
    const refused = found.jobs.filter((job) => !action.mayAct(job.queue));
    const refusedQueues = [...new Set(refused.map((job) => job.queue))].join(", ");
    const texts = [...found.notes, refused.length > 0 && `Left out, because the token may not change them: ${pluralize(refused.length, "job")} in ${refusedQueues}.`];

    groups = toGroups(action, allowed, handlerFilter);
    render(choices, groups.map(choice));
    render(notes, texts.filter(Boolean).map((text) => h("p", { class: "quiet" }, text)));
    showSummary();
    return action.question;
  };
  /** Return the status of each job of the request, which is sent only for those that are `wanted`. */
  const sendFor = async (item, wanted) => {
    const ids = item.body.ids.filter((id) => wanted.has(id));
    const skipped = item.body.ids.filter((id) => !wanted.has(id)).map((id) => (sentIds.has(id) ? "unknown" : "changed"));
    if (!ids.length) return skipped;

    for (const id of ids) sentIds.add(id);
    const { results } = await sendOnce({ ...item, body: { ids } });
    return [...skipped, ...results.map((result) => result.status)];
  };
  const send = async (requests, progress) => {
    /** The chosen jobs of a queue -> the ids of those that may still be changed. Each attempt checks them again. */
    const checked = new Map();
    const wantedIds = async ({ members = [] }) => {
      if (!checked.has(members)) checked.set(members, unchangedIds(members, action === ACTIONS.delete ? await findAgain(members, progress) : members));
      return checked.get(members);
    };

    choices.disabled = true;
    pending ??= requests;
    while (pending.length && !progress.stopped) {
      const wanted = await wantedIds(pending[0]);
      if (progress.stopped) break;

      if (action.route) statuses.push(...(await sendFor(pending[0], wanted)));
      else statuses.push(await cancelIfRunning(pending[0]));
      pending.shift();
      progress.onProgress(`${count(statuses.length)} of ${pluralize(chosen().length, "job")}`);
    }
    return statuses;
  };
  await requestDialog({
    title: "Finding the jobs …",
    text: action.text,
    button: action.button ?? action.title,
    fields: [choices, summary, notes],
    name: action.word,
    buildRequest: () => requestsOf(action, chosen()),
    risks: action === ACTIONS.delete && { find: () => stoppedGroupSentences(chosen()), consent: STOP_CONSENT },
    prepare,
    send,
  });

  if (pending === null) return null;
  return describeResults(action, statuses, chosen().length);
};
