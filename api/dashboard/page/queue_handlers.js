// The Handlers tab of a queue: which handlers make up the backlog, and which take the workers' time.

import { h, isolated, simpleTable } from "./dom.js";
import { count } from "./format.js";
import { get, path } from "./http.js";
import { polled, scrollRegion } from "./polling.js";

const COLUMNS = { Handler: "", Ready: "number", "Share of the backlog": "", "Share of leased time": "" };

const shareCell = (share) => {
  const text = share < 0.01 ? "< 1 %" : `${Math.round(share * 100)} %`;
  const bar = h("div", { class: "share" }, h("span", {}, text), h("progress", { value: share, "aria-hidden": "true" }));
  return h("td", {}, share ? bar : h("span", { class: "quiet" }, "–"));
};

const describeSamples = ({ ready, ready_sampled: sampled, estimated, time_samples: samples }) => [
  ready > 0 && (estimated ? `The backlog is estimated from a sample of ${count(sampled)} messages, so a rare handler may be missing. ` : "Every ready message is counted. "),
  samples ? `Leased time is estimated from ${count(samples)} ${samples === 1 ? "sample" : "samples"} of leased messages in the last 5 minutes. It includes the wait of prefetched messages, so with prefetching, as in Celery, it overstates quick handlers.` : "No sample of the last 5 minutes found a leased message.",
];

export const handlers = (queue) =>
  polled(async () => {
    const figures = await get(path`v1/queues/${queue}/handlers`);
    const amount = (ready) => (figures.estimated ? `≈\u00a0${count(Number(ready.toPrecision(2)))}` : count(ready));
    const row = ({ handler, ready, time_share: share }) =>
      h(
        "tr",
        {},
        h("td", {}, handler === null ? h("span", { class: "quiet" }, "not named") : isolated`${handler}`),
        h("td", { class: "number" }, ready ? amount(ready) : h("span", { class: "quiet" }, "–")),
        shareCell(ready && ready / figures.ready),
        shareCell(share),
      );
    const table = figures.handlers.length > 0 && h("div", { class: "handlers" }, scrollRegion("Handlers", simpleTable(COLUMNS, figures.handlers.map(row))));
    return [h("p", { class: "quiet" }, !figures.ready && "No message is ready. ", describeSamples(figures)), table];
  });
