"""A small read of one table runs from a cached plan, without a job, and returns what a job and PostgreSQL return."""

import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import pytest

from harness.checks import until
from harness.clusters.postgres_cluster import SLOW, PostgresCluster, numbers
from harness.generators import read_generator as reads
from harness.peers.postgres_drivers import connect, outcome
from harness.servers.postgres import Postgres

psycopg = pytest.importorskip("psycopg")

QUERY_CANCELED = "57014"
ITEMS = "CREATE TABLE items (id bigint PRIMARY KEY, k int, email text); INSERT INTO items SELECT i, i % 10, 'x' || i FROM generate_series(1, 100) g (i)"


@pytest.fixture(scope="module")
def host(binary: str, module_directory: str) -> Iterator[PostgresCluster]:
    cluster = PostgresCluster(binary, f"{module_directory}/cluster", keys=["sql.postgres.max-queries=1"], job_managers=1, task_managers=1, slots=4)
    try:
        cluster.start_all()
        yield cluster
    finally:
        cluster.stop_all()


def clear(url: str) -> None:
    with connect(url) as connection:
        connection.execute("DROP SCHEMA IF EXISTS other, public CASCADE; CREATE SCHEMA public; CREATE SCHEMA other")


@pytest.fixture
def db(host: PostgresCluster) -> Iterator[Any]:
    clear(host.url("jm0"))
    with connect(host.url("jm0")) as connection:
        yield connection


@contextmanager
def jobs_blocked(host: PostgresCluster) -> Iterator[None]:
    """Holds the only query permit, so that a query that needs a job waits."""
    with connect(host.url("jm0")) as holder:
        holder.execute(numbers("slow", 1_000_000, rate=1).replace("TABLE", "TEMPORARY TABLE"))
        holder.execute(f"BEGIN; DECLARE held CURSOR FOR {SLOW}")
        yield


def test_small_reads_need_no_job(host: PostgresCluster, db: Any) -> None:
    db.execute(ITEMS)
    db.execute("CREATE INDEX ON items (email); CREATE VIEW odd AS SELECT id, upper(email) AS shouted FROM items WHERE k % 2 = 1")
    cases: list[tuple[str, list[Any], list[Any]]] = [
        ("SELECT email FROM items WHERE (id = %s) AND k > 0", [7], ["x7"]),
        ("SELECT email FROM items WHERE id = %s", [None], []),
        ("SELECT email FROM items WHERE id = %s", ["7"], ["x7"]),
        ("SELECT email FROM items WHERE id IN (%s, 5, %s) ORDER BY id DESC", [7, 7], ["x7", "x5"]),
        ("SELECT email FROM items WHERE id = ANY(%s) ORDER BY id LIMIT %s OFFSET %s", [[9, None, 8, 7, 1000], 1, 1], ["x8"]),
        ("SELECT shouted FROM odd WHERE id = %s", [7], ["X7"]),
        ("SELECT id FROM items WHERE id = %s AND now() > '2020-01-01'", [7], [7]),
        ("SELECT id FROM items WHERE email = %s", ["x7"], [7]),
        ("SELECT id FROM items WHERE email = ANY(%s) ORDER BY id", [["x8", None, "x7"]], [7, 8]),
        ("SELECT id FROM items WHERE id BETWEEN %s AND %s ORDER BY id", [7, 8], [7, 8]),
        ("SELECT id FROM items WHERE id < %s ORDER BY id DESC LIMIT 2", [50], [49, 48]),
        ("SELECT id FROM items ORDER BY email LIMIT %s", [2], [1, 10]),
    ]

    def check_all() -> None:
        for query, values, expected in cases:
            rows = [(value,) for value in expected]
            assert db.execute(query, values, prepare=True).fetchall() == rows, query
            assert db.execute(query, values, prepare=False).fetchall() == rows, query
            assert psycopg.ClientCursor(db).execute(query, values).fetchall() == rows, query

    # The first read of an index may have to scan.
    check_all()
    with jobs_blocked(host):
        db.execute("SET statement_timeout = '10s'")
        check_all()
        with db.transaction(force_rollback=True):
            db.execute("UPDATE items SET email = %s WHERE id = %s", ["new", 7])
            assert db.execute(cases[0][0], [7]).fetchall() == [("new",)]

        db.execute("SET statement_timeout = '200ms'")
        assert outcome(db, "SELECT id FROM items WHERE k + 1 = 3") == QUERY_CANCELED


def test_cached_plan_follows_other_sessions_and_the_clock(host: PostgresCluster, db: Any) -> None:
    def read(key: int = 7) -> Any:
        return outcome(db, "SELECT email, now(), statement_timestamp() >= now() FROM items WHERE id = %s", key, prepare=True)

    def now() -> Any:
        return db.execute("SELECT now() FROM items WHERE id = 7").fetchone()[0]

    db.execute(ITEMS)
    with db.transaction():
        first = now()
        time.sleep(0.01)
        assert now() == first and read() == [("x7", first, True)]
    assert now() > first

    with connect(host.url("jm0")) as other:
        other.execute("DROP TABLE items; CREATE TABLE items (email text, id bigint PRIMARY KEY); INSERT INTO items VALUES ('new', 7)")
        assert read()[0][0] == "new"
        other.execute("DROP TABLE items")
        assert read() == outcome(db, "SELECT now() FROM items WHERE id = 7") == "42P01"


def test_slow_or_large_read_moves_to_a_job(host: PostgresCluster, db: Any) -> None:
    db.execute(ITEMS)
    keys = list(range(20_000))
    large = "SELECT length(repeat(email, %s)) FROM items WHERE id = 7"
    assert len(db.execute("SELECT id FROM items WHERE id = ANY(%s)", [keys]).fetchall()) == 100
    assert outcome(db, large, 10_000_000) == [(20_000_000,)]
    with jobs_blocked(host):
        assert outcome(db, large, 2) == [(4,)]
        db.execute("SET statement_timeout = '200ms'")
        assert outcome(db, large, 10_000_000) == QUERY_CANCELED


def test_list_spans_the_shards_of_a_materialized_table(host: PostgresCluster, db: Any) -> None:
    db.execute(ITEMS)
    db.execute("SET 'parallelism.default' = '2'")
    db.execute("CREATE MATERIALIZED VIEW totals AS SELECT k, count(*) AS n FROM items GROUP BY k")
    query = "SELECT k, n FROM totals WHERE k = ANY(%s) ORDER BY k DESC"
    expected = [(k, 10) for k in range(8, 0, -1)]
    until("the view has its rows", lambda: outcome(db, query, list(range(1, 9))) == expected)
    with jobs_blocked(host):
        db.execute("SET statement_timeout = '10s'")
        assert outcome(db, query, list(range(1, 9))) == expected


def test_jsonb_parameter_is_a_document(db: Any) -> None:
    document = psycopg.types.json.Jsonb({"b": [1, 2]})
    assert outcome(db, "SELECT jsonb_build_object('a', %s), %s @> '{\"b\": [2]}'", document, document) == [({"a": {"b": [1, 2]}}, True)]


def compare_read(rng: random.Random, read: reads.Read, db: Any, oracle: Any) -> None:
    values = read.values()
    is_prepared = rng.random() < 0.5
    text, values = (read.with_literals(values), []) if rng.random() < 0.4 else (read.text, values)
    keyed, scanned = reads.both(text)
    print(keyed, values)

    def result(connection: Any, query: str) -> Any:
        # An error must not end the transaction.
        is_in_block = connection.info.transaction_status.name == "INTRANS"
        if is_in_block:
            connection.execute("SAVEPOINT before_read")
        rows = outcome(connection, query, *values, prepare=is_prepared and connection is db)
        if is_in_block and isinstance(rows, str):
            connection.execute("ROLLBACK TO before_read")
        return rows if read.is_ordered or isinstance(rows, str) else sorted(rows, key=repr)

    found = result(db, keyed)
    # The texts also show the scale of each number.
    assert repr(found) == repr(result(db, scanned))
    assert found == result(oracle, keyed)


@pytest.mark.nightly
@pytest.mark.needs("postgres")
def test_random_reads_match_jobs_and_postgresql(host: PostgresCluster, postgres: Postgres, parameters: Callable[..., SimpleNamespace]) -> None:
    options = parameters(sessions=(1, 30), steps=(40, 400))
    oracle_url = f"postgresql://postgres@127.0.0.1:{postgres.port}/postgres"
    for seed in range(options.seed, options.seed + options.sessions):
        print(f"-- seed {seed}")
        clear(host.url("jm0"))
        clear(oracle_url)
        with connect(host.url("jm0")) as db, connect(oracle_url) as oracle:
            run_session(random.Random(seed), db, oracle, options.steps)


def run_session(rng: random.Random, db: Any, oracle: Any, steps: int) -> None:
    def run(statements: list[tuple[str, str]]) -> None:
        for keyed, scanned in statements:
            print(f"{keyed[:200]};")
            oracle.execute(keyed)
            for statement in dict.fromkeys([keyed, scanned]):
                db.execute(statement)

    rows = list(range(reads.ROW_COUNT))
    run([reads.both("SET TIME ZONE 'UTC'")])
    for table, key in reads.KEYS.items():
        run(reads.create(table, key, rows))
    run([*reads.create("other.by_id", "id", rows[::2]), reads.view(rng)])
    run([reads.both(f"CREATE INDEX ON by_id ({columns})") for columns in reads.INDEXES])

    queries = [reads.Read(rng) for _ in range(max(steps // 16, 8))]
    for _ in range(steps):
        if rng.random() < 0.05:
            is_in_block = oracle.info.transaction_status.name == "INTRANS"
            run([reads.both(rng.choice(["COMMIT", "ROLLBACK"]) if is_in_block else "BEGIN")])
        if rng.random() < 0.1:
            run(reads.change(rng))
        compare_read(rng, rng.choice(queries), db, oracle)
