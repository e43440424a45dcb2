// Builds and parses the URL fragments that route to views, such as `#/queues/mail/workers?text=4711`. The URL includes the view's filter, so it can
// be shared. A namespace other than the token's comes first: `#team/queues/mail`.

import { namespace } from "./http.js";

const encode = (part) => encodeURIComponent(part).replaceAll("~", "%7E");

/** Return the URL of a view in the namespace `space`. */
export const urlIn = (space, ...parts) => `#${[space === "default" ? "" : space, ...parts].map(encode).join("/")}`;

/** Return the URL of a view in the current namespace. */
export const urlOf = (...parts) => urlIn(namespace(), ...parts);

/** Return the URL with the filter as its query. Empty fields are omitted. */
export const withFilter = (url, filter) => {
  const query = new URLSearchParams(Object.entries(filter).filter(([, value]) => value));
  return query.size ? `${url}?${query}` : url;
};

/** Parse the page's URL into namespace, path parts and filter. */
export const currentRoute = () => {
  const [route, query = ""] = location.hash.slice(1).split("?");
  try {
    const [space, ...parts] = route.split("/").map(decodeURIComponent);
    return { space, parts: parts.length ? parts : [""], filter: Object.fromEntries(new URLSearchParams(query)) };
  } catch {
    return { space: "", parts: ["not", "found"], filter: {} };
  }
};

/** Store the view's filter in the page's URL without navigating, because the view already shows it. */
export const storeFilter = (filter) => history.replaceState(null, "", withFilter(location.hash.split("?")[0] || "#/", filter));
