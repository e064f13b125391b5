"""A job delays rows only where its readers cannot notice, and a mini-batch keeps to its size and latency."""

import collections
import random
import subprocess

import pytest

from harness.checks import until

TABLES = """
CREATE TABLE events (k INT, ts TIMESTAMP(3), WATERMARK FOR ts AS ts) WITH ('connector' = 'datagen');
CREATE TABLE finite (k INT) WITH ('connector' = 'datagen', 'number-of-rows' = '5');
CREATE TABLE files (k BIGINT) WITH ('connector' = 'filesystem', 'format' = 'csv', 'path' = 'files');
CREATE TABLE screen (k BIGINT) WITH ('connector' = 'print');
"""
WINDOW = "INSERT INTO screen SELECT COUNT(*) FROM events GROUP BY TUMBLE(ts, INTERVAL '1' HOUR)"
COPY = "INSERT INTO files SELECT k FROM events"
COUNT = "INSERT INTO screen SELECT COUNT(*) FROM events GROUP BY k"
INTERVAL = "execution.checkpointing.interval"


def mini_batch(latency, size=-1):
    return {"table.exec.mini-batch.enabled": "true", "table.exec.mini-batch.allow-latency": latency, "table.exec.mini-batch.size": size}


def command(binary, settings, script):
    return [binary, "sql", "--quiet", "-p", "1", *(f"--set={key}={value}" for key, value in settings.items()), "-e", script]


@pytest.mark.parametrize(
    ("settings", "statement", "budget"),
    [
        ({INTERVAL: "3 s"}, COPY, "300 ms, because results become visible at checkpoints"),
        ({INTERVAL: "1 h"}, COPY, "1000 ms"),
        ({INTERVAL: "1 h"}, "INSERT INTO files SELECT SECOND(NOW()) FROM events", "100 ms"),
        ({INTERVAL: "3 s", "execution.buffer-timeout.interval": "0 ms"}, COPY, None),
        ({INTERVAL: "3 s"}, "INSERT INTO files SELECT k FROM finite", None),
        ({INTERVAL: "3 s"}, "INSERT INTO screen SELECT k FROM events", None),
        ({INTERVAL: "3 s"}, f"STATEMENT SET BEGIN {COPY}; INSERT INTO screen SELECT k FROM events; END", None),
        ({INTERVAL: "3 s"}, "SELECT k FROM events", None),
        ({}, WINDOW, "100 ms, because results wait for the end of a window"),
        ({"table.exec.emit.early-fire.enabled": "true", "table.exec.emit.early-fire.delay": "1 s"}, WINDOW, None),
        ({}, COUNT, None),
        (mini_batch("600 ms"), COUNT, "300 ms, because 'table.exec.mini-batch.allow-latency' allows it"),
        (mini_batch("600 ms"), "INSERT INTO screen SELECT k FROM events", None),
    ],
)
def test_budget_follows_from_what_readers_can_observe(binary, tmp_path, settings, statement, budget):
    script = f"{TABLES} EXPLAIN {statement}"
    plan = subprocess.run(command(binary, settings, script), cwd=tmp_path, check=True, capture_output=True, text=True).stdout

    shown = plan.partition("== Latency Budget ==\n")[2]
    assert shown.startswith(budget) if budget else not shown, plan


@pytest.mark.parametrize("seed", range(3))
def test_mini_batch_gathers_its_size_and_keeps_the_results(binary, tmp_path, seed):
    rng = random.Random(seed)
    size = rng.choice([300, 700, 1500])
    (tmp_path / "in").mkdir()
    keys = []
    for file in range(60):
        rows = [rng.randrange(5) for _ in range(rng.randrange(1, 100))]
        (tmp_path / f"in/{file}.csv").write_text("".join(f"{key}\n" for key in rows))
        keys += rows
    script = """CREATE TABLE t (k INT) WITH ('connector' = 'filesystem', 'format' = 'csv', 'path' = 'in');
        CREATE TABLE o (k INT, n BIGINT) WITH ('connector' = 'print');
        INSERT INTO o SELECT k, COUNT(*) FROM t GROUP BY k"""

    output = subprocess.run(command(binary, mini_batch("1 h", size), script), cwd=tmp_path, check=True, capture_output=True, text=True)

    results = [line[3:-1].split(", ") for line in output.stdout.splitlines() if line.startswith(("+I", "+U"))]
    assert {int(key): int(count) for key, count in results} == collections.Counter(keys)
    assert 5 < len(results) <= 5 * (len(keys) // size + 1)


def test_incomplete_mini_batch_is_emitted_after_its_latency(binary, tmp_path, cleanup):
    (tmp_path / "in").mkdir()
    (tmp_path / "in/0.csv").write_text("7\n7\n")
    script = """CREATE TABLE t (k INT) WITH ('connector' = 'filesystem', 'format' = 'csv', 'path' = 'in', 'source.monitor-interval' = '1 h');
        CREATE TABLE o (k INT, n BIGINT) WITH ('connector' = 'print');
        INSERT INTO o SELECT k, COUNT(*) FROM t GROUP BY k"""
    printed = tmp_path / "printed"

    stdout = cleanup.enter_context(printed.open("w"))
    process = cleanup.enter_context(subprocess.Popen(command(binary, mini_batch("400 ms", 1000), script), cwd=tmp_path, stdout=stdout))
    cleanup.callback(process.kill)

    assert until("the count", printed.read_text) == "+I[7, 2]\n"
