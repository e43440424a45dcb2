// The Search view: finds a text in the whole namespace, in the names of queues and workers and in messages of any state.

import { h, render } from "./dom.js";
import { age, clock, count } from "./format.js";
import { searchAllQueues } from "./global_search.js";
import { get } from "./http.js";
import { queueLink } from "./links.js";
import { live } from "./live_state.js";
import { compact } from "./lossless_json.js";
import { may } from "./permissions.js";
import { urlOf, withFilter } from "./routing.js";
import { Table } from "./table.js";

/** Maximum number of matching queues, and of workers, that are listed. */
const NAMES_MAX = 8;
/** The search pauses after this many matches, until the user continues it. */
const FOUND_MAX = 1000;
/** Characters of an excerpt that precede the match, and the excerpt's maximum length. */
const EXCERPT_LEAD = 24;
const EXCERPT_MAX = 200;

const contains = (name, text) => name.toLowerCase().includes(text.toLowerCase());

/** Return an excerpt of the message around the text, which may be in the body, the attributes, the group key or an error. */
const excerpt = (message, text) => {
  const body = message.encoding === "base64" ? "binary body" : compact(message.body);
  const others = [message.group && `group ${message.group}`, message.attributes && compact(message.attributes), message.nack_reason, message.dead_letter?.reason];
  const source = [body, ...others].find((part) => part && contains(part, text)) ?? body;
  const from = Math.max(source.toLowerCase().indexOf(text.toLowerCase()) - EXCERPT_LEAD, 0);
  return `${from ? "…" : ""}${source.slice(from, from + EXCERPT_MAX)}`;
};

const line = (label, links, more) => links.length > 0 && h("p", { class: "matches" }, h("span", { class: "quiet" }, label), links.slice(0, NAMES_MAX), links.length > NAMES_MAX && more);

export const searchPage = (params) => {
  let text;
  let first;
  /** The generator of the current search. null once the search has finished. */
  let search = null;
  /** Incremented when the search is stopped or resumed, so that an outdated loop exits. */
  let generation = 0;
  let isRunning = false;
  let needsStart = false;
  let results = new Map();
  let searched = 0;
  const names = h("div");
  const status = h("span", { class: "quiet", role: "status" });
  const button = h("button", { click: () => (isRunning ? stop() : search ? run() : start()) });
  const table = new Table(
    "Messages",
    [
      { name: "message", label: "Message", kind: "short", value: (message) => message.at, cell: (message) => [h("a", { href: messageUrl(message) }, message.id), h("span", { class: "note narrow" }, message.excerpt)] },
      { name: "queue", label: "Queue", kind: "place lead", value: (message) => message.queue, cell: (message) => queueLink(message.queue) },
      { name: "text", label: "Text", kind: "body", cell: (message) => h("span", { title: message.excerpt }, message.excerpt) },
      { name: "state", label: "State", kind: "short lead", value: (message) => message.state, cell: (message) => (message.worker ? h("span", { title: message.worker }, message.worker) : message.state) },
      { name: "age", label: "Age", number: true, value: (message) => -message.enqueued_at_ms, cell: (message) => age(message.enqueued_at_ms) },
    ],
    { key: (message) => `${message.queue} ${message.id}` },
  );
  const messageUrl = (message) => withFilter(urlOf("queues", message.queue), { state: "any", text, message: message.id });

  const showStatus = (progress, action) => {
    const queues = new Set([...results.values()].map((message) => message.queue)).size;
    render(status, `${count(results.size)} ${results.size === 1 ? "message" : "messages"}${queues > 1 ? ` in ${count(queues)} queues` : ""}. ${progress}`);
    render(button, action);
  };
  const stop = () => {
    generation += 1;
    isRunning = false;
    showStatus("Stopped.", "Go on");
  };

  /** Run the search until all queues are searched, the user stops it, or FOUND_MAX more messages are found. */
  const run = async () => {
    const ownSearch = search;
    generation += 1;
    const ownGeneration = generation;
    const enough = results.size + FOUND_MAX;
    isRunning = true;
    render(button, "Stop");
    try {
      while (ownGeneration === generation) {
        const { value: step, done } = await ownSearch.next();
        if (ownSearch !== search) return;
        if (done) {
          search = null;
          isRunning = false;
          return showStatus(`Searched all queues at ${clock(Date.now())}.`, "Search again");
        }
        searched += step.searched;
        for (const message of step.messages) {
          const key = `${message.queue} ${message.id}`;
          const { queue, id, state, worker, enqueued_at_ms } = message; // do not keep the body, which may be large
          results.set(key, { at: results.get(key)?.at ?? results.size, queue, id, state, worker, enqueued_at_ms, excerpt: excerpt(message, text) });
        }
        table.show([...results.values()]);
        if (ownGeneration !== generation) return;
        const all = [...live.queues.keys()].filter((name) => may("read", name)).length;
        if (searched < all) showStatus(`Searched ${count(searched)} of ${count(all)} queues …`, "Stop");
        else showStatus(`Searching the rest of ${step.rest.slice(0, 3).join(", ")}${step.rest.length > 3 ? ` and ${step.rest.length - 3} more` : ""} …`, "Stop");
        if (results.size >= enough) stop();
      }
    } catch (error) {
      if (ownSearch !== search) return;
      search = null;
      isRunning = false;
      showStatus(error.message, "Search again");
    }
  };

  const findNames = async () => {
    const wanted = text;
    const { consumers } = await get("v1/consumers").catch(() => ({ consumers: [] }));
    if (wanted !== text) return;
    const queues = [...live.queues.keys()].filter((name) => contains(name, text)).sort();
    const workers = [...new Set(consumers.map((consumer) => consumer.worker))].filter((name) => contains(name, text)).sort();
    const worker = (name) => h("a", { class: "name", href: withFilter(urlOf("workers"), { text: name }) }, name);
    render(
      names,
      line("Queues", queues.map(queueLink), h("a", { href: withFilter(urlOf("queues"), { name: text }) }, `all ${count(queues.length)}`)),
      line("Workers", workers.map(worker), h("a", { href: withFilter(urlOf("workers"), { text }) }, `all ${count(workers.length)}`)),
    );
  };

  const start = async () => {
    needsStart = false;
    results = new Map();
    searched = 0;
    search = searchAllQueues(text, live.queues.has(first) && may("read", first) ? first : null);
    table.show([], true);
    render(status, "Searching …");
    const ownSearch = search;
    await findNames();
    if (ownSearch === search) run();
  };

  const navigate = ({ filter }) => {
    if (filter.text === text) return;
    ({ text = "", first } = filter);
    search = null;
    needsStart = Boolean(text);
    button.hidden = !text;
    render(status, text ? "Searching …" : "Type what you look for into the field above.");
  };
  navigate(params);
  return {
    title: "Search",
    element: h("div", { class: "full" }, names, h("div", { class: "bar" }, status, button), table.element),
    navigate,
    update: () => needsStart && live.complete && start(),
    close() {
      search = null;
      generation += 1;
    },
  };
};
