"""Turns a function that PyFlink has pickled into a UDF for Streamkeeper's Python worker.

This module travels with the job and runs in the worker, where `pyflink` is a small stand-in. It supplies the classes
of PyFlink that pickles refer to, and the row-based calling convention of `map`, `flat_map` and `aggregate`.
"""

from __future__ import annotations

import base64
import io
import json
import pickle
from collections.abc import Callable, Iterator
from typing import Any

from pyflink.common import Row
from pyflink.table.udf import AggregateFunction, ScalarFunction, udaf, udf, udtf


class Delegate(ScalarFunction):  # type: ignore[misc]
    """Stands for the classes in which PyFlink wraps a plain function."""

    func: Any

    def eval(self, *args: object) -> object:
        return self.func(*args)


class Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        replacement = Delegate if name.startswith("Delegat") else {"Row": Row, "_create_row": create_row}.get(name)
        return replacement if replacement and module.split(".")[0] == "pyflink" else super().find_class(module, name)


def create_row(fields: list[str] | None, values: list[object], kind: object = None) -> object:
    """Restores a row that the function has captured."""
    row = Row(**dict(zip(fields, values))) if fields else Row(*values)
    if kind is not None:
        row.set_row_kind(kind)
    return row


class Adapter(AggregateFunction):  # type: ignore[misc]
    """Converts the arguments and results of the program's function."""

    def __init__(self, function: Any, row_fields: list[str] | None) -> None:
        self.function, self.row_fields = function, row_fields

    def open(self, function_context: object) -> None:
        self.function.open(function_context)

    def close(self) -> None:
        self.function.close()

    def arguments(self, args: tuple[Any, ...]) -> tuple[Any, ...]:
        return args if self.row_fields is None else (Row(**dict(zip(self.row_fields, args))),)

    def eval(self, *args: Any) -> Any:
        return self.function.eval(*self.arguments(args))

    def create_accumulator(self) -> object:
        return self.function.create_accumulator()

    def accumulate(self, accumulator: object, *args: Any) -> None:
        self.function.accumulate(accumulator, *self.arguments(args))

    def get_value(self, accumulator: object) -> object:
        return self.function.get_value(accumulator)


class TableAdapter(Adapter):
    def eval(self, *args: Any) -> Iterator[object]:
        rows = super().eval(*args)
        if isinstance(rows, (Row, tuple, str, bytes)) or not hasattr(rows, "__iter__"):
            rows = [] if rows is None else [rows]
        return (tuple(row) if isinstance(row, Row) else row for row in rows)


class PandasAdapter(Adapter):
    def arguments(self, args: tuple[Any, ...]) -> tuple[Any, ...]:
        import pandas

        return args if self.row_fields is None else (pandas.DataFrame(dict(zip(self.row_fields, args))),)

    def eval(self, *args: Any) -> Any:
        import pandas

        if not hasattr(self.function, "eval"):
            accumulator = self.create_accumulator()
            self.accumulate(accumulator, *args)
            return self.get_value(accumulator)
        result = super().eval(*args)
        if isinstance(result, pandas.DataFrame):
            return pandas.Series(list(result.itertuples(index=False, name=None)), dtype=object)
        return result


def load(encoded: str) -> object:
    """Builds the UDF from the description that `FunctionFiles.java` writes."""
    description = json.loads(base64.b64decode(encoded))
    function = Unpickler(io.BytesIO(base64.b64decode(description["pickled"]))).load()
    kind, is_pandas = description["kind"], description["is_pandas"]
    adapter: Callable[..., Adapter] = TableAdapter if kind == "TABLE" else PandasAdapter if is_pandas else Adapter
    adapted = adapter(function, description["row_fields"])
    options = {"input_types": description["input_types"], "deterministic": description["is_deterministic"]}
    if kind == "TABLE":
        return udtf(adapted, result_types=description["result_type"], **options)
    declare = udaf if kind == "AGGREGATE" else udf
    return declare(adapted, result_type=description["result_type"], func_type="pandas" if is_pandas else "general", **options)
