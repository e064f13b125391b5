"""Grouping sets, and the UNION ALL branches that read one input, run in one operator and keep their results."""

import json
import random
from pathlib import Path

import duckdb
import pytest

from harness.checks import check
from harness.jobs.bad_rows import KEY, LONG_TIMEOUT, committed, events, files, net_rows, policy
from harness.jobs.local_sql import run_sql, sql_error, sql_rows
from harness.jobs.old_plans import restore_option
from harness.jobs.resumable_jobs import COLUMNS, PRINT_SINK, ResumableJob, source_tables, write_input
from harness.releases import LATEST_PLAN_VERSION

INPUTS = [
    "SELECT id, cid, v, s FROM o",
    "SELECT id, cid, v, s FROM e",
    "SELECT o.id, r AS cid, v, s FROM o LEFT JOIN c ON cid = c.id",
    "SELECT MIN(id) AS id, cid, MAX(v) AS v, s FROM o GROUP BY cid, s",
    "SELECT id, cid, v, s FROM o UNION ALL SELECT id, cid, v, s FROM e",
]
KEYS = ["cid", "s", "m", "p"]
CONDITIONS = ["TRUE", "v < 50", "s IS NULL", "s = 2 OR cid > 20", "cid < v", "FALSE"]
VALUES = ["id", "cid", "v + 1", "s", "CAST(v AS BIGINT) * 3", "CAST(NULL AS INT)", "7"]


def random_query(seed: int) -> str:
    rng = random.Random(seed)
    view = f"WITH x AS (SELECT *, v % 3 AS m, id % 2 AS p FROM ({rng.choice(INPUTS)}) AS i)"
    if seed % 2:
        sets = rng.choice(["CUBE ({0}, {1}, {2}, {3})", "ROLLUP ({0}, {1}, {2}), {3}", "GROUPING SETS (({0}), ({1}, {2}), ({0}), ({3}))"])
        keys = rng.sample(KEYS, 4)
        aggregate = rng.choice(["COUNT(*)", "SUM(v)", "MAX(v)", "COUNT(DISTINCT v)"])
        return f"{view} SELECT GROUPING({', '.join(keys)}), {keys[0]}, {aggregate} FROM x GROUP BY {sets.format(*keys)}"

    def branch(number: int) -> str:
        table = rng.choice(["x", "x", "x", "e", "(VALUES (1, 2, 3, 4)) AS one (id, cid, v, s)"])
        return f"SELECT {number % 5}, {rng.choice(VALUES)}, {rng.choice(VALUES)} FROM {table} WHERE {rng.choice(CONDITIONS)}"

    return f"{view} {' UNION ALL '.join(map(branch, range(rng.choice([2, 5, 40]))))}"


def expected_rows(directory: Path, parts: int, query: str) -> list[tuple]:
    tables = write_input(directory, parts)
    oracle = duckdb.connect(config={"threads": 1})
    for table, columns in COLUMNS.items():
        rows = ", ".join(str(row).replace("None", "NULL") for row in tables.execute(f"SELECT * FROM {table}"))
        oracle.execute(f"CREATE TABLE {table} AS FROM (VALUES {rows}) AS t (id, {', '.join(columns)})")
    return oracle.execute(query).fetchall()


@pytest.mark.nightly
@pytest.mark.parametrize("first_version", [4, LATEST_PLAN_VERSION])
def test_changelogs_add_up_to_duckdbs_rows_through_a_restore(parameters, directory, first_version):
    args = parameters(count=(10, 100))
    for seed in range(args.seed, args.seed + args.count):
        home = Path(directory, str(seed))
        query = random_query(seed)
        job = ResumableJob(args.binary, home)
        script = f"{source_tables()}{PRINT_SINK} INSERT INTO sink {query};"
        old_plan = [restore_option(first_version)] if first_version < LATEST_PLAN_VERSION else []
        for parts, options in (1, ["-p", "2", *old_plan]), (2, ["-p", str(1 + seed % 3)]):
            has_rows = job.run_to_rows(script, expected_rows(home, parts, query), *options)
            check(has_rows, f"seed {seed}: {query}\n{job.log.read_text()}")


def task_count(binary: str, query: str) -> int:
    done = run_sql(binary, f"{source_tables()} EXPLAIN JSON_EXECUTION_PLAN {query}")
    check(done.returncode == 0, done.stderr)
    return done.stdout.count("parallelism")


def test_task_count_does_not_grow_with_the_branches(binary, monkeypatch, directory):
    write_input(Path(directory), parts=1)
    monkeypatch.chdir(directory)
    for source in INPUTS:
        view = f"WITH x AS ({source})"
        union = " UNION ALL ".join(f"SELECT {number}, id FROM x WHERE v = {number}" for number in range(30))
        assert 0 < task_count(binary, f"{view} {union}") <= 5, source
        assert task_count(binary, f"{view} SELECT COUNT(*) FROM x GROUP BY CUBE (id, cid, v, s)") <= 5, source
    assert task_count(binary, " UNION ALL ".join(f"VALUES ({number})" for number in range(30))) == 1


def test_long_chain_unifies_its_types_from_left_to_right(binary):
    untyped = " UNION ALL SELECT NULL UNION ALL SELECT '2'" * 20
    query = f"SET 'table.sql-dialect' = 'postgres'; SELECT sum(n), count(*) FROM (SELECT 1 AS n {untyped}) AS t"
    assert sql_rows(binary, query, "--set", "execution.runtime-mode=batch") == ["41,41"]


def test_long_chains_keep_their_place_among_other_set_operations(binary):
    def chain(numbers: range) -> str:
        return " UNION ALL ".join(f"SELECT {number}" for number in numbers)

    query = f"{chain(range(20))} EXCEPT SELECT 3 UNION ALL {chain(range(20))} INTERSECT SELECT 0"
    expected = sorted(str(number) for (number,) in duckdb.sql(query).fetchall())
    assert sql_rows(binary, query, "--set", "execution.runtime-mode=batch") == expected


def test_bad_row_of_one_branch_still_reaches_the_others(binary, directory):
    tables = files(directory, "s", "id INT", "csv", [0, 1, 2]) + files(directory, "t", "id INT, q INT")
    query = "SELECT id, 6 / id FROM s UNION ALL SELECT id, 6 / (id - 1) FROM s UNION ALL SELECT id, 9 FROM s"
    sql_rows(binary, f"{tables}{policy(directory)} INSERT INTO t {query}")
    assert sorted((row["id"], row["q"]) for row in committed(directory, "t")) == [(0, -6), (0, 9), (1, 6), (1, 9), (2, 3), (2, 6), (2, 9)]
    assert sorted(json.loads(letter["row_data"])["id"] for letter in committed(directory)) == [0, 1]


def test_deferred_error_is_cancelled_only_by_its_own_branch(binary, directory):
    def script(writes: list[tuple[int, object]]) -> str:
        tables = files(directory, "s", f"id INT, v INT, {KEY}", "debezium-json", events(writes))
        tables += files(directory, "t", "id INT, q INT", "debezium-json")
        return f"{LONG_TIMEOUT}{tables} INSERT INTO t SELECT id, 6 / v FROM s UNION ALL SELECT id, 6 / (v - 1) FROM s"

    sql_rows(binary, script([(1, 0), (1, 1), (1, 2)]))
    assert net_rows(directory) == [(1, 3), (1, 6)]
    assert "ivision by zero" in sql_error(binary, script([(1, 1), (1, 0)]))
