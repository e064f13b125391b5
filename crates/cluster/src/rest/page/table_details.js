// One table or view: its freshness, lineage, sample rows, columns and definition.

import { extension, post, request } from "./api.js";
import { banner, button, el, figures, link, table, withCode } from "./dom.js";
import { bytes, lag, number, time } from "./format.js";
import { lineageOf, stateOf } from "./lineage.js";
import { resultTable } from "./results.js";
import { Rows } from "./rows.js";
import { hasChanged, isDue, nextDelay } from "./sample.js";
import { Script } from "./script.js";
import { hasRole } from "./session.js";
import { sqlBlock } from "./sql_input.js";

const SAMPLE_ROWS = 10;
/** An idle source may never deliver enough rows. */
const SAMPLE_TIMEOUT_MS = 20_000;

const quoted = (name) => "`" + name.replaceAll("`", "``") + "`";
const plan = async (script) => (await post(extension("sql"), { script })).steps[0];

/** The lineage, the columns and the sample of the table on the screen. */
let preview = { key: null };

const closePreview = () => {
  preview.query?.cancel();
  preview = { key: null };
};
addEventListener("hashchange", closePreview);
addEventListener("pagehide", () => preview.query?.leave());

/** `status` is that of a stored table. The previous sample remains until the new one has arrived. */
const loadSample = async (target, status, refresh) => {
  const delayMs = nextDelay(target.sample, Date.now());
  const query = (target.query = new Script({ script: `SELECT * FROM ${target.name} LIMIT ${SAMPLE_ROWS}` }));
  refresh();
  const timer = setTimeout(() => query.cancel(), SAMPLE_TIMEOUT_MS);
  const rows = new Rows();
  let [columns, problem] = [[], null];
  try {
    await query.run((event) => {
      if (event.what === "query") columns = event.columns;
      if (event.what === "rows") rows.apply(event.rows);
      if (event.what === "problems") problem = event.texts[0];
    });
    problem = null;
  } catch (error) {
    // After the timeout, show the rows so far, or else why there are none.
    if (!query.isCancelled) problem = error.message;
    else if (rows.length > 0) problem = null;
  }
  clearTimeout(timer);
  target.query = null;
  target.sample = { problem, columns, rows: rows.first(SAMPLE_ROWS), status, readMs: Date.now(), delayMs };
  refresh();
};

/** Stores the result of `loading` in a part of the preview. */
const loadPart = async (target, part, loading, refresh) => {
  target[part] = await loading.catch((error) => ({ problem: error.message }));
  refresh();
};

const updatePreview = (object, objects, status, refresh) => {
  const name = `${quoted(object.database)}.${quoted(object.name)}`;
  const key = [name, object.version, status?.jobid].join(" ");
  if (preview.key !== key) {
    closePreview();
    preview = { key, name, columns: { isLoading: true }, lineage: { isLoading: true }, sample: null };
    loadPart(preview, "columns", plan(`DESCRIBE ${name}`), refresh);
  }

  // A change of any other object can add or remove a reader.
  const catalogKey = [...objects].map(([key, { version }]) => `${key} ${version}`).join();
  if (preview.catalogKey !== catalogKey) {
    preview.catalogKey = catalogKey;
    const query = new URLSearchParams({ database: object.database, name: object.name });
    loadPart(preview, "lineage", request(extension(`lineage?${query}`)), refresh);
  }

  // Reading an external table can have side effects, such as a replication slot, so the user has to ask for it.
  const needsSample = status && (!preview.sample || isDue(preview.sample, status, Date.now()));
  if (needsSample && !preview.query) loadSample(preview, status, refresh);
};

const whenLoaded = (part, render) =>
  part.isLoading || part.problem ? el("p", { class: part.problem ? "bad" : "dim" }, part.problem ?? "Loading…") : render(part);

const sampleRows = (sample, status) => {
  if (sample.problem) return el("p", { class: "bad" }, sample.problem);
  const isOutdated = hasChanged(sample, status);
  return [
    el("div", { class: isOutdated && "outdated" }, resultTable(sample.columns, sample.rows)),
    el("p", { class: isOutdated ? "warn" : "dim" }, `Read at ${time(sample.readMs)}.`, isOutdated && " The table has changed since."),
  ];
};

const sampleSection = (status, refresh) => {
  const { sample, query } = preview;
  const load = button(sample ? "Reload" : "Load", () => loadSample(preview, status, refresh), { class: "plain", disabled: Boolean(query) });
  const hint = query ? "Loading…" : `Runs a query that reads the first ${SAMPLE_ROWS} rows.`;
  return el("section", {}, el("h2", {}, "Sample rows ", load), sample ? sampleRows(sample, status) : el("p", { class: "dim" }, hint));
};

const isSet = (cell) => cell !== "<NULL>";

const columnRow = ([name, type, isNullable, key, extras, watermark]) => [
  name,
  el("code", {}, type + (/false/i.test(isNullable) ? " NOT NULL" : "")),
  [/^PRI/.test(key) && "primary key", isSet(extras) && extras, isSet(watermark) && `watermark ${watermark}`].filter(Boolean).join(", "),
];

const columnSection = () =>
  el(
    "section",
    {},
    el("h2", {}, "Columns"),
    whenLoaded(preview.columns, ({ rows }) => table(["Name", "Type", ""], rows.map(columnRow))),
  );

const statusOf = (status) => {
  const shown = (value, format) => (value === null ? "–" : format(value));
  const problems = [status.problem, status.stale && `Stale: ${status.stale}`].filter(Boolean);
  const delays = [
    [shown(status.age_ms, lag), "", "freshness", "The age of the checkpoint that readers see"],
    [shown(status.lag_ms, lag), "", "event-time lag"],
  ];
  return [
    el(
      "div",
      {},
      problems.map((problem) => banner("warn", el("b", {}, withCode(problem)))),
    ),
    figures([[shown(status.rows, number), "", "rows"], [shown(status.bytes, bytes), "", "size"], ...(status.is_plain ? [] : delays)]),
  ];
};

const definitionOf = (object, catalog, status, refresh) => {
  updatePreview(object, catalog.objects, status, refresh);
  return [
    el("h2", {}, "Lineage"),
    whenLoaded(preview.lineage, (neighbors) => lineageOf(object, neighbors, catalog)),
    el("div", { class: "side-by-side" }, columnSection(), sampleSection(status, refresh)),
    el("h2", {}, "Definition"),
    whenLoaded(preview.lineage, ({ definition }) => sqlBlock(definition)),
  ];
};

/** `route` is a table's key. `catalog` has no objects if the user may not read them. */
export const tableDetails = (route, catalog, refresh) => {
  const status = catalog.statuses.get(route);
  const object = catalog.objects.get(route);
  if (!status && !object) {
    closePreview();
    return [el("h1", {}, "Table not found"), el("p", {}, link("tables", "All tables"))];
  }
  const { database, name } = object ?? status;
  const kind = object?.kind ?? (status.is_plain ? "plain table" : "materialized table");
  return [
    el("div", { class: "heading title" }, el("h1", {}, name), status && stateOf(status)),
    el("small", {}, `${kind} in ${database}`, status && [" · ", link("jobs/" + status.jobid, "View job")]),
    el("div", {}, status && statusOf(status)),
    el("div", {}, object && definitionOf(object, catalog, status, refresh)),
    el("p", { class: "dim" }, !hasRole("operate") && "Lineage, columns and sample rows require the role operate."),
  ];
};
