"""TPC-H's queries over Parquet files, in batch and streaming mode, beside DuckDB on one thread."""

from __future__ import annotations

import csv
import dataclasses
import math
import sys
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from . import markdown, tpch_inputs
from .engines import Streamkeeper
from .results import DIFFERENT, SAME, Comparison, Part, Usage
from .settings import Settings
from .tpch_inputs import ORDERS_AT_SCALE_1, DataSet

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection

MODES = ("batch", "streaming")
ROUNDS = 3
LIMIT_S = 60
# Flink's decimal quotients have six decimal places, where DuckDB computes doubles.
TOLERANCE = 1e-6
Rows = list[list[str]]


def run_ours(settings: Settings, data: DataSet, mode: str, query: str) -> tuple[Usage, Rows]:
    output = settings.directory / "output.csv"
    script = f"""SET 'parallelism.default' = '1'; SET 'execution.runtime-mode' = '{mode}';
        {data.create_tables()}{tpch_inputs.in_flink_dialect(query)};"""
    usages = []
    for _ in range(ROUNDS):
        usage = Streamkeeper(settings, "--format", "csv").run(script, output, LIMIT_S)
        if usage.error or usage.timed_out:
            return usage, []
        usages.append(usage)

    with output.open(newline="") as lines:
        return min(usages, key=lambda usage: usage.cpu_s), list(csv.reader(lines))[1:]


def run_duckdb(duckdb: DuckDBPyConnection, query: str) -> tuple[Usage, Rows]:
    seconds = []
    for _ in range(ROUNDS):
        started = time.process_time()
        rows = duckdb.execute(query).fetchall()
        seconds.append(time.process_time() - started)
    return Usage(round(min(seconds), 4)), [["" if value is None else str(value) for value in row] for row in rows]


def parse(value: str) -> tuple[float, str]:
    """A number, or else a text."""
    try:
        return float(value), ""
    except ValueError:
        return 0, value


def compare(query: str, ours: Rows, theirs: Rows) -> str:
    """Ignores the order, which ties leave open, and rows of NULLs, which a streaming aggregation of no rows omits.

    Two empty results prove nothing, so they count as not compared.
    """
    left, right = (sorted([parse(value) for value in row] for row in rows if any(row)) for rows in (ours, theirs))
    if len(left) != len(right):
        print(f"{query}: {len(left)} rows in Streamkeeper, and {len(right)} in DuckDB", file=sys.stderr)
        return DIFFERENT

    for our_row, their_row in zip(left, right, strict=True):
        pairs = zip(our_row, their_row, strict=True)
        if not all(a[1] == b[1] and math.isclose(a[0], b[0], rel_tol=1e-12, abs_tol=TOLERANCE) for a, b in pairs):
            print(f"{query}: {our_row} in Streamkeeper, and {their_row} in DuckDB", file=sys.stderr)
            return DIFFERENT
    return SAME if left else ""


def measure(settings: Settings, report: Callable[[Comparison], None]) -> str:
    from duckdb import __version__, connect

    data = tpch_inputs.generate(settings, settings.scaled(ORDERS_AT_SCALE_1), is_changelog=False)
    with connect(config={"threads": 1}) as duckdb:
        duckdb.execute("SET enable_progress_bar = false")
        for name, table in data.tables.items():
            duckdb.execute(f"CREATE VIEW {name} AS FROM read_parquet('{table.path}')")

        for name, query in tpch_inputs.queries(settings).items():
            theirs, expected = run_duckdb(duckdb, query)
            for mode in MODES:
                ours, rows = run_ours(settings, data, mode, query)
                check = "" if ours.error or ours.timed_out else compare(f"{name}/{mode}", rows, expected)
                report(Comparison(f"{name}/{mode}", data.rows_read_by(query), ours, theirs, check))
    return f"DuckDB {__version__}"


def describe(part: Part) -> list[str]:
    batch, streaming = (
        dataclasses.replace(part, comparisons=[row for row in part.comparisons if row.query.endswith(f"/{mode}")]) for mode in MODES
    )

    def cells(rows: tuple[Comparison, Comparison]) -> list[str]:
        figures = [figure for row in rows for figure in (markdown.cpu(row.ours), markdown.mib(row.ours.peak_mib), markdown.ratio(row, 2))]
        checks = ", ".join(dict.fromkeys(row.check or markdown.MISSING for row in rows))
        return [rows[0].query.split("/")[0], markdown.cpu(rows[0].theirs), *figures, checks]

    header = ["query", "DuckDB: CPU s", "batch: CPU s", "peak MiB", "CPU ratio", "streaming: CPU s", "peak MiB", "CPU ratio", "results"]
    return [
        markdown.paragraph(f"""The CPU ratio is the CPU time of {part.other_engine} divided by Streamkeeper's, so DuckDB is faster below 1.
            **Batch mode:** {markdown.ratio_summary(batch, 2)} **Streaming mode:** {markdown.ratio_summary(streaming, 2)}"""),
        markdown.table(header, map(cells, zip(batch.comparisons, streaming.comparisons, strict=True))),
        markdown.bullets(
            f"""Each time is the best of {ROUNDS} runs. Streamkeeper's includes starting a process, planning, and printing the final rows of a
            `SELECT`, with default settings at parallelism 1. DuckDB runs all queries in one process.""",
            f"Results are compared in the measured run, in any order. Numbers may differ by {TOLERANCE:f}, since decimal quotients are rounded.",
            *markdown.failures(part),
        ),
    ]
