"""The JDBC connector against MariaDB: types, scans, upserts, lookups, pushdown and TLS. MariaDB's shell verifies the results."""

from __future__ import annotations

import subprocess
import time

import pytest

from harness.jobs.jdbc import ROWS, TYPES, JdbcRunner, changes, lookup_script, survives_read_only, survives_restarts


@pytest.fixture(scope="module")
def runner(binary, mariadb):
    mariadb.ask("CREATE DATABASE shop CHARACTER SET utf8mb4; CREATE USER al@'127.0.0.1' IDENTIFIED BY 'secret'; "
                "GRANT ALL ON shop.* TO al@'127.0.0.1'", "mysql")
    return JdbcRunner(binary, mariadb, password="secret")


def test_types(runner):
    """Those of Flink, and those that only MySQL has."""
    ask = runner.database.ask
    ask("CREATE TABLE kinds (id bigint, name text, ok boolean, d date, t time(3), ts datetime(3), tz timestamp(3) NULL, n decimal(10, 2), f double, b blob)")
    kinds = runner.table("kinds", TYPES)
    # The first moment that MySQL knows is a second later.
    values = ROWS.replace("TO_TIMESTAMP_LTZ(0,", "TO_TIMESTAMP_LTZ(1500,")
    runner.stored(kinds + f"INSERT INTO kinds VALUES {values};", "SELECT id, name, ok, d, t, ts, UNIX_TIMESTAMP(tz), n, f, HEX(b) FROM kinds ORDER BY id",
                ['1,a,"b",1,2024-02-29,10:00:00.000,2024-02-29 10:00:00.123,1.500,12.34,0.1,00FF', "2,,0,NULL,NULL,NULL,NULL,-0.50,-1e300,NULL"])
    runner.rows(kinds + "SELECT * FROM kinds;",
              ['1,"a,""b""",true,2024-02-29,10:00:00,"2024-02-29 10:00:00.123","1970-01-01 00:00:01.5Z",12.34,0.1,AP8=', '2,"",false,,,,,-0.5,-1.0E300,'])
    ask("""CREATE TABLE own (id int PRIMARY KEY, yes tinyint(1), small tinyint unsigned, medium mediumint unsigned, wide int unsigned, huge bigint unsigned,
        flag bit(1), flags bit(16), exact float, born year, doc json, kind enum('a', 'b'), words varchar(99) CHARACTER SET latin1)""")
    ask("INSERT INTO own VALUES (1, 1, 255, 16777215, 4294967295, 18446744073709551615, 1, 513, 1/3, 1999, '{\"a\": [1]}', 'b', 'Zürich'), "
        "(2, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL)")
    columns = "id INT, yes BOOLEAN, small SMALLINT, medium INT, wide BIGINT, huge DECIMAL(20, 0), flag BOOLEAN, flags INT, exact FLOAT, born INT, " \
        "doc STRING, kind STRING, words STRING, PRIMARY KEY (id) NOT ENFORCED"
    own = runner.table("own", columns)
    row = '1,true,255,16777215,4294967295,18446744073709551615,true,513,0.33333334,1999,"{""a"": [1]}",b,Zürich'
    runner.rows(own + "SELECT * FROM own;", [row, "2" + "," * 12])
    # What was read can be written.
    runner.stored(own + "INSERT INTO own SELECT 3, yes, small, medium, wide, huge, flag, flags, exact, born, doc, kind, words FROM own WHERE id = 1;",
                "SELECT COUNT(*) FROM own AS a JOIN own AS b ON a.id = 1 AND b.id = 3 AND (a.yes, a.small, a.medium, a.wide, a.huge, a.flag, a.flags, a.exact, "
                "a.born, a.doc, a.kind, a.words) = (b.yes, b.small, b.medium, b.wide, b.huge, b.flag, b.flags, b.exact, b.born, b.doc, b.kind, b.words)", ["1"])
    ask("CREATE TABLE texts (id int, text text CHARACTER SET utf8mb4)")
    texts = runner.table("texts", "id INT, text STRING")
    text = "東京 🎈 \\ 'x' \\' \n\t end"
    quoted = text.replace("'", "''")
    runner.stored(texts + f"INSERT INTO texts VALUES (1, '{quoted}');", "SELECT HEX(text) FROM texts", [text.encode().hex().upper()])
    runner.rows(texts + f"SELECT id, text = '{quoted}' FROM texts;", ["1,true"])
    # As in Flink a timestamp is as the server shows it, two hours ahead here.
    ask("SET time_zone = '+00:00'; CREATE TABLE moments (at timestamp); INSERT INTO moments VALUES ('2024-01-01 10:00:00')")
    runner.rows(runner.table("moments", "at TIMESTAMP(0)") + "SELECT * FROM moments;", ['"2024-01-01 12:00:00"'])
    runner.rows(runner.table("moments", "at TIMESTAMP_LTZ(0)") + "SELECT * FROM moments;", ['"2024-01-01 10:00:00Z"'])
    ask("SET sql_mode = ''; CREATE TABLE zeros (d date, at datetime); INSERT INTO zeros VALUES ('0000-00-00', '0000-00-00')")
    zeros = "d DATE, at TIMESTAMP(3)"
    runner.rows(runner.table("zeros", zeros, url=runner.database.at("127.0.0.1", "zeroDateTimeBehavior=convertToNull")) + "SELECT * FROM zeros;", [","])
    runner.fails(runner.table("zeros", zeros) + "SELECT * FROM zeros;", "0000-00-00", "zeroDateTimeBehavior=CONVERT_TO_NULL")


def test_scans_upserts_and_lookups(runner):
    """Reading in parts, writing by key, and lookups."""
    ask = runner.database.ask
    ask("CREATE TABLE many (id bigint, code varchar(20), note varchar(9), PRIMARY KEY (id, code))")
    ask("INSERT INTO many SELECT seq, CONCAT(CHAR(39), seq), 'n' FROM seq_1_to_20000")
    parts = {"scan__partition__column": "id", "scan__partition__num": "5", "scan__partition__lower_bound": "0", "scan__partition__upper_bound": "10000"}
    runner.rows("SET 'parallelism.default' = '2';" + runner.table("many", "id BIGINT, code STRING", **parts) + "SELECT COUNT(*), SUM(id) FROM many;", ["20000,200010000"])
    ask("CREATE TABLE sums (k varchar(20) PRIMARY KEY, total bigint, note varchar(10) DEFAULT 'kept')")
    sums = runner.table("sums", "k STRING, total BIGINT, PRIMARY KEY (k) NOT ENFORCED", sink__buffer_flush__max_rows="3")
    query = "SELECT k, SUM(v) FROM (VALUES ('a', 1), ('b', 5), ('a', 2), ('c', 1), ('b', 9)) AS t (k, v) GROUP BY k HAVING SUM(v) < 10;"
    runner.stored(sums + "INSERT INTO sums " + query, "SELECT * FROM sums ORDER BY k", ["a,3,kept", "c,1,kept"])
    runner.stored(sums + "INSERT INTO sums VALUES ('a', 7), ('it''s', 8), ('a', 8);", "SELECT * FROM sums ORDER BY k", ["a,8,kept", "c,1,kept", "it's,8,kept"])
    ask("CREATE TABLE pairs (a int, b int, PRIMARY KEY (a, b))")
    pairs = runner.table("pairs", "a INT, b INT, PRIMARY KEY (a, b) NOT ENFORCED")
    runner.stored(pairs + "INSERT INTO pairs VALUES (1, 1), (1, 2), (1, 1);" * 2, "SELECT * FROM pairs ORDER BY b", ["1,1", "1,2"])
    # More than a statement takes.
    ask("CREATE TABLE large (id bigint, text longtext)")
    large = runner.table("large", "id BIGINT, text STRING")
    made = "CREATE TABLE made (n BIGINT, p AS PROCTIME()) WITH ('connector' = 'datagen', 'number-of-rows' = '5000', " \
        "'fields.n.kind' = 'sequence', 'fields.n.start' = '15001', 'fields.n.end' = '20000');\n"
    runner.stored(large + made + "INSERT INTO large SELECT n, REPEAT('x', 2000) FROM made;", "SELECT COUNT(*), SUM(LENGTH(text)) FROM large", ["5000,10000000"])
    runner.rows(large + "SELECT COUNT(*), SUM(CHAR_LENGTH(text)) FROM large;", ["5000,10000000"])
    join = "SELECT COUNT(*), MIN(s.id) FROM (SELECT p, n, CHR(39) || CAST(n AS STRING) AS code FROM made) AS m " \
        "JOIN many FOR SYSTEM_TIME AS OF m.p AS s ON m.n = s.id AND m.code = s.code;"
    for cache in [{}, {"lookup__cache": "FULL"}, {"lookup__cache": "PARTIAL", "lookup__partial_cache__max_rows": "10"}]:
        runner.rows(runner.table("many", "id BIGINT, code STRING", **cache) + made + join, ["5000,15001"])
    runner.fails(runner.table("nowhere", "id BIGINT") + "SELECT * FROM nowhere;", "'shop.nowhere' doesn't exist")
    runner.fails(runner.table("many", "id BIGINT", password="wrong") + "SELECT * FROM many;", "Access denied")
    ask("CREATE TABLE narrow (id tinyint)")
    runner.fails(runner.table("narrow", "id BIGINT") + "INSERT INTO narrow VALUES (1000);", "Out of range value")


def test_collated_keys_and_partial_insert(runner):
    """Keys that are equal only by their collation; columns that an INSERT does not name; and which row is wrong."""
    ask = runner.database.ask
    ask("CREATE TABLE people (k varchar(20) PRIMARY KEY, n int)")
    people = runner.table("people", "k STRING, n INT, PRIMARY KEY (k) NOT ENFORCED")
    runner.stored(people + "INSERT INTO people VALUES ('Ann', 1), ('bob', 2), ('Ann', 3), ('\\.', 4);", "SELECT n FROM people ORDER BY n", ["2", "3", "4"])
    runner.stored(people + changes(runner, "k", "+X", "-x", "+Y", "-Y", "+y"), "SELECT k, n FROM people WHERE k IN ('x', 'y') ORDER BY n", ["X,1", "y,5"])
    for mode in ["NO_BACKSLASH_ESCAPES,ANSI_QUOTES", "PIPES_AS_CONCAT"]:
        table = runner.table("people", "k STRING, n INT, PRIMARY KEY (k) NOT ENFORCED", url=runner.database.at("127.0.0.1", f"sessionVariables=sql_mode=%27{mode}%27"))
        runner.stored(table + "INSERT INTO people VALUES ('\\''\"', 7);", "SELECT HEX(k) FROM people WHERE n = 7", ["5C2722"])
    ask("CREATE TABLE customers (id int PRIMARY KEY, name varchar(5), city varchar(20) DEFAULT 'Rome'); INSERT INTO customers VALUES (1, 'Ann', 'Oslo')")
    customers = runner.table("customers", "id INT, name STRING, city STRING, PRIMARY KEY (id) NOT ENFORCED")
    runner.stored(customers + "INSERT INTO customers (name, id) VALUES ('Anna', 1), ('Bob', 2);", "SELECT * FROM customers ORDER BY id", ["1,Anna,Oslo", "2,Bob,Rome"])
    runner.fails(customers + "INSERT INTO customers (name, id) VALUES ('Anna', 1), ('Annabel', 7);", "Data too long for column 'name' at row 2", "(id, name) = (7,'Annabel')")


def test_lookup_key_comparison(runner):
    """Texts are compared by their column's collation, whatever its character set."""
    ask = runner.database.ask
    ask("CREATE TABLE sought (n int, k varchar(20) COLLATE utf8mb4_unicode_ci, l varchar(20) CHARACTER SET latin1); "
        "INSERT INTO sought VALUES (1, 'Ann', 'Zürich'), (2, 'Bob', '?')")
    for column, keys, expected in [("k", ["'ann'", "'ANN '", "'東'", "'Bob'"], ["ann,1", '"ANN ",1', "東,", "Bob,2"]),
                                   ("l", ["'zürich'", "'ZURICH'", "'東'", "'?'"], ["zürich,1", "ZURICH,", "東,", "?,2"])]:
        runner.rows(lookup_script(runner, runner.table("sought", f"n INT, {column} STRING"), column, keys), expected)


def test_filter_pushdown(runner):
    """The database sends what a query wants, and gives all of it."""
    ask = runner.database.ask
    ask("CREATE TABLE facts (id bigint PRIMARY KEY, n decimal(12, 4), d date, ts datetime(6), tz timestamp(3) NULL, name varchar(20), old varchar(9) CHARACTER SET latin1)")
    ask("SET time_zone = '+00:00'; INSERT INTO facts SELECT seq, seq / 100, DATE '2020-01-01' + INTERVAL seq DAY, TIMESTAMP '2020-01-01 00:00:00' + INTERVAL seq * 1000400 MICROSECOND, "
        "TIMESTAMP '2020-01-01 00:00:00' + INTERVAL seq HOUR, CONCAT('N', seq % 100), 'Zürich' FROM seq_1_to_3000")
    facts = runner.table("facts", "id BIGINT, n DECIMAL(10, 2), d DATE, ts TIMESTAMP(3), tz TIMESTAMP_LTZ(3), name STRING, old STRING")
    ask("SET GLOBAL log_output = 'TABLE'; SET GLOBAL general_log = ON", "mysql")
    for condition, count, told in [
            ("id = 17", 1, "`id` = 17"), ("n = 1.00", 1, "`n` BETWEEN"), ("d < DATE '2020-01-08'", 6, "`d` <= DATE"), ("ts = TIMESTAMP '2020-01-01 00:00:03.001'", 1, "`ts` BETWEEN"),
            ("tz < TO_TIMESTAMP_LTZ(1577847600000, 3)", 2, "`tz` <= "), ("name = 'N7'", 30, "`name` = 'N7'"), ("name = 'n7'", 0, "`name` = 'n7'"), ("old = 'Zürich'", 3000, "WHERE TRUE")]:
        runner.rows(facts + f"SELECT COUNT(*) FROM facts WHERE {condition};", [str(count)] if count else [])
        queries = ask("SELECT argument FROM general_log WHERE user_host LIKE 'al%' AND argument LIKE 'SELECT%facts%' ORDER BY event_time DESC LIMIT 1", "mysql")
        if told not in queries[0]:
            raise AssertionError(f"WHERE {condition} was told as {queries}")
    ask("SET GLOBAL general_log = OFF", "mysql")


def test_tls(runner):
    """Whom the client trusts."""
    runner.database.ask("CREATE SQL SECURITY INVOKER VIEW secured AS SELECT VARIABLE_VALUE <> '' AS s FROM information_schema.SESSION_STATUS "
                      "WHERE VARIABLE_NAME = 'SSL_CIPHER'")

    def seen(host: str, parameters: str) -> str:
        return runner.table("secured", "s BOOLEAN", url=runner.database.at(host, parameters)) + "SELECT s FROM secured;"

    directory = runner.database.directory
    trusted = f"serverSslCert={directory}/server.crt"
    for host, parameters, expected in [("127.0.0.1", "", "true"), ("127.0.0.1", "useSSL=false", "false"), ("127.0.0.1", "sslMode=REQUIRED", "true"),
                                       ("localhost", f"sslMode=VERIFY_IDENTITY&{trusted}", "true"), ("127.0.0.1", f"sslMode=VERIFY_CA&{trusted}", "true")]:
        runner.rows(seen(host, parameters), [expected])
    runner.fails(seen("127.0.0.1", f"sslMode=VERIFY_IDENTITY&{trusted}"), "TLS handshake with 127.0.0.1 failed", "the certificate is for")
    runner.fails(seen("localhost", f"sslMode=VERIFY_CA&serverSslCert={directory}/other.crt"), "TLS handshake with localhost failed")


@pytest.mark.needs("jdk")
@pytest.mark.parametrize("kind", ["JKS", "PKCS12"])
def test_key_stores(runner, kind):
    """The server's certificate is verified against a trust store, and the client presents the one in a key store."""
    directory, user = runner.database.directory, f"by_{kind.lower()}"
    trust, keys = f"{directory}/trust.{kind}", f"{directory}/keys.{kind}"
    keytool = ["keytool", "-J-XX:TieredStopAtLevel=1", "-noprompt"]
    for command in [
        [*keytool, "-importcert", "-file", f"{directory}/server.crt", "-keystore", trust, "-storetype", kind, "-storepass", "hush-trust"],
        ["openssl", "pkcs12", "-export", "-in", f"{directory}/server.crt", "-inkey", f"{directory}/server.key", "-out", f"{keys}.p12", "-passout", "pass:hush-keys"],
        [*keytool, "-importkeystore", "-srckeystore", f"{keys}.p12", "-srcstorepass", "hush-keys", "-destkeystore", keys, "-deststoretype", kind,
         "-deststorepass", "hush-keys"],
    ]:
        subprocess.run(command, check=True, capture_output=True)
    runner.database.ask(f"CREATE TABLE {user} AS SELECT 7 AS n; CREATE USER {user}@'127.0.0.1' IDENTIFIED BY 'pw' REQUIRE X509; "
                        f"GRANT SELECT ON {user} TO {user}@'127.0.0.1'")

    def query(parameters: str) -> str:
        url = runner.database.at("localhost", f"sslMode=VERIFY_IDENTITY&{parameters}")
        return runner.table(user, "n INT", url=url, username=user, password="pw") + f"SELECT n FROM {user};"

    trusted = f"trustCertificateKeyStoreUrl=file://{trust}&trustCertificateKeyStoreType={kind}&trustCertificateKeyStorePassword=hush-trust"
    runner.rows(query(f"{trusted}&clientCertificateKeyStoreUrl=file:{keys}&clientCertificateKeyStorePassword=hush-keys"), ["7"])
    runner.rows(query(f"trustStore={trust}&trustStorePassword=hush-trust&keyStore={keys}&keyStorePassword=hush-keys"), ["7"])
    runner.fails(query(trusted), "Access denied")
    runner.fails(query(trusted + "!"), "the trust store", f"{trust}: the password is wrong")


def test_server_restarts(runner):
    survives_restarts(runner)


def test_read_only_server(runner):
    survives_read_only(runner, ["SET GLOBAL read_only = {}"])


def test_read_only_sessions(runner):
    """The server rejects these writes with a different error."""
    survives_read_only(runner, ["SET GLOBAL tx_read_only = {}", "KILL USER al"])


def test_lookups_survive_a_restart(runner):
    """A lookup join goes on when the server is there again, and one with a copy does not stop at all."""
    runner.database.ask("CREATE TABLE names (id bigint PRIMARY KEY, name varchar(9)); INSERT INTO names SELECT seq, 'n' FROM seq_0_to_99")
    for options in [{"lookup__max_retries": "30"}, {"lookup__cache": "FULL", "lookup__full_cache__periodic_reload__interval": "50 ms"}]:
        looked_up(runner, runner.table("names", "id BIGINT, name STRING", **options))


def asked(runner: JdbcRunner) -> int:
    """How many queries the server has answered."""
    return int(runner.database.ask("SHOW GLOBAL STATUS LIKE 'Com_select'")[0].split(",")[1])


def looked_up(runner: JdbcRunner, names: str) -> None:
    """Ends the server while it is looked up in."""
    made = "CREATE TABLE made (n BIGINT, p AS PROCTIME()) WITH ('connector' = 'datagen', 'number-of-rows' = '3000', 'rows-per-second' = '1000', " \
        "'fields.n.kind' = 'sequence', 'fields.n.start' = '0', 'fields.n.end' = '2999');\n"
    join = "SELECT COUNT(s.name) FROM made AS m JOIN names FOR SYSTEM_TIME AS OF m.p AS s ON MOD(m.n, 100) = s.id;"
    script = "SET 'restart-strategy.type' = 'none';" + names + made + join
    command = [runner.binary, "sql", "--quiet", "--format", "csv", "-e", script]
    before = asked(runner)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as job:
        try:
            while asked(runner) < before + 8:
                time.sleep(0.05)
            runner.database.stop()
            time.sleep(0.3)
            runner.database.start()
            output = job.communicate(timeout=60)[0]
        finally:
            job.kill()
    if output.splitlines()[1:] != ["3000"]:
        raise AssertionError(f"lookups while the server was away: {output}")
