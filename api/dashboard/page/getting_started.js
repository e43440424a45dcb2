// Shows the curl commands that enqueue and lease a first message, for a cluster without queues.

import { h } from "./dom.js";
import { namespace, token } from "./http.js";

export const gettingStarted = () => {
  const url = new URL("q/jobs", document.baseURI).href;
  const headers = [token() && '-H "Authorization: Bearer $RAFTQ_TOKEN"', namespace() && `-H "Raftq-Namespace: ${namespace()}"`];
  const curl = ["curl -L", ...headers.filter(Boolean)].join(" ");
  const lines = [
    `${curl} -d hello '${url}'                  # enqueue a message into the queue "jobs"`,
    `${curl} -i -X POST '${url}/take?lease=60'  # lease it for 60 s`,
    `${curl} -X POST '${url}/ack/RECEIPT'       # done: give the Raftq-Receipt that the lease returned`,
  ];
  const code = h("pre", { tabindex: "0" }, h("code", {}, lines.join("\n")));
  return h("section", { class: "card first" }, h("h2", {}, "Send the first message from a shell"), code);
};
