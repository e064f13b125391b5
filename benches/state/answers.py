#!/usr/bin/env python3
"""Runs Nexmark queries with little memory for their state, and compares the rows that they have in the end with Flink's.

    FLINK_HOME=/opt/flink answers.py BINARY [--queries q4,q9,q18,q20] [--bids 300000] [--memory 4m]
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

from engines import NEXMARK, command

# Of queries whose rows are updated: how many of the first columns are the key. Flink does not always print the row before.
KEYS = {"q4": 1, "q9": 1, "q18": 2}


def script(query: str, data: Path, bids: int) -> str:
    """What `streamkeeper bench` runs, with a sink that prints."""
    tables = (NEXMARK / "tables.sql").read_text()
    statements = re.search(rf"^-- {query} .*?\n(.*?)(?=^-- |\Z)", (NEXMARK / "queries.sql").read_text(), re.DOTALL | re.MULTILINE)
    if not statements:
        sys.exit(f"there is no query {query}")
    files = re.sub(r"\$\{(\w+)\}", rf"'connector' = 'filesystem', 'path' = '{data}/\1-{bids}', 'format' = 'csv'", tables)
    settings = "SET 'parallelism.default' = '1';\nSET 'table.local-time-zone' = 'UTC';\n"
    return settings + files + statements[1].replace("'blackhole'", "'print'")


def final_rows(query: str, arguments: list[str]) -> tuple[Counter[str], str]:
    """What is left of the changes that a run prints, and what else it has said."""
    done = subprocess.run(arguments, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        sys.exit(done.stderr[-3000:])
    changes = [(line[:2], line[2:]) for line in done.stdout.splitlines() if line[:2] in ("+I", "+U", "-U", "-D")]
    if query in KEYS:
        changes = list({tuple(row.split(", ")[: KEYS[query]]): (kind, row) for kind, row in changes}.values())
    rows: Counter[str] = Counter()
    for kind, row in changes:
        rows[row] += 1 if kind[0] == "+" else -1
    return +rows, done.stderr


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--queries", default="q4,q9,q18,q20")
    parser.add_argument("--bids", type=int, default=300_000)
    parser.add_argument("--memory", default="4m")
    args = parser.parse_args()
    flink = os.environ.get("FLINK_HOME") or sys.exit("FLINK_HOME is not set")
    with tempfile.TemporaryDirectory() as directory:
        generate = [args.binary, "bench", "--bids", str(args.bids), "--queries", args.queries, "--data", directory]
        subprocess.run(generate, check=True, capture_output=True, env={key: value for key, value in os.environ.items() if key != "FLINK_HOME"})
        path = Path(directory, "query.sql")
        for query in args.queries.split(","):
            path.write_text(script(query, Path(directory), args.bids))
            ours, said = final_rows(query, [*command(args.binary, None, path), "--set", f"taskmanager.memory.managed.size={args.memory}"])
            theirs, _ = final_rows(query, command(args.binary, flink, path))
            if ours != theirs or not ours:
                sys.exit(f"{query}: {(theirs - ours).total()} rows are missing, {(ours - theirs).total()} too many: {[*(ours - theirs)][:2]}")
            print(f"{query}: the same {ours.total()} rows, with state {'on disk' if 'state exceeds the memory limit' in said else 'in memory'}", flush=True)


if __name__ == "__main__":
    main()
