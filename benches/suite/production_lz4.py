"""The part `production` with topics that are compressed with LZ4, for the queries of the part `live`."""

from __future__ import annotations

from collections.abc import Callable

from . import live, markdown, production
from .results import Comparison, Part
from .settings import Settings


def measure(settings: Settings, report: Callable[[Comparison], None]) -> str:
    return production.measure(settings, report, live.QUERIES, compression="lz4")


def describe(part: Part) -> list[str]:
    return [
        markdown.paragraph(f"""The method is the same, but the input and output topics are compressed with LZ4. The padding of the column `extra`
            repeats itself, so it compresses well. {markdown.ratio_summary(part)} {markdown.build_note(part)}"""),
        markdown.flink_table(part),
        markdown.bullets(*production.checkpoint_mismatches(part), *markdown.failures(part)),
    ]
