#!/usr/bin/env python3
"""Runs everyday queries over N and 10 N rows, and prints their CPU time as a multiple of a plain scan's.

    run.py BINARY [--rows 100000] [--only REGEX] [--check]

Each query of queries.tsv runs in every variant that its placeholders allow:

    {t}      `t` is append-only; `updates` has the latest row of each `slot`, so most rows are retracted later
    {key}    `k` has N / 10 values, `g` has 20, and `hot` is like `k` with half of all rows under one key
    {order}  `amt` has few ties, and `tie` has three values

Growth is the CPU time per row at 10 N as a multiple of that at N, so 1 is linear and 10 is quadratic. The time
to start and plan is measured on an empty file, and subtracted. Only on Linux.
"""

from __future__ import annotations

import argparse
import datetime
import hashlib
import itertools
import random
import re
import resource
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))

from benches.measure import limit_cpu, wait

VARIANTS = {
    "t": {"t": "append", "updates": "updating"},
    "key": {"k": "uniform", "g": "few", "hot": "hot"},
    "order": {"amt": "spread", "tie": "ties"},
}
TABLES = """
CREATE TABLE t (
  id BIGINT, k INT, g INT, hot INT, slot INT, tie INT, amt DECIMAL(10, 2), x DOUBLE, ts TIMESTAMP(3),
  url STRING, js STRING, tstr STRING, h STRING, WATERMARK FOR ts AS ts - INTERVAL '1' SECOND
) WITH ('connector' = 'filesystem', 'path' = '{path}', 'format' = 'csv');
CREATE VIEW updates AS SELECT * FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY slot ORDER BY id DESC) newest FROM t) WHERE newest = 1;
CREATE VIEW versions AS SELECT k, amt, ts FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY k ORDER BY ts DESC) r FROM t) WHERE r = 1;
"""
MAX_SCANS = 4.0
MAX_GROWTH = 1.5
MAX_ADDRESS_SPACE_BYTES = 12 << 30
# The resolution of CPU times.
MIN_SECONDS = 0.001


def generate(path: Path, rows: int, late_fraction: float = 0.0) -> None:
    """Writes 100 rows per second of event time. Late rows are up to 30 s behind the watermark."""
    delays = random.Random(2)
    pick, start, keys = random.Random(1).randrange, datetime.datetime(2026, 1, 1), max(rows // 10, 1)
    with path.open("w") as out:
        for i in range(rows):
            delay_ms = delays.randrange(1000, 31_000) if delays.random() < late_fraction else 0
            ts = (start + datetime.timedelta(milliseconds=10 * i - delay_ms)).isoformat(" ", "milliseconds")
            numbers = f"{i},{pick(keys)},{pick(20)},{pick(2) * pick(keys)},{pick(keys)},{pick(3)},{pick(100_000) / 100:.2f},{pick(10**6) / 7}"
            url = f"https://shop.example.com/cat{pick(50)}/item/{pick(100_000)}?ref=Mail&u={pick(9999)}"
            document = f'{{"user":{{"id":{pick(100_000)},"name":"n{pick(777)}"}},"tags":["a","b"],"v":{i % 100}}}'.replace('"', '""')
            out.write(f'{numbers},{ts},{url},"{document}",{ts[:19]},{hashlib.md5(str(i).encode()).hexdigest()}\n')


def queries() -> Iterator[tuple[str, str]]:
    """The name and the text of every variant."""
    for line in Path(__file__).with_name("queries.tsv").read_text().splitlines():
        if line.startswith("#"):
            continue
        name, template = line.split("\t")
        used = [placeholder for placeholder in VARIANTS if f"{{{placeholder}}}" in template]
        for values in itertools.product(*(VARIANTS[placeholder] for placeholder in used)):
            chosen = dict(zip(used, values, strict=True))
            yield "/".join([name, *(VARIANTS[placeholder][value] for placeholder, value in chosen.items())]), template.format(**chosen)


def cpu_seconds(binary: str, data: Path, query: str, timeout: int) -> float | None:
    """None if the query fails or exceeds `timeout` seconds of CPU time."""
    script = f"{TABLES.format(path=data)} CREATE TABLE results WITH ('connector' = 'blackhole') AS {query}"
    process = subprocess.Popen([binary, "sql", "-q", "-p", "1", "-e", script], stdin=subprocess.DEVNULL)
    limit_cpu(process.pid, timeout)
    if resource.getrlimit(resource.RLIMIT_AS)[1] == resource.RLIM_INFINITY:
        resource.prlimit(process.pid, resource.RLIMIT_AS, (MAX_ADDRESS_SPACE_BYTES, MAX_ADDRESS_SPACE_BYTES))
    finished = wait(process)
    return None if finished.exit_code else finished.cpu_s


def measure(binary: str, files: list[Path], query: str, timeout: int) -> tuple[float, float] | None:
    """The CPU seconds at N and at 10 N rows, without those for no rows."""
    seconds = []
    for data in files:
        if (taken := cpu_seconds(binary, data, query, timeout)) is None:
            return None
        seconds.append(taken)
    empty, small, large = seconds
    return max(small - empty, MIN_SECONDS), max(large - empty, MIN_SECONDS)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--rows", type=int, default=100_000, help="N")
    parser.add_argument("--only", default="", metavar="REGEX", help="run only the variants whose names match")
    parser.add_argument("--timeout", type=int, default=60, help="CPU seconds after which a query is stopped")
    parser.add_argument("--check", action="store_true", help=f"fail on more than {MAX_SCANS:g} scans, or on growth above {MAX_GROWTH:g}")
    args = parser.parse_args()
    failed, slow, superlinear = [], [], []
    # Queries on `updates` pay for that view, so they are compared with a scan of it.
    scans: dict[bool, float] = {}
    with tempfile.TemporaryDirectory() as directory:
        files = [Path(directory, f"{rows}.csv") for rows in (0, args.rows, 10 * args.rows)]
        for path in files:
            generate(path, int(path.stem))
        print(f"{'query':<48}{'CPU s at N':>12}{'at 10 N':>10}{'scans':>8}{'growth':>8}")
        for name, query in queries():
            if not name.startswith("scan/") and not re.search(args.only, name):
                continue
            if (seconds := measure(args.binary, files, query, args.timeout)) is None:
                print(f"{name:<48}failed or timed out", flush=True)
                failed.append(name)
                continue
            small, large = seconds
            ratio, growth = large / scans.setdefault("/updating" in name, large), large / small / 10
            print(f"{name:<48}{small:>12.3f}{large:>10.3f}{ratio:>8.1f}{growth:>8.1f}", flush=True)
            slow += [name] * (ratio > MAX_SCANS)
            superlinear += [name] * (growth > MAX_GROWTH)
    for title, names in [("failed", failed), (f"more than {MAX_SCANS:g} scans", slow), (f"growth above {MAX_GROWTH:g}", superlinear)]:
        print(f"\n{title}: {len(names)}", *names, sep="\n  ")
    return int(bool(failed or (args.check and (slow or superlinear))))


if __name__ == "__main__":
    sys.exit(main())
