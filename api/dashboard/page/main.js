// The dashboard's entry point: signs in, connects to the event stream, and shows the view that the URL names.

import { clearCauses } from "./diagnostics_cache.js";
import { cancelDialogs, notice } from "./dialog.js";
import { h, render } from "./dom.js";
import * as header from "./header.js";
import { namespace, setNamespace, setToken, token } from "./http.js";
import { connect, restart, watch } from "./live_state.js";
import { loadToken } from "./permissions.js";
import { currentRoute, urlOf } from "./routing.js";
import { signIn } from "./signin.js";
import { VIEWS } from "./views.js";

const content = document.getElementById("content");
let view = null;
/** Base URL of the open view, without the tab and filter that `navigate` handles. */
let openedUrl = null;

// The URL fragment selects the view, so the "skip to content" link must not change it.
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  content.focus();
});

/** After a failover from another node's page, adopt the namespace that was passed in the fragment, and tell the user. */
const finishFailover = () => {
  const [route, handover] = location.hash.slice(1).split("~");
  if (!handover) return;
  const fields = new URLSearchParams(handover);
  setNamespace(fields.get("namespace") ?? "");
  history.replaceState(null, "", `#${route}`);
  notice(`${fields.get("from")} does not respond. This page has switched to another node.`);
};

/** Resolve a route to `[base URL, function that creates the view, its parameters]`. */
const resolveView = ({ parts: [path, name, ...rest], filter }) => {
  const match = VIEWS.find((candidate) => candidate.path === path);
  if (match?.openItem && name) return [urlOf(path, name), (params) => match.openItem(name, params), { parts: rest, filter }];
  if (match && !name) return [urlOf(path), match.open, { parts: [], filter }];
  return [null, () => ({ title: "Not found", element: h("p", {}, "There is no such page.") })];
};

const heading = ({ title, parent, actions = [] }) =>
  h(
    "div",
    { class: "heading" },
    parent && h("a", { class: "quiet", href: urlOf(parent.path) }, parent.title),
    parent && h("span", { class: "quiet", "aria-hidden": "true" }, "/"),
    h("h1", { title }, title),
    h("div", { class: "buttons" }, actions),
  );

const normalizeNamespace = (space) => (space === "default" ? "" : space);

/** At startup, make the URL and this tab's stored namespace agree. A namespace in the URL wins. */
const syncNamespace = () => {
  const { space } = currentRoute();
  if (space) setNamespace(normalizeNamespace(space));
  else if (namespace()) history.replaceState(null, "", `#${encodeURIComponent(namespace())}${location.hash.slice(1) || "/"}`);
};

const open = () => {
  const route = currentRoute();
  if (normalizeNamespace(route.space) !== namespace()) {
    setNamespace(normalizeNamespace(route.space));
    clearCauses();
    restart();
  }
  const [url, createView, params] = resolveView(route);
  cancelDialogs();
  const keepsView = url === openedUrl && view?.navigate && (view.canNavigate?.(params) ?? true);
  if (keepsView) view.navigate(params);
  else {
    view?.close?.();
    view = createView(params);
    openedUrl = url;
    document.title = `${view.title} · raftq`;
    content.replaceChildren(...(view.hasHeading ? [] : [heading(view)]), view.element);
    header.markActive(route.parts[0]);
    // Move the focus to the content, or keyboard navigation would start at the top of the page again.
    if (document.activeElement === document.body) content.focus({ preventScroll: true });
    window.scrollTo(0, 0);
  }
  view.update?.();
};

const update = () => {
  header.update();
  // Do not re-render while the mouse button is down: the click is lost if its link is replaced.
  if (!content.matches(":active")) view?.update?.();
};

const start = async () => {
  finishFailover();
  for (let reason = ""; ; ) {
    try {
      await loadToken();
      break;
    } catch (error) {
      if (error.status !== 401) {
        render(content, h("p", { class: "problem" }, error.message));
        await new Promise((resolve) => setTimeout(resolve, 1000));
        continue;
      }
      if (token()) reason = error.message;
      setToken("");
      await signIn(reason);
    }
  }
  syncNamespace();
  connect();
  header.init();
  watch(update);
  setInterval(update, 1000);
  window.addEventListener("hashchange", open);
  open();
};

start();
