"""A SQL job in its own process, which can be killed and restarted from its latest checkpoint."""

import os
import subprocess
import time
from collections.abc import Callable

from harness.checks import check, fail

KEYS = """
SET 'execution.checkpointing.interval' = '150 ms';
SET 'execution.checkpointing.dir' = '{directory}/checkpoints';
SET 'restart-strategy.type' = 'fixed-delay';
SET 'restart-strategy.fixed-delay.attempts' = '1000000';
SET 'restart-strategy.fixed-delay.delay' = '100 ms';
"""


class Job:
    """Runs in a process of its own, and goes on from its last checkpoint."""

    def __init__(self, binary: str, script: str, directory: str) -> None:
        self.command = [binary, "sql", "-f", f"{directory}/job.sql", "--quiet"]
        self.checkpoints, self.log = f"{directory}/checkpoints", f"{directory}/job.log"
        with open(f"{directory}/job.sql", "w", encoding="utf-8") as file:
            file.write(script)
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, *restore_options: str) -> None:
        again = ["--from-checkpoint", self.checkpoints, *restore_options] if self.has_checkpoint() else []
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen([*self.command, *again], stdout=log, stderr=log)

    def has_checkpoint(self) -> bool:
        return any("_latest" in names for _, _, names in os.walk(self.checkpoints))

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def check(self) -> None:
        if self.process is not None and self.process.poll() is not None:
            with open(self.log, encoding="utf-8") as log:
                fail(f"the job has ended:\n{log.read()[-3000:]}")


def wait_for(is_so: Callable[[], bool], what: str, job: Job | None = None) -> None:
    end = time.monotonic() + 300
    while not is_so():
        if job is not None:
            job.check()
        check(time.monotonic() < end, what)
        time.sleep(0.1)
