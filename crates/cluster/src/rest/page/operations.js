// Job operations: savepoint, checkpoint, stop, cancel, rerun, rescale and upgrade.

import { request, randomId, extension, sleep, post } from "./api.js";
import { runOperation, confirm } from "./dialog.js";
import { el, field, link, withCode } from "./dom.js";
import { withShortTables } from "./names.js";

const ENDED = ["FINISHED", "CANCELED", "FAILED"];

/** How long the notification of a rescale waits for its outcome. */
const RESCALE_TIMEOUT_MS = 30_000;

const directory = () => el("input", { name: "directory", placeholder: "execution.checkpointing.savepoint-dir", spellcheck: "false" });

/** Polls the status of an asynchronous operation until it completes, and returns its result. */
export const awaitOperation = async (path) => {
  for (;;) {
    const { status, operation } = await request(path);
    if (status.id === "COMPLETED") {
      const cause = operation["failure-cause"];
      if (cause) throw new Error(cause["stack-trace"]);
      return operation;
    }
    await sleep(300);
  }
};

const savepointOf = async (job, triggerId) => (await awaitOperation(`jobs/${job}/savepoints/${triggerId}`)).location.replace(/^file:/, "");

const pathLabel = (savepoint) => el("code", {}, savepoint);

export const savepoint = async (job) => {
  const values = await confirm("Take a savepoint", `${job.name} keeps running. Savepoints are never deleted automatically.`, "Take savepoint", [
    field("Directory", directory(), "All TaskManagers must be able to reach it. Leave empty for the configured directory."),
  ]);
  if (!values) return;
  await runOperation(`Savepoint of ${job.name}`, async () => {
    const trigger = await post(`jobs/${job.jobid}/savepoints`, { "target-directory": values.directory || null });
    return ["Savepoint: ", pathLabel(await savepointOf(job.jobid, trigger["request-id"]))];
  });
};

/** Triggers a checkpoint. It is harmless, so it needs no confirmation. */
export const checkpoint = (job) =>
  runOperation(`Checkpoint of ${job.name}`, async () => {
    const trigger = await post(`jobs/${job.jobid}/checkpoints`, {});
    const { checkpointId } = await awaitOperation(`jobs/${job.jobid}/checkpoints/${trigger["request-id"]}`);
    return `Checkpoint ${checkpointId} of ${job.name} is complete.`;
  });

export const stop = async (job) => {
  const drain = el(
    "label",
    {},
    el("input", { type: "checkbox", name: "drain" }),
    " Drain: advance the watermark to the end of time, so that all windows fire. A drained job cannot be resumed.",
  );
  const values = await confirm(
    `Stop ${job.name}`,
    "The job takes a savepoint, commits its output and finishes. Its page then offers to resume from the savepoint.",
    "Stop with savepoint",
    [field("Savepoint directory", directory(), "Leave empty for the configured directory."), drain],
  );
  if (!values) return;
  await runOperation(`Stopping ${job.name}`, async () => {
    const trigger = await post(`jobs/${job.jobid}/stop`, { targetDirectory: values.directory || null, drain: values.drain === "on" });
    const path = await savepointOf(job.jobid, trigger["request-id"]);
    if (!path) return `${job.name} is canceled: it could take no savepoint, and had no checkpoint.`;
    return [`${job.name} has finished. Savepoint: `, pathLabel(path)];
  });
};

export const cancel = async (job) => {
  const message = "The job ends immediately, without a savepoint. By default, it can be run again from its last checkpoint for a day.";
  if (await confirm(`Cancel ${job.name}`, message, "Cancel job", [], { isDangerous: true })) {
    await runOperation(`Cancelling ${job.name}`, async () => {
      await request(`jobs/${job.jobid}`, "PATCH");
      return `${job.name} is canceled.`;
    });
  }
};

/** A sentence that says where an ended job would resume. */
export const resumptionOf = ({ savepoint, checkpoints: { retained } }) => {
  if (savepoint) return "It can resume from the savepoint of its stop.";
  return retained.length > 0 ? `It can resume from checkpoint ${retained.at(-1)}.` : "It has no checkpoint, so it would start again as it did originally.";
};

/** Submits an ended job again, restoring the savepoint of its stop, or its last retained checkpoint. */
export const runAgain = (job) =>
  runOperation(`Running ${job.name} again`, async () => {
    const { jobid, from } = await post(extension(`jobs/${job.jobid}/rerun`), { id: randomId() });
    return [
      link("jobs/" + jobid, job.name),
      from ? " resumes from " : " starts without state: it has no checkpoint.",
      from && pathLabel(from),
    ].filter(Boolean);
  });

/** `to` is the suggested parallelism. */
export const rescale = async (job, to = job.parallelism) => {
  const input = el("input", { name: "parallelism", type: "number", min: 1, max: 32768, required: true, value: to });
  const values = await confirm(
    `Rescale ${job.name}`,
    "The job pauses at a checkpoint, redistributes its state and resumes, exactly once. It keeps its current parallelism until enough slots are free.",
    "Rescale job",
    [field("Parallelism", input)],
  );
  if (!values) return;
  await runOperation(`Rescaling ${job.name}`, async () => {
    const parallelism = Number(values.parallelism);
    const requirements = await request(`jobs/${job.jobid}/resource-requirements`);
    for (const one of Object.values(requirements))
      one.parallelism = { lowerBound: Math.min(one.parallelism.lowerBound, parallelism), upperBound: parallelism };
    await request(`jobs/${job.jobid}/resource-requirements`, "PUT", requirements);
    // A rescale may wait indefinitely, or be replaced by another one, so the job's page reports on a slow one.
    const deadline = performance.now() + RESCALE_TIMEOUT_MS;
    while (performance.now() < deadline) {
      const current = await request(extension("jobs/" + job.jobid));
      if (ENDED.includes(current.state)) throw new Error(`the job has ended: ${current.state}`);
      if (current.parallelism === parallelism && current.state === "RUNNING") return `${job.name} runs at parallelism ${parallelism}.`;
      if (current.problems.length > 0 && current.problems.join() !== job.problems.join()) break;
      await sleep(300);
    }
    return [`Parallelism ${parallelism} was requested for `, link("jobs/" + job.jobid, job.name), "."];
  });
};

/** Precedes the task's name in the entry of an operator that has no description. */
const OPERATOR_UID = /^[0-9a-f]{32} in /;

const list = (title, items, css) =>
  items.length > 0
    ? [
        el("h3", { class: css }, title),
        el(
          "ul",
          {},
          items.map((item) => el("li", {}, withCode(withShortTables(item).replace(OPERATOR_UID, "")))),
        ),
      ]
    : [];

/** Lists which state an upgrade restores and which it loses. */
export const stateCompatibility = ({ kept, lost, partial, fresh }) =>
  el(
    "div",
    { class: "fit" },
    list("Lost", lost, "bad"),
    list("Partly restored", partial, "warn"),
    list("Restored", kept, "good"),
    list("Starts without state", fresh),
    kept.length + lost.length + partial.length + fresh.length === 0 && el("p", {}, "There is no checkpoint with state yet."),
  );

const SINK_ACTIONS = [
  ["REFUSE", "Cannot be backfilled", "bad"],
  ["BACKFILL", "Backfilled", "warn"],
  ["FROM_NOW", "Changed from now on", "warn"],
  ["REMOVE", "No longer written", "warn"],
  ["KEEP", "Unchanged", "good"],
];

const DELETION_NOTICE = "all rows of the target that are not in the new result are deleted, including those of other writers";

const describeSink = ({ sink, reason, inputs, deletes_other_rows: deletes }) =>
  [`${sink}: ${reason}`, inputs.length > 0 && `reads again: ${inputs.join(", ")}`, deletes && DELETION_NOTICE].filter(Boolean).join("; ");

/** Lists how an upgrade treats each sink. */
const sinkChanges = (sinks) =>
  el("div", { class: "fit" }, ...SINK_ACTIONS.map(([action, title, css]) => list(title, sinks.filter((one) => one.action === action).map(describeSink), css)));

export const confirmBackfill = async (job) => {
  const { objections, message } = job.backfill;
  const reasons = (objections.length > 0 ? objections : [message]).map((reason) => el("p", { class: "warn" }, reason));
  const effect = "The backfill takes over without further checks, and deletes the rows that are not in its result.";
  if (!(await confirm(`Confirm the backfill of ${job.name}`, [effect, ...reasons], "Take over", [], { isDangerous: true }))) return;
  await runOperation(`Confirming the backfill of ${job.name}`, async () => {
    await post(extension(`jobs/${job.jobid}/upgrade/confirm`), {});
    return "The backfill takes over.";
  });
};

export const cancelBackfill = (job) =>
  runOperation(`Cancelling the backfill of ${job.name}`, async () => {
    await request(extension(`jobs/${job.jobid}/upgrade`), "DELETE");
    return `${job.name} keeps its current version.`;
  });

/**
 * Previews an upgrade and, once confirmed, performs it. `changes` are the script's catalog changes. If the
 * upgrade continues on a job's page, as a backfill or a resumed job does, `showJob` gets that job's id.
 */
export const upgrade = async (job, spec, changes, showJob) => {
  const details = await request(extension("jobs/" + job.jobid));
  const hasEnded = ENDED.includes(details.state);
  const body = { id: randomId(), spec };
  const preview = await post(extension(`jobs/${job.jobid}/upgrade`), { ...body, dry_run: true });
  const losesState = preview.state.lost.length > 0;
  const allow = losesState && el("label", {}, el("input", { type: "checkbox", name: "allow", required: true }), " Continue without the lost state");
  const has = (action, { sinks = [] }) => sinks.some((sink) => sink.action === action);
  const refused = (preview.sinks ?? []).filter((sink) => sink.action === "REFUSE");
  const canReread = refused.length > 0 && refused.every((sink) => sink.remedies?.includes("REREAD"));
  // A refusal needs one of the choices. Otherwise the only one is optional.
  const choice = (value) => el("input", { type: canReread ? "radio" : "checkbox", name: "from_now", value, required: refused.length > 0 });
  const fromNowBox = choice("from_now");
  const rereadBox = choice("reread");
  const canKeepRows = refused.length > 0 ? refused.every((sink) => sink.remedies?.includes("FROM_NOW")) : has("BACKFILL", preview);
  const fromNow = canKeepRows && el("label", {}, fromNowBox, " Apply the change only to future rows");
  const reread = canReread && el("label", {}, rereadBox, " Backfill despite the loss");
  const values = await confirm(
    `${hasEnded ? "Resume" : "Upgrade"} ${job.name}`,
    [
      has("BACKFILL", preview) && "First, the new version reads its input again, and corrects the backfilled sinks.",
      hasEnded
        ? `The new version runs as a new job. ${resumptionOf(details)}`
        : "The job takes a savepoint, which is retained, and resumes with the new version. If that fails before its first checkpoint, the job rolls back.",
      ...(preview.warnings ?? []).map((warning) => el("p", { class: "warn" }, warning)),
      sinkChanges(preview.sinks ?? []),
      stateCompatibility(preview.state),
    ],
    hasEnded ? "Resume job" : "Upgrade job",
    [allow, fromNow, reread].filter(Boolean),
    { isDangerous: losesState || canReread || (preview.sinks ?? []).some((sink) => sink.deletes_other_rows) },
  );
  if (!values) return false;
  if (fromNowBox.checked) body.from_now = true;
  if (rereadBox.checked) body.reread = refused.map((sink) => sink.sink);
  if (losesState) spec.configuration["execution.state-recovery.ignore-unclaimed-state"] = "true";
  return runOperation(`Upgrading ${job.name}`, async () => {
    const started = await post(extension(`jobs/${job.jobid}/upgrade`), body);
    if (changes.length > 0) await post(extension("catalog"), { changes });
    if (started.jobid === body.id || has("BACKFILL", started)) showJob(started.jobid);
    if (started.jobid === body.id) return [link("jobs/" + started.jobid, job.name), " had ended, and resumes as a new job."];
    if (has("BACKFILL", started)) return "The backfill has started.";
    if (started.already) return `${job.name} already runs this version.`;
    for (;;) {
      const current = await request(extension(`jobs/${job.jobid}/upgrade`));
      if (current.id === body.id && current.state === "COMPLETED" && !current.savepoint)
        return [link("jobs/" + job.jobid, job.name), " runs the new version from the beginning: it had no checkpoint."];
      if (current.id === body.id && current.state === "COMPLETED")
        return [link("jobs/" + job.jobid, job.name), " runs the new version. Savepoint of the old version: ", pathLabel(current.savepoint)];
      if (current.id === body.id && current.state === "ROLLED_BACK")
        throw new Error(
          `the new version failed before its first checkpoint, and was rolled back: ${current.reason}\nThe savepoint ${current.savepoint} is retained.`,
        );
      if (current.id === body.id && current.state !== "IN_PROGRESS") throw new Error(`the job was not upgraded: ${current.reason}`);
      if (ENDED.includes((await request(`jobs/${job.jobid}/status`)).status)) throw new Error("the job ended during the upgrade");
      await sleep(300);
    }
  });
};
