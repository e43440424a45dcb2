// The dialogs that create and edit a schedule.

import { field, requestDialog } from "./dialog.js";
import { h } from "./dom.js";
import { path, putIfMissing, request } from "./http.js";
import { RawJson, encode, rawMembersOf, rawObject } from "./lossless_json.js";
import { bodyFields, headerFields, readEditedBody, readMessage } from "./message_form.js";
import { KIND, taskField, taskRisks } from "./task_field.js";
import { DURATION, INTEGER, amountField, checkedName } from "./typed_fields.js";

/** The attributes with which `raftq apply` and `@worker.schedule` mark their schedules. The form hides and keeps them. */
const FILE_MARK = "raftq_file";
const WORKER_MARK = "raftq_declared";

const INTERVAL = amountField("Interval", "interval_seconds", DURATION);
const REPEAT = amountField("Ticks until the schedule ends", "repeat", INTEGER);
const OVERLAPS = [["", "send the message"], ["done", "skip the tick"], ["leased", "skip the tick, unless that run has started"]];
const MISSED = [["one", "send one message for all of them"], ["skip", "skip them"]];

/** Return `{label, isWorker, warning}` if a file or a worker's code owns the schedule, and else null. */
export const ownerOf = (schedule) => {
  const attributes = rawMembersOf(schedule.message.attributes);
  if (attributes.has(FILE_MARK)) {
    const file = JSON.parse(attributes.get(FILE_MARK).text);
    return { label: `from the file ${file}`, isWorker: false, warning: `It belongs to the file named “${file}”. The next “raftq apply” restores it as the file defines it, so change the file too.` };
  }
  if (!attributes.has(WORKER_MARK)) return null;
  return { label: "from a worker's code", isWorker: true, warning: "A worker declares it with @worker.schedule. The next worker that starts restores it as the code defines it, so change the code too." };
};

/** Split a message's attributes into its task, its marks, and the attributes that the form shows. */
const splitAttributes = (message) => {
  const shown = rawMembersOf(message?.attributes ?? new RawJson("{}"));
  const kind = JSON.parse(shown.get(KIND)?.text ?? "null");
  const task = typeof kind === "string" ? kind : "";
  const marks = [...shown].filter(([name]) => name === FILE_MARK || name === WORKER_MARK);

  if (task) shown.delete(KIND);
  for (const [name] of marks) shown.delete(name);
  return { task, marks, shown: rawObject(shown) };
};

const scheduleFields = (schedule) => {
  const { task, shown } = splitAttributes(schedule?.message);
  const tasks = taskField(schedule?.queue ?? "", task);
  const zone = schedule?.time_zone ?? Intl.DateTimeFormat().resolvedOptions().timeZone;
  return [
    h(
      "div",
      { class: "field-row" },
      field("Cron", "cron", { value: schedule?.cron, placeholder: "30 2 * * *" }),
      field("Time zone", "time_zone", { value: zone }),
      INTERVAL.input(schedule?.interval_seconds, { placeholder: "instead of cron, as 5m" }),
    ),
    h(
      "div",
      { class: "field-row" },
      field("Queue", "queue", { value: schedule?.queue, input: (event) => tasks.offerTasksOf(event.target.value) }),
      field("Topic", "topic", { value: schedule?.topic, placeholder: "instead of a queue" }),
    ),
    tasks.element,
    bodyFields(schedule?.message, "define_schedule"),
    headerFields(schedule && { ...schedule.message, attributes: shown }),
    field("While the last run is unfinished", "dedup_until", { options: OVERLAPS, value: schedule?.message.dedup_until ?? "" }),
    field("Ticks that an outage has missed", "missed", { options: MISSED, value: schedule?.missed ?? "one" }),
    REPEAT.input(schedule?.repeat, { placeholder: "never" }),
  ];
};

const readTimes = (values) => {
  const interval = INTERVAL.read(values);
  const cron = values.cron.trim();
  if (Boolean(cron) === (interval !== null)) throw new Error("Fill in either Cron or Interval.");
  return cron ? { cron, time_zone: values.time_zone.trim() || "UTC" } : { interval_seconds: interval };
};

const readTarget = ({ queue, topic }) => {
  if (Boolean(queue) === Boolean(topic)) throw new Error("Fill in either Queue or Topic.");
  return queue ? { queue: checkedName("Queue", queue) } : { topic: checkedName("Topic", topic) };
};

/** Return the definition without its pause. `body` replaces the body of the form. */
const readDefinition = (values, body) => ({
  ...readTimes(values),
  ...readTarget(values),
  missed: values.missed,
  ...(values.repeat.trim() && { repeat: REPEAT.read(values) }),
  message: { ...readMessage(values, body), ...(values.dedup_until && { dedup_until: values.dedup_until }) },
});

const failingTicks = ({ queue, message }) => (queue ? taskRisks(queue, message) : []);

export const createSchedule = () =>
  requestDialog({
    title: "New schedule",
    button: "Create",
    fields: [field("Name", "name", { required: true }), scheduleFields(null)],
    buildRequest: (values) => ({ method: "PUT", path: path`v1/schedules/${checkedName("Name", values.name || "NAME")}`, body: readDefinition(values) }),
    risks: { find: ({ body }) => failingTicks(body), consent: "Create it anyway" },
    send: (built, progress) => putIfMissing(built, progress, ({ name }) => `There is a schedule ${name} already. Check it in the list before you create another.`),
  });

const definitionText = ({ cron, time_zone: zone, interval_seconds: interval, queue, topic, missed, repeat, message }) => encode([cron, zone, interval, queue, topic, missed, repeat, message]);

/** A definition replaces the whole schedule, so the request repeats all that the form does not show. */
export const editSchedule = (schedule) => {
  const target = path`v1/schedules/${schedule.name}`;
  const owner = ownerOf(schedule);
  const { message } = schedule;
  let before = null;

  const buildRequest = (values) => {
    before ??= values;
    const isBodyEdited = values.body !== before.body || values.format !== before.format;
    const body = isBodyEdited ? readEditedBody(values, message) : { body: message.body, encoding: message.encoding };
    const group = values.group === before.group ? message.group : values.group; // a field drops line breaks
    const definition = readDefinition({ ...values, group }, body);

    const attributes = new Map([...rawMembersOf(definition.message.attributes ?? new RawJson("{}")), ...splitAttributes(message).marks]);
    const hidden = { attributes: rawObject(attributes), delay_seconds: message.delay_seconds ?? undefined, replace_key: message.replace_key ?? undefined };
    return { method: "PUT", path: target, body: { ...definition, message: { ...definition.message, ...hidden }, ...(schedule.paused && { paused: true }) } };
  };
  const findRisks = async ({ body }) => {
    const stopsWorkers = owner?.isWorker && body.queue !== schedule.queue;
    const restartsCount = schedule.repeat && body.repeat && body.repeat !== schedule.repeat;

    const risks = [];
    if (restartsCount) risks.push(`It ticks ${body.repeat} more times, whatever it has sent already.`);
    if (stopsWorkers) risks.push(`A worker that declares this schedule for ${schedule.queue} will refuse to start.`);
    return [...risks, ...(await failingTicks(body))];
  };
  /** Whether an attempt may have saved the schedule, although its response was lost. */
  let hasSent = false;
  const send = async ({ body }, progress) => {
    const current = await request("GET", target);
    if (!hasSent && definitionText(current) !== definitionText(schedule)) throw new Error(`Nothing was saved, because ${schedule.name} has changed meanwhile. Cancel, and edit it again.`);
    if (progress.stopped) return null;

    hasSent = true;
    return request("PUT", target, { ...body, paused: current.paused || undefined }).catch((error) => {
      hasSent = error.status === 0;
      throw error;
    });
  };
  return requestDialog({
    title: `Edit ${schedule.name}`,
    text: "Its counts and a pause stay, and so does its next tick, unless you change its times.",
    button: "Save",
    fields: [owner && h("p", { class: "level look" }, owner.warning), scheduleFields(schedule)],
    buildRequest,
    risks: { find: findRisks, consent: "Save it anyway" },
    send,
  });
};
