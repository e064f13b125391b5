"""Runs a SQL script on Streamkeeper, in a new process, or on Flink, in one JVM for all scripts."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Protocol

from benches import measure
from benches.state.engines import PACKAGES

from .results import Usage
from .settings import HERE, Settings, require

DEFAULT_LIMIT_S = 600
DISCARD = Path(os.devnull)
MIB = 2**20
# Nexmark's configuration for Flink (conf/config.yaml in github.com/nexmark/nexmark), but with the heap backend and
# object reuse, which both save CPU time. Streamkeeper gets the same statements.
CONFIGURATION = {
    "parallelism.default": "1",
    "table.local-time-zone": "UTC",
    "restart-strategy.type": "none",
    "state.backend.type": "hashmap",
    "pipeline.object-reuse": "true",
    "table.exec.mini-batch.enabled": "true",
    "table.exec.mini-batch.allow-latency": "2s",
    "table.exec.mini-batch.size": "50000",
    "table.optimizer.distinct-agg.split.enabled": "true",
}
HEAP_MIB = 8192


class FlinkEndedError(Exception):
    """Flink's JVM has ended before it responded."""


def jvm_options(heap_mib: int = HEAP_MIB) -> list[str]:
    return [f"-Xms{heap_mib}m", f"-Xmx{heap_mib}m", "-XX:+UseParallelGC", "-XX:NewRatio=3"]


def sql_settings(keys: dict[str, str]) -> str:
    return "".join(f"SET '{key}' = '{value}';\n" for key, value in keys.items())


def set_statements(overrides: dict[str, str]) -> str:
    return sql_settings(CONFIGURATION | overrides)


class Engine(Protocol):
    def run(self, script: str, output: Path = DISCARD, limit_s: int = DEFAULT_LIMIT_S) -> Usage:
        """Runs a script whose last statement starts a job. Print sinks write to `output`."""


def run_process(command: Sequence[str | Path], output: Path, limit_s: int) -> tuple[Usage, str]:
    """Returns the CPU time of a command, and its stderr. The command is stopped after `limit_s` CPU seconds."""
    with output.open("w") as stdout, tempfile.TemporaryFile("w+") as stderr:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr)
        measure.limit_cpu(process.pid, limit_s)
        finished = measure.wait(process)
        stderr.seek(0)
        log = stderr.read()
    timed_out = process.returncode == -signal.SIGXCPU
    if process.returncode != 0 and not timed_out:
        errors = [line.removeprefix("error: ") for line in log.splitlines() if line.startswith("error: ")]
        return Usage(error=errors[0] if errors else f"exit code {process.returncode}: {' '.join(log.split())[-300:]}"), log
    return Usage(cpu_s=round(finished.cpu_s, 4), timed_out=timed_out), log


class Streamkeeper:
    def __init__(self, settings: Settings, *flags: str) -> None:
        self.binary, self.report, self.flags = settings.binary, settings.directory / "report.json", flags

    def run(self, script: str, output: Path = DISCARD, limit_s: int = DEFAULT_LIMIT_S) -> Usage:
        self.report.unlink(missing_ok=True)
        usage, _ = run_process([self.binary, "sql", "--quiet", *self.flags, "--report", self.report, "-e", script], output, limit_s)
        if usage.error or usage.timed_out:
            return usage
        # The peak that wait4 reports would include this process's memory at the time of the fork.
        peak_bytes = json.loads(self.report.read_text().splitlines()[-1])["peak_bytes"]
        return Usage(usage.cpu_s, round(peak_bytes / MIB))


class Flink:
    def __init__(self, process: subprocess.Popen[str], directory: Path) -> None:
        self.process, self.directory = process, directory
        self.version = self.read_response()

    def read_response(self) -> str:
        assert self.process.stdout
        response = self.process.stdout.readline().strip()
        # The JVM prints the second kind of line when it exits for lack of memory.
        if not response or response.startswith("Terminating due to"):
            raise FlinkEndedError(f"{response}\n{(self.directory / 'log').read_text()[-3000:]}")
        return response

    def run(self, script: str, output: Path = DISCARD, limit_s: int = DEFAULT_LIMIT_S) -> Usage:
        path = self.directory / "job.sql"
        path.write_text(script)
        print(path, output, limit_s, sep="\t", file=self.process.stdin, flush=True)
        response = self.read_response()
        return Usage(error=response.removeprefix("error: ")) if response.startswith("error: ") else Usage(**json.loads(response))


@contextmanager
def start_flink(settings: Settings, *jars: Path, heap_mib: int = HEAP_MIB, flags: Sequence[str] = ()) -> Iterator[Flink]:
    home = settings.flink_home or require("flink") / "flink/pyflink"
    directory = settings.directory / "flink"
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    class_path = ":".join(map(str, [home / "lib/*", *jars, directory]))
    subprocess.run(["javac", "-J-XX:TieredStopAtLevel=1", "-proc:none", "-cp", class_path, "-d", directory, HERE / "WarmFlink.java"], check=True)
    opens = [f"--add-opens=java.base/java.{package}=ALL-UNNAMED" for package in PACKAGES]
    # A compiler thread that exits would take its CPU time out of what `Job.cpu_s` subtracts.
    options = [*jvm_options(heap_mib), *flags, "-XX:+ExitOnOutOfMemoryError", "-XX:-UseDynamicNumberOfCompilerThreads"]
    command = ["java", *options, *opens, f"-Djava.io.tmpdir={directory}", "-cp", class_path, "WarmFlink"]
    with (directory / "log").open("w") as log, subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True) as process:
        try:
            yield Flink(process, directory)
        finally:
            process.kill()
    shutil.rmtree(directory)
