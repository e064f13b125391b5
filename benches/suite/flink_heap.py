"""The smallest heap with which Flink runs Nexmark queries at nearly full speed.

A JVM fills whatever heap it is given, so its peak memory in the other parts says little about what a query needs.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

from . import markdown, nexmark
from .engines import HEAP_MIB, FlinkEndedError, Streamkeeper, start_flink
from .inputs import Query, nexmark_queries
from .results import Comparison, Part, Usage
from .settings import Settings

# One query for each kind of state: none, windows, distinct values, the last row of each key, and a join.
QUERIES = ["q0", "q5", "q15", "q18", "q20"]
HEAPS_MIB = [256, 512, 1024, 2048, 4096]
MAX_SLOWDOWN = 1.25
# A JVM without room can collect garbage for a long time. A run is stopped after this multiple of its full-speed CPU time.
TIME_LIMIT_FACTOR = 3
MIN_TIME_LIMIT_S = 30


def usage_in_heap(settings: Settings, query: Query, heap_mib: int, full_speed: Usage) -> Usage:
    """Uses a new JVM, since one that has run out of memory cannot be trusted."""
    limit_s = max(round(TIME_LIMIT_FACTOR * full_speed.cpu_s), MIN_TIME_LIMIT_S)
    try:
        with start_flink(settings, heap_mib=heap_mib) as flink:
            return nexmark.usage(settings, flink, query, limit_s=limit_s)
    except FlinkEndedError:
        return Usage(error="the JVM has ended")


def smallest_heap(settings: Settings, query: Query, full_speed: Usage) -> Usage:
    """Bisects the heap sizes."""
    best = dataclasses.replace(full_speed, heap_mib=HEAP_MIB)
    candidates = HEAPS_MIB
    while candidates:
        middle = len(candidates) // 2
        usage = usage_in_heap(settings, query, candidates[middle], full_speed)
        if usage.error or usage.timed_out or usage.cpu_s > MAX_SLOWDOWN * full_speed.cpu_s:
            candidates = candidates[middle + 1 :]
        else:
            best = dataclasses.replace(usage, heap_mib=candidates[middle])
            candidates = candidates[:middle]
    return best


def measure(settings: Settings, report: Callable[[Comparison], None]) -> str:
    settings = dataclasses.replace(settings, runs=1)
    version = ""
    for name in filter(settings.selects, QUERIES):
        query = nexmark_queries()[name]
        with start_flink(settings) as flink:
            version = flink.version
            theirs = nexmark.usage(settings, flink, query)
        if not theirs.error:
            theirs = smallest_heap(settings, query, theirs)
        ours = nexmark.usage(settings, Streamkeeper(settings), query)
        report(Comparison(query.name, query.rows(nexmark.bid_count(settings, query)), ours, theirs))
    return version


def describe(part: Part) -> list[str]:
    rows = [[row.query, markdown.mib(row.ours.peak_mib), markdown.mib(row.theirs.heap_mib), markdown.mib(row.theirs.peak_mib)] for row in part.comparisons if row.theirs]
    return [
        markdown.paragraph(f"""There is one query for each kind of state: none, windows, distinct values, the last row of each key, and a join.
            For {part.other_engine}, this is the smallest heap out of {", ".join(f"{heap:,}" for heap in [*HEAPS_MIB, HEAP_MIB])} MiB
            with which a query takes at most {MAX_SLOWDOWN} times its CPU time with the largest. Each size is one run, in a new JVM that has warmed up on a
            tenth of the input. Flink's peak is that of the JVM's memory pools, without off-heap buffers."""),
        markdown.table(["query", "Streamkeeper: peak MiB", "Flink: heap MiB", "peak MiB"], rows),
    ]
