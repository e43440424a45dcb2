// The history of one message, oldest event first: as a section of the message panel, and as a page with a shareable URL.

import { h, render } from "./dom.js";
import { count, time } from "./format.js";
import { get, path } from "./http.js";
import { queueLink } from "./links.js";
import { messageContent } from "./message_content.js";
import { readMessage } from "./message_search.js";
import { urlOf, withFilter } from "./routing.js";

const POLL_MS = 3000;
/** Event type -> CSS class that colours the event's dot. */
const LEVELS = { failed: "look", expired: "look", rejected: "look", "dead-lettered": "stuck", removed: "stuck" };

const load = (id) => get(path`v1/messages/${id}/story`);
const hasEnded = ({ state }) => state === "acked" || state === "dead";

const events = (history) =>
  h(
    "ol",
    { class: "plain story" },
    history.earlier_attempts > 0 && h("li", { class: "quiet" }, h("span"), h("span"), `${count(history.earlier_attempts)} earlier attempts are not kept`),
    history.events.map((event) => h("li", { class: LEVELS[event.did] }, h("span", { class: "dot" }), h("time", {}, time(event.at_ms)), h("span", { title: `${event.queue} ${event.id}` }, event.text))),
  );

/** Return an element that shows the message's history once it has loaded. */
export const messageHistory = (id) => {
  const element = h("div", { role: "status" });
  const showError = (error) => render(element, h("p", { class: "quiet" }, error.message));
  load(id).then((history) => render(element, events(history)), showError);
  return element;
};

export const messageHistoryPage = (id) => {
  const headline = h("h1", {}, "Looking for the message …");
  const about = h("p", { class: "quiet" });
  const eventsSection = h("section", { class: "card told" });
  const content = h("section", { class: "card told" });
  eventsSection.hidden = content.hidden = true;
  /** The message's id and state when its content was last loaded. */
  let seen = null;
  let timer = null;

  const draw = async () => {
    try {
      const history = await load(id);
      render(headline, history.text);
      const isLive = !hasEnded(history);
      const url = withFilter(urlOf("queues", history.queue), { state: "any", message: history.now_id });
      const other = history.now_id !== id && [isLive ? ", now with the id " : ", last with the id ", history.now_id];
      render(about, `Message ${id}`, other, " in ", queueLink(history.queue), isLive && [". ", h("a", { href: url }, "Open it there")]);
      render(eventsSection, events(history));
      eventsSection.hidden = false;
      const now = `${history.now_id} ${history.state}`;
      if (now !== seen) {
        const message = await readMessage(history.queue, isLive ? history.now_id : id).catch(() => null);
        seen = now;
        // A completed message has no body any more, at most a result.
        content.hidden = !message || (!isLive && message.body.text === "null");
        if (!content.hidden) content.replaceChildren(h("div", {}, messageContent(message)));
      }
      if (hasEnded(history)) clearInterval(timer);
    } catch (error) {
      if (!seen) render(headline, error.message);
      if (error.status === 404 || error.status === 403) clearInterval(timer);
    }
  };
  timer = setInterval(draw, POLL_MS);
  draw();
  return {
    title: id,
    hasHeading: true,
    element: h("div", {}, h("div", { class: "verdict" }, headline, about), eventsSection, content),
    close: () => clearInterval(timer),
  };
};
