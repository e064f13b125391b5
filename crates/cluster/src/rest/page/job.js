// The job view: its status, actions, problems and tabs.

import { request, extension } from "./api.js";
import { checkpointTab } from "./checkpoints.js";
import { button, el, figures, link, state, banner, table, tabs, withCode } from "./dom.js";
import { openUpgrade } from "./editor.js";
import { eventTable } from "./events.js";
import { headlineOf, withoutJobName } from "./firing.js";
import { duration, lag, shortTime, number, time } from "./format.js";
import { graph } from "./graph.js";
import { bottleneck, loadOf } from "./load.js";
import { shortName, splitAlert, withJobId, withShortTables } from "./names.js";
import { cancel, cancelBackfill, checkpoint, confirmBackfill, rescale, resumptionOf, runAgain, savepoint, stop } from "./operations.js";
import { remedyControls } from "./remedies.js";
import { alertCauses } from "./status.js";
import { settingsTab } from "./settings.js";
import { sqlBlock } from "./sql_input.js";
import { taskDetails, taskTable } from "./tasks.js";
import { timelineTab } from "./timeline.js";
import { chartsOfJob, reliability, trendsOfJob } from "./trends.js";

/** How long a failed task stays marked in the graph. */
const RECENT_FAILURE_MS = 10 * 60_000;

const ENDED = ["FINISHED", "CANCELED", "FAILED"];
const isActive = (job) => !ENDED.includes(job.state);

/** The job's actions. On a phone they would fill the screen, so they are folded into a menu. */
const actions = (job) => {
  const access = { needs: "operate" };
  // Not every JobManager can rerun a job.
  const rerun = job.can_rerun &&
    !job.successor && [
      button("Edit and resume", () => openUpgrade(job), { class: "primary", ...access }),
      button(job.savepoint ? "Resume" : "Run again", () => runAgain(job), access),
    ];
  if (!isActive(job)) return el("div", { class: "buttons" }, rerun);
  // The upgraded job's page controls a backfill.
  if (job.is_shadow) return null;
  const all = el(
    "div",
    { class: "buttons" },
    button("Savepoint", () => savepoint(job), access),
    button("Rescale", () => rescale(job), access),
    button("Upgrade", () => openUpgrade(job), access),
    button("Stop", () => stop(job), access),
    button("Checkpoint", () => checkpoint(job), access),
    button("Cancel", () => cancel(job), { class: "danger", ...access }),
  );
  if (!matchMedia("(max-width: 44em)").matches) return all;
  const fold = (event) => event.target.closest("button") && (event.currentTarget.open = false);
  return el("details", { class: "menu", click: fold }, el("summary", {}, "Actions"), all);
};

const heading = (job, jobAlerts) => {
  const until = isActive(job) ? Date.now() : job.ended_ms;
  const about = [
    job.started_ms > 0 && `since ${shortTime(job.started_ms)}, ${duration(Math.max(0, until - job.started_ms))}`,
    job.parallelism > 0 && `parallelism ${job.parallelism}`,
    `${number(job.restarts)} ${job.restarts === 1 ? "restart" : "restarts"}`,
  ];
  const severity = isActive(job) && jobAlerts.length > 0 && (jobAlerts.some((one) => one.severity === "error") ? "bad" : "warn");
  return [
    el(
      "div",
      { class: "heading" },
      el("h1", { title: job.name }, withShortTables(job.name), " "),
      state(job.state, severity || job.state),
      actions(job),
    ),
    el("small", {}, about.filter(Boolean).join(" · "), " · ", el("code", { title: job.jobid }, job.jobid.slice(0, 8))),
  ];
};

const alertBanner = (alert) => {
  const { severity, text, change } = alert;
  const { headline, details } = splitAlert(text);
  const more = el("small", {}, details && `${details}. `, "Remedy: ", withCode(change));
  return banner(severity === "error" ? "bad" : "warn", [el("b", {}, withoutJobName(headline)), " ", more], ...remedyControls(alert));
};

const messageOf = (job, text) => withCode(withJobId(withShortTables(text), job.jobid));

/** Why a job has failed, and where it would resume. The buttons are in the heading. */
const failureBanner = (job) => {
  const { headline, details } = splitAlert(`This job has failed: ${job.error ?? "the cause is unknown"}`);
  const notes = [details && `${details}.`, job.can_rerun && !job.successor && resumptionOf(job)].filter(Boolean);
  return banner("bad", [el("b", {}, messageOf(job, headline)), el("small", { class: "block" }, notes.join(" "))]);
};

/** The warnings that the job's tasks have raised, such as those about idle partitions. */
const warningList = (job) =>
  job.notices.length > 0 &&
  el(
    "details",
    { class: "alert warn", "data-key": "warnings" },
    el("summary", {}, job.notices.length === 1 ? "1 warning" : `${job.notices.length} warnings`),
    job.notices.map((one) => el("p", {}, el("small", {}, shortTime(one.last_ms)), " ", messageOf(job, one.text))),
  );

/** The job that continues an ended job, or else the savepoint with which it was stopped. */
const endBanner = ({ successor, savepoint: path, can_rerun: canRerun }) => {
  if (successor) return banner("", el("b", {}, "This job was resumed as a new one."), link("jobs/" + successor, "View the new job"));
  const headline = canRerun ? "This job was stopped. " : "This job was stopped, and cannot be resumed. ";
  return path && banner("", [el("b", {}, headline), "Savepoint: ", el("code", {}, path)]);
};

const shadowBanner = (job) =>
  job.is_shadow &&
  banner("", [el("b", {}, "This is the shadow job of a backfill."), " The cluster starts it for an upgrade, and cancels it afterwards."]);

/** The progress of a running backfill, or why the last one has failed. */
const backfillBanner = (job) => {
  if (!job.backfill) return null;
  const { phase, message, can_confirm: canConfirm, jobid: successor, shadow_jobid: shadow, upgrade } = job.backfill;
  if (successor !== job.jobid) return !job.successor && endBanner({ successor });
  if (phase === "DONE") return upgrade.reason && banner("warn", el("b", {}, `The job was not upgraded: ${upgrade.reason}`));
  const options = { class: "plain", needs: "operate" };
  const confirmAction = canConfirm && button("Confirm backfill", () => confirmBackfill(job), options);
  const cancelAction = ["FILLING", "WAITING"].includes(phase) && button("Cancel backfill", () => cancelBackfill(job), options);
  const severity = phase === "INCOMPLETE" ? "bad" : canConfirm ? "warn" : "";
  return banner(severity, el("b", {}, message), link("jobs/" + shadow, "Details"), confirmAction, cancelAction);
};

/** Banners for the job's alerts, its errors and its bottleneck. */
const problemBanners = (job, jobAlerts, loads, showsTasks) => {
  // These alerts explain a bottleneck better than the latest metrics do.
  const isExplained = jobAlerts.some((one) => ["task-hangs", "skew"].includes(one.rule));
  const slow = showsTasks && !isExplained && job.state === "RUNNING" ? bottleneck(job.vertices, loads) : null;
  const shownAlerts = jobAlerts.filter(
    (one) => !["job-failed", "backfill-waits", "mirror-paused"].includes(one.rule) && (one.rule !== "back-pressure" || !slow),
  );
  // The alert names the slow function, and the metrics only its operator.
  const backpressure = jobAlerts.find((one) => one.rule === "back-pressure");
  const alertTexts = shownAlerts.map((one) => one.text).join("\n");
  const hasFailed = job.state === "FAILED";
  const others = [!hasFailed && job.error, ...job.problems].filter(
    (problem) => problem && !alertTexts.includes(problem) && problem !== job.backfill?.message,
  );
  return el(
    "div",
    {},
    hasFailed && failureBanner(job),
    shownAlerts.map(alertBanner),
    !isActive(job) && endBanner(job),
    shadowBanner(job),
    backfillBanner(job),
    others.map((problem) => banner(hasFailed ? "bad" : "warn", el("b", {}, messageOf(job, problem)))),
    warningList(job),
    slow &&
      banner(
        slow.isAlone ? "" : "warn",
        backpressure
          ? [el("b", {}, withoutJobName(headlineOf(backpressure.text)), ". "), slow.headline, slow.advice]
          : [el("b", {}, slow.headline), slow.details, slow.advice],
        slow.benefitsFromRescale &&
          button(`Rescale to ${job.parallelism * 2}`, () => rescale(job, job.parallelism * 2), { class: "plain", needs: "operate" }),
      ),
  );
};

const latest = (values = []) => values.findLast((value) => value !== null) ?? null;

const keyFigures = (job, { series }) => {
  const shown = (name, format) => (latest(series[name]) === null ? "–" : format(latest(series[name])));
  // The samples of a job that does not run at present describe its last attempt.
  const current = (name, format) => (job.state === "RUNNING" ? shown(name, format) : "–");
  const running = job.checkpoints.in_progress;
  const pending = running && (running.not_passed[0] ?? running.not_written[0]);
  return figures([
    [current("rows_in_per_s", number), "rows/s", "throughput", "Rows read by the sources"],
    [current("latency_ms", duration), "", "latency", "The travel time of checkpoint barriers from the sources to the sinks"],
    [current("lag_ms", lag), "", "event-time lag"],
    running && running.for_ms > 2000
      ? [duration(running.for_ms), "", `checkpoint ${running.id} so far`, pending && `Waiting for ${shortName(pending.task)}`]
      : [shown("checkpoint_ms", duration), "", "last checkpoint"],
    ...reliability({ series }),
  ]);
};

const overview = async (job, loads, selected, refresh) => {
  const [trends, journal, failures] = await Promise.all([
    trendsOfJob(job.jobid),
    request(extension(`events?job=${job.jobid}&limit=100`)),
    request(`jobs/${job.jobid}/exceptions`),
  ]);
  const failed = (vertex) =>
    isActive(job) &&
    failures.exceptionHistory.entries.some((one) => one.taskName?.startsWith(vertex.name + " (") && Date.now() - one.timestamp < RECENT_FAILURE_MS);
  const path = "jobs/" + job.jobid;
  const vertex = job.vertices[selected];
  return [
    el("div", {}, isActive(job) && keyFigures(job, trends)),
    el("div", {}, job.vertices.length > 0 && graph(job.vertices, loads, failed, path, selected)),
    el("div", {}, vertex && taskDetails(vertex, loads[selected], el("a", { class: "close", href: "#/" + path, "aria-label": "Close" }, "×"))),
    chartsOfJob(trends, journal.events, refresh),
  ];
};

/** The SQL of the job that was shown last. It is fetched once per version. */
let script = { version: "", text: null };

const sql = async (job) => {
  const version = [job.jobid, job.upgrade?.id, job.upgrade?.state].join();
  if (script.version !== version) {
    // An application cluster runs a compiled program, and has no SQL console.
    const orNoScript = (error) => (error.status === 501 ? { script: null } : Promise.reject(error));
    const found = await request(extension(`jobs/${job.jobid}/sql`)).catch(orNoScript);
    script = { version, text: found.script };
  }
  return [
    script.text === null ? el("p", { class: "dim" }, "The SQL is available only while the job runs or can be resumed.") : sqlBlock(script.text),
  ];
};

const failuresOf = async (job) => {
  const found = await request(`jobs/${job.jobid}/exceptions`);
  return [
    table(
      ["Time", "Task", "TaskManager", "Exception"],
      found.exceptionHistory.entries.map((one) => [
        time(one.timestamp),
        one.taskName ?? "the whole job",
        one.taskManagerId,
        el("pre", {}, one.stacktrace),
      ]),
      "No failures since this JobManager became the leader.",
    ),
  ];
};

const eventsOf = async (job) => [eventTable(await request(extension(`events?job=${job.jobid}&limit=300`)))];

/** The job's CDC tables. Those that are not streaming come first. */
const tablesOf = (job) => {
  const sorted = job.tables.toSorted((a, b) => (a.phase === "streaming") - (b.phase === "streaming"));
  const css = { snapshot: "INITIALIZING", streaming: "RUNNING", suspended: "warn" };
  // A job that does not run still has the last metrics of its tasks.
  const isRunning = job.state === "RUNNING";
  const phaseOf = ({ phase }) => (isRunning || phase === "suspended" ? state(phase.toUpperCase(), css[phase]) : state("STOPPED", "dim"));
  const row = (one) => [withShortTables(one.table), phaseOf(one), number(one.rows), isRunning ? lag(one.lag_ms) : null];
  return [table(["Table", "Phase", "#Rows", "#Lag"], sorted.map(row), "The job is not reading any CDC table.")];
};

const TABS = {
  "": ["Overview", overview],
  tasks: [
    "Tasks",
    (job, loads) => [taskTable(job.vertices, loads, "jobs/" + job.jobid), job.vertices.map((vertex, v) => taskDetails(vertex, loads[v]))].flat(),
  ],
  tables: ["Tables", tablesOf],
  timeline: ["Timeline", timelineTab],
  checkpoints: ["Checkpoints", checkpointTab],
  failures: ["Failures", failuresOf],
  events: ["Events", eventsOf],
  sql: ["SQL", sql],
  settings: ["Settings", settingsTab],
};

export const job = async (route, refresh) => {
  const [id, name = "", taskIndex] = route.split("/");
  const tab = Object.hasOwn(TABS, name) ? name : "";
  const [found, alerts] = await Promise.all([request(extension("jobs/" + encodeURIComponent(id))), alertCauses()]);
  const jobAlerts = (alerts ?? []).filter((one) => one.subject === found.jobid);
  const loads = found.vertices.map(loadOf);
  const selected = name === "task" ? Number(taskIndex) : undefined;
  const content = await TABS[tab][1](found, loads, selected, refresh);
  const path = (of) => `jobs/${id}${of && "/"}${of}`;
  return [
    el(
      "div",
      { class: "head" },
      heading(found, jobAlerts),
      tabs(
        "Job",
        Object.entries(TABS)
          .filter(([of]) => of !== "tables" || of === tab || found.tables?.length > 0)
          .map(([of, [title]]) => [path(of), title]),
        path(tab),
      ),
    ),
    problemBanners(found, jobAlerts, loads, tab === "" || tab === "tasks"),
    el("div", { "data-key": "tab " + tab }, content),
  ];
};
