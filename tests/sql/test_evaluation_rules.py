"""Volatile queries, the errors of subqueries and signed zeros, against PostgreSQL. Each query runs in batch mode, and on a changelog."""

import collections
import itertools
import json
import subprocess
import sys

import pytest

# User 2 is deleted, and has two phones, of which the first is invalid. Owner 9 is no user.
TABLES = {
    "users": ("id INT, status VARCHAR(9)", [(1, "active"), (2, "deleted"), (3, "active")]),
    "phones": ("owner INT, digits VARCHAR(9)", [(1, "11"), (2, "n/a"), (2, "22"), (9, "none"), (9, "99")]),
    "f": ("id INT, x DOUBLE PRECISION", [(1, 0.0), (2, -0.0), (3, 0.0), (4, 1.5), (5, None)]),
    "t": ("id INT, name VARCHAR(9)", [(n, f"n{n}") for n in range(200)]),
}
# Rows that the changelog inserts first, and deletes in the end.
RETRACTED = {"users": (9, "active"), "phones": (1, "typo"), "f": (6, -0.0), "t": (-1, "gone")}

OWN = "FROM phones WHERE owner = u.id"
SUBQUERIES = [
    f"(SELECT length(digits) {OWN})",
    f"(SELECT ARRAY[length(digits)] {OWN})[1]",
    f"(SELECT digits::int {OWN})",
    f"(SELECT DISTINCT digits::int {OWN})",
    f"(SELECT max(digits::int) {OWN})",
    f"(SELECT 10 / (count(*) - 2) {OWN})",
    f"(SELECT count(*) {OWN} AND digits::int > 5)",
    f"(SELECT count(*) {OWN} HAVING sum(digits::int) < 20)",
    f"(SELECT count(*) {OWN} GROUP BY digits::int)",
    f"(SELECT owner {OWN} ORDER BY digits::int LIMIT 1)",
    f"(SELECT max(digits::int + u.id) {OWN})",
    f"(SELECT count(*) {OWN} AND digits::int > u.id)",
    f"(SELECT sum(n) FROM (SELECT digits::int AS n {OWN} UNION ALL SELECT 1) p)",
    "(SELECT max(n) FROM (SELECT owner, digits::int AS n FROM phones) p WHERE owner = u.id)",
    "(SELECT max(digits::int) FROM phones JOIN t ON t.id = owner WHERE owner = u.id)",
    "(SELECT (SELECT length(digits) FROM phones WHERE owner = v.id) FROM users v WHERE v.id = u.id)",
    "(SELECT 10 / (u.id - 2))",
    f"(EXISTS (SELECT 1 {OWN} AND digits::int > 5 OFFSET 0))::int",
    f"(11 IN (SELECT digits::int {OWN}))::int",
    # Non-deterministic expressions and computed columns
    f"(SELECT max(digits::int + floor(random())::int) {OWN})",
    f"(SELECT count(*) {OWN} AND digits::int > random())",
    "(SELECT max(n) FROM numbers WHERE owner = u.id)",
    # Join keys
    f"(SELECT count(*) {OWN} AND digits::int = u.id * 11)",
    "(SELECT count(*) FROM t WHERE id = 10 / (2 - u.id))",
    "(SELECT count(*) FROM phones JOIN t ON t.id = digits::int WHERE owner = u.id)",
    "(SELECT count(*) FROM t, numbers WHERE t.id = n AND owner = u.id)",
    "(SELECT count(*) FROM phones JOIN t ON t.id = owner AND t.id < digits::int WHERE owner = u.id)",
    "(SELECT count(name) FROM phones LEFT JOIN t ON t.id = owner AND t.id < digits::int WHERE owner = u.id)",
    # Window functions and offsets
    f"(SELECT max(s) FROM (SELECT sum(digits::int) OVER () AS s {OWN}) p)",
    f"(SELECT max(s) FROM (SELECT sum(digits::int + floor(random())::int) OVER () AS s {OWN}) p)",
    "(SELECT max(owner) FROM (SELECT owner, row_number() OVER (PARTITION BY owner ORDER BY n) AS r FROM numbers) p WHERE r = 1 AND owner = u.id)",
    f"(SELECT owner {OWN} ORDER BY digits::int LIMIT 1 OFFSET 1)",
    f"(SELECT count(*) FROM (SELECT digits {OWN} ORDER BY digits::int LIMIT 1) p WHERE digits = '22')",
    # Right inputs, and uncorrelated aggregations
    "(SELECT max(n) FROM t JOIN numbers ON owner = t.id WHERE t.id = u.id)",
    "(SELECT count(owner) FROM t LEFT JOIN phones ON owner = t.id AND digits::int > 5 WHERE t.id = u.id)",
    f"(SELECT count(owner) FROM f FULL JOIN (SELECT owner {OWN} AND digits::int > 5) p ON owner = f.id)",
    "(SELECT count(*) FROM t WHERE id = u.id AND EXISTS (SELECT 1 FROM phones WHERE owner = t.id AND digits::int > 5 OFFSET 0))",
    "(SELECT m FROM (SELECT owner, max(digits::int) AS m FROM phones GROUP BY owner) p WHERE owner = u.id)",
]
# In each of these, no row of user 2 uses the value.
USES = [
    "SELECT id, {} FROM users u WHERE status = 'active'",
    "SELECT id, CASE WHEN status = 'active' THEN coalesce({}, 0) END, (SELECT count(*) FROM f) FROM users u",
    "SELECT id FROM users u WHERE status = 'deleted' OR {} > 0",
    "SELECT u.id FROM users u JOIN t USING (id) WHERE status = 'active' AND {} > 0",
    "SELECT id, n FROM (SELECT id, status, {} AS n FROM users u) v WHERE status = 'active'",
    "SELECT id, n FROM (SELECT id, {} AS n FROM users u) v JOIN t USING (id) WHERE name = 'n1'",
]
JOINED = [
    f"SELECT id FROM users u WHERE {{}} AND EXISTS (SELECT 1 {OWN} AND digits::int < 20 OFFSET 0)",
    f"SELECT id FROM users u WHERE {{}} AND NOT EXISTS (SELECT 1 {OWN} AND digits::int < 20 OFFSET 0)",
    f"SELECT id FROM users u WHERE {{}} AND id * 11 IN (SELECT digits::int {OWN})",
    f"SELECT id FROM users u WHERE {{}} AND id + 10 NOT IN (SELECT digits::int {OWN})",
    f"SELECT id, n FROM users u, LATERAL (SELECT max(digits::int) AS n {OWN}) p WHERE {{}}",
    f"SELECT id, n FROM users u, LATERAL (SELECT digits::int AS n {OWN} OFFSET 0) p WHERE {{}} AND n > 5",
    f"SELECT id, n FROM users u LEFT JOIN LATERAL (SELECT owner AS n {OWN} ORDER BY digits::int LIMIT 1) p ON true WHERE {{}}",
    f"SELECT id FROM users u WHERE {{}} AND NOT EXISTS (SELECT 1 {OWN} AND digits::int < 20 OFFSET 1)",
    f"SELECT id, n FROM users u, LATERAL (SELECT sum(digits::int) OVER () AS n {OWN}) p WHERE {{}}",
    "SELECT id FROM users u WHERE {} AND EXISTS (SELECT 1 FROM numbers WHERE owner = u.id AND n > u.id OFFSET 0)",
]
# These fail for any outer row.
COMPARED = [
    "SELECT id FROM users WHERE {} AND id < (SELECT avg(digits::int) FROM phones WHERE owner < 9)",
    "SELECT id FROM users WHERE {} AND id + 1 - 1 NOT IN (SELECT digits::int FROM phones WHERE owner < 9)",
    "SELECT id FROM users u WHERE {} AND EXISTS (SELECT 1 FROM phones WHERE owner < 9 AND digits::int = u.id OFFSET 0)",
    "SELECT CASE WHEN {} THEN (SELECT count(*) FROM phones WHERE owner < 9 AND digits::int = u.id) END FROM users u",
]
UNUSED_ERRORS = [
    *(query.format("status = 'new'") for query in COMPARED),
    f"SELECT (SELECT count(*) FROM (SELECT sum(digits::int) OVER () {OWN}) p) FROM users u",
    "SELECT (SELECT count(*) FROM t JOIN numbers ON t.id = n WHERE owner = u.id AND digits ~ '^[0-9]+$') FROM users u",
    *(query.format("status = 'active'") for query in JOINED),
    "SELECT id, (SELECT digits FROM phones) FROM users WHERE status = 'new'",
    "SELECT id FROM users WHERE status = 'new' AND id = (SELECT owner FROM phones)",
    "SELECT n FROM (SELECT (SELECT id FROM t WHERE id = u.id) AS n FROM users u) v JOIN t ON n >= id AND n <= id",
    "SELECT coalesce(id, (SELECT max(digits::int) FROM phones)) FROM users",
    f"SELECT id, (SELECT digits {OWN}) FROM users u ORDER BY id LIMIT 1",
    f"SELECT id, CASE WHEN row_number() OVER (ORDER BY id) = 1 THEN (SELECT digits {OWN}) END FROM users u",
    f"SELECT id FROM users u WHERE EXISTS (SELECT digits::int {OWN})",
]

SAMPLE = "SELECT id FROM t WHERE random() < 0.5"
DRAWN = [
    "SELECT id, name, random() AS r FROM t",
    "SELECT id, name, id AS r FROM t WHERE random() < 0.5",
    "SELECT id, max(name) AS name, max(gen_random_uuid()::text) AS r FROM t GROUP BY id",
    "SELECT id, name, id AS r FROM t ORDER BY random() LIMIT 50",
    "SELECT id, name, random() AS r FROM (SELECT * FROM t ORDER BY -id LIMIT 50) l",
    "SELECT id, t.name, r FROM t JOIN (SELECT id, random() AS r FROM t) d USING (id)",
]
# Each of these has a fixed result if all readers of `s` see the same rows.
READERS = [
    "SELECT count(name) - (SELECT count(*) FROM s) FROM s a WHERE EXISTS (SELECT 1 FROM s b WHERE a.id = b.id AND a.r = b.r)",
    "SELECT count(*) FROM ((SELECT r FROM s WHERE name > 'n2' LIMIT 500) EXCEPT SELECT r FROM s) d",
]
VOLATILE = [
    *(f"WITH s AS ({drawn}) {reader}" for drawn, reader in itertools.product(DRAWN, READERS)),
    f"SELECT sign(count(*))::int FROM ({SAMPLE} EXCEPT {SAMPLE}) d",
    f"WITH a AS ({SAMPLE}), b AS ({SAMPLE}) SELECT sign(count(*))::int FROM a WHERE id NOT IN (SELECT id FROM b)",
    "SELECT min(n) FROM (SELECT count(*) AS n FROM (SELECT id FROM t UNION ALL SELECT id FROM t) u WHERE random() < 0.5 GROUP BY id) g",
    "SELECT ((SELECT random()) = (SELECT random()))::int",
    "WITH s (r) AS (VALUES (random())) SELECT count(DISTINCT (SELECT r + 0 * id FROM s)) FROM users",
]

KEYED = [
    "SELECT count(*) FROM k GROUP BY x",
    "SELECT count(*) FROM k GROUP BY ROLLUP (x)",
    "SELECT count(DISTINCT x) FROM k",
    "SELECT count(*) FROM (SELECT DISTINCT x FROM k) d",
    "SELECT DISTINCT ON (x) id FROM k ORDER BY x, id",
    "SELECT count(x) FROM (SELECT x FROM k WHERE id = 1 INTERSECT SELECT x FROM k WHERE id = 2) d",
    "SELECT count(x) FROM (SELECT x FROM k WHERE id = 1 EXCEPT ALL SELECT x FROM k WHERE id = 2) d",
    "SELECT a.id, b.id FROM k a JOIN k b ON a.x = b.x",
    "SELECT a.id, b.id FROM k a FULL JOIN k b USING (x)",
    "SELECT a.id, b.id FROM k a JOIN k b ON a.x IS NOT DISTINCT FROM b.x",
    "SELECT id FROM k WHERE x IN (SELECT x FROM k WHERE id = 2)",
    "SELECT id FROM k WHERE x NOT IN (SELECT x FROM k WHERE id = 2)",
    "SELECT id, (x IN (SELECT x FROM k WHERE id = 2))::int, (SELECT count(*) FROM k b WHERE b.x = a.x) FROM k a",
    "SELECT id, count(*) OVER (PARTITION BY x), count(*) OVER (ORDER BY x) FROM k",
    "SELECT id FROM k ORDER BY x, id LIMIT 1",
    "SELECT id FROM k ORDER BY x FETCH FIRST 1 ROW WITH TIES",
]
ZEROS = [
    "SELECT (avg(DISTINCT x) * 100)::int, cardinality(array_agg(DISTINCT x)), string_agg(id::text, '' ORDER BY x, id) FROM f",
    "SELECT id, count(*) OVER (ORDER BY x RANGE BETWEEN 1 PRECEDING AND CURRENT ROW) FROM f",
    "SELECT id, array_position(ARRAY[x], 0::float8), (x IN (0, 2, 3, 4, 5, 6, 7, 8, 9))::int, (x IS DISTINCT FROM 0)::int FROM f",
    "SELECT id FROM f WHERE x = ANY ((SELECT array_agg(x) FROM f WHERE id = 2)::float8[])",
    "(SELECT '7', x::int FROM f ORDER BY f.x, id LIMIT 1) UNION ALL SELECT '8', 1",
    "WITH k AS (SELECT x + 'NaN' AS x FROM f) SELECT count(*) FROM k a JOIN k b USING (x)",
]


def declare_tables(directory, mode):
    script = f"SET 'execution.runtime-mode' = '{mode}';"
    for name, (columns, rows) in TABLES.items():
        names = [column.split()[0] for column in columns.split(", ")]
        records = [dict(zip(names, row, strict=True)) for row in rows]
        if mode == "streaming":
            retracted = dict(zip(names, RETRACTED[name], strict=True))
            records = [*({"op": "c", "after": row} for row in [retracted, *records]), {"op": "d", "before": retracted}]
        (directory / name).write_text("".join(json.dumps(record) + "\n" for record in records))
        file_format = "debezium-json" if mode == "streaming" else "json"
        script += f"CREATE TABLE {name} ({columns}) WITH ('connector' = 'filesystem', 'path' = '{name}', 'format' = '{file_format}');"
    return script + "CREATE TABLE numbers (n AS CAST(digits AS INT)) LIKE phones;"


def run(binary, directory, script):
    """The final rows, or the error."""
    command = [binary, "sql", "--quiet", "-p", "2", "-e", script]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=120, check=False)
    if done.returncode != 0:
        return done.stderr

    counts = collections.Counter()
    for line in filter(None, done.stdout.splitlines()):
        change = line.rpartition("> ")[2]
        counts[change[3:-1].replace(", ", ",").replace("null", "")] += 1 if change[0] == "+" else -1
    return {row: count for row, count in counts.items() if count}


@pytest.fixture(params=[pytest.param("batch", marks=pytest.mark.nightly), "streaming"])
def ours(request, binary, tmp_path):
    tables = declare_tables(tmp_path, request.param)
    return lambda query: run(binary, tmp_path, f"{tables} SET 'table.sql-dialect' = 'postgres'; {query}")


@pytest.fixture(scope="module")
def theirs(postgres):
    psycopg = pytest.importorskip("psycopg")
    with psycopg.connect(host="127.0.0.1", port=postgres.port, user="postgres", autocommit=True) as connection:
        connection.execute("SET jit = off")
        for name, (columns, rows) in TABLES.items():
            connection.execute(f"CREATE TEMPORARY TABLE {name} ({columns})")
            connection.cursor().executemany(f"INSERT INTO {name} VALUES (%s, %s)", rows)
        connection.execute("CREATE TEMPORARY VIEW numbers AS SELECT *, digits::int AS n FROM phones")
        yield lambda query: collections.Counter(",".join("" if value is None else str(value) for value in row) for row in connection.execute(query))


def assert_same_rows(ours, theirs, queries):
    results = [(query, ours(query), dict(theirs(query))) for query in queries]
    differences = [f"{query}\n  ours: {actual}\n  PostgreSQL: {expected}" for query, actual, expected in results if actual != expected]
    assert not differences, "\n".join(differences)


def test_subquery_does_not_fail_for_rows_that_do_not_use_it(ours, theirs, parameters):
    given = parameters(step=(7, 1))
    # PostgreSQL evaluates a volatile subquery before the join of the last use.
    queries = [use.format(subquery) for subquery in SUBQUERIES for use in (USES[:-1] if "random" in subquery else USES)]
    assert_same_rows(ours, theirs, queries[given.seed % given.step :: given.step] + UNUSED_ERRORS)


def test_subquery_fails_for_a_row_that_uses_it(ours, theirs):
    psycopg = pytest.importorskip("psycopg")
    messages = {"21000": "more than one row", "22012": "by zero", "22P02": "n/a"}
    for query in [*(f"SELECT {subquery} FROM users u" for subquery in SUBQUERIES), *(query.format("true") for query in JOINED + COMPARED)]:
        with pytest.raises(psycopg.Error) as error:
            theirs(query)
        assert messages[error.value.sqlstate] in ours(query), query


UDFS = """
import os
import pathlib

from pyflink.table.udf import udf

parse = udf(lambda text: int(text), result_type="INT")
crash = udf(lambda text: int(text) if text.isdigit() else os._exit(3), result_type="INT")
first_process = pathlib.Path(__file__).with_name("first_process")


@udf(result_type="INT")
def recovers(text):
    if not first_process.exists():
        first_process.write_text(str(os.getpid()))
    assert first_process.read_text() != str(os.getpid())
    return len(text)
"""


@pytest.mark.parametrize("mode", ["batch", pytest.param("streaming", marks=pytest.mark.nightly)])
def test_udf_in_a_subquery_fails_only_for_rows_that_use_it(binary, tmp_path, mode):
    pytest.importorskip("pyarrow")
    (tmp_path / "udfs.py").write_text(UDFS)
    setup = declare_tables(tmp_path, mode) + f"SET 'python.executable' = '{sys.executable}'; SET 'python.files' = '{tmp_path}/udfs.py';"
    setup += "".join(f"CREATE FUNCTION {name} AS 'udfs.{name}' LANGUAGE PYTHON;" for name in ("parse", "crash", "recovers"))

    def select(value, user, settings=""):
        return run(binary, tmp_path, f"{setup} {settings} SELECT MAX(CASE WHEN id = {user} THEN {value} END) FROM users u")

    greatest = f"(SELECT MAX(parse(digits)) {OWN})"
    assert select(f"{greatest} + (SELECT COUNT(*) {OWN} AND parse(digits) > 5)", 1) == {"12": 1}
    assert select("(SELECT MAX(t.id) FROM phones JOIN t ON t.id = parse(digits) WHERE owner = u.id)", 1) == {"11": 1}
    assert select(f"(SELECT COUNT(*) {OWN} AND parse(digits) = u.id * 11)", 1) == {"1": 1}
    assert "n/a" in select(greatest, 2)
    assert "process exited" in select(f"(SELECT MAX(crash(digits)) {OWN})", 1)
    if mode == "batch":
        restarts = "SET 'parallelism.default' = '1'; SET 'restart-strategy.type' = 'fixed-delay'; SET 'restart-strategy.fixed-delay.delay' = '1 ms';"
        assert select(f"(SELECT MAX(recovers(digits)) {OWN})", 1, restarts) == {"2": 1}


@pytest.mark.parametrize(
    "condition",
    [
        "u.id IN (SELECT CAST(s AS INT) FROM v)",
        "EXISTS (SELECT 1 FROM v a JOIN v b ON CAST(a.s AS INT) = b.id WHERE a.id = u.id)",
        "EXISTS (SELECT 1 FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY id ORDER BY p) AS r FROM v WHERE 9 / id > 0) WHERE r = 1 AND id = u.id)",
    ],
)
def test_subquery_that_can_fail_is_accepted_by_an_insert_only_sink(binary, tmp_path, condition):
    script = f"""
        CREATE TABLE v (id INT, s STRING, p AS PROCTIME()) WITH ('connector' = 'datagen');
        CREATE TABLE sink (id INT) WITH ('connector' = 'filesystem', 'path' = 'out', 'format' = 'csv');
        EXPLAIN CHANGELOG_MODE INSERT INTO sink SELECT id FROM v u WHERE {condition}"""
    plan = subprocess.run([binary, "sql", "-e", script], cwd=tmp_path, capture_output=True, text=True, timeout=120, check=True).stdout
    assert "changelogMode=[I]" in plan and "changelogMode=[I," not in plan, plan


def test_volatile_query_is_evaluated_once_where_it_is_written(ours, theirs):
    assert_same_rows(ours, theirs, VOLATILE)


@pytest.mark.parametrize(("source", "copies"), [("v", 2), ("computed", 2), ("(SELECT id, name, UUID() AS r FROM t)", 1)])
def test_inserts_share_only_the_volatile_calls_of_views_and_tables(binary, tmp_path, source, copies):
    script = f"""{declare_tables(tmp_path, "batch")}
        CREATE VIEW v AS SELECT id, name, UUID() AS r FROM t;
        CREATE TABLE computed (r AS UUID()) LIKE t;
        CREATE TABLE p (r STRING) WITH ('connector' = 'print');
        EXECUTE STATEMENT SET BEGIN
            INSERT INTO p SELECT r FROM {source} WHERE id >= 0;
            INSERT INTO p SELECT r FROM {source} WHERE {"id >= 0" if copies == 1 else "name <> ''"};
        END"""
    assert set(run(binary, tmp_path, script).values()) == {copies}


def test_insert_only_and_updating_sinks_share_a_volatile_view(binary, tmp_path):
    script = """
        CREATE VIEW v AS SELECT UUID() AS r, n FROM (SELECT k, COUNT(*) AS n FROM (VALUES 1, 1, 2) t (k) GROUP BY k);
        CREATE TABLE changes (r STRING, n BIGINT) WITH ('connector' = 'print');
        CREATE TABLE final_rows (r STRING, n BIGINT) WITH ('connector' = 'filesystem', 'path' = 'out', 'format' = 'csv');
        EXECUTE STATEMENT SET BEGIN INSERT INTO changes SELECT * FROM v; INSERT INTO final_rows SELECT * FROM v; END"""
    printed = run(binary, tmp_path, script)
    written = [line.replace('"', "") for file in tmp_path.glob("out/part-*") for line in file.read_text().splitlines()]
    assert len(written) == 2 and printed == collections.Counter(written)


@pytest.mark.parametrize("key", ["x", *(pytest.param(key, marks=pytest.mark.nightly) for key in ("x::real", "ARRAY[x]"))])
def test_signed_zeros_are_one_key(ours, theirs, key):
    assert_same_rows(ours, theirs, [f"WITH k AS (SELECT id, {key} AS x FROM f) {query}" for query in KEYED])


def test_signed_zeros_are_equal_in_functions(ours, theirs):
    assert_same_rows(ours, theirs, ZEROS)
