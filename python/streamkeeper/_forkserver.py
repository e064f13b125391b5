"""Interpreters for functions that need not begin with imports: each is a copy of this one, which has made them.

The `streamkeeper` command starts `python.executable` for functions. That is `_launcher.py` here: it hands its standard streams and arguments to this server,
and ends as the copy does. When the launcher is killed, so is its copy; when the interpreter that has begun this server is gone, everything ends.
"""

from __future__ import annotations

import contextlib
import importlib
import marshal
import os
import select
import signal
import socket
import sys
from typing import Any, NoReturn

# Standard input, output and error.
STREAMS = 3
MAX_REQUEST = 1 << 20


def serve(path: str, modules: list[str]) -> None:
    """Answers launchers until standard input is closed."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen()
        for module in modules:
            with contextlib.suppress(ImportError):  # Whoever needs it is told by the import that fails.
                importlib.import_module(module)
        # By the descriptor that tells of a copy's end: its id, and its launcher.
        copies: dict[int, tuple[int, socket.socket]] = {}
        while True:
            launchers = {launcher.fileno(): process for process, launcher in copies.values()}
            ready, _, _ = select.select([0, listener.fileno(), *copies, *launchers], [], [])
            if 0 in ready and not os.read(0, 1):
                for process, _ in copies.values():
                    os.kill(process, signal.SIGKILL)
                return
            for each in ready:
                if each in copies:
                    process, launcher = copies.pop(each)
                    os.close(each)
                    _, status = os.waitpid(process, 0)
                    with contextlib.suppress(OSError):
                        launcher.sendall(str(status).encode())
                    launcher.close()
                elif each in launchers:
                    # It says nothing more: it is gone. The copy's end closes the rest.
                    os.kill(launchers[each], signal.SIGKILL)
                elif each == listener.fileno():
                    launcher, _ = listener.accept()
                    if child := begin(launcher, listener):
                        copies[os.pidfd_open(child)] = child, launcher


def begin(launcher: socket.socket, listener: socket.socket) -> int | None:
    """Makes a copy for a launcher, and returns its id."""
    request, streams, _, _ = socket.recv_fds(launcher, MAX_REQUEST, STREAMS)
    if len(streams) < STREAMS:
        launcher.close()
        return None
    process = os.fork()
    if process == 0:
        listener.close()
        launcher.close()
        become(marshal.loads(request), streams)
    for stream in streams:
        os.close(stream)
    return process


def become(request: dict[str, Any], streams: list[int]) -> NoReturn:
    """Runs a program in this process, as `python -c` does."""
    code = 1
    try:
        for number, stream in enumerate(streams):
            os.dup2(stream, number)
            os.close(stream)
        os.chdir(str(request["directory"]))
        os.environ.clear()
        os.environ.update(request["environment"])
        sys.argv = ["-c", *request["arguments"]]
        exec(compile(str(request["program"]), "<string>", "exec"), {"__name__": "__main__"})  # noqa: S102 (it is what the launcher was asked for)
        code = 0
    except SystemExit as end:
        code = end.code if isinstance(end.code, int) else int(end.code is not None)
    except BaseException:  # noqa: BLE001 (whatever a program raises is told, as by any interpreter)
        import traceback

        traceback.print_exc()
    finally:
        with contextlib.suppress(OSError, ValueError):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(code)


if __name__ == "__main__":
    serve(sys.argv[1], sys.argv[2:])
