// Unit tests of the pure modules behind the SQL editor's results.

import assert from "node:assert/strict";
import test from "node:test";

import { csv } from "../../crates/cluster/src/rest/page/csv.js";
import { chartOf, defaultChoice, MAX_SERIES } from "../../crates/cluster/src/rest/page/series.js";
import { isNumber, positionOf, sortRows } from "../../crates/cluster/src/rest/page/values.js";

/**
 * The oracle of each type: values in ascending order, as the server writes them. `positions` are their places on a
 * scale, or null if floats cannot represent them. A type without `positions` has no scale.
 */
const DAY = 86_400_000;
const TYPES = [
  { type: "INT", values: Array.from({ length: 90 }, (_, n) => String(n - 45)), positions: Array.from({ length: 90 }, (_, n) => n - 45) },
  { type: "BIGINT", values: ["-9223372036854775808", "9007199254740992", "9007199254740993", "9223372036854775807"], positions: null },
  { type: "DECIMAL(6, 2)", values: ["-10.00", "-9.50", "-0.05", "0.00", "0.05", "9.50", "10.00"], positions: [-10, -9.5, -0.05, 0, 0.05, 9.5, 10] },
  { type: "DOUBLE", values: ["-1.0E10", "-2.5", "1.0E-4", "0.5", "9.0", "1.0E7"], positions: [-1e10, -2.5, 1e-4, 0.5, 9, 1e7] },
  { type: "DATE", values: ["0001-01-01", "1969-12-31", "1970-01-02", "1970-02-01"], positions: [-719_162 * DAY, -DAY, DAY, 31 * DAY] },
  { type: "TIME(3)", values: ["00:00:00.000", "00:00:01.500", "23:00:00.000"], positions: [0, 1500, DAY - 3_600_000] },
  {
    type: "TIMESTAMP_LTZ(3)",
    values: ["1969-12-31 23:59:59.500", "2026-03-29 02:30:00.000", "2026-03-29 03:30:00.250"],
    positions: [-500, Date.UTC(2026, 2, 29, 2, 30), Date.UTC(2026, 2, 29, 3, 30, 0, 250)],
  },
  { type: "STRING", values: ["", "10", "9", "B", "NULL", "a", "a  b", "\uff5e", "\u{1f600}"] },
  { type: "BOOLEAN", values: ["FALSE", "TRUE"] },
];

const generator = (seed) => {
  const below = (limit) => (seed = (seed * 48271) % 2147483647) % limit;
  const pick = (list) => list[below(list.length)];
  return { below, pick };
};

/** A result whose last column numbers its rows, so that each drawn value can be traced to its row. */
const randomResult = ({ below, pick }) => {
  const types = Array.from({ length: 1 + below(4) }, () => pick(TYPES));
  const columns = [...types.map(({ type }, at) => ({ name: `c${at}`, type })), { name: "id", type: "INT" }];
  const rowCount = pick([0, 1, 2, 7, 40, 41, 300]);
  const rows = Array.from({ length: rowCount }, (_, id) => [...types.map(({ values }) => (below(9) === 0 ? null : pick(values))), String(id)]);
  const randomKey = () => ({ column: below(6) === 0 ? null : below(types.length), descending: below(2) === 0, nulls_first: below(2) === 0 });
  return { types, columns, rows, order: Array.from({ length: below(3) }, randomKey) };
};

/** Sorts by the last key first, which gives the same order because each pass is stable. */
const sortedByOracle = ({ types, rows, order }) => {
  const hidden = order.findIndex(({ column }) => column === null);
  let sorted = rows;
  for (const { column, descending, nulls_first } of order.slice(0, hidden < 0 ? order.length : hidden).reverse()) {
    const values = descending ? types[column].values.toReversed() : types[column].values;
    const sequence = nulls_first ? [null, ...values] : [...values, null];
    sorted = sequence.flatMap((value) => sorted.filter((row) => row[column] === value));
  }
  return sorted;
};

test("updating rows are sorted as ORDER BY sorts their types", () => {
  for (let seed = 1; seed <= 300; seed++) {
    const result = randomResult(generator(seed * 7919));
    assert.deepEqual(sortRows(result.columns, result.rows, result.order), sortedByOracle(result), `seed ${seed}`);
  }
  const floats = ["-Infinity", "-1.0", "2.0", "Infinity", "NaN"].map((value) => [value]);
  assert.deepEqual(sortRows([{ type: "DOUBLE" }], floats.toReversed(), [{ column: 0 }]), floats);
});

test("a chart draws each row once, in its group's series, and in the order of its type or of ORDER BY", () => {
  const seen = new Set();
  for (let seed = 1; seed <= 600; seed++) {
    const random = generator(seed * 7919);
    const result = randomResult(random);
    const { types, order } = result;
    result.rows = sortedByOracle(result);
    const axis = random.below(types.length);
    const groups = types.map((_, at) => at).filter((at) => at !== axis && random.below(3) === 0);
    const chart = chartOf(result, { axis, groups, measures: [types.length] });
    const check = (actual, expected, what) => assert.deepEqual(actual, expected, `seed ${seed}: ${what}`);

    const { values, positions } = types[axis];
    const leadingKey = order.filter(({ column }) => !groups.includes(column))[0];
    const isSorted = positions !== undefined && (leadingKey === undefined || leadingKey.column === axis);
    const drawable = result.rows.filter((row) => !isSorted || row[axis] !== null);
    check(chart.omittedRows, result.rows.length - drawable.length, "omitted rows");

    const groupsOfRows = [...Map.groupBy(drawable, (row) => JSON.stringify(groups.map((at) => row[at]))).values()];
    check([chart.series.length, chart.omittedSeries], [Math.min(groupsOfRows.length, MAX_SERIES), Math.max(0, groupsOfRows.length - MAX_SERIES)]);
    chart.series.forEach((series, at) => {
      const rows = groupsOfRows[at];
      const drawn = series.values.flatMap((id, point) => (id === undefined ? [] : [`${id} at ${chart.labels[point]}`]));
      check(drawn.toSorted(), rows.map((row) => `${row.at(-1)} at ${row[axis]}`).toSorted(), "the points of a series");
      check(series.name, groups.map((group) => rows[0][group] ?? "NULL").join(" · ") || (groups.length > 0 ? "" : "id"), "its name");
    });

    const axisValues = drawable.map((row) => row[axis]);
    if (isSorted) {
      const sequence = leadingKey?.descending ? values.toReversed() : values;
      const expected = sequence.flatMap((value) => chart.labels.filter((label) => label === value));
      check(chart.labels, expected, "the order of the axis");
      if (chart.labels.length > 0) check(chart.positions, positions && chart.labels.map((label) => positions[values.indexOf(label)]), "positions");
    } else {
      check(chart.positions, null, "positions");
      if (groups.length === 0) check(chart.labels, axisValues, "the order of the rows");
      else check([...new Set(chart.labels)], [...new Set(axisValues)], "the order of first appearance");
    }
    seen.add([chart.kind, isSorted, groups.length > 0].join());
  }
  assert.equal(seen.size, 8, "the generator reaches each kind of chart");
});

test("the default choice gives each column at most one role, and measures each other number", () => {
  for (let seed = 1; seed <= 300; seed++) {
    const result = randomResult(generator(seed * 7919));
    const { axis, groups, measures } = defaultChoice(result);
    const numbers = result.columns.flatMap((column, at) => (isNumber(column) ? [at] : []));
    const roles = [axis, ...groups, ...measures];
    assert.equal(new Set(roles).size, roles.length, `seed ${seed}`);
    assert.ok(measures.includes(numbers.at(-1)) && measures.every((at) => numbers.includes(at)), `seed ${seed}`);
    assert.deepEqual(
      numbers.filter((at) => !roles.includes(at)),
      [],
      `seed ${seed}`,
    );
  }
});

test("the default choice suits typical results", () => {
  for (const [types, rows, expected] of [
    ["STRING INT DOUBLE", "a 1 1; b 1 2", { axis: 0, groups: [], measures: [1, 2] }],
    ["STRING STRING INT", "north a 1; north b 2; south c 3", { axis: 1, groups: [0], measures: [2] }],
    ["STRING DATE INT", "a d1 1; b d1 2; a d2 3", { axis: 1, groups: [0], measures: [2] }],
    ["INT DATE INT", "7 d1 1; 8 d1 2; 7 d2 3", { axis: 1, groups: [0], measures: [2] }],
    ["STRING INT INT", "a 1 5; a 2 6; a 3 7; b 1 8", { axis: 1, groups: [0], measures: [2] }],
    ["DATE STRING INT", "d1 x 1; d2 y 2", { axis: 0, groups: [], measures: [2] }],
    ["DATE STRING STRING INT", "d a x 1; d a y 2; d b x 3", { axis: 0, groups: [1, 2], measures: [3] }],
    ["INTERVAL INT", "1d 1; 2d 2", { axis: 0, groups: [], measures: [1] }],
    ["INT", "1; 2", { axis: null, groups: [], measures: [0] }],
  ]) {
    const result = { columns: types.split(" ").map((type) => ({ type })), rows: rows.split("; ").map((row) => row.split(" ")) };
    assert.deepEqual(defaultChoice(result), expected, types);
  }
});

test("values that floats cannot tell apart are sorted exactly, and spaced evenly", () => {
  const times = ["2026-01-01 00:00:00.000000001", "2026-01-01 00:00:00.000000002"];
  const columns = [{ type: "TIMESTAMP(9)" }, { name: "n", type: "INT" }];
  const chart = chartOf({ columns, rows: times.toReversed().map((time) => [time, "1"]), order: [] }, { axis: 0, groups: [], measures: [1] });
  assert.deepEqual([chart.labels, chart.positions], [times, null]);
  assert.deepEqual([positionOf({ type: "DOUBLE" }, "NaN"), positionOf({ type: "DOUBLE" }, "Infinity")], [null, null]);
});

test("the groups of a single time are bars, since a line needs a range", () => {
  const columns = [{ type: "DATE" }, { type: "STRING" }, { name: "n", type: "INT" }];
  const rows = ["a", "b"].map((group) => ["2026-01-01", group, "1"]);
  assert.equal(chartOf({ columns, rows, order: [] }, { axis: 0, groups: [1], measures: [2] }).kind, "bars");
});

test("csv: an empty string differs from NULL, and only formulas are escaped", () => {
  const row = ["", null, "+49 170", "-", "+1+cmd|x", " =1", "@a"];
  assert.equal(csv([], [row], []).split("\r\n")[1], `"",,+49 170,-,'+1+cmd|x,' =1,'@a`);
});
