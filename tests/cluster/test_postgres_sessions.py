"""On the PostgreSQL port, a name means what it means in PostgreSQL, and a query string is one transaction."""

import json
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from harness.clusters.postgres_cluster import PostgresCluster, numbers
from harness.generators.postgres_sessions import SCHEMAS, Relation, SessionGenerator
from harness.peers.postgres_drivers import connect, outcome
from harness.servers.postgres import Postgres

psycopg = pytest.importorskip("psycopg")

RELATIONS = """SELECT CASE relpersistence WHEN 't' THEN 'pg_temp' ELSE quote_ident(nspname) END, quote_ident(relname),
        CASE relkind WHEN 'r' THEN 'TABLE' ELSE 'VIEW' END, pg_table_is_visible(c.oid)
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE relkind IN ('r', 'v') AND nspname NOT IN ('pg_catalog', 'information_schema') AND NOT pg_is_other_temp_schema(n.oid)"""


@pytest.fixture(scope="module")
def host(binary: str, module_directory: str) -> Iterator[PostgresCluster]:
    cluster = PostgresCluster(binary, f"{module_directory}/cluster", task_managers=1, slots=2)
    try:
        cluster.start_all()
        yield cluster
    finally:
        cluster.stop_all()


def clear(url: str) -> None:
    with connect(url) as connection:
        connection.execute(f"DROP SCHEMA IF EXISTS {', '.join(SCHEMAS)}, operate, public CASCADE; CREATE SCHEMA public")


@pytest.fixture
def db(host: PostgresCluster) -> Iterator[Any]:
    clear(host.url())
    with connect(host.url()) as connection:
        yield connection


def run(connection: Any, statements: list[str], is_pipelined: bool = False) -> Any:
    """The columns and rows of each result, or the error. A pipeline sends the statements before one Sync."""
    results = []
    try:
        with connection.pipeline() if is_pipelined else nullcontext():
            cursors = [connection.execute(text) for text in (statements if is_pipelined else ["; ".join(statements)])]
    except psycopg.Error as error:
        assert not connection.broken, error
        return error
    for cursor in cursors:
        while True:
            if cursor.description:
                results.append(([column.name for column in cursor.description], sorted(cursor.fetchall(), key=repr)))
            if not cursor.nextset():
                break
    return results


def compare_relations(db: Any, oracle: Any) -> list[Relation]:
    relations = sorted(oracle.execute(RELATIONS).fetchall())
    assert sorted(db.execute(RELATIONS).fetchall()) == relations
    queries = ["SHOW search_path", *(f"SELECT * FROM {schema}.{name}" for schema, name, *_ in relations)]
    assert run(db, queries) == run(oracle, queries), queries
    return [Relation(*relation) for relation in relations]


def run_session(generator: SessionGenerator, db: Any, oracle: Any, length: int) -> None:
    relations: list[Relation] = []
    for _ in range(length):
        statements = generator.query_string(relations, is_in_block=oracle.info.transaction_status.name == "INTRANS")
        is_pipelined = generator.chance(0.3)
        print("; ".join(statements) + ("; -- pipelined" if is_pipelined else ";"))
        expected, found = run(oracle, statements, is_pipelined), run(db, statements, is_pipelined)
        if isinstance(expected, psycopg.Error):
            print(f"-- {expected.sqlstate}")
            assert isinstance(found, psycopg.Error), expected
        else:
            assert found == expected

        assert db.info.transaction_status == oracle.info.transaction_status
        if oracle.info.transaction_status.name == "INERROR":
            print("ROLLBACK;")
            assert run(db, ["ROLLBACK"]) == run(oracle, ["ROLLBACK"])
        relations = compare_relations(db, oracle)


@pytest.mark.needs("postgres")
def test_random_sessions_end_as_in_postgresql(host: PostgresCluster, postgres: Postgres, parameters: Callable[..., SimpleNamespace]) -> None:
    args = parameters(sessions=(2, 20), strings=(12, 50))
    urls = [host.url(), f"postgresql://postgres@127.0.0.1:{postgres.port}/postgres"]
    for seed in range(args.seed, args.seed + args.sessions):
        print(f"-- seed {seed}")
        for url in urls:
            clear(url)
        with connect(urls[0], prepare_threshold=None) as db, connect(urls[1], prepare_threshold=None) as oracle:
            run_session(SessionGenerator(seed), db, oracle, args.strings)
        with connect(urls[0]) as db, connect(urls[1]) as oracle:
            compare_relations(db, oracle)


def test_a_prepared_statement_follows_the_search_path(db: Any) -> None:
    def found() -> Any:
        return db.execute("SELECT n FROM t WHERE id = %s", [1], prepare=True).fetchall()

    db.execute("CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (1, 1)")
    assert found() == [(1,)]
    db.execute("CREATE SCHEMA operate; CREATE TABLE t AS SELECT id, n + 1 AS n FROM t")
    assert (found(), outcome(db, "SELECT current_schema")) == ([(2,)], [("operate",)])
    db.execute("CREATE TEMP TABLE t AS SELECT id, n + 1 AS n FROM t")
    assert found() == [(3,)]

    db.execute("DISCARD TEMP; SET search_path = ''")
    assert [outcome(db, text) for text in ["SELECT current_schema", "DELETE FROM t", "CREATE TABLE u (n int)"]] == [[(None,)], "42P01", "3F000"]


def test_discard_all_drops_temporary_tables_while_another_catalog_is_in_use(db: Any) -> None:
    db.execute("CREATE TEMP TABLE Own (N int); INSERT INTO Own (N) VALUES (1)")
    db.execute("CREATE CATALOG mine WITH ('type' = 'generic_in_memory'); USE CATALOG mine")
    db.execute("DISCARD ALL")
    assert (outcome(db, "SHOW CURRENT CATALOG"), outcome(db, "SHOW TABLES")) == ([("default_catalog",)], [])


def test_a_foreign_key_references_the_table_on_the_search_path(db: Any) -> None:
    db.execute("CREATE SCHEMA app; CREATE TABLE parent (id int PRIMARY KEY); CREATE TABLE app.parent (id int PRIMARY KEY)")
    assert outcome(db, "CREATE TABLE app.child (id int REFERENCES parent)") == "0A000"
    assert outcome(db, "CREATE TABLE app.child (id int REFERENCES app.parent)") == "CREATE TABLE"


def test_flinks_objects_retain_their_case_and_a_new_table_does_not_hide_an_old_one(db: Any) -> None:
    db.execute(f"{numbers('Feed', 2)}; CREATE TABLE `Stock` (`Item` INT); ALTER TABLE Feed ADD Twice AS n * 2")
    assert outcome(db, "DROP TABLE IF EXISTS feed, stock, Stock") == "DROP TABLE"
    assert outcome(db, 'SELECT max("Twice") FROM feed') == [(4,)]
    assert outcome(db, "CREATE TABLE IF NOT EXISTS Stock (Item int)") == "42P07"
    assert outcome(db, 'ALTER TABLE "Stock" ADD IF NOT EXISTS Item int') == "42701"
    assert outcome(db, 'DROP TABLE Feed, "Stock"') == "DROP TABLE"
    assert outcome(db, "SHOW TABLES") == []


@pytest.mark.nightly
def test_jobs_read_the_tables_of_the_search_path(db: Any, tmp_path: Path) -> None:
    sink = f"CREATE TABLE shared.sink (n BIGINT) WITH ('connector' = 'filesystem', 'path' = '{tmp_path}', 'format' = 'json')"
    db.execute(f"CREATE SCHEMA app; CREATE SCHEMA shared; {numbers('feed', 1)}; {numbers('shared.feed', 3)}; {sink}")
    db.execute("SET search_path = app, shared, public; SET 'table.dml-sync' = 'true'; CREATE TEMP VIEW doubled AS SELECT 2 * n AS n FROM feed")
    db.execute("INSERT INTO sink SELECT n FROM doubled")
    assert sorted(json.loads(line)["n"] for file in tmp_path.glob("part-*") for line in file.read_text().splitlines()) == [2, 4, 6]

    db.execute("CREATE TABLE shared.t AS SELECT 1 AS n; CREATE MATERIALIZED VIEW total AS SELECT sum(n) FROM t")
    db.execute("CREATE TEMP TABLE t AS SELECT 5 AS n; REFRESH MATERIALIZED VIEW total; INSERT INTO shared.t VALUES (2); FLUSH")
    assert outcome(db, "SELECT * FROM app.total") == [(3,)]


def test_a_query_string_that_cannot_be_atomic_changes_nothing(db: Any) -> None:
    db.execute("CREATE TABLE t AS SELECT 1 AS n; CREATE VIEW v AS SELECT n FROM t; CREATE TABLE sink (n INT) WITH ('connector' = 'blackhole')")
    view = "CREATE MATERIALIZED VIEW m AS SELECT n FROM t; SELECT * FROM m"
    for text in ["DELETE FROM t; INSERT INTO sink VALUES (1)", f"DELETE FROM t; {view}", f"DROP VIEW v; {view}", "DELETE FROM t; SUBSCRIBE t"]:
        assert outcome(db, text) == "0A000", text
        assert (outcome(db, "SELECT * FROM v"), outcome(db, "SELECT * FROM m")) == ([(1,)], "42P01"), text


def test_now_is_the_start_of_the_transaction(db: Any) -> None:
    db.execute("CREATE TEMP TABLE t (id int PRIMARY KEY, at timestamptz DEFAULT now(), clock timestamptz DEFAULT clock_timestamp())")
    for _ in range(2):
        db.execute("BEGIN; TRUNCATE t")
        [(start,)] = outcome(db, "SELECT now()")
        time.sleep(0.02)
        db.execute("INSERT INTO t (id) VALUES (1); INSERT INTO t (id, at) SELECT max(id) + 1, current_timestamp FROM t")
        db.execute("INSERT INTO t (id) VALUES (%s)", [3], prepare=True)
        db.execute("INSERT INTO t (id, clock) VALUES (%s, NULL)", [4], prepare=True)
        with db.cursor().copy("COPY t (id) FROM STDIN") as copy:
            copy.write("5\n")
        assert outcome(db, "SELECT at, now(), count(*), bool_and(clock > at) FROM t GROUP BY at") == [(start, start, 5, True)]
        db.execute("COMMIT")
        assert outcome(db, "SELECT now()")[0][0] > start

    db.execute("BEGIN")
    time.sleep(0.02)
    [(start,)] = outcome(db, "SELECT now()")
    db.execute("ALTER TABLE t ADD added timestamptz DEFAULT now(), ADD unknown timestamptz, ALTER unknown SET DEFAULT now()")
    assert outcome(db, "SELECT DISTINCT added, unknown FROM t") == [(start, None)]
