"""A table without physical columns never has more rows than its file."""

import pytest

from harness.local_sql import run_sql, sql_rows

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
        assert ("has no columns" in done.stderr) == (not columns), done.stderr


def test_a_table_without_columns_is_a_template(binary):
    template = "CREATE TABLE base WITH ('connector' = 'datagen', 'number-of-rows' = '2'); CREATE TABLE t (n INT) LIKE base"
    assert sql_rows(binary, f"{template}; SELECT 7 FROM t") == ["7", "7"]
