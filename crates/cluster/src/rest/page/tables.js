// The Tables view: the status of the materialized and plain tables, and the catalog's other tables and views.

import { extension, request } from "./api.js";
import { el, link, table } from "./dom.js";
import { bytes, lag, number } from "./format.js";
import { hasRole } from "./session.js";
import { connectorOf, kindOf, pathOf, stateOf, tableDetails } from "./table_details.js";

const shown = (value, format) => (value === null ? null : format(value));

const tableLink = (database, name) => link(pathOf(database, name), database === "default_database" ? name : `${database}.${name}`);

const statusRow = (status) => [
  [
    tableLink(status.database, status.name),
    status.problem && el("div", { class: "bad" }, status.problem),
    status.stale && el("div", { class: "bad" }, "Stale: " + status.stale),
    status.refreshing && el("div", { class: "dim" }, link("jobs/" + status.refreshing, "Refreshing")),
  ],
  stateOf(status),
  shown(status.rows, number),
  shown(status.bytes, bytes),
];

const materializedRow = (status) => [...statusRow(status), shown(status.age_ms, lag), shown(status.lag_ms, lag)];

const unwrittenRow = ({ database, object }) => [tableLink(database, object), el("span", { class: "dim" }, "Empty"), number(0), null];

const objectRow = (one) => [tableLink(one.database, one.object), one.content.kind, connectorOf(one)];

export const tables = async (route, refresh) => {
  const [{ tables: statuses }, catalog] = await Promise.all([
    request(extension("tables")),
    hasRole("operate") ? request(extension("catalog")) : null,
  ]);
  const objects = catalog && catalog.objects.filter(({ content }) => /table|view/.test(content.kind));
  if (route) return tableDetails(route, statuses, objects, refresh);
  const withStatus = new Set(statuses.map(({ database, name }) => pathOf(database, name)));
  const rest = (objects ?? []).filter(({ database, object }) => !withStatus.has(pathOf(database, object)));
  const isPlain = (object) => kindOf(null, object) === "plain table";
  const others = rest.filter((object) => !isPlain(object));
  return [
    el("h1", {}, "Tables"),
    el("h2", {}, "Materialized tables"),
    table(
      ["Name", "State", "#Rows", "#Size", "#Freshness", "#Event-time lag"],
      statuses.filter((status) => !status.is_plain).map(materializedRow),
      "None yet. CREATE MATERIALIZED TABLE name AS SELECT … keeps the result of a query up to date.",
    ),
    el("h2", {}, "Plain tables"),
    table(
      ["Name", "State", "#Rows", "#Size"],
      [...statuses.filter((status) => status.is_plain).map(statusRow), ...rest.filter(isPlain).map(unwrittenRow)],
      "None yet. A table without a connector stores the rows that you insert.",
    ),
    el("h2", {}, "Other tables and views"),
    table(["Name", "Kind", "Connector"], others.map(objectRow), objects ? "None yet." : "Listing them requires the role operate."),
  ];
};
