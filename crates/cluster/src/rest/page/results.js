// Query results, as a table, a chart or a CSV download.

import { csv } from "./csv.js";
import { button, el, patch } from "./dom.js";
import { plot } from "./plot.js";
import { defaultChoice } from "./series.js";
import { isNumber, isSortable, sortRows } from "./values.js";

const MAX_SHOWN_ROWS = 1000;
/** A longer value may be cut off in its cell, so it gets a tooltip. */
const MAX_PLAIN_CELL_LENGTH = 40;

const UNSORTED_WARNING = "The page can sort updating rows only by selected numbers, times and strings. Select each ORDER BY expression as one.";

const save = (name, text) => {
  const url = URL.createObjectURL(new Blob([text], { type: "text/csv" }));
  el("a", { href: url, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(url), 10_000);
};

/** A table of the user's data. Its names and values are shown unchanged. */
export const resultTable = (columns, rows) => {
  if (rows.length === 0) return el("p", { class: "dim" }, "No rows.");
  const classes = columns.map((column) => isNumber(column) && "number");
  const head = columns.map(({ name }, at) => el("th", { scope: "col", class: classes[at] }, name));
  const cell = (value, at) =>
    el("td", { class: classes[at], title: value?.length > MAX_PLAIN_CELL_LENGTH && value }, value ?? el("span", { class: "dim" }, "NULL"));
  const body = rows.map((row) => el("tr", {}, row.map(cell)));
  return el("div", { class: "scroll data", tabindex: 0 }, el("table", {}, el("thead", {}, el("tr", {}, head)), el("tbody", {}, body)));
};

/** Takes a script's `query` event. Returns the element, and a function that updates its rows and status. */
export const results = ({ columns, order, is_updating: isUpdating }) => {
  const element = el("section", { class: "results", "aria-label": "Rows" });
  // A Top-N emits its changes in any order. All other rows arrive sorted.
  const needsSorting = isUpdating && order.length > 0;
  const isUnsorted = needsSorting && !order.every((key) => isSortable(columns, key));
  let rows = [];
  let status = "";
  let isChart = false;
  /** The chart's columns, or null until the user chooses them. */
  let choice = null;

  const showAs = (chart) => () => {
    isChart = chart;
    draw();
  };
  const choose = (next) => {
    choice = next;
    draw();
  };
  const download = () => {
    const names = columns.map(({ name }) => name);
    save("rows.csv", csv(names, rows, columns.map(isNumber)));
  };
  const draw = () => {
    const result = { columns, rows, order };
    const hiddenCount = isChart ? 0 : rows.length - MAX_SHOWN_ROWS;
    patch(element, [
      el(
        "div",
        { class: "tools" },
        button("Table", showAs(false), { "aria-pressed": String(!isChart) }),
        button("Chart", showAs(true), { "aria-pressed": String(isChart) }),
        button("Download CSV", download, { disabled: rows.length === 0 }),
        el(
          "span",
          { class: "dim", role: "status" },
          `${rows.length.toLocaleString()} ${rows.length === 1 ? "row" : "rows"} · ${status}`,
          hiddenCount > 0 && ` · ${hiddenCount.toLocaleString()} not shown`,
        ),
      ),
      ...(isUnsorted ? [el("p", { class: "warn" }, UNSORTED_WARNING)] : []),
      isChart
        ? el("div", { "data-key": "chart" }, plot(result, choice ?? defaultChoice(result), choose))
        : el("div", { "data-key": "table" }, resultTable(columns, rows.slice(0, MAX_SHOWN_ROWS))),
    ]);
  };
  return {
    element,
    show: (newRows, newStatus) => {
      rows = needsSorting ? sortRows(columns, newRows, order) : newRows;
      status = newStatus;
      draw();
    },
  };
};
