"""A prepared write is planned once and acts like its literal statement. A statement's cost does not depend on the catalog's size."""

import collections
import datetime
import random
import sys
from collections.abc import Callable, Iterator
from decimal import Decimal
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from harness.clusters.postgres_cluster import PostgresCluster
from harness.paths import ROOT
from harness.peers.postgres_drivers import connect, outcome

sys.path.append(str(ROOT))

from benches.measure import cpu_time

psycopg = pytest.importorskip("psycopg")

TABLE = "items (id int, tag varchar(3), n smallint NOT NULL, price numeric(8, 2), note text, at timestamp, ratio float8, PRIMARY KEY (id, tag))"
VALUES: dict[str, list[Any]] = {
    "id": [1, 2, 3, "2"] * 5 + [2**40, None, Decimal("1.5"), "x"],
    "tag": ["a", "o'k"] * 8 + ["long", None],
    "n": [0, 1, -7, "5"] * 4 + [32_000, 70_000, None],
    "price": [Decimal("1.005"), Decimal("12.50"), Decimal(300), "0.1", 2, 0.25, None] * 2 + [Decimal("1e7")],
    "note": ["", "$1", "a\\b'", "now", None, Decimal("1.50"), 7],
    "at": [datetime.datetime(2024, 2, 29, 1, 2, 3, 456_789), "2024-01-01 10:00", datetime.date(2020, 1, 1), None],
    "ratio": [0.1, 3, Decimal("2.5"), float("inf"), None],
}
ROW = "INSERT INTO items VALUES (%(id)s, %(tag)s, %(n)s, %(price)s, %(note)s, %(at)s, %(ratio)s)"
KEY = "id = %(id)s AND tag = %(tag)s"
WRITES = [
    ROW,
    f"{ROW} ON CONFLICT DO NOTHING",
    f"{ROW} ON CONFLICT (id, tag) DO UPDATE SET price = excluded.price, n = %(n2)s WHERE items.n <> %(n3)s",
    "INSERT INTO items (tag, id, n) VALUES ('a', %(id)s, 1), (%(tag)s, 4, 2) ON CONFLICT (id, tag) DO UPDATE SET n = items.n + %(n)s",
    f"UPDATE items SET n = n + %(n)s, price = price * %(price)s WHERE {KEY}",
    f"UPDATE items SET note = %(note)s, at = coalesce(%(at)s, at) WHERE {KEY} AND n <= %(n)s",
    f"UPDATE items SET id = %(id2)s WHERE {KEY}",
    f"UPDATE items SET note = round(price, %(n)s %% 2) WHERE {KEY}",
    "UPDATE items SET ratio = %(ratio)s WHERE id = %(id)s OR tag = %(tag)s",
    "DELETE FROM items WHERE %(tag)s = tag AND %(id)s = id",
    "DELETE FROM items WHERE id = %(id)s",
]


@pytest.fixture(scope="module")
def host(binary: str, module_directory: str) -> Iterator[PostgresCluster]:
    keys = [f"security.rest.audit-log={module_directory}/audit.log"]
    cluster = PostgresCluster(binary, f"{module_directory}/cluster", keys=keys, job_managers=1, task_managers=1, slots=2)
    try:
        cluster.start_all()
        yield cluster
    finally:
        cluster.stop_all()


@pytest.fixture
def db(host: PostgresCluster) -> Iterator[Any]:
    with connect(host.url("jm0"), prepare_threshold=0) as connection:
        yield connection


def cpu_s(host: PostgresCluster, work: Callable[[], object]) -> float:
    before = cpu_time(host.running["jm0"].pid).own_s
    work()
    return cpu_time(host.running["jm0"].pid).own_s - before


def write(db: Any, statement: str, values: dict[str, Any]) -> str:
    """The command tag, or `rejected`. Of several invalid values, the servers may report different ones."""
    try:
        return str(db.execute(statement, values).statusmessage)
    except (psycopg.DataError, psycopg.IntegrityError):
        return "rejected"
    except psycopg.Error as error:
        return str(error)


@pytest.mark.needs("postgres")
def test_random_prepared_writes_have_postgresqls_results(db: Any, postgres: Any, parameters: Callable[..., SimpleNamespace]) -> None:
    args = parameters(statements=(25, 1500))
    rng = random.Random(args.seed)
    with connect(f"postgresql://postgres@127.0.0.1:{postgres.port}/postgres") as oracle:
        for server in (db, oracle):
            server.execute(f"CREATE TEMPORARY TABLE {TABLE}")

        for _ in range(args.statements):
            statement = rng.choice(WRITES)
            values = {name + suffix: rng.choice(choices) for name, choices in VALUES.items() for suffix in ("", "2", "3")}
            ours, theirs = (write(server, statement, values) for server in (db, oracle))
            # PostgreSQL converts constants while it plans, and so also rejects those that no row gets.
            if theirs == "rejected" and ours != theirs and "DO UPDATE" in statement:
                for server in (db, oracle):
                    server.execute("DELETE FROM items")
                continue

            assert ours == theirs or (ours, theirs) == ("UPDATE 0", "rejected"), f"{statement}\n{values}"
            tables = [collections.Counter(outcome(server, "SELECT * FROM items")) for server in (db, oracle)]
            assert tables[0] == tables[1], f"{statement}\n{values}"


@pytest.mark.parametrize("prepare_threshold", [0, pytest.param(None, marks=pytest.mark.nightly)], ids=["named", "unnamed"])
def test_executemany_costs_a_fraction_of_literal_statements(host: PostgresCluster, db: Any, prepare_threshold: int | None) -> None:
    db.prepare_threshold = prepare_threshold
    db.execute("CREATE TABLE stock (id bigint PRIMARY KEY, n numeric(10, 2))")
    db.execute("INSERT INTO stock VALUES (-1, 0)")
    statements = {
        "INSERT INTO stock (n, id) VALUES (%s, %s)": 1,
        "UPDATE stock SET n = n + %s WHERE id = %s": 2,
        "DELETE FROM stock WHERE n >= %s AND id = %s": 0,
    }
    rows = [(Decimal(key), key) for key in range(200)]
    for statement, factor in statements.items():
        with db.transaction():
            literal = cpu_s(host, partial(psycopg.ClientCursor(db).executemany, statement, rows[:50])) / 50
            prepared = cpu_s(host, partial(db.cursor().executemany, statement, rows[50:])) / 150
        assert prepared < literal / 2, statement
        assert outcome(db, "SELECT sum(n) FROM stock") == [(factor * sum(range(200)),)]
    db.execute("DROP TABLE stock")


def test_prepared_write_follows_the_clock_the_time_zone_and_its_table(host: PostgresCluster, db: Any, module_directory: str) -> None:
    insert = "INSERT INTO visits (at, seen) VALUES (%s, now())"
    noon = datetime.datetime(2024, 1, 1, 12, tzinfo=datetime.UTC)
    db.execute("CREATE TABLE visits (at timestamp, seen timestamptz)")
    for zone in ["UTC", "UTC", "Asia/Tokyo"]:
        db.execute(f"SET TimeZone = '{zone}'")
        db.execute(insert, [noon])
    rows = outcome(db, "SELECT at, seen FROM visits ORDER BY seen")
    assert [at.hour for at, _ in rows] == [12, 12, 21]
    assert rows[0][1] < rows[1][1]
    assert Path(module_directory, "audit.log").read_text().count("INSERT default_database.visits") == 3

    with connect(host.url("jm0")) as other:
        other.execute("DROP TABLE visits")
        other.execute("CREATE TABLE visits (seen timestamptz, at date)")
    db.execute(insert, [noon])
    assert outcome(db, "SELECT at FROM visits") == [(noon.date(),)]

    db.execute("CREATE TEMPORARY TABLE visits (seen timestamptz, at text)")
    db.execute(insert, [noon])
    assert outcome(db, "SELECT at FROM visits", prepare=False) == [("2024-01-01 21:00:00+09",)]
    with connect(host.url("jm0", user="see")) as viewer:
        assert outcome(viewer, insert, noon) == "42501"


def test_system_catalogs_follow_the_tables_of_an_unchanged_view(db: Any) -> None:
    types = "SELECT data_type FROM information_schema.columns WHERE table_name IN ('base', 'derived')"
    db.execute("CREATE TABLE base (n INT) WITH ('connector' = 'datagen')")
    db.execute("CREATE VIEW derived AS SELECT n FROM base")
    assert outcome(db, types) == [("integer",)] * 2
    db.execute("ALTER TABLE base MODIFY n BIGINT")
    assert outcome(db, types) == [("bigint",)] * 2


def test_statements_cost_no_more_beside_many_tables(host: PostgresCluster, db: Any, parameters: Callable[..., SimpleNamespace]) -> None:
    def use_views() -> None:
        for _ in range(10):
            for statement in ["CREATE VIEW brief AS SELECT 1 AS n", "SELECT 1", "SELECT n FROM brief", "DROP VIEW brief"]:
                db.execute(statement)

    alone = cpu_s(host, use_views)
    script = Path(host.directory, "tables.sql")
    for first in range(0, parameters(tables=(500, 5000)).tables, 500):
        script.write_text("".join(f"CREATE TABLE t{n} (n INT) WITH ('connector' = 'datagen');" for n in range(first, first + 500)))
        host.command("jm0", "operate", "run", "-f", str(script)).check_returncode()
    assert cpu_s(host, use_views) < 3 * alone
