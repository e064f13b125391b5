"""The package's exceptions and warnings."""

from __future__ import annotations

import inspect
import warnings
from types import FrameType


class Error(Exception):
    """Why a query has no result."""


class SqlError(Error):
    """The SQL is wrong. `line` and `column` say where, counted from 1, if that is known. `sqlstate` is the error's code, if it has one."""

    def __init__(
        self, text: str, *, message: str | None = None, line: int | None = None, column: int | None = None, sqlstate: str | None = None
    ) -> None:
        super().__init__(text)
        self.message: str = text if message is None else message
        self.line: int | None = line
        self.column: int | None = column
        self.sqlstate: str | None = sqlstate


class JobError(Error):
    """The query, or the job, has failed while it ran."""


class QueryWarning(UserWarning):
    """The query ran, but its result may not be what was meant."""


def caller() -> tuple[FrameType | None, int]:
    """The innermost frame outside this package, and its stack level as seen from the calling function."""
    frame, level = inspect.currentframe(), 0
    while frame is not None and frame.f_globals.get("__package__") == __package__:
        frame, level = frame.f_back, level + 1
    return frame, level


def warn(message: str) -> None:
    """Issues a `QueryWarning` at the line that called this package."""
    warnings.warn(message, QueryWarning, stacklevel=caller()[1])
