"""Local jobs with a slow UDF are killed with rows in flight, restored at other parallelisms, and write exact results."""

import collections
import json
import subprocess
import sys
from pathlib import Path

import pytest

from harness.checks import until

pytestmark = pytest.mark.nightly

ROWS = 20_000
KEYS = 2_000
UDF = """import os, time
calls = 0
def slow(n: int) -> int:
    global calls
    calls += 1
    if calls > os.path.getsize({free!r}):
        time.sleep(0.005)
    return n
"""
RUNNING_COUNTS = "SELECT k, p, COUNT(*) OVER (PARTITION BY k ORDER BY p) c FROM input"
# name: query, expected rows
JOBS = {
    "order": (
        f"SELECT k, c - LAG(c, 1, CAST(0 AS BIGINT)) OVER (PARTITION BY k ORDER BY p) FROM (SELECT k, p, slow(c) c FROM ({RUNNING_COUNTS}))",
        [(n % KEYS, 1) for n in range(ROWS)],
    ),
    "updates": ("SELECT k, slow(COUNT(*)) FROM input GROUP BY k", [(k, ROWS // KEYS) for k in range(KEYS)]),
    "updating-join": (
        """SELECT b.n, slow(a.c + b.n) - b.n FROM (SELECT k, COUNT(*) c FROM input GROUP BY k) a
           JOIN (SELECT k, n FROM input) b ON a.k = b.k""",
        [(n, ROWS // KEYS) for n in range(ROWS)],
    ),
    "unnest": (
        "SELECT n, slow(n + i) FROM (SELECT n FROM input WHERE n < 200), UNNEST(ARRAY[" + ", ".join(map(str, range(100))) + "]) AS u(i)",
        [(n, n + i) for n in range(200) for i in range(100)],
    ),
    "branches": (
        "SELECT n, slow(n) FROM input UNION ALL SELECT n, -n FROM input WHERE k = 1",
        [(n, n) for n in range(ROWS)] + [(n, -n) for n in range(1, ROWS, KEYS)],
    ),
    "late-rows": (
        """SELECT MIN(n), COUNT(*) FROM (SELECT slow(n) n, ts FROM input) GROUP BY TUMBLE(ts, INTERVAL '20' SECOND)""",
        [(n, 18 if n else 20) for n in range(0, ROWS - 20, 20)],
    ),
}


class SlowJob:
    def __init__(self, binary, directory, query):
        self.binary = binary
        self.directory = Path(directory)
        self.query = query
        (self.directory / "input").mkdir()
        # Every tenth row is late.
        (self.directory / "input/0").write_text("".join(f"{n},{n % KEYS},{0 if n % 10 == 5 else n}\n" for n in range(ROWS)))
        (self.directory / "udf.py").write_text(UDF.format(free=f"{directory}/free"))

    def changes(self):
        return [json.loads(line) for path in self.directory.glob("output/part-*") for line in path.read_text().splitlines()]

    def rows(self):
        rows = collections.Counter()
        for change in self.changes():
            row = change["after"] or change["before"]
            rows[row["a"], row["b"]] += 1 if change["after"] else -1
        return rows

    def unaligned_checkpoints(self):
        try:
            return {path for path in self.directory.glob("checkpoints/*/chk-*/_metadata") if "$in-flight" in path.read_text()}
        except FileNotFoundError:
            return set()

    def run(self, parallelism, free_calls, is_done, monitor_ms=100):
        """Runs until `is_done`, and kills the job. The UDF becomes slow after `free_calls` calls."""
        (self.directory / "free").write_bytes(bytes(free_calls))
        script = f"""SET 'python.executable' = '{sys.executable}'; SET 'execution.checkpointing.interval' = '200 ms';
            SET 'execution.checkpointing.dir' = '{self.directory}/checkpoints';
            CREATE TEMPORARY FUNCTION slow AS 'udf.slow' LANGUAGE PYTHON;
            CREATE TEMPORARY TABLE input (n BIGINT, k BIGINT, t BIGINT, p AS PROCTIME(), ts AS TO_TIMESTAMP_LTZ(t, 0), WATERMARK FOR ts AS ts)
              WITH ('connector' = 'filesystem', 'path' = 'input', 'format' = 'csv', 'source.monitor-interval' = '{monitor_ms} ms');
            CREATE TEMPORARY TABLE output (a BIGINT, b BIGINT) WITH ('connector' = 'filesystem', 'path' = 'output', 'format' = 'debezium-json');
            INSERT INTO output {self.query};"""
        command = [self.binary, "sql", "--quiet", "-e", script, "-p", str(parallelism)]
        if (self.directory / "checkpoints").exists():
            command += ["--from-savepoint", "checkpoints"]
        process = subprocess.Popen(command, cwd=self.directory, stdin=subprocess.DEVNULL)
        try:
            until("the job's progress", lambda: process.poll() is not None or is_done(), 180)
            assert process.poll() is None
        finally:
            process.kill()
            process.wait()

    def run_slowly(self, parallelism, free_calls=0):
        """Runs for a few unaligned checkpoints."""
        seen = self.unaligned_checkpoints()
        wanted = len(seen) + 4
        self.run(parallelism, free_calls, lambda: seen.update(self.unaligned_checkpoints()) or len(seen) >= wanted)

    def run_to_rows(self, parallelism, rows, **options):
        expected = collections.Counter(rows)
        try:
            self.run(parallelism, 100 * ROWS, lambda: self.rows() == expected, **options)
        finally:
            print("missing:", list(expected - self.rows())[:10], "unexpected:", list(self.rows() - expected)[:10])


@pytest.mark.parametrize("name", JOBS)
def test_rows_are_exact_after_restores_at_other_parallelisms(binary, directory, name):
    query, expected = JOBS[name]
    job = SlowJob(binary, directory, query)
    for parallelism in (1, 3):
        job.run_slowly(parallelism)
    job.run_to_rows(2, expected)


def test_no_checkpoint_divides_an_update_when_the_function_becomes_slow(binary, directory):
    query, expected = JOBS["updates"]
    job = SlowJob(binary, directory, query)
    job.run_slowly(1, free_calls=KEYS + 100)
    assert len(job.changes()) > KEYS and sorted(key for key, _ in job.rows().elements()) == list(range(KEYS))
    job.run_to_rows(3, expected)


def test_job_with_changed_table_options_inherits_the_rows(binary, directory):
    query, expected = JOBS["updates"]
    job = SlowJob(binary, directory, query)
    job.run_slowly(2)
    job.run_to_rows(2, expected, monitor_ms=150)
