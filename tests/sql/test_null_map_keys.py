"""Maps with a NULL key: functions, operators that store them, and sinks."""

import subprocess
from pathlib import Path

import pytest

from harness.jobs.runner import SqlRunner, with_clause

# For each key type, a value and the placeholder that stands in for a NULL key.
KEYS = {
    "STRING": ("'a'", "''"),
    "INT": ("7", "0"),
    "DOUBLE": ("0.5", "0"),
    "BOOLEAN": ("TRUE", "FALSE"),
    "DECIMAL(5, 2)": ("1.5", "0"),
    "DATE": ("'2024-01-01'", "'1970-01-01'"),
    "BYTES": ("x'01'", "x''"),
    "ARRAY<INT>": ("ARRAY[1]", "ARRAY_REMOVE(ARRAY[1], 1)"),
    "ROW<a INT>": ("ROW(1)", "ROW(CAST(NULL AS INT))"),
}
MAPS = "CREATE VIEW t AS SELECT id, MAP['z', 0, k, id] AS m FROM (VALUES (1, 'a'), (2, CAST(NULL AS STRING)), (3, '')) AS v (id, k);"


@pytest.mark.parametrize("kind", KEYS)
def test_a_null_key_differs_from_every_other_key(binary: str, kind: str) -> None:
    value, placeholder, null = (f"CAST({key} AS {kind})" for key in (*KEYS[kind], "NULL"))
    none = "CAST(NULL AS INT)"
    maps = [
        f"MAP[{value}, 1, {null}, 2, {placeholder}, {none}]",
        f"MAP[{placeholder}, {none}, {null}, 0, {value}, 1, {null}, 2]",
        f"MAP_UNION(MAP[{null}, 0, {value}, 1], MAP[{placeholder}, {none}, {null}, 2])",
        f"MAP[{null}, {none}]",
        f"MAP_FROM_ARRAYS(ARRAY[{placeholder}, {placeholder}, {placeholder}], ARRAY[{none}, {none}, 5])",
    ]
    query = f"""
    SELECT n, m[{value}], m[{placeholder}], m[{null}], ARRAY_CONTAINS(MAP_KEYS(m), {null}), ARRAY_MAX(MAP_VALUES(m))
    FROM (SELECT m, COUNT(*) AS n FROM (VALUES {", ".join(f"({item})" for item in maps)}) AS t (m) GROUP BY m)"""
    SqlRunner(binary).rows(query, ["3,1,,,true,2", "1,,,,true,", "1,,5,,false,5"], "-p", "2")


@pytest.mark.parametrize(("query", "expected"), [
    ("SELECT CARDINALITY(m), m[''], m = m FROM t", ["2,,true", "2,,true", "2,3,true"]),
    ("SELECT k IS NULL, v FROM t, UNNEST(m) AS e (k, v) WHERE id > 1", ["false,0", "true,2", "false,0", "false,3"]),
    ("SELECT CAST(CAST(m AS MAP<CHAR(1), DOUBLE>) AS STRING) FROM t WHERE id = 2", ['"{NULL=2.0, z=0.0}"']),
    ("SELECT CAST(MAP_ENTRIES(b.m) AS STRING) FROM t a JOIN t b ON a.id = b.id + 1 ORDER BY a.id DESC LIMIT 1", ['"[(NULL, 2), (z, 0)]"']),
])
def test_queries(binary: str, query: str, expected: list[str]) -> None:
    SqlRunner(binary, MAPS).rows(query, expected)


def test_print_sink_and_its_not_null_enforcer(binary: str) -> None:
    script = "CREATE TABLE p (m MAP<STRING NOT NULL, INT>) WITH ('connector' = 'print'); INSERT INTO p SELECT m FROM t WHERE id = 2"
    sql = SqlRunner(binary, MAPS)
    assert "+I[{null=2, z=0}]" in sql.succeeds(script).stdout
    sql.fails("SET 'table.exec.sink.nested-constraint-enforcer' = 'ROWS_AND_COLLECTIONS';" + script, "'m[key]' is NOT NULL")


def insert(directory: Path, options: dict[str, object], column: str = "m") -> str:
    table = with_clause({"connector": "filesystem", "path": directory, **options})
    return f"CREATE TABLE o {table} AS SELECT {column} AS m FROM t WHERE id = 2"


@pytest.mark.parametrize(("mode", "expected"), [("DROP", '{"m":{"z":0}}'), ("LITERAL", '{"m":{"null":2,"z":0}}')])
def test_json_null_key_mode(binary: str, tmp_path: Path, mode: str, expected: str) -> None:
    SqlRunner(binary, MAPS).succeeds(insert(tmp_path / "o", {"format": "json", "json.map-null-key.mode": mode}))
    assert [line for path in (tmp_path / "o").glob("part-*") for line in path.read_text().splitlines()] == [expected]


@pytest.mark.parametrize("column", ["m", "ARRAY[ROW(m)]"])
@pytest.mark.parametrize(("name", "message"), [("json", "map-null-key.mode"), ("parquet", "NULL key")])
def test_formats_without_null_keys_fail(binary: str, tmp_path: Path, name: str, message: str, column: str) -> None:
    SqlRunner(binary, MAPS).fails(insert(tmp_path / "o", {"format": name}, column), message)


def test_iceberg_fails_and_commits_nothing(binary: str, tmp_path: Path) -> None:
    catalog = with_clause({"type": "iceberg", "catalog-type": "hadoop", "warehouse": tmp_path})
    sql = SqlRunner(binary, f"{MAPS} CREATE CATALOG lake {catalog}; CREATE DATABASE IF NOT EXISTS lake.d;")
    sql.fails("CREATE TABLE lake.d.maps (m MAP<STRING, INT>); INSERT INTO lake.d.maps SELECT m FROM t", "NULL key")
    assert not list(tmp_path.glob("d/maps/metadata/snap-*"))


def test_json_functions_and_arrow_output_fail(binary: str, tmp_path: Path) -> None:
    sql = SqlRunner(binary, MAPS)
    sql.fails("SELECT JSON_STRING(m) FROM t", "NULL key")
    command = [binary, "sql", "-e", MAPS + "SELECT m FROM t", "--output", str(tmp_path / "m.arrow")]
    assert "NULL key" in subprocess.run(command, check=False, capture_output=True, text=True).stderr
