"""Our PostgreSQL endpoint on a secured cluster, used by psql, psycopg, asyncpg, SQLAlchemy, pgjdbc and node-postgres.

Grafana is represented by the shapes of its queries. The failover test changes a table, so it follows the tests that read it.
"""

import asyncio
import concurrent.futures
import contextlib
import datetime as dt
import itertools
import json
import os
import re
import resource
import socket
import struct
import subprocess
import threading
import time
from decimal import Decimal

import pytest

from harness.checks import expect
from harness.clusters.postgres_cluster import KINDS, SALES, SLOW, PostgresCluster, has, numbers
from harness.clusters.secured_cluster import PASSWORD
from harness.install import PGJDBC_VERSION
from harness.paths import FOREIGN, PROGRAMS
from harness.peers.postgres_drivers import asyncpg_reads, connect, engine_of, outcome, psycopg_reads, sqlalchemy_reads
from harness.peers.postgres_wire import Refused, Wire, frame, startup

JAR = f"{FOREIGN}/postgres/postgresql-{PGJDBC_VERSION}.jar"
ENVIRONMENT = {**os.environ, "NODE_PATH": f"{FOREIGN}/postgres/node_modules", "TZ": "UTC"}
STAMP = dt.datetime.fromisoformat("2024-02-29 12:30:45.120")
VALUES = (1, True, -8, 300, 2**53 + 1, 1.5, -0.1, Decimal("-12345.060"), "grüß 'dich'", b"\0\xff", dt.date(1999, 12, 31), dt.time(12, 30, 45), STAMP,
          STAMP.replace(tzinfo=dt.UTC), [1, None, 3], ["a b", "", 'q"'], {"k": 1}, {"a": 1, "b": ["x"]})
ROWS = [VALUES, (2, *[None] * (len(VALUES) - 1))]
# The columns that a parameter can be compared with.
SCALARS = [(kind[0], value) for kind, value in zip(KINDS, VALUES, strict=True) if not isinstance(value, list | dict)]
COUNTS = [("DE", 2), ("FR", 1), ("US", 1)]
BEFORE, AFTER = "DE=2,FR=1,US=1", "DE=2,FR=2,US=1"


def create(host, name, count=None):
    """The first `count` definitions, by the JobManager of this name."""
    with connect(host.url(name)) as connection:
        for statement in host.definitions()[:count]:
            connection.execute(statement)
        for table, rows in {"sales": 3, **({} if count else {"events": 4, "kinds": 2})}.items():
            query = f"SELECT count(*) FROM {table}"
            host.until(f"{table} has its rows", lambda query=query, rows=rows: time.sleep(0.1) or outcome(connection, query) == [(rows,)])


@pytest.fixture(scope="module")
def host(binary, module_directory):
    pytest.importorskip("psycopg")
    host = PostgresCluster(binary, f"{module_directory}/cluster", task_managers=2, slots=8)
    try:
        host.start_all()
        create(host, "jm1")
        yield host
        assert host.died() == {}
    finally:
        host.stop_all()


def test_psycopg(host):
    import psycopg
    with connect(host.url()) as connection:
        def rows(what, statement, wanted, *parameters, **options):
            expect(f"psycopg, {what}", lambda: connection.execute(statement, parameters or None, **options).fetchall(), wanted)
        for form, mark in (("text", "%t"), ("binary", "%b")):
            is_binary = form == "binary"
            rows(f"all types in {form}", "SELECT * FROM kinds ORDER BY id", ROWS, binary=is_binary)
            rows(f"an interval in {form}", "SELECT interval '90 minutes' FROM kinds WHERE id = 1", [(dt.timedelta(minutes=90),)], binary=is_binary)
            for name, value in SCALARS:
                rows(f"a parameter for {name} in {form}", f"SELECT id FROM kinds WHERE {name} = {mark}", [(1,)], value)
            rows(f"an array as a parameter in {form}", f"SELECT n FROM sales WHERE country = ANY({mark}) ORDER BY 1", [(1,), (2,)], ["DE", "US", "x"])
        for country, n in [*COUNTS, ("x'; --", None), (None, None)]:
            rows(f"a prepared statement for {country}", "SELECT n FROM sales WHERE country = %s", [(n,)] if n else [], country, prepare=True)
        rows("a view", "SELECT * FROM large_sales", [("DE",)])
        rows("another schema", "SELECT n FROM archive.earlier ORDER BY n", [(1,), (2,), (3,)])
        rows("a join", 'SELECT e."id", s.n::text FROM public.events e JOIN "sales" s ON s.country = e.country WHERE e.country ILIKE \'f%\'', [(3, "1")])
        rows("no table", "SELECT 1, 'a', 1.5, current_user", [(1, "a", Decimal("1.5"), "operate")])
        expect("psycopg, names of columns", lambda: [it.name for it in connection.execute('SELECT count(*), max(n) + 1, 1 AS "A" FROM sales').description],
               ["count", "?column?", "A"])
        expect("psycopg, a type's description", lambda: psycopg.types.TypeInfo.fetch(connection, "timestamptz").array_oid, 1185)
        with connection.pipeline():
            cursors = [connection.execute("SELECT n FROM sales WHERE country = %s", [country]) for country, _ in COUNTS]
        expect("psycopg, a pipeline", [cursor.fetchone()[0] for cursor in cursors], [2, 1, 1])
        with connection.transaction(), connection.cursor("named") as cursor:
            cursor.execute("SELECT n FROM thousand WHERE n > %s ORDER BY n", [10])
            expect("psycopg, a cursor", (cursor.fetchmany(2), len(cursor.fetchall())), ([(11,), (12,)], 988))


def test_errors_permissions_and_cancellation(host):
    with connect(host.url()) as connection, connect(host.url(user="see")) as seeing:
        for statement, code in [
            ("SELECT * FROM nowhere", "42P01"), ("SELECT nothing FROM sales", "42703"), ("SELECT FROM WHERE", "42601"), ("SELEC 1", "42601"),
            ("COPY sales FROM STDIN", "0A000"), ("UPDATE sales SET n = 0", "0A000"), ("DELETE FROM sales", "0A000"), ("SELECT 1 / 0", "22012"),
            # Quoted data does not change the code.
            ("SELECT 'permission denied for table'::int", "22P02"), ("SELECT 'x [SQLSTATE 22012]'::date", "22007"),
            ("FETCH 1 FROM nothing", "34000"), ("SHOW nothing", "42704"),
        ]:
            expect(statement, outcome(connection, statement), code)
        for statement, wanted in [
            (SALES, COUNTS), ("SELECT relname FROM pg_class WHERE relname = 'sales'", [("sales",)]), ("SELECT * FROM thousand", "42501"),
            ("SELECT n FROM sales WHERE n IN (SELECT n FROM thousand)", "42501"), ("DROP MATERIALIZED TABLE sales", "42501"),
            ("CREATE VIEW mine AS SELECT 1 AS n", "42501"), ("INSERT INTO orders SELECT * FROM events", "42501"),
            (f"DESCRIBE '{host.directory}/orders/first.json'", "42501"), (f"SHOW COLUMNS FROM '{host.directory}/orders/first.json'", "42501"),
            (f"SELECT * FROM '{host.directory}/orders/first.json', `sales`", "42501"), ("SHOW CREATE TABLE orders", "42501"), ("SET 'pipeline.name' = 'x'", "42501"),
        ]:
            expect(f"who may only see: {statement}", outcome(seeing, statement), wanted)
        for step, (statement, wanted) in enumerate([
            ("BEGIN", "BEGIN"), ("SAVEPOINT here", "SAVEPOINT"), ("SELECT * FROM nowhere", "42P01"), (SALES, "25P02"),
            ("ROLLBACK TO here", "ROLLBACK"), (SALES, COUNTS), ("SELECT * FROM nowhere", "42P01"), ("COMMIT", "ROLLBACK"), (SALES, COUNTS),
            ("SET application_name = 'mine'", "SET"), ("SHOW application_name", [("mine",)]), ("DEALLOCATE ALL", "DEALLOCATE ALL"),
        ]):
            expect(f"a failed transaction, step {step}: {statement}", outcome(connection, statement), wanted)
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            slow = pool.submit(outcome, connection, SLOW)
            # A request that comes before the query cancels nothing.
            host.until("the query is cancelled", lambda: connection.cancel_safe() or concurrent.futures.wait([slow], 1).done)
        expect("a cancelled query, and the next", (slow.result(), outcome(connection, SALES)), ("57014", COUNTS))
    for user, password in (("see", "wrong"), ("nobody", "wrong")):
        expect(f"a wrong password of {user}", lambda user=user, password=password: connect(host.url(user=user, password=password)),
               has(f'password authentication failed for user "{user}"'))


def test_grafana_queries(host):
    """Queries of the shapes that its PostgreSQL source sends, and that its macros make."""
    path = "string_to_array(current_setting('search_path'), ',')"
    on_path = (f"quote_ident(table_schema) IN (SELECT CASE WHEN trim(p[k]) = '\"$user\"' THEN user ELSE trim(p[k]) END "
               f"FROM generate_series(array_lower({path}, 1), array_upper({path}, 1)) AS k, {path} p)")
    within = "\"t\" BETWEEN '2024-01-01T00:00:00Z' AND '2024-01-01T06:00:00.5Z'"
    start = int(dt.datetime(2024, 1, 1, tzinfo=dt.UTC).timestamp())
    with connect(host.url(user="see")) as connection:
        for statement, wanted in [
            ("SELECT current_setting('server_version_num')::int/100", [(1500,)]),
            ("SELECT extversion FROM pg_extension WHERE extname = 'timescaledb'", []),
            (f"SELECT quote_ident(table_name) FROM information_schema.tables WHERE {on_path} AND table_name LIKE '%sales' ORDER BY 1",
             [("large_sales",), ("sales",)]),
            ("SELECT column_name, data_type FROM information_schema.columns WHERE table_name = (parse_ident('public.sales'))[2] ORDER BY 1",
             [("country", "text"), ("n", "bigint")]),
            (f'SELECT floor(extract(epoch from "t")/60)*60 AS "time", sum(amount) FROM events WHERE {within} GROUP BY 1 ORDER BY 1',
             [(start, Decimal("30.5")), (start + 60, Decimal("5.25"))]),
            (f'SELECT extract(epoch from t) AS "time", country AS metric FROM events WHERE {within} AND country IN (\'FR\') LIMIT 50',
             [(start + 70, "FR")]),
            ("SELECT id FROM kinds WHERE instant BETWEEN '2024-02-29T12:30:45Z' AND '2024-02-29T13:30:46+01:00'", [(1,)]),
            ("SELECT date_trunc('day', t)::date, count(*) FROM events WHERE t < now() - interval '1 hour' GROUP BY 1 ORDER BY 1",
             [(dt.date(2024, 1, 1), 3), (dt.date(2024, 1, 2), 1)]),
        ]:
            expect(f"as Grafana: {statement}", lambda statement=statement: connection.execute(statement).fetchall(), wanted)


def test_asyncpg(host):
    asyncpg = pytest.importorskip("asyncpg")

    async def found(query):
        try:
            return [tuple(row) for row in await query]
        except (asyncpg.PostgresError, asyncpg.InterfaceError, TimeoutError) as error:
            return f"{getattr(error, 'sqlstate', type(error).__name__)}: {error}"

    async def check():
        async with asyncpg.create_pool(host.url(), min_size=1, max_size=1, command_timeout=120) as pool:
            async with pool.acquire() as connection:
                await connection.set_type_codec("json", schema="pg_catalog", encoder=json.dumps, decoder=json.loads)
                expect("asyncpg, all types", await found(connection.fetch("SELECT * FROM kinds ORDER BY id")), ROWS)
                for name, value in SCALARS:
                    expect(f"asyncpg, a parameter for {name}", await found(connection.fetch(f"SELECT id FROM kinds WHERE {name} = $1", value)), [(1,)])
                expect("asyncpg, an array", await found(connection.fetch("SELECT id FROM events WHERE id = ANY($1) ORDER BY id LIMIT $2", [4, 2, 3], 2)),
                       [(2,), (3,)])
                statement = await connection.prepare("SELECT n FROM sales WHERE country = $1")
                expect("asyncpg, a prepared statement", ([it.name for it in statement.get_parameters()], await statement.fetchval("DE")), (["text"], 2))
                async with connection.transaction():
                    read = [row[0] async for row in connection.cursor("SELECT n FROM thousand ORDER BY n", prefetch=300)]
                expect("asyncpg, a cursor", read, list(range(1, 1_001)))
                expect("asyncpg, a timeout cancels", await found(connection.fetch(SLOW, timeout=2)), has("TimeoutError"))
            expect("asyncpg, after the pool's reset", await found(pool.fetch(SALES)), COUNTS)
        expect("asyncpg, a wrong password", await found(asyncpg.connect(host.url(password="wrong"))), has("28P01"))
    asyncio.run(check())


def test_sqlalchemy(host):
    sqlalchemy = pytest.importorskip("sqlalchemy")
    engine = engine_of(host, "jm1")
    inspector = sqlalchemy.inspect(engine)
    expect("SQLAlchemy, schemas", inspector.get_schema_names, ["archive", "information_schema", "public"])
    expect("SQLAlchemy, tables", lambda: {"sales", "kinds", "orders"} - set(inspector.get_table_names()), set())
    expect("SQLAlchemy, another schema", lambda: inspector.get_table_names("archive"), ["earlier"])
    expect("SQLAlchemy, views", inspector.get_view_names, ["large_sales"])
    expect("SQLAlchemy, has_table", lambda: (inspector.has_table("sales"), inspector.has_table("earlier")), (True, False))
    expect("SQLAlchemy, what there is none of", lambda: [ask("sales") for ask in (
        inspector.get_foreign_keys, inspector.get_indexes, inspector.get_unique_constraints, inspector.get_check_constraints)], [[]] * 4)
    metadata = sqlalchemy.MetaData()
    metadata.reflect(engine, views=True)
    kinds, sales = metadata.tables["kinds"], metadata.tables["sales"]
    expect("SQLAlchemy, columns", [(it.name, str(it.type), it.nullable, it.primary_key) for it in sales.columns],
           [("country", "TEXT", False, True), ("n", "BIGINT", False, False)])
    with engine.connect() as connection:
        expect("SQLAlchemy, all types", lambda: [tuple(row) for row in connection.execute(kinds.select().order_by(kinds.c.id))], ROWS)
        query = sqlalchemy.select(sqlalchemy.func.count()).where(sales.c.country.in_(["DE", "FR"]), sales.c.n >= 1).limit(5)
        expect("SQLAlchemy, a query", lambda: connection.scalar(query), 2)
    engine.dispose()


def test_malformed_frames(host):
    port = host.ports["jm1"]
    before = {
        "a request of HTTP": b"GET / HTTP/1.1\r\nhost: here\r\n\r\n",
        "a length of 0": bytes(8),
        "a length of 1 GiB": struct.pack("!II", 1 << 30, 3 << 16),
        "protocol 9": startup(version=9 << 16),
        "names without an end": frame(b"", struct.pack("!I", 3 << 16) + b"user"),
        "a query in place of the password": startup() + frame(b"Q", b"SELECT 1\0"),
        "a password of 1 MiB": startup() + frame(b"p", bytes(1 << 20)),
        "garbage for SCRAM": startup() + frame(b"p", b"SCRAM-SHA-256\0\0\0\0\3\xff\xff\xff"),
    }
    for what, data in before.items():
        with Wire(port) as wire:
            expect(f"before the login, {what}", lambda wire=wire, data=data: wire.is_turned_away(data), True)
    sync, parsed = frame(b"S"), frame(b"P", b"\0SELECT $1::int\0\0\0")
    after = {
        "an unknown message": frame(b"?", b"what"),
        "a length of 0": b"Q" + bytes(4),
        "a query of 32 MiB": frame(b"Q", b"SELECT 1" + b" " * (32 << 20) + b"\0"),
        "a query that is not UTF-8": frame(b"Q", b"SELECT '\xff'\0"),
        "a Parse that is cut off": frame(b"P", b"\0SELECT 1\0\0\5") + sync,
        "a Bind that is cut off": parsed + frame(b"B", b"\0\0\0\0\0\1\0\0\1\0") + sync,
        "too few parameters": parsed + frame(b"B", bytes(8)) + sync,
        "an integer of three bytes": parsed + frame(b"B", b"\0\0\0\1\0\1\0\1\0\0\0\3abc\0\0") + frame(b"E", bytes(5)) + sync,
        "an unknown portal": frame(b"E", b"nothing\0" + bytes(4)) + sync,
        "10,000 parentheses": frame(b"Q", b"SELECT " + b"(" * 10_000 + b"1" + b")" * 10_000 + b"\0"),
        "a sum of 100,000 terms": frame(b"Q", b"SELECT 1" + b"+1" * 100_000 + b"\0"),
    }
    for what, data in after.items():
        with Wire(port) as wire:
            expect(f"after the login, {what}", lambda wire=wire, data=data: wire.log_in().is_turned_away(data), True)
    with Wire(port) as wire:
        expect("a query after all that", wire.log_in().ask(SALES), (3, None))
        expect("an empty query", wire.ask(""), (0, None))


@pytest.mark.needs("psql")
def test_psql(host):
    columns = [f"{name} | {postgres} |" for name, _, postgres, *_ in KINDS]
    for command, wanted in [
        (r"\d", has("public | large_sales | view", "public | sales | table")),
        (r"\dt", has("public | events | table", "public | sales | table")),
        (r"\dt+ sales", has("Size", "public | sales | table", "(1 row)")),
        (r"\dt archive.*", has("archive | earlier | table", "(1 row)")),
        (r"\d kinds", has('Table "public.kinds"', *columns, "PRIMARY KEY, btree (id)")),
        (r"\d+ sales", has("country | text | | not null", "n | bigint")),
        (r"\d+ large_sales", has('View "public.large_sales"', "View definition:", "SELECT")),
        (r"\d nothing", has("Did not find any relation")),
        (r"\dv", has("large_sales", "(1 row)")),
        (r"\dm", has("Did not find any")),
        (r"\dn", has("archive", "public", "(2 rows)")),
        (r"\l", has("shop", "UTF8")),
        (r"\du", has("operate")),
        (r"\df", has("(0 rows)")),
        (f"SELECT 1 AS one; {SALES}", has("one", "(1 row)", "DE | 2", "(3 rows)")),
        ("SELECT * FROM nowhere", has("ERROR: 42P01", "nowhere")),
    ]:
        expect(f"psql, {command}", host.psql("-c", command), wanted)
    expect(r"psql, \x", host.psql("-Aq", "-c", r"\x", "-c", "SELECT * FROM kinds WHERE id = 1").splitlines(),
           [f"{name}|{text}" for name, *_, text in KINDS])
    expect("psql, by a cursor", host.psql("-At", "-v", "FETCH_COUNT=300", "-c", "SELECT n FROM thousand ORDER BY n").split(),
           [str(n) for n in range(1, 1_001)])


def java(host, mode, *names):
    hosts = ",".join(f"127.0.0.1:{host.ports[name]}" for name in names)
    return ["java", "-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Dfile.encoding=UTF-8", "-Dstdout.encoding=UTF-8", "-cp", JAR,
            f"{PROGRAMS}/PostgresByJdbc.java", mode, f"jdbc:postgresql://{hosts}/shop?user=operate&password={PASSWORD.replace(' ', '%20')}"]


def node(host, mode, *names):
    return ["node", f"{PROGRAMS}/postgres_by_node.js", mode, *map(host.url, names)]


def says(client, command, wanted):
    """The program prints `what: found` for each check."""
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=300, env=ENVIRONMENT)
    expect(f"{client} ends", done.returncode and done.stderr, 0)
    said = dict(line.partition(": ")[::2] for line in done.stdout.splitlines())
    for what, value in wanted.items():
        expect(f"{client}, {what}", said.get(what), value)


@pytest.mark.needs("pgjdbc")
def test_pgjdbc(host):
    kinds = ("[1, true, -8, 300, 9007199254740993, 1.5, -0.1, -12345.060, grüß 'dich', [0, -1], 1999-12-31, 12:30:45, 2024-02-29T12:30:45.120, "
             '2024-02-29T12:30:45.120Z, [1, null, 3], [a b, , q"], {"k":1}, {"a":1,"b":["x"]}]')
    says("pgjdbc", java(host, "check", "jm1"), {
        "schemas": "archive,information_schema,pg_catalog,public", "tables": "sales=TABLE,large_sales=VIEW",
        "columns": "id=int4=NO,country=text=NO,amount=numeric=YES,t=timestamp=YES", "keys": "country=1", "foreign keys and indexes": "sales_pkey",
        "types": "true", "text": kinds, "binary": kinds, "result": "[numeric, 12, 3, _int4, json]", "parameters": "1", "timeout": has("57014"),
        "cursor": "500500"})


@pytest.mark.needs("node-postgres")
def test_node_postgres(host):
    says("node-postgres", node(host, "check", "jm1"), {
        "text": '[[1,true,-8,300,"9007199254740993",1.5,-0.1,"-12345.060","grüß \'dich\'",{"type":"Buffer","data":[0,255]},"1999-12-31T00:00:00.000Z",'
                '"12:30:45","2024-02-29T12:30:45.120Z","2024-02-29T12:30:45.120Z",[1,null,3],["a b","","q\\""],{"k":1},{"a":1,"b":["x"]}]]',
        "parameters": "[[1]]", "DE": '[["2"]]', "FR": '[["1"]]', "unknown": has("42P01"),
        "cursor": '[["3"],["4"]]'})


def test_tls(host):
    """On a cluster of its own, since all its JobManagers have TLS or none."""
    key, certificate, store = (f"{host.directory}/own.{ending}" for ending in ("key", "pem", "p12"))
    for command in (["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", "2", "-subj", "/CN=own", "-addext",
                     "subjectAltName=IP:127.0.0.1,DNS:localhost", "-addext", "basicConstraints=critical,CA:FALSE", "-keyout", key, "-out", certificate],
                    ["pkcs12", "-export", "-in", certificate, "-inkey", key, "-out", store, "-passout", "pass:of-the-store"]):
        subprocess.run(["openssl", *command], check=True, capture_output=True, timeout=60)
    keys = [f"security.ssl.rest.{key}" for key in ("enabled=true", f"keystore={store}", "keystore-password=of-the-store", f"truststore={certificate}")]
    own = PostgresCluster(host.binary, f"{host.directory}/tls", keys, cheap_hashes=False, job_managers=1, task_managers=1, slots=4)
    verified = f"{own.url('jm0')}?sslmode=verify-full&sslrootcert={certificate}"

    def answers(_):
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", own.ports["jm0"])):
            return True
    own.answers = answers
    try:
        own.start_all()
        create(own, "jm0", count=2)
        with connect(verified) as connection:
            expect("with TLS", (connection.pgconn.ssl_in_use, outcome(connection, SALES)), (True, COUNTS))
        with Wire(own.ports["jm0"]) as wire:
            expect("without TLS", wire.log_in, has("Refused", "28000"))
    finally:
        own.stop_all()


def line_of(read):
    return f"failed: {read}" if isinstance(read, Exception) else ",".join(f"{country}={n}" for country, n in read)


def psql_reads(host, *names):
    while True:
        said = host.psql("-At", "-F=", "-c", SALES, url=host.url(*names))
        # What psql says of a connection that is lost in the middle of a query has no code and no prefix.
        yield ",".join(said.split()) if re.fullmatch(r"(\w+=\d+\n)*", said) else f"failed: {said}"


@pytest.mark.nightly
@pytest.mark.needs("psql", "pgjdbc", "node-postgres")
def test_clients_during_failover(host):
    """Each client reads again and again, at the leader as long as that lives; one more reads at the standby. Then a row changes."""
    pytest.importorskip("asyncpg")
    pytest.importorskip("sqlalchemy")
    both, stop = ("jm0", "jm1"), threading.Event()
    readers = {"psycopg": map(line_of, psycopg_reads(host, *both)), "psycopg at the standby": map(line_of, psycopg_reads(host, "jm1")),
               "asyncpg": map(line_of, asyncpg_reads(host, *both)), "SQLAlchemy": map(line_of, sqlalchemy_reads(host, *both)),
               "psql": psql_reads(host, *both)}
    programs = {client: subprocess.Popen(command(host, "read", *both), stdout=subprocess.PIPE, text=True, env=ENVIRONMENT)
                for client, command in (("pgjdbc", java), ("node-postgres", node))}
    readers |= {client: map(str.strip, program.stdout) for client, program in programs.items()}
    seen = {client: [] for client in readers}

    def follow(client):
        for read in readers[client]:
            seen[client].append(read)
            if stop.wait(0 if client in programs else 0.05):
                return
    threads = [threading.Thread(target=follow, args=[client], daemon=True) for client in readers]
    try:
        for thread in threads:
            thread.start()
        host.until("all clients read", lambda: all(BEFORE in reads for reads in seen.values()), 120)
        host.kill("jm0")
        host.add_file("orders", "second", [{"id": 5, "country": "FR", "amount": 1, "t": "2024-01-03 00:00:00"}])
        host.until("all clients read the new row", lambda: all(AFTER in reads for reads in seen.values()), 120)
    finally:
        stop.set()
        for program in programs.values():
            program.kill()
            program.wait()
        for thread in threads:
            thread.join(60)
    for client, reads in seen.items():
        errors = [read for read in reads if read.startswith("failed: ")]
        expect(f"{client} fails at most once", errors if len(errors) > 1 else [], [])
        expect(f"{client} reads the old rows and then the new", [rows for rows, _ in itertools.groupby(it for it in reads if it not in errors)],
               [BEFORE, AFTER])
    host.start("jm0")
    host.until("the JobManager is back", lambda: host.answers("jm0"))
    expect("at the JobManager that came back", line_of(next(psycopg_reads(host, "jm0"))), AFTER)


@pytest.mark.nightly
def test_many_connections_and_rows(host):
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    port = host.ports["jm1"]
    print(f"the JobManager has had {host.memory('jm1')} MiB")
    with contextlib.ExitStack() as stack:
        wires, code = [], None
        try:
            while len(wires) < 1_100:
                wires.append(stack.enter_context(Wire(port)).log_in("see"))
        except Refused as refused:
            code = refused.args[0]
        expect("connections until one is refused", (1_000 <= len(wires) <= 1_024, code), (True, "53300"))
        for wire in wires:
            wire.send("SELECT n FROM sales WHERE country = 'FR'")
        expect("each of them reads", {wire.answer() for wire in wires}, {(1, None)})
        print(f"{len(wires)} connections: {host.memory('jm1')} MiB at most")

    def is_admitted():
        with Wire(port) as wire, contextlib.suppress(Refused):
            return wire.log_in()
    host.until("connections are taken again", is_admitted)
    many = "SELECT n, CAST(n AS VARCHAR) FROM many"
    with Wire(port) as wire, contextlib.ExitStack() as stack:
        expect("a table of many rows", wire.log_in().ask(numbers("many", 10_000_000)), (0, None))
        for _ in range(4):
            slow = stack.enter_context(Wire(port)).log_in()
            slow.send(many)
            slow.wait_for(b"D")
        began = time.monotonic()
        expect("many rows, while four readers stand still", wire.ask(many), (10_000_000, None))
        print(f"10,000,000 rows in {time.monotonic() - began:.0f} s, beside four readers that stand still: {host.memory('jm1')} MiB at most")
        expect("a slow reader goes on", slow.answer(), (9_999_999, None))
