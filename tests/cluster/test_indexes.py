"""Indexes of materialized and plain tables: their statements, and that reading through one equals scanning."""

import concurrent.futures
import contextlib
import json
import random
import threading
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest

from harness.checks import until
from harness.clusters.postgres_cluster import PostgresCluster
from harness.cpu_time import cpu_seconds
from harness.generators import index_queries
from harness.generators.index_queries import DEFINITION, INDEXES, SLOT_COUNT, check_queries
from harness.peers.postgres_drivers import connect, outcome

# A plain table, a materialized table with its key, and one without a key whose rows repeat.
TABLES = ["plain", "keyed", "repeated"]
VIEWS = {"keyed": "SELECT * FROM plain", "repeated": "SELECT part, id % 20 AS id, slot, n, s, f, d, ts, flag, b FROM plain"}


@contextlib.contextmanager
def started(binary: str, directory: str, **options: Any) -> Iterator[PostgresCluster]:
    cluster = PostgresCluster(binary, f"{directory}/cluster", **options)
    try:
        cluster.start_all()
        yield cluster
    finally:
        cluster.stop_all()


@pytest.fixture(scope="module")
def host(binary: str, module_directory: str) -> Iterator[PostgresCluster]:
    with started(binary, module_directory, task_managers=1, slots=4) as cluster:
        yield cluster


@pytest.fixture
def db(host):
    with connect(host.url("jm0")) as connection:
        yield connection


def plan_of(db: Any, query: str) -> str:
    return "\n".join(line for line, in db.execute(f"EXPLAIN {query}"))


def rows_when_available(db: Any, query: str) -> list[Any]:
    """Retries while a table's job restarts."""
    deadline = time.monotonic() + 120
    while True:
        try:
            return db.execute(query).fetchall()
        except psycopg.errors.ObjectNotInPrerequisiteState:
            if time.monotonic() > deadline:
                raise


def flush(db: Any) -> None:
    until("the tables reflect all writes", lambda: outcome(db, "FLUSH") == "FLUSH", 180)


def apply_fault(host: PostgresCluster, db: Any, rng: random.Random, fault: str, view: str) -> None:
    if fault == "kill":
        victim = rng.choice([name for name in host.running if name.startswith("tm")])
        host.kill(victim)
        host.start(victim)
    elif fault == "rescale":
        db.execute(f"ALTER MATERIALIZED TABLE {view} SUSPEND")
        db.execute(f"ALTER MATERIALIZED TABLE {view} RESUME WITH ('parallelism.default' = '{rng.randint(2, 3)}')")
    elif fault == "refresh":
        db.execute(f"ALTER MATERIALIZED TABLE {view} REFRESH")


def run_history(host: PostgresCluster, args: SimpleNamespace, tables: list[str], faults: list[str]) -> None:
    """In each round: a fault, writes that move all rows within an index while it is read, and random queries."""
    rng = random.Random(args.seed)
    views = [table for table in tables if table in VIEWS]

    def rotate_slots() -> None:
        with connect(host.url("jm0")) as connection:
            while not is_done.wait(0.05):
                outcome(connection, f"UPDATE plain SET slot = (slot + 1) % {SLOT_COUNT} WHERE id % 5 = 0")

    with connect(host.url("jm0")) as db:
        db.execute(f"CREATE TABLE plain ({DEFINITION}, PRIMARY KEY (part, id))")
        db.execute(index_queries.insert(rng, "plain", range(args.rows)))
        for view in views:
            db.execute(f"CREATE MATERIALIZED VIEW {view} AS {VIEWS[view]}")
        db.execute("; ".join(f"CREATE INDEX ON {table} ({', '.join(columns)})" for table in tables for columns in INDEXES))

        for number, fault in enumerate(faults):
            print(f"round {number}: {fault}")
            first_id = args.rows + 20 * number
            db.execute("; ".join([index_queries.insert(rng, "plain", range(first_id, first_id + 20)), *(index_queries.write(rng, "plain") for _ in range(3))]))
            flush(db)
            total = db.execute("SELECT count(*) FROM plain").fetchall()

            # Each version has each row once, also while an index is being built.
            is_done = threading.Event()
            with concurrent.futures.ThreadPoolExecutor(1) as pool:
                writer = pool.submit(rotate_slots)
                try:
                    apply_fault(host, db, rng, fault, rng.choice(views))
                    for table in tables * args.concurrent_reads:
                        assert rows_when_available(db, f"SELECT count(*) FROM {table} WHERE slot BETWEEN 0 AND {SLOT_COUNT}") == total, table
                finally:
                    is_done.set()
            writer.result()

            flush(db)
            for table in tables:
                assert f"index=[{table}_slot_idx]" in plan_of(db, f"SELECT * FROM {table} WHERE slot = 1")
                check_queries(rng, lambda query: rows_when_available(db, query), table, args.queries)


def test_indexed_reads_equal_scans_after_a_rescale(host, parameters):
    run_history(host, parameters(rows=100, queries=(3, 200), concurrent_reads=1), ["plain", "keyed"], ["rescale"])


@pytest.mark.nightly
@pytest.mark.parametrize("memory", ["1g", "1m"])
def test_indexed_reads_equal_scans_through_kills_rescales_and_refreshes(parameters, directory, memory):
    # A shard of this size builds its indexes in the background.
    args = parameters(rows=(5000, 15000), cycles=(1, 5), queries=(6, 40), concurrent_reads=(4, 30))
    with started(args.binary, directory, keys=[f"taskmanager.memory.managed.size={memory}"], task_managers=2, slots=8) as cluster:
        run_history(cluster, args, TABLES, ["writes", "rescale", "kill", "refresh"] * args.cycles)


@pytest.mark.nightly
def test_indexed_reads_see_the_changes_of_their_transaction(db, parameters):
    args = parameters(transactions=(6, 100))
    rng = random.Random(args.seed)
    for table, key in [("with_key", ", PRIMARY KEY (part, id)"), ("without_key", "")]:
        db.execute(f"CREATE TEMP TABLE {table} ({DEFINITION}{key})")
        db.execute("; ".join([index_queries.insert(rng, table, range(200)), *(f"CREATE INDEX ON {table} ({', '.join(columns)})" for columns in INDEXES)]))
        for number in range(args.transactions):
            with db.transaction(force_rollback=rng.random() < 0.3):
                db.execute(index_queries.write(rng, table))
                db.execute(index_queries.insert(rng, table, range(200 + 5 * number, 205 + 5 * number)))
                check_queries(rng, lambda query: db.execute(query).fetchall(), table, 15)


@pytest.mark.nightly
def test_explain_shows_the_index_that_narrows_a_query_most(db):
    db.execute("CREATE TEMP TABLE e (a int, b int, email text UNIQUE, n int, ts timestamp, PRIMARY KEY (a, b)); CREATE INDEX recent ON e (n, ts DESC)")
    for clauses, attributes in {
        "WHERE a = 1": "index=[e_pkey])",
        "WHERE a > 1 ORDER BY a, b LIMIT 20": "index=[e_pkey], indexLimit=[20])",
        "WHERE email LIKE 'ann%'": "index=[e_email_key])",
        "WHERE email = 'x' ORDER BY a LIMIT 1": "index=[e_email_key])",
        "WHERE n = 1 AND b % 2 = 0 ORDER BY ts DESC LIMIT 5 OFFSET 5": "index=[recent], indexLimit=[10])",
        "WHERE n = 1 AND random() < 0.5 ORDER BY ts LIMIT 5": "index=[recent])",
        "WHERE n IN (1, 5) ORDER BY ts LIMIT 5": "index=[recent])",
    }.items():
        assert attributes in plan_of(db, f"SELECT * FROM e {clauses}"), clauses

    db.execute("DROP INDEX recent")
    for clauses in ["WHERE n = 1", "WHERE b = 1", "WHERE a <> 1", "WHERE a = 1 AND b = 2", "ORDER BY a", "LIMIT 1"]:
        assert "index=" not in plan_of(db, f"SELECT * FROM e {clauses}"), clauses


@pytest.mark.nightly
def test_an_index_that_cannot_be_built_is_rejected(db):
    db.execute("CREATE TABLE r (id int PRIMARY KEY, s text, tags text[]); CREATE VIEW r_view AS SELECT * FROM r")
    db.execute("CREATE TABLE r_external (n INT) WITH ('connector' = 'datagen')")
    db.execute("CREATE MATERIALIZED VIEW r_copy AS SELECT * FROM r")
    for statement, result in {
        "CREATE INDEX r_like ON r (s varchar_pattern_ops)": "CREATE INDEX",
        "CREATE INDEX r_like ON r (s)": "CREATE INDEX",
        "CREATE INDEX ON ONLY public.r USING hash (s) INCLUDE (id) WITH (fillfactor = '70') TABLESPACE pg_default WHERE (id > 0)": "CREATE INDEX",
        "CREATE INDEX r_like ON r (id)": "42P07",
        "CREATE INDEX r_like ON r_copy (s)": "42P07",
        "CREATE INDEX ON r (missing)": "42703",
        "CREATE INDEX ON r_view (s)": "42809",
        "CREATE INDEX ON r (lower(s))": "0A000",
        "CREATE INDEX ON r ((id + 1))": "0A000",
        'CREATE INDEX ON r (s COLLATE "de_DE")': "0A000",
        "CREATE INDEX ON r USING gin (tags)": "0A000",
        "CREATE INDEX ON r (tags)": "0A000",
        "CREATE INDEX ON r_external (n)": "0A000",
        "CREATE UNIQUE INDEX ON r_copy (s)": "0A000",
    }.items():
        assert outcome(db, statement) == result, statement


@pytest.mark.nightly
def test_a_materialized_table_keeps_its_indexes_and_its_job(host, db):
    def sql(script: str) -> str:
        done = host.command("jm0", "operate", "sql", "-e", script)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def jobs() -> set[str]:
        return {job["jid"] for job in json.loads(host.send("jm0", "GET", "/jobs/overview", "operate")[1])["jobs"] if "totals" in job["name"]}

    def indexes(table: str) -> Any:
        return outcome(db, f"SELECT indexname FROM pg_indexes WHERE tablename = '{table}' AND indexname LIKE 'by%' ORDER BY 1")

    db.execute("CREATE TABLE sales (shop int, amount int); INSERT INTO sales VALUES (1, 5), (2, 7), (2, 1)")
    script = "CREATE OR ALTER MATERIALIZED TABLE totals AS SELECT shop, SUM(amount) AS Total{} FROM sales GROUP BY shop; CREATE INDEX by_total ON totals (Total DESC);"
    sql(script.format(", COUNT(*) AS n"))
    before = jobs()
    sql("CREATE INDEX IF NOT EXISTS by_n ON totals (n)")
    sql(script.format(", COUNT(*) AS n"))
    assert jobs() == before
    assert indexes("totals") == [("by_n",), ("by_total",)]
    top = "SELECT shop + 100 FROM totals ORDER BY Total DESC LIMIT 1"
    assert "102" in sql(top)
    assert "index=[by_total]" in sql(f"EXPLAIN {top}")

    sql(script.format("").split(";")[0])
    until("the index of the dropped column is gone", lambda: indexes("totals") == [("by_total",)], 60)
    db.execute("ALTER MATERIALIZED VIEW totals RENAME TO renamed")
    assert indexes("renamed") == [("by_total",)]
    sql("DROP INDEX by_total")
    assert indexes("renamed") == []


@pytest.mark.nightly
def test_indexed_reads_and_unique_checks_do_not_grow_with_the_table(db, parameters):
    def costs(rows: int) -> dict[str, float]:
        table = f"users{rows}"
        db.execute(f"CREATE TABLE {table} (id int PRIMARY KEY, email text UNIQUE, score int); CREATE INDEX ON {table} (score)")
        db.execute(f"INSERT INTO {table} SELECT g, 'user' || g, g % 1000 FROM generate_series(1, {rows}) g")
        statements = [
            f"SELECT * FROM {table} WHERE email = 'user{{}}'",
            f"SELECT * FROM {table} WHERE score < {{}} ORDER BY score DESC LIMIT 5",
            f"SELECT * FROM {table} WHERE id > {{}} ORDER BY id LIMIT 5",
            f"INSERT INTO {table} VALUES (-{{1}}, 'new{{1}}', 0)",
        ]
        for statement in statements:
            db.execute(statement.format(999, 0))

        def is_idle() -> bool:
            before = cpu_seconds()
            time.sleep(1)
            return cpu_seconds() - before < 0.15

        until("the indexes are built", is_idle, 180)
        measured = {}
        for statement in statements:
            # CPU time is counted in ticks of 10 ms, in which an optimized build runs dozens of reads.
            before, count = cpu_seconds(), 0
            while (elapsed := cpu_seconds() - before) < 0.3:
                for number in range(500, 530):
                    count += 1
                    db.execute(statement.format(number, count))
            measured[statement.replace(table, "users")] = elapsed / count
        return measured

    small, large = costs(2000), costs(parameters(rows=(200_000, 1_000_000)).rows)
    print(small, large)
    assert [statement for statement in small if large[statement] > 2 * small[statement]] == []
