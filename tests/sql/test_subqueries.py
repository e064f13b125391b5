"""Decorrelation against an independent oracle: a random query with subqueries has the same rows as in SQLite.

A mismatch is printed with its seed. `--param seeds=17..18` reproduces the query and the rows of seed 17.
"""

import collections
import contextlib
import json
import random
import re
import sqlite3
import subprocess
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from harness.generators.subquery_generator import TABLES, Row, SubqueryGenerator, rows

BATCH = ["--set", "execution.runtime-mode=batch"]


def expected_rows(query: str, tables: dict[str, list[Row]]) -> collections.Counter[Row]:
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        # Some of SQLite's own optimizations have had bugs with RIGHT JOIN. Its automatic indexes are not needed here.
        database.execute("PRAGMA automatic_index = OFF")
        for table in TABLES:
            database.execute(f"CREATE TABLE {table} (x INT, y INT)")
            database.executemany(f"INSERT INTO {table} VALUES (?, ?)", tables[table])
        return collections.Counter(database.execute(query))


def declared_tables(seed: int, directory: Path) -> str:
    statements = []
    for table in TABLES:
        path = directory / f"{seed}-{table}.json"
        path.write_text("".join(json.dumps({"x": x, "y": y}) + "\n" for x, y in rows(seed, table)))
        statements.append(f"CREATE TABLE {table} (x INT, y INT) WITH ('connector' = 'filesystem', 'format' = 'json', 'path' = '{path}');")
    return "\n".join(statements)


def final_rows(binary: str, script: str, options: list[str]) -> collections.Counter[Row] | str:
    """The rows after all changes, or the error."""
    command = [binary, "sql", "--quiet", "-f", "-", *options]
    done = subprocess.run(command, check=False, input=script, capture_output=True, text=True, timeout=120)
    if done.returncode != 0:
        return done.stderr[-500:]
    counts: collections.Counter[Row] = collections.Counter()
    for line in filter(None, done.stdout.splitlines()):
        change = line.rpartition("> ")[2]
        counts[tuple(json.loads(change[2:]))] += 1 if change[0] == "+" else -1
    return collections.Counter({row: count for row, count in counts.items() if count})


# Integer arithmetic can fail in the PostgreSQL dialect, so its subqueries have error columns.
@pytest.mark.parametrize("dialect", ["default", pytest.param("postgres", marks=pytest.mark.nightly)])
def test_random_subqueries_agree_with_sqlite(parameters: Callable[..., SimpleNamespace], directory: str, dialect: str) -> None:
    args = parameters(seeds=("0..16", "0..5000"))
    first, last = map(int, args.seeds.split(".."))
    different, without_oracle, with_rows = [], [], 0
    for seed in range(first, last):
        generator = SubqueryGenerator(seed, sqlite=False)
        query = generator.query()
        options = [*([] if generator.same_in_streaming and seed % 3 else BATCH), "-p", str(1 + seed % 2)]
        actual = final_rows(args.binary, declared_tables(seed, Path(directory)) + f"SET 'table.sql-dialect' = '{dialect}'; {query}", options)
        try:
            expected = expected_rows(SubqueryGenerator(seed, sqlite=True).query(), {table: rows(seed, table) for table in TABLES})
        except sqlite3.OperationalError as error:
            # SQLite rejects a few valid queries, for example those that overflow its parser's stack. Ours must still run.
            print(f"seed {seed}, SQLite: {error}")
            assert not isinstance(actual, str), f"seed {seed}: {actual}"
            without_oracle.append(seed)
            continue

        with_rows += bool(expected)
        if actual != expected:
            different.append(seed)
            print(f"seed {seed} with {' '.join(options)}:\n{query}\n    ours:   {actual}\n    SQLite: {expected}\n")
    print(f"{last - first} queries, {with_rows} with rows, {len(different)} different")
    assert not different
    assert len(without_oracle) <= 1 + (last - first) // 1000, "SQLite rejects too many queries"
    assert with_rows >= (last - first) // 2, "too few queries have rows"


def tables_with_value(seed: int, value: object) -> dict[str, list]:
    """The rows of a seed, with `value` in one cell of each table that has rows."""
    choose = random.Random(seed)
    tables = {table: [list(row) for row in rows(seed, table)] for table in TABLES}
    for table in filter(None, tables.values()):
        choose.choice(table)[choose.randrange(2)] = value
    return tables


def declared_tenants(seed: int, directory: Path) -> str:
    """Tables whose columns are parsed from text. Tenant 1 has valid rows, and tenant 2 also invalid ones."""
    statements = []
    for table in TABLES:
        path = directory / f"{seed}-{table}.json"
        records = [(tenant, *row) for tenant, value in [(1, 0), (2, "invalid")] for row in tables_with_value(seed, value)[table]]
        path.write_text("".join(json.dumps({"tenant": tenant, "tx": x, "ty": y}) + "\n" for tenant, x, y in records))
        columns = "tenant INT, tx STRING, ty STRING, x AS CAST(tx AS INT), y AS CAST(ty AS INT)"
        statements.append(f"CREATE TABLE {table} ({columns}) WITH ('connector' = 'filesystem', 'format' = 'json', 'path' = '{path}');")
    return "\n".join(statements)


def has_limit_warning(binary, script, options):
    done = subprocess.run([binary, "sql", "-f", "-", *options], check=True, input=script, capture_output=True, text=True, timeout=120)
    return "places that can fail" in done.stderr


def test_random_subqueries_fail_only_for_rows_that_use_invalid_values(parameters: Callable[..., SimpleNamespace], directory: str) -> None:
    """A subquery does not fail for tenant 1. For tenant 2 it fails, unless its result is the same whatever the invalid values are.

    If the planner warns that it exceeds a limit, it may fail for both tenants. It must still never return wrong rows.
    """
    args = parameters(seeds=("0..6", "0..1500"))
    faults = []
    for seed in range(*map(int, args.seeds.split(".."))):
        generator = SubqueryGenerator(seed, sqlite=False)
        condition = ["TRUE", "r.x = 1", "r.y = 2"][seed % 3]
        ours, theirs = (
            f"SELECT SUM(100 + 10 * COALESCE(r.x, 9) + COALESCE(r.y, 9)) FROM ({dialect.relation([], 1 + seed % 2)}) AS r WHERE {condition}"
            for dialect in (generator, SubqueryGenerator(seed, sqlite=True))
        )
        ours = re.sub(r"\b([abc]) AS t", r"(SELECT x, y FROM \1 WHERE tenant = u.id) AS t", ours)
        options = [*([] if generator.same_in_streaming and seed % 5 < 3 else BATCH), "-p", "1"]
        tables = declared_tenants(seed, Path(directory))

        for tenant, values in [(1, [0]), (2, [None, 0, 1, 2, 3, 4])]:
            query = f"SELECT CASE WHEN id = {tenant} THEN ({ours}) ELSE -1 END FROM (VALUES 1, 2) AS u (id)"
            actual = final_rows(args.binary, tables + query, options)
            if "'invalid'" in actual and (tenant == 2 or has_limit_warning(args.binary, f"{tables} EXPLAIN {query}", options)):
                continue
            expected = [expected_rows(f"{theirs} UNION ALL SELECT -1", tables_with_value(seed, value)) for value in values]
            if any(result != actual for result in expected):
                faults.append(f"seed {seed} with {' '.join(options)}:\n{query}\n    ours:   {actual}\n    SQLite: {expected}")
    assert not faults, "\n".join(faults)
