// Polls and caches the causes that the cluster reports: the reasons why work is stuck.

import { get } from "./http.js";
import { poll } from "./polling.js";

const POLL_MS = 3000;

let cached = null;
let poller = null;
/** Whether a view has read the cache since the last load began. Otherwise no view shows causes, and nothing is polled. */
let isWanted = false;

/** After an error, the previous causes stay until the cluster responds again. */
const load = async ({ isCurrent }) => {
  isWanted = false;
  const { causes } = await get("v1/causes");
  if (isCurrent()) cached = causes;
};

/** Return the cached causes, worst first, or null before the first response. */
export const currentCauses = () => {
  isWanted = true;
  // The cache outlives the views, like the header.
  poller ??= poll(document.querySelector("header"), load, { intervalMs: POLL_MS, isHeld: () => !isWanted });
  return cached;
};

/** Clear the cache, because the page has switched to another namespace. */
export const clearCauses = () => {
  cached = null;
  poller?.reload();
};
