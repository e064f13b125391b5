"""A table that declares no physical columns takes them from its files, and never has more rows than they have."""

import json

import pytest

from harness.jobs.local_sql import run_sql, sql_error, sql_rows
from harness.jobs.runner import with_clause

CSV = "id,name\n1,ann\n2,bob\n"
FILES = [
    ("'csv'", CSV), ("'csv'", "\n\r\n\n"), ("'raw'", CSV), ("'json'", '{"id": 1}\n' * 3),
    *((f"'csv', 'csv.{option}' = 'true'", CSV) for option in ["ignore-parse-errors", "allow-comments", "ignore-first-line", "columns-by-name"]),
]


@pytest.mark.parametrize("columns", ["", "(one AS 1)", "(`file.path` STRING METADATA)"])
def test_a_scan_ends_or_names_the_columns(binary, tmp_path, columns):
    for options, content in FILES:
        (tmp_path / "data").write_text(content)
        table = f"CREATE TABLE t {columns} WITH ('connector' = 'filesystem', 'path' = '{tmp_path}/data', 'format' = {options})"
        done = run_sql(binary, f"{table}; SELECT 7 FROM t LIMIT 10")
        assert done.stdout.count("7") <= 3, options
        assert done.returncode == 0 or "column" in done.stderr.partition("error")[2], done.stderr
        assert ("has no columns" in done.stderr) == (not columns and content.isspace()), done.stderr


def test_a_table_without_columns_is_a_template(binary):
    template = "CREATE TABLE base WITH ('connector' = 'datagen', 'number-of-rows' = '2'); CREATE TABLE t (n INT) LIKE base"
    assert sql_rows(binary, f"{template}; SELECT 7 FROM t") == ["7", "7"]


def files(path, content, elements="", **options):
    path.write_text(content)
    return f"CREATE TABLE t {elements} {with_clause({'connector': 'filesystem', 'path': path} | options)};"


def test_inferred_definition_is_printed_and_rejects_inexact_values(binary, tmp_path):
    table = files(tmp_path / "a.json", '{"id": 1, "name": "ann"}')
    shown = run_sql(binary, f"{table} SHOW CREATE TABLE t").stdout
    assert sql_rows(binary, f"{shown}; SELECT name, id + 1 FROM t") == ["ann,2"]

    (tmp_path / "a.json").write_text('{"id": 1.5}')
    assert "`id`" in sql_error(binary, f"{shown}; SELECT * FROM t")


def test_like_with_its_own_columns_inherits_nothing_inferred(binary, tmp_path):
    table = files(tmp_path / "a.csv", CSV, format="csv")
    assert sql_rows(binary, f"{table} CREATE TABLE u (id STRING, b STRING) LIKE t; TABLE u") == ["1,ann", "2,bob", "id,name"]
    assert sql_rows(binary, f"{table} CREATE TABLE u (n AS id * 2) LIKE t; TABLE u") == ["1,ann,2", "2,bob,4"]


def test_watermark_and_computed_columns_use_inferred_columns(binary, tmp_path):
    table = files(tmp_path / "a.csv", "ts;n\n2026-01-01 00:00:01.123456;4\n", "(m AS n * 2, WATERMARK FOR ts AS ts)")
    query = "SELECT SUM(m) FROM TUMBLE(TABLE t, DESCRIPTOR(ts), INTERVAL '1' DAY) GROUP BY window_start, window_end"
    assert sql_rows(binary, table + query) == ["8"]
    assert "cannot infer the columns" in sql_error(binary, table.replace("a.csv", "b.csv"))


CONNECT_FIELDS = [{"field": "n", "type": "bytes", "name": "org.apache.kafka.connect.data.Decimal", "parameters": {"scale": "1"}},
                  {"field": "d", "type": "int32", "name": "io.debezium.time.Date"}]


@pytest.mark.parametrize(("kind", "event"), [
    ("debezium-json", {"op": "c", "after": {"n": 1.5, "d": "1970-01-02T00:00:00"}}),
    ("debezium-json", {"schema": {"fields": [{"field": "after", "fields": CONNECT_FIELDS}]}, "payload": {"op": "c", "after": {"n": "Dw==", "d": 1}}}),
    ("canal-json", {"type": "INSERT", "mysqlType": {"n": "decimal(3,1)", "d": "date"}, "data": [{"n": "1.5", "d": "1970-01-02"}]}),
    ("maxwell-json", {"type": "insert", "data": {"n": 1.5, "d": "1970-01-02"}}),
])
def test_changelog_has_the_columns_of_its_rows(binary, tmp_path, kind, event):
    row, = sql_rows(binary, files(tmp_path / "log", json.dumps(event), format=kind) + "SELECT n + 1, DAYOFMONTH(d) FROM t")
    assert row.endswith("2.5,2")
