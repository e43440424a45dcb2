// Shows the progress of a queue's running redrive with a Cancel button, and how the redrive has ended.

import { notice } from "./dialog.js";
import { h, render } from "./dom.js";
import { count, pluralize } from "./format.js";
import { get, idempotentSender, path } from "./http.js";
import { live } from "./live_state.js";
import { may } from "./permissions.js";
import { poll, pollAll, reloadAll } from "./polling.js";

const POLL_MS = 2000;

const outcomeText = ({ state, moved, skipped, to, filter, max_redrives: redrivesMax }) => {
  const done = `${pluralize(moved, "message was", "messages were")} ${to ? `moved to ${to}` : "redriven"}${state === "cancelled" ? " before the cancellation" : ""}.`;
  const why = to ? "a strict order keeps the jobs of a group in place" : "a message that is no dead letter, or whose queue is gone, has no queue to return to";
  const hasConditions = Object.keys(filter ?? {}).length > 0 || Boolean(redrivesMax);
  return skipped ? `${done} ${count(skipped)} stayed${hasConditions ? "" : `: ${why}`}.` : done;
};

/** Return the element. The end of a redrive counts as an action, even if the redrive began and ended between two polls. */
export const redriveProgress = (name) => {
  const element = h("div", { class: "offer", role: "status" });
  /** When the latest redrive ended: null if none has, and undefined until the first response. */
  let lastEndMs;
  const noteEnd = (state) => {
    const endMs = state?.ended_at_ms ?? null;
    const hasJustEnded = endMs !== null && lastEndMs !== undefined && endMs !== lastEndMs;
    lastEndMs = endMs;
    if (!hasJustEnded) return;

    if (state.state !== "failed") notice(outcomeText(state));
    pollAll();
  };
  const draw = (state) => {
    noteEnd(state);
    if (state?.state === "failed") {
      const text = `The redrive to ${state.to} failed after ${pluralize(state.moved, "message")}: the queue was deleted.`;
      return render(element, h("div", { class: "bar" }, text));
    }
    if (state?.state !== "running") return render(element);
    const total = state.moved + state.skipped + state.left;
    const cancel = () =>
      idempotentSender()({ method: "DELETE", path: path`v1/queues/${name}/redrive` })
        .then(reloadAll)
        .catch((error) => notice(error.message));
    render(
      element,
      h(
        "div",
        { class: "bar" },
        `${state.to ? `Moving to ${state.to}` : "Redriving"}: ${count(state.moved)} of ${count(total)} moved`,
        h("progress", { max: total || 1, value: state.moved + state.skipped, "aria-label": "Redrive" }),
        may("admin", name) && h("button", { click: cancel }, "Cancel"),
      ),
    );
  };
  const load = async ({ isCurrent }) => {
    if (live.complete && !live.queues.has(name)) return draw(null);
    // With `if_any`, a queue without a redrive gives an empty response.
    const state = await get(`${path`v1/queues/${name}/redrive`}?if_any=true`);
    if (isCurrent()) draw(state);
  };
  poll(element, load, { intervalMs: POLL_MS, onError: () => render(element) });
  return element;
};
