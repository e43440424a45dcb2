// The tabs of a queue's page, in display order.

import { reasons } from "./failure_reasons.js";
import { may, mayManageCluster } from "./permissions.js";
import { queueActivity } from "./queue_activity.js";
import { finished } from "./queue_finished.js";
import { groups } from "./queue_groups.js";
import { handlers } from "./queue_handlers.js";
import { jobs } from "./queue_jobs.js";
import { settings } from "./queue_settings.js";
import { workers } from "./queue_workers.js";

/**
 * `path` follows the queue's name in the URL. `open` creates the tab: it gets the queue's name and the URL's filter, and returns:
 *
 * element: the content.
 * update, navigate, close: as in `VIEWS`. `navigate` gets the filter.
 *
 * `mayOpen` says whether the token allows the tab, and `appliesTo` whether a queue with these settings has it. `stuck` is a cause type whose count is
 * shown as a badge on the tab.
 */
export const TABS = [
  { path: "", title: "Messages", open: jobs },
  { path: "finished", title: "Finished", open: finished },
  { path: "handlers", title: "Handlers", open: handlers, mayOpen: (queue) => may("read", queue) },
  { path: "workers", title: "Workers", open: workers },
  { path: "groups", title: "Groups", open: groups, appliesTo: (settings) => (settings?.max_leased_per_group || settings?.fair) && !settings.partitions, stuck: "blocked-group" },
  { path: "reasons", title: "Reasons", open: reasons },
  { path: "settings", title: "Settings", open: settings },
  { path: "activity", title: "Activity", open: queueActivity, mayOpen: mayManageCluster },
];
