"""Paimon tables are written through Paimon's core API, and checked with its own reader.

Each JVM costs seconds of CPU time, so most of these tests are nightly.
"""

import contextlib
import json
import os
import shutil
import subprocess
import threading
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from harness.jobs.job import KEYS, Job, wait_for
from harness.jobs.runner import SqlRunner, with_clause
from harness.peers.connector_jars import await_checkpoints, downloaded, kill_and_rescale, latest_checkpoint, settings
from harness.peers.paimon import PaimonReader, needs_paimon, paimon_options, paimon_settings, snapshots
from processes import Cluster

pytestmark = [needs_paimon, pytest.mark.timeout(3600)]
nightly = pytest.mark.nightly
BATCH = "SET 'execution.runtime-mode' = 'batch';"
KEYED = "(k BIGINT PRIMARY KEY NOT ENFORCED, v BIGINT)"
SUMS = {"merge-engine": "aggregation", "fields.v.aggregate-function": "sum"}


def preamble() -> str:
    return "".join(f"SET '{key}' = '{value}';" for key, value in paimon_settings().items())


def table(path: Path, schema: str, **options: object) -> str:
    return f"CREATE TEMPORARY TABLE {path.name} {schema} {with_clause(paimon_options(path), **options)};"


class Numbers:
    """The unbounded table `numbers`, which counts from 0."""

    def __init__(self, directory: str) -> None:
        self.path = Path(directory, "numbers")
        self.path.mkdir()
        self.count = 0
        options = with_clause({"connector": "filesystem", "path": self.path, "format": "csv", "source.monitor-interval": "200 ms"})
        self.declaration = f"CREATE TEMPORARY TABLE numbers (n BIGINT) {options};"

    def add(self, count: int) -> None:
        hidden = self.path / ".next"
        hidden.write_text("".join(f"{n}\n" for n in range(self.count, self.count + count)))
        hidden.rename(self.path / f"{self.count:09}.csv")
        self.count += count

    def add_until(self, is_over: threading.Event, job: Job) -> None:
        """Adds rows after each checkpoint, so that a slow start builds up no backlog."""
        seen = None
        while not is_over.wait(0.1):
            if (checkpoint := latest_checkpoint(job)) != seen:
                seen = checkpoint
                self.add(29)

    def rows(self) -> list[tuple[int, ...]]:
        return [(n,) for n in range(self.count)]

    def sums(self) -> list[tuple[int, ...]]:
        return [(k, sum(range(k, self.count, 20))) for k in range(20)]


def create_job(binary: str, directory: str, cleanup: contextlib.ExitStack, script: str) -> Job:
    job = Job(binary, preamble() + KEYS.format(directory=directory) + "SET 'execution.checkpointing.min-pause' = '500 ms';" + script, directory)
    cleanup.callback(job.kill)
    return job


def await_result(job: Job, read: Callable[[], object], expected: object) -> None:
    for _ in range(40):
        await_checkpoints(job, 1)
        if read() == expected:
            break
    assert read() == expected


def test_two_writers_commit_one_snapshot_with_merged_keys(binary: str, directory: str) -> None:
    path = Path(directory, "t")
    script = table(path, KEYED, file__format="avro", sink__parallelism=2) + "INSERT INTO t VALUES (1, 1), (2, 2), (3, 3), (4, 4), (1, 5);"
    assert "WARN" not in SqlRunner(binary, preamble()).succeeds(script).stderr
    assert [snapshot["totalRecordCount"] for snapshot in snapshots(path)] == [4]
    assert len(list(path.glob("bucket-*"))) == 2


@nightly
@pytest.mark.parametrize(("schema", "query", "options"), [
    pytest.param("(k BIGINT, v BIGINT) PARTITIONED BY (k)", "SELECT n % 2, n FROM numbers", {}, id="append"),
    pytest.param(KEYED, "SELECT n % 20, n FROM numbers", SUMS | {"changelog-producer": "lookup", "dynamic-bucket.target-row-num": 7}, id="lookup"),
    # Two groups have each key, and their old totals are retracted.
    pytest.param(KEYED, "SELECT g % 20, SUM(n) FROM (SELECT n % 40 AS g, n FROM numbers) GROUP BY g",
                 SUMS | {"changelog-producer": "full-compaction", "bucket": 3, "full-compaction.delta-commits": 3}, id="full-compaction"),
])
def test_exactly_once_through_kills_and_rescales(binary: str, directory: str, cleanup: contextlib.ExitStack, paimon: PaimonReader,
                                                 parameters: Callable[..., SimpleNamespace], schema: str, query: str, options: dict[str, object]) -> None:
    given = parameters(faults=(3, 20))
    path = Path(directory, "t")
    numbers = Numbers(directory)
    job = create_job(binary, directory, cleanup, numbers.declaration + table(path, schema, **options) + f"INSERT INTO t {query};")
    is_over = threading.Event()
    cleanup.callback(is_over.set)
    producer = threading.Thread(target=numbers.add_until, args=(is_over, job))
    producer.start()

    kill_and_rescale(job, given.faults, given.seed, 1)
    is_over.set()
    producer.join()

    if options:
        await_result(job, lambda: (paimon.rows(path), paimon.replayed_changelog(path)), (numbers.sums(), numbers.sums()))
    else:
        await_result(job, lambda: paimon.rows(path), sorted((n % 2, n) for n in range(numbers.count)))
        wait_for(lambda: any(snapshot["commitKind"] == "COMPACT" for snapshot in snapshots(path)), "small files are compacted", job)


@nightly
@pytest.mark.parametrize("producer", ["lookup", "full-compaction"])
def test_a_stuck_compaction_holds_up_no_checkpoint(binary: str, directory: str, cleanup: contextlib.ExitStack, paimon: PaimonReader, producer: str) -> None:
    path = Path(directory, "t")
    numbers = Numbers(directory)
    script = table(path, KEYED, bucket=1, file__format="avro", changelog_producer=producer, **SUMS) + "INSERT INTO t SELECT n % 20, n FROM numbers;"
    job = create_job(binary, directory, cleanup, numbers.declaration + script)
    numbers.add(20)
    job.start()
    await_result(job, lambda: paimon.replayed_changelog(path), numbers.sums())

    # Opening a FIFO blocks.
    contents = {file: file.read_bytes() for file in path.glob("bucket-0/data-*")}
    for file in contents:
        file.unlink()
        os.mkfifo(file)
    first = len(snapshots(path))
    for count in range(first, first + 12):
        numbers.add(20)
        wait_for(lambda: len(snapshots(path)) > count, "the rows are committed", job)  # noqa: B023
    assert {snapshot["commitKind"] for snapshot in snapshots(path)[first:]} == {"APPEND"}
    assert len({snapshot["commitUser"] for snapshot in snapshots(path)}) == 1, "the writer has restarted"

    await_checkpoints(job, 2)
    job.kill()
    for file, content in contents.items():
        file.unlink()
        file.write_bytes(content)
    job.start()
    await_result(job, lambda: paimon.replayed_changelog(path), numbers.sums())


@nightly
def test_a_failed_commit_is_recovered_and_an_old_checkpoint_loses_no_rows(binary: str, directory: str, cleanup: contextlib.ExitStack,
                                                                          paimon: PaimonReader) -> None:
    path = Path(directory, "t")
    numbers = Numbers(directory)
    script = table(path, "(n BIGINT)", bucket=2, bucket_key="n", snapshot__num_retained__min=1, snapshot__num_retained__max=1)
    job = create_job(binary, directory, cleanup, numbers.declaration + script + "SET 'restart-strategy.type' = 'none'; INSERT INTO t SELECT n FROM numbers;")
    job.start()
    await_checkpoints(job, 1)
    (path / "manifest").touch()
    numbers.add(10)
    assert job.process and job.process.wait(300) != 0 and not snapshots(path)
    (path / "manifest").unlink()
    shutil.copytree(job.checkpoints, f"{directory}/old")

    numbers.add(10)
    job.start()
    await_checkpoints(job, 4)
    await_result(job, lambda: paimon.rows(path), numbers.rows())
    job.kill()

    # The snapshot of the old checkpoint's commit has expired. Only the rows after that checkpoint are written again.
    shutil.rmtree(job.checkpoints)
    shutil.copytree(f"{directory}/old", job.checkpoints)
    job.start()
    await_checkpoints(job, 4)
    await_result(job, lambda: paimon.rows(path), sorted(numbers.rows() + numbers.rows()[10:]))


@nightly
def test_merge_engines_in_a_catalog(binary: str, directory: str, paimon: PaimonReader) -> None:
    sql = SqlRunner(binary, preamble() + f"CREATE CATALOG lake WITH ('type' = 'paimon', 'warehouse' = '{directory}'); USE CATALOG lake;")
    sql.fails(f"""
        CREATE TEMPORARY VIEW pairs (k, v) AS VALUES (1, 5), (2, 6), (1, 7);
        CREATE TABLE wide (k INT PRIMARY KEY NOT ENFORCED, total INT, highest INT) WITH ('merge-engine' = 'partial-update');
        INSERT INTO wide SELECT k, SUM(v), CAST(NULL AS INT) FROM pairs GROUP BY k UNION ALL SELECT k, CAST(NULL AS INT), MAX(v) FROM pairs GROUP BY k;
        CREATE TABLE earliest {KEYED} WITH ('merge-engine' = 'first-row');
        INSERT INTO earliest SELECT * FROM pairs;
        INSERT INTO earliest /*+ OPTIONS('sink.savepoint.auto-tag' = 'true') */ SELECT * FROM pairs;""", "'true' needs Flink's runtime")
    assert paimon.rows(Path(directory, "default.db/wide")) == [(1, 12, 7), (2, 6, 6)]
    assert paimon.rows(Path(directory, "default.db/earliest")) == [(1, 5), (2, 6)]


@nightly
def test_overwrites_are_atomic_and_replace_only_their_partitions(binary: str, directory: str, paimon: PaimonReader) -> None:
    path = Path(directory, "t")
    sql = SqlRunner(binary, preamble() + BATCH + table(path, "(p STRING, k BIGINT, PRIMARY KEY (p, k) NOT ENFORCED) PARTITIONED BY (p)"))
    sql.succeeds("""INSERT INTO t VALUES ('a', 100), ('b', 100), ('c', 100);
        INSERT OVERWRITE t /*+ OPTIONS('dynamic-partition-overwrite' = 'false') */ PARTITION (p = 'a') SELECT 1 WHERE FALSE;""")
    sql.succeeds("""SET 'execution.checkpointing.interval' = '500 ms';
        CREATE TABLE slow (k BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '4', 'fields.k.kind' = 'sequence',
            'fields.k.start' = '0', 'fields.k.end' = '39');
        INSERT OVERWRITE t SELECT 'b', k FROM slow;""")
    assert paimon.rows(path) == [*(("b", k) for k in range(40)), ("c", 100)]
    assert [snapshot["commitKind"] for snapshot in snapshots(path)] == ["APPEND", "OVERWRITE", "OVERWRITE"]


@nightly
@pytest.mark.needs("flink", "new-paimon-jar")
def test_a_later_paimon_runs_on_flink_2(binary: str, directory: str) -> None:
    hadoop = [jar for jar in downloaded("paimon") if not jar.name.startswith("paimon")]
    script = table(Path(directory, "t"), KEYED, changelog_producer="lookup", **SUMS) + "INSERT INTO t VALUES (1, 1), (2, 2), (1, 5);"
    SqlRunner(binary, settings(*downloaded("new-paimon"), *hadoop)).rows(script + BATCH + "SELECT * FROM t;", ["1,6", "2,2"])


@nightly
def test_a_cluster_rescales_backfills_and_stops_a_job(binary: str, directory: str, cleanup: contextlib.ExitStack, paimon: PaimonReader) -> None:
    cluster = Cluster(binary, f"keeper:{binary}", f"{directory}/cluster", job_managers=1, task_managers=1, session_ms=10_000)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()

    def run(*arguments: str) -> str:
        return subprocess.run([binary, *arguments, "-m", f"127.0.0.1:{cluster.rest['jm0']}"], check=True, stdout=subprocess.PIPE, text=True).stdout

    path = Path(directory, "default.db/t")
    numbers = Numbers(directory)
    script = preamble() + f"""SET 'execution.checkpointing.interval' = '1 s'; {numbers.declaration}
        CREATE CATALOG lake WITH ('type' = 'paimon', 'warehouse' = '{directory}');
        CREATE TABLE IF NOT EXISTS lake.`default`.t {KEYED} WITH ('deletion-vectors.enabled' = 'true');
        INSERT INTO lake.`default`.t SELECT n % 20, SUM(n) FROM numbers GROUP BY n % 20"""
    numbers.add(30)
    job = json.loads(run("run", "-e", script, "-p", "1", "--detached", "--json"))["jobid"]
    wait_for(lambda: bool(snapshots(path)), "the first commit")
    numbers.add(30)
    run("rescale", job, "-p", "2")
    numbers.add(30)
    wait_for(lambda: paimon.rows(path) == numbers.sums(), "the sums after the rescale")

    Path(directory, "next.sql").write_text(script.replace("GROUP BY", "WHERE n % 20 < 5 GROUP BY"))
    run("upgrade", job, "-f", f"{directory}/next.sql", "--savepoint-dir", f"{directory}/savepoints")
    numbers.add(30)
    wait_for(lambda: paimon.rows(path) == numbers.sums()[:5], "the sums after the backfill")
    run("stop", job, "-p", f"{directory}/savepoints")
    assert paimon.rows(path) == numbers.sums()[:5]
