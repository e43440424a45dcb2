// The Activity view: operator actions (deletes, purges, pauses, changes), leader changes, restarts, and causes of stuck work, newest first.

import { plainSentence } from "./cause_list.js";
import { causeTitle } from "./cause_types.js";
import { h, render } from "./dom.js";
import { clock, count, pluralize, time } from "./format.js";
import { get } from "./http.js";
import { poll } from "./polling.js";
import { undoButton } from "./replays.js";
import { storeFilter, urlIn, urlOf, withFilter } from "./routing.js";
import { Table } from "./table.js";

/** Number of actions to request: the most that a node returns. */
const ROWS_MAX = 500;

/** Kind of the changed object -> function that returns the URL of its view. */
const LINKS = {
  queue: ({ namespace, name }) => urlIn(namespace, "queues", name),
  topic: ({ namespace, name }) => urlIn(namespace, "topics", name),
  schedule: ({ namespace }) => urlIn(namespace, "schedules"),
  batch: ({ namespace, name }) => urlIn(namespace, "batches", name),
  token: () => urlOf("tokens"),
  node: () => urlOf("cluster"),
};

const nameOf = (action) => (action.namespace && action.namespace !== "default" ? `${action.namespace}/${action.name}` : action.name);

const target = (action) => {
  const name = nameOf(action);
  const href = action.did !== "deleted" && LINKS[action.kind]?.(action);
  return [href ? h("a", { class: "name", href, title: name }, name) : h("span", { title: name }, name), h("span", { class: "note" }, action.kind)];
};

const isCause = (action) => "text" in action.changes;

/** Return the title of a row: the operator's action, or the name of the cause. */
export const actionTitle = (action) => (isCause(action) ? causeTitle({ type: action.did }) : action.did);

/** Describe a past cause of stuck work: until when it lasted, and its text. */
const describeCause = ({ text, ended_at_ms: ended, times, others }) => {
  const until = ended ? `until ${clock(ended).slice(0, 5)}` : "ongoing";
  return `${until}${times ? `, ${count(times)} times` : ""}${others ? `, with ${count(others)} others` : ""}: ${plainSentence(text)}`;
};

/** Return the text of the Details column: an action's new settings, or the description of a cause. */
const describeChanges = (action) => (isCause(action) ? describeCause(action.changes) : describeSettings(action));

/** Return the content of the Details column. The messages that an action names are links to their history. */
export const changesCell = (action) => {
  const { ids, messages } = action.changes;
  const undo = undoButton(action);
  if (!Array.isArray(ids)) return h("span", { title: describeChanges(action) }, describeChanges(action), undo && [" ", undo]);
  const isGone = ["messages cancelled", "messages deleted"].includes(action.did);
  const url = (id) => (isGone ? withFilter(urlIn(action.namespace, "queues", action.name, "finished"), { job: id }) : urlIn(action.namespace, "messages", id));
  const link = (id, index) => [index > 0 && ", ", h("a", { href: url(id) }, id)];
  return h("span", {}, messages > 1 && `${pluralize(messages, "message")}: `, ids.map(link), messages > ids.length && " and more");
};

const describeSettings = (action) => Object.entries(action.changes).map(([name, value]) => `${name.replaceAll("_", " ")}: ${JSON.stringify(value)}`).join(", ");

/** Give each action a row key that stays the same when newer actions arrive. Several actions may share one millisecond. */
const withKeys = (actions) => {
  const counts = new Map();
  for (const action of actions.toReversed()) {
    counts.set(action.at_ms, (counts.get(action.at_ms) ?? 0) + 1);
    action.key = `${action.at_ms} ${counts.get(action.at_ms)}`;
  }
  return actions;
};

export const activity = ({ filter: initial }) => {
  let actions = [];
  const text = (name, label, value) => ({ name, label, value, cell: (action) => h("span", { title: value(action) }, value(action)) });
  const table = new Table(
    "Activity",
    [
      { name: "when", label: "When", kind: "time", value: (action) => -action.at_ms, cell: (action) => [h("span", { class: "broad" }, time(action.at_ms)), h("span", { class: "narrow" }, time(action.at_ms).slice(5, 16))] },
      { ...text("by", "Who", (action) => action.by), kind: "short who" },
      { ...text("did", "Event", actionTitle), kind: "phrase did" },
      { name: "what", label: "Subject", kind: "place what", value: nameOf, cell: target },
      { name: "changes", label: "Details", kind: "changes", value: describeChanges, cell: changesCell },
    ],
    { key: (action) => action.key, sort: initial.sort, descending: initial.order === "down", change: () => saveFilter() },
  );
  const status = h("span", { class: "quiet", role: "status" });
  const problem = h("p", { class: "problem", role: "alert" });
  const search = () => {
    saveFilter();
    draw(true);
  };
  const filter = h("input", { type: "search", placeholder: "Filter by any column", "aria-label": "Filter", value: initial.text, input: search });
  const timeInput = (name, label) => h("label", {}, `${label} `, h("input", { type: "datetime-local", step: 1, name, value: initial[name], change: () => (saveFilter(), poller.reload()) }));
  const times = [timeInput("from", "From"), timeInput("to", "To")];
  const [from, until] = times.map((label) => label.querySelector("input"));
  const saveFilter = () => storeFilter({ text: filter.value.trim(), from: from.value, to: until.value, ...table.order() });
  const draw = (resort = false) => {
    const wanted = filter.value.trim().toLowerCase();
    const matches = actions.filter((action) => [time(action.at_ms), action.by, actionTitle(action), action.kind, nameOf(action), describeChanges(action)].join("\n").toLowerCase().includes(wanted));
    render(status, wanted ? `${count(matches.length)} of the last ${count(actions.length)} actions` : pluralize(actions.length, "action"));
    table.show(matches, resort);
  };
  const load = async ({ isCurrent, isRequested }) => {
    const query = new URLSearchParams({ limit: ROWS_MAX, nodes: true, causes: true });
    if (from.value) query.set("since_ms", Date.parse(from.value));
    if (until.value) query.set("until_ms", Date.parse(until.value) + 999); // the whole last second
    const response = await get(`v1/activity?${query}`);
    if (!isCurrent()) return;

    actions = withKeys(response.actions);
    render(problem, response.silent_nodes.length > 0 && `${response.silent_nodes.join(", ")} did not respond: actions may be missing.`);
    draw(isRequested);
  };
  const poller = poll(table.element, load, { onError: (error) => render(problem, error.message) });
  return {
    title: "Activity",
    element: h("div", { class: "full activity" }, h("div", { class: "bar" }, filter, times, status), problem, table.element),
  };
};
