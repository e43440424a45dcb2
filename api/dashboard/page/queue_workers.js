// The Workers tab of a queue: the workers that request its messages, with their leases, followed by the producers.

import { actionTable, h, simpleTable } from "./dom.js";
import { endLeases } from "./end_leases.js";
import { age, count } from "./format.js";
import { get, path } from "./http.js";
import { runningJobsLink } from "./links.js";
import { may } from "./permissions.js";
import { polled, scrollRegion } from "./polling.js";
import { disableIfGone, stableRows } from "./freeze_rows_on_hover.js";
import { startedAgo, workerState, workerSummary } from "./worker_state.js";

const COLUMNS = { Worker: "", "App version": "", Started: "", raftq: "", Status: "", Leased: "number", "Leased for": "number", "Total deliveries": "number", Actions: "" };
const PRODUCER_COLUMNS = { Program: "", Token: "", Messages: "number" };

const producers = async (queue) => {
  const { producers: programs } = await get(`v1/producers?queue=${encodeURIComponent(queue)}`);
  const row = (worker) => h("tr", {}, h("td", {}, worker.worker), h("td", {}, worker.token ?? "–"), h("td", { class: "number" }, count(worker.messages)));
  return programs.length > 0 && [h("h2", {}, "Enqueued in the last hour"), scrollRegion("Producers", simpleTable(PRODUCER_COLUMNS, programs.map(row)))];
};

export const workers = (queue) => {
  const stable = stableRows(() => tab.element, (worker) => worker.worker);
  const row = (worker) =>
    h(
      "tr",
      { "data-key": worker.worker },
      h("td", {}, worker.worker),
      h("td", {}, worker.app_version ?? "–"),
      h("td", {}, startedAgo(worker)),
      h("td", {}, worker.version ?? "–"),
      h("td", {}, workerState(worker, queue)),
      [runningJobsLink(queue, worker), age(worker.holds_since_ms), count(worker.leased)].map((text) => h("td", { class: "number" }, text)),
      h("td", {}, worker.holds > 0 && may("admin", queue) && h("button", { click: () => endLeases(queue, worker.worker) }, "End leases")),
    );
  const tab = polled(async () => {
    const [{ consumers }, producerSection] = await Promise.all([get(path`v1/queues/${queue}/consumers`), producers(queue)]);
    const rows = stable.stabilize(consumers);
    const none = h("p", { class: "quiet" }, "No worker has requested its messages in the last ten minutes.");
    const table = scrollRegion("Workers", actionTable(COLUMNS, rows.map((worker) => disableIfGone(row(worker), stable.isGone(worker)))));
    return [rows.length ? [h("p", { class: "quiet" }, workerSummary(consumers)), table] : none, producerSection];
  });
  return tab;
};
