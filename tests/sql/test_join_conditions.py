"""Indexed join conditions raise the same errors as a nested loop, and a join that stays quadratic names its condition."""

import json
from pathlib import Path

import pytest

from harness.jobs.runner import SqlRunner, with_clause

BATCH = "SET 'execution.runtime-mode' = 'batch';"
STREAMING = "SET 'table.exec.mini-batch.enabled' = 'false';"
ROWS = [{"k": 0, "id": number, "code": str(number)} for number in range(200)]


def table(path: Path, records: list, record_format: str = "json") -> str:
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    return f"CREATE TABLE {path.name} (k INT, id INT, code STRING) {with_clause({'connector': 'filesystem'}, path=path, format=record_format)};"


@pytest.mark.parametrize("mode", [BATCH, STREAMING], ids=["batch", "streaming"])
def test_key_fails_only_if_the_other_conditions_match(binary: str, tmp_path: Path, mode: str) -> None:
    invalid = [{"k": 1, "id": 0, "code": "unmatched"}, {"k": 0, "id": -1, "code": "matched"}]
    runner = SqlRunner(binary, mode + table(tmp_path / "a", ROWS + invalid) + table(tmp_path / "b", ROWS))
    query = "SELECT COUNT(b.id) FROM a LEFT JOIN b ON a.k = b.k AND {} CAST(a.code AS INT) = b.id"

    runner.rows(query.format("a.id >= 0 AND"), ["200"])
    runner.rows(query.format("a.id >= b.id AND"), ["200"])
    runner.fails(query.format(""), "'matched'")


def test_retraction_cancels_the_errors_of_an_indexed_join(binary: str, tmp_path: Path) -> None:
    invalid = [{"k": 0, "id": 5, "code": "invalid"}, {"k": 0, "id": -1, "code": "7"}]
    events = [{"op": "c", "after": row} for row in invalid + ROWS] + [{"op": "d", "before": row} for row in invalid]
    runner = SqlRunner(binary, STREAMING + table(tmp_path / "a", events, "debezium-json") + table(tmp_path / "b", ROWS))

    runner.rows("SELECT COUNT(*) FROM a JOIN b ON a.k = b.k AND b.id / (a.id + 1) >= 0 AND CAST(a.code AS INT) = b.id", ["200"])


def test_quadratic_join_names_its_condition(binary: str, tmp_path: Path) -> None:
    runner = SqlRunner(binary, BATCH + table(tmp_path / "a", ROWS))
    query = "SELECT COUNT(*) FROM a JOIN a b ON a.{0} = b.{0} AND a.id + b.id = 7"
    cause = "((id + id) = 7) on up to all pairs of rows with the same k"

    assert cause in runner.succeeds("EXPLAIN " + query.format("k")).stdout
    assert cause in runner.succeeds(query.format("k")).stderr
    assert "quadratic" not in runner.succeeds(query.format("code")).stderr


def test_running_join_warns_if_its_keys_were_unknown(binary: str) -> None:
    options = with_clause({"connector": "datagen", "fields.k.min": 0, "fields.k.max": 0, "fields.id.min": 0, "fields.id.max": 10**9}, number_of_rows=1500)
    runner = SqlRunner(binary, f"{BATCH} CREATE TABLE a (k INT, id INT) {options};")
    query = "SELECT COUNT(*) FROM a JOIN a b ON a.k = b.k AND a.id + b.id = 7"

    assert "[ADVICE] a join has to test ((id + id) = 7)" in runner.succeeds("EXPLAIN PLAN_ADVICE " + query).stdout
    assert runner.succeeds(query, "-p", "1").stderr.count("a join has tested ((id + id) = 7)") == 1


def test_dimensions_of_unbounded_tables_are_not_joined_on_their_tenant(binary: str) -> None:
    tables = "".join(f"CREATE TABLE {name} ({name}_tenant INT, {name}_id INT, item INT) WITH ('connector' = 'datagen');" for name in "cpo")
    query = "SELECT 1 FROM c, p, o WHERE o_tenant = c_tenant AND o_id = c_id AND o_tenant = p_tenant AND o.item = p_id"

    plan = SqlRunner(binary, tables).succeeds("EXPLAIN " + query).stdout.partition("== Optimized Execution Plan ==")[2]
    assert plan.count("Join(joinType=[InnerJoin], where=[AND(") == 2, plan
