// Dialogs that end the leases of a hanging worker, so that its messages are ready again.

import { notice, requestDialog } from "./dialog.js";
import { pluralize } from "./format.js";
import { path } from "./http.js";

const confirmAndEnd = async (queue, title, text, body) => {
  const response = await requestDialog({
    title,
    text: `${text} If the worker still runs, its work may be done twice.`,
    button: "End leases",
    buildRequest: () => ({ method: "POST", path: path`v1/queues/${queue}/leases/end`, body }),
  });
  if (response) notice(`${pluralize(response.messages, "message is", "messages are")} ready again.`);
  return response;
};

/** After confirmation, end all leases of a worker in a queue. */
export const endLeases = (queue, worker) => confirmAndEnd(queue, `End the leases of ${worker}?`, `The messages of ${queue} that this worker has leased become ready again at once.`, { worker });

/** After confirmation, end the lease of one message. Returns null if the user cancels. */
export const endLease = (queue, id) => confirmAndEnd(queue, `End the lease of ${id}?`, "This message becomes ready again at once.", { ids: [id] });
