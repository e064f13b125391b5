"""Measures how long clients waited during each fault, and prints the manual's table from the recorded figures.

    PYTHONPATH=tests python -m harness.chaos.gaps [FILE]
"""

import json
import math
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from harness.chaos.history import History, Output, Progress
from harness.chaos.plans import Fault
from harness.paths import ROOT

DEFAULT_FILE = ROOT / "target/nightly/gaps.jsonl"
NO_FAULT = "none"
READS = [Output.LEDGER_READS, Output.BALANCE_READS]
COLUMNS = {
    "reads": READS,
    "writes": [Output.WRITES],
    "fresh rows": [output for output in Output if output not in (*READS, Output.WRITES)],
}


class Gap(NamedTuple):
    """Until the time `ended`, an output had shown nothing newer than the time `started`."""

    started: float
    ended: float


def find_gaps(progress: Sequence[Progress], started: float, ended: float) -> Iterator[Gap]:
    """The gap before each advance of an output within a period, and before the end of that period."""
    newest = started
    for seen, as_of in sorted(progress):
        if as_of > newest and seen < ended:
            yield Gap(newest, seen)
            newest = as_of
    yield Gap(newest, ended)


def longest_gaps(history: History) -> list[dict[str, Any]]:
    """One record for the time before the first fault, and one for each fault. A gap belongs to the last fault before its end."""
    names = [NO_FAULT, *(outage.fault for outage in history.outages)]
    bounds = [history.started, *(outage.started for outage in history.outages), history.ended]
    gaps = {output: list(find_gaps(progress, history.started, history.ended)) for output, progress in history.progress.items()}

    records = []
    for name, start, end in zip(names, bounds, bounds[1:], strict=False):
        seconds = {}
        for output in Output:
            lengths = [gap.ended - gap.started for gap in gaps[output] if start < gap.ended <= end]
            seconds[output] = round(max(lengths, default=0), 1)
        records.append({"fault": name, "seconds": seconds})
    return records


def record_gaps(path: Path, seed: int, history: History) -> None:
    """Appends one line, in one write, so that parallel plans can share the file."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("ab", buffering=0) as file:
        file.write(json.dumps({"seed": seed, "faults": longest_gaps(history)}).encode() + b"\n")


def format_table(lines: Sequence[str]) -> str:
    """The longest gaps of each kind of fault, rounded up. Only the latest run of a seed counts."""
    plans = {plan["seed"]: plan["faults"] for plan in map(json.loads, lines)}
    table = [f"| fault | runs | {' | '.join(COLUMNS)} |", "|---|" + "--:|" * (1 + len(COLUMNS))]
    for name in (NO_FAULT, *Fault):
        runs = [record["seconds"] for records in plans.values() for record in records if record["fault"] == name]
        if runs:
            longest = [max(run[output] for run in runs for output in outputs) for outputs in COLUMNS.values()]
            table.append(f"| {name} | {len(runs)} | " + " | ".join(f"{math.ceil(seconds)} s" for seconds in longest) + " |")
    return "\n".join(table)


if __name__ == "__main__":
    recorded = Path(sys.argv[1]) if len(sys.argv) > 1 else DEFAULT_FILE
    print(format_table(recorded.read_text().splitlines()))
