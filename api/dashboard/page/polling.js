// The one mechanism by which pages, lists, causes and panels follow their subjects. See DESIGN.md.

import { h, render } from "./dom.js";

const POLL_MS = 5000;
/** How often the pollers are checked for one that is due. */
const TICK_MS = 250;
/** A change is loaded once the revision has stood still for this long, which exceeds the pause between two live events of a busy queue. */
const SETTLE_MS = 1250;
/** A revision that keeps changing is loaded at least this often. */
const BUSY_MS = 10000;
/** The least pause after a permanent error. */
const REFUSED_MS = 30000;
/** A scan, and a load that a change brings forward, wait this many times the duration of the last load. That keeps the node's share small. */
const PAUSE_FACTOR = 10;
const PAUSE_MAX_MS = 30000;

/** Return whether repeating the request would fail in the same way. 429 only means that the node is busy. */
export const isPermanent = (error) => error.status >= 400 && error.status < 500 && error.status !== 429;

const pollers = new Set();

class Poller {
  #load;
  #options;
  /** Identifies the latest load. */
  #latest = null;
  #isLoading = false;
  #error = null;
  #endedAt = 0;
  #durationMs = 0;
  #loadedRevision;
  #seenRevision;
  #changedAt = 0;

  constructor(element, load, options) {
    this.element = element;
    this.#load = load;
    this.#options = options;
  }

  /** Load now, because the user has asked for it. A running load becomes outdated. `details` are passed on to the load. */
  reload(details = {}) {
    return this.#run({ ...details, isRequested: true });
  }

  /** Let the running load become outdated. */
  abandon() {
    this.#latest = null;
    this.#isLoading = false;
  }

  /** Load without the user's request. */
  poll() {
    return this.#run({ isRequested: false });
  }

  isDue(now) {
    const { intervalMs, revision, isHeld, isScan } = this.#options;
    const current = revision();
    if (current !== this.#seenRevision) this.#changedAt = now;
    this.#seenRevision = current;
    if (this.#isLoading || isHeld()) return false;

    const pausedMs = now - this.#endedAt;
    const hasRested = pausedMs >= Math.min(PAUSE_FACTOR * this.#durationMs, isScan ? Infinity : PAUSE_MAX_MS);
    const hasSettled = now - this.#changedAt >= SETTLE_MS;
    if (current !== this.#loadedRevision && hasRested && (hasSettled || pausedMs >= BUSY_MS)) return true;

    let waitMs = typeof intervalMs === "function" ? intervalMs() : intervalMs;
    if (this.#error) waitMs = isPermanent(this.#error) ? Math.max(waitMs, REFUSED_MS) : Math.min(waitMs, POLL_MS);
    return pausedMs >= waitMs && (hasRested || !isScan);
  }

  async #run(details) {
    const run = Symbol("run");
    const beganAt = performance.now();
    this.#latest = run;
    this.#isLoading = true;
    this.#loadedRevision = this.#options.revision();

    // A view starts its first load before it is placed on the page.
    await null;
    const isCurrent = () => this.#latest === run && this.element.isConnected;
    let failure = null;
    try {
      if (this.#latest === run) await this.#load({ ...details, isCurrent });
    } catch (error) {
      if (error instanceof TypeError || error instanceof ReferenceError) reportError(error); // a defect, and no failed request
      failure = error;
    }
    if (this.#latest !== run) return;

    this.#isLoading = false;
    this.#error = failure;
    this.#endedAt = performance.now();
    this.#durationMs = failure ? 0 : this.#endedAt - beganAt;
    if (failure && isCurrent()) this.#options.onError(failure);
  }
}

/**
 * Run `load` now, after each action, and whenever it is due, until `element` leaves the page. Return the poller.
 *
 * load: gets `{isCurrent, isRequested}`. It must not draw once `isCurrent()` is false. `isRequested` is false if only time or a change has caused it.
 * intervalMs: the pause between two loads, or a function that returns it. With Infinity, only changes and actions cause a load.
 * revision: returns a text that changes with the subject, and costs no request.
 * isHeld: returns whether loads must wait that the user has not requested.
 * isScan: whether a load can be costly for the node.
 * onError: gets the error of a load.
 */
export const poll = (element, load, options = {}) => {
  const defaults = { intervalMs: POLL_MS, revision: () => "", isHeld: () => false, isScan: false, onError: () => {} };
  const poller = new Poller(element, load, { ...defaults, ...options });
  pollers.add(poller);
  poller.reload();
  return poller;
};

const openPollers = () => {
  for (const poller of pollers) if (!poller.element.isConnected) pollers.delete(poller);
  return [...pollers];
};

setInterval(() => {
  for (const poller of openPollers()) if (!document.hidden && poller.isDue(performance.now())) poller.poll();
}, TICK_MS);

/** Reload all that is open, because an action may have changed it. The code that awaits the action runs first. */
export const reloadAll = () => setTimeout(() => openPollers().forEach((poller) => poller.reload()));

/** Load all that is open, after a change that the user may not have made. */
export const pollAll = () => openPollers().forEach((poller) => poller.poll());

/** Load the parts of the page that contain this element. */
export const pollAround = (element) => {
  for (const poller of openPollers()) if (poller.element.contains(element)) poller.poll();
};

/** Return `{element, reload}`. `read` returns the element's content, and an error replaces that. `options` are those of `poll`. */
export const polled = (read, options = {}) => {
  const element = h("div");
  const load = async (run) => {
    const content = await read(run);
    if (run.isCurrent()) render(element, content);
  };
  const poller = poll(element, load, { ...options, onError: (error) => render(element, h("p", { class: "problem" }, error.message)) });
  return { element, reload: () => poller.reload() };
};

/** Wrap a table in a region that scrolls when the table is wider than the page. */
export const scrollRegion = (label, table) => h("div", { class: "scroll", tabindex: "0", role: "region", "aria-label": label }, table);
