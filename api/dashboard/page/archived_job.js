// Finds a finished job in the archive. Only the archive has its task and its arguments.

import { get, path } from "./http.js";

/** Return `{message}`, or `{note}` with a sentence that says why the archive has not returned the job. */
export const findArchivedJob = async (queue, id) => {
  const missing = (reason) => ({ note: `Its task and arguments are not shown, because ${reason}.` });
  try {
    for (let cursor = ""; cursor !== null; ) {
      const page = await get(`${path`v1/queues/${queue}/archive/messages`}?${new URLSearchParams({ id, ...(cursor && { cursor }) })}`);
      if (page.messages.length) return { message: page.messages[0] };
      if (!page.enabled || page.mode === "off") return missing("the archive is off");
      cursor = page.cursor;
    }
    return missing("the archive does not have the job");
  } catch (error) {
    return missing(error.status === 403 ? "the archive needs a token with the scopes admin and read" : "the archive of its queue cannot be read");
  }
};
