// Dialogs that redrive all dead letters of a queue, or move its ready messages to another queue.
//
// The route for both is the same: with a target, it moves every ready message. So no dialog about dead letters moves other messages without consent.

import { deadLetterQueueOf, deadLetterSources, formatEstimate, messageCount } from "./dead_letter_counts.js";
import { field, notice, requestDialog } from "./dialog.js";
import { h, render } from "./dom.js";
import { count, pluralize } from "./format.js";
import { pausedGroupSentences, stoppedGroupSentences } from "./group_stop_notes.js";
import { get, idempotentSender, path } from "./http.js";
import { runBulkAction } from "./message_actions.js";
import { may } from "./permissions.js";
import { INTEGER, amountField, checkedName } from "./typed_fields.js";

/** Describe the groups that stay stopped if these dead letters go to the queue `to`. */
const strandedGroups = (counts, to) => {
  const leaving = Object.keys(counts?.origins ?? {}).filter((origin) => origin !== to);
  return stoppedGroupSentences(leaving.map((origin) => ({ origin })));
};

const RATE = amountField("Messages a second", "messages_per_second", INTEGER);

const redriveRequest = (name, label, values) => ({
  method: "POST",
  path: path`v1/queues/${name}/redrive`,
  body: { ...(values.to && { to: checkedName(label, values.to) }), messages_per_second: RATE.read(values) ?? undefined },
});

/** Return `{origins, estimated}` of the dead letters in a queue, or null if they cannot be counted, as without the scope `read`. */
const readOrigins = (name) => (may("read", name) ? get(path`v1/queues/${name}/origins`).catch(() => null) : null);

/** Return `{stats, counts, dead, others}`: the numbers of the dead letters in a queue, and of its other messages. Both are null if they are unknown. */
const countContents = async (name) => {
  const [stats, counts] = await Promise.all([get(path`v1/queues/${name}/stats`), readOrigins(name)]);
  if (!counts) return { stats, counts, dead: null, others: null };

  const numbers = Object.values(counts.origins);
  const dead = numbers.reduce((sum, number) => sum + number, 0);
  const roundingError = counts.estimated ? numbers.length : 0;
  const others = messageCount(stats) - dead;
  return { stats, counts, dead, others: others > roundingError ? others : 0 };
};

/** Redrive the dead letters that the queue `name` holds, in the background. */
export const redriveAll = (name) => {
  const notes = h("div");
  const prepare = async () => {
    const { stats, counts, dead, others } = await countContents(name);
    if (dead === null) {
      render(notes, h("p", {}, `The dead letters among its ${pluralize(stats.ready, "ready message")} could not be counted.`));
      return `Redrive the dead letters in ${name}?`;
    }

    const busy = stats.leased + stats.delayed;
    const sentences = [
      others > 0 && `${pluralize(others, "other message has", "other messages have")} no queue to return to.`,
      busy > 0 && `${pluralize(busy, "leased or delayed message stays", "leased or delayed messages stay")}.`,
    ];
    render(notes, sentences.filter(Boolean).map((sentence) => h("p", {}, sentence)));
    return `Redrive ${formatEstimate(dead, counts.estimated)} ${dead === 1 ? "dead letter" : "dead letters"} in ${name}?`;
  };
  const findRisks = async ({ body: { to } }) => {
    if (!to) return [];

    const { counts, others } = await countContents(name);
    const strangers = others === null ? "any messages that are no dead letters" : pluralize(others, "message that is no dead letter", "messages that are no dead letters");
    const stops = await strandedGroups(counts, to);
    return others === 0 ? stops : [`With a target, the redrive also moves ${strangers}.`, ...stops];
  };
  return requestDialog({
    title: "Counting the dead letters …",
    text: "They return to the queues that they came from, in the background.",
    button: "Start",
    fields: [notes, field("To another queue", "to", { placeholder: "their original queues" }), RATE.input(null, { placeholder: "no limit" })],
    prepare,
    buildRequest: (values) => redriveRequest(name, "To another queue", values),
    risks: { find: findRisks, consent: "Move them anyway" },
    send: idempotentSender(),
  });
};

/** The dead-letter queue may be shared, so the queue's own dead letters are selected by their origin. */
const redriveOwn = async (name, settings) => {
  const dlq = deadLetterQueueOf(settings);
  if (!may("read", dlq) || !may("admin", dlq)) return notice(`The dead letters of ${name} are in ${dlq}. To redrive them, the token needs read and admin on that queue.`);

  const skipped = settings.strict_order ? " Jobs that you have skipped run too, at the end of their groups." : "";
  return runBulkAction(dlq, "redrive", {
    messages: [],
    cursor: "",
    by: { state: "ready", text: "", origin: name },
    text: `These are the dead letters of ${name}, which wait in ${dlq}. No other message moves.${skipped}`,
    ifNone: `${name} has no dead letters in ${dlq}.`,
  });
};

/** Redrive the dead letters that the queue holds, if it is a dead-letter queue, and otherwise its own. */
export const redriveDeadLetters = async (name) => {
  const view = location.hash;
  const [settings, counts] = await Promise.all([get(path`v1/queues/${name}`), readOrigins(name)]).catch((error) => [notice(error.message)]);
  if (!settings || location.hash !== view) return;

  // The list of queues lacks a source that was deleted, or that the token may not see.
  const holdsSome = counts ? Object.keys(counts.origins).length > 0 : name.endsWith(".dead");
  await (holdsSome || deadLetterSources(name).length ? redriveAll(name) : redriveOwn(name, settings));
};

export const moveReadyMessages = (name) =>
  requestDialog({
    title: "Counting the messages …",
    text: "They go to the end of the other queue, in the background, and get new ids. So do those that arrive before you confirm. Leased and delayed messages stay, and so do the jobs of groups with a strict order.",
    button: "Move",
    fields: [field("To the queue", "to", { required: true }), RATE.input(null, { placeholder: "no limit" })],
    async prepare() {
      const { ready } = await get(path`v1/queues/${name}/stats`);
      return `Move ${count(ready)} ready ${ready === 1 ? "message" : "messages"} out of ${name}?`;
    },
    buildRequest: (values) => redriveRequest(name, "To the queue", { ...values, to: values.to || "QUEUE" }),
    risks: { find: async ({ body }) => [...(await strandedGroups(await readOrigins(name), body.to)), ...(await pausedGroupSentences(name))], consent: "Move them anyway" },
    send: idempotentSender(),
  });
