"""Sorting, ordered-set aggregates, `jsonb` and UNNEST have a fast path beside a general one. On random inputs that take both, they
return the rows of DuckDB or PostgreSQL."""

import collections
import csv
import json
import random

import duckdb
import pytest

from harness.jobs.runner import SqlRunner, with_clause

BATCH = "SET 'execution.runtime-mode' = 'batch';"
POSTGRES = "SET 'table.sql-dialect' = 'postgres';"
MODES = {
    "batch": BATCH,
    "mini-batch": "SET 'table.exec.mini-batch.enabled' = 'true'; SET 'table.exec.mini-batch.size' = '200';",
    "row-by-row": "SET 'table.exec.mini-batch.enabled' = 'false';",
}
COLUMNS = "id INT, g INT, n BIGINT, d DECIMAL(20, 2), s STRING"
# Sort keys are compared in parts of 12 bytes, up to 96 bytes.
PREFIX_LENGTHS = [0, 1, 7, 8, 9, 21, 32, 33, 80, 95, 200]


def random_rows(generator, count):
    """Groups have from one row to half of all rows."""
    def value(*choices):
        return None if generator.random() < 0.1 else generator.choice(choices)

    def text():
        return "a" * generator.choice(PREFIX_LENGTHS) + "".join(generator.choices("abé", k=generator.randrange(1, 3)))

    return [{
        "id": index,
        "g": value(int(generator.expovariate(0.7))),
        "n": value(-2**63, 2**63 - 1, generator.randrange(-3, 3), generator.randrange(-300, 300), generator.randrange(-300, 300)),
        "d": value(generator.randrange(-400, 400) / 4),
        "s": value(text()),
    } for index in range(count)]


def table(directory, columns, rows, form="json"):
    """Writes many files, because a batch has rows of one file only."""
    directory.mkdir()
    for start in range(0, len(rows), 250):
        (directory / f"{start:06}.json").write_text("".join(json.dumps(row) + "\n" for row in rows[start : start + 250]))
    return f"CREATE TABLE t ({columns}) {with_clause({'connector': 'filesystem', 'path': directory, 'format': form})};"


def result(binary, script, *options):
    return [tuple(row) for row in csv.reader(SqlRunner(binary).succeeds(script, *options).stdout.splitlines()[1:])]


def duckdb_result(rows, query):
    database = duckdb.connect(config={"threads": 1})
    structure = json.dumps([{"id": "INT", "g": "INT", "n": "BIGINT", "d": "DECIMAL(20, 2)", "s": "VARCHAR"}])
    database.execute(f"CREATE TABLE t AS SELECT unnest(from_json('{json.dumps(rows)}', '{structure}'), recursive := true)")
    return [tuple("" if value is None else str(value) for value in row) for row in database.execute(query).fetchall()]


def changes(generator, rows):
    """Debezium events that insert the rows, and that insert and later delete as many others."""
    events, doomed = [], []
    for row, other in zip(rows, random_rows(generator, len(rows)), strict=True):
        events += [{"op": "c", "after": row}, {"op": "c", "after": other}]
        doomed.append(other)
        if generator.random() < 0.7:
            events.append({"op": "d", "before": doomed.pop(generator.randrange(len(doomed)))})
    return events + [{"op": "d", "before": row} for row in doomed]


@pytest.mark.parametrize("limit", ["", "LIMIT 700"])
def test_sort_by_long_keys_with_ties_is_stable(binary, tmp_path, parameters, limit):
    rows = random_rows(random.Random(parameters().seed), 3000)
    source = table(tmp_path / "t", COLUMNS, rows)
    for order in ["s NULLS FIRST", "s DESC NULLS FIRST, n NULLS LAST", "g NULLS LAST, d DESC NULLS LAST", "n DESC NULLS LAST, s NULLS LAST"]:
        found = result(binary, f"{BATCH} {source} SELECT id FROM t ORDER BY {order} {limit}", "-p", "1")
        assert found == duckdb_result(rows, f"SELECT id FROM t ORDER BY {order}, id {limit}"), order


@pytest.mark.parametrize("mode", MODES)
def test_percentiles_and_modes_of_small_and_large_groups(binary, tmp_path, parameters, mode):
    generator = random.Random(parameters().seed)
    rows = random_rows(generator, 2000)
    source = table(tmp_path / "t", COLUMNS, rows) if mode == "batch" else table(tmp_path / "t", COLUMNS, changes(generator, rows), "debezium-json")
    percentiles = """(percentile_cont(0.25) WITHIN GROUP (ORDER BY d::float8) * 16)::int, percentile_disc(0) WITHIN GROUP (ORDER BY n),
        (percentile_disc(0.75) WITHIN GROUP (ORDER BY d) * 4)::int, percentile_disc(0.5) WITHIN GROUP (ORDER BY s)"""
    modes = "mode() WITHIN GROUP (ORDER BY s), mode() WITHIN GROUP (ORDER BY n DESC)"
    # DuckDB's `mode` breaks ties by arrival.
    mode_of = "(SELECT {0} FROM t u WHERE u.g IS NOT DISTINCT FROM t.g AND {0} IS NOT NULL GROUP BY {0} ORDER BY count(*) DESC, {0} {1} LIMIT 1)"
    expected = duckdb_result(rows, f"SELECT g, {percentiles}, {mode_of.format('s', 'ASC')}, {mode_of.format('n', 'DESC')} FROM t GROUP BY g")
    for parallelism in "12":
        found = result(binary, f"{MODES[mode]} {source} {POSTGRES} SELECT g, {percentiles}, {modes} FROM t GROUP BY g", "-p", parallelism)
        assert sorted(found) == sorted(expected)


def random_document(generator, depth):
    def space():
        return generator.choice(["", "", " ", "\n\t"])

    kind = generator.choice("[{{s" if depth else "s")
    members = range(generator.randrange(6))
    if kind == "[":
        return f"[{','.join(space() + random_document(generator, depth - 1) for _ in members)}{space()}]"
    if kind == "{":
        names = generator.choices(["", "a", "b", "ab", "B", "é", "aaa", r"\u0061"], [9] * 7 + [1], k=len(members))
        return "{" + ",".join(f'{space()}"{name}"{space()}:{random_document(generator, depth - 1)}' for name in names) + "}"
    return generator.choice([
        "null", "true", "false", "0", "-0", "-0.0", "1.50", "-12", "1e3", "1.25E-8", "0.0000001", "12345678901234567890123",
        '""', '"x, y: é"', r'"\u001F\n\/\"\\"', r'"\ud83d\ude00\u00e9"',
    ])


def test_jsonb_has_the_text_of_postgres(binary, postgres, tmp_path, parameters):
    generator = random.Random(parameters().seed)
    rows = [{"id": index, "s": random_document(generator, 3) if index else None} for index in range(200)]
    query = "SELECT id, md5(s::jsonb::text), md5(s::json::text) FROM t"
    expected = postgres.ask(f"WITH t AS (SELECT * FROM json_to_recordset('{json.dumps(rows)}') AS r (id int, s text)) {query}")
    source = table(tmp_path / "t", "id INT, s STRING", rows) + POSTGRES
    assert sorted(map(",".join, result(binary, source + query))) == sorted(expected)
    for invalid in ["[1,]", '{"a": 1} x', "[01]", r'["\ud800"]']:
        SqlRunner(binary, source).fails(f"SELECT (left(s, 0) || '{invalid}')::jsonb FROM t", "invalid input syntax for type json")


@pytest.mark.parametrize("is_changelog", [False, True])
def test_unnest_returns_the_input_columns_that_are_read(binary, tmp_path, parameters, is_changelog):
    generator = random.Random(parameters().seed)
    rows = random_rows(generator, 200)
    source = table(tmp_path / "t", COLUMNS, changes(generator, rows), "debezium-json") if is_changelog else table(tmp_path / "t", COLUMNS, rows)
    for selected, condition in [("id, v", "TRUE"), ("id, s, v", "v <> 'b'"), ("id, CHAR_LENGTH(v) + g", "v <> s"), ("id, 1", "TRUE")]:
        found = result(binary, f"{source} SELECT {selected} FROM t LEFT JOIN UNNEST(SPLIT(s, 'é')) e (v) ON TRUE WHERE {condition}", "-p", "1")
        expected = duckdb_result(rows, f"SELECT {selected} FROM t LEFT JOIN UNNEST(string_split(s, 'é')) e (v) ON TRUE WHERE {condition}")
        assert collections.Counter(found) == collections.Counter(expected), selected


def test_unnest_does_not_copy_a_long_array_for_each_element(binary, tmp_path):
    # The copies would have 2 TB, and exceed the script's timeout.
    source = table(tmp_path / "t", "numbers ARRAY<BIGINT>", [{"numbers": [1] * 500_000}])
    assert result(binary, f"{BATCH} {source} SELECT SUM(v) FROM t CROSS JOIN UNNEST(numbers) e (v)") == [("500000",)]
