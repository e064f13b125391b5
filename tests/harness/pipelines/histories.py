"""Draws the change history of a source table. Value ranges are small, so that rows join, tie and return to earlier values."""

import random
from dataclasses import dataclass
from typing import NamedTuple

# The values of `fk`, which refers to the `id` of any table.
FOREIGN_KEYS = range(9)
VALUES = {"fk": FOREIGN_KEYS, "v": range(12), "s": [None, *range(4)]}
EVENT_PREFIX = "event"


class SourceRow(NamedTuple):
    id: int
    # Unique like `id`, but not declared as a key.
    code: int
    fk: int
    v: int
    s: int | None


@dataclass(frozen=True)
class Change:
    before: SourceRow | None
    after: SourceRow | None
    # Identifies the change. Sources expose it as a metadata column.
    event: str

    def by_key(self) -> list[Change]:
        """Splits an update of the primary key into a delete and an insert."""
        if self.before and self.after and self.before.id != self.after.id:
            return [Change(self.before, None, self.event), Change(None, self.after, self.event)]
        return [self]


def draw_history(rng: random.Random, size: int, is_insert_only: bool, changes_per_row: int = 2) -> list[Change]:
    """Returns `size` inserts, followed by arbitrary changes unless the table is insert-only."""
    rows: list[SourceRow] = []
    history: list[Change] = []

    def value(column: str) -> int | None:
        if column in VALUES:
            return rng.choice(VALUES[column])
        used = {getattr(row, column) for row in rows}
        return rng.choice([key for key in range(size + 2) if key not in used])

    for number in range(size if is_insert_only else (1 + changes_per_row) * size):
        if number < size or not rows or (len(rows) < size and rng.random() < 0.25):
            before, after = None, SourceRow(*map(value, SourceRow._fields))
        elif rng.random() < 0.12:
            before, after = history[-1].after, history[-1].before
        elif rng.random() < 0.18:
            before, after = rng.choice(rows), None
        else:
            before = rng.choice(rows)
            columns = rng.choices(SourceRow._fields, weights=[1, 1, 4, 3, 2], k=rng.randint(1, 2))
            after = before._replace(**{column: value(column) for column in columns})

        if before:
            rows.remove(before)
        if after:
            rows.append(after)
        history.append(Change(before, after, f"{EVENT_PREFIX}{number}"))
    return history


def final_rows(history: list[Change]) -> dict[SourceRow, str]:
    """Returns the remaining rows, each with the event that wrote it."""
    rows = {}
    for change in history:
        if change.before:
            del rows[change.before]
        if change.after:
            rows[change.after] = change.event
    return rows
