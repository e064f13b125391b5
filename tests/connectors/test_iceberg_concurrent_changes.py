"""An Iceberg sink and a streaming read, under kills and restores, while PyIceberg changes both tables.

The rows are exact, or the job fails with an error that names the cause.
"""

import os
import random
import signal

import pytest

from harness.checks import check, until
from harness.servers.iceberg import FOLLOW, Lake, stop

pytest.importorskip("pyiceberg")

import pyarrow as pa
from pyiceberg import transforms, types

EXPIRY = {"flink-maintenance.expire-snapshots.enabled": "true", "history.expire.max-snapshot-age-ms": "0",
          "history.expire.min-snapshots-to-keep": "3", "commit.manifest.min-count-to-merge": "3"}


class CopyJob:
    """Copies the table `source` to `target`, and knows which rows `target` must have in the end."""

    def __init__(self, lake, target_properties=None, source_properties=None):
        self.lake, self.expected, self.appends, self.decision = lake, set(), [], "fail"
        lake.create("source", source_properties)
        lake.create("target", target_properties)

    def append(self, table, count=1):
        numbers = range(len(self.expected) + 1, len(self.expected) + 1 + count)
        self.expected.update(numbers)
        snapshot = self.lake.append(table, *numbers)
        if table == "source":
            self.appends.append((snapshot, set(numbers)))

    def start(self, fault="", parallelism=1):
        sink = f"target /*+ OPTIONS('restore.unknown-commit' = '{self.decision}') */"
        return self.lake.start_streaming(f"INSERT INTO {sink} (n) SELECT n FROM source {FOLLOW}", fault, parallelism)

    def copied(self):
        numbers = self.lake.numbers("target")
        check(len(numbers) == len(set(numbers)) and self.expected >= set(numbers), f"duplicate or unexpected rows: {numbers}")
        return set(numbers)

    def finish(self, process):
        """Waits until the process ends or has copied everything. Returns its exit status if it has ended."""
        until(f"the rows {self.expected}", lambda: process.poll() is not None or self.copied() == self.expected)
        status = process.poll()
        stop(process)
        return status

    def crash(self, fault):
        process = self.start(fault)
        if self.finish(process) is None and fault == "before-commit:1":
            pytest.skip("this build has no fault points")

    def check_exact(self):
        self.append("source")
        check(self.finish(self.start()) is None, self.lake.stderr())

    def check_fails(self, cause):
        check(self.start().wait(60) == 1 and cause in self.lake.stderr(), f"expected `{cause}`: {self.lake.stderr()}")
        self.copied()

    def expire_read_snapshots(self):
        """Expires the source's snapshots before the last one whose rows are committed."""
        copied = self.copied()
        last = max((at for at, (_, numbers) in enumerate(self.appends) if numbers <= copied), default=0)
        self.lake.expire("source", [snapshot for snapshot, _ in self.appends[:last]])

    def evolve(self, name, rng):
        table = self.lake.load(name)
        if rng.random() < 0.5:
            with table.update_schema() as change:
                change.add_column(f"c{table.metadata.last_column_id}", types.StringType())
        elif not table.spec().fields:
            with table.update_spec() as change:
                change.add_field("n", transforms.TruncateTransform(4), "n_4")

    def roll_back(self, name):
        """Undoes the current snapshot, if its parent is retained."""
        table = self.lake.load(name)
        if (parent := table.current_snapshot().parent_snapshot_id) and table.snapshot_by_id(parent):
            table.manage_snapshots().rollback_to_snapshot(parent).commit()
            return True
        return False

    def disturb(self, rng, count):
        """Changes the tables in ways that the job must survive."""
        lake = self.lake
        actions = {
            "append to source": lambda: self.append("source", rng.randint(1, 3)),
            "append to target": lambda: self.append("target"),
            "expire source": self.expire_read_snapshots,
            "expire target": lambda: lake.expire("target"),
            "rewrite source": lambda: lake.rewrite("source", is_marked=True),
            "rewrite target": lambda: lake.rewrite("target"),
            "rewrite and expire target": lambda: (lake.rewrite("target"), self.append("target"), lake.expire("target")),
            "evolve source": lambda: self.evolve("source", rng),
            "evolve target": lambda: self.evolve("target", rng),
            "append to source and roll back": lambda: (lake.append("source", -1), check(self.roll_back("source"), "no parent")),
        }
        for name in rng.choices(list(actions), k=count):
            print(f"  {name}")
            with lake.lock:
                actions[name]()


def run_episode(lake, rng, rounds):
    few_versions = {"write.metadata.previous-versions-max": "1"}
    properties = rng.choice([{}, EXPIRY]) | rng.choice([{}, few_versions])
    job, pending_is_applied = CopyJob(lake, properties), None
    job.append("target")
    for at in range(rounds):
        fault = rng.choice(["before-commit:1", "after-commit:1", *([""] if at else [])])
        print(f"round {at}: {fault or 'kill'}, {properties}")
        job.append("source", 2)
        process = job.start(fault, rng.randint(1, 2) if at else 1)
        if at and not fault:
            known = job.copied()
            until("a commit", lambda process=process, known=known: process.poll() is not None or job.copied() > known)
            job.disturb(rng, 4)
        status = job.finish(process)
        if status == 1:
            # Only a table that has lost all evidence may stop the job, and the user's decision must then restore it.
            check(few_versions.items() <= properties.items() and "cannot tell whether" in lake.stderr(), lake.stderr())
            job.decision = "skip" if pending_is_applied else "commit"
            check(job.finish(job.start()) is None, lake.stderr())
            job.decision, status = "fail", None
        check(status in (None, -signal.SIGABRT), f"exit status {status}: {lake.stderr()}")
        pending_is_applied = status is None or fault == "after-commit:1"
        if status and pending_is_applied and rng.random() < 0.5 and job.roll_back("target"):
            print("  roll back target")
            pending_is_applied = False
        job.disturb(rng, rng.randint(0, 3))
    job.decision = "skip" if pending_is_applied else "commit"
    job.check_exact()
    if rng.random() < 0.5:
        job.append("source")
        job.append("source")
        lake.expire("source")
        job.check_fails("expired")
    else:
        # The second row makes sure that a checkpoint is past the first.
        job.check_exact()
        lake.load("source").manage_snapshots().rollback_to_snapshot(job.appends[-2][0]).commit()
        if job.roll_back("source"):
            job.check_fails("rolled back")


def test_rows_are_exact_or_the_job_names_the_cause(parameters, directory, cleanup):
    args = parameters(episodes=(1, 40), rounds=(4, 10))
    for seed in range(args.seed, args.seed + args.episodes):
        print(f"episode with seed {seed}")
        run_episode(Lake(args.binary, f"{directory}/{seed}", cleanup), random.Random(seed), args.rounds)


@pytest.fixture
def lake(binary, directory, cleanup):
    return Lake(binary, directory, cleanup)


@pytest.mark.nightly
@pytest.mark.parametrize(("fault", "decision"), [("before-commit:1", "commit"), ("after-commit:1", "skip")])
def test_an_untraceable_commit_needs_a_decision(lake, fault, decision):
    job = CopyJob(lake, {"write.metadata.previous-versions-max": "1"})
    job.append("source")
    job.crash(fault)
    for _ in range(2):
        job.append("target")
        lake.rewrite("target")
        lake.expire("target")
    job.check_fails("'restore.unknown-commit' = 'skip'")
    job.decision = decision
    job.check_exact()


@pytest.mark.nightly
def test_an_untraceable_commit_without_its_files_needs_a_decision(lake):
    job = CopyJob(lake, {"write.metadata.previous-versions-max": "1"})
    job.append("source")
    job.crash("after-commit:1")
    committed = [task.file.file_path.removeprefix("file://") for task in lake.load("target").scan().plan_files()]
    for _ in range(2):
        job.append("target")
        lake.rewrite("target")
        lake.expire("target")
    for path in committed:
        os.remove(path)
    job.check_fails("is missing. If it was compacted")
    job.decision = "skip"
    job.check_exact()


@pytest.mark.parametrize("version", ["2", pytest.param("1", marks=pytest.mark.nightly)])
def test_a_read_that_started_on_an_empty_table_notices_expiry(lake, version):
    job = CopyJob(lake, source_properties={"format-version": version})
    process = job.start()
    until("a checkpoint", lake.has_checkpoint)
    stop(process)
    job.append("source")
    job.append("source")
    lake.expire("source")
    job.check_fails("have expired")


@pytest.mark.parametrize("is_partitioned_at_creation", [True, pytest.param(False, marks=pytest.mark.nightly)])
def test_upserts_reach_rows_of_another_partition_spec(lake, is_partitioned_at_creation):
    schema = pa.schema([pa.field("n", pa.int64(), False), ("v", pa.string())])
    source = lake.create("source", schema=schema)
    with lake.catalog.create_table_transaction(("db", "target"), schema, properties={"write.upsert.enabled": "true"}) as transaction:
        with transaction.update_schema() as change:
            change.set_identifier_fields("n")
        with transaction.update_spec() as change:
            change.add_identity("n")
    target = lake.load("target")
    if is_partitioned_at_creation:
        # Then the table has no unpartitioned spec for global deletes.
        lake.catalog.drop_table(("db", "target"))
        target = lake.catalog.create_table(("db", "target"), target.schema(), partition_spec=target.spec(), properties=target.properties)

    def upsert(n, value):
        known = len(target.refresh().snapshots())
        source.append(pa.table({"n": [n], "v": [value]}, schema))
        until("the upsert", lambda: len(target.refresh().snapshots()) > known or check(process.poll() is None, lake.stderr()))

    process = lake.start_streaming(f"INSERT INTO target SELECT * FROM source {FOLLOW}")
    upsert(1, "old spec")
    with target.update_spec() as change:
        change.remove_field("n").add_field("n", transforms.BucketTransform(2), "bucket")
    target.append(pa.table({"n": [2], "v": ["new spec"]}, schema))
    upsert(2, "by the running job")
    stop(process)
    process = lake.start_streaming(f"INSERT INTO target SELECT * FROM source {FOLLOW}")
    upsert(1, "by the restored job")
    stop(process)
    assert lake.run("SELECT * FROM target") == ["1,by the restored job", "2,by the running job"]
