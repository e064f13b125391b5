"""Runs Python functions for Flink SQL.

`stream` is a socket to the process that started this one, and `paths` are added to those of modules. Frames go both ways: a letter, the
length in four bytes, and the content.

- `P`, the keys and values of the job parameters, separated by NUL
- `A`, a working directory, and the path and the target of each archive to unpack there, separated by NUL
- `L`, the name of a function: answered with lines that describe it
- `T`, a line each for the subtask, the parallelism, the maximum parallelism, the attempt and the name: a task begins to use this worker
- `C`, a batch of arguments (see `Instances`): answered with a batch of one column
- `U`, accumulators and rows (see `update_accumulators`): answered with the changed accumulators and a batch of values
- `V`, a batch of accumulators: answered with a batch of their values
- `X`: the task has ended, so its instances are closed
- `E` answers any of them when something failed, with the error message

Between frames, the byte `.` is a heartbeat: see `Progress`.
"""

from __future__ import annotations

import contextlib
import copy
import decimal
import enum
import importlib
import importlib.machinery
import inspect
import itertools
import operator
import os
import pickle
import signal
import struct
import sys
import threading
import time
import traceback
from types import ModuleType
from typing import TYPE_CHECKING, NamedTuple, cast, get_type_hints

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from typing import Any, BinaryIO, NoReturn

    Convert = Callable[[Any], Any] | None

    # The bootstrap code defines these before it executes this file.
    stream: BinaryIO
    paths: list[str]

HERE = "<streamkeeper>"
JOB_PARAMETERS: dict[str, str] = {}
MAX_LINKED_FILES = 1000
# The main thread, and that of `Progress`.
WORKER_THREADS = 2


class RowKind(enum.Enum):
    INSERT = 0
    UPDATE_BEFORE = 1
    UPDATE_AFTER = 2
    DELETE = 3

    def __str__(self) -> str:
        return ("+I", "-U", "+U", "-D")[self.value]


class Row:
    """PyFlink's row, whose fields can be read and assigned by position and, if they have names, by name."""

    _values: list[Any]
    _names: tuple[str, ...] = ()
    _kind = RowKind.INSERT

    def __init__(self, /, *values: object, **fields: object) -> None:
        self.__dict__.update(_values=list(values or fields.values()), _names=tuple(fields))

    @staticmethod
    def of_kind(row_kind: RowKind, *args: object, **kwargs: object) -> Row:
        row = Row(*args, **kwargs)
        row.set_row_kind(row_kind)
        return row

    @staticmethod
    def _restore(names: Iterable[str], values: Iterable[object], kind: RowKind) -> Row:
        row = Row.of_kind(kind, *values)
        row.set_field_names(names)
        return row

    def __reduce__(self) -> tuple[Any, ...]:
        return Row._restore, (self._names, self._values, self._kind)

    def __call__(self, *values: object) -> Row:
        """`Person = Row("name", "age")` makes rows with these names: `Person("Ada", 36)`."""
        return Row._restore(self, values, self._kind)

    def _position(self, key: Any) -> Any:
        if not isinstance(key, str):
            return key
        if key not in self._names:
            raise ValueError(f"the row has no field {key!r}; its fields are {list(self._names)}")
        return self._names.index(key)

    def __getitem__(self, key: Any) -> Any:
        return self._values[self._position(key)]

    def __setitem__(self, key: Any, value: object) -> None:
        self._values[self._position(key)] = value

    def __getattr__(self, name: str) -> Any:
        if name in self._names:
            return self[name]
        raise AttributeError(name)

    def __setattr__(self, name: str, value: object) -> None:
        if name in self._names:
            self[name] = value
        else:
            self.__dict__[name] = value

    def __len__(self) -> int:
        return len(self._values)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._values)

    def __contains__(self, item: object) -> bool:
        # PyFlink searches the field names, which only a string can match.
        if isinstance(item, str) and self._names:
            return item in self._names
        return item in self._values

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Row):
            return False
        if self._kind != other._kind or set(self._names) != set(other._names):
            return False
        return self._values == other.get_fields_by_names(self._names)

    def __hash__(self) -> int:
        return hash(tuple(self))

    def __repr__(self) -> str:
        if self._names:
            return f"Row({', '.join(f'{name}={value!r}' for name, value in zip(self._names, self))})"
        return f"<Row({', '.join(map(repr, self))})>"

    def as_dict(self, recursive: bool = False) -> dict[str, object]:
        return dict(zip(self._names, map(_rows_to_dicts, self) if recursive else self))

    def get_row_kind(self) -> RowKind:
        return self._kind

    def set_row_kind(self, row_kind: RowKind) -> None:
        self._kind = row_kind

    def set_field_names(self, field_names: Iterable[str]) -> None:
        self._names = tuple(field_names)

    def get_fields_by_names(self, names: Iterable[str]) -> list[Any]:
        return [self[name] for name in names] if self._names else self._values


def _rows_to_dicts(value: object) -> object:
    if isinstance(value, Row):
        return value.as_dict(recursive=True)
    if isinstance(value, list):
        return [_rows_to_dicts(item) for item in value]
    if isinstance(value, dict):
        return {key: _rows_to_dicts(item) for key, item in value.items()}
    return value


class DataView:
    """The base of the collections in an accumulator."""


class ListView(list, DataView):
    """PyFlink's list in an accumulator. It is stored with its accumulator."""

    add = list.append
    add_all = list.extend

    def get(self) -> ListView:
        return self


class MapView(dict):
    """PyFlink's map in an accumulator, in which a missing key has the value None."""

    put = dict.__setitem__
    put_all = dict.update
    contains = dict.__contains__

    def __missing__(self, key: object) -> None:
        return None

    def remove(self, key: object) -> None:
        self.pop(key, None)

    def is_empty(self) -> bool:
        return not self


class DataType(str):
    """A type as SQL writes it."""

    def not_null(self) -> DataType:
        return DataType(self.nullable() + " NOT NULL")

    def nullable(self) -> DataType:
        return DataType(self.removesuffix(" NOT NULL"))


def _plain(name: str) -> Callable[..., DataType]:
    return lambda nullable=True: DataType(name if nullable else name + " NOT NULL")


def _with_length(name: str) -> Callable[..., DataType]:
    return lambda length, nullable=True: _plain(f"{name}({length})")(nullable)


def _with_precision(name: str, default: int) -> Callable[..., DataType]:
    return lambda precision=default, nullable=True: _plain(f"{name}({precision})")(nullable)


def _unsupported(name: str) -> Callable[..., DataType]:
    def reject(*_: object, **__: object) -> NoReturn:
        raise TypeError(f"the type {name} is not supported in Python functions: CAST the value to another type")

    return reject


class DataTypes:
    """The names of PyFlink for SQL's types."""

    STRING, BYTES, BOOLEAN = staticmethod(_plain("STRING")), staticmethod(_plain("BYTES")), staticmethod(_plain("BOOLEAN"))
    TINYINT, SMALLINT = staticmethod(_plain("TINYINT")), staticmethod(_plain("SMALLINT"))
    INT, BIGINT = staticmethod(_plain("INT")), staticmethod(_plain("BIGINT"))
    FLOAT, DOUBLE = staticmethod(_plain("FLOAT")), staticmethod(_plain("DOUBLE"))
    CHAR, VARCHAR = staticmethod(_with_length("CHAR")), staticmethod(_with_length("VARCHAR"))
    BINARY, VARBINARY = staticmethod(_with_length("BINARY")), staticmethod(_with_length("VARBINARY"))
    DATE, TIME, TIMESTAMP = staticmethod(_plain("DATE")), staticmethod(_with_precision("TIME", 0)), staticmethod(_with_precision("TIMESTAMP", 6))
    TIMESTAMP_LTZ = TIMESTAMP_WITH_LOCAL_TIME_ZONE = staticmethod(_with_precision("TIMESTAMP_LTZ", 6))
    NULL, MULTISET = staticmethod(_unsupported("NULL")), staticmethod(_unsupported("MULTISET"))
    INTERVAL = YEAR = MONTH = DAY = HOUR = MINUTE = SECOND = staticmethod(_unsupported("INTERVAL"))

    @staticmethod
    def DECIMAL(precision: int, scale: int, nullable: bool = True) -> DataType:
        return DataType(f"DECIMAL({precision}, {scale})" + ("" if nullable else " NOT NULL"))

    @staticmethod
    def ARRAY(element_type: str, nullable: bool = True) -> DataType:
        return DataType(f"ARRAY<{element_type}>" + ("" if nullable else " NOT NULL"))

    @staticmethod
    def MAP(key_type: str, value_type: str, nullable: bool = True) -> DataType:
        return DataType(f"MAP<{key_type}, {value_type}>" + ("" if nullable else " NOT NULL"))

    LIST_VIEW, MAP_VIEW = ARRAY, MAP

    @staticmethod
    def FIELD(name: str, data_type: str, description: str | None = None) -> tuple[str, str]:
        return name, data_type

    @staticmethod
    def ROW(row_fields: Iterable[tuple[str, str]] = (), nullable: bool = True) -> DataType:
        text = ", ".join(f"`{name}` {data_type}" for name, data_type in row_fields)
        return DataType(f"ROW<{text}>" + ("" if nullable else " NOT NULL"))


class Subtask(NamedTuple):
    """The subtask that uses this worker."""

    position: int = 0
    parallelism: int = 1
    max_parallelism: int = 1
    attempt: int = 0
    task_name: str = ""


class FunctionContext:
    """What `open` gets."""

    def __init__(self, subtask: Subtask) -> None:
        self._subtask = subtask

    def get_metric_group(self) -> MetricGroup:
        return MetricGroup()

    def get_job_parameter(self, key: str, default_value: str) -> str:
        return JOB_PARAMETERS.get(key, default_value)

    def get_task_name(self) -> str:
        return self._subtask.task_name

    def get_task_name_with_subtasks(self) -> str:
        subtask = self._subtask
        return f"{subtask.task_name} ({subtask.position + 1}/{subtask.parallelism})#{subtask.attempt}"

    def get_number_of_parallel_subtasks(self) -> int:
        return self._subtask.parallelism

    def get_max_number_of_parallel_subtasks(self) -> int:
        return max(self._subtask.max_parallelism, self._subtask.parallelism)

    def get_index_of_this_subtask(self) -> int:
        return self._subtask.position

    def get_attempt_number(self) -> int:
        return self._subtask.attempt


class MetricGroup:
    """Creates metrics, which only the function itself can read: they are not reported."""

    def add_group(self, name: str, extra: str | None = None) -> MetricGroup:
        return self

    def counter(self, name: str) -> Metric:
        return Metric()

    def gauge(self, name: str, obj: Callable[[], int]) -> None:
        pass

    def meter(self, name: str, time_span_in_seconds: int = 60) -> Metric:
        return Metric()

    def distribution(self, name: str) -> Metric:
        return Metric()


class Metric:
    """A counter, meter or distribution."""

    def __init__(self) -> None:
        self.count = 0

    def inc(self, n: int = 1) -> None:
        self.count += n

    def dec(self, n: int = 1) -> None:
        self.count -= n

    def mark_event(self, value: int = 1) -> None:
        self.count += value

    def update(self, value: int) -> None:
        pass

    def get_count(self) -> int:
        return self.count


class UserDefinedFunction:
    """What the classes of functions have in common."""

    def open(self, function_context: FunctionContext) -> None:
        pass

    def close(self) -> None:
        pass

    def is_deterministic(self) -> bool:
        return True


class ScalarFunction(UserDefinedFunction):
    """Gives a value for each row, by `eval`."""


class TableFunction(UserDefinedFunction):
    """Gives any number of rows for each row, by `eval`."""


class AggregateFunction(UserDefinedFunction):
    """Gives a value for a group, by `create_accumulator`, `accumulate` and `get_value`."""


class AsyncScalarFunction(UserDefinedFunction):
    """A module can define one, but a query cannot call it."""


class TableAggregateFunction(UserDefinedFunction):
    """A module can define one, but a query cannot call it."""


class Function:
    """A function with its types."""

    def __init__(self, kind: str, f: Any, result: Any, arguments: Any, deterministic: bool | None, pandas: bool) -> None:
        self.kind, self.f, self.result, self.pandas = kind, f, result, pandas
        self.arguments = [arguments] if isinstance(arguments, str) else arguments
        whole = isinstance(f, UserDefinedFunction)
        self.deterministic = deterministic if deterministic is not None else not whole or f.is_deterministic()
        self.call = f.eval if whole and hasattr(f, "eval") else f

    def __call__(self, *args: object) -> object:
        """Called by Python, it is the function that it was made of."""
        return self.call(*args)

    def instance(self) -> Function:
        """A copy with fields of its own, as PyFlink's serialization makes one."""
        try:
            f = copy.deepcopy(self.f)
        except Exception:  # noqa: BLE001 (a lock or a connection cannot be copied, so the instances share it)
            f = copy.copy(self.f) if isinstance(self.f, UserDefinedFunction) else self.f
        return Function(self.kind, f, self.result, self.arguments, self.deterministic, self.pandas)

    def open(self, subtask: Subtask) -> None:
        if isinstance(self.f, UserDefinedFunction):
            self.f.open(FunctionContext(subtask))

    def close(self) -> None:
        if isinstance(self.f, UserDefinedFunction):
            self.f.close()


def udf(
    f: object = None,
    input_types: object = None,
    result_type: object = None,
    deterministic: bool | None = None,
    name: str | None = None,
    func_type: str = "general",
    udf_type: str | None = None,
) -> Any:
    pandas = "pandas" in (func_type, udf_type)
    make = lambda f: Function("scalar", f, result_type, input_types, deterministic, pandas)
    return make if f is None else make(f)


def udtf(
    f: object = None,
    input_types: object = None,
    result_types: object = None,
    deterministic: bool | None = None,
    name: str | None = None,
) -> object:
    make = lambda f: Function("table", f, result_types, input_types, deterministic, False)
    return make if f is None else make(f)


def udaf(
    f: object = None,
    input_types: object = None,
    result_type: object = None,
    accumulator_type: object = None,
    deterministic: bool | None = None,
    name: str | None = None,
    func_type: str = "general",
) -> object:
    def make(f: object) -> Function:
        result = result_type or (f.get_result_type() if hasattr(f, "get_result_type") else None)
        return Function("aggregate", f, result, input_types, deterministic, func_type == "pandas")

    return make if f is None else make(f)


def udtaf(f: object = None, *_: object, **__: object) -> object:
    make = lambda f: Function("table aggregate", f, None, None, None, False)
    return make if f is None else make(f)


_CLASSES = (Row, RowKind, DataView, ListView, MapView, DataTypes, FunctionContext, MetricGroup, UserDefinedFunction)
_KINDS = (ScalarFunction, TableFunction, AggregateFunction, AsyncScalarFunction, TableAggregateFunction, udf, udtf, udaf, udtaf)
_NAMES = {each.__name__: each for each in (*_CLASSES, *_KINDS)}


class _Pyflink:
    """`import pyflink` gives what functions need, whether PyFlink is installed or not; the rest fails when it is used."""

    def find_spec(self, name: str, path: object, target: object = None) -> importlib.machinery.ModuleSpec | None:
        if name.split(".")[0] == "pyflink":
            return importlib.machinery.ModuleSpec(name, self, is_package=True)  # type: ignore[arg-type]
        return None

    def create_module(self, spec: importlib.machinery.ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        module.__dict__.update(_NAMES, __getattr__=self._absent)

    def _absent(self, name: str) -> type:
        if name.startswith("__"):
            raise AttributeError(name)

        def refuse(*_: object, **__: object) -> None:
            raise RuntimeError(f"pyflink's {name} cannot be used within a function")

        return type(name, (), {"__init__": refuse})


_ANNOTATED = {int: "BIGINT", float: "DOUBLE", str: "STRING", bool: "BOOLEAN", bytes: "BYTES"}


def load(target: str) -> Function:
    """`module.name`, where the module can be in packages."""
    module, _, name = target.rpartition(".")
    if not module:
        raise ValueError(f"'{target}' names no module: write AS 'module.function'")
    found = getattr(importlib.import_module(module), name)
    if isinstance(found, Function):
        return found
    annotation = _ANNOTATED.get(get_type_hints(found).get("return", object)) if inspect.isfunction(found) else None
    if annotation is None:
        raise TypeError(f"{target} has no result type: decorate it with @udf(result_type=DataTypes.…())")
    return udf(found, result_type=annotation)


def validate(function: Function) -> None:
    """Rejects during planning what would fail on the first row."""
    if function.kind == "table aggregate":
        raise TypeError("table aggregate functions (udtaf) are not supported: use udaf with an ARRAY result, and UNNEST")
    if inspect.iscoroutinefunction(function.call):
        raise TypeError("asynchronous Python functions are not supported: remove `async`, and raise the parallelism")

    if function.kind == "aggregate" and not (function.pandas and callable(function.call)):
        missing = [name for name in ("create_accumulator", "accumulate", "get_value") if not hasattr(function.f, name)]
        if missing:
            raise TypeError(f"the aggregate function must implement {', '.join(missing)}")
    elif not callable(function.call):
        raise TypeError("the function must be callable, or implement eval")


def accumulation(function: Function) -> str:
    """Whether the function's accumulators can be stored, and whether it can retract rows from them."""
    if function.kind != "aggregate" or function.pandas:
        return "none"
    try:
        pickled(function.instance().f.create_accumulator())
    except Exception:  # noqa: BLE001 (the function is still correct if it gets all rows of a group for each result)
        return "none"
    return "retracts" if hasattr(function.f, "retract") else "accumulates"


def described(function: Function) -> str:
    validate(function)
    result = function.result
    if result is None:
        raise TypeError("the function has no result type")
    if function.kind == "table":
        types = [result] if isinstance(result, str) else list(result)
        row = len(types) == 1 and types[0].upper().startswith("ROW")
        result = f"ARRAY<{types[0] if row else DataTypes.ROW((f'f{i}', t) for i, t in enumerate(types))}>"
    arguments = ["any"] if function.arguments is None else ["these", *function.arguments]
    return "\n".join([function.kind, accumulation(function), str(function.deterministic).lower(), result, *arguments])


def from_arrow(data_type: pyarrow.DataType) -> Convert:
    """What Arrow's value is to Python, where that is not the same."""
    types = pyarrow.types
    if types.is_struct(data_type):
        parts = [(field.name, from_arrow(field.type)) for field in data_type]
        return lambda value: Row(**{name: _apply(part, value[name]) for name, part in parts})
    if types.is_map(data_type):
        key, item = from_arrow(data_type.key_type), from_arrow(data_type.item_type)
        return lambda value: {_apply(key, k): _apply(item, v) for k, v in value}
    if types.is_list(data_type):
        element = from_arrow(data_type.value_type)
        return element and (lambda value: [_apply(element, each) for each in value])
    return None


def to_arrow(data_type: pyarrow.DataType) -> Convert:
    """What Python's value is to Arrow, where that is not the same."""
    types = pyarrow.types
    if types.is_decimal(data_type):
        unit = decimal.Decimal(1).scaleb(-data_type.scale)
        return lambda value: decimal.Decimal(value).quantize(unit, decimal.ROUND_HALF_UP)
    if types.is_struct(data_type):
        names, parts = [field.name for field in data_type], [to_arrow(field.type) for field in data_type]
        name_set = set(names)

        def structure(value: Any) -> tuple[object, ...]:
            if isinstance(value, dict):
                values = [value.get(name) for name in names]
            elif isinstance(value, Row) and set(value._names) == name_set:
                values = value.get_fields_by_names(names)
            else:
                values = list(value)
            if len(values) != len(parts):
                raise ValueError(f"a row of {len(values)} values, where {len(parts)} are declared: {value!r}")
            return tuple(map(_apply, parts, values))

        return structure
    if types.is_map(data_type):
        key, item = to_arrow(data_type.key_type), to_arrow(data_type.item_type)
        return lambda value: [(_apply(key, k), _apply(item, v)) for k, v in value.items()]
    if types.is_list(data_type):
        element = to_arrow(data_type.value_type)
        return lambda value: [_apply(element, each) for each in value]
    if types.is_binary(data_type):
        return lambda value: bytes(value) if isinstance(value, bytearray) else value
    return None


def _apply(convert: Convert, value: object) -> object:
    return value if value is None or convert is None else convert(value)


def values(column: pyarrow.Array) -> list[object]:
    if pyarrow.types.is_timestamp(column.type) and column.type.unit == "ns":
        column = column.cast(pyarrow.timestamp("us", column.type.tz), safe=False)
    convert = from_arrow(column.type)
    return column.to_pylist() if convert is None else [_apply(convert, value) for value in column.to_pylist()]


def to_column(items: list[Any], data_type: pyarrow.DataType) -> pyarrow.Array:
    """Converts a list like `pyarrow.array`, but does not import pandas, which takes twice as long as the rest of the worker's start.

    pyarrow imports pandas only to check whether the list is a `Series`. It skips that check if it has no NumPy, so NumPy is hidden for this call.
    Hiding pandas itself would disable it for the function too, because pyarrow remembers a failed import.
    """
    # Before version 18, pyarrow requires NumPy. A thread that a function has started may be using it.
    if "pandas" in sys.modules or int(pyarrow.__version__.split(".")[0]) < 18 or threading.active_count() > WORKER_THREADS:
        return pyarrow.array(items, type=data_type)

    numpy, pyarrow.lib.np = getattr(pyarrow.lib, "np", None), None
    try:
        return pyarrow.array(items, type=data_type)
    finally:
        pyarrow.lib.np = numpy


class Progress:
    """Sends a heartbeat whenever the worker has begun further calls, so that the timeout applies to a call and not to a batch.

    A thread watches the position of the worker's iterator, which costs nothing per row.
    """

    INTERVAL_S = 0.25

    def __init__(self) -> None:
        self.iterator: Iterator[Any] = iter(())
        self.write_lock = threading.Lock()

    def track(self, items: list[Any]) -> Iterator[Any]:
        self.iterator = iter(items)
        return self.iterator

    def position(self) -> tuple[object, int]:
        return self.iterator, operator.length_hint(self.iterator)

    def report(self, stream: BinaryIO) -> None:
        reported = self.position()
        # The socket closes when the worker is to exit.
        with contextlib.suppress(OSError):
            while True:
                time.sleep(self.INTERVAL_S)
                if (position := self.position()) != reported:
                    reported = position
                    with self.write_lock:
                        stream.write(b".")
                        stream.flush()


PROGRESS = Progress()


def tracked_rows(columns: list[pyarrow.Array], rows: int) -> Iterator[tuple[object, ...]]:
    if not columns:
        return PROGRESS.track([()] * rows)
    first, *others = map(values, columns)
    return zip(PROGRESS.track(first), *others)


def evaluate(function: Function, columns: list[pyarrow.Array], rows: int, result: pyarrow.DataType) -> pyarrow.Array:
    """The results as a column of the type `result`."""
    if function.kind == "aggregate":
        given = [aggregated(function, group) for group in columns[0]]
    elif function.pandas:
        given = function.call(*(column.to_pandas() for column in columns))
        if len(given) != rows:
            raise ValueError(f"the function gave {len(given)} values for {rows} rows")
        if hasattr(given, "itertuples"):
            return pyarrow.array(list(given.itertuples(index=False, name=None)), type=result, from_pandas=True)
        return pyarrow.Array.from_pandas(given, type=result)
    else:
        given = [function.call(*row) for row in tracked_rows(columns, rows)]
        if function.kind == "table":
            given = [table_rows(each, len(result.value_type)) for each in PROGRESS.track(given)]
    convert = to_arrow(result)
    return to_column(given if convert is None else [_apply(convert, value) for value in given], result)


def table_rows(given: Any, width: int) -> list[object]:
    """The rows that a table function gave for one row: a row alone, or any number of them; a value alone is a row of one column."""
    if given is None:
        return []
    if isinstance(given, (Row, tuple, str, bytes)) or not hasattr(given, "__iter__"):
        given = [given]
    return [table_row(row, width) for row in given]


def table_row(row: object, width: int) -> object:
    """As in PyFlink, the columns of a table function are matched by position, even if the row has names."""
    if isinstance(row, (Row, tuple)) or (width > 1 and isinstance(row, list)):
        return tuple(row)
    return row if isinstance(row, dict) else (row,)


def aggregated(function: Function, group: pyarrow.ListScalar) -> object:
    """The value of a group: a list of the rows of its arguments, or NULL when there are none."""
    # Each group counts as progress.
    PROGRESS.track([])
    rows = group.values if group.is_valid else None
    if function.pandas:
        if rows is None:
            return None
        series = [column.to_pandas() for column in rows.flatten()]
        return _item(function.call(*series) if callable(function.call) else accumulated(function.f, [series]))
    return accumulated(function.f, [] if rows is None else tracked_rows(rows.flatten(), len(rows)))


def accumulated(aggregate: Any, calls: Iterable[Iterable[object]]) -> object:
    accumulator = aggregate.create_accumulator()
    for arguments in calls:
        aggregate.accumulate(accumulator, *arguments)
    return aggregate.get_value(accumulator)


def pickled(accumulator: object) -> bytes:
    # Checkpoints store this, so the protocol must not depend on the interpreter.
    return pickle.dumps(accumulator, protocol=4)


def unpickled(aggregate: Any, stored: pyarrow.Array) -> list[Any]:
    """The accumulators of a column, in which NULL is a new one."""
    return [aggregate.create_accumulator() if each is None else load_accumulator(each) for each in stored.to_pylist()]


def load_accumulator(stored: bytes) -> object:
    try:
        return pickle.loads(stored)
    except Exception as error:  # noqa: BLE001 (pickle passes on whatever an object raises)
        raise AccumulatorError(f"cannot load a stored accumulator; restore the classes that it had: {error!r}") from None


def update_accumulators(aggregate: Any, content: memoryview, gives_values: bool, result: pyarrow.Schema) -> bytes:
    """Applies rows to accumulators.

    The content has the length of the batch of accumulators, that batch, and a batch of rows. A row has the index of its accumulator, whether it
    is added (1), retracted (-1) or skipped, and the arguments. The response has the same form, with the value after each row in place of the rows.
    """
    end = 4 + int.from_bytes(content[:4], "big")
    accumulators = unpickled(aggregate, read_batch(content[4:end]).column(0))
    rows = read_batch(content[end:])
    convert = to_arrow(result.field(0).type)
    given = []
    for index, step, *arguments in tracked_rows(rows.columns, rows.num_rows):
        accumulator = accumulators[cast("int", index)]
        if step == 1:
            aggregate.accumulate(accumulator, *arguments)
        elif step == -1:
            aggregate.retract(accumulator, *arguments)
        if gives_values:
            # The conversion also copies a value that is part of the accumulator, which the next row may change.
            given.append(_apply(convert, aggregate.get_value(accumulator)))

    try:
        stored = to_column([pickled(each) for each in PROGRESS.track(accumulators)], pyarrow.binary())
    except Exception as error:  # noqa: BLE001 (pickle passes on whatever an object raises)
        raise AccumulatorError(f"cannot store an accumulator; use only objects that pickle supports: {error!r}") from None
    changed = write_column(stored, pyarrow.schema([("accumulator", stored.type)]))
    return len(changed).to_bytes(4, "big") + changed + write_column(to_column(given, result.field(0).type), result)


def accumulator_values(aggregate: Any, stored: pyarrow.Array, result: pyarrow.DataType) -> pyarrow.Array:
    convert = to_arrow(result)
    return to_column([_apply(convert, aggregate.get_value(each)) for each in PROGRESS.track(unpickled(aggregate, stored))], result)


def read_batch(content: memoryview) -> pyarrow.RecordBatch:
    return pyarrow.ipc.open_stream(content).read_next_batch()


def write_column(column: pyarrow.Array, schema: pyarrow.Schema) -> bytes:
    sink = pyarrow.BufferOutputStream()
    with pyarrow.ipc.new_stream(sink, schema) as writer:
        writer.write_batch(pyarrow.record_batch([column], schema=schema))
    return sink.getvalue().to_pybytes()


def _item(value: Any) -> object:
    """Python's number in place of NumPy's."""
    return value.item() if hasattr(type(value), "item") else value


class BadRowError(Exception):
    """A function has failed on the values of a row. The argument is the message."""


class AccumulatorError(Exception):
    """An accumulator cannot be stored or loaded, whatever the row."""


def is_outage(error: BaseException | None) -> bool:
    """Whether an error or one of its causes is due to the environment. Database drivers share only the names of their errors."""
    names = {"OSError", "MemoryError", "ImportError", "TimeoutError", "OperationalError", "InterfaceError"}
    seen = set()
    while error is not None and id(error) not in seen:
        if any(kind.__name__ in names for kind in type(error).__mro__):
            return True
        seen.add(id(error))
        error = error.__cause__ or error.__context__
    return False


class Instances:
    """The current task's function instances, by call site."""

    HEAD = struct.Struct(">QIII")

    def __init__(self) -> None:
        self.functions: dict[int, tuple[Function, pyarrow.Schema]] = {}
        self.open = contextlib.ExitStack()
        self.subtask = Subtask()

    def begin_task(self, description: str) -> None:
        position, parallelism, max_parallelism, attempt, name = description.split("\n", 4)
        self.subtask = Subtask(int(position), int(parallelism), int(max_parallelism), int(attempt), name)

    def close(self) -> None:
        """Closes all instances, even if one of them raises."""
        self.functions.clear()
        self.open.close()

    def call(self, letter: bytes, content: bytes) -> bytes:
        """The content is the call site, the number of values to return, the lengths of the name and of the result's schema, these two, and the batch."""
        site, rows, name, schema = self.HEAD.unpack_from(content)
        name, schema = self.HEAD.size + name, self.HEAD.size + name + schema
        if site not in self.functions:
            function = load(content[self.HEAD.size : name].decode()).instance()
            # As in Flink, `close` also follows an `open` that failed.
            self.open.callback(function.close)
            function.open(self.subtask)
            self.functions[site] = function, pyarrow.ipc.open_stream(content[name:schema]).schema
        function, result = self.functions[site]
        batches = memoryview(content)[schema:]
        try:
            if letter == b"U":
                return update_accumulators(function.f, batches, rows > 0, result)
            columns = read_batch(batches).columns
            if letter == b"V":
                return write_column(accumulator_values(function.f, columns[0], result.field(0).type), result)
            return write_column(evaluate(function, columns, rows, result.field(0).type), result)
        except Exception as error:
            if isinstance(error, AccumulatorError) or is_outage(error):
                raise
            raise BadRowError(failure()) from None


def failure() -> str:
    """The traceback from the user's code on, or the error alone."""
    kind, error, trace = sys.exc_info()
    while trace is not None and trace.tb_frame.f_code.co_filename == HERE:
        trace = trace.tb_next
    return "".join(traceback.format_exception(kind, error, trace)).strip()


def unpack(archive: str, target: str) -> None:
    """Other workers may do the same, so the directory appears only when it is complete."""
    import tarfile
    import tempfile
    import zipfile

    os.makedirs(os.path.dirname(target), exist_ok=True)
    with tempfile.TemporaryDirectory(dir=os.path.dirname(target)) as scratch:
        unpacked = os.path.join(scratch, "files")
        os.mkdir(unpacked)
        if zipfile.is_zipfile(archive):
            with zipfile.ZipFile(archive) as zipped:
                zipped.extractall(unpacked)
        elif tarfile.is_tarfile(archive):
            with tarfile.open(archive) as tar:
                # Python has had this filter since its maintenance releases of 2023.
                tar.extraction_filter = getattr(tarfile, "data_filter", None)
                tar.extractall(unpacked)
        else:
            raise ValueError(f"cannot unpack {archive}, which 'python.archives' names: it is neither a ZIP nor a tar file")

        try:
            os.rename(unpacked, target)
        except OSError:
            if not os.path.isdir(target):
                raise


def enter_working_directory(directory: str, *archives: str) -> None:
    for archive, name in zip(archives[::2], archives[1::2]):
        target = os.path.join(directory, name)
        if not os.path.isfile(archive):
            raise ValueError(f"cannot unpack {archive}, which 'python.archives' names: it is not a local file")
        if not os.path.exists(target):
            unpack(archive, target)

    # Relative paths of modules and of other files keep working.
    sys.path[:] = map(os.path.abspath, sys.path)
    for name in itertools.islice(os.listdir(), MAX_LINKED_FILES):
        with contextlib.suppress(FileExistsError):
            os.symlink(os.path.abspath(name), os.path.join(directory, name))
    os.chdir(directory)


def respond(letter: bytes, content: bytes, instances: Instances) -> bytes:
    if letter in (b"C", b"U", b"V"):
        return instances.call(letter, content)
    if letter == b"L":
        return described(load(content.decode())).encode()
    if letter == b"P":
        texts = content.decode().split("\0")
        JOB_PARAMETERS.update(zip(texts[::2], texts[1::2]))
    elif letter == b"A":
        enter_working_directory(*content.decode().split("\0"))
    elif letter == b"T":
        instances.begin_task(content.decode())
    elif letter == b"X":
        instances.close()
    return b""


def run(stream: BinaryIO, paths: list[str]) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    # What a function prints goes to the log, and it has nothing to read.
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    sys.path[:0] = paths
    sys.meta_path.insert(0, _Pyflink())
    instances = Instances()
    threading.Thread(target=PROGRESS.report, args=[stream], daemon=True).start()
    while True:
        try:
            head = stream.read(5)
        except ConnectionResetError:
            # The socket was closed with an unread heartbeat.
            head = b""
        if len(head) < 5:
            instances.close()
            return
        letter, content = head[:1], stream.read(int.from_bytes(head[1:], "big"))
        try:
            answer = respond(letter, content, instances)
        except BadRowError as error:
            letter, answer = b"B", str(error).encode()
        except BaseException:  # noqa: BLE001 (whatever a function raises is its answer)
            letter, answer = b"E", failure().encode()
        with PROGRESS.write_lock:
            stream.write(letter + len(answer).to_bytes(4, "big") + answer)
            stream.flush()


try:
    import pyarrow
    import pyarrow.ipc
except ImportError as error:
    told = f"Python functions need pyarrow ({error}): {sys.executable} -m pip install pyarrow".encode()
    stream.read(5)  # noqa: F821
    stream.write(b"E" + len(told).to_bytes(4, "big") + told)  # noqa: F821
    stream.flush()  # noqa: F821
else:
    run(stream, paths)  # noqa: F821
