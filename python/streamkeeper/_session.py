"""Local queries. Each runs in its own process, and a session file carries tables, views, functions and settings between them."""

from __future__ import annotations

import re
import tempfile
from pathlib import Path

from ._columns import library_of
from ._errors import SqlError, caller
from ._frames import Tables
from ._functions import DECLARED, INTERPRETER, MODULES
from ._parameters import Parameters, Params, dialect_arguments, take_keyword
from ._process import Process
from ._result import Result

_UNDEFINED_TABLE = "42P01"


class Session:
    """The tables, views, functions and settings that SQL statements have created. `sk.sql` uses one for the whole interpreter."""

    def __init__(self, *, dialect: str | None = None) -> None:
        """`dialect`: that of the session's queries, `"flink"` (the default) or `"postgres"`."""
        self._dialect = dialect
        self._directory = tempfile.TemporaryDirectory(prefix="streamkeeper-session-")
        self._file = Path(self._directory.name, "session.sql")
        self._functions: dict[str, str] = {}

    def _declare(self, text: str) -> None:
        """Adds the functions that are new, or whose variables have changed, since the last query."""
        if not DECLARED:
            return
        saved = self._file.read_text(encoding="utf-8").splitlines() if self._file.exists() else []
        # Saved views and computed columns may call a function too.
        callers = "\n".join([text, *(line for line in saved if " TEMPORARY FUNCTION " not in line)]).lower()
        for name, declaration in list(DECLARED.items()):
            if name.lower() in callers:
                declaration.refresh()
            if self._functions.get(name) != declaration.statements:
                with self._file.open("a", encoding="utf-8") as file:
                    file.write(declaration.statements)
                self._functions[name] = declaration.statements

    def sql(self, text: str, params: Params | None = None, /, **tables: object) -> Result:
        """Runs statements, and returns the result of the last query.

        The second argument, or `params=`, holds the parameters: a sequence for `?` and `$1`, or a dict for `$name`. `dialect="postgres"` reads
        the queries in the PostgreSQL dialect. Each other keyword argument is a table: a pandas or Polars DataFrame, an Arrow table,
        a list of dicts, another query's result, or a path.

        Raises `SqlError` for invalid SQL, and `JobError` if the job fails.
        """
        parameters = Parameters(take_keyword(text, params, tables))
        dialect = dialect_arguments(tables, self._dialect)
        self._declare(text)
        frames = Tables(tables, text, self._directory.name, self._file)
        settings = {"python.executable": INTERPRETER.path(), "python.files": MODULES.path()}
        arguments = ["sql", "--format", "arrow", "--end-with-stdin", "--session", str(self._file), *dialect]
        for key, value in settings.items():
            arguments += ["--set", f"{key}={value}"]
        try:
            return Result(Process([*arguments, *frames.arguments, *parameters.arguments, "--execute", text]), frames, parameters, self)
        except SqlError as error:
            _suggest_keyword(error)
            raise


def _suggest_keyword(error: SqlError) -> None:
    """Extends the error for a missing table if the caller has a DataFrame or a result of that name."""
    if error.sqlstate != _UNDEFINED_TABLE:
        return

    # The message quotes the table's full name: `catalog.database.table`.
    missing = re.search(r"`[^`]*\.(\w+)`", error.message)
    frame, _ = caller()
    if missing and frame:
        name = missing[1]
        if library_of(frame.f_locals.get(name, frame.f_globals.get(name))) in ("pandas", "polars", "pyarrow", __package__):
            error.args = (f"{error}\nTo query the variable {name}, pass it by keyword: sk.sql(…, {name}={name})",)


_DEFAULT: list[Session] = []


def sql(text: str, params: Params | None = None, /, **tables: object) -> Result:
    """Runs statements in the interpreter's default session. See `Session.sql`."""
    if not _DEFAULT:
        _DEFAULT.append(Session())
    return _DEFAULT[0].sql(text, params, **tables)
