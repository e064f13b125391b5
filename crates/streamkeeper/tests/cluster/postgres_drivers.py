"""The checks with Python's drivers: psycopg, asyncpg and SQLAlchemy. Each is imported where it is used, since it may be missing."""
import asyncio
import concurrent.futures
import datetime as dt
import json
from decimal import Decimal

from postgres_checks import KINDS, SALES, SLOW, expect, has

STAMP = dt.datetime.fromisoformat("2024-02-29 12:30:45.120")
VALUES = (1, True, -8, 300, 2**53 + 1, 1.5, -0.1, Decimal("-12345.060"), "grüß 'dich'", b"\0\xff", dt.date(1999, 12, 31), dt.time(12, 30, 45), STAMP,
          STAMP.replace(tzinfo=dt.UTC), [1, None, 3], ["a b", "", 'q"'], {"k": 1}, {"a": 1, "b": ["x"]})
ROWS = [VALUES, (2, *[None] * (len(VALUES) - 1))]
# The columns that a parameter can be compared with.
SCALARS = [(kind[0], value) for kind, value in zip(KINDS, VALUES, strict=True) if not isinstance(value, list | dict)]
COUNTS = [("DE", 2), ("FR", 1), ("US", 1)]


def connect(url, **options):
    import psycopg
    return psycopg.connect(url, **{"autocommit": True, "connect_timeout": 60, **options})


def outcome(connection, statement, *parameters, **options):
    """The rows, the tag of a command, or the SQLSTATE."""
    import psycopg
    try:
        cursor = connection.execute(statement, parameters or None, **options)
        return cursor.fetchall() if cursor.description else cursor.statusmessage
    except psycopg.Error as error:
        return error.sqlstate or str(error)


def by_psycopg(host):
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


def bad_days(host):
    with connect(host.url()) as connection, connect(host.url(user="see")) as seeing:
        for statement, code in [
            ("SELECT * FROM nowhere", "42P01"), ("SELECT nothing FROM sales", "42703"), ("SELECT FROM WHERE", "42601"), ("SELEC 1", "42601"),
            ("COPY sales TO STDOUT", "0A000"), ("UPDATE sales SET n = 0", "0A000"), ("DELETE FROM sales", "0A000"), ("SELECT 1 / 0", "22012"),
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


def as_grafana(host):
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


def by_asyncpg(host):
    import asyncpg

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


def engine_of(host, *names):
    import sqlalchemy
    return sqlalchemy.create_engine("postgresql+psycopg://", creator=lambda: connect(host.url(*names), autocommit=False))


def by_sqlalchemy(host):
    import sqlalchemy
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


def psycopg_reads(host, *names):
    """Each of these gives the rows of `SALES` again and again, or an error, after which it connects anew."""
    import psycopg
    while True:
        try:
            with connect(host.url(*names)) as connection:
                while True:
                    yield connection.execute(SALES).fetchall()
        except psycopg.Error as error:
            yield error


def asyncpg_reads(host, *names):
    import asyncpg
    loop = asyncio.new_event_loop()
    while True:
        try:
            connection = loop.run_until_complete(asyncpg.connect(host.url(*names)))
            try:
                while True:
                    yield loop.run_until_complete(connection.fetch(SALES))
            finally:
                connection.terminate()
        except (asyncpg.PostgresError, asyncpg.InterfaceError, OSError) as error:
            yield error


def sqlalchemy_reads(host, *names):
    import sqlalchemy
    engine = engine_of(host, *names)
    while True:
        try:
            with engine.connect() as connection:
                rows = connection.execute(sqlalchemy.text(SALES)).all()
            yield rows
        except sqlalchemy.exc.DBAPIError as error:
            yield error
