// The advice of a job's page.

import assert from "node:assert/strict";
import { test } from "node:test";

import { bottleneck, loadOf } from "../../crates/cluster/src/rest/page/load.js";

/** Diagnoses a job with one task, a source whose subtasks have these busy percentages and row rates. */
const diagnoseSource = (isLimitedBySplits, ...loads) => {
  const subtasks = loads.map(([busy, rows]) => ({ state: "RUNNING", rates: { busyTimeMsPerSecond: busy * 10, numRecordsInPerSecond: rows } }));
  const vertex = { title: "g[Source] -> Calc", inputs: [], is_limited_by_splits: isLimitedBySplits, subtasks };
  return bottleneck([vertex], [loadOf(vertex)]);
};

test("a saturated source is offered a rescale only if it has more splits than subtasks", () => {
  assert.equal(diagnoseSource(false, [100, 50]).benefitsFromRescale, true);
  assert.equal(diagnoseSource(true, [100, 50]).benefitsFromRescale, false);
});

test("a source subtask without a split is not a sign of a hot key", () => {
  const { details, advice } = diagnoseSource(true, [100, 50], [0, 0]);
  assert.doesNotMatch(details, /key/);
  assert.match(advice, /more splits/);
});
