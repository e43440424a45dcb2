// The Schedules view: lists schedules with their next ticks and latest runs, and can create, edit, run, pause and delete them.

import { notice, requestDialog } from "./dialog.js";
import { actionTable, h, render } from "./dom.js";
import { count, duration, pluralize, time } from "./format.js";
import { idempotentSender, path } from "./http.js";
import { summaryOf } from "./job_call.js";
import { queueLink, topicLink } from "./links.js";
import { compact, indented } from "./lossless_json.js";
import { may, mayCreate } from "./permissions.js";
import { poll } from "./polling.js";
import { createSchedule, editSchedule, ownerOf } from "./schedule_form.js";
import { scheduleRuns } from "./schedule_runs.js";
import { exactDuration } from "./units.js";
import { listVisible } from "./visible_lists.js";
import { disableIfGone, stableRows } from "./freeze_rows_on_hover.js";

const times = (schedule) => (schedule.cron ? `${schedule.cron} (${schedule.time_zone})` : `every ${exactDuration(schedule.interval_seconds)}`);

const relativeTime = (milliseconds) => {
  if (!milliseconds) return "–";
  const seconds = Math.round((milliseconds - Date.now()) / 1000);
  return h("time", { title: time(milliseconds) }, seconds > 0 ? `in ${duration(seconds)}` : `${duration(-seconds)} ago`);
};

const nextTime = (milliseconds) => (milliseconds && milliseconds < Date.now() + 1000 ? "due" : relativeTime(milliseconds));

const messageDetails = ({ message }) => {
  const { encoding, group, priority } = message;
  const attributes = compact(message.attributes);
  const facts = [encoding && `encoding: ${encoding}`, attributes !== "{}" && `attributes: ${attributes}`, group && `group: ${group}`, priority > 0 && `priority: ${priority}`];
  return h("details", { class: "scheduled" }, h("summary", {}, summaryOf(message)), h("pre", { tabindex: "0" }, [indented(message.body), ...facts.filter(Boolean)].join("\n")));
};

export const schedules = () => {
  let items = [];
  const runs = scheduleRuns(() => show());
  const notes = h("div");
  const list = h("div", { class: "scroll", tabindex: "0", role: "region", "aria-label": "Schedules" });
  const stable = stableRows(() => list, (schedule) => schedule.name);
  const open = (dialog, schedule) => async () => {
    const response = await dialog(schedule);
    if (!response) return;
    if (response.duplicate) notice("Nothing was sent: an earlier run still holds the schedule's dedup id.");
    else if (response.queues !== undefined) notice(response.id ? `Enqueued ${response.id}.` : `${pluralize(response.queues, "queue")} got it.`);
    runs.forget(schedule?.name);
  };
  const act = (dialogOptions, schedule) => open(() => requestDialog(dialogOptions(schedule)), schedule);
  const runNow = (schedule) => ({
    title: `Run ${schedule.name} now?`,
    text: "Sends its message once more. The next scheduled run does not change.",
    button: "Run now",
    buildRequest: () => ({ method: "POST", path: path`v1/schedules/${schedule.name}/run` }),
    send: idempotentSender(),
  });
  const pause = (schedule) => ({
    title: `${schedule.paused ? "Resume" : "Pause"} ${schedule.name}?`,
    text: schedule.paused ? "The ticks that fell into the pause are not made up for." : "It sends nothing until you resume it. The jobs that it has sent still run.",
    button: schedule.paused ? "Resume" : "Pause",
    buildRequest: () => ({ method: "POST", path: path`v1/schedules/${schedule.name}/${schedule.paused ? "resume" : "pause"}`, body: {} }),
  });
  const remove = (schedule) => ({
    title: `Delete ${schedule.name}?`,
    text: `The jobs that it has sent still run. ${ownerOf(schedule)?.warning ?? ""}`,
    button: "Delete the schedule",
    name: schedule.name,
    buildRequest: () => ({ method: "DELETE", path: path`v1/schedules/${schedule.name}` }),
    send: idempotentSender(),
  });
  const row = (schedule) =>
    h(
      "tr",
      { "data-key": schedule.name },
      h("td", {}, schedule.name, schedule.paused && h("span", { class: "note look" }, "paused"), ownerOf(schedule) && h("small", {}, ownerOf(schedule).label)),
      h("td", { class: "latest-runs" }, runs.cell(schedule)),
      h("td", {}, times(schedule)),
      h("td", {}, schedule.queue ? queueLink(schedule.queue) : topicLink(schedule.topic), messageDetails(schedule)),
      h("td", {}, schedule.left === 0 ? "ended" : nextTime(schedule.next_at_ms), schedule.left > 0 && h("small", {}, `${count(schedule.left)} left`)),
      h("td", {}, relativeTime(schedule.last_at_ms), schedule.failure && h("small", { class: "problem" }, schedule.failure)),
      h("td", { class: "number" }, count(schedule.ticks), schedule.skipped > 0 && h("small", {}, `${count(schedule.skipped)} skipped`)),
      h(
        "td",
        {},
        may("produce", schedule.queue ?? schedule.topic) && h("button", { class: "link", click: act(runNow, schedule) }, "Run now"),
        may("admin", schedule.name) && [
          may("produce", schedule.queue ?? schedule.topic) && h("button", { class: "link", click: open(editSchedule, schedule) }, "Edit"),
          h("button", { class: "link", click: act(pause, schedule) }, schedule.paused ? "Resume" : "Pause"),
          h("button", { class: "link", click: act(remove, schedule) }, "Delete"),
        ],
      ),
    );
  const load = async ({ isCurrent }) => {
    const loaded = await listVisible("schedules");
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
    actions: [mayCreate() && h("button", { class: "main", click: open(createSchedule) }, "New schedule")],
    element: h("div", {}, list, notes),
    close: runs.close,
  };
};
