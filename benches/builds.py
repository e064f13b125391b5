#!/usr/bin/env python3
"""Runs `streamkeeper bench` with two builds, and tells of each query the CPU time of the second as a part of the first's, and the peak memory of both.

    builds.py BEFORE AFTER [--queries q0,q5] [--bids 3000000] [--rounds 3] [--set KEY=VALUE]

Both run at the same time on the same core, so that whatever else slows the machine down, slows both: one after the other they differ by a third on a shared
machine, this way by a few percent. Only on Linux.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from statistics import median

QUERIES = "q0,q1,q2,q3,q4,q5,q7,q7w,q8,q9,q11,q12,q15,q16,q17,q18,q19,q20,q21,q22,count"


def begin(args: argparse.Namespace, engine: str, query: str) -> subprocess.Popen[str]:
    command = [args.driver or args.after, "bench", "--engine", engine, "--data", args.data, "--bids", str(args.bids), "--queries", query]
    command += [f"--set={setting}" for setting in args.set]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def used(run: subprocess.Popen[str]) -> tuple[float, float]:
    """CPU-seconds and MiB."""
    output, errors = run.communicate()
    if run.returncode != 0:
        sys.exit(errors)
    _query, _wall, cpu, peak, *_ = output.splitlines()[1].split()
    return float(cpu), float(peak)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("before")
    parser.add_argument("after")
    parser.add_argument("--driver", help="the binary that runs `bench`, if the builds come from `cargo tune`")
    parser.add_argument("--queries", default=QUERIES)
    parser.add_argument("--bids", type=int, default=10_000_000)
    parser.add_argument("--rounds", type=int, default=3, help="of which the median counts")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting for both builds, such as a checkpoint interval")
    parser.add_argument("--data", default="target/nexmark", help="where the events are generated")
    args = parser.parse_args()
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    # Else both would generate the same files. These queries read all tables.
    used(begin(args, args.after, "q3,q0"))
    print(f"{'query':<8}{'CPU s before':>14}{'after':>8}{'ratio':>8}{'peak MiB before':>17}{'after':>8}")
    for query in args.queries.split(","):
        rounds = []
        for _ in range(args.rounds):
            with begin(args, args.before, query) as before, begin(args, args.after, query) as after:
                (cpu_before, peak_before), (cpu_after, peak_after) = used(before), used(after)
            rounds.append((cpu_before, cpu_after, cpu_after / cpu_before, peak_before, peak_after))
        cpu_before, cpu_after, ratio, peak_before, peak_after = map(median, zip(*rounds, strict=True))
        print(f"{query:<8}{cpu_before:>14.2f}{cpu_after:>8.2f}{ratio:>8.2f}{peak_before:>17.0f}{peak_after:>8.0f}", flush=True)


if __name__ == "__main__":
    main()
