"""DataFrames and other tables as files that a query reads."""

from __future__ import annotations

import os
import re
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pyarrow as pa

if TYPE_CHECKING:
    from collections.abc import Mapping

# Small enough that readers share the work.
_BATCH_ROWS = 1 << 16


def as_arrow(frame: Any) -> pa.Table:
    """A table of any library as Arrow's."""
    if type(frame).__module__.partition(".")[0] == "pandas":
        index = getattr(frame, "index", None)
        if hasattr(frame, "to_frame"):  # A Series.
            frame = frame.to_frame()
        # An index that has a name is a column to its owner.
        named = index is not None and all(name is not None for name in index.names)
        return pa.Table.from_pandas(frame.rename(columns=str), preserve_index=named)
    if hasattr(frame, "collect") and hasattr(frame, "lazy"):  # A LazyFrame of Polars.
        frame = frame.collect()
    if isinstance(frame, pa.RecordBatchReader):
        return frame.read_all()
    if isinstance(frame, list):
        return pa.Table.from_pylist(frame)
    return pa.table(frame)


class Tables:
    """Tables of a query, by name: each a file."""

    def __init__(self, tables: Mapping[str, object], directory: str | None = None) -> None:
        self._directory: tempfile.TemporaryDirectory[str] | None = None
        self.arguments: list[str] = []
        for name, table in tables.items():
            path = os.path.abspath(table) if isinstance(table, (str, os.PathLike)) else self._write(name, table, directory)
            self.arguments += ["--table", f"{name}={path}"]

    def _write(self, name: str, table: object, directory: str | None) -> str:
        try:
            arrow = as_arrow(table)
        except (pa.ArrowException, TypeError, ValueError) as error:
            message = f"{name}: this {type(table).__name__} is no table that a query can read: {error}"
            raise TypeError(message) from error
        if self._directory is None:
            self._directory = tempfile.TemporaryDirectory(prefix="streamkeeper-", dir=directory)
        path = Path(self._directory.name, re.sub(r"\W", "_", name) + f"-{len(self.arguments)}.arrow")
        with pa.ipc.new_file(path, arrow.schema) as writer:
            writer.write_table(arrow, max_chunksize=_BATCH_ROWS)
        return str(path)
