"""Nexmark at a parallelism above 1, where both engines also pay for partitioning and exchanging rows."""

from __future__ import annotations

from collections.abc import Callable

from . import markdown, nexmark
from .results import Comparison, Part
from .settings import Settings

PARALLELISM = 4


def measure(settings: Settings, report: Callable[[Comparison], None]) -> str:
    return nexmark.measure(settings, report, PARALLELISM)


def describe(part: Part) -> list[str]:
    return [
        markdown.paragraph(f"""The method is the same, at parallelism {PARALLELISM}. Results are compared at parallelism 1.
            {markdown.ratio_summary(part)}"""),
        markdown.flink_table(part),
        markdown.bullets(*nexmark.tuning_notes(part), *markdown.failures(part)),
    ]
