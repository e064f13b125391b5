"""Runs a job on two TaskManagers of either engine, and controls it through the REST API that both share."""

from __future__ import annotations

import dataclasses
import json
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from http.client import HTTPException
from typing import Any

from benches.measure import compiler_threads, cpu_time, peak_kib, precise_cpu_s

from .engines import DEFAULT_LIMIT_S, DISCARD, Flink, run_process, sql_settings
from .results import Usage
from .settings import Settings

PARALLELISM = 4
TASK_MANAGERS = 2
SLOTS = PARALLELISM // TASK_MANAGERS
MANAGED_MEMORY = "2g"
START_TIMEOUT_S = 400
REQUEST_TIMEOUT_S = 60
MIN_POLL_INTERVAL_S = 0.005
# Flink's local cluster can shut down before or while it responds.
REQUEST_ERRORS = (OSError, HTTPException)
FLINK_CLUSTER = {
    "minicluster.number-of-taskmanagers": str(TASK_MANAGERS),
    "taskmanager.numberOfTaskSlots": str(SLOTS),
    "taskmanager.memory.managed.size": MANAGED_MEMORY,
    "taskmanager.memory.network.min": "256m",
    "taskmanager.memory.network.max": "256m",
} | dict.fromkeys(["taskmanager.host", "taskmanager.bind-host", "jobmanager.bind-host", "rest.bind-address"], "127.0.0.1")


class JobError(Exception):
    """A job that should be running has failed, or has not started in time."""


@dataclasses.dataclass
class Job:
    """The only job of a cluster."""

    rest_port: int
    pids: list[int]
    # Completes when the client exits. Streamkeeper's detached client exits after the submission.
    outcome: Future[Usage]
    # Only Flink has them.
    compiler_threads: list[str] = dataclasses.field(default_factory=list)
    id: str = ""

    def request(self, path: str = "", method: str = "GET") -> dict[str, Any]:
        url = f"http://127.0.0.1:{self.rest_port}/jobs"
        if not self.id:
            with urllib.request.urlopen(url, timeout=REQUEST_TIMEOUT_S) as response:
                jobs = json.load(response)["jobs"]
            if not jobs:
                raise ConnectionError("the job is not submitted yet")
            self.id = jobs[0]["id"]

        body = b"{}" if method == "POST" else None
        request = urllib.request.Request(f"{url}/{self.id}{path}", body, {"content-type": "application/json"}, method=method)
        with urllib.request.urlopen(request, timeout=REQUEST_TIMEOUT_S) as response:
            return json.load(response)

    def wait_until_running(self) -> None:
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline:
            if self.outcome.done() and self.outcome.result().error:
                raise JobError(self.outcome.result().error)
            # Flink's REST API starts with the job.
            with suppress(*REQUEST_ERRORS):
                job = self.request()
                if job["state"] == "FAILED":
                    raise JobError(f"the job has failed: {self.request('/exceptions')}")
                if job["vertices"] and all(vertex["tasks"]["RUNNING"] == vertex["parallelism"] for vertex in job["vertices"]):
                    return
            time.sleep(0.2)
        raise JobError(f"the job is not running after {START_TIMEOUT_S} s")

    def checkpoint(self) -> bool:
        """Triggers a checkpoint, and waits for it. Returns false if it fails, or if the job has ended."""
        began = time.monotonic()
        try:
            trigger = self.request("/checkpoints", "POST")["request-id"]
            while (result := self.request(f"/checkpoints/{trigger}"))["status"]["id"] != "COMPLETED":
                # Each poll costs the engine CPU time, so a long checkpoint is polled less often.
                time.sleep(MIN_POLL_INTERVAL_S + (time.monotonic() - began) / 4)
        except REQUEST_ERRORS:
            return False
        return not result["operation"].get("failure-cause") and not result["operation"].get("failureCause")

    def cancel(self) -> None:
        with suppress(*REQUEST_ERRORS):
            self.request(method="PATCH")

    def cpu_s(self) -> float:
        """The CPU time of the cluster so far, without that of a JVM's JIT compilers."""
        return sum(map(precise_cpu_s, self.pids)) - sum(cpu_time(thread).own_s for thread in self.compiler_threads)


def peak_mib(pids: list[int]) -> int:
    return round(sum(map(peak_kib, pids)) / 1024)


class StreamkeeperCluster:
    """Runs each script on a new cluster. The usage is that of all its processes, the keeper and the client included."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings

    @contextmanager
    def submit(self, script: str, limit_s: int, is_detached: bool) -> Iterator[Job]:
        from processes import Cluster

        binary = str(self.settings.binary)
        with tempfile.TemporaryDirectory(dir=self.settings.directory) as directory, ThreadPoolExecutor() as executor:
            cluster = Cluster(binary, f"keeper:{binary}", directory, job_managers=1, task_managers=TASK_MANAGERS, slots=SLOTS, session_ms=10_000,
                              keys=[f"taskmanager.memory.managed.size={MANAGED_MEMORY}"])
            try:
                cluster.start_all()
                cluster.until("the TaskManagers", lambda: (cluster.ask("/overview") or {}).get("taskmanagers") == TASK_MANAGERS)
                pids = [process.pid for process in cluster.running.values()]
                flags = ["--detached"] if is_detached else []
                command = ["timeout", str(limit_s), binary, "run", *flags, "-m", f"127.0.0.1:{cluster.rest['jm0']}", "-e", script]
                yield Job(cluster.rest["jm0"], pids, executor.submit(self.run_client, command, pids, limit_s))
            finally:
                cluster.stop_all()

    @staticmethod
    def run_client(command: list[str], pids: list[int], limit_s: int) -> Usage:
        startup_s = sum(map(precise_cpu_s, pids))
        client, _ = run_process(command, DISCARD, limit_s)
        if client.error:
            return client
        cpu_s = client.cpu_s + sum(map(precise_cpu_s, pids)) - startup_s
        return Usage(round(cpu_s, 4), peak_mib(pids))


ClusterEngine = StreamkeeperCluster | Flink


@contextmanager
def submit_to_flink(flink: Flink, script: str, limit_s: int = DEFAULT_LIMIT_S) -> Iterator[Job]:
    """Runs a script on Flink's local cluster. A job that still runs at the end is cancelled."""
    from server import free_port

    port = free_port()
    with ThreadPoolExecutor() as executor:
        outcome = executor.submit(flink.run, sql_settings({"rest.bind-port": str(port)}) + script, DISCARD, limit_s)
        job = Job(port, [flink.process.pid], outcome, compiler_threads(flink.process.pid))
        try:
            yield job
        finally:
            while not job.outcome.done():
                job.cancel()
                time.sleep(0.2)


def submit(engine: ClusterEngine, script: str, limit_s: int = DEFAULT_LIMIT_S, is_detached: bool = False) -> AbstractContextManager[Job]:
    if isinstance(engine, Flink):
        return submit_to_flink(engine, sql_settings(FLINK_CLUSTER) + script, limit_s)
    return engine.submit(script, limit_s, is_detached)
