"""Results, rows, parameters, warnings and session state, as a notebook user expects them."""

import copy
import datetime as dt
import gc
import pickle
import random
import warnings
from decimal import Decimal
from pathlib import Path

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

import streamkeeper as sk
from streamkeeper import _result

NUMBERS = "SELECT n FROM (VALUES (1), (2), (3)) AS t (n)"
UNBOUNDED = "CREATE TABLE ticks (n INT) WITH ('connector' = 'datagen', 'rows-per-second' = '100');"


@pytest.fixture
def sql():
    """Runs queries in a new session, where an unexpected warning is an error."""
    with warnings.catch_warnings():
        warnings.simplefilter("error", sk.QueryWarning)
        yield sk.Session().sql


def test_a_row_is_a_tuple_whose_columns_hide_its_attributes():
    plain = sk.Row(("a", "b"), (7, 7), "-U")
    assert (plain.count(7), plain.index(7), plain.kind, plain.names, plain.as_dict()) == (2, 0, "-U", ("a", "b"), {"a": 7, "b": 7})
    names = ("count", "index", "kind", "names", "as_dict")
    row = sk.Row(names, (1, 2, 3, 4, 5), "+U")
    for each in (row, pickle.loads(pickle.dumps(row)), copy.copy(row), copy.deepcopy(row)):
        assert [getattr(each, name) for name in names] == list(each) == [1, 2, 3, 4, 5]
        assert (each.row_kind, each["kind"], sk.Row.count(each, 1)) == ("+U", 3, 1)
        assert repr(each) == "Row(+U count=1, index=2, kind=3, names=4, as_dict=5)"


def test_fetched_rows_have_the_values_of_arrow_and_can_be_pickled(sql):
    result = sql(
        "SELECT CAST(t AS TIMESTAMP(0)) s, CAST(t AS TIMESTAMP(3)) ms, CAST(t AS TIMESTAMP(6)) us, CAST(SUBSTR(t, 1, 10) AS DATE) d, CAST(n AS DECIMAL(38, 9)) n "
        "FROM (VALUES ('0001-01-01 00:00:00', '0'), ('1969-12-31 23:59:59.999999', '-0.00000001'), ('9999-12-31 23:59:59.123', '1e28'), (NULL, NULL)) v(t, n)"
    )
    rows = pickle.loads(pickle.dumps(result.fetchall()))
    assert repr([row.as_dict() for row in rows]) == repr(result.arrow().to_pylist())
    with pytest.raises(sk.Error, match="cannot convert column `d`"):
        sql("SELECT d FROM t", t=pa.table({"d": pa.array([0, 3_000_000], pa.date32())})).fetchall()


def test_a_result_can_be_read_repeatedly(sql):
    result = sql(NUMBERS)
    assert next(iter(result)) == (1,)
    assert [row.n for row in result] == result.df().n.tolist() == pl.DataFrame(result)["n"].to_list() == [1, 2, 3]
    assert (len(result), result.fetchall(), pa.table(result).num_rows) == (3, [(1,), (2,), (3,)], 3)


@pytest.mark.parametrize("earlier", ["", "SELECT 1;"])
def test_calls_that_need_all_rows_reject_an_unbounded_query(sql, earlier):
    with sql(f"{UNBOUNDED} {earlier} SELECT * FROM ticks") as result:
        for call in sk.Result.df, sk.Result.pl, sk.Result.arrow, sk.Result.fetchall, pa.table:
            with pytest.raises(TypeError, match="unbounded"):
                call(result)
        assert next(iter(result))


def test_rows_are_never_missing_silently(sql, monkeypatch):
    failed = sql("SELECT 1 / n FROM t", t=[{"n": Decimal(0)}])
    for _ in range(2):
        with pytest.raises(sk.JobError):
            failed.df()
    with sql(f"{UNBOUNDED} SELECT * FROM ticks") as unbounded:
        assert unbounded
        with pytest.raises(TypeError, match="unbounded"):
            len(unbounded)
    with pytest.warns(sk.QueryWarning, match="cancelled"):
        unbounded.df()
    monkeypatch.setattr(_result, "_MAX_RETAINED_BYTES", 0)
    large = sql(NUMBERS)
    assert [row.n for row in large] == [1, 2, 3]
    for read in (large.df, lambda: list(large)):
        with pytest.raises(sk.Error, match="did not retain"):
            read()


def test_files_are_written_whole_or_not_at_all(sql, tmp_path):
    result = sql("SELECT 1234567890123456789 AS id, 'a,\"b' AS s, ARRAY[1, NULL] AS a, INTERVAL '-90' MINUTE AS i, X'00ff' AS b")
    result.write_parquet(tmp_path / "r.parquet")
    assert pl.read_parquet(tmp_path / "r.parquet").equals(result.pl())
    result.write_csv(tmp_path / "r.csv")
    expected = '"id","s","a","i","b"\n1234567890123456789,"a,""b","[1, null]","-1:30:00","00ff"\n'
    with pytest.raises(sk.JobError):
        sql("SELECT 1 / n FROM (VALUES (0)) AS t (n)").write_csv(tmp_path / "r.csv")
    assert (tmp_path / "r.csv").read_text() == expected
    assert sorted(path.name for path in tmp_path.iterdir()) == ["r.csv", "r.parquet"]


def test_csv_escapes_what_a_spreadsheet_would_run(sql, tmp_path):
    sql("SELECT t AS `=t` FROM (VALUES ('=1+1'), (' @x'), ('-2+3'), ('+49 170'), ('--'), ('a=b')) AS v (t)").write_csv(tmp_path / "r.csv")
    assert (tmp_path / "r.csv").read_text().replace('"', "").splitlines() == ["'=t", "'=1+1", "' @x", "'-2+3", "+49 170", "--", "a=b"]


def test_a_plan_is_shown_in_full(sql):
    plan = sql(f"EXPLAIN {NUMBERS}")
    assert repr(plan) == plan.fetchall()[0].result.rstrip()


def test_parameters_keep_their_values(sql):
    values = [None, True, 0, -(2**63), 2**63, -1.5e300, 5e-324, float("inf"), Decimal("-0.010"), "", b"\0'", [1, None], dt.date.min, dt.date.max]
    values += [dt.datetime.fromisoformat(text) for text in ("9999-12-31 23:59:59.999999", "1969-12-31 23:59:59.000001+05:30")]
    values += [pd.Timestamp(-1, tz="UTC"), pd.Timestamp(1), dt.time(23, 59, 59, 999_000), dt.timedelta(days=-400, milliseconds=1)]
    values += [np.int64(3), np.float32(0.5), np.bool_(False), np.datetime64("2025-01-02T03:04:05")]
    text = f"SET 'table.local-time-zone' = 'Asia/Tokyo'; SELECT CAST(? AS INT), {', '.join('?' * (len(values) - 1))}"
    assert sql(text, values).fetchall() == [tuple(values)]


def test_no_string_changes_a_query_or_a_saved_view(sql, parameters):
    rng = random.Random(parameters().seed)
    parts = ["'", "''", "\\", "\\'", "`", '"', ";", "--", "/*", "*/", "?", "$1", "\n", "\r", "\0", "\1", "\2)", ")", " OR TRUE", "é", "U&"]
    texts = ["".join(rng.choices(parts, k=rng.randint(1, 6))) for _ in range(200)]
    columns = ", ".join(f"? AS c{index}" for index in range(len(texts)))
    assert sql(f"SELECT {columns}", texts).fetchall() == [tuple(texts)]
    sql(f"CREATE VIEW v AS SELECT {columns}", params=texts)
    assert sql("SELECT * FROM v").fetchall() == [tuple(texts)]


def test_placeholders(sql):
    assert sql(f"{NUMBERS} WHERE n IN $in AND n <> $n /* $in ? */ AND '?' <> '$n'", params={"in": [1, 2], "n": 1}).fetchall() == [(2,)]
    assert sql("SELECT $2, $1, $2", ("a", -1)).fetchall() == [(-1, "a", -1)]
    # The value is a constant, not a column position.
    assert sql(f"{NUMBERS} ORDER BY ?, n DESC LIMIT ?", [1, 2]).fetchall() == [(3,), (2,)]
    for table in ([{"n": 1}], {"n": [1]}):
        assert sql("SELECT n FROM params", params=table).fetchall() == [(1,)]


def test_mistakes_with_parameters_are_explained(sql):
    with pytest.raises(sk.SqlError, match="1:11: parameter 2 has no value"):
        sql("SELECT ?, ?", [1])
    with pytest.raises(sk.SqlError, match="parameter 1 of 1 has no placeholder"):
        sql("SELECT '?'", [1])
    with pytest.raises(sk.SqlError, match="1:11: Column 'nope'"):
        sql("SELECT ?, nope", ["a long value"])
    with pytest.raises(TypeError, match=r"parameter \$x: SQL has no type for a complex"):
        sql("SELECT $x", {"x": 1j})
    with pytest.raises(ValueError, match="parameter 1: INTERVAL holds whole milliseconds"):
        sql("SELECT ?", [dt.timedelta(microseconds=1)])


def test_a_view_keeps_its_dataframe_and_other_copies_are_deleted():
    session = sk.Session()
    session.sql("CREATE VIEW v AS WITH u AS (SELECT * FROM t) SELECT * FROM u WHERE n > ?", [1], t=pd.DataFrame({"n": [1, 2]}))
    assert session.sql("SELECT v.n, t.n FROM v JOIN t ON v.n = t.k", t=[{"k": 2, "n": 9}]).fetchall() == [(2, 9)]
    gc.collect()
    assert len(list(Path(session._directory.name).rglob("*.arrow"))) == 1


def test_a_table_created_from_a_query_persists(sql, tmp_path):
    sql("CREATE TABLE copied WITH ('connector' = 'filesystem', 'path' = ?, 'format' = 'csv') AS SELECT * FROM t", [tmp_path], t=[{"n": 1}])
    assert sql("SELECT * FROM copied").fetchall() == [(1,)]


def test_a_dataframe_that_was_not_passed_is_suggested(sql):
    orders = pd.DataFrame({"n": [1]})
    with pytest.raises(sk.SqlError, match="orders=orders"):
        sql("SELECT * FROM orders", other=orders)


def test_average_of_a_data_frame_keeps_its_fraction(sql):
    assert sql("SELECT AVG(n) FROM t", t=pd.DataFrame({"n": [1, 2]})).fetchall() == [(1.5,)]


def test_warnings_arrive_once_at_the_calling_line(sql, tmp_path):
    (tmp_path / "total.csv").write_text("k,n\na,1\nb,2\nTotal,3\n")
    for text, tables in [(f"SELECT * FROM '{tmp_path}/total.csv'", {}), ("SELECT * FROM t", {"t": tmp_path / "total.csv"})]:
        with pytest.warns(sk.QueryWarning, match="total.csv") as caught:
            assert len(sql(text, **tables)) == 2
        assert [warning.filename for warning in caught] == [__file__]
    (tmp_path / "plain.csv").write_text("k,n\n1,1\n")
    (note,) = sql("SELECT * FROM t", t=tmp_path / "plain.csv").notes
    assert "n BIGINT" in note


def test_udfs_meet_nulls_and_see_current_variables(sql):
    limits = {"late": 15}

    @sk.udf
    def is_late(minutes: int) -> bool:
        return minutes > limits["late"]

    @sk.udf
    def optional(minutes: int | None) -> str:
        return str(minutes)

    @sk.udf
    def guarded(first: int, second: int) -> int:
        return -1 if first is None else second or 0

    sql("CREATE VIEW v AS SELECT is_late(n), optional(n), guarded(n, n) FROM t", t=[{"n": 20}, {"n": None}])
    limits["late"] = 30
    assert sql("SELECT * FROM v").fetchall() == [(False, "20", 20), (None, "None", -1)]


def test_only_a_null_that_a_udf_cannot_handle_gives_null(sql):
    @sk.udf
    def handled(minutes: int) -> str:
        return str(minutes)

    @sk.udf
    def mistaken(minutes: int) -> int:
        return minutes + "1"

    assert sql("SELECT handled(n) FROM t", t=[{"n": 20}, {"n": None}]).fetchall() == [("20",), ("None",)]
    with pytest.raises(sk.Error, match="TypeError"):
        sql("SELECT mistaken(n) FROM t", t=[{"n": 20}]).fetchall()


def test_the_postgres_dialect() -> None:
    numbers = [{"N": 1}, {"N": 2}]
    session = sk.Session(dialect="postgres")
    session.sql("CREATE VIEW mean AS SELECT avg(n)::float8 AS value FROM numbers", numbers=numbers)
    assert session.sql("SELECT value::text || ? FROM mean WHERE value > $2", ["'s", 1]).fetchall() == [("1.5's",)]
    assert sk.Session().sql("SELECT left('abc', -1)", dialect="postgres").fetchall() == [("ab",)]
