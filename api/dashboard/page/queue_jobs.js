// The first tab of a queue: its messages, followed by its latest finished jobs as they come. A dead-letter queue begins with its reasons.

import { deadLetterSources } from "./dead_letter_counts.js";
import { h } from "./dom.js";
import { topReasons } from "./failure_reasons.js";
import { archiveNotes, finishedTable, isRecording, mayReadArchive, NO_RIGHTS, readFinished } from "./finished_job_list.js";
import { inUse } from "./freeze_rows_on_hover.js";
import { live } from "./live_state.js";
import { may } from "./permissions.js";
import { polled } from "./polling.js";
import { messages } from "./queue_messages.js";
import { currentRoute, urlOf, withFilter } from "./routing.js";

const POLL_MS = 2000;
const ROWS = 5;

const latestFinished = (queue) => {
  if (!mayReadArchive(queue)) return { element: h("p", { class: "quiet" }, NO_RIGHTS) };
  const tabUrl = urlOf("queues", queue, "finished");
  let page = null;
  const list = polled(async () => {
    page = await readFinished(queue, { limit: ROWS });
    if (!page.messages.length) return [isRecording(page) && h("p", { class: "quiet" }, "No job has finished."), archiveNotes(queue, page)];
    const table = finishedTable(page.messages, (job) => withFilter(tabUrl, { job: job.id }));
    return [table, h("p", {}, h("a", { href: tabUrl }, "Show all, or filter")), archiveNotes(queue, page)];
  }, { intervalMs: POLL_MS, revision: () => live.queues.has(queue), isHeld: () => page?.messages.length > 0 && inUse(list.element) });
  return list;
};

export const jobs = (queue, filter) => {
  const waiting = messages(queue, filter);
  const finished = latestFinished(queue);
  // The list of messages is short until the user works with it, so that the finished jobs are near.
  const element = h("div", { class: Object.keys(filter).length ? null : "glance" });
  for (const event of ["click", "input", "keyup"]) waiting.element.addEventListener(event, () => element.classList.remove("glance"));
  element.append(waiting.element, h("section", { class: "latest" }, h("h2", {}, "Latest finished jobs"), finished.element));

  let reasons = null;
  // The reasons cover the whole queue, so they must not stand above a filtered list.
  const showReasons = (current) => {
    const isFiltered = Object.keys(current).some((name) => name !== "message");
    if (!reasons && !isFiltered && may("read", queue) && deadLetterSources(queue).length) {
      reasons = topReasons(queue);
      element.prepend(reasons.element);
    }
    if (reasons) reasons.element.hidden = isFiltered;
  };
  showReasons(filter);
  return {
    ...waiting,
    element,
    update() {
      waiting.update?.();
      showReasons(currentRoute().filter);
    },
  };
};
