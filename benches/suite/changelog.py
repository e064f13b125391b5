"""Reduces an engine's output to its final rows, and compares those of two engines."""

from __future__ import annotations

import csv
import sys
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

from .results import DIFFERENT, SAME

PRINT_SINK = "'connector' = 'print'"
Rows = Counter[str]


def apply_changes(lines: Iterable[str], key: tuple[int, ...] = ()) -> Rows:
    """The table that a print sink's lines leave. With key columns, the changes may be upserts."""
    changes: Iterable[tuple[bool, str]] = ((line[0] == "+", line.rstrip()[3:-1]) for line in lines if line[:3] in ("+I[", "+U[", "-U[", "-D["))
    if key:
        latest = {tuple(row.split(", ")[column] for column in key): (is_added, row) for is_added, row in changes}
        return Counter(row for is_added, row in latest.values() if is_added)
    rows: Rows = Counter()
    for is_added, row in changes:
        rows[row] += 1 if is_added else -1
    # A negative count stays, so that a retraction of a missing row is a difference.
    return Counter({row: count for row, count in rows.items() if count})


def printed_rows(path: Path, key: tuple[int, ...] = ()) -> Rows:
    with path.open() as lines:
        return apply_changes(lines, key)


def committed_rows(directory: Path) -> Rows:
    """The rows of a file sink's visible CSV files, each with its partition."""
    rows: Rows = Counter()
    for path in directory.rglob("[!._]*"):
        if path.is_file():
            with path.open() as lines:
                rows.update(", ".join([str(path.parent.relative_to(directory)), *fields]) for fields in csv.reader(lines))
    return rows


def compare(query: str, ours: Rows, theirs: Rows) -> str:
    """Two empty results prove nothing, so they count as different."""
    if ours and dict(ours) == dict(theirs):
        return SAME
    for engine, rows, extra in [("Streamkeeper", ours, ours - theirs), ("the other engine", theirs, theirs - ours)]:
        print(f"{query}: {extra.total()} of {rows.total()} rows only in {engine}: {sorted(extra)[:2]}", file=sys.stderr)
    return DIFFERENT
