// The node cards on the overview: each node's role, replication lag, response time and free disk space.

import { h, render } from "./dom.js";
import { bytes, duration, pluralize } from "./format.js";
import { get, path } from "./http.js";
import { live } from "./live_state.js";
import { poll } from "./polling.js";
import { standbyLag } from "./standby_lag.js";

/** A node that takes longer than this to respond is shown as slow. */
const SLOW_SECONDS = 0.5;

/** Format the free disk space, such as `73 of 252 GiB free`. */
const formatFreeSpace = ({ disk_free_bytes: free, disk_size_bytes: size }) => {
  const [value, unit] = bytes(free).split(" ");
  return `${bytes(size).endsWith(` ${unit}`) ? value : bytes(free)} of ${bytes(size)} free`;
};

/** Return the average commit latency since the `previous` poll, or null if the node has committed nothing as the leader since then. */
const commitSeconds = (info, previous) => {
  const entries = info?.commits - (previous?.commits ?? 0);
  return entries > 0 ? (info.commit_seconds - (previous?.commit_seconds ?? 0)) / entries : null;
};

/** Return `{element, update}`: a card for each node, the leader first. */
export const nodeCards = () => {
  const element = h("ul", { class: "nodes card", "aria-label": "Nodes" });
  /** Node id -> the node's last report about itself, with the response time in `seconds`. */
  let infos = new Map();
  /** Id of a leader -> its most recent average commit latency, in seconds. */
  const commits = new Map();
  /** Node id -> `stuck` if the node's disk is full, `look` if it is almost full. */
  let disks = new Map();
  /** Id of a standby -> its status, with its lag. A standby is not queried itself, because its link may be slow. */
  let standbys = new Map();
  let hasLoaded = false;
  const load = async () => {
    hasLoaded = live.nodes.length > 0;
    const fetchInfo = async ({ id }) => {
      const started = performance.now();
      const info = await get(path`v1/cluster/nodes/${id}`).catch(() => null);
      return [id, info ? { ...info, seconds: (performance.now() - started) / 1000 } : infos.get(id)];
    };
    const serving = live.nodes.filter((node) => node.role !== "standby");
    const status = serving.length < live.nodes.length ? await get("v1/cluster").catch(() => null) : null;
    standbys = new Map(status?.nodes.filter((node) => node.standby).map((node) => [node.id, node]));
    const latest = new Map(await Promise.all(serving.map(fetchInfo)));
    for (const [id, info] of latest) commits.set(id, commitSeconds(info, infos.get(id)) ?? commits.get(id));
    infos = latest;
  };
  const card = (node) => {
    const info = infos.get(node.id);
    const maxApplied = Math.max(...[...infos.values()].map((item) => item?.applied_index ?? 0));
    const isLeader = node.id === live.leader;
    const role = !node.reachable ? "unreachable" : isLeader ? "leader" : node.voter ? "follower" : node.role;
    const behind = info && !isLeader && `${pluralize(Math.max(maxApplied - info.applied_index, 0), "entry", "entries")} behind`;
    const commit = isLeader && commits.get(node.id) && `${duration(commits.get(node.id))} to commit`;
    const size = info?.disk_size_bytes;
    const isSlow = node.reachable && info?.seconds > SLOW_SECONDS;
    return h(
      "li",
      { "data-key": node.id, class: node.reachable ? null : "unreachable" },
      h("strong", {}, node.id),
      h("span", {}, ` ${[role, behind, commit, info && formatFreeSpace(info)].filter(Boolean).join(" · ")}`),
      standbys.has(node.id) && h("span", {}, " · ", standbyLag(standbys.get(node.id))),
      isSlow && h("span", { class: "slow" }, ` · responds in ${duration(info.seconds)}`),
      info && h("progress", { class: disks.get(node.id), max: size, value: size - info.disk_free_bytes, "aria-label": "Disk" }),
    );
  };
  const poller = poll(element, load);
  return {
    element,
    update(causes) {
      if (!hasLoaded) poller.reload();
      disks = new Map((causes ?? []).filter((item) => item.type === "disk").map((item) => [item.node, item.level]));
      const nodes = live.nodes.toSorted((a, b) => (b.id === live.leader) - (a.id === live.leader) || (a.id < b.id ? -1 : 1));
      const noLeader = h("li", { "data-key": "", class: "unreachable" }, h("strong", {}, "No leader"));
      render(element, !live.leader && nodes.length > 0 && noLeader, nodes.map(card));
    },
  };
};
