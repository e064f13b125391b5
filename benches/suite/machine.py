"""Describes the machine and the build, and measures how much of the CPU other processes use during a part."""

from __future__ import annotations

import contextlib
import ctypes
import datetime
import hashlib
import os
import re
import subprocess
import time
from pathlib import Path

from .results import Environment

PR_SET_CHILD_SUBREAPER = 36


def adopt_daemons() -> None:
    """Makes servers that detach, as PostgreSQL does, children of this process, so that they do not count as other load."""
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "cannot become a subreaper")


def reap_children() -> None:
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0] != 0:
            pass


def busy_cpu_s() -> float:
    """The CPU time of all processes since boot."""
    user, nice, system, _idle, _iowait, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")


def other_cpu_s() -> float:
    """The CPU time of all but this process and the children that it has waited for."""
    return busy_cpu_s() - sum(os.times()[:4])


def hardware() -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    memory_gib = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return f"{os.cpu_count()} cores ({model[1] if model else os.uname().machine}) and {memory_gib:.0f} GiB"


class Observer:
    """Observes the machine from its creation until `finish`, by when all child processes must have ended."""

    def __init__(self, binary: Path, commit: str) -> None:
        version = subprocess.run([binary, "--version"], check=True, capture_output=True, text=True).stdout
        commit = commit or "".join(re.findall(r"commit (\w+)", version))
        self.build = f"Streamkeeper {version.split()[1]}" + (f" (`{commit}`)" if commit else "")
        self.is_packaged = "-musl" in version
        with binary.open("rb") as file:
            self.binary_hash = hashlib.file_digest(file, "sha256").hexdigest()[:16]
        adopt_daemons()
        self.started, self.other_cpu_s = time.monotonic(), other_cpu_s()

    def finish(self, runs: int) -> Environment:
        reap_children()
        wall_s = time.monotonic() - self.started
        load = max(other_cpu_s() - self.other_cpu_s, 0) / wall_s / (os.cpu_count() or 1)
        today = datetime.datetime.now(datetime.UTC).date().isoformat()
        return Environment(today, hardware(), self.build, round(100 * load, 1), round(wall_s), runs, self.binary_hash, self.is_packaged)
