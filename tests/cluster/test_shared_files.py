"""The life of a job's state files in each kind of storage: none is lost, leaked or uploaded twice."""

import json
import os
import random
import subprocess
from pathlib import Path

import pytest

from harness.checks import until
from harness.jobs.checkpoints import Files, Objects
from harness.servers.hdfs import Hdfs
from processes import Cluster

KEYS = 3_000
ROWS_PER_ROUND = 10

# The state holds each row. A lost row would be missing from the output.
SCRIPT = """SET 'execution.checkpointing.interval' = '1 h';
CREATE TEMPORARY TABLE input (is_probe BOOLEAN, k INT, v STRING) WITH ('connector' = 'filesystem', 'path' = '{root}/in', 'format' = 'csv',
  'source.monitor-interval' = '100 ms');
CREATE TEMPORARY TABLE output (v STRING) WITH ('connector' = 'filesystem', 'path' = '{root}/out', 'format' = 'csv');
INSERT INTO output SELECT a.v FROM input a JOIN input b ON a.k = b.k WHERE NOT a.is_probe AND b.is_probe;"""


def value(key):
    return random.Random(key).randbytes(400).hex()


class HdfsFiles:
    def __init__(self, server):
        self.server = server
        self.path = "hdfs://test/store"
        self.environment = {"HADOOP_CONF_DIR": str(server.config)}

    def names(self):
        paths = [path.removeprefix("/store/") for path in self.server.paths("/store")]
        return [path for path in paths if os.path.basename(path).startswith(("state-", "_"))]

    def read(self, name):
        return "\n".join(self.server.rows(f"/store/{name}"))


@pytest.fixture(params=[
    "disk",
    pytest.param("s3", marks=pytest.mark.nightly),
    pytest.param("hdfs", marks=[pytest.mark.nightly, pytest.mark.needs("hdfs")]),
])
def store(request, directory, cleanup, monkeypatch):
    if request.param == "disk":
        return Files(f"{directory}/store")
    if request.param == "s3":
        remote = Objects(request.getfixturevalue("s3"), "store")
    else:
        server = Hdfs(directory)
        cleanup.callback(server.stop)
        server.wait()
        remote = HdfsFiles(server)
    for name, setting in remote.environment.items():
        monkeypatch.setenv(name, setting)
    return remote


class JoinCluster(Cluster):
    def __init__(self, binary, directory, store):
        keys = [f"execution.checkpointing.dir={store.path}/checkpoints", f"io.tmp.dirs={directory}/tmp"]
        super().__init__(binary, f"keeper:{binary}", directory, job_managers=1, task_managers=1, slots=3, session_ms=10_000, keys=keys)
        self.root = Path(directory)
        self.store = store
        self.probed = []
        (self.root / "in").mkdir()
        self.add_file(f"false,{key},{value(key)}\n" for key in range(KEYS))

    def add_file(self, lines):
        hidden = self.root / "in/.next"
        hidden.write_text("".join(lines))
        hidden.rename(hidden.with_name(f"{len(self.probed)}.csv"))

    def attempt(self, *words):
        return subprocess.run([self.binary, *words, *self.keys_of("tm0")], capture_output=True, text=True, timeout=120, check=False)

    def command(self, *words):
        done = self.attempt(*words)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def restart(self, name):
        self.kill(name)
        self.start(name)

    def output(self):
        return sorted(line.strip('"') for path in self.root.glob("out/part-*") for line in path.read_text().split())

    def advance(self, job):
        """Probes more keys, and checks the output and the stored files. Returns the manifest."""
        keys = [KEYS - 1, *random.Random(len(self.probed)).sample(range(KEYS), ROWS_PER_ROUND)]
        self.probed += keys
        self.add_file(f"true,{key},\n" for key in keys)
        until("the rows are committed", lambda: self.attempt("checkpoint", job).returncode == 0 and len(self.output()) >= len(self.probed), 120)
        assert self.output() == sorted(map(value, self.probed))
        return until("only the files of the latest checkpoint remain", lambda: self.sole_manifest(job))

    def sole_manifest(self, job):
        chain = f"checkpoints/{job}/"
        names = {name.removeprefix(chain) for name in self.store.names() if name.startswith(chain)}
        manifests = [name for name in names if name.endswith("/_metadata")]
        if len(manifests) != 1:
            return None
        manifest = json.loads(self.store.read(chain + manifests[0]).splitlines()[0])
        return manifest if {name for name in names if "/state-" in name} == {state["object"] for state in manifest["states"]} else None


def large_files(manifest):
    return {state["object"] for state in manifest["states"] if state["object"].endswith(".run")}


def test_files_are_shared_across_failures_rescales_savepoints_and_restarts(binary, directory, cleanup, store):
    cluster = JoinCluster(binary, directory, store)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()
    script = SCRIPT.format(root=directory)
    job = cluster.submit(script, "-p", "2")
    until("the join has all rows", lambda: sum(vertex["metrics"]["read-records"] for vertex in (cluster.ask(f"/jobs/{job}") or {}).get("vertices", [])) >= KEYS)
    files = large_files(cluster.advance(job))
    assert files

    cluster.restart("tm0")
    assert large_files(cluster.advance(job)) == files
    cluster.restart("jm0")
    assert large_files(cluster.advance(job)) == files
    cluster.command("rescale", job, "-p", "3")
    assert large_files(cluster.advance(job)) == files

    stopped = cluster.command("stop", job, "--savepoint-path", f"{store.path}/savepoints")
    savepoint = stopped.split("Savepoint: ")[-1].strip()
    until("the checkpoints are deleted", lambda: not any("/chk-" in name for name in store.names()))
    job = cluster.submit(script, "-p", "1", "--from-savepoint", savepoint)
    assert large_files(cluster.advance(job))
    cluster.command("savepoint", "dispose", savepoint)
    assert not any(name.startswith("savepoints/") for name in store.names())

    # A configuration with a removed key still starts.
    cluster.keys.append("execution.checkpointing.shared-files=false")
    cluster.running["jm0"].terminate()
    cluster.running["jm0"].wait(90)
    cluster.restart("tm0")
    cluster.start("jm0")
    assert large_files(cluster.advance(job))
