// Modal dialogs that send an API request. Each shows its request as a curl command, and destructive ones make the user type a name to confirm.

import { h, render } from "./dom.js";
import { curl, request } from "./http.js";
import { encode } from "./lossless_json.js";
import { reloadAll } from "./polling.js";

/** Maximum number of curl commands that a dialog shows. */
const COMMANDS_MAX = 20;

/** Return a labelled input. `name` is its key in the values that `buildRequest` receives. */
export const field = (label, name, props = {}, help = "") => {
  const { options, text, ...rest } = props;
  const id = `field-${name}`;
  const input = options
    ? h("select", { id, name, ...rest }, options.map(([value, title]) => h("option", { value, selected: value === rest.value }, title)))
    : h(text ? "textarea" : "input", { id, name, ...rest });
  if (text && rest.value) input.value = rest.value;
  return h("div", { class: "field" }, h("label", { for: id }, label), input, help && h("small", { class: "quiet" }, help));
};

export const checkbox = (name, label, checked = false) => h("label", { class: "checkbox" }, h("input", { type: "checkbox", name, checked }), label);

const curlScript = (requests) => {
  const lines = requests.slice(0, COMMANDS_MAX).map((item) => curl(item.method, item.path, item.body));
  const more = requests.length - COMMANDS_MAX;
  return [...lines, ...(more > 0 ? [`# and ${more} more, each with the next messages`] : [])].join("\n");
};

/**
 * Return `{element, allows, reset}`, which holds back a request that has risks until the user consents to them. The consent is valid only for that
 * request, so it ends when the user changes a field.
 */
const riskConsent = ({ find, consent }) => {
  const element = h("div", { class: "risks" });
  const box = h("input", { type: "checkbox" });
  /** The encoded request whose risks are shown. */
  let shown = null;
  const reset = (requests) => {
    if (shown !== null && shown === encode(requests)) return;
    shown = null;
    box.checked = false;
    element.replaceChildren();
  };
  const allows = async (requests) => {
    reset(requests);
    if (box.checked) return true;

    const sentences = await find(requests);
    if (!sentences.length) return true;
    shown = encode(requests);
    element.replaceChildren(h("p", { class: "problem", role: "alert" }, `Nothing was changed yet. ${sentences.join(" ")}`), h("label", { class: "checkbox" }, box, consent));
    box.focus();
    return false;
  };
  return { element, allows, reset };
};

/**
 * Show a dialog, send its request when the user confirms, and return the response, or null if the user cancels.
 *
 * buildRequest: returns the request `{method, path, body}`, or a list of requests, for the values of the fields. It may throw an Error that says what
 * is wrong.
 * name: the text that the user must type to confirm a destructive action.
 * prepare: runs before the user can confirm, and returns the final title. Like `send`, it gets `{onProgress, stopped}`.
 * autoSubmit: submit as soon as `prepare` has finished, without waiting for the user.
 * risks: `{find, consent}`. `find` gets the built requests, and returns a sentence for each harm that they would do. The user must then tick `consent`.
 * send: replaces the default sending. It gets the built requests, and `{onProgress, stopped}` to report progress and to stop when the user cancels.
 */
export const requestDialog = ({ title, text = "", fields = [], button, name, buildRequest, risks, send, prepare, autoSubmit }) =>
  new Promise((resolve) => {
    const typed = name && field(`Type ${name} to confirm`, "typed-name", { autocomplete: "off", spellcheck: "false" });
    const command = h("code");
    const problem = h("p", { class: "problem", role: "alert" });
    const status = h("p", { role: "status" });
    const progress = { running: false, stopped: false, onProgress: (text) => render(status, text) };
    const consent = risks ? riskConsent(risks) : null;
    let prepared = !prepare;
    /** Even a request that has failed may have changed something. */
    let wasSubmitted = false;
    const heading = h("h2", {}, title);
    const submitButton = h("button", { type: "submit", class: name ? "danger" : "main" }, button);
    const values = () => Object.fromEntries(new FormData(form));
    const update = () => {
      submitButton.disabled = progress.running || !prepared || Boolean(name && values()["typed-name"] !== name);
      try {
        const requests = buildRequest(values());
        render(command, prepared ? curlScript([requests].flat()) : "…");
        render(problem);
        consent?.reset(requests);
      } catch (error) {
        consent?.reset(null);
        render(command, error.message);
      }
    };
    const submit = async (event) => {
      event.preventDefault();
      submitButton.disabled = progress.running = true;
      progress.stopped = false;
      wasSubmitted = true;
      try {
        const submitted = JSON.stringify(values());
        const requests = buildRequest(values());
        const isAllowed = !consent || (await consent.allows(requests));
        if (progress.stopped) return end(null);
        const wasEdited = JSON.stringify(values()) !== submitted; // during the check
        if (!isAllowed || wasEdited) return void (submitButton.disabled = progress.running = false);
        end(await (send ? send(requests, progress) : request(requests.method, requests.path, requests.body)));
      } catch (error) {
        submitButton.disabled = progress.running = false;
        if (command.textContent === error.message) render(command); // do not show the same error twice
        if (!progress.stopped) return render(problem, error.message);
        notice(error.message);
        end(null);
      }
    };
    const form = h(
      "form",
      { submit, input: update },
      heading,
      text && h("p", {}, text),
      fields,
      typed,
      h("details", { open: true }, h("summary", {}, "This request as a curl command"), h("pre", { tabindex: "0" }, command)),
      h("footer", {}, consent?.element, problem, status, h("div", { class: "buttons" }, h("button", { type: "button", click: () => cancel() }, "Cancel"), submitButton)),
    );
    const cancel = (event) => {
      event?.preventDefault();
      progress.stopped = true;
      if (!progress.running) end(null); // a running request closes the dialog itself, so that the user learns what was changed
    };
    const dialog = h("dialog", { "aria-label": title, cancel }, form);
    const end = (response) => {
      dialog.close();
      dialog.remove();
      if (wasSubmitted) reloadAll();
      resolve(response);
    };
    document.body.append(dialog);
    dialog.showModal();
    update();
    prepare?.(progress).then(
      (preparedTitle) => {
        render(heading, preparedTitle);
        dialog.setAttribute("aria-label", preparedTitle);
        progress.onProgress("");
        prepared = true;
        update();
        if (autoSubmit && dialog.open) form.requestSubmit();
      },
      (error) => render(problem, error.message),
    );
  });

/** Cancel all open dialogs, because the user has navigated to another view. */
export const cancelDialogs = () => {
  for (const dialog of document.querySelectorAll("dialog")) dialog.dispatchEvent(new Event("cancel"));
};

/** Show a toast: a short text at the edge of the page, for a few seconds. */
export const notice = (text) => {
  const element = h("p", { class: "notice", role: "status" }, text);
  document.body.append(element);
  setTimeout(() => element.remove(), 6000);
};
