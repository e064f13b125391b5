"""PyFlink-style UDFs in one process and on a cluster: their results, and the errors when one raises, dies or hangs."""

import os
import random
import subprocess
import sys
import zipfile

import pytest

from harness.checks import check, until
from harness.own_processes import OwnProcesses
from harness.paths import PROGRAMS
from processes import Cluster

FUNCTIONS = ["plus", "hashed", "price", "half", "shout", "split", "upto", "weighted", "repeats", "mean", "nested", "kinds", "typed", "divides", "dies", "hangs"]
MODULE = PROGRAMS / "shop.py"

# Queries, and their rows in the end.
QUERIES = [
    ("SELECT plus(a, b), hashed(c), price(a), half(b), shout(c, 2) FROM (VALUES (1, 2, 'x'), (3, NULL, 'yz')) AS t (a, b, c)",
     ["3, 1440, 0.01, 1.0, X!!", "null, 2916, 0.03, null, YZ!!"]),
    ("SELECT a, w, n FROM (VALUES (1, 'to be or'), (2, '')) AS t (a, s), LATERAL TABLE(split(s)) AS u (w, n)",
     ["1, to, 2", "1, be, 2", "1, or, 2"]),
    ("SELECT a, n FROM (VALUES (0), (2)) AS t (a) LEFT JOIN LATERAL TABLE(upto(a)) AS u (n) ON TRUE", ["0, null", "2, 0", "2, 1"]),
    ("SELECT k, weighted(v, w), mean(v) FROM (VALUES ('a', 1, 2), ('a', 4, 1), ('b', 7, 3)) AS t (k, v, w) GROUP BY k",
     ["a, 2.0, 2.5", "b, 7.0, 7.0"]),
    ("SELECT repeats(v) FROM (VALUES (1), (4), (1)) AS t (v)", ["[(1, 2), (4, 1)] [1] 3"]),
    ("SELECT nested(CAST(ROW(a) AS ROW<x INT>), MAP['k', a]) FROM (VALUES (1)) AS t (a)", ["+I[2, [k=1]]"]),
    ("SELECT kinds(a, CAST(1.5 AS DECIMAL(5, 2)), DATE '2020-01-01', TIMESTAMP '2020-01-01 00:00:00', TIME '10:00:00') FROM (VALUES (1)) AS t (a)",
     ["int Decimal date datetime time"]),
    ("SELECT kinds(ARRAY[a], X'00', TRUE, 1e0, CAST(NULL AS INT)) FROM (VALUES (1)) AS t (a)",
     ["list bytes bool float NoneType"]),
    ("SELECT typed(a) FROM (VALUES (CAST(1 AS TINYINT))) AS t (a) WHERE typed(a) > 0", ["1"]),
]
# What fails, and what is told.
FAILURES = [
    ("SELECT divides(a) FROM (VALUES (1), (2)) AS t (a)", ["ZeroDivisionError", "in divides"]),
    ("SELECT dies(a) FROM (VALUES (1)) AS t (a)", ["its Python process exited (signal: 9"]),
    ("SELECT hangs(a) FROM (VALUES (1)) AS t (a)", ["timed out after 1 s in one call"]),
    ("SELECT kinds(MAP[k, 1], 1, 1, 1, 1) FROM (VALUES (CAST(NULL AS STRING))) AS t (k)", ["NULL key"]),
    ("SELECT typed(a) FROM (VALUES ('x')) AS t (a)", ["it takes (BIGINT)"]),
]


def run(binary, python, query, *options):
    script = "".join(f"CREATE TEMPORARY FUNCTION {name} AS 'shop.{name}' LANGUAGE PYTHON;\n" for name in FUNCTIONS)
    keys = [f"python.executable={python}", f"python.files={MODULE}"]
    if "hangs(" in query:
        keys.append("python.fn-execution.timeout=1 s")
    command = [binary, "sql", "-f", "-", *options, *(part for key in keys for part in ("--set", key))]
    return subprocess.run(command, input=script + query, check=False, capture_output=True, text=True, timeout=120)


def rows_in_the_end(output):
    rows = []
    for line in output.splitlines():
        kind, row = line[:2], line[3:-1]
        if kind in ("+I", "+U"):
            rows.append(row)
        else:
            rows.remove(row)
    return sorted(rows)


def check_queries(binary, python, queries, failures, *options):
    for query, expected in queries:
        done = run(binary, python, query, *options)
        check(done.returncode == 0, f"{query}\n{done.stderr}")
        check(rows_in_the_end(done.stdout) == sorted(expected), f"{query}\nexpected {expected}\ngot {done.stdout}")
    for query, expected in failures:
        done = run(binary, python, query, *options)
        check(done.returncode != 0, f"{query}\ndid not fail: {done.stdout}")
        for part in expected:
            check(part in done.stderr, f"{query}\ndoes not say '{part}':\n{done.stderr}")


@pytest.fixture
def python(monkeypatch):
    """The interpreter for the UDFs. No process may outlive the test."""
    pytest.importorskip("pandas")
    pytest.importorskip("pyarrow")
    processes = OwnProcesses(monkeypatch)
    yield sys.executable
    until("all UDF workers have exited", lambda: not processes.running(), 10)


def test_results(binary, python):
    check_queries(binary, python, QUERIES, [])


def test_pandas_is_imported_only_by_a_function_that_uses_it(binary, python, tmp_path):
    (tmp_path / "imports.py").write_text(
        "import sys, numpy, pyarrow\n"
        "def number(n) -> int:\n"
        "    return numpy.int32(n)\n"
        "def has_pandas(_) -> bool:\n"
        "    return 'pandas' in sys.modules\n"
        "def nulls(_) -> int:\n"
        "    import pandas\n"
        "    return pyarrow.array(pandas.Series([1.0, numpy.nan])).null_count\n"
    )
    script = f"SET 'python.files' = '{tmp_path}';"
    script += "".join(f"CREATE TEMPORARY FUNCTION {name} AS 'imports.{name}' LANGUAGE PYTHON;" for name in ("number", "has_pandas", "nulls"))
    # The calls are nested, so each follows the conversion of another's result. NaN is NULL only if pyarrow recognizes the Series.
    script += "SELECT has_pandas(number(n)) FROM (VALUES (1)) AS t (n); SELECT nulls(number(n)) FROM (VALUES (1)) AS t (n)"
    check_queries(binary, python, [(script, ["false", "1"])], [])


def test_failures(binary, python):
    check_queries(binary, python, [], FAILURES)


# True for the row (a=1, b=None, count='x').
ROW_EXPRESSIONS = [
    "None in r", "2 not in r", "'x' not in r", "'a' in r", "r[1:] + [0] == [None, 'x', 0]", "r['a'] == r.a == r[0]", "len(r) == 3",
    "str(r)[:7] == 'Row(a=1'", "r.count == 'x'", "r != Row(1, None, 'x')", "r != (1, None, 'x')", "tuple(r) == (1, None, 'x')",
    "r == Row(count='x', b=None, a=1)",
]


def test_row_behaves_as_in_pyflink(binary, python, tmp_path):
    (tmp_path / "rows.py").write_text(f"""
from pyflink.common import Row
from pyflink.table.udf import udf

def wrong(r) -> str:
    return str([text for text in {ROW_EXPRESSIONS} if not eval(text, dict(r=r, Row=Row))])

swapped = udf(lambda: Row(b=1, a=2), result_type="ROW<a INT, b INT>")
""")
    script = f"""SET 'python.files' = '{tmp_path}/rows.py';
        CREATE TEMPORARY FUNCTION f AS 'rows.wrong' LANGUAGE PYTHON; CREATE TEMPORARY FUNCTION g AS 'rows.swapped' LANGUAGE PYTHON;
        SELECT f(CAST(ROW(1, CAST(NULL AS INT), 'x') AS ROW<a INT, b INT, `count` STRING>)), g()"""
    check_queries(binary, python, [(script, ["[], +I[2, 1]"])], [])


SLOW_FUNCTIONS = """import time
from pyflink.table.udf import AggregateFunction, udaf, udtf

def scalar(n: int) -> int:
    time.sleep(n / 10)
    return n

@udtf(result_types="BIGINT")
def rows(n):
    yield scalar(n)

class Total(AggregateFunction):
    def create_accumulator(self): return []
    def accumulate(self, values, n): values.append(scalar(n))
    def get_value(self, values): return sum(values)

total = udaf(Total(), result_type="BIGINT")
"""


@pytest.mark.parametrize(("function", "query"), [
    ("scalar", "SELECT SUM(f(n)) FROM t"),
    pytest.param("rows", "SELECT SUM(m) FROM t, LATERAL TABLE(f(n)) AS u (m)", marks=pytest.mark.nightly),
    pytest.param("total", "SELECT f(n) FROM t", marks=pytest.mark.nightly),
])
def test_timeout_applies_to_each_call(binary, python, tmp_path, function, query):
    """The function becomes slow after its batches have grown."""
    (tmp_path / "slow.py").write_text(SLOW_FUNCTIONS)
    # PyArrow would import pandas in the first call, which triples the startup time of a worker.
    (tmp_path / "pandas.py").write_text("raise ImportError\n")
    (tmp_path / "t.csv").write_text("0\n" * 2500 + "1\n" * 80)
    script = f"""SET 'python.files' = '{tmp_path}/slow.py'; SET 'python.fn-execution.timeout' = '6 s'; SET 'execution.runtime-mode' = 'batch';
        CREATE TEMPORARY FUNCTION f AS 'slow.{function}' LANGUAGE PYTHON;
        CREATE TABLE t (n BIGINT) WITH ('connector' = 'filesystem', 'path' = '{tmp_path}/t.csv', 'format' = 'csv'); {query}"""
    check_queries(binary, python, [(script, ["80"])], [])


def test_archives_of_a_killed_process_are_removed_by_the_next_one(binary, python, tmp_path, cleanup):
    with zipfile.ZipFile(tmp_path / "model.zip", "w") as archive:
        archive.writestr("weights", "7")
    (tmp_path / "model.py").write_text("def f(n: int) -> int:\n    return int(open('model.zip/weights').read())\n")
    (tmp_path / "pandas.py").write_text("raise ImportError\n")
    script = """CREATE TEMPORARY FUNCTION f AS 'model.f' LANGUAGE PYTHON;
        CREATE TABLE t (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '1'); SELECT f(n) FROM t"""
    keys = [f"--set=python.executable={python}", "--set=python.archives=model.zip", f"--set=io.tmp.dirs={tmp_path}/tmp"]

    def unpacked():
        return {path.parent for path in tmp_path.glob("tmp/streamkeeper-python-*/model.zip")}

    def start():
        before = unpacked()
        for path in before:
            os.utime(path, (0, 0))
        process = subprocess.Popen([binary, "sql", "-e", script, *keys], cwd=tmp_path, stdout=subprocess.PIPE, text=True)
        cleanup.callback(process.wait)
        cleanup.callback(process.kill)
        assert process.stdout.readline() == "+I[7]\n"
        return process, unpacked() - before

    killed, _ = start()
    _, of_survivor = start()
    killed.kill()
    killed.wait()
    assert len(unpacked()) == 2
    _, of_successor = start()
    assert unpacked() == of_survivor | of_successor and (tmp_path / "model.py").exists()


@pytest.mark.nightly
def test_on_a_cluster(binary, python, directory, cleanup):
    """Only the process that plans and runs the functions differs, so a few queries suffice."""
    cluster = Cluster(binary, f"keeper:{binary}", directory, job_managers=1, task_managers=1)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()
    check_queries(binary, python, QUERIES[:4], FAILURES[:2], "-m", f"127.0.0.1:{cluster.rest['jm0']}")


COUNTED_AGGREGATES = """import collections, os
from pyflink.table.udf import AggregateFunction, udaf

CALLS = os.open(os.path.join(os.path.dirname(__file__), "calls"), os.O_WRONLY | os.O_CREAT | os.O_APPEND)

class Values(AggregateFunction):
    def create_accumulator(self): return []
    def accumulate(self, values, n): values.append(n); values.sort(); os.write(CALLS, b".")
    def get_value(self, values): return values

class RetractedValues(Values):
    def retract(self, values, n): values.remove(n)

class Unpicklable(Values):
    def create_accumulator(self): return collections.defaultdict(lambda: 0)
    def accumulate(self, counts, n): counts[n] += 1
    def get_value(self, counts): return sorted(n for n, count in counts.items() for _ in range(count))

appended, retracted, unpicklable = (udaf(kind(), result_type="ARRAY<INT>") for kind in (Values, RetractedValues, Unpicklable))
"""
LATEST_ROWS = "(SELECT id, LAST_VALUE(k) AS k, LAST_VALUE(n) AS n FROM t GROUP BY id)"


@pytest.mark.parametrize(("function", "source", "max_calls"), [
    ("appended", "t", 300), ("retracted", LATEST_ROWS, 300), ("appended", LATEST_ROWS, None), ("unpicklable", "t", None),
])
def test_aggregate_emits_each_result_and_receives_each_row_once(binary, python, tmp_path, function, source, max_calls):
    rng = random.Random(1)
    rows = [(rng.randrange(40), rng.randrange(3), rng.randrange(50)) for _ in range(300)]
    (tmp_path / "t.csv").write_text("".join(f"{row_id},{k},{n}\n" for row_id, k, n in rows))
    (tmp_path / "counted.py").write_text(COUNTED_AGGREGATES)
    done = run(binary, python, f"""SET 'python.files' = '{tmp_path}/counted.py';
        CREATE TEMPORARY FUNCTION f AS 'counted.{function}' LANGUAGE PYTHON;
        CREATE TABLE t (id INT, k INT, n INT) WITH ('connector' = 'filesystem', 'path' = '{tmp_path}/t.csv', 'format' = 'csv');
        CREATE TABLE o WITH ('connector' = 'print') AS SELECT k, f(n) AS n FROM {source} GROUP BY k""", "-p", "1")
    check(done.returncode == 0, done.stderr)

    # Each retraction must repeat an earlier result, although the function returns the list that it keeps changing.
    current = rows if source == "t" else {row[0]: row for row in rows}.values()
    assert rows_in_the_end(done.stdout) == [f"{key}, {sorted(n for _, k, n in current if k == key)}" for key in range(3)]
    if max_calls:
        assert 0 < (tmp_path / "calls").stat().st_size <= max_calls


@pytest.mark.parametrize("function", ["appended", "unpicklable"])
def test_aggregate_in_define_continues_its_accumulator_in_a_long_match(binary, python, tmp_path, function):
    (tmp_path / "t.csv").write_text("".join(f"{n},2020-01-01 00:{n // 60:02}:{n % 60:02}\n" for n in range(320)))
    (tmp_path / "counted.py").write_text(COUNTED_AGGREGATES.replace("os.write(CALLS, b\".\")", "n > 200 and os.write(CALLS, b'.')"))
    done = run(binary, python, f"""SET 'python.files' = '{tmp_path}/counted.py';
        CREATE TEMPORARY FUNCTION f AS 'counted.{function}' LANGUAGE PYTHON;
        CREATE TABLE t (n INT, ts TIMESTAMP(3), WATERMARK FOR ts AS ts) WITH ('connector' = 'filesystem', 'path' = '{tmp_path}/t.csv', 'format' = 'csv');
        CREATE TABLE o WITH ('connector' = 'print') AS SELECT * FROM t MATCH_RECOGNIZE (
            ORDER BY ts MEASURES C.n AS n PATTERN (A B+ C) DEFINE A AS n = 0, B AS CARDINALITY(f(B.n)) < 300)""", "-p", "1")
    check(done.returncode == 0, done.stderr)
    assert rows_in_the_end(done.stdout) == ["300"]
    assert (tmp_path / "calls").stat().st_size == (100 if function == "appended" else 0)
