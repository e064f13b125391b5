"""A subquery skips a bad row of its table. An outer row is absent only while an aggregate or condition of its own has failed."""

import shutil
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from harness.jobs.bad_rows import KEY, LONG_TIMEOUT, SHORT_TIMEOUT, committed, events, files, net_rows, policy
from harness.jobs.job import KEYS, Job, wait_for
from harness.jobs.local_sql import run_sql, sql_error, sql_rows
from harness.jobs.old_plans import restore_statement
from harness.peers.connector_jars import await_checkpoints

FUNCTIONS = """
from pyflink.table.udf import AggregateFunction, udaf, udf

class Total(AggregateFunction):
    def create_accumulator(self):
        return [0]
    def accumulate(self, total, text):
        total[0] += int(text)
    def retract(self, total, text):
        total[0] -= int(text)
    def get_value(self, total):
        return total[0]

total = udaf(Total(), result_type="INT")
parse = udf(lambda text: text and int(text), result_type="INT")
"""
SUM = "SUM(CAST(v AS DECIMAL(38, 0)))"
# An aggregate, and a value on which it fails.
FAILURES = {
    "overflow": (SUM, str(9 * 10**37)),
    "json": ("CHAR_LENGTH(JSON_OBJECTAGG(KEY v VALUE id))", "same"),
    "expression": ("CAST(MAX(v) AS INT)", "x"),
    "udaf": ("total(v)", "x"),
    "udf": ("parse(MAX(v))", "x"),
}
OWN = "FROM s WHERE g = o.id"
GROUPS = "(SELECT g, @ AS n FROM s GROUP BY g)"
# Each query has the aggregate at `@`, and is listed with the outer rows that need group 1. Row 2 has no group.
QUERIES = {
    f"(SELECT @ {OWN}) FROM o": {1},
    f"(SELECT COALESCE(@, 7) {OWN}) FROM o": {1},
    "(SELECT @ FROM s) FROM o": {0, 1, 2},
    "CASE WHEN id = 2 THEN (SELECT @ FROM s) END FROM o": {2},
    "(SELECT @ FROM s WHERE g <= o.id) FROM o": {1, 2},
    f"(SELECT n FROM {GROUPS} WHERE g = o.id) FROM o": {1},
    f"(SELECT MIN(n) FROM {GROUPS}) FROM o": {0, 1, 2},
    f"n FROM o, LATERAL (SELECT @ AS n {OWN})": {1},
    "n FROM o, LATERAL (SELECT @ AS n FROM s)": {0, 1, 2},
    f"n FROM o LEFT JOIN LATERAL (SELECT @ AS n {OWN} GROUP BY g) ON TRUE": {1},
    f"CASE WHEN EXISTS (SELECT 1 {OWN} GROUP BY g HAVING @ > 0) THEN 1 ELSE 0 END FROM o": {1},
    f"CASE WHEN id IN (SELECT n FROM {GROUPS}) THEN 1 ELSE 0 END FROM o": {0, 1, 2},
    "0 FROM o WHERE id < (SELECT @ FROM s)": {0, 1, 2},
    "0 FROM o WHERE id < (SELECT COALESCE(@, 7) FROM s)": {0, 1, 2},
    f"0 FROM o WHERE id < (SELECT MAX(n) FROM {GROUPS})": {0, 1, 2},
    f"0 FROM o WHERE id < ALL (SELECT n FROM {GROUPS})": {0, 1, 2},
    f"0 FROM o WHERE EXISTS (SELECT 1 {OWN} GROUP BY g HAVING @ > 0)": {1},
    f"0 FROM o WHERE NOT EXISTS (SELECT 1 {OWN} GROUP BY g HAVING @ < 0)": {1},
    f"0 FROM o WHERE NOT EXISTS (SELECT 1 FROM {GROUPS} WHERE g = o.id AND n < o.id)": {1},
    f"0 FROM o WHERE NOT EXISTS (SELECT 1 FROM {GROUPS} WHERE g = o.id AND n = o.id)": {1},
    f"0 FROM o WHERE NOT EXISTS (SELECT 1 FROM {GROUPS} WHERE n = o.id)": {0, 1, 2},
    f"0 FROM o WHERE NOT EXISTS (SELECT 1 FROM {GROUPS} WHERE n < 0)": {0, 1, 2},
    f"0 FROM o WHERE id NOT IN (SELECT n FROM {GROUPS})": {0, 1, 2},
    f"0 FROM o WHERE id NOT IN (SELECT @ {OWN} GROUP BY g)": {1},
    "(SELECT COUNT(*) FROM o p WHERE p.id = o.id AND p.id < (SELECT @ FROM s WHERE g = p.id)) FROM o": {1},
}
MODES = ["updating", "streaming", "batch"]
VALID = [(key, str(key + 10)) for key in range(4)]


def queries_for(failure: str, first: int) -> dict[str, set[int]]:
    """Each task starts a Python process, so the four modes divide the queries of a UDF."""
    return dict(list(QUERIES.items())[first::4]) if failure in ("udaf", "udf") else QUERIES


class Subqueries:
    """Writes the union of some queries. A result's first column has the query's number and the outer row."""

    def __init__(self, binary: str, directory: str, failure: str, queries: dict[str, set[int]]) -> None:
        self.binary = binary
        self.directory = directory
        self.queries = queries
        self.aggregate, value = FAILURES[failure]
        self.bad_writes = [*VALID, (2, value), (3, value)]
        self.all_writes = self.bad_writes + VALID[2:]

        self.valid_rows = self.run("", "batch", VALID)
        absent = {10 * number + key for number, keys in enumerate(queries.values()) for key in keys}
        self.remaining_rows = [row for row in self.valid_rows if row[0] not in absent]

    def script(self, source: str) -> str:
        Path(self.directory, "failing.py").write_text(FUNCTIONS)
        script = f"SET 'restart-strategy.type' = 'none'; SET 'python.executable' = '{sys.executable}'; SET 'python.files' = '{self.directory}/failing.py';"
        script += "".join(f"CREATE FUNCTION {name} AS 'failing.{name}' LANGUAGE PYTHON;" for name in ("total", "parse") if name in self.aggregate)
        script += source + files(self.directory, "o", "id INT", "csv", range(3)) + files(self.directory, "t", "a INT, b DOUBLE", "debezium-json")
        queries = (f"SELECT {10 * number} + id, {query.replace('@', self.aggregate)}" for number, query in enumerate(self.queries))
        return script + "INSERT INTO t " + " UNION ALL ".join(queries)

    def bounded_script(self, mode: str, writes: list[tuple[int, str]]) -> str:
        if mode == "updating":
            return self.script(files(self.directory, "s", f"id INT, v STRING, g AS id / 2, {KEY}", "debezium-json", events(writes)))
        source = files(self.directory, "s", "id INT, v STRING, g AS id / 2", "csv", (f"{key},{value}" for key, value in dict(writes).items()))
        return f"SET 'execution.runtime-mode' = '{mode}';" + self.script(source)

    def run(self, settings: str, mode: str, writes: list[tuple[int, str]]) -> list[tuple[Any, ...]]:
        sql_rows(self.binary, settings + self.bounded_script(mode, writes), "-p", "1")
        rows = net_rows(self.directory)
        shutil.rmtree(Path(self.directory, "t"), ignore_errors=True)
        return rows

    def check(self, mode: str) -> None:
        assert self.run(LONG_TIMEOUT + policy(self.directory), mode, self.bad_writes) == self.remaining_rows != self.valid_rows
        assert committed(self.directory)
        if mode == "updating":
            at_once = "SET 'table.exec.deferred-errors.timeout' = '0 s';"
            assert self.run(at_once + policy(self.directory), mode, self.all_writes) == self.valid_rows


def test_overflow_in_a_subquery_is_not_null_or_empty(binary: str, directory: str) -> None:
    queries = {
        f"(SELECT @ {OWN}) FROM o": {1},
        f"(SELECT MAX(n) FROM (SELECT g, {SUM} OVER (PARTITION BY g) AS n FROM s) WHERE g = o.id) FROM o": {1},
        f"0 FROM o WHERE id NOT IN (SELECT n FROM {GROUPS})": {0, 1, 2},
    }
    Subqueries(binary, directory, "overflow", queries).check("updating")


@pytest.mark.nightly
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("failure", FAILURES)
def test_outer_rows_of_a_failed_aggregate_are_absent(binary: str, directory: str, failure: str, mode: str) -> None:
    Subqueries(binary, directory, failure, queries_for(failure, 1 + MODES.index(mode))).check(mode)


@pytest.mark.parametrize("mode", ["updating", *(pytest.param(mode, marks=pytest.mark.nightly) for mode in ("streaming", "batch"))])
def test_failed_condition_or_several_rows_admit_no_outer_row(binary: str, directory: str, mode: str) -> None:
    queries = {
        f"0 FROM o WHERE NOT EXISTS (SELECT 1 {OWN} AND CAST(v AS INT) < o.id)": {1},
        "0 FROM o WHERE id <= (SELECT id FROM s WHERE v IN ('11', 'x'))": {0, 1, 2},
    }
    Subqueries(binary, directory, "expression", queries).check(mode)


@pytest.mark.parametrize("mode", ["updating", *(pytest.param(mode, marks=pytest.mark.nightly) for mode in ("streaming", "batch"))])
def test_bad_table_row_is_the_only_dead_letter_of_a_subquery(binary: str, directory: str, mode: str) -> None:
    queries = [
        f"(SELECT MAX(CAST(v AS INT)) {OWN}) FROM o",
        f"(SELECT COUNT(*) {OWN} AND CAST(v AS INT) > o.id) FROM o",
        "(SELECT CAST(v AS INT) FROM s WHERE id = o.id) FROM o",
        "(SELECT SUM(id) FROM (SELECT * FROM s WHERE CAST(v AS INT) > 0) WHERE g = o.id) FROM o",
        f"n FROM o LEFT JOIN LATERAL (SELECT id AS n {OWN} ORDER BY CAST(v AS INT) LIMIT 1) ON TRUE",
        f"0 FROM o WHERE NOT EXISTS (SELECT 1 {OWN} AND CAST(v AS INT) < 0)",
        "0 FROM o WHERE id NOT IN (SELECT CAST(v AS INT) FROM s)",
        f"0 FROM o WHERE id NOT IN (SELECT CAST(v AS INT) {OWN})",
    ]
    subqueries = Subqueries(binary, directory, "expression", {query: set() for query in queries})
    without_bad_row = subqueries.run("", "batch", [row for row in VALID if row[0] != 2])
    assert subqueries.run(LONG_TIMEOUT + policy(directory), mode, [*VALID, (2, "x")]) == without_bad_row

    letters = committed(directory)
    assert letters and all('"x"' in letter["row_data"] for letter in letters), letters


@pytest.mark.nightly
def test_failed_aggregate_that_cannot_reach_its_outer_rows_fails_the_job(binary: str, directory: str) -> None:
    subqueries = Subqueries(binary, directory, "overflow", {"(SELECT @ + RAND() FROM s) FROM o": set()})
    assert "cannot be a dead letter" in sql_error(binary, policy(directory) + subqueries.bounded_script("batch", subqueries.bad_writes))


@pytest.mark.parametrize(("version", "query"), [
    (3, f"(SELECT @ {OWN}) FROM o"),
    (3, f"(SELECT COUNT(*) {OWN} GROUP BY g HAVING @ > o.id) FROM o"),
    (None, "(SELECT @ + FLOOR(RAND()) FROM s) FROM o"),
])
def test_failed_expression_that_cannot_reach_its_outer_rows_fails_the_job(binary: str, directory: str, version: int | None, query: str) -> None:
    subqueries = Subqueries(binary, directory, "expression", {query: set()})
    settings = restore_statement(version) + policy(directory)
    assert "cannot be a dead letter" in sql_error(binary, settings + subqueries.bounded_script("updating", subqueries.bad_writes))
    assert not net_rows(directory)

    assert subqueries.run(LONG_TIMEOUT + settings, "updating", subqueries.all_writes) == subqueries.valid_rows
    subqueries.aggregate = "TRY_" + subqueries.aggregate
    assert len(subqueries.run(settings, "updating", subqueries.bad_writes)) == 3


@pytest.mark.nightly
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(("version", "suffix"), [(3, ""), (None, " + RAND_INTEGER(1)")])
def test_failed_expression_never_yields_a_wrong_row(binary: str, directory: str, version: int | None, suffix: str, mode: str) -> None:
    settings = restore_statement(version) + policy(directory)
    for query, absent in QUERIES.items():
        subqueries = Subqueries(binary, directory, "expression", {query: absent})
        subqueries.aggregate += suffix
        done = run_sql(binary, settings + subqueries.bounded_script(mode, subqueries.bad_writes), "-p", "1")
        assert done.returncode == 0 or "cannot be a dead letter" in done.stderr, query
        assert net_rows(directory) == ([] if done.returncode else subqueries.remaining_rows), query
        shutil.rmtree(Path(directory, "t"), ignore_errors=True)


@pytest.mark.nightly
@pytest.mark.parametrize("failure", FAILURES)
def test_unbounded_job_adds_dead_letters_and_heals_after_a_restore(binary: str, directory: str, cleanup: ExitStack, failure: str) -> None:
    subqueries = Subqueries(binary, directory, failure, queries_for(failure, 0))
    changes = list(events(subqueries.all_writes))
    Path(directory, "s").unlink()
    Path(directory, "s").mkdir()
    options: dict[str, Any] = {"source.monitor-interval": "100 ms"}
    script = subqueries.script(files(directory, "s", f"id INT, v STRING, g AS id / 2, {KEY}", "debezium-json", **options))

    def holds(expected: list[tuple[Any, ...]]) -> bool:
        try:
            return net_rows(directory) == expected
        except ValueError:
            # A listing during a commit can have a retraction without its row.
            return False

    def converge(settings: str, start: int, end: int, expected: list[tuple[Any, ...]]) -> None:
        Path(directory, f"s/{start}").write_text("\n".join(changes[start:end]) + "\n")
        job = Job(binary, KEYS.format(directory=directory) + SHORT_TIMEOUT + settings + script, directory)
        job.command += ["-p", "1"]
        cleanup.callback(job.kill)
        job.start()
        wait_for(lambda: holds(expected), "the sink converges", job)
        await_checkpoints(job, 2)
        job.kill()
        assert net_rows(directory) == expected

    converge("", 0, 4, subqueries.valid_rows)
    converge(policy(directory), 4, 6, subqueries.remaining_rows)
    converge(policy(directory), 6, 8, subqueries.valid_rows)
