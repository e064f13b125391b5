"""A `postgres-cdc` job never makes the application's writes fail. Through DDL, its copy stays equal or it stops with the cause."""

import collections
import random
import shutil
from pathlib import Path
from typing import NamedTuple

import pytest

from harness.checks import until
from harness.fixtures import scratch_directory
from harness.generators.postgres_mirror import Mirror
from harness.jobs.job import KEYS, Job
from harness.jobs.runner import with_clause
from harness.paths import FOREIGN
from harness.peers.postgres_drivers import connect
from harness.servers.postgres import Postgres

PLAIN = "CREATE TABLE t (id int PRIMARY KEY, v text);"
FULL = "ALTER TABLE t REPLICA IDENTITY FULL;"
STORED = "ALTER TABLE t ADD size int GENERATED ALWAYS AS (length(v)) STORED;"
VIRTUAL = STORED.replace("STORED", "VIRTUAL")
KEYLESS = "CREATE TABLE other (v text);"
PARTITIONED = "CREATE TABLE t (id int PRIMARY KEY, v text) PARTITION BY RANGE (id); CREATE TABLE t1 PARTITION OF t FOR VALUES FROM (0) TO (10);"
VIA_ROOT = "CREATE PUBLICATION dbz_publication FOR TABLE t WITH (publish_via_partition_root);"
ALL_TABLES = {"debezium.publication.autocreate.mode": "all_tables"}
NO_IDENTITY = "has no replica identity"
BLOCKED = "the application's UPDATE and DELETE would then fail"


class Shape(NamedTuple):
    ddl: str
    options: dict | None = None
    columns: str = ""
    later_ddl: str = ""
    error: str = ""
    warning: str = ""
    since: int = 13


SHAPES = {
    "unread generated column": Shape(PLAIN + FULL + STORED, {"changelog-mode": "all"}),
    "generated column added later": Shape(PLAIN + FULL, later_ddl=STORED, warning="has a new column `size`"),
    "read generated column": Shape(PLAIN + FULL + STORED, columns="size INT,", since=18),
    "publication without generated columns": Shape(PLAIN + FULL + STORED + "CREATE PUBLICATION dbz_publication;", error=BLOCKED, since=18),
    "virtual column in the identity": Shape(PLAIN + FULL + VIRTUAL, error=BLOCKED, since=18),
    "unread virtual column": Shape(PLAIN + VIRTUAL, since=18),
    "read virtual column": Shape(PLAIN + VIRTUAL, columns="size INT,", error="is generated, and is not replicated", since=18),
    "deferrable key": Shape(PLAIN.replace("KEY", "KEY DEFERRABLE"), error=NO_IDENTITY),
    "dropped identity index": Shape(PLAIN + "CREATE UNIQUE INDEX i ON t (id); ALTER TABLE t REPLICA IDENTITY USING INDEX i; DROP INDEX i;", error=NO_IDENTITY),
    "inheriting table": Shape(PLAIN + "CREATE TABLE other () INHERITS (t);", error="inherit from public.t are not captured"),
    "ignored inheriting table": Shape(PLAIN + "CREATE TABLE other () INHERITS (t);", {"scan.divergence.ignore-inheriting-tables": "true"}),
    "unlogged table in a pattern": Shape(PLAIN + "CREATE UNLOGGED TABLE t2 (LIKE t);", {"table-name": "t2?"}, error="table public.t2 is unlogged"),
    "key outside the identity": Shape(PLAIN + "ALTER TABLE t ADD u serial UNIQUE; ALTER TABLE t REPLICA IDENTITY USING INDEX t_u_key;",
                                      error="column `id` is not part of the replica identity"),
    "all tables": Shape(PLAIN, ALL_TABLES),
    "all tables, one without a key": Shape(PLAIN + KEYLESS, ALL_TABLES, warning="publishing only the captured tables"),
    "all tables, one already blocked": Shape(PLAIN + "CREATE TABLE log (v text); CREATE PUBLICATION theirs FOR TABLE log;", ALL_TABLES),
    "partitions": Shape(PARTITIONED, {"table-name": "t[0-9]+"}),
    "partitions via their root": Shape(PARTITIONED + VIA_ROOT, {"table-name": "t1"}, error="Name that table in 'table-name'"),
    "row filter": Shape(PLAIN + "CREATE PUBLICATION dbz_publication FOR TABLE t WHERE (id > 1);", error="has a row filter", since=15),
    "row filter without a snapshot": Shape(PLAIN + "CREATE PUBLICATION dbz_publication FOR TABLE t WHERE (id > 1);", {"scan.startup.mode": "latest-offset"},
                                           error="resume with 'scan.divergence.mode' = 'warn'", since=15),
    "accepted row filter": Shape(PLAIN + "CREATE PUBLICATION dbz_publication FOR TABLE t WHERE (id > 0);", {"scan.divergence.mode": "warn"},
                                 warning="has a row filter", since=15),
}


@pytest.fixture(scope="module", params=[pytest.param(name, marks=pytest.mark.needs("postgres", name)) for name in ("postgres", "postgres18")])
def server(request):
    with scratch_directory(request) as path:
        server = Postgres(path, str(FOREIGN / "postgres18/bin") if request.param == "postgres18" else None)
        try:
            server.start()
            server.ask("ALTER SYSTEM SET fsync = off")
            server.ask("SELECT pg_reload_conf()")
            yield server
        finally:
            server.stop()


@pytest.fixture
def database(server):
    yield server
    until("the slot is free", lambda: not server.ask("SELECT 1 FROM pg_replication_slots WHERE active"))
    server.ask("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")
    server.ask("DROP PUBLICATION IF EXISTS dbz_publication, theirs; DROP SCHEMA public CASCADE; CREATE SCHEMA public")


@pytest.fixture
def start(binary, database, directory, cleanup):
    def start_job(shape, sink="WITH ('connector' = 'print')"):
        database.ask(shape.ddl + "INSERT INTO t VALUES (1, 'first')")
        options = {
            "connector": "postgres-cdc", "hostname": "127.0.0.1", "port": database.port, "username": "postgres", "password": "",
            "database-name": "postgres", "schema-name": "public", "table-name": "t", "slot.name": "s", "changelog-mode": "upsert",
            "scan.catalog-check.interval": "300 ms",
        } | (shape.options or {})
        script = f"""
            CREATE TABLE t (id INT, v STRING, {shape.columns} PRIMARY KEY (id) NOT ENFORCED) {with_clause(options)};
            CREATE TABLE output {sink} LIKE t (EXCLUDING ALL);
            INSERT INTO output SELECT * FROM t;"""
        job = Job(binary, KEYS.format(directory=directory) + script, directory)
        cleanup.callback(job.kill)
        job.start()
        return job

    return start_job


def await_output(job, text):
    log = Path(job.log)
    until(f"the job prints {text}", lambda: job.process.poll() is not None or text in log.read_text())
    assert text in log.read_text()
    return log.read_text()


@pytest.mark.parametrize("name", SHAPES)
def test_the_application_can_still_write(database, start, name):
    shape = SHAPES[name]
    if int(database.ask("SHOW server_version_num")[0]) < shape.since * 10_000:
        return
    job = start(shape)
    await_output(job, shape.error or "+I[1, first")

    database.ask(shape.later_ddl + "UPDATE t SET v = 'second'; DELETE FROM t")
    if "other" in shape.ddl:
        database.ask("UPDATE other SET v = ''; DELETE FROM other")

    if not shape.error:
        output = await_output(job, "-D[1, second")
        assert shape.warning in output
        assert ("warn" in output.lower()) == bool(shape.warning), output


@pytest.mark.parametrize("mode", ["snapshot", pytest.param("initial", marks=pytest.mark.nightly)])
def test_hidden_rows_fail_every_snapshot_until_the_remedy(database, start, cleanup, mode):
    database.ask("CREATE ROLE reader LOGIN REPLICATION IN ROLE pg_read_all_data")
    cleanup.callback(database.ask, "DROP ROLE reader")
    ddl = PLAIN + "ALTER TABLE t ENABLE ROW LEVEL SECURITY; CREATE PUBLICATION dbz_publication FOR TABLE t;"
    job = start(Shape(ddl, {"username": "reader", "scan.startup.mode": mode}))
    await_output(job, 'ALTER ROLE "reader" BYPASSRLS')
    assert job.process.wait(60)

    database.ask("ALTER ROLE reader BYPASSRLS")
    job.start()
    await_output(job, "+I[1, first")


def test_snapshot_mode_reads_own_rows_of_inheriting_and_unlogged_tables(start):
    ddl = PLAIN + "CREATE UNLOGGED TABLE t2 () INHERITS (t); INSERT INTO t2 VALUES (2, 'second');"
    job = start(Shape(ddl, {"table-name": "t2?", "scan.startup.mode": "snapshot"}))
    assert job.process.wait(60) == 0
    assert sorted(await_output(job, "+I[2").splitlines()) == ["+I[1, first]", "+I[2, second]"]


@pytest.mark.nightly
def test_timeouts_of_the_role_do_not_end_a_snapshot(database, start, cleanup):
    database.ask("CREATE ROLE hasty LOGIN SUPERUSER")
    cleanup.callback(database.ask, "DROP ROLE hasty")
    for name in database.ask("SELECT name FROM pg_settings WHERE name ~ '^(statement|lock|transaction|idle_.*session)_timeout'"):
        database.ask(f"ALTER ROLE hasty SET {name} = '1 s'")

    database.ask(PLAIN + "INSERT INTO t VALUES (2, 'second'); CREATE TABLE t2 (LIKE t)")
    with connect(f"postgresql://postgres@127.0.0.1:{database.port}/postgres") as other, other.transaction():
        other.execute("LOCK t2")
        job = start(Shape("", {"username": "hasty", "table-name": "t2?", "scan.startup.mode": "snapshot"}))
        until("a scan has waited", lambda: database.ask("SELECT 1 FROM pg_locks WHERE waitstart < now() - interval '2 s'"))
    assert job.process.wait(60) == 0
    assert "reconnecting" not in await_output(job, "+I[2, second")


def test_reader_is_no_synchronous_standby(database, start, cleanup):
    def configure(setting):
        database.ask(f"ALTER SYSTEM {setting}")
        database.ask("SELECT pg_reload_conf()")

    job = start(Shape(PLAIN))
    until("a confirmed position", lambda: database.ask("SELECT 1 FROM pg_stat_replication WHERE replay_lsn IS NOT NULL AND flush_lsn IS NULL"))
    # A failed assertion must not leave the following tests waiting for a standby.
    cleanup.callback(configure, "RESET synchronous_standby_names")
    configure("SET synchronous_standby_names = 'FIRST 1 (other, *)'")

    def has_failed():
        assert not database.ask("SELECT 1 FROM pg_stat_replication WHERE sync_state <> 'async'")
        # New WAL makes the job confirm a position.
        database.ask("SET synchronous_commit = local; UPDATE t SET v = v")
        return job.process.poll()

    until("the job fails", has_failed)
    job.start()
    assert job.process.wait(30)
    assert Path(job.log).read_text().count("lets the job become a synchronous standby") >= 2

    configure("RESET synchronous_standby_names")
    database.ask("UPDATE t SET v = 'second'")
    job.start()
    await_output(job, "[1, second")


# Each wraps a type and one of its values in the type `{name}`.
TYPE_WRAPPERS = [
    ("CREATE DOMAIN {name} AS {inner}", "({value})::{name}"),
    ("CREATE DOMAIN {name} AS {inner}[]", "ARRAY[{value}]::{name}"),
    ("CREATE TYPE {name} AS (n int, inner_value {inner})", "ROW(1, {value})::{name}"),
    ("CREATE TABLE {name} (inner_value {inner})", "ROW({value})::{name}"),
    ("CREATE TYPE {name} AS RANGE (subtype = {inner})", "{name}({value}, NULL)"),
]
HARMLESS_TYPE_CHANGES = """ALTER TYPE mood ADD VALUE 'other' BEFORE 'good'; ALTER TYPE core RENAME ATTRIBUTE n TO number;
    ALTER TYPE mood RENAME TO feeling; ALTER TYPE feeling RENAME TO mood; ALTER TABLE t ALTER v TYPE varchar"""
HARMFUL_TYPE_CHANGES = [
    ("ALTER TYPE mood RENAME VALUE 'good' TO 'fine'", "an enum label of column `nested`"),
    ("ALTER TYPE core DROP ATTRIBUTE number", "a composite type in column `nested`"),
    ("ALTER TYPE mood RENAME VALUE 'good' TO 'fine'; ALTER TYPE mood RENAME VALUE 'fine' TO 'good'", "an enum label of column `nested`"),
    ("ALTER TYPE core ADD ATTRIBUTE extra int", "a composite type in column `nested`"),
    ("ALTER TABLE t ALTER flat TYPE oid", "the type of column `flat`"),
]


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(1, 15))])
def test_type_change_at_any_depth_is_a_divergence(database, start, seed):
    rng = random.Random(seed)
    ddl, inner, value = "CREATE TYPE mood AS ENUM ('good'); CREATE TYPE core AS (n int, mood mood);", "core", "ROW(1, 'good')::core"
    for depth in range(rng.randint(1, 4)):
        definition, constructor = rng.choice(TYPE_WRAPPERS)
        name = f"wrapper{depth}"
        ddl += definition.format(name=name, inner=inner) + ";"
        inner, value = name, constructor.format(name=name, value=value)
    ddl += PLAIN + f"ALTER TABLE t ADD nested {inner}, ADD flat int DEFAULT -1; INSERT INTO t VALUES (0, '', {value});"
    job = start(Shape(ddl, columns="nested STRING, flat STRING,"))
    await_output(job, "+I[1, first")

    database.ask(HARMLESS_TYPE_CHANGES)
    database.ask("UPDATE t SET v = 'second'")
    await_output(job, "[1, second")
    change, cause = HARMFUL_TYPE_CHANGES[seed % len(HARMFUL_TYPE_CHANGES)]
    database.ask(change)
    await_output(job, cause)
    assert job.process.wait(60)


def test_a_new_matching_table_is_captured(database, start):
    job = start(Shape(PLAIN, {"table-name": "t.*"}))
    await_output(job, "+I[1, first")
    database.ask("CREATE TABLE t2 (LIKE t INCLUDING ALL); INSERT INTO t2 VALUES (2, 'second')")
    await_output(job, "+I[2, second")


def test_a_partitioned_table_can_be_without_partitions(database, start):
    job = start(Shape(PARTITIONED, {"scan.divergence.mode": "warn"}))
    await_output(job, "+I[1, first")
    database.ask("ALTER TABLE t DETACH PARTITION t1")
    await_output(job, "public.t1 was dropped or detached")
    database.ask("CREATE TABLE t2 PARTITION OF t DEFAULT; INSERT INTO t VALUES (2, 'second')")
    await_output(job, "+I[2, second")


def test_an_insert_only_publication_works_until_a_row_is_updated(database, start):
    job = start(Shape(PLAIN + "CREATE PUBLICATION dbz_publication FOR TABLE t WITH (publish = 'insert');"))
    assert "omits DELETE, TRUNCATE, UPDATE" in await_output(job, "+I[1, first")
    database.ask("UPDATE t SET v = 'second'")
    await_output(job, "has had changes that the `publish` option")
    assert job.process.wait(60)


def test_arrays_are_the_same_in_the_snapshot_and_in_the_wal(database, start):
    ddl = r"""ALTER TABLE t ADD a int[] DEFAULT '{{1,NULL},{3,4}}', ADD b numeric[] DEFAULT '[0:1]={1.5,2}', ADD c bool[] DEFAULT '{t}',
        ADD d date[] DEFAULT '{2024-02-29,infinity}', ADD e bytea[] DEFAULT ARRAY['\x01'::bytea];"""
    job = start(Shape(PLAIN + ddl, {"scan.infinity.mode": "LIMIT"}, columns="a ARRAY<ARRAY<INT>>, b ARRAY<DECIMAL(3, 1)>, c ARRAY<BOOLEAN>, d ARRAY<DATE>, e ARRAY<BYTES>,"))
    values = "[[1, null], [3, 4]], [1.5, 2.0], [true], [2024-02-29, 9999-12-31], [[1]]]"
    await_output(job, "+I[1, first")
    database.ask("UPDATE t SET v = 'second'")
    assert await_output(job, "+U[1, second").count(values) == 3
    database.ask("UPDATE t SET a = '{1}'")
    await_output(job, "cannot convert the value")


def test_delete_without_old_values_is_rejected_when_published_via_the_root(database, start):
    job = start(Shape(PARTITIONED + FULL + "ALTER TABLE t1 REPLICA IDENTITY FULL;" + VIA_ROOT, {"changelog-mode": "all"}))
    await_output(job, "+I[1, first")
    database.ask("INSERT INTO t VALUES (2, NULL); DELETE FROM t WHERE id = 2; INSERT INTO t VALUES (3, 'third')")
    await_output(job, "+I[3, third")

    # No catalog check can see the partition without its identity.
    database.ask("""CREATE TABLE t2 PARTITION OF t DEFAULT; INSERT INTO t VALUES (11, 'new'); DELETE FROM t WHERE id = 11;
        ALTER TABLE t2 REPLICA IDENTITY FULL""")
    assert "-D[11" not in await_output(job, "no old row values")


@pytest.mark.parametrize("change", ["UPDATE t SET v = 'unlogged'", "DELETE FROM t", "INSERT INTO t VALUES (4); ALTER TABLE t ADD other int"])
def test_unlogged_load_is_distinguished_from_other_rewrites(database, start, change):
    job = start(Shape(PARTITIONED))
    await_output(job, "+I[1, first")
    database.ask("DELETE FROM t; TRUNCATE t; INSERT INTO t VALUES (2, 'second')")
    await_output(job, "+I[2, second")
    database.ask("VACUUM FULL t")
    database.ask("INSERT INTO t VALUES (3, 'third')")
    await_output(job, "+I[3, third")

    database.ask(f"ALTER TABLE t1 SET UNLOGGED; {change}; ALTER TABLE t1 SET LOGGED")
    await_output(job, "rewritten as by SET LOGGED")


@pytest.mark.parametrize(("options", "report"), [
    ({"changelog-mode": "all"}, "rewritten as by SET LOGGED"),
    pytest.param({"scan.divergence.mode": "suspend"}, "is suspended", marks=pytest.mark.nightly),
    pytest.param({}, "t1 was rewritten", marks=pytest.mark.nightly),
])
@pytest.mark.parametrize("rewrite", ["CLUSTER t1 USING t1_pkey", pytest.param("ALTER TABLE t ADD r float DEFAULT random()", marks=pytest.mark.nightly)])
def test_unlogged_update_is_noticed_behind_a_second_rewrite(database, start, options, report, rewrite):
    job = start(Shape(PARTITIONED + "ALTER TABLE t1 REPLICA IDENTITY FULL;", options))
    await_output(job, "+I[1, first")
    database.ask(r"INSERT INTO t VALUES (2, E'a\tb'), (3, NULL), (4, 'x'); UPDATE t SET v = 'second' WHERE id = 1; DELETE FROM t WHERE id = 4")
    await_output(job, "[1, second")
    database.ask(STORED if "changelog-mode" in options else "VACUUM FULL t")
    for key in 5, 6:
        database.ask(f"INSERT INTO t VALUES ({key}, 'later')")
        assert "rewritten" not in await_output(job, f"+I[{key}, later")

    database.ask(f"ALTER TABLE t1 SET UNLOGGED; UPDATE t SET v = 'unlogged' WHERE id = 3; ALTER TABLE t1 SET LOGGED; COMMIT; {rewrite}")
    await_output(job, report)


def test_existing_slot_becomes_a_failover_slot(database, start):
    database.ask("CREATE PUBLICATION dbz_publication")
    database.ask("SELECT pg_create_logical_replication_slot('s', 'pgoutput')")
    output = await_output(start(Shape(PLAIN, {"debezium.slot.failover": "true"})), "+I[1, first")
    if int(database.ask("SHOW server_version_num")[0]) < 170_000:
        assert "does not support failover slots" in output
    else:
        assert database.ask("SELECT failover FROM pg_replication_slots") == ["t"]


def test_temporary_slot_survives_ddl_but_not_its_job(database, start):
    job = start(Shape(PARTITIONED, {"slot.temporary": "true"}))
    await_output(job, "+I[1, first")
    database.ask("CREATE TABLE t2 PARTITION OF t DEFAULT; INSERT INTO t VALUES (11, 'second'); DELETE FROM t WHERE id = 1")
    assert await_output(job, "-D[1, first").count("+I[1, first") == 1
    await_output(job, "+I[11, second")

    job.kill()
    until("the server drops the slot", lambda: not database.ask("SELECT 1 FROM pg_replication_slots"))


def test_random_mirrors_stay_equal_or_stop_with_the_cause(database, parameters, directory):
    args = parameters(seeds=(1, 150))
    outcomes = collections.Counter()
    with connect(f"postgresql://postgres@127.0.0.1:{database.port}/postgres", prepare_threshold=None) as connection:
        # Each version gets other seeds.
        first = args.seed + connection.info.server_version // 10_000 * 1000
        for seed in range(first, first + args.seeds):
            path = Path(directory, str(seed))
            path.mkdir()
            connection.execute("CREATE SCHEMA mirror")
            mirror = Mirror(args.binary, connection, path, seed)
            try:
                outcomes[mirror.run()] += 1
            except Exception:
                (path / "history.sql").write_text(";\n".join(mirror.history))
                print(f"see {path}; to repeat it: --seed {args.seed + seed - first} --param seeds=1")
                raise
            finally:
                mirror.close()
            shutil.rmtree(path)
    print(outcomes)


def test_an_at_least_once_sink_reports_possible_duplicates_after_a_restart(database, start):
    options = {"changelog-mode": "all", "scan.read-changelog-as-append-only.enabled": "true", "connect.max-retries": 0}
    sink = with_clause({"connector": "jdbc", "url": database.url, "table-name": "history", "username": "postgres", "password": "",
                        "sink.delivery-guarantee": "at-least-once"})
    job = start(Shape(PLAIN + FULL + "CREATE TABLE history (LIKE t);", options), sink)
    until("the row is written", lambda: database.ask("TABLE history"))
    assert "at-least-once" not in Path(job.log).read_text()

    until("the job follows the WAL", lambda: database.ask("SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE active"))
    await_output(job, "is at-least-once and has restarted")
