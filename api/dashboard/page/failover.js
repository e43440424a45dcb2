// Fails over to the dashboard of another node when this page's node stops responding. The user stays signed in.

import { h } from "./dom.js";
import { namespace, token } from "./http.js";

/** Open the dashboard of another node. The token is sent in a POST body, because browsers keep URLs in their history. */
const open = (url, fragment) => {
  if (!token()) return location.replace(`${url}/${fragment}`);
  const form = h("form", { method: "post", action: `${url}/dashboard/arrival${fragment}`, hidden: true }, h("input", { name: "token", value: token() }));
  document.body.append(form);
  form.submit();
  form.remove();
};

/** Navigate to the first other node that responds. The argument is the live state, with the last known nodes. */
export const failOver = async ({ nodes, node: currentNode }) => {
  for (const node of nodes) {
    const url = node.api_url?.split(",")[0];
    if (!url || node.id === currentNode || url === location.origin) continue;
    try {
      await fetch(`${url}/healthz`, { mode: "no-cors", signal: AbortSignal.timeout(1000) });
    } catch {
      continue;
    }
    const handover = new URLSearchParams({ from: currentNode, namespace: namespace() });
    return open(url, `#${location.hash.slice(1).split("~")[0] || "/"}~${handover}`);
  }
};
