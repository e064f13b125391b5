// The last hours in numbers, as the leader keeps them.

import { ask, own } from "./api.js";
import { chart } from "./chart.js";
import { button, el } from "./dom.js";
import { isBad } from "./events.js";
import { bytes, duration, number, percent } from "./format.js";

const RANGES = [
  ["15 minutes", 15],
  ["2 hours", 120],
  ["a day", 1440],
];
let minutes = RANGES[0][1];

const JOB = [
  {
    title: "Rows a second",
    help: "that sources read and sinks write",
    lines: [
      ["in", "rows_in_per_s"],
      ["out", "rows_out_per_s"],
    ],
    shown: number,
  },
  {
    title: "Latency",
    help: "The barrier of a checkpoint goes from the sources to the sinks in line with the rows: no row before it took longer.",
    lines: [["", "latency_ms"]],
    shown: duration,
  },
  {
    title: "Lag of event time",
    help: "How far the rows at the sinks are behind the clock, by their watermark",
    lines: [["", "lag_ms"]],
    shown: duration,
  },
  {
    title: "Busiest subtask",
    lines: [
      ["busy", "busy_percent"],
      ["back-pressured", "back_pressured_percent"],
    ],
    shown: percent,
    top: 100,
  },
  { title: "Checkpoint, time", lines: [["", "checkpoint_ms"]], shown: duration },
  { title: "Checkpoint, size", lines: [["", "checkpoint_bytes"]], shown: bytes },
];
const CLUSTER = [
  {
    title: "Memory",
    lines: [
      ["TaskManagers", "taskmanagers_memory_bytes"],
      ["JobManager", "jobmanager_memory_bytes"],
    ],
    shown: bytes,
  },
  {
    title: "ZooKeeper, time of a request",
    help: "of the JobManager's latest 1,024 requests",
    lines: [
      ["p99", "zookeeper_p99_ms"],
      ["p50", "zookeeper_p50_ms"],
    ],
    shown: duration,
  },
  { title: "Free slots", lines: [["", "slots_free"]], shown: number },
];
const PROCESS = [
  { title: "Memory", lines: [["", "memory_bytes"]], shown: bytes },
  { title: "Processor", help: "100 % is one core", lines: [["", "cpu_percent"]], shown: percent },
  { title: "Open files", lines: [["", "open_files"]], shown: number },
];

/** Events that explain a curve. */
const TELLING = /^(leader|job-(?!submitted)|task|zookeeper|config-in-force|checkpoint-failed|savepoint)/;
const marksOf = (events) =>
  events
    .filter(({ kind }) => TELLING.test(kind))
    .map(({ time_ms, kind, subject, reason }) => ({
      time_ms,
      name: [kind, subject, reason].filter(Boolean).join(" ").slice(0, 160),
      css: isBad(kind) ? "bad" : "",
    }));

const windowOf = (query) => ask(own(`trends?minutes=${minutes}${query}`));

export const trendsOfJob = (id) => windowOf("&job=" + encodeURIComponent(id));
export const trendsOfCluster = () => windowOf("");
export const trendsOfTaskManager = (id) => windowOf("&taskmanager=" + encodeURIComponent(id));

const charts = (specs) => (found, events, again) => {
  const ranges = RANGES.map(([name, value]) =>
    button(
      name,
      () => {
        minutes = value;
        again();
      },
      { "aria-pressed": String(value === minutes) },
    ),
  );
  const drawn = specs
    .map(({ lines, ...spec }) => {
      const values = lines.map(([name, series]) => [name, found.series[series] ?? []]);
      return (
        // One value is no line yet.
        values.some(([, all]) => all.filter((value) => value !== null).length > 1) &&
        chart({ ...spec, lines: values, from_ms: found.from_ms, step_ms: found.step_ms, events: marksOf(events) })
      );
    })
    .filter(Boolean);
  return el(
    "section",
    { "aria-label": "Charts" },
    el("p", { class: "buttons" }, "The last ", ranges),
    drawn.length > 0 ? el("div", { class: "charts" }, drawn) : el("p", { class: "dim" }, "Too little was measured yet."),
  );
};
export const chartsOfJob = charts(JOB);
export const chartsOfCluster = charts(CLUSTER);
export const chartsOfTaskManager = charts(PROCESS);

const mean = (values = []) => {
  const known = values.filter((value) => value !== null);
  return known.length ? known.reduce((sum, value) => sum + value, 0) / known.length : undefined;
};

/** What `bench cluster` measures, as far as it can be known of a job that runs. */
export const liveFigures = ({ series }) => {
  const [rate, latency, available, counted] = [
    mean(series.rows_in_per_s),
    mean(series.latency_ms),
    mean(series.available_percent),
    series.rows_counted_percent?.at(-1),
  ];
  const shown = (value, text) => (value === undefined || value === null ? "–" : text(value));
  return [
    ["rows a second", shown(rate, number), "Throughput: rows that the sources read, on average over the time of the charts"],
    [
      "latency",
      shown(latency, duration),
      "What the barriers of checkpoints took from the sources to the sinks, on average; no row before them took longer",
    ],
    ["rows a second per ms", latency > 0 && rate !== undefined ? number(rate / latency) : "–", "Throughput by latency"],
    ["available", shown(available, percent), "Share of the time of the charts in which all tasks ran"],
    [
      "rows counted",
      shown(counted, percent),
      "Consistency, as far as it shows while a job runs: rows that were neither malformed nor too late. `streamkeeper bench cluster` compares the output with that of an undisturbed run.",
    ],
  ];
};
