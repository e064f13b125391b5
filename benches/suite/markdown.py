"""Formats results as Markdown."""

from __future__ import annotations

import statistics
import textwrap
from collections.abc import Iterable, Sequence

from .results import Comparison, Part, Usage

MISSING = "–"


def paragraph(text: str) -> str:
    """Wraps text as the manual does. Text that starts with `- ` is a list item."""
    words = " ".join(text.split())
    return textwrap.fill(words, 120, subsequent_indent="  " * words.startswith("- "), break_on_hyphens=False, break_long_words=False)


def bullets(*items: str) -> str:
    return "\n".join(paragraph(f"- {item}") for item in items)


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    head, *body = ("| " + " | ".join(cells) + " |" for cells in [header, *rows])
    return "\n".join([head, "|---" * len(header) + "|", *body])


def millions(rows: int) -> str:
    return f"{rows / 1e6:.3g}"


def cpu(usage: Usage | None) -> str:
    if usage is None:
        return MISSING
    return "cannot run it" if usage.error else f"{'over ' * usage.timed_out}{usage.cpu_s:.2f}"


def mib(value: float) -> str:
    return f"{value:,.0f}" if value else MISSING


def ratio(row: Comparison, digits: int = 1) -> str:
    if row.ratio is None or row.theirs is None:
        return MISSING
    return f"{'over ' * row.theirs.timed_out}{row.ratio:.{digits}f}"


def ratios(part: Part) -> list[float]:
    return [row.ratio for row in part.comparisons if row.ratio is not None]


def ratio_summary(part: Part, digits: int = 1) -> str:
    values = ratios(part)
    if not values:
        return "No query ran on both engines."
    return f"The ratio is {min(values):.{digits}f} to {max(values):.{digits}f}, with a geometric mean of {statistics.geometric_mean(values):.{digits}f}."


def build_note(part: Part) -> str:
    return "" if part.environment.is_packaged else "The binary was not the packaged one, which has link-time optimization."


def failures(part: Part) -> list[str]:
    """A sentence for each query that an engine cannot run, with its error."""
    return [
        f"{engine} cannot run {row.query}: `{usage.error.replace('`', '')}`"
        for row in part.comparisons
        for engine, usage in [("Streamkeeper", row.ours), (part.other_engine.partition(" ")[0], row.theirs)]
        if usage and usage.error
    ]


def flink_table(part: Part) -> str:
    def cells(row: Comparison) -> list[str]:
        figures = [cpu(row.ours), mib(row.ours.peak_mib), cpu(row.theirs), ratio(row)]
        return [row.query, millions(row.rows), *figures, row.check or MISSING]

    header = ["query", "M rows", "CPU s", "peak MiB", "Flink: CPU s", "CPU ratio", "results"]
    return table(header, map(cells, part.comparisons))
