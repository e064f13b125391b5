"""Queries in this machine, as in a notebook."""

import datetime
import decimal
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pandas
import polars
import pyarrow
import pytest

import streamkeeper as sk

FLIGHTS = Path(__file__).resolve().parents[2] / "examples/flights/data"
ENDLESS = "CREATE TEMPORARY TABLE IF NOT EXISTS endless (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '100')"


def children() -> set[str]:
    """The processes of queries that this one has begun."""
    listed = subprocess.run(["ps", "-o", "pid=,comm=", "--ppid", str(os.getpid())], capture_output=True, text=True, check=True)
    return {line for line in listed.stdout.splitlines() if "streamkeeper" in line}


def test_a_file_becomes_a_dataframe(tmp_path):
    names = ["sched", "actual", "carrier", "flight", "tailnum", "origin", "dest", "delay", "arrival", "air", "distance"]
    flights = pandas.read_csv(FLIGHTS / "flights/flights-2013-01.csv.gz", names=names)
    flights.to_csv(tmp_path / "flights.csv", index=False)
    result = sk.sql(f"SELECT origin, COUNT(*) AS n, AVG(CAST(delay AS DOUBLE)) AS d FROM '{tmp_path}/flights.csv' GROUP BY origin").df()
    assert result.set_index("origin").n.to_dict() == flights.groupby("origin").size().to_dict()


def test_tables_of_all_libraries_have_names():
    frame = pandas.DataFrame({"id": [1, 2], "name": ["ä", None], "at": pandas.to_datetime(["2026-05-01 12:30", None])})
    tables = {
        "a": frame,
        "b": polars.DataFrame({"id": [2, 1], "kind": ["x", "y"]}, schema_overrides={"kind": polars.Categorical}),
        "c": pyarrow.table({"id": [1, 2], "price": pyarrow.array([decimal.Decimal("1.50"), None])}),
        "d": [{"id": 1, "tags": ["t", "u"]}, {"id": 2, "tags": None}],
        "e": sk.sql("SELECT id, 1.5E0 AS x FROM (VALUES (1), (2)) AS v (id)"),
    }
    text = "SELECT * FROM a JOIN b USING (id) JOIN c USING (id) JOIN d USING (id) JOIN e USING (id) ORDER BY id"
    (first, second) = sk.sql(text, **tables)
    assert first.as_dict() == {
        "id": 1,
        "name": "ä",
        "at": datetime.datetime(2026, 5, 1, 12, 30),
        "kind": "y",
        "price": decimal.Decimal("1.50"),
        "tags": ["t", "u"],
        "x": 1.5,
    }
    assert second[1:3] == (None, None)


def test_an_index_with_a_name_is_a_column():
    frame = pandas.DataFrame({"city": ["Rome", "Oslo", "Rome"], "n": [1, 2, 3]})
    assert sk.sql("SELECT city FROM t WHERE n = 4", t=frame.groupby("city").sum()).df().city.tolist() == ["Rome"]
    assert sk.sql("SELECT * FROM t", t=frame).columns == ["city", "n"]


def test_what_is_no_table_is_told_by_its_name():
    with pytest.raises(TypeError, match="orders: this int is no table"):
        sk.sql("SELECT * FROM orders", orders=3)


def test_the_types_of_columns():
    text = """SELECT TRUE AS b, CAST(1 AS TINYINT) AS i, 1.5E0 AS d, CAST('2026-05-01' AS DATE) AS day, TIMESTAMP '2026-05-01 12:00:00' AS t,
              INTERVAL '90' MINUTE AS i2, ARRAY[1, 2] AS a, CAST(NULL AS STRING) AS s"""
    frame = sk.sql(text).df()
    kinds = {name: str(kind) for name, kind in frame.dtypes.items()}
    assert kinds["b"] == "bool"
    assert kinds["i"] == "int8"
    assert kinds["day"].startswith("datetime64")
    assert frame.i2[0] == pandas.Timedelta(minutes=90)
    assert sk.sql(text).pl().schema["a"] == polars.List(polars.Int32)


def test_an_empty_result_has_its_columns():
    frame = sk.sql("SELECT n FROM (VALUES (1)) AS t (n) WHERE n > 1").df()
    assert list(frame.columns) == ["n"]
    assert len(frame) == 0


def test_a_session_keeps_what_sql_makes():
    sk.sql("CREATE TEMPORARY VIEW numbers AS SELECT * FROM (VALUES (1), (2)) AS t (n); SET 'table.local-time-zone' = 'Asia/Tokyo'")
    assert sk.sql("SELECT SUM(n) AS s FROM numbers").df().s.tolist() == [3]
    assert "numbers" in [row[0] for row in sk.sql("SHOW VIEWS")]
    assert "numbers" not in [row[0] for row in sk.Session().sql("SHOW VIEWS")]


def test_errors_have_their_place():
    with pytest.raises(sk.SqlError) as caught:
        sk.sql("SELECT a,\n  nothing FROM (VALUES (1)) AS t (a)")
    assert (caught.value.line, caught.value.column) == (2, 3)
    assert "^^^^^^^" in str(caught.value)
    assert str(caught.value).startswith(f"2:3: {caught.value.message}\n")
    with pytest.raises(sk.JobError, match="(?i)zero"):
        sk.sql("SELECT 1 / n FROM (VALUES (0)) AS t (n)").df()


def test_a_result_is_shown():
    shown = sk.sql("SELECT n, '<b>' AS t FROM (VALUES (1), (2)) AS v (n)")
    assert repr(shown).splitlines() == ["n  t", "-  ---", "1  <b>", "2  <b>", "(2 rows)"]
    assert "&lt;b&gt;" in shown._repr_html_()
    assert len(shown.df()) == 2


def test_rows_that_never_end_are_followed_and_shown():
    sk.sql(ENDLESS)
    with sk.sql("SELECT COUNT(*) AS n FROM endless") as counts:
        kinds = [next(changes).kind for changes in [iter(counts)] for _ in range(3)]
    assert kinds == ["+I", "-U", "+U"]
    began = time.monotonic()
    result = sk.sql("SELECT n FROM endless")
    assert "more than" in repr(result)
    assert time.monotonic() - began < 30
    result.close()
    assert not children()


def test_ctrl_c_ends_the_query():
    sk.sql(ENDLESS)
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    signal.alarm(2)
    with pytest.raises(KeyboardInterrupt):
        sk.sql("SELECT n FROM endless LIMIT 1000000000").df()
    assert not children()


def test_a_query_does_not_outlive_its_interpreter():
    program = f"import streamkeeper as sk; sk.sql({ENDLESS!r}); r = sk.sql('SELECT n FROM endless WHERE n IS NULL LIMIT 1'); print(r._process._process.pid, flush=True); r.df()"
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True, env={**os.environ, "PYTHONPATH": str(Path(sk.__file__).parents[1])}) as notebook:
        query = int(notebook.stdout.readline())
        notebook.kill()
    until = time.monotonic() + 20
    while Path(f"/proc/{query}").exists():
        assert time.monotonic() < until
        time.sleep(0.1)


def test_functions_of_a_cell():
    factor = 3

    @sk.udf
    def times(n: int, of: list[str] | None = None) -> str:
        return f"{n * factor}{of}"

    @sk.udf(result="DECIMAL(10, 2)")
    def tax(price):
        return price * 2

    assert times(1) == "3None"
    (row,) = sk.sql("SELECT times(n, ARRAY['a']) AS t, tax(1.25) AS x FROM (VALUES (2)) AS v (n)")
    assert row == ("6['a']", decimal.Decimal("2.50"))

    @sk.udf
    def times(n: int) -> datetime.date:  # As a cell that is run again.
        return datetime.date(2026, 1, n)

    assert sk.sql("SELECT times(n) AS t FROM (VALUES (2)) AS v (n)").arrow().to_pylist() == [{"t": datetime.date(2026, 1, 2)}]
    with pytest.raises(TypeError, match="does not say what it returns"):
        sk.udf(lambda n: n, name="f")


def test_a_function_that_fails_tells_where():
    @sk.udf
    def broken(n: int) -> int:
        raise ValueError(f"no {n}")

    with pytest.raises(sk.JobError, match="ValueError: no 7"):
        sk.sql("SELECT broken(n) FROM (VALUES (7)) AS v (n)").df()


def test_a_function_that_dies_fails_its_query_alone():
    @sk.udf
    def dies(n: int) -> int:
        os.kill(os.getpid(), signal.SIGKILL)
        return n

    @sk.udf
    def lives(n: int) -> int:
        return n

    with pytest.raises(sk.JobError, match="signal: 9"):
        sk.sql("SELECT dies(n) FROM (VALUES (7)) AS v (n)").df()
    assert [row[0] for row in sk.sql("SELECT lives(n) FROM (VALUES (7)) AS v (n)")] == [7]


def test_functions_for_pyflink_run_as_they_are(tmp_path, monkeypatch):
    (tmp_path / "shop.py").write_text(
        "from pyflink.table import AggregateFunction, DataTypes\n"
        "from pyflink.table.udf import udaf, udtf\n"
        "@udtf(result_types=[DataTypes.STRING()])\n"
        "def words(text):\n"
        "    yield from text.split()\n"
        "class Longest(AggregateFunction):\n"
        "    def create_accumulator(self): return ['']\n"
        "    def accumulate(self, a, word): a[0] = max(a[0], word, key=len)\n"
        "    def get_value(self, a): return a[0]\n"
        "longest = udaf(Longest(), result_type=DataTypes.STRING(), accumulator_type=DataTypes.ARRAY(DataTypes.STRING()))\n"
    )
    monkeypatch.chdir(tmp_path)
    sk.sql("CREATE TEMPORARY FUNCTION words AS 'shop.words' LANGUAGE PYTHON; CREATE TEMPORARY FUNCTION longest AS 'shop.longest' LANGUAGE PYTHON")
    text = "SELECT longest(word) AS w FROM (VALUES ('a bird in')) AS t (text), LATERAL TABLE(words(text)) AS u (word)"
    assert sk.sql(text).df().w.tolist() == ["bird"]
