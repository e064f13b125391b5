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
    markdown,
    mirror,
    network,
    nexmark,
    nexmark_parallel,
    production,
    tpch,
    tpch_changelog,
    unbounded,
)
from .results import Part
from .settings import HERE, ROOT

PARTS = {"production": production, "nexmark": nexmark, "kafka": kafka, "functions": functions, "everyday": everyday, "dbsp": dbsp, "backpressure": backpressure}
PARTS |= {"tpch": tpch, "tpch-changelog": tpch_changelog, "unbounded": unbounded, "network": network}
PARTS |= {"nexmark-parallel": nexmark_parallel, "flink-heap": flink_heap, "freshness": freshness, "mirror": mirror}
PARTS |= {"large-state": large_state, "latency": latency, "idle-tables": idle_tables}
RESULTS = HERE / "results.json"
PAGE, CHART, README = ROOT / "benches/README.md", ROOT / "docs/images/nexmark.svg", ROOT / "README.md"
MANUAL_PAGE = ROOT / "docs/reference/benchmark.md"
# The rows of the manual's summary: a label, a part, and the suffix of the queries that count.
WORKLOADS = [
    ("Nexmark, Kafka to Kafka on two TaskManagers", "production", ""),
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


def summary(part: Part) -> str:
    ratios, rows = markdown.ratios(part), part.comparisons
    both = [row.theirs for row in rows if row.ratio and row.theirs]
    queries = f"all {len(rows)} Nexmark queries" if len(both) == len(rows) else f"the {len(both)} of {len(rows)} Nexmark queries that both engines run"
    return f"""On {queries}, exactly-once from Kafka to Kafka, Streamkeeper processes
        **{min(ratios):.1f} to {max(ratios):.1f} times as many rows per CPU-second** as
        {part.other_engine}, with a geometric mean of **{statistics.geometric_mean(ratios):.1f}**. Its whole cluster's peak memory is at most
        {max(row.ours.peak_mib for row in rows):,.0f} MiB."""


def workload_table(parts: dict[str, Part]) -> str:
    """The manual's summary, with the builds and machines that it was measured on."""
    rows = []
    runs = set()
    for label, name, suffix in WORKLOADS:
        if name not in parts:
            continue
        part = parts[name]
        ratios = [row.ratio for row in part.comparisons if row.ratio and row.query.endswith(suffix)]
        if not ratios:
            continue

        digits = 2 if min(ratios) < 1 else 1
        extremes = f"{min(ratios):.{digits}f} to {max(ratios):.{digits}f}"
        rows.append([label, part.other_engine, str(len(ratios)), extremes, f"{statistics.geometric_mean(ratios):.{digits}f}"])
        commit = re.sub(r"Streamkeeper \S+ \((.*)\)", r"commit \1", part.environment.build)
        runs.add(f"{commit} on {part.environment.machine}")

    table = markdown.table(["workload", "beside", "queries", "ratio", "geometric mean"], rows)
    return table + "\n\n" + markdown.paragraph(f"Measured with {'; '.join(sorted(runs))}.")


def headline(parts: dict[str, Part]) -> str:
    """The production benchmark, with the means on files beside it."""
    part = parts["production"]
    lead = summary(part)
    settings = {"nexmark": "at parallelism 1", "nexmark-parallel": "at parallelism 4"}
    means = [f"{statistics.geometric_mean(markdown.ratios(parts[name])):.1f} {setting}" for name, setting in settings.items() if name in parts]
    if means:
        lead += f" On files, the mean is {', and '.join(means)}."
    return "\n\n".join([
        markdown.paragraph(lead),
        "![Streamkeeper's CPU efficiency beside Flink, and its peak memory, for each Nexmark query](docs/images/nexmark.svg)",
        markdown.paragraph(f"""The jobs ran at parallelism {production.PARALLELISM} on {production.TASK_MANAGERS} TaskManagers, on
            {part.environment.machine}. Flink had a warm JVM, Nexmark's mini-batch settings, and the faster of heap and RocksDB. Figures are
            medians of {part.environment.runs} runs, without startup and planning."""),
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
    if part := parts.get("production"):
        files |= {README: replace_blocks(README, {"headline": headline(parts)}), CHART: chart.draw(part)}
    return files
