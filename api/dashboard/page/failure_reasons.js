// The Reasons tab of a queue: each failure reason with its count, a link to its messages, and bulk actions on them.

import { h, simpleTable } from "./dom.js";
import { count, time } from "./format.js";
import { get, path } from "./http.js";
import { runBulkAction } from "./message_actions.js";
import { may } from "./permissions.js";
import { polled, scrollRegion } from "./polling.js";
import { urlOf, withFilter } from "./routing.js";
import { disableIfGone, stableRows } from "./freeze_rows_on_hover.js";

const POLL_MS = 10000;

export const reasons = (queue) => {
  const stable = stableRows(() => tab.element, (item) => item.reason);
  const act = (action, reason) => async () => {
    const targets = { ids: [], cursor: "", by: { state: "ready", text: "", reason }, autoSubmit: action === "redrive" };
    if (await runBulkAction(queue, action, targets)) tab.load();
  };
  const button = (action, text, reason) => h("button", { class: action === "delete" ? "danger" : null, click: act(action, reason) }, text);
  const row = ({ reason, varies, count: number, first_at_ms: first, last_at_ms: last }, isSample) =>
    h(
      "tr",
      { "data-key": reason },
      h("td", { class: "number" }, count(number)),
      h("td", { class: "error", title: reason }, varies && h("span", { class: "quiet" }, "like "), h("a", { href: withFilter(urlOf("queues", queue), { reason }) }, reason)),
      h("td", {}, time(first)),
      h("td", {}, time(last)),
      may("admin", queue) && h("td", {}, button("redrive", `Redrive ${isSample ? "all" : count(number)}`, reason), " ", button("delete", "Delete", reason)),
    );
  const tab = polled(async () => {
    const response = await get(path`v1/queues/${queue}/reasons`);
    const rows = stable.stabilize(response.reasons);
    if (!rows.length) return h("p", { class: "quiet" }, "No message here has failed with a reason.");
    const columns = { Messages: "number", Reason: "", "First failure": "", "Last failure": "", ...(may("admin", queue) && { Actions: "" }) };
    return [
      scrollRegion("Reasons", simpleTable(columns, rows.map((item) => disableIfGone(row(item, response.more), stable.isGone(item))))),
      response.more && h("p", { class: "quiet" }, `Only the first ${count(response.messages)} messages are counted. The buttons apply to the whole queue.`),
    ];
  }, POLL_MS);
  return tab;
};
