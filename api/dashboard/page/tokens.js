// The Tokens view: create, list and revoke tokens.

import { field, requestDialog } from "./dialog.js";
import { actionTable, h, render } from "./dom.js";
import { time } from "./format.js";
import { getAll, path } from "./http.js";
import { disableIfGone, stableRows } from "./freeze_rows_on_hover.js";
import { isOwnToken } from "./permissions.js";
import { poll } from "./polling.js";

const POLL_MS = 10000;

export const tokens = () => {
  const list = h("div", { class: "scroll", tabindex: "0", role: "region", "aria-label": "Tokens" });
  const stable = stableRows(() => list, (token) => token.id);
  const createdNotice = h("div", { role: "status" });
  const load = async ({ isCurrent }) => {
    const items = await getAll("tokens");
    if (!isCurrent()) return;

    const rows = stable.stabilize(items);
    const columns = { Name: "", Id: "", Namespace: "", Grants: "", Created: "", Expires: "", Actions: "" };
    const row = (token) =>
      h(
        "tr",
        { "data-key": token.id },
        [token.name, token.id, token.namespace, token.grants.map((grant) => `${grant.scope} ${grant.names}`).join(", "), time(token.created_at_ms), time(token.expires_at_ms)].map((text) => h("td", {}, text)),
        h("td", {}, h("button", { class: "link", click: () => revoke(token) }, "Revoke")),
      );
    render(
      list,
      rows.length
        ? actionTable(columns, rows.map((token) => disableIfGone(row(token), stable.isGone(token))))
        : h("p", { class: "quiet" }, "There are no tokens: anyone who reaches a node has full access."),
    );
  };
  const revoke = async (token) => {
    await requestDialog({
      title: `Revoke ${token.name}?`,
      text: `Nodes refuse it from then on.${isOwnToken(token.id) ? " This page uses it, so you will need another token to sign in." : ""}`,
      button: "Revoke the token",
      name: token.name,
      buildRequest: () => ({ method: "DELETE", path: path`v1/tokens/${token.id}` }),
    });
  };
  const create = async () => {
    const response = await requestDialog({
      title: "New token",
      button: "Create",
      fields: [
        field("Name", "name", { required: true }),
        field("Scope", "scope", { options: ["read", "produce", "consume", "cancel", "backup", "admin"].map((name) => [name, name]) }),
        field("Names", "names", { value: "*", required: true }, "A queue, topic, schedule or batch, or a prefix that ends with *"),
        field("Namespace", "namespace", { value: "default", required: true }, "* for all"),
      ],
      buildRequest: (values) => ({
        method: "POST",
        path: "v1/tokens",
        body: { name: values.name, namespace: values.namespace, grants: [{ scope: values.scope, names: values.names }] },
      }),
    });
    if (!response) return;
    render(createdNotice, h("p", { class: "notice-box" }, "Save the new token now, it is shown only once: ", h("code", {}, response.token)));
  };
  poll(list, load, { intervalMs: POLL_MS, onError: (error) => render(list, error.message) });
  return {
    title: "Tokens",
    actions: [h("button", { class: "main", click: create }, "New token")],
    element: h("div", {}, createdNotice, list),
  };
};
