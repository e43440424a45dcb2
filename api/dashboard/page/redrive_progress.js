// Shows the progress of a queue's running redrive with a Cancel button, or why the redrive failed.

import { notice } from "./dialog.js";
import { h, render } from "./dom.js";
import { count, pluralize } from "./format.js";
import { get, idempotentSender, path } from "./http.js";
import { live } from "./live_state.js";
import { may } from "./permissions.js";

/** Return `{element, load, close}`. `onEnd` is called when a redrive has ended, also one that began and ended between two polls. */
export const redriveProgress = (name, onEnd) => {
  const element = h("div", { role: "status" });
  /** When the latest redrive ended: null if none has, and undefined until the first response. */
  let lastEndMs;
  const noteEnd = (endMs) => {
    if (endMs !== null && lastEndMs !== undefined && endMs !== lastEndMs) onEnd();
    lastEndMs = endMs;
  };
  const draw = (state) => {
    noteEnd(state?.ended_at_ms ?? null);
    if (state?.state === "failed") {
      const text = `The redrive to ${state.to} failed after ${pluralize(state.moved, "message")}: the queue was deleted.`;
      return render(element, h("div", { class: "bar" }, text));
    }
    if (state?.state !== "running") return render(element);
    const total = state.moved + state.skipped + state.left;
    const cancel = () =>
      idempotentSender()({ method: "DELETE", path: path`v1/queues/${name}/redrive` })
        .then(draw)
        .catch((error) => notice(error.message));
    render(
      element,
      h(
        "div",
        { class: "bar" },
        `Redriving: ${count(state.moved)} of ${count(total)} moved`,
        h("progress", { max: total || 1, value: state.moved + state.skipped, "aria-label": "Redrive" }),
        may("admin", name) && h("button", { click: cancel }, "Cancel"),
      ),
    );
  };
  const load = async () => {
    if (live.complete && !live.queues.has(name)) return draw(null);
    // With `if_any`, a queue without a redrive gives an empty response.
    draw(await get(`${path`v1/queues/${name}/redrive`}?if_any=true`).catch(() => null));
  };
  const timer = setInterval(load, 2000);
  load();
  return { element, load, close: () => clearInterval(timer) };
};
