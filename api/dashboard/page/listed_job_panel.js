// Loads the panel of a job in the Jobs view, from its queue or from the archive.

import { findFinished, mayReadArchive } from "./finished_job_list.js";
import { finishedJobPanel } from "./finished_job_panel.js";
import { messagePanel } from "./message_panel.js";
import { readMessage } from "./message_search.js";

/** Return the panel of a job that was listed in `state`. The job may have finished since. */
export const listedJobPanel = async ({ queue, id, state }, controls) => {
  const fromArchive = async () => finishedJobPanel(queue, await findFinished(queue, id, controls.isOpen), controls);
  if (state === "finished") return fromArchive();

  const reading = readMessage(queue, id);
  const hasFinished = await reading.then(
    (message) => ["acked", "dead"].includes(message.state),
    (error) => error.status === 404,
  );
  const archived = hasFinished && mayReadArchive(queue) && (await fromArchive().catch(() => null));
  return archived || messagePanel(queue, await reading, controls);
};
