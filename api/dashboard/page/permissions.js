// Checks what this tab's token may do, to hide unavailable controls. The node still authorizes every request.

import { get } from "./http.js";

let token = null;

export const loadToken = async () => {
  token = (await get("v1/token")).token;
  return token;
};

/** Return whether this tab has signed in with the token of this id. */
export const isOwnToken = (id) => token?.id === id;

const covers = (names, name) => (names.endsWith("*") ? name.startsWith(names.slice(0, -1)) : names === name);

/** Suffix of a partition's name. A grant on a queue also covers its partitions. */
const PARTITION = /\.(\d|[1-5]\d|6[0-3])$/;

/** Return whether the token has the scope on this queue, topic, schedule or batch. */
export const may = (scope, name) =>
  !token ||
  token.grants.some(
    (grant) =>
      (grant.scope === scope || (scope === "read" && grant.scope === "consume")) &&
      (covers(grant.names, name) || covers(grant.names, name.replace(PARTITION, ""))),
  );

/** Return whether the token has any scope on the name. Otherwise the node does not reveal whether such a queue or batch exists. */
export const maySee = (name) => !token || token.grants.some((grant) => may(grant.scope, name));

/** Return the names and prefixes, such as `shop*`, that the token may see. None of them covers another. */
export const grantedNames = () => {
  const all = token ? [...new Set(token.grants.filter((grant) => grant.scope !== "cancel").map((grant) => grant.names))] : ["*"];
  return all.filter((names) => !all.some((other) => other !== names && other.endsWith("*") && covers(other, names)));
};

/** Return whether the token may create a queue, a topic or a schedule of some name. */
export const mayCreate = () => !token || token.grants.some((grant) => grant.scope === "admin");

/** Return whether the token may manage nodes and tokens. */
export const mayManageCluster = () =>
  !token || (token.namespace === "*" && token.grants.some((grant) => grant.scope === "admin" && grant.names === "*"));

/** Return whether the token may read statistics that are summed over all queues. */
export const mayReadTotals = () => !token || (token.namespace === "*" && token.grants.some((grant) => grant.scope !== "cancel" && grant.names === "*"));

/** Return whether the token can access several namespaces, so that the user must be able to choose one. */
export const hasNamespaces = () => !token || token.namespace === "*";
