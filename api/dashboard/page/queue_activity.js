// The Activity tab of a queue: operator actions on the queue, and past causes of stuck work.

import { actionTitle, changesCell } from "./activity.js";
import { h, simpleTable } from "./dom.js";
import { time } from "./format.js";
import { get } from "./http.js";
import { polled, scrollRegion } from "./polling.js";

export const queueActivity = (queue) =>
  polled(async () => {
    const { actions, silent_nodes: silent } = await get(`v1/activity?${new URLSearchParams({ queue, causes: true })}`);
    const row = (action) => h("tr", {}, [time(action.at_ms), action.by, actionTitle(action), h("small", {}, changesCell(action))].map((text) => h("td", {}, text)));
    const table = scrollRegion("Activity", simpleTable({ When: "", Who: "", Did: "", Changes: "" }, actions.map(row)));
    return [
      silent.length > 0 && h("p", { class: "problem" }, `${silent.join(", ")} did not answer: actions may be missing.`),
      actions.length ? table : h("p", { class: "quiet" }, "Nobody has changed this queue, and its work was never stuck."),
    ];
  });
