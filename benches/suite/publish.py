"""Turns results into benches/README.md, the manual's summary, the chart and the README's headline.

A part's figures and its method are written together, between `<!-- NAME -->` and `<!-- /NAME -->`. A part without results
leaves its text as it is.
"""

from __future__ import annotations

import re
import statistics
from pathlib import Path

from . import (
    backpressure,
    chart,
    dbsp,
    everyday,
    flink_heap,
    freshness,
    functions,
    idle_tables,
    kafka,
    large_state,
    latency,
    live,
    live_cdc,
    markdown,
    mirror,
    network,
    nexmark,
    nexmark_parallel,
    prepared_reads,
    production,
    production_lz4,
    snapshot_cost,
    tpch,
    tpch_changelog,
    unbounded,
)
from .deployment import PARALLELISM, TASK_MANAGERS
from .inputs import nexmark_queries
from .results import Part
from .settings import HERE, ROOT

PARTS = {"live": live, "live-cdc": live_cdc, "production": production, "production-lz4": production_lz4}
PARTS |= {"nexmark": nexmark, "kafka": kafka, "functions": functions, "everyday": everyday, "dbsp": dbsp, "backpressure": backpressure}
PARTS |= {"tpch": tpch, "tpch-changelog": tpch_changelog, "unbounded": unbounded, "network": network}
PARTS |= {"nexmark-parallel": nexmark_parallel, "flink-heap": flink_heap, "freshness": freshness, "mirror": mirror, "snapshot-cost": snapshot_cost}
PARTS |= {"large-state": large_state, "latency": latency, "idle-tables": idle_tables, "prepared-reads": prepared_reads}
RESULTS = HERE / "results.json"
PAGE, CHART, README = ROOT / "benches/README.md", ROOT / "docs/images/nexmark.svg", ROOT / "README.md"
MANUAL_PAGE = ROOT / "docs/reference/benchmark.md"
# The parts whose figures the README states, if they are of the same build as the first.
README_PARTS = ["production", "live", "nexmark", "nexmark-parallel"]
# The rows of the manual's summary: a label, a part, and a text in the names of the queries that count.
WORKLOADS = [
    ("Nexmark on live streams, exactly-once", "live", f"/{live.EXACTLY_ONCE}/"),
    ("Nexmark on live streams, immediate sinks", "live", f"/{live.IMMEDIATE}/"),
    ("Nexmark on a backlog, Kafka to Kafka on two TaskManagers", "production", ""),
    ("Nexmark on a backlog, with LZ4", "production-lz4", ""),
    ("Nexmark on files", "nexmark", ""),
    ("Nexmark on files, parallelism 4", "nexmark-parallel", ""),
    ("Nexmark on Kafka, one partition", "kafka", ""),
    ("TPC-H over changelogs", "tpch-changelog", ""),
    ("TPC-H on Parquet, batch mode", "tpch", "/batch"),
    ("TPC-H on Parquet, streaming mode", "tpch", "/streaming"),
]


def section(name: str, part: Part) -> str:
    return "\n\n".join(filter(None, PARTS[name].describe(part)))


def environments(parts: dict[str, Part]) -> str:
    """A sentence for each combination of date, build and machine, which is one if the parts ran together."""
    runs: dict[str, list[str]] = {}
    for name, part in parts.items():
        runs.setdefault(f"on {part.environment.date} with {part.environment.build}, on {part.environment.machine}", []).append(name)
    sentences = []
    for run, names in runs.items():
        subject = "All parts" if len(names) == len(PARTS) else ", ".join(f"`{name}`" for name in names)
        minutes = sum(parts[name].environment.wall_s for name in names) / 60
        load = max(parts[name].environment.other_load_percent for name in names)
        sentences.append(f"{subject} ran {run}, in {minutes:.0f} min. Other processes used up to {load:.0f} % of the CPU during a part.")
    return markdown.paragraph(" ".join(sentences))


def readme_parts(parts: dict[str, Part]) -> dict[str, Part]:
    """The parts that the README may state: those that measured the same build as `production`."""
    if "production" not in parts:
        return {}
    return {name: parts[name] for name in README_PARTS if name in parts and parts[name].environment.has_build_of(parts["production"].environment)}


def backlog_summary(part: Part) -> str:
    ratios = markdown.ratios(part)
    total = len(nexmark_queries())
    queries = f"{len(ratios)} of the {total} Nexmark queries"
    if len(part.comparisons) == total:
        queries = f"all {total} Nexmark queries" if len(ratios) == total else f"the {len(ratios)} of {total} Nexmark queries that both engines run"
    return f"""On a backlog, in {queries}, exactly-once from Kafka to Kafka, Streamkeeper processes
        **{min(ratios):.1f} to {max(ratios):.1f} times as many rows per CPU-second** as
        {part.other_engine}, with a geometric mean of **{statistics.geometric_mean(ratios):.1f}**. Its whole cluster's peak memory is at most
        {max(row.ours.peak_mib for row in part.comparisons):,.0f} MiB."""


def live_summary(part: Part) -> str:
    measured = [row.query.split("/") for row in part.comparisons if row.ratio]
    rates = " and ".join(f"{rate:,}" for rate in sorted({int(rate) for _, _, rate in measured}))
    sentences = [f"On live streams of {rates} rows/s, {len({query for query, _, _ in measured})} of the queries ran beside Flink."]
    for mode, setting in [(live.EXACTLY_ONCE, "exactly-once sinks"), (live.IMMEDIATE, "immediate sinks")]:
        if ratios := markdown.ratios(live.of_mode(part, mode)):
            sentences.append(f"""With {setting}, Flink needs {min(ratios):.1f} to {max(ratios):.1f} times Streamkeeper's CPU, with a geometric mean of
                **{statistics.geometric_mean(ratios):.1f}**.""")
    if p99_ms := live.worst_p99_ms(part):
        sentences.append(f"Streamkeeper's p99 latency is then at most {p99_ms:.0f} ms.")
    return " ".join([*sentences, f"Its peak memory is at most {max(row.ours.peak_mib for row in part.comparisons):,.0f} MiB."])


def workload_table(parts: dict[str, Part]) -> str:
    """The manual's summary, with the builds and machines that it was measured on."""
    rows = []
    runs = set()
    for label, name, marker in WORKLOADS:
        if name not in parts:
            continue
        part = parts[name]
        counted = [row for row in part.comparisons if marker in row.query]
        ratios = [row.ratio for row in counted if row.ratio]
        if not ratios:
            continue

        digits = 2 if min(ratios) < 1 else 1
        extremes = f"{min(ratios):.{digits}f} to {max(ratios):.{digits}f}"
        queries = {row.query.split("/")[0] for row in counted if row.ratio}
        rows.append([label, part.other_engine, str(len(queries)), extremes, f"{statistics.geometric_mean(ratios):.{digits}f}"])
        commit = re.sub(r"Streamkeeper \S+ \((.*)\)", r"commit \1", part.environment.build)
        runs.add(f"{commit} on {part.environment.machine}")

    table = markdown.table(["workload", "beside", "queries", "ratio", "geometric mean"], rows)
    return table + "\n\n" + markdown.paragraph(f"Measured with {'; '.join(sorted(runs))}.")


def headline(parts: dict[str, Part]) -> str:
    """The figures on a backlog and on live streams, with the means on files beside them."""
    part = parts["production"]
    lead = backlog_summary(part)
    settings = {"nexmark": "at parallelism 1", "nexmark-parallel": "at parallelism 4"}
    means = [f"{statistics.geometric_mean(markdown.ratios(parts[name])):.1f} {setting}" for name, setting in settings.items() if name in parts]
    if means:
        lead += f" On files, the mean is {', and '.join(means)}."

    runs = "single runs, with Flink's state on the heap"
    if part.environment.runs > 1:
        runs = f"medians of {part.environment.runs} runs, with the faster of Flink's heap and RocksDB"
    return "\n\n".join([
        markdown.paragraph(lead),
        *([markdown.paragraph(live_summary(parts["live"]))] if "live" in parts else []),
        "![Streamkeeper's CPU efficiency beside Flink, and its peak memory, for each Nexmark query](docs/images/nexmark.svg)",
        markdown.paragraph(f"""All figures are from one build of {part.environment.build}. {markdown.build_note(part)} The jobs ran at parallelism
            {PARALLELISM} on {TASK_MANAGERS} TaskManagers, on {part.environment.machine}. Flink had a warm JVM, and Nexmark's mini-batch settings
            in exactly-once jobs. The backlog's figures are {runs}, and exclude startup and planning."""),
    ])


def replace_blocks(path: Path, blocks: dict[str, str]) -> str:
    text = path.read_text(encoding="utf-8")
    for name, content in blocks.items():
        block = re.search(rf"(?s)<!-- {name} -->\n(.*?)<!-- /{name} -->", text)
        if block is None:
            raise ValueError(f"{path} lacks the markers <!-- {name} --> and <!-- /{name} -->")
        text = f"{text[: block.start(1)]}{content}\n{text[block.end(1) :]}"
    return text


def pages(parts: dict[str, Part]) -> dict[Path, str]:
    """The contents of the files that depend on the results."""
    blocks = {name: section(name, part) for name, part in parts.items()} | ({"environment": environments(parts)} if parts else {})
    files = {PAGE: replace_blocks(PAGE, blocks), MANUAL_PAGE: replace_blocks(MANUAL_PAGE, {"summary": workload_table(parts)})}
    if stated := readme_parts(parts):
        files |= {README: replace_blocks(README, {"headline": headline(stated)}), CHART: chart.draw(stated["production"], stated.get("live"))}
    return files
