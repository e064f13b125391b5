"""A restore reverts the later writes to a keyed sink. If it cannot, a cluster backfills the sink, or the job is rejected."""

import glob
import random
import re
import shutil
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.repairs import Job, Standalone
from harness.jobs.local_sql import run_sql
from harness.peers.iceberg_reader import read_table

psycopg = pytest.importorskip("psycopg")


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
        self.job.run("--from-savepoint", savepoint, "-p", str(self.random.randint(1, 3)))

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
    steps = draw.sample(["checkpoint", "stop", "upgrade", "rerun", "kill"], seed % 4)
    return pytest.param(seed, steps, draw.choice(["cancel", "stop"]), marks=pytest.mark.nightly)


@pytest.mark.parametrize(("seed", "steps", "ending"), [
    (0, ["checkpoint"], "cancel"),
    pytest.param(0, [], "cancel", marks=pytest.mark.nightly),
    pytest.param(0, ["failover", *["savepoint"] * 4, "host"], "stop", marks=pytest.mark.nightly),
    *map(drawn, range(8)),
])
def test_restore_removes_the_changes_after_its_savepoint(job, seed, steps, ending):
    sums = Sums(job, seed)
    sums.change()
    saved_rows = list(sums.rows)
    savepoint = sums.save("savepoint")

    sums.change()
    for step in steps:
        sums.step(step)
        assert not job.details()["backfill"]
    job.command(f"{ending} JOB")

    for later in sorted(job.input.iterdir())[1:]:
        later.unlink()
    sums.rows = saved_rows
    sums.resume(savepoint)
    # These steps start another run, whose writes are not in the savepoint's log.
    assert bool(job.details()["backfill"]) == ("stop" in steps or "rerun" in steps)
    sums.change()


def run_another_query(job):
    """Returns a savepoint after which another query has written to the sink. The job has its first script again."""
    job.set("execution.checkpointing.interval", "500 ms")
    job.edit("SUM(v) AS STRING) FROM src GROUP BY k", "v AS STRING) FROM src")
    job.put({"k": 1, "v": 1})
    job.run()
    job.await_rows({1: 1})
    savepoint = re.search(r"/\S+savepoint-\S+", job.command("savepoint JOB"))[0]

    job.edit("SELECT k,", "SELECT -k,")
    job.command("upgrade JOB -f job.sql")
    job.put({"k": 2, "v": 2})
    until("the new query writes", lambda: -2 in job.rows())
    job.command("cancel JOB")
    job.edit("SELECT -k,", "SELECT k,")
    return savepoint


@pytest.mark.parametrize("event", ["none", *(pytest.param(event, marks=pytest.mark.nightly) for event in ("kill", "rerun"))])
def test_restore_backfills_a_table_that_the_job_has_replaced_since(job, event):
    savepoint = run_another_query(job)
    job.run("--from-savepoint", savepoint)
    if event == "kill":
        job.cluster.kill()
        job.cluster.start()
    elif event == "rerun":
        job.command("cancel JOB")
        job.command("rerun JOB")
    job.await_rows({1: 1, 2: 2})


@pytest.mark.nightly
def test_restore_is_rejected_if_the_input_of_its_backfill_is_incomplete(job):
    savepoint = run_another_query(job)
    min(job.input.iterdir()).unlink()
    assert "--from-now" in job.command("run -d -f job.sql -s", savepoint, succeeds=False)
    assert job.rows() == {-1: "1", -2: "2"}

    job.run("-s", savepoint, "--from-now")
    job.await_rows({-1: 1, -2: 2, 2: 2})
    assert not job.details()["backfill"]


def insert(job, key):
    job.put({"op": "c", "after": {"k": key, "v": key}})
    until(f"the sink has key {key}", lambda: key in job.rows())


def await_cleanup(directory):
    """A stopped job completes its archive after `stop` has returned, and then releases its directory."""
    until("the stopped job releases its directory", lambda: not glob.glob(f"{directory}/*/_owner"))


def write_beyond_a_savepoint(job, checkpoints):
    """Returns a savepoint with key 1, and that of a stop with key 2 as well. A replay from the first omits key 2."""
    job.set("execution.checkpointing.dir", checkpoints)
    sums = Sums(job, 0)
    insert(job, 1)
    savepoint = sums.save("savepoint")

    insert(job, 2)
    stop = sums.save("stop")
    max(job.input.iterdir()).unlink()
    await_cleanup(checkpoints)
    return savepoint, stop


def start_locally(job, cleanup, *options):
    process = subprocess.Popen([job.cluster.binary, "sql", "--set=execution.checkpointing.interval=200ms", *options, "-e", job.script])
    cleanup.callback(process.wait)
    cleanup.callback(process.kill)
    return process


def assert_rejected_locally(job, *options):
    rows = job.rows()
    done = subprocess.run([job.cluster.binary, "sql", *options, "-e", job.script], capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode != 0
    assert "--from-now" in done.stderr
    assert job.rows() == rows


@pytest.mark.nightly
@pytest.mark.parametrize("loss", ["record", "segments", "directory", "no log"])
def test_restore_backfills_a_sink_without_a_complete_log(job, directory, loss):
    if loss == "no log":
        job.set("table.exec.sink.upsert-write-ahead", "NONE")
    savepoint, _ = write_beyond_a_savepoint(job, f"{directory}/checkpoints")
    archive = Path(directory, "checkpoints/.log-archive", job.id)
    if loss == "record":
        (archive / "record").write_text("{")
    elif loss == "segments":
        shutil.rmtree(archive / "log")
    elif loss == "directory":
        shutil.rmtree(f"{directory}/checkpoints")

    assert_rejected_locally(job, "--from-savepoint", savepoint)
    job.run("-s", savepoint)
    job.await_rows({1: 1})


@pytest.mark.nightly
@pytest.mark.parametrize("remedy", ["upgrade", "flag"])
def test_restore_does_not_start_a_new_aggregation_in_the_middle_of_a_changelog(job, remedy):
    aggregated, copied = "SUM(2 * v) AS STRING) FROM src GROUP BY k", "v AS STRING) FROM src"
    job.edit("SUM(v) AS STRING) FROM src GROUP BY k", copied)
    job.edit("src (k INT,", "src (k INT PRIMARY KEY NOT ENFORCED,")
    job.set("table.exec.source.cdc-events-duplicate", "true")
    sums = Sums(job, 0)
    insert(job, 1)
    savepoint = sums.save("stop")
    job.put({"op": "u", "before": {"k": 1, "v": 1}, "after": {"k": 1, "v": 9}})

    job.edit(copied, aggregated)
    assert "could not match the retractions" in job.command("run -d -f job.sql -s", savepoint, succeeds=False)
    assert job.rows() == {1: "1"}

    if remedy == "flag":
        job.run("-s", savepoint, "--allow-non-restored-state")
    else:
        job.edit(aggregated, copied)
        job.run("-s", savepoint)
        job.edit(copied, aggregated)
        job.command("upgrade JOB -f job.sql")
    job.await_rows({1: 18})


@pytest.mark.nightly
def test_restore_backfills_the_updates_that_a_log_of_inserted_keys_lacks(job):
    job.edit("SUM(v) AS STRING) FROM src GROUP BY k", "v AS STRING) FROM src")
    job.edit("src (k INT,", "src (k INT PRIMARY KEY NOT ENFORCED,")
    sums = Sums(job, 0)
    insert(job, 1)
    savepoint = sums.save("savepoint")
    job.put({"op": "u", "before": {"k": 1, "v": 1}, "after": {"k": 1, "v": 9}})
    job.await_rows({1: 9})
    job.command("cancel JOB")

    max(job.input.iterdir()).unlink()
    job.run("-s", savepoint)
    job.await_rows({1: 1})


@pytest.mark.nightly
def test_copy_of_a_stop_savepoint_continues_only_once(job, directory, cleanup):
    _, stop = write_beyond_a_savepoint(job, f"{directory}/checkpoints")
    copy = shutil.copytree(stop, f"{directory}/copy")
    shutil.rmtree(f"{directory}/checkpoints")
    job.put()

    # A rejected job leaves no mark.
    rejected = [job.cluster.binary, "sql", "--from-savepoint", copy, "-e", job.script.replace("SUM(v)", "MAX(v)")]
    assert subprocess.run(rejected, timeout=120, check=False).returncode != 0
    process = start_locally(job, cleanup, "--from-savepoint", copy)
    insert(job, 3)
    process.kill()
    process.wait()

    shutil.rmtree(f"{directory}/checkpoints")
    assert_rejected_locally(job, "--from-savepoint", copy)
    start_locally(job, cleanup, "--from-savepoint", copy, "--from-now")
    insert(job, 4)
    job.await_rows({1: 1, 2: 2, 3: 3, 4: 4})


@pytest.mark.nightly
def test_latest_state_is_rejected_after_a_run_from_an_older_one(job, directory):
    savepoint, stop = write_beyond_a_savepoint(job, f"{directory}/checkpoints")
    job.run("-s", savepoint)
    job.await_rows({1: 1})
    assert not job.details()["backfill"]
    job.command("cancel JOB")
    assert_rejected_locally(job, "--from-savepoint", stop)


@pytest.mark.nightly
def test_local_run_is_not_resumed_after_a_cluster_job_has_started_from_it(job, directory, cleanup):
    job.edit("'json'", "'debezium-json'")
    process = start_locally(job, cleanup, f"--set=execution.checkpointing.dir={directory}")
    insert(job, 1)
    pointer, = until("a checkpoint", lambda: list(Path(directory).glob("*/_latest")))
    process.kill()
    process.wait()

    job.run("-s", str(pointer.parent))
    insert(job, 2)
    assert not job.details()["backfill"]
    job.command("cancel JOB")
    assert_rejected_locally(job, "--from-checkpoint", str(pointer.parent))


@pytest.mark.nightly
def test_older_retained_checkpoint_is_reverted(job, directory):
    job.set("execution.checkpointing.dir", directory)
    job.set("execution.checkpointing.num-retained", "9")
    sums = Sums(job, 0)
    insert(job, 1)
    job.checkpoint()
    older = max(Path(directory).glob("*/chk-*"))
    insert(job, 2)
    job.checkpoint()
    job.command("cancel JOB")

    max(job.input.iterdir()).unlink()
    sums.resume(str(older))
    assert not job.details()["backfill"]
    job.await_rows({1: 1})


def test_log_of_an_ended_job_goes_with_its_savepoints(job, directory):
    savepoint, stop = write_beyond_a_savepoint(job, directory)
    assert list(Path(directory).glob(".log-archive/*/log/*"))
    job.command("savepoint dispose", savepoint)
    assert not list(Path(directory).glob(".log-archive/*/log/*"))

    legacy = Path(directory, ".history/logs", job.id)
    legacy.mkdir(parents=True)
    (legacy / "segment").touch()
    shutil.rmtree(stop)
    job.command("gc --yes --dir", directory)
    assert not [path for path in Path(directory).rglob("*") if path.is_file() and path.name != ".storage-id"]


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
    job.run("-s", savepoint)
    await_keys(1)
