"""Each kind of error under each policy: what the sink and the dead-letter table hold, before and after a correction."""

import base64
import itertools
import json
import shutil
import sys
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from harness.jobs.bad_rows import KEY, LONG_TIMEOUT, committed, events, files, letter_ids, net_rows, policy
from harness.jobs.local_sql import sql_error, sql_rows
from harness.jobs.runner import with_clause
from harness.peers.connector_jars import compile_ledger, downloaded, settings
from harness.peers.java_udfs import FLINK_HOME, compile_udfs

REMEDY = "set 'table.exec.dead-letter-table'"
NO_RESTARTS = "SET 'restart-strategy.type' = 'none';"
NO_TIMEOUT = "SET 'table.exec.deferred-errors.timeout' = '0 s';"
# Three of these wrap around to a number of 38 digits.
HUGE = str(9 * 10**37)
WIDE = "CAST(v AS DECIMAL(38, 0))"

FUNCTIONS = """
from pyflink.table.udf import AggregateFunction, udaf, udf, udtf

parse = udf(lambda text: int(text), result_type="INT", deterministic=False)
twice = udtf(lambda text: [(int(text),), (0,)], result_types=["INT"])
seen = set()

@udf(result_type="INT", deterministic=False)
def once(key, text):
    # It fails on the retraction of a valid row, and succeeds on those of bad rows after the first correction.
    is_repeated = (key, text) in seen
    seen.add((key, text))
    if text == "x" and "may succeed" in seen:
        return 99
    if is_repeated and text == "4":
        raise ValueError(text)
    if text == "13":
        seen.add("may succeed")
    return int(text)

class Total(AggregateFunction):
    def create_accumulator(self):
        return []
    def accumulate(self, numbers, text):
        numbers.append(int(text))
    def get_value(self, numbers):
        return sum(numbers)

total = udaf(Total(), result_type="INT")
"""


class Kind(NamedTuple):
    """A query on rows 0 to 5. Rows 3 to 5 form group 1, and have the bad value."""

    query: str
    bad: str
    letter_ids: list[int]
    modes: str = "updating append batch"


def grouped(value: str) -> str:
    return f"SELECT g, CAST({value} AS STRING) FROM s GROUP BY g"


def windowed(function: str, intervals: int) -> str:
    window = f"TABLE({function}(TABLE s, DESCRIPTOR(ts)" + ", INTERVAL '1' HOUR" * intervals + "))"
    return f"SELECT g, CAST(SUM({WIDE}) AS STRING) FROM {window} GROUP BY g, window_start, window_end"


KINDS = {
    "sum": Kind(grouped(f"SUM({WIDE})"), HUGE, [1], "updating mini-batch append batch"),
    "negative-sum": Kind(grouped(f"SUM({WIDE})"), f"-{HUGE}", [1]),
    "avg": Kind(grouped(f"AVG({WIDE})"), str(10**34), [1]),
    "json": Kind(grouped("JSON_OBJECTAGG(KEY v VALUE id)"), "same", [1]),
    "tumble": Kind(windowed("TUMBLE", 1), HUGE, [1], "append batch"),
    "hop": Kind(windowed("HOP", 2), HUGE, [1], "append"),
    "session": Kind(windowed("SESSION", 1), HUGE, [1], "append"),
    "early-firing": Kind(grouped(f"SUM({WIDE})") + ", TUMBLE(ts, INTERVAL '1' HOUR)", HUGE, [1], "firing"),
    "over": Kind(f"SELECT id, CAST(SUM({WIDE}) OVER (PARTITION BY g) AS STRING) FROM s", HUGE, [3, 4, 5]),
    "timed-over": Kind(f"SELECT id, CAST(SUM({WIDE}) OVER (PARTITION BY g ORDER BY ts) AS STRING) FROM s", HUGE, [3, 4, 5], "append"),
    "python-udaf": Kind(grouped("total(v)"), "x", [1], "updating batch"),
    "java-accumulate": Kind(grouped("strictsum(v)"), "x", [1], "updating batch"),
    "java-value": Kind(grouped("strictsum(v)"), "-9", [1], "mini-batch"),
    "python-nondeterministic": Kind("SELECT id, CAST(parse(v) AS STRING) FROM s", "x", [3, 4, 5], "updating"),
    "python-filter": Kind("SELECT id, v FROM s WHERE parse(v) > 0", "x", [3, 4, 5], "updating"),
    "python-other-outcome": Kind("SELECT 0, CAST(SUM(once(id, v)) AS STRING) FROM s", "x", [3, 4, 5], "updating"),
    "python-join": Kind("SELECT a.id, CAST(n AS STRING) FROM (SELECT id, once(id, v) AS n FROM s) a JOIN (VALUES 0, 3, 4) b (id) ON a.id = b.id", "x", [3, 4, 5], "updating"),
    "python-udtf": Kind("SELECT id, CAST(n AS STRING) FROM s, LATERAL TABLE(twice(v)) AS u (n)", "x", [3, 4, 5], "updating"),
    "lookup-expression": Kind("SELECT a.id, CAST(b.n AS STRING) FROM s a JOIN d FOR SYSTEM_TIME AS OF a.pt b ON a.id = b.id", "x", [3, 4, 5], "append"),
}
QUICK_CASES = {("sum", "updating"), ("json", "batch"), ("lookup-expression", "append")}
MODE_SETTINGS = {
    "batch": "SET 'execution.runtime-mode' = 'batch';",
    "mini-batch": "SET 'table.exec.mini-batch.enabled' = 'true'; SET 'table.exec.mini-batch.allow-latency' = '1 s'; SET 'table.exec.mini-batch.size' = '99';",
    "firing": "SET 'table.exec.emit.early-fire.enabled' = 'true'; SET 'table.exec.emit.early-fire.delay' = '0 s';",
}


def case(name: str, mode: str) -> Any:
    marks = [] if (name, mode) in QUICK_CASES else [pytest.mark.nightly]
    return pytest.param(name, mode, marks=[*marks, pytest.mark.needs("flink")] if name.startswith("java") else marks)


def functions(name: str, directory: str) -> str:
    if name.startswith("java"):
        return settings() + ";".join(compile_udfs(directory, "com.acme", f"{FLINK_HOME}/lib")) + ";"

    Path(directory, "kinds.py").write_text(FUNCTIONS)
    used = [function for function in ("parse", "twice", "once", "total") if f"{function}(" in KINDS[name].query]
    created = "".join(f"CREATE FUNCTION {function} AS 'kinds.{function}' LANGUAGE PYTHON;" for function in used)
    return f"SET 'python.executable' = '{sys.executable}'; SET 'python.files' = '{directory}/kinds.py'; {created}"


@pytest.mark.parametrize(("name", "mode"), [case(name, mode) for name, kind in KINDS.items() for mode in kind.modes.split()])
def test_error_follows_the_policy(binary: str, directory: str, name: str, mode: str) -> None:
    kind = KINDS[name]
    is_updating = mode in ("updating", "mini-batch")
    prelude = NO_RESTARTS + MODE_SETTINGS.get(mode, "") + functions(name, directory)

    def script(writes: list[tuple[int, str]]) -> str:
        if is_updating:
            # With a file for each event, a failure does not repeat the UDF calls of other events.
            shutil.rmtree(Path(directory, "s"), ignore_errors=True)
            Path(directory, "s").mkdir()
            for number, event in enumerate(events(writes)):
                Path(directory, f"s/{number:02}").write_text(event + "\n")
            tables = files(directory, "s", f"id INT, v STRING, g AS id / 3, {KEY}", "debezium-json")
        else:
            lines = [f"{key},{value},2024-01-01 00:00:00" for key, value in dict(writes).items()]
            tables = files(directory, "s", "id INT, v STRING, ts TIMESTAMP(3), g AS id / 3, pt AS PROCTIME(), WATERMARK FOR ts AS ts - INTERVAL '1' SECOND", "csv", lines)
            tables += files(directory, "d", "id INT, v STRING, ts STRING, n AS CAST(v AS INT)", "csv", lines)
        return prelude + tables + files(directory, "t", "a INT, b STRING", "debezium-json") + f"INSERT INTO t {kind.query}"

    def run(options: str, writes: list[tuple[int, str]]) -> tuple[list[Any], list[int]]:
        for table in "t", "letters":
            shutil.rmtree(Path(directory, table), ignore_errors=True)
        sql_rows(binary, options + script(writes), "-p", "1" if name.startswith(("java", "lookup")) else "2")
        return net_rows(directory), letter_ids(directory)

    valid = [(key, str(key)) for key in range(6)]
    bad = valid + [(key, kind.bad) for key in (3, 4, 5)]
    others, _ = run("", valid[:3])
    assert others
    assert REMEDY in sql_error(binary, script(bad))
    assert run(LONG_TIMEOUT + policy(directory), bad) == (others, kind.letter_ids)
    if len(kind.letter_ids) > 1 and not is_updating and not name.startswith("lookup"):
        assert sorted(letter["source_position"] for letter in committed(directory)) == [f"{directory}/s, line {line}" for line in (4, 5, 6)]

    if is_updating:
        corrections = [(key, str(key + 10)) for key in (3, 4, 5)]
        corrected, _ = run("", valid[:3] + corrections)
        assert run(LONG_TIMEOUT, bad + corrections) == (corrected, [])
        assert run(NO_TIMEOUT + policy(directory), bad + corrections)[0] == corrected


@pytest.mark.parametrize("query", [
    "SELECT 0, CAST(v AS INT) + o.id FROM o JOIN s ON s.id = o.id + 0",
    "SELECT o.id, s.id FROM o JOIN s ON s.id = o.id + 0 AND CAST(v AS INT) <= o.id",
    "SELECT o.id, n FROM o JOIN s ON s.id = o.id CROSS JOIN UNNEST(ARRAY[CAST(v AS INT) + o.id]) AS u (n)",
    "SELECT o.id, CAST(v AS INT) + o.id FROM o JOIN (SELECT id, '1' AS v FROM o UNION ALL SELECT * FROM s) u ON u.id = o.id",
], ids=itertools.count())
def test_letter_after_an_exchange_has_the_position_of_its_bad_value(binary: str, directory: str, query: str) -> None:
    tables = files(directory, "s", "id INT, v STRING", "csv", ["1,1", "2,x", "3,3"]) + files(directory, "o", "id INT", "csv", [2, 3, 1])
    sql_rows(binary, policy(directory) + tables + files(directory, "t", "a INT, b INT") + f"INSERT INTO t {query}", "-p", "2")
    assert [letter["source_position"] for letter in committed(directory)] == [f"{directory}/s, line 2"]


@pytest.mark.parametrize("query", [
    "SELECT SUM(id) FROM s GROUP BY TUMBLE(ts, INTERVAL '1' HOUR)",
    *(pytest.param(query, marks=pytest.mark.nightly) for query in (
        "SELECT id FROM s GROUP BY id, SESSION(ts, INTERVAL '1' HOUR)",
        "SELECT SUM(id) OVER (ORDER BY ts) FROM s",
        "SELECT LAG(id, n, 0) OVER (PARTITION BY id ORDER BY pt) FROM s",
        "SELECT id FROM s QUALIFY ROW_NUMBER() OVER (PARTITION BY id ORDER BY ts) = 1",
        "SELECT id FROM s MATCH_RECOGNIZE (PARTITION BY id ORDER BY ts MEASURES a.n AS m PATTERN (a) DEFINE a AS a.id > 0)",
        "SELECT s.id FROM o JOIN s ON s.id = o.id AND s.ts BETWEEN o.ts AND o.ts + INTERVAL '1' HOUR",
        "SELECT s.id FROM s JOIN o FOR SYSTEM_TIME AS OF s.ts ON s.id = o.id",
        "SELECT id FROM FROM_CHANGELOG(input => TABLE s)",
    )),
], ids=itertools.count())
def test_value_that_an_operator_cannot_accept_is_a_bad_row(binary: str, directory: str, query: str) -> None:
    def script(*bad_lines: str) -> str:
        timed = "ts TIMESTAMP(3), WATERMARK FOR ts AS ts - INTERVAL '1' HOUR"
        lines = ["1,0,INSERT,2024-01-01 00:00:01", *bad_lines, "3,0,INSERT,2024-01-01 00:00:03"]
        tables = files(directory, "s", f"id INT, n INT, op STRING, pt AS PROCTIME(), {timed}", "csv", lines, **{"csv.null-literal": "none"})
        tables += files(directory, "o", f"id INT, {timed}, {KEY}", "csv", [f"{key},2024-01-01 00:00:00" for key in (1, 2, 3)])
        shutil.rmtree(Path(directory, "t"), ignore_errors=True)
        return tables + files(directory, "t", "a INT", "debezium-json") + f"INSERT INTO t {query}"

    sql_rows(binary, script())
    expected = net_rows(directory)
    sql_error(binary, script("2,-1,?,none"))
    sql_rows(binary, policy(directory) + script("2,-1,?,none"), "-p", "2")
    assert net_rows(directory) == expected != []
    assert [(letter["stage"], letter["source_position"]) for letter in committed(directory)] == [("expression", f"{directory}/s, line 2")]


@pytest.mark.parametrize("kind", ["parquet", "arrow"])
@pytest.mark.parametrize("layout", ["plain", *(pytest.param(layout, marks=pytest.mark.nightly) for layout in ("dictionary", "list"))])
def test_string_that_is_not_utf8_is_a_bad_row(binary: str, directory: str, kind: str, layout: str) -> None:
    import pyarrow as pa
    import pyarrow.parquet as pq

    strings = pa.array([b"a", None, b"c", b"\xff", b"e"]).view(pa.string())
    values = {"plain": strings, "dictionary": strings.dictionary_encode(), "list": pa.ListArray.from_arrays(range(6), strings)}[layout]
    table = pa.table({"id": range(5), "v": values})
    if kind == "parquet":
        pq.write_table(table, f"{directory}/s", use_dictionary=layout == "dictionary", row_group_size=2)
    else:
        with pa.ipc.new_file(f"{directory}/s", table.schema) as writer:
            writer.write_table(table, 2)

    columns = "id INT, v ARRAY<STRING>" if layout == "list" else "id INT, v STRING"
    script = files(directory, "s", columns, kind) + files(directory, "t", columns) + "INSERT INTO t SELECT * FROM s WHERE 9 / (4 - id) > 0"
    assert f"declare it as BYTES (to continue without such rows, {REMEDY})" in sql_error(binary, script)
    assert len(sql_rows(binary, files(directory, "s", columns.replace("STRING", "BYTES"), kind) + "SELECT id, v IS NULL FROM s")) == 5

    sql_rows(binary, policy(directory) + script)
    assert sorted(row["id"] for row in committed(directory, "t")) == [0, 1, 2]
    letters = {letter["source_position"]: letter["row_data"] for letter in committed(directory)}
    assert (sorted(letters), letter_ids(directory)) == ([f"{directory}/s, row 4", f"{directory}/s, row 5"], [3, 4])
    assert base64.b64encode(b"\xff").decode() in letters[f"{directory}/s, row 4"]


@pytest.mark.nightly
@pytest.mark.needs("flink", "java-modules")
def test_malformed_lookup_row_of_a_jar_is_a_bad_row_but_an_outage_is_not(binary: str, directory: str) -> None:
    prelude = NO_RESTARTS + settings(compile_ledger(Path(directory))) + "CREATE TABLE d (n BIGINT) WITH ('connector' = 'unshared');"

    def script(keys: list[int]) -> str:
        tables = files(directory, "s", "n BIGINT, pt AS PROCTIME()", "csv", keys) + files(directory, "t", "n BIGINT")
        return prelude + tables + "INSERT INTO t SELECT d.n FROM s JOIN d FOR SYSTEM_TIME AS OF s.pt ON s.n = d.n"

    assert REMEDY in sql_error(binary, script([-1]))
    assert "no service" in sql_error(binary, policy(directory) + script([-2]))
    sql_rows(binary, policy(directory) + script([1, -1, 2]), "-p", "1")
    assert (committed(directory, "t"), [letter["row_data"] for letter in committed(directory)]) == ([{"n": 1}, {"n": 2}], ["[-1]"])


@pytest.mark.nightly
@pytest.mark.needs("flink", "java-modules", "kafka-jar")
def test_source_and_sink_of_a_jar_skip_bad_rows(binary: str, directory: str, kafka: Any) -> None:
    kafka.create("s", "t", partitions=1)
    records = ['{"id": 1}', "{", '{"id": "x"}', "{}", '{"id": 2}']
    producer = kafka.producer()
    for record in records:
        producer.produce("s", record)
    producer.flush()

    options = {"connector": "kafka", "properties.bootstrap.servers": kafka.address, "format": "json",
               "scan.startup.mode": "earliest-offset", "scan.bounded.mode": "latest-offset"}
    script = NO_RESTARTS + settings(*downloaded("kafka"), forced="kafka") + f"CREATE TABLE s (id INT) {with_clause(options, topic='s')};"
    assert REMEDY in sql_error(binary, script + files(directory, "t", "id INT") + "INSERT INTO t SELECT * FROM s")

    script += f"CREATE TABLE t (m MAP<STRING, INT>) {with_clause(options, topic='t')}; INSERT INTO t SELECT MAP[CAST(id AS STRING), 0] FROM s"
    sql_rows(binary, policy(directory) + script, "-p", "1")
    assert [json.loads(record.value())["m"] for record in kafka.read("t")] == [{"1": 0}, {"2": 0}]
    letters = sorted((letter["stage"], letter["row_data"]) for letter in committed(directory))
    assert (letters[:2], [stage for stage, _ in letters[2:]]) == ([("decode", records[1]), ("decode", records[2])], ["sink"])
