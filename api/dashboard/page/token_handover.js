// Runs after a failover: stores the token that the failed node's page has posted to this node, then opens the dashboard.

import { setToken } from "./http.js";

setToken(document.querySelector("meta[name=token]").content);
location.replace(`../${location.hash}`);
