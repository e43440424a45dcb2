// The Messages tab of a queue: a searchable list, a side panel for one message, and bulk actions on the selection or on all matches.

import { deadLetterSources } from "./dead_letter_counts.js";
import { debounce, h, render, simpleTable } from "./dom.js";
import { mayReadArchive } from "./finished_job_list.js";
import { age, clock, count, time } from "./format.js";
import { inUse } from "./freeze_rows_on_hover.js";
import { summaryOf } from "./job_call.js";
import { jobReader } from "./job_reader.js";
import { live, revisionOf } from "./live_state.js";
import { ACTIONS, runBulkAction } from "./message_actions.js";
import { editMessage, mayEdit } from "./message_edit.js";
import { CONDITIONS, findMessages } from "./message_search.js";
import { attemptsOf, isDead, isRetry, lastError, originOf, stateText } from "./message_state.js";
import { may } from "./permissions.js";
import { isPermanent, poll } from "./polling.js";
import { storeFilter, urlOf, withFilter } from "./routing.js";
import { followRowLink, sidePanel } from "./side_panel.js";

/** A list of all states does not know the attempts of a leased message, and reports 0. */
const attemptsText = (message) => (message.state === "leased" && !attemptsOf(message) ? "–" : count(attemptsOf(message)));

const PAGE_SIZE = 50;
/** A search that has taken more requests is repeated only by the user, or after an action. */
const POLLED_REQUESTS_MAX = 4;
/** The ages and countdowns of the rows are redrawn this often. */
const REDRAW_MS = 5000;
const STATES = ["ready", "leased", "delayed", "any"];
/** Columns that are shown only if some message has a value for them: label -> function that returns the value. */
const OPTIONAL_COLUMNS = { Group: (message) => message.group, From: originOf, "Last error": lastError, Attempts: (message) => message.failures || message.dead_letter || isRetry(message) };
const COLUMNS = { Selected: "check", Job: "", Id: "id", Group: "group", From: "origin", State: "state", "Last error": "error", Attempts: "number attempts", Age: "number age", Actions: "edit" };

const stateCell = (message) => {
  if (message.isGone) return h("td", { class: "state" }, "has left this list");
  if (message.worker) return h("td", { class: "state", title: message.worker }, `${message.worker}, ${age(message.leased_at_ms)}`);
  return h("td", { class: isDead(message) ? "state level stuck" : "state", title: message.due_ms ? time(message.due_ms) : null }, stateText(message));
};

/** Return the tab. `initial` is the filter from the URL: state, search text, reason, group, batch, worker, origin, and the `message` that is open. */
export const messages = (queue, initial) => {
  if (!may("read", queue)) return { element: h("p", { class: "quiet" }, "This token may not read messages of this queue.") };
  /** The state that is shown if the URL names none. It is chosen when the counts of the queue arrive. */
  let defaultState = "ready";
  let hasCounts = false;
  const parseSearch = ({ state, text = "", reason = "", group = "", batch = "", worker = "", origin = "" }) => ({ state: STATES.includes(state) ? state : defaultState, text: text.trim(), reason, group, batch, worker, origin });
  /** `wanted` is the search that the user has entered, and `shown` the search whose results are listed. They differ while a search runs. */
  let wanted = parseSearch(initial);
  let shown = null;
  let page = { messages: [], cursor: null };
  /** A newer result, which waits until the list is no longer in use. */
  let heldPage = null;
  let requests = 0;
  let drawnAt = 0;
  const selected = new Set();
  const states = h("div", { class: "choice", role: "group", "aria-label": "State" });
  const load = () => poller.reload();
  const search = h("input", {
    type: "search",
    placeholder: "Id, text, attribute, group, batch or reason",
    "aria-label": "Search messages",
    maxlength: 200,
    value: wanted.text,
    input: () => setSearch({ ...wanted, text: search.value.trim() }, loadDebounced),
  });
  const conditions = h("span", { class: "conditions" });
  const status = h("span", { class: "quiet", role: "status" });
  const actions = h("div", { class: "buttons" });
  const table = h("div", { class: "scroll messages", tabindex: "0", role: "region", "aria-label": "Messages" });
  const more = h("button", { hidden: true, click: () => showMore() }, "Show more");
  const refresh = h("button", { click: load }, "Refresh");
  const finishedHint = h("p", { class: "quiet", hidden: true });

  const bar = h("div", { class: "bar" }, states, search, conditions, status, refresh, actions);

  const isSame = (a, b) => Object.keys(b).every((name) => a?.[name] === b[name]);
  const isShown = () => isSame(shown, wanted);
  const filter = (message) => ({ ...wanted, state: wanted.state === "ready" && defaultState === "ready" ? "" : wanted.state, message });
  const messageUrl = (message) => withFilter(urlOf("queues", queue), filter(message));

  const isInUse = () => selected.size > 0 || inUse(table);

  const showStatus = ({ messages: found, cursor, at }) => {
    const text = found.length ? `${count(found.length)} ${cursor ? "shown" : "found"}` : "None found";
    render(status, at ? `${text}, ${clock(at)}` : `${count(found.length)} found, searching …`);
  };
  /** `result` has the time `at` if its search has ended. */
  const showPage = (result) => {
    page = result;
    heldPage = null;
    for (const id of selected) if (result.at && !page.messages.some((message) => message.id === id)) selected.delete(id);
    showStatus(page);
    draw();
  };
  /** Update the rows where they are. A result with a cursor cannot tell whether a missing message is gone. */
  const holdPage = (result) => {
    const fresh = new Map(result.messages.map((message) => [message.id, message]));
    heldPage = result;
    page = { ...page, messages: page.messages.map((message) => fresh.get(message.id) ?? { ...message, isGone: !result.cursor }) };
    draw();
  };

  /** Append the page at `cursor`, or else search again, for as many messages as are shown. */
  const loadPage = async ({ cursor = null, isCurrent, isRequested }) => {
    const isRepeat = !cursor && isShown();
    const criteria = cursor ? shown : { ...wanted, newest: ["ready", "any"].includes(wanted.state) && deadLetterSources(queue).length > 0 };
    const before = cursor ? page.messages.filter((message) => !message.isGone) : [];
    const limit = isRepeat ? Math.max(page.messages.length, PAGE_SIZE) : PAGE_SIZE;
    requests = cursor ? requests + 1 : 1;
    const onProgress = (found) => {
      if (!isCurrent()) return false;
      requests += 1;
      const partial = { messages: [...before, ...found], cursor: null };
      if (!isRepeat) showPage(partial);
      else if (isRequested) showStatus(partial);
      return true;
    };

    const found = await findMessages(queue, criteria, { cursor, limit, onProgress });
    if (!isCurrent()) return;

    const result = { messages: [...before, ...found.messages], cursor: found.cursor, at: Date.now() };
    if (!isRepeat && !cursor) selected.clear();
    shown = criteria;
    if (!isRequested && page.messages.length > 0 && isInUse()) holdPage(result);
    else showPage(result);
  };
  /** An error that may pass leaves the rows of the same search, and their selection. */
  const showError = (error) => {
    const keepsRows = isShown() && !isPermanent(error);
    shown = keepsRows ? shown : wanted;
    if (!keepsRows) showPage({ messages: [], cursor: null, at: Date.now() });
    render(status, error.message);
  };

  /** Load the next page, and move the keyboard focus to its first message. */
  const showMore = async () => {
    const number = page.messages.length;
    const hasFocus = document.activeElement === more;
    await poller.reload({ cursor: page.cursor });
    if (hasFocus) table.querySelectorAll("td.id a")[number]?.focus({ preventScroll: true });
  };

  const loadDebounced = debounce(300, load);
  /** Switch to a new search. Bulk actions are disabled until the list shows its results. */
  const setSearch = (criteria, startLoading) => {
    wanted = criteria;
    poller.abandon();
    heldPage = null;
    storeFilter(filter(panel.opened));
    if (!isShown()) render(status, "Searching …");
    drawStates();
    drawActions();
    startLoading();
  };

  const act = async (action) => {
    const chosen = page.messages.filter((message) => (selected.size ? selected.has(message.id) : !message.isGone));
    const targets = { messages: chosen, cursor: selected.size ? null : page.cursor, by: shown, selected: selected.size > 0 };
    if (await runBulkAction(queue, action, targets)) selected.clear();
  };
  const toggle = (id) => (event) => {
    if (event.target.checked) selected.add(id);
    else selected.delete(id);
    drawActions();
  };

  const drawStates = () => {
    const counts = live.queues.get(queue);
    const word = (state) => (state === "ready" && deadLetterSources(queue).length ? "dead" : state);
    const label = (state) => (state === "any" ? "all" : counts ? `${word(state)} ${count(counts[state])}` : state);
    const choose = (state) => () => setSearch({ ...wanted, state, worker: state === "leased" ? wanted.worker : "" }, load);
    const button = (state) => h("button", { "data-key": state, "aria-pressed": String(state === wanted.state), click: choose(state) }, label(state));
    render(states, STATES.map(button));
    const remove = (name) => () => setSearch({ ...wanted, [name]: "" }, load);
    const chip = ([name, describe]) => wanted[name] && h("button", { "data-key": name, click: remove(name), title: "Remove this filter" }, `${describe(wanted[name])} ×`);
    render(conditions, Object.entries(CONDITIONS).map(chip));
  };
  const drawActions = () => {
    const what = selected.size ? `${selected.size} selected` : "all found";
    const chosen = page.messages.filter((message) => !selected.size || selected.has(message.id));
    const holdsDeadLetters = deadLetterSources(queue).length > 0;
    const applies = {
      redrive: chosen.some((message) => message.dead_letter) || (holdsDeadLetters && !selected.size),
      move: chosen.some((message) => !message.dead_letter) && (holdsDeadLetters || selected.size > 0),
    };
    const fitsState = ({ states: allowedStates }) => !allowedStates || allowedStates.includes(shown?.state);
    const offered = Object.entries(ACTIONS).filter(([name, action]) => fitsState(action) && (applies[name] ?? true));
    const button = ([action, { title, danger }]) =>
      h("button", { "data-key": action, class: danger ? "danger" : null, disabled: !isShown(), click: () => act(action) }, `${title} ${what}`);
    render(actions, may("admin", queue) && page.messages.length > 0 && shown?.state !== "leased" && offered.map(button));
    more.disabled = !isShown();
  };
  const box = (id) => h("input", { type: "checkbox", "aria-label": `Select ${id}`, checked: selected.has(id), change: toggle(id) });
  const originLink = (origin) => h("a", { href: withFilter(urlOf("queues", queue), { ...filter(null), origin }), title: `Show only the dead letters of ${origin}` }, origin);
  const offersEdit = (message) => isDead(message) && mayEdit(queue, message);
  const editButton = ({ id, isGone }) => h("button", { "aria-label": `Edit ${id}`, disabled: isGone, click: () => editMessage(queue, id) }, "Edit");
  const row = (columns) => (message) => {
    const cells = {
      Selected: h("td", { class: "check" }, box(message.id)),
      Id: h("td", { class: "id" }, h("a", { href: messageUrl(message.id) }, message.id)),
      Job: h("td", { class: "body", title: summaryOf(message), click: followRowLink }, summaryOf(message)),
      Group: h("td", { class: "group", title: message.group }, message.group ?? ""),
      From: h("td", { class: "origin" }, originOf(message) && originLink(originOf(message))),
      State: stateCell(message),
      "Last error": h("td", { class: "error", title: lastError(message) || null }, lastError(message).replace(/^rejected: /, "")),
      Attempts: h("td", { class: `number attempts${attemptsOf(message) ? "" : " zero"}` }, attemptsText(message)),
      Age: h("td", { class: "number age" }, age(message.enqueued_at_ms)),
      Actions: h("td", { class: "edit" }, offersEdit(message) && editButton(message)),
    };
    return h("tr", { "data-key": message.id, class: message.isGone ? "ended" : null, "aria-current": message.id === panel.opened ? "true" : null }, Object.keys(columns).map((name) => cells[name]));
  };
  const draw = () => {
    drawnAt = performance.now();
    const optional = { ...OPTIONAL_COLUMNS, Actions: offersEdit };
    const columns = Object.fromEntries(Object.entries(COLUMNS).filter(([name]) => !optional[name] || page.messages.some(optional[name])));
    render(table, page.messages.length > 0 && simpleTable(columns, page.messages.map(row(columns))));
    table.hidden = !page.messages.length;
    const finishedLink = mayReadArchive(queue) && h("a", { href: withFilter(urlOf("queues", queue, "finished"), { text: wanted.text }) }, "Search the archive");
    render(finishedHint, "This search leaves out finished jobs. ", finishedLink);
    finishedHint.hidden = !wanted.text;
    more.hidden = !page.cursor || !page.messages.length;
    drawActions();
  };

  const panel = sidePanel({
    keys: () => page.messages.map((message) => message.id),
    readerOf: (id) => jobReader({ queue, id }),
    change() {
      storeFilter(filter(panel.opened));
      draw();
    },
  });

  /** Choose the state and the order of the first list, once the queue is known. Return whether that has happened now, and has changed either. */
  const adaptToQueue = () => {
    if (hasCounts || !live.complete) return false;
    hasCounts = true;
    const counts = live.queues.get(queue);
    const isUntouched = !initial.state && isSame(parseSearch(initial), wanted);
    if (isUntouched && counts?.delayed > 0 && !counts.ready) {
      defaultState = "delayed";
      wanted = parseSearch(initial);
      return true;
    }
    return deadLetterSources(queue).length > 0;
  };

  adaptToQueue();
  const isHeld = () => !isShown() || requests > POLLED_REQUESTS_MAX;
  const poller = poll(table, loadPage, { intervalMs: Infinity, revision: () => revisionOf(queue), isHeld, onError: showError });
  panel.open(initial.message);
  return {
    element: h("div", { class: "with-panel" }, h("div", {}, bar, table, more, finishedHint), panel.element),
    update() {
      if (adaptToQueue()) load();
      if (heldPage && !isInUse()) showPage(heldPage);
      if (performance.now() - drawnAt > REDRAW_MS) draw();
      drawStates();
    },
    navigate(next) {
      const criteria = parseSearch(next);
      if (!isSame(criteria, wanted)) {
        search.value = criteria.text;
        setSearch(criteria, load);
      }
      panel.open(next.message);
    },
    close: panel.dispose,
  };
};
