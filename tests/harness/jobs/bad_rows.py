"""File tables, change events and a dead-letter table, for the tests of bad rows."""

import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from harness.jobs.runner import with_clause

KEY = "PRIMARY KEY (id) NOT ENFORCED"
SHORT_TIMEOUT = "SET 'table.exec.deferred-errors.timeout' = '200 ms';"
LONG_TIMEOUT = "SET 'table.exec.deferred-errors.timeout' = '5 min';"


def files(directory: str, name: str, columns: str, kind: str = "json", lines: Iterable[object] | None = None, **options: Any) -> str:
    if lines is not None:
        Path(directory, name).write_text("".join(f"{line}\n" for line in lines))
    return f"CREATE TABLE {name} ({columns}) {with_clause({'connector': 'filesystem', 'path': f'{directory}/{name}', 'format': kind} | options)};"


def policy(directory: str) -> str:
    columns = ("id STRING, stage STRING, operator_name STRING, source_table STRING, source_position STRING, row_data STRING, "
               "row_bytes BYTES, error_message STRING, failed_at TIMESTAMP(3)")
    return files(directory, "letters", columns) + "SET 'table.exec.dead-letter-table' = 'letters';"


def committed(directory: str, name: str = "letters") -> list[Any]:
    return [json.loads(line) for file in Path(directory, name).glob("part-*") for line in file.read_text().splitlines()]


def letter_ids(directory: str) -> list[Any]:
    """The first column of each dead letter's row."""
    return sorted(next(iter(json.loads(letter["row_data"]).values())) for letter in committed(directory))


def events(writes: Iterable[tuple[int, object]]) -> Iterator[str]:
    """The Debezium events of (id, v) pairs, where `...` deletes the row."""
    rows: dict[int, object] = {}
    for key, value in writes:
        before = rows.get(key)
        after = rows[key] = None if value is ... else {"id": key, "v": value}
        if before or after:
            yield json.dumps({"before": before, "after": after, "op": "c" if not before else "u" if after else "d"})


def net_rows(directory: str) -> list[tuple[Any, ...]]:
    """The rows that remain in the Debezium table `t`."""
    changes = committed(directory, "t")
    rows = [tuple(event["after"].values()) for event in changes if event["after"]]
    for event in changes:
        if event["before"]:
            rows.remove(tuple(event["before"].values()))
    return sorted(rows)
