"""A pytest plugin that measures the CPU time of each test, including the processes that it uses.

The start of a shared server is charged to the first test that requests it. A daemon, such as PostgreSQL, leaves the
process tree and is not counted.
"""

import collections
import contextlib
import os
from collections.abc import Generator
from pathlib import Path

import psutil
import pytest

CPU_PROPERTY = "cpu_seconds"
CPU_AT_SETUP = pytest.StashKey[float]()
MAX_LISTED = 25


def cpu_seconds() -> float:
    """The CPU time of this process and of its descendants, whether they are running or have been waited for."""
    total = sum(os.times()[:4])
    for process in psutil.Process().children(recursive=True):
        # The process may exit meanwhile.
        with contextlib.suppress(psutil.Error):
            total += sum(process.cpu_times()[:4])
    return total


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    item.stash[CPU_AT_SETUP] = cpu_seconds()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.when == "teardown":
        # The total drops when a process is orphaned.
        seconds = max(0.0, cpu_seconds() - item.stash[CPU_AT_SETUP])
        report.user_properties.append((CPU_PROPERTY, seconds))
    return report


def descending(seconds: dict[str, float]) -> list[str]:
    return sorted(seconds, key=lambda name: -seconds[name])


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    # Only the controller of parallel workers has all reports.
    if hasattr(config, "workerinput"):
        return

    by_test: dict[str, float] = collections.defaultdict(float)
    by_file: dict[str, float] = collections.defaultdict(float)
    elapsed: dict[str, float] = collections.defaultdict(float)
    reports = [report for group in terminalreporter.stats.values() for report in group if isinstance(report, pytest.TestReport)]
    for report in reports:
        elapsed[report.nodeid] += report.duration
        seconds = dict(report.user_properties).get(CPU_PROPERTY)
        if isinstance(seconds, float):
            by_test[report.nodeid] += seconds
            by_file[report.fspath] += seconds

    lines = [f"{by_test[name]:.2f}\t{elapsed[name]:.2f}\t{name}\n" for name in descending(by_test)]
    Path(config.option.cpu_times).write_text("".join(["cpu\telapsed\ttest\n", *lines]))

    for unit, totals in (("file", by_file), ("test", by_test)):
        terminalreporter.section(f"CPU time by {unit}, of {sum(totals.values()):.0f} s in all")
        for name in descending(totals)[:MAX_LISTED]:
            terminalreporter.line(f"{totals[name]:6.1f} s  {name}")
