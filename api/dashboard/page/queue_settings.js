// The Settings tab of a queue: its settings, and the topics and schedules that send to it.

import { fact, h } from "./dom.js";
import { bytes, duration } from "./format.js";
import { get, path } from "./http.js";
import { queueLink } from "./links.js";
import { may } from "./permissions.js";
import { polled } from "./polling.js";
import { editQueue } from "./queue_actions.js";
import { sources } from "./queue_sources.js";

const formatSetting = (name, value) => {
  if (name === "dead_letter_queue" || name === "dead_letters_to") return queueLink(value);
  if (name.endsWith("_seconds")) return duration(value);
  return name === "max_bytes" ? bytes(value) : typeof value === "string" ? value : JSON.stringify(value);
};

export const settings = (queue) => {
  let current = null;
  const facts = polled(async () => {
    current = await get(path`v1/queues/${queue}`);
    const isRedundant = (name) => name === "name" || (name === "dead_letters_to" && current.dead_letter_queue);
    const entries = Object.entries(current).filter(([name, value]) => !isRedundant(name) && value !== null);
    return h("dl", { class: "facts" }, entries.map(([name, value]) => fact(name.replace("_seconds", "").replaceAll("_", " "), formatSetting(name, value))));
  });
  const edit = async () => {
    if (current) await editQueue(queue, current);
    facts.load();
  };
  const element = h(
    "div",
    { class: "columns" },
    h("section", {}, h("h2", {}, "Settings"), facts.element, may("admin", queue) && h("button", { click: edit }, "Change")),
    sources(queue),
  );
  return { ...facts, element };
};
