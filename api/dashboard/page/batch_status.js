// Describes how far a batch is and whether it hangs, for the list of batches and for the page of one batch.

import { causeTitle } from "./cause_types.js";
import { currentCauses } from "./diagnostics_cache.js";
import { h } from "./dom.js";
import { age, count, duration, pluralize } from "./format.js";
import { get, path } from "./http.js";
import { urlOf, withFilter } from "./routing.js";

/** The run time of a part is shown from this long on. Only the cluster can tell whether the part is too slow. */
const LONG_LEASE_MS = 300000;
/** Types of causes that hold up the messages of one worker. */
const WORKER_CAUSES = new Set(["silent-worker", "long-lease", "blocked-group"]);
/** Type of a hold that stops a part, however many workers run -> the batch's state in words. Limits and delays are normal progress. */
const STOPPING_HOLDS = { quarantine: "quarantine", paused: "paused", "paused-group": "paused group" };

const stoppingHold = (part) => part.holds.find((hold) => hold.type in STOPPING_HOLDS);

export const isWaiting = (batch) => batch.left > 0 && !batch.ended_at_ms;

/** `cancelled_by` is "" after a failure or if the node required no token, and null if the batch was not cancelled. */
export const isCancelled = (batch) => typeof batch.cancelled_by === "string";

/** Return the first parts that the batch waits for, or null if the node is busy. */
export const pendingParts = (batch) => get(path`v1/batches/${batch.name}/pending`).catch(() => null);

/** Return the URL that lists the batch's dead letters in a queue. */
export const deadLettersUrl = (queue, batch) => withFilter(urlOf("queues", queue), { batch: batch.name });

export const deadLetterLinks = (batch) => [
  pluralize(batch.dead_letters, "dead letter"),
  batch.dead_letter_queues.length > 0 && " in ",
  batch.dead_letter_queues.map((queue, index) => [index > 0 && ", ", h("a", { class: "name", href: deadLettersUrl(queue, batch) }, queue)]),
];

export const progressBar = (batch) => {
  const gone = batch.cancelled + batch.lost;
  const open = batch.left - batch.dead_letters;
  const text = `${count(batch.acked)} acked, ${count(gone)} cancelled or lost, ${pluralize(batch.dead_letters, "dead letter")}, ${count(open)} unfinished`;
  const part = (kind, number) => {
    const element = h("span", { class: kind });
    element.style.width = `${(100 * number) / (batch.parts || 1)}%`;
    return element;
  };
  return h("div", { class: "parts", role: "img", "aria-label": text, title: text }, part("acked", batch.acked), part("gone", gone), part("dead", batch.dead_letters));
};

const holdsUp = (cause, part) => {
  if (cause.queue !== part.queue || part.dead_letter) return false;
  if (cause.message === part.id || cause.type === "failing-queue") return true;
  if (part.state === "leased") return WORKER_CAUSES.has(cause.type) && cause.worker === part.worker;
  const hold = stoppingHold(part);
  return hold ? hold.type === "paused" && ["paused", "timed-pause"].includes(cause.type) : ["no-consumer", "waiting-worker", "adoption"].includes(cause.type);
};

/** Return the current causes of stuck work that hold up one of these parts, worst first. */
export const causesOfParts = (pending) => (currentCauses() ?? []).filter((cause) => pending?.parts.some((part) => holdsUp(cause, part)));

/** Return `{text, level}`: the state of the batch in words, and `stuck` or `look` if it needs a person. */
export const batchStatus = (batch, pending) => {
  const waits = isWaiting(batch) ? `, waits for ${pluralize(batch.left, "part")}` : "";
  if (batch.failed_part) return { text: `cancelled by a failed part${waits}`, level: "look" };
  if (isCancelled(batch)) return { text: `cancelled${waits}` };
  if (batch.state === "failed") return { text: `failed: not closed in time${waits}`, level: "look" };
  if (batch.state === "open") return { text: batch.fails_at_ms ? `open, fails in ${duration((batch.fails_at_ms - Date.now()) / 1000)}` : "open" };
  if (!isWaiting(batch)) {
    const missing = ["lost", "cancelled"].filter((kind) => batch[kind]).map((kind) => `${pluralize(batch[kind], "part")} ${kind}`);
    return { text: [batch.state, ...missing].join(", "), level: batch.lost ? "look" : undefined };
  }
  if (batch.dead_letters) return { text: `${batch.dead_letters === batch.left ? "stuck" : "will get stuck"}: dead letters`, level: batch.dead_letters === batch.left ? "stuck" : "look" };
  const [cause] = causesOfParts(pending);
  if (cause) return { text: `${cause.level === "stuck" ? "stuck" : "held up"}: ${causeTitle(cause).toLowerCase()}`, level: cause.level };
  const hold = pending?.parts.map(stoppingHold).find(Boolean);
  if (hold) return { text: `held up: ${STOPPING_HOLDS[hold.type]}`, level: "look" };
  const since = Math.min(...(pending?.parts ?? []).map((part) => part.leased_at_ms ?? Infinity));
  if (Date.now() - since > LONG_LEASE_MS) return { text: `a part has run for ${age(since)}` };
  return { text: `waits for ${pluralize(batch.left, "part")}` };
};
