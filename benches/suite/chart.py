"""Draws the results of the parts `production` and `live` as SVG: the CPU ratio and the memory of each query."""

from __future__ import annotations

from .live import EXACTLY_ONCE, RATES
from .results import Comparison, Part

WIDTH, TOP, ROW_HEIGHT = 860, 74, 19
# The left edge of each panel, and the length of its longest bar.
RATIO_X, MEMORY_X, BAR_LENGTH = 72, 490, 270
STYLE = """
text { font: 12px Inter, system-ui, sans-serif; fill: #1f2430 } .title { font-size: 14px; font-weight: 600 } .dim { fill: #5d6879 }
.card { fill: #fff; stroke: #dfe3ea } .ours { fill: #2456c9 }
@media (prefers-color-scheme: dark) {
  text { fill: #e4e7ee } .dim { fill: #9ca7b8 }
  .card { fill: #20242d; stroke: #353b47 } .ours { fill: #8ab0ff }
}
"""


def text(x: float, y: float, content: str, css: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" class="{css}">{content}</text>'


def bar(x: float, y: float, length: float, css: str) -> str:
    return f'<rect x="{x:.0f}" y="{y:.0f}" width="{length:.1f}" height="12" rx="2" class="{css}"/>'


def draw(backlog: Part, live: Part | None) -> str:
    # Each row has its label. The live rows follow those of the backlog, after a heading.
    rows: list[tuple[str, Comparison | None]] = [(row.query, row) for row in backlog.comparisons]
    for rate in sorted(RATES):
        if at_rate := [row for row in (live.comparisons if live else []) if row.query.endswith(f"/{EXACTLY_ONCE}/{rate}")]:
            rows += [(f"Live, at {rate:,} rows/s", None), *((row.query.split("/")[0], row) for row in at_rate)]

    ratio_scale = BAR_LENGTH / max(row.ratio or 1 for _, row in rows if row)
    memory_scale = BAR_LENGTH / max(max(row.ours.peak_mib, 1) for _, row in rows if row)
    height = TOP + ROW_HEIGHT * len(rows) + 36
    shapes = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}">',
        f"<style>{STYLE}</style>",
        f'<rect x="0.5" y="0.5" width="{WIDTH - 1}" height="{height - 1}" rx="8" class="card"/>',
        text(RATIO_X, 32, "Rows per CPU-second, as a multiple of Flink's", "title"),
        text(RATIO_X, 54, "On a backlog, without startup, warm-up and planning", "dim"),
        text(MEMORY_X, 32, "Memory in MiB", "title"),
        text(MEMORY_X, 54, "the peak resident sets of all Streamkeeper processes", "dim"),
        text(RATIO_X, height - 14, f"Nexmark from Kafka to Kafka, exactly-once, on two TaskManagers; {backlog.other_engine}.", "dim"),
    ]
    for index, (label, row) in enumerate(rows):
        y = TOP + ROW_HEIGHT * index
        if row is None:
            shapes.append(text(RATIO_X, y + 11, label, "dim"))
            continue
        shapes.append(text(20, y + 10, label))
        if row.ratio is None or row.theirs is None:
            failed = [name for name, usage in [("Streamkeeper", row.ours), ("Flink", row.theirs)] if usage and (usage.error or usage.timed_out)]
            shapes.append(text(RATIO_X, y + 10, f"{' and '.join(failed)} cannot run it", "dim"))
            continue
        memory = row.ours.peak_mib
        shapes += [
            bar(RATIO_X, y, row.ratio * ratio_scale, "ours"),
            text(RATIO_X + row.ratio * ratio_scale + 6, y + 10, f"{row.ratio:.1f}×"),
            bar(MEMORY_X, y, memory * memory_scale, "ours"),
            text(MEMORY_X + memory * memory_scale + 6, y + 10, f"{memory:,.0f}"),
        ]
    return "\n".join([*shapes, "</svg>\n"])
