"""The `mysql-cdc` connector against MariaDB and MySQL 8.4: types, startup modes, schema changes, and exact copies under faults.

The faults are SIGKILL of the server, of TaskManagers and of JobManagers, and dropped connections. The first ones hit
during the snapshot.
"""

from __future__ import annotations

import collections
import contextlib
import csv
import glob
import itertools
import os
import random
import re
import shutil
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.checks import check
from harness.jobs.jdbc import JdbcRunner
from harness.jobs.job import KEYS, Job, wait_for
from harness.proxies.binlog_proxy import BinlogProxy
from harness.servers.binlog_server import APPEND, KIND, SERVERS, BinlogServer
from processes import Cluster


@pytest.fixture(scope="module", params=SERVERS)
def runner(request, binary, module_directory):
    csv.field_size_limit(1 << 20)
    database = BinlogServer(request.param, f"{module_directory}/{request.param}")
    try:
        database.start()
        database.create_users()
        yield JdbcRunner(binary, database, password="secret", sink__buffer_flush__interval="100 ms")
    finally:
        database.stop()


def rows_of(runner: JdbcRunner, script: str) -> list[list[str]]:
    done = runner.run(script)
    check(done.returncode == 0, f"{script}\n{done.stderr}")
    return list(csv.reader(done.stdout.splitlines(keepends=True)))[1:]


def same(runner: JdbcRunner, found: object, expected: object, what: str) -> None:
    check(found == expected, f"{runner.database.kind}: {what}\nexpected {expected}\ngot      {found}")


ZERO_DATES_AS_NULL = {"jdbc.properties.zeroDateTimeBehavior": "CONVERT_TO_NULL"}
# The type there and here, a value, and its text in a result.
VALUES = [
    ("tinyint", "TINYINT", "-128", "-128"), ("tinyint unsigned", "SMALLINT", "255", "255"), ("tinyint(1)", "BOOLEAN", "2", "true"),
    ("smallint", "SMALLINT", "-32768", "-32768"), ("mediumint", "INT", "-8388608", "-8388608"), ("mediumint unsigned", "INT", "16777215", "16777215"),
    ("int(8) zerofill", "STRING", "42", "42"), ("int unsigned", "BIGINT", "4294967295", "4294967295"),
    ("bigint", "BIGINT", "-9223372036854775808", "-9223372036854775808"),
    ("bigint unsigned", "DECIMAL(20, 0)", "18446744073709551615", "18446744073709551615"),
    ("float", "FLOAT", "1/3", "0.33333334"), ("double", "DOUBLE", "-1.5e300", "-1.5E300"), ("double(8, 2)", "DOUBLE", "0.1", "0.1"),
    ("float(8, 2)", "FLOAT", "12.34", "12.34"), ("decimal(10, 2)", "DECIMAL(10, 2)", "-0.05", "-0.05"),
    ("decimal(65, 30)", "STRING", "-12345678901234567890123456789012345.000000000123456789012345678901", "-12345678901234567890123456789012345.000000000123456789012345678901"),
    ("decimal(18, 9) zerofill", "STRING", "7.5", "7.500000000"), ("bit(1)", "BOOLEAN", "1", "true"), ("bit(10)", "BINARY(2)", "513", "AQI="),
    ("bit(64)", "STRING", "18446744073709551615", "18446744073709551615"), ("year", "INT", "2155", "2155"),
    ("date", "DATE", "'1000-01-01'", "1000-01-01"), ("date", "DATE", "'0000-00-00'", ""), ("time", "TIME", "'23:59:59'", "23:59:59"),
    ("time(1)", "STRING", "'-838:59:58.9'", "-838:59:58.9"), ("time(4)", "STRING", "'-00:00:00.0001'", "-00:00:00.0001"),
    ("time(6)", "STRING", "'-01:02:03.000004'", "-01:02:03.000004"), ("datetime", "TIMESTAMP(0)", "'9999-12-31 23:59:59'", "9999-12-31 23:59:59"),
    ("datetime(6)", "TIMESTAMP(6)", "'1969-07-20 20:17:40.000001'", "1969-07-20 20:17:40.000001"),
    ("datetime(2)", "TIMESTAMP_LTZ(3)", "'2024-02-29 01:00:00.25'", "2024-02-28 23:00:00.25Z"),
    ("timestamp(3) NULL", "TIMESTAMP_LTZ(3)", "'2024-02-29 12:00:00.123'", "2024-02-29 10:00:00.123Z"),
    ("timestamp NULL", "TIMESTAMP(0)", "'2038-01-19 03:14:07'", "2038-01-19 03:14:07"), ("timestamp NULL", "TIMESTAMP(0)", "0", ""),
    ("char(5)", "STRING", "'ab  '", "ab"), ("char(255)", "STRING", "REPEAT('🎈', 255)", "🎈" * 255), ("varchar(300)", "STRING", "'東京 \"x\", '", '東京 "x", '),
    ("varchar(9) CHARACTER SET latin1", "STRING", "'Zürich €'", "Zürich €"), ("text CHARACTER SET gbk", "STRING", "'中文'", "中文"),
    ("char(4) CHARACTER SET utf16", "STRING", "'a🎈'", "a🎈"), ("varchar(4) CHARACTER SET utf32", "STRING", "'a🎈'", "a🎈"),
    ("tinytext", "STRING", "'a\\nb'", "a\nb"), ("mediumtext", "STRING", "REPEAT('x', 70000)", "x" * 70000), ("longblob", "BYTES", "x'00ff'", "AP8="),
    ("binary(3)", "BYTES", "x'01'", "AQAA"), ("varbinary(3)", "BYTES", "x'0100'", "AQA="),
    ("enum('a', 'it''s', 'ü\\\\')", "STRING", "3", "ü\\"), ("set('a', 'b', 'c')", "STRING", "'c,a'", "a,c"), ("set('a', 'b', 'c')", "ARRAY<STRING>", "'c,a'", "a;c"),
    ("json", "STRING", "'{\"a\": [1, null]}'", '{"a": [1, null]}'), ("point", "STRING", "POINT(1, 2.5)", '{"coordinates":[1,2.5],"type":"Point","srid":0}'),
    ("geometry", "STRING", "ST_GeomFromText('GEOMETRYCOLLECTION(MULTIPOINT(1 1), POLYGON((0 0, 1 0, 1 1, 0 0)))')",
     '{"geometries":[{"type":"MultiPoint","coordinates":[[1,1]]},{"type":"Polygon","coordinates":[[[0,0],[1,0],[1,1],[0,0]]]}],"type":"GeometryCollection","srid":0}'),
    ("int AS (id + 1) VIRTUAL", "INT", "DEFAULT", "2"),
]
OF_MARIADB = [("uuid", "STRING", f"'{text}'", text) for text in ["123e4567-e89b-12d3-a456-426655440000", "9b1deb4d-3b7d-4bad-9bdd-2b0d7b3dcb6d"]] + [
    ("inet6", "STRING", f"'{text}'", text) for text in ["2001:db8::", "::1.2.3.4", "::ffff:1.2.3.4", "::1", "1::2:3:4:5:6:7", "1::2:0:0:3:4"]] + [
    ("inet4", "STRING", "'192.0.2.0'", "192.0.2.0"), ("text UNIQUE", "STRING", "'hashed'", "hashed"),
    ("text COMPRESSED", "STRING", "REPEAT('ab', 500)", "ab" * 500), ("varchar(9) COMPRESSED", "STRING", "'short'", "short"),
    ("varchar(9) COLLATE utf16_uca1400_ai_ci", "STRING", "'ü'", "ü")]
DOCUMENTS = [
    "'[0, -1, 32768, -2147483649, 4294967295, 18446744073709551615, true, false, \"\", {}, []]'", "'\"a\\\\n\\\\u0001\\\\\"/é\"'", "'7'", "'null'",
    "'[1.0, -0.0, 0.1, 1e14, 1e15, 1234567890123456.5, 1.5e20, 1e-14, 1e-15, 1.234567890123456e-15, 1e-16, -2.5e-300, 123456789012345680.0]'",
    "'[1125899906842624.25, 1125899906842624.75, 562949953421312.125, 2.98023223876953125e-8, 5e-324]'",
    "JSON_OBJECT('bb', REPEAT('x', 70000), 'a', JSON_ARRAY(70000, -70000, JSON_OBJECT('k', 1.50)))",
    "JSON_ARRAY(DATE '2024-02-29', TIME '-10:00:01.5', TIMESTAMP '2024-02-29 10:00:00.123', -0.001, CAST(REPEAT('b', 100) AS BINARY))",
]


def test_types(runner):
    """A query and the log give the same values, by a definition that the server shows and by one that is in the log."""
    database = runner.database
    values = VALUES + (OF_MARIADB if database.is_mariadb else [])
    before_table = database.here()
    database.ask("CREATE TABLE kinds (id int PRIMARY KEY, " + ", ".join(f"c{n} {value[0]}" for n, value in enumerate(values)) + ")")
    before_rows = database.here()
    insert = "SET sql_mode = ''; INSERT INTO kinds VALUES (1, " + ", ".join(value[2] for value in values) + "); INSERT INTO kinds (id) VALUES (2)"
    database.ask(insert)
    columns = "id INT, " + ", ".join(f"c{n} {value[1]}" for n, value in enumerate(values))
    with_metadata = []
    for metadata in ["MINIMAL", "FULL"]:
        database.ask("DELETE FROM kinds")
        with_metadata.append(database.here())
        database.ask(f"SET GLOBAL binlog_row_metadata = {metadata}; {insert}; SET GLOBAL binlog_row_metadata = DEFAULT")
    for start in [{"scan.startup.mode": "snapshot"}, before_table, before_rows, *with_metadata]:
        done = runner.run(database.log("kinds", columns, APPEND | ZERO_DATES_AS_NULL | start) + "SELECT * FROM log LIMIT 2;")
        check(done.returncode == 0, done.stderr)
        full, empty = list(csv.reader(done.stdout.splitlines(keepends=True)))[1:]
        same(runner, [(value[0], text[:200]) for value, text in zip(values, full[1:], strict=True) if text != value[3]], [], f"values, with {start}")
        same(runner, [text for text in empty if text], ["2", "3"], "NULL")
    shanghai = database.log("kinds", "id INT, c30 TIMESTAMP(3)", APPEND | before_rows | {"server-time-zone": "Asia/Shanghai"})
    runner.rows(shanghai + "SELECT c30 FROM log LIMIT 1;", ['"2024-02-29 18:00:00.123"'])
    if not database.is_mariadb:
        start = database.here()
        database.ask("CREATE TABLE documents (id serial, d json); INSERT INTO documents (d) VALUES " + ", ".join(f"({d})" for d in DOCUMENTS))
        found = rows_of(runner, database.log("documents", "d STRING", APPEND | start) + f"SELECT * FROM log LIMIT {len(DOCUMENTS)};")
        same(runner, [row[0].replace("x" * 70000, "…") for row in found],
             [bytes.fromhex(d).decode().replace("x" * 70000, "…") for d in database.ask("SELECT HEX(CAST(d AS CHAR)) FROM documents ORDER BY id")], "JSON")
    # Each may be a key by which chunks follow each other.
    keys = {"varchar(9) CHARACTER SET latin1": "'a' 'B' 'ä1' 'Z'", "varbinary(3)": "'' x'00' x'7f' 'A'", "enum('z', 'y', 'a')": "'z' 'y' 'a'",
            "time(1)": "'-2:00' '-1:00' '100:00'", "datetime(1)": "'2024-01-01' '2023-01-01' '1999-01-01'", "float": "0.1 -1e30 0.3", "bit(9)": "1 256 7",
            "decimal(30, 25)": "1 1.0000000000000000000000001 -1", "bigint unsigned": "18446744073709551615 18446744073709551614 1"}
    for number, (kind, texts) in enumerate(keys.items()):
        rows = ", ".join(f"({text}, {n})" for text in texts.split() for n in (1, 2))
        database.ask(f"CREATE TABLE keys{number} (k {kind}, n int, PRIMARY KEY (k, n)); INSERT INTO keys{number} VALUES {rows}")
    count = sum(2 * len(texts.split()) for texts in keys.values())
    table = database.log("keys[0-9]+", "k STRING, n INT, t STRING METADATA FROM 'table_name'", {"scan.startup.mode": "snapshot", "scan.incremental.snapshot.chunk.size": "1"})
    runner.rows(table + "SELECT COUNT(*), COUNT(DISTINCT t || k || CAST(n AS STRING)) FROM log;", [f"{count},{count}"])
    parallel = APPEND | {"scan.incremental.snapshot.chunk.size": "1"}
    table = database.log("keys[0-9]+", "k STRING, n INT, t STRING METADATA FROM 'table_name'", parallel)
    found = rows_of(runner, f"SET 'parallelism.default' = '3'; {table} SELECT * FROM log LIMIT {count};")
    same(runner, len(set(map(tuple, found))), count, "the rows of adjacent chunks")


def test_character_sets(runner, parameters):
    """Each mapped code of a character set is decoded as by the server."""
    database, args = runner.database, parameters(charsets=("ujis latin5 swe7", "all"))
    known = dict(row.split("\t") for row in database.ask("SELECT character_set_name, maxlen FROM information_schema.character_sets"))
    legacy = [name for name in known if not name.startswith(("utf", "ucs", "binary"))]
    for name in legacy if args.charsets == "all" else args.charsets.split():
        codes = [*range(32, 256), *(lead << 8 | trail for lead in range(0x81, 0xff) for trail in range(0x40, 0xff) if known[name] != "1")]
        codes += [0x8f0000 | code for code in codes if code > 0xa1a0 and known[name] == "3"]
        codes += [0x81308130, 0x8135f437, 0x8431a439, 0x90308130, 0x9439fc36] * (name == "gb18030")
        database.ask(f"CREATE TABLE all_{name} (code bigint, v varchar(4) CHARACTER SET {name}); SET sql_mode = ''; "
                     f"INSERT INTO all_{name} VALUES " + ", ".join(f"({code}, x'{code:02x}')" for code in codes))

        # A code that the server replaces is a bad row, which `test_database_values.py` covers.
        converted = [row.split("\t") for row in database.ask(f"SELECT code, HEX(v), HEX(CONVERT(v USING utf8mb4)) FROM all_{name}")]
        shown = [(code, text) for code, stored, text in converted
                 if bytes.fromhex(text).count(b"?") == bytes.fromhex(stored).count(b"?") and "EFBFBD" not in text]
        start = database.here()
        database.ask(f"CREATE TABLE cs_{name} LIKE all_{name}; "
                     f"INSERT INTO cs_{name} SELECT * FROM all_{name} WHERE code IN ({', '.join(code for code, _ in shown)})")
        found = dict(rows_of(runner, database.log(f"cs_{name}", "code BIGINT, v STRING", APPEND | start) + f"SELECT code, HEX(v) FROM log LIMIT {len(shown)};"))
        same(runner, [(code, text, found[code]) for code, text in shown if found[code] != text][:20], [], name)


LATE_TABLES = (f"late{n}" for n in itertools.count())
SWAPPED = "(b int, a int, s text CHARACTER SET cp850, e enum('x', 'y'))"
# Each keeps the types in the binlog, so only the DDL shows that the current columns do not fit earlier rows.
REDEFINITIONS = [
    "ALTER TABLE @ MODIFY b int FIRST",
    "ALTER TABLE @ CONVERT TO CHARACTER SET latin1",
    "ALTER TABLE @ CONVERT TO CHARACTER SET utf8mb4",
    "ALTER TABLE @ MODIFY e enum('y', 'x')",
    f"DROP TABLE @; CREATE TABLE IF NOT EXISTS @ {SWAPPED}",
    f"DROP DATABASE shop; CREATE DATABASE shop CHARACTER SET utf8mb4; USE shop; CREATE TABLE IF NOT EXISTS @ {SWAPPED}",
    f"CREATE TABLE _@_gho {SWAPPED}; RENAME TABLE @ TO old_@, _@_gho TO @",
]
LATE_ROW = "INSERT INTO @ (a, b, s, e) VALUES (1, 2, 'é', 'x')"


def table_of_unknown_history(database, later_ddl):
    """Returns a table, and a position before its row, which `later_ddl` and a second row follow."""
    table = next(LATE_TABLES)
    database.ask(f"CREATE TABLE {table} (a int, b int, s text CHARACTER SET cp850, e enum('x', 'y'))")
    start = database.here()
    database.ask(f"{LATE_ROW}; FLUSH LOGS; {later_ddl}; {LATE_ROW}".replace("@", table))
    return table, start


def first_row(database, table, start):
    return database.log(table, "a INT, b INT, s STRING, e STRING", APPEND | start) + "SELECT * FROM log LIMIT 1;"


@pytest.mark.parametrize("ddl", REDEFINITIONS)
def test_no_row_is_decoded_with_later_columns(runner, ddl):
    table, start = table_of_unknown_history(runner.database, ddl)
    done = runner.run(first_row(runner.database, table, start))
    assert done.stdout.splitlines()[1:] == []
    position = re.search(r"were changed at (\S+):(\d+), .* Start after that position", done.stderr)
    assert position, done.stderr

    start |= {"scan.startup.specific-offset.file": position[1], "scan.startup.specific-offset.pos": position[2]}
    assert rows_of(runner, first_row(runner.database, table, start)) == [["1", "2", "é", "x"]]


def test_other_ddl_does_not_invalidate_the_current_columns(runner):
    ddl = "ALTER TABLE @ ADD INDEX (a); CREATE TABLE IF NOT EXISTS @ (z int); CREATE TABLE copy_@ LIKE @; ALTER TABLE copy_@ DROP a; DROP TABLE copy_@"
    assert rows_of(runner, first_row(runner.database, *table_of_unknown_history(runner.database, ddl))) == [["1", "2", "é", "x"]]


def test_uncertain_columns(runner):
    """Rows whose columns cannot be known fail the job, unless the binlog names them."""
    database = runner.database
    for metadata in ["MINIMAL", "FULL"]:
        start, table = database.here(), f"u_{metadata}"
        database.ask(f"""SET GLOBAL binlog_row_metadata = {metadata}; CREATE TABLE {table} (a int, b int); SET sql_log_bin = 0;
            ALTER TABLE {table} ADD c bigint, MODIFY a int AFTER c, MODIFY b int FIRST; ALTER TABLE {table} MODIFY a bigint, MODIFY c int;
            SET sql_log_bin = 1; INSERT INTO {table} (a, b, c) VALUES (1, 2, 3); SET GLOBAL binlog_row_metadata = DEFAULT""")
        script = database.log(table, "a INT, b INT", APPEND | start) + "SELECT * FROM log LIMIT 1;"
        if metadata == "FULL":
            runner.rows(script, ["1,2"])
        else:
            runner.fails(script, "not in the binlog", "binlog_row_metadata = FULL")
    if not database.is_mariadb:
        hidden = "show_gipk_in_create_table_and_information_schema"
        database.ask(f"SET GLOBAL {hidden} = OFF; SET {hidden} = OFF, sql_generate_invisible_primary_key = ON; CREATE TABLE g (a bigint, b bigint)")
        start = database.here()
        database.ask("INSERT INTO g VALUES (80, 2000)")
        runner.rows(database.log("g", "a BIGINT, b BIGINT", APPEND | start) + "SELECT * FROM log LIMIT 1;", ["80,2000"])
        database.ask(f"SET GLOBAL {hidden} = ON")


@pytest.mark.nightly
def test_large_transactions_are_spilled(runner):
    """A compressed transaction, a rollback to a savepoint and an XA transaction, each larger than the memory buffer."""
    database = runner.database
    database.ask("CREATE TABLE big (id serial, v int, pad mediumtext); CREATE TABLE big_plain (id int) ENGINE = MyISAM")
    start, rows = database.here(), "INSERT INTO big (v, pad) VALUES ({}, REPEAT('x', 1000000));"
    compress = "SET GLOBAL log_bin_compress = {}" if database.is_mariadb else "SET binlog_transaction_compression = {}"
    lasting = "DO 0" if database.kind == "mysql-gtid" else "INSERT INTO big_plain VALUES (1)"
    database.ask(f"""{compress.format("ON")}; BEGIN; {rows.format(1) * 300} COMMIT; {compress.format("OFF")};
        BEGIN; {rows.format(2)} SAVEPOINT p; {rows.format(9) * 40} {lasting}; ROLLBACK TO p; COMMIT;
        XA START 'big'; {rows.format(3) * 40} XA END 'big'; XA PREPARE 'big'; XA COMMIT 'big'; {rows.format(4)} DROP TABLE big_plain""")
    found = rows_of(runner, database.log("big", "v INT", APPEND | start) + "SELECT * FROM log LIMIT 342;")
    same(runner, collections.Counter(row[0] for row in found), {"1": 300, "2": 1, "3": 40, "4": 1}, "the committed rows")


def test_startup_modes(runner):
    """Where reading begins, and which changes are told."""
    database = runner.database
    database.ask("CREATE TABLE s (id int PRIMARY KEY, v varchar(9)); CREATE TABLE plain (id int) ENGINE = MyISAM; INSERT INTO s VALUES (1, 'a')")
    time.sleep(1.05 - time.time() % 1)
    since, place = int(time.time() * 1000), database.here()
    places = [place, {"scan.startup.mode": "timestamp", "scan.startup.timestamp-millis": str(since)}]
    if database.kind != "mysql":
        gtids = "".join(database.ask("SELECT @@global." + ("gtid_binlog_pos" if database.is_mariadb else "gtid_executed")))
        places.append({"scan.startup.mode": "specific-offset", "scan.startup.specific-offset.gtid-set": gtids})
    # A change that cannot be taken back brings those behind a savepoint into the log. With GTIDs MySQL refuses it.
    lasting = "DO 0" if database.kind == "mysql-gtid" else "INSERT INTO plain VALUES (1)"
    database.ask(f"""UPDATE s SET v = 'b'; FLUSH LOGS; UPDATE s SET id = 2; XA START 'no'; INSERT INTO s VALUES (8, 'x'); XA END 'no'; XA PREPARE 'no'; XA ROLLBACK 'no';
        XA START 'yes'; INSERT INTO s VALUES (3, 'c'); XA END 'yes'; XA PREPARE 'yes'; XA COMMIT 'yes';
        BEGIN; DELETE FROM s WHERE id = 2; SAVEPOINT p; INSERT INTO s VALUES (9, 'x'); {lasting}; ROLLBACK TO p; INSERT INTO s VALUES (4, 'd'); COMMIT""")
    told = ["-U1a", "+U1b", "-D1b", "+I2b", "+I3c", "-D2b", "+I4d"]
    columns = f"{KIND}, id INT, v STRING, PRIMARY KEY (id) NOT ENFORCED"
    for start, expected in [*((start, told) for start in places), ({"scan.startup.mode": "earliest-offset"}, ["+I1a", *told]), ({}, ["+I3c", "+I4d"])]:
        found = rows_of(runner, database.log("s", columns, APPEND | start) + f"SELECT * FROM log LIMIT {len(expected)};")
        same(runner, ["".join(row) for row in found], expected, str(start))
    known = "id INT, d STRING METADATA FROM 'database_name' VIRTUAL, at TIMESTAMP_LTZ(3) METADATA FROM 'op_ts' VIRTUAL"
    runner.rows(database.log("s", known, APPEND | place) + f"SELECT d, at >= TO_TIMESTAMP_LTZ({since // 1000}, 0) FROM log LIMIT 1;", ["shop,true"])


def test_configuration_errors(runner):
    """What is missing or wrong is said, with what to do."""
    database = runner.database
    database.ask("CREATE TABLE m (id int PRIMARY KEY, v varchar(9)); INSERT INTO m VALUES (1, 'a')")

    def fails(options: dict[str, str], *parts: str, table: str = "m", columns: str = "id INT, v STRING") -> None:
        runner.fails(database.log(table, columns, APPEND | options) + "SELECT * FROM log;", *parts)

    fails({}, "there is no table shop.nowhere", table="nowhere")
    fails({}, "has no column `w`; its columns are `id`, `v`", columns="w INT")
    fails({}, "row with id = 1: column `v` of type INT: cannot convert the value a", columns="id INT, v INT, PRIMARY KEY (id) NOT ENFORCED")
    fails({"password": "wrong"}, "Access denied")
    fails({"username": "reader"}, "GRANT SELECT, REPLICATION SLAVE, REPLICATION CLIENT")
    fails({"debezium.skipped.operations": "d"}, "debezium.skipped.operations")
    fails({"debezium.snapshot.mode": "schema_only"}, "set 'scan.startup.mode' instead")
    fails({"server-time-zone": "Mars"}, "Asia/Shanghai")
    database.ask("SET GLOBAL binlog_format = MIXED, GLOBAL binlog_row_image = MINIMAL")
    fails({}, "SET GLOBAL binlog_format = 'ROW' (it is MIXED)", "binlog_row_image = 'FULL'")
    database.ask("SET GLOBAL binlog_format = ROW, GLOBAL binlog_row_image = FULL")
    place = database.here()
    database.ask("SET binlog_row_image = MINIMAL; UPDATE m SET v = 'b'")
    fails(place, "full row images of table shop.m", "binlog_row_image = FULL")
    place = database.here()
    database.ask("UPDATE m SET v = 'c'; ALTER TABLE m ADD w int FIRST")
    fails(place, "differ from its known schema", "after the start position")
    fails(place | {"scan.startup.specific-offset.file": "bin.999999"}, "If that binlog was purged")


@contextlib.contextmanager
def copying(runner: JdbcRunner, name: str, table: str, options: dict[str, str], settings: str = "", source: BinlogServer | None = None) -> Iterator[Job]:
    """A job that copies `id` and `v` into the table `name`. By default, the source is on the same server."""
    directory = f"{runner.database.directory}/job-{name}"
    os.mkdir(directory)
    runner.database.ask(f"CREATE TABLE copies.{name} (id int PRIMARY KEY, v varchar(20))")
    columns = "id INT, v STRING, PRIMARY KEY (id) NOT ENFORCED"
    tables = (source or runner.database).log(table, columns, options) + runner.table(name, columns)
    job = Job(runner.binary, KEYS.format(directory=directory) + settings + tables + f"INSERT INTO {name} SELECT * FROM log;", directory)
    job.start()
    try:
        yield job
    finally:
        job.kill()


def has(runner: JdbcRunner, job: Job, name: str, expected: str) -> None:
    wait_for(lambda: runner.database.ask(f"SELECT GROUP_CONCAT(id, v ORDER BY id) FROM copies.{name}") == [expected], f"the copy does not have {expected}", job)


def checkpointed(job: Job) -> None:
    """Waits for a checkpoint that has all that was read by now: the one that is under way may have begun before."""
    def latest() -> int:
        found = glob.glob(f"{job.checkpoints}/*/chk-*/_metadata")
        return max((int(os.path.dirname(path).rsplit("-", 1)[1]) for path in found), default=0)

    # A manifest is written before the pointer that makes it count.
    wanted = latest() + 3
    wait_for(lambda: latest() >= wanted, "there is no checkpoint", job)


def said(job: Job) -> str:
    with open(job.log, encoding="utf-8") as log:
        return log.read()


# A session's character set, and a type whose labels either the statement or the catalog misrepresents.
LABELS = [
    ("utf8mb4", "enum('ж', 'é') CHARSET latin1"), ("utf8mb4", "set('', 'a', 'b🎈', 'b?', 'c')"), ("utf8mb4", "enum('🎈', 'why?', 'x\ufffd')"),
    ("utf8mb4", "enum('a🎈', 'ж') CHARSET utf8mb3"), ("utf8mb4", "enum(x'c3a9', 0x61, b'1100010') CHARSET latin1"),
    ("utf8mb4", "set(x'6162', '🎈') CHARSET utf16"), ("utf8mb4", "enum('a ', 'é?', '🎈') CHARSET binary"), ("utf8mb4", "enum('[', 'a') CHARSET swe7"),
    ("utf8mb4", "set('表?', 'é') CHARSET sjis"), ("binary", "enum('é', 'a') CHARSET latin1"), ("cp1250", "enum('Ł', 'é?') CHARSET utf8mb4"),
]
UNMAPPED_LABELS = ["enum('b', x'6181') CHARSET cp1250", "set('b', x'f040') CHARSET sjis", "enum('b', x'db') CHARSET tis620",
                   "enum('b', x'ff') CHARSET binary"]


def sampled(cases, count):
    return [pytest.param(case, id=str(index), marks=[] if index < count else pytest.mark.nightly) for index, case in enumerate(cases)]


@contextlib.contextmanager
def row_metadata(database, value):
    [previous] = database.ask("SELECT @@global.binlog_row_metadata")
    database.ask(f"SET GLOBAL binlog_row_metadata = {value}")
    try:
        yield
    finally:
        database.ask(f"SET GLOBAL binlog_row_metadata = {previous}")


@pytest.mark.parametrize("case", sampled(LABELS, 2))
def test_labels_are_read_as_the_server_stores_them(runner, case):
    database, (session, column_type) = runner.database, case
    label_count = column_type.count(",") + 1
    numbers = range(1, 1 << label_count if column_type.startswith("set") else label_count + 1)
    for metadata in ("MINIMAL", "FULL"):
        name, start = f"labels{LABELS.index(case)}_{metadata.lower()}", database.here()
        with row_metadata(database, metadata):
            database.ask(f"SET NAMES {session}; CREATE TABLE {name} (id int PRIMARY KEY, v {column_type}); "
                         f"INSERT INTO {name} VALUES " + ", ".join(f"({number}, {number})" for number in numbers))

        stored = dict(row.split("\t") for row in database.ask(f"SELECT id, HEX(CONVERT(v USING utf8mb4)) FROM {name}"))
        for options in (start, {"scan.startup.mode": "snapshot"}):
            source = database.log(name, "id INT, v STRING", APPEND | options)
            same(runner, dict(rows_of(runner, source + f"SELECT id, HEX(v) FROM log LIMIT {len(stored)};")), stored, f"{metadata}, {options}")


@pytest.mark.parametrize("column_type", sampled(UNMAPPED_LABELS, 1))
def test_label_with_an_unmapped_code_is_rejected_with_a_working_remedy(runner, column_type):
    database, name = runner.database, f"unmapped{UNMAPPED_LABELS.index(column_type)}"
    start, snapshot = database.here(), {"scan.startup.mode": "snapshot"}
    with row_metadata(database, "FULL"):
        database.ask(f"CREATE TABLE {name} (id int PRIMARY KEY, v {column_type}); INSERT INTO {name} VALUES (1, 1), (2, 2)")
    [stored] = database.ask(f"SELECT HEX(v) FROM {name} WHERE id = 2")

    def query(column, options, selected="*"):
        return database.log(name, column, APPEND | options) + f"SELECT {selected} FROM log LIMIT 2;"

    runner.fails(query("v STRING", snapshot), "label 2 of column `v`", "VARBINARY")
    runner.rows(query("id INT", snapshot), ["1", "2"])

    database.ask(f"ALTER TABLE {name} MODIFY v varbinary(9)")
    runner.rows(query("id INT, v BYTES", snapshot, f"id, v = x'{stored}'"), ["1,false", "2,true"])
    # The job starts with the new type, and finds the label in the binlog.
    runner.fails(query("v STRING", start), "column `v`", "its text is unknown")


def test_label_with_a_question_mark_needs_a_row_in_mysql(runner):
    runner.database.ask("CREATE TABLE moods (id int PRIMARY KEY, v enum('a', 'why?'), w enum('a', 'why?') CHARSET latin1); INSERT INTO moods VALUES (1, 1, 1)")

    def query(column):
        return runner.database.log("moods", f"{column} STRING", APPEND | {"scan.startup.mode": "snapshot"}) + "SELECT * FROM log;"

    runner.rows(query("w"), ["a"])
    if runner.database.is_mariadb:
        runner.rows(query("v"), ["a"])
    else:
        runner.fails(query("v"), "Change the column to VARCHAR")


def test_values_that_would_be_replaced_are_bad_rows(runner):
    runner.database.ask("""SET sql_mode = ''; CREATE TABLE unfit (id int PRIMARY KEY, d date, rate decimal(5, 3), skipped datetime);
        INSERT INTO unfit VALUES (1, '0000-00-00', 0.004, '2026-03-29 02:30')""")
    options = APPEND | {"scan.startup.mode": "snapshot", "server-time-zone": "Europe/Berlin"}
    for column, remedy in [("d DATE", "CONVERT_TO_NULL"), ("rate DECIMAL(5, 2)", "a wider type"), ("skipped TIMESTAMP_LTZ(0)", "STRING")]:
        runner.fails(runner.database.log("unfit", column, options) + "SELECT * FROM log;", "cannot convert the value", remedy)


def test_server_zone_without_a_name_must_be_configured(binary, directory, cleanup, monkeypatch):
    monkeypatch.setenv("TZ", "Europe/Berlin")
    database = BinlogServer("mariadb", f"{directory}/server")
    cleanup.callback(database.stop)
    database.start()
    database.create_users()
    database.ask("""SET GLOBAL time_zone = SYSTEM; SET time_zone = SYSTEM; CREATE TABLE times (id int PRIMARY KEY, at timestamp NULL);
        INSERT INTO times VALUES (1, '2026-01-15 12:00'), (2, '2026-07-15 12:00'); CREATE TABLE copies.times (at datetime)""")
    runner = JdbcRunner(binary, database, password="secret")

    def query(column, options):
        return database.log("times", column, APPEND | {"scan.startup.mode": "snapshot"} | options) + "SELECT CAST(EXTRACT(HOUR FROM at) AS INT) FROM log;"

    runner.fails(query("at TIMESTAMP(0)", {}), "set 'server-time-zone'")
    runner.rows(query("at TIMESTAMP(0)", {"server-time-zone": "Europe/Berlin"}), ["12", "12"])
    runner.rows(query("at TIMESTAMP_LTZ(0)", {}), ["11", "10"])
    for statement in ["SELECT * FROM times;", "INSERT INTO times VALUES (NOW());"]:
        runner.fails(runner.table("times", "at TIMESTAMP_LTZ(3)") + statement, "set serverTimezone in the URL")


UNLOGGED_CHANGES = {
    "statement": ("SET binlog_format = STATEMENT; UPDATE @ SET v = 20", "binlog_format is not ROW has changed table"),
    "rounding": ("ALTER TABLE @ MODIFY v decimal(10, 0)", "may have changed the values of column `v`"),
    "new_default": ("ALTER TABLE @ DROP v; ALTER TABLE @ ADD v decimal(10, 2) DEFAULT 7", "column `v` of table"),
    "swap": ("CREATE TABLE _@_new LIKE @; RENAME TABLE @ TO _@_old, _@_new TO @", "was replaced by"),
    "truncation": ("TRUNCATE @", "was truncated"),
    "hidden_table": ("SET sql_log_bin = 0; CREATE TABLE @2 LIKE @; SET sql_log_bin = 1; INSERT INTO @2 VALUES (3, 3)", "has not seen its definition"),
}


@pytest.mark.parametrize("change", UNLOGGED_CHANGES)
def test_change_that_the_binlog_lacks_fails_the_job_but_harmless_statements_do_not(runner, directory, cleanup, change):
    database, table = runner.database, f"lacking_{change}"
    database.ask(f"CREATE TABLE {table} (id int PRIMARY KEY, v decimal(10, 2)); CREATE TABLE sums_{change} (total decimal(20, 2))")
    database.ask(f"GRANT TRIGGER ON sums_{change} TO cdc@'127.0.0.1'")
    script = database.log(f"{table}2?", "id INT, v DECIMAL(10, 2)", {"scan.startup.mode": "latest-offset"})
    script += "CREATE TABLE output (id INT, v DECIMAL(10, 2)) WITH ('connector' = 'print'); INSERT INTO output SELECT * FROM log;"
    job = Job(runner.binary, KEYS.format(directory=directory) + script, directory)
    cleanup.callback(job.kill)
    job.start()
    checkpointed(job)

    database.ask(f"""ALTER TABLE {table} MODIFY v decimal(12, 2); SET binlog_format = STATEMENT; INSERT INTO sums_{change} SELECT SUM(v) FROM {table};
        SET binlog_format = ROW; INSERT INTO {table} VALUES (1, 10.49)""")
    wait_for(lambda: "+I[1, 10.49]" in said(job), "the row is not read", job)

    statements, cause = UNLOGGED_CHANGES[change]
    database.ask(statements.replace("@", table))
    assert job.process.wait(120) != 0
    assert cause in said(job) and "--resnapshot" in said(job)


def test_schema_changes(runner):
    """Tables change, come and go while the job is away."""
    ask = runner.database.ask
    ask("CREATE TABLE d1 (id int PRIMARY KEY, v varchar(20), w varchar(20)); INSERT INTO d1 VALUES (1, 'a', '-'); CREATE TABLE e1 LIKE d1; INSERT INTO e1 VALUES (9, 'z', '-')")
    with copying(runner, "d", "d[0-9]", {"scan.divergence.mode": "warn"}) as job:
        has(runner, job, "d", "1a")
        checkpointed(job)
        job.kill()
        ask("""ALTER TABLE d1 CHANGE v w varchar(20), CHANGE w v varchar(20) CHARACTER SET latin1; INSERT INTO d1 (id, v, w) VALUES (2, 'ü', '-');
            ALTER TABLE d1 ADD x json FIRST, DROP w, ADD INDEX (v); INSERT INTO d1 (id, v) VALUES (3, 'c');
            CREATE TABLE _d1_new LIKE d1; ALTER TABLE _d1_new MODIFY v enum('-', 'ü', 'c', 'd') AFTER x; INSERT INTO _d1_new (id, v) SELECT id, v FROM d1;
            RENAME TABLE d1 TO _old, _d1_new TO d1; DROP TABLE _old; INSERT INTO d1 (id, v) VALUES (4, 'd');
            CREATE TABLE d2 AS SELECT 'e' AS v, 5 AS id; CREATE TABLE d3 (id int, v text); INSERT INTO d3 VALUES (6, 'f'); DROP TABLE d3; TRUNCATE d2""")
        job.start()
        has(runner, job, "d", "1a,2ü,3c,4d,5e,6f")
        wait_for(lambda: "shop.d3 was dropped" in said(job) and "shop.d2 was truncated" in said(job), "nobody is warned", job)
        check("shop.d1 was replaced by shop._d1_new" in said(job), "there is no warning of the swap")
        check("the values of column `v` in table shop.d1" in said(job), "there is no warning of the conversion")
        job.kill()
        with open(job.command[3], encoding="utf-8") as file:
            script = file.read()
        with open(job.command[3], "w", encoding="utf-8") as file:
            file.write(script.replace("d[0-9]", "[de][0-9]"))
        job.start("--from-now")
        has(runner, job, "d", "1a,2ü,3c,4d,5e,6f,9z")
        ask("ALTER TABLE d1 DROP v; INSERT INTO d1 (id) VALUES (7)")
        wait_for(lambda: "table shop.d1 has no column `v`" in said(job), "a column that is gone is not named")


def test_table_swap_fails_unless_the_copy_is_declared_identical(runner):
    ask = runner.database.ask
    ask("CREATE TABLE swapped (id int PRIMARY KEY, v varchar(20)); INSERT INTO swapped VALUES (1, 'a')")
    with copying(runner, "swap", "swapped", {"scan.table-swap.identical-copies": "placeholder"}) as job:
        has(runner, job, "swap", "1a")
        checkpointed(job)
        ask("""CREATE TABLE fresh LIKE swapped; INSERT INTO fresh SELECT * FROM swapped; RENAME TABLE swapped TO stale, fresh TO swapped;
            INSERT INTO swapped VALUES (2, 'b')""")
        wait_for(lambda: "'scan.table-swap.identical-copies' = 'fresh'" in said(job), "the swap does not fail the job")
        job.kill()
        with open(job.command[3], encoding="utf-8") as file:
            script = file.read()
        with open(job.command[3], "w", encoding="utf-8") as file:
            file.write(script.replace("placeholder", "fresh"))
        job.start()
        has(runner, job, "swap", "1a,2b")


def test_truncate_fails_a_copy_until_it_takes_a_new_snapshot(runner):
    runner.database.ask("CREATE TABLE emptied (id int PRIMARY KEY, v varchar(20)); INSERT INTO emptied VALUES (1, 'a')")
    with copying(runner, "emptied", "emptied", {}) as job:
        has(runner, job, "emptied", "1a")
        runner.database.ask("TRUNCATE emptied; INSERT INTO emptied VALUES (2, 'b')")
        assert job.process.wait(300) != 0
        assert "shop.emptied was truncated" in said(job) and "--resnapshot" in said(job)

        shutil.rmtree(job.checkpoints, ignore_errors=True)
        job.command.append("--resnapshot")
        job.start()
        has(runner, job, "emptied", "2b")


def connections(database: BinlogServer, condition: str, after: int = 0) -> list[int]:
    return [int(number) for number in database.ask(f"SELECT id FROM information_schema.processlist WHERE {condition} AND id > {after}")]


@pytest.mark.parametrize("mode", ["latest-offset", "initial"])
def test_restart_before_the_first_checkpoint_skips_no_change(runner, mode):
    database = runner.database
    name = mode.replace("-", "_") + "_rows"
    database.ask(f"CREATE TABLE {name} (id int PRIMARY KEY, v varchar(20))")
    newest = max(connections(database, "TRUE"))
    settings = "SET 'execution.checkpointing.interval' = '1 h'; SET 'restart-strategy.fixed-delay.delay' = '1 s';"
    with copying(runner, name, name, {"scan.startup.mode": mode, "connect.max-retries": "0"}, settings) as job:
        wait_for(lambda: connections(database, "command LIKE 'Binlog%'", newest), "the binlog is not read", job)
        database.ask(f"INSERT INTO {name} VALUES (1, 'a')")
        has(runner, job, name, "1a")

        [reader] = connections(database, "command LIKE 'Binlog%'", newest)
        database.ask(f"KILL {reader}; DELETE FROM {name}; INSERT INTO {name} VALUES (2, 'b')")
        has(runner, job, name, "2b")


@pytest.mark.parametrize("has_undo_log", [True, False])
def test_snapshot_that_starts_over_fails_the_job_unless_its_sink_is_reverted(runner, has_undo_log):
    database = runner.database
    name = f"reverted_{has_undo_log}".lower()
    database.ask(f"CREATE TABLE {name} (id int PRIMARY KEY, v varchar(20)); INSERT INTO {name} VALUES (1, 'a'), (2, 'b')")
    newest = max(connections(database, "TRUE"))
    settings = "SET 'execution.checkpointing.interval' = '1 h'; SET 'restart-strategy.fixed-delay.delay' = '1 s';"
    settings += "" if has_undo_log else "SET 'table.exec.sink.upsert-write-ahead' = 'NONE';"
    with copying(runner, name, name, {"connect.max-retries": "0"}, settings) as job:
        has(runner, job, name, "1a,2b")
        wait_for(lambda: connections(database, "command LIKE 'Binlog%'", newest), "the binlog is not read", job)
        [reader] = connections(database, "command LIKE 'Binlog%'", newest)
        database.ask(f"KILL {reader}; DELETE FROM {name} WHERE id = 1")
        if not has_undo_log:
            assert job.process.wait(120) != 0 and "--resnapshot" in said(job)
            job.command.append("--resnapshot")
            Path(job.command[3]).write_text(Path(job.command[3]).read_text().replace("'1 h'", "'150 ms'"))
            job.start()
        has(runner, job, name, "2b")
        assert ("failed before its first checkpoint" in said(job)) != has_undo_log


def test_snapshot_that_starts_over_after_a_kill_removes_the_rows_deleted_meanwhile(runner):
    database = runner.database
    database.ask("CREATE TABLE restarted (id int PRIMARY KEY, v varchar(20)); INSERT INTO restarted VALUES (1, 'a'), (2, 'b')")
    with copying(runner, "restarted", "restarted", {}, "SET 'execution.checkpointing.interval' = '1 h';") as job:
        has(runner, job, "restarted", "1a,2b")
        job.kill()
        assert not job.has_checkpoint()

        database.ask("DELETE FROM restarted WHERE id = 1; INSERT INTO restarted VALUES (3, 'c')")
        job.start()
        has(runner, job, "restarted", "2b,3c")


def test_many_tables_share_connections_and_are_not_read_again_when_one_is_added(runner, directory, parameters):
    database = runner.database
    names = [f"many{number}" for number in range(parameters(tables=(14, 1000)).tables)]
    database.ask("".join(f"CREATE TABLE {name} (id int PRIMARY KEY, v varchar(20)); CREATE TABLE copies.{name} LIKE {name}; "
                         f"INSERT INTO {name} VALUES (1, 'a');" for name in names))

    @contextlib.contextmanager
    def copying_all(tables: list[str]) -> Iterator[Job]:
        columns = "id INT, v STRING, PRIMARY KEY (id) NOT ENFORCED"
        script = KEYS.format(directory=directory) + f"SET 'execution.checkpointing.interval' = '{20 * len(names)} ms';"
        script += "".join(database.log(name, columns, {}, f"{name}_log") + runner.table(name, columns) for name in tables)
        inserts = "".join(f"INSERT INTO {name} SELECT * FROM {name}_log; " for name in tables)
        job = Job(runner.binary, f"{script} BEGIN STATEMENT SET; {inserts} END;", directory)
        job.command += ["-p", "2", *(["--allow-non-restored-state"] if job.has_checkpoint() else [])]
        job.start()
        try:
            yield job
        finally:
            job.kill()

    def copies() -> list[str]:
        return database.ask("".join(f"SELECT GROUP_CONCAT(id, v ORDER BY id) FROM copies.{name};" for name in names))

    newest = max(connections(database, "TRUE"))
    with copying_all(names[:-1]) as job:
        wait_for(lambda: set(copies()[:-1]) == {"1a"}, "the snapshots are not copied", job)
        checkpointed(job)
        assert len(connections(database, "command LIKE 'Binlog%'", newest)) == 1
        assert len(connections(database, "user = 'al'", newest)) <= 8

    # A second snapshot would overwrite the mark in the copy.
    database.ask("".join(f"UPDATE copies.{name} SET v = 'marked'; INSERT INTO {name} VALUES (2, 'b');" for name in names))
    with copying_all(names[1:]) as job:
        # The rows of the added table reach the copy through two subtasks, in any order.
        wait_for(lambda: all("," in copy for copy in copies()[1:]), "the changes are not copied", job)
        assert copies() == ["1marked", *["1marked,2b"] * (len(names) - 2), "1a,2b"]


TABLES = """
CREATE TABLE numbers (n int PRIMARY KEY); INSERT INTO numbers VALUES {numbers};
CREATE TABLE orders (name varchar(30) PRIMARY KEY, region varchar(9), amount bigint, note text);
INSERT INTO orders SELECT CONCAT(ELT(1 + n % 3, 'Ä', 'b', 'C'), n), CONCAT('r', n % 7), n % 100, REPEAT('x', n % 50) FROM numbers;
CREATE TABLE items0 (shop int, id bigint, price decimal(10, 2), at datetime(6), PRIMARY KEY (shop, id)); CREATE TABLE items1 LIKE items0;
INSERT INTO items0 SELECT n % 3, n, n / 4, NOW(6) FROM numbers; INSERT INTO items1 SELECT n % 3, -n, n / 4, NULL FROM numbers;
CREATE TABLE visits (place int); INSERT INTO visits SELECT n % 5 FROM numbers LIMIT 2000;
CREATE TABLE copies.orders (name varchar(30) COLLATE utf8mb4_bin PRIMARY KEY, region varchar(9), amount bigint, note text);
CREATE TABLE copies.items LIKE items0;
CREATE TABLE copies.totals (region varchar(9) PRIMARY KEY, number bigint, total bigint);
CREATE TABLE copies.prices (shop int PRIMARY KEY, number bigint, total decimal(30, 2));
CREATE TABLE copies.places (place int PRIMARY KEY, number bigint);
"""
# A change that is told twice or not at all is seen in the sums, even if the copies are equal.
PAIRS = {
    "orders": "SELECT name COLLATE utf8mb4_bin AS a, region, amount, note FROM orders",
    "items": "SELECT shop, id, price, at FROM items0 UNION ALL SELECT shop, id, price, at FROM items1",
    "totals": "SELECT region, COUNT(*), SUM(amount) FROM orders GROUP BY region",
    "prices": "SELECT shop, COUNT(*), SUM(price) FROM (SELECT shop, price FROM items0 UNION ALL SELECT shop, price FROM items1) AS t GROUP BY shop",
    "places": "SELECT place, COUNT(*) FROM visits GROUP BY place",
}
ALTERS = ["ALTER TABLE orders ADD extra varchar(9) DEFAULT 'x' FIRST", "ALTER TABLE orders DROP extra", "ALTER TABLE orders MODIFY note text AFTER name",
          "ALTER TABLE orders MODIFY region varchar(9) CHARACTER SET latin1 AFTER name", "ALTER TABLE items1 MODIFY price decimal(14, 2) FIRST",
          "ALTER TABLE items0 ADD (flag bit, more json)", "ALTER TABLE items0 DROP flag, DROP more"]


def change(rng: random.Random, rows: int) -> str:
    k = rng.randrange(1, rows * 6 // 5)
    name = f"'{'ÄbC'[k % 3]}{k}'"
    return rng.choice([
        f"INSERT INTO orders (name, region, amount, note) VALUES ({name}, 'r{k % 7}', 1, REPEAT('n', {k % 3000})) ON DUPLICATE KEY UPDATE amount = amount + 1",
        f"UPDATE orders SET amount = amount + 1, region = 'r{k % 5}' WHERE name >= {name} ORDER BY name LIMIT 20",
        f"DELETE FROM orders WHERE name = {name}; DELETE FROM items0 WHERE shop = {k % 3} AND id = {k}",
        f"UPDATE IGNORE orders SET name = '{rng.choice('aäBcz')}{k}' WHERE name = {name}",
        f"UPDATE IGNORE items1 SET shop = {rng.randrange(4)} WHERE shop = {k % 3} AND id = -{k}",
        f"UPDATE items0 SET price = price + 1 WHERE shop = {k % 3} AND id BETWEEN {k} AND {k + 60}",
        f"REPLACE INTO items0 (shop, id, price, at) VALUES ({k % 3}, {k}, {k % 999}.5, NOW(6))",
        f"INSERT INTO visits VALUES ({k % 5}); DELETE FROM visits WHERE place = {k % 3} LIMIT 1" if k % 8 == 0 else "DO 0",
    ])


def write(database: BinlogServer, rng: random.Random, rows: int, is_over: threading.Event, counts: collections.Counter[str]) -> None:
    """Changes rows and columns until it is over, whatever happens to the server."""
    while not is_over.is_set():
        ends = rng.choices(["COMMIT", "ROLLBACK"], [9, 1], k=20)
        done = database.run("".join(f"BEGIN; {change(rng, rows)}; {change(rng, rows)}; {end};\n" for end in ends))
        counts["transactions"] += len(ends) * (done.returncode == 0)
        if rng.random() < 0.15:
            counts["changes of columns"] += database.run(rng.choice(ALTERS)).returncode == 0
        is_over.wait(0.03)


def strike(database: BinlogServer, cluster: Cluster, what: str, rng: random.Random) -> None:
    if what == "the server":
        database.stop()
        database.start()
    elif what == "connections":
        for number in database.ask("SELECT id FROM information_schema.processlist WHERE user = 'cdc'"):
            database.run(f"KILL {number}")
    else:
        names = cluster.workers if what == "the TaskManagers" else [*cluster.rest, *cluster.workers, "zk"]
        for name in names:
            cluster.kill(name)
        time.sleep(rng.uniform(0, 0.5))
        for name in reversed(names):
            cluster.start(name)


def test_copies_are_exact_under_faults(runner, parameters):
    args = parameters(faults=(2, 50), rows=(2000, 6000), chunk=40)
    database, rng, counts, written = runner.database, random.Random(args.seed), collections.Counter(), collections.Counter()
    database.ask(TABLES.format(numbers=", ".join(f"({n + 1})" for n in range(args.rows))))
    orders, items = "name STRING, region STRING, amount BIGINT, note STRING", "shop INT, id BIGINT, price DECIMAL(10, 2), at TIMESTAMP(6)"
    orders, items = orders + ", PRIMARY KEY (name) NOT ENFORCED", items + ", PRIMARY KEY (shop, id) NOT ENFORCED"
    small = {"scan.incremental.snapshot.chunk.size": str(args.chunk)}
    script = (
        "\n".join(line for line in KEYS.splitlines() if ".dir" not in line) + "\n"
        + database.log("orders", orders, small, "orders_log") + database.log("items[01]", items, small, "items_log") + database.log("visits", "place INT", {}, "visits_log")
        + runner.table("orders", orders) + runner.table("items", items) + runner.table("places", "place INT, number BIGINT, PRIMARY KEY (place) NOT ENFORCED")
        + runner.table("totals", "region STRING, number BIGINT, total BIGINT, PRIMARY KEY (region) NOT ENFORCED")
        + runner.table("prices", "shop INT, number BIGINT, total DECIMAL(30, 2), PRIMARY KEY (shop) NOT ENFORCED")
        + "BEGIN STATEMENT SET; INSERT INTO orders SELECT * FROM orders_log; INSERT INTO items SELECT * FROM items_log; "
        + "INSERT INTO totals SELECT region, COUNT(*), SUM(amount) FROM orders_log GROUP BY region; "
        + "INSERT INTO prices SELECT shop, COUNT(*), SUM(price) FROM items_log GROUP BY shop; "
        + "INSERT INTO places SELECT place, COUNT(*) FROM visits_log GROUP BY place; END;\n"
    )
    keys = ["heartbeat.interval=500 ms", "heartbeat.timeout=4 s"]
    cluster = Cluster(runner.binary, f"keeper:{runner.binary}", f"{database.directory}/cluster", job_managers=1, task_managers=2, keys=keys)
    is_over = threading.Event()
    writers = [threading.Thread(target=write, args=(database, random.Random(rng.random()), args.rows, is_over, written)) for _ in range(2)]

    def differing() -> list[str]:
        shown = cluster.job(job)
        check(not shown or shown["state"] != "FAILED", f"the job has failed: {shown and shown.get('error')}")
        return [name for name, query in PAIRS.items() if sorted(database.ask(query)) != sorted(database.ask(f"SELECT * FROM copies.{name}"))]

    try:
        cluster.start_all()
        cluster.leading()
        for writer in writers:
            writer.start()
        job = cluster.submit(script, "-p", "2")
        wait_for(lambda: database.ask("SELECT COUNT(*) > 0 FROM copies.items JOIN (SELECT 1 FROM copies.orders LIMIT 1) AS o") == ["1"], "nothing is copied")
        first = cluster.newest_checkpoint()
        wait_for(lambda: cluster.newest_checkpoint() > first + 2, "there are no checkpoints")
        faults = ["the TaskManagers", "the server", "the whole cluster", "connections"]
        for number in range(args.faults):
            cluster.wait_running(job, 120)
            time.sleep(rng.uniform(0.4, 1.2))
            what = faults[number] if number < len(faults) else rng.choice(faults)
            counts["while tables were read"] += int(database.ask("SELECT COUNT(*) FROM copies.items WHERE id < 0")[0]) < args.rows * 0.9
            strike(database, cluster, what, rng)
            counts[what] += 1
        is_over.set()
        for writer in writers:
            writer.join()
        end = time.monotonic() + 120
        while (found := differing()) and time.monotonic() < end:
            time.sleep(0.5)
        check(not found, f"{database.kind}: the copies {found} are not equal; logs are in {cluster.directory}")
    finally:
        is_over.set()
        cluster.stop_all()
    check(written["transactions"] > 0, "nothing was changed")
    print(f"{database.kind}: copies of tables with {args.rows} rows are equal, after " + ", ".join(f"{n} × {what}" for what, n in (written + counts).items()))


@pytest.mark.nightly
def test_kill_inside_a_large_transaction(runner):
    """From the log's end on; the job is killed within a transaction that is too large to be held."""
    database, count = runner.database, 1 << 17
    directory = f"{database.directory}/job-large"
    os.mkdir(directory)
    database.ask("CREATE TABLE l (id serial, pad text); CREATE TABLE copies.l (k int PRIMARY KEY, number bigint); INSERT INTO l (pad) VALUES (REPEAT('x', 400))")
    script = (KEYS.format(directory=directory) + database.log("l", "id BIGINT", {"scan.startup.mode": "latest-offset"})
              + runner.table("l", "k INT, number BIGINT, PRIMARY KEY (k) NOT ENFORCED") + "INSERT INTO l SELECT CAST(MOD(id, 1) AS INT), COUNT(*) FROM log GROUP BY MOD(id, 1);")
    job, readers = Job(runner.binary, script, directory), "SELECT COALESCE(MAX(id), 0) FROM information_schema.processlist WHERE command LIKE 'Binlog%'"

    def told() -> int:
        return int(database.ask("SELECT COALESCE(MAX(number), 0) FROM copies.l")[0])

    before = int(database.ask(readers)[0])
    try:
        job.start()
        wait_for(lambda: int(database.ask(readers)[0]) > before, "the log is not read", job)
        time.sleep(2)
        database.ask("BEGIN;" + "INSERT INTO l (pad) SELECT pad FROM l;" * 17 + "COMMIT")
        wait_for(lambda: told() > count // 3, "nothing is told", job)
        job.kill()
        print(f"{database.kind}: killed after {told()} of {count - 1} rows of a transaction")
        job.start()
        database.ask("DELETE FROM l LIMIT 5")
        wait_for(lambda: told() == count - 6, "rows are missing, or told twice", job)
        time.sleep(1)
        same(runner, told(), count - 6, "the rows of a large transaction")
    finally:
        job.kill()


@pytest.mark.needs("mariadb")
def test_failover_within_a_backlog_keeps_the_validated_columns(binary, directory, cleanup):
    """The replica's current columns have the same types as those of the backlog, but other names."""
    primary, replica = (BinlogServer("mariadb", f"{directory}/{name}") for name in ("primary", "replica"))
    replica.command.append("--server-id=2")
    for server in primary, replica:
        cleanup.callback(server.stop)
        server.start()
    primary.create_users()
    replica.follow(primary)

    primary.ask("CREATE TABLE backlog (id int PRIMARY KEY, v varchar(20), w varchar(20))")
    [gtids] = primary.ask("SELECT @@gtid_binlog_pos")
    primary.ask("INSERT INTO backlog VALUES (1, 'a', '-'); INSERT INTO backlog VALUES (2, 'b', 'stall here')")
    proxy = BinlogProxy(primary.port, b"stall here", cleanup)
    options = {"port": str(proxy.port), "scan.startup.mode": "specific-offset", "scan.startup.specific-offset.gtid-set": gtids}

    runner = JdbcRunner(binary, primary, password="secret", sink__buffer_flush__interval="100 ms")
    with copying(runner, "backlog", "backlog", options) as job:
        has(runner, job, "backlog", "1a")
        checkpointed(job)
        job.kill()

        primary.ask("ALTER TABLE backlog MODIFY w varchar(20) AFTER id; INSERT INTO backlog (id, v, w) VALUES (3, 'c', '-')")
        replica.catch_up(primary)
        proxy.target_port = replica.port
        job.start()
        has(runner, job, "backlog", "1a,2b,3c")


@pytest.mark.nightly
def test_failover(runner, directory, cleanup):
    """A replica takes the place of its primary, and has other files. The sink's server stays."""
    first, second = (BinlogServer(runner.database.kind, f"{directory}/{name}") for name in ("primary", "replica"))
    second.command.append("--server-id=2")
    for server in (first, second):
        cleanup.callback(server.stop)
        server.start()
    first.create_users()
    second.ask("FLUSH LOGS; FLUSH LOGS", "mysql")
    second.follow(first)

    first.ask("CREATE TABLE f (id int PRIMARY KEY, v varchar(20)); INSERT INTO f VALUES (1, 'a')")
    with copying(runner, "f", "f", {}, source=first) as job:
        has(runner, job, "f", "1a")
        checkpointed(job)
        job.kill()
        first.ask("INSERT INTO f VALUES (2, 'b')")
        wait_for(lambda: second.run("SELECT COUNT(*) FROM f").stdout == "2\n", "the replica does not follow")
        second.ask("INSERT INTO f VALUES (3, 'c')")
        second.replace(first)
        job.start()
        if first.kind == "mysql":
            wait_for(lambda: "requires gtid_mode = ON" in said(job), "another server is not noticed")
        else:
            has(runner, job, "f", "1a,2b,3c")
