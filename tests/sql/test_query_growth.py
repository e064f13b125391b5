"""Random joins and subqueries have no performance cliffs, and return DuckDB's results.

Work is the number of steps that a debug build counts, plus the input rows. At ten times the rows, a query may do 15 times the work,
unless the planner warns. No optimizer rule may double its work. `--long --param seeds=17..18` reproduces one query.
"""

import functools
import os
import random
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import duckdb
import pytest

from harness.generators.join_generator import COLUMNS, TABLES, JoinGenerator, write_tables
from harness.jobs.runner import SqlRunner, with_clause

SMALL_ROWS = 200
LARGE_ROWS = 10 * SMALL_ROWS
MAX_GROWTH = 15
MAX_RULE_COST = 2
# The work of a streaming join depends on which input arrives first, so a baseline is repeated until it has had the same order.
MAX_BASELINE_RUNS = 12

MODES = {
    "batch": "SET 'execution.runtime-mode' = 'batch';",
    "inserts": "SET 'table.exec.mini-batch.enabled' = 'false';",
    "changelog": "",
}
# These rules do not always show in EXPLAIN.
RUNTIME_RULES = {"range-index", "mini-batch"}
COLUMN_LIST = ", ".join(f"{name} {kind}" for name, kind in COLUMNS.items())


def without(rule: str) -> str:
    return f"SET 'table.optimizer.disabled-rules' = '{rule}';"


def rule_names(runner: SqlRunner) -> list[str]:
    listed = runner.run(without("unknown")).stderr.partition("the rules are ")[2].splitlines()[0]
    return re.findall(r"[a-z]+(?:-[a-z]+)+|disjunctions", listed)


@functools.cache
def oracle(directory: Path) -> duckdb.DuckDBPyConnection:
    # With this optimizer, DuckDB 1.5 finds a row for `EXISTS (… b.x <> a.x)` even if `a.x` is NULL.
    database = duckdb.connect(config={"threads": 1, "disabled_optimizers": "deliminator"})
    for table in TABLES:
        database.execute(f"CREATE TABLE {table} ({COLUMN_LIST}); COPY {table} FROM '{directory / table}.json'")
    return database


class Trial:
    """The query of one seed, with its mode, dialect and declared keys."""

    def __init__(self, seed: int, runner: SqlRunner, directory: Path) -> None:
        choose = random.Random(f"settings {seed}")
        self.runner = runner
        self.directory = directory
        self.mode = list(MODES)[seed % len(MODES)]
        self.query = JoinGenerator(seed, self.mode == "batch").query()
        self.dialect = ["default", "postgres"][seed % 2]
        self.key = choose.choice(["", ", PRIMARY KEY (tenant, id) NOT ENFORCED"])
        self.has_warning = False

    def preamble(self, size: int) -> str:
        suffix = "debezium-json" if self.mode == "changelog" else "json"
        statements = [MODES[self.mode]]
        for table in TABLES:
            options = with_clause({"connector": "filesystem", "format": suffix, "path": self.directory / str(size) / f"{table}.{suffix}"})
            statements.append(f"CREATE TABLE {table} ({COLUMN_LIST}{self.key}) {options};")
        return "\n".join([*statements, f"SET 'table.sql-dialect' = '{self.dialect}';"])

    def plans(self, size: int, disabled_rules: list[str]) -> list[str]:
        script = self.preamble(size) + "".join(f"{without(rule)} EXPLAIN {self.query.text};" for rule in disabled_rules)
        return [plan.strip() for plan in self.runner.succeeds(script, "-p", "1").stdout.split("== Abstract Syntax Tree ==")[1:]]

    def work(self, size: int, disabled_rule: str = "", parallelism: int = 1) -> float:
        """Runs the query, and checks its result."""
        done = self.runner.succeeds(self.preamble(size) + without(disabled_rule) + self.query.text, "-p", str(parallelism))
        [(count, checksum)] = oracle(self.directory / str(size)).execute(self.query.text).fetchall()
        # Flink's streaming mode has no result for empty input.
        expected = [[f"{count},{checksum}"]] if count else [["0,"], []]
        assert done.stdout.splitlines()[1:] in expected, f"{size} rows without '{disabled_rule}': {done.stdout!r}, not {expected}"

        steps = re.search(r"took (\d+) steps", done.stderr)
        if not steps:
            pytest.skip("only a debug build counts steps")
        return int(steps[1]) + sum(size * share for table, share in TABLES.items() if f"{table}." in self.query.text)

    def baseline(self, needed: float, disabled_rule: str = "") -> float:
        """The work on the small tables, from the first run that takes at least `needed`, or else from the dearest."""
        most = 0.0
        for _ in range(1 if self.mode == "batch" else MAX_BASELINE_RUNS):
            if most < needed:
                most = max(most, self.work(SMALL_ROWS, disabled_rule))
        return most

    def growth_faults(self) -> Iterator[str]:
        warnings = re.findall(r"\[WARNING\] (.*)", self.plans(LARGE_ROWS, [""])[0])
        self.has_warning = bool(warnings)
        if not warnings:
            large = self.work(LARGE_ROWS)
            small = self.baseline(large / MAX_GROWTH)
            if large > MAX_GROWTH * small:
                yield f"ten times the rows take {large / small:.1f} times the work"
        elif self.query.is_linear:
            yield f"the planner warns that {warnings[0]}"

    def rule_faults(self, rules: list[str]) -> Iterator[str]:
        self.work(SMALL_ROWS, parallelism=3)
        plan, *alternatives = self.plans(SMALL_ROWS, ["", *rules])
        with_rules = self.work(SMALL_ROWS)
        for rule, alternative in zip(rules, alternatives, strict=True):
            if alternative != plan or (rule in RUNTIME_RULES and self.mode != "batch"):
                without_rule = self.baseline(with_rules / MAX_RULE_COST, rule)
                if with_rules > MAX_RULE_COST * without_rule:
                    yield f"the rule {rule} takes {with_rules / without_rule:.1f} times the work"


def test_work_of_random_queries_grows_linearly(parameters: Callable[..., SimpleNamespace], directory: str) -> None:
    # The quick round takes only the seeds of batch mode, whose work does not depend on the order of the threads.
    args = parameters(seeds=("0..7", "0..420"), seed_step=(len(MODES), 1), rules_every=(7, 1))
    runner = SqlRunner(args.binary)
    runner.environment = {**os.environ, "STREAMKEEPER_LOG": "warn,streamkeeper_sql_expr::work=debug"}
    rules = rule_names(runner)
    assert set(rules) > RUNTIME_RULES
    for size in (SMALL_ROWS, LARGE_ROWS):
        write_tables(Path(directory, str(size)), size)

    seeds = range(*map(int, args.seeds.split("..")), args.seed_step)
    failed = []
    warned = 0
    for seed in seeds:
        trial = Trial(seed, runner, Path(directory))
        try:
            faults = list(trial.growth_faults())
            if seed % args.rules_every == 0:
                faults += trial.rule_faults(rules)
        except (AssertionError, pytest.fail.Exception) as error:
            faults = [str(error)[-600:]]

        warned += trial.has_warning
        if faults:
            failed.append(seed)
            print(f"seed {seed}, {trial.mode}, {trial.dialect}{trial.key}: {trial.query.text}", *faults, sep="\n    ")
    print(f"{len(seeds)} queries, {warned} with a warning, {len(failed)} failed")
    assert not failed
