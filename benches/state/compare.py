#!/usr/bin/env python3
"""Runs queries whose state is larger than the memory that it may have, and tells CPU time and peak memory: of Streamkeeper, of Flink with RocksDB, and of
Streamkeeper with all state in memory.

    FLINK_HOME=/opt/flink compare.py BINARY [--queries count,hot,join] [--keys 20000000] [--memory 128m]

`count` has 1.5 rows for each key, all as likely as the others; in `hot` a few keys have most rows (Zipf's law with exponent 1); `join` keeps all rows of two tables.
Without FLINK_HOME there is no Flink beside. The rows are made by `datagen`, so that next to nothing is measured but the state.
"""
import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from engines import command

SETTINGS = """
SET 'parallelism.default' = '1';
SET 'restart-strategy.type' = 'none';
SET 'execution.checkpointing.interval' = '10s';
SET 'execution.checkpointing.incremental' = 'true';
SET 'execution.checkpointing.dir' = 'file://{directory}/checkpoints';
SET 'state.backend.type' = '{backend}';
SET 'taskmanager.memory.managed.size' = '{memory}';
SET 'io.tmp.dirs' = '{directory}';
"""

QUERIES = {
    "count": """
CREATE TABLE events (k BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '1000000000', 'number-of-rows' = '{rows}',
  'fields.k.min' = '1', 'fields.k.max' = '{keys}');
CREATE TABLE counts (k BIGINT, n BIGINT) WITH ('connector' = 'blackhole');
INSERT INTO counts SELECT k, COUNT(*) FROM events GROUP BY k;
""",
    "hot": """
CREATE TABLE events (u DOUBLE) WITH ('connector' = 'datagen', 'rows-per-second' = '1000000000', 'number-of-rows' = '{rows}',
  'fields.u.min' = '0', 'fields.u.max' = '1');
CREATE TABLE counts (k BIGINT, n BIGINT) WITH ('connector' = 'blackhole');
INSERT INTO counts SELECT k, COUNT(*) FROM (SELECT CAST(EXP(u * LN({keys})) AS BIGINT) AS k FROM events) GROUP BY k;
""",
    "join": """
CREATE TABLE orders (id BIGINT, amount BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '1000000000', 'number-of-rows' = '{keys}',
  'fields.id.min' = '1', 'fields.id.max' = '{keys}', 'fields.amount.min' = '1', 'fields.amount.max' = '100000');
CREATE TABLE payments (id BIGINT, bank BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '1000000000', 'number-of-rows' = '{keys}',
  'fields.id.min' = '1', 'fields.id.max' = '{keys}', 'fields.bank.min' = '1', 'fields.bank.max' = '9');
CREATE TABLE paid (id BIGINT, amount BIGINT, bank BIGINT) WITH ('connector' = 'blackhole');
INSERT INTO paid SELECT o.id, o.amount, p.bank FROM orders o JOIN payments p ON o.id = p.id;
""",
}


def run(args: argparse.Namespace, query: str, flink: str | None, backend: str) -> dict[str, float]:
    """What one run has used, as JSON has it: wall_s, cpu_s, peak_bytes."""
    with tempfile.TemporaryDirectory(dir=args.directory) as directory:
        settings = SETTINGS.format(directory=directory, backend=backend, memory=args.memory)
        script, report = Path(directory, "query.sql"), Path(directory, "report")
        script.write_text(settings + QUERIES[query].format(keys=args.keys, rows=args.keys * 3 // 2))
        arguments = command(args.binary, flink, script, args.heap) + ([] if flink else ["--report", str(report)])
        with open(f"{directory}/output", "w+") as output, open(f"{directory}/errors", "w+") as errors:
            if subprocess.run(arguments, stdout=output, stderr=errors, check=False).returncode != 0:
                sys.exit(f"{query} failed: {Path(errors.name).read_text()[-3000:]}")
            text = Path(output.name if flink else report).read_text()
        return json.loads(text.splitlines()[-1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--queries", default=",".join(QUERIES))
    parser.add_argument("--keys", type=int, default=20_000_000)
    parser.add_argument("--memory", default="128m", help="for state, in each engine")
    parser.add_argument("--heap", default="2g", help="of Flink's Java, which has RocksDB's memory beside")
    parser.add_argument("--directory", help="for state and checkpoints [default: that for temporary files]")
    parser.add_argument("--alone", action="store_true", help="only Streamkeeper with state on disk")
    args = parser.parse_args()
    home = os.environ.get("FLINK_HOME")
    engines = [("Streamkeeper", None, "rocksdb"), ("in memory", None, "hashmap"), *([("Flink", home, "rocksdb")] if home else [])]
    print(f"{'query':<8}{'engine':<14}{'wall s':>8}{'CPU s':>8}{'peak MiB':>10}{'CPU us a row':>14}")
    for query in args.queries.split(","):
        rows = args.keys * 2 if query == "join" else args.keys * 3 // 2
        for name, flink, backend in engines[:1] if args.alone else engines:
            used = run(args, query, flink, backend)
            peak, each = used["peak_bytes"] / (1 << 20), used["cpu_s"] / rows * 1e6
            print(f"{query:<8}{name:<14}{used['wall_s']:>8.1f}{used['cpu_s']:>8.1f}{peak:>10.0f}{each:>14.2f}", flush=True)


if __name__ == "__main__":
    main()
