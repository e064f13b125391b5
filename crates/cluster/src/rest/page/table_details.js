// One table or view: its freshness, lineage, sample rows, columns and definition.

import { extension, post, request } from "./api.js";
import { banner, button, el, figures, link, state, table } from "./dom.js";
import { bytes, lag, number } from "./format.js";
import { resultTable } from "./results.js";
import { Rows } from "./rows.js";
import { Script } from "./script.js";
import { sqlBlock } from "./sql_input.js";

const SAMPLE_ROWS = 10;
/** An idle source may never deliver enough rows. */
const SAMPLE_TIMEOUT_MS = 20_000;

/** The job state whose colour a table's state has. */
const COLOUR_OF_STATE = { COMPLETE: "FINISHED", SUSPENDED: "CANCELED", MISSING: "FAILED", STALE: "RESTARTING" };

export const stateOf = (status) => state(status.state, COLOUR_OF_STATE[status.state] ?? status.state);

export const pathOf = (database, name) => `tables/${encodeURIComponent(JSON.stringify([database, name]))}`;

export const connectorOf = ({ content }) => /'connector'\s*=\s*'([^']*)'/.exec(content.statement)?.[1];

/** A plain table has no status until its first write. */
export const kindOf = (status, object) => {
  if (status) return status.is_plain ? "plain table" : "materialized table";
  return object.content.kind === "table" && !connectorOf(object) ? "plain table" : object.content.kind;
};

const quoted = (name) => "`" + name.replaceAll("`", "``") + "`";
const plan = async (script) => (await post(extension("sql"), { script })).steps[0];

/** The lineage, the columns and the sample of the table that was shown last. A sample is a job, so a refresh does not repeat it. */
let preview = { key: null };
addEventListener("pagehide", () => preview.query?.leave());

const loadSample = async (target, refresh) => {
  target.sample = { isLoading: true };
  refresh();
  const query = (target.query = new Script({ script: `SELECT * FROM ${target.name} LIMIT ${SAMPLE_ROWS}` }));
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
  target.sample = { problem, columns, rows: rows.first(SAMPLE_ROWS) };
  refresh();
};

/** Stores the result of `loading` in a part of the preview. */
const loadPart = async (target, part, loading, refresh) => {
  target[part] = await loading.catch((error) => ({ problem: error.message }));
  refresh();
};

const openPreview = (object, objects, status, refresh) => {
  const name = `${quoted(object.database)}.${quoted(object.object)}`;
  const key = [name, object.version, status?.jobid].join(" ");
  const isNew = preview.key !== key;
  if (isNew) {
    preview.query?.cancel();
    preview = { key, name, columns: { isLoading: true }, lineage: { isLoading: true }, sample: null };
  }
  const target = preview;

  // A change of any other object can add or remove a reader.
  const catalogKey = objects.map((one) => `${one.database}.${one.object} ${one.version}`).join();
  if (target.catalogKey !== catalogKey) {
    target.catalogKey = catalogKey;
    loadPart(target, "lineage", request(extension("lineage?" + new URLSearchParams({ database: object.database, name: object.object }))), refresh);
  }
  if (!isNew) return;

  loadPart(target, "columns", plan(`DESCRIBE ${name}`), refresh);
  // Reading an external table can have side effects, such as a replication slot, so the user has to ask for it.
  if (status) loadSample(target, refresh);
};

const whenLoaded = (part, render) =>
  part.isLoading || part.problem ? el("p", { class: part.problem ? "bad" : "dim" }, part.problem ?? "Loading…") : render(part);

const sampleSection = (refresh) => {
  const { sample } = preview;
  const load = button(sample ? "Reload" : "Load", () => loadSample(preview, refresh), { class: "plain", disabled: sample?.isLoading });
  return el(
    "section",
    {},
    el("h2", {}, "Sample rows ", load),
    sample
      ? whenLoaded(sample, ({ columns, rows }) => resultTable(columns, rows))
      : el("p", { class: "dim" }, `Runs a query that reads the first ${SAMPLE_ROWS} rows.`),
  );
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

const lineage = (object, objects, { inputs, readers }) => {
  const kindOfName = (database, name) => objects.find((one) => one.database === database && one.object === name)?.content.kind;
  const entry = ([database, name]) => el("li", {}, link(pathOf(database, name), name), " ", el("small", {}, kindOfName(database, name)));
  const column = (title, entries) =>
    el("div", {}, el("small", {}, title), el("ul", { class: "plain" }, entries.length > 0 ? entries : el("li", { class: "dim" }, "none")));
  const arrow = () => el("span", { class: "dim", "aria-hidden": true }, "→");
  return el(
    "div",
    { class: "lineage" },
    column("Upstream", inputs.map(entry)),
    arrow(),
    el("div", { class: "current" }, el("b", {}, object.object)),
    arrow(),
    column("Downstream", readers.map(entry)),
  );
};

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
      problems.map((problem) => banner("warn", el("b", {}, problem))),
    ),
    figures([
      [shown(status.rows, number), "", "rows"],
      [shown(status.bytes, bytes), "", "size"],
      ...(status.is_plain ? [] : delays),
    ]),
  ];
};

/** The options under which the catalog stores a materialized table's key and directory. The user wrote neither. */
const INTERNAL_OPTIONS = /^WITH \(\n(?: {2}'(?:directory|key)' = .*\n)+\)\n/m;

const definitionOf = (object, objects, status, refresh) => {
  openPreview(object, objects, status, refresh);
  return [
    el("h2", {}, "Lineage"),
    whenLoaded(preview.lineage, (loaded) => lineage(object, objects, loaded)),
    el("div", { class: "side-by-side" }, columnSection(), sampleSection(refresh)),
    el("h2", {}, "Definition"),
    whenLoaded(preview.lineage, ({ definition }) => sqlBlock(status ? definition.replace(INTERNAL_OPTIONS, "") : definition)),
  ];
};

/** `statuses` are those of the materialized and plain tables. `objects` is the catalog, or null if the user may not read it. */
export const tableDetails = (route, statuses, objects, refresh) => {
  const status = statuses.find((one) => JSON.stringify([one.database, one.name]) === route);
  const object = objects?.find((one) => JSON.stringify([one.database, one.object]) === route);
  if (!status && !object) return [el("h1", {}, "Table not found"), el("p", {}, link("tables", "All tables"))];
  const [database, name] = JSON.parse(route);
  return [
    el("div", { class: "heading title" }, el("h1", {}, name), status && stateOf(status)),
    el(
      "small",
      {},
      `${kindOf(status, object)} in ${database}`,
      status && [" · ", link("jobs/" + status.jobid, "View job")],
    ),
    el("div", {}, status && statusOf(status)),
    el("div", {}, object && definitionOf(object, objects, status, refresh)),
    el("p", { class: "dim" }, !objects && "Lineage, columns and sample rows require the role operate."),
  ];
};
