// Draws the chart of a query result, with the controls that choose its axis, measures and groups.

import { chart, colourOfSeries } from "./chart.js";
import { button, el } from "./dom.js";
import { chartOf } from "./series.js";
import { COUNT } from "./units.js";
import { isNumber, isTemporal } from "./values.js";

const HEIGHT = 260;
const MAX_TICK_LENGTH = 14;
const [SECOND, MINUTE, HOUR, DAY] = [1000, 60_000, 3_600_000, 86_400_000];
/** The allowed distances between the ticks of a time axis, apart from whole days. */
const CLOCK_STEPS_MS = [
  ...[1, 2, 5, 10, 20, 50, 100, 200, 500],
  ...[SECOND, MINUTE].flatMap((unit) => [1, 2, 5, 10, 15, 30].map((count) => count * unit)),
  ...[1, 2, 3, 6, 12].map((count) => count * HOUR),
];
const DAY_STEPS_MS = [1, 2, 7, 14, 30, 61, 91, 183, ...[1, 2, 5, 10, 50, 100, 500, 2000].map((years) => years * 365)].map((days) => days * DAY);
const WHOLE_STEPS = [1, 10, 100, 1000, 10_000].flatMap((unit) => [unit, 2 * unit, 5 * unit]);

/** A measure's value as a number. NULL, NaN and infinities are gaps, and a missing value stays undefined. */
const numberOf = (value) => {
  if (value === undefined) return undefined;
  return value !== null && Number.isFinite(Number(value)) ? Number(value) : null;
};

const bars = (title, { labels, series }) => {
  const values = series.flatMap((one) => one.values).filter((value) => value !== undefined);
  const numbers = values.map((value) => numberOf(value) ?? 0);
  const lowest = Math.min(0, ...numbers);
  const range = Math.max(0, ...numbers) - lowest || 1;
  // Reserve room for the longest value, so that all bars have the same scale.
  const textWidth = 2 + Math.max(...values.map((value) => (value ?? "NULL").length));
  const lengthOf = (amount) => `calc((100% - ${textWidth}ch) * ${amount / range})`;

  const bar = (value, seriesIndex) => {
    const number = numberOf(value) ?? 0;
    const style = `margin-left:${lengthOf(Math.min(number, 0) - lowest)};width:${lengthOf(Math.abs(number))};background:var(${colourOfSeries(seriesIndex)})`;
    return el("dd", {}, el("i", { style }), el("span", { class: value === null && "dim" }, value ?? "NULL"));
  };
  const point = (label, at) => [
    el("dt", { title: label, class: label === null && "dim" }, label ?? "NULL"),
    series.map(({ name, values }, seriesIndex) => {
      if (values[at] === undefined) return null;
      return [series.length > 1 && el("dd", { class: "series", title: name }, name), bar(values[at], seriesIndex)];
    }),
  ];
  const entries = labels.flatMap(point);
  return el("div", { class: "plot" }, el("b", {}, title), el("dl", { class: series.length > 1 ? "bars grouped" : "bars" }, entries));
};

/** The ticks of a time axis. They are in UTC, like the positions. */
const timeTicks = (column, positions) => {
  const isWithinDay = Math.floor(positions[0] / DAY) === Math.floor(positions.at(-1) / DAY);
  const xTick = (position, step) => {
    const [date, time] = new Date(position).toISOString().split("T");
    if (step >= DAY) return date;
    const clock = time.slice(0, step >= MINUTE ? 5 : step >= SECOND ? 8 : 12);
    return isWithinDay ? clock : `${date.slice(5)} ${clock}`;
  };
  return { xTick, xSteps: column.type === "DATE" ? DAY_STEPS_MS : [...CLOCK_STEPS_MS, ...DAY_STEPS_MS] };
};

const lines = (title, column, { labels, positions, series }) => {
  const label = (at) => labels[at] ?? "NULL";
  const shortLabel = (at) => (label(at).length > MAX_TICK_LENGTH ? label(at).slice(0, MAX_TICK_LENGTH - 1) + "…" : label(at));
  let ticks = { xTick: (at) => (at in labels ? shortLabel(at) : ""), xSteps: WHOLE_STEPS };
  if (positions) ticks = isTemporal(column) ? timeTicks(column, positions) : { xTick: (position) => String(position), xSteps: null };

  // The chart needs ascending positions, and mirrors them for a descending axis.
  const isMirrored = positions !== null && positions[0] > positions.at(-1);
  const ascending = (list) => (isMirrored ? list.toReversed() : list);
  const ascendingLabels = ascending(labels);
  return chart({
    title,
    variant: `${isMirrored} ${positions === null}`,
    xs: ascending(positions ?? labels.map((_, at) => at)),
    lines: series.map(({ name, values }) => [name, ascending(values.map(numberOf)), ascending(values)]),
    unit: COUNT,
    height: HEIGHT,
    isTime: false,
    isFilled: series.length === 1,
    isMirrored,
    xSpace: 110,
    xLabel: (_, at) => ascendingLabels[at] ?? "NULL",
    ...ticks,
  });
};

/** A column has one role at a time, so each control takes it from the other roles. */
const controls = (columns, choice, choose) => {
  const without = (index) => ({
    axis: choice.axis,
    groups: choice.groups.filter((other) => other !== index),
    measures: choice.measures.filter((other) => other !== index),
  });
  const chooseAxis = ({ currentTarget: { value } }) => {
    const axis = value === "" ? null : Number(value);
    choose({ ...without(axis), axis });
  };
  const toggles = (label, role, isEligible) => {
    const buttons = columns.flatMap((column, index) => {
      if (index === choice.axis || !isEligible(column)) return [];
      const isChosen = choice[role].includes(index);
      const toggle = () => choose(isChosen ? without(index) : { ...without(index), [role]: [...choice[role], index].sort((a, b) => a - b) });
      return button(column.name, toggle, { "aria-pressed": String(isChosen) });
    });
    return buttons.length > 0 && el("span", { class: "buttons", role: "group", "aria-label": label }, el("span", { class: "dim" }, label), buttons);
  };
  const options = [
    el("option", { value: "", selected: choice.axis === null }, "Row number"),
    columns.map(({ name }, index) => el("option", { value: index, selected: index === choice.axis }, name)),
  ];
  return el(
    "div",
    { class: "chart-controls" },
    el("label", { class: "buttons" }, el("span", { class: "dim" }, "Axis"), el("select", { "aria-label": "Axis", change: chooseAxis }, options)),
    toggles("Measures", "measures", isNumber),
    toggles("One series per", "groups", () => true),
  );
};

const drawing = (result, choice) => {
  if (choice.measures.length === 0) return [el("p", { class: "dim" }, "Choose a measure.")];
  const model = chartOf(result, choice);
  const axis = result.columns[choice.axis];
  const title = `${choice.measures.map((index) => result.columns[index].name).join(", ")} by ${axis?.name ?? "row number"}`;
  const omissions = [
    model.omittedRows > 0 && `Not drawn: ${model.omittedRows} of the rows, whose ${axis.name} is NULL or not finite.`,
    model.omittedSeries > 0 && `Not drawn: ${model.omittedSeries} more series. Choose fewer groups or measures, or filter the query.`,
  ];
  return [
    el("div", {}, model.labels.length > 0 && (model.kind === "bars" ? bars(title, model) : lines(title, axis, model))),
    omissions.filter(Boolean).map((text) => el("p", { class: "warn" }, text)),
  ];
};

/** `result` and `choice` are those of `series.js`. `choose` receives the user's next choice. */
export const plot = (result, choice, choose) => {
  if (result.rows.length === 0 || !result.columns.some(isNumber)) return el("p", { class: "dim" }, "A chart needs rows with a numeric column.");
  return [controls(result.columns, choice, choose), drawing(result, choice)];
};
