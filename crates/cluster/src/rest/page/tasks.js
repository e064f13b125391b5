// A task of a job: what it does, and how each of its subtasks is doing.

import { bar, el, link, state, table } from "./dom.js";
import { bytes, duration, instant, moment, number } from "./format.js";
import { operatorsOf } from "./names.js";

/** How a subtask spends its time. */
const time = ({ busy, held }) =>
  busy === null
    ? "–"
    : el(
        "span",
        { class: "share", title: `busy ${Math.round(busy)} %, held up ${Math.round(held)} %, idle for the rest` },
        el(
          "span",
          { class: "bar wide" },
          el("i", { class: busy >= 90 ? "bad" : busy >= 70 ? "warn" : "good", style: `width:${busy}%` }),
          el("i", { class: "held", style: `width:${Math.min(held, 100 - busy)}%` }),
        ),
        el("span", { class: "percent" }, `${Math.round(busy)} %`),
      );

const sumOf = (vertex, name) => vertex.subtasks.reduce((all, subtask) => all + (subtask.metrics[name] ?? 0), 0);

/** The operators, each with its part of the task's time: what calls what is one thread. */
const operators = (vertex) =>
  el(
    "ol",
    { class: "operators" },
    (vertex.operators ?? []).map(({ name, does, rows_in, rows_out, busy_percent: busy, state_bytes: state }) =>
      el(
        "li",
        {},
        el("b", {}, name.replace(/\[(Source|Sink)\]$/, "")),
        typeof busy === "number" &&
          el(
            "span",
            { class: "part", title: "of its task's time, in the last seconds" },
            bar(busy),
            el("span", { class: "percent" }, `${Math.round(busy)} %`),
          ),
        el("small", { class: "block" }, `${number(rows_in)} rows in, ${number(rows_out)} out`, state > 0 && `, ${bytes(state)} of state`),
        does && el("code", {}, does),
      ),
    ),
  );

const subtasks = (vertex, load) => {
  const most = Math.max(...load.subtasks.map((one) => one.in ?? 0), 0) || 1;
  return table(
    ["#Subtask", "State", "Busy, held up", "#Rows in a second", "#Rows in", "#Rows out", "Watermark (UTC)", "TaskManager", "Since", "#Attempt"],
    vertex.subtasks.map((subtask, s) => {
      const own = load.subtasks[s];
      return [
        subtask.subtask,
        state(subtask.state),
        [time(own), subtask.doing && el("small", { class: "block" }, `${subtask.doing.what} for ${duration(subtask.doing.for_ms)}`)],
        own.in === null
          ? "–"
          : [
              el("span", { class: "bar" }, el("i", { style: `width:${(100 * own.in) / most}%` })),
              " ",
              number(own.in),
              subtask.hot_key && el("small", { class: "block" }, `${subtask.hot_key.percent} % with key ${subtask.hot_key.key}`),
            ],
        number(subtask.metrics.numRecordsIn ?? 0),
        [
          number(subtask.metrics.numRecordsOut ?? 0),
          Object.entries(subtask.own_metrics).map(([name, value]) => el("small", { class: "block" }, `${name} ${number(value)}`)),
        ],
        instant(subtask.metrics.currentOutputWatermark),
        subtask.taskmanager && link("taskmanagers/" + encodeURIComponent(subtask.taskmanager), subtask.taskmanager),
        subtask.started_ms > 0 && moment(subtask.started_ms),
        subtask.attempt,
      ];
    }),
  );
};

/** All of one task. */
export const taskDetails = (vertex, load, close) => {
  const late = sumOf(vertex, "numLateRecordsDropped");
  const malformed = sumOf(vertex, "numRecordsInErrors");
  return el(
    "section",
    { class: "task", "data-key": "task " + vertex.id, "aria-label": vertex.title },
    el("h2", {}, operatorsOf(vertex.title).join(" → "), close),
    late + malformed > 0 &&
      el("p", { class: "warn" }, [
        late > 0 && `${number(late)} rows came too late and were dropped.`,
        malformed > 0 && ` ${number(malformed)} rows could not be read.`,
      ]),
    operators(vertex),
    subtasks(vertex, load),
  );
};

/** The lowest watermark of a task. */
const watermark = (vertex) => {
  const times = vertex.subtasks.map((subtask) => subtask.metrics.currentOutputWatermark).filter((time) => time !== undefined);
  return instant(times.length ? Math.min(...times) : undefined);
};

/** One line for each task. */
export const taskTable = (vertices, loads, path) =>
  table(
    [
      "Task",
      "#Parallelism",
      "Busy, held up",
      "#In per s",
      "#Out per s",
      "#Rows in",
      "#Rows out",
      "#Bytes in",
      "#Bytes out",
      "#Late rows dropped",
      "Watermark (UTC)",
    ],
    vertices.map((vertex, v) => [
      link(`${path}/task/${v}`, operatorsOf(vertex.title).join(" → ")),
      vertex.parallelism,
      time(loads[v]),
      loads[v].in === null ? "" : number(loads[v].in),
      loads[v].out === null ? "" : number(loads[v].out),
      number(sumOf(vertex, "numRecordsIn")),
      number(sumOf(vertex, "numRecordsOut")),
      bytes(sumOf(vertex, "numBytesIn")),
      bytes(sumOf(vertex, "numBytesOut")),
      number(sumOf(vertex, "numLateRecordsDropped")),
      watermark(vertex),
    ]),
  );
