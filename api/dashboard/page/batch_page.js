// The page of one batch: whether it hangs and why, the outcomes of its parts, and the parts that it waits for.

import { cancelButton } from "./batch_cancellation.js";
import { batchStatus, causesOfParts, deadLetterLinks, isWaiting, pendingParts, progressBar } from "./batch_status.js";
import { causeList } from "./cause_list.js";
import { currentCauses } from "./diagnostics_cache.js";
import { fact, h, simpleTable } from "./dom.js";
import { age, count, inLocalTime, time } from "./format.js";
import { get, path } from "./http.js";
import { queueLink } from "./links.js";
import { polled, scrollRegion } from "./polling.js";
import { urlOf } from "./routing.js";

const POLL_MS = 2000;
const COLUMNS = { Message: "", Queue: "", State: "", Failures: "number" };

const partState = (part) => {
  if (part.dead_letter) return h("span", { class: "problem" }, "dead letter");
  if (part.worker) return `leased by ${part.worker} for ${age(part.leased_at_ms)}`;
  return inLocalTime(part.holds.map((hold) => hold.text).join(", and ")) || "waits for a worker";
};

const partRow = (part) =>
  h(
    "tr",
    { "data-key": part.id },
    h("td", {}, h("a", { href: urlOf("messages", part.id) }, part.id)),
    h("td", {}, queueLink(part.queue)),
    h("td", { class: "wraps" }, partState(part)),
    h("td", { class: part.failures ? "number" : "number zero" }, count(part.failures)),
  );

const partsSection = (batch, pending) => {
  const parts = pending?.parts ?? [];
  const rest = batch.left - parts.length;
  return [
    h("h2", {}, "Waits for"),
    batch.dead_letters > 0 && h("p", {}, deadLetterLinks(batch)),
    parts.length > 0 && scrollRegion("Parts", simpleTable(COLUMNS, parts.map(partRow))),
    rest > 0 && h("p", { class: "quiet" }, `${count(rest)}${parts.length ? " more" : ""}${pending?.complete ? " not sent yet" : " not listed"}`),
  ];
};

/** The node leaves out what the token may not learn about the part's queue. */
const failedPartFacts = ({ queue, id, reason }) => {
  if (queue === null) return fact("failed part", h("span", { class: "quiet" }, "in a queue that you have no access to"));
  if (reason === null) return [fact("failed part", [id, " in ", queueLink(queue)]), fact("reason", h("span", { class: "quiet" }, `needs read on ${queue}`))];
  return [fact("failed part", [h("a", { href: urlOf("messages", id) }, id), " in ", queueLink(queue)]), fact("reason", reason)];
};

export const batchPage = (name) => {
  const causes = causeList({ onQueuePage: true });
  let pending = null;
  const details = polled(async () => {
    const batch = await get(path`v1/batches/${name}`);
    pending = isWaiting(batch) ? await pendingParts(batch) : null;
    const { text, level } = batchStatus(batch, pending);
    const counts = { parts: batch.parts, acked: batch.acked, cancelled: batch.cancelled, lost: batch.lost, "dead letters": batch.dead_letters, unfinished: batch.left - batch.dead_letters };
    const facts = [
      fact("state", h("span", { class: `level ${level ?? ""}` }, text)),
      Object.entries(counts).map(([label, value]) => fact(label, h("span", { class: value ? null : "zero" }, count(value)))),
      batch.cancelled_by && fact("cancelled by", batch.cancelled_by),
      fact("created", time(batch.created_at_ms)),
      batch.ended_at_ms && fact("ended", time(batch.ended_at_ms)),
    ];
    const failure = batch.failed_part && h("dl", { class: "facts" }, failedPartFacts(batch.failed_part));
    return [cancelButton(batch), h("dl", { class: "facts" }, facts), failure, h("section", {}, progressBar(batch)), isWaiting(batch) && partsSection(batch, pending)];
  }, { intervalMs: POLL_MS });
  return {
    title: name,
    parent: { title: "Batches", path: "batches" },
    element: h("div", {}, causes.element, details.element),
    update: () => causes.update([...(currentCauses() ?? []).filter((cause) => cause.batch === name), ...causesOfParts(pending)]),
  };
};
