"""The policy for bad rows: a job fails until its source is corrected, or writes exactly the bad rows to a dead-letter table."""

import itertools
import json
import random
import sys
from pathlib import Path

import pytest

from harness.checks import until
from harness.jobs.bad_rows import KEY, LONG_TIMEOUT, SHORT_TIMEOUT, committed, events, files, letter_ids, net_rows, policy
from harness.jobs.job import KEYS, Job, wait_for
from harness.jobs.local_sql import run_sql, sql_error, sql_rows
from harness.jobs.old_plans import restore_statement
from harness.jobs.runner import with_clause
from harness.peers.iceberg_reader import read_table
from harness.peers.java_udfs import FLINK_HOME, compile_udfs
from harness.servers.binlog_server import BinlogServer
from processes import Cluster
from server import Server

NAMES = (f"t{n}" for n in itertools.count())


def jdbc(server, name, columns):
    options = {"connector": "jdbc", "url": server.url, "username": server.user, "password": "secret", "table-name": name}
    return f"CREATE TABLE t ({columns}) {with_clause(options)};"


def history(seed, bad):
    """Random writes, and the final rows."""
    rng = random.Random(seed)
    writes = [(rng.randrange(20), rng.choice(["1", "2", "3", bad, ...])) for _ in range(150)]
    return writes, {key: value for key, value in dict(writes).items() if value is not ...}


def test_letter_has_its_row_error_and_position(binary, directory):
    source = files(directory, "s", "id INT, v STRING", "csv", ["1,1", "oops,2", "3,3", "4,four", "5,", "6,6"], **{"csv.null-literal": ""})
    script = source + files(directory, "t", "id INT, n INT NOT NULL") + "INSERT INTO t SELECT id, CAST(v AS INT) FROM s"
    assert "set 'table.exec.dead-letter-table'" in sql_error(binary, script)

    sql_rows(binary, policy(directory) + script)
    assert sorted(row["n"] for row in committed(directory, "t")) == [1, 3, 6]
    decode, expression, sink = sorted(committed(directory), key=lambda letter: letter["stage"])
    assert (decode["row_data"], decode["source_position"]) == ("oops,2", f"{directory}/s, line 2")
    assert (expression["row_data"], expression["source_position"]) == ('{"id":4,"v":"four"}', f"{directory}/s, line 4")
    assert (sink["row_data"], sink["source_table"]) == ('{"id":5,"n":null}', "s")
    assert "NOT NULL" in sink["error_message"]


def test_unfit_table_is_rejected_with_a_fitting_definition(binary, directory):
    script = files(directory, "t", "n INT") + "SET 'table.exec.dead-letter-table' = 'x'; INSERT INTO t VALUES (1)"
    assert "no column `n`" in sql_error(binary, files(directory, "x", "n INT") + script)
    error = sql_error(binary, script)
    definition = error[error.index("CREATE TABLE x"):].splitlines()[0]
    sql_rows(binary, f"{definition.replace('dead-letters', directory + '/x')}; {script}")


CAST = "CAST(a.v AS INT)"
WINDOWED = "(SELECT * FROM TABLE(TUMBLE(TABLE s, DESCRIPTOR(ts), INTERVAL '1' HOUR)))"
PATTERN = "SELECT * FROM s MATCH_RECOGNIZE (PARTITION BY id ORDER BY ts MEASURES {} AS n PATTERN (a) DEFINE a AS {} > 0)"
UPDATING_QUERIES = [
    f"SELECT id, {CAST} FROM s a",
    f"SELECT id, 0 FROM s a WHERE {CAST} > 1",
    f"SELECT MOD(id, 3), SUM({CAST}) FROM s a GROUP BY MOD(id, 3)",
    "SELECT id, CAST(MAX(v) AS INT) FROM s GROUP BY id",
    f"SELECT a.id, b.id FROM s a JOIN s b ON a.id = b.id AND {CAST} < b.id",
    f"SELECT a.id, n FROM s a JOIN (VALUES (1), (2)) AS b (n) ON {CAST} = n",
    f"SELECT id, n FROM s a CROSS JOIN UNNEST(ARRAY[{CAST}, 7]) AS u (n)",
]
APPEND_QUERIES = [
    f"SELECT a.id, b.id FROM s a JOIN s b ON a.id = b.id AND a.ts BETWEEN b.ts AND b.ts + INTERVAL '1' SECOND AND {CAST} < b.id",
    f"SELECT a.id, b.id FROM {WINDOWED} a JOIN {WINDOWED} b ON a.window_start = b.window_start AND a.window_end = b.window_end AND a.id = b.id AND {CAST} < b.id",
    f"SELECT a.id, b.id FROM s a JOIN d FOR SYSTEM_TIME AS OF a.pt b ON a.id = b.id AND {CAST} < b.id",
    f"SELECT id, SUM({CAST}) OVER (ORDER BY ts) FROM s a",
    PATTERN.format(CAST, "a.id + 1"),
    PATTERN.format("a.id", CAST),
    PATTERN.format("a.id", "CAST(FIRST(a.v) AS INT) + COUNT(a.id)"),
]


@pytest.mark.parametrize(("mode", "query"), [
    *itertools.product(["updating", "batch"], UPDATING_QUERIES), *itertools.product(["append"], APPEND_QUERIES),
], ids=itertools.count())
def test_result_is_the_query_without_the_bad_rows(binary, directory, mode, query):
    writes, final = history(query, "bad")

    def source(writes):
        if mode == "updating":
            return files(directory, "s", f"id INT, v STRING, {KEY}", "debezium-json", events(writes))
        lines = [f"{key},{value},2024-01-01 00:00:{key:02}" for key, value in sorted(dict(writes).items()) if value is not ...]
        table = files(directory, "s", "id INT, v STRING, ts TIMESTAMP(3), pt AS PROCTIME(), WATERMARK FOR ts AS ts", "csv", lines)
        return table + files(directory, "d", "id INT", "csv", range(20)) + ("SET 'execution.runtime-mode' = 'batch';" if mode == "batch" else "")

    def result(name, settings, writes):
        sql_rows(binary, settings + source(writes) + files(directory, name, "a INT, b INT", "debezium-json") + f"INSERT INTO {name} {query}", "-p", "3")
        rows = [str(event["after"]) for event in committed(directory, name) if event["after"]]
        for event in committed(directory, name):
            if event["before"]:
                rows.remove(str(event["before"]))
        return sorted(rows)

    expected = result("expected", "", [row for row in final.items() if row[1] != "bad"])
    assert result("t", LONG_TIMEOUT + policy(directory), writes) == expected != []
    assert letter_ids(directory) == sorted(key for key, value in final.items() if value == "bad") != []


@pytest.mark.nightly
@pytest.mark.parametrize("mode", ["streaming", "batch"])
@pytest.mark.parametrize("query", [
    f"SELECT id, (SELECT MAX({CAST}) FROM s a WHERE a.id = o.id) FROM o",
    f"SELECT id, (SELECT {CAST} FROM s a WHERE a.id = o.id) FROM o",
    "SELECT id, (SELECT a.id FROM s a WHERE a.id = o.id) FROM o",
    f"SELECT id, id FROM o WHERE EXISTS (SELECT 1 FROM s a WHERE a.id = o.id AND {CAST} > 0)",
    f"SELECT id, id FROM o WHERE id IN (SELECT {CAST} FROM s a WHERE a.id = o.id)",
    f"SELECT id, (SELECT MAX(a.id) FROM s a WHERE a.id = o.id AND {CAST} <= o.id) FROM o",
    f"SELECT id, id FROM o WHERE EXISTS (SELECT 1 FROM s a WHERE a.id = o.id AND {CAST} <= o.id)",
    f"SELECT id, id FROM o WHERE EXISTS (SELECT 1 FROM s a WHERE a.id = o.id AND {CAST} = o.id)",
    f"SELECT id, (SELECT MAX(a.id) FROM s a WHERE a.id = o.id AND {CAST} = o.id) FROM o",
    f"SELECT id, (SELECT a.id FROM s a WHERE a.id = o.id ORDER BY {CAST} LIMIT 1) FROM o",
    f"SELECT id, (SELECT MAX(b.id) FROM s a JOIN o b ON {CAST} = b.id WHERE a.id = o.id) FROM o",
    f"SELECT id, n FROM o, LATERAL (SELECT {CAST} AS n FROM s a WHERE a.id = o.id)",
], ids=itertools.count())
def test_subquery_skips_its_bad_rows_or_else_its_outer_row(binary, directory, mode, query):
    tables = files(directory, "s", "id INT, v STRING", "csv", ["1,1", "2,x", "2,y", "3,3", "4,unused"]) + files(directory, "o", "id INT", "csv", [1, 2, 3])
    tables += files(directory, "t", "a INT, b INT", "debezium-json")
    sql_rows(binary, policy(directory) + tables + f"SET 'execution.runtime-mode' = '{mode}'; INSERT INTO t {query}", "-p", "2")

    # Without its bad rows, a scalar subquery is NULL. Without a cast, its two rows make the outer row a bad one.
    is_null = CAST in query and query.startswith("SELECT id, (")
    assert net_rows(directory) == ([(1, 1), (2, None), (3, 3)] if is_null else [(1, 1), (3, 3)])
    # A join condition is evaluated only for rows that have a partner.
    is_join_condition = f"{CAST} <= o.id" in query or ("EXISTS" in query and f"{CAST} = o.id" in query)
    casts_all_rows = CAST in query and not is_join_condition
    assert set(letter_ids(directory)) == ({2, 4} if casts_all_rows else {2})
    for row in (json.loads(letter["row_data"]) for letter in committed(directory)):
        assert not any(name.startswith("$") for name in row)
        assert CAST not in query or row["v"] in {"x", "y", "unused"}


def test_letter_of_a_subquery_is_its_bad_row(binary, directory):
    tables = files(directory, "s", f"id INT, v STRING, {KEY}", "debezium-json", events([(1, "corrected"), (2, "x"), (1, "1")]))
    tables += files(directory, "o", "id INT, v INT", "csv", ["1,10", "2,20"]) + files(directory, "t", "a INT, b INT", "debezium-json")
    script = tables + f"INSERT INTO t SELECT id, v + (SELECT MAX({CAST}) FROM s a WHERE a.id = o.id) FROM o"
    assert '"v"' not in sql_error(binary, script)

    sql_rows(binary, LONG_TIMEOUT + policy(directory) + script, "-p", "2")
    assert net_rows(directory) == [(1, 11), (2, None)]
    [letter] = committed(directory)
    assert letter["row_data"] == '{"id":2,"v":"x"}'
    assert f"{directory}/s, line" in letter["source_position"]


@pytest.mark.parametrize("table", ["d", "t", "t /*+ OPTIONS('lookup.cache' = 'FULL') */"], ids=["file", "by-key", "full-cache"])
def test_malformed_row_of_a_lookup_table_matches_nothing(binary, directory, postgres, table):
    name = next(NAMES)
    postgres.ask(f"CREATE TABLE {name} (id int, v text); INSERT INTO {name} VALUES (1, 'x'), (2, '2')")
    script = files(directory, "o", "id INT, pt AS PROCTIME()", "csv", [1, 2], **{"source.max-rows-per-second": 5}) + jdbc(postgres, name, "id INT, v INT")
    script += files(directory, "d", "id INT, v INT", "csv", ["1,x", "2,2"], **{"lookup.full-cache.periodic-reload.interval": "20 ms"})
    script += files(directory, "u", "id INT, v INT") + f"INSERT INTO u SELECT a.id, b.v FROM o a LEFT JOIN {table} FOR SYSTEM_TIME AS OF a.pt b ON a.id = b.id"
    assert "set 'table.exec.dead-letter-table'" in sql_error(binary, script)

    sql_rows(binary, policy(directory) + script, "-p", "1")
    assert {row["id"]: row["v"] for row in committed(directory, "u")} == {1: None, 2: 2}
    assert [(letter["stage"], letter["row_data"]) for letter in committed(directory)] == [("decode", "1,x")]


@pytest.mark.nightly
@pytest.mark.parametrize("query", [
    f"SELECT o.id, a.id FROM o JOIN s FOR SYSTEM_TIME AS OF o.ts a ON o.id = a.id AND {CAST} <= o.id",
    f"SELECT o.id, {CAST} FROM o JOIN s FOR SYSTEM_TIME AS OF o.ts a ON o.id = a.id",
    "SELECT o.id, a.n FROM o JOIN s FOR SYSTEM_TIME AS OF o.ts a ON o.id = a.id",
    "SELECT o.id, a.id FROM o JOIN s FOR SYSTEM_TIME AS OF o.ts a ON CAST(o.v AS INT) = a.id",
    "SELECT id, m FROM o, LATERAL TABLE(parse(v)) AS p (m)",
    "SELECT id, m FROM s LEFT JOIN LATERAL TABLE(parse(v)) AS p (m) ON TRUE",
], ids=itertools.count())
def test_temporal_joins_and_table_functions_skip_bad_rows(binary, directory, query):
    Path(directory, "parsing.py").write_text("""
from pyflink.table.udf import udtf
@udtf(result_types="INT")
def parse(text):
    if text == "x":
        yield 0
    yield int(text)
""")
    columns = "id INT, v STRING, ts TIMESTAMP(3), WATERMARK FOR ts AS ts"
    changes = [json.loads(event) for event in events([(1, "1"), (2, "2"), (3, "3"), (2, "x")])]
    for row in filter(None, (change[half] for change in changes for half in ("before", "after"))):
        row["ts"] = f"2024-01-01 00:00:0{int(row['v'] == 'x')}"
    tables = files(directory, "s", f"n AS CAST(v AS INT), {columns}, {KEY}", "debezium-json", map(json.dumps, changes))
    tables += files(directory, "o", columns, "csv", [f"{row},2024-01-02 00:00:00" for row in ("1,1", "2,x", "3,3")])
    sql_rows(binary, policy(directory) + tables + files(directory, "t", "a INT, b INT", "debezium-json") + f"""
        SET 'python.executable' = '{sys.executable}'; SET 'python.files' = '{directory}/parsing.py';
        CREATE FUNCTION parse AS 'parsing.parse' LANGUAGE PYTHON; INSERT INTO t {query}""", "-p", "1")
    assert (net_rows(directory), letter_ids(directory)) == ([(1, 1), (3, 3)], [2])


@pytest.mark.parametrize("query", [
    "SELECT id, (SELECT id FROM o) FROM o",
    "SELECT 1, CHAR_LENGTH(JSON_OBJECTAGG(KEY 'same' VALUE id)) FROM o",
], ids=itertools.count())
def test_error_recommends_dead_letters_only_if_they_help(binary, directory, query):
    script = files(directory, "o", "id INT", "csv", [1, 2]) + files(directory, "u", "a INT, b INT", "debezium-json") + f"INSERT INTO u {query}"
    if "table.exec.dead-letter-table" in sql_error(binary, script):
        sql_rows(binary, policy(directory) + script)
        assert committed(directory)
    else:
        assert "table.exec.dead-letter-table" not in sql_error(binary, policy(directory) + script)


@pytest.mark.parametrize("has_letters", [False, True])
@pytest.mark.parametrize("value", ["CAST(v AS INT)", "TRY_CAST(v AS INT)", "n"], ids=["expression", "constraint", "unnest"])
def test_retraction_with_other_metadata_cancels_its_error(binary, directory, value, has_letters):
    Path(directory, "s").mkdir()
    for number, event in enumerate(events([(1, "x"), (1, "7")])):
        Path(directory, f"s/{number}").write_text(event + "\n")
    tables = files(directory, "s", f"id INT, v STRING, name STRING METADATA FROM 'file.name', {KEY}", "debezium-json")
    tables += files(directory, "t", "a INT NOT NULL, b INT", "debezium-json")
    unnest = "CROSS JOIN UNNEST(ARRAY[CAST(v AS INT)]) AS u (n)" if value == "n" else ""
    sql_rows(binary, LONG_TIMEOUT + (policy(directory) if has_letters else "") + tables + f"INSERT INTO t SELECT {value}, CAST(name AS INT) FROM s {unnest}")
    assert (net_rows(directory), committed(directory)) == ([(7, 1)], [])


def test_bad_event_time_moves_no_watermark(binary, directory):
    source = files(directory, "s", "id INT, v STRING, ts AS CAST(v AS TIMESTAMP(3)), WATERMARK FOR ts AS ts", "csv",
                   ["1,2024-01-01 00:00:01", "2,soon", "4,2024-01-01 00:00:02"])
    insert = "INSERT INTO t SELECT SUM(id) FROM TABLE(TUMBLE(TABLE s, DESCRIPTOR(ts), INTERVAL '1' HOUR)) GROUP BY window_start, window_end"
    sql_rows(binary, policy(directory) + source + files(directory, "t", "n INT") + insert)
    assert (committed(directory, "t"), letter_ids(directory)) == ([{"n": 5}], [2])


def test_python_exception_is_a_bad_row_but_an_outage_is_not(binary, directory):
    Path(directory, "parsing.py").write_text("""
from pyflink.table.udf import udf
@udf(result_type="INT")
def parse(text):
    if text == "outage":
        raise RuntimeError("no service") from ConnectionRefusedError()
    return int(text)
""")
    script = policy(directory) + files(directory, "t", "id INT, n INT") + f"""
        SET 'python.executable' = '{sys.executable}'; SET 'python.files' = '{directory}/parsing.py'; SET 'restart-strategy.type' = 'none';
        CREATE FUNCTION parse AS 'parsing.parse' LANGUAGE PYTHON; INSERT INTO t SELECT id, parse(v) FROM s"""
    assert "no service" in sql_error(binary, files(directory, "s", "id INT, v STRING", "csv", ["1,outage"]) + script)
    sql_rows(binary, files(directory, "s", "id INT, v STRING", "csv", ["1,1", "2,x", "3,3"]) + script)
    assert ([row["n"] for row in committed(directory, "t")], letter_ids(directory)) == ([1, 3], [2])


@pytest.mark.nightly
@pytest.mark.needs("flink")
def test_java_exception_is_a_bad_row_but_lack_of_memory_is_not(binary, directory, monkeypatch):
    monkeypatch.setenv("FLINK_HOME", FLINK_HOME)
    statements = [*compile_udfs(directory, "com.acme", f"{FLINK_HOME}/lib"), "SET 'restart-strategy.type' = 'none'", "INSERT INTO t SELECT id, fails(v) FROM s"]
    script = policy(directory) + files(directory, "t", "id INT, n INT") + ";".join(statements)
    assert "OutOfMemoryError" in sql_error(binary, files(directory, "s", "id INT, v STRING", "csv", ["1,grows"]) + script)
    sql_rows(binary, files(directory, "s", "id INT, v STRING", "csv", ["1,1", "2,x", "3,3"]) + script)
    assert ([row["n"] for row in committed(directory, "t")], letter_ids(directory)) == ([1, 3], [2])


@pytest.mark.parametrize(("kind", "update"), [
    ("debezium-json", '{"op": "u", "before": {"id": 1, "v": OLD}, "after": {"id": 1, "v": NEW}}'),
    ("ogg-json", '{"op_type": "U", "before": {"id": 1, "v": OLD}, "after": {"id": 1, "v": NEW}}'),
    ("maxwell-json", '{"type": "update", "old": {"v": OLD}, "data": {"id": 1, "v": NEW}}'),
    ("canal-json", '{"type": "UPDATE", "old": [{"v": OLD}], "data": [{"id": 1, "v": NEW}]}'),
], ids=itertools.count())
def test_valid_half_of_a_malformed_update_is_applied(binary, directory, kind, update):
    lines = [update.replace("OLD", old).replace("NEW", new) for old, new in itertools.pairwise(['"x"', "1", '"y"', "2"])]
    script = files(directory, "s", "id INT, v INT", kind, lines) + "CREATE TABLE t (v INT) WITH ('connector' = 'print'); INSERT INTO t SELECT v FROM s"
    assert run_sql(binary, policy(directory) + script, "-p", "1").stdout.split() == ["+I[1]", "-D[1]", "+I[2]"]
    assert [letter["row_data"] for letter in committed(directory)] == [lines[1]]


def test_dead_letters_are_exactly_once_through_kills(binary, directory, cleanup):
    lines = [f"x{n},0" if n % 7 == 0 else f"{n},{n % 5}" for n in range(1500)]
    source = files(directory, "s", "id INT, v INT", "csv", lines, **{"source.max-rows-per-second": 700})
    script = policy(directory) + source + files(directory, "t", "id INT, n INT") + "INSERT INTO t SELECT id, 60 / v FROM s"
    job = Job(binary, KEYS.format(directory=directory) + script, directory)
    cleanup.callback(job.kill)
    for count in 50, 200:
        job.start()
        until("letters are committed", lambda count=count: len(committed(directory)) > count)
        job.kill()
    job.start()
    assert job.process.wait(120) == 0

    bad = [n for n in range(1500) if n % 7 == 0 or n % 5 == 0]
    assert sorted(int(letter["source_position"].split()[-1]) - 1 for letter in committed(directory)) == bad
    assert sorted(row["id"] for row in committed(directory, "t")) == sorted(set(range(1500)) - set(bad))


def test_restore_without_the_policy_drops_no_uncommitted_letters(binary, directory, monkeypatch):
    script = KEYS.format(directory=directory) + files(directory, "s", "id INT", "csv", ["x", 1])
    script += "CREATE TABLE t (id INT) WITH ('connector' = 'blackhole'); INSERT INTO t SELECT * FROM s"
    monkeypatch.setenv("STREAMKEEPER_FAULT", "before-commit:1")
    assert run_sql(binary, policy(directory) + script).returncode != 0
    monkeypatch.delenv("STREAMKEEPER_FAULT")
    restore = "--from-checkpoint", f"{directory}/checkpoints"
    rejected = run_sql(binary, script, *restore)
    assert rejected.returncode != 0
    assert "restore the checkpoint with that table" in rejected.stderr

    sql_rows(binary, policy(directory) + script, *restore)
    assert [letter["row_data"] for letter in committed(directory)] == ["x"]


def check_sink(binary, directory, ddl, read, bad, insert="INSERT INTO t SELECT * FROM s"):
    """Writes a history with bad values, and then, without a dead-letter table, the same history with their corrections."""
    writes, final = history(1, bad)
    bad_keys = sorted(key for key, value in final.items() if value == bad)
    valid = {key: value for key, value in final.items() if value != bad}

    def script(writes):
        source = files(directory, "s", f"id INT, v STRING, {KEY}", "debezium-json", events(writes), **{"source.max-rows-per-second": 600})
        return LONG_TIMEOUT + source + ddl + insert

    sql_rows(binary, policy(directory) + script(writes), "-p", "2")
    assert {key: value for key, value in read().items() if key not in bad_keys} == valid
    assert sorted(map(int, letter_ids(directory))) == bad_keys != []

    assert "set 'table.exec.dead-letter-table'" in sql_error(binary, script(writes))
    sql_rows(binary, script(writes + [(key, "9") for key in bad_keys]))
    assert read() == valid | dict.fromkeys(bad_keys, "9")


@pytest.fixture(scope="module")
def mariadb_shop(mariadb):
    mariadb.ask("CREATE DATABASE shop; CREATE USER al@'127.0.0.1' IDENTIFIED BY 'secret'; GRANT ALL ON shop.* TO al@'127.0.0.1'", "mysql")
    return mariadb


@pytest.mark.parametrize(("column", "declared", "bad"), [
    ("varchar(2)", "STRING", "long"), ("text NOT NULL", "STRING", None), ("text CHECK (v <> 'no')", "STRING", "no"), ("text", "STRING NOT NULL", None),
])
@pytest.mark.parametrize("server", [
    pytest.param("postgres", marks=pytest.mark.needs("postgres")), pytest.param("mariadb_shop", marks=[pytest.mark.needs("mariadb"), pytest.mark.nightly]),
])
def test_database_rejects_rows(binary, directory, request, server, column, declared, bad):
    server = request.getfixturevalue(server)
    name = next(NAMES)
    server.ask(f"CREATE TABLE {name} (id int PRIMARY KEY, v {column})")

    def read():
        return {int(row.split(",")[0]): row.split(",")[1] for row in server.ask(f"SELECT CONCAT(id, ',', v) FROM {name}")}

    check_sink(binary, directory, jdbc(server, name, f"id INT, v {declared}, {KEY}"), read, bad)


def test_appended_rows_are_written_once_and_a_rejected_login_is_no_bad_row(binary, directory, postgres):
    postgres.ask("CREATE TABLE appended (id int CHECK (id % 10 > 0))")
    script = policy(directory) + files(directory, "s", "id INT", "csv", range(50)) + jdbc(postgres, "appended", "id INT") + "INSERT INTO t SELECT * FROM s"
    assert "cannot connect" in sql_error(binary, script.replace("'postgres'", "'unknown'"))
    sql_rows(binary, script)
    assert (postgres.ask("SELECT count(*) FROM appended"), letter_ids(directory)) == (["45"], [0, 10, 20, 30, 40])


def test_scan_skips_rows_that_it_cannot_decode(binary, directory, postgres):
    postgres.ask("CREATE TABLE scanned (id int, v text); INSERT INTO scanned VALUES (1, '1'), (2, E'a\\nb'), (3, '3'), (4, 'c')")
    sql_rows(binary, policy(directory) + jdbc(postgres, "scanned", "id INT, v INT") + files(directory, "u", "id INT, v INT") + "INSERT INTO u SELECT * FROM t")
    assert [row["v"] for row in committed(directory, "u")] == [1, 3]
    assert [letter["source_position"] for letter in committed(directory)] == ["partition 0, row 2", "partition 0, row 4"]


def test_unique_value_that_a_later_row_releases_is_no_bad_row(binary, directory, postgres):
    postgres.ask("CREATE TABLE users (id int PRIMARY KEY, v text UNIQUE); INSERT INTO users VALUES (2, 'a')")
    source = files(directory, "s", f"id INT, v STRING, {KEY}", "debezium-json", events([(1, "a"), (2, "b")]))
    sql_rows(binary, source + jdbc(postgres, "users", f"id INT, v STRING, {KEY}") + "INSERT INTO t SELECT * FROM s", "-p", "1")
    assert postgres.ask("SELECT v FROM users ORDER BY id") == ["a", "b"]


@pytest.mark.parametrize("is_referenced", [False, True])
def test_rows_swap_unique_values_without_deleting_other_rows(binary, directory, postgres, is_referenced):
    name = next(NAMES)
    reference = f"REFERENCES {name} ON DELETE CASCADE" if is_referenced else ""
    postgres.ask(f"""CREATE TABLE {name} (id int PRIMARY KEY, v text UNIQUE); INSERT INTO {name} VALUES (1, 'a'), (2, 'b'), (3, 'c');
        CREATE TABLE {name}_items (id int {reference}); INSERT INTO {name}_items VALUES (1)""")
    source = files(directory, "s", f"id INT, v STRING, {KEY}", "debezium-json", events([(1, "b"), (2, "a"), (4, "c")]))
    sql_rows(binary, policy(directory) + source + jdbc(postgres, name, f"id INT, v STRING, {KEY}") + "INSERT INTO t SELECT * FROM s", "-p", "1")

    values = "".join(postgres.ask(f"SELECT v FROM {name} ORDER BY id"))
    assert (values, letter_ids(directory)) == ("bac", [4])
    assert postgres.ask(f"TABLE {name}_items") == ["1"]


@pytest.mark.parametrize("parallelism", ["1", "3"])
@pytest.mark.parametrize("constraint", ["UNIQUE", pytest.param("UNIQUE DEFERRABLE INITIALLY DEFERRED", marks=pytest.mark.nightly)])
def test_true_duplicate_retains_its_earlier_row(binary, directory, postgres, parallelism, constraint):
    name = next(NAMES)
    postgres.ask(f"CREATE TABLE {name} (id int PRIMARY KEY, v text {constraint}); INSERT INTO {name} VALUES (1, 'it''s $$'), (2, 'b'), (3, NULL)")
    source = files(directory, "s", f"id INT, v STRING, {KEY}", "debezium-json", events([(2, "it's $$"), (3, "it's $$"), (4, "it's $$")]))
    script = source + jdbc(postgres, name, f"id INT, v STRING, {KEY}") + "INSERT INTO t SELECT * FROM s"
    before = postgres.ask(f"TABLE {name} ORDER BY id")

    assert "duplicate key" in run_sql(binary, script, "-p", parallelism).stderr
    until("the failed job leaves the rows", lambda: postgres.ask(f"TABLE {name} ORDER BY id") == before)
    sql_rows(binary, policy(directory) + script, "-p", parallelism)
    assert (postgres.ask(f"TABLE {name} ORDER BY id"), letter_ids(directory)) == (before, [2, 3, 4])


@pytest.mark.parametrize("other", ["keyed", "changelog", "aggregate"])
def test_delete_without_values_reaches_the_sinks_of_a_shared_expression(binary, directory, postgres, other):
    names = next(NAMES), next(NAMES)
    postgres.ask(";".join(f"CREATE TABLE {name} (id int PRIMARY KEY, v int)" for name in names))
    # The delete of row 4 looks as if it had no values, but its row has failed.
    lines = [*events([(1, 6), (2, 6), (3, 0), (4, 0), (4, ...)]), json.dumps({"op": "d", "before": {"id": 1, "v": 0}})]
    tables = files(directory, "s", f"id INT, v INT, {KEY}", "debezium-json", lines) + jdbc(postgres, names[0], f"id INT, v INT, {KEY}")
    if other == "changelog":
        tables += files(directory, "u", "id INT, v INT", "debezium-json")
    else:
        tables += jdbc(postgres, names[1], f"id INT, v INT, {KEY}").replace("TABLE t", "TABLE u")
    query = "SELECT id, SUM(v) FROM w GROUP BY id" if other == "aggregate" else "SELECT * FROM w"
    sql_rows(binary, policy(directory) + tables + f"""SET 'table.exec.deferred-errors.timeout' = '0 s'; CREATE VIEW w AS SELECT id, 36 / v AS v FROM s;
        EXECUTE STATEMENT SET BEGIN INSERT INTO t SELECT * FROM w; INSERT INTO u {query}; END""", "-p", "2")

    assert (postgres.ask(f"SELECT id FROM {names[0]}"), set(letter_ids(directory))) == (["2"], {3, 4})
    if other == "keyed":
        assert postgres.ask(f"SELECT id FROM {names[1]}") == ["2"]
    if other == "changelog":
        assert not any(event["before"] for event in committed(directory, "u"))


@pytest.mark.parametrize("query", [f"{CAST} + o.n", "NULLIF(o.n, CHAR_LENGTH(a.v))"], ids=["expression", "sink"])
def test_letter_after_a_join_has_the_position_of_its_row(binary, directory, query):
    tables = files(directory, "s", f"id INT, v STRING, fk INT, {KEY}", "csv", ["1,1,7", "2,bad,7", "3,3,7"]) + files(directory, "o", "id INT, n INT", "csv", ["7,3"])
    insert = f"INSERT INTO t SELECT a.id, {query} FROM o JOIN s a ON a.fk = o.id"
    sql_rows(binary, policy(directory) + tables + files(directory, "t", "id INT, n INT NOT NULL") + insert, "-p", "3")
    assert [letter["source_position"] for letter in committed(directory)] == [f"{directory}/s, line 2"]


@pytest.mark.parametrize("key", ["", f", {KEY}"], ids=["keyless", "keyed"])
@pytest.mark.parametrize(("value", "omitted"), [("v", None), ("36 / v", 0)])
def test_delete_without_values_removes_its_row(binary, directory, postgres, key, value, omitted):
    name = next(NAMES)
    postgres.ask(f"CREATE TABLE {name} (id int PRIMARY KEY, v int)")
    lines = [*events([(1, 6), (2, 6), (3, omitted)]), json.dumps({"op": "d", "before": {"id": 1, "v": omitted}})]
    tables = files(directory, "s", f"id INT, v INT{key}", "debezium-json", lines) + jdbc(postgres, name, f"id INT, v INT NOT NULL, {KEY}")
    sql_rows(binary, KEYS.format(directory=directory) + policy(directory) + tables + f"INSERT INTO t SELECT id, {value} FROM s", "-p", "2")
    assert (postgres.ask(f"SELECT id FROM {name}"), letter_ids(directory)) == (["2"], [3])


@pytest.mark.parametrize("key", ["", f", {KEY}"], ids=["buffered", "exchanged"])
def test_rejected_copy_has_its_source_position(binary, directory, postgres, key):
    name = next(NAMES)
    postgres.ask(f"CREATE TABLE {name} (v text, id int PRIMARY KEY CHECK (id % 4000 > 0))")
    tables = files(directory, "s", "id INT, v STRING", "csv", (f"{n},a" for n in range(1, 9000))) + jdbc(postgres, name, f"v STRING, id INT{key}")
    sql_rows(binary, policy(directory) + tables + "INSERT INTO t SELECT v, id FROM s", "-p", "3")
    origins = sorted((letter["source_table"], letter["source_position"]) for letter in committed(directory))
    assert origins == [("s", f"{directory}/s, line {line}") for line in (4000, 8000)]


def test_iceberg_rejects_rows(binary, directory):
    ddl = f"""CREATE CATALOG lake WITH ('type' = 'iceberg', 'catalog-type' = 'hadoop', 'warehouse' = '{directory}/lake');
        CREATE DATABASE IF NOT EXISTS lake.db;
        CREATE TABLE IF NOT EXISTS lake.db.t (id INT, v STRING, m MAP<STRING, INT>, {KEY}) WITH ('write.upsert.enabled' = 'true');"""
    check_sink(binary, directory, ddl, lambda: {row["id"]: row["v"] for row in read_table(Path(directory, "lake/db/t"))}, None,
               "INSERT INTO lake.db.t SELECT id, v, MAP[v, 1] FROM s")


@pytest.mark.parametrize("kind", ["json", "parquet", "avro"])
def test_file_format_rejects_rows(binary, directory, kind):
    tables = files(directory, "s", "id INT", "csv", range(3)) + files(directory, "t", "id INT, m MAP<STRING, INT>", kind)
    sql_rows(binary, policy(directory) + tables + "INSERT INTO t SELECT id, MAP[CAST(NULLIF(id, 1) AS STRING), 1] FROM s")
    assert (sql_rows(binary, tables + "SELECT id FROM t"), letter_ids(directory)) == (["0", "2"], [1])


def test_zookeeper_rejects_rows(binary, directory, cleanup):
    keeper = cleanup.enter_context(Server(f"keeper:{binary}"))
    options = {"connector": "zookeeper", "zookeeper.quorum": keeper.address, "path": "/t", "mode": "children", "format": "json", "sink.max-document-size": "40"}
    ddl = f"CREATE TABLE t (id STRING, v STRING, {KEY}) {with_clause(options)}; "

    def read():
        rows = sql_rows(binary, ddl + "SET 'execution.runtime-mode' = 'batch'; SELECT * FROM t")
        return {int(row.split(",")[0]): row.split(",")[1] for row in rows}

    check_sink(binary, directory, ddl, read, "x" * 50, "INSERT INTO t SELECT CAST(id AS STRING), v FROM s")


@pytest.mark.nightly
def test_opensearch_rejects_rows(binary, directory, opensearch):
    opensearch.ask("PUT", "/t", {"mappings": {"properties": {"v": {"type": "integer"}}}})
    ddl = f"CREATE TABLE t (id INT, v STRING, {KEY}) WITH ('connector' = 'opensearch', 'hosts' = '{opensearch.url}', 'index' = 't');"
    check_sink(binary, directory, ddl, lambda: {row["id"]: row["v"] for row in opensearch.documents("t").values()}, "text")


@pytest.mark.nightly
@pytest.mark.parametrize("limited", ["client", "topic", "broker"])
@pytest.mark.parametrize("guarantee", ["at-least-once", "exactly-once"])
def test_kafka_rejects_rows(binary, directory, kafka, limited, guarantee):
    # The sink does not check small records against the topic's limit.
    size = 400 if limited == "broker" else 1000
    topic = f"{limited}-{guarantee}"
    kafka.create(topic, **{"max.message.bytes": "100000" if limited == "client" else str(size)})
    options = {"connector": "upsert-kafka", "topic": topic, "properties.bootstrap.servers": kafka.address, "key.format": "json", "value.format": "json",
               "properties.max.request.size": 1000 if limited == "client" else 100000, "sink.delivery-guarantee": guarantee}

    def read():
        values = {record.key(): record.value() for record in kafka.read(topic)}
        return {row["id"]: row["v"] for row in map(json.loads, filter(None, values.values()))}

    check_sink(binary, directory, f"CREATE TABLE t (id INT, v STRING, {KEY}) {with_clause(options)};", read, "x" * size)


@pytest.mark.nightly
@pytest.mark.parametrize("guarantee", ["at-least-once", "exactly-once"])
def test_records_around_those_that_the_broker_rejects_are_written_once_and_in_order(binary, directory, kafka, guarantee):
    kafka.create(guarantee, partitions=1, **{"max.message.bytes": "600"})
    options = {"connector": "kafka", "topic": guarantee, "properties.bootstrap.servers": kafka.address, "format": "json",
               "sink.delivery-guarantee": guarantee, "sink.transactional-id-prefix": "rejections"}
    bad = [0, 1, 77, 500, 501, 1999]
    source = files(directory, "s", "id INT, v STRING", "csv", (f"{n},{'x' * (600 if n in bad else 1)}" for n in range(2000)), **{"source.max-rows-per-second": 2000})
    script = source + f"CREATE TABLE t (id INT, v STRING) {with_clause(options)}; INSERT INTO t SELECT * FROM s"
    sql_rows(binary, KEYS.format(directory=directory) + policy(directory) + script, "-p", "1")

    assert [json.loads(record.value())["id"] for record in kafka.read(guarantee)] == [n for n in range(2000) if n not in bad]
    assert sorted(int(letter["source_position"].split()[-1]) - 1 for letter in committed(directory)) == bad


@pytest.mark.nightly
def test_timestamp_that_the_broker_rejects_waits_for_its_correction(binary, directory, kafka):
    kafka.create("timed", **{"message.timestamp.before.max.ms": "3600000"})
    options = {"connector": "upsert-kafka", "topic": "timed", "properties.bootstrap.servers": kafka.address, "key.format": "json", "value.format": "json"}

    def read():
        values = {record.key(): record.value() for record in kafka.read("timed")}
        return {row["id"]: row["v"] for row in map(json.loads, filter(None, values.values()))}

    check_sink(binary, directory, f"CREATE TABLE t (id INT, v STRING, ts TIMESTAMP_LTZ(3) METADATA FROM 'timestamp', {KEY}) {with_clause(options)};", read, "-99",
               "INSERT INTO t SELECT id, v, TIMESTAMPADD(MINUTE, CAST(v AS INT), NOW()) FROM s")


@pytest.mark.nightly
def test_topic_rejects_missing_keys_and_distant_timestamps(binary, directory, kafka):
    kafka.create("strict", **{"cleanup.policy": "compact", "message.timestamp.before.max.ms": "3600000", "message.timestamp.after.max.ms": "3600000"})
    options = {"connector": "kafka", "topic": "strict", "properties.bootstrap.servers": kafka.address, "key.format": "raw", "key.fields": "k", "value.format": "json"}
    source = files(directory, "s", "id INT, minutes INT", "csv", ["1,-5", "2,0", "3,-99", "4,99", "5,5"])
    sql_rows(binary, policy(directory) + source + f"""CREATE TABLE t (id INT, k STRING, ts TIMESTAMP_LTZ(3) METADATA FROM 'timestamp') {with_clause(options)};
        INSERT INTO t SELECT id, CAST(NULLIF(id, 2) AS STRING), TIMESTAMPADD(MINUTE, minutes, NOW()) FROM s""")
    assert (sorted(record.key() for record in kafka.read("strict")), letter_ids(directory)) == ([b"1", b"5"], [2, 3, 4])


@pytest.mark.nightly
def test_malformed_change_in_kafka_waits_for_its_correction(binary, directory, kafka):
    kafka.create("s", partitions=1)
    producer = kafka.producer()
    for event in events([(1, "x"), (2, 1), (1, 2), (2, "y"), (3, 0)]):
        producer.produce("s", event)
    producer.flush()
    options = {"connector": "kafka", "topic": "s", "properties.bootstrap.servers": kafka.address, "format": "debezium-json",
               "scan.startup.mode": "earliest-offset", "scan.bounded.mode": "latest-offset"}
    script = f"CREATE TABLE s (id INT, v INT) {with_clause(options)}; CREATE TABLE t (v INT) WITH ('connector' = 'print'); INSERT INTO t SELECT 6 / v FROM s"
    assert run_sql(binary, policy(directory) + script, "-p", "1").stdout.split() == ["+I[6]", "+I[3]", "-D[6]"]
    assert sorted((letter["stage"], letter["source_position"][-8:]) for letter in committed(directory)) == [("decode", "offset 3"), ("expression", "offset 4")]


@pytest.mark.nightly
@pytest.mark.needs("mariadb")
def test_mysql_cdc_skips_rows_that_it_cannot_decode(binary, directory, cleanup):
    server = BinlogServer("mariadb", f"{directory}/server")
    cleanup.callback(server.stop)
    server.start()
    server.create_users()
    server.ask("CREATE TABLE s (id int PRIMARY KEY, v bigint); INSERT INTO s VALUES (1, 1), (2, 1e12), (3, 3); CREATE TABLE copies.t LIKE s")
    script = server.log("s", f"id INT, v INT, {KEY}", {}) + jdbc(server, "t", f"id INT, v INT, {KEY}") + "INSERT INTO t SELECT * FROM log"
    job = Job(binary, KEYS.format(directory=directory) + SHORT_TIMEOUT + policy(directory) + script, directory)
    cleanup.callback(job.kill)
    job.start()

    def holds(rows, letters):
        return server.ask("SELECT v FROM copies.t ORDER BY id") == rows and letter_ids(directory) == letters

    wait_for(lambda: holds(["1", "3"], [2]), "the snapshot is copied", job)
    server.ask("UPDATE s SET v = 2 WHERE id = 2; UPDATE s SET v = 1e12 WHERE id = 3")
    wait_for(lambda: holds(["1", "2"], [2, 3]), "the changes are copied", job)


class Mirror:
    """A CDC job that sums `60 / v` for each id. NaN cannot be decoded, 0 fails the expression, and the sink rejects -1."""

    def __init__(self, binary, directory, cleanup, postgres):
        self.binary, self.directory, self.postgres = binary, directory, postgres
        self.name = name = next(NAMES)
        self.mode = "all"
        self.columns = "id INT, v INT"
        self.query = "SELECT id, SUM(60 / v) FROM s GROUP BY id"
        self.job = Job(binary, "", directory)
        postgres.ask(f"""CREATE TABLE {name} (id int PRIMARY KEY, v numeric); ALTER TABLE {name} REPLICA IDENTITY FULL;
            INSERT INTO {name} SELECT n, 1 FROM generate_series(1, 20) n; CREATE TABLE {name}_sums (id int PRIMARY KEY, n int CHECK (n >= 0))""")
        cleanup.callback(lambda: self.job.kill())

    def script(self):
        options = {"connector": "postgres-cdc", "hostname": "127.0.0.1", "port": self.postgres.port, "username": "postgres", "password": "secret",
                   "database-name": "postgres", "schema-name": "public", "table-name": self.name, "slot.name": self.name, "changelog-mode": self.mode}
        return (f"CREATE TABLE s ({self.columns}, {KEY}) {with_clause(options)};" + jdbc(self.postgres, f"{self.name}_sums", f"id INT, n INT, {KEY}")
                + f"INSERT INTO t {self.query}")

    def start(self, settings, *arguments):
        self.job.kill()
        self.job = Job(self.binary, KEYS.format(directory=self.directory) + settings + self.script(), self.directory)
        self.job.command += arguments
        self.job.start()

    def update(self, **values):
        for key, value in values.items():
            self.postgres.ask(f"UPDATE {self.name} SET v = '{value}' WHERE id = {key[2:]}")

    def converge(self, source="true", sink="true"):
        expected = sorted(self.postgres.ask(f"SELECT id, 60 / v::int FROM {self.name} WHERE {source}"))
        wait_for(lambda: sorted(self.postgres.ask(f"SELECT * FROM {self.name}_sums WHERE {sink}")) == expected, "the sink converges", self.job)

    def checkpoint(self):
        def pointers():
            return [path.read_bytes() for path in Path(self.job.checkpoints).glob("*/_latest")]

        # The first one may have started before this call.
        for _ in range(2):
            before = pointers()
            wait_for(lambda before=before: pointers() != before, "a checkpoint completes", self.job)


@pytest.fixture
def mirror(binary, directory, cleanup, postgres):
    return Mirror(binary, directory, cleanup, postgres)


@pytest.mark.parametrize(("bad", "mode"), [("NaN", "all"), ("NaN", "upsert"), (0, "all"), (-1, "all")])
def test_correction_and_restore_repair_a_failed_job(mirror, bad, mode):
    mirror.mode = mode
    mirror.start(SHORT_TIMEOUT, "-p", "2")
    mirror.converge()
    mirror.checkpoint()
    mirror.update(id1=bad, id2=2)
    assert mirror.job.process.wait(120) != 0

    # The replayed bad value reaches its operator long before the correction.
    mirror.update(id3=3)
    mirror.start(LONG_TIMEOUT, "-p", "3")
    mirror.converge("id > 1", "id > 1")
    mirror.update(id1=5)
    mirror.converge()
    mirror.checkpoint()


@pytest.mark.nightly
def test_subtasks_swap_unique_values(mirror, postgres):
    postgres.ask(f"DELETE FROM {mirror.name} WHERE id > 6; UPDATE {mirror.name} SET v = id; ALTER TABLE {mirror.name}_sums ADD UNIQUE (n)")
    mirror.start(LONG_TIMEOUT, "-p", "3")
    mirror.converge()
    postgres.ask(f"UPDATE {mirror.name} SET v = 7 - v")
    mirror.converge()
    mirror.checkpoint()


@pytest.mark.nightly
def test_rejected_copy_of_a_change_has_its_log_position(mirror, directory):
    mirror.query = "SELECT * FROM s"
    mirror.start(SHORT_TIMEOUT + policy(directory), "-p", "3")
    mirror.checkpoint()
    mirror.update(id1=-1)
    wait_for(lambda: committed(directory), "the sink writes a letter", mirror.job)
    assert committed(directory)[0]["source_position"].startswith("up to ")


@pytest.mark.parametrize("has_letters", [True, pytest.param(False, marks=pytest.mark.nightly)])
def test_corrected_upsert_has_the_toast_value_of_its_bad_row(mirror, directory, postgres, has_letters):
    mirror.mode = "upsert"
    mirror.columns += ", large STRING"
    mirror.query = "SELECT id, v + CHAR_LENGTH(large) FROM s"
    settings = SHORT_TIMEOUT + policy(directory) if has_letters else LONG_TIMEOUT
    postgres.ask(f"""ALTER TABLE {mirror.name} REPLICA IDENTITY DEFAULT, ADD large text, ALTER large SET STORAGE EXTERNAL;
        UPDATE {mirror.name} SET large = repeat('a', 5000)""")

    def sink():
        return postgres.ask(f"SELECT n FROM {mirror.name}_sums WHERE id <= 3 ORDER BY id")

    mirror.update(id1="NaN")
    mirror.start(settings)
    wait_for(lambda: sink() == ["5001", "5001"], "the snapshot is copied", mirror.job)
    postgres.ask(f"UPDATE {mirror.name} SET v = 'NaN', large = repeat('b', 6000) WHERE id = 2")
    if has_letters:
        wait_for(lambda: letter_ids(directory) == [1, 2], "both rows are dead letters", mirror.job)
        mirror.start(settings)

    mirror.update(id1=7, id2=8, id3=9)
    wait_for(lambda: sink() == ["5007", "6008", "5009"], "the corrections are copied", mirror.job)
    mirror.checkpoint()


@pytest.mark.nightly
@pytest.mark.needs("flink")
@pytest.mark.parametrize("keeps_policy", [True, False])
@pytest.mark.parametrize("value", [
    f"CAST(SUM(CASE WHEN v = 0 THEN CAST('{9 * 10**37}' AS DECIMAL(38, 0)) ELSE 1 END) AS INT)", "CAST(strictsum(CAST(NULLIF(v, 0) AS STRING)) AS INT)",
], ids=["overflow", "java"])
def test_failed_group_is_corrected_after_a_restore(mirror, directory, postgres, monkeypatch, value, keeps_policy):
    monkeypatch.setenv("FLINK_HOME", FLINK_HOME)
    functions = ";".join(compile_udfs(directory, "com.acme", f"{FLINK_HOME}/lib")) + ";" if "strictsum" in value else ""
    mirror.query = f"SELECT MOD(id, 2), {value} FROM s GROUP BY MOD(id, 2)"

    def sink():
        return postgres.ask(f"SELECT n FROM {mirror.name}_sums ORDER BY id")

    mirror.update(id1=0, id3=0, id5=0)
    mirror.start(functions + SHORT_TIMEOUT + policy(directory), "-p", "1")
    wait_for(lambda: set(letter_ids(directory)) == {1} and sink() == ["10"], "the group is a dead letter", mirror.job)
    mirror.checkpoint()

    mirror.start(functions + LONG_TIMEOUT + (policy(directory) if keeps_policy else ""), "-p", "2")
    mirror.update(id1=1, id3=1, id5=1)
    wait_for(lambda: sink() == ["10", "10"], "the group is valid", mirror.job)
    mirror.checkpoint()


def test_failed_in_flight_row_receives_its_correction_after_a_rescale(mirror, directory, postgres):
    Path(directory, "pace.py").write_text(f"""
import os, time
def slow(n: int) -> int:
    time.sleep(0 if os.path.exists("{directory}/fast") else 0.1)
    return n
""")
    settings = f"""SET 'python.executable' = '{sys.executable}'; SET 'python.files' = '{directory}/pace.py';
        CREATE FUNCTION slow AS 'pace.slow' LANGUAGE PYTHON;"""
    mirror.query = "SELECT id, CAST(60 / slow(MAX(v)) AS INT) FROM s /*+ OPTIONS('scan.transaction.max-checkpoint-delay' = '0') */ GROUP BY id"
    # The snapshot is one batch, so the bad rows are in flight once any row is written.
    postgres.ask(f"INSERT INTO {mirror.name} SELECT n, (n < 1990)::int FROM generate_series(21, 2000) n")
    mirror.start(settings, "-p", "2")
    wait_for(lambda: postgres.ask(f"SELECT 1 FROM {mirror.name}_sums"), "the rows are queued", mirror.job)
    mirror.checkpoint()
    mirror.job.kill()

    Path(directory, "fast").touch()
    postgres.ask(f"UPDATE {mirror.name} SET v = 2 WHERE v = 0")
    mirror.start(LONG_TIMEOUT + settings, "-p", "3")
    mirror.converge()
    assert "declined" in Path(mirror.job.log).read_text()
    mirror.checkpoint()


@pytest.mark.parametrize("version", [3, None])
def test_policy_is_added_and_removed_with_all_state(mirror, directory, version):
    mirror.start(restore_statement(version), "-p", "2")
    mirror.converge()
    mirror.checkpoint()

    mirror.start(SHORT_TIMEOUT + policy(directory), "-p", "3")
    mirror.update(id1="NaN", id2=0, id3=-1, id4=4)
    wait_for(lambda: letter_ids(directory) == [1, 2, 3], "each stage writes a letter", mirror.job)
    mirror.converge("id > 3", "id <> 3")

    # The second restore has no direct predecessor with the policy.
    for _ in range(2):
        mirror.checkpoint()
        mirror.start("", "-p", "1")
    mirror.update(id1=2, id2=3, id3=4)
    mirror.converge()
    assert letter_ids(directory) == [1, 2, 3]


def test_resnapshot_on_a_cluster_writes_letters_and_raises_an_alert(binary, directory, cleanup, mirror, postgres):
    cluster = Cluster(binary, f"keeper:{binary}", f"{directory}/cluster", job_managers=1, task_managers=1)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()
    postgres.ask(f"INSERT INTO {mirror.name}_sums VALUES (99, 0), (3, 0)")
    mirror.update(id1="NaN", id2=0, id3=-1)

    script = "SET 'execution.checkpointing.interval' = '300 ms';" + SHORT_TIMEOUT + policy(directory) + mirror.script()
    cluster.wait_running(cluster.submit(script, "--resnapshot"))
    until("each stage writes a letter", lambda: letter_ids(directory) == [1, 2, 3])
    mirror.converge("id > 3")
    until("the alert fires", lambda: "dead-letters" in str(cluster.ask("/v1/streamkeeper/alerts")["firing"]))


def test_letter_has_the_position_of_a_row_from_another_task_manager(binary, directory, cleanup):
    cluster = Cluster(binary, f"keeper:{binary}", f"{directory}/cluster", job_managers=1, task_managers=3, slots=1)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()

    Path(directory, "s").mkdir()
    for part in range(3):
        Path(directory, f"s/{part}").write_text("".join(f"{20 * part + line},x\n" for line in range(20)))
    tables = files(directory, "s", "id INT, v STRING", "csv") + files(directory, "t", "id INT, n INT", "debezium-json")
    cluster.submit(policy(directory) + tables + "INSERT INTO t SELECT a.id, CAST(a.v AS INT) + b.id FROM s a JOIN s b ON a.id = b.id", "-p", "3")

    until("all letters are committed", lambda: len(committed(directory)) == 60)
    positions = {json.loads(letter["row_data"])["id"]: letter["source_position"] for letter in committed(directory)}
    assert positions == {key: f"{directory}/s/{key // 20}, line {key % 20 + 1}" for key in range(60)}
