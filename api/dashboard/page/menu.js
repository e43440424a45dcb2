// Drop-down menus, for rare or dangerous actions.

import { h } from "./dom.js";

/** Return a button that opens a menu. `content` is what the button shows, and `label` is its accessible name if that is not text. */
export const menu = (label, content, ...items) =>
  h(
    "details",
    {
      class: "menu",
      keydown: (event) => {
        if (event.key !== "Escape") return;
        event.currentTarget.open = false;
        event.currentTarget.querySelector("summary").focus();
      },
    },
    h("summary", { "aria-label": label }, content),
    h("div", { class: "items" }, items),
  );

/** Install a listener that closes open menus when the user clicks elsewhere or chooses an item. */
export const closeMenusOnClick = () =>
  document.addEventListener("click", ({ target }) => {
    for (const opened of document.querySelectorAll("details.menu[open]"))
      if (!opened.contains(target) || target.closest(".items a, .items button")) opened.open = false;
  });
