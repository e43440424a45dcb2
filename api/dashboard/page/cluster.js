// The Cluster view: each node's role, replication lag and disk space, with actions to add or remove nodes and transfer leadership.

import { field, requestDialog } from "./dialog.js";
import { actionTable, h, render } from "./dom.js";
import { bytes, count, duration } from "./format.js";
import { get, path } from "./http.js";
import { live } from "./live_state.js";
import { mayManageCluster } from "./permissions.js";
import { poll } from "./polling.js";
import { standbyLag } from "./standby_lag.js";

const POLL_MS = 3000;

/** Describe the last verification of the data. Only a verification that all nodes finished has passed. */
const describeVerification = ({ verification, verifying }) => {
  const running = verifying ? " A verification is running." : "";
  if (!verification) return `The data has not been verified yet.${running}`;
  const others = Object.entries(verification.nodes).filter(([, outcome]) => outcome !== "equal");
  const details = others.length ? ` (${others.map(([node, outcome]) => `${node}: ${outcome}`).join(", ")})` : "";
  const result = verification.result === "unfinished" ? "did not finish" : verification.result;
  const text = `The last verification of the data ${result} ${duration(verification.age_seconds)} ago${details}.${running}`;
  return verification.result === "passed" ? text : h("span", { class: "problem" }, text);
};

/** Describe the last complete backup, and name the machines that have missed their nightly one. */
const describeBackups = ({ age_seconds, nightly }) => {
  const last = age_seconds === null ? "No complete backup is recorded." : `The last complete backup was ${duration(age_seconds)} ago.`;
  const missed = nightly.filter((item) => item.missed).map((item) => item.node);
  if (missed.length) return h("span", { class: "problem" }, `${last} The nightly backup was missed on ${missed.join(", ")}.`);
  return nightly.length ? `${last} Nightly backups are on.` : last;
};

export const cluster = () => {
  const list = h("div", { class: "scroll", tabindex: "0", role: "region", "aria-label": "Nodes" });
  const summary = h("p", { class: "quiet" });
  const verified = h("p", { class: "quiet" });
  const backedUp = h("p", { class: "quiet" });
  const row = (node, info, maxApplied, restart) => {
    const actions = [
      node.id !== live.leader && node.voter && h("button", { class: "link", click: () => transfer(node.id) }, "Make leader"),
      h("button", { class: "link", click: () => remove(node.id) }, "Remove"),
    ];
    return h(
      "tr",
      { "data-key": node.id },
      h("th", { scope: "row" }, node.id),
      h("td", {}, node.reachable ? (node.id === live.leader ? "leader" : node.voter ? "follower" : node.role) : h("span", { class: "problem" }, "unreachable")),
      h("td", { class: "number" }, node.standby ? standbyLag(node) : info ? count(Math.max(maxApplied - info.applied_index, 0)) : "–"),
      h("td", {}, info?.version ?? node.version ?? "–"),
      h("td", { class: "why" }, restart ? restart.safe ? "safe" : h("span", { class: "problem" }, `not safe: ${restart.reason}`) : "–"),
      h("td", { class: "number" }, bytes(info?.disk_free_bytes)),
      h("td", { class: "number" }, bytes(info?.disk_used_bytes)),
      h("td", {}, node.peer_address),
      mayManageCluster() && h("td", {}, actions),
    );
  };
  /** Id of a standby -> its last report about itself. The table does not wait for a standby, whose link may be slow. */
  const standbyInfos = new Map();
  const infoOf = (node) => {
    const request = get(path`v1/cluster/nodes/${node.id}`).catch(() => null);
    if (!node.standby) return request;
    request.then((info) => standbyInfos.set(node.id, info));
    return standbyInfos.get(node.id);
  };
  const load = async ({ isCurrent }) => {
    const optional = (route) => get(route).catch(() => null);
    const [status, restarts, backups] = await Promise.all([get("v1/cluster"), optional("v1/cluster/restarts"), optional("v1/cluster/backups")]);
    const infos = await Promise.all(status.nodes.map(infoOf));
    if (!isCurrent()) return;

    const maxApplied = Math.max(...infos.map((info) => info?.applied_index ?? 0));
    const columns = { Node: "", Role: "", "Entries behind": "number", Version: "", Restart: "", "Free disk": "number", Data: "number", "Peer address": "" };
    if (mayManageCluster()) columns.Actions = "";
    render(summary, `Cluster ${status.cluster_id}, term ${status.term}`);
    render(verified, describeVerification(status));
    render(backedUp, backups?.supported ? describeBackups(backups) : "");
    render(list, actionTable(columns, status.nodes.map((node, index) => row(node, infos[index], maxApplied, restarts?.nodes.find((entry) => entry.node === node.id)))));
  };
  const transfer = async (node) => {
    await requestDialog({
      title: `Make ${node} the leader?`,
      text: "Writes pause for a moment.",
      button: "Transfer leadership",
      buildRequest: () => ({ method: "POST", path: "v1/cluster/leader", body: { node } }),
    });
  };
  const remove = async (node) => {
    await requestDialog({
      title: `Remove ${node}?`,
      text: "The cluster continues without it. Its data folder cannot be used again.",
      button: "Remove the node",
      name: node,
      buildRequest: () => ({ method: "DELETE", path: path`v1/cluster/nodes/${node}` }),
    });
  };
  const add = async () => {
    await requestDialog({
      title: "Add a node",
      text: "Start it with an empty data folder first. It votes once it has caught up.",
      button: "Add",
      fields: [
        field("Id", "id", { required: true }),
        field("Peer address", "peer_address", { required: true, placeholder: "host:port" }),
        field("Replaces", "replaces", { options: [["", "no node"], ...live.nodes.map((node) => [node.id, node.id])] }),
      ],
      buildRequest: (values) => ({
        method: "POST",
        path: "v1/cluster/nodes",
        body: { id: values.id, peer_address: values.peer_address, ...(values.replaces && { replaces: values.replaces }) },
      }),
    });
  };
  poll(list, load, { intervalMs: POLL_MS, onError: (error) => render(summary, error.message) });
  return {
    title: "Cluster",
    actions: [mayManageCluster() && h("button", { class: "main", click: add }, "Add a node")],
    element: h("div", {}, summary, list, verified, backedUp),
  };
};
