// Confirmation dialogs, and notifications about the outcome of operations.

import { button, el, withExcerpt } from "./dom.js";

/** The input of dismissed dialogs. It may contain passwords, so it never reaches the browser's storage. */
const drafts = new Map();

const valuesOf = (form) => Object.fromEntries(new FormData(form));

/** Sets the form's fields, by name. */
const fill = (form, values) => {
  for (const input of form.querySelectorAll("[name]")) {
    if (input.type === "checkbox") input.checked = values[input.name] === "on";
    else if (input.name in values) input.value = values[input.name];
  }
};

/**
 * Opens a confirmation dialog. Resolves to the form's values, or to null if the dialog is dismissed.
 *
 * `perform` runs while the dialog is open, so that the user can correct rejected input. `draft` is a key
 * under which the input is saved until the dialog is confirmed.
 */
export const confirm = (title, message, confirmLabel, fields = [], { isDangerous = false, perform = null, draft = null } = {}) =>
  new Promise((resolve) => {
    const errorText = el("pre", { class: "bad", role: "alert" });
    const confirmButton = el("button", { value: "yes", class: isDangerous ? "danger" : "primary" }, confirmLabel);
    const submit = async (event) => {
      if (!perform) return;
      event.preventDefault();
      confirmButton.disabled = true;
      errorText.textContent = "";
      try {
        await perform(valuesOf(form));
        dialog.close("yes");
      } catch (error) {
        errorText.replaceChildren(...withExcerpt(error.message));
        errorText.scrollIntoView({ block: "nearest" });
      }
      confirmButton.disabled = false;
    };
    const input = () => draft && drafts.set(draft, valuesOf(form));
    const form = el(
      "form",
      { method: "dialog", submit, input },
      el("h2", { id: "dialog-title" }, title),
      [message]
        .flat()
        .filter(Boolean)
        .map((part) => (typeof part === "string" ? el("p", {}, part) : part)),
      fields,
      errorText,
      el(
        "p",
        { class: "buttons" },
        confirmButton,
        button("Close", () => dialog.close("")),
      ),
    );
    const dialog = el(
      "dialog",
      {
        "aria-labelledby": "dialog-title",
        close: () => {
          const isConfirmed = dialog.returnValue === "yes";
          if (draft && isConfirmed) drafts.delete(draft);
          resolve(isConfirmed ? valuesOf(form) : null);
          dialog.remove();
        },
      },
      form,
    );
    const saved = draft && drafts.get(draft);
    if (saved) fill(form, saved);
    document.body.append(dialog);
    dialog.showModal();
    // The first field gets the focus, which may scroll the explanation out of view.
    dialog.scrollTop = 0;
  });

const container = () => document.getElementById("notices");
const MAX_NOTICES = 4;

/** Removes the notifications of other views. Errors and running operations stay until they are dismissed. */
export const dismissOldNotices = () => {
  for (const shown of container().querySelectorAll(".notice:not(.bad, .pending)")) {
    if (shown.dataset.route !== location.hash) shown.remove();
  }
};

/** Shows a notification. Returns a function that updates it. A success replaces the previous success. */
export const notice = (...message) => {
  const content = el("div", {}, ...message);
  const shown = el(
    "div",
    { class: "notice", "data-route": location.hash },
    content,
    button("×", () => shown.remove(), { "aria-label": "Dismiss" }),
  );
  container().append(shown);
  if (container().childElementCount > MAX_NOTICES) container().firstElementChild.remove();
  return (css, ...parts) => {
    if (css === "good") container().querySelector(".notice.good")?.remove();
    content.replaceChildren(...parts.flat());
    shown.dataset.route = location.hash;
    shown.className = "notice " + css;
    if (!shown.isConnected) container().append(shown);
  };
};

/** Shows a success notification. */
export const notifySuccess = (...message) => notice(...message)("good", ...message);

/** Runs a long operation with a progress notification, and then refreshes the view. */
export const runOperation = async (what, work) => {
  const update = notice();
  update("pending", what + "…");
  try {
    update("good", ...[await work()].flat());
    return true;
  } catch (error) {
    update("bad", el("pre", {}, `${what}: ${error.message}`));
    return false;
  } finally {
    dispatchEvent(new Event("changed"));
  }
};
