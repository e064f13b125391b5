"""Measures the CPU time and peak memory of processes, for all benchmark scripts. Only on Linux."""

from __future__ import annotations

import glob
import os
import re
import resource
import subprocess
import time
from pathlib import Path
from typing import NamedTuple


class Finished(NamedTuple):
    """What a process and the children that it waited for have used."""

    # Negative if a signal ended the process.
    exit_code: int
    cpu_s: float
    # Includes the parent's memory at the time of the fork.
    peak_mib: float


class CpuTime(NamedTuple):
    own_s: float
    # Only the children that the process has waited for.
    children_s: float


def limit_cpu(pid: int, seconds: int) -> None:
    """Ends a process with SIGXCPU, and without a core dump, when it has used this much CPU time."""
    resource.prlimit(pid, resource.RLIMIT_CPU, (seconds, seconds + 1))
    resource.prlimit(pid, resource.RLIMIT_CORE, (0, 0))


def wait(process: subprocess.Popen[bytes]) -> Finished:
    """Waits for a process to end."""
    _, status, used = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    return Finished(process.returncode, used.ru_utime + used.ru_stime, used.ru_maxrss / 1024)


def cpu_time(pid: int | str) -> CpuTime:
    """The CPU time that a process, or the thread `PID/task/TID`, has used so far, or zero if it no longer exists."""
    # The fields follow the command's name, which may contain spaces and parentheses.
    ticks = [int(field) for field in read_proc(f"{pid}/stat").rpartition(")")[2].split()[11:15]]
    per_second = os.sysconf("SC_CLK_TCK")
    return CpuTime(sum(ticks[:2]) / per_second, sum(ticks[2:]) / per_second)


def precise_cpu_s(pid: int) -> float:
    """The CPU time of a running process, without the rounding to clock ticks that `cpu_time` has."""
    # This is the clock that clock_getcpuclockid(3) returns, which Python lacks.
    return time.clock_gettime(~pid << 3 | 2)


def compiler_threads(pid: int) -> list[str]:
    """A JVM's JIT compiler threads, in the form that `cpu_time` takes. Other processes have none."""
    return [thread for thread in glob.glob(f"{pid}/task/*", root_dir="/proc") if "CompilerThre" in read_proc(f"{thread}/comm")]


def written_bytes(pid: int) -> int:
    """The bytes that a process has written to files and sockets."""
    return int(re.findall(r"wchar: (\d+)", read_proc(f"{pid}/io"))[0])


def process_tree(pid: int) -> list[int]:
    """A running process and its descendants."""
    threads = glob.glob("*", root_dir=f"/proc/{pid}/task")
    children = [int(child) for thread in threads for child in read_proc(f"{pid}/task/{thread}/children").split()]
    return [pid, *(descendant for child in children for descendant in process_tree(child))]


def peak_kib(pid: int) -> int:
    """The peak memory of the largest process among a running one and its descendants."""
    return max(int(peak) for member in process_tree(pid) for peak in re.findall(r"VmHWM:\s+(\d+)", read_proc(f"{member}/status")))


def read_proc(name: str) -> str:
    """The text of a file below /proc, or nothing if its process has ended."""
    try:
        return Path("/proc", name).read_text()
    except OSError:
        return ""
