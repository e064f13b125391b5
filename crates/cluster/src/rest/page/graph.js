// The job graph: a box for each task, filled by its load, and an edge for each exchange.

import { el, svg } from "./dom.js";
import { number } from "./format.js";
import { layout } from "./layout.js";
import { slowestOperator } from "./load.js";
import { keysOf, operatorsOf } from "./names.js";
import { stack } from "./stack.js";

const [WIDTH, GAP] = [236, 112];
/** Edges curve only within this part of a gap. The rest is for their labels, which no edge crosses. */
const CURVE_WIDTH = 44;
/** The distance between the edges that enter a box, which leaves room for a label above each. */
const MIN_INPUT_SPACING = 18;
/** A wide graph is scaled down to this factor, and scrolls beyond it. */
const MIN_ZOOM = 0.7;
/** The characters per line of a task's name, and the number of lines shown. */
const [LINE_LENGTH, MAX_LINES] = [26, 4];
/** Without room for two boxes side by side, the layout is vertical. */
const MIN_HORIZONTAL_WIDTH = 2 * WIDTH + GAP;
/** Above this parallelism, subtasks are not drawn individually. */
const MAX_SUBTASK_CELLS = 48;

/** The number of lines that a chain of operators takes when wrapped at spaces. */
const linesOf = (names, characters) => {
  let [lines, room] = [1, characters];
  for (const { length } of names.join(" → ").split(" ")) {
    if (length > room) [lines, room] = [lines + Math.ceil(length / characters), characters * Math.ceil(length / characters)];
    room -= length + 1;
  }
  return lines;
};

/** The operators of a task that fit into its box. The last one is always shown, because it names the sink. */
const shownOperators = (title) => {
  const all = operatorsOf(title);
  let shown = all;
  for (let count = all.length - 2; count > 0 && linesOf(shown, LINE_LENGTH) > MAX_LINES; count--) shown = [...all.slice(0, count), "…", all.at(-1)];
  return shown;
};

const curve = ([first, ...points]) => {
  let [x, y] = first;
  const parts = points.map(([toX, toY], at) => {
    const middle = x + CURVE_WIDTH / 2;
    const part = at % 2 === 1 ? `H${toX}` : `C${middle} ${y} ${middle} ${toY} ${x + CURVE_WIDTH} ${toY} H${toX}`;
    [x, y] = [toX, toY];
    return part;
  });
  return `M${first[0]} ${first[1]} ${parts.join(" ")}`;
};

/** A backpressured task is not healthy, however little it is busy. */
export const loadClass = ({ busy, backpressured }) => (busy === null ? "" : busy >= 90 ? "bad" : busy >= 70 || backpressured >= 50 ? "warn" : "good");

/** One cell per subtask. A hot key shows as a single full cell. */
const cells = (load) =>
  el(
    "span",
    { class: "cells" },
    load.subtasks.length > 1 &&
      load.subtasks.length <= MAX_SUBTASK_CELLS &&
      load.subtasks.map((one) => el("i", { class: loadClass(one), style: `--busy:${one.busy ?? 0}%` })),
  );

/** The total row count, for a task that no longer has a rate. */
const totalRows = (vertex) => {
  const name = vertex.is_source ? "numRecordsOut" : "numRecordsIn";
  const rows = vertex.subtasks.reduce((sum, subtask) => sum + (subtask.metrics[name] ?? 0), 0);
  return rows > 0 && `${number(rows)} rows`;
};

/** The operator chain, with the slowest operator underlined. */
const operators = (vertex) => {
  const slowest = slowestOperator(vertex);
  const names = shownOperators(vertex.title);
  const isLast = slowest?.at === operatorsOf(vertex.title).length - 1;
  const underlined = slowest && Math.min(slowest.at, names.length - (isLast ? 1 : 2));
  return names.map((name, at) => [
    at > 0 && " → ",
    at === underlined ? el("u", { title: `${Math.round(slowest.percent)} % of the task's time` }, name) : name,
  ]);
};

const box = (vertex, v, load, isFailed, wasFailed, bounds, selected, path) => {
  const state = isFailed
    ? "failed"
    : wasFailed
      ? "failed recently"
      : load.busy === null
        ? vertex.subtasks[0]?.state.toLowerCase()
        : load.backpressured > load.busy
          ? `${Math.round(load.backpressured)} % backpressured`
          : `${Math.round(load.busy)} % busy`;
  // A source's rate is the job's throughput, which the key figures show.
  const rate = load.in === null ? totalRows(vertex) : !vertex.is_source && `${number(load.in)} rows/s in`;
  const more = [`parallelism ${vertex.parallelism}`, rate];
  return el(
    "a",
    {
      href: `#/${path}/task/${v}`,
      class: `vertex ${isFailed || wasFailed ? "bad" : loadClass(load)}`,
      style: `left:${bounds.x}px;top:${bounds.y}px;width:${bounds.width}px;height:${bounds.height}px;--busy:${load.busy ?? 0}%`,
      title: vertex.title,
      "aria-current": v === selected && "true",
    },
    el("b", {}, operators(vertex)),
    keysOf(vertex) && el("code", {}, keysOf(vertex)),
    el("em", {}, state),
    el("span", {}, more.filter(Boolean).join(" · ")),
    cells(load),
  );
};

/** Lays the boxes out in columns, from left to right. */
const horizontalLayout = (heights, edges) => {
  const placed = layout(heights, edges, { width: WIDTH, gapX: GAP });
  const lines = placed.lines.map((points) => {
    const [x, y] = points.at(-1);
    return { d: curve(points), text: [x - GAP + CURVE_WIDTH + 2, y - 6] };
  });
  return { ...placed, lines, boxWidth: WIDTH };
};

/**
 * `loads` has an entry per vertex, and `failed` tests whether a vertex failed recently. `path` is the job's
 * route, and `selected` the index of the selected vertex.
 */
export const graph = (vertices, loads, failed, path, selected) => {
  // Subtract the padding of the view and of the graph.
  const room = document.getElementById("view").clientWidth - (innerWidth < 900 ? 70 : 90);
  const isNarrow = room < MIN_HORIZONTAL_WIDTH;
  const lineLength = isNarrow ? Math.floor(room / 10) : LINE_LENGTH;
  const textHeight = (vertex) => (keysOf(vertex) ? 81 : 62) + 19 * Math.min(MAX_LINES, linesOf(shownOperators(vertex.title), lineLength));
  const heights = vertices.map((vertex) => Math.max(textHeight(vertex), isNarrow ? 0 : MIN_INPUT_SPACING * (vertex.inputs.length + 1)));
  const edges = vertices.flatMap((vertex, to) => vertex.inputs.map(({ vertex: from, exchange }) => ({ from, to, exchange })));
  const placed = isNarrow ? stack(heights, edges, room) : horizontalLayout(heights, edges);
  const lines = placed.lines.map(({ d, text }, at) => {
    const { from, exchange } = edges[at];
    const css = loads[from].backpressured >= 50 ? "backpressured" : "";
    return [svg("path", { class: css, d, "marker-end": "url(#arrow)" }), text && svg("text", { x: text[0], y: text[1] }, exchange.toLowerCase())];
  });
  const arrow = svg(
    "marker",
    { id: "arrow", viewBox: "0 0 8 8", refX: 8, refY: 4, markerWidth: 8, markerHeight: 8, markerUnits: "userSpaceOnUse", orient: "auto" },
    svg("path", { d: "M0 0 L8 4 L0 8 Z" }),
  );
  const boxes = vertices.map((vertex, v) => {
    const isFailed = vertex.subtasks.some((subtask) => subtask.state === "FAILED");
    return box(vertex, v, loads[v], isFailed, failed(vertex), { ...placed.boxes[v], width: placed.boxWidth, height: heights[v] }, selected, path);
  });
  const zoom = Math.max(MIN_ZOOM, Math.min(1, room / placed.width));
  const size = `width:${placed.width}px;height:${placed.height}px;zoom:${zoom.toFixed(3)}`;
  const description = vertices.map(
    (vertex) => `${vertex.title} reads ${vertex.inputs.map((input) => vertices[input.vertex].title).join(" and ") || "an external source"}`,
  );
  return el(
    "div",
    { class: "graph-scroll", tabindex: 0, role: "group", "aria-label": "Job graph. " + description.join(". ") },
    el(
      "div",
      { class: "graph", style: size },
      svg("svg", { width: placed.width, height: placed.height, "aria-hidden": true }, svg("defs", {}, arrow), lines),
      boxes,
    ),
  );
};
