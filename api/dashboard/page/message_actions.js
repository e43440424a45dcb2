// Actions on messages: cancel one, or delete, redrive, move or make ready the selected messages, or all matches of a search.

import { field, notice, requestDialog } from "./dialog.js";
import { h, render } from "./dom.js";
import { count, pluralize } from "./format.js";
import { stoppedGroupSentences } from "./group_stop_notes.js";
import { idempotentSender, path, unlessMissing } from "./http.js";
import { describeSearch, findMessages, isMessageId, readMessage } from "./message_search.js";
import { isRetry, lastError, originOf } from "./message_state.js";
import { may } from "./permissions.js";
import { checkedName } from "./typed_fields.js";

/** Number of message ids in one request. */
const IDS_PER_REQUEST = 500;
/** Maximum number of different errors that are shown before a destructive action. */
const ERRORS_MAX = 20;

/**
 * Action -> its title, its past participle, its extra fields, the message states that it is offered for, and whether it is destructive. `route` is
 * given if it differs from the action, and `only` if the action skips some of the messages. With `isRechecked`, `only` is tested again after the confirmation.
 */
export const ACTIONS = {
  redrive: { title: "Redrive", done: "redriven", only: (message) => Boolean(message.dead_letter), fields: () => [field("To another queue", "to", { placeholder: "their original queues" })] },
  move: { title: "Move", done: "moved", route: "redrive", fields: () => [h("p", {}, "They go to the end of the other queue, and get new ids."), field("To the queue", "to", { required: true })] },
  retry: { title: "Retry", done: "made ready", route: "ready", only: isRetry, isRechecked: true, fields: () => [h("p", {}, "Only retries run now. Scheduled jobs and waits for signals stay.")], states: ["delayed"] },
  ready: { title: "Make ready", done: "made ready", fields: () => [h("p", {}, "A message that waits for a signal times out.")], states: ["delayed"] },
  delete: { title: "Delete", done: "deleted", danger: true },
};

/** Status of a message that an action has not changed -> why. */
const UNCHANGED = {
  gone: "had left the queue",
  leased: "had started to run",
  stays: "had no queue to return to, or had to keep a place in a strict order",
  waiting: "waited for a signal",
};

/** Say why an action has left a message with this status unchanged. */
export const unchangedText = (status) => UNCHANGED[status] ?? status;

/** Return the sentences on the stopped groups that wait for these messages. With `target`, the messages go to that queue. */
export const abandonedGroups = (messages, target) =>
  stoppedGroupSentences(messages.filter((message) => originOf(message) !== target).map((message) => ({ origin: originOf(message), group: message.group ?? null })));

export const STOP_CONSENT = "Leave the groups stopped";

const toChunks = (ids) => Array.from({ length: Math.ceil(ids.length / IDS_PER_REQUEST) }, (_, index) => ids.slice(index * IDS_PER_REQUEST, (index + 1) * IDS_PER_REQUEST));

/** Return the requests that apply the action of this `route` to the ids. */
export const requestsFor = (queue, route, ids, more = {}) =>
  toChunks(ids).map((chunk) => ({ method: "POST", path: path`v1/queues/${queue}/messages/${route}`, body: { ids: chunk, ...more } }));

/** Sort ids of one queue by their age. A redrive must keep the order of a group, whatever the order of the list. */
export const oldestFirst = (ids) => ids.toSorted((a, b) => a.split("-")[2] - b.split("-")[2]);

/** Return the text without its numbers, except those that may be HTTP error codes. */
export const shapeOf = (text) => text.replace(/\w*\d\w*/g, (word) => (/^[45]\d\d$/.test(word) ? word : "#"));

/** List the different errors with their counts. One text of each shape comes first, so that similar texts hide no other. */
export const errorList = (errors) => {
  const counts = new Map();
  for (const error of errors) counts.set(error, (counts.get(error) ?? 0) + 1);
  if (![...counts.keys()].some(Boolean)) return null;
  const seen = new Map();
  const withRank = ([error, number]) => [error, number, seen.set(shapeOf(error), (seen.get(shapeOf(error)) ?? 0) + 1).get(shapeOf(error))];
  const sorted = [...counts].sort((a, b) => b[1] - a[1]).map(withRank).sort((a, b) => a[2] - b[2]);
  const rest = sorted.slice(ERRORS_MAX);
  const item = (number, text) => h("li", {}, h("strong", {}, `${count(number)} × `), text);
  return h(
    "ul",
    { class: "plain errors", "aria-label": "Their errors" },
    sorted.slice(0, ERRORS_MAX).map(([error, number]) => item(number, error || "no error")),
    rest.length > 0 && item(rest.reduce((sum, [, number]) => sum + number, 0), `with ${pluralize(rest.length, "other text")}`),
  );
};

/** The kinds of messages that can have a failure reason. A message keeps its reason after a release or a redrive, although its job may be healthy. */
const KINDS = {
  dead: { isFailed: true, one: "dead letter", many: "dead letters" },
  retry: { isFailed: true, one: "job that waits for a retry", many: "jobs that wait for a retry" },
  running: { isFailed: false, one: "running job", many: "running jobs" },
  released: { isFailed: false, one: "job that a worker has released", many: "jobs that a worker has released" },
  copy: { isFailed: false, one: "job that has not run since it was redriven or copied", many: "jobs that have not run since they were redriven or copied" },
};

const kindOf = (message) => {
  if (message.state === "leased") return KINDS.running;
  if (message.dead_letter) return KINDS.dead;
  if (!message.deliveries) return KINDS.copy;
  if (message.released) return KINDS.released;
  // A ready message does not show whether its release or its failure came last.
  if (message.state === "ready" && message.deliveries > message.failures) return KINDS.released;
  return KINDS.retry;
};

const isFailed = (message) => kindOf(message).isFailed;

/** Return what the confirmation of a deletion stands for. A retry that has become due is the same retry. */
const conditionOf = (message) => [message.id, kindOf(message).one, isFailed(message) || message.state, Boolean(message.waiting), shapeOf(lastError(message))].join(" ");

/** Return the messages with these ids, without those that no longer exist. */
const readMessages = async (queue, ids) => {
  const messages = [];
  for (const id of ids) messages.push(await unlessMissing(readMessage(queue, id)));
  return messages.filter(Boolean);
};

/** Return whether the message still exists, but is no longer as it was shown. */
export const hasChanged = async (queue, shown) => (await readMessages(queue, [shown.id])).some((current) => conditionOf(current) !== conditionOf(shown));

const kindCounts = (label, messages) => {
  const counts = Object.values(KINDS).map((kind) => [kind, messages.filter((message) => kindOf(message) === kind).length]);
  const parts = counts.filter(([, number]) => number > 0).map(([kind, number]) => pluralize(number, kind.one, kind.many));
  return parts.length > 0 && h("p", {}, h("strong", {}, label), ` ${parts.join(", ")}.`);
};

/** Say which of the messages a deletion of the failed ones takes, and which it keeps. */
const deletionSummary = (messages) => [kindCounts("Deletes:", messages.filter(isFailed)), kindCounts("Keeps:", messages.filter((message) => !isFailed(message)))];

/** Count the jobs that are listed with an error, but may still succeed. */
const liveJobsWarning = (messages) => kindCounts("The matches include jobs that have not failed for good:", messages.filter((message) => message.nack_reason && !message.dead_letter));

/**
 * After confirmation, apply the action to the `messages`. If `cursor` is not null, also include the matches of the search `by` from that cursor
 * on ("" is the beginning). With `autoSubmit`, the dialog only shows the progress. With `onlyFailed`, a deletion takes only the
 * matches that are dead letters or wait for a retry. No deletion takes a message that has changed since it was shown. `text` replaces the
 * description of the messages, and `ifNone` is shown instead of a question if the search finds none. Returns whether it has tried any message.
 */
export const runBulkAction = async (queue, action, { messages: listed, cursor, by: search, selected, autoSubmit, onlyFailed, text, ifNone }) => {
  const { title, done, fields, danger, isRechecked, route = action, only = () => true } = ACTIONS[action];
  const isTarget = onlyFailed ? isFailed : only;
  const idsOf = (messages) => {
    const ids = messages.filter(isTarget).map((item) => item.id);
    return search.newest ? oldestFirst(ids) : ids;
  };
  let shown = listed;
  let targets = idsOf(listed);
  const preview = (messages) => danger && [onlyFailed ? deletionSummary(messages) : liveJobsWarning(messages), errorList(messages.filter(isTarget).map(lastError))];
  const errors = h("div", {}, cursor === null && preview(listed));
  const headline = () => `${title} ${pluralize(targets.length, "message")}?`;
  const findRest = async (progress) => {
    const onProgress = (messages) => {
      progress.onProgress(`${pluralize(targets.length + messages.length, "message")} found so far`);
      return !progress.stopped;
    };
    const found = findMessages(queue, search, { cursor, limit: Infinity, onProgress });
    const rest = await (ifNone ? unlessMissing(found) : found); // the first dead letter creates its queue
    shown = [...listed, ...(rest?.messages ?? [])];
    targets = idsOf(shown);
    if (ifNone && !targets.length) throw new Error(ifNone);
    render(errors, preview(shown));
    return headline();
  };
  /** Return the ids that may still be changed. Retries keep running while the dialog is open. */
  const currentTargets = async (progress) => {
    const mayBeStale = danger || (isRechecked && !autoSubmit);
    if (!mayBeStale) return new Set(targets);
    progress.onProgress("Checking the messages again");
    const missing = new Set(targets);
    let checked = 0;
    const onProgress = (messages) => {
      for (; checked < messages.length; checked += 1) missing.delete(messages[checked].id);
      return missing.size > 0 && !progress.stopped;
    };
    const areNamed = selected || isMessageId(search.text);
    const found = areNamed ? await readMessages(queue, targets) : (await findMessages(queue, search, { limit: Infinity, onProgress })).messages;

    const confirmed = new Set(shown.map(conditionOf));
    return new Set(idsOf(found.filter((message) => !danger || confirmed.has(conditionOf(message)))));
  };
  const describe = () => {
    const noun = action === "redrive" ? "dead letters" : "messages";
    if (selected) return `The selected ${noun} of ${queue}.`;
    return describeSearch(queue, search, onlyFailed ? "dead letters and waiting retries" : noun);
  };
  const findRisks = ([first]) => (danger || first?.body.to ? abandonedGroups(shown.filter(isTarget), first?.body.to) : []);
  const results = [];
  const sendOnce = idempotentSender();
  const response = await requestDialog({
    title: cursor === null ? headline() : `${title} all messages found?`,
    text: text ?? describe(),
    button: title,
    fields: [errors, fields?.()],
    name: danger ? queue : null,
    buildRequest: (values) => requestsFor(queue, route, targets, values.to ? { to: checkedName("The other queue", values.to) } : {}),
    risks: { find: findRisks, consent: STOP_CONSENT },
    prepare: cursor === null ? null : findRest,
    autoSubmit,
    send: async (requests, progress) => {
      const current = await currentTargets(progress);
      for (const item of requests.slice(results.length / IDS_PER_REQUEST)) {
        if (progress.stopped) break;
        const ids = item.body.ids.filter((id) => current.has(id));
        if (ids.length) results.push(...(await sendOnce({ ...item, body: { ...item.body, ids } })).results);
        results.push(...item.body.ids.filter((id) => !current.has(id)).map((id) => ({ id, status: "skipped" })));
        progress.onProgress(`${count(results.length)} of ${count(targets.length)} messages`);
      }
      return results;
    },
  });
  if (response && !targets.length) notice("No message matches now, so nothing was changed.");
  if (!results.length) return false;
  const changed = results.filter((item) => item.status === "done").length;
  const all = pluralize(targets.length, "message was", "messages were");
  const numbers = Object.keys(UNCHANGED).map((status) => [status, results.filter((item) => item.status === status).length]);
  const reasons = numbers.filter(([, number]) => number > 0).map(([status, number]) => ` ${count(number)} ${UNCHANGED[status]}.`);
  const explanation = results.some((item) => item.status === "skipped") ? " Some have run again, changed or left the queue meanwhile." : "";
  notice(`${changed === targets.length ? "" : `${count(changed)} of `}${all} ${done}.${reasons.join("")}${explanation}`);
  return true;
};

const mayCancel = (queue) => may("consume", queue) || may("cancel", queue);

/** Return the button that cancels a live message, if the token may do so. */
export const cancelMessageButton = (queue, message) => {
  const cancel = async () => {
    await requestDialog({
      title: `Cancel ${message.id}?`,
      text: message.state === "leased" ? "Its worker is told to stop. If it does not, it may still finish the work." : "The message is removed from its queue, and no worker gets it.",
      button: "Cancel the message",
      buildRequest: () => ({ method: "POST", path: path`v1/queues/${queue}/messages/${message.id}/cancel`, body: {} }),
    });
  };
  return !message.cancelled && mayCancel(queue) && h("button", { type: "button", class: "cancel", click: cancel }, "Cancel the message");
};

/** Return the button that cancels the later steps of a message's `history`, if one of them waits or runs. */
export const cancelChainButton = (history) => {
  const cancel = async () => {
    const response = await requestDialog({
      title: `Cancel the chain of ${history.now_id}?`,
      text: "Its waiting steps are removed, and the workers of its running steps are told to stop. Its follow-ups with “when” set to “failed” or “always” are still sent.",
      button: "Cancel the chain",
      buildRequest: () => ({ method: "POST", path: `${path`v1/queues/${history.queue}/messages/${history.now_id}/cancel`}?chain=true`, body: {} }),
    });
    if (response?.state === "finished") notice("Nothing was cancelled: no step waits or runs, except error callbacks.");
  };
  const isUnfinished = (step) => ["ready", "delayed", "leased"].includes(step.state) && mayCancel(step.queue);
  return (history.chain ?? []).some(isUnfinished) && mayCancel(history.queue) && h("button", { type: "button", class: "cancel", click: cancel }, "Cancel the chain");
};
