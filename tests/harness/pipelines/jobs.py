"""Starts, kills and restores the job of a pipeline: in one local process, or on a standalone cluster."""

import abc
import json
import subprocess
import time
import urllib.request
from collections.abc import Callable

import pytest

from harness.pipelines.context import Context
from server import free_port

psycopg = pytest.importorskip("psycopg")

JOB_TIMEOUT_S = 300


class JobError(Exception):
    """The job has failed, or makes no progress."""


class Job(abc.ABC):
    def __init__(self, context: Context) -> None:
        self.context = context
        self.script = context.directory / "job.sql"
        self.log = context.directory / "job.log"
        self.process: subprocess.Popen | None = None
        context.cleanup.callback(self.kill)

    @abc.abstractmethod
    def start(self, parallelism: int) -> None:
        """Runs the script. A local job with bounded input has ended on return."""

    @abc.abstractmethod
    def restore(self, parallelism: int) -> None: ...

    @abc.abstractmethod
    def await_checkpoint(self) -> None: ...

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()

    def is_finished(self) -> bool:
        return self.process.poll() == 0

    def spawn(self, *arguments: object) -> None:
        with self.log.open("a") as log:
            self.process = subprocess.Popen([self.context.binary, *map(str, arguments)], stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def error(self, message: str) -> JobError:
        return JobError(f"{message}: {self.log.read_text()[-1500:]}")

    def wait_until(self, what: str, condition: Callable[[], object], interval_s: float = 0.04) -> None:
        deadline = time.monotonic() + JOB_TIMEOUT_S
        while not condition():
            if self.process.poll():
                raise self.error(f"exit code {self.process.returncode}")
            if time.monotonic() > deadline:
                raise self.error(f"timed out waiting for {what}")
            time.sleep(interval_s)


class LocalJob(Job):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.checkpoints = context.directory / "checkpoints"

    def run_script(self, parallelism: int, *options: object) -> None:
        settings = ["restart-strategy.type=none"]
        if self.context.pipeline.schedule:
            settings += [f"execution.checkpointing.{setting}" for setting in (f"dir={self.checkpoints}", "interval=150 ms", "min-pause=150 ms")]
        self.spawn("sql", "--quiet", "-f", self.script, "-p", parallelism, *(f"--set={setting}" for setting in settings), *options)

    def start(self, parallelism: int) -> None:
        self.run_script(parallelism)
        if self.context.pipeline.schedule:
            self.wait_until("the first checkpoint", self.latest_checkpoints)
        else:
            self.wait_until("the end of the job", self.is_finished)

    def restore(self, parallelism: int) -> None:
        self.run_script(parallelism, "--from-checkpoint", self.checkpoints)

    def latest_checkpoints(self) -> set[int]:
        return {checkpoint for pointer in self.checkpoints.glob("*/_latest") for checkpoint in json.loads(pointer.read_text())["retained"]}

    def await_checkpoint(self) -> None:
        known = self.latest_checkpoints()
        self.wait_until("a checkpoint", lambda: self.latest_checkpoints() - known)


class ClusterJob(Job):
    """The job of the materialized table `sink`. It has a cluster to itself, because a crash kills the whole cluster."""

    FRESHNESS_S = 1

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.ports = {key: free_port() for key in ("rest.port", "jobmanager.rpc.port", "taskmanager.data.port", "sql.postgres.port")}
        self.zookeeper_port = free_port()
        self.address = f"127.0.0.1:{self.ports['rest.port']}"

    def start_cluster(self) -> None:
        settings = (f"--set={key}={value}" for key, value in (self.ports | {"taskmanager.numberOfTaskSlots": 4}).items())
        self.spawn("standalone", "--data-dir", self.context.directory / "data", "--zookeeper-port", self.zookeeper_port, *settings)
        self.query("SHOW TABLES")

    def run_client(self, *arguments: object) -> bool:
        """Returns whether the command succeeded. Its output goes to the log."""
        with self.log.open("a") as log:
            command = [self.context.binary, *map(str, arguments), "-m", self.address]
            return subprocess.run(command, check=False, stdout=log, stderr=log, timeout=JOB_TIMEOUT_S).returncode == 0

    def start(self, parallelism: int) -> None:
        self.start_cluster()
        if not self.run_client("sql", "--quiet", "-f", self.script, "-p", parallelism):
            raise self.error("the script failed")
        with urllib.request.urlopen(f"http://{self.address}/jobs/overview", timeout=JOB_TIMEOUT_S) as response:
            self.job_id = json.load(response)["jobs"][0]["jid"]

    def restore(self, parallelism: int) -> None:
        self.start_cluster()
        # A rescale is rejected until the job has been restored.
        self.wait_until("the rescale", lambda: self.run_client("rescale", self.job_id, "-p", parallelism), interval_s=1)

    def await_checkpoint(self) -> None:
        # An idle materialized table takes no checkpoints, so there may be none to wait for.
        time.sleep(self.FRESHNESS_S)

    def query(self, statement: str) -> list[tuple]:
        """Retries while the cluster or the job starts."""
        deadline = time.monotonic() + JOB_TIMEOUT_S
        while True:
            try:
                with psycopg.connect(host="127.0.0.1", port=self.ports["sql.postgres.port"], user="postgres", autocommit=True) as connection:
                    return connection.execute(statement).fetchall()
            except psycopg.Error as error:
                if not isinstance(error, psycopg.OperationalError) or self.process.poll() or time.monotonic() > deadline:
                    raise JobError(f"{statement}: {error}") from error
                time.sleep(0.3)
