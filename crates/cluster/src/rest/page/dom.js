// DOM construction, in-place updates and shared components.
//
// Invariant: data is inserted as text, never as HTML.

import { hasRole } from "./session.js";

const SVG = "http://www.w3.org/2000/svg";

/** Sets an element's handler for an event, and replaces any previous one. */
const listen = (element, name, handler) => {
  element.handlers ??= {};
  if (!(name in element.handlers)) element.addEventListener(name, (event) => element.handlers[name]?.(event));
  element.handlers[name] = handler;
};

const make = (element, attributes, children) => {
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (typeof value === "function") listen(element, name, value);
    // The content security policy rejects style attributes, but allows the CSSOM.
    else if (name === "style") element.style.cssText = value;
    else if (value !== undefined && value !== null && value !== false) element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.flat(3).filter((child) => child !== null && child !== undefined && child !== false));
  return element;
};

/** Creates an element. Attributes whose values are functions become event handlers. */
export const el = (tag, attributes, ...children) => make(document.createElement(tag), attributes, children);

export const svg = (tag, attributes, ...children) => make(document.createElementNS(SVG, tag), attributes, children);

/**
 * Updates an element's children in place, which preserves focus, selection and scroll positions. Children
 * with a `data-key` are matched by key, others by position.
 */
export const patch = (parent, children) => {
  const keyOf = (one) => one?.dataset?.key;
  const keyed = new Map([...parent.children].filter(keyOf).map((one) => [keyOf(one), one]));
  const nextKeys = new Set(children.map(keyOf));
  const focused = parent.contains(document.activeElement) ? document.activeElement : null;
  let current = parent.firstChild;
  for (const next of children) {
    const same = keyOf(next) && keyed.get(keyOf(next));
    if (same && same !== current) {
      parent.insertBefore(same, current);
      current = same;
    }
    if (!current) parent.append(next);
    else if (current !== next && (current.nodeName !== next.nodeName || keyOf(current) !== keyOf(next))) {
      // Preserve a keyed child that is needed later.
      if (keyOf(current) && nextKeys.has(keyOf(current))) {
        parent.insertBefore(next, current);
        continue;
      }
      current.replaceWith(next);
      current = next;
    } else if (current.nodeType === Node.TEXT_NODE) {
      if (current.data !== next.data) current.data = next.data;
    } else if (current !== next) update(current, next);
    current = current?.nextSibling;
  }
  while (current) {
    const after = current.nextSibling;
    current.remove();
    current = after;
  }
  // A moved element loses the focus.
  if (focused?.isConnected && document.activeElement !== focused) focused.focus({ preventScroll: true });
};

const update = (current, next) => {
  // A custom element renders itself.
  if (current.adopt) return current.adopt(next);
  // Preserve what the user has opened or typed.
  const isUserState = (name) => ["open", "value"].includes(name);
  for (const { name } of [...current.attributes]) if (!next.hasAttribute(name) && !isUserState(name)) current.removeAttribute(name);
  for (const { name, value } of next.attributes) {
    if (isUserState(name) || current.getAttribute(name) === value) continue;
    if (name === "style") current.style.cssText = next.style.cssText;
    else current.setAttribute(name, value);
  }
  for (const name of Object.keys({ ...current.handlers, ...next.handlers })) listen(current, name, next.handlers?.[name]);
  patch(current, [...next.childNodes]);
};

export const link = (path, ...text) => el("a", { href: "#/" + path }, text);

/** A button. One that `needs` a role is an action: it is disabled without that role, and hidden in a stale view. */
export const button = (text, click, { needs, ...attributes } = {}) => {
  const denied = needs && !hasRole(needs) && { disabled: true, title: `Requires the role ${needs}.` };
  return el("button", { type: "button", click, "data-needs": needs, ...attributes, ...denied }, text);
};

/** A Flink state, such as RUNNING, with a coloured dot. */
export const state = (name, css = name) => el("span", { class: "state " + css }, name && name[0] + name.slice(1).toLowerCase().replaceAll("_", " "));

/** A tab bar. Each entry is a path, followed by its label. */
export const tabs = (name, entries, current) =>
  el(
    "nav",
    { class: "tabs", "aria-label": name },
    entries.map(([path, ...text]) => el("a", { href: "#/" + path, "aria-current": path === current && "page" }, text)),
  );

/** A utilization bar, which is red from `limit` percent. */
export const bar = (percent, limit = 90) =>
  el(
    "span",
    { class: "bar " + (percent === null ? "" : percent >= limit ? "bad" : percent >= limit * 0.8 ? "warn" : "good") },
    el("i", { style: `width:${Math.min(100, percent ?? 0)}%` }),
  );

/** A one-sentence status message, followed by its actions. */
export const banner = (css, message, ...actions) =>
  el("div", { class: "banner " + css }, el("span", {}, message), actions.length > 0 && el("span", { class: "buttons" }, actions));

/** A row of key figures, each as `[value, unit, label, tooltip]`. */
export const figures = (entries) =>
  el(
    "ul",
    { class: "figures" },
    entries.map(([value, unit, label, tooltip]) =>
      el("li", { title: tooltip }, el("b", {}, value), unit && [" ", el("span", { class: "dim" }, unit)], el("small", {}, label)),
    ),
  );

/** A table. Columns whose name starts with # are numeric. On a phone each row is a card. */
export const table = (columns, rows, empty = "None.") => {
  if (rows.length === 0) return el("p", { class: "dim" }, empty);
  const css = columns.map((name) => (name.startsWith("#") ? { class: "number" } : {}));
  const head = columns.map((name, i) => (name ? el("th", { scope: "col", ...css[i] }, name.replace("#", "")) : el("td", {})));
  const body = rows.map((row) =>
    el(
      "tr",
      {},
      row.map((cell, i) => el("td", { ...css[i], "data-name": columns[i].replace("#", ""), "data-none": (cell ?? "") === "" }, cell ?? "–")),
    ),
  );
  // A scrollable region must be reachable by keyboard.
  return el(
    "div",
    { class: columns.length < 4 ? "scroll" : "scroll cards", tabindex: 0 },
    el("table", {}, el("thead", {}, el("tr", {}, head)), el("tbody", {}, body)),
  );
};

export const text = (content, css) => el("div", { class: "scroll", tabindex: 0 }, el("pre", { class: css }, content));

/** The contents of an error's `pre`. An underlined source line scrolls, since wrapping would misplace its carets. */
export const withExcerpt = (message) =>
  message.split(/\n( +\|\n.*\n +\| +\^+)$\n?/m).map((part, at) => (at % 2 === 1 ? el("span", { class: "excerpt", tabindex: 0 }, part) : part));

/** Renders the parts between backticks as code. */
export const withCode = (text) => text.split("`").map((part, at) => (at % 2 === 1 ? el("code", {}, part) : part));

/** A labelled form field. */
export const field = (name, input, help) => el("label", { class: "field" }, el("span", {}, name), input, help && el("small", { class: "dim" }, help));
