"""The latency of a sparse stream through two shuffles: with our defaults, and with Flink's lowest buffer timeout."""

from __future__ import annotations

import dataclasses
import re
import statistics
import subprocess
from collections.abc import Callable
from datetime import datetime

from . import markdown
from .engines import Engine, Streamkeeper, start_flink
from .results import SAME, Comparison, Part, Usage
from .settings import HERE, Settings, require

ROWS = 30_000
ROWS_PER_SECOND = 1000
PARALLELISMS = [2, 4]
FLINK_HEAP_MIB = 1024
# Each row is a group of its own, so that it leaves both aggregations exactly once.
QUERY = """
CREATE TABLE arrivals (due TIMESTAMP_LTZ(3), arrived TIMESTAMP_LTZ(3)) WITH ('connector' = 'print');
INSERT INTO arrivals SELECT MAX(due), CURRENT_ROW_TIMESTAMP() FROM (SELECT id, MAX(due) AS due FROM events GROUP BY id) GROUP BY id * 7;
"""
TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\d[T ][\d:.]+")


def script(parallelism: int, rows: int, due_column: str, options: str) -> str:
    return f"""SET 'parallelism.default' = '{parallelism}';
CREATE TABLE events (id BIGINT, due {due_column}) WITH (
  'connector' = 'datagen', 'fields.id.kind' = 'sequence', 'fields.id.start' = '1', 'fields.id.end' = '{rows}', {options});{QUERY}"""


def our_script(parallelism: int, rows: int) -> str:
    return script(parallelism, rows, "TIMESTAMP_LTZ(3)", f"'rows-per-second' = '{ROWS_PER_SECOND}', 'open-loop' = 'true'")


def flink_script(parallelism: int, rows: int) -> str:
    keys = dict.fromkeys(["rest.bind-address", "jobmanager.bind-host", "taskmanager.bind-host"], "127.0.0.1")
    keys["execution.buffer-timeout.interval"] = "0 ms"
    setup = "".join(f"SET '{key}' = '{value}';\n" for key, value in keys.items())
    setup += "CREATE TEMPORARY FUNCTION scheduled_time AS 'ScheduledTime';\n"
    return setup + script(parallelism, rows, f"AS scheduled_time({1000 * parallelism // ROWS_PER_SECOND})", "'rows-per-second' = '1000000'")


def run(settings: Settings, engine: Engine, job: str, rows: int) -> Usage:
    """Runs a job. The first third of its rows warm the engine up."""
    output = settings.directory / "arrivals"
    usage = engine.run(job, output)
    if usage.error:
        return usage

    times = sorted([datetime.fromisoformat(text) for text in TIMESTAMP.findall(line)] for line in output.read_text().splitlines())
    if len(times) != rows:
        return Usage(error=f"{len(times)} rows arrived instead of {rows}")
    latencies = [(arrived - due).total_seconds() for due, arrived in times[rows // 3 :]]
    return dataclasses.replace(usage, latency_s=statistics.median(latencies), p99_latency_s=round(statistics.quantiles(latencies, n=100)[98], 4))


def median_run(settings: Settings, engine: Engine, job: str, rows: int) -> Usage:
    usages = sorted((run(settings, engine, job, rows) for _ in range(settings.runs)), key=lambda usage: usage.p99_latency_s)
    return next((usage for usage in usages if usage.error), usages[len(usages) // 2])


def measure(settings: Settings, report: Callable[[Comparison], None]) -> str:
    classes = settings.directory / "latency"
    home = settings.flink_home or require("flink") / "flink/pyflink"
    subprocess.run(["javac", "-proc:none", "-cp", home / "lib/*", "-d", classes, HERE / "ScheduledTime.java"], check=True)

    rows = settings.scaled(ROWS)
    with start_flink(settings, classes, heap_mib=FLINK_HEAP_MIB) as flink:
        for parallelism in PARALLELISMS:
            name = f"parallelism {parallelism}"
            if settings.selects(name):
                ours = median_run(settings, Streamkeeper(settings), our_script(parallelism, rows), rows)
                theirs = median_run(settings, flink, flink_script(parallelism, rows), rows)
                report(Comparison(name, rows, ours, theirs, "" if ours.error or theirs.error else SAME))
        return flink.version


def describe(part: Part) -> list[str]:
    rows = []
    for row in part.comparisons:
        if row.theirs and row.check == SAME:
            rows.append([row.query, *(f"{1000 * seconds:.0f}" for usage in (row.ours, row.theirs) for seconds in (usage.latency_s, usage.p99_latency_s))])

    return [
        markdown.table(["job", "median ms", "p99 ms", "Flink: median ms", "p99 ms"], rows),
        markdown.bullets(
            f"Streamkeeper has its default settings, and {part.other_engine} a buffer timeout of 0. Each runs in one process.",
            "A latency lasts from a row's scheduled time to the end of the second aggregation, and is rounded down to whole milliseconds.",
            *markdown.failures(part),
        ),
    ]
