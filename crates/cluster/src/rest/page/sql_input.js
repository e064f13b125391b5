// The SQL input: a transparent textarea over a highlighted copy of its text, with completion.

import { complete } from "./completion.js";
import { el } from "./dom.js";
import { tokens } from "./tokens.js";

/** Longer scripts get no highlighting or completion. */
const MAX_HIGHLIGHTED_LENGTH = 200_000;

const tokensOf = (script) => (script.length > MAX_HIGHLIGHTED_LENGTH ? [{ kind: "", text: script }] : tokens(script));
const highlighted = ({ kind, text }) => (kind ? el("span", { class: "sql-" + kind }, text) : text);

/** A read-only script, highlighted. */
export const sqlBlock = (script) => el("div", { class: "scroll", tabindex: 0 }, el("pre", {}, tokensOf(script.trim()).map(highlighted)));

/** `known` returns the completion vocabulary. Ctrl+Enter calls `run`, and each edit calls `changed`. */
export const sqlInput = ({ id, label, placeholder, known, run, changed }) => {
  const layer = el("pre", { class: "layer", "aria-hidden": true });
  const list = el("ul", { id: id + "-words", class: "words", role: "listbox", "aria-label": "Suggestions", hidden: true });
  const input = el("textarea", {
    id,
    placeholder,
    spellcheck: "false",
    autocapitalize: "off",
    autocomplete: "off",
    "aria-label": label,
    "aria-autocomplete": "list",
    "aria-controls": id + "-words",
  });
  const element = el("div", { class: "code" }, el("div", { class: "stack" }, layer, input), list);
  /** The suggestions, and the index of the selected one. With -1, Tab accepts the first. */
  let [suggestions, selected] = [null, -1];

  const highlight = () => {
    element.classList.toggle("long", input.value.length > MAX_HIGHLIGHTED_LENGTH);
    const lines = [[]];
    for (const { kind, text } of tokensOf(input.value)) {
      text.split("\n").forEach((part, at) => {
        if (at > 0) lines.push([]);
        if (part) lines.at(-1).push(highlighted({ kind, text: part }));
      });
    }
    layer.replaceChildren(...lines.map((parts) => el("span", { class: "line" }, parts)));
  };

  /** The screen rectangle at a string offset. */
  const rectOf = (offset) => {
    const before = input.value.slice(0, offset).split("\n");
    const line = layer.children[before.length - 1];
    let rest = before.at(-1).length;
    const walker = document.createTreeWalker(line, NodeFilter.SHOW_TEXT);
    while (walker.nextNode()) {
      const { currentNode: node } = walker;
      if (rest <= node.length) {
        const range = document.createRange();
        range.setStart(node, rest);
        return range.getBoundingClientRect();
      }
      rest -= node.length;
    }
    return line.getBoundingClientRect();
  };

  const close = () => {
    [suggestions, selected, list.hidden] = [null, -1, true];
    input.removeAttribute("aria-activedescendant");
  };

  const select = (at) => {
    selected = at;
    [...list.children].forEach((one, index) => one.setAttribute("aria-selected", String(index === at)));
    list.children[at]?.scrollIntoView({ block: "nearest" });
    input.setAttribute("aria-activedescendant", `${id}-word-${at}`);
  };

  const accept = ({ text, put = text }) => {
    const { from, to } = suggestions;
    input.focus();
    input.setSelectionRange(from, to);
    // `execCommand` preserves the undo history.
    if (!document.execCommand("insertText", false, put)) input.setRangeText(put, from, to, "end");
    close();
    update();
  };

  const suggest = (isExplicit) => {
    const isCaret = document.activeElement === input && input.selectionStart === input.selectionEnd;
    suggestions = isCaret && input.value.length <= MAX_HIGHLIGHTED_LENGTH ? complete(input.value, input.selectionStart, known(), isExplicit) : null;
    if (!suggestions) return close();
    selected = -1;
    list.replaceChildren(
      ...suggestions.found.map((one, at) =>
        el(
          "li",
          {
            id: `${id}-word-${at}`,
            role: "option",
            "aria-selected": "false",
            // The textarea keeps the focus.
            mousedown: (event) => event.preventDefault(),
            click: () => accept(one),
          },
          el("code", {}, one.text),
          el("small", {}, one.about),
        ),
      ),
    );
    const [at, frame] = [rectOf(suggestions.from), element.getBoundingClientRect()];
    list.hidden = false;
    list.style.left = `${Math.max(0, Math.min(at.left - frame.left - 8, frame.width - list.offsetWidth))}px`;
    list.style.top = `${at.bottom - frame.top + 4}px`;
  };

  const update = () => {
    highlight();
    changed();
  };

  const keydown = (event) => {
    if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) {
      event.preventDefault();
      close();
      // Holding the keys must not run the script again.
      if (!event.repeat) run();
    } else if (event.key === " " && event.ctrlKey) {
      event.preventDefault();
      suggest(true);
    } else if (suggestions) {
      const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
      const count = suggestions.found.length;
      if (step) select((selected + step + count + (selected < 0 && step < 0 ? 1 : 0)) % count);
      else if (event.key === "Escape") close();
      else if ((event.key === "Tab" && !event.shiftKey) || (event.key === "Enter" && selected >= 0)) accept(suggestions.found[Math.max(0, selected)]);
      else return;
      event.preventDefault();
    }
  };
  input.addEventListener("input", () => {
    update();
    suggest(false);
  });
  input.addEventListener("keydown", keydown);
  input.addEventListener("blur", close);
  input.addEventListener("click", close);
  highlight();

  const insert = (text) => {
    input.focus();
    if (!document.execCommand("insertText", false, text)) input.setRangeText(text, input.selectionStart, input.selectionEnd, "end");
    close();
    update();
  };

  return {
    element,
    input,
    /** Replaces the text. */
    set: (text) => {
      input.value = text;
      close();
      update();
    },
    insert,
    /** Replaces the text as an edit, which the user can undo. */
    replace: (text) => {
      input.select();
      insert(text);
    },
    /** Selects a range, such as the position of an error. */
    mark: (begin, end) => {
      input.focus();
      input.setSelectionRange(begin, end);
    },
  };
};
