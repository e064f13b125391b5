"""Computes a pipeline's result with PostgreSQL from the final source rows, and compares a sink's rows with it."""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

from harness.pipelines.histories import EVENT_PREFIX, SourceRow, final_rows
from harness.pipelines.pipeline import Pipeline, Table
from harness.pipelines.queries import VOLATILE_EXPRESSIONS

# Stands for any tag that is not NULL and cannot be predicted.
ANY_TAG = "*"
MAX_REPORTED_ROWS = 8
Row = tuple[int | str | None, ...]


def normalized(rows: Iterable[Sequence]) -> Counter[Row]:
    def value(cell: Any) -> int | str | None:
        if isinstance(cell, str):
            return cell if cell.startswith(EVENT_PREFIX) else ANY_TAG
        return None if cell is None else int(cell)

    return Counter(tuple(map(value, row)) for row in rows)


def table_definition(table: Table) -> str:
    # The first row only declares the types, also of an empty table.
    rows = ["(0, 0, 0, 0, 0, '')"]
    for row, event in final_rows(table.history).items():
        cells = ", ".join("NULL" if cell is None else str(cell) for cell in row)
        rows.append(f"({cells}, '{event if table.kind.exposes_event else ANY_TAG}')")
    return f"{table.name} ({', '.join(SourceRow._fields)}, meta) AS (VALUES {', '.join(rows)} OFFSET 1)"


def expected_rows(database: Any, pipeline: Pipeline) -> Counter[Row]:
    # Without MATERIALIZED, PostgreSQL can fold a FULL JOIN's condition into one that it does not support.
    query = pipeline.query().replace(" AS (SELECT", " AS MATERIALIZED (SELECT")
    for expression in VOLATILE_EXPRESSIONS:
        query = query.replace(expression, f"'{ANY_TAG}'::text")
    return normalized(database.execute(f"WITH {', '.join(map(table_definition, pipeline.tables))} SELECT * FROM ({query}) result"))


def difference(expected: Counter[Row], actual: Counter[Row], key_width: int | None, allows_duplicate_keys: bool) -> str | None:
    """Describes how the sink's rows are wrong. Of several result rows with the same sink key, the sink may hold any one."""
    problems = {"unexpected rows": list(actual - expected)}
    if key_width is None:
        problems["missing rows"] = list(expected - actual)
    else:
        keys = Counter(row[:key_width] for row in actual.elements())
        correct_keys = {row[:key_width] for row in actual & expected}
        problems["missing rows"] = [row for row in expected if row[:key_width] not in correct_keys]
        if not allows_duplicate_keys:
            problems["duplicate keys"] = [key for key, count in keys.items() if count > 1]
    return "; ".join(f"{len(rows)} {name}: {rows[:MAX_REPORTED_ROWS]}" for name, rows in problems.items() if rows) or None
