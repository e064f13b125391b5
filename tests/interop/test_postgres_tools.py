"""Data tools on the PostgreSQL port, with their default settings, and the features that they rely on: COPY, SUBSCRIBE,
previews, key reads, the system catalog, and the limits of a busy server.

Npgsql, Metabase and DBeaver are represented by the shapes of their catalog queries.
"""

import asyncio
import collections
import concurrent.futures
import contextlib
import datetime as dt
import glob
import os
import random
import sqlite3
import subprocess
import sys
from decimal import Decimal

import pytest

from harness.checks import expect, expect_that, until
from harness.clusters.postgres_cluster import KINDS, PostgresCluster, has, numbers
from harness.paths import FOREIGN, PROGRAMS
from harness.peers.postgres_drivers import connect, outcome

MAX_CONNECTIONS, MAX_QUERIES = 12, 3
EVENTS = "SELECT id, country, amount, t FROM events ORDER BY id"
FIRST_EVENT = {"id": 1, "country": "DE", "amount": Decimal("10.50"), "t": dt.datetime.fromisoformat("2024-01-01 00:00:10")}
# The columns of `kinds` that DataFrame libraries convert, with their first values.
SCALARS = {"id": 1, "yes": True, "small": 300, "big": 2**53 + 1, "single": 1.5, "wide": -0.1, "words": "grüß 'dich'", "octets": b"\0\xff",
           "born": dt.date(1999, 12, 31), "clock": dt.time(12, 30, 45), "stamp": dt.datetime.fromisoformat("2024-02-29 12:30:45.120"),
           "instant": dt.datetime.fromisoformat("2024-02-29 12:30:45.120Z"), "numbers": [1, None, 3]}
SCALAR_QUERY = f"SELECT {', '.join(SCALARS)} FROM kinds ORDER BY id"
SCALAR_ROWS = [SCALARS, dict.fromkeys(SCALARS) | {"id": 2}]
# It runs until a limit ends it.
HUGE_CATALOG_QUERY = "SELECT count(*) FROM pg_attribute a, pg_attribute b, pg_attribute c WHERE a.attnum + b.attnum + c.attnum < 0"


@pytest.fixture(scope="module")
def host(binary, module_directory):
    pytest.importorskip("psycopg")
    keys = [f"sql.postgres.max-connections={MAX_CONNECTIONS}", f"sql.postgres.max-queries={MAX_QUERIES}", "taskmanager.memory.managed.size=64mb"]
    host = PostgresCluster(binary, f"{module_directory}/cluster", keys, job_managers=1, task_managers=1, slots=8)
    try:
        host.start_all()
        with connect(host.url("jm0")) as connection:
            for statement in host.definitions():
                connection.execute(statement)
            for table, rows in {"sales": 3, "events": 4, "kinds": 2}.items():
                await_rows(connection, table, rows)
        yield host
        assert host.died() == {}
    finally:
        host.stop_all()


@pytest.fixture
def url(host):
    return host.url("jm0", user="see")


@pytest.fixture
def operator(host):
    with connect(host.url("jm0")) as connection:
        yield connection


def await_rows(connection, table, rows):
    until(f"{table} has its rows", lambda: outcome(connection, f"SELECT count(*) FROM {table}") == [(rows,)])


def copied(connection, statement):
    """The messages of a COPY, or its SQLSTATE."""
    import psycopg
    try:
        with connection.cursor().copy(statement) as copy:
            return [bytes(message) for message in copy]
    except psycopg.Error as error:
        return error.sqlstate


def test_copy_equals_postgresql(url, postgres):
    values = ["plain", "", None, "a,b", 'q"q', "t\tn\nr\r", "back\\slash", "\\.", "NULL", "é|'", "\b\v\f"]
    rows = ", ".join("({}, {})".format(at, "NULL" if value is None else "'" + value.replace("'", "''") + "'") for at, value in enumerate(values))
    texts = f'SELECT n, s AS "a,b" FROM (VALUES {rows}) AS v(n, s) ORDER BY n'
    columns = [kind for kind in KINDS if kind[2] != "json"]
    with connect(url) as ours, connect(f"postgresql://postgres@127.0.0.1:{postgres.port}/postgres?options=-cTimeZone%3DUTC") as theirs:
        theirs.execute(f"CREATE TABLE kinds ({', '.join(f'{name} {kind}' for name, _, kind, *_ in columns)})")
        theirs.execute(f"INSERT INTO kinds VALUES ({', '.join(['%s'] * len(columns))})", [kind[-1] for kind in columns])
        theirs.execute("INSERT INTO kinds (id) VALUES (2)")
        every_type = f"(SELECT {', '.join(kind[0] for kind in columns)} FROM kinds ORDER BY id)"
        sources = [f"({texts})", f"(SELECT s FROM (VALUES {rows}) AS v(n, s) ORDER BY n)", every_type, "(SELECT id FROM kinds WHERE id = 0)"]
        cases = [f"{source} TO STDOUT {options}" for source in sources for options in ("", "(FORMAT csv, HEADER)", '(FORMAT "binary")')]
        cases += [f"({texts}) TO STDOUT {options}" for options in (
            "WITH BINARY", "CSV HEADER FORCE QUOTE n", "WITH DELIMITER AS '|' NULL AS 'NULL'", "(HEADER true, ENCODING 'UTF8')",
            "(FORMAT csv, DELIMITER E'\\t', NULL 'NULL', QUOTE '''', ESCAPE '\\')", "(FORMAT csv, FORCE_QUOTE *, HEADER off)",
            "(FORMAT xml)", "(QUOTE '\"')", "(FORMAT binary, NULL '')", "(DELIMITER 'ab')", "(DELIMITER 'a')", "(FORMAT csv, FORCE_QUOTE (x))",
            "(NOTHING)", "(FORMAT csv,)", "(FORMAT csv")]
        for case in cases:
            expect(f"COPY {case}", copied(ours, f"COPY {case}"), copied(theirs, f"COPY {case}"))
        expect("a table's columns", sorted(copied(ours, 'COPY public."sales" (n, country) TO STDOUT')), [b"1\tFR\n", b"1\tUS\n", b"2\tDE\n"])
        expect("an error amid the rows", (copied(ours, "COPY (SELECT 1 / (id - 1) FROM events) TO STDOUT"), outcome(ours, "SELECT 1")), ("22012", [(1,)]))
        expect("a file on the server", copied(ours, "COPY sales TO 'sales.csv'"), "0A000")


# The second byte of the first character is a backslash in GBK, Shift_JIS and Big5.
@pytest.mark.parametrize(("encoding", "word"), [
    ("GBK", "昞北京"), *(pytest.param(*case, marks=pytest.mark.nightly) for case in [
        ("sjis", "表ｱ"), ("BIG5", "許功"), ("GB18030", "昞ß"), ("UHC", "똠서울"), ("EUC_JP", "東京"), ("win1252", "€ä"), ("LATIN1", "ä\x80"), ("KOI8R", "Да")])])
def test_client_encoding_equals_postgresql(host, postgres, encoding, word):
    def observe(url):
        with connect(url) as connection:
            connection.execute(f"SET client_encoding = '{encoding}'")
            name = connection.info.encoding
            seen = [connection.info.parameter_status("client_encoding"), outcome(connection, "SELECT pg_client_encoding()")]
            for is_binary, mark in [(False, "%t"), (True, "%b")]:
                query = f"""SELECT '{word}' AS "{word}", length({mark}::text), ARRAY['{word}', NULL], 200, {mark}::bytea"""
                cursor = connection.execute(query, [word, b"\xff"], binary=is_binary)
                seen += [cursor.description[0].name, [cursor.pgresult.get_value(0, at) for at in range(5)]]
            seen.append(connection.execute(f"SELECT '{word}' = ANY(%b::text[])", [[None, word]]).fetchall())
            seen += [outcome(connection, "SELECT chr(129408)"), outcome(connection, b"SELECT 1 -- \xe4")]

            connection.execute(f"CREATE TABLE words_{encoding} (s text)")
            for options in ("", "(FORMAT csv, HEADER)", "(FORMAT binary)", "(ENCODING 'UTF8')"):
                data = b"".join(copied(connection, f"""COPY (SELECT '{word}'::text AS "{word}") TO STDOUT {options}"""))
                seen.append(data)
                with connection.cursor().copy(f"COPY words_{encoding} FROM STDIN {options}") as copy:
                    for byte in data:
                        copy.write(bytes([byte]))
            assert seen[-4] == word.encode(name) + b"\n"

            connection.execute("SET client_encoding = 'UTF8'")
            until("the copied rows", lambda: outcome(connection, f"SELECT s FROM words_{encoding}") == [(word,)] * 4)
            connection.execute(f"DROP TABLE words_{encoding}")
            return seen

    assert observe(host.url("jm0")) == observe(f"postgresql://postgres@127.0.0.1:{postgres.port}/postgres")
    with pytest.importorskip("psycopg").connect(host.url("jm0"), client_encoding=encoding) as connection:
        assert connection.execute(f"SELECT '{word}', length('{word}')").fetchall() == [(word, len(word))]


def test_polars(url):
    polars = pytest.importorskip("polars")
    pytest.importorskip("connectorx")
    expect("all types", lambda: polars.read_database_uri(SCALAR_QUERY, url).to_dicts(), SCALAR_ROWS)
    expect("decimals", lambda: polars.read_database_uri(EVENTS, url).row(0, named=True), FIRST_EVENT)
    expect("in partitions", lambda: sorted(polars.read_database_uri("SELECT id FROM events", url, partition_on="id", partition_num=2)["id"]), [1, 2, 3, 4])


def test_adbc(url):
    adbc = pytest.importorskip("adbc_driver_postgresql.dbapi")
    with adbc.connect(url) as connection, connection.cursor() as cursor:
        cursor.execute(SCALAR_QUERY)
        expect("all types", cursor.fetch_arrow_table().to_pylist(), SCALAR_ROWS)
        cursor.execute("SELECT country FROM events WHERE id = $1", [3])
        expect("a parameter", cursor.fetchall(), [("FR",)])
        expect("a table's schema", lambda: [str(field.type) for field in connection.adbc_get_table_schema("sales")], ["string", "int64"])
        expect("all objects", lambda: connection.adbc_get_objects(table_name_filter="sales").read_all().to_pylist(), has("country", "PRIMARY KEY"))


def test_duckdb(url):
    duckdb = pytest.importorskip("duckdb")
    package = os.path.dirname(pytest.importorskip("duckdb_extension_postgres_scanner").__file__)
    with duckdb.connect(config={"autoinstall_known_extensions": False, "autoload_known_extensions": False, "threads": 1}) as duck:
        duck.execute(f"LOAD '{glob.glob(f'{package}/**/*.duckdb_extension', recursive=True)[0]}'; ATTACH '{url}' AS shop (TYPE postgres); USE shop")
        expect("all types", lambda: duck.sql(SCALAR_QUERY).to_arrow_table().to_pylist(), SCALAR_ROWS)
        for query, rows in [
            ("SELECT count(*) FROM events", [(4,)]), ("FROM large_sales", [("DE",)]),
            ("SELECT e.id, n FROM events e JOIN sales USING (country) WHERE country = 'FR' AND t > '2024-01-01'", [(3, 1)]),
        ]:
            expect(query, lambda query=query: duck.sql(query).fetchall(), rows)


def test_django(url):
    pytest.importorskip("django")
    done = subprocess.run([sys.executable, f"{PROGRAMS}/postgres_by_django.py", url], capture_output=True, text=True, check=False, timeout=120)
    expect("Django", done.stdout + done.stderr, has(
        "class Sales(models.Model):", "country = models.TextField(primary_key=True)", "n = models.BigIntegerField()",
        "get: FR", "exists: True", "on a date: [1, 2, 3]", "in a month: 4", "by day: [('2024-01-01', 3), ('2024-01-02', 1)]", "iterator: [1, 2, 3, 4]"))


def test_pgcli(url):
    executor = pytest.importorskip("pgcli.pgexecute").PGExecute(dsn=url)
    with contextlib.closing(executor.conn):
        expect("tables", lambda: ("public", "sales") in executor.tables(), True)
        expect("functions", lambda: "textrecv" in [function.func_name for function in executor.functions()], True)
        for listing in (executor.foreignkeys, executor.datatypes, executor.casing):
            expect(listing.__name__, lambda listing=listing: list(listing()), [])


def test_catalog_queries_of_bi_tools(url):
    with connect(url, application_name="mine") as connection:
        for tool, query, rows in [
            ("Npgsql", ("SELECT t.typname, CASE WHEN p.proname = 'array_recv' THEN 'a' ELSE t.typtype END FROM pg_type t JOIN pg_proc p "
             "ON p.oid = t.typreceive LEFT JOIN pg_range r ON r.rngtypid = t.oid WHERE t.oid IN (1114, 1115) ORDER BY t.oid"),
             [("timestamp", "b"), ("_timestamp", "a")]),
            ("Npgsql", "SET SESSION AUTHORIZATION DEFAULT; RESET ALL; CLOSE ALL; UNLISTEN *; DISCARD SEQUENCES; DISCARD TEMP", "SET"),
            ("Power BI", "SELECT character_set_name FROM information_schema.character_sets", [("UTF8",)]),
            ("Metabase", ("SELECT format('\"%s\".\"%s\"', udt_schema, udt_name), col_description(format('%I.%I', table_schema::text, "
             "table_name::text)::regclass::oid, ordinal_position) FROM information_schema.columns WHERE table_name = 'sales' AND column_name = 'n'"),
             [('"pg_catalog"."int8"', None)]),
            ("Metabase", "SELECT conname FROM pg_constraint WHERE contype = 'p'::char AND conrelid = 'sales'::regclass", [("sales_pkey",)]),
            ("Metabase", "SELECT nullif(n_live_tup, 0) FROM pg_stat_user_tables WHERE relname = 'events'", [(4,)]),
            ("DBeaver", "SELECT pg_relation_size(indexrelid), pg_stat_get_numscans(indexrelid) FROM pg_index WHERE indrelid = 'sales'::regclass", [(0, 0)]),
            ("DBeaver", ("SELECT application_name, state, query LIKE '%pg_stat_activity%', now() - query_start < interval '1 minute', "
             "backend_start > now() - '1 hour'::interval FROM pg_stat_activity WHERE pid = pg_backend_pid()"), [("mine", "active", True, True, True)]),
            ("DBeaver", "EXPLAIN (FORMAT XML, ANALYZE false) SELECT * FROM sales", has("<explain", "<Node-Type>", "sales")),
            ("pgAdmin", "EXPLAIN (FORMAT JSON, COSTS off, VERBOSE) SELECT count(*) FROM \"sales\"", has("'Plan'", "'Node Type'", "'Plans'", "sales")),
            ("pgAdmin", "SELECT count(*) FROM pg_replication_slots", [(0,)]),
            ("dbt", "SELECT matviewname, ispopulated, definition ILIKE '%GROUP BY country' FROM pg_matviews WHERE matviewname = 'sales'",
             [("sales", True, True)]),
            ("pg_dump", "SET synchronize_seqscans TO off; SET row_security = off; SET check_function_bodies = false", "SET"),
        ]:
            expect(f"as {tool}: {query}", outcome(connection, query), rows)


def test_subscribe(host, url, operator):
    """Every way to subscribe converges to the table's rows."""
    asyncpg = pytest.importorskip("asyncpg")
    operator.execute(host.folder("votes", "who STRING NOT NULL", [{"who": "a"}, {"who": "b"}]))
    operator.execute("CREATE MATERIALIZED TABLE tally (PRIMARY KEY (who) NOT ENFORCED) AS SELECT who, COUNT(*) AS n FROM votes GROUP BY who")
    await_rows(operator, "tally", 2)

    def follow(changes, state, expected):
        while state != collections.Counter(expected):
            _, diff, who, n = next(changes)
            state[who, int(n)] += int(diff)

    def fetched(connection):
        connection.execute("BEGIN; DECLARE c CURSOR FOR SUBSCRIBE TO public.tally")
        while True:
            yield from connection.execute("FETCH ALL c").fetchall()

    def copied_rows(connection):
        with connection.cursor().copy("COPY (SUBSCRIBE tally) TO STDOUT") as copy:
            yield from copy.rows()

    def streamed(connection):
        return connection.cursor().stream("SUBSCRIBE (SELECT * FROM tally WHERE n < %s)", [10])

    with contextlib.ExitStack() as stack:
        connections = [stack.enter_context(contextlib.closing(connect(url))) for _ in range(MAX_QUERIES)]
        subscribers = [(stack.enter_context(contextlib.closing(way(connection))), collections.Counter())
                       for way, connection in zip((fetched, copied_rows, streamed), connections, strict=True)]
        for changes, state in subscribers:
            follow(changes, state, [("a", 1), ("b", 1)])
        expect("a query beside them, and one subscription too many", [outcome(operator, it) for it in ("SELECT sum(1) FROM tally", "SUBSCRIBE tally")],
               [[(2,)], "53400"])
        host.add_file("votes", "second", [{"who": "a"}, {"who": "c"}])
        for changes, state in subscribers:
            follow(changes, state, [("a", 2), ("b", 1), ("c", 1)])
        expect("a FETCH that times out", outcome(connections[0], "FETCH 5 c WITH (timeout = '10ms')"), [])

    async def with_progress():
        connection = await asyncpg.connect(url)
        try:
            async with connection.transaction():
                rows = []
                async for row in connection.cursor("SUBSCRIBE (SELECT n FROM tally WHERE who = $1) WITH (PROGRESS)", "a"):
                    rows += [tuple(row)] if rows or not row["mz_progressed"] else []
                    if len(rows) == 2:
                        return [row[1:] for row in rows], rows[0][0] < rows[1][0]
        finally:
            await connection.close()
    expect("asyncpg, with progress", asyncio.run(with_progress()), ([(False, 1, 2), (True, None, None)], True))


def test_preview(host, operator):
    changes = [{"op": "c", "after": {"id": 1, "n": 1}}, {"op": "c", "after": {"id": 2, "n": 1}}, {"op": "c", "after": {"id": 3, "n": 1}},
               {"op": "u", "before": {"id": 1, "n": 1}, "after": {"id": 1, "n": 2}}, {"op": "d", "before": {"id": 2, "n": 1}}]
    operator.execute(host.folder("changes", "id INT, n INT", changes).replace("'json'", "'debezium-json'"))
    notices = []
    operator.add_notice_handler(lambda notice: notices.append(notice.message_primary))
    expect("enough rows", (len(outcome(operator, "SELECT * FROM orders LIMIT 2")), notices), (2, []))
    operator.execute("SET streamkeeper.preview_timeout = '5s'")
    expect("fewer rows", (sorted(outcome(operator, "SELECT id FROM orders LIMIT 50")), notices), has("[(1,), (2,), (3,), (4,)]", "is unbounded"))
    expect("a changelog", sorted(outcome(operator, "SELECT * FROM changes LIMIT 50")), [(1, 2), (3, 1)])
    expect("an aggregate is never final", outcome(operator, "SELECT count(*) FROM orders LIMIT 50"), "0A000")


def key_query(rng):
    """A selective query over `a (id)` and `b (x, y)`, all of whose tables can be read by key."""
    def some(column):
        values = [rng.randrange(24) for _ in range(rng.choice([1, 3]))]
        return f"{column} = {values[0]}" if len(values) == 1 else f"{column} IN {tuple(values)}"
    ref, y = rng.choice(["l.ref", "l.wide", "l.id"]), rng.choice(["l.name", "'n1'"])
    table, on = rng.choice([("a", f"r.id = {ref}"), ("b", f"r.x = {ref} AND r.y = {y}")])
    on += rng.choice(["", " AND r.n > 1", " AND r.n <> l.n"])
    pairs = " OR ".join(f"(x = {rng.randrange(24)} AND y = 'n{rng.randrange(3)}')" for _ in range(3))
    return rng.choice([
        f"SELECT l.id, r.n FROM a l {rng.choice(['JOIN', 'LEFT JOIN'])} {table} r ON {on} WHERE {some('l.id')}",
        f"SELECT r.n, l.name FROM {table} r {rng.choice(['JOIN', 'RIGHT JOIN'])} a l ON {on} WHERE {some('l.id')}",
        f"SELECT l.id FROM a l WHERE {some('l.id')} AND {rng.choice(['', 'NOT'])} EXISTS (SELECT 1 FROM {table} r WHERE {on})",
        f"SELECT l.n, r.n, z.name FROM a l JOIN {table} r ON {on} LEFT JOIN a z ON z.id = r.n WHERE {some('l.id')}",
        f"SELECT id, name FROM a WHERE id IN (SELECT {ref} FROM a l WHERE {some('l.id')})",
        f"SELECT l.name, r.name FROM a l, a r WHERE {some('l.id')} AND {some('r.id')}",
        f"SELECT n FROM b WHERE {pairs}",
    ])


def test_key_reads_equal_sqlite(host, operator, parameters):
    options = parameters(queries=(30, 1_000))
    rng, reference = random.Random(options.seed), sqlite3.connect(":memory:")

    def maybe(value):
        return None if rng.random() < 0.2 else value
    tables = {
        "a": ("id INT NOT NULL, ref INT, wide BIGINT, name STRING, n INT", "id", [
            {"id": at, "ref": maybe(rng.randrange(24)), "wide": maybe(rng.choice([3, 5, 2**32 + 3])), "name": maybe(f"n{rng.randrange(3)}"),
             "n": maybe(rng.randrange(4))} for at in range(20)]),
        "b": ("x INT NOT NULL, y STRING NOT NULL, n INT", "x, y", [
            {"x": x, "y": f"n{y}", "n": maybe(rng.randrange(4))} for x in range(20) for y in range(3) if rng.random() < 0.8]),
    }
    for name, (columns, key, rows) in tables.items():
        operator.execute(host.folder(f"{name}_file", columns, rows))
        operator.execute(f"CREATE MATERIALIZED TABLE {name} (PRIMARY KEY ({key}) NOT ENFORCED) AS SELECT * FROM {name}_file")
        reference.execute(f"CREATE TABLE {name} ({columns.replace('STRING', 'TEXT')})")
        reference.executemany(f"INSERT INTO {name} VALUES ({', '.join('?' * len(rows[0]))})", [tuple(row.values()) for row in rows])
    for name, (*_, rows) in tables.items():
        await_rows(operator, name, len(rows))
    for query in (key_query(rng) for _ in range(options.queries)):
        expect(query, lambda query=query: collections.Counter(operator.execute(query)), collections.Counter(reference.execute(query)))
        tasks = str(outcome(operator, f"EXPLAIN JSON_EXECUTION_PLAN {query}")).partition("Physical Execution Plan")[2]
        expect_that(f"{query} scans a table: {tasks}", "[Lookup]" in tasks and "[Source]" not in tasks)


def test_catalog_queries_share_the_limits(host, url):
    with contextlib.ExitStack() as stack, concurrent.futures.ThreadPoolExecutor(MAX_CONNECTIONS) as pool:
        first = stack.enter_context(connect(url))
        expect("a timeout", outcome(first, f"SET statement_timeout = 100; {HUGE_CATALOG_QUERY}"), "57014")
        first.execute("RESET statement_timeout")
        expect("memory", outcome(first, "SELECT count(*) FROM generate_series(1, 2000000)"), "53200")
        expect("nesting", outcome(first, f"SELECT 1{' + 1' * 800} FROM pg_class"), "54001")
        # Open cursors hold all permits. Their jobs wait for rows, not for the client.
        holder = stack.enter_context(connect(host.url("jm0")))
        holder.execute(numbers("trickle", 1_000_000, rate=1))
        for cursor in range(MAX_QUERIES):
            holder.execute(f"DECLARE c{cursor} CURSOR WITH HOLD FOR SELECT max(n) FROM trickle")
        others = []

        def is_full():
            with contextlib.suppress(Exception):
                return others.append(stack.enter_context(connect(url)))
            return True
        until("all connections are taken", is_full)
        expect("one more connection", lambda: connect(host.url("jm0")), has("too many clients"))
        queued, pid = pool.submit(outcome, first, HUGE_CATALOG_QUERY), first.info.backend_pid
        expect("a small catalog query does not queue", outcome(others[0], "SELECT count(*) FROM pg_namespace"), [(4,)])
        of_first = f"SELECT state, query FROM pg_stat_activity WHERE pid = {pid}"
        expect("another user's statement", outcome(holder, of_first), [(None, "<insufficient privilege>")])
        expect("cancelling it", outcome(holder, f"SELECT pg_cancel_backend({pid})"), "42501")
        with connect(host.url("jm0", user="administer")) as administrator:
            until("the statement is visible", lambda: outcome(administrator, of_first) == [("active", HUGE_CATALOG_QUERY)])
            expect("an administrator's query", outcome(administrator, "SELECT count(*) FROM events"), [(4,)])
            expect("the queued query", (outcome(administrator, f"SELECT pg_cancel_backend({pid})"), queued.result()), ([(True,)], "57014"))
            administrator.execute(f"SELECT pg_terminate_backend({holder.info.backend_pid})")
        expect("permits are free again", outcome(first, "SELECT count(*) FROM events"), [(4,)])


@pytest.mark.nightly
@pytest.mark.needs("superset")
def test_superset(url, directory):
    python = f"{FOREIGN}/superset-venv/bin/python"
    done = subprocess.run([python, f"{PROGRAMS}/superset_dashboard.py", url, directory], capture_output=True, text=True, check=False, timeout=850)
    expect_that(f"Superset failed: {done.stdout[-3000:]} {done.stderr[-3000:]}", done.returncode == 0)
    expect("the dashboard", done.stdout, has("14 charts on the dashboard are correct"))
