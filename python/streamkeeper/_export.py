"""Converts a result's Arrow table to pandas, Python values, Parquet and CSV.

Invariant: every value is preserved, or the error names its column.
"""

from __future__ import annotations

import contextlib
import datetime
import decimal
import importlib
import json
import os
import uuid
from typing import TYPE_CHECKING, Any

import pyarrow as pa
from pyarrow import types

from ._errors import Error

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import ModuleType

    import pandas

_EPOCH = datetime.datetime(1970, 1, 1)
# The units of timestamps that `datetime` can hold.
_TICKS = {"s": datetime.timedelta(seconds=1), "ms": datetime.timedelta(milliseconds=1), "us": datetime.timedelta(microseconds=1)}


def require(package: str, method: str) -> ModuleType:
    """Imports an optional dependency."""
    try:
        return importlib.import_module(package)
    except ModuleNotFoundError as error:
        if error.name != package:
            raise
        message = f"{method} needs {package}: run `pip install {package}`, or use .arrow() or .fetchall()"
        raise ModuleNotFoundError(message, name=package) from None


def python_values(name: str, column: pa.Array | pa.ChunkedArray) -> list[Any]:
    """The column's values as Python objects."""
    try:
        return _to_list(column)
    except (ValueError, OverflowError) as error:
        message = f"cannot convert column `{name}` to Python values: {error}; use .arrow(), or CAST the column to STRING"
        raise Error(message) from error


def _to_list(column: pa.Array | pa.ChunkedArray) -> list[Any]:
    """Like `to_pylist()`, which is several times slower for dates, timestamps and decimals."""
    kind = column.type
    if types.is_date32(kind):
        epoch_day, day = _EPOCH.date(), datetime.timedelta(days=1)
        return [None if days is None else epoch_day + day * days for days in column.cast(pa.int32()).to_pylist()]
    if types.is_timestamp(kind) and kind.tz is None and (tick := _TICKS.get(kind.unit)):
        return [None if ticks is None else _EPOCH + tick * ticks for ticks in column.cast(pa.int64()).to_pylist()]
    if types.is_decimal128(kind):
        return [None if text is None else decimal.Decimal(text) for text in column.cast(pa.string()).to_pylist()]
    return column.to_pylist()


def to_pandas(table: pa.Table) -> pandas.DataFrame:
    """The table as a DataFrame. Integers stay integers beside NULLs."""
    pandas = require("pandas", ".df()")
    series = [_series(pandas, name, column) for name, column in zip(table.column_names, table.columns, strict=True)]
    frame = pandas.DataFrame(dict(enumerate(series)))
    # Column names may repeat, so they cannot be the dict's keys.
    frame.columns = table.column_names
    return frame


def _series(pandas: ModuleType, name: str, column: pa.ChunkedArray) -> pandas.Series:
    if types.is_integer(column.type) and column.null_count:
        return column.to_pandas(types_mapper=lambda kind: pandas.api.types.pandas_dtype(f"Int{kind.bit_width}"))
    if types.is_nested(column.type) and any(_is_lossy_in_numpy(chunk) for chunk in column.chunks):
        return pandas.Series(python_values(name, column), dtype=object)
    # As datetime64, dates can be computed with and plotted.
    return column.to_pandas(date_as_object=False)


def _is_lossy_in_numpy(array: pa.Array) -> bool:
    """Whether Arrow's conversion of a nested value would turn NULLs into NaNs, integers into floats, or timestamps into numbers."""
    kind = array.type
    if types.is_struct(kind):
        return any(_is_lossy_in_numpy(child) for child in array.flatten())
    if types.is_map(kind):
        return _is_lossy_in_numpy(array.keys) or _is_lossy_in_numpy(array.items)
    if types.is_nested(kind):
        return _is_lossy_in_numpy(array.values)
    return types.is_timestamp(kind) or (array.null_count > 0 and (types.is_integer(kind) or types.is_floating(kind)))


@contextlib.contextmanager
def _replacing(path: str | os.PathLike[str]) -> Iterator[str]:
    """A temporary path beside `path`, which replaces it once it is complete."""
    directory, name = os.path.split(os.path.realpath(path))
    if not os.path.isdir(directory):
        message = f"cannot write {os.fspath(path)}: the directory {directory} does not exist"
        raise FileNotFoundError(message)
    if os.path.exists(path) and not os.path.isfile(path):
        # A device or a pipe must not be replaced.
        yield os.fspath(path)
        return
    temporary = os.path.join(directory, f".{uuid.uuid4().hex}-{name}")
    try:
        yield temporary
        os.replace(temporary, os.path.join(directory, name))
    finally:
        with contextlib.suppress(FileNotFoundError):
            os.remove(temporary)


def write_parquet(table: pa.Table, path: str | os.PathLike[str]) -> None:
    """Writes a Parquet file."""
    from pyarrow import parquet

    if repeated := [name for name in table.column_names if table.column_names.count(name) > 1]:
        message = f"cannot write Parquet: several columns are named `{repeated[0]}`; rename them with AS"
        raise Error(message)
    with _replacing(path) as temporary:
        parquet.write_table(table, temporary)


def write_csv(table: pa.Table, path: str | os.PathLike[str]) -> None:
    """Writes a CSV file with a header, compressed if its extension says so. Formulas are escaped."""
    from pyarrow import csv

    columns = [_for_csv(name, column) for name, column in zip(table.column_names, table.columns, strict=True)]
    names = _without_formulas(pa.array(table.column_names, pa.string())).to_pylist()
    with _replacing(path) as temporary, pa.output_stream(temporary) as stream:
        csv.write_csv(pa.table(columns, names=names), stream)


def _for_csv(name: str, column: pa.ChunkedArray) -> pa.Array | pa.ChunkedArray:
    """Arrow's CSV writer rejects nested values and bytes, and writes durations as bare numbers."""
    if types.is_string(column.type) or types.is_large_string(column.type):
        return _without_formulas(column)
    if not (types.is_nested(column.type) or types.is_binary(column.type) or types.is_duration(column.type)):
        return column
    return pa.array([None if value is None else _as_text(value) for value in python_values(name, column)], pa.string())


def _without_formulas(texts: pa.Array | pa.ChunkedArray) -> pa.Array | pa.ChunkedArray:
    """Puts an apostrophe before each text that a spreadsheet would run. Dashes, numbers and telephone numbers stay."""
    from pyarrow import compute

    may_run = compute.match_substring_regex(texts, r"(?s)^\s*([=@].|[+-])")
    is_inert = compute.match_substring_regex(texts, r"^\s*[+-]([0-9 .,()]*|-*)$")
    escaped = compute.utf8_replace_slice(texts, 0, 0, "'")
    return compute.if_else(compute.and_not(may_run, is_inert), escaped, texts)


def _as_text(value: object) -> str:
    if isinstance(value, (list, dict)):
        return json.dumps(value, ensure_ascii=False, default=_as_text)
    if isinstance(value, datetime.timedelta) and value < datetime.timedelta(0):
        return f"-{-value}"
    return value.hex() if isinstance(value, bytes) else str(value)
