// The overview's short table of queues: first the failing queues, then the busiest.

import { h, render, simpleTable } from "./dom.js";
import { age, count } from "./format.js";
import { stableRows } from "./freeze_rows_on_hover.js";
import { queueLink } from "./links.js";
import { live } from "./live_state.js";
import { scrollRegion } from "./polling.js";
import { failureShare, recentAttempts } from "./recent_attempts.js";

const ROWS_MAX = 6;
const COLUMNS = { "Busiest queues, last minute": "", Attempts: "number", Failed: "number", Ready: "number", Leased: "number broad", Delayed: "number broad", Oldest: "number broad" };

const number = (value, kind = "") => h("td", { class: `number ${kind}${value ? "" : " zero"}` }, count(value));

const row = ({ queue, attempts }) =>
  h(
    "tr",
    { "data-key": queue.name },
    h("td", {}, queueLink(queue.name)),
    number(attempts),
    h("td", { class: "number" }, failureShare(queue)),
    number(queue.ready),
    number(queue.leased, "broad"),
    number(queue.delayed, "broad"),
    h("td", { class: "number broad" }, age(queue.oldest_ready_ms)),
  );

/** Return `{element, update}`. */
export const busiestQueues = () => {
  const element = h("div", { class: "busiest" });
  const stable = stableRows(() => element, (item) => item.queue.name);
  const update = () => {
    const busy = [...live.queues.values()].map((queue) => ({ queue, ...recentAttempts(queue) })).filter((item) => item.attempts || item.queue.leased);
    busy.sort((a, b) => b.isFailing - a.isFailing || b.attempts - a.attempts || b.queue.leased - a.queue.leased);
    const rows = stable.stabilize(busy.slice(0, ROWS_MAX));
    render(element, rows.length > 0 && scrollRegion("Busiest queues", simpleTable(COLUMNS, rows.map(row))));
  };
  return { element, update };
};
