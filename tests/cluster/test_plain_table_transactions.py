"""No statement on the PostgreSQL port loses a plain table's rows against its role, its transaction or its table name."""

import json
import random
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from harness.checks import until
from harness.clusters.postgres_cluster import PostgresCluster
from harness.clusters.secured_cluster import PASSWORD
from harness.peers.postgres_drivers import connect, engine_of, outcome

psycopg = pytest.importorskip("psycopg")

ROWS = [(1,), (2,)]
BLACKHOLE = "WITH ('connector' = 'blackhole')"

# One statement of each kind, by what it needs.
READS_NAMES = ["SELECT n FROM db.t", "SHOW TABLES", "DESCRIBE db.t", "EXPLAIN SELECT n FROM db.t", "USE default_database"]
CHANGES_SESSION = [
    "SET", "SET 'pipeline.name' = 'a'", "RESET 'pipeline.name'", "SHOW CREATE TABLE db.t", "FLUSH", "ANALYZE TABLE sink COMPUTE STATISTICS",
    "EXPLAIN INSERT INTO sink VALUES (1)", f"EXPLAIN CREATE TABLE new {BLACKHOLE} AS SELECT 1 AS n", "EXPLAIN INSERT OVERWRITE db.t VALUES (3)",
    "CREATE TEMPORARY VIEW own AS SELECT 1 AS n", "DROP TEMPORARY VIEW own", "CREATE TEMPORARY TABLE scratch (n int)",
    "CREATE CATALOG mine WITH ('type' = 'generic_in_memory')", "USE CATALOG default_catalog", "CREATE FUNCTION f AS 'm.f' LANGUAGE PYTHON",
    "ALTER FUNCTION f AS 'm.g' LANGUAGE PYTHON", "DROP FUNCTION f", "CREATE MODEL m INPUT (a STRING) OUTPUT (b STRING) WITH ('provider' = 'none')",
    "DROP MODEL IF EXISTS m", "ADD JAR 'none.jar'", "REMOVE JAR 'none.jar'", "UNLOAD MODULE core", "LOAD MODULE core", "USE MODULES core",
]
CHANGES_ROWS = [
    "INSERT INTO db.t VALUES (3)", "INSERT OVERWRITE db.t VALUES (3)", "UPDATE db.t SET n = 3", "DELETE FROM db.t", "DELETE FROM `db`.`t`",
    "WITH w AS (SELECT 1) DELETE FROM db.t", "EXECUTE POSTGRES 'DELETE FROM db.t'", "EXECUTE INSERT INTO db.t VALUES (3)", "TRUNCATE db.t",
    "CREATE OR REPLACE TABLE db.t AS SELECT 3 AS n",
]
DROPS_ROWS = ["DROP TABLE db.t", "DROP TABLE IF EXISTS `db`.`t` CASCADE", "DROP DATABASE db CASCADE"]
CHANGES_CLUSTER = [
    "COPY db.t FROM STDIN", "CREATE TABLE new (n int)", "CREATE TABLE new AS SELECT 1 AS n", f"CREATE TABLE new (n INT) {BLACKHOLE}",
    f"CREATE TABLE new {BLACKHOLE} AS SELECT 1 AS n", "CREATE VIEW new AS SELECT 1 AS n", "CREATE MATERIALIZED VIEW new AS SELECT n FROM db.t",
    "CREATE DATABASE new", "ALTER TABLE sink RENAME TO new", "ALTER VIEW v RENAME TO new", "ALTER DATABASE db SET ('a' = 'b')",
    "ALTER CATALOG mine SET ('a' = 'b')", "REFRESH MATERIALIZED VIEW m", "DROP MATERIALIZED VIEW m", "DROP VIEW v", "DROP TABLE sink",
    "DROP TEMPORARY TABLE scratch", "DROP CATALOG mine", "INSERT INTO sink VALUES (1)", "BEGIN STATEMENT SET", "CALL sys.compact('db.t')",
    "COMPILE PLAN 'plan.json' FOR INSERT INTO sink VALUES (1)", "EXECUTE PLAN 'plan.json'", f"STOP JOB '{'0' * 32}'",
]
WRITES = CHANGES_ROWS + DROPS_ROWS + CHANGES_CLUSTER

READ_ONLY_MODES = [
    "BEGIN READ ONLY", "BEGIN; SET TRANSACTION READ ONLY", "BEGIN; BEGIN READ ONLY", "BEGIN; SET transaction_read_only = on",
    "SET default_transaction_read_only = on", "SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY; BEGIN; RESET ALL",
]
WRITABLE_MODES = ["BEGIN", "BEGIN ISOLATION LEVEL SERIALIZABLE", "SET default_transaction_read_only = on; BEGIN READ WRITE"]


@pytest.fixture(scope="module")
def host(binary: str, module_directory: str) -> Iterator[PostgresCluster]:
    cluster = PostgresCluster(binary, f"{module_directory}/cluster", task_managers=1, slots=2)
    try:
        cluster.start_all()
        with connect(cluster.url()) as connection:
            connection.execute(f"CREATE DATABASE db; CREATE TABLE sink (n INT) {BLACKHOLE}; CREATE VIEW v AS SELECT 1 AS n")
            create(connection, "db.t")
        yield cluster
    finally:
        cluster.stop_all()


@pytest.fixture
def db(host):
    with connect(host.url()) as connection:
        yield connection


@pytest.fixture
def other(host):
    with connect(host.url()) as connection:
        yield connection


def create(connection, table):
    connection.execute(f"CREATE TABLE {table} (n int); INSERT INTO {table} VALUES (1), (2)")


def rows(connection, table):
    return outcome(connection, f"SELECT * FROM {table} ORDER BY 1")


def cluster_state(connection):
    names = [outcome(connection, f"SHOW {what}") for what in ("DATABASES", "TABLES", "TABLES FROM db")]
    return rows(connection, "db.t"), names, sorted(job[0] for job in outcome(connection, "SHOW JOBS"))


@pytest.mark.parametrize("role", ["see", "operate", pytest.param("administer", marks=pytest.mark.nightly)])
def test_each_kind_of_statement_obeys_the_role_and_the_transaction_mode(host, db, role):
    before = cluster_state(db)
    for mode in READ_ONLY_MODES + WRITABLE_MODES:
        with connect(host.url(user=role), prepare_threshold=None) as connection:
            for statement in READS_NAMES + CHANGES_SESSION + WRITES:
                if statement in WRITES and mode in READ_ONLY_MODES:
                    rejection = "25006"
                elif role == "see" and statement not in READS_NAMES:
                    rejection = "42501"
                elif statement in CHANGES_CLUSTER:
                    # No rollback undoes these.
                    continue
                else:
                    rejection = "0A000" if statement in CHANGES_ROWS and "SERIALIZABLE" in mode else None

                connection.execute(mode)
                result = outcome(connection, statement)
                connection.execute("ROLLBACK")
                if rejection:
                    assert result == rejection, (mode, statement)
                elif statement in CHANGES_SESSION:
                    assert result not in ("25006", "42501", "42601"), (mode, statement)
                else:
                    assert isinstance(result, list) or result[0].isalpha(), (mode, statement, result)
        assert cluster_state(db) == before, mode


def test_only_the_database_of_the_connection_stands_for_the_catalog(host, db):
    create(db, "named")
    statements = ["DELETE FROM {}", "UPDATE {} SET n = 3", "TRUNCATE {}", "INSERT INTO {} VALUES (3)", "INSERT OVERWRITE {} VALUES (3)", "DROP TABLE {}",
                  "COPY {} FROM STDIN", "SELECT * FROM {}", "CREATE VIEW wrong AS SELECT * FROM {}", "DELETE FROM named USING {} AS o"]
    for statement in statements:
        for name in ["lake.db.t", "lake.public.named", '"lake"."public"."named"']:
            assert outcome(db, statement.format(name)) in ("42704", "3D000", "0A000"), statement.format(name)

    db.execute("CREATE CATALOG lake WITH ('type' = 'generic_in_memory'); CREATE DATABASE lake.public")
    create(db, "lake.public.named")
    db.execute("TRUNCATE lake.public.named; DROP TABLE lake.public.named")
    assert rows(db, "shop.db.t") == rows(db, "shop.public.named") == ROWS

    db.execute("INSERT INTO shop.public.named VALUES (3); DELETE FROM shop.public.named WHERE n < 3")
    db.execute("CREATE VIEW qualified AS SELECT * FROM shop.public.named; CREATE MATERIALIZED VIEW followed AS SELECT * FROM shop.public.named")
    with connect(host.url(), dbname="elsewhere") as elsewhere:
        elsewhere.execute("REFRESH MATERIALIZED VIEW followed; FLUSH")
        assert rows(elsewhere, "qualified") == rows(elsewhere, "followed") == [(3,)]
    db.execute("DROP TABLE shop.public.named CASCADE")


def random_transaction(rng):
    """Reloads of `a` and `b` between savepoints. Only `a` gets DML, since a transaction can write to one table."""
    statements = ["BEGIN"]
    for _ in range(rng.randint(1, 4)):
        n = rng.randint(0, 3)
        columns = rng.choice(["n int", "n int PRIMARY KEY", "n bigint, s text"])
        step = rng.choice([
            [f"DROP TABLE {rng.choice('ab')}"],
            ["DROP TABLE IF EXISTS a", f"CREATE TABLE a ({columns})", f"INSERT INTO a (n) VALUES (1), ({n})"],
            ["DROP TABLE IF EXISTS a", "CREATE TABLE a AS SELECT n + 1 AS n FROM b"],
            ["DROP TABLE IF EXISTS b", f"CREATE TABLE b AS SELECT 6 / (n - {n}) AS n FROM a"],
            [f"INSERT INTO a (n) VALUES ({n})"],
            [f"DELETE FROM a WHERE n = {n}"],
        ])
        if rng.random() < 0.4:
            step = ["SAVEPOINT s", *step, rng.choice(["ROLLBACK TO s", "ROLLBACK TO s", "RELEASE s"])]
        statements += [*step, rng.choice(["SELECT * FROM a ORDER BY 1", "SELECT * FROM a WHERE n = 1", "SELECT * FROM b ORDER BY 1"])]
    return [*statements, rng.choice(["COMMIT", "COMMIT", "ROLLBACK"])]


@pytest.mark.needs("postgres")
def test_random_reloads_have_postgresqls_results(host, postgres, parameters):
    args = parameters(transactions=(8, 1000))
    rng = random.Random(args.seed)
    oracle_url = f"postgresql://postgres@127.0.0.1:{postgres.port}/postgres"
    with connect(oracle_url, prepare_threshold=None) as oracle, connect(host.url(), prepare_threshold=None) as db:
        for _ in range(args.transactions):
            for table in "ab":
                if rows(oracle, table) == "42P01":
                    create(oracle, table)
                    create(db, table)

            statements = random_transaction(rng)
            for statement in statements:
                found, expected = outcome(db, statement), outcome(oracle, statement)
                if statement == "ROLLBACK TO s" and found == "0A000":
                    # It would undo only some of the writes.
                    assert outcome(db, "COMMIT") == outcome(oracle, "ROLLBACK")
                    break
                assert found == expected, (statement, statements)
            assert [rows(db, table) for table in "ab"] == [rows(oracle, table) for table in "ab"], statements


def test_an_unknown_savepoint_does_not_revive_a_failed_transaction(db):
    statements = ["BEGIN", "SELECT * FROM nowhere", "SAVEPOINT s", "ROLLBACK TO s", "COMMIT"]
    assert [outcome(db, statement) for statement in statements] == ["BEGIN", "42P01", "25P02", "3B001", "ROLLBACK"]


def test_other_sessions_see_the_old_table_until_the_commit(db, other):
    create(db, "swapped")
    view = "CREATE MATERIALIZED VIEW latest AS SELECT max(n) AS n FROM swapped"
    db.execute(view)
    db.execute(f"BEGIN; DROP TABLE swapped CASCADE; CREATE TABLE swapped (n text); {view}")
    with db.cursor().copy("COPY swapped FROM STDIN") as copy:
        copy.write("x\nx\n")
    for statement in ["SELECT * FROM latest", "INSERT INTO sink SELECT 1 FROM swapped"]:
        db.execute("SAVEPOINT s")
        assert outcome(db, statement) == "0A000"
        db.execute("ROLLBACK TO s")
    other.execute("FLUSH")
    assert (rows(other, "swapped"), rows(other, "latest")) == (ROWS, [(2,)])

    db.execute("COMMIT; FLUSH")
    assert (rows(other, "swapped"), rows(other, "latest")) == ([("x",), ("x",)], [("x",)])
    db.execute("DROP TABLE swapped CASCADE")


def test_a_database_is_replaced_with_its_tables(db):
    db.execute("CREATE DATABASE whole")
    create(db, "whole.old")
    for end, expected in [("ROLLBACK", (ROWS, "42P01")), ("COMMIT", ("42P01", [(3,)]))]:
        db.execute(f"BEGIN; DROP DATABASE whole CASCADE; CREATE DATABASE whole; CREATE TABLE whole.fresh AS SELECT 3 AS n; {end}")
        assert (rows(db, "whole.old"), rows(db, "whole.fresh")) == expected
    db.execute("BEGIN; DROP TABLE whole.fresh; DROP DATABASE whole; COMMIT")
    assert ("whole",) not in outcome(db, "SHOW DATABASES")


def test_a_reload_that_does_not_commit_loses_nothing(host, db):
    reload = "DROP TABLE db.t; CREATE TABLE db.t (n int PRIMARY KEY); INSERT INTO db.t VALUES (3)"
    assert outcome(db, f"{reload}, (3)") == "23505"
    assert outcome(db, "DROP TABLE db.t; CREATE TABLE db.t AS SELECT 1 / (n - 1) AS n FROM v") == "22012"
    # This fails while the commit loads the new job.
    assert outcome(db, "BEGIN; DROP TABLE db.t; CREATE TABLE db.t AS SELECT 3 AS n; SET 'table.exec.plain-table.max-size' = '1 b'") == "BEGIN"
    assert outcome(db, "COMMIT") == "54000"
    abandoned = connect(host.url())
    abandoned.execute(f"BEGIN; {reload}")
    abandoned.close()
    assert rows(db, "db.t") == ROWS


def test_a_rollback_restores_the_tables_of_the_session(db):
    db.execute("CREATE TEMPORARY TABLE own (n int); INSERT INTO own VALUES (1), (2)")
    db.execute("CREATE CATALOG mine WITH ('type' = 'generic_in_memory'); CREATE DATABASE mine.db")
    create(db, "mine.db.t")
    db.execute("BEGIN; DROP TEMPORARY TABLE own; CREATE TEMPORARY TABLE own (n int); INSERT INTO own VALUES (3); DROP CATALOG mine; ROLLBACK")
    assert rows(db, "own") == rows(db, "mine.db.t") == ROWS


def test_a_commit_does_not_drop_a_table_that_another_session_has_created_since(db, other):
    # A table that was never written has no lock.
    db.execute("CREATE TABLE raced (n int)")
    db.execute("BEGIN; DROP TABLE raced")
    other.execute("DROP TABLE raced")
    create(other, "raced")
    assert outcome(db, "COMMIT") == "40001"
    assert rows(db, "raced") == ROWS


def after_blocking(connection, statement, release):
    """The outcome of a statement that must wait until `release` is called."""
    with ThreadPoolExecutor() as pool:
        blocked = pool.submit(outcome, connection, statement)
        try:
            assert not wait([blocked], timeout=0.5).done, blocked.result()
        finally:
            release()
        return blocked.result()


@pytest.mark.parametrize("replacement", [
    "CREATE TABLE held_new AS SELECT * FROM held; DROP TABLE held; ALTER TABLE held_new RENAME TO held",
    "ALTER TABLE held RENAME TO held_old; CREATE TABLE held AS SELECT * FROM held_old; DROP TABLE held_old",
    "UPDATE held SET n = 0; DROP TABLE held; CREATE TABLE held (n int); INSERT INTO held VALUES (1), (2)",
])
def test_a_write_to_a_table_that_a_transaction_replaces_is_not_acknowledged(db, other, replacement):
    db.execute("DROP TABLE IF EXISTS held")
    create(db, "held")
    db.execute(f"BEGIN; {replacement}")
    assert after_blocking(other, "INSERT INTO held VALUES (3)", lambda: db.execute("COMMIT")) == "40001"
    assert rows(db, "held") == ROWS


def test_a_rollback_releases_the_lock_of_a_drop(db, other):
    create(db, "spared")
    db.execute("BEGIN; DROP TABLE spared")
    assert after_blocking(other, "INSERT INTO spared VALUES (3)", lambda: db.execute("ROLLBACK")) == "INSERT 0 1"
    assert rows(db, "spared") == [*ROWS, (3,)]


@pytest.mark.parametrize("drop", ["DROP TABLE awaited", "DROP TABLE awaited; SELECT 1"])
def test_a_drop_waits_for_the_transaction_that_holds_the_lock(db, other, drop):
    create(db, "awaited")
    db.execute("BEGIN; UPDATE awaited SET n = 0")
    assert after_blocking(other, drop, lambda: db.execute("COMMIT")) == "DROP TABLE"
    assert rows(other, "awaited") == "42P01"


def test_a_demoted_user_cannot_commit_a_drop(host, db):
    def set_role(role):
        command = [host.binary, "user", "add", "administer", "--role", role, "--file", host.users]
        subprocess.run(command, input=PASSWORD + "\n", text=True, check=True, capture_output=True, timeout=60)
        until(f"the role is {role}", lambda: (outcome(probe, "SHOW MODELS") == "42501") == (role == "see"))

    with connect(host.url(user="administer")) as connection, connect(host.url(user="administer")) as probe:
        connection.execute("BEGIN; DROP TABLE db.t")
        set_role("see")
        assert outcome(connection, "COMMIT") == "42501"
        assert rows(connection, "db.t") == rows(db, "db.t") == ROWS
        set_role("administer")


def test_pandas_replaces_a_table_or_leaves_it_intact(host, db):
    pandas = pytest.importorskip("pandas")
    sqlalchemy = pytest.importorskip("sqlalchemy")
    create(db, "frame")
    options = {"if_exists": "replace", "index": False, "dtype": {"m": sqlalchemy.Integer}}
    with pytest.raises((sqlalchemy.exc.DBAPIError, pandas.errors.DatabaseError)):
        pandas.DataFrame({"m": ["3", "x"]}).to_sql("frame", engine_of(host), **options)
    assert rows(db, "frame") == ROWS

    pandas.DataFrame({"m": [3, 4]}).to_sql("frame", engine_of(host), **options)
    assert rows(db, "frame") == [(3,), (4,)]


@pytest.mark.nightly
def test_a_transaction_releases_its_locks_if_one_of_its_tables_is_unreachable(binary, directory, cleanup):
    host = PostgresCluster(binary, f"{directory}/cluster", ["heartbeat.timeout=60 s"], job_managers=1, task_managers=2, session_ms=60_000)
    cleanup.callback(host.stop_all)
    host.start_all()

    def get(path):
        return json.loads(host.send("jm0", "GET", path, "see")[1])

    def task_manager_of(job):
        [vertex] = get(f"/jobs/{job}")["vertices"]
        return get(f"/jobs/{job}/vertices/{vertex['id']}")["subtasks"][0]["taskmanager-id"].split("-")[0]

    until("both TaskManagers are registered", lambda: get("/overview")["taskmanagers"] == 2)
    with connect(host.url("jm0")) as db, connect(host.url("jm0")) as other:
        for number in range(4):
            create(db, f"t{number}")
        tables = {task_manager_of(job["jid"]): job["name"].split(".")[-1] for job in get("/jobs/overview")["jobs"]}
        host.freeze("tm1")
        cleanup.callback(host.thaw, "tm1")

        began = time.monotonic()
        assert outcome(db, f"UPDATE {tables['tm0']} SET n = 0; UPDATE {tables['tm1']} SET n = 0") == "40001"
        assert outcome(other, f"INSERT INTO {tables['tm0']} VALUES (3)") == "INSERT 0 1"
        assert time.monotonic() - began < 9
        assert rows(db, tables["tm0"]) == [*ROWS, (3,)]
