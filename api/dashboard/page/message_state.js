// The state, the origin, the attempts and the error of a message, in the words that all lists and panels use.

import { duration } from "./format.js";

/** Return whether the message is delayed after an attempt, and neither by its producer nor by a release that followed its last failure. */
export const isRetry = (message) => message.state === "delayed" && message.deliveries > 0 && !message.released;

/** Return whether the message is a dead letter that nobody works on. The API calls it ready, because a lease of its dead-letter queue gets it. */
export const isDead = (message) => Boolean(message.dead_letter) && message.state === "ready";

/** Return the state as a text such as `dead`, `retry in 40 s` or `due in 2 h`. */
export const stateText = (message) => {
  if (isDead(message)) return "dead";
  if (message.state !== "delayed" || !message.due_ms) return message.state;
  const seconds = Math.ceil((message.due_ms - Date.now()) / 1000);
  if (message.waiting) return `waits for ${message.wait_for}`;
  return `${isRetry(message) ? "retry" : "due"} ${seconds > 0 ? `in ${duration(seconds)}` : "now"}`;
};

/** Return how the wait of a message for a signal has ended, or an empty string if it had none. An archive without bodies does not know. */
export const signalText = (message) => {
  if (!message.wait_for) return "";
  if (message.waiting) return "was still waiting";
  if (message.has_body === false) return "not kept";
  return message.signal === null ? "timed out" : JSON.stringify(message.signal);
};

/** Return the queue that a dead letter came from, or an empty string. */
export const originOf = (message) => message.dead_letter?.queue ?? "";

/** Return how often a worker got the message. For a dead letter, these are the attempts in its queue of origin. */
export const attemptsOf = (message) => (message.dead_letter ?? message).deliveries;

/** Return the reason of a message's last failure, or an empty string. A rejection comes after all nacks. */
export const lastError = (message) => {
  const dead = message.dead_letter?.reason;
  return dead?.startsWith("rejected: ") ? dead : (message.nack_reason ?? message.reason ?? dead ?? "");
};
