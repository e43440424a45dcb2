// Sparklines for table rows, which show a queue's ready messages over the last hour.

import { sparkline } from "./chart.js";
import { get, path } from "./http.js";

const CACHE_MS = 60000;
const CONCURRENCY = 4;

/** Fetches and caches the history of the queues whose rows are visible, a few requests at a time. */
export class Sparklines {
  #cache = new Map();
  #pending = [];
  #inFlight = 0;

  /** Return the queue's sparkline from the cache, and start fetching its history if that is missing or stale. */
  cell(name) {
    const cached = this.#cache.get(name);
    if (!cached || cached.at < Date.now() - CACHE_MS) {
      this.#cache.set(name, { at: Date.now(), values: cached?.values ?? [] });
      this.#pending.push(name);
      this.#next();
    }
    return sparkline(cached?.values ?? []);
  }

  async #next() {
    if (this.#inFlight >= CONCURRENCY || !this.#pending.length) return;
    this.#inFlight += 1;
    const name = this.#pending.pop();
    try {
      this.#cache.set(name, { at: Date.now(), values: (await get(path`v1/queues/${name}/history`)).ready });
    } catch {
      // Leave the sparkline as it is. The request is retried when the cache entry expires.
    }
    this.#inFlight -= 1;
    this.#next();
  }
}
