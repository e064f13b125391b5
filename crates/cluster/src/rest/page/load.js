// How busy tasks are, and which of them holds the others up: pure.

import { duration } from "./format.js";
import { shortName } from "./names.js";

const ratesOf = ({ state, rates = {} }) => (state === "RUNNING" ? rates : {});

const shareOf = (subtask, name) => (ratesOf(subtask)[name] === undefined ? null : Math.min(100, ratesOf(subtask)[name] / 10));

/** Of a subtask, in percent of its time and in rows a second; null before it has told any, and when it has ended. */
export const loadOfSubtask = (subtask) => ({
  busy: shareOf(subtask, "busyTimeMsPerSecond"),
  held: shareOf(subtask, "backPressuredTimeMsPerSecond"),
  idle: shareOf(subtask, "idleTimeMsPerSecond"),
  in: ratesOf(subtask).numRecordsInPerSecond ?? null,
  out: ratesOf(subtask).numRecordsOutPerSecond ?? null,
});

const most = (values) => values.reduce((found, value) => (value !== null && (found === null || value > found) ? value : found), null);
const sum = (values) => (values.every((value) => value === null) ? null : values.reduce((all, value) => all + (value ?? 0), 0));

/** A subtask with this many times the rows of the others' mean has keys that come more often. */
const HOT = 3;

/** Of a task: the shares of its busiest subtask, the rows of all, and the subtask that has far more to do than the others, if there is one. */
export const loadOf = (vertex) => {
  const subtasks = vertex.subtasks.map(loadOfSubtask);
  const of = (name) => subtasks.map((one) => one[name]);
  const [busy, rows] = [most(of("busy")), sum(of("in"))];
  const at = of("in").indexOf(most(of("in")));
  const others = subtasks.length > 1 && rows !== null ? (rows - subtasks[at].in) / (subtasks.length - 1) : 0;
  const isHot = subtasks.length > 1 && rows > 0 && subtasks[at].in > HOT * others && subtasks[at].busy > 50;
  return {
    subtasks,
    busy,
    held: most(of("held")),
    in: rows,
    out: sum(of("out")),
    hot: isHot ? { subtask: at, share: (100 * subtasks[at].in) / rows } : null,
  };
};

/** The operator of a task that takes most of its time, if that is much: `{ at, name, does, percent }`. */
export const slowestOperator = ({ operators = [] }) => {
  const shares = operators.map((one) => one.busy_percent ?? 0);
  const at = shares.indexOf(Math.max(...shares));
  const all = shares.reduce((sum, share) => sum + share, 0);
  const isMost = operators.length > 1 && shares[at] >= 20 && shares[at] >= all / 2;
  return isMost ? { at, name: operators[at].name, does: operators[at].does, percent: shares[at] } : null;
};

/**
 * The task that others wait for, and the sentences that say so; null: nobody waits. It is busy itself, or it stands behind one that is held up and
 * is held up by nobody.
 */
export const bottleneck = (vertices, loads) => {
  const waiting = vertices.map(({ inputs }) => inputs.map(({ vertex }) => vertex).filter((from) => loads[from].held >= 50));
  const found = vertices
    .map((_, v) => v)
    .filter((v) => !(loads[v].held >= 50) && (waiting[v].length > 0 || loads[v].busy >= 95))
    .sort((a, b) => waiting[b].length - waiting[a].length || loads[b].busy - loads[a].busy)[0];
  if (found === undefined) return null;
  const { busy, hot } = loads[found];
  const slowest = slowestOperator(vertices[found]);
  const doing = vertices[found].subtasks.map((subtask) => subtask.doing).find(Boolean);
  const key = hot && vertices[found].subtasks[hot.subtask].hot_key;
  const [share, from] = [(value) => `${Math.round(value)} % of its time`, waiting[found][0]];
  const says = [
    busy >= 95
      ? "It is busy all the time"
      : busy >= 20
        ? `It is busy ${share(busy)}`
        : "It waits for what is outside of the job, such as a database or a disk",
    !doing && slowest && `${slowest.name.replace(/\[(Source|Sink)\]$/, "")} takes ${share(slowest.percent)}`,
    doing && `it has been ${doing.what} for ${duration(doing.for_ms)}`,
    from !== undefined && `${shortName(vertices[from].title)} waits for it ${share(loads[from].held)}`,
  ].filter(Boolean);
  const why = hot
    ? ` Subtask ${hot.subtask} gets ${Math.round(hot.share)} % of the rows: ${key ? `key ${key.key} comes` : "some keys come"} far more often than others, and more subtasks do not help.`
    : "";
  // Nobody waits for a source that is read as fast as possible.
  const isAlone = from === undefined && !hot;
  return {
    vertex: found,
    // More subtasks do not help one that has most rows, nor a database that does not answer.
    isHelped: hot === null && !doing && busy >= 50,
    isAlone,
    first: `${shortName(vertices[found].title)} ${isAlone ? "sets the pace" : "is the bottleneck"}.`,
    then: ` ${says.join("; ")}.${why}`,
  };
};
