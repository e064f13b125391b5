#!/usr/bin/env python3
"""Runs queries over the bids of Nexmark in Streamkeeper, DuckDB and Polars, and compares CPU time and results.

    compare.py BINARY BIDS [--rounds 3] [--queries count,q2]
    compare.py BINARY BIDS --parquet                           over the same rows in a Parquet file, which DuckDB writes

BIDS is a directory of CSV files that `streamkeeper bench` has generated, such as target/nexmark/bid-10000000. Needs the packages duckdb and
polars. Each engine has one thread, reads the same files, and writes the result to a CSV file, in a process of its own. They take turns. The
results must be equal; of each engine the run with the least CPU time counts.
"""
import argparse
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))

from benches import measure

PARQUET = ".parquet"
COLUMNS = ["auction", "bidder", "price", "channel", "url", "dateTime", "extra"]
TYPES = ["BIGINT", "BIGINT", "BIGINT", "VARCHAR", "VARCHAR", "TIMESTAMP", "VARCHAR"]

# Streamkeeper and DuckDB have the same text; Polars its own expression, and all three the same result.
QUERIES = {
    "count": ("SELECT bidder, COUNT(*) AS n FROM bid GROUP BY bidder", "bidder BIGINT, n BIGINT"),
    "q0": ("SELECT auction, bidder, price FROM bid", "auction BIGINT, bidder BIGINT, price BIGINT"),
    "q2": ("SELECT auction, price FROM bid WHERE MOD(auction, 123) = 0", "auction BIGINT, price BIGINT"),
    "channels": (
        "SELECT channel, COUNT(*) AS n, MAX(price) AS top FROM bid GROUP BY channel",
        "channel VARCHAR, n BIGINT, top BIGINT",
    ),
}


def in_polars(query: str, bids: str, out: str) -> None:
    import polars as pl

    kinds = [pl.Datetime("ms") if kind == "TIMESTAMP" else pl.String if kind == "VARCHAR" else pl.Int64 for kind in TYPES]
    schema = dict(zip(COLUMNS, kinds, strict=True))
    is_parquet = bids.endswith(PARQUET)
    bid = pl.scan_parquet(bids) if is_parquet else pl.scan_csv(f"{bids}/*.csv", has_header=False, schema=schema)
    plan = {
        "count": lambda: bid.group_by("bidder").agg(pl.len().alias("n")),
        "q0": lambda: bid.select("auction", "bidder", "price"),
        "q2": lambda: bid.filter(pl.col("auction") % 123 == 0).select("auction", "price"),
        "channels": lambda: bid.group_by("channel").agg(pl.len().alias("n"), pl.col("price").max().alias("top")),
    }[query]()
    plan.sink_csv(out, include_header=False, engine="streaming")


def table_of_duckdb(bids: str) -> str:
    if bids.endswith(PARQUET):
        return f"'{bids}'"
    columns = ", ".join(f"'{name}': '{kind}'" for name, kind in zip(COLUMNS, TYPES, strict=True))
    return f"read_csv('{bids}/*.csv', header = false, columns = {{{columns}}})"


def in_duckdb(query: str, bids: str, out: str) -> None:
    import duckdb

    duckdb.execute("SET threads = 1")
    duckdb.execute(f"CREATE VIEW bid AS SELECT * FROM {table_of_duckdb(bids)}")
    duckdb.execute(f"COPY ({QUERIES[query][0]}) TO '{out}' (HEADER false)")


def to_parquet(_: str, bids: str, out: str) -> None:
    import duckdb

    duckdb.execute(f"COPY (SELECT * REPLACE (dateTime::TIMESTAMP_MS AS dateTime) FROM {table_of_duckdb(bids)}) TO '{out}'")


def command_of_streamkeeper(binary: str, query: str, bids: str, out: str) -> list[str]:
    text, sink = QUERIES[query]
    kinds = [kind.replace("TIMESTAMP", "TIMESTAMP(3)") for kind in TYPES]
    file_format = "parquet" if bids.endswith(PARQUET) else "csv"
    columns = ", ".join(f"`{name}` {kind}" for name, kind in zip(COLUMNS, kinds, strict=True))
    script = f"""
        SET 'execution.runtime-mode' = 'batch';
        CREATE TABLE bid ({columns}) WITH ('connector' = 'filesystem', 'path' = '{bids}', 'format' = '{file_format}');
        CREATE TABLE result ({sink}) WITH ('connector' = 'filesystem', 'path' = '{out}', 'format' = 'csv');
        INSERT INTO result {text};"""
    return [binary, "sql", "--quiet", "-e", script]


def cpu_seconds(command: list[str]) -> tuple[float, float]:
    """The CPU time of a command, and its peak of memory in MiB."""
    process = subprocess.Popen(command, env={**os.environ, "POLARS_MAX_THREADS": "1"})
    finished = measure.wait(process)
    if finished.exit_code != 0:
        sys.exit(f"failed: {' '.join(command)[:300]}")
    return finished.cpu_s, finished.peak_mib


def digest(out: str) -> str:
    """Of the sorted rows. Not read here: what this process holds would count as peak memory of those that it starts."""
    files = [str(file) for file in [Path(out), *Path(out).rglob("*")] if file.is_file() and not file.name.startswith((".", "_"))]
    with subprocess.Popen(["sort", *files], env={**os.environ, "LC_ALL": "C"}, stdout=subprocess.PIPE) as rows:
        return subprocess.run(["sha256sum"], stdin=rows.stdout, capture_output=True, text=True, check=True).stdout


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("bids")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--queries", default=",".join(QUERIES))
    parser.add_argument("--parquet", action="store_true")
    parser.add_argument("--inside", nargs=2, metavar=("ENGINE", "OUT"), help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.inside:
        engine, out = args.inside
        run: Callable[[str, str, str], None] = {"DuckDB": in_duckdb, "Polars": in_polars, "Parquet": to_parquet}[engine]
        run(args.queries, args.bids, out)
        return
    bids = os.path.abspath(args.bids)
    if args.parquet:
        directory, bids = bids, bids.rstrip("/") + PARQUET
        if not os.path.exists(bids):
            # In a process of its own: what this one has loaded would count as peak memory of those that it starts.
            cpu_seconds([sys.executable, __file__, args.binary, directory, "--inside", "Parquet", bids])
    print(f"{'query':<10}{'engine':<14}{'CPU s':>8}{'peak MiB':>10}{'ratio':>8}")
    for query in args.queries.split(","):
        best: dict[str, tuple[float, float]] = {}
        for _ in range(args.rounds):
            results = {}
            for engine in ("Streamkeeper", "DuckDB", "Polars"):
                with tempfile.TemporaryDirectory() as directory:
                    out = f"{directory}/out"
                    own = [sys.executable, __file__, args.binary, bids, "--queries", query, "--inside", engine, out]
                    command = command_of_streamkeeper(args.binary, query, bids, out) if engine == "Streamkeeper" else own
                    best[engine] = min(cpu_seconds(command), best.get(engine, (float("inf"), 0.0)))
                    results[engine] = digest(out)
            if len(set(results.values())) > 1:
                sys.exit(f"{query}: the results differ: {results}")
        for engine, (cpu, peak) in best.items():
            print(f"{query:<10}{engine:<14}{cpu:>8.2f}{peak:>10.0f}{cpu / best['Streamkeeper'][0]:>8.2f}", flush=True)


if __name__ == "__main__":
    main()
