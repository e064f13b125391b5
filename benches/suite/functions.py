"""Families of scalar functions, beside DuckDB on one thread.

A family's cost is that of its query minus that of selecting the same columns, so that neither engine's reader counts.
"""

from __future__ import annotations

import re
import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from benches.everyday.run import TABLES

from . import changelog, everyday, markdown
from .engines import Streamkeeper, set_statements
from .results import Comparison, Part, Usage
from .settings import HERE, Settings

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection

# The generated rows are repeated, since generating is slow and the cheapest functions take nanoseconds.
DISTINCT_ROWS, REPETITIONS = 400_000, 4
CHECKED_ROWS = 5_000
ROUNDS = 3
COLUMNS = dict(re.findall(r"(\w+) (BIGINT|INT|DOUBLE|STRING|DECIMAL\(.*?\)|TIMESTAMP\(3\)),", TABLES))


def families() -> Iterator[tuple[str, str, str]]:
    """The name, and the expressions for Streamkeeper and for DuckDB."""
    for line in (HERE / "functions.tsv").read_text().splitlines():
        if not line.startswith("#"):
            name, *expressions = line.split("\t")
            yield name, expressions[0], expressions[-1]


def used_columns(expressions: str) -> str:
    words = re.findall(r"\w+", re.sub(r"'.*?'", "", expressions))
    return ", ".join(column for column in COLUMNS if column in words)


def load(settings: Settings, duckdb: DuckDBPyConnection, table: str, rows: int, repetitions: int) -> Path:
    """Creates a table in DuckDB's memory, and returns a Parquet file with its rows."""
    path, source = settings.directory / f"{table}.parquet", str(everyday.rows_file(settings, rows))
    duckdb.execute(f"CREATE TABLE {table} AS FROM read_csv({[source] * repetitions}, header = false, columns = {COLUMNS})")
    # Most of DuckDB's functions take timestamps in microseconds, and would pay for a cast.
    duckdb.execute(f"COPY {table} TO '{path}' (COMPRESSION uncompressed); ALTER TABLE {table} ALTER ts TYPE TIMESTAMP")
    return path


def run_ours(settings: Settings, source: Path, expressions: str, sink: str = "'connector' = 'blackhole'") -> Usage:
    columns = ", ".join(f"{name} {kind}" for name, kind in COLUMNS.items())
    return Streamkeeper(settings).run(f"""{set_statements({})}
        CREATE TABLE t ({columns}) WITH ('connector' = 'filesystem', 'path' = '{source}', 'format' = 'parquet');
        CREATE TABLE results WITH ({sink}) AS SELECT {expressions} FROM t;""")


def run_duckdb(duckdb: DuckDBPyConnection, expressions: str) -> Usage:
    started = time.process_time()
    # This evaluates the query and discards its rows, as `blackhole` does.
    duckdb.execute(f"EXPLAIN ANALYZE SELECT {expressions} FROM measured").fetchall()
    return Usage(time.process_time() - started)


def cost(run: Callable[[str], Usage], expressions: str) -> Usage:
    rounds = [(run(expressions), run(used_columns(expressions))) for _ in range(ROUNDS)]
    query, scan = (min(usages, key=lambda usage: usage.cpu_s) for usages in zip(*rounds, strict=True))
    return query.minus(scan)


def fetch(duckdb: DuckDBPyConnection, query: str) -> changelog.Rows:
    """Doubles are rounded, since math libraries differ in the last digit."""
    rows = duckdb.execute(query).fetchall()
    return Counter(", ".join(f"{value:.12g}" if isinstance(value, float) else str(value) for value in row) for row in rows)


def check(settings: Settings, duckdb: DuckDBPyConnection, source: Path, name: str, ours: str, theirs: str) -> str:
    output = settings.directory / "output"
    shutil.rmtree(output, ignore_errors=True)
    if run_ours(settings, source, f"id, {ours}", f"'connector' = 'filesystem', 'path' = '{output}', 'format' = 'parquet'").error:
        return ""
    return changelog.compare(name, fetch(duckdb, f"FROM read_parquet('{output}/*')"), fetch(duckdb, f"SELECT id, {theirs} FROM checked"))


def measure(settings: Settings, report: Callable[[Comparison], None]) -> str:
    from duckdb import __version__, connect

    rows = settings.scaled(DISTINCT_ROWS)
    with connect(config={"threads": 1}) as duckdb:
        measured, checked = load(settings, duckdb, "measured", rows, REPETITIONS), load(settings, duckdb, "checked", CHECKED_ROWS, 1)
        for name, ours, theirs in families():
            if settings.selects(name):
                our_cost = cost(lambda expressions: run_ours(settings, measured, expressions), ours)
                their_cost = cost(lambda expressions: run_duckdb(duckdb, expressions), theirs)
                report(Comparison(name, rows * REPETITIONS, our_cost, their_cost, check(settings, duckdb, checked, name, ours, theirs)))
    return f"DuckDB {__version__}"


def describe(part: Part) -> list[str]:
    def nanoseconds(row: Comparison, usage: Usage | None) -> str:
        return f"{usage.cpu_s / row.rows * 1e9:,.0f}" if usage and not usage.error else markdown.cpu(usage)

    rows = [[row.query, nanoseconds(row, row.ours), nanoseconds(row, row.theirs), markdown.ratio(row), row.check] for row in part.comparisons]
    return [
        markdown.paragraph(f"""Streamkeeper and {part.other_engine} evaluate the expressions of `benches/suite/functions.tsv` on one thread, for
            {markdown.millions(part.comparisons[0].rows)} million rows. Streamkeeper reads a Parquet file, and DuckDB a table in memory, so the time
            to select the same columns is subtracted. Each time is the best of {ROUNDS} runs. The subtraction leaves an error of a few
            nanoseconds, which dominates the ratios of the cheapest families. Results are compared for {CHECKED_ROWS:,} rows."""),
        markdown.table(["family", "CPU ns per row", "DuckDB", "CPU ratio", "results"], rows),
        markdown.bullets(*markdown.failures(part)),
    ]
