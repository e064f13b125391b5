"""The everyday queries (benches/everyday) over a monitored file, beside the same queries over the same file as a bounded table."""

from __future__ import annotations

import re
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from benches.everyday.run import TABLES, generate, queries
from benches.measure import cpu_time, wait

from . import markdown
from .engines import DISCARD, run_process
from .results import Comparison, Part, Usage
from .settings import Settings

ROWS = 400_000
LIMIT_S = 15
MAX_RATIO = 1.5
# A job has processed its input if it uses no CPU time for this long, and no thread waits for a CPU.
IDLE_WINDOW_S = 0.25
# The variants that also run on input with late rows.
LATE_QUERIES = r"^(late-row-filter|tumble|hop-5-slices|session|window-top-n|running-sum|lag|first-row|interval-join|temporal-join|match-columns)(/uniform)?(/spread)?$"
LATE_FRACTION = 0.02


def is_runnable(pid: int) -> bool:
    """Whether a thread of the process runs, or waits for a CPU or the disk."""
    for path in Path(f"/proc/{pid}/task").glob("*/stat"):
        try:
            if path.read_text().rpartition(")")[2].split()[0] in "RD":
                return True
        except (FileNotFoundError, ProcessLookupError):
            continue
    return False


def run_until_idle(command: list[str | Path]) -> Usage:
    """The CPU time that an unbounded job uses until it has nothing left to do."""
    with tempfile.TemporaryFile("w+") as stderr:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=stderr)
        previous_s = -1.0
        while True:
            time.sleep(IDLE_WINDOW_S)
            if process.poll() is not None:
                stderr.seek(0)
                return Usage(error=stderr.readline().strip().removeprefix("error: ") or f"exit code {process.returncode}")

            current_s = cpu_time(process.pid).own_s
            if current_s > LIMIT_S or (current_s == previous_s and not is_runnable(process.pid)):
                break
            previous_s = current_s

        process.kill()
        finished = wait(process)
    return Usage(cpu_s=round(finished.cpu_s, 4), timed_out=current_s > LIMIT_S)


def compare(settings: Settings, name: str, query: str, late_fraction: float) -> Comparison:
    rows = settings.scaled(ROWS)
    path = settings.directory / f"unbounded-{late_fraction}.csv"
    if not path.exists():
        generate(path, rows, late_fraction)

    bounded = f"{TABLES.format(path=path)}CREATE TABLE results WITH ('connector' = 'blackhole') AS {query};"
    unbounded = bounded.replace("'format' = 'csv'", "'format' = 'csv', 'source.monitor-interval' = '1 h'")
    command: list[str | Path] = [settings.binary, "sql", "--quiet", "-p", "1", "-e"]
    return Comparison(name, rows, run_process([*command, bounded], DISCARD, LIMIT_S)[0], run_until_idle([*command, unbounded]))


def measure(settings: Settings, report: Callable[[Comparison], None]) -> str:
    for name, query in queries():
        if settings.selects(name):
            report(compare(settings, name, query, 0.0))
        if re.search(LATE_QUERIES, name) and settings.selects(f"{name}/late"):
            report(compare(settings, f"{name}/late", query, LATE_FRACTION))
    return "Unbounded input"


def describe(part: Part) -> list[str]:
    ratios = markdown.ratios(part)
    if not ratios:
        return ["No query ran on both kinds of input."]

    slow = [row for row in part.comparisons if row.ratio and row.ratio > MAX_RATIO]
    rows = [[row.query, markdown.cpu(row.ours), markdown.cpu(row.theirs), markdown.ratio(row)] for row in slow]
    unsupported = sorted({row.query.split("/")[0] for row in part.comparisons if row.ratio is None})
    return [
        markdown.paragraph(f"""Each everyday variant reads {part.comparisons[0].rows:,} CSV rows twice, with default settings: as a bounded table, and
            with `source.monitor-interval` until the job is idle. In the variants that end in `/late`, {LATE_FRACTION:.0%} of the rows are late. The
            median of {len(ratios)} variants costs {statistics.median(ratios):.2f} times as much CPU time on unbounded input, and
            {len(slow) or "none"} cost more than {MAX_RATIO:g} times as much."""),
        markdown.table(["query", "bounded: CPU s", "unbounded: CPU s", "ratio"], rows) if rows else "",
        markdown.paragraph(f"These shapes do not run on both: {', '.join(f'`{shape}`' for shape in unsupported)}.") if unsupported else "",
    ]
