// The Groups tab of a queue: the message counts of each group key, and the worker that holds its first message. Paused and blocked groups come first.

import { actionTable, h } from "./dom.js";
import { endLease } from "./end_leases.js";
import { age, count } from "./format.js";
import { get, path } from "./http.js";
import { revisionOf } from "./live_state.js";
import { editMessage } from "./message_edit.js";
import { may } from "./permissions.js";
import { polled, scrollRegion } from "./polling.js";
import { pauseText, skipFailed, togglePause } from "./queue_actions.js";
import { urlOf, withFilter } from "./routing.js";
import { disableIfGone, stableRows } from "./freeze_rows_on_hover.js";
import { deadLetterQueueNamed, deadLetterUrl, mayRedrive, redriveStoppedJob, stoppedJobs } from "./stopped_groups.js";

const PAGE_SIZE = 100;
/** Offer "End lease" only for leases at least this old. For short leases the button would vanish before it could be clicked. */
const END_BUTTON_DELAY_MS = 10000;

const COLUMNS = { Group: "", Ready: "number", Blocked: "number", Leased: "number", Delayed: "number", "Oldest lease": "", "Leased for": "number", Actions: "" };

export const groups = (queue) => {
  let pages = 1;
  /** Only a queue that limits its groups blocks them, and counts their delayed messages. Null until the settings have loaded. */
  let isLimited = null;
  const stable = stableRows(() => tab.element, (group) => group.group);
  const more = async () => {
    pages += 1;
    await tab.reload();
  };
  const resume = ({ group, pause }) => () => (pause.failed_message ? skipFailed(queue, group, pause.failed_message) : togglePause(queue, true, group));
  const messages = (filter) => withFilter(urlOf("queues", queue), { state: "any", ...filter });
  const groupLink = ({ group }) => (group ? h("a", { class: "name", href: messages({ group }) }, group) : h("span", { class: "quiet" }, "(no group key)"));
  const firstMessage = ({ message, worker, delayed }) => {
    if (message) return [h("a", { href: messages({ message }) }, message), ` leased to ${worker}`];
    return delayed > 0 && "waits for its next attempt";
  };
  const letters = stoppedJobs();
  const stopOf = ({ group, pause }) => ({ queue, group, message: pause.failed_message });
  const isStopped = (group) => Boolean(group.pause?.failed_message);
  const stopAdvice = ({ group, message }, letter) => {
    if (letter?.state === "found") return ["Redrive ", h("a", { href: deadLetterUrl(letter), title: `Open its dead letter in ${letter.queue}` }, message), ", or skip it."];
    if (letter?.state === "gone") return `${message} has no dead letter any more, so only a skip helps.`;

    const dlq = deadLetterQueueNamed(queue);
    if (!dlq) return `Redrive the dead letter of ${message}, or skip it.`;
    if (!may("read", dlq)) return `The token may not read ${dlq}, where the dead letter of ${message} would be.`;
    return [`Look for the dead letter of ${message} in `, h("a", { href: withFilter(urlOf("queues", dlq), { state: "any", group }) }, dlq), "."];
  };
  const pauseNote = (group) => {
    if (!isStopped(group)) return h("div", { class: "level look" }, pauseText(group.pause));
    return [h("div", { class: "level stuck" }, "stopped at a failed job"), h("div", {}, stopAdvice(stopOf(group), letters.of(stopOf(group))))];
  };
  const repairButtons = (stop) => {
    const letter = letters.of(stop);
    return [
      mayRedrive(letter) && h("button", { "data-key": "redrive", click: () => redriveStoppedJob(stop, letter) }, "Redrive"),
      mayRedrive(letter) && may("produce", queue) && h("button", { "data-key": "edit", click: () => editMessage(letter.queue, letter.id) }, "Edit"),
    ];
  };
  const row = (group) =>
    h(
      "tr",
      { "data-key": group.group },
      h("td", { class: "body group-key", title: group.group }, groupLink(group)),
      (isLimited ? [group.ready, group.blocked, group.leased, group.delayed] : [group.ready, group.leased]).map((value) => h("td", { class: value ? "number" : "number zero" }, count(value))),
      h("td", { class: "wraps" }, group.pause && pauseNote(group), firstMessage(group)),
      h("td", { class: "number" }, age(group.leased_at_ms)),
      h(
        "td",
        { class: "row-buttons" },
        group.message && may("admin", queue) && Date.now() - group.leased_at_ms > END_BUTTON_DELAY_MS && h("button", { click: () => endLease(queue, group.message) }, "End lease"),
        isStopped(group) && repairButtons(stopOf(group)),
        group.pause && may("admin", queue) && h("button", { click: resume(group) }, group.pause.failed_message ? "Skip" : "Resume"),
      ),
    );
  const tab = polled(async () => {
    isLimited ??= Boolean((await get(path`v1/queues/${queue}`)).max_leased_per_group);
    const columns = Object.fromEntries(Object.entries(COLUMNS).filter(([name]) => isLimited || !["Blocked", "Delayed"].includes(name)));
    const byKey = new Map();
    let cursor = "";
    for (let index = 0; index < pages && cursor !== null; index += 1) {
      const page = await get(`${path`v1/queues/${queue}/groups`}?limit=${PAGE_SIZE}&cursor=${encodeURIComponent(cursor)}`);
      for (const group of page.groups) byKey.set(group.group, group);
      cursor = page.cursor;
    }
    await letters.load([...byKey.values()].filter(isStopped).map(stopOf));
    const rows = stable.stabilize([...byKey.values()]);
    return [
      rows.length > 0 && scrollRegion("Groups", actionTable(columns, rows.map((group) => disableIfGone(row(group), stable.isGone(group))))),
      !rows.length && cursor === null && h("p", { class: "quiet" }, "No message here has a group key."),
      cursor !== null && h("button", { click: more }, "Show more"),
    ];
  }, { revision: () => revisionOf(queue, deadLetterQueueNamed(queue)) });
  return tab;
};
