// The dashboard's views, in menu order.

import { activity } from "./activity.js";
import { allWorkers } from "./all_workers.js";
import { batchPage } from "./batch_page.js";
import { batches } from "./batches.js";
import { cluster } from "./cluster.js";
import { jobList } from "./job_list.js";
import { messageHistoryPage } from "./message_history.js";
import { overview } from "./overview.js";
import { mayManageCluster } from "./permissions.js";
import { queues } from "./queue_list.js";
import { queue } from "./queue_page.js";
import { schedules } from "./schedules.js";
import { searchPage } from "./search_page.js";
import { tokens } from "./tokens.js";
import { topic, topics } from "./topics.js";

/**
 * `path` is the first part of the URL, and `open` creates its view. `openItem` creates the view of a single item, such as one queue, and gets its
 * name.
 * Both get the rest of the URL as `{parts, filter}`, and return a view:
 *
 * title: the view's name. `parent` is the view above it in the breadcrumb, as `{title, path}`.
 * actions: buttons beside the title.
 * element: the content.
 * update: shows the newest data. It is called several times a second.
 * navigate: shows another `{parts, filter}` of the same view. Without it, the view is created again.
 * canNavigate: returns whether `navigate` can show this `{parts, filter}`. The default is true.
 * close: releases what the view holds outside its element, such as keys. Its pollers end by themselves.
 *
 * `aside` views are in the drop-down menu at the right, and a view without a title is in no menu. `mayOpen` says whether the token allows the view.
 */
export const VIEWS = [
  { path: "", title: "Overview", open: overview },
  { path: "queues", title: "Queues", open: queues, openItem: queue },
  { path: "jobs", title: "Jobs", open: jobList },
  { path: "workers", title: "Workers", open: allWorkers },
  { path: "batches", title: "Batches", open: batches, openItem: batchPage },
  { path: "schedules", title: "Schedules", open: schedules },
  { path: "topics", title: "Topics", open: topics, openItem: topic },
  { path: "cluster", title: "Cluster", open: cluster },
  { path: "activity", title: "Activity", open: activity, mayOpen: mayManageCluster },
  { path: "search", open: searchPage },
  { path: "messages", open: searchPage, openItem: messageHistoryPage },
  { path: "tokens", title: "Tokens", open: tokens, aside: true, mayOpen: mayManageCluster },
];
