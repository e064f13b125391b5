// The Cluster view and the TaskManager view.

import { request, extension } from "./api.js";
import { button, el, figures, link, table } from "./dom.js";
import { drainButton, placementNotes, placements, placementState } from "./drain.js";
import { ago, bytes, lag, number } from "./format.js";
import { logs } from "./logs.js";
import { savepoints } from "./savepoints.js";
import { clusterTabs } from "./sections.js";
import { chartsOfCluster, chartsOfTaskManager, trendsOfCluster, trendsOfTaskManager } from "./trends.js";

/** The findings of `streamkeeper doctor`. It takes measurements, so it runs only on request. */
let findings = null;

const runDoctor = async (refresh) => {
  findings = { isRunning: true };
  refresh();
  const result = await request(extension("doctor")).catch((error) => ({ problem: error.message }));
  findings = { ...result, checkedMs: Date.now() };
  refresh();
};

const doctor = (refresh) => {
  const problems = findings?.findings?.filter(({ severity }) => severity !== "ok");
  return el(
    "section",
    {},
    el("h2", {}, "Health"),
    el(
      "p",
      {},
      button(findings?.isRunning ? "Checking…" : "Run health checks", () => runDoctor(refresh), { disabled: findings?.isRunning }),
      el(
        "span",
        { class: "dim" },
        findings?.findings
          ? ` ${findings.findings.length - problems.length} passed, ${problems.length} with problems, ${ago(findings.checkedMs)}`
          : "",
      ),
    ),
    findings?.problem && el("pre", { class: "bad" }, findings.problem),
    problems?.length > 0 &&
      table(
        ["Severity", "Check", "Finding", "Impact", "Remedy"],
        problems.map((one) => [
          el("b", { class: one.severity === "error" ? "bad" : "warn" }, one.severity),
          one.check,
          one.seen,
          one.why,
          one.change,
        ]),
      ),
  );
};

export const cluster = async (_, refresh) => {
  const [all, managers, placed, trends, journal] = await Promise.all([
    request("overview"),
    request("taskmanagers"),
    placements(),
    trendsOfCluster(),
    request(extension("events?limit=100")),
  ]);
  const memory = managers.taskmanagers.reduce((sum, one) => sum + one.memoryConfiguration.totalProcessMemory, 0);
  return [
    el("h1", {}, "Cluster"),
    clusterTabs("cluster"),
    figures([
      [number(all.taskmanagers), "", all.taskmanagers === 1 ? "TaskManager" : "TaskManagers"],
      [number(all["slots-available"]), `of ${number(all["slots-total"])}`, "slots free"],
      [bytes(memory), "", "TaskManager memory"],
      [all["flink-commit"].replace("streamkeeper-", ""), "", "version"],
    ]),
    table(
      ["TaskManager", "State", "Address", "Zone", "#Slots", "#Free", "#Tasks", "#Memory", "#Last heartbeat", ""],
      managers.taskmanagers.map((one) => [
        link("taskmanagers/" + encodeURIComponent(one.id), one.id),
        placementState(placed.get(one.id)),
        one.path.split("/")[2],
        placed.get(one.id)?.zone,
        one.slotsNumber,
        one.freeSlots,
        one.assignedTasks,
        bytes(one.memoryConfiguration.totalProcessMemory),
        lag(Date.now() - one.timeSinceLastHeartbeat) + " ago",
        drainButton(placed.get(one.id)),
      ]),
      "No TaskManager is registered.",
    ),
    el("div", {}, [...placed.values()].flatMap(placementNotes)),
    doctor(refresh),
    chartsOfCluster(trends, journal.events, refresh),
    el("p", {}, savepoints(refresh)),
  ];
};

/** Cached job names, by id. A job's name never changes. */
const names = new Map();
const MAX_CACHED_NAMES = 1000;

const loadJobNames = async (ids) => {
  if (names.size > MAX_CACHED_NAMES) names.clear();
  const unknown = ids.filter((id) => !names.has(id));
  const found = await Promise.all(unknown.map((id) => request("jobs/" + id).catch(() => null)));
  found.forEach((job, at) => job && names.set(unknown[at], job.name));
};

export const taskManager = async (id, refresh) => {
  const base = "taskmanagers/" + encodeURIComponent(id);
  const [one, files, trends, journal] = await Promise.all([
    request(base),
    logs(base, "Logs"),
    trendsOfTaskManager(id),
    request(extension("events?limit=100")),
  ]);
  const placed = (await placements()).get(one.id);
  await loadJobNames(one.allocatedSlots.map((slot) => slot.jobId));
  return [
    el("h1", {}, one.id),
    clusterTabs("cluster"),
    el(
      "p",
      { class: "buttons" },
      placementState(placed),
      el("span", { class: "dim" }, one.path.split("/")[2], placed?.zone && ` · zone ${placed.zone}`),
      drainButton(placed),
    ),
    el("div", {}, placementNotes(placed)),
    figures([
      [one.freeSlots, `of ${one.slotsNumber}`, "slots free"],
      [one.assignedTasks, "", "tasks"],
      [bytes(one.memoryConfiguration.totalProcessMemory), "", "memory"],
      [one.hardware.cpuCores, "", "cores"],
    ]),
    el("h2", {}, "Jobs"),
    table(
      ["Job", "#Tasks"],
      one.allocatedSlots.map((slot) => [link("jobs/" + slot.jobId, names.get(slot.jobId) || slot.jobId), slot.assignedTasks]),
    ),
    chartsOfTaskManager(trends, journal.events, refresh),
    ...files,
  ];
};
