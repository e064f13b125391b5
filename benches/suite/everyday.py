"""The everyday queries (benches/everyday): all of them on Streamkeeper, and a selection on Flink in a warm JVM."""

from __future__ import annotations

import re
import statistics
from collections.abc import Callable
from pathlib import Path

from benches.everyday.run import MAX_SCANS, TABLES, generate, queries

from . import markdown
from .engines import Engine, Streamkeeper, set_statements, start_flink
from .nexmark import steady_usage
from .results import Comparison, Part, Usage
from .settings import Settings

ROWS = 400_000
LIMIT_S = 15
LISTED_SHAPES = 10
# A sample of each kind of operator, since all variants would take Flink most of an hour.
FLINK_QUERIES = (
    r"^(scan|decimal-arithmetic|regexp|convert-tz|json-value|json-object|count-distinct|last-value|listagg|tumble|hop-600-slices|hop-distinct|session"
    r"|moving-max|lag|top-n|top-10-of-counts|last-row|join-int-bigint|join-with-aggregate|interval-join|match-previous)"
    r"(/append)?(/uniform)?(/spread)?$"
)


def rows_file(settings: Settings, rows: int) -> Path:
    path = settings.directory / f"everyday-{rows}.csv"
    if not path.exists():
        generate(path, rows)
    return path


def usage(settings: Settings, engine: Engine, query: str) -> Usage:
    def run(rows: int) -> Usage:
        script = f"{set_statements({})}{TABLES.format(path=rows_file(settings, rows))}CREATE TABLE results WITH ('connector' = 'blackhole') AS {query};"
        return engine.run(script, limit_s=LIMIT_S)

    return steady_usage(engine, run, settings.scaled(ROWS), settings.runs)


def measure(settings: Settings, report: Callable[[Comparison], None]) -> str:
    selected = {name: query for name, query in queries() if name.startswith("scan/") or settings.selects(name)}
    with start_flink(settings) as flink:
        # The first query would otherwise pay for warming up the runtime.
        usage(settings, flink, selected["scan/updating"])
        for name, query in selected.items():
            theirs = usage(settings, flink, query) if re.search(settings.flink_everyday, name) else None
            report(Comparison(name, settings.scaled(ROWS), usage(settings, Streamkeeper(settings), query), theirs))
        return flink.version


def scans(part: Part) -> dict[str, float]:
    """The CPU time of each variant as a multiple of a scan of its input."""
    seconds = {row.query: row.ours.cpu_s for row in part.comparisons if not row.ours.error}
    return {name: taken / seconds["scan/updating" if "/updating" in name else "scan/append"] for name, taken in seconds.items()}


def slowest_shapes(costs: dict[str, float]) -> str:
    """Lists the most expensive shapes that have a variant above the limit, each with its largest cost."""
    worst = {name.split("/")[0]: cost for name, cost in sorted(costs.items(), key=lambda item: item[1]) if cost > MAX_SCANS}
    return ", ".join(f"`{shape}` ({cost:.1f})" for shape, cost in sorted(worst.items(), key=lambda item: -item[1])[:LISTED_SHAPES])


def describe(part: Part) -> list[str]:
    costs, compared = scans(part), [row for row in part.comparisons if row.theirs]
    slowest = slowest_shapes(costs)
    rows = [
        [row.query.split("/")[0] if re.search(FLINK_QUERIES, row.query) else row.query, markdown.cpu(row.ours)]
        + [f"{costs[row.query]:.1f}" if row.query in costs else markdown.MISSING, markdown.cpu(row.theirs), markdown.ratio(row)]
        for row in compared
    ]
    return [
        markdown.paragraph(f"""`benches/everyday/queries.tsv` has query shapes for every kind of operator. They run with uniform keys, few keys, a hot key
            and many ties, over append-only and updating input, on {part.comparisons[0].rows:,} CSV rows without checkpoints. The median of the
            {len(part.comparisons)} variants costs as much CPU time as {statistics.median(costs.values()):.1f} scans of its input, and
            {sum(cost <= MAX_SCANS for cost in costs.values())} cost at most {MAX_SCANS:g}.
            {f"The most expensive variants belong to {slowest}." if slowest else ""}"""),
        markdown.paragraph(f"""{part.other_engine} ran {len(compared)} variants, with the method of Nexmark above, and a limit of {LIMIT_S} s for each.
            Results are not compared here. {markdown.ratio_summary(part)}"""),
        markdown.table(["query", "CPU s", "scans", "Flink: CPU s", "CPU ratio"], rows),
        markdown.bullets(*markdown.failures(part)),
    ]
