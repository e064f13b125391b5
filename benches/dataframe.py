#!/usr/bin/env python3
"""Rows of files into a DataFrame of pandas, beside DuckDB in the same run.

    STREAMKEEPER_BINARY=target/release/streamkeeper PYTHONPATH=python python3 benches/dataframe.py

Needs duckdb, pandas and pyarrow. Prints for each engine the best of five turns: wall-clock and CPU-seconds, those of the query's process too.
"""

from __future__ import annotations

import argparse
import resource
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING

import duckdb
import numpy
import pandas

import streamkeeper

if TYPE_CHECKING:
    from collections.abc import Callable

TURNS = 5


def cpu_seconds() -> float:
    used = [resource.getrusage(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)]
    return sum(each.ru_utime + each.ru_stime for each in used)


def measured(query: Callable[[], pandas.DataFrame], rows: int) -> tuple[float, float]:
    cpu, began = cpu_seconds(), time.monotonic()
    if len(query()) != rows:
        raise SystemExit("the result lacks rows")
    return time.monotonic() - began, cpu_seconds() - cpu


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=2_000_000)
    rows = parser.parse_args().rows
    random = numpy.random.default_rng(1)
    frame = pandas.DataFrame(
        {
            "id": numpy.arange(rows),
            "price": numpy.round(random.random(rows) * 1000, 2),
            "city": numpy.array(["Rome", "Oslo", "Wien", "Bern"])[random.integers(0, 4, rows)],
            "at": pandas.Timestamp("2026-01-01") + pandas.to_timedelta(random.integers(0, 10**7, rows), unit="s"),
        }
    )
    with tempfile.TemporaryDirectory() as directory:
        files = {kind: str(Path(directory, f"rows.{kind}")) for kind in ("parquet", "csv")}
        frame.to_parquet(files["parquet"], row_group_size=200_000)
        frame.to_csv(files["csv"], index=False)
        for kind, path in files.items():
            text = f"SELECT * FROM '{path}'"
            engines = {"DuckDB": lambda text=text: duckdb.sql(text).df(), "Streamkeeper": lambda text=text: streamkeeper.sql(text).df()}
            turns: dict[str, list[tuple[float, float]]] = {name: [] for name in engines}
            for _ in range(TURNS):  # In turns, since the machine may have other things to do.
                for name, query in engines.items():
                    turns[name].append(measured(query, rows))
            for name, results in turns.items():
                wall, cpu = min(results)
                print(f"{kind:8} {name:13} {wall:6.2f} s  {cpu:6.2f} CPU-s")


if __name__ == "__main__":
    main()
