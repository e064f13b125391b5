"""Encodes query parameters as typed JSON values, which the engine binds to the placeholders.

Invariant: this package never writes a value into SQL text.
"""

from __future__ import annotations

import datetime
import decimal
import json
import math
import numbers
import os
import re
import tempfile
import uuid
from collections.abc import Mapping, Sequence
from typing import Any

Params = Sequence[object] | Mapping[str, object]

_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_MAX_PRECISION = 38


def take_keyword(text: str, params: object, tables: dict[str, object]) -> object:
    """The parameters of a call. Removes `params=` from its keyword arguments, unless that is a table named `params`."""
    value = tables.get("params")
    if params is not None or "params" not in tables:
        return params
    if isinstance(value, Mapping):
        is_table = bool(re.search(r"\bparams\b", text)) and not any(f"${name}" in text for name in value)
    elif isinstance(value, (list, tuple)):
        is_table = bool(value) and all(isinstance(row, Mapping) for row in value)
    else:
        is_table = value is not None
    return None if is_table else tables.pop("params")


class Parameters:
    """The parameters of one query, as a private file and as command-line arguments. The file exists as long as this object."""

    def __init__(self, params: object) -> None:
        self.arguments: list[str] = []
        if params is None:
            return
        if isinstance(params, Mapping):
            values: object = {"named": {name: _checked(f"${name}", value) for name, value in params.items()}}
        elif isinstance(params, Sequence) and not isinstance(params, (str, bytes)):
            values = {"positional": [_checked(str(position), value) for position, value in enumerate(params, 1)]}
        else:
            message = f"the parameters must be a list, tuple or dict, not {type(params).__name__}; pass a table by keyword, as in orders=frame"
            raise TypeError(message)
        self._directory = tempfile.TemporaryDirectory(prefix="streamkeeper-parameters-")
        path = os.path.join(self._directory.name, "parameters.json")
        with open(path, "w") as file:
            json.dump(values, file)
        self.arguments = ["--parameters", path]


def _checked(name: str, value: object) -> object:
    try:
        return _encode(value)
    except (TypeError, ValueError) as error:
        message = f"cannot bind parameter {name}: {error}"
        raise (TypeError if isinstance(error, TypeError) else ValueError)(message) from None


def _typed(data_type: str, text: str) -> object:
    return {"typed": {"data_type": data_type, "text": text}}


def _encode(value: Any) -> object:
    if type(value).__module__ == "numpy":
        value = _from_numpy(value)
    if value is None or type(value).__name__ in ("NAType", "NaTType"):
        return "null"
    if isinstance(value, bool):
        return {"boolean": value}
    if isinstance(value, numbers.Integral):
        return {"integer": int(value)} if -(2**63) <= int(value) < 2**63 else _decimal(decimal.Decimal(int(value)))
    if isinstance(value, float):
        return _typed("DOUBLE", repr(float(value)) if math.isfinite(value) else str(decimal.Decimal(value)))
    if isinstance(value, decimal.Decimal):
        return _decimal(value)
    if isinstance(value, (str, os.PathLike, uuid.UUID)):
        text = str(value) if isinstance(value, uuid.UUID) else os.fsdecode(value)
        # Encoding rejects lone surrogates.
        return {"string": text.encode().decode()}
    if isinstance(value, (bytes, bytearray, memoryview)):
        return {"binary": value.hex()}
    if isinstance(value, (datetime.date, datetime.time, datetime.timedelta)):
        return _temporal(value)
    if isinstance(value, (list, tuple, set, frozenset, range)) or hasattr(value, "to_list"):
        return {"list": [_encode(item) for item in value]}
    message = f"SQL has no type for a {type(value).__name__}"
    raise TypeError(message)


def _from_numpy(value: Any) -> object:
    if value.ndim:
        return list(value)
    if value.dtype.kind in "mM" and isinstance(value.item(), int):
        # NumPy returns a number for units that Python's types lack.
        in_microseconds = value.astype(f"{value.dtype.kind}8[us]")
        if in_microseconds != value:
            message = f"{value} has nanoseconds; round it, or pass a pandas.Timestamp"
            raise ValueError(message)
        return in_microseconds.item()
    return value.item()


def _decimal(value: decimal.Decimal) -> object:
    _, digits, exponent = value.as_tuple()
    if isinstance(exponent, int):
        scale = max(-exponent, 0)
        precision = max(len(digits) + exponent, 0) + scale
        if precision <= _MAX_PRECISION:
            return _typed(f"DECIMAL({precision}, {scale})", f"{value:f}")
    message = f"DECIMAL holds only finite numbers of at most {_MAX_PRECISION} digits"
    raise ValueError(message)


def _temporal(value: datetime.date | datetime.time | datetime.timedelta) -> object:
    if isinstance(value, datetime.datetime):
        # A pandas.Timestamp may have nanoseconds.
        nanoseconds = getattr(value, "nanosecond", 0)
        precision = 9 if nanoseconds else 6
        if value.utcoffset() is None:
            return _typed(f"TIMESTAMP({precision})", value.isoformat(" "))
        microseconds = (value - _EPOCH) // datetime.timedelta(microseconds=1)
        return {"instant": {"value": microseconds * 1000 + nanoseconds if nanoseconds else microseconds, "precision": precision}}
    if isinstance(value, datetime.date):
        return _typed("DATE", value.isoformat())
    if isinstance(value, datetime.time):
        if value.microsecond % 1000 or value.tzinfo:
            message = f"TIME holds whole milliseconds and no time zone, but the value is {value}"
            raise ValueError(message)
        return _typed("TIME(3)", value.isoformat("milliseconds"))
    milliseconds, rest = divmod(value, datetime.timedelta(milliseconds=1))
    if rest:
        message = f"INTERVAL holds whole milliseconds, but the value is {value}"
        raise ValueError(message)
    return {"interval": milliseconds}


def dialect_arguments(tables: dict[str, object], default: str | None = None) -> list[str]:
    """Takes the keyword `dialect` out of `tables`, and returns it as command-line arguments. A DataFrame or a file of that name stays a table."""
    given = tables.get("dialect")
    dialect = default
    if isinstance(given, str) and given.isalpha() and not os.path.exists(given):
        dialect = given
        del tables["dialect"]
    if dialect not in (None, "flink", "postgres"):
        raise ValueError(f"dialect must be 'flink' or 'postgres', not {dialect!r}")
    return ["--dialect", dialect] if dialect else []
