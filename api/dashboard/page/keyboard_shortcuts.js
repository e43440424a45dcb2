// Keyboard shortcuts. They are ignored while an input has the focus or a dialog is open.

const handlers = new Map();

/** Call `handler` when the user presses `key`. Returns a function that removes the shortcut. */
export const onKey = (key, handler) => {
  handlers.set(key, handler);
  return () => handlers.get(key) === handler && handlers.delete(key);
};

document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || document.querySelector("dialog[open]")) return;
  if (event.target.matches("input, select, textarea") || !handlers.has(event.key)) return;
  event.preventDefault();
  handlers.get(event.key)();
});
