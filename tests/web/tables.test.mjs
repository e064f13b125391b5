// Unit tests of the Tables view's pure modules.

import assert from "node:assert/strict";
import test from "node:test";

import { MAX_RELOAD_DELAY_MS, isDue, nextDelay } from "../../crates/cluster/src/rest/page/sample.js";

const POLL_MS = 2000;

/** The times at which a page that polls for `durationMs` reads the sample of a table with `rowsAt` rows. */
const readTimes = (durationMs, rowsAt) => {
  const times = [];
  let sample = null;
  for (let now = 0; now < durationMs; now += POLL_MS) {
    const status = { rows: rowsAt(now), bytes: 0 };
    if (sample && !isDue(sample, status, now)) continue;
    sample = { status, readMs: now, delayMs: nextDelay(sample, now) };
    times.push(now);
  }
  return times;
};

test("sample: a table that keeps growing is read less and less often", () => {
  assert.deepEqual(
    readTimes(200_000, (now) => now),
    [0, 2000, 6000, 14_000, 30_000, 62_000, 122_000, 182_000],
  );
});

test("sample: a change of a quiet table is read at once, and an unchanged table after a minute", () => {
  assert.deepEqual(
    readTimes(100_000, (now) => (now < 70_000 ? 1 : 2)),
    [0, MAX_RELOAD_DELAY_MS, 70_000],
  );
});

test("sample: neither an external table nor a failed query is repeated", () => {
  assert.equal(isDue({ readMs: 0, delayMs: 0 }, undefined, Infinity), false);
  const status = { rows: 1, bytes: 1 };
  assert.equal(isDue({ readMs: 0, delayMs: 0, status, problem: "no slots" }, status, Infinity), false);
});
