"""Runs a self-checking script as a test."""

import contextlib
import os
import shlex
import signal
import subprocess
import sys

from harness.checks import check
from harness.paths import ROOT

SHUTDOWN_TIMEOUT_S = 30


def run_command(*command: object, **environment: str) -> None:
    """Fails the test unless the command exits with 0. A timeout or an interrupt terminates its whole process group."""
    __tracebackhide__ = True
    words = [str(word) for word in command]
    process = subprocess.Popen(words, cwd=ROOT, env=os.environ | environment, stdin=subprocess.DEVNULL, start_new_session=True)
    try:
        process.wait()
    finally:
        for how in (signal.SIGTERM, signal.SIGKILL):
            with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
                os.killpg(process.pid, how)
                process.wait(SHUTDOWN_TIMEOUT_S)
    check(process.returncode == 0, f"exit status {process.returncode}: {shlex.join(words)}")


def run_python(*arguments: object, **environment: str) -> None:
    __tracebackhide__ = True
    run_command(sys.executable, "-u", *arguments, **environment)
