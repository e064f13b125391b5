// Lineage as the server reports it: the neighbors of a table, and the tables that jobs and mirrors read and write.

import { el, link, state, table, withCode } from "./dom.js";
import { lag } from "./format.js";

/** Further flows of a job are folded. A mirror has one for each table. */
const MAX_UNFOLDED_FLOWS = 8;

/** The job state whose colour a table's state has. */
const COLOUR_OF_STATE = { COMPLETE: "FINISHED", SUSPENDED: "CANCELED", MISSING: "FAILED", STALE: "RESTARTING" };

export const stateOf = (status) => state(status.state, COLOUR_OF_STATE[status.state] ?? status.state);

/** Identifies a table or view of the catalog. */
export const keyOf = ({ database, name }) => JSON.stringify([database, name]);

export const tableLink = (object) =>
  link(`tables/${encodeURIComponent(keyOf(object))}`, object.database === "default_database" ? object.name : `${object.database}.${object.name}`);

/** A line of short facts, which wraps only between them. */
const facts = (...parts) =>
  el(
    "small",
    { class: "facts" },
    parts.filter(Boolean).map((part, at) => [at > 0 && " · ", el("span", {}, part)]),
  );

const freshnessOf = (status) => {
  if (!status || (status.is_plain && status.state === "RUNNING")) return [];
  return [stateOf(status), !status.is_plain && status.age_ms !== null && `freshness ${lag(status.age_ms)}`];
};

const problemOf = (status) => {
  const text = status?.stale ? `Stale: ${status.stale}` : status?.problem;
  return text && el("small", { class: "block bad" }, withCode(text));
};

/** A table or view of the catalog. `catalog` has the `objects` and the `statuses`, each by key. */
const catalogEntry = (name, catalog, ...progress) => {
  const object = catalog.objects.get(keyOf(name));
  if (!object) return el("span", {}, name.name, " ", facts("not in the catalog", ...progress));
  const status = catalog.statuses.get(keyOf(name));
  return el("span", {}, tableLink(name), " ", facts(object.connector ?? object.kind, ...freshnessOf(status), ...progress), problemOf(status));
};

/** A table or view of a job's plan. */
const flowEntry = ({ database, name, connector, cdc }, catalog) => {
  const progress = cdc ? [cdc.phase, cdc.phase === "streaming" && `lag ${lag(cdc.lag_ms)}`] : [];
  if (database !== null) return catalogEntry({ database, name }, catalog, ...progress);
  return el("span", {}, name, " ", facts(connector ?? "view", ...progress));
};

const jobEntry = (job) =>
  el(
    "span",
    {},
    link("jobs/" + job.jobid, job.name),
    " ",
    facts(
      job.is_mirror ? "mirror" : "job",
      state(job.state),
      job.checkpoint_age_ms === null ? "no checkpoint yet" : `checkpoint age ${lag(job.checkpoint_age_ms)}`,
      job.lag_ms !== null && `event-time lag ${lag(job.lag_ms)}`,
    ),
  );

const list = (entries) =>
  el(
    "ul",
    { class: "plain" },
    entries.map((entry) => el("li", {}, entry)),
  );

const inputsOf = (flow, catalog) =>
  flow.is_dead_letters ? [el("span", { class: "dim" }, "the job's bad rows")] : flow.inputs.map((input) => flowEntry(input, catalog));

const arrow = () => el("span", { class: "dim arrow", "aria-hidden": true }, "→");

/** The jobs with a flow that `isSelected`, each followed by the `entriesOf` these flows. */
const jobEntries = (jobs, isSelected, label, entriesOf) =>
  jobs.flatMap((job) => {
    const flows = job.flows.filter(isSelected);
    if (flows.length === 0) return [];
    // Several statements of a set can have the same input or output.
    const entries = new Map(flows.flatMap(entriesOf).map((entry) => [entry.textContent, entry]));
    return [el("div", {}, jobEntry(job), entries.size > 0 && el("div", { class: "through" }, el("small", {}, label), list([...entries.values()])))];
  });

/** The direct neighbors of `object`. `neighbors` are those in the catalog. */
export const lineageOf = (object, neighbors, catalog) => {
  const isObject = (other) => keyOf(other) === keyOf(object);
  const entry = ([database, name]) => catalogEntry({ database, name }, catalog);
  const upstream = [
    ...neighbors.inputs.map(entry),
    ...neighbors.external_inputs.map((name) => el("span", {}, name, " ", facts("outside the catalog"))),
    ...jobEntries(
      catalog.jobs,
      (flow) => isObject(flow.output),
      "reads",
      (flow) => inputsOf(flow, catalog),
    ),
  ];
  if (neighbors.input_error) upstream.push(el("small", { class: "bad" }, `Inputs may be missing here: ${neighbors.input_error}`));
  const downstream = [
    ...neighbors.readers.map(entry),
    ...jobEntries(
      catalog.jobs,
      (flow) => flow.inputs.some(isObject),
      "writes",
      (flow) => [flowEntry(flow.output, catalog)],
    ),
  ];

  const column = (title, entries) =>
    el("section", { "aria-label": title }, el("small", {}, title), list(entries.length > 0 ? entries : [el("span", { class: "dim" }, "none")]));
  return el(
    "div",
    { class: "lineage" },
    column("Upstream", upstream),
    arrow(),
    el("div", { class: "current" }, el("b", {}, object.name)),
    arrow(),
    column("Downstream", downstream),
  );
};

/** For each live job and mirror, the tables that each of its statements reads and writes. */
export const flowsOfJobs = (catalog) => {
  if (catalog.jobs.length === 0) return el("p", { class: "dim" }, "No INSERT job or mirror is running.");
  const flowTable = (flows) =>
    table(
      ["Reads", "Writes"],
      flows.map((flow) => [list(inputsOf(flow, catalog)), flowEntry(flow.output, catalog)]),
    );
  const section = (job) => {
    const folded = job.flows.slice(MAX_UNFOLDED_FLOWS);
    return el(
      "section",
      { class: "flows", "data-key": job.jobid },
      el("p", {}, jobEntry(job)),
      flowTable(job.flows.slice(0, MAX_UNFOLDED_FLOWS)),
      folded.length > 0 && el("details", {}, el("summary", {}, `${folded.length} more`), flowTable(folded)),
    );
  };
  return el("div", {}, catalog.jobs.map(section));
};
