"""The result of a query: fetches its rows on demand, and retains them for later calls.

Invariant: a call that returns all rows never returns fewer without an error or a warning.
"""

from __future__ import annotations

import itertools
import time
import weakref
from typing import TYPE_CHECKING

import pyarrow as pa

from . import _display, _export
from ._errors import Error, warn
from ._progress import Waiting
from ._row import Row, make_rows

if TYPE_CHECKING:
    import os
    from collections.abc import Callable, Iterator
    from typing import Self

    import pandas
    import polars

    from ._process import Process

_SHOWN_ROWS = 20
# A displayed result with fewer rows than this is counted exactly.
_PREVIEW_ROWS = 10_000
# How long a display waits for more rows after the first.
_PREVIEW_TIMEOUT_S = 2.0
# A loop retains the rows that it has passed up to this size, and then streams them in constant memory.
_MAX_RETAINED_BYTES = 256 << 20
# The schema metadata key that marks a changelog, whose first column holds the row kinds.
_CHANGES = b"streamkeeper.changes"


class Result:
    """The rows of a query. They are fetched when needed, and can be read repeatedly."""

    def __init__(self, process: Process, *keep: object) -> None:
        self._process = process
        # The query's input files, which exist as long as these objects.
        self._keep = keep
        self._batches: list[pa.RecordBatch] = []
        # The number of batches before `_batches`, including those of earlier results of the script.
        self._dropped = 0
        self._is_streamed = False
        self._received = 0
        self._received_bytes = 0
        self._has_ended = False
        self._is_cancelled = False
        self._failure: Error | None = None
        self._finalizer = weakref.finalize(self, process.stop)
        with Waiting(lambda: process.progress):
            self._reader = process.next_stream()
        if self._reader is None:
            self._end()
        self.schema: pa.Schema = self._reader.schema if self._reader else pa.schema([])

    def _end(self) -> None:
        self._has_ended = True
        self._finalizer.detach()
        self._keep = ()

    @property
    def columns(self) -> list[str]:
        """The column names."""
        return self.schema.names

    @property
    def notes(self) -> list[str]:
        """Notes about the query, such as the format and the column types that were inferred for each file."""
        return self._process.notes

    def close(self) -> None:
        """Cancels the query if it is still running."""
        self._is_cancelled |= not self._has_ended
        self._finalizer()
        self._end()
        self._process.issue_warnings()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _fetch(self, before_read: Callable[[], None] = lambda: None) -> bool:
        """Appends the next batch; returns false at the end."""
        if self._failure:
            raise self._failure
        while not self._has_ended and self._reader is not None:
            before_read()
            try:
                batch = self._read(self._reader)
            except Error as error:
                self._failure = error
                self._end()
                raise
            except BaseException:
                self.close()
                raise
            if batch is not None:
                self._batches.append(batch)
                self._received += batch.num_rows
                self._received_bytes += batch.nbytes
                self._process.issue_warnings()
                return True
        return False

    def _read(self, reader: pa.RecordBatchStreamReader) -> pa.RecordBatch | None:
        """The next batch; `None` at the end of a stream."""
        try:
            return reader.read_next_batch()
        except StopIteration:
            pass
        except (pa.ArrowInvalid, OSError):
            self._process.fail()
        if following := self._process.next_stream():
            # Of a script with several results, the last one counts, as in other notebooks.
            self._drop_batches()
            self._reader, self.schema, self._received, self._received_bytes, self._is_streamed = following, following.schema, 0, 0, False
        else:
            self._end()
        return None

    def _drop_batches(self) -> None:
        self._dropped += len(self._batches)
        self._batches = []

    def _waiting(self) -> Waiting:
        return Waiting(lambda: f"{self._received:,} rows  {self._process.progress}")

    def _check_retained(self) -> None:
        if self._is_streamed and not self._process.is_unbounded:
            message = (
                f"the result is larger than {_MAX_RETAINED_BYTES >> 20} MiB, so the loop over it did not retain its rows: "
                "run the query again, or call .arrow() before the loop"
            )
            raise Error(message)

    def _check_bounded(self, call: str) -> None:
        if self._process.is_unbounded and not self._has_ended:
            message = f"{call} needs all rows, but the query is unbounded: iterate over it, or add a LIMIT"
            raise TypeError(message)

    def _fetch_all(self, call: str) -> None:
        with self._waiting():
            # A later query of the script may be the unbounded one.
            while self._fetch(before_read=lambda: self._check_bounded(call)):
                pass
        if self._is_cancelled:
            # Warning kind: chosen, by cancelling.
            warn("the query was cancelled before its end, so rows may be missing")

    def _table(self, call: str) -> pa.Table:
        self._check_retained()
        self._fetch_all(call)
        return pa.Table.from_batches(self._batches, schema=self.schema)

    def arrow(self) -> pa.Table:
        """All rows as an Arrow table. Like each call that needs all rows, it raises `TypeError` for an unbounded query."""
        return self._table("arrow()")

    def df(self) -> pandas.DataFrame:
        """All rows as a pandas DataFrame. An integer column with NULLs has a nullable dtype, such as `Int64`."""
        return _export.to_pandas(self._table("df()"))

    def pl(self) -> polars.DataFrame:
        """All rows as a Polars DataFrame."""
        return _export.require("polars", ".pl()").from_arrow(self._table("pl()"))

    def fetchall(self) -> list[Row]:
        """All rows as a list of tuples."""
        return list(itertools.chain.from_iterable(map(_rows, self._table("fetchall()").to_batches())))

    def write_parquet(self, path: str | os.PathLike[str]) -> None:
        """Writes all rows to a Parquet file. An existing file is replaced only if the query succeeds."""
        _export.write_parquet(self._table("write_parquet()"), path)

    def write_csv(self, path: str | os.PathLike[str]) -> None:
        """Writes all rows to a CSV file with a header. An existing file is replaced only if the query succeeds."""
        _export.write_csv(self._table("write_csv()"), path)

    def __len__(self) -> int:
        """The number of rows. Raises `TypeError` for an unbounded query, as other objects without a length do."""
        self._fetch_all("len()")
        return self._received

    def __bool__(self) -> bool:
        """Always true, so that testing a result does not run its query to the end."""
        return True

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        """The Arrow PyCapsule stream protocol, through which DuckDB, Polars and others read the result."""
        return self._table("the conversion to Arrow").__arrow_c_stream__(requested_schema)

    def __iter__(self) -> Iterator[Row]:
        """The rows as they arrive. A loop starts at the first row; over an unbounded query, after the rows that earlier loops fetched."""
        self._check_retained()
        position = 0
        while True:
            if position < self._dropped:
                self._check_retained()
                position = self._dropped
            if position - self._dropped < len(self._batches):
                batch = self._batches[position - self._dropped]
                position += 1
                yield from _rows(batch)
            elif not self._fetch():
                return
            elif self._process.is_unbounded or self._received_bytes > _MAX_RETAINED_BYTES:
                batch = self._batches[-1]
                self._drop_batches()
                self._is_streamed, position = True, self._dropped
                yield from _rows(batch)

    def _preview(self, rows: int) -> tuple[pa.Table, str]:
        """The first rows, and a footer with the row count."""
        deadline = None
        with self._waiting():
            while self._received < max(_PREVIEW_ROWS, rows) and not self._has_ended:
                if deadline and not self._process.has_output(deadline - time.monotonic()):
                    break
                if self._fetch() and self._batches[-1].num_rows:
                    deadline = deadline or time.monotonic() + _PREVIEW_TIMEOUT_S
        if self._failure:
            raise self._failure
        table = pa.Table.from_batches(self._batches, schema=self.schema).slice(0, rows)
        count = f"{self._received:,} rows"
        if not self._has_ended:
            return table, f"the first {table.num_rows} of more than {count}"
        footer = count if table.num_rows == self._received else f"the first {table.num_rows} of {count}"
        return table, f"{footer} before the query was cancelled" if self._is_cancelled else footer

    def show(self, rows: int = _SHOWN_ROWS) -> None:
        """Prints the first rows."""
        print(self._text(rows))

    def _text(self, rows: int = _SHOWN_ROWS) -> str:
        return _display.as_text(*self._preview(rows)) if self.columns else "Done"

    __repr__ = _text

    def _repr_html_(self) -> str | None:
        return _display.as_html(*self._preview(_SHOWN_ROWS)) if self.columns else None


def _rows(batch: pa.RecordBatch) -> Iterator[Row]:
    names = tuple(batch.schema.names)
    columns = [_export.python_values(name, column) for name, column in zip(names, batch.columns, strict=True)]
    if _CHANGES in (batch.schema.metadata or {}):
        kinds, *columns = columns
        return make_rows(names[1:], zip(*columns, strict=True), kinds)
    return make_rows(names, zip(*columns, strict=True))
