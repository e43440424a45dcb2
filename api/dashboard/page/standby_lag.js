// The lag of a standby, as the overview and the Cluster view show it.

import { h } from "./dom.js";
import { duration } from "./format.js";

/** A longer lag is highlighted. `raftq why` uses the same limit. */
const LAG_SECONDS = 30;

/** Describe how many seconds of acknowledged changes a standby lacks. The argument is one of the nodes of `GET /v1/cluster`. */
export const standbyLag = ({ lag_seconds: seconds, recovery_point_ms: recoveryPoint }) => {
  if (seconds === null) return h("span", { class: "problem" }, recoveryPoint === null ? "no data yet" : "lag unknown");
  return h("span", { class: seconds > LAG_SECONDS ? "problem" : null }, seconds ? `lag ${duration(seconds)}` : "no lag");
};
