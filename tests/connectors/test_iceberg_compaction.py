"""Iceberg compaction, first loads and overwrites, beside other writers and through kills."""

import contextlib
import datetime
import decimal
import http.client
import os
import random
import signal
import statistics
import subprocess
import uuid
from pathlib import Path

import pytest

from harness.checks import check, until
from harness.jobs.runner import SqlRunner, with_clause
from harness.peers.iceberg_java import Java
from harness.peers.iceberg_reader import metadata_file, read_table, summaries
from harness.servers.iceberg import FOLLOW, Lake, serve, stop

pytest.importorskip("pyiceberg")

import pyarrow as pa
from pyiceberg import transforms
from pyiceberg.table import StaticTable

BATCH = "SET 'execution.runtime-mode' = 'batch';"
UPSERT = {"write.upsert.enabled": "true"}
COMPACTION = {"flink-maintenance.rewrite.enabled": "true"}
EQUALITY_DELETES = {"flink-maintenance.convert-equality-deletes.enabled": "false"}
NO_COMPACTION = {"flink-maintenance.rewrite.enabled": "false"}
KEYED = "(k BIGINT, v BIGINT, PRIMARY KEY (k) NOT ENFORCED)"


@pytest.fixture
def lake(binary, directory, cleanup):
    return Lake(binary, directory, cleanup)


@pytest.fixture
def sql(binary, directory):
    return runner(binary, {"type": "iceberg", "catalog-type": "hadoop", "warehouse": f"{directory}/lake", "default-database": "db"})


@pytest.fixture
def table(directory):
    return Path(directory, "lake/db/t")


@pytest.fixture
def java(directory, cleanup):
    peer = Java(directory)
    cleanup.callback(stop, peer.process)
    peer.answer()
    return peer


def runner(binary, catalog):
    return SqlRunner(binary, f"CREATE CATALOG lake {with_clause(catalog)}; USE CATALOG lake; SET 'parallelism.default' = '2';")


def sequence(start, end, rate=10**8):
    options = with_clause({"connector": "datagen"}, rows_per_second=rate, fields__n__kind="sequence", fields__n__start=start, fields__n__end=end - 1)
    return f"CREATE TEMPORARY TABLE numbers (n BIGINT) {options};"


def compact(**options):
    entries = ", ".join(f"'{name.replace('_', '-')}', '{value}'" for name, value in options.items())
    return f"CALL lake.system.rewrite_data_files(table => 'db.t', options => MAP[{entries}]);" if options else "CALL system.rewrite_data_files('t');"


def start(sql, cleanup, script, checkpoints, fault=""):
    """Starts a streaming job, from its latest checkpoint if it has one."""
    restore = ["--from-checkpoint", str(checkpoints)] if any(Path(checkpoints).rglob("_metadata*")) else []
    settings = f"SET 'execution.checkpointing.interval' = '100 ms'; SET 'execution.checkpointing.dir' = '{checkpoints}';"
    process = subprocess.Popen([sql.binary, "sql", "--quiet", *restore, "-e", sql.preamble + settings + script], env=os.environ | {"STREAMKEEPER_FAULT": fault})
    cleanup.callback(stop, process)
    return process


def pairs(rows):
    return sorted((row["k"], row["v"]) for row in rows)


def pyiceberg_rows(table):
    loaded = StaticTable.from_metadata(str(metadata_file(table))) if isinstance(table, Path) else table.refresh()
    return loaded.scan().to_arrow().to_pylist()


def before_commit(lake, marker, action):
    """Runs `action` once, when the catalog receives the next commit with this text. Its result replaces the response."""
    def intercept(request):
        if marker not in request.body:
            return None
        lake.intercept = lambda _: None
        return action(request)
    lake.intercept = intercept


class Model:
    """An upsert table, and the rows that it must have."""

    def __init__(self, lake, rng):
        self.lake, self.rng, self.sql = lake, rng, runner(lake.binary, lake.options)
        self.rows, self.history, self.errors = {}, [], []
        self.table = lake.create("t", UPSERT, pa.schema([pa.field("k", pa.int64(), False), ("v", pa.int64())]))
        with self.table.update_schema() as change:
            change.set_identifier_fields("k")
        if rng.random() < 0.5:
            self.repartition()
        self.upsert(range(60))

    def upsert(self, keys=None):
        self.history.append((self.table.refresh().metadata.current_snapshot_id, dict(self.rows)))
        rows = [(key, self.rng.randrange(10**6)) for key in keys or self.rng.choices(range(70), k=self.rng.choice([1, 4, 25]))]
        setting = f"SET 'flink-maintenance.convert-equality-deletes.enabled' = '{self.rng.random() < 0.5}';"
        self.sql.succeeds(f"{setting} INSERT INTO t VALUES {', '.join(map(str, rows))};")
        self.rows.update(rows)

    def compact(self):
        self.sql.succeeds(compact(**self.rng.choice([
            {}, {"min_input_files": 2}, {"rewrite_all": "true"}, {"rewrite_all": "true", "max_bytes": 1},
            {"delete_file_threshold": 1}, {"min_file_size_bytes": 0, "delete_ratio_threshold": 1}])))

    def upsert_and_compact(self):
        self.upsert()
        self.compact()

    def truncate(self):
        self.sql.succeeds("TRUNCATE TABLE t;")
        self.rows = {}

    def roll_back(self):
        if len(self.history) > 1:
            snapshot, self.rows = self.history.pop()
            self.table.refresh().manage_snapshots().rollback_to_snapshot(snapshot).commit()

    def expire(self):
        self.sql.succeeds("CALL system.expire_snapshots('t', older_than => CURRENT_TIMESTAMP);")
        self.history = []

    def repartition(self):
        with self.table.refresh().update_spec() as change:
            if fields := self.table.spec().fields:
                change.remove_field(fields[0].name)
            width = 20 + len(self.table.specs())
            change.add_field("k", transforms.TruncateTransform(width), f"k_{width}")

    def disturb(self, request=None):
        if request and self.rng.random() < 0.2:
            print("  the response is lost")
            self.lake.respond(request)
            return 504, {}
        action = self.rng.choice([self.upsert, self.upsert_and_compact, self.roll_back] * 2 + [self.compact, self.truncate, self.expire, self.repartition])
        print(f"  {action.__name__}, {'during' if request else 'before'} the compaction")
        self.errors.append(action.__name__)
        action()
        self.errors.pop()
        return None


def test_compaction_changes_no_row_whatever_commits_meanwhile(parameters, directory, cleanup):
    args = parameters(episodes=(1, 20), rounds=(4, 8))
    for seed in range(args.seed, args.seed + args.episodes):
        print(f"episode with seed {seed}")
        model = Model(Lake(args.binary, f"{directory}/{seed}", cleanup), random.Random(seed))
        for _ in range(args.rounds):
            model.disturb()
            model.upsert()
            before_commit(model.lake, b"streamkeeper.compaction", model.disturb)
            model.compact()
            model.lake.intercept = lambda _: None
            assert model.errors == []
            model.sql.rows("SELECT * FROM t;", [f"{k},{v}" for k, v in model.rows.items()])
        model.compact()
        assert pairs(pyiceberg_rows(model.table)) == sorted(model.rows.items())


@pytest.mark.nightly
@pytest.mark.needs("iceberg")
@pytest.mark.parametrize("version", [2, 3])
def test_compaction_carries_concurrent_deletes_over_instead_of_starting_again(binary, java, table, cleanup, version):
    hooks = []
    attempts = []

    def forward(request):
        if b"streamkeeper.compaction" in request.body:
            attempts.append(request.body)
            if hooks:
                sql.succeeds(hooks.pop())
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", java.ports[0])) as connection:
            connection.request(request.command, request.path, request.body)
            response = connection.getresponse()
            return response.status, response.read()

    def upsert(keys, value, converts=True):
        expected.update(dict.fromkeys(keys, value))
        hint = f"/*+ OPTIONS('flink-maintenance.convert-equality-deletes.enabled' = '{converts}') */"
        return f"INSERT INTO t {hint} VALUES {', '.join(str((key, value)) for key in keys)};"

    expected = {}
    sql = runner(binary, {"type": "iceberg", "catalog-type": "rest", "uri": serve(forward, cleanup), "default-database": "db"})
    sql.succeeds(f"CREATE TABLE t {KEYED} {with_clause(UPSERT | NO_COMPACTION, format_version=version)}; {upsert(range(100), 0)}")
    for step, options in enumerate([{"min_file_size_bytes": 0, "delete_ratio_threshold": 1}, {"rewrite_all": "true"}]):
        sql.succeeds(upsert(range(step, 100, 10), 1) + upsert([2 + step, *range(2 + step, 100, 10)], 2, converts=False))
        hooks += [upsert(range(4 + step, 100, 10), 3), upsert(range(6 + step, 100, 7), 3)]
        sql.succeeds(compact(**options))

        assert len(attempts) == 3 * (step + 1) and int(summaries(table)[-1]["added-position-deletes"]) >= 20
        assert pairs(pyiceberg_rows(table)) == sorted(expected.items())
        assert sorted(java.ask("read db.t k,v")) == sorted(f"{k},{v}" for k, v in expected.items())


def test_compaction_preserves_all_types_and_evolved_columns(lake):
    time = datetime.time(1, 2, 3, 456789)
    values = {
        "n": (pa.int32(), 1), "time": (pa.time64("us"), time), "times": (pa.list_(pa.time64("us")), [time, None]),
        "row": (pa.struct([("t", pa.time64("us")), ("f", pa.float32())]), {"t": time, "f": 1.5}),
        "map": (pa.map_(pa.string(), pa.time64("us")), [("a", time)]), "uuid": (pa.uuid(), uuid.UUID(int=7).bytes),
        "fixed": (pa.binary(2), b"ab"), "decimal": (pa.decimal128(30, 4), decimal.Decimal("-1.2345")),
        "instant": (pa.timestamp("us", "UTC"), 1_234_567), "timestamp": (pa.timestamp("us"), -1), "date": (pa.date32(), -1),
    }
    rows = pa.table({name: pa.array([value, None], data_type) for name, (data_type, value) in values.items()})
    table = lake.create("t", schema=rows.schema)
    table.append(rows)
    with table.update_schema() as change:
        change.union_by_name(pa.schema([("n", pa.int64()), ("added", pa.string())])).rename_column("date", "day")
    expected = pyiceberg_rows(table)

    assert lake.run("CALL system.rewrite_data_files('t', 'binpack', NULL, map('rewrite-all', 'true'))")[0].startswith("1,1,")
    assert pyiceberg_rows(table) == expected


def test_procedures_are_listed_and_reject_invalid_arguments(sql):
    sql.rows("CREATE TABLE t (n INT); SHOW PROCEDURES IN lake.system;", ["expire_snapshots", "remove_orphan_files", "rewrite_data_files"])
    sql.rows(compact(), ["0,0,0,0"])
    sql.fails(compact(min_input_files="many"), "'min-input-files' = 'many' is invalid")
    sql.fails("CALL system.rewrite_data_files('t', strategy => 'sort');", "'binpack'")
    sql.fails("CALL system.rewrite_data_files(name => 't');", "takes table, strategy")
    sql.fails("CALL system.expire_snapshots('t', retain_last => 0);", "a positive integer")
    sql.fails("CALL system.expire_snapshots('missing');", "no table `db.missing`")
    assert "has no effect" in sql.succeeds(compact(unknown=1)).stderr
    assert "is ignored" in sql.succeeds("INSERT INTO t /*+ OPTIONS('flink-maintenance.rewrite.max-bytes' = 'x') */ VALUES (1);").stderr


def test_bounded_job_leaves_position_deletes_instead_of_rewriting_large_files(sql, table):
    sql.succeeds(f"{sequence(0, 1000)} CREATE TABLE t {KEYED} {with_clause(UPSERT | EQUALITY_DELETES)};"
                 "INSERT INTO t SELECT n, 0 FROM numbers; INSERT INTO t VALUES (7, 1);")
    assert pairs(pyiceberg_rows(table)) == [(k, int(k == 7)) for k in range(1000)]
    assert summaries(table)[-1]["total-position-deletes"] == "1"


def test_streaming_reader_sees_each_row_once_while_the_table_is_compacted(sql, table, directory, cleanup):
    sql.succeeds(f"CREATE TABLE t (n BIGINT) {with_clause(COMPACTION)}; CREATE TABLE copied (n BIGINT); INSERT INTO t VALUES (0);")
    copied = table.with_name("copied")
    start(sql, cleanup, f"INSERT INTO copied SELECT * FROM t {FOLLOW};", f"{directory}/reader")
    until("the first row", lambda: read_table(copied))
    sql.succeeds("".join(f"INSERT INTO t VALUES ({n});" for n in range(1, 12)))

    until("the last row", lambda: len({row["n"] for row in read_table(copied)}) == 12)
    assert len(read_table(copied)) == 12
    assert [summary["operation"] for summary in summaries(table)].count("replace") == 2


def test_stalled_compaction_does_not_delay_checkpoints(lake):
    table = lake.create("t", COMPACTION | {"flink-maintenance.rewrite.schedule.commit-count": "5"})
    progress = []

    def stall(_):
        known = len(lake.load("t").snapshots())
        progress.append(until("three commits", lambda: len(lake.load("t").snapshots()) >= known + 3))

    before_commit(lake, b"streamkeeper.compaction", stall)
    process = lake.start_streaming(f"{sequence(0, 10**9, 100)} INSERT INTO t SELECT * FROM numbers")
    until("a compaction", lambda: any(snapshot.summary["streamkeeper.compaction"] for snapshot in table.refresh().snapshots()))
    stop(process)
    numbers = lake.numbers("t")
    assert progress and numbers == list(range(len(numbers)))


@pytest.mark.parametrize("key", ["n", "MOD(n * 7919, 1000003)"])
def test_first_load_commits_no_equality_deletes_across_checkpoints_and_a_kill(sql, table, directory, cleanup, key):
    sql.succeeds(f"CREATE TABLE t {KEYED} {with_clause(UPSERT | EQUALITY_DELETES | NO_COMPACTION)};")
    for commits in (3, 8):
        process = start(sql, cleanup, f"{sequence(0, 10**6, 1000)} INSERT INTO t SELECT {key}, n FROM numbers;", f"{directory}/job")
        until("the commits", lambda commits=commits: len(summaries(table)) >= commits)
        stop(process)
    assert {summary["total-delete-files"] for summary in summaries(table)} == {"0"}

    # One key of this load is in the table.
    expected = dict(pairs(pyiceberg_rows(table))) | dict.fromkeys(range(-100, 1), -1)
    sql.succeeds(f"{sequence(0, 101)} INSERT INTO t SELECT -n, -1 FROM numbers;")
    assert summaries(table)[-1]["total-equality-deletes"] == "1"
    assert pairs(read_table(table)) == sorted(expected.items())


def test_first_load_replaces_a_key_that_another_writer_commits_first(lake):
    model = Model(lake, random.Random(0))
    before_commit(lake, b"add-snapshot", lambda _: model.upsert([100]))
    model.upsert(range(100, 130))
    model.sql.rows("SELECT * FROM t;", [f"{k},{v}" for k, v in model.rows.items()])


def test_rolled_back_commit_of_a_first_load_is_applied_again(lake):
    model = Model(lake, random.Random(0))
    before = model.table.refresh().metadata.current_snapshot_id
    script = f"{sequence(100, 110)} INSERT INTO t SELECT n, n FROM numbers"
    if lake.start_streaming(script, "after-commit:1").wait(60) == 0:
        pytest.skip("this build has no fault points")
    model.table.refresh().manage_snapshots().rollback_to_snapshot(before).commit()
    check(lake.start_streaming(script).wait(60) == 0, lake.stderr())
    assert len(pyiceberg_rows(model.table)) == 70


def test_reader_and_compaction_spill_equality_deletes(sql, table):
    insert = "INSERT INTO t SELECT CAST(n AS STRING) || REPEAT('x', 100)"
    sql.succeeds(f"{sequence(0, 30_000)} CREATE TABLE t (k STRING, v INT, PRIMARY KEY (k) NOT ENFORCED) {with_clause(UPSERT | EQUALITY_DELETES | NO_COMPACTION)};"
                 f"{insert}, 0 FROM numbers; {insert}, 1 FROM numbers WHERE MOD(n, 3) > 0;")
    sql.preamble += f"{BATCH} SET 'taskmanager.memory.managed.size' = '1 mb';"
    for equality_deletes in ("20000", "0"):
        assert summaries(table)[-1]["total-equality-deletes"] == equality_deletes
        sql.rows("SELECT COUNT(*), SUM(v) FROM t;", ["30000,20000"])
        sql.succeeds(compact())


@pytest.mark.parametrize(("query", "concurrent", "fails", "expected"), [
    ("SELECT n + 10, p FROM t", "INSERT INTO t VALUES (2, 0);", True, [1, 2]),
    ("SELECT n + 10, p FROM t", "TRUNCATE TABLE t;", True, []),
    ("SELECT n + 10, p FROM t", "INSERT INTO t VALUES (2, 1);", False, [2, 11]),
    ("SELECT n + 10, p FROM t", compact(rewrite_all="true"), False, [11]),
    ("VALUES (11, 0)", "INSERT INTO t VALUES (2, 0);", False, [11]),
], ids=["append", "truncate", "other partition", "compaction", "blind"])
def test_overwrite_that_reads_its_table_fails_if_its_rows_change(lake, query, concurrent, fails, expected):
    sql = runner(lake.binary, lake.options)
    with lake.create("t", schema=pa.schema([("n", pa.int64()), ("p", pa.int64())])).update_spec() as change:
        change.add_identity("p")
    sql.succeeds("INSERT INTO t VALUES (1, 0);")

    def interfere(_):
        sql.succeeds(concurrent)

    before_commit(lake, b"replace-partitions", interfere)
    done = sql.run(f"{BATCH} INSERT OVERWRITE t {query};")
    assert (done.returncode != 0, "conflicts with a concurrent commit" in done.stderr) == (fails, fails), done.stderr
    assert lake.numbers("t") == expected


@pytest.mark.nightly
@pytest.mark.needs("iceberg")
def test_java_compaction_notices_that_equality_deletes_were_converted(sql, java):
    sql.succeeds(f"{sequence(0, 100)} CREATE TABLE t {KEYED} {with_clause(UPSERT | EQUALITY_DELETES | NO_COMPACTION)}; INSERT INTO t SELECT n, 0 FROM numbers;")
    java.ask("begin-rewrite db.t")
    sql.succeeds(f"INSERT INTO t VALUES (7, 1); {compact()}")
    assert java.ask("commit-rewrite db.t") == ["conflict"]
    assert sorted(java.ask("read db.t k,v")) == sorted(f"{k},{int(k == 7)}" for k in range(100))


@pytest.mark.nightly
@pytest.mark.needs("iceberg")
def test_table_levels_off_under_kills_and_a_second_writer(parameters, sql, table, java, directory, cleanup):
    args = parameters(commits=(2000, 2000))
    rng, keys, stages = random.Random(args.seed), 50_000, 10
    properties = UPSERT | COMPACTION | {
        "flink-maintenance.expire-snapshots.enabled": "true", "history.expire.max-snapshot-age-ms": 0,
        "history.expire.min-snapshots-to-keep": 100, "write.metadata.delete-after-commit.enabled": "true"}
    # Each writer cycles through its own keys, so its rows in any snapshot are its latest `keys` numbers.
    inserts = [f"INSERT INTO t SELECT MOD(n * 7919, {keys}) * 2 + {writer}, n FROM numbers;" for writer in range(2)]
    sql.succeeds(f"{sequence(0, keys)} CREATE TABLE t {KEYED} {with_clause(properties)}; {''.join(inserts)}")
    commits, sizes, kills = set(), [], 0

    def launch(writer):
        faults = ["before-commit:90", "after-commit:90", "before-compaction-commit:6", "after-compaction-commit:6", ""]
        script = f"SET 'parallelism.default' = '1'; {sequence(keys, 10**9, 500)} {inserts[writer]}"
        return start(sql, cleanup, script, f"{directory}/writer{writer}", rng.choice(faults))

    def has_commits(count):
        nonlocal kills
        for writer, process in enumerate(writers):
            if process.poll() is not None:
                assert process.returncode in (-signal.SIGABRT, -signal.SIGKILL)
                writers[writer] = launch(writer)
                kills += 1
        commits.update(filter(None, (summary.get("streamkeeper.commit-id") for summary in summaries(table))))
        return len(commits) >= count

    def check_rows():
        query = f"SELECT COUNT(*), MAX(v) - MIN(v) + 1, SUM(k / 2) FROM t WHERE k / 2 = MOD(v * 7919, {keys}) GROUP BY MOD(k, 2);"
        sql.rows(BATCH + query, [f"{keys},{keys},{sum(range(keys))}"] * 2)

    writers = [launch(writer) for writer in range(2)]
    for stage in range(1, stages + 1):
        until("the commits", lambda stage=stage: has_commits(args.commits * stage // stages), 900)
        # The pause prevents the expiry of the snapshot that is checked.
        for process in writers:
            process.send_signal(signal.SIGSTOP)
        live_files = [int(summary["total-data-files"]) + int(summary["total-delete-files"]) for summary in summaries(table)]
        check_rows()
        sizes.append({"live files": statistics.median(live_files), "stored files": len(list(table.rglob("*"))),
                      "metadata bytes": sum(file.stat().st_size for file in table.glob("metadata/*"))})
        print(f"{len(commits)} commits, {kills} kills: {sizes[-1]}", flush=True)
        stop(rng.choice(writers))
        for process in writers:
            process.send_signal(signal.SIGCONT if stage < stages else signal.SIGKILL)

    # With linear growth, the ratio would be 3.
    for name in sizes[0]:
        assert statistics.median(size[name] for size in sizes[-3:]) <= 1.5 * statistics.median(size[name] for size in sizes[1:4]), name

    # A job without rows runs one background compaction, which rewrites less than the procedure would.
    sql.succeeds("CREATE TABLE fresh (k BIGINT NOT NULL, v BIGINT); INSERT INTO fresh SELECT * FROM t; INSERT INTO t SELECT * FROM fresh WHERE k < 0;")
    rows = pairs(pyiceberg_rows(table.with_name("fresh")))
    check(pairs(pyiceberg_rows(table)) == rows, "PyIceberg reads other rows")
    check(sorted(tuple(map(int, line.split(","))) for line in java.ask("read db.t k,v")) == rows, "Java reads other rows")

    times = [[int(java.ask(f"scan db.{name}")[0]) for name in ("t", "fresh")] for _ in range(5)]
    maintained, fresh = map(min, zip(*times, strict=True))
    print(f"a scan takes {maintained / 1e6:.0f} ms of CPU, and {fresh / 1e6:.0f} ms for a fresh table")
    assert maintained <= 3 * fresh
