"""DDL on the PostgreSQL port has PostgreSQL's results, and a change of a table is atomic for other sessions and through a crash."""

import re
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest

from harness.checks import until
from harness.clusters.postgres_cluster import PostgresCluster
from harness.generators.ddl_histories import SCHEMAS, DdlGenerator, relations_of
from harness.generators.postgres_statements import SUPPORTED, UNSUPPORTED
from harness.peers.postgres_drivers import connect, outcome
from harness.servers.postgres import Postgres

psycopg = pytest.importorskip("psycopg")

# The relations, their comments and their dependencies.
CATALOG_QUERIES = [
    """SELECT schemaname, tablename, 'table' FROM pg_tables WHERE schemaname IN ('one', 'two')
       UNION ALL SELECT schemaname, viewname, 'view' FROM pg_views WHERE schemaname IN ('one', 'two')
       UNION ALL SELECT schemaname, matviewname, 'materialized' FROM pg_matviews WHERE schemaname IN ('one', 'two')""",
    """SELECT DISTINCT nspname, c.relname, obj_description(c.oid, 'pg_class'), i.relname FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
       LEFT JOIN pg_rewrite r ON ev_class = c.oid LEFT JOIN pg_depend ON objid = r.oid LEFT JOIN pg_class i ON i.oid = refobjid
       WHERE nspname IN ('one', 'two') AND c.relkind <> 'i'""",
]


@pytest.fixture(scope="module")
def host(binary: str, module_directory: str) -> Iterator[PostgresCluster]:
    cluster = PostgresCluster(binary, f"{module_directory}/cluster", task_managers=1, slots=2)
    try:
        cluster.start_all()
        yield cluster
    finally:
        cluster.stop_all()


@pytest.fixture
def db(host: PostgresCluster) -> Iterator[Any]:
    with connect(host.url(), prepare_threshold=None) as connection:
        yield connection


@pytest.fixture
def other(host: PostgresCluster) -> Iterator[Any]:
    with connect(host.url(), prepare_threshold=None) as connection:
        yield connection


@pytest.fixture
def oracle(postgres: Postgres) -> Iterator[Any]:
    with connect(f"postgresql://postgres@127.0.0.1:{postgres.port}/postgres", prepare_threshold=None) as connection:
        yield connection


def error_of(connection: Any, statement: str) -> tuple[str | None, str]:
    """The SQLSTATE and the message, or `None` if the statement succeeds."""
    try:
        connection.execute(statement)
    except psycopg.Error as error:
        return error.sqlstate or "connection lost", str(error)
    return None, ""


def result(connection: Any, query: str) -> tuple[list[str], list[Any]]:
    cursor = connection.execute(query)
    return [column.name for column in cursor.description], sorted(cursor.fetchall(), key=repr)


def rows(connection: Any, table: str) -> Any:
    return outcome(connection, f"SELECT * FROM {table} ORDER BY 1")


@pytest.mark.needs("postgres")
def test_each_statement_works_or_is_rejected_by_name(db: Any, oracle: Any) -> None:
    def attempt(connection: Any, statement: str) -> tuple[str | None, str]:
        connection.execute("BEGIN")
        error = error_of(connection, statement)
        connection.execute("ROLLBACK")
        return error

    for connection in (db, oracle):
        connection.execute("CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (1, 1); CREATE VIEW v AS SELECT id FROM t")

    faults = [(statement, error) for statement in SUPPORTED for connection in (db, oracle) if (error := attempt(connection, statement))[0]]
    for example in UNSUPPORTED:
        before, name, after = re.split("[{}]", example)
        assert attempt(oracle, before + name + after)[0] != "42601", example
        state, message = attempt(db, before + name + after)
        if state != "0A000" or name not in message:
            faults.append((example, (state, message)))
    assert not faults, "\n".join(map(str, faults))
    assert result(db, "SELECT * FROM t") == (["id", "n"], [(1, 1)])


class History:
    """Runs the same random transactions on both servers, and compares each outcome and the resulting relations."""

    def __init__(self, seed: int, db: Any, other: Any, oracle: Any) -> None:
        self.db, self.other, self.oracle = db, other, oracle
        self.generator = DdlGenerator(seed, has_materialized_views=seed % 3 == 0)
        self.random = self.generator.random
        self.committed: dict[str, object] = {}

    def execute(self, statement: str) -> bool:
        print(f"{statement};")
        expected, expected_message = error_of(self.oracle, statement)
        found, message = error_of(self.db, statement)
        # If several rows or names are wrong, either server may report any of them.
        assert found == expected or {found, expected} == {"23502", "23505"}, (message, expected_message)
        return found is None

    def step(self) -> bool:
        return all(self.execute(statement) for statement in self.generator.statements(relations_of(self.oracle)))

    def compare(self, connection: Any, is_committed: bool) -> dict[str, object]:
        queries = list(CATALOG_QUERIES)
        relations = relations_of(self.oracle)
        materialized = [relation.name for relation in relations if relation.kind == "MATERIALIZED VIEW"]
        if is_committed:
            self.oracle.execute("".join(f"REFRESH MATERIALIZED VIEW {name};" for name in materialized))
            connection.execute("FLUSH")
        # A materialized view follows only committed rows.
        queries += [f"SELECT * FROM {relation.name}" for relation in relations if is_committed or not materialized or relation.kind == "TABLE"]

        expected: dict[str, object] = {query: result(self.oracle, query) for query in queries}
        self.check(connection, expected)
        return expected

    def check(self, connection: Any, expected: dict[str, object]) -> None:
        for query, expected_result in expected.items():
            assert result(connection, query) == expected_result, query

    def block(self) -> None:
        self.execute("BEGIN")
        for _ in range(self.random.randint(1, 5)):
            self.execute("SAVEPOINT s")
            if self.step() and self.random.random() < 0.85:
                continue
            print("ROLLBACK TO s;")
            state, message = error_of(self.db, "ROLLBACK TO s")
            if state:
                # It would undo only some of the writes.
                assert state == "0A000", message
                self.execute("ROLLBACK")
                return
            self.oracle.execute("ROLLBACK TO s")

        self.compare(self.db, is_committed=False)
        self.check(self.other, self.committed)
        self.execute(self.random.choice(["COMMIT", "COMMIT", "COMMIT", "ROLLBACK"]))

    def run(self, transactions: int) -> None:
        for _ in range(transactions):
            self.random.choice([self.step, self.block])()
            self.committed = self.compare(self.other, is_committed=True)
        self.execute(f"DROP SCHEMA IF EXISTS {', '.join(SCHEMAS)} CASCADE")


@pytest.mark.needs("postgres")
def test_random_histories_have_postgresqls_results(db: Any, other: Any, oracle: Any, parameters: Callable[..., SimpleNamespace]) -> None:
    args = parameters(histories=(1, 30), transactions=(5, 15))
    for seed in range(args.seed, args.seed + args.histories):
        print(f"-- seed {seed}")
        History(seed, db, other, oracle).run(args.transactions)


ALTERATIONS = ["RENAME c TO e", "ADD e int DEFAULT 3", "DROP d", "ALTER d TYPE bigint", "ADD e int NOT NULL"]
UNCOMMITTED_ROWS = {
    "altered": "CREATE TABLE one.t AS SELECT 1 AS c, 2 AS d|BEGIN|ALTER TABLE one.t ADD b int",
    "created": "BEGIN|CREATE TABLE one.t AS SELECT 1 AS c, 2 AS d",
    "inserted": "BEGIN|CREATE TABLE one.t (c int, d int)|INSERT INTO one.t VALUES (1, 2)",
}


@pytest.mark.needs("postgres")
@pytest.mark.parametrize("origin", UNCOMMITTED_ROWS)
@pytest.mark.parametrize("action", [ALTERATIONS[0], *(pytest.param(action, marks=pytest.mark.nightly) for action in ALTERATIONS[1:])])
def test_uncommitted_rows_survive_an_alteration_below_a_materialized_view(db: Any, other: Any, oracle: Any, origin: str, action: str) -> None:
    history = History(0, db, other, oracle)
    view = "CREATE MATERIALIZED VIEW one.v AS SELECT c FROM one.t"
    for statement in ["CREATE SCHEMA one", *UNCOMMITTED_ROWS[origin].split("|"), view, "SAVEPOINT s"]:
        assert history.execute(statement)
    if not history.execute(f"ALTER TABLE one.t {action}"):
        assert history.execute("ROLLBACK TO s")
    assert history.execute("COMMIT")
    history.compare(other, is_committed=True)
    assert history.execute("DROP SCHEMA one CASCADE")


@pytest.mark.nightly
def test_a_client_without_transactions_alters_a_table_with_rows(host: PostgresCluster, db: Any) -> None:
    db.execute("CREATE TABLE shelf (id serial PRIMARY KEY, n int); INSERT INTO shelf (n) VALUES (5); CREATE VIEW shown AS SELECT * FROM shelf")
    done = host.command("jm1", "operate", "sql", "-e", "ALTER TABLE shelf ADD note STRING FIRST; ALTER TABLE shelf RENAME TO rack")
    assert done.returncode == 0, done.stderr
    assert "not-null" in host.command("jm1", "operate", "sql", "-e", "ALTER TABLE rack ADD required INT NOT NULL").stderr

    until("the standby has the new name", lambda: rows(db, "rack") == [(None, 1, 5)])
    db.execute("INSERT INTO rack (n) VALUES (6)")
    assert rows(db, "shown") == [(1, 5), (2, 6)]


@pytest.mark.nightly
def test_new_objects_are_published_early_for_a_job(db: Any, other: Any) -> None:
    db.execute("BEGIN; CREATE TABLE early AS SELECT 1 AS n; INSERT INTO early VALUES (2); CREATE MATERIALIZED VIEW total AS SELECT sum(n) FROM early")
    assert rows(other, "early") == "42P01"
    assert rows(db, "total") == rows(other, "early") == [(1,)]

    db.execute("COMMIT; FLUSH")
    assert rows(other, "total") == [(3,)]
    db.execute("DROP TABLE early CASCADE")


@pytest.mark.nightly
def test_concurrent_writes_survive_alterations(host: PostgresCluster, db: Any) -> None:
    db.execute("CREATE TABLE busy (id int); INSERT INTO busy VALUES (0)")
    acknowledged = [0]
    is_done = threading.Event()

    def write(first: int, job_manager: str) -> None:
        with connect(host.url(job_manager)) as connection:
            until("the JobManager has the table", lambda: ("busy",) in outcome(connection, "SHOW TABLES"))
            for value in range(first, 10**9, 2):
                state, message = error_of(connection, f"INSERT INTO busy (id) VALUES ({value})")
                assert state in (None, "40001"), message
                if not state:
                    acknowledged.append(value)
                if is_done.wait(0.02):
                    return

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write, 1, "jm0"), pool.submit(write, 2, "jm1")]
        try:
            for number in range(6):
                db.execute(f"ALTER TABLE busy ADD c{number} int" if number % 2 else "ALTER TABLE busy ALTER id TYPE int USING id")
                count = len(acknowledged)
                until("a write follows", lambda count=count: len(acknowledged) > count or writers[0].done())
        finally:
            is_done.set()
    for writer in writers:
        writer.result()
    assert [row[0] for row in rows(db, "busy")] == sorted(acknowledged)


def swap(table: str, value: int) -> str:
    return (f"BEGIN; CREATE TABLE {table}_new AS SELECT {value} AS n FROM generate_series(1, 3); ALTER TABLE {table} RENAME TO {table}_{value - 1};"
            f"ALTER TABLE {table}_new RENAME TO {table}; COMMIT")


@pytest.mark.nightly
def test_readers_always_see_one_whole_version_of_a_swapped_table(host: PostgresCluster, db: Any) -> None:
    db.execute("CREATE TABLE live AS SELECT 0 AS n FROM generate_series(1, 3)")
    with ThreadPoolExecutor() as pool, connect(host.url("jm0")) as reader:
        until("the leader has the table", lambda: rows(reader, "live") == [(0,)] * 3)
        for value in range(1, 7):
            swapped = pool.submit(db.execute, swap("live", value))
            while not swapped.done():
                assert result(reader, "SELECT n FROM live")[1] in ([(value - 1,)] * 3, [(value,)] * 3)
            swapped.result()
            assert rows(reader, "live") == [(value,)] * 3


@pytest.mark.nightly
@pytest.mark.parametrize("point", ["loaded", "swapped"])
def test_a_crash_leaves_all_of_a_swap_or_nothing(host: PostgresCluster, monkeypatch: pytest.MonkeyPatch, point: str) -> None:
    def restart(*names: str) -> None:
        for name in names:
            host.kill(name)
            host.start(name)
        until("the standby serves SQL", lambda: "(1 row)" in host.psql("-c", "SELECT 1"))

    with monkeypatch.context() as patch:
        patch.setenv("STREAMKEEPER_FAULT", f"tables-{point}:1")
        restart("jm1")
    with connect(host.url()) as doomed:
        doomed.execute(f"CREATE TABLE {point} AS SELECT 0 AS n")
        doomed.execute(f"CREATE MATERIALIZED VIEW {point}_view AS SELECT * FROM {point}")
        assert error_of(doomed, swap(point, 1).replace("COMMIT", f"ALTER TABLE {point}_0 ADD m int DEFAULT 5; COMMIT"))[0] == "connection lost"
    restart("jm1", *host.workers)

    expected = [[(0,)], "42P01", "42P01"] if point == "loaded" else [[(1,)] * 3, [(0, 5)], "42P01"]
    with connect(host.url()) as db:
        until("the tables are restored", lambda: [rows(db, point + suffix) for suffix in ("", "_0", "_new")] == expected)
        db.execute(f"REFRESH MATERIALIZED VIEW {point}_view")
        until("the view is computed", lambda: rows(db, f"{point}_view") == [(0,)])


@pytest.mark.nightly
def test_an_alteration_that_has_lost_its_lock_does_not_commit(db: Any, other: Any) -> None:
    db.execute("CREATE TABLE idle AS SELECT 1 AS n; COMMIT; BEGIN; ALTER TABLE idle ADD m int")
    other.execute("INSERT INTO idle VALUES (2)")
    assert outcome(db, "COMMIT") == "40001"
    assert rows(db, "idle") == [(1,), (2,)]


@pytest.mark.nightly
def test_an_open_insert_does_not_reach_the_successor_of_its_table(db: Any, other: Any) -> None:
    db.execute("CREATE TABLE checked AS SELECT 1 AS n; COMMIT; BEGIN; INSERT INTO checked VALUES (-1)")
    other.execute("ALTER TABLE checked ADD CHECK (n > 0)")
    assert outcome(db, "COMMIT") == "40001"
    assert rows(db, "checked") == [(1,)]

    db.execute("CREATE TABLE unwritten (n int); COMMIT; BEGIN; INSERT INTO unwritten VALUES (-1)")
    other.execute("ALTER TABLE unwritten ADD CHECK (n > 0)")
    assert outcome(db, "COMMIT") == "40001"


def test_a_drop_spares_unrelated_objects(db: Any) -> None:
    db.execute("CREATE TABLE counted (a int, b int); CREATE VIEW amount AS SELECT count(*) FROM counted")
    db.execute("ALTER TABLE counted DROP a CASCADE; DROP VIEW IF EXISTS counted; DROP TABLE IF EXISTS amount")
    assert rows(db, "amount") == [(0,)]

    db.execute("CREATE TEMPORARY VIEW counted AS SELECT 7 AS n")
    assert outcome(db, "DROP TABLE counted") == "42809"
    db.execute("DROP TABLE public.counted CASCADE")
    assert rows(db, "counted") == [(7,)]
