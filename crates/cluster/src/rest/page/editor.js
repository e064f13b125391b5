// The SQL view: runs a script on the cluster and shows its results, or upgrades a job with it.
//
// The elements are created once, so the script survives navigation. A saved draft survives a reload.

import { request, randomId, extension, post } from "./api.js";
import { notice } from "./dialog.js";
import { button, el, field, link, patch, banner, table, withCode, withExcerpt } from "./dom.js";
import { sidebar, vocabulary, loadVocabulary } from "./sidebar.js";
import { addToHistory } from "./history.js";
import { withShortTables } from "./names.js";
import { store, loadStored } from "./storage.js";
import { HIDDEN, findMask, withoutSecrets } from "./secrets.js";
import { upgrade } from "./operations.js";
import { Query } from "./query.js";
import { results } from "./results.js";
import { hasRole } from "./session.js";
import { sqlInput } from "./sql_input.js";

const SAVE_MS = 300;

const code = sqlInput({
  id: "script",
  label: "Script",
  placeholder: "SELECT * FROM orders LIMIT 10;",
  known: () => vocabulary,
  run: () => runScript(),
  changed: () => save(),
});
const script = code.input;
const autosave = { input: () => save() };
const dialect = el(
  "select",
  { id: "dialect", "aria-label": "Dialect", title: "Dialect", ...autosave },
  el("option", { value: "flink" }, "Flink SQL"),
  el("option", { value: "postgres" }, "PostgreSQL"),
);
const parallelism = el("input", { id: "parallelism", type: "number", min: 1, max: 32768, placeholder: "default", ...autosave });
const restorePaths = el("datalist", { id: "restore-paths" });
const from = el("input", { id: "from", list: "restore-paths", spellcheck: "false", placeholder: "path", ...autosave });
const allow = el("input", { type: "checkbox", id: "allow", ...autosave });
const title = el("h1", {}, "SQL");
const output = el("div", { class: "output" });
const aside = el("aside", { "aria-label": "Catalog and reference" });
const runButton = button("Run", () => runScript(), { class: "primary", title: "Ctrl+Enter" });
const stopButton = button("Stop query", () => query?.stop(), { hidden: true });
const exitUpgradeButton = button("Exit upgrade", () => exitUpgrade(), { hidden: true });
const jobOptions = el(
  "details",
  {},
  el("summary", {}, "Job options"),
  el(
    "div",
    { class: "fields" },
    field("Parallelism", parallelism),
    field("Restore from a savepoint or checkpoint", from),
    restorePaths,
    el("label", {}, allow, " Allow non-restored state"),
  ),
);

/** The job that is being upgraded, or null. */
let upgraded = null;
/** The draft from before the upgrade began. */
let before = null;
/** The running query, or null. */
let query = null;
/** Whether the dialect has been taken from a draft or from the cluster's configuration. */
let hasDialect = false;

const draft = () => ({
  script: script.value,
  dialect: hasDialect ? dialect.value : null,
  parallelism: parallelism.value,
  from: from.value,
  allow: allow.checked,
});

let saveTimer = 0;
/** Session storage gets the exact draft. Local storage outlives the tab, so it gets no secrets. */
const saveNow = () => {
  clearTimeout(saveTimer);
  store("draft", { ...draft(), upgraded, before }, "sessionStorage");
  if (!upgraded) store("draft", { script: withoutSecrets(script.value), dialect: draft().dialect });
};
const save = () => {
  clearTimeout(saveTimer);
  saveTimer = setTimeout(saveNow, SAVE_MS);
};

const setDialect = (name) => {
  dialect.value = name;
  hasDialect = true;
};

const loadDefaultDialect = async () => {
  if (hasDialect) return;
  const configured = (await request("jobmanager/config")).find(({ key }) => key === "table.sql-dialect");
  if (!hasDialect) setDialect(/^postgres/i.test(configured?.value) ? "postgres" : "flink");
};

const setDraft = ({ script: text = "", dialect: dialectName, parallelism: parallelismValue = "", from: start = "", allow: isAllowed = false }) => {
  [parallelism.value, from.value, allow.checked] = [parallelismValue, start, isAllowed];
  if (dialectName) setDialect(dialectName);
  // An option that is set is never hidden.
  jobOptions.open = Boolean(parallelismValue || start || isAllowed);
  code.set(text);
};

const setUpgradeTarget = (job) => {
  upgraded = job;
  exitUpgradeButton.hidden = job === null;
  jobOptions.hidden = job !== null;
  title.textContent = job ? `${job.hasEnded ? "Edit and resume" : "Upgrade"} ${job.name}` : "SQL";
  runButton.textContent = job ? `Preview ${job.hasEnded ? "and resume" : "upgrade"}` : "Run";
  exitUpgradeButton.textContent = job?.hasEnded ? "Discard" : "Exit upgrade";
};

const exitUpgrade = () => {
  addToHistory(script.value);
  output.replaceChildren();
  setUpgradeTarget(null);
  setDraft(before ?? {});
  before = null;
};

const showJob = (id) => {
  exitUpgrade();
  location.hash = "#/jobs/" + id;
};

/** Replaces the script, and adds the old one to the history. */
const replace = (text) => {
  addToHistory(script.value);
  code.set(text);
};

/** The string offset of a line and column. Both count from 1, and columns count code points. */
const offset = (text, line, column) => {
  const lines = text.split("\n");
  const above = lines.slice(0, line - 1).reduce((sum, one) => sum + one.length + 1, 0);
  return above + [...(lines[line - 1] ?? "")].slice(0, column - 1).join("").length;
};

const showError = (error) => {
  output.append(el("pre", { class: "bad", role: "alert" }, withExcerpt(error.message)));
  if (!error.place) return;
  const { line, column, end_line, end_column } = error.place;
  const start = offset(script.value, line, column);
  code.mark(start, Math.max(start + 1, offset(script.value, end_line, end_column)));
};

const runQuery = async (step) => {
  const { element, show } = results(step.columns);
  const warnings = el("div", { role: "status" });
  output.append(warnings, element);
  query = new Query(step);
  stopButton.hidden = false;
  const showRows = (status) => {
    show(query.rows, status);
    patch(
      warnings,
      [...query.problems, ...query.warnings].map((text) => banner("warn", withCode(text))),
    );
  };
  try {
    showRows("starting");
    showRows(await query.run(showRows));
  } finally {
    stopButton.hidden = true;
    query = null;
  }
};

const submit = async (step) => {
  const { spec } = step;
  const id = randomId();
  await post(extension("jobs"), { id, spec });
  output.append(el("p", {}, "Submitted: ", link("jobs/" + id, spec.name)));
};

const isWrite = (step) => step.what === "job" && "write" in step.spec.details;

/** Runs a write to a table without a connector. The JobManager delays each response while it is running. */
const write = async ({ spec }) => {
  let status = await post(extension("writes"), { spec });
  while (!status.result) status = await request(extension("writes/" + status.writeid));
  output.append(el("p", {}, status.result.message));
};

/** Applies the job options to a planned job. */
const configure = ({ spec }) => {
  if (parallelism.value) spec.configuration["parallelism.default"] = parallelism.value;
  if (from.value) spec.configuration["execution.state-recovery.path"] = from.value.trim();
  if (allow.checked) spec.configuration["execution.state-recovery.ignore-unclaimed-state"] = "true";
};

const perform = async () => {
  const mask = findMask(script.value);
  if (mask) {
    code.mark(...mask);
    throw new Error(`The script contains a redacted secret. Replace ${HIDDEN} with its value.`);
  }
  // The preview of an upgrade must change nothing.
  const options = new URLSearchParams({ dialect: dialect.value, "execute-ddl": !upgraded });
  const planned = await post(extension("sql?" + options), { script: script.value });
  output.append(...planned.notes.map((note) => el("p", { class: "warn" }, withCode(note))));
  const jobs = planned.steps.filter((step) => step.what === "job" && !isWrite(step));
  if (upgraded) {
    if (jobs.length !== 1 || planned.steps.some((step) => step.what === "query" || isWrite(step)))
      throw new Error("An upgrade needs a script with exactly one job: one INSERT, or one EXECUTE STATEMENT SET.");
    await upgrade(upgraded, jobs[0].spec, planned.changes, showJob);
    return;
  }
  if (from.value && jobs.length !== 1)
    throw new Error("Only a script with one job can restore from a savepoint: put its INSERTs into one EXECUTE STATEMENT SET.");
  if (planned.changes.length > 0) {
    const { notices = [] } = await post(extension("catalog"), { changes: planned.changes });
    output.append(el("p", {}, "The catalog was updated."), ...notices.map((notice) => el("p", { class: "bad" }, notice)));
  }
  for (const step of planned.steps) {
    if (step.what === "table") output.append(table(step.columns, step.rows, "No rows.", true));
    else if (step.what === "text") output.append(el("pre", {}, step.text));
    else if (isWrite(step)) await write(step);
    else {
      if (step.what === "job") configure(step);
      await (step.what === "job" ? submit(step) : runQuery(step));
    }
  }
  if (output.childElementCount === planned.notes.length) output.append(el("p", {}, "Done."));
};

const runScript = async () => {
  if (runButton.disabled) return;
  runButton.disabled = true;
  output.replaceChildren();
  saveNow();
  addToHistory(script.value);
  try {
    await perform();
  } catch (error) {
    showError(error);
  }
  runButton.disabled = false;
  loadSidebar().catch(showError);
};

addEventListener("pagehide", () => {
  saveNow();
  query?.leave();
});

const drawSidebar = () => patch(aside, sidebar(code.insert, replace, drawSidebar).flat());

const loadSidebar = async () => {
  const [, found] = await Promise.all([loadVocabulary(), request(extension("restorable")).catch(() => ({ restorable: [] }))]);
  drawSidebar();
  restorePaths.replaceChildren(
    ...found.restorable.map((one) =>
      el(
        "option",
        { value: one.path },
        `${one.is_savepoint ? "savepoint" : "checkpoint"} of ${one.job}, ${new Date(one.completed_ms).toLocaleString()}`,
      ),
    ),
  );
};

/** The dialect of a job's script. Without a SET, the script is in the form that Flink SQL accepts. */
const dialectOfJob = (text) => (/^SET 'table.sql-dialect' = 'postgres/im.test(text) ? "postgres" : "flink");

/** Opens a job's script for an upgrade, which also resumes an ended job. */
export const openUpgrade = async (job) => {
  const found = await request(extension(`jobs/${job.jobid}/sql`)).catch((error) => ({ script: "-- " + error.message }));
  if (found.is_pipeline) {
    notice("The SQL of a mirror is generated. Edit its pipeline file, and run ", el("code", {}, `streamkeeper upgrade ${job.jobid} -f FILE`));
    return;
  }
  if (upgraded) addToHistory(script.value);
  before = upgraded ? before : draft();
  output.replaceChildren();
  setUpgradeTarget({ jobid: job.jobid, name: withShortTables(job.name), hasEnded: job.ended_ms > 0 });
  setDraft({ script: found.script ?? "-- The job's script was not retained. Paste it here.", dialect: dialectOfJob(found.script) });
  if (job.error) output.append(el("pre", { class: "bad" }, "The job has failed: " + job.error));
  location.hash = "#/sql";
};

/** Prepares a restore from a savepoint or checkpoint. A null script leaves the editor's text unchanged. */
export const openRestore = ({ script: text, from: savepoint }) => {
  if (upgraded) exitUpgrade();
  output.replaceChildren();
  if (text !== null) addToHistory(script.value);
  setDraft({ script: text ?? script.value, dialect: text !== null && dialectOfJob(text), from: savepoint });
};

/** Restores this tab's draft or, in a new tab, the last script. */
const restore = () => {
  const found = loadStored("draft", "sessionStorage") ?? loadStored("draft");
  if (!found) return;
  before = found.before ?? null;
  setUpgradeTarget(found.upgraded ?? null);
  setDraft(found);
};
restore();

export const editor = async () => {
  if (!hasRole("operate")) return [title, banner("warn", [el("b", {}, "You may look, and not run SQL."), " That needs the role operate."])];
  try {
    await Promise.all([loadSidebar(), loadDefaultDialect()]);
  } catch (error) {
    // An application cluster runs a compiled program, and has no SQL console.
    if (error.status !== 501) throw error;
    return [title, el("p", {}, error.message)];
  }
  return [
    title,
    el(
      "div",
      { class: "editor" },
      el("div", {}, code.element, el("div", { class: "buttons run" }, runButton, stopButton, exitUpgradeButton, dialect, jobOptions), output),
      aside,
    ),
  ];
};
// The view is not refreshed periodically, which would disturb typing.
editor.isStatic = true;
