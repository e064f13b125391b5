// Unit tests of the web UI's pure modules: `node --test tests/web/*.test.mjs`.

import assert from "node:assert/strict";
import test from "node:test";

import { complete } from "../../crates/cluster/src/rest/page/completion.js";
import { csv } from "../../crates/cluster/src/rest/page/csv.js";
import { bytes, duration, instant, percent, period } from "../../crates/cluster/src/rest/page/format.js";
import { layout } from "../../crates/cluster/src/rest/page/layout.js";
import { bottleneck, loadOf } from "../../crates/cluster/src/rest/page/load.js";
import { keysOf, operatorsOf, splitAlert } from "../../crates/cluster/src/rest/page/names.js";
import { Rows } from "../../crates/cluster/src/rest/page/rows.js";
import { stack } from "../../crates/cluster/src/rest/page/stack.js";
import { spansOf } from "../../crates/cluster/src/rest/page/timeline.js";
import { tablesOf, tokens } from "../../crates/cluster/src/rest/page/tokens.js";

const equal = (what, actual, expected) => assert.deepEqual(actual, expected, `${what}: ${JSON.stringify(actual)}`);

test("layout: no edge passes behind a box, and no boxes overlap", () => {
  let seed = 7;
  const random = (below) => (seed = (seed * 48271) % 2147483647) % below;
  const WIDTH = 200;
  for (let graph = 0; graph < 500; graph++) {
    const heights = Array.from({ length: 1 + random(14) }, () => 60 + random(100));
    const edges = heights.flatMap((_, to) => (to === 0 ? [] : Array.from({ length: random(4) }, () => ({ from: random(to), to }))));
    const { boxes, lines } = layout(heights, edges, { width: WIDTH });
    const hits = (left, right, top, bottom, but) =>
      boxes.some(({ x, y }, box) => box !== but && left < x + WIDTH && right > x && top < y + heights[box] && bottom > y);
    if (boxes.some(({ x, y }, box) => hits(x, x + WIDTH, y, y + heights[box], box))) throw new Error(`boxes overlap: ${JSON.stringify(edges)}`);
    for (const points of lines)
      for (let at = 1; at < points.length; at++) {
        const [[x, y], [toX, toY]] = [points[at - 1], points[at]];
        if (toX <= x || hits(x, toX, Math.min(y, toY), Math.max(y, toY) + 0.01)) throw new Error(`a line is behind a box: ${JSON.stringify(edges)}`);
      }
  }
});

test("stack: a narrow layout routes edges beside the boxes", () => {
  const edges = [
    { from: 0, to: 1 },
    { from: 0, to: 3 },
    { from: 1, to: 2 },
    { from: 2, to: 4 },
    { from: 3, to: 4 },
  ];
  const { boxes, boxWidth, lines, height } = stack([80, 90, 80, 80, 80], edges, 360);
  equal("fills the width", boxes[0].x + boxWidth, 360);
  equal("stacked", [boxes[1].y, boxes[2].y, height], [120, 250, 80 * 4 + 90 + 4 * 40]);
  const lanes = [1, 3].map((edge) => Number(/V.*? Q([\d.]+) /.exec(lines[edge].d)[1]));
  if (new Set(lanes).size !== 2 || lanes.some((x) => x >= boxes[0].x || x < 0)) throw new Error(`lanes: ${lanes}`);
});

test("rows: updates keep their position, and retractions remove rows", () => {
  const found = new Rows();
  found.apply([
    ["+I", "a", "1"],
    ["+I", "b", "1"],
    ["+I", "b", "1"],
    ["-U", "a", "1"],
  ]);
  found.apply([
    ["+U", "a", "2"],
    ["-D", "b", "1"],
    ["-D", "unknown", "1"],
    ["+I", "c", null],
  ]);
  equal("rows", found.first(9), [
    ["a", "2"],
    ["b", "1"],
    ["c", null],
  ]);
  equal("counts", [found.length, found.first(2).length], [3, 2]);
  // Many updates, and enough deletions to trigger compaction.
  const many = new Rows();
  many.apply(Array.from({ length: 3000 }, (_, n) => ["+I", String(n), "0"]));
  for (let round = 0; round < 20; round++)
    many.apply(
      Array.from({ length: 3000 }, (_, n) => [
        ["-U", String(n), String(round)],
        ["+U", String(n), String(round + 1)],
      ]).flat(),
    );
  many.apply(Array.from({ length: 2990 }, (_, n) => ["-D", String(n), "20"]));
  equal(
    "remaining rows",
    many.first(99).map(([n]) => n),
    Array.from({ length: 10 }, (_, n) => String(2990 + n)),
  );
});

test("csv: formulas are escaped, and numbers stay numbers", () => {
  const text = csv(
    ["n", "=t"],
    [
      ["-1", "=1+1"],
      ["2", 'a "b", c'],
      [null, "-x\n"],
      ["3", "+49 170"],
    ],
    [true, false],
  );
  equal("a file", text, '\ufeffn,\'=t\r\n-1,\'=1+1\r\n2,"a ""b"", c"\r\n,"\'-x\n"\r\n3,+49 170\r\n');
});

test("completion: columns, aliases, options and values", () => {
  const known = {
    tables: ["orders"],
    columns: new Map([["orders", ["customer", "order date"]]]),
    functions: ["count"],
    connectors: [
      {
        name: "kafka",
        can: ["source"],
        options: [
          { name: "topic", values: [], help: "" },
          { name: "mode", values: ["earliest", "latest"], help: "" },
        ],
      },
    ],
    formats: [{ name: "json", can: ["read"], options: [{ name: "strict", values: [], help: "" }] }],
  };
  const at = (script, isAsked) =>
    complete(script.replace("|", ""), script.indexOf("|"), known, isAsked)?.found.map(({ text, put }) => put ?? text) ?? null;
  equal("columns", at("SELECT cu| FROM orders")[0], "customer");
  equal("an alias", at("SELECT 1; SELECT o.| FROM orders AS o"), ["customer", "`order date`"]);
  equal(
    "a table of the script",
    at("CREATE TEMPORARY TABLE t (a INT, b ROW<x INT, y INT>, PRIMARY KEY (a) NOT ENFORCED) WITH (); SELECT t.| FROM t"),
    ["a", "b"],
  );
  equal("options", at("CREATE TABLE t (a INT) WITH ('connector' = 'kafka', 'format' = 'json', '|"), ["topic'", "mode'", "json.strict'"]);
  equal("values", at("CREATE TABLE t (a INT) WITH ('connector' = 'kafka', 'mode' = 'la|'"), ["latest"]);
  equal("a string literal", at("SELECT 'se|'"), null);
  equal("a comment", at("-- se|"), null);
});

test("names: operators and their keys", () => {
  equal("a duplicate name", operatorsOf("Calc -> s[Sink] #2"), ["Calc", "s #2"]);
  const of = (...does) => keysOf({ operators: does.map((does) => ({ does })) });
  equal("keys", of("Calc(select=[k], where=[(n > 0)])", "GroupAggregate(groupBy=[k, m], select=[k])"), "by k, m");
  equal("a condition", of("Join(joinType=[InnerJoin], where=[(k = k0)], select=[k])"), "on k = k0");
  equal("none", of("Calc(select=[k], where=[(n > 0)])", ""), null);
});

test("timeline: state changes become spans", () => {
  const of = (...states) => spansOf({ states: states.map(([state, since_ms]) => ({ state, since_ms })) }, 90).map(Object.values);
  equal("running", of(["CREATED", 1], ["RUNNING", 5]).flat(), ["CREATED", 1, 5, "RUNNING", 5, 90]);
  equal("ended", of(["RUNNING", 5], ["FAILED", 7]), [["RUNNING", 5, 7]]);
  equal("a browser whose clock is behind", of(["RUNNING", 95]), [["RUNNING", 95, 95]]);
});

test("load: the bottleneck and a hot key are identified", () => {
  const task = (title, from, subtasks) => ({
    title,
    inputs: from.map((vertex) => ({ vertex })),
    subtasks: subtasks.map(([busy, backpressured, rows]) => ({
      state: "RUNNING",
      rates: {
        busyTimeMsPerSecond: busy * 10,
        backPressuredTimeMsPerSecond: backpressured * 10,
        idleTimeMsPerSecond: 0,
        numRecordsInPerSecond: rows,
        numRecordsOutPerSecond: rows,
      },
    })),
  });
  const diagnose = (...vertices) => bottleneck(vertices, vertices.map(loadOf));
  const source = task("s[Source]", [], [[5, 93, 100]]);
  equal(
    "a slow task",
    diagnose(
      source,
      task(
        "slow",
        [0],
        [
          [100, 0, 50],
          [90, 0, 50],
        ],
      ),
      task("sink", [1], [[3, 0, 9]]),
    ).headline,
    "slow is the bottleneck.",
  );
  const hot = diagnose(
    source,
    task(
      "keyed",
      [0],
      [
        [4, 0, 3],
        [100, 0, 97],
        [3, 0, 2],
      ],
    ),
  );
  equal("a hot key", [!hot.benefitsFromRescale, hot.details.includes("Subtask 1 gets 95 %")], [true, true]);
  equal("a slow external system", diagnose(source, task("sink", [0], [[1, 0, 50]])).vertex, 1);
  equal("no bottleneck", diagnose(task("s", [], [[40, 2, 100]]), task("sink", [0], [[30, 0, 100]])), null);
});

test("format: sizes, durations and event times", () => {
  assert.deepEqual([0, 1023, 1536, 2 ** 50].map(bytes), ["0 B", "1023 B", "1.5 KiB", "1024.0 TiB"]);
  assert.deepEqual([2.5, 999, 61_000, 3_600_000, 172_800_000].map(duration), ["2.5 ms", "999 ms", "1 min 1 s", "1 h", "2 days"]);
  assert.deepEqual([90_000, 120_000, 1500].map(period), ["90 s", "2 min", "1500 ms"]);
  assert.deepEqual([99.99, 100].map(percent), ["99.9 %", "100 %"]);
  assert.deepEqual([-(2 ** 63), 1500, 60_000, 2 ** 63].map(instant), ["–", "1970-01-01 00:00:01.5", "1970-01-01 00:01:00", "end"]);
});

test("tokens: every prefix of a script is covered without gaps", () => {
  const script = "SELECT f(`a b`), 'it''s', 1.5e3 /* c */ FROM t -- d";
  for (let end = 0; end <= script.length; end++) {
    const prefix = script.slice(0, end);
    assert.equal(
      tokens(prefix).reduce((all, { text }) => all + text, ""),
      prefix,
    );
  }
  const kinds = tokens(script).flatMap(({ kind }) => kind || []);
  assert.deepEqual(kinds, ["keyword", "call", "quoted", "string", "number", "comment", "keyword", "comment"]);
});

test("tokens: the columns of declared tables", () => {
  const script = "CREATE TABLE IF NOT EXISTS db.`t` (a INT, `b c` MAP<INT, INT>, WATERMARK FOR a AS a)";
  assert.deepEqual([...tablesOf(script)], [["t", ["a", "b c"]]]);
});

test("an alert's headline has the cause, and its details the tasks", () => {
  const cases = [
    ["job a (0d36a9b1) has failed: t[Source] -> Calc (subtask 0, attempt 2): no: really", "job a (0d36a9b1) has failed: no: really", "In t[Source] -> Calc (subtask 0, attempt 2)"],
    ["is backpressured: f() takes 98 % of the time. t[Source] waits", "is backpressured: f() takes 98 % of the time", "t[Source] waits"],
    ["has failed: no slots", "has failed: no slots", ""],
  ];
  for (const [text, headline, details] of cases) equal(text, splitAlert(text), { headline, details });
});
