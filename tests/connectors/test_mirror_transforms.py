"""A pipeline's projections and filters have the results that Flink CDC 3.6 has, also for NULL."""

import json
import os
import subprocess
from decimal import Decimal
from pathlib import Path

import pytest

from harness.paths import FOREIGN
from harness.peers.flink_cdc_transforms import CASES, COLUMNS, NULL, ROWS, Rule, run_flink_cdc

psycopg = pytest.importorskip("psycopg")
pytestmark = pytest.mark.needs("postgres")

RESULTS = Path(__file__).with_name("flink_cdc_transforms.json")
# The differences that docs/reference/pipeline-files.md lists, with our values by id.
DIFFERENCES = {
    "(a + 1) * 2": {"1": "16", "2": "-14", "4": "20", "6": "2", "7": "8", "8": "602", "9": "4"},
    "a > 0 AND (id = 1 OR b > 5)": {"6": "false"},
    "CAST(t AS DECIMAL(6, 1))": {"8": "300"},
}
QUICK_FILTERS = ["WHERE s NOT IN ('x', 'yes')", "WHERE NOT (a < b)", "WHERE a < b", "filter on a computed column", "filtered rows do not reach a later rule"]


class Pipeline:
    """Copies tables with the rows of the cases once, into another schema."""

    def __init__(self, binary, directory, server):
        self.binary, self.directory = binary, Path(directory)
        self.server = {"type": "postgres", "hostname": "127.0.0.1", "port": server.port, "username": "postgres", "database": "postgres"}
        self.connection = psycopg.connect(host="127.0.0.1", port=server.port, user="postgres", autocommit=True)
        self.connection.execute("DROP SCHEMA IF EXISTS app, copy CASCADE; CREATE SCHEMA app")
        self.transforms = []

    def add(self, table, rules):
        columns = ", ".join(f"{name} {kind}" for name, kind in COLUMNS.items())
        self.connection.execute(f"CREATE TABLE app.{table} ({columns}, PRIMARY KEY (id))")
        with self.connection.cursor().copy(f"COPY app.{table} FROM STDIN") as copy:
            copy.write("".join("\t".join(row) + "\n" for row in ROWS))
        for rule in rules:
            pattern = f"app.{table}|other" if rule.is_for_all_tables else f"app.{table}"
            self.transforms.append({"source-table": pattern, "projection": rule.projection} | ({"filter": rule.filter} if rule.filter else {}))

    def run(self, code=0):
        pipeline = {"source": self.server | {"tables": r"app.\.*", "scan.startup.mode": "snapshot"}, "sink": self.server, "transform": self.transforms,
                    "route": [{"source-table": r"app.\.*", "sink-table": "copy.<>", "replace-symbol": "<>"}], "pipeline": {"parallelism": 1}}
        (self.directory / "pipeline.yaml").write_text(json.dumps(pipeline, indent=1))
        done = subprocess.run([self.binary, "mirror", "pipeline.yaml"], cwd=self.directory, check=False, capture_output=True, text=True, timeout=600)
        assert done.returncode == code, done.stderr
        return done.stderr

    def rows(self, table):
        return {str(key): values for key, *values in self.connection.execute(f"SELECT * FROM copy.{table}")}


@pytest.fixture
def pipeline(binary, directory, postgres, cleanup):
    created = Pipeline(binary, directory, postgres)
    cleanup.callback(created.connection.close)
    return created


def is_same(value, text):
    if value is None or text == NULL:
        return value is None and text == NULL
    if isinstance(value, bool):
        return str(value).lower() == text
    return value == type(value)(text) if isinstance(value, float | Decimal) else str(value) == text


def mismatches(name, actual, recorded):
    """The rows that differ. Those on which Flink CDC throws an exception can have any result."""
    expected = recorded[name] | DIFFERENCES.get(name, {})
    for key in actual.keys() | expected.keys():
        text = expected.get(key, "no row")
        if not text.startswith("throws") and not (key in actual and key in expected and is_same(actual[key], text)):
            yield f"{name}: id {key} has {actual.get(key, 'no row')!r}, expected {text!r}"


def is_one_column(name):
    return CASES[name] == [Rule(f"id, {name} AS v")]


def test_expressions_have_the_values_of_flink_cdc(pipeline):
    names = [name for name in CASES if is_one_column(name)]
    pipeline.add("item", [Rule("id, " + ", ".join(f"{name} AS v{index}" for index, name in enumerate(names)))])
    pipeline.run()

    rows, recorded = pipeline.rows("item"), json.loads(RESULTS.read_text())
    columns = {name: {key: values[index] for key, values in rows.items()} for index, name in enumerate(names)}
    assert not (found := [text for name in names for text in mismatches(name, columns[name], recorded)]), "\n".join(found)


FILTERS = [name for name in CASES if not is_one_column(name)]


@pytest.mark.parametrize("names", [
    pytest.param(QUICK_FILTERS, id="some"), *(pytest.param(FILTERS[part::4], id=f"part{part}", marks=pytest.mark.nightly) for part in range(4))])
def test_filters_and_rules_select_the_rows_of_flink_cdc(pipeline, names):
    for index, name in enumerate(names):
        pipeline.add(f"t{index}", CASES[name])
    pipeline.run()

    found, recorded = [], json.loads(RESULTS.read_text())
    for index, name in enumerate(names):
        rows = pipeline.rows(f"t{index}")
        assert all(len(values) <= 1 for values in rows.values()), name
        found += mismatches(name, {key: values[0] if values else "" for key, values in rows.items()}, recorded)
    assert not found, "\n".join(found)


def test_results_that_differ_from_sql_are_reported(pipeline):
    pipeline.add("plain", [Rule("id, __table_name__ || '.' || COALESCE(s, '') AS v", "a < b AND a IN (1, 2) OR id NOT IN (3)")])
    pipeline.add("negated", [Rule("id", "s NOT IN ('x')")])
    pipeline.add("shadowed", [Rule("id", "a > 0"), Rule("id, s", is_for_all_tables=True)])
    log = pipeline.run()
    assert "app.negated: in `(s NOT IN ('x'))`, NOT IN and NOT BETWEEN are true for NULL" in log
    assert "app.shadowed: only its first matching transform applies" in log
    assert "app.plain: in" not in log


def test_rule_that_can_never_apply_is_rejected(pipeline):
    pipeline.add("item", [Rule("id, 'a' AS v", "id = 1"), Rule("id, 'b' AS v", "id = 3")])
    assert "several transforms for `app.item`" in pipeline.run(code=2)


@pytest.mark.manual
@pytest.mark.needs("flink-cdc-runtime")
def test_recorded_results_are_those_of_flink_cdc(directory):
    results = run_flink_cdc(f"{FOREIGN}/flink-cdc-runtime/3.6.0/*", Path(directory))
    if os.environ.get("UPDATE_EXPECT"):
        RESULTS.write_text("{\n" + ",\n".join(f" {json.dumps(name)}: {json.dumps(rows)}" for name, rows in results.items()) + "\n}\n")
    assert results == json.loads(RESULTS.read_text())
