"""Six jobs with a slow operator and a backlog, for the system tests and the benchmark suite.

Each job writes the numbers below ROWS. The operator sleeps for each row until `Workload.speed_up`, so the backlog lasts
as long as it is needed, on any machine.
"""

import json
import statistics
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness.servers.postgres import Postgres
from processes import Cluster

ROWS = 100_000
FILES = 8
FAN_OUT = 200
UDF_MS = 5
DATABASE_MS = 2
PARALLELISM = 2
STEP_TIMEOUT_S = 60


@dataclass(frozen=True)
class SlowJob:
    name: str
    description: str
    statement: str

    @property
    def needs_database(self) -> bool:
        return self.name.startswith("jdbc")


JOBS = [
    SlowJob("chain", "UDF in the source's chain", "INSERT INTO results SELECT slow(n) FROM numbers"),
    SlowJob(
        "shuffle",
        "UDF after a shuffle",
        """INSERT INTO results SELECT slow(n)
           FROM (SELECT n, ROW_NUMBER() OVER (PARTITION BY n ORDER BY arrival) AS place FROM numbers) WHERE place = 1""",
    ),
    SlowJob(
        "join",
        f"UDF after a 1:{FAN_OUT} join",
        f"""INSERT INTO results SELECT slow(a.n * {FAN_OUT} + b.n / 10) FROM numbers a JOIN numbers b ON MOD(a.n, 10) = MOD(b.n, 10)
            WHERE a.n < {ROWS // FAN_OUT} AND b.n < {10 * FAN_OUT}""",
    ),
    SlowJob(
        "window",
        f"UDF after a window of {ROWS:,} keys",
        """INSERT INTO results SELECT slow(n + COUNT(*) - 1)
           FROM TUMBLE(TABLE events, DESCRIPTOR(ts), INTERVAL '1' HOUR) GROUP BY n, window_start, window_end""",
    ),
    SlowJob(
        "jdbc-lookup",
        "JDBC lookup",
        "INSERT INTO results SELECT d.v FROM numbers a JOIN slow_view FOR SYSTEM_TIME AS OF a.arrival AS d ON a.n = d.n",
    ),
    SlowJob("jdbc-sink", "JDBC sink", "INSERT INTO slow_table SELECT n FROM numbers"),
]

PYTHON_UDF = """import os, time
def slow(n: int) -> int:
    if not os.path.exists({fast!r}):
        open({called!r}, "w").close()
        time.sleep({seconds})
    return n
"""
# Sequences are not transactional, so a running statement sees `fast`, and other sessions see `called`.
SCHEMA = f"""DROP SCHEMA public CASCADE; CREATE SCHEMA public;
CREATE SEQUENCE fast; CREATE SEQUENCE called;
CREATE FUNCTION slow(n BIGINT) RETURNS BIGINT STABLE LANGUAGE plpgsql AS $$ BEGIN
  PERFORM nextval('called'), pg_sleep({DATABASE_MS / 1000}) FROM fast WHERE NOT is_called; RETURN n; END $$;
CREATE TABLE keys (n BIGINT PRIMARY KEY); INSERT INTO keys SELECT generate_series(0, {ROWS - 1}); ANALYZE keys;
CREATE VIEW slow_view AS SELECT n, slow(n) AS v FROM keys;
CREATE TABLE slow_table (n BIGINT PRIMARY KEY CHECK (slow(n) = n));"""


def seconds_until(what: str, condition: Callable[[], object], timeout_s: float = STEP_TIMEOUT_S) -> float:
    started = time.monotonic()
    while not condition():
        if time.monotonic() > started + timeout_s:
            raise TimeoutError(f"{what}: not within {timeout_s} s")
        time.sleep(0.1)
    return time.monotonic() - started


class Workload:
    """The input, the slow function and the sink of one run of a job."""

    def __init__(self, job: SlowJob, directory: Path, postgres: Postgres | None) -> None:
        self.job = job
        self.directory = directory
        self.postgres = postgres if job.needs_database else None
        if self.postgres:
            self.postgres.ask(SCHEMA)

        for table in ("numbers", "events"):
            (directory / table).mkdir(parents=True)
        for file in range(FILES):
            (directory / f"numbers/{file}.csv").write_text("".join(f"{n}\n" for n in range(file, ROWS, FILES)))
        # The last row fires the window.
        (directory / "events/0.csv").write_text("".join(f"{n},2026-01-01 00:00:00\n" for n in range(ROWS)) + "0,2026-01-01 02:00:00\n")

    def python_function(self) -> str:
        # PyArrow would import pandas in the first call, which triples the startup time of a worker.
        (self.directory / "pandas.py").write_text("raise ImportError\n")
        module = self.directory / "slow_udf.py"
        module.write_text(PYTHON_UDF.format(fast=f"{self.directory}/fast", called=f"{self.directory}/called", seconds=UDF_MS / 1000))
        return f"""SET 'python.executable' = '{sys.executable}'; SET 'python.files' = '{module}';
                   CREATE TEMPORARY FUNCTION slow AS 'slow_udf.slow' LANGUAGE PYTHON;\n"""

    def script(self) -> str:
        """The job, without the definition of the function `slow`."""

        def files(name: str, columns: str, options: str = ", 'source.monitor-interval' = '1 s'") -> str:
            return f"{name} ({columns}) WITH ('connector' = 'filesystem', 'path' = '{self.directory}/{name}', 'format' = 'csv'{options})"

        tables = [
            files("numbers", "n BIGINT, arrival AS PROCTIME()"),
            files("events", "n BIGINT, ts TIMESTAMP(3), WATERMARK FOR ts AS ts"),
            files("results", "n BIGINT", ""),
        ]
        if self.postgres:
            options = f"'connector' = 'jdbc', 'url' = '{self.postgres.url}?user=postgres'"
            for name, columns in [("slow_view", "n BIGINT, v BIGINT"), ("slow_table", "n BIGINT, PRIMARY KEY (n) NOT ENFORCED")]:
                tables.append(f"{name} ({columns}) WITH ({options}, 'table-name' = '{name}')")

        # A source subtask without a file would hold back the watermark.
        keys = ["table.exec.source.idle-timeout", "execution.checkpointing.interval"]
        statements = [*(f"SET '{key}' = '1 s'" for key in keys), *(f"CREATE TEMPORARY TABLE {table}" for table in tables)]
        return ";\n".join([*statements, self.job.statement, ""])

    def has_started(self) -> bool:
        """Whether a row has reached the slow operator."""
        if self.postgres:
            return self.postgres.ask("SELECT is_called FROM called") == ["t"]
        return (self.directory / "called").exists()

    def speed_up(self) -> None:
        (self.directory / "fast").touch()
        if self.postgres:
            self.postgres.ask("SELECT nextval('fast')")

    def committed(self) -> list[int]:
        if self.postgres and self.job.name == "jdbc-sink":
            return sorted(map(int, self.postgres.ask("SELECT n FROM slow_table")))
        return sorted(int(line) for path in self.directory.glob("results/part-*") for line in path.read_text().split())


class RestJob:
    """A running job, seen through the REST API that Flink and Streamkeeper share."""

    def __init__(self, port: int) -> None:
        self.url = f"http://127.0.0.1:{port}/jobs"
        seconds_until("the job's submission", lambda: self.request()["jobs"])
        self.id: str = self.request()["jobs"][0]["id"]
        self.url += f"/{self.id}"
        seconds_until("the job's start", lambda: self.runs_at(PARALLELISM))

    def request(self, path: str = "", method: str = "GET", body: object = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.url + path, data, {"content-type": "application/json"}, method=method)
        with urllib.request.urlopen(request, timeout=STEP_TIMEOUT_S) as response:
            return json.load(response)

    def median_checkpoint_s(self, count: int, timeout_s: float = STEP_TIMEOUT_S) -> float:
        """The median duration of the next `count` checkpoints, or of those that complete in time."""
        since_ms = time.time() * 1000
        durations: dict[int, float] = {}

        def has_enough() -> bool:
            for checkpoint in self.request("/checkpoints")["history"]:
                if checkpoint["status"] == "COMPLETED" and checkpoint["latest_ack_timestamp"] >= since_ms:
                    durations[checkpoint["id"]] = checkpoint["end_to_end_duration"] / 1000
            return len(durations) >= count

        try:
            seconds_until("a checkpoint", has_enough, timeout_s)
        except TimeoutError:
            if not durations:
                raise
        return statistics.median(durations.values())

    def runs_at(self, parallelism: int) -> bool:
        vertices = self.request()["vertices"]
        # A source subtask finishes if it gets no share of the files.
        is_running = all(vertex["tasks"]["RUNNING"] + vertex["tasks"]["FINISHED"] == vertex["parallelism"] for vertex in vertices)
        return is_running and any(vertex["parallelism"] == parallelism for vertex in vertices)

    def rescale(self, parallelism: int) -> float:
        """Returns the seconds until all tasks run at the new parallelism."""
        started = time.monotonic()
        requirements = self.request("/resource-requirements")
        for vertex in requirements.values():
            if vertex["parallelism"]["upperBound"] > 1:
                vertex["parallelism"]["upperBound"] = parallelism
        self.request("/resource-requirements", "PUT", requirements)
        seconds_until("the rescale", lambda: self.runs_at(parallelism))
        return time.monotonic() - started


class ClusterJob(RestJob):
    """A workload on a Streamkeeper cluster."""

    def __init__(self, cluster: Cluster, workload: Workload) -> None:
        cluster.submit(workload.python_function() + workload.script(), "-p", str(PARALLELISM))
        seconds_until("the first slow row", workload.has_started)
        super().__init__(cluster.rest["jm0"])
        self.cluster = cluster
        self.workload = workload

    def hosts(self) -> set[str]:
        """The job's TaskManagers, once all its tasks run."""
        shown, _ = self.cluster.wait_running(self.id)
        return {task["taskmanager"].rsplit("-", 1)[0] for vertex in shown["vertices"] for task in vertex["subtasks"]}

    def drain(self) -> float:
        """Sends SIGTERM to a TaskManager. Returns the seconds until it has exited, and all tasks run elsewhere."""
        host = min(self.hosts())
        process: subprocess.Popen[bytes] = self.cluster.running[host]
        process.terminate()
        return seconds_until("the drain", lambda: process.poll() is not None and host not in self.hosts())

    def final_rows(self) -> list[int]:
        self.workload.speed_up()
        seconds_until("all rows", lambda: len(self.workload.committed()) >= ROWS, 3 * STEP_TIMEOUT_S)
        # Duplicates could still follow.
        self.median_checkpoint_s(2)
        return self.workload.committed()


@contextmanager
def run_on_cluster(binary: str, workload: Workload, *keys: str) -> Iterator[ClusterJob]:
    cluster = Cluster(binary, f"keeper:{binary}", str(workload.directory), job_managers=1, session_ms=10_000, keys=keys)
    try:
        cluster.start_all()
        seconds_until("the cluster's start", lambda: (cluster.ask("/overview") or {}).get("taskmanagers") == len(cluster.workers))
        yield ClusterJob(cluster, workload)
    finally:
        cluster.stop_all()
        # Ends the statements that PostgreSQL is still executing.
        workload.speed_up()
