"""Writes DataFrames and other in-memory tables to the files that a query reads.

Invariant: a column reaches the query with its exact values. If it cannot, a query that may read it fails with the column's name.
"""

from __future__ import annotations

import collections
import os
import re
import shutil
import tempfile
import weakref
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pyarrow as pa

from ._columns import CONVERSION_ERRORS, convert, library_of

# Small enough that readers share the work.
_BATCH_ROWS = 1 << 16
# SQL that reads columns without naming them. A `*` that multiplies or counts is followed by something else.
_READS_ALL_COLUMNS = re.compile(r"\*\s*(?:,|FROM\b|/\*|--)|\bNATURAL\b|\bSUBSCRIBE\b|\bDESC(?:RIBE)?\s+`?\w+`?\s*(?:;|$)", re.IGNORECASE)


def _columns(frame: Any) -> list[tuple[str, Any]]:
    """The names and unconverted columns of a table of any library."""
    library = library_of(frame)
    if library == "pandas":
        frame = frame.to_frame() if hasattr(frame, "to_frame") else frame
        columns = [(str(name), column) for name, column in frame.items()]
        names = {name for name, _ in columns}
        levels = [(level, str(name)) for level, name in enumerate(frame.index.names) if name is not None]
        return columns + [(f"__index_level_{level}__" if name in names else name, frame.index.get_level_values(level)) for level, name in levels]
    if library == "polars":
        frame = frame.lazy().collect() if hasattr(frame, "lazy") else frame.to_frame()
        return [(column.name, column) for column in frame.get_columns()]
    if isinstance(frame, list):
        if not all(isinstance(row, Mapping) or hasattr(type(row), "as_dict") for row in frame):
            message = "its items must be dicts"
            raise TypeError(message)
        rows = [row if isinstance(row, Mapping) else type(row).as_dict(row) for row in frame]
        return [(str(name), [row.get(name) for row in rows]) for name in dict.fromkeys(name for row in rows for name in row)]
    if isinstance(frame, Mapping):
        return [(str(name), column) for name, column in frame.items()]
    table = frame.read_all() if isinstance(frame, pa.RecordBatchReader) else pa.table(frame)
    return list(zip(table.column_names, table.columns, strict=True))


def _may_read(text: str, table: str, column: str) -> bool:
    """Whether the SQL may read the column: by its name, by a wildcard, or by position after `t AS alias (a, b)`."""
    name = re.escape(column.replace("`", "``"))
    renamed = rf"\b{re.escape(table)}`?\s+(?:AS\s+)?`?\w+`?\s*\("
    return bool(_READS_ALL_COLUMNS.search(text) or re.search(rf"(?<!\w){name}(?!\w)|{renamed}", text, re.IGNORECASE))


def _to_table(name: str, frame: object, text: str) -> pa.Table:
    try:
        columns = _columns(frame)
        counts = collections.Counter(column for column, _ in columns)
        converted, failures = {}, {}
        for column, values in columns:
            if counts[column] > 1:
                failures[column] = "several columns have this name; rename them"
                continue
            try:
                converted[column] = convert(values)
            except CONVERSION_ERRORS as error:
                failures[column] = str(error)
        table = pa.table(converted)
    except CONVERSION_ERRORS as error:
        message = f"{name}: this {type(frame).__name__} is no table that a query can read: {error}"
        raise TypeError(message) from error
    for column, reason in failures.items():
        if not converted or _may_read(text, name, column):
            message = f"{name}: cannot read column `{column}`: {reason}"
            raise TypeError(message)
    return table


def _remove_unless_saved(directory: str, session_file: Path | None) -> None:
    """Deletes a query's files, unless a view of the session reads them."""
    if session_file is None or not session_file.exists() or os.path.basename(directory).encode() not in session_file.read_bytes():
        shutil.rmtree(directory, ignore_errors=True)


class Tables:
    """The tables of one query, as files and as command-line arguments. The files exist as long as this object."""

    def __init__(self, tables: Mapping[str, object], text: str, directory: str | None = None, session_file: Path | None = None) -> None:
        self.directory: str | None = None
        self.arguments: list[str] = []
        for name, table in tables.items():
            if isinstance(table, (str, os.PathLike)):
                path = os.path.abspath(table)
            else:
                if self.directory is None:
                    self.directory = tempfile.mkdtemp(prefix="streamkeeper-", dir=directory)
                    weakref.finalize(self, _remove_unless_saved, self.directory, session_file)
                path = os.path.join(self.directory, re.sub(r"\W", "_", name) + f"-{len(self.arguments)}.arrow")
                _write(_to_table(name, table, text), path)
            self.arguments += ["--table", f"{name}={path}"]


def _write(table: pa.Table, path: str) -> None:
    # Unlike Arrow's file format, its stream format allows a different dictionary in each batch.
    with pa.ipc.new_stream(path, table.schema) as writer:
        writer.write_table(table, max_chunksize=_BATCH_ROWS)
