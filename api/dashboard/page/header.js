// The page header: navigation, the search field, the connection status, and the menu for namespace and sign-out.

import { h, render } from "./dom.js";
import { duration, time } from "./format.js";
import { namespace, setToken, token } from "./http.js";
import { live } from "./live_state.js";
import { closeMenusOnClick, menu } from "./menu.js";
import { hasNamespaces } from "./permissions.js";
import { urlOf } from "./routing.js";
import { searchField } from "./search_field.js";
import { VIEWS } from "./views.js";

const nav = document.querySelector("nav");
const connection = h("span", { id: "connection", role: "status" });

const signOut = () => {
  setToken("");
  location.reload();
};

const chooseNamespace = () => {
  const name = window.prompt("Namespace", namespace() || "default");
  if (name !== null) location.hash = `#${encodeURIComponent(name)}/`;
};

/** Build the header, once at startup. */
export const init = () => {
  const views = VIEWS.filter((view) => view.aside && view.mayOpen());
  nav.after(
    searchField(),
    menu(
      null,
      connection,
      hasNamespaces() && h("button", { click: chooseNamespace }, "Change the namespace"),
      views.map((view) => h("a", { href: urlOf(view.path) }, view.title)),
      h("a", { href: "docs" }, "API"),
      token() && h("button", { click: signOut }, "Sign out"),
    ),
  );
  closeMenusOnClick();
};

/** Render the navigation, and highlight the view with this path. */
export const markActive = (path) => {
  document.querySelector(".brand").href = urlOf("");
  const link = (view) => h("a", { href: urlOf(view.path), "aria-current": view.path === path ? "page" : null }, view.title);
  render(nav, VIEWS.filter((view) => view.title && !view.aside && (view.mayOpen?.() ?? true)).map(link));
  nav.querySelector("[aria-current]")?.scrollIntoView({ block: "nearest", inline: "center" });
};

/** Show the connection status: live, without a leader, or disconnected with stale data. */
export const update = () => {
  document.body.classList.toggle("old", !live.connected);
  document.body.classList.toggle("headless", live.connected && !live.leader);
  const state = live.leader ? `live · ${namespace() || "default"}` : `${live.node} has no leader`;
  render(connection, live.connected ? state : `No response for ${duration((Date.now() - live.lastHeardAt) / 1000)}: showing data from ${time(live.lastHeardAt)}`);
};
