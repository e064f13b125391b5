"""The cluster of one history, and its clients. All waiting goes through `pause`, which changes the sources and kills processes."""

import http.client
import json
import os
import shlex
import subprocess
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from typing import Any, TypeVar

import pytest

from harness.job_histories.history import HistoryError, Kill
from harness.pipelines.context import Context
from server import GIVEN_OUT, free_port

psycopg = pytest.importorskip("psycopg")

T = TypeVar("T")

POLL_INTERVAL_S = 0.5
POLL_BACKOFF_S = 10
KILL_POLL_INTERVAL_S = 0.03
EVENT_LOG_TARGET = b" streamkeeper::events: "
SETTINGS = {
    "jobmanager.rpc.port": 0,
    # Two versions of a chain of three materialized tables, at parallelism 4, and some to spare.
    "taskmanager.numberOfTaskSlots": 32,
    "restart-strategy.type": "exponential-delay",
    "restart-strategy.exponential-delay.max-backoff": "3 s",
    "env.log.dir": "none",
}


class Cluster:
    def __init__(self, context: Context, roles: list[str], timeout_s: float, on_pause: Callable[[], None]) -> None:
        self.context = context
        self.timeout_s = timeout_s
        self.on_pause = on_pause
        self.ports = {name: free_port() for name in ("rest", "sql", "zookeeper")}
        self.processes: dict[str, subprocess.Popen] = {}
        self.journal: list[str] = []
        self.checkpoint_directory = context.directory / ("data/checkpoints" if "standalone" in roles else "checkpoints")

        self.log = context.directory / "cluster.log"
        self.log.touch()
        self.log_reader = context.cleanup.enter_context(self.log.open("rb"))
        self.pending_kill: Kill | None = None
        self.logged_events = 0
        self.kill_count = 0

        for role in roles:
            self.spawn(role)

    def note(self, text: str) -> None:
        self.journal.append(f"{time.strftime('%H:%M:%S', time.gmtime())} {text}")

    def spawn(self, role: str) -> None:
        directory = self.context.directory
        settings = SETTINGS | {"rest.port": self.ports["rest"], "sql.postgres.port": self.ports["sql"]}
        arguments = []
        if role == "keeper":
            settings = {"tickTime": 1000}
            arguments = ["--data-dir=data", "--listen=127.0.0.1", f"--client-port={self.ports['zookeeper']}"]
        elif role == "standalone":
            arguments = ["--data-dir=data", f"--zookeeper-port={self.ports['zookeeper']}"]
        else:
            settings |= {"high-availability.zookeeper.quorum": f"127.0.0.1:{self.ports['zookeeper']}",
                         "high-availability.zookeeper.client.session-timeout": "6 s", "jobmanager.rpc.address": "127.0.0.1",
                         "execution.checkpointing.dir": self.checkpoint_directory, "execution.checkpointing.savepoint-dir": directory / "savepoints"}

        command = [self.context.binary, role, *arguments, *(f"--set={key}={value}" for key, value in settings.items())]
        # Only `standalone` generates a key for passwords.
        environment = None if role == "standalone" else {"STREAMKEEPER_SECRET_KEY": "ab" * 32, **os.environ}
        with self.log.open("a") as log:
            self.processes[role] = subprocess.Popen(command, cwd=directory, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment)
        self.is_starting = True

    def close(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()
        # A long round needs more ports than a test worker has.
        GIVEN_OUT.difference_update(self.ports.values())

    def schedule_kill(self, kill: Kill | None) -> None:
        self.log_reader.read()
        self.logged_events = 0
        self.pending_kill = kill

    def kill_now(self) -> None:
        """Carries out the pending kill, if there is one, and restarts the process."""
        if not self.pending_kill:
            return

        role = self.pending_kill.process
        self.pending_kill = None
        self.processes[role].kill()
        self.processes[role].wait()
        self.kill_count += 1
        self.note(f"kill -9 {role}")

        self.on_pause()
        self.spawn(role)

    def pause(self, seconds: float) -> None:
        self.on_pause()
        end = time.monotonic() + seconds
        while self.pending_kill and time.monotonic() < end:
            time.sleep(KILL_POLL_INTERVAL_S)
            self.logged_events += self.log_reader.read().count(EVENT_LOG_TARGET)
            if self.logged_events >= self.pending_kill.after_events:
                self.kill_now()
        time.sleep(max(0, end - time.monotonic()))

        for role, process in self.processes.items():
            if process.poll() is not None:
                raise HistoryError("process exited", f"{role}, with code {process.returncode}: {self.log.read_text()[-600:]}")

    def wait(self, what: str, condition: Callable[[], T], interval_s: float = POLL_INTERVAL_S, grace_s: float = 0) -> T:
        started_at = time.monotonic()
        while not (value := condition()):
            elapsed_s = time.monotonic() - started_at
            if elapsed_s > self.timeout_s + grace_s:
                raise HistoryError(f"timeout of {what}", f"{self.timeout_s} s; {self.try_request('/v1/streamkeeper/jobs')}")
            self.pause(interval_s * (1 + elapsed_s / POLL_BACKOFF_S))
        return value

    def try_request(self, path: str, method: str = "GET") -> Any:
        """Returns None while there is no leader."""
        try:
            with closing(http.client.HTTPConnection("127.0.0.1", self.ports["rest"], timeout=self.timeout_s)) as connection:
                connection.request(method, path, "{}" if method == "POST" else None)
                response = connection.getresponse()
                body = json.load(response)
        except (OSError, http.client.HTTPException):
            return None

        if response.status == http.client.SERVICE_UNAVAILABLE:
            return None
        if method == "GET" and response.status != http.client.OK:
            raise HistoryError("request failed", f"GET {path}: {response.status} {body}")
        return body

    def get(self, path: str) -> Any:
        return self.wait("a REST request", lambda: self.try_request(path))

    def await_leader(self) -> None:
        if self.is_starting:
            self.is_starting = False
            self.wait("the cluster's start", lambda: self.get("/overview")["taskmanagers"])

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Runs a client command."""
        self.note(f"streamkeeper {shlex.join(arguments)}")
        command = [self.context.binary, *arguments, "--json", "-m", f"127.0.0.1:{self.ports['rest']}"]
        with tempfile.TemporaryFile("w+") as stdout, tempfile.TemporaryFile("w+") as stderr:
            client = subprocess.Popen(command, cwd=self.context.directory, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr)
            try:
                self.wait(f"`{arguments[0]}`", lambda: client.poll() is not None, interval_s=0.1)
            finally:
                client.kill()
                stdout.seek(0)
                stderr.seek(0)
                result = subprocess.CompletedProcess(arguments, client.wait(), stdout.read().strip(), stderr.read().strip())
                self.note(f"  exit code {result.returncode}: {result.stdout[:600]} {result.stderr[-600:]}")
        return result

    def query(self, statement: str) -> list[tuple]:
        """Reads a materialized table. Retries while its job starts."""
        def cursor() -> Any:
            try:
                with psycopg.connect(host="127.0.0.1", port=self.ports["sql"], user="postgres", autocommit=True) as connection:
                    return connection.execute(statement)
            except psycopg.OperationalError as error:
                self.note(f"{statement}: {error}")
                return None

        return self.wait("a query", cursor).fetchall()
