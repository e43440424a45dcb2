// The sign-in form: prompts for a token, and stores it for this browser tab.

import { h, render } from "./dom.js";
import { setToken } from "./http.js";
import { loadToken } from "./permissions.js";

/** Show the form, with `reason` as its error text. Resolves when the node accepts a token. */
export const signIn = (reason) =>
  new Promise((resolve) => {
    const problem = h("p", { class: "problem", role: "alert" }, reason);
    const input = h("input", { id: "token", type: "password", autocomplete: "current-password", required: true, autofocus: true, placeholder: "rq_…" });
    const submit = async (event) => {
      event.preventDefault();
      setToken(input.value.trim());
      try {
        await loadToken();
        resolve();
      } catch (error) {
        setToken("");
        render(problem, error.message);
      }
    };
    const form = h(
      "form",
      { class: "signin", submit },
      h("h1", {}, "Sign in"),
      h("p", {}, "This cluster needs a token. It stays in this tab. The scope ", h("code", {}, "read"), " is enough to look."),
      h("div", { class: "field" }, h("label", { for: "token" }, "Token"), input),
      problem,
      h("button", { type: "submit", class: "main" }, "Sign in"),
    );
    document.getElementById("content").replaceChildren(form);
    input.focus();
  });
