// The Schedules view: lists schedules with their next ticks and latest runs, and can create, run, pause and delete them.

import { field, notice, requestDialog } from "./dialog.js";
import { actionTable, h, render } from "./dom.js";
import { count, duration, time } from "./format.js";
import { getAll, idempotentSender, path, putIfMissing } from "./http.js";
import { queueLink, topicLink } from "./links.js";
import { bodyFields, readBody } from "./message_form.js";
import { may } from "./permissions.js";
import { poll } from "./polling.js";
import { scheduleRuns } from "./schedule_runs.js";
import { disableIfGone, stableRows } from "./freeze_rows_on_hover.js";

const times = (schedule) => (schedule.cron ? `${schedule.cron} (${schedule.time_zone})` : `every ${duration(schedule.interval_seconds)}`);

const relativeTime = (milliseconds) => {
  if (!milliseconds) return "–";
  const seconds = Math.round((milliseconds - Date.now()) / 1000);
  return h("time", { title: time(milliseconds) }, seconds > 0 ? `in ${duration(seconds)}` : `${duration(-seconds)} ago`);
};

const nextTime = (milliseconds) => (milliseconds && milliseconds < Date.now() + 1000 ? "due" : relativeTime(milliseconds));

export const schedules = () => {
  let items = [];
  const runs = scheduleRuns(() => show());
  const notes = h("div");
  const list = h("div", { class: "scroll", tabindex: "0", role: "region", "aria-label": "Schedules" });
  const stable = stableRows(() => list, (schedule) => schedule.name);
  const act = (dialogOptions, schedule) => async () => {
    const response = await requestDialog(dialogOptions(schedule));
    if (!response) return;
    if (response.duplicate) notice("Nothing was sent: an earlier run still holds the schedule's dedup id.");
    runs.forget(schedule?.name);
  };
  const runNow = (schedule) => ({
    title: `Run ${schedule.name} now?`,
    text: "Sends its message once more. The next scheduled run does not change.",
    button: "Run now",
    buildRequest: () => ({ method: "POST", path: path`v1/schedules/${schedule.name}/run` }),
    send: idempotentSender(),
  });
  const pause = (schedule) => ({
    title: `${schedule.paused ? "Resume" : "Pause"} ${schedule.name}?`,
    button: schedule.paused ? "Resume" : "Pause",
    buildRequest: () => ({ method: "POST", path: path`v1/schedules/${schedule.name}/${schedule.paused ? "resume" : "pause"}`, body: {} }),
  });
  const remove = (schedule) => ({
    title: `Delete ${schedule.name}?`,
    button: "Delete the schedule",
    name: schedule.name,
    buildRequest: () => ({ method: "DELETE", path: path`v1/schedules/${schedule.name}` }),
    send: idempotentSender(),
  });
  const create = () => ({
    title: "New schedule",
    button: "Create",
    fields: [
      field("Name", "name", { required: true }),
      field("Cron", "cron", { placeholder: "30 2 * * *", required: true }),
      field("Time zone", "time_zone", { value: Intl.DateTimeFormat().resolvedOptions().timeZone }),
      field("Queue", "queue", { required: true }),
      ...bodyFields(),
    ],
    buildRequest: (values) => ({
      method: "PUT",
      path: path`v1/schedules/${values.name || "NAME"}`,
      body: { cron: values.cron, time_zone: values.time_zone, queue: values.queue, message: readBody(values) },
    }),
    send: (built, progress) => putIfMissing(built, progress, ({ name }) => `There is a schedule ${name} already. Check it in the list before you create another.`),
  });
  const row = (schedule) =>
    h(
      "tr",
      { "data-key": schedule.name },
      h("td", {}, schedule.name, schedule.paused && h("span", { class: "note look" }, "paused")),
      h("td", { class: "latest-runs" }, runs.cell(schedule)),
      h("td", {}, times(schedule)),
      h("td", {}, schedule.queue ? queueLink(schedule.queue) : topicLink(schedule.topic)),
      h("td", {}, schedule.left === 0 ? "ended" : nextTime(schedule.next_at_ms), schedule.left > 0 && h("small", {}, `${count(schedule.left)} left`)),
      h("td", {}, relativeTime(schedule.last_at_ms), schedule.failure && h("small", { class: "problem" }, schedule.failure)),
      h("td", { class: "number" }, count(schedule.ticks), schedule.skipped > 0 && h("small", {}, `${count(schedule.skipped)} skipped`)),
      h(
        "td",
        {},
        may("produce", schedule.queue ?? schedule.topic) && h("button", { class: "link", click: act(runNow, schedule) }, "Run now"),
        may("admin", schedule.name) && [
          h("button", { class: "link", click: act(pause, schedule) }, schedule.paused ? "Resume" : "Pause"),
          h("button", { class: "link", click: act(remove, schedule) }, "Delete"),
        ],
      ),
    );
  const load = async ({ isCurrent }) => {
    const loaded = await getAll("schedules");
    if (!isCurrent()) return;

    items = loaded;
    show();
    runs.refresh(items);
  };
  const show = () => {
    render(notes, runs.notes().map((note) => h("p", { class: "quiet" }, note)));
    const rows = stable.stabilize(items);
    const columns = { Schedule: "", "Latest runs": "", Times: "", To: "", Next: "", Last: "", Ticks: "number", Actions: "" };
    render(
      list,
      rows.length
        ? actionTable(columns, rows.map((schedule) => disableIfGone(row(schedule), stable.isGone(schedule))))
        : h("p", { class: "quiet" }, "There are no schedules. A schedule enqueues a message at set times."),
    );
  };
  poll(list, load, { onError: (error) => render(list, error.message) });
  return {
    title: "Schedules",
    actions: [may("admin", "") && h("button", { class: "main", click: act(create) }, "New schedule")],
    element: h("div", {}, list, notes),
    close: runs.close,
  };
};
