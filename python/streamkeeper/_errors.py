"""What can go wrong in a query."""

from __future__ import annotations


class Error(Exception):
    """Why a query has no result."""


class SqlError(Error):
    """The SQL is wrong. `line` and `column` say where, counted from 1, if that is known."""

    def __init__(self, text: str, *, message: str | None = None, line: int | None = None, column: int | None = None) -> None:
        super().__init__(text)
        self.message: str = text if message is None else message
        self.line: int | None = line
        self.column: int | None = column


class JobError(Error):
    """The query, or the job, has failed while it ran."""
