"""Whichever run has written a keyed sink since a snapshot, its restore ends in a right sink, a rejection or a warning."""

import itertools
import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from harness.checks import until
from harness.repairs import Job, Standalone

psycopg = pytest.importorskip("psycopg")

POLICY = "--set=execution.state-recovery.stale-sinks="
SNAPSHOTS = ["savepoint", "stop", "checkpoint", "local checkpoint"]
# What has happened since the snapshot, and the outcome of its restore.
OUTCOMES = {
    "nothing": "right",
    "fork": "right",
    "fork elsewhere": "right",
    "fork in memory": "rejected",
    "fork without its record": "rejected",
    "fork in a deleted directory": "rejected",
    "older fork": "rejected",
    "older fork elsewhere": "rejected",
    "fork without any history": "warned",
    "run without state": "warned",
}
QUICK = ("local checkpoint", "fork elsewhere", "local", "home")


class Runs:
    """Runs one job, locally or on the cluster, one run at a time."""

    def __init__(self, job: Job, root: Path) -> None:
        self.job = job
        self.root = root
        self.log = root / "log"
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, runner: str, directory: str | None, snapshot: str | None, *more: str, succeeds: bool = True) -> None:
        options = ["-p", "1", *more]
        if directory:
            options.append(f"--set=execution.checkpointing.dir={self.root / directory}")
        if snapshot:
            options += ["--from-savepoint", snapshot]
        if runner == "cluster":
            self.log.write_text(self.job.command("run -d -f job.sql", *options, succeeds=succeeds))
            return

        command = [self.job.cluster.binary, "sql", "--set=execution.checkpointing.interval=200ms", *options, "-e", self.job.script]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        if not succeeds:
            assert self.process.wait(120) != 0
            self.process = None

    def write(self, key: int) -> None:
        self.job.put({"op": "c", "after": {"k": key, "v": key}})
        until(f"the sink has key {key}", lambda: key in self.job.rows())

    def end(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()
            self.process = None
        self.job.end()
        # A job completes its history after it has ended.
        for record in self.root.glob(f"*/.history/records/{self.job.id or 'none'}*"):
            # The store stages a write as `NAME#N`.
            if "#" in record.name:
                continue
            until("the history is complete", lambda record=record: json.loads(record.read_text())["ended_at"] is not None)

    def end_with(self, kind: str) -> str:
        """Ends a run whose checkpoint directory is `home`. Returns its snapshot."""
        if kind == "local checkpoint":
            pointer, = until("a checkpoint", lambda: list(self.root.glob("home/*/_latest")))
            versions: set[str] = set()
            until("two more checkpoints", lambda: versions.add(pointer.read_text()) or len(versions) > 2)
            snapshot = str(pointer.parent)
        elif kind == "checkpoint":
            self.job.checkpoint()
            snapshot = str(self.root / "home" / self.job.id)
        else:
            snapshot = re.findall(r"/\S+savepoint-\S+", self.job.command(f"{kind} JOB"))[0]
        if kind == "stop":
            until("the job has stopped", lambda: self.job.details()["state"] == "FINISHED")
        self.end()
        return snapshot

    def take_snapshot(self, kind: str, event: str) -> str:
        """Returns a snapshot with key 1. The run of `event` then writes key 2, which a replay omits."""
        older = None
        if event.startswith("older"):
            self.start("cluster", "home", None)
            until("the job runs", lambda: self.job.details()["state"] == "RUNNING")
            older = self.end_with("stop")

        self.start("local" if kind == "local checkpoint" else "cluster", "home", older)
        self.write(1)
        snapshot = self.end_with(kind)
        if event == "nothing":
            return snapshot

        if event == "fork in memory":
            self.start("local", None, snapshot)
        else:
            directory = "fork" if event.endswith(("elsewhere", "directory")) else "home"
            self.start("cluster", directory, None if event == "run without state" else older or snapshot)
        self.write(2)
        self.end()
        max(self.job.input.iterdir()).unlink()

        if event == "fork without its record":
            (self.root / "home/.history/records" / self.job.id).unlink()
        elif event == "fork in a deleted directory":
            (self.root / "fork").rename(self.root / "trash")
        elif event == "fork without any history":
            shutil.rmtree(self.root / "home/.history")
        return snapshot


@pytest.fixture(scope="module")
def cluster(binary: str, module_directory: str) -> Iterator[Standalone]:
    cluster = Standalone(binary, module_directory, "execution.checkpointing.interval=1h")
    yield cluster
    cluster.kill()


@pytest.fixture
def runs(cluster: Standalone, postgres: Any, directory: str, cleanup: ExitStack) -> Runs:
    database = cleanup.enter_context(psycopg.connect(host="127.0.0.1", port=postgres.port, user="postgres", password="secret", autocommit=True))
    job = Job(cluster, database, "SELECT k, CAST(SUM(v) AS STRING) FROM src GROUP BY k")
    job.edit("'json'", "'debezium-json'")
    runs = Runs(job, Path(directory))
    cleanup.callback(runs.end)
    return runs


@pytest.mark.parametrize(("kind", "event", "runner", "checkpoints"), [
    pytest.param(*cell, marks=[] if cell == QUICK else [pytest.mark.nightly])
    for cell in itertools.product(SNAPSHOTS, OUTCOMES, ["local", "cluster"], ["home", "other"])
    # That run would resume the lineage, instead of forking it.
    if cell[:2] != ("local checkpoint", "fork in memory")
])
def test_restore_never_leaves_a_stale_row_silently(runs: Runs, kind: str, event: str, runner: str, checkpoints: str) -> None:
    snapshot = runs.take_snapshot(kind, event)
    job = runs.job
    outcome = OUTCOMES[event]
    if (kind, event) == ("savepoint", "fork without any history"):
        # A checkpoint that has followed the savepoint would show that the job has continued.
        for lineage in runs.root.glob("home/[0-9a-f]*"):
            shutil.rmtree(lineage, ignore_errors=True)

    if outcome == "rejected":
        runs.start(runner, checkpoints, snapshot, succeeds=False)
        assert "to WARN" in runs.log.read_text()
        assert job.rows() == {1: "1", 2: "2"}
        runs.start(runner, checkpoints, snapshot, POLICY + ("REREAD" if runner == "cluster" else "WARN"))
    else:
        runs.start(runner, checkpoints, snapshot)

    runs.write(3)
    output = runs.log.read_text()
    assert ("can retain" in output) == (outcome != "right"), output
    if outcome == "right" or (outcome, runner) == ("rejected", "cluster"):
        job.await_rows({1: 1, 3: 3})
        return

    assert "--reread" in output
    if runner == "cluster":
        job.command("upgrade JOB -f job.sql --reread")
        job.await_rows({1: 1, 3: 3})


@pytest.mark.nightly
def test_fork_is_rejected_after_its_origin_has_resumed(runs: Runs) -> None:
    origin = runs.take_snapshot("local checkpoint", "nothing")
    runs.start("cluster", "fork", origin)
    runs.write(2)
    fork = runs.end_with("stop")

    for key in 3, 4:
        runs.start("local", "home", origin)
        runs.write(key)
        runs.end_with("local checkpoint")
        assert "can retain" not in runs.log.read_text()

    runs.start("cluster", "fork", fork, succeeds=False)
    assert "continued from another checkpoint" in runs.log.read_text()


@pytest.mark.nightly
def test_recovering_cluster_reverts_a_local_fork(runs: Runs) -> None:
    job = runs.job
    runs.start("cluster", "home", None)
    runs.write(1)
    job.checkpoint()
    job.cluster.kill()

    runs.start("local", "fork", str(runs.root / "home" / job.id))
    runs.write(2)
    assert runs.process
    runs.process.kill()
    runs.process.wait()
    max(job.input.iterdir()).unlink()

    job.cluster.start()
    job.await_rows({1: 1})
