"""Runs the records `statement` and `query` of a sqllogictest file, for test runs that cannot build the standard runner."""

import re
from pathlib import Path
from typing import Any

from harness.checks import expect


def run_record(connection: Any, lines: list[str]) -> None:
    import psycopg
    kind, mode, *argument = lines[0].split(maxsplit=2)
    body, _, rows = "\n".join(lines[1:]).partition("\n----")
    try:
        cursor = connection.execute(body, prepare=False)
    except psycopg.Error as error:
        if mode != "error" or not re.search("".join(argument), str(error)):
            raise
        return
    expect(f"{body} succeeds", mode != "error", True)

    if mode == "count":
        expect(body, cursor.rowcount, int(argument[0]))
    if kind == "query":
        result = cursor.pgresult
        values = [[result.get_value(row, column) for column in range(result.nfields)] for row in range(result.ntuples)]
        found = [" ".join("NULL" if value is None else value.decode() or "(empty)" for value in row) for row in values]
        expect(body, sorted(found) if argument == ["rowsort"] else found, rows.strip("\n").splitlines())


def run(connection: Any, path: Path) -> None:
    for record in path.read_text().split("\n\n"):
        if lines := [line for line in record.splitlines() if not line.startswith("#")]:
            run_record(connection, lines)
