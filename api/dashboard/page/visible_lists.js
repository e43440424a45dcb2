// Lists the topics or schedules that this tab's token may see. A node lists only names that one grant covers, so a narrow token needs a request for each grant.

import { get, getAll, path, unlessMissing } from "./http.js";
import { grantedNames } from "./permissions.js";

/** Return the visible items of the list v1/`list`, sorted by name. With `limit`, each request returns at most that many. */
export const listVisible = async (list, limit) => {
  const withPrefix = async (prefix) => (limit ? (await get(`v1/${list}?${new URLSearchParams({ limit, ...(prefix && { prefix }) })}`))[list] : getAll(list, prefix));

  const items = [];
  for (const names of grantedNames()) {
    const found = names.endsWith("*") ? await withPrefix(names.slice(0, -1)) : [await unlessMissing(get(path`v1/${list}/${names}`))];
    items.push(...found.filter(Boolean));
  }
  return items.sort((a, b) => (a.name < b.name ? -1 : 1));
};
