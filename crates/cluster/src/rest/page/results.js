// Query results, as a table, a chart or a CSV download.

import { csv } from "./csv.js";
import { button, el, patch, table } from "./dom.js";
import { plot } from "./plot.js";

const MAX_SHOWN_ROWS = 1000;

const isNumber = ({ type }) => /^(TINYINT|SMALLINT|INT|BIGINT|FLOAT|DOUBLE|DECIMAL)/.test(type);

const save = (name, text) => {
  const url = URL.createObjectURL(new Blob([text], { type: "text/csv" }));
  el("a", { href: url, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(url), 10_000);
};

export const resultTable = (columns, rows) =>
  table(
    columns.map((column) => (isNumber(column) ? "#" : "") + column.name),
    rows.map((row) => row.map((value) => value ?? el("span", { class: "dim" }, "NULL"))),
    "No rows.",
    true,
  );

/** Returns the element, and a function that updates its rows and status. */
export const results = (columns) => {
  const element = el("section", { class: "results", "aria-label": "Rows" });
  let [rows, status, isChart] = [null, "", false];
  const showAs = (chart) => () => {
    isChart = chart;
    draw();
  };
  const download = () =>
    save(
      "rows.csv",
      csv(
        columns.map(({ name }) => name),
        rows.first(Infinity),
        columns.map(isNumber),
      ),
    );
  const draw = () => {
    const shown = rows.first(MAX_SHOWN_ROWS);
    const hidden = rows.length - shown.length;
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
          hidden > 0 && ` · ${hidden.toLocaleString()} not shown`,
        ),
      ),
      isChart ? el("div", { "data-key": "chart" }, plot(columns, shown)) : el("div", { "data-key": "table" }, resultTable(columns, shown)),
    ]);
  };
  return {
    element,
    show: (newRows, newStatus) => {
      [rows, status] = [newRows, newStatus];
      draw();
    },
  };
};
