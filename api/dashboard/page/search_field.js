// The search field in the header. It suggests queues, workers and batches by name as the user types, and links to the search of all messages.

import { debounce, h, render } from "./dom.js";
import { count } from "./format.js";
import { get } from "./http.js";
import { onKey } from "./keyboard_shortcuts.js";
import { batchUrl } from "./links.js";
import { live } from "./live_state.js";
import { isMessageId } from "./message_search.js";
import { currentRoute, urlOf, withFilter } from "./routing.js";
import { batchByName } from "./search_lookups.js";

const ROWS_MAX = 6;

const matching = (names, text) => names.filter((name) => name.toLowerCase().includes(text.toLowerCase())).sort();

/** Return the suggestions for a text. Workers and the batch come last, because they load later and must not shift the other links. */
const suggestions = (text, workers, batch) => {
  const queues = matching([...live.queues.keys()], text);
  const [view, open] = currentRoute().parts;
  const link = (url, kind, ...label) => h("a", { href: url, "data-key": url }, h("span", {}, label), h("span", { class: "quiet" }, kind));
  return [
    isMessageId(text) && link(urlOf("messages", text), "what happened to it", `Message ${text}`),
    queues.slice(0, ROWS_MAX).map((name) => link(urlOf("queues", name), "queue", name)),
    queues.length > ROWS_MAX && link(withFilter(urlOf("queues"), { name: text }), "queues", `All ${count(queues.length)}`),
    link(withFilter(urlOf("search"), { text, first: view === "queues" ? open : "" }), "messages", `All with “${text}”`),
    matching(workers, text).slice(0, ROWS_MAX).map((name) => link(withFilter(urlOf("workers"), { text: name }), "worker", name)),
    batch?.name === text && link(batchUrl(text), "batch", text),
  ];
};

/** Return the search field. `/` focuses it, the arrow keys select a suggestion, and Enter opens it. */
export const searchField = () => {
  let workers = [];
  let batch = null;
  const list = h("div", { class: "items", hidden: true, mousedown: (event) => event.preventDefault() }); // a click must not take the focus from the input
  const input = h("input", {
    type: "search",
    placeholder: "Find a queue, message or worker",
    "aria-label": "Find",
    "aria-keyshortcuts": "/",
    autocomplete: "off",
    maxlength: 200,
  });
  const close = () => (list.hidden = true);
  const draw = () => {
    const text = input.value.trim();
    list.hidden = !text;
    render(list, text && suggestions(text, workers, batch));
  };
  const findBatch = debounce(250, async () => {
    const text = input.value.trim();
    const found = await batchByName(text).catch(() => null); // the search page reports errors
    if (text !== input.value.trim()) return;
    batch = found;
    if (!list.hidden) draw();
  });
  const onFocus = async () => {
    draw();
    const { consumers } = await get("v1/consumers").catch(() => ({ consumers: [] }));
    workers = [...new Set(consumers.map((consumer) => consumer.worker))];
    if (document.activeElement === input && !list.hidden) draw();
  };
  const move = (event) => {
    const links = [...list.querySelectorAll("a")];
    const index = links.indexOf(document.activeElement);
    if (event.key === "Escape") {
      close();
      input.blur();
    } else if (event.key === "ArrowDown") links[Math.min(index + 1, links.length - 1)]?.focus();
    else if (event.key === "ArrowUp") (links[index - 1] ?? input).focus();
    else if (event.key === "Enter" && index < 0) links[0]?.click();
    else return;
    event.preventDefault();
  };
  const choose = (event) => {
    if (!event.target.closest("a")) return;
    close();
    input.blur();
    setTimeout(syncWithUrl); // there is no hashchange event if the URL stays the same
  };
  const leave = (event) => !event.currentTarget.contains(event.relatedTarget) && close();
  /** Show the search page's text in the input, and clear the input on all other views. */
  const syncWithUrl = () => {
    const { parts, filter } = currentRoute();
    input.value = parts[0] === "search" ? (filter.text ?? "") : "";
  };
  input.addEventListener("input", draw);
  input.addEventListener("input", findBatch);
  input.addEventListener("focus", onFocus);
  window.addEventListener("hashchange", syncWithUrl);
  syncWithUrl();
  onKey("/", () => input.focus());
  return h("search", { keydown: move, click: choose, focusout: leave }, input, h("kbd", { "aria-hidden": "true" }, "/"), list);
};
