"""A Table API program for PyFlink 1.20 and 2. Each check prints its final rows, sorted. Arguments select checks."""

import ast
import datetime
import decimal
import functools
import os
import sys
import tempfile
import traceback

import pandas as pd
from pyflink.common import Row, RowKind
from pyflink.datastream import StreamExecutionEnvironment
from pyflink.table import DataTypes, EnvironmentSettings, Schema, StreamTableEnvironment, Table, TableDescriptor, TableEnvironment
from pyflink.table.expressions import call, col, lit
from pyflink.table.udf import AggregateFunction, ScalarFunction, udaf, udf, udtf
from pyflink.table.window import Session, Tumble

SALES = """ann,red tea,3,2026-01-01 10:00:05
bo,tea,5,2026-01-01 10:00:40
ann,cake,7,2026-01-01 10:01:10
"""
directory = tempfile.mkdtemp(dir=os.getcwd())
with open(f"{directory}/sales.csv", "w") as file:
    file.write(SALES)
env = StreamExecutionEnvironment.get_execution_environment()
env.set_parallelism(1)
t = StreamTableEnvironment.create(env)
t.get_config().set_local_timezone("UTC")


def files(name):
    return f"WITH ('connector' = 'filesystem', 'format' = 'csv', 'path' = '{directory}/{name}')"


def sink(name):
    t.execute_sql(f"CREATE TABLE {name} (who STRING, n BIGINT) {files(name)}")
    return name


def final_rows(table):
    rows = []
    with table.execute().collect() as changes:
        for change in changes:
            is_added = change.get_row_kind() in (RowKind.INSERT, RowKind.UPDATE_AFTER)
            (rows.append if is_added else rows.remove)(repr(tuple(change)))
    return f"[{', '.join(sorted(rows))}]"


def check(action):
    if sys.argv[1:] and action.__name__ not in sys.argv[1:]:
        return
    try:
        result = action()
        result = final_rows(result) if isinstance(result, Table) else result
    except Exception as error:  # noqa: BLE001 (the other checks go on)
        traceback.print_exc()
        result = "FAILED " + " ".join(str(error).split())[:400]
    print(f"check {action.__name__}: {result}", flush=True)


t.execute_sql(f"CREATE TABLE sales (who STRING, what STRING, n BIGINT, ts TIMESTAMP(3), WATERMARK FOR ts AS ts) {files('sales.csv')}")
sales = t.from_path("sales")


@check
def sql_query():
    return t.sql_query("SELECT who, SUM(n) + 1 FROM sales GROUP BY who")


@check
def execute_insert():
    result = sales.select(col("who"), col("n")).execute_insert(sink("a"))
    result.get_job_client().get_job_execution_result().result()
    return t.from_path("a")


@check
def statement_set():
    statements = t.create_statement_set()
    statements.add_insert_sql(f"INSERT INTO {sink('b')} SELECT 'x', n FROM sales")
    statements.add_insert(sink("c"), sales.select(col("what"), col("n") * 2))
    statements.execute().wait()
    return t.from_path("b").union_all(t.from_path("c"))


@check
def descriptor():
    schema = Schema.new_builder().column("who", "STRING").column("what", "STRING").column("n", DataTypes.INT()).column("ts", "STRING")
    table = TableDescriptor.for_connector("filesystem").format("csv").option("path", f"{directory}/sales.csv")
    t.create_temporary_table("described", table.schema(schema.column_by_expression("m", "n + 1").build()).build())
    return t.from_path("described").select(col("m"))


@check
def listings():
    fresh = TableEnvironment.create(EnvironmentSettings.in_batch_mode())
    fresh.execute_sql("CREATE TABLE p (n INT) WITH ('connector' = 'blackhole')")
    fresh.create_temporary_view("v", fresh.from_elements([(1,)], ["n"]))
    return fresh.list_tables(), fresh.list_temporary_views(), fresh.from_path("p").get_schema().get_field_names()


def registrations():
    """The ways to create a table or view with a column `n`. They may read those before them."""
    schema = Schema.new_builder().column("who", "STRING").column("what", "STRING").column("n", "BIGINT").column("ts", "STRING").build()
    described = TableDescriptor.for_connector("filesystem").format("csv").option("path", f"{directory}/sales.csv").schema(schema).build()
    columns = f"(who STRING, what STRING, n BIGINT, ts STRING) {files('sales.csv')}"
    doubled = udf(lambda n: 2 * n, result_type="BIGINT")
    tables = {
        "query": t.sql_query("SELECT n + 1 AS n FROM sales"),
        "operations": sales.filter(col("n") > 3).select(col("n")),
        "aggregation": sales.group_by(col("who")).select(col("n").sum.alias("n")),
        "function": sales.select(doubled(col("n")).alias("n")),
        "elements": t.from_elements([(9,), (None,)], ["n"]),
        "frame": t.from_pandas(pd.DataFrame({"n": [11, 12]})),
        "anonymous": t.from_descriptor(described),
    }
    return {
        **{f"view_of_{kind}": lambda name, table=table: t.create_temporary_view(name, table) for kind, table in tables.items()},
        "view_of_view": lambda name: t.create_temporary_view(name, t.from_path("view_of_elements")),
        "temporary_sql_view": lambda name: t.execute_sql(f"CREATE TEMPORARY VIEW {name} AS SELECT n FROM view_of_operations"),
        "sql_view": lambda name: t.execute_sql(f"CREATE VIEW {name} AS SELECT n FROM sales WHERE n < 7"),
        "temporary_descriptor": lambda name: t.create_temporary_table(name, described),
        "permanent_descriptor": lambda name: t.create_table(name, described),
        "temporary_ddl": lambda name: t.execute_sql(f"CREATE TEMPORARY TABLE {name} {columns}"),
        "permanent_ddl": lambda name: t.execute_sql(f"CREATE TABLE {name} {columns}"),
        "ddl_like": lambda name: t.execute_sql(f"CREATE TABLE {name} LIKE permanent_descriptor"),
        "ddl_as": lambda name: t.execute_sql(f"CREATE TABLE {name} {files(name)} AS SELECT n FROM view_of_query").wait(),
    }


READS = {
    "path": lambda name: t.from_path(name),
    "full_path": lambda name: t.from_path(f"default_catalog.default_database.{name}"),
    "query": lambda name: t.sql_query(f"SELECT * FROM {name}"),
    "inlined_table": lambda name: t.sql_query(f"SELECT * FROM {t.from_path(name)}"),
}


@check
def register_and_read():
    """One job reads each kind of table in each way. The result has the rows of each pair."""
    pairs = []
    for name, register in registrations().items():
        register(name)
        pairs += [read(name).select(lit(f"{name}/{way}").cast(DataTypes.STRING()), col("n")) for way, read in READS.items()]

    rows = {}
    for pair, n in ast.literal_eval(final_rows(functools.reduce(Table.union_all, pairs))):
        rows.setdefault(pair, []).append(n)
    return rows


@check
def expressions():
    return sales.filter((col("n") > 3) & col("what").like("%e%")).select(col("who").upper_case + "!", -col("n") % 4, col("n") / 2, col("ts"))


@check
def join():
    towns = t.from_elements([("ann", "Oslo"), ("di", "Bern")], ["name", "town"])
    return sales.left_outer_join(towns, col("who") == col("name")).select(col("n"), col("town"))


@check
def tumble():
    windows = sales.window(Tumble.over(lit(1).minutes).on(col("ts")).alias("w")).group_by(col("w"))
    return windows.select(col("w").start, col("n").sum)


@check
def session():
    windows = sales.window(Session.with_gap(lit(32).seconds).on(col("ts")).alias("w")).group_by(col("w"))
    return windows.select(col("w").end, col("n").sum)


@check
def from_elements():
    return t.from_elements([(1, "it's", 1.5, True, [1, 2], {"k": 1}), (2, None, -0.25, False, [3], {"l": 2})])


@check
def from_elements_with_types():
    types = [DataTypes.DECIMAL(38, 18), DataTypes.DATE(), DataTypes.TIMESTAMP(3), DataTypes.BYTES(), DataTypes.ARRAY(DataTypes.STRING())]
    types.append(DataTypes.ROW([DataTypes.FIELD("x", DataTypes.INT()), DataTypes.FIELD("y", DataTypes.STRING())]))
    schema = DataTypes.ROW([DataTypes.FIELD(f"c{i}", each) for i, each in enumerate(types)])
    day = datetime.date(2026, 1, 2)
    row = (decimal.Decimal("1.25"), day, datetime.datetime.combine(day, datetime.time(3, 4, 5, 6000)), bytearray(b"a"), [], Row(1, "y"))
    return t.from_elements([row], schema).select(col("c0"), col("c1"), col("c2"), col("c3"), col("c4").cardinality, col("c5").get("y"))


@check
def from_pandas():
    return t.from_pandas(pd.DataFrame({"n": [1, 2, 3], "s": ["a", None, "c"], "x": [0.5, 1.5, 2.5]}), splits_num=2)


@check
def to_pandas():
    frame = sales.union_all(sales.filter(col("n") > 100)).select(col("who"), col("n"), col("ts")).to_pandas()
    return frame.astype(str).to_dict("list"), [str(each) for each in frame.dtypes]


@check
def to_pandas_of_an_updating_table():
    return sorted(sales.group_by(col("who")).select(col("who"), col("n").sum).to_pandas().to_numpy().tolist())


@check
def closure():
    factor = 3
    return sales.select(udf(lambda n: n * factor, result_type=DataTypes.BIGINT())(col("n")))


class Prefix(ScalarFunction):
    def __init__(self, text):
        self.text = text

    def open(self, function_context):
        self.text += function_context.get_job_parameter("mark", "?")

    def eval(self, name):
        return self.text + name


@check
def function_with_fields_in_sql():
    t.get_config().set("pipeline.global-job-parameters", "mark:-")
    t.create_temporary_system_function("prefixed", udf(Prefix("to"), result_type="STRING"))
    return t.sql_query("SELECT prefixed(who) AS p FROM sales").select(call("prefixed", col("p")))


@check
def pandas_function():
    return sales.select(udf(lambda n: n / 2, result_type=DataTypes.DOUBLE(), func_type="pandas")(col("n")))


@check
def table_function():
    words = udtf(lambda text: [(word, len(word)) for word in text.split() if word != "cake"], result_types=["STRING", "INT"])
    return sales.left_outer_join_lateral(words(col("what")).alias("word", "size")).select(col("n"), col("word"), col("size"))


class Mean(AggregateFunction):
    def create_accumulator(self):
        return Row(0, 0)

    def accumulate(self, accumulator, n):
        accumulator[0] += n
        accumulator[1] += 1

    def get_value(self, accumulator):
        return accumulator[0] / accumulator[1] if accumulator[1] else None


@check
def aggregate_function():
    mean = udaf(Mean(), result_type="DOUBLE", accumulator_type="ROW<f0 BIGINT, f1 BIGINT>")
    return sales.group_by(col("who")).select(col("who"), mean(col("n")))


@check
def pandas_aggregate_function():
    median = udaf(lambda n: n.median(), result_type="DOUBLE", func_type="pandas")
    return sales.window(Tumble.over(lit(1).minutes).on(col("ts")).alias("w")).group_by(col("w")).select(median(col("n")))


@check
def map_rows():
    describe = udf(lambda row: Row(row.who + row["what"], row[2] + 1), result_type="ROW<text STRING, m BIGINT>")
    return sales.drop_columns(col("ts")).map(describe)


@check
def named_rows():
    """A scalar function's row is matched by its field names, and a table function's by position."""
    captured = Row(count=1, index="i")

    def change(row):
        row["n"] += captured.count
        return Row(text=f"{row!r} {'who' in row}", n=row.n)

    changed = sales.select(col("who"), col("n")).map(udf(change, result_type="ROW<n BIGINT, text STRING>"))
    swap = udtf(lambda n: [Row(f1=n, f0=0)], result_types=["BIGINT", "BIGINT"])
    return changed.join_lateral(swap(col("n")).alias("a", "b"))


@check
def map_frames():
    double = udf(lambda frame: pd.concat([frame.who, frame.n * 2], axis=1), result_type="ROW<who STRING, m BIGINT>", func_type="pandas")
    return sales.select(col("who"), col("n")).map(double)


@check
def flat_map_rows():
    @udtf(result_types=["STRING", "STRING"])
    def words(row):
        for word in row.what.split():
            yield Row(row.who, word)

    return sales.select(col("who"), col("what")).flat_map(words)
