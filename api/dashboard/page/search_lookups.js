// The exact lookups of a search: a job by its external id, and a batch by its name.

import { get, path } from "./http.js";
import { live } from "./live_state.js";
import { maySee } from "./permissions.js";

const UUID = /^[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}$/i;
const NAME = /^(?!\.\.?$)[\w.-]{1,128}$/;

/** Return the jobs that have an external id. Python writes a UUID in lower case, but some tools print it in upper case. Other ids are case-sensitive. */
export const jobsByExternalId = async (id) => {
  const { jobs } = await get(`v1/jobs/external?${new URLSearchParams({ external_id: id, ...(!live.leader && { consistency: "stale" }) })}`);
  const isUpperCaseUuid = UUID.test(id) && id !== id.toLowerCase();
  return !jobs.length && isUpperCaseUuid ? jobsByExternalId(id.toLowerCase()) : jobs;
};

/** Return the batch with this name, or null if the token can see none. */
export const batchByName = async (name) => {
  if (!NAME.test(name) || !maySee(name)) return null;
  return get(path`v1/batches/${name}`).catch((error) => (error.status === 404 ? null : Promise.reject(error)));
};
