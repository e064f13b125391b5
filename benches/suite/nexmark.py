"""All Nexmark queries over CSV files, beside Flink in a warm JVM."""

from __future__ import annotations

import dataclasses
import math
import shutil
from collections.abc import Callable, Mapping

from . import changelog, markdown
from .engines import DEFAULT_LIMIT_S, Engine, Flink, Streamkeeper, jvm_options, set_statements, start_flink
from .inputs import Query, csv_options, file_tables, nexmark_queries
from .results import UNDEFINED, Comparison, Part, Usage
from .settings import Settings

BIDS = 4_000_000
# Eleven seconds of events, so that a watermark closes windows before the input ends.
CHECKED_BIDS = 100_000
# A warm-up run has this fraction of the rows.
WARM_UP_DIVISOR = 10
# Queries without bids read the auctions and persons of a longer stream, which gives them about as many rows as the others.
WITHOUT_BIDS_FACTOR = 10
SIDE_INPUT_ROWS = 10_000
# The key columns of the updating results.
KEYS = {"q4": (0,), "q9": (0,), "q15": (0,), "q16": (0, 1), "q17": (0, 1), "q18": (0, 1), "q19": (0, 7)}
SPLIT_DISTINCT = "table.optimizer.distinct-agg.split.enabled"
# A time limit also covers planning and startup, which the reported time excludes.
STARTUP_ALLOWANCE_S = 5
FILE_QUERY, PROCESSING_TIME_QUERY = "q10", "q12"


def side_input(settings: Settings, is_for_flink: bool) -> str:
    """Writes the lookup table of q13, and returns its options."""
    path = settings.directory / "side-input.csv"
    path.write_text("".join(f"{key},{key}\n" for key in range(SIDE_INPUT_ROWS)))
    if is_for_flink:
        # Only Flink's legacy file connector supports lookups.
        return f"'connector.type' = 'filesystem', 'connector.path' = '{path}', 'format.type' = 'csv'"
    return csv_options(path)


def prepare(settings: Settings, engine: Engine, query: Query, bids: int, sink: str = "'connector' = 'blackhole'", keys: Mapping[str, str] | None = None) -> str:
    """Deletes the previous job's files, and returns the script for the next."""
    checkpoints, output = (settings.directory / name for name in ("checkpoints", "output"))
    for directory in (checkpoints, output):
        shutil.rmtree(directory, ignore_errors=True)
    overrides = {"execution.checkpointing.interval": "180s", "execution.checkpointing.dir": checkpoints.as_uri(), **(keys or {})}
    if isinstance(engine, Flink):
        # As Nexmark recommends, Flink takes no final checkpoint, unless the sink needs it to commit.
        overrides["execution.checkpointing.checkpoints-after-tasks-finish.enabled"] = str(query.name == FILE_QUERY).lower()
    elif query.name != FILE_QUERY:
        # Streamkeeper always takes one, but without a directory it leaves out the keyed state.
        del overrides["execution.checkpointing.dir"]
    statements = query.into(sink).replace("${side_input}", side_input(settings, isinstance(engine, Flink))).replace("${output}", csv_options(output))
    return set_statements(overrides) + file_tables(settings, query, bids) + statements


def final_rows(settings: Settings, engine: Engine, query: Query) -> changelog.Rows | None:
    """None if the engine cannot run the query."""
    printed = settings.directory / "printed"
    if engine.run(prepare(settings, engine, query, CHECKED_BIDS, changelog.PRINT_SINK), printed).error:
        return None
    if query.name == FILE_QUERY:
        return changelog.committed_rows(settings.directory / "output")
    return changelog.printed_rows(printed, KEYS.get(query.name, ()))


def check(settings: Settings, engines: list[Engine], query: Query) -> str:
    ours, theirs = (final_rows(settings, engine, query) for engine in engines)
    return verdict(query, ours, theirs)


def verdict(query: Query, ours: changelog.Rows | None, theirs: changelog.Rows | None) -> str:
    if ours is None or theirs is None:
        return ""
    return UNDEFINED if query.name == PROCESSING_TIME_QUERY else changelog.compare(query.name, ours, theirs)


def steady_usage(engine: Engine, run: Callable[[int], Usage], rows: int, runs: int = 1) -> Usage:
    """The median usage of `run(rows)` without that of `run(0)`, which is planning and startup. Flink warms up first."""
    if isinstance(engine, Flink) and (warm_up := run(rows // WARM_UP_DIVISOR)).error:
        return warm_up
    empty = run(0)
    if empty.error:
        return empty

    usages = []
    for _ in range(runs):
        usage = run(rows).minus(empty)
        if usage.error or usage.timed_out:
            return usage
        usages.append(usage)
    return sorted(usages, key=lambda usage: usage.cpu_s)[runs // 2]


def bid_count(settings: Settings, query: Query, bids: int = BIDS) -> int:
    return settings.scaled(bids) * (1 if "bid" in query.tables else WITHOUT_BIDS_FACTOR)


def usage(settings: Settings, engine: Engine, query: Query, parallelism: int = 1, limit_s: int = DEFAULT_LIMIT_S) -> Usage:
    """For Flink, that of the faster way to aggregate distinct values."""

    def usage_with(keys: dict[str, str], limit_s: int) -> Usage:
        keys = keys | {"parallelism.default": str(parallelism)}

        def run(bids: int) -> Usage:
            return engine.run(prepare(settings, engine, query, bids, keys=keys), limit_s=limit_s)

        return steady_usage(engine, run, bid_count(settings, query), settings.runs)

    if not isinstance(engine, Flink) or "DISTINCT" not in query.statements:
        return usage_with({}, limit_s)

    whole = usage_with({SPLIT_DISTINCT: "false"}, limit_s)
    # The second variant can take minutes. It is stopped once it has clearly lost.
    split_limit_s = limit_s if whole.error else min(limit_s, math.ceil(1.25 * whole.cpu_s) + STARTUP_ALLOWANCE_S)
    split = usage_with({SPLIT_DISTINCT: "true"}, split_limit_s)
    return fastest([dataclasses.replace(whole, tuning="off"), dataclasses.replace(split, tuning="on")])


def fastest(usages: list[Usage]) -> Usage:
    return min(usages, key=lambda usage: (bool(usage.error), usage.timed_out, usage.cpu_s))


def measure(settings: Settings, report: Callable[[Comparison], None], parallelism: int = 1) -> str:
    queries = [query for query in nexmark_queries().values() if settings.selects(query.name)]
    with start_flink(settings) as flink:
        ours = Streamkeeper(settings)
        # All checks come first, since they also warm up the JVM. They run at parallelism 1.
        checks = [check(settings, [ours, flink], query) for query in queries]
        for query, outcome in zip(queries, checks, strict=True):
            our_usage = usage(settings, ours, query, parallelism)
            their_usage = usage(settings, flink, query, parallelism)
            report(Comparison(query.name, query.rows(bid_count(settings, query)), our_usage, their_usage, outcome))
        return flink.version


def tuning_notes(part: Part) -> list[str]:
    choices = [f"{row.theirs.tuning} for {row.query}" for row in part.comparisons if row.theirs and row.theirs.tuning]
    if not choices:
        return []
    return [f"**Split distinct:** Flink ran with and without it, and the faster counts: {' and '.join(choices)}."]


def describe(part: Part) -> list[str]:
    runs = "one run" if part.environment.runs == 1 else f"the median of {part.environment.runs} runs"
    return [
        markdown.paragraph(f"""Both engines read the same CSV files at parallelism 1, and write to `blackhole`, or in q10 to files.
            The CPU ratio is the CPU time of {part.other_engine} divided by Streamkeeper's. {markdown.ratio_summary(part)}"""),
        markdown.flink_table(part),
        markdown.bullets(
            f"""**Configuration:** both engines get the keys that [Nexmark](https://github.com/nexmark/nexmark) recommends for Flink:
            mini-batches of 50,000 rows or 2 s, split distinct aggregates, and a checkpoint every 3 minutes, which is longer than
            a run. Neither engine stores its state at the end of the input, except in q10. State is on the heap
            instead of in RocksDB, and objects are reused. Flink's local cluster runs with `{" ".join(jvm_options())}`.""",
            *tuning_notes(part),
            """**Warm-up:** one JVM runs all queries. Before Flink's measured run, it has run every query once, and this one again on
            a tenth of the input. Streamkeeper starts a process for each run.""",
            f"""**CPU time** covers all threads, and is {runs}. The time of the same job on empty input is subtracted for both engines,
            which removes planning and startup. Compiling a job's generated code remains part of Flink's time.""",
            """**Memory** is Streamkeeper's peak resident set. Flink's would only reflect the heap that it is given; the part `flink-heap`
            finds the heap that it needs.""",
            f"""**Results** are compared after applying all changes, in a separate run with {CHECKED_BIDS:,} bids. Those of q12 depend on
            processing time.""",
            """**Differences from Nexmark:** the events come from files, whose parsing is measured too. q3 and q8 read the auctions and
            persons of a stream that is ten times as long. q14 counts a letter in SQL instead of in a Java UDF. A bid's `extra` averages
            10 bytes instead of 68, and event time advances by a second every 10,000 events instead of every 10 million. q23 is missing.""",
            *markdown.failures(part),
        ),
    ]
