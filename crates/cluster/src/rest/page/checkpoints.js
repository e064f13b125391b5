// The checkpoints of a job: how long each took, where, and for whom one waits.

import { ask } from "./api.js";
import { el, state, strip, table } from "./dom.js";
import { bytes, duration, time } from "./format.js";
import { operatorsOf } from "./names.js";

/** What was asked for of a checkpoint, by job and number; `isOver`: nothing of it changes any more. */
const details = new Map();
const MOST = 20;

const look = async (job, { id, status }) => {
  const parts = await Promise.all(
    job.vertices.map(({ id: vertex }) => ask(`jobs/${job.jobid}/checkpoints/details/${id}/subtasks/${vertex}`).catch(() => null)),
  );
  details.set(`${job.jobid}/${id}`, { parts, isOver: status !== "IN_PROGRESS" });
  if (details.size > MOST) details.delete(details.keys().next().value);
};

/** Where the time went, by the subtask that took longest. */
const whereTo = (job, id) => {
  const parts = details.get(`${job.jobid}/${id}`)?.parts;
  if (!parts) return el("p", { class: "dim" }, "Loading…");
  const longest = (summary) => (summary?.max === undefined ? "–" : duration(Math.max(0, summary.max)));
  return table(
    ["Task", "#Answered", "#Waited for the barrier", "#Aligned", "#Captured", "#Written", "#Size"],
    job.vertices.flatMap((vertex, v) => {
      const part = parts[v];
      if (!part) return [];
      const { start_delay, alignment, checkpoint_duration: took } = part.summary;
      return [
        [
          operatorsOf(vertex.title).join(" → "),
          `${part.num_acknowledged_subtasks} of ${part.num_subtasks}`,
          longest(start_delay),
          longest(alignment.duration),
          longest(took.sync),
          longest(took.async),
          bytes(part.state_size),
        ],
      ];
    }),
  );
};

const waitsFor = (running) => {
  const of = ({ task, subtasks }) =>
    `${operatorsOf(task).join(" → ")}, ${subtasks.length === 1 ? "subtask" : "subtasks"} ${subtasks.slice(0, 8).join(", ")}${subtasks.length > 8 ? ", …" : ""}`;
  if (running.not_passed.length > 0) return `The barrier has not passed ${running.not_passed.map(of).join("; ")}.`;
  return running.not_written.length > 0 ? `The state is not written yet of ${running.not_written.map(of).join("; ")}.` : "All tasks have answered.";
};

export const checkpointTab = async (job, _loads, _selected, again) => {
  const found = await ask(`jobs/${job.jobid}/checkpoints`);
  const running = job.checkpoints.in_progress;
  const known = (one) => details.get(`${job.jobid}/${one.id}`);
  await Promise.all(found.history.filter((one) => known(one)?.isOver === false).map((one) => look(job, one)));
  const opened = (one) => async (event) => {
    if (!event.currentTarget.open || known(one)) return;
    await look(job, one);
    again();
  };
  return [
    el(
      "div",
      {},
      running &&
        strip(running.for_ms > 10_000 ? "warn" : "", [
          el("b", {}, `Checkpoint ${running.id} has taken ${duration(running.for_ms)} so far.`),
          " ",
          waitsFor(running),
        ]),
    ),
    el("p", { class: "dim" }, `${found.counts.completed} completed and ${found.counts.failed} failed under this leader.`),
    el(
      "div",
      {},
      found.history.map((one) =>
        el(
          "details",
          { class: "checkpoint", "data-key": "checkpoint " + one.id, toggle: opened(one) },
          el(
            "summary",
            {},
            el("b", {}, `${one.is_savepoint ? "Savepoint" : "Checkpoint"} ${one.id}`),
            " ",
            state(one.status),
            el(
              "span",
              { class: "dim" },
              ` ${time(one.trigger_timestamp)} · took ${duration(Math.max(0, one.end_to_end_duration))} · ${bytes(one.state_size)}`,
            ),
          ),
          one.failure_message && el("p", { class: "bad" }, one.failure_message),
          one.external_path && el("p", {}, el("code", {}, one.external_path)),
          job.vertices.length > 0 && whereTo(job, one.id),
        ),
      ),
    ),
  ];
};
