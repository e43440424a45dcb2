// Page sections that refresh their content by polling the node.

import { h, render } from "./dom.js";

const POLL_MS = 5000;

/** Return whether repeating the request would fail in the same way. 429 only means that the node is busy. */
export const isPermanent = (error) => error.status >= 400 && error.status < 500 && error.status !== 429;

/**
 * Return `{element, load, close}`. `read` returns the element's content, and is polled every few seconds. After a permanent error, polling pauses until
 * an explicit `load` gets another result.
 */
export const polled = (read, milliseconds = POLL_MS) => {
  const element = h("div");
  let latestRequest = 0;
  let isRefused = false;
  const load = async () => {
    latestRequest += 1;
    const requestId = latestRequest;
    let content;
    try {
      content = await read();
      isRefused = false;
    } catch (error) {
      content = h("p", { class: "problem" }, error.message);
      isRefused = isPermanent(error);
    }
    if (requestId === latestRequest) render(element, content);
  };
  const timer = setInterval(() => !isRefused && load(), milliseconds);
  load();
  return { element, load, close: () => clearInterval(timer) };
};

/** Wrap a table in a region that scrolls when the table is wider than the page. */
export const scrollRegion = (label, table) => h("div", { class: "scroll", tabindex: "0", role: "region", "aria-label": label }, table);
