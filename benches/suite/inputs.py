"""Nexmark's tables and queries, as `streamkeeper bench` has them, and the generated files that all engines read."""

from __future__ import annotations

import os
import re
import shutil
import string
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from benches.state.engines import NEXMARK

from .settings import HERE, Settings

# The share of each table in 50 events.
PROPORTIONS = {"bid": 46, "auction": 3, "person": 1}
# These lengths of `extra` give Nexmark's average sizes: 100 bytes for a bid, 500 for an auction and 200 for a person.
EXTRA_BYTES = {"bid": 68, "auction": 392, "person": 136}
# A query that reads the table, so that `streamkeeper bench` generates it.
GENERATING_QUERIES = {"bid": "q2", "auction": "q3", "person": "q3"}


@dataclass(frozen=True)
class Query:
    name: str
    tables: list[str]
    # Creates the sink, and inserts into it.
    statements: str

    def rows(self, bids: int) -> int:
        return sum(bids * PROPORTIONS[table] // PROPORTIONS["bid"] for table in self.tables)

    def into(self, sink_options: str) -> str:
        return self.statements.replace("'connector' = 'blackhole'", sink_options)


def nexmark_queries() -> dict[str, Query]:
    """q0 to q22, in that order."""
    text = (NEXMARK / "queries.sql").read_text() + (HERE / "nexmark.sql").read_text()
    sections = re.findall(r"(?ms)^-- (q\d+) \((.*?)\)\n(.*?)(?=^--|\Z)", text)
    return {name: Query(name, tables.split(", "), body) for name, tables, body in sorted(sections, key=lambda section: int(section[0][1:]))}


def create_tables(options: Mapping[str, str]) -> str:
    """Declares the tables that have options."""
    statements = (NEXMARK / "tables.sql").read_text().split(";\n")
    return "".join(string.Template(statement).substitute(options) + ";\n" for statement in statements if statement and statement.split()[2] in options)


def columns(table: str) -> dict[str, str]:
    """The type of each column of a table, by name."""
    return dict(re.findall(r"(\w+)`? (BIGINT|STRING|TIMESTAMP)", create_tables({table: ""})))


def csv_options(path: Path) -> str:
    return f"'connector' = 'filesystem', 'path' = '{path}', 'format' = 'csv'"


def events(settings: Settings, table: str, bids: int) -> Path:
    """The rows of a table, in a stream with `bids` bids.

    They are in one file, because Flink reads several in no particular order, and would then drop rows as late.
    """
    path, generated = settings.directory / f"{table}-{bids}.csv", settings.directory / f"{table}-{bids}"
    if path.exists():
        return path
    if bids and not generated.exists():
        command = [str(settings.binary), "bench", "--bids", str(bids), "--queries", GENERATING_QUERIES[table], "--data", str(settings.directory)]
        environment = {name: value for name, value in os.environ.items() if name != "FLINK_HOME"}
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, env=environment)
    with path.open("wb") as whole:
        for piece in sorted(generated.glob("*.csv")):
            with piece.open("rb") as rows:
                shutil.copyfileobj(rows, whole)
            piece.unlink()
    return path


def file_tables(settings: Settings, query: Query, bids: int) -> str:
    return create_tables({table: csv_options(events(settings, table, bids)) for table in query.tables})
