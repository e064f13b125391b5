"""The JDBC connector against PostgreSQL: scans, upserts, lookups, pushdown, TLS and failover. psql verifies the results."""

import os
import pwd
import subprocess
import tempfile
import time

import pytest

from harness.checks import check, is_listening, until
from harness.jobs.jdbc import ROWS, TYPES, JdbcRunner, changes, counted, lookup_script, survives_read_only, survives_restarts
from server import free_port


@pytest.fixture(scope="module")
def runner(binary, postgres):
    postgres.ask("CREATE TABLE many AS SELECT n AS id, n % 7 AS k FROM generate_series(-5, 20000) AS n UNION ALL SELECT NULL, 9")
    postgres.ask("CREATE COLLATION ci (provider = icu, locale = 'und-u-ks-level2', deterministic = false)")
    return JdbcRunner(binary, postgres)


def test_scans_upserts_and_lookups(runner):
    ask = runner.database.ask
    ask("CREATE TABLE kinds (id bigint, name text, ok boolean, d date, t time, ts timestamp, tz timestamptz, n numeric(10, 2), f double precision, b bytea)")
    kinds = runner.table("kinds", TYPES)
    runner.stored(kinds + f"INSERT INTO kinds VALUES {ROWS};", "SELECT * FROM kinds ORDER BY id",
                ['1,a,"b",t,2024-02-29,10:00:00,2024-02-29 10:00:00.123,1970-01-01 00:00:00+00,12.34,0.1,\\x00ff', "2,,f,,,,,-0.50,-1e+300,"])
    runner.rows(kinds + "SELECT id, name, ok, d, t, ts, tz, n, f FROM kinds WHERE b IS NOT NULL;",
              ['1,"a,""b""",true,2024-02-29,10:00:00,"2024-02-29 10:00:00.123","1970-01-01 00:00:00Z",12.34,0.1'])
    # In parts, each row once, those outside of the bounds too.
    parts = {"scan__partition__column": "id", "scan__partition__num": "5", "scan__partition__lower_bound": "0", "scan__partition__upper_bound": "10000"}
    many = runner.table("many", "id BIGINT, k INT", **parts)
    runner.rows("SET 'parallelism.default' = '2';" + many + "SELECT COUNT(*), COUNT(DISTINCT id), SUM(id) FROM many;", ["20007,20006,200009985"])
    runner.rows(many + "SELECT COUNT(*) FROM many;", ["20007"])
    # Updates and deletions by key.
    ask("CREATE TABLE sums (k text PRIMARY KEY, total bigint, note text DEFAULT 'kept')")
    sums = runner.table("sums", "k STRING, total BIGINT, PRIMARY KEY (k) NOT ENFORCED", sink__buffer_flush__max_rows="3")
    query = "SELECT k, SUM(v) FROM (VALUES ('a', 1), ('b', 5), ('a', 2), ('c', 1), ('b', 9)) AS t (k, v) GROUP BY k HAVING SUM(v) < 10;"
    runner.stored(sums + "INSERT INTO sums " + query, "SELECT * FROM sums ORDER BY k", ["a,3,kept", "c,1,kept"])
    runner.stored(sums + "INSERT INTO sums VALUES ('a', 7), ('d', 8), ('a', 8);", "SELECT * FROM sums ORDER BY k", ["a,8,kept", "c,1,kept", "d,8,kept"])
    # Lookups, by asking and by a copy. A key has a quote.
    ask("CREATE TABLE places (shop int, code text, since timestamptz, name text, PRIMARY KEY (shop, code))")
    ask("INSERT INTO places SELECT n % 5, chr(39) || n, to_timestamp(n), 'n' || n FROM generate_series(1, 20000) AS n")
    made = "CREATE TABLE made (n BIGINT, p AS PROCTIME()) WITH ('connector' = 'datagen', 'number-of-rows' = '5000', " \
        "'fields.n.kind' = 'sequence', 'fields.n.start' = '15001', 'fields.n.end' = '20000');\n"
    join = "SELECT COUNT(*), MIN(s.name), MAX(s.since) FROM (SELECT p, CAST(MOD(n, 5) AS INT) AS shop, CHR(39) || CAST(n AS STRING) AS code FROM made) AS m " \
        "JOIN places FOR SYSTEM_TIME AS OF m.p AS s ON m.shop = s.shop AND m.code = s.code;"
    for cache in [{}, {"lookup__cache": "FULL"}, {"lookup__cache": "PARTIAL", "lookup__partial_cache__max_rows": "10"}]:
        places = runner.table("places", "shop INT, code STRING, since TIMESTAMP_LTZ(3), name STRING", **cache)
        runner.rows(places + made + join, ['5000,n15001,"1970-01-01 05:33:20Z"'])
    values = "(SELECT k, PROCTIME() AS p FROM (VALUES ('a'), ('x')) AS t (k)) AS v"
    join = f"SELECT v.k, s.total FROM {values} LEFT JOIN sums FOR SYSTEM_TIME AS OF v.p AS s ON v.k = s.k;"
    runner.rows(sums + join, ["a,8", "x,"])
    # Mistakes.
    runner.fails(runner.table("nowhere", "id BIGINT") + "SELECT * FROM nowhere;", 'relation "nowhere" does not exist')
    ask("CREATE TABLE strict (id bigint PRIMARY KEY, name text NOT NULL)")
    strict = runner.table("strict", "id BIGINT, name STRING, PRIMARY KEY (id) NOT ENFORCED")
    runner.fails(strict + "INSERT INTO strict VALUES (1, CAST(NULL AS STRING));", 'null value in column "name"')
    runner.fails("CREATE TABLE t (a INT) WITH ('connector' = 'jdbc', 'url' = 'jdbc:oracle://h/d', 'table-name' = 't'); SELECT * FROM t;", "or the same with mysql")


def test_defaults_have_the_servers_zone_and_values_do_not(runner):
    ask = runner.database.ask
    ask("CREATE TABLE zoned (a timestamptz, b timestamptz, c timestamptz, d timestamptz[], e timestamp, zone text DEFAULT current_setting('TimeZone'))")
    ask("ALTER ROLE ALL SET TimeZone = 'Asia/Shanghai'")
    try:
        table = runner.table("zoned", "a TIMESTAMP(0), b DATE, c STRING, d ARRAY<TIMESTAMP(0)>, e TIMESTAMP_LTZ(3)")
        epoch = "TIMESTAMP '1970-01-01 00:00:00'"
        seconds = ", ".join(f"extract(epoch FROM {column})::int" for column in ("a", "b", "c", "d[1]", "e"))
        runner.stored(f"{table} INSERT INTO zoned VALUES ({epoch}, DATE '1970-01-01', '1970-01-01 00:00', ARRAY[{epoch}], TO_TIMESTAMP_LTZ(0, 3));",
                      f"SELECT {seconds}, zone FROM zoned", ["0,0,0,0,0,Asia/Shanghai"])
    finally:
        ask("ALTER ROLE ALL RESET TimeZone")


def test_values_are_escaped(runner):
    """What is in a value is never syntax, and no row is lost by it."""
    ask = runner.database.ask
    texts = ["a", "\\.", "b", "\\N", "", '"', "x\n\\.\ny", "\t,(){}\\", "'"]
    rows = ", ".join(f"('{text.replace(chr(39), chr(39) * 2)}')" for text in texts)
    ask("CREATE TABLE lines (t text); CREATE TABLE seen (t text PRIMARY KEY)")
    for table, key in [("lines", ""), ("seen", ", PRIMARY KEY (t) NOT ENFORCED")]:
        runner.stored(runner.table(table, f"t STRING{key}") + f"INSERT INTO {table} VALUES {rows};",
                    f"SELECT string_agg(encode(convert_to(t, 'UTF8'), 'hex'), ' ' ORDER BY t COLLATE \"C\") FROM {table}",
                    [" ".join(text.encode().hex() for text in sorted(texts))])
    # A trigger that puts rows elsewhere, as old partitions have it, is no loss.
    ask("CREATE TABLE parted (id int); CREATE TABLE part () INHERITS (parted); CREATE FUNCTION route() RETURNS trigger LANGUAGE plpgsql AS "
        "$$ BEGIN INSERT INTO part VALUES (NEW.*); RETURN NULL; END $$; CREATE TRIGGER t BEFORE INSERT ON parted FOR EACH ROW EXECUTE FUNCTION route()")
    runner.stored(runner.table("parted", "id INT") + "INSERT INTO parted VALUES (1), (2);", "SELECT COUNT(*) FROM part", ["2"])


def test_arrays(runner: JdbcRunner) -> None:
    """Arrays of each element type are read and written back unchanged, including NULL and empty ones."""
    columns = {"i int": "INT", "t text": "STRING", "b boolean": "BOOLEAN", "y bytea": "BYTES", "n numeric(5, 2)": "DECIMAL(5, 2)",
               "z timestamptz(3)": "TIMESTAMP_LTZ(3)", "d date": "DATE"}
    stored = ", ".join(f"{column}[]" for column in columns)
    runner.database.ask(
        f"CREATE TABLE arrays (id int PRIMARY KEY, {stored}); CREATE TABLE appended (LIKE arrays); CREATE TABLE upserted (LIKE arrays INCLUDING ALL); "
        "INSERT INTO arrays VALUES (1, '{4,NULL,-5}', ARRAY['a, b', '', NULL, 'NULL', E'\"{\\\\}\\n\\t'], '{t,f}', ARRAY['\\x00ff'::bytea], '{1.25}', "
        "'{2026-01-01 10:00:00.5+02}', '{2024-02-29}'), (2, '{}', '{}', '{}', '{}', '{}', '{}', '{}'); INSERT INTO arrays (id) VALUES (3)")
    declared = "id INT, " + ", ".join(f"{column[0]} ARRAY<{kind}>" for column, kind in columns.items())
    source = runner.table("arrays", declared)
    for sink, key in [("appended", ""), ("upserted", ", PRIMARY KEY (id) NOT ENFORCED")]:
        runner.stored(source + runner.table(sink, declared + key) + f"INSERT INTO {sink} SELECT * FROM arrays;",
                      f"SELECT COUNT(*) FROM (TABLE arrays INTERSECT TABLE {sink}) AS same", ["3"])
    runner.database.ask("CREATE TABLE found (k int, n int)")
    lookup = "INSERT INTO found SELECT k, CARDINALITY(a.t) FROM (SELECT k, PROCTIME() AS p FROM (VALUES (1), (2)) AS v (k)) AS v " \
        "JOIN arrays FOR SYSTEM_TIME AS OF v.p AS a ON a.id = v.k;"
    runner.stored(source + runner.table("found", "k INT, n INT") + lookup, "SELECT * FROM found ORDER BY k", ["1,5", "2,0"])


def test_key_with_a_quoted_name_is_not_merged(runner):
    runner.database.ask('CREATE TABLE people (n int, "K ""k" text COLLATE ci PRIMARY KEY)')
    people = runner.table("people", '`K "k` STRING, n INT, PRIMARY KEY (`K "k`) NOT ENFORCED')
    runner.stored(people + changes(runner, 'K \\"k', "+X", "-x", "+Y", "-Y", "+y"), "SELECT * FROM people ORDER BY n", ["1,X", "5,y"])
    runner.fails(people + "INSERT INTO people VALUES ('x', 6);", "only in case")


def test_partial_insert(runner):
    """An INSERT that names some columns leaves the others alone."""
    ask = runner.database.ask
    ask("CREATE TABLE customers (id int PRIMARY KEY, name varchar(20), city varchar(20) DEFAULT 'Rome')")
    ask("INSERT INTO customers VALUES (1, 'Ann', 'Oslo')")
    customers = runner.table("customers", "id INT, name STRING, city STRING, PRIMARY KEY (id) NOT ENFORCED")
    runner.stored(customers + "INSERT INTO customers (name, id) VALUES ('Anna', 1), ('Bob', 2);", "SELECT * FROM customers ORDER BY id", ["1,Anna,Oslo", "2,Bob,Rome"])


def test_unusual_tables(runner):
    """A table that is called as a type, with texts for truth values; and one with a column that takes no NULL by its domain."""
    ask = runner.database.ask
    ask("CREATE TABLE date (k int PRIMARY KEY, ok text)")
    dates = runner.table("dates", "k INT, ok BOOLEAN, PRIMARY KEY (k) NOT ENFORCED", table_name="date")
    runner.stored(dates + "INSERT INTO dates VALUES (1, TRUE), (2, FALSE);", "SELECT * FROM date ORDER BY k", ["1,true", "2,false"])
    runner.rows(dates + "SELECT * FROM dates;", ["1,true", "2,false"])
    ask("CREATE DOMAIN mail AS text NOT NULL; CREATE TABLE accounts (k text PRIMARY KEY, n int, m mail DEFAULT 'a@b')")
    accounts = runner.table("accounts", "k STRING, n INT, m STRING, PRIMARY KEY (k) NOT ENFORCED")
    script = changes(runner, "k", "+X", "-X", "+Y", "+it's", "+Y").replace("INTO people SELECT *", "INTO accounts (k, n) SELECT k, n")
    runner.stored(accounts + script, "SELECT * FROM accounts ORDER BY n", ["it's,4,a@b", "Y,5,a@b"])


def test_insert_without_copy(runner):
    """Rows are added where PostgreSQL takes no COPY: to a view, and to a table with policies."""
    ask = runner.database.ask
    ask("CREATE TABLE entries (id int, v text DEFAULT 'none', n int); CREATE VIEW entered AS SELECT v, id FROM entries; CREATE ROLE clerk LOGIN; "
        "GRANT SELECT, INSERT ON entries TO clerk; ALTER TABLE entries ENABLE ROW LEVEL SECURITY; CREATE POLICY small ON entries TO clerk USING (id < 10)")
    values = "VALUES (1, 'it''s'), (1, CAST(NULL AS STRING)), (2, 'a \\ \"b\"')"
    for name, options in [("entered", {}), ("entries", {"username": "clerk"})]:
        table = runner.table(name, "id INT, v STRING", **options)
        runner.stored(table + f"INSERT INTO {name} {values};", "SELECT id, v FROM entries ORDER BY id, v", ["1,it's", "1,", '2,a \\ "b"'])
        ask("DELETE FROM entries")
    table = runner.table("entries", "id INT, v STRING", username="clerk")
    runner.fails(table + "INSERT INTO entries VALUES (10, 'a');", "row-level security policy")


@pytest.mark.needs("pgbouncer")
def test_pgbouncer(runner):
    """Behind PgBouncer each transaction may be on another connection of the server."""
    database, port = runner.database, free_port()
    with open(f"{database.directory}/bouncer.ini", "w") as file:
        file.write(f"[databases]\n* = host=127.0.0.1 port={database.port} user=postgres\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n"
                   "unix_socket_dir =\nauth_type = any\npool_mode = transaction\ndefault_pool_size = 3\n")
    user = {"user": "postgres", "group": "postgres"} if os.getuid() == 0 else {}
    bouncer = subprocess.Popen(["pgbouncer", "-q", file.name], stderr=subprocess.DEVNULL, cwd="/", **user)

    try:
        until("PgBouncer listens", lambda: is_listening(port))
        url = f"jdbc:postgresql://127.0.0.1:{port}/postgres"
        database.ask("CREATE TABLE pooled (id int PRIMARY KEY, n int); CREATE TABLE added (id int)")
        keyed = runner.table("pooled", "id INT, n INT, PRIMARY KEY (id) NOT ENFORCED", url=url, sink__buffer_flush__max_rows="100")
        rows = "SELECT CAST(id AS INT), CAST(id AS INT) FROM g;"
        numbers = "CREATE TABLE g (id BIGINT) WITH ('connector' = 'datagen', 'number-of-rows' = '5000', 'fields.id.kind' = 'sequence', " \
            "'fields.id.start' = '1', 'fields.id.end' = '5000', 'rows-per-second' = '1000000');\nSET 'parallelism.default' = '4';\n"
        for _ in range(2):
            runner.stored(keyed + numbers + "INSERT INTO pooled " + rows, "SELECT COUNT(*), SUM(n) FROM pooled", ["5000,12502500"])
        added = runner.table("added", "id INT", url=url)
        runner.stored(added + numbers + "INSERT INTO added SELECT CAST(id AS INT) FROM g;", "SELECT COUNT(*) FROM added", ["5000"])
        runner.rows(keyed + "SELECT n FROM pooled WHERE id = 17;", ["17"])
        runner.rows(keyed + "SELECT COUNT(*) FROM pooled;", ["5000"])
        looked_up = "SELECT t.id, p.n FROM (SELECT id, PROCTIME() AS at FROM (VALUES (3), (7000)) AS v (id)) AS t " \
            "LEFT JOIN pooled FOR SYSTEM_TIME AS OF t.at AS p ON t.id = p.id;"
        runner.rows(keyed + looked_up, ["3,3", "7000,"])
    finally:
        bouncer.kill()
        bouncer.wait()


def test_errors_name_the_row(runner):
    """Who has to mend a row is told which."""
    ask = runner.database.ask
    ask("CREATE TABLE short (id int, v varchar(5)); CREATE TABLE keyed (id int PRIMARY KEY, v varchar(5) CHECK (v <> 'bad'))")
    for name, key in [("short", ""), ("keyed", ", PRIMARY KEY (id) NOT ENFORCED")]:
        table = runner.table(name, f"id INT, v STRING{key}")
        runner.fails(table + f"INSERT INTO {name} VALUES (1, 'a'), (7, 'Annabel');", "value too long for type character varying(5)", "column v", "(id, v) = (7, Annabel)")
        runner.fails(table + f"INSERT INTO {name} VALUES (1, 'a'), (8, U&'b\\0000');", "column `v` contains the character U+0000", "(id, v) = (8, b\\0)", "REPLACE(v, ")
    runner.fails(table + "INSERT INTO keyed VALUES (9, 'bad');", "keyed_v_check", "(9, bad)")
    # Without the right to make temporary tables.
    ask("REVOKE TEMP ON DATABASE postgres FROM PUBLIC; CREATE ROLE writer LOGIN; GRANT SELECT, INSERT, UPDATE, DELETE ON keyed TO writer")
    runner.stored(runner.table("keyed", "id INT, v STRING, PRIMARY KEY (id) NOT ENFORCED", username="writer") + "INSERT INTO keyed VALUES (1, 'a'), (2, 'b');",
                "SELECT * FROM keyed ORDER BY id", ["1,a", "2,b"])


def test_lookup_key_comparison(runner):
    """Keys are compared as the database compares them, and one that cannot be there is no mistake."""
    ask = runner.database.ask
    ask("CREATE TABLE sought (n int, ci text COLLATE ci, c char(5), v varchar(3), d numeric(5, 1), i int, u uuid)")
    ask("INSERT INTO sought SELECT n, 'Key' || n, 'c' || n, 'v' || n, n + 0.1, n, ('00000000-0000-0000-0000-00000000000' || n)::uuid FROM generate_series(1, 3) AS n")
    for column, declared, keys, expected in [
            ("ci", "STRING", ["'KEY1'", "'key1'", "'Key2'", "U&'\\0000'"], ["KEY1,1", "key1,1", "Key2,2", '"\0",']),
            ("c", "STRING", ["'c1'", "'c1  '", "'c12345'"], ["c1,1", '"c1  ",1', "c12345,"]),
            ("v", "STRING", ["'v1'", "'v12345'"], ["v1,1", "v12345,"]),
            ("d", "DECIMAL(10, 2)", ["1.10", "1.12"], ["1.1,1", "1.12,"]),
            ("i", "BIGINT", ["2", "99999999999"], ["2,2", "99999999999,"]),
            ("u", "STRING", ["'00000000-0000-0000-0000-000000000003'", "'no'"], ['"00000000-0000-0000-0000-000000000003",3', "no,"])]:
        runner.rows(lookup_script(runner, runner.table("sought", f"n INT, {column} {declared}"), column, keys), expected)
    # The old name of a cache; and a condition that the database is not asked for leaves each key its rows.
    older = runner.table("sought", "n INT, ci STRING", lookup__cache__max_rows="10", lookup__cache__ttl="1 min")
    runner.rows(lookup_script(runner, older, "ci", ["'KEY1'", "'kEY2'", "'KEY3'"], " AND MOD(s.n, 2) = 1"), ["KEY1,1", "kEY2,", "KEY3,3"])


def test_infinite_and_extreme_times(runner):
    """Times and amounts of which others have no idea."""
    ask = runner.database.ask
    ask("CREATE TABLE ends (id int PRIMARY KEY, tz timestamptz, ts timestamp, d date, t time, m money)")
    ask("INSERT INTO ends VALUES (1, 'infinity', 'infinity', 'infinity', '24:00', '-$1,234.50'), (2, '-infinity', '-infinity', '-infinity', '00:00', '5'), "
        "(3, '0044-03-15 BC', '0044-03-15 BC', '0044-03-15 BC', '10:00', NULL), (4, '2024-02-29 10:00:00.123456+02', '12345-01-01', '12345-01-01', NULL, NULL)")
    columns = "id INT, tz TIMESTAMP_LTZ(3), ts TIMESTAMP(3), d DATE, t TIME, m DECIMAL(10, 2), PRIMARY KEY (id) NOT ENFORCED"
    runner.rows(runner.table("ends", columns, scan__infinity__mode="LIMIT") + "SELECT * FROM ends;",
              ['1,"9999-12-31 23:59:59.999Z","9999-12-31 23:59:59.999",9999-12-31,23:59:59.999,-1234.5',
               '2,"0001-01-01 00:00:00Z","0001-01-01 00:00:00",0001-01-01,00:00:00,5',
               '3,"-0043-03-15 00:00:00Z","-0043-03-15 00:00:00",-0043-03-15,10:00:00,',
               '4,"2024-02-29 08:00:00.123Z","+12345-01-01 00:00:00","+12345-01-01",,'])
    runner.rows(runner.table("ends", columns, scan__infinity__mode="NULL") + "SELECT id, tz, ts, d FROM ends WHERE id < 3;", ["1,,,", "2,,,"])
    runner.fails(runner.table("ends", columns) + "SELECT id, d FROM ends WHERE id = 1;", "column `d`: 'infinity'", "the row is 1,infinity")


def test_filter_and_limit_pushdown(runner):
    """The database sends what a query wants, and gives all of it, whatever its types and its order are."""
    ask = runner.database.ask
    ask("CREATE TYPE mood AS ENUM ('sad', 'ok')")
    ask("CREATE TABLE facts (id bigint PRIMARY KEY, n numeric(12, 4), f double precision, ok boolean, d date, ts timestamp, tz timestamptz, name varchar(20), "
        "code char(5), u uuid, e mood, number text)")
    ask("INSERT INTO facts SELECT n, n / 100.0, n / 10.0, n % 2 = 0, date '2020-01-01' + n, timestamp '2020-01-01' + n * interval '1.0004 s', "
        "timestamptz '2020-01-01 00:00+00' + n * interval '1 h', 'n' || n % 100, n % 10, lpad(n::text, 32, '0')::uuid, "
        "CASE n % 2 WHEN 0 THEN 'ok' ELSE 'sad' END::mood, '0' || n FROM generate_series(1, 3000) AS n")
    ask("INSERT INTO facts (id, d, ts, f) VALUES (9000, 'infinity', 'infinity', 'NaN')")
    ask("CREATE SEQUENCE sent")
    ask("CREATE VIEW watched AS SELECT *, nextval('sent') AS s FROM facts")
    columns = "id BIGINT, n DECIMAL(10, 2), f DOUBLE, ok BOOLEAN, d DATE, ts TIMESTAMP(3), tz TIMESTAMP_LTZ(3), name STRING, code STRING, u STRING, e STRING, " \
        "number INT, s BIGINT"
    watched = runner.table("watched", columns, scan__infinity__mode="LIMIT")
    last = 1
    for condition, count, most in [
            ("id = 17", 1, 1), ("id < 5 AND id >= 2", 3, 4), ("17 = id", 1, 1), ("n = 1.00", 1, 3), ("n > 29.99", 1, 3), ("f = 0.5", 1, 1), ("f >= 299.9", 2, 3),
            ("d = DATE '2020-01-08'", 1, 1), ("d > DATE '9999-12-30'", 1, 1), ("d = DATE '9999-12-31'", 1, 3001), ("ts = TIMESTAMP '2020-01-01 00:00:03.001'", 1, 1),
            ("ts <= TIMESTAMP '2020-01-01 00:00:03.001'", 3, 3), ("tz < TO_TIMESTAMP_LTZ(1577847600000, 3)", 2, 3), ("name = 'n7'", 30, 30), ("name > 'n98'", 30, 3001),
            ("code = '7    '", 300, 300), ("u = '00000000-0000-0000-0000-000000000017'", 1, 1), ("u = 'no uuid'", 0, 0), ("e = 'ok'", 1500, 1500), ("e = 'glad'", 0, 0),
            ("number = 17", 1, 3001), ("ok AND id < 11", 5, 11)]:
        runner.rows(watched + f"SELECT COUNT(*) FROM (SELECT id, s FROM watched WHERE {condition}) WHERE s > 0;", [str(count)] if count else [])
        now = int(ask("SELECT last_value FROM sent")[0])
        # A sequence begins with 1, whether that was given out or not.
        check(now - last <= most, f"for WHERE {condition} the database had to send {now - last} rows, and not {most}")
        last = now
    runner.rows(watched + "SELECT s > 0 FROM watched LIMIT 3;", ["true"] * 3)
    now = int(ask("SELECT last_value FROM sent")[0])
    check(now - last <= 3, f"for LIMIT 3 the database had to send {now - last} rows")
    # Tables of which a user sees some rows.
    ask("CREATE ROLE carl LOGIN")
    ask("ALTER TABLE facts ENABLE ROW LEVEL SECURITY")
    ask("CREATE POLICY some_rows ON facts TO carl USING (id <= 10)")
    ask("GRANT SELECT ON facts TO carl")
    runner.rows(runner.table("facts", "id BIGINT", username="carl") + "SELECT COUNT(*) FROM facts;", ["10"])


def test_partitioned_scan_is_consistent(runner):
    """All parts of a table are of the same moment, though it has no key and rows move from one part to another."""
    ask = runner.database.ask
    ask("CREATE TABLE moving (place int, n int)")
    ask("INSERT INTO moving SELECT n % 100, 1 FROM generate_series(1, 100000) AS n")
    move = "DO $$ BEGIN FOR i IN 1..2000 LOOP UPDATE moving SET place = (place + 37) % 100 WHERE place = i % 100; COMMIT; END LOOP; END $$"
    with subprocess.Popen(runner.database.psql(move), stdout=subprocess.DEVNULL) as mover:
        parts = {"scan__partition__column": "place", "scan__partition__num": "20", "scan__partition__lower_bound": "0", "scan__partition__upper_bound": "99"}
        runner.rows(runner.table("moving", "place INT, n INT", **parts) + "SELECT COUNT(*), SUM(n) FROM moving;", ["100000,100000"])
        check(mover.poll() is None, "nothing has moved while the table was read: let it move for longer")
        mover.kill()
    # The server goes on without its client.
    ask("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE query LIKE 'DO %'")
    # A backend ends some time after its client.
    open_transactions = "SELECT COUNT(*) FROM pg_stat_activity WHERE starts_with(application_name, 'streamkeeper') AND state = 'idle in transaction'"
    until("no transaction is left", lambda: ask(open_transactions) == ["0"])


def test_scan_resumes_after_restart(runner):
    """Rows that are deleted while a table is read take no others with them, though the job starts again in between."""
    ask = runner.database.ask
    ask("CREATE TABLE read (id bigint PRIMARY KEY, v int); INSERT INTO read SELECT n, 1 FROM generate_series(1, 300000) AS n; "
        "CREATE TABLE written (v int, id bigint PRIMARY KEY)")
    ask("CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.1); RETURN NULL; END'; "
        "CREATE TRIGGER pause AFTER INSERT ON written EXECUTE FUNCTION pause()")
    keys = "SET 'execution.checkpointing.interval' = '100 ms'; SET 'restart-strategy.type' = 'fixed-delay'; " \
        "SET 'restart-strategy.fixed-delay.attempts' = '100'; SET 'restart-strategy.fixed-delay.delay' = '200 ms';"
    columns = "id BIGINT, v INT, PRIMARY KEY (id) NOT ENFORCED"
    script = keys + runner.table("read", columns).replace("TABLE read", "TABLE source") + runner.table("written", columns, sink__max_retries="0") \
        + "INSERT INTO written SELECT id, v FROM source;"
    with subprocess.Popen([runner.binary, "sql", "--quiet", "-e", script]) as job:
        try:
            end = time.monotonic() + 30
            while int(ask("SELECT COUNT(*) FROM written")[0]) < 50000:
                check(time.monotonic() < end and job.poll() is None, "no rows are written")
                time.sleep(0.05)
            ask("DELETE FROM read WHERE id <= 20000")
            ask("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE starts_with(application_name, 'streamkeeper')")
            check(int(ask("SELECT COUNT(*) FROM written")[0]) < 250000, "the table was read before the job had to start again")
            check(job.wait(60) == 0, "the job failed")
        finally:
            job.kill()
    check(ask("SELECT COUNT(*) FROM (SELECT id FROM read EXCEPT SELECT id FROM written) AS lost") == ["0"], "rows were never read")


def test_tls(runner):
    """Whom the client trusts, and whom the server."""
    directory = runner.database.directory

    def openssl(*arguments):
        subprocess.run(["openssl", *arguments], check=True, capture_output=True, cwd=directory)

    for name, of in [("server", "localhost"), ("other", "other")]:
        openssl("req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", f"{name}.key", "-out", f"{name}.crt", "-subj", f"/CN={of}",
                "-addext", f"subjectAltName=DNS:{of}", "-days", "2")
    openssl("req", "-newkey", "rsa:2048", "-nodes", "-keyout", "carol.key", "-out", "carol.csr", "-subj", "/CN=carol")
    openssl("x509", "-req", "-in", "carol.csr", "-CA", "server.crt", "-CAkey", "server.key", "-CAcreateserial", "-out", "carol.crt", "-days", "2")
    if os.getuid() == 0:
        for name in ["server.key", "server.crt"]:
            os.chown(f"{directory}/{name}", *pwd.getpwnam("postgres")[2:4])
    runner.database.ask("CREATE USER carol SUPERUSER")
    with open(f"{directory}/data/pg_hba.conf", "r+") as rules:
        text = rules.read()
        rules.seek(0)
        rules.write("hostssl all carol all cert\nhostnossl all carol all reject\n" + text)
    for setting, file in [("ssl_cert_file", "server.crt"), ("ssl_key_file", "server.key"), ("ssl_ca_file", "server.crt")]:
        runner.database.ask(f"ALTER SYSTEM SET {setting} = '{directory}/{file}'")
    runner.database.ask("ALTER SYSTEM SET ssl = on")
    runner.database.control("pg_ctl", "reload")
    time.sleep(0.5)
    runner.database.ask("CREATE VIEW secured AS SELECT ssl AS s FROM pg_stat_ssl WHERE pid = pg_backend_pid()")

    def seen(host, parameters, **options):
        url = f"jdbc:postgresql://{host}:{runner.database.port}/postgres?{parameters}"
        return runner.table("secured", "s BOOLEAN", url=url, **options) + "SELECT s FROM secured;"

    trusted = f"sslrootcert={directory}/server.crt"
    runner.rows(seen("127.0.0.1", ""), ["true"])
    runner.rows(seen("127.0.0.1", "sslmode=disable"), ["false"])
    runner.rows(seen("127.0.0.1", "sslmode=require"), ["true"])
    runner.rows(seen("localhost", f"sslmode=verify-full&{trusted}"), ["true"])
    runner.rows(seen("127.0.0.1", f"sslmode=verify-ca&{trusted}"), ["true"])
    runner.fails(seen("127.0.0.1", f"sslmode=verify-full&{trusted}"), "TLS handshake with 127.0.0.1 failed", "the certificate is for")
    runner.fails(seen("localhost", f"sslmode=verify-ca&sslrootcert={directory}/other.crt"), "TLS handshake with localhost failed")
    own = f"&sslcert={directory}/carol.crt&sslkey={directory}/carol.key"
    runner.rows(seen("localhost", f"sslmode=verify-full&{trusted}{own}", username="carol"), ["true"])
    runner.fails(seen("localhost", f"sslmode=verify-full&{trusted}", username="carol"), "certificate")


def test_server_restarts(runner):
    survives_restarts(runner)


def test_read_only_period(runner):
    survives_read_only(runner, ["ALTER SYSTEM SET default_transaction_read_only = {}", "SELECT pg_reload_conf()"])


def test_failover(runner):
    """A standby takes the place of the server. Before that no row is written to it, though it is named first."""
    standby = runner.database.standby(tempfile.mkdtemp(prefix="standby-", dir=runner.database.directory))
    url = f"jdbc:postgresql://127.0.0.1:{standby.port},127.0.0.1:{runner.database.port}/postgres"
    try:
        runner.rows(runner.table("many", "id BIGINT", url=url + "?targetServerType=secondary") + "SELECT COUNT(*) FROM many;", ["20007"])

        def hurt():
            """a standby has been promoted"""
            runner.database.stop()
            time.sleep(1)
            standby.control("pg_ctl", "-w", "promote")
            return standby

        counted(runner, hurt, url=url + "?targetServerType=primary")
    finally:
        standby.stop()
    runner.database.start()
