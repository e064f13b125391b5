"""The rows of a query, in the form that somebody wants."""

from __future__ import annotations

import html
import time
import weakref
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from ._progress import Waiting

if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Self

    import pandas
    import polars

    from ._process import Process

# So many rows are drawn, and so many are fetched for that: a result with fewer is counted.
_SHOWN = 20
_FETCHED = 10_000
# Rows that never end are shown as far as they are there this long after the first.
_FIRST_S = 2.0
_CELL = 60
# In the metadata of a stream: the column that has the kinds of rows.
_CHANGES = b"streamkeeper.changes"


class Row(tuple):
    """A row: `row[0]`, `row["name"]` or `row.name`.

    `kind` is `+I`. Of a query that takes rows back and never ends, it is `+I`, `-U`, `+U` or `-D`, as in Flink.
    """

    names: tuple[str, ...]
    kind: str

    def __new__(cls, names: tuple[str, ...], values: tuple[Any, ...], kind: str = "+I") -> Self:
        row = super().__new__(cls, values)
        row.names, row.kind = names, kind
        return row

    def __getitem__(self, key: Any) -> Any:
        return super().__getitem__(self.names.index(key) if isinstance(key, str) else key)

    def __getattr__(self, name: str) -> Any:
        if name != "names" and name in self.names:
            return self[name]
        raise AttributeError(name)

    def as_dict(self) -> dict[str, Any]:
        """The values by their names."""
        return dict(zip(self.names, self, strict=True))

    def __repr__(self) -> str:
        cells = ", ".join(f"{name}={value!r}" for name, value in zip(self.names, self, strict=True))
        return f"Row({cells})" if self.kind == "+I" else f"Row({self.kind} {cells})"


class Result:
    """The rows of a query. They are fetched when they are wanted, and kept, unless they are iterated over."""

    def __init__(self, process: Process, *keep: object) -> None:
        self._process = process
        # What the query reads: it stays as long as the result.
        self._keep = keep
        self._batches: list[pa.RecordBatch] = []
        self._received = 0
        self._is_whole = False
        self._finalizer = weakref.finalize(self, process.stop)
        with Waiting(lambda: process.progress):
            self._reader = process.next_stream()
        if self._reader is None:
            self._end()
        self.schema: pa.Schema = self._reader.schema if self._reader else pa.schema([])

    def _end(self) -> None:
        self._is_whole = True
        self._finalizer.detach()
        self._keep = ()

    @property
    def columns(self) -> list[str]:
        """The names of the columns."""
        return self.schema.names

    def close(self) -> None:
        """Ends the query if it still runs."""
        self._finalizer()
        self._is_whole = True
        self._keep = ()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _fetch(self) -> pa.RecordBatch | None:
        """The next batch; None at the end."""
        if self._is_whole or self._reader is None:
            return None
        try:
            batch = self._reader.read_next_batch()
        except StopIteration:
            # A script may have several results: the last one counts, as in other notebooks.
            following = self._process.next_stream()
            if following is None:
                self._end()
                return None
            self._reader, self.schema, self._batches, self._received = following, following.schema, [], 0
            return self._fetch()
        except (pa.ArrowInvalid, OSError):
            self._is_whole = True
            self._finalizer.detach()
            self._process.fail()
        except BaseException:
            self.close()
            raise
        self._received += batch.num_rows
        return batch

    def _waiting(self) -> Waiting:
        return Waiting(lambda: f"{self._received:,} rows  {self._process.progress}")

    def arrow(self) -> pa.Table:
        """All rows as an Arrow table."""
        with self._waiting():
            while (batch := self._fetch()) is not None:
                self._batches.append(batch)
        return pa.Table.from_batches(self._batches, schema=self.schema)

    def df(self) -> pandas.DataFrame:
        """All rows as a DataFrame of pandas."""
        # A DATE is a column that can be computed with and drawn.
        return self.arrow().to_pandas(date_as_object=False)

    def pl(self) -> polars.DataFrame:
        """All rows as a DataFrame of Polars."""
        import polars

        return polars.from_arrow(self.arrow())

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        """For libraries that take Arrow's data from any other."""
        return self.arrow().__arrow_c_stream__(requested_schema)

    def __iter__(self) -> Iterator[Row]:
        """Row after row, as they come: also of a query that never ends."""
        yield from _rows(self._batches)
        while (batch := self._fetch()) is not None:
            yield from _rows([batch])

    def _first(self) -> pa.Table:
        """Enough rows to show."""
        until = None
        with self._waiting():
            while self._received < _FETCHED and not self._is_whole:
                if until and not self._process.has_output(until - time.monotonic()):
                    break
                if (batch := self._fetch()) is not None:
                    self._batches.append(batch)
                    until = until or (time.monotonic() + _FIRST_S if batch.num_rows else None)
        return pa.Table.from_batches(self._batches, schema=self.schema)

    def show(self, rows: int = _SHOWN) -> None:
        """Prints the first rows."""
        print(self._text(rows))

    def _count(self, drawn: int) -> str:
        count = f"{self._received:,}"
        if not self._is_whole:
            return f"the first {drawn} of more than {count} rows"
        return f"{count} rows" if drawn == self._received else f"the first {drawn} of {count} rows"

    def _text(self, rows: int = _SHOWN) -> str:
        if not self.columns:
            return "Done"
        names, lines = self.columns, _cells(self._first().slice(0, rows))
        widths = [max(map(len, column)) for column in zip(names, *lines, strict=True)]
        drawn = ["  ".join(map(str.ljust, line, widths)).rstrip() for line in [names, ["-" * w for w in widths], *lines]]
        return "\n".join([*drawn, f"({self._count(len(lines))})"])

    __repr__ = _text

    def _repr_html_(self) -> str | None:
        if not self.columns:
            return None
        lines = _cells(self._first().slice(0, _SHOWN))
        head = "".join(f"<th>{html.escape(name)}</th>" for name in self.columns)
        body = "".join("<tr>" + "".join(f"<td>{html.escape(cell)}</td>" for cell in line) + "</tr>" for line in lines)
        return f"<table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table><p>{self._count(len(lines))}</p>"


def _rows(batches: list[pa.RecordBatch]) -> Iterator[Row]:
    for batch in batches:
        names = tuple(batch.schema.names)
        columns = [column.to_pylist() for column in batch.columns]
        if _CHANGES in (batch.schema.metadata or {}):
            for kind, *values in zip(*columns, strict=True):
                yield Row(names[1:], tuple(values), kind)
        else:
            for row in zip(*columns, strict=True):
                yield Row(names, row)


def _cells(table: pa.Table) -> list[list[str]]:
    """Rows as texts of one line; long ones are cut."""
    return [[_cell(value) for value in row.values()] for row in _distinct(table).to_pylist()]


def _distinct(table: pa.Table) -> pa.Table:
    """Columns of a query may have the same name."""
    return table.rename_columns([str(at) for at in range(table.num_columns)])


def _cell(value: object) -> str:
    text = "NULL" if value is None else " ".join(str(value).split()) if isinstance(value, str) else str(value)
    return text if len(text) <= _CELL else text[: _CELL - 1] + "…"
