// Task load, skew and bottleneck detection. Pure.

import { duration } from "./format.js";
import { shortName } from "./names.js";

const ratesOf = ({ state, rates = {} }) => (state === "RUNNING" ? rates : {});

const shareOf = (subtask, name) => (ratesOf(subtask)[name] === undefined ? null : Math.min(100, ratesOf(subtask)[name] / 10));

/**
 * A subtask's load, in percent of its time and in rows per second. Values are null unless it reports rates.
 */
export const loadOfSubtask = (subtask) => ({
  busy: shareOf(subtask, "busyTimeMsPerSecond"),
  backpressured: shareOf(subtask, "backPressuredTimeMsPerSecond"),
  idle: shareOf(subtask, "idleTimeMsPerSecond"),
  in: ratesOf(subtask).numRecordsInPerSecond ?? null,
  out: ratesOf(subtask).numRecordsOutPerSecond ?? null,
});

const maxOf = (values) => values.reduce((found, value) => (value !== null && (found === null || value > found) ? value : found), null);
const sum = (values) => (values.every((value) => value === null) ? null : values.reduce((all, value) => all + (value ?? 0), 0));

/** A subtask is skewed if it gets this multiple of the other subtasks' mean rate. */
const SKEW_FACTOR = 3;

/** A task's load: the highest time shares, the summed rates, and the skewed subtask if there is one. */
export const loadOf = (vertex) => {
  const subtasks = vertex.subtasks.map(loadOfSubtask);
  const of = (name) => subtasks.map((one) => one[name]);
  const [busy, rows] = [maxOf(of("busy")), sum(of("in"))];
  const at = of("in").indexOf(maxOf(of("in")));
  const others = subtasks.length > 1 && rows !== null ? (rows - subtasks[at].in) / (subtasks.length - 1) : 0;
  const isHot = !vertex.is_limited_by_splits && subtasks.length > 1 && rows > 0 && subtasks[at].in > SKEW_FACTOR * others && subtasks[at].busy > 50;
  return {
    subtasks,
    busy,
    backpressured: maxOf(of("backpressured")),
    in: rows,
    out: sum(of("out")),
    hot: isHot ? { subtask: at, share: (100 * subtasks[at].in) / rows } : null,
  };
};

/** The operator that dominates a task's time, as `{ at, name, does, percent }`, or null. */
export const slowestOperator = ({ operators = [] }) => {
  const shares = operators.map((one) => one.busy_percent ?? 0);
  const at = shares.indexOf(Math.max(...shares));
  const all = shares.reduce((sum, share) => sum + share, 0);
  const isMost = operators.length > 1 && shares[at] >= 20 && shares[at] >= all / 2;
  return isMost ? { at, name: operators[at].name, does: operators[at].does, percent: shares[at] } : null;
};

const SPLITS_ADVICE = " One subtask reads each split of the source, so a higher parallelism helps only if there are more splits than subtasks.";

/**
 * The bottleneck and its description, or null. It is a task that is not backpressured itself, and either is
 * saturated or has a backpressured input.
 */
export const bottleneck = (vertices, loads) => {
  const waiting = vertices.map(({ inputs }) => inputs.map(({ vertex }) => vertex).filter((from) => loads[from].backpressured >= 50));
  const found = vertices
    .map((_, v) => v)
    .filter((v) => !(loads[v].backpressured >= 50) && (waiting[v].length > 0 || loads[v].busy >= 95))
    .sort((a, b) => waiting[b].length - waiting[a].length || loads[b].busy - loads[a].busy)[0];
  if (found === undefined) return null;
  const { busy, hot } = loads[found];
  const slowest = slowestOperator(vertices[found]);
  const doing = vertices[found].subtasks.map((subtask) => subtask.doing).find(Boolean);
  const key = hot && vertices[found].subtasks[hot.subtask].hot_key;
  const [share, from] = [(value) => `${Math.round(value)} % of the time`, waiting[found][0]];
  const facts = [
    busy >= 95 ? "It is fully busy" : busy >= 20 ? `It is busy ${share(busy)}` : "It is waiting for an external system, such as a database or a disk",
    !doing && slowest && `${slowest.name.replace(/\[(Source|Sink)\]$/, "")} takes ${share(slowest.percent)}`,
    doing && `it has been ${doing.what} for ${duration(doing.for_ms)}`,
    from !== undefined && `${shortName(vertices[from].title)} is backpressured ${share(loads[from].backpressured)}`,
  ].filter(Boolean);
  const skew = hot
    ? ` Subtask ${hot.subtask} gets ${Math.round(hot.share)} % of the rows: ${key ? `${key.key} is a hot key` : "the keys are skewed"}, so a higher parallelism will not help.`
    : "";
  const isLimitedBySplits = vertices[found].is_limited_by_splits;
  // A saturated source backpressures no other task.
  const isAlone = from === undefined && !hot;
  return {
    vertex: found,
    // A higher parallelism helps neither with a hot key, nor with too few splits, nor with a slow external system.
    benefitsFromRescale: hot === null && !isLimitedBySplits && !doing && busy >= 50,
    isAlone,
    headline: `${shortName(vertices[found].title)} ${isAlone ? "limits the throughput" : "is the bottleneck"}.`,
    details: ` ${facts.join("; ")}.${skew}`,
    advice: isLimitedBySplits ? SPLITS_ADVICE : "",
  };
};
