// The SQL view: submits a script to the cluster and shows its results, or upgrades a job with it.
//
// The elements are created once, so the script survives navigation. A saved draft survives a reload.

import { request, extension, post } from "./api.js";
import { notice } from "./dialog.js";
import { button, el, field, patch, banner, withCode, withExcerpt } from "./dom.js";
import { sidebar, vocabulary, loadVocabulary } from "./sidebar.js";
import { exampleButtons, limitForm, readsExampleLimit } from "./examples.js";
import { addToHistory, redact, redactOldEntries } from "./history.js";
import { withShortTables } from "./names.js";
import { store, loadStored } from "./storage.js";
import { upgrade } from "./operations.js";
import { showScript } from "./output.js";
import { Script } from "./script.js";
import { hasRole } from "./session.js";
import { sqlInput } from "./sql_input.js";

const SAVE_MS = 300;

const code = sqlInput({
  id: "script",
  label: "Script",
  placeholder: "Write SQL, or choose an example. To query a file on the cluster, use its quoted path as a table.",
  known: () => vocabulary,
  run: () => runScript(),
  changed: () => {
    exampleForm.hidden = !readsExampleLimit(script.value);
    save();
  },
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
const examples = exampleButtons((text) => openExample(text));
const exampleForm = el("div", { hidden: true });
// The second click of a double click would run a short script again.
const runButton = button("Run", ({ detail: clickCount }) => clickCount > 1 || runScript(), { class: "primary", title: "Ctrl+Enter" });
const stopButton = button("Stop script", () => running?.cancel(), {
  hidden: true,
  title: "Cancels the current statement, and skips the following ones",
});
const progress = el("span", { class: "dim" });
const databaseLabel = el("span", { class: "dim", title: "USE changes the database in which scripts start" });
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
/** The running script, or null. */
let running = null;
/** The database in which a script starts, or null for the default one. */
let database = null;
/** Whether the dialect has been taken from a draft or from the cluster's configuration. */
let hasDialect = false;

const draft = () => ({
  script: script.value,
  dialect: hasDialect ? dialect.value : null,
  parallelism: parallelism.value,
  from: from.value,
  allow: allow.checked,
  database,
});

const useDatabase = (name) => {
  database = name === "default_database" ? null : name;
  databaseLabel.textContent = database ? `Database: ${database}` : "";
};

let saveTimer = 0;
/** The last redacted texts of the script and of the draft from before an upgrade. Only these are stored. */
let redacted = { script: "", before: "" };
let latestRedaction = 0;

const storeDraft = () => {
  const stored = { ...draft(), script: redacted.script, upgraded, before: before && { ...before, script: redacted.before } };
  store("draft", stored, "sessionStorage");
  if (!upgraded) store("draft", { script: stored.script, dialect: stored.dialect });
};
const saveNow = async () => {
  clearTimeout(saveTimer);
  const redaction = ++latestRedaction;
  const redactChanged = (text, known) => (!text || text === known ? text : redact(text));
  const texts = await Promise.all([redactChanged(script.value, redacted.script), redactChanged(before?.script ?? "", redacted.before)]);
  if (redaction !== latestRedaction || texts.includes(null)) return;
  redacted = { script: texts[0], before: texts[1] };
  storeDraft();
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

const setOptions = ({ dialect: dialectName, parallelism: parallelismValue = "", from: start = "", allow: isAllowed = false }) => {
  [parallelism.value, from.value, allow.checked] = [parallelismValue, start, isAllowed];
  if (dialectName) setDialect(dialectName);
  // An option that is set is never hidden.
  jobOptions.open = Boolean(parallelismValue || start || isAllowed);
};

const setDraft = (stored) => {
  setOptions(stored);
  code.set(stored.script ?? "");
};

const setUpgradeTarget = (job) => {
  upgraded = job;
  exitUpgradeButton.hidden = job === null;
  jobOptions.hidden = job !== null;
  examples.hidden = job !== null;
  title.textContent = job ? `${job.hasEnded ? "Edit and resume" : "Upgrade"} ${job.name}` : "SQL";
  runButton.textContent = job ? `Preview ${job.hasEnded ? "and resume" : "upgrade"}` : "Run";
  exitUpgradeButton.textContent = job?.hasEnded ? "Discard" : "Exit upgrade";
};

const remember = () => addToHistory(script.value, dialect.value);

const exitUpgrade = () => {
  remember();
  output.replaceChildren();
  setUpgradeTarget(null);
  setDraft(before ?? {});
  before = null;
};

const showJob = (id) => {
  exitUpgrade();
  location.hash = "#/jobs/" + id;
};

/** Loads an entry of the history, and adds the current script to it. */
const replace = (entry) => {
  remember();
  if (entry.dialect) setDialect(entry.dialect);
  code.replace(entry.script);
};

/** Loads an example, without the job options of the current script. */
const openExample = (text) => {
  remember();
  if (!running) output.replaceChildren();
  setOptions({ dialect: "flink" });
  code.replace(text);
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

/** Plans the script without changing anything, and opens the dialog of its upgrade. */
const previewUpgrade = async () => {
  const planned = await post(extension("sql?dialect=" + dialect.value), { script: script.value });
  output.append(...planned.notes.map((note) => el("p", { class: "warn" }, withCode(note))));
  const [job, ...others] = planned.steps.filter((step) => step.spec);
  if (job?.what !== "job" || "write" in job.spec.details || others.length > 0)
    throw new Error("An upgrade needs a script with exactly one job: one INSERT, or one EXECUTE STATEMENT SET.");
  await upgrade(upgraded, job.spec, planned.changes, showJob);
};

const execute = async () => {
  running = new Script({
    script: script.value,
    dialect: dialect.value,
    database,
    parallelism: parallelism.value ? Number(parallelism.value) : null,
    restore_from: from.value.trim() || null,
    allow_non_restored_state: allow.checked,
  });
  // The options of a restore apply to one job, and must not reach the next script.
  const jobSubmitted = () => ([from.value, allow.checked] = ["", false]);
  stopButton.hidden = false;
  try {
    await showScript(running, { output, progress, useDatabase, jobSubmitted });
  } finally {
    stopButton.hidden = true;
    running = null;
  }
};

const runScript = async () => {
  if (runButton.disabled) return;
  runButton.disabled = true;
  output.replaceChildren();
  const saved = Promise.all([saveNow(), remember()]);
  try {
    await (upgraded ? previewUpgrade() : execute());
  } catch (error) {
    showError(error);
  }
  runButton.disabled = false;
  saved.then(loadSidebar).catch(showError);
};

addEventListener("pagehide", () => {
  storeDraft();
  // A query has no use without its page. Other statements continue.
  if (running?.isQuerying) running.leave();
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
  if (upgraded) remember();
  before = upgraded ? before : draft();
  output.replaceChildren();
  setUpgradeTarget({ jobid: job.jobid, name: withShortTables(job.name), hasEnded: job.ended_ms > 0 });
  setDraft({ script: found.script ?? "-- The job's script was not retained. Paste it here.", dialect: dialectOfJob(found.script) });
  if (job.error) output.append(el("pre", { class: "bad" }, "The job has failed: " + job.error));
  location.hash = "#/sql";
};

/** Prepares a restore of the editor's script from a savepoint or checkpoint. */
export const openRestore = (path) => {
  if (upgraded) exitUpgrade();
  output.replaceChildren();
  setDraft({ script: script.value, from: path });
};

/** Restores this tab's draft or, in a new tab, the last script. */
const restore = () => {
  const found = loadStored("draft", "sessionStorage") ?? loadStored("draft");
  if (!found) return;
  before = found.before ?? null;
  redacted = { script: found.script ?? "", before: before?.script ?? "" };
  useDatabase(found.database ?? null);
  setUpgradeTarget(found.upgraded ?? null);
  setDraft(found);
};
restore();

export const editor = async () => {
  if (!hasRole("operate")) return [title, banner("warn", [el("b", {}, "You may look, and not run SQL."), " That needs the role operate."])];
  try {
    await Promise.all([redactOldEntries().then(loadSidebar), loadDefaultDialect()]);
  } catch (error) {
    // An application cluster runs a compiled program, and has no SQL console.
    if (error.status !== 501) throw error;
    return [title, el("p", {}, error.message)];
  }
  // The form depends on the user's role, which is unknown while this module loads.
  exampleForm.replaceChildren(limitForm());
  const actions = el("div", { class: "buttons run" }, runButton, stopButton, exitUpgradeButton, dialect, databaseLabel, progress, jobOptions);
  return [title, examples, el("div", { class: "editor" }, el("div", {}, code.element, actions, exampleForm, output), aside)];
};
// The view is not refreshed periodically, which would disturb typing.
editor.isStatic = true;
