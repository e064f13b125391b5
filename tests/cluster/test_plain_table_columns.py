"""Defaults, identity columns, constraints, RETURNING and the types of plain tables, beside PostgreSQL."""

import collections
import concurrent.futures
import contextlib
import random
import threading
import uuid
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest
from psycopg.types.json import Jsonb

from harness.checks import until
from harness.clusters.postgres_cluster import PostgresCluster
from harness.peers.postgres_drivers import connect, outcome

pytestmark = pytest.mark.nightly

UUID = "A0EEBC99-9C0B-4EF8-BB6D-6BB9BD380A11"

# One statement per line.
SCRIPTS = {
    "defaults": """
        CREATE TABLE d (id serial PRIMARY KEY, n int NOT NULL DEFAULT -1, s varchar(4) DEFAULT 'it''s' NOT NULL, a int[] DEFAULT ARRAY[1, 2])
        INSERT INTO d DEFAULT VALUES RETURNING *
        INSERT INTO d VALUES (DEFAULT, 5), (70, DEFAULT), (DEFAULT, DEFAULT) RETURNING id, d.n * 2 AS twice, 'x', upper(s)
        INSERT INTO d (id) VALUES (NULL)
        INSERT INTO d VALUES (1) RETURNING id
        INSERT INTO d (n) SELECT x FROM generate_series(1, 4) x ORDER BY x DESC RETURNING id, n
        INSERT INTO d (id, n) VALUES (90, 1), (2, 2), (91, 3), (1, 4) ON CONFLICT (id) DO UPDATE SET n = DEFAULT WHERE d.n > 0 RETURNING id, n
        UPDATE d AS x SET id = DEFAULT, n = DEFAULT WHERE id = 90 RETURNING x.*
        DELETE FROM d WHERE id = 70 RETURNING *
        DELETE FROM d WHERE false RETURNING id
        DELETE FROM d RETURNING missing
        INSERT INTO missing VALUES (1) RETURNING *
        BEGIN; INSERT INTO d DEFAULT VALUES; ROLLBACK
        TRUNCATE d
        INSERT INTO d DEFAULT VALUES RETURNING id
        SELECT column_default FROM information_schema.columns WHERE table_name = 'd' AND column_name = 'id'
        CREATE TEMP TABLE g (id smallint GENERATED ALWAYS AS IDENTITY (START 32760 INCREMENT BY 5), u uuid DEFAULT gen_random_uuid(), at date DEFAULT now())
        INSERT INTO g VALUES (DEFAULT), (DEFAULT) RETURNING id, at > '2020-01-01'
        SELECT count(DISTINCT u) FROM g
        INSERT INTO g DEFAULT VALUES
        INSERT INTO g VALUES (1)
        INSERT INTO g SELECT 1
        UPDATE g SET id = 1
        CREATE TABLE bad (n int DEFAULT 'x')
        CREATE TABLE bad (n int DEFAULT (SELECT 1))
        CREATE TABLE bad (n serial DEFAULT 1)
        CREATE TABLE bad (n text GENERATED ALWAYS AS IDENTITY)
        CREATE TABLE bad (n int CHECK (m > 0))
        CREATE TABLE bad (n int, UNIQUE (m))
        CREATE TABLE bad (n int REFERENCES missing)
        CREATE TABLE bad (n int REFERENCES d (n))
        CREATE TABLE bad (n text REFERENCES d)
    """,
    "types": rf"""
        CREATE TABLE v (u uuid PRIMARY KEY, n numeric, b jsonb, j json)
        INSERT INTO v VALUES ('{UUID}', 1.5, '{{"bb":[1e2,1.50,-2E-8,null], "a":0, "c":{{"k":"\u00e4\n"}}, "a":true}}', ' {{"a" : [1,  2]}}') RETURNING *
        INSERT INTO v (u) VALUES ('{{{UUID.replace("-", "").lower()}}}')
        INSERT INTO v (u) VALUES ('nope')
        UPDATE v SET b = '{{"a": 1}} x'
        UPDATE v SET j = '[1,]'
        SELECT n FROM v WHERE u = '{UUID}'
        SELECT u::text, u IN ('{UUID}'), u = ANY ('{{{UUID}}}'), coalesce(u, '{UUID}'), u || '!', ARRAY[u], b::text, j::text, j::jsonb::text FROM v
        SELECT sum(n), max(n * 3), min(n + 100), min(-n)::text, min(round(n, 3)), min(n || ''), avg(3) FROM v
        SELECT b -> 'c', b -> 'c' ->> 'k', b -> 'bb' -> -1, b -> 'bb' ->> 3, b -> 'x', b -> 0, b #>> '{{bb,1}}', b['bb'][0], j ->> 'a', j -> 'a' -> 1 FROM v
        SELECT (b -> 'bb' ->> 0)::int + 1 FROM v WHERE b ->> 'a' = 'true' AND b -> 'c' = '{{ "k":"ä\n" }}' AND (b -> 'a')::bool
        SELECT '{UUID}'::uuid, '{{"b":1,"a":2}}'::jsonb::text, '[1, "x"]'::json ->> 1, NULL::jsonb -> 'a'
        CREATE TEMP TABLE copied AS SELECT u, b -> 'c' AS c FROM v
        SELECT * FROM copied JOIN v USING (u) WHERE u IN (SELECT u FROM v)
    """,
    "definitions": """
        CREATE TABLE p (id serial PRIMARY KEY, code text, up int REFERENCES p)
        CREATE TABLE c (p int REFERENCES p ON DELETE CASCADE)
        INSERT INTO p (code) VALUES ('a'), ('a'); INSERT INTO c VALUES (1), (2)
        CREATE UNIQUE INDEX by_code ON p (code)
        DELETE FROM p WHERE id = 2
        CREATE UNIQUE INDEX by_code ON p USING btree (code DESC)
        CREATE INDEX ON c (p)
        INSERT INTO p (code) VALUES ('a')
        DROP INDEX by_code
        SELECT indexdef FROM pg_indexes WHERE tablename IN ('p', 'c') ORDER BY 1
        DROP TABLE p
        ALTER TABLE p DROP CONSTRAINT p_pkey
        ALTER TABLE p DROP COLUMN id
        ALTER TABLE p RENAME id TO key
        ALTER TABLE p RENAME TO q
        INSERT INTO q (code, up) VALUES ('a', 1) RETURNING *
        INSERT INTO c VALUES (9)
        SELECT pg_get_constraintdef(oid) FROM pg_constraint WHERE conname IN ('c_p_fkey', 'p_up_fkey') ORDER BY 1
        DROP TABLE q CASCADE
        INSERT INTO c VALUES (9)
        SELECT * FROM c ORDER BY p
    """,
}

RELATED_TABLES = {
    "teams": "id int PRIMARY KEY, a int UNIQUE, b int REFERENCES teams ON DELETE SET NULL",
    "players": "id int PRIMARY KEY, a bigint REFERENCES teams ON DELETE CASCADE, b int DEFAULT 1 CHECK (b <> 0), UNIQUE (a, b)",
    "goals": "id int, a int REFERENCES players ON DELETE CASCADE, b int REFERENCES teams (a)",
}


@pytest.fixture(scope="module")
def host(binary: str, module_directory: str) -> Iterator[PostgresCluster]:
    cluster = PostgresCluster(binary, f"{module_directory}/cluster", task_managers=1, slots=2)
    try:
        cluster.start_all()
        yield cluster
    finally:
        cluster.stop_all()


@pytest.fixture
def db(host):
    with connect(host.url("jm0")) as connection:
        yield connection


@pytest.fixture
def oracle(postgres):
    with connect(f"postgresql://postgres@127.0.0.1:{postgres.port}/postgres", client_encoding="utf8") as connection:
        yield connection


def observe(connection: Any, statement: str, *parameters: Any, **options: Any) -> Any:
    """The SQLSTATE, or the command tag with the result's columns and rows."""
    try:
        cursor = connection.execute(statement, parameters or None, **options)
    except psycopg.Error as error:
        print(error)
        return error.sqlstate
    if cursor.description is None:
        return cursor.statusmessage
    return cursor.statusmessage, [column.name for column in cursor.description], repr(cursor.fetchall())


@pytest.mark.needs("postgres")
@pytest.mark.parametrize("name", SCRIPTS)
def test_a_script_has_postgresqls_results(db, oracle, name):
    results = [(line.strip(), observe(db, line), observe(oracle, line)) for line in SCRIPTS[name].strip().splitlines()]
    assert [result for result in results if result[1] != result[2]] == []


@pytest.mark.needs("postgres")
@pytest.mark.parametrize("kind", ["t", "b"])
def test_prepared_writes_return_rows_in_both_formats(db, oracle, kind):
    def run(connection: Any) -> Iterator[Any]:
        connection.execute("CREATE TEMP TABLE r (id bigserial PRIMARY KEY, u uuid, b jsonb, n numeric DEFAULT 2.5, fresh uuid DEFAULT gen_random_uuid())")
        with connection.cursor().copy("COPY r (u, b) FROM STDIN") as copy:
            copy.write(f"{UUID}\t[1,2]\n")
        for key in [1, 2]:
            for statement, *parameters in [
                ("INSERT INTO r (u, b) VALUES (%s, %s) RETURNING id, u, b, n", uuid.UUID(UUID), Jsonb({"k": key})),
                ("UPDATE r SET n = n + %s WHERE u = %s AND id = %s RETURNING n, b ->> %s", 1, uuid.UUID(UUID), key, "k"),
                ("SELECT count(DISTINCT fresh) FROM r",),
                ("DELETE FROM r WHERE id = %s RETURNING u::text, b::text", key),
            ]:
                yield observe(connection, statement.replace("%s", f"%{kind}"), *parameters, binary=kind == "b", prepare=True)

    assert list(run(db)) == list(run(oracle))


def random_write(rng: random.Random) -> str:
    def value() -> str:
        return rng.choice(["NULL", "DEFAULT", *"012345"])

    table = rng.choice(list(RELATED_TABLES))
    rows = ", ".join(f"({rng.randrange(6)}, {value()}, {value()})" for _ in range(rng.choice([1, 1, 3])))
    return rng.choice([
        f"INSERT INTO {table} VALUES {rows}",
        *[f"INSERT INTO {table} VALUES {rows} ON CONFLICT DO NOTHING"] * 3,
        f"INSERT INTO teams VALUES ({rng.randrange(6)}, {value()}, {value()}) ON CONFLICT (a) DO UPDATE SET b = excluded.b",
        f"UPDATE {table} SET {rng.choice(['id', 'a', 'b'])} = {value()} WHERE id = {rng.randrange(6)}",
        f"DELETE FROM {table} WHERE id % 4 = {rng.randrange(4)}",
    ]) + " RETURNING *"


@pytest.mark.needs("postgres")
def test_random_transactions_obey_the_constraints_as_in_postgresql(db, oracle, parameters):
    def result(connection: Any, statement: str) -> Any:
        found = outcome(connection, statement)
        if isinstance(found, list):
            return collections.Counter(found)
        # A statement that violates several constraints may report any of them.
        return "violation" if found.startswith("23") else found

    args = parameters(transactions=(20, 1000))
    rng = random.Random(args.seed)
    statements = [f"CREATE TABLE {name} ({columns})" for name, columns in RELATED_TABLES.items()]
    everything = " UNION ALL ".join(f"SELECT '{name}', * FROM {name}" for name in RELATED_TABLES)
    for _ in range(args.transactions):
        statements += ["BEGIN", *(random_write(rng) for _ in range(rng.randint(1, 3))), rng.choice(["COMMIT"] * 5 + ["ROLLBACK"]), everything]
    for at, statement in enumerate(statements):
        assert result(db, statement) == result(oracle, statement), statements[max(0, at - 5):at + 1]


@pytest.mark.needs("postgres")
def test_a_deeper_cascade_does_not_lift_a_restriction(db, oracle):
    for connection in (oracle, db):
        connection.execute("""CREATE TEMP TABLE root (id int PRIMARY KEY); INSERT INTO root VALUES (1);
            CREATE TEMP TABLE branch (id int PRIMARY KEY REFERENCES root ON DELETE CASCADE); INSERT INTO branch VALUES (1);
            CREATE TEMP TABLE leaf (a int REFERENCES branch ON DELETE CASCADE, b int REFERENCES root); INSERT INTO leaf VALUES (1, 1)""")
        assert outcome(connection, "DELETE FROM root") == "23503"


def test_what_is_not_enforced_is_rejected_by_name(db):
    db.execute("CREATE TEMP TABLE k (id int PRIMARY KEY, up int REFERENCES k ON UPDATE CASCADE, b jsonb); INSERT INTO k VALUES (1, 1)")
    for name, statement in {
        "DEFERRABLE": "CREATE TABLE x (n int UNIQUE DEFERRABLE)",
        "NULLS NOT DISTINCT": "CREATE TABLE x (n int, UNIQUE NULLS NOT DISTINCT (n))",
        "EXCLUDE": "CREATE TABLE x (n int, EXCLUDE (n WITH =))",
        "SET DEFAULT": "CREATE TABLE x (n int REFERENCES k ON DELETE SET DEFAULT)",
        "CYCLE": "CREATE TABLE x (n int GENERATED ALWAYS AS IDENTITY (CYCLE))",
        "GENERATED": "CREATE TABLE x (n int, m int GENERATED ALWAYS AS (n) STORED)",
        "nextval": "CREATE TABLE x (n int DEFAULT nextval('s'))",
        "connector": "CREATE TABLE x (n int UNIQUE) WITH ('connector' = 'print')",
        "UNIQUE INDEX": "CREATE UNIQUE INDEX ON k (up) WHERE id > 0",
        "FOREIGN KEY": "ALTER TABLE k ADD FOREIGN KEY (id) REFERENCES k",
        "ON UPDATE CASCADE": "UPDATE k SET id = 2",
        "OVERRIDING": "INSERT INTO k OVERRIDING SYSTEM VALUE VALUES (2)",
        "RETURNING": "UPDATE k SET up = 1 FROM k AS other RETURNING other.id",
    }.items():
        with pytest.raises(psycopg.errors.FeatureNotSupported, match=name):
            db.execute(statement)


def test_uuid_and_jsonb_still_work_as_text(db):
    db.execute(f"CREATE TEMP TABLE texts (u uuid, missing uuid, b jsonb); INSERT INTO texts VALUES ('{UUID}', NULL, '1')")
    assert outcome(db, "SELECT coalesce(missing, 'none'), u <> '', b || 'x', u LIKE 'a0%' FROM texts") == [("none", True, "1x", True)]


def test_a_conflict_at_commit_changes_none_of_the_tables(host, db):
    db.execute("CREATE TABLE one (id int); CREATE TABLE two (id int PRIMARY KEY)")
    with connect(host.url("jm1"), autocommit=False) as other:
        other.execute("INSERT INTO one VALUES (1); INSERT INTO two VALUES (1)")
        db.execute("INSERT INTO two VALUES (1)")
        with pytest.raises(psycopg.errors.UniqueViolation):
            other.commit()
    assert outcome(db, "SELECT * FROM one") == []


def test_concurrent_sessions_leave_no_duplicate_and_no_orphan(host, db):
    def write(number: int) -> set[str]:
        rng = random.Random(number)
        statements = ["INSERT INTO owners VALUES (%s)", "INSERT INTO pets VALUES (%s)", "DELETE FROM owners WHERE n = %s"]
        invalid = "SELECT n FROM owners GROUP BY n HAVING count(*) > 1 UNION ALL (SELECT n FROM pets EXCEPT SELECT n FROM owners)"
        seen = set()
        with connect(host.url(f"jm{number % 2}")) as connection:
            for _ in range(40):
                seen.add(outcome(connection, rng.choice(statements), rng.randrange(2)))
                with connection.transaction():
                    connection.execute("DELETE FROM owners WHERE n < 0; DELETE FROM pets WHERE n < 0")
                    assert outcome(connection, invalid) == []
        return seen

    db.execute("CREATE TABLE owners (n int UNIQUE); CREATE TABLE pets (n int REFERENCES owners (n) ON DELETE CASCADE)")
    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        assert set().union(*pool.map(write, range(4))) <= {"INSERT 0 1", "DELETE 0", "DELETE 1", "23503", "23505"}


def test_the_clusters_shell_applies_the_rules(host, db):
    db.execute("CREATE TABLE lists (id serial PRIMARY KEY, n int, s text DEFAULT 'new'); CREATE TABLE items (list int REFERENCES lists)")
    done = host.command("jm0", "operate", "sql", "-e", "INSERT INTO lists (n) VALUES (7); INSERT INTO items VALUES (1); DELETE FROM lists")
    assert "items_list_fkey" in done.stderr
    assert "items" in host.command("jm0", "operate", "sql", "-e", "DROP TABLE lists").stderr
    assert outcome(db, "SELECT * FROM lists") == [(1, 7, "new")]


def test_each_commit_advances_the_watermark_of_a_job(db):
    windows = "SELECT window_start, window_end, COUNT(*) AS n FROM TABLE(TUMBLE(TABLE rides, DESCRIPTOR(ts), INTERVAL '1' DAY)) GROUP BY window_start, window_end"
    db.execute("CREATE TABLE rides (id serial, ts timestamp(3), WATERMARK FOR ts AS ts)")
    db.execute("INSERT INTO rides (ts) VALUES ('2025-01-02'), ('2025-01-01'), ('2025-01-01')")
    assert sorted(count for *_, count in outcome(db, windows)) == [1, 2]

    db.execute(f"CREATE MATERIALIZED TABLE daily AS {windows}")
    until("the first window closes", lambda: outcome(db, "SELECT n FROM daily") == [(2,)])
    db.execute("CREATE INDEX ON rides (ts)")
    db.execute("INSERT INTO rides (ts) VALUES ('2025-01-05'), ('2025-01-02'), ('2025-01-02'), ('2025-01-01')")
    until("the second window closes", lambda: outcome(db, "SELECT n FROM daily ORDER BY window_start") == [(2,), (3,)])
    db.execute("DROP MATERIALIZED TABLE daily")


def test_kills_repeat_no_identity_value_and_split_no_transaction(host, db, parameters):
    args = parameters(rounds=(1, 8))
    stop = threading.Event()
    drawn, acknowledged = [], []

    def write(number: int) -> None:
        while not stop.wait(0.1):
            with contextlib.suppress(psycopg.OperationalError), connect(host.url(f"jm{number}"), autocommit=False) as connection:
                while not stop.is_set():
                    # Only the sequence records the values of rows that are rolled back.
                    values = connection.execute(f"INSERT INTO tickets VALUES {', '.join(['(DEFAULT)'] * 11)} RETURNING id").fetchall()
                    drawn.extend(values)
                    connection.rollback()
                    for table in tables:
                        connection.execute(f"INSERT INTO {table} VALUES (%s)", values[0])
                    connection.commit()
                    acknowledged.append(values[0])

    def await_commits() -> None:
        before = len(acknowledged)
        until("transactions commit", lambda: len(acknowledged) > before + 2 or any(writer.done() for writer in writers), 120)

    tables = ["tickets", "debits", "credits"]
    db.execute("; ".join(f"CREATE TABLE {table} (id serial)" for table in tables))
    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        writers = [pool.submit(write, number) for number in range(2)]
        try:
            for role in ["jm", "tm"] * args.rounds:
                await_commits()
                victims = [name for name in host.running if name.startswith(role)]
                for action in [host.kill, host.start]:
                    for name in victims:
                        action(name)
            await_commits()
        finally:
            stop.set()
    for writer in writers:
        writer.result()

    assert len(set(drawn)) == len(drawn)
    with connect(host.url("jm0", "jm1")) as connection:
        # Unlike a query, a DELETE waits for a prepared write.
        first, *others = [sorted(connection.execute(f"DELETE FROM {table} RETURNING id")) for table in tables]
    assert others == [first, first]
    assert len(set(first)) == len(first)
    assert set(acknowledged) <= set(first)
