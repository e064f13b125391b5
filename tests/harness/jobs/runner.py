"""Runs SQL scripts with the binary under test, and checks their rows or their errors."""

import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from harness.checks import check, until

SCRIPT_TIMEOUT_S = 120


def with_clause(options: dict[str, object], **more: object) -> str:
    """Formats table options, omitting those that are None. In the names of `more`, `__` stands for `.` and `_` for `-`."""
    options = options | {name.replace("__", ".").replace("_", "-"): value for name, value in more.items()}
    return "WITH (" + ", ".join(f"'{name}' = '{value}'" for name, value in options.items() if value is not None) + ")"


class SqlRunner:
    def __init__(self, binary: str, preamble: str = "") -> None:
        self.binary, self.preamble = binary, preamble
        self.environment: dict[str, str] | None = None

    def command(self, *options: str) -> list[str]:
        """The command that reads a script from standard input and prints CSV."""
        return [self.binary, "sql", "-f", "-", "--quiet", "--format", "csv", *options]

    def run(self, script: str, *options: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(self.command(*options), input=self.preamble + script, check=False, capture_output=True, text=True,
                              timeout=SCRIPT_TIMEOUT_S, env=self.environment)

    def succeeds(self, script: str, *options: str) -> subprocess.CompletedProcess[str]:
        __tracebackhide__ = True
        done = self.run(script, *options)
        check(done.returncode == 0, f"{script}\n{done.stderr}")
        return done

    def rows(self, script: str, expected: list[str], *options: str) -> None:
        """Checks the result's CSV lines, in any order."""
        __tracebackhide__ = True
        rows = sorted(self.succeeds(script, *options).stdout.splitlines()[1:])
        check(rows == sorted(expected), f"{script}\nexpected {sorted(expected)}\ngot      {rows}")

    def fails(self, script: str, *parts: str) -> None:
        """Checks that the script fails with an error that contains each part."""
        __tracebackhide__ = True
        done = self.run(script)
        check(done.returncode != 0, f"{script}\ndid not fail")
        check(all(part in done.stderr for part in parts), f"{script}\nthe error lacks one of {parts}:\n{done.stderr}")


class BackgroundScript:
    """A script that runs while the test continues. Its rows and its messages go to one log."""

    def __init__(self, runner: SqlRunner, script: str, directory: str, cleanup: ExitStack) -> None:
        self.log = Path(directory, "script.log")
        command = [runner.binary, "sql", "--quiet", "--format", "csv", "-e", runner.preamble + script]
        with open(self.log, "w") as log:
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=runner.environment)
        cleanup.callback(self.process.wait)
        cleanup.callback(self.process.kill)

    def until(self, what: str, condition: Callable[[], object]) -> None:
        """Waits for a condition, and fails if the script ends first."""
        def is_met() -> object:
            time.sleep(0.5)
            check(self.process.poll() is None, f"{what}: the script has ended\n{self.log.read_text()}")
            return condition()

        until(what, is_met, 2 * SCRIPT_TIMEOUT_S)

    def succeeds(self) -> None:
        check(self.process.wait(2 * SCRIPT_TIMEOUT_S) == 0, self.log.read_text())
