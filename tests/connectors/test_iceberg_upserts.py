"""Iceberg upserts by position: their defaults, the key index under memory pressure, and their cost."""

import os
import random
import shutil
import statistics
import subprocess
from pathlib import Path

import psutil
import pytest

from harness.checks import check, until
from harness.jobs.runner import SqlRunner, with_clause
from harness.peers.iceberg_reader import metadata_file, summaries
from harness.servers.iceberg import FOLLOW, stop

pytest.importorskip("pyiceberg")

from pyiceberg.table import StaticTable

CONVERT = "flink-maintenance.convert-equality-deletes.enabled"
COMPACT = "flink-maintenance.rewrite.enabled"


class Table:
    """An upsert table, and a job that applies the CSV files which a test feeds to it."""

    def __init__(self, binary, directory, key_type="BIGINT", **properties):
        self.directory, self.path = Path(directory), Path(directory, "lake/db/t")
        catalog = with_clause({"type": "iceberg"}, catalog_type="hadoop", warehouse=f"{directory}/lake", default_database="db")
        self.sql = SqlRunner(binary, f"CREATE CATALOG lake {catalog}; USE CATALOG lake; SET 'parallelism.default' = '2';")
        self.columns = f"k {key_type}, v BIGINT, note STRING"
        self.sql.succeeds(f"CREATE TABLE t ({self.columns}, PRIMARY KEY (k) NOT ENFORCED) {with_clause({'write.upsert.enabled': 'true'}, **properties)};")
        (self.directory / "input").mkdir()

    def load(self):
        return StaticTable.from_metadata(str(metadata_file(self.path)))

    def rows(self):
        return sorted((row["k"], row["v"]) for row in self.load().scan().to_arrow().to_pylist())

    def start(self, cleanup, settings=""):
        source = with_clause({"connector": "filesystem"}, path=self.directory / "input", format="csv", source__monitor_interval="100 ms")
        script = f"""{settings} SET 'execution.checkpointing.interval' = '300 ms'; SET 'execution.checkpointing.dir' = '{self.directory}/checkpoints';
            CREATE TEMPORARY TABLE changes ({self.columns}) {source}; INSERT INTO t SELECT * FROM changes;"""
        self.job = subprocess.Popen([self.sql.binary, "sql", "--quiet", "-e", self.sql.preamble + script])
        cleanup.callback(stop, self.job)

    def written_rows(self):
        check(self.job.poll() is None, "the job has ended")
        return sum(int(summary.get("added-records", 0)) for summary in summaries(self.path) if "streamkeeper.commit-id" in summary)

    def upsert(self, keys, value):
        """Waits until the job has committed these rows, and returns its CPU seconds meanwhile."""
        staged = self.directory / "staged"
        staged.write_text("".join(f"{key},{value},order {key}\n" for key in keys))
        total = self.written_rows() + len(keys)
        before = self.cpu_seconds()
        staged.rename(self.directory / f"input/{total}.csv")
        until("the commit", lambda: self.written_rows() == total, 600)
        return self.cpu_seconds() - before

    def cpu_seconds(self):
        return sum(psutil.Process(self.job.pid).cpu_times()[:2])


@pytest.mark.parametrize(("setting", "equality_deletes"), [("", "0"), (f"SET '{CONVERT}' = 'false';", "1")])
def test_equality_deletes_are_committed_only_on_request(binary, directory, setting, equality_deletes):
    table = Table(binary, directory)
    table.sql.succeeds(setting + "INSERT INTO t VALUES (1, 0, ''); INSERT INTO t VALUES (1, 1, '');")

    _, update, compaction = summaries(table.path)
    assert update["total-equality-deletes"] == equality_deletes
    assert compaction["total-records"] == "1" and table.load().properties["flink-maintenance.expire-snapshots.enabled"] == "true"


def test_upserts_by_another_key_than_the_table_has_are_rejected(binary, directory):
    table = Table(binary, directory)
    script = "CREATE TEMPORARY TABLE other (PRIMARY KEY (v) NOT ENFORCED) LIKE t (EXCLUDING CONSTRAINTS); INSERT INTO other VALUES (1, 1, '');"
    table.sql.fails(script, "has the key (`k`)")
    table.sql.fails("INSERT INTO t /*+ OPTIONS('upsert_enabled' = 'false') */ VALUES (1, 1, '');", "did you mean 'upsert-enabled'")
    assert table.rows() == []


def test_key_index_spills_and_follows_a_compaction(parameters, directory, cleanup):
    args = parameters(rows=(10_000, 100_000))
    rng = random.Random(args.seed)
    keys = [f"{rng.getrandbits(400):x}" for _ in range(args.rows)]
    table = Table(args.binary, directory, "STRING", format_version=3)
    table.start(cleanup, "SET 'taskmanager.memory.managed.size' = '1 mb';")

    expected = {}
    for value, count in enumerate([len(keys), 500, 500, 500, 500]):
        if value == 3:
            table.sql.succeeds("CALL system.rewrite_data_files('t', options => MAP['rewrite-all', 'true']);")
        changed = rng.sample(keys, count)
        table.upsert(changed, value)
        expected |= dict.fromkeys(changed, value)
    check(table.rows() == sorted(expected.items()), "PyIceberg reads other rows")


def test_first_commit_finds_its_rows_after_skipping_pages(binary, directory):
    table = Table(binary, directory, compaction_enabled="false")
    numbers = with_clause({"connector": "datagen"}, rows_per_second=10**8, fields__n__kind="sequence", fields__n__start=0, fields__n__end=59_999)
    table.sql.succeeds(f"""SET 'parallelism.default' = '1'; CREATE TEMPORARY TABLE numbers (n BIGINT) {numbers};
        INSERT INTO t SELECT n, 0, '' FROM numbers; INSERT INTO t VALUES (55000, 1, ''), (59999, 1, '');""")
    check(table.rows() == [(k, int(k in (55_000, 59_999))) for k in range(60_000)], "PyIceberg reads other rows")


def test_streaming_read_starts_with_the_live_rows_follows_appends_and_fails_at_an_update(binary, directory, cleanup):
    table = Table(binary, directory, format_version=3, compaction_enabled="false")
    table.sql.succeeds("INSERT INTO t VALUES (1, 0, ''), (2, 0, ''); INSERT INTO t VALUES (1, 1, '');")
    output = Path(directory, "output")
    with output.open("w") as file:
        query = f"{table.sql.preamble} SELECT 'row' || CAST(k * 10 + v AS STRING) AS r FROM t {FOLLOW};"
        reader = subprocess.Popen([binary, "sql", "--quiet", "--format", "csv", "-e", query], stdout=file, stderr=subprocess.PIPE, text=True)
        cleanup.callback(stop, reader)

    def rows():
        return sorted(line[-2:] for line in output.read_text().splitlines() if "row" in line)

    until("the table's rows", lambda: rows() == ["11", "20"])
    table.sql.succeeds("CALL system.rewrite_data_files('t'); INSERT INTO t VALUES (3, 0, '');")
    until("the new key", lambda: rows() == ["11", "20", "30"])

    table.sql.succeeds("INSERT INTO t VALUES (3, 1, ''), (4, 0, '');")
    error = reader.communicate(timeout=60)[1]
    assert reader.returncode == 1 and "a streaming read cannot follow" in error, error
    assert rows() == ["11", "20", "30"]


@pytest.mark.manual
@pytest.mark.parametrize("version", [2, 3])
def test_cost_of_a_commit_does_not_grow_with_the_table(parameters, directory, cleanup, version):
    args = parameters(rows=100_000, commits=18)
    costs = []
    for rows in (args.rows, 10 * args.rows):
        # The updated keys are the same in both tables, and are spread over all their files and pages.
        table = Table(args.binary, os.path.join(directory, str(rows)), format_version=version)
        table.start(cleanup)
        table.upsert(random.Random(args.seed).sample(range(rows), rows), 0)
        stop(table.job)
        table.sql.succeeds("CALL system.rewrite_data_files('t');")
        next(table.directory.glob("input/*")).unlink()
        shutil.rmtree(table.directory / "checkpoints")

        table.start(cleanup)
        rng = random.Random(args.seed)
        scan, indexing, *later = (table.upsert(rng.sample(range(args.rows), 1000), value) for value in range(args.commits))
        stop(table.job)
        costs.append(statistics.mean(later))
        print(f"version {version}, {rows} rows: {costs[-1] * 1000:.0f} ms per commit; the first two take {scan:.2f} s and {indexing:.2f} s")
    assert costs[1] <= 2 * costs[0]


@pytest.mark.manual
@pytest.mark.parametrize("compacts", [True, False])
def test_job_costs_little_more_than_with_equality_deletes(parameters, directory, cleanup, compacts):
    args = parameters(rows=100_000, commits=25, updates=10_000)
    costs = []
    for version, converts in [(2, False), (2, True), (3, True)]:
        rng = random.Random(args.seed)
        table = Table(args.binary, f"{directory}/{len(costs)}", format_version=version, **{CONVERT: converts, COMPACT: compacts})
        table.start(cleanup)
        table.upsert(range(args.rows), 0)
        for value in range(args.commits):
            table.upsert(rng.sample(range(args.rows), args.updates), value)
        costs.append(table.cpu_seconds())
        stop(table.job)
        print(f"version {version}, by {'position' if converts else 'equality'}: {costs[-1]:.2f} s, ratio {costs[-1] / costs[0]:.2f}")
    assert max(costs) <= 1.5 * costs[0]
