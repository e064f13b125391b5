// Decides what the chart of a query result shows. Pure.
//
// A result is `{ columns, rows, order }`, where `order` has the keys of ORDER BY. A choice is `{ axis, groups,
// measures }`, as column indexes. With a null `axis`, the rows are numbered.
//
// Invariant: no value is aggregated or overwritten. Each is drawn once, or counted as omitted.

import { comparatorOf, isInteger, isNumber, isTemporal, positionOf } from "./values.js";

/** The number of distinct line styles. */
export const MAX_SERIES = 24;
/** A chart with more values has lines. */
const MAX_BARS = 200;
/** A numeric axis with more points has lines. */
const MAX_NUMERIC_BAR_POINTS = 20;
/** Beyond this position, a float is too coarse to place ticks. */
const MAX_POSITION = 1e15;

const keyOf = (row, indexes) => JSON.stringify(indexes.map((index) => row[index]));

/** The choice with which a chart opens. */
export const defaultChoice = ({ columns, rows }) => {
  const indexes = columns.map((_, index) => index);
  const numbers = indexes.filter((index) => isNumber(columns[index]));
  const times = indexes.filter((index) => isTemporal(columns[index]));
  const labels = indexes.filter((index) => !numbers.includes(index) && !times.includes(index));
  const distinctCount = (...key) => new Set(rows.map((row) => keyOf(row, key))).size;
  const isUnique = (...key) => distinctCount(...key) === rows.length;

  const [finestLabel] = labels.toSorted((a, b) => distinctCount(b) - distinctCount(a));
  let axis = times[0] ?? finestLabel ?? (numbers.length > 1 ? numbers[0] : null);
  if (axis === null) return { axis, groups: [], measures: numbers };

  // The first label with repeated values names the series. Further labels split them until the points are unique.
  const groups = [];
  for (const label of labels.filter((index) => index !== axis && !isUnique(index))) {
    if (groups.length === 0 || !isUnique(axis, ...groups)) groups.push(label);
  }
  // An integer can be a key too, such as a sensor's id. The last number is always a measure.
  if (!isUnique(axis, ...groups)) {
    const isKey = (index) => index !== axis && isInteger(columns[index]) && !isUnique(index) && isUnique(axis, ...groups, index);
    groups.push(...numbers.slice(0, -1).filter(isKey).slice(0, 1));
  }
  // A few long series are easier to read than many short ones.
  if (times.length === 0 && groups.length === 1 && distinctCount(groups[0]) > distinctCount(axis)) [axis, groups[0]] = [groups[0], axis];

  return { axis, groups, measures: numbers.filter((index) => index !== axis && !groups.includes(index)) };
};

/** 1 or -1 if the axis is sorted by its values, in that direction. 0 if it follows the order of the rows. */
const directionOf = ({ columns, order }, { axis, groups }) => {
  if (axis === null || !(isNumber(columns[axis]) || isTemporal(columns[axis]))) return 0;
  // A key that is a group only orders the series.
  const key = order.find(({ column }) => !groups.includes(column));
  if (!key) return 1;
  if (key.column !== axis) return 0;
  return key.descending ? -1 : 1;
};

/**
 * The points of the axis in order of appearance, each with the row of each group. If a group repeats a value of
 * the axis, that value gets a further point.
 */
const pointsOf = (rows, { axis, groups }) => {
  const points = new Map();
  const repeats = new Map();
  rows.forEach((row, index) => {
    const value = axis === null ? String(index + 1) : row[axis];
    const group = keyOf(row, groups);
    const repeatKey = JSON.stringify([value, group]);
    const repeat = repeats.get(repeatKey) ?? 0;
    repeats.set(repeatKey, repeat + 1);

    const pointKey = JSON.stringify([value, repeat]);
    if (!points.has(pointKey)) points.set(pointKey, { value, rowsByGroup: new Map() });
    points.get(pointKey).rowsByGroup.set(group, row);
  });
  return [...points.values()];
};

/** The positions of sorted values, or null if floats cannot tell the values apart. */
const exactPositions = (column, values) => {
  const positions = values.map((value) => positionOf(column, value));
  const collides = (position, at) => position === positions[at - 1] && values[at] !== values[at - 1];
  return positions.some((position, at) => Math.abs(position) > MAX_POSITION || collides(position, at)) ? null : positions;
};

/**
 * The chart of a result:
 *
 * - `kind` is `bars` or `lines`.
 * - `labels` are the values of the axis, from its start to its end.
 * - `positions` place the labels on a scale. It is null if they are evenly spaced.
 * - `series` has a `{ name, values }` for each group and measure. A value is undefined where the group has no row.
 * - `omittedRows` have no position on a sorted axis, and `omittedSeries` exceed `MAX_SERIES`.
 */
export const chartOf = (result, choice) => {
  const { columns } = result;
  const { axis, groups, measures } = choice;
  const direction = directionOf(result, choice);
  const rows = direction === 0 ? result.rows : result.rows.filter((row) => positionOf(columns[axis], row[axis]) !== null);

  const points = pointsOf(rows, choice);
  if (direction !== 0) {
    const compareValues = comparatorOf(columns[axis]);
    points.sort((a, b) => direction * compareValues(a.value, b.value));
  }
  const labels = points.map(({ value }) => value);
  const positions = direction === 0 ? null : exactPositions(columns[axis], labels);

  const groupValues = new Map(rows.map((row) => [keyOf(row, groups), groups.map((index) => row[index] ?? "NULL")]));
  const allSeries = [...groupValues].flatMap(([group, values]) => measures.map((measure) => ({ group, values, measure })));
  const series = allSeries.slice(0, MAX_SERIES).map(({ group, values, measure }) => ({
    name: (groups.length > 0 && measures.length === 1 ? values : [...values, columns[measure].name]).join(" · "),
    values: points.map(({ rowsByGroup }) => rowsByGroup.get(group)?.[measure]),
  }));

  const hasRange = direction !== 0 && labels[0] !== labels.at(-1);
  const isContinuous = hasRange && (isTemporal(columns[axis]) || points.length > MAX_NUMERIC_BAR_POINTS);
  const valueCount = series.flatMap(({ values }) => values).filter((value) => value !== undefined).length;
  return {
    kind: isContinuous || valueCount > MAX_BARS ? "lines" : "bars",
    labels,
    positions,
    series,
    omittedRows: result.rows.length - rows.length,
    omittedSeries: allSeries.length - series.length,
  };
};
