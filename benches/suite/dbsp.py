"""Nexmark's q4 and q9 and an aggregation larger than memory, beside Feldera's engine (benches/dbsp)."""

from __future__ import annotations

import datetime
import json
import os
import random
import re
import subprocess
import tempfile
import tomllib
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from . import changelog, markdown, nexmark
from .engines import DISCARD, MIB, Streamkeeper, run_process, set_statements
from .inputs import csv_options, events, file_tables, nexmark_queries
from .results import Comparison, Part, Usage
from .settings import ROOT, Settings

MANIFEST = ROOT / "benches/dbsp/Cargo.toml"
SUM_ROWS = 10_000_000
CHECKED_SUM_ROWS = 200_000
MEMORY_MIB = 64
LIMIT_S = 180
TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+")


def build() -> Path:
    """Returns the program. `DBSP_BENCH` names one that is already built."""
    if program := os.environ.get("DBSP_BENCH"):
        return Path(program)
    target = ROOT / "target/dbsp"
    subprocess.run(["cargo", "build", "--release", "--locked", "--manifest-path", MANIFEST, "--target-dir", target], check=True)
    return target / "release/dbsp-bench"


def random_rows(settings: Settings, rows: int) -> Path:
    """A CSV file of keys and values, with as many possible keys as rows."""
    path, uniform = settings.directory / f"sum-{rows}.csv", random.Random(1).random
    if not path.exists():
        with path.open("w") as file:
            file.writelines(f"{int(uniform() * rows)},{row % 100 + 1}\n" for row in range(rows))
    return path


def run_ours(settings: Settings, name: str, size: int, output: Path) -> Usage:
    sink = "'connector' = 'blackhole'" if output == DISCARD else changelog.PRINT_SINK
    if name == "sum":
        spilling = {"state.backend.type": "rocksdb", "taskmanager.memory.managed.size": f"{MEMORY_MIB}m", "io.tmp.dirs": str(settings.directory)}
        script = f"""{set_statements(spilling)}
            CREATE TABLE events (k BIGINT, v BIGINT) WITH ({csv_options(random_rows(settings, size))});
            CREATE TABLE sums WITH ({sink}) AS SELECT k, SUM(v) AS total FROM events GROUP BY k;"""
    else:
        query = nexmark_queries()[name]
        script = set_statements({}) + file_tables(settings, query, size) + query.into(sink)
    return Streamkeeper(settings).run(script, output, LIMIT_S)


def run_dbsp(settings: Settings, program: Path, name: str, size: int, output: Path) -> Usage:
    with tempfile.TemporaryDirectory(dir=settings.directory) as storage:
        arguments: list[str | Path]
        if name == "sum":
            arguments = [random_rows(settings, size), storage, str(MEMORY_MIB)]
        else:
            arguments = [events(settings, "auction", size), events(settings, "bid", size)]
        usage, log = run_process([program, name, *arguments, *["--print"] * (output != DISCARD)], output, LIMIT_S)
    if usage.error or usage.timed_out:
        return usage
    report = json.loads(log.splitlines()[-1])
    return Usage(usage.cpu_s, round(report["peak_bytes"] / MIB), parsing_cpu_s=report["parsing_cpu_s"])


def epoch_milliseconds(timestamp: re.Match[str]) -> str:
    return str(round(datetime.datetime.fromisoformat(timestamp[0] + "Z").timestamp() * 1000))


def check(settings: Settings, program: Path, name: str) -> str:
    printed, size = settings.directory / "printed", CHECKED_SUM_ROWS if name == "sum" else nexmark.CHECKED_BIDS
    run_ours(settings, name, size, printed)
    ours = Counter(TIMESTAMP.sub(epoch_milliseconds, row) for row in changelog.printed_rows(printed, key=(0,)))
    run_dbsp(settings, program, name, size, printed)
    return changelog.compare(name, ours, changelog.printed_rows(printed))


def measure(settings: Settings, report: Callable[[Comparison], None]) -> str:
    program = build()
    for name in filter(settings.selects, ["q4", "q9", "sum"]):
        size = settings.scaled(SUM_ROWS if name == "sum" else nexmark.BIDS)
        rows = size if name == "sum" else nexmark_queries()[name].rows(size)
        ours, theirs = run_ours(settings, name, size, DISCARD), run_dbsp(settings, program, name, size, DISCARD)
        report(Comparison(name, rows, ours, theirs, check(settings, program, name)))
    return "dbsp " + tomllib.loads(MANIFEST.read_text())["dependencies"]["dbsp"]["version"].lstrip("=")


def describe(part: Part) -> list[str]:
    def cells(row: Comparison) -> list[str]:
        dbsp = row.theirs or Usage()
        parsing = f"{dbsp.parsing_cpu_s:.2f}" if dbsp.parsing_cpu_s else markdown.MISSING
        figures = [markdown.cpu(row.ours), markdown.mib(row.ours.peak_mib), markdown.cpu(dbsp), parsing, markdown.mib(dbsp.peak_mib)]
        return [row.query, markdown.millions(row.rows), *figures, markdown.ratio(row), row.check]

    header = ["query", "M rows", "CPU s", "peak MiB", "dbsp: CPU s", "of which parsing", "peak MiB", "CPU ratio", "results"]
    return [
        markdown.paragraph(f"""`benches/dbsp` has the queries as circuits for {part.other_engine}, the engine of Feldera, with one worker and steps of
            about 50,000 rows. They use the operators for append-only input. Both engines read the same CSV files, and take no checkpoints."""),
        markdown.table(header, map(cells, part.comparisons)),
        markdown.bullets(
            f"""`sum` is a `GROUP BY` of uniformly random keys, of which 63 % are distinct. Its state is on disk: Streamkeeper has a memory
            budget of {MEMORY_MIB} MiB, and dbsp a storage cache of that size. The operating system's page cache serves both.""",
            "The dbsp program parses with the `csv` crate. Streamkeeper's time includes its parsing too.",
            "Results are compared in a separate, smaller run.",
            *markdown.failures(part),
        ),
    ]
