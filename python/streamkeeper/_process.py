"""The `streamkeeper` command as a process that gives Arrow streams.

Invariant: the process ends when nobody wants its rows any more, also when this interpreter is killed: it holds the other end of its input.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import subprocess
import threading
import time
import warnings
from typing import TYPE_CHECKING, cast

import pyarrow as pa

from ._binary import binary
from ._errors import JobError
from ._messages import ENVIRONMENT, Messages

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from io import BufferedReader, BufferedWriter
    from typing import NoReturn

# As much as the kernel gives to a pipe of a plain user.
_PIPE_BYTES = 1 << 20
# A cancelled job ends within it, or is killed.
_PATIENCE_S = 10


class Process:
    """A command that runs, and the streams that it gives."""

    def __init__(self, arguments: Sequence[str], environment: Mapping[str, str] | None = None) -> None:
        self._process = subprocess.Popen(
            [binary(), *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            bufsize=_PIPE_BYTES,
            env={**os.environ, **ENVIRONMENT, **(environment or {})},
            # Ctrl-C is for this interpreter, which ends the process then.
            start_new_session=True,
        )
        self._stdin = cast("BufferedWriter", self._process.stdin)
        self._stdout = cast("BufferedReader", self._process.stdout)
        self._stderr = cast("BufferedReader", self._process.stderr)
        with contextlib.suppress(OSError, AttributeError):  # A small pipe is slower, no more.
            fcntl.fcntl(self._stdout, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
        self._messages = Messages()
        self._listener = threading.Thread(target=self._listen, name="streamkeeper", daemon=True)
        self._listener.start()

    def _listen(self) -> None:
        for line in self._stderr:
            self._messages.read(line)

    @property
    def progress(self) -> str:
        """The latest status line of the running job."""
        return self._messages.progress

    def has_output(self, timeout: float) -> bool:
        """Whether something can be read, or the end of it, within so many seconds."""
        import select

        poll = select.poll()
        poll.register(self._stdout, select.POLLIN | select.POLLHUP)
        return bool(poll.poll(max(timeout, 0) * 1000))

    def next_stream(self) -> pa.RecordBatchStreamReader | None:
        """The next result; None when the command has ended well without another one."""
        try:
            if self._stdout.peek(1):
                return pa.ipc.open_stream(self._stdout)
        except pa.ArrowInvalid:
            self.fail()
        except BaseException:
            self.stop()
            raise
        self.finish()
        return None

    def finish(self) -> None:
        """Waits for the end, and raises what went wrong."""
        try:
            code = self._process.wait()
        except BaseException:
            self.stop()
            raise
        self._close()
        if code:
            raise self._messages.error(code)
        for warning in self._messages.warnings:
            warnings.warn(warning, stacklevel=5)

    def fail(self) -> NoReturn:
        """Raises why the output ended too soon."""
        # Whoever is not done by now has nobody to write to any more.
        self._stdout.close()
        try:
            self.finish()
        finally:
            self.stop()
        message = "the streamkeeper command ended before its result did"
        raise JobError(message)

    def stop(self) -> None:
        """Ends the process, if it has not ended: as Ctrl-C does, so that it leaves nothing half done."""
        until = time.monotonic() + _PATIENCE_S
        with contextlib.suppress(ProcessLookupError):
            if self._process.poll() is None:
                self._process.send_signal(signal.SIGINT)
        # It may be about to write rows, which then has to fail.
        with contextlib.suppress(OSError):
            self._stdout.close()
        try:
            self._process.wait(max(until - time.monotonic(), 0))
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._close()

    def _close(self) -> None:
        self._listener.join(timeout=1)
        for stream in (self._stdin, self._stdout, self._stderr):
            with contextlib.suppress(OSError):
                stream.close()


def run(arguments: Sequence[str], environment: Mapping[str, str] | None = None) -> str:
    """What a command prints that gives no rows."""
    done = subprocess.run(
        [binary(), *arguments],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        check=False,
        env={**os.environ, **ENVIRONMENT, **(environment or {})},
    )
    if done.returncode:
        messages = Messages()
        for line in done.stderr.splitlines():
            messages.read(line)
        raise messages.error(done.returncode)
    return done.stdout.decode()
