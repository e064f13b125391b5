"""Reads the JSON lines that the `streamkeeper` command writes to standard error."""

from __future__ import annotations

import json
import sys
from collections import deque

from ._errors import Error, JobError, SqlError

ENVIRONMENT = {"STREAMKEEPER_MESSAGES": "json", "NO_COLOR": "1"}

_MAX_LINES = 2000
# The exit code for invalid SQL or options.
_EXIT_USAGE = 2


class Messages:
    """The latest progress, the warnings and the error of one command."""

    def __init__(self) -> None:
        self.progress = ""
        self.warnings: deque[str] = deque(maxlen=_MAX_LINES)
        self.notes: deque[str] = deque(maxlen=_MAX_LINES)
        self.is_unbounded = False
        self._error: Error | None = None
        # Kept for the error report: a crash, a UDF's own output, logged errors.
        self._output: deque[str] = deque(maxlen=_MAX_LINES)

    def read(self, line: bytes) -> None:
        """Processes one line. Unknown types and fields are ignored."""
        text = line.decode(errors="replace").rstrip("\n")
        # A UDF shares standard error, and may not have ended its last line.
        before, brace, rest = text.partition('{"')
        try:
            fields = json.loads(brace + rest)
        except (ValueError, RecursionError):
            fields = {}
        if "type" not in fields:
            self._output.append(text)
            return
        if before:
            self._output.append(before)
        match fields:
            case {"type": "progress", "message": str(message)}:
                self.progress = message
            case {"type": "warning", "message": str(message)}:
                self.warnings.append(message)
            case {"type": "unbounded"}:
                self.is_unbounded = True
            case {"type": "log", "note": True, "message": str(message)}:
                self.notes.append(message)
            case {"type": "log", "level": "ERROR", "message": str(message)}:
                self._output.append(message)
            case {"type": "error", "kind": "sql" | "usage", "message": str(message), "rendered": str(rendered)}:
                position = fields.get("position") or {}
                self._error = SqlError(
                    rendered, message=message, line=position.get("line"), column=position.get("column"), sqlstate=fields.get("sqlstate")
                )
            case {"type": "error", "rendered": str(rendered)}:
                self._error = JobError(rendered)

    def error(self, code: int) -> Error:
        """The exception for a command that exited with this nonzero code."""
        output = "\n".join(self._output).strip()
        if self._error is None:
            reason = output or f"the streamkeeper command ended with code {code}"
            return SqlError(reason) if code == _EXIT_USAGE else JobError(reason)
        if sys.version_info >= (3, 11) and output:
            self._error.add_note(output)
        return self._error
