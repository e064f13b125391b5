"""Computes what a sink and the dead-letter table must hold while the sources have bad values.

A row whose expression fails is absent from the result. A key that the sink rejects holds an earlier row, or none. Each row that
is bad now has a dead letter, and each dead letter is of a row that was bad at some time.
"""

import json
import re
from collections import Counter
from dataclasses import dataclass, field, replace
from typing import Any

from harness.job_histories.history import Hazard
from harness.job_histories.versions import CHECKED_COLUMN, CHECKED_TABLE, MIN_BAD_VALUE, Query
from harness.pipelines.histories import EVENT_PREFIX, Change, final_rows
from harness.pipelines.oracle import Row, difference, expected_rows, normalized
from harness.pipelines.pipeline import Table
from harness.pipelines.sinks import Sink


@dataclass(frozen=True)
class Expectation:
    rows: Counter[Row]
    # The sink may hold any valid row, or none, for these keys.
    rejected_keys: set[Row] = field(default_factory=set)
    # For each row that must fail in any plan, the columns that identify its dead letter.
    bad_rows: list[dict[str, int]] = field(default_factory=list)

    def sink_difference(self, sink: Sink) -> str | None:
        def compared(rows: Counter[Row]) -> Counter[Row]:
            return Counter({row: count for row, count in rows.items() if row[:sink.key_width] not in self.rejected_keys})

        return difference(compared(self.rows), compared(normalized(sink.rows())), sink.key_width, sink.allows_duplicate_keys)

    def missing_letters(self, letters: list[dict]) -> list[dict[str, int]]:
        """Each bad row needs a letter of its own."""
        if not self.bad_rows:
            return []

        unmatched = [json.loads(letter["row_data"]) for letter in letters]
        missing = []
        for bad_row in self.bad_rows:
            if matches := [row for row in unmatched if bad_row.items() <= row.items()]:
                unmatched.remove(matches[0])
            else:
                missing.append(bad_row)
        return missing


def is_letter_of_bad_row(letter: dict, hazard: Hazard | None) -> bool:
    if not hazard or letter["stage"] != hazard.stage or not letter["error_message"]:
        return False

    row = letter["row_data"] or ""
    if '"$' in row:
        return False
    if hazard is Hazard.DECODING:
        return (row.startswith("?") or "NaN" in row) and bool(letter["source_position"])
    if hazard is Hazard.NOT_NULL:
        return json.loads(row).get(CHECKED_COLUMN) is None
    if hazard is Hazard.SINK_CONSTRAINT:
        return (json.loads(row).get(CHECKED_COLUMN) or 0) >= MIN_BAD_VALUE
    return any(int(number) >= MIN_BAD_VALUE for number in re.findall(r'":\s*(\d+)', row))


def expectation(database: Any, query: Query, tables: list[Table], hazard: Hazard | None, cast: str) -> Expectation:
    rows = expected_rows(database, query.pipeline(tables))
    width = len(query.key)
    bad_rows = Counter({row: count for row, count in rows.items() if (row[width] or 0) >= MIN_BAD_VALUE})

    def with_value(row: Row, value: int | None) -> Row:
        return (*row[:width], value, *row[width + 1:])

    match hazard:
        case Hazard.INPUT_EXPRESSION if cast == "CAST":
            checked, = (table for table in tables if table.name == CHECKED_TABLE)
            bad_inputs = [row for row in final_rows(checked.history) if row.code + row.fk + row.v >= MIN_BAD_VALUE]
            valid = replace(checked, history=checked.history + [Change(row, None, EVENT_PREFIX) for row in bad_inputs])
            valid_rows = expected_rows(database, query.pipeline([valid if table is checked else table for table in tables]))
            # If the row does not affect the result, another filter may drop it first.
            return Expectation(valid_rows, bad_rows=[{"code": row.code, "fk": row.fk, "v": row.v} for row in bad_inputs if valid_rows != rows])
        case Hazard.OUTPUT_EXPRESSION if cast == "CAST":
            # The optimizer chooses the columns of these letters, but distinct values have distinct inputs.
            return Expectation(rows - bad_rows, bad_rows=[{} for _ in {row[width] for row in bad_rows}])
        case Hazard.OUTPUT_EXPRESSION:
            return Expectation(rows - bad_rows + Counter(with_value(row, None) for row in bad_rows.elements()))
        case Hazard.NOT_NULL | Hazard.SINK_CONSTRAINT:
            rejected_keys = {row[:width] for row in bad_rows}
            # A valid row with the same key can hide a bad one from the sink.
            failing_keys = rejected_keys - {row[:width] for row in rows - bad_rows}
            if hazard is Hazard.NOT_NULL:
                rows = Counter(with_value(row, row[width] or 0) for row in rows.elements())
            return Expectation(rows, rejected_keys, [{f"k{index}": value for index, value in enumerate(key)} for key in failing_keys])
        case _:
            return Expectation(rows)
