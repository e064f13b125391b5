"""Restoring a savepoint reverts what later runs have written to an upsert sink, even if the replay omits those changes."""

import glob
import random
import re
import shutil
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from harness.checks import until
from harness.iceberg_reader import read_table
from harness.local_sql import run_sql
from harness.repairs import Job, Standalone

psycopg = pytest.importorskip("psycopg")

POLICY = "--set=execution.state-recovery.stale-sinks="


@pytest.fixture(scope="module")
def cluster(binary, module_directory):
    cluster = Standalone(binary, module_directory, "execution.checkpointing.interval=1h")
    yield cluster
    cluster.kill()


@pytest.fixture
def job(cluster, postgres, cleanup):
    database = cleanup.enter_context(psycopg.connect(host="127.0.0.1", port=postgres.port, user="postgres", password="secret", autocommit=True))
    job = Job(cluster, database, "SELECT k, CAST(SUM(v) AS STRING) FROM src GROUP BY k")
    cleanup.callback(job.end)
    return job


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
        assert "can retain" not in self.job.run("--from-savepoint", savepoint, "-p", str(self.random.randint(1, 3)))

    def step(self, name):
        if name == "stop":
            self.resume(self.save("stop"))
        elif name == "savepoint":
            self.save("savepoint")
        elif name == "failover":
            until("a checkpoint follows the savepoint", lambda: self.job.details()["checkpoints"]["retained"])
        elif name == "host":
            self.job.edit("//127.0.0.1", "//localhost")
            self.job.command("upgrade JOB -f job.sql")
        elif name == "upgrade":
            self.job.edit("00 ms'", "01 ms'")
            self.job.command("upgrade JOB -f job.sql")
        else:
            self.job.checkpoint()

        if name == "rerun":
            self.change()
            self.job.command("cancel JOB")
            self.job.command("rerun JOB")
        elif name in ("kill", "failover"):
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
    pytest.param(0, "savepoint", ["failover", *["savepoint"] * 4, "host"], "stop", marks=pytest.mark.nightly),
    *map(drawn, range(12)),
])
def test_restore_reverts_the_changes_after_its_savepoint(job, seed, how, steps, ending):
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


def run_another_query(job, *options):
    """Returns a savepoint after which another query has written to the sink. The job has its first script again."""
    job.set("execution.checkpointing.interval", "500 ms")
    job.edit("SUM(v) AS STRING) FROM src GROUP BY k", "v AS STRING) FROM src")
    job.put({"k": 1, "v": 1})
    job.run()
    job.await_rows({1: 1})
    savepoint = re.search(r"/\S+savepoint-\S+", job.command("savepoint JOB"))[0]

    job.edit("SELECT k,", "SELECT -k,")
    job.command("upgrade JOB -f job.sql", *options)
    job.put({"k": 2, "v": 2})
    until("the new query writes", lambda: -2 in job.rows())
    job.command("cancel JOB")
    job.edit("SELECT -k,", "SELECT k,")
    return savepoint


@pytest.mark.parametrize("event", ["none", *(pytest.param(event, marks=pytest.mark.nightly) for event in ("kill", "rerun"))])
def test_restore_backfills_a_table_that_the_job_has_replaced_since(job, event):
    savepoint = run_another_query(job)
    assert "The job backfills it" in job.run("--from-savepoint", savepoint)
    if event == "kill":
        job.cluster.kill()
        job.cluster.start()
    elif event == "rerun":
        job.command("cancel JOB")
        job.command("rerun JOB")
    job.await_rows({1: 1, 2: 2})


@pytest.mark.nightly
def test_restore_deletes_from_a_shared_table_only_on_request(job):
    savepoint = run_another_query(job, "--from-now")
    job.database.execute(f"INSERT INTO {job.name} VALUES (9, 9)")
    assert "REREAD" in job.command("run -d -f job.sql -s", savepoint, succeeds=False)

    assert "its query has since changed" in job.run("-s", savepoint, POLICY + "warn")
    job.await_rows({1: 1, 2: 2, -2: 2, 9: 9})
    assert not job.details()["backfill"]
    job.command("cancel JOB")

    job.run("-s", savepoint, POLICY + "reread")
    job.await_rows({1: 1, 2: 2})


@pytest.mark.nightly
def test_restore_does_not_backfill_from_an_incomplete_input(job):
    savepoint = run_another_query(job)
    min(job.input.iterdir()).unlink()
    assert "no longer complete" in job.command("run -d -f job.sql -s", savepoint, succeeds=False)
    assert job.rows() == {-1: "1", -2: "2"}
    assert "A backfill is impossible" in job.run("-s", savepoint, POLICY + "WARN")
    job.await_rows({-1: 1, -2: 2, 2: 2})
    assert not job.details()["backfill"]


def write_beyond_a_savepoint(job):
    """Returns a savepoint with key 1. The sink also has key 2, which a replay omits."""
    job.put({"op": "c", "after": {"k": 1, "v": 1}})
    sums = Sums(job, 0)
    job.await_rows({1: 1})
    savepoint = sums.save("savepoint")

    job.put({"op": "c", "after": {"k": 2, "v": 2}})
    job.await_rows({1: 1, 2: 2})
    sums.save("stop")
    max(job.input.iterdir()).unlink()
    return savepoint


def await_cleanup(directory):
    """A stopped job completes its history after `stop` has returned, and then releases its directory."""
    until("the stopped job releases its directory", lambda: not glob.glob(f"{directory}/*/_owner"))


@pytest.mark.parametrize("loss", ["corrupt record", pytest.param("logs", marks=pytest.mark.nightly)])
def test_restore_needs_a_backfill_if_its_history_is_lost(job, directory, loss):
    job.set("execution.checkpointing.dir", directory)
    savepoint = write_beyond_a_savepoint(job)
    await_cleanup(directory)
    if loss == "corrupt record":
        next(Path(directory).glob(".history/records/*")).write_text("{")
    else:
        shutil.rmtree(Path(directory, ".history", loss))

    assert "REREAD" in job.command("run -d -f job.sql -s", savepoint, succeeds=False)
    assert "The job backfills it" in job.run("-s", savepoint, POLICY + "REREAD")
    job.await_rows({1: 1})


@pytest.mark.nightly
def test_corrupt_record_of_another_job_does_not_prevent_a_revert(job, directory):
    job.set("execution.checkpointing.dir", directory)
    savepoint = write_beyond_a_savepoint(job)
    own_records = set(Path(directory).glob(".history/records/*"))

    other = Job(job.cluster, job.database, "SELECT k, CAST(v AS STRING) FROM src")
    other.set("execution.checkpointing.dir", directory)
    other.run()
    until("the other job runs", lambda: other.details()["state"] == "RUNNING")
    other.command("savepoint JOB")
    other.checkpoint()
    other.command("cancel JOB")
    record, = set(Path(directory).glob(".history/records/*")) - own_records
    record.write_text("{")

    assert "can retain" not in job.run("-s", savepoint)
    job.await_rows({1: 1})


@pytest.mark.nightly
def test_restore_without_its_directory_warns_and_reverts_only_earlier_restores(job, directory):
    job.set("execution.checkpointing.dir", f"{directory}/lost")
    savepoint = write_beyond_a_savepoint(job)
    await_cleanup(f"{directory}/lost")
    Path(directory, "lost").rename(Path(directory, "trash"))
    job.set("execution.checkpointing.dir", f"{directory}/new")
    assert "has no readable record" in job.run("-s", savepoint)
    job.put({"op": "c", "after": {"k": 3, "v": 3}})
    job.await_rows({1: 1, 2: 2, 3: 3})
    job.command("stop JOB")

    max(job.input.iterdir()).unlink()
    assert "has no readable record" in job.run("-s", savepoint)
    job.await_rows({1: 1, 2: 2})
    assert not job.details()["backfill"]


@pytest.mark.nightly
def test_local_restore_with_a_lost_history_is_rejected_before_any_write(job, binary, directory, cleanup):
    job.set("execution.checkpointing.dir", directory)
    command = [binary, "sql", "--from-savepoint", write_beyond_a_savepoint(job), "-e", job.script]
    await_cleanup(directory)
    shutil.rmtree(Path(directory, ".history/logs"))
    job.put({"op": "c", "after": {"k": 3, "v": 3}})
    assert "to WARN" in subprocess.run(command, capture_output=True, text=True, timeout=120, check=False).stderr
    assert job.rows() == {1: "1", 2: "2"}

    process = subprocess.Popen([*command, POLICY + "WARN"])
    cleanup.callback(process.wait)
    cleanup.callback(process.kill)
    job.await_rows({1: 1, 2: 2, 3: 3})


@pytest.mark.nightly
def test_restore_rereads_a_transactional_sink_only_after_later_commits(job, binary, directory):
    lake = f"CREATE CATALOG lake WITH ('type' = 'iceberg', 'catalog-type' = 'hadoop', 'warehouse' = '{directory}/lake');"
    run_sql(binary, lake + "CREATE DATABASE lake.db; CREATE TABLE lake.db.t (k INT PRIMARY KEY NOT ENFORCED, v STRING)").check_returncode()
    job.edit("INSERT INTO dst", lake + "INSERT INTO lake.db.t")
    job.set("execution.checkpointing.interval", "500 ms")

    def await_keys(*keys):
        until(f"the table has {keys}", lambda: sorted(row["k"] for row in read_table(Path(directory, "lake/db/t"))) == list(keys))

    job.put({"op": "c", "after": {"k": 1, "v": 1}})
    sums = Sums(job, 0)
    await_keys(1)
    savepoint = sums.save("stop")
    sums.resume(savepoint)
    job.put({"op": "c", "after": {"k": 2, "v": 2}})
    await_keys(1, 2)
    job.command("cancel JOB")

    max(job.input.iterdir()).unlink()
    assert "it has no undo log" in job.run("-s", savepoint, POLICY + "REREAD")
    await_keys(1)
