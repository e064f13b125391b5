#!/usr/bin/env python3
"""Fills a count with keys, lets 1 % of them change between two checkpoints, and tells what each checkpoint writes and how long it takes.

    changes.py BINARY [--keys 20000000] [--memory 52m] [--checkpoints 10]

The time is from the checkpoint's start until its manifest is written.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from pathlib import Path

from engines import command, latest, until

INTERVAL_S = 10

SCRIPT = """
SET 'parallelism.default' = '1';
SET 'restart-strategy.type' = 'none';
SET 'execution.checkpointing.interval' = '{interval}s';
SET 'execution.checkpointing.dir' = 'file://{directory}/checkpoints';
SET 'taskmanager.memory.managed.size' = '{memory}';
SET 'io.tmp.dirs' = '{directory}/local';
CREATE TABLE every (k BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '1000000000', 'fields.k.kind' = 'sequence',
  'fields.k.start' = '1', 'fields.k.end' = '{keys}');
CREATE TABLE changes (k BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '{rate}', 'fields.k.min' = '1', 'fields.k.max' = '{keys}');
CREATE TABLE told (k BIGINT, t STRING) WITH ('connector' = 'print');
INSERT INTO told SELECT k, 'full' FROM (
  SELECT k, COUNT(v) AS n FROM (SELECT k, NULLIF(k, {keys}) AS v FROM every UNION ALL SELECT k, k FROM changes WHERE k < {keys}) GROUP BY k
) WHERE n = 0;
"""


def behind(checkpoint: int, directory: Path) -> tuple[int, Path]:
    """Waits for a later checkpoint."""
    deadline = time.monotonic() + 60 * INTERVAL_S
    while (found := latest(directory))[0] <= checkpoint:
        if time.monotonic() > deadline:
            sys.exit((directory / "errors").read_text()[-3000:] or "no checkpoint completes")
        time.sleep(0.2)
    return found


def tell(checkpoint: Path, keys: int) -> None:
    """Prints a line of the table."""
    metadata = checkpoint / "_metadata"
    manifest = json.loads(metadata.read_text().splitlines()[0])
    seconds = metadata.stat().st_mtime - manifest["timestamp_ms"] / 1000
    written = sum(path.stat().st_size for path in checkpoint.iterdir())
    # A key can be in several files, so their sum is more than the state.
    base = [part for part in manifest["states"] if part["kind"] == "keyed"]
    state = keys * sum(part["length"] for part in base) / sum(part["rows"] for part in base)
    print(f"{manifest['checkpoint']:>10}{state / 1e6:>10.0f}{written / 1e6:>12.1f}{100 * written / state:>8.2f}{seconds:>8.2f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--keys", type=int, default=20_000_000)
    parser.add_argument("--memory", default="52m", help="for state")
    parser.add_argument("--checkpoints", type=int, default=10)
    parser.add_argument("--directory", help="for state and checkpoints [default: that for temporary files]")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=args.directory) as name:
        directory, script = Path(name), Path(name, "query.sql")
        (directory / "local").mkdir()
        rate = args.keys // 100 // INTERVAL_S
        script.write_text(SCRIPT.format(directory=directory, memory=args.memory, keys=args.keys, rate=rate, interval=INTERVAL_S))
        with until("full", command(args.binary, None, script), directory):
            # The next one may have begun before the last key, and the one behind it has the rest of them.
            number, _ = behind(latest(directory)[0] + 1, directory)
            print(f"{'checkpoint':>10}{'state MB':>10}{'written MB':>12}{'%':>8}{'s':>8}")
            for _ in range(args.checkpoints):
                number, checkpoint = behind(number, directory)
                tell(checkpoint, args.keys)


if __name__ == "__main__":
    main()
