"""Expressions over columns, compared with models in Python.

`crates/sql/tests/cases/functions` has Flink's results for constants. These tests cover what constants cannot: rows
of one batch that differ, and NULLs at every level.
"""

import itertools
import json
import operator
import random
import subprocess
from pathlib import Path
from typing import Any

import pytest

# Nested types, each as its constructors from the outside in.
SHAPES = [*itertools.product(["ARRAY", "MAP", "ROW"], repeat=2), ("ARRAY", "ROW", "MAP"), ("MAP", "ARRAY", "ARRAY")]


def execute(binary: str, directory: str, columns: str, rows: list[dict[str, Any]], query: str) -> subprocess.CompletedProcess[str]:
    """Runs `query` on the table `t`."""
    path = Path(directory, "t.json")
    path.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
    table = f"CREATE TABLE t ({columns}) WITH ('connector' = 'filesystem', 'path' = '{path}', 'format' = 'json')"
    command = [binary, "sql", "--quiet", "-p", "1", "--format", "json", "-e", f"{table}; {query}"]
    return subprocess.run(command, check=False, capture_output=True, text=True, timeout=120)


def select(binary: str, directory: str, columns: str, rows: list[dict[str, Any]], query: str) -> list[list[Any]]:
    done = execute(binary, directory, columns, rows, query)
    assert done.returncode == 0, done.stderr
    return [list(json.loads(line).values()) for line in done.stdout.splitlines()]


def sql_type(shape: tuple[str, ...], leaf: str) -> str:
    if not shape:
        return leaf
    inner = sql_type(shape[1:], leaf)
    return {"ARRAY": f"ARRAY<{inner}>", "MAP": f"MAP<STRING, {inner}>", "ROW": f"ROW<a {inner}, b {inner}>"}[shape[0]]


def generate(shape: tuple[str, ...], source: random.Random) -> Any:
    if source.random() < 0.15:
        return None
    if not shape:
        return "x" if source.random() < 0.1 else str(source.randrange(100))
    keys = "ab" if shape[0] == "ROW" else "pqr"[: source.randrange(4)]
    values = {key: generate(shape[1:], source) for key in keys}
    return list(values.values()) if shape[0] == "ARRAY" else values


def to_int(value: Any) -> Any:
    if isinstance(value, list):
        return [to_int(element) for element in value]
    if isinstance(value, dict):
        return {key: to_int(element) for key, element in value.items()}
    return None if value is None else int(value)


def try_to_int(value: Any) -> Any:
    try:
        return to_int(value)
    except ValueError:
        return None


def test_try_cast_of_nested_values_is_all_or_nothing(binary: str, directory: str) -> None:
    source = random.Random(1)
    rows = [{f"c{i}": generate(shape, source) for i, shape in enumerate(SHAPES)} for _ in range(300)]
    columns = ", ".join(f"c{i} {sql_type(shape, 'STRING')}" for i, shape in enumerate(SHAPES))
    casts = ", ".join(f"TRY_CAST(c{i} AS {sql_type(shape, 'INT')})" for i, shape in enumerate(SHAPES))
    expected = [[try_to_int(value) for value in row.values()] for row in rows]
    assert select(binary, directory, columns, rows, f"SELECT {casts} FROM t") == expected


def test_try_cast_of_map_keys(binary: str, directory: str) -> None:
    rows: list[dict[str, Any]] = [{"m": {"1": 2}}, {"m": {"3": 4, "x": 5}}, {"m": None}, {"m": {"6": 7}}]
    query = "SELECT MAP_KEYS(TRY_CAST(m AS MAP<INT, INT>)) FROM t"
    assert select(binary, directory, "m MAP<STRING, INT>", rows, query) == [[[1]], [None], [None], [[6]]]


def test_nanosecond_timestamps_compare_with_any_year(binary: str, directory: str) -> None:
    near = [f"{year}-03-04 00:00:00" for year in (1678, 1969, 2261)]
    times = ["0001-01-01 00:00:00", *near, "9999-12-31 00:00:00"]
    pairs = list(itertools.product(near, times))
    operators = {"<": operator.lt, "<=": operator.le, "=": operator.eq, "<>": operator.ne, ">": operator.gt}
    tests = [f"fine {name} coarse" for name in operators] + [f"coarse {name} fine" for name in operators]
    rows = [{"fine": fine, "coarse": coarse} for fine, coarse in pairs]
    expected = [[test(a, b) for test in operators.values()] + [test(b, a) for test in operators.values()] for a, b in pairs]
    assert select(binary, directory, "fine TIMESTAMP(9), coarse TIMESTAMP(3)", rows, f"SELECT {', '.join(tests)} FROM t") == expected


@pytest.mark.parametrize(
    "expression",
    ["CAST(far AS TIMESTAMP(7))", "near - INTERVAL '400' YEAR(3)", "CEIL(near TO MILLENNIUM)", "TO_TIMESTAMP_LTZ(99999999999999999, 7)"],
)
def test_a_time_beyond_nanoseconds_is_an_error(binary: str, directory: str, expression: str) -> None:
    rows = [{"near": "2020-01-01 00:00:00", "far": "9999-12-31 00:00:00"}]
    done = execute(binary, directory, "near TIMESTAMP(9), far TIMESTAMP(3)", rows, f"SELECT CAST({expression} AS STRING) FROM t")
    assert done.returncode == 1 and "covers the years 1678 to 2261" in done.stderr, done


def test_a_rowtime_can_be_parsed_with_microseconds(binary: str, directory: str) -> None:
    parse = "TO_TIMESTAMP_LTZ(s, 'yyyy-MM-dd HH:mm:ss.SSSSSS')"
    columns = f"s STRING, exact AS {parse}, ts AS {parse}, WATERMARK FOR ts AS ts"
    query = "SELECT CAST(exact AS STRING), CAST(ts AS STRING) FROM t"
    rows = select(binary, directory, columns, [{"s": "2031-07-09 08:15:00.123456"}], query)
    assert rows == [["2031-07-09 08:15:00.123456", "2031-07-09 08:15:00.123"]]


def test_epoch_fractions_are_not_shared_with_whole_seconds(binary: str, directory: str) -> None:
    """Both expressions have the same uid, as in earlier releases, but must remain separate subplans."""
    branch = "SELECT EXTRACT(MILLISECOND FROM TO_TIMESTAMP_LTZ({}, 0)) FROM t"
    query = f"{branch.format('d')} UNION ALL {branch.format('CAST(d AS BIGINT)')}"
    assert sorted(select(binary, directory, "d DOUBLE", [{"d": 1.5}], query)) == [[0], [500]]


def test_arguments_that_differ_by_row(binary: str, directory: str) -> None:
    rows: list[dict[str, Any]] = [
        {"esc": "!", "zone": "UTC", "o": {"a": 1, "b": 2}},
        {"esc": "", "zone": "Mars/Phobos", "o": None},
        {"esc": None, "zone": "GMT+01:00", "o": {"a": None, "b": 4}},
    ]
    columns = "esc STRING, zone STRING, o STRUCTURED<'shop.Pair', a INT, b INT>"
    query = """SELECT 'a%' LIKE 'a!%' ESCAPE esc, HOUR(TO_TIMESTAMP_LTZ('2031 05', 'yyyy HH', zone)), OBJECT_UPDATE(o, 'b', zone) FROM t"""
    expected = [[True, 5, {"a": 1, "b": "UTC"}], [False, None, None], [None, 4, {"a": None, "b": "GMT+01:00"}]]
    assert select(binary, directory, columns, rows, query) == expected


def test_nested_intervals_and_bitmaps_are_printed_as_text(binary: str) -> None:
    query = "SELECT ARRAY[INTERVAL '14' MONTH], MAP['k', ROW(INTERVAL '90' MINUTE, BITMAP_BUILD(ARRAY[3]))]"
    done = subprocess.run([binary, "sql", "--quiet", "-e", query], check=True, capture_output=True, text=True, timeout=120)
    assert done.stdout == "+I[[P14M], {k=+I[PT1H30M, {3}]}]\n"


@pytest.mark.parametrize("sql_type", ["BYTES", "DOUBLE", "DECIMAL(5, 2)", "BOOLEAN", "DATE", "ARRAY<INT>"])
def test_hex_rejects_other_types_before_it_sees_a_row(binary, directory, sql_type):
    done = execute(binary, directory, f"v {sql_type}", [], "SELECT HEX(v) FROM t")
    assert done.returncode != 0 and "HEX(integer or STRING)" in done.stderr, done.stderr
