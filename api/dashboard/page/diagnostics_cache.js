// Polls and caches the causes that the cluster reports: the reasons why work is stuck.

import { get } from "./http.js";

const POLL_MS = 3000;

let cached = null;
let requestedAt = -Infinity;

const load = async () => {
  requestedAt = performance.now();
  try {
    cached = (await get("v1/causes")).causes;
  } catch {
    // Keep showing the previous causes until the cluster responds again.
  }
};

/** Return the cached causes, worst first, or null before the first response. A call refreshes the cache if it is a few seconds old. */
export const currentCauses = () => {
  if (performance.now() - requestedAt > POLL_MS) load();
  return cached;
};

/** Clear the cache, because the page has switched to another namespace. */
export const clearCauses = () => {
  cached = null;
  requestedAt = -Infinity;
};
