"""Arithmetic, casts, sums and text formats at the bounds of their types, compared with exact arithmetic.

A row has the exact result if that fits the result's type. Otherwise it is a dead letter.
"""

import datetime
import itertools
import json
import math
import random
from decimal import Decimal, localcontext
from fractions import Fraction
from pathlib import Path

import pytest

from harness.jobs.local_sql import run_sql, sql_error, sql_rows

INTEGERS = {"TINYINT": 8, "SMALLINT": 16, "INT": 32, "BIGINT": 64}
DECIMALS = {"DECIMAL(5, 2)": (5, 2), "DECIMAL(19, 0)": (19, 0), "DECIMAL(38, 0)": (38, 0), "DECIMAL(38, 10)": (38, 10)}
TYPES = [*INTEGERS, *DECIMALS]


def digits(kind):
    return tuple(map(int, kind.removeprefix("DECIMAL(").removesuffix(")").split(",")))


def bounds(kind):
    """The least and the greatest value, and the step between values."""
    if kind in INTEGERS:
        return -(2 ** (INTEGERS[kind] - 1)), 2 ** (INTEGERS[kind] - 1) - 1, Fraction(1)
    precision, scale = digits(kind)
    return Fraction(1 - 10**precision, 10**scale), Fraction(10**precision - 1, 10**scale), Fraction(1, 10**scale)


def stored(value, kind):
    """The value in that type, or None if it does not fit. Integers truncate, and decimals round half up."""
    least, greatest, step = bounds(kind)
    steps = math.floor(abs(value) / step + (0 if kind in INTEGERS else Fraction(1, 2)))
    result = steps * step * (1 if value >= 0 else -1)
    return result if least <= result <= greatest else None


def draw(rng, kind):
    least, greatest, step = bounds(kind)
    near = [least, greatest, 0, 1, -1, 2, greatest / 2, math.isqrt(int(greatest)), *(bound for other in TYPES for bound in bounds(other)[:2])]
    while (value := stored(Fraction(rng.choice(near)) + rng.choice([-1, 0, 0, 1]) * step, kind)) is None:
        pass
    return value


def text(value):
    with localcontext(prec=100):
        return format(Decimal(value.numerator) / value.denominator, "f")


def table(directory, name, columns, rows, form="csv"):
    Path(directory, name).write_text("".join(f"{row}\n" for row in rows))
    return f"CREATE TABLE {name} ({columns}) WITH ('connector' = 'filesystem', 'path' = '{directory}/{name}', 'format' = '{form}');"


def results(binary, directory, tables, selects, *options):
    """The type and the value of each row that is no dead letter, by query and id. Each query returns `id` and `v`."""
    branches = " UNION ALL ".join(f"SELECT {at}, id, TYPEOF(v), CAST(v AS STRING) FROM ({select})" for at, select in enumerate(selects))
    done = run_sql(binary, f"""{tables}
        CREATE TABLE bad (error_message STRING) WITH ('connector' = 'blackhole'); SET 'table.exec.dead-letter-table' = 'bad';
        CREATE TABLE o (q INT, id INT, t STRING, v STRING) WITH ('connector' = 'filesystem', 'path' = '{directory}/o', 'format' = 'json');
        INSERT INTO o {branches}""", *options)
    assert done.returncode == 0, done.stderr
    rows = [json.loads(line) for path in Path(directory, "o").glob("part-*") for line in path.read_text().splitlines()]
    return {(row["q"], row["id"]): (row["t"].removesuffix(" NOT NULL"), row["v"]) for row in rows}


def check_exact(found, queries):
    """`queries` has the SQL of each query, and the exact result by id, which is None for a division by zero."""
    wrong = []
    for at, (select, exact) in enumerate(queries):
        kind = next(found[at, row][0] for row in exact if (at, row) in found)
        for row, value in exact.items():
            expected = None if value is None else stored(value, kind)
            actual = Fraction(found[at, row][1]) if (at, row) in found else None
            if actual != expected:
                wrong.append(f"{select}, row {row}, as {kind}: {found.get((at, row))} instead of {expected}")
    assert not wrong, "\n".join(wrong[:20])


OPERATORS = {
    "a + b": lambda a, b: a + b,
    "a - b": lambda a, b: a - b,
    "a * b": lambda a, b: a * b,
    "a / b": lambda a, b: a / b if b else None,
    "MOD(a, b)": lambda a, b: a - b * math.trunc(a / b) if b else None,
    "-a": lambda a, _: -a,
    "ABS(a)": lambda a, _: abs(a),
    "ROUND(a, -1)": lambda a, _: math.floor(abs(a) / 10 + Fraction(1, 2)) * 10 * (1 if a >= 0 else -1),
    "CASE WHEN a BETWEEN -9 AND 9 THEN a * a ELSE a END": lambda a, _: a * a if abs(a) <= 9 else a,
}


def test_arithmetic_and_casts_are_exact_or_fail(parameters, directory):
    args = parameters(pairs=(8, 64), rows=(16, 200))
    rng = random.Random(args.seed)
    tables, queries = "", []
    for at, (left, right) in enumerate(rng.sample(list(itertools.product(TYPES, repeat=2)), args.pairs)):
        rows = [(Fraction(0), Fraction(1)), *((draw(rng, left), draw(rng, right)) for _ in range(args.rows))]
        tables += table(directory, f"t{at}", f"id INT, a {left}, b {right}", (f"{id},{text(a)},{text(b)}" for id, (a, b) in enumerate(rows)))
        operators = OPERATORS | {f"CAST(a AS {right})": lambda a, _: a}
        if "DECIMAL(38, 10)" in (left, right):
            # These results are rounded to fewer digits.
            del operators["CASE WHEN a BETWEEN -9 AND 9 THEN a * a ELSE a END"]
        queries += [(f"SELECT id, {sql} AS v FROM t{at}", {id: exact(*row) for id, row in enumerate(rows)}) for sql, exact in operators.items()]
    check_exact(results(args.binary, directory, tables, [select for select, _ in queries]), queries)


@pytest.mark.parametrize("mode", ["batch", "streaming"])
def test_sums_and_averages_are_exact_or_fail(parameters, directory, mode):
    args = parameters(groups=(30, 1000))
    rng = random.Random(args.seed)
    tables, queries = "", []
    for kind in INTEGERS:
        groups = [[Fraction(1)], *([draw(rng, kind) for _ in range(rng.randint(1, 5))] for _ in range(args.groups))]
        rows = [f"{id},{value},2026-01-01 00:00:0{rng.randrange(2)}" for id, group in enumerate(groups) for value in group]
        tables += table(directory, f"{kind}_values", f"id INT, a {kind}, ts TIMESTAMP(3), WATERMARK FOR ts AS ts - INTERVAL '1' DAY", rng.sample(rows, len(rows)))
        # With dead letters, the least value marks an overflow.
        sums = {id: None if sum(group) == bounds(kind)[0] else sum(group) for id, group in enumerate(groups)}
        averages = {id: sum(group) / len(group) for id, group in enumerate(groups)}
        windows = f"TABLE(HOP(TABLE {kind}_values, DESCRIPTOR(ts), INTERVAL '1' SECOND, INTERVAL '2' SECOND))"
        for call, exact in ("SUM(a)", sums), ("AVG(a)", averages):
            grouped = f"SELECT id, {call} AS v, window_start FROM {windows} GROUP BY id, window_start, window_end"
            queries.append((f"SELECT id, v FROM ({grouped}) WHERE SECOND(window_start) = 0", exact))
    found = results(args.binary, directory, tables, [select for select, _ in queries], "--set", f"execution.runtime-mode={mode}")
    check_exact(found, queries)


def test_overflow_fails_a_job_without_dead_letters(binary, directory):
    source = table(directory, "t", "n INT, d DOUBLE", ["2000000000,1e300", "2000000000,NaN"])
    for expression in "SUM(n)", "MAX(n * 2)", "MAX(CAST(n AS SMALLINT))", "MAX(CAST(d AS BIGINT))", "MAX(CAST(d AS FLOAT))", "MAX(CAST(n AS DECIMAL(5, 2)))":
        assert "out of range" in sql_error(binary, f"{source} SELECT {expression} FROM t"), expression
    assert sql_rows(binary, f"{source} SELECT SUM(CAST(n AS BIGINT)), COUNT(TRY_CAST(n AS SMALLINT)), COUNT(TRY_CAST(d AS INT)) FROM t") == ["4000000000,0,0"]


def calendar_date(value):
    try:
        return datetime.date.fromisoformat(value).isoformat()
    except ValueError:
        return None


@pytest.mark.parametrize("form", ["csv", "json"])
def test_text_formats_read_the_value_or_fail(parameters, directory, form):
    args = parameters(rows=(40, 2000))
    rng = random.Random(args.seed)
    expected = {}
    for kind in TYPES:
        values = [Fraction(0), *(draw(rng, rng.choice(TYPES)) for _ in range(args.rows))]
        is_cut = {value: kind in INTEGERS and value.denominator != 1 for value in values}
        expected[kind] = {text(value): None if is_cut[value] else stored(value, kind) for value in values}
    days = [f"{year}-{month:02}-{day}" for year in (1900, 2023, 2024) for month in (2, 4, 12) for day in range(28, 33)]
    expected["DATE"] = {day: calendar_date(day) for day in days}
    expected["TIMESTAMP(0)"] = {f"{day} 10:00:00": calendar_date(day) and f"{day} 10:00:00" for day in days}
    expected["BOOLEAN"] = dict.fromkeys(["t", "1", "Yes", "true"], "TRUE") | dict.fromkeys(["f", "0", "off", "FALSE"], "FALSE") | dict.fromkeys(["2", "maybe"])

    tables = ""
    for at, (kind, values) in enumerate(expected.items()):
        rows = [f"{id},{value}" if form == "csv" else f'{{"id":{id},"v":{value if kind in TYPES else json.dumps(value)}}}' for id, value in enumerate(values)]
        tables += table(directory, f"t{at}", f"id INT, v {kind}", rows, form)
    found = results(args.binary, directory, tables, [f"SELECT * FROM t{at}" for at in range(len(expected))])

    for at, (kind, values) in enumerate(expected.items()):
        parse = Fraction if kind in TYPES else str
        assert {value: parse(found[at, id][1]) if (at, id) in found else None for id, value in enumerate(values)} == values, kind


def test_field_in_another_case_fails_the_job(binary, directory):
    rows = ['{"id": 1, "V": 7, "userId": 2}']
    assert "Rename the column" in sql_error(binary, table(directory, "t", "user_id INT", rows, "json") + "TABLE t")
    assert "Rename the column" in sql_error(binary, table(directory, "t", "id INT, v INT", rows, "json") + "TABLE t")
    assert sql_rows(binary, table(directory, "t", "id INT, v INT, V INT", rows, "json") + "TABLE t") == ["1,,7"]
