#!/usr/bin/env python3
"""Fills an aggregation with state, kills it, starts it from its checkpoint, and tells how long the first row takes: in Streamkeeper, and in Flink with RocksDB.

    FLINK_HOME=/opt/flink restore.py BINARY [--keys 1000000] [--bytes 10000] [--memory 512m]

Each key keeps a random text of so many bytes. The job is restored twice: with a few rows for two keys, and with a backlog whose first batch has keys of all key
groups, so that all state has to be there. The time is from the start of the process. It needs room on the disk for four times the state.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

from engines import command, latest, until

SCRIPT = """
SET 'parallelism.default' = '1';
SET 'restart-strategy.type' = 'none';
SET 'execution.checkpointing.interval' = '30s';
SET 'execution.checkpointing.incremental' = 'true';
SET 'execution.checkpointing.dir' = 'file://{directory}/checkpoints';
SET 'state.backend.type' = 'rocksdb';
SET 'taskmanager.memory.managed.size' = '{memory}';
SET 'io.tmp.dirs' = '{directory}/local';
CREATE TABLE texts (k BIGINT, t STRING) WITH ('connector' = 'datagen', 'rows-per-second' = '1000000000', 'fields.k.kind' = 'sequence',
  'fields.k.start' = '1', 'fields.k.end' = '{keys}', 'fields.t.length' = '{bytes}');
CREATE TABLE ticks (k BIGINT, t STRING) WITH ('connector' = 'datagen', 'rows-per-second' = '{rate}', 'fields.k.min' = '{least}', 'fields.k.max' = '0',
  'fields.t.length' = '5');
CREATE TABLE told (k BIGINT, t STRING) WITH ('connector' = 'print');
INSERT INTO told SELECT k, t FROM (
  SELECT k, LAST_VALUE(t) AS t FROM (SELECT k, IF(k = {keys}, 'full', t) AS t FROM texts UNION ALL SELECT k, t FROM ticks) GROUP BY k
) WHERE CHAR_LENGTH(t) < 10;
"""


def measure(args: argparse.Namespace, flink: str | None, directory: Path) -> list[float]:
    """The seconds to the first row of two keys and of a backlog."""
    script = directory / "query.sql"
    (directory / "local").mkdir()
    text = partial(SCRIPT.format, directory=directory, memory=args.memory, keys=args.keys, bytes=args.bytes)
    script.write_text(text(rate=20, least=-1))
    arguments = command(args.binary, flink, script)
    with until("full", arguments, directory):
        # The next one may have begun before the last row.
        wanted = latest(directory)[0] + 2
        while latest(directory)[0] < wanted:
            time.sleep(0.5)
        time.sleep(2)
    recovery = f"SET 'execution.state-recovery.path' = 'file://{latest(directory)[1]}';" if flink else ""
    arguments += [] if flink else ["--from-checkpoint", str(directory / "checkpoints")]
    seconds = []
    for rate, least in [(20, -1), (1_000_000, -2000)]:
        script.write_text(recovery + text(rate=rate, least=least))
        began = time.monotonic()
        # An update, since key 0 was there before.
        with until("+U[0,", arguments, directory):
            seconds.append(time.monotonic() - began)
            if "+I[0," in (directory / "output").read_text():
                sys.exit("the state was not restored")
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--bytes", type=int, default=10_000)
    parser.add_argument("--memory", default="512m", help="for state, in each engine")
    parser.add_argument("--directory", help="for state and checkpoints [default: that for temporary files]")
    args = parser.parse_args()
    home = os.environ.get("FLINK_HOME")
    for name, flink in [("Streamkeeper", None), *([("Flink", home)] if home else [])]:
        with tempfile.TemporaryDirectory(dir=args.directory) as directory:
            few, backlog = measure(args, flink, Path(directory))
        print(f"{name:<14}{args.keys * args.bytes / 1e9:6.1f} GB, the first row after {few:.1f} s, of a backlog after {backlog:.1f} s", flush=True)


if __name__ == "__main__":
    main()
