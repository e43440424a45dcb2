// Dialogs that mute and unmute types of causes (reasons why work is stuck) that are intended for a queue.

import { causeTitle } from "./cause_types.js";
import { requestDialog } from "./dialog.js";
import { h } from "./dom.js";
import { get, path } from "./http.js";
import { may } from "./permissions.js";

/**
 * After confirmation, change which types of problems are no longer reported for the queue. `types` maps the currently
 * muted types to the new list.
 */
const change = (queue, { title, text, button, types }) => {
  let muted = [];
  return requestDialog({
    title,
    text,
    button,
    prepare: async () => {
      ({ muted } = await get(path`v1/queues/${queue}/causes`));
      return title;
    },
    buildRequest: () => ({ method: "PUT", path: path`v1/queues/${queue}/muted`, body: { types: types(muted) } }),
  });
};

/** After confirmation, stop listing causes of this type for the queue. Returns null if the user cancels. */
export const mute = (queue, type) =>
  change(queue, {
    title: `Mute “${causeTitle({ type })}” for ${queue}?`,
    text: "Choose this if the state is intended. You can unmute it on the page of the queue.",
    button: "Mute",
    types: (muted) => [...muted.filter((other) => other !== type), type],
  });

/** Render the problem types that are muted for a queue, with Unmute buttons. */
export const mutedTypes = (queue, muted) => {
  const unmute = (type) => () => {
    const title = `List “${causeTitle({ type })}” again for ${queue}?`;
    return change(queue, { title, button: "Unmute", types: (current) => current.filter((other) => other !== type) });
  };
  const item = (type) => h("span", { "data-key": type }, causeTitle({ type }), may("admin", queue) && h("button", { class: "link", click: unmute(type) }, "Unmute"));
  return muted.length > 0 && h("p", { class: "quiet" }, "Muted: ", muted.map((type, index) => [index > 0 && ", ", item(type)]));
};
