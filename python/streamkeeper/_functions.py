"""Python functions as SQL UDFs."""

from __future__ import annotations

import collections.abc
import datetime
import decimal
import functools
import hashlib
import inspect
import itertools
import os
import shlex
import subprocess
import sys
import tempfile
import types
from pathlib import Path
from typing import TYPE_CHECKING, Any, Union, get_args, get_origin, get_type_hints, overload

import cloudpickle

if TYPE_CHECKING:
    from collections.abc import Callable

_TYPES: dict[object, str] = {
    int: "BIGINT",
    float: "DOUBLE",
    str: "STRING",
    bool: "BOOLEAN",
    bytes: "BYTES",
    datetime.date: "DATE",
    datetime.time: "TIME(3)",
    datetime.datetime: "TIMESTAMP(6)",
    decimal.Decimal: "DECIMAL(38, 18)",
}


def sql_type(annotation: object) -> str:
    """The type of SQL for an annotation: `list[int]` is `ARRAY<BIGINT>`."""
    if isinstance(annotation, str):
        return annotation
    if found := _TYPES.get(annotation):
        return found
    origin, parts = get_origin(annotation), [part for part in get_args(annotation) if part is not type(None)]
    if origin in (Union, types.UnionType) and len(parts) == 1:  # All columns may be NULL.
        return sql_type(parts[0])
    if origin in (list, collections.abc.Sequence, collections.abc.Iterable) and parts:
        return f"ARRAY<{sql_type(parts[0])}>"
    if origin in (dict, collections.abc.Mapping) and len(parts) == 2:
        return f"MAP<{sql_type(parts[0])}, {sql_type(parts[1])}>"
    message = f"no type of SQL is known for {annotation!r}: use int, float, str, bool, bytes, dates, Decimal, or list and dict of them"
    raise TypeError(message)


class _Modules:
    """The functions as modules, which the processes import that call them."""

    def __init__(self) -> None:
        self._directory: tempfile.TemporaryDirectory[str] | None = None
        self._numbers = itertools.count(1)

    def add(self, name: str, text: str) -> str:
        """A new module with this text; returns the name of `name` in it."""
        if self._directory is None:
            self._directory = tempfile.TemporaryDirectory(prefix="streamkeeper-functions-")
        module = f"streamkeeper_function_{next(self._numbers)}"
        Path(self._directory.name, f"{module}.py").write_text(text)
        return f"{module}.{name}"

    def path(self) -> str:
        """Where modules are: these, and those that this interpreter finds beside its program."""
        own = [self._directory.name] if self._directory else []
        places = [*own, *(place or os.getcwd() for place in sys.path[:1]), os.getcwd()]
        return ",".join(dict.fromkeys(place for place in places if "," not in place and Path(place).is_dir()))


class _Interpreter:
    """The Python that runs functions: one that has imported what they need, once there is a function."""

    def __init__(self) -> None:
        self._directory: tempfile.TemporaryDirectory[str] | None = None
        self._server: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Begins with the imports, while somebody writes on."""
        if self._server is None and hasattr(os, "pidfd_open"):
            self._directory = tempfile.TemporaryDirectory(prefix="streamkeeper-python-")
            here, place = Path(__file__).parent, Path(self._directory.name, "socket")
            # Import pandas once here, because otherwise a function that uses it would import it for each query.
            modules = ["pyarrow.ipc", "pandas", "cloudpickle", "decimal", "inspect", "traceback"]
            launcher = Path(self._directory.name, "python")
            command = [sys.executable, "-S", "-E", str(here / "_launcher.py"), str(place)]
            launcher.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
            launcher.chmod(0o700)
            self._server = subprocess.Popen([sys.executable, here / "_forkserver.py", place, *modules], stdin=subprocess.PIPE, start_new_session=True)

    def path(self) -> str:
        """The command that starts it."""
        return str(Path(self._directory.name, "python")) if self._directory else sys.executable


INTERPRETER = _Interpreter()
MODULES = _Modules()
# A UDF's module. `required` lists the positions of parameters whose annotations exclude None. The function still receives None for them,
# since it may handle it; if it cannot, the result is NULL, as for SQL's own functions.
_MODULE = """\
import pickle
from pyflink.table.udf import udf
_function, _required = pickle.loads({pickled!r}), {required!r}
def _propagating_null(*values):
    try:
        return _function(*values)
    except (TypeError, AttributeError):
        if any(values[at] is None for at in _required):
            return None
        raise
function = udf(_propagating_null if _required else _function, input_types={arguments!r}, result_type={result!r})
"""


class _Declaration:
    """The SQL statements that declare a UDF, and the module that they name."""

    def __init__(self, name: str, function: Callable[..., Any], arguments: list[str] | None, result: str, required: list[int]) -> None:
        self._name, self._function = name, function
        self._signature = {"arguments": arguments, "result": result, "required": required}
        self._digest = b""
        self.statements = ""
        self.refresh()

    def refresh(self) -> None:
        """Captures the current values of the variables that the function uses."""
        pickled = cloudpickle.dumps(self._function)
        digest = hashlib.sha256(pickled).digest()
        if digest != self._digest:
            target = MODULES.add("function", _MODULE.format(pickled=pickled, **self._signature))
            self._digest = digest
            self.statements = (
                f"DROP TEMPORARY FUNCTION IF EXISTS `{self._name}`;\nCREATE TEMPORARY FUNCTION `{self._name}` AS '{target}' LANGUAGE PYTHON;\n"
            )


DECLARED: dict[str, _Declaration] = {}


def _accepts_none(function: Callable[..., Any], name: str, annotation: object) -> bool:
    """Whether a parameter is optional or defaults to None."""
    return type(None) in get_args(annotation) or inspect.signature(function).parameters[name].default is None


class Function:
    """A function that Python and SQL can call."""

    def __init__(self, function: Callable[..., Any], name: str | None, result: object, arguments: list[object] | None) -> None:
        functools.update_wrapper(self, function)
        self._function = function
        self.name = name or function.__name__
        if not self.name.isidentifier():
            message = f"{self.name!r} is no name for a function: give one by @sk.udf(name=…)"
            raise ValueError(message)
        hints = get_type_hints(function)
        result = result or hints.pop("return", None)
        if result is None:
            message = f"{self.name} does not say what it returns: write def {self.name}(…) -> int, or @sk.udf(result='BIGINT')"
            raise TypeError(message)
        hints.pop("return", None)
        names = function.__code__.co_varnames[: function.__code__.co_argcount] if hasattr(function, "__code__") else ()
        required = []
        if arguments is None and names and all(each in hints for each in names):
            arguments = [hints[each] for each in names]
            required = [at for at, each in enumerate(names) if not _accepts_none(function, each, hints[each])]
        INTERPRETER.start()
        types_ = None if arguments is None else [sql_type(each) for each in arguments]
        DECLARED[self.name] = _Declaration(self.name, function, types_, sql_type(result), required)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._function(*args, **kwargs)


@overload
def udf(function: Callable[..., Any], /) -> Function: ...


@overload
def udf(*, name: str | None = None, result: object = None, arguments: list[object] | None = None) -> Callable[[Callable[..., Any]], Function]: ...


def udf(
    function: Callable[..., Any] | None = None,
    /,
    *,
    name: str | None = None,
    result: object = None,
    arguments: list[object] | None = None,
) -> Function | Callable[[Callable[..., Any]], Function]:
    """Lets SQL call a function: `@sk.udf` above it.

    Its annotations are its types: `int`, `float`, `str`, `bool`, `bytes`, dates and times, `Decimal`, and `list` and `dict` of them. `result` and
    `arguments` say others, also as SQL writes them: `@sk.udf(result="DECIMAL(10, 2)")`.

    NULL arrives as None. If the parameter is not optional and the function then raises TypeError or AttributeError, the result is NULL. Each query
    sees the current values of the variables that the function uses.
    """
    if function is None:
        return lambda function: Function(function, name, result, arguments)
    return Function(function, name, result, arguments)
