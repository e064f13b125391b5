"""Restoring a savepoint reverts what later runs have written to an upsert sink, even if the replay omits those changes."""

import random
import re
from collections import Counter

import pytest

from harness.checks import until
from harness.repairs import Job, Standalone

psycopg = pytest.importorskip("psycopg")


@pytest.fixture(scope="module")
def cluster(binary, module_directory):
    cluster = Standalone(binary, module_directory, "execution.checkpointing.interval=1h")
    yield cluster
    cluster.kill()


class Sums:
    """A job that sums a changelog. It takes only the checkpoints that a step requests."""

    def __init__(self, job, seed):
        self.job = job
        self.random = random.Random(seed)
        self.rows = []
        job.edit("'json'", "'debezium-json'")
        job.run("-p", "2")

    def await_sums(self):
        sums = Counter()
        for row in self.rows:
            sums[row["k"]] += row["v"]
        self.job.await_rows(sums)

    def change(self):
        self.random.shuffle(self.rows)
        inserted = [{"k": self.random.randrange(20), "v": self.random.randrange(1, 1000)} for _ in range(6)]
        self.job.put(*({"op": "d", "before": row} for row in self.rows[:4]), *({"op": "c", "after": row} for row in inserted))
        self.rows = self.rows[4:] + inserted
        self.await_sums()

    def save(self, command):
        return re.search(r"/\S+savepoint-\S+", self.job.command(f"{command} JOB"))[0]

    def resume(self, savepoint):
        self.job.run("--from-savepoint", savepoint, "-p", str(self.random.randint(1, 3)))

    def step(self, name):
        if name == "stop":
            self.resume(self.save("stop"))
        elif name == "upgrade":
            self.job.edit("00 ms'", "01 ms'")
            self.job.command("upgrade JOB -f job.sql")
        else:
            self.job.checkpoint()

        if name == "rerun":
            self.change()
            self.job.command("cancel JOB")
            self.job.command("rerun JOB")
        elif name == "kill":
            self.change()
            self.job.cluster.kill()
            self.job.cluster.start()
        self.change()
        until("the job runs", lambda: self.job.details()["state"] == "RUNNING")


def drawn(seed):
    draw = random.Random(seed)
    steps = draw.sample(["checkpoint", "stop", "upgrade", "rerun", "kill"], seed % 6)
    return pytest.param(seed, draw.choice(["savepoint", "stop"]), steps, draw.choice(["cancel", "stop"]), marks=pytest.mark.nightly)


@pytest.mark.parametrize(("seed", "how", "steps", "ending"), [
    (0, "savepoint", ["checkpoint"], "cancel"),
    pytest.param(0, "savepoint", [], "cancel", marks=pytest.mark.nightly),
    pytest.param(0, "stop", [], "cancel", marks=pytest.mark.nightly),
    *map(drawn, range(12)),
])
def test_restore_reverts_the_changes_after_its_savepoint(cluster, postgres, cleanup, seed, how, steps, ending):
    database = cleanup.enter_context(psycopg.connect(host="127.0.0.1", port=postgres.port, user="postgres", password="secret", autocommit=True))
    job = Job(cluster, database, "SELECT k, CAST(SUM(v) AS STRING) FROM src GROUP BY k")
    cleanup.callback(job.end)
    sums = Sums(job, seed)
    sums.change()
    saved_rows = list(sums.rows)
    savepoint = sums.save(how)
    if how == "stop":
        sums.resume(savepoint)

    sums.change()
    for step in steps:
        sums.step(step)
    job.command(f"{ending} JOB")

    for later in sorted(job.input.iterdir())[1:]:
        later.unlink()
    sums.rows = saved_rows
    sums.resume(savepoint)
    sums.change()
