"""Each public name of PyFlink's UDF interface, and each `python.*` key, works, is rejected during planning, or is documented
as having no effect. The names and keys come from the installed releases.
"""

import csv
import functools
import json
import re
import subprocess
import sys

import pytest

from harness.paths import PROGRAMS, ROOT
from harness.peers.flink import HOMES, PYFLINK_PYTHON, VERSIONS, environment

pytestmark = [pytest.mark.nightly, pytest.mark.needs("flink", "pyflink-dependencies")]

NUMBERS = "(VALUES (1), (2)) AS t (n)"
UPDATES = "(SELECT COUNT(*) AS n FROM (VALUES (1), (1), (2)) AS t (k) GROUP BY k)"

# A function of udf_kinds.py, a query that calls it as `f`, and its rows.
QUERIES = [
    ("context", f"SELECT DISTINCT f(n) FROM {NUMBERS}", [["3 4 default (1/1)#0 0 1 True 0"]]),
    ("swapped", f"SELECT a, b FROM {NUMBERS}, LATERAL TABLE(f(n)) AS u (a, b)", [["1", "0"], ["2", "0"]]),
    ("total", f"SELECT f(n) FROM {UPDATES}", [["3"]]),
    ("pandas_total", f"SELECT f(n) FROM {NUMBERS}", [["3"]]),
    ("by_name", f"SELECT f(n).a, f(n).b FROM {NUMBERS}", [["0", "1"], ["0", "2"]]),
    ("frame", f"SELECT f(n).a, f(n).b FROM {NUMBERS}", [["1", "2"], ["2", "4"]]),
]
# The names that these queries use. `close` has its own tests, in test_udf_life_cycle.py.
USED_BY_QUERIES = {
    "": "udf udtf udaf DataTypes",
    "UserDefinedFunction": "open close is_deterministic",
    "ScalarFunction": "eval",
    "TableFunction": "eval",
    "ImperativeAggregateFunction": "create_accumulator accumulate retract merge get_result_type get_accumulator_type",
    "AggregateFunction": "get_value",
    "FunctionContext": "get_metric_group get_job_parameter get_task_name get_task_name_with_subtasks get_number_of_parallel_subtasks "
                       "get_max_number_of_parallel_subtasks get_index_of_this_subtask get_attempt_number",
    "MetricGroup": "add_group counter gauge meter distribution",
    "Counter": "inc dec get_count",
    "Meter": "mark_event get_count",
    "Distribution": "update",
}
REJECTED_FUNCTIONS = {
    "lookup": "asynchronous Python functions are not supported",
    "later": "asynchronous Python functions are not supported",
    "top": "(udtaf) are not supported",
    "no_eval": "or implement eval",
    "no_accumulator": "must implement create_accumulator, accumulate, get_value",
}
REJECTED_NAMES = {"AsyncScalarFunction", "AsyncScalarFunction.eval", "TableAggregateFunction", "TableAggregateFunction.emit_value", "udtaf"}
REJECTED_TYPES = {"NULL", "MULTISET", "INTERVAL", "YEAR", "MONTH", "DAY", "HOUR", "MINUTE", "SECOND"}
# In a UDF, these fail in PyFlink too.
UNUSABLE_NAMES = {"RowKind.to_j_row_kind", "Row.__setattr__", "ListView.__hash__"}

TYPE_ARGUMENTS = {
    "length": "3", "precision": "3", "scale": "1", "nullable": "True", "name": "'a'", "description": "'b'",
    "row_fields": "[DataTypes.FIELD('a', DataTypes.INT())]",
} | dict.fromkeys(["element_type", "key_type", "value_type", "data_type", "upper_resolution", "lower_resolution"], "DataTypes.INT()")
SQL_TYPES = {
    "ARRAY": "ARRAY<INT>", "LIST_VIEW": "ARRAY<INT>", "MAP": "MAP<INT, INT>", "MAP_VIEW": "MAP<INT, INT>", "DECIMAL": "DECIMAL(3, 1)",
    "ROW": "ROW<`a` INT>", "FIELD": "ROW<`a` INT>", "TIMESTAMP_WITH_LOCAL_TIME_ZONE": "TIMESTAMP_LTZ(3)",
}

# Other tests use these keys, or `test_pythonpath_and_client_executable_take_effect`.
WORKING_KEYS = {"python.executable", "python.client.executable", "python.files", "python.archives", "python.pythonpath", "python.requirements"}
# Flink sets these for its own processes.
INTERNAL_KEYS = re.compile(r"python\.(internal\..*|job-options|loopback-server\.address)")


@functools.cache
def pyflink(version):
    return json.loads(subprocess.check_output([PYFLINK_PYTHON, PROGRAMS / "udf_interface.py"], env=environment(version)))


@pytest.fixture
def run(binary, tmp_path):
    def run_script(script):
        keys = [f"python.executable={sys.executable}", f"python.files={PROGRAMS}", "parallelism.default=1"]
        command = [binary, "sql", "--format", "csv", "-e", script, *(f"--set={key}" for key in keys)]
        return subprocess.run(command, cwd=tmp_path, check=False, capture_output=True, text=True, timeout=300)

    return run_script


def rows(done):
    assert done.returncode == 0, done.stderr
    return sorted(csv.reader(done.stdout.splitlines()[1:]))


def function(name, target):
    return f"CREATE TEMPORARY FUNCTION {name} AS '{target}' LANGUAGE PYTHON;"


@pytest.mark.parametrize("version", VERSIONS)
def test_each_public_name_is_tested(version):
    used = {f"{owner}.{name}".strip(".") for owner, names in USED_BY_QUERIES.items() for name in ["", *names.split()]}
    names = {name for name in pyflink(version)["interface"] if not name.startswith("DataTypes.")}
    assert len(names) > 80
    assert names - set(pyflink(version)["results"]) - used - REJECTED_NAMES - UNUSABLE_NAMES == set()


@pytest.mark.parametrize("version", VERSIONS)
def test_rows_and_views_behave_as_in_pyflink(run, version):
    expected = pyflink(version)["results"]
    names = ", ".join(f"('{name}')" for name in expected)
    assert dict(rows(run(f"{function('f', 'udf_interface.probe')} SELECT name, f(name) FROM (VALUES {names}) AS t (name)"))) == expected


@pytest.mark.parametrize("version", VERSIONS)
def test_each_data_type_is_declared_or_rejected(run, tmp_path, version):
    """Each type is created with all of PyFlink's keyword arguments."""
    types = {name.removeprefix("DataTypes."): parameters for name, parameters in pyflink(version)["interface"].items() if "DataTypes." in name}
    for name, parameters in types.items():
        data_type = f"DataTypes.{name}({', '.join(f'{parameter}={TYPE_ARGUMENTS[parameter]}' for parameter in parameters)})"
        data_type = f"DataTypes.ROW([{data_type}])" if name == "FIELD" else data_type
        (tmp_path / f"of_{name}.py").write_text(f"from pyflink.table import DataTypes, udf\nf = udf(lambda: None, result_type={data_type})\n")

    for name in REJECTED_TYPES:
        assert "is not supported in Python functions" in run(f"{function('f', f'of_{name}.f')} EXPLAIN SELECT f()").stderr, name

    supported = {name: SQL_TYPES.get(name, f"{name}(3)" if len(types[name]) == 2 else name) for name in types.keys() - REJECTED_TYPES}
    functions = "".join(function(f"f_{name}", f"of_{name}.f") for name in supported)
    selects = [f"SELECT '{name}', TYPEOF(f_{name}()) = TYPEOF(CAST(NULL AS {sql})), f_{name}() IS NULL" for name, sql in supported.items()]
    assert rows(run(functions + " UNION ALL ".join(selects))) == [[name, "true", "true"] for name in sorted(supported)]


@pytest.mark.parametrize(("name", "query", "expected"), QUERIES, ids=[name for name, *_ in QUERIES])
def test_function_returns_its_rows(run, name, query, expected):
    assert rows(run(function("f", f"udf_kinds.{name}") + query)) == expected


@pytest.mark.parametrize("name", REJECTED_FUNCTIONS)
def test_unsupported_function_is_rejected_during_planning(run, name):
    done = run(f"{function('f', f'udf_kinds.{name}')} EXPLAIN SELECT f(n) FROM {NUMBERS}")
    assert done.returncode != 0 and REJECTED_FUNCTIONS[name] in done.stderr, done.stderr


@pytest.mark.parametrize("version", VERSIONS)
def test_each_key_works_or_is_documented_and_warns(run, version):
    (jar,) = HOMES[version].glob("opt/flink-python*.jar")
    command = ["java", "-XX:TieredStopAtLevel=1", "-cp", f"{HOMES[version]}/lib/*:{jar}", PROGRAMS / "FlinkOptions.java", jar]
    keys = {key for key in subprocess.check_output(command, text=True).split() if not INTERNAL_KEYS.fullmatch(key)}
    assert len(keys) > 15 and keys > WORKING_KEYS

    done = run("".join(f"SET '{key}' = 'any';" for key in keys) + "SELECT 1")
    assert rows(done) == [["1"]]
    assert set(re.findall(r"'([\w.-]+)' has no effect in Streamkeeper", done.stderr)) == keys - WORKING_KEYS
    assert "not known" not in done.stderr

    table = (ROOT / "docs/sql/functions.md").read_text().partition("| key | why it has no effect |")[2].partition("\n\n")[0]
    assert keys - set(re.findall(r"`([\w.-]+)`", table)) == WORKING_KEYS


@pytest.mark.needs("java-modules")
def test_pythonpath_and_client_executable_take_effect(binary, run, tmp_path):
    (tmp_path / "installed").mkdir()
    (tmp_path / "installed/elsewhere.py").write_text("def f() -> int:\n    return 7\n")
    assert rows(run(f"SET 'python.pythonpath' = '/missing:{tmp_path}/installed'; {function('f', 'elsewhere.f')} SELECT f()")) == [["7"]]

    for engine in ([], ["--engine", "flink"]):
        command = [binary, "run", *engine, "--embedded", "-Dpython.client.executable=/no/python", "-py", tmp_path / "installed/elsewhere.py"]
        assert "`/no/python`" in subprocess.run(command, env={}, check=False, capture_output=True, text=True).stderr
