"""Converts a column of pandas, Polars, Arrow or Python values to an Arrow type that has a SQL type.

Invariant: a conversion preserves every value, or raises one of `CONVERSION_ERRORS`. It never rounds or truncates.
"""

from __future__ import annotations

import datetime
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

CONVERSION_ERRORS = (pa.ArrowException, TypeError, ValueError, OverflowError)

_MAX_PRECISION = 38
# Extension types whose storage does not show their values, with the remedy.
_OPAQUE_EXTENSIONS = {
    "pandas.period": "convert it with .dt.to_timestamp() or .astype(str)",
    "pandas.interval": "use its .array.left and .array.right, or convert it with .astype(str)",
    "arrow.uuid": "convert its values to strings",
}


def convert(column: Any) -> pa.ChunkedArray:
    """The column as the engine reads it."""
    array = _to_arrow(column)
    chunks = array.chunks if isinstance(array, pa.ChunkedArray) else [array]
    # Arrow can write a corrupt stream for an empty slice.
    chunks = [chunk for chunk in chunks if len(chunk)]
    return pa.chunked_array([_readable(chunk) for chunk in chunks or [pa.nulls(0, array.type)]])


def library_of(value: object) -> str:
    """The package that defines the value's class, or `pandas` or `polars` for a subclass of theirs."""
    packages = [each.__module__.partition(".")[0] for each in type(value).__mro__]
    return next((package for package in packages if package in ("pandas", "polars")), packages[0])


def _to_arrow(column: Any) -> pa.Array | pa.ChunkedArray:
    if isinstance(column, (pa.Array, pa.ChunkedArray)):
        return column
    library = library_of(column)
    if library == "polars":
        return _from_polars(column)
    if library == "pandas" and hasattr(column, "sparse"):
        column = column.sparse.to_dense()
    array = pa.array(column, from_pandas=library == "pandas")
    if getattr(column, "dtype", object) == object and (types.is_temporal(array.type) or types.is_binary(array.type)):
        _check_inferred(array, column)
    return array


def _from_polars(column: Any) -> pa.Array:
    import polars

    if column.dtype == polars.Object:
        # Polars would export the addresses of the objects.
        return _to_arrow(column.to_list())
    if str(column.dtype) in ("Int128", "UInt128"):
        # Arrow has no 128-bit integers.
        return column.cast(polars.String).to_arrow().cast(pa.decimal128(_MAX_PRECISION))
    return column.to_arrow()


def _check_inferred(array: pa.Array, values: Any) -> None:
    """Arrow infers one type for Python objects, and silently drops a time of day, a zone or nanoseconds that it lacks."""
    for value, stored in zip(values, array.to_pylist(), strict=True):
        if stored is not None and isinstance(value, (datetime.date, datetime.time, datetime.timedelta, str)) and not _is_same(value, stored):
            message = f"{value!r} does not fit the type of the other values, {array.type}; convert all values to one type"
            raise ValueError(message)


def _is_same(value: object, stored: object) -> bool:
    if isinstance(value, datetime.datetime) and isinstance(stored, datetime.datetime) and value.tzinfo and stored.tzinfo:
        # An ambiguous local time is unequal to every time of another zone.
        return value.astimezone(datetime.UTC) == stored.astimezone(datetime.UTC)
    return value == stored


def _readable(array: pa.Array) -> pa.Array:
    kind = array.type
    if isinstance(kind, pa.BaseExtensionType):
        if remedy := _OPAQUE_EXTENSIONS.get(kind.extension_name):
            message = f"SQL has no type for {kind.extension_name}; {remedy}"
            raise TypeError(message)
        return array.storage.cast(pa.bool_()) if kind.extension_name == "arrow.bool8" else _readable(array.storage)
    if types.is_run_end_encoded(kind):
        return _readable(pc.run_end_decode(array))
    if types.is_dictionary(kind):
        return pa.DictionaryArray.from_arrays(array.indices, _readable(array.dictionary)) if _is_text(kind.value_type) else _decoded(array)
    if types.is_nested(kind) and not types.is_union(kind):
        return _nested(array)
    if types.is_duration(kind) or types.is_time(kind):
        return _in_milliseconds(array)
    return array.cast(_scalar_type(kind))


def _is_text(kind: pa.DataType) -> bool:
    return types.is_string(kind) or types.is_large_string(kind)


def _decoded(array: pa.DictionaryArray) -> pa.Array:
    return _plain(_readable(array.dictionary)).take(array.indices)


def _in_milliseconds(array: pa.Array) -> pa.Array:
    is_duration = types.is_duration(array.type)
    try:
        return array.cast(pa.duration("ms") if is_duration else pa.time32("ms"))
    except pa.ArrowInvalid as error:
        name, remedy = ("INTERVAL", "round it with .dt.round('ms'), or convert it to a number") if is_duration else ("TIME", "round it")
        message = f"SQL's {name} holds whole milliseconds; {remedy} ({error})"
        raise ValueError(message) from None


def _scalar_type(kind: pa.DataType) -> pa.DataType:
    if types.is_null(kind):
        # A column of NULLs needs a type, and a string compares with most others.
        return pa.string()
    if types.is_date(kind):
        return pa.date32()
    if types.is_decimal(kind):
        scale = min(max(kind.scale, 0), _MAX_PRECISION)
        return pa.decimal128(min(max(kind.precision - kind.scale, 0) + scale, _MAX_PRECISION), scale)
    if types.is_union(kind) or types.is_interval(kind):
        message = f"SQL has no type for {kind}"
        raise TypeError(message)
    return kind


def _nested(array: pa.Array) -> pa.Array:
    """Rebuilds a struct, map or list from its converted children."""
    kind, nulls = array.type, array.is_null()
    if types.is_struct(kind):
        names = [field.name for field in kind]
        if not names or len(set(names)) < len(names):
            message = f"a ROW needs at least one field, and distinct field names, but the type is {kind}"
            raise TypeError(message)
        return pa.StructArray.from_arrays([_child(child) for child in array.flatten()], names, mask=nulls)
    if types.is_map(kind):
        entries = pa.ListArray.from_arrays(pa.concat_arrays([array.offsets]), array.values, mask=nulls)
        keys, items = (_plain(_child(child)) for child in entries.flatten().flatten())
        # A null offset marks a null map.
        offsets = pc.if_else(pa.concat_arrays([nulls, pa.array([False])]), None, _offsets(entries))
        return pa.MapArray.from_arrays(offsets.cast(pa.int32()), keys, items)
    if hasattr(array, "sizes"):
        # Arrow cannot flatten a list view of dictionaries or extension types, so its values are converted first.
        offsets, sizes = (pa.concat_arrays([each]) for each in (array.offsets, array.sizes))
        items = type(array).from_arrays(offsets, sizes, _plain(_child(array.values)), mask=nulls).flatten()
    else:
        items = _child(array.flatten())
    return pa.LargeListArray.from_arrays(_offsets(array), items, mask=nulls)


def _offsets(lists: pa.Array) -> pa.Array:
    """The offsets of the lists in `lists.flatten()`."""
    lengths = pc.fill_null(pc.list_value_length(lists), 0).cast(pa.int64())
    return pa.concat_arrays([pa.array([0]), pc.cumulative_sum(lengths)])


def _child(array: pa.Array) -> pa.Array:
    child = _decoded(array) if types.is_dictionary(array.type) else _readable(array)
    if types.is_duration(child.type):
        message = "durations inside a list, struct or map are not supported; convert them to numbers"
        raise TypeError(message)
    return child


def _plain(array: pa.Array) -> pa.Array:
    """The array without views, from which Arrow cannot select, and with 32-bit offsets, which the engine requires inside a map."""
    return array.cast(_plain_type(array.type))


def _plain_type(kind: pa.DataType) -> pa.DataType:
    if types.is_large_list(kind):
        return pa.list_(_plain_type(kind.value_type))
    if types.is_struct(kind):
        return pa.struct([(field.name, _plain_type(field.type)) for field in kind])
    plain = {"large_string": pa.string(), "string_view": pa.string(), "large_binary": pa.binary(), "binary_view": pa.binary()}
    return plain.get(str(kind), kind)
