"""The checkpoint directory and the cost of a rescale follow live state, however long a cluster has run."""

import ctypes
import os
import re
import struct
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.repairs import Job, Standalone

psycopg = pytest.importorskip("psycopg")

IN_OPEN = 0x20
INOTIFY_EVENT = struct.Struct("iIII")
KEYS = 10
JOBS_PER_SCRIPT = 25
# A checkpoint refers to the state files of some earlier ones, until they are compacted.
MAX_EXTRA_FILES = 40


def files_in(directory):
    return [Path(path, name) for path, _, names in os.walk(directory) for name in names]


def opened_paths(directory, action):
    """The existing directories in `directory`, and the files in them, that are opened during `action`."""
    libc = ctypes.CDLL(None)
    directories = [path for path, _, _ in os.walk(directory)]
    with open(libc.inotify_init1(os.O_NONBLOCK), "rb", buffering=0) as events:
        watches = {libc.inotify_add_watch(events.fileno(), path.encode(), IN_OPEN): path for path in directories}
        action()
        data = events.read() or b""

    paths = []
    while data:
        watch, mask, _, length = INOTIFY_EVENT.unpack_from(data)
        name, data = data[INOTIFY_EVENT.size:][:length], data[INOTIFY_EVENT.size + length:]
        if mask & IN_OPEN:
            paths.append(Path(watches[watch], name.rstrip(b"\0").decode()))
    return paths


class Counter:
    """A job that counts the changes of a few keys. It takes only the checkpoints that the test requests."""

    def __init__(self, cluster, database):
        self.job = Job(cluster, database, "SELECT k, CAST(COUNT(*) AS STRING) FROM src GROUP BY k")
        self.job.edit("'json'", "'debezium-json'")
        self.job.edit("'100 ms'", "'20 ms'")
        self.job.run("-p", "2")
        self.counts = {}
        self.change()

    def change(self):
        key = sum(self.counts.values()) % KEYS
        self.counts[key] = self.counts.get(key, 0) + 1
        self.job.put({"op": "c", "after": {"k": key, "v": 0}})
        until("the change is written", lambda: self.job.rows().get(key) == str(self.counts[key]))

    def checkpoint(self):
        self.change()
        self.job.checkpoint()

    def rescale(self, parallelism):
        self.job.command("rescale JOB -p", str(parallelism))
        until("the job is rescaled", lambda: [self.job.details()[field] for field in ("state", "parallelism")] == ["RUNNING", parallelism])
        self.checkpoint()


def finish_jobs(cluster, database, count):
    job = Job(cluster, database, "SELECT k, CAST(COUNT(*) AS STRING) FROM src GROUP BY k")
    job.edit("'source.monitor-interval' = '100 ms', 'format' = 'json'", "'format' = 'debezium-json'")
    job.set("table.dml-sync", "true")
    job.put({"op": "c", "after": {"k": 1, "v": 1}})
    tables, insert = job.script.split("INSERT")
    for started in range(0, count, JOBS_PER_SCRIPT):
        cluster.cli("sql", "-e", tables + f"INSERT {insert};" * min(JOBS_PER_SCRIPT, count - started))
    job.await_rows({1: 1})


@pytest.mark.nightly
@pytest.mark.timeout(0)
def test_directory_and_rescale_follow_live_state(binary, directory, postgres, parameters, cleanup):
    sizes = parameters(checkpoints=(150, 1000), upgrades=(3, 20), finished_jobs=(50, 20_000))
    cluster = Standalone(binary, directory, "execution.checkpointing.interval=1h", "streamkeeper.checkpoint-gc.interval=100h")
    cleanup.callback(cluster.kill)
    database = cleanup.enter_context(psycopg.connect(host="127.0.0.1", port=postgres.port, user="postgres", password="secret", autocommit=True))
    checkpoints = Path(directory, "data/checkpoints")

    neighbour = Counter(cluster, database)
    neighbour.job.command("savepoint JOB")
    neighbour.checkpoint()
    counter = Counter(cluster, database)
    job = counter.job
    for _ in range(KEYS):
        counter.checkpoint()

    def measure():
        opened = opened_paths(checkpoints, lambda: counter.rescale(3))
        counter.rescale(2)
        assert not [path for path in opened if neighbour.job.id in path.parts]
        files = files_in(checkpoints)
        print(f"{len(files)} files; a rescale and a checkpoint open {len(opened)} files and directories")
        return len(files), len(opened)

    files_before, opened_before = measure()
    savepoint = re.search(r"/\S+savepoint-\S+", job.command("savepoint JOB"))[0]
    counter.checkpoint()
    job.command("savepoint dispose", savepoint)

    for upgrade in range(sizes.upgrades):
        job.edit(f"'{20 + upgrade} ms'", f"'{21 + upgrade} ms'")
        job.command("upgrade JOB -f job.sql")
        counter.change()
    for _ in range(sizes.checkpoints):
        counter.checkpoint()
    finish_jobs(cluster, database, sizes.finished_jobs)

    live = {job.id, neighbour.job.id}
    until("finished jobs leave nothing", lambda: all(live & set(path.parts) for path in files_in(checkpoints)))
    files, opened = measure()
    assert files <= files_before + MAX_EXTRA_FILES
    assert opened <= 2 * opened_before
    assert not list(checkpoints.glob(f".log-archive/{job.id}/log/*"))
    assert len(list(Path(directory).glob(f"data/savepoints/savepoint-{job.id[:6]}-*"))) == 1
    job.await_rows(counter.counts)
