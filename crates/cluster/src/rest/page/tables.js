// The Tables view: the status of the materialized and plain tables, the catalog's other tables and views, and the tables of jobs.

import { extension, request } from "./api.js";
import { el, link, table, withCode } from "./dom.js";
import { bytes, lag, number } from "./format.js";
import { flowsOfJobs, keyOf, stateOf, tableLink } from "./lineage.js";
import { hasRole } from "./session.js";
import { tableDetails } from "./table_details.js";

const NEEDS_ROLE = "Listing them requires the role operate.";

const shown = (value, format) => (value === null ? null : format(value));

const statusRow = (status) => [
  [
    tableLink(status),
    status.problem && el("div", { class: "bad" }, status.problem),
    status.stale && el("div", { class: "bad" }, withCode("Stale: " + status.stale)),
    status.refreshing && el("div", { class: "dim" }, link("jobs/" + status.refreshing, "Refreshing")),
  ],
  stateOf(status),
  shown(status.rows, number),
  shown(status.bytes, bytes),
];

const materializedRow = (status) => [...statusRow(status), shown(status.age_ms, lag), shown(status.lag_ms, lag)];

/** A plain table has no status until its first write. */
const unwrittenRow = (object) => [tableLink(object), el("span", { class: "dim" }, "Empty"), number(0), null];

const objectRow = (object) => [tableLink(object), object.kind, object.connector];

const byKey = (entries) => new Map(entries.map((entry) => [keyOf(entry), entry]));

export const tables = async (route, refresh) => {
  const canRead = hasRole("operate");
  const [{ tables: statuses }, { objects, jobs }] = await Promise.all([
    request(extension("tables")),
    canRead ? request(extension("lineage/overview")) : { objects: [], jobs: [] },
  ]);
  const catalog = { statuses: byKey(statuses), objects: byKey(objects), jobs };
  if (route) return tableDetails(route, catalog, refresh);
  const rest = objects.filter((object) => !catalog.statuses.has(keyOf(object)));
  const isPlain = (object) => object.kind === "plain table";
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
    table(["Name", "Kind", "Connector"], others.map(objectRow), canRead ? "None yet." : NEEDS_ROLE),
    el("h2", {}, "Tables of jobs and mirrors"),
    canRead ? flowsOfJobs(catalog) : el("p", { class: "dim" }, NEEDS_ROLE),
  ];
};
