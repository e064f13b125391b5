"""Pushdown into sources never changes a result, and skips the data that it can.

A random condition must select the rows for which it is TRUE in a SELECT list, where nothing is pushed down.
`--param seeds=17..18` reproduces the condition of seed 17.
"""

import collections
import datetime
import glob
import math
import os
import re
import subprocess

import pytest

from harness.generators.predicate_generator import CLUSTER_ROWS, COLUMNS, PredicateGenerator, quoted, rows
from harness.jobs.jdbc import JdbcRunner
from harness.jobs.runner import SqlRunner, with_clause
from harness.servers.iceberg import Lake

pytest.importorskip("pyiceberg")

import pyarrow as pa
import pyarrow.parquet as pq
from pyiceberg import transforms

BATCH = "SET 'execution.runtime-mode' = 'batch'; SET 'parallelism.default' = '1';"
SCHEMA = pa.schema([
    ("id", pa.int32()), ("i", pa.int32()), ("b", pa.int64()), ("n", pa.decimal128(10, 2)), ("f", pa.float64()), ("ok", pa.bool_()), ("d", pa.date32()),
    ("ms", pa.timestamp("us")), ("us", pa.timestamp("us")), ("tz", pa.timestamp("us", "UTC")), ("s", pa.string()), ("c", pa.string())])
CONDITIONS_PER_SCRIPT = 50


@pytest.fixture
def args(parameters):
    return parameters(seeds=("0..25", "0..2000"))


def check_conditions(args, table):
    """`table` declares the table `t`. Every fifth condition shares its scan with the next one."""
    first, last = map(int, args.seeds.split(".."))
    different, selective = [], 0
    for start in range(first, last, CONDITIONS_PER_SCRIPT):
        conditions = {seed: PredicateGenerator(seed).condition() for seed in range(start, min(start + CONDITIONS_PER_SCRIPT, last))}
        script = f"SELECT 'all', id, {', '.join(conditions.values())} FROM t;\n"
        for seed, condition in conditions.items():
            script += f"SELECT {seed}, id FROM t WHERE {condition}" + (" UNION ALL " if seed % 5 == 0 and seed + 1 in conditions else ";\n")
        zone = ["America/New_York", "UTC", "Pacific/Kiritimati"][start // CONDITIONS_PER_SCRIPT % 3]
        output = SqlRunner(args.binary, f"{BATCH} SET 'table.local-time-zone' = '{zone}';").succeeds(table + script).stdout

        results = collections.defaultdict(list)
        for line in output.splitlines():
            key, *values = line.split(",")
            results[key].append(values)
        for position, (seed, condition) in enumerate(conditions.items(), 1):
            expected = sorted(row[0] for row in results["all"] if row[position] == "true")
            actual = sorted(row[0] for row in results[str(seed)])
            selective += 0 < len(expected) < len(results["all"])
            if actual != expected:
                different.append(seed)
                print(f"seed {seed} in {zone}: {condition}\n    missing: {set(expected) - set(actual)}\n    extra: {set(actual) - set(expected)}")
    assert not different
    assert selective >= (last - first) // 2, "too few conditions select a part of the rows"


def file_table(name, path, columns=COLUMNS, partitioning="", **options):
    return f"CREATE TABLE {name} ({columns}) {partitioning} {with_clause({'connector': 'filesystem', 'path': path, 'format': 'parquet'}, **options)};"


def test_random_conditions_on_parquet(args, directory):
    for index, options in enumerate([{}, {"use_dictionary": False, "data_page_version": "2.0", "store_decimal_as_integer": True}]):
        data = pa.Table.from_pylist(rows(args.seed + index, 100), SCHEMA)
        pq.write_table(data.set_column(0, "id", pa.array(range(100 * index, 100 * index + 100))), f"{directory}/{index}", row_group_size=CLUSTER_ROWS, **options)
    check_conditions(args, file_table("t", directory))


@pytest.mark.parametrize(("form", "keys"), [("parquet", "d, ok, i"), pytest.param("json", "s, n, ms, f", marks=pytest.mark.nightly)])
def test_random_conditions_on_partitioned_files(args, directory, form, keys):
    pq.write_table(pa.Table.from_pylist(rows(args.seed, 60), SCHEMA), f"{directory}/source")
    table = file_table("t", f"{directory}/t", partitioning=f"PARTITIONED BY ({keys})", format=form)
    SqlRunner(args.binary, BATCH).succeeds(file_table("source", f"{directory}/source") + table + "INSERT INTO t SELECT * FROM source;")
    check_conditions(args, table)


def iceberg_table(lake, columns=COLUMNS):
    options = {"connector": "iceberg", "catalog-name": "lake", "catalog-type": "rest", "uri": lake.options["uri"], "catalog-database": "db"}
    return f"CREATE TABLE t ({columns}) {with_clause(options)};"


def test_random_conditions_on_iceberg(args, directory, cleanup):
    """Each part of the table has another partition spec."""
    specs = [
        {"i": transforms.TruncateTransform(10), "ms": transforms.DayTransform(), "s": transforms.BucketTransform(5)},
        {"i": transforms.BucketTransform(4), "us": transforms.HourTransform(), "s": transforms.TruncateTransform(1), "d": transforms.MonthTransform()},
        {"n": transforms.BucketTransform(3), "tz": transforms.MonthTransform(), "d": transforms.YearTransform(), "ms": transforms.BucketTransform(3)},
        {"n": transforms.TruncateTransform(50), "ms": transforms.IdentityTransform(), "ok": transforms.IdentityTransform(), "us": transforms.BucketTransform(3)},
        {},
    ]
    lake = Lake(args.binary, directory, cleanup)
    lake.create("t", schema=SCHEMA)
    data = pa.Table.from_pylist(rows(args.seed, 16 * len(specs)), SCHEMA)
    pq.write_table(data, f"{directory}/source")
    # The writer must not truncate the timestamps that the reader does.
    columns = COLUMNS.replace("TIMESTAMP(3)", "TIMESTAMP(6)").replace("CHAR(3)", "STRING")
    for index, spec in enumerate(specs):
        table = lake.load("t")
        with table.update_spec() as change:
            for field in table.spec().fields:
                change.remove_field(field.name)
            for column, transform in spec.items():
                change.add_field(column, transform, f"{column}_{index}")
        if spec:
            insert = f"INSERT INTO t SELECT * FROM source WHERE id / 16 = {index};"
            SqlRunner(args.binary, BATCH).succeeds(file_table("source", f"{directory}/source", columns) + iceberg_table(lake, columns) + insert)
        else:
            for start in range(16 * index, len(data), CLUSTER_ROWS):
                table.append(data.slice(start, CLUSTER_ROWS))
    check_conditions(args, iceberg_table(lake))


def insert_statement(seed, literal):
    def value(content):
        return "NULL" if content is None else str(content) if isinstance(content, int) else literal(content)

    return "INSERT INTO t VALUES " + ", ".join(f"({', '.join(map(value, row.values()))})" for row in rows(seed, 120))


@pytest.mark.parametrize("infinity", ["LIMIT", pytest.param("NULL", marks=pytest.mark.nightly)])
def test_random_conditions_on_postgres(args, postgres, infinity):
    """The collation ignores case and accents, and the decimals have a larger scale than the table declares."""
    postgres.ask("CREATE COLLATION IF NOT EXISTS loose (provider = icu, locale = 'und-u-ks-level1', deterministic = false); DROP TABLE IF EXISTS t")
    postgres.ask("CREATE TABLE t (id int, i int, b bigint, n numeric(14, 4), f float8, ok boolean, d date, ms timestamp, us timestamp, tz timestamptz, "
                 "s text COLLATE loose, c char(3))")
    postgres.ask(insert_statement(args.seed, lambda value: quoted(str(value))))
    postgres.ask("INSERT INTO t (id, d, ms) VALUES (-1, 'infinity', '-infinity')")
    check_conditions(args, JdbcRunner(args.binary, postgres).table("t", COLUMNS, scan__infinity__mode=infinity))


def test_random_conditions_on_mariadb(args, mariadb):
    """The collations ignore case, accents and trailing spaces. That of `c` has no emoji."""
    def literal(value):
        if isinstance(value, float) and not math.isfinite(value):
            return "NULL"
        return quoted(str(value)).replace("\\", "\\\\")

    mariadb.ask("CREATE DATABASE shop; CREATE USER al@'127.0.0.1' IDENTIFIED BY 'secret'; GRANT ALL ON shop.* TO al@'127.0.0.1'", "mysql")
    mariadb.ask("CREATE TABLE t (id int, i int, b bigint, n decimal(14, 4), f double, ok boolean, d date, ms datetime(6), us datetime(6), tz datetime(6), "
                "s varchar(99) COLLATE utf8mb4_unicode_ci, c char(3) COLLATE utf8mb3_general_ci)")
    mariadb.ask(insert_statement(args.seed, literal))
    mariadb.ask("INSERT INTO t (id, d, ms) VALUES (-1, '2024-00-00', '0000-00-00')")
    runner = JdbcRunner(args.binary, mariadb, password="secret", url=mariadb.at("127.0.0.1", "zeroDateTimeBehavior=CONVERT_TO_NULL"))
    check_conditions(args, runner.table("t", COLUMNS))
    runner.rows(runner.table("t", COLUMNS) + "SELECT id FROM t WHERE c IN ('😀', 'x');", [])


# Conditions that select from days 7 and 8 of `days`, and their numbers of rows.
SELECTIVE = {
    "k IN (7, 8)": 2,
    "k = 7 OR s = 'day 08'": 2,
    "NOT (k < 7 OR k > 8)": 2,
    "s LIKE 'day 07%'": 1,
    "CAST(ts AS DATE) = DATE '2024-01-07'": 1,
    "k > 6.5 AND k < 8.5": 2,
    "gap IS NULL": 1,
    f"k IN ({', '.join(map(str, range(7, 700_000, 100)))})": 1,
    "k = 7 UNION ALL SELECT 1 FROM t WHERE k = 8": 2,
}
DAY_COLUMNS = "k BIGINT, s STRING, ts TIMESTAMP(6), gap BIGINT"


def day(number):
    return {"k": number, "s": f"day {number:02}", "ts": datetime.datetime.fromisoformat(f"2024-01-{number:02} 12:00"), "gap": None if number == 7 else 0}


def check_selective_conditions(binary, table):
    script = "".join(f"SELECT COUNT(*) FROM (SELECT 1 FROM t WHERE {condition});" for condition in SELECTIVE)
    counts = SqlRunner(binary, BATCH).succeeds(table + script).stdout.split()[1::2]
    assert counts == [str(count) for count in SELECTIVE.values()]


def test_row_groups_that_cannot_match_are_not_read(binary, directory):
    path = f"{directory}/days"
    pq.write_table(pa.Table.from_pylist([day(number) for number in range(5, 11)]), path, row_group_size=1)
    metadata = pq.read_metadata(path)
    with open(path, "r+b") as file:
        for group in (0, 1, 4, 5):
            for column in range(metadata.num_columns):
                file.seek(metadata.row_group(group).column(column).data_page_offset)
                file.write(b"\xff" * 8)
    table = file_table("t", path, DAY_COLUMNS)
    check_selective_conditions(binary, table)
    SqlRunner(binary).fails(f"SET 'table.optimizer.disabled-rules' = 'source-predicates'; {table} SELECT k FROM t WHERE k IN (7, 8);", "cannot be read")


def test_iceberg_files_that_cannot_match_are_not_read(binary, directory, cleanup):
    lake = Lake(binary, directory, cleanup)
    days = pa.Table.from_pylist([day(number) for number in range(5, 11)])
    table = lake.create("t", schema=days.schema)
    with table.update_spec() as change:
        change.add_field("ts", transforms.DayTransform(), "day")
    table.append(days)
    unneeded = [path for path in glob.glob(f"{directory}/**/*.parquet", recursive=True) if not re.search("2024-01-0[78]", path)]
    assert len(unneeded) == 4
    for path in unneeded:
        os.remove(path)
    check_selective_conditions(binary, iceberg_table(lake, DAY_COLUMNS))


def test_database_sends_only_rows_that_can_match(binary, postgres):
    """Reading a row of another day divides by zero."""
    postgres.ask("CREATE TABLE days AS SELECT k::bigint, 'day ' || lpad(k::text, 2, '0') AS s, timestamp '2023-12-31 12:00' + k * interval '1 day' AS ts, "
                 "NULLIF(k, 7)::bigint AS gap FROM generate_series(5, 10) AS k")
    postgres.ask("CREATE VIEW guarded AS SELECT *, 1 / (k BETWEEN 7 AND 8)::int AS one FROM days")
    runner = JdbcRunner(binary, postgres)
    table = runner.table("t", f"{DAY_COLUMNS}, one INT", table_name="guarded")
    # Of a very long list, only the range is pushed down.
    conditions = {condition: count for condition, count in SELECTIVE.items() if len(condition) < 100}
    script = "".join(f"SELECT SUM(one) FROM (SELECT one FROM t WHERE {condition.replace('SELECT 1', 'SELECT one')});" for condition in conditions)
    assert runner.succeeds(BATCH + table + script).stdout.split()[1::2] == [str(count) for count in conditions.values()]


@pytest.mark.parametrize("source", ["parquet", "iceberg"])
def test_only_the_selected_fields_of_a_row_are_read(binary, directory, cleanup, source):
    def payload(number):
        return {"text": os.urandom(1000).hex(), "amount": number, "detail": None if number % 3 == 0 else {"note": os.urandom(1000).hex(), "code": number % 2}}

    data = pa.Table.from_pylist([{"id": number, "payload": None if number == 1 else payload(number)} for number in range(1000)])
    columns = "id BIGINT, payload ROW<text STRING, amount BIGINT, detail ROW<note STRING, code BIGINT>>"
    if source == "parquet":
        pq.write_table(data, f"{directory}/t")
        table = file_table("t", f"{directory}/t", columns)
    else:
        lake = Lake(binary, directory, cleanup)
        lake.create("t", schema=data.schema).append(data)
        table = iceberg_table(lake, columns)

    def run(query):
        command = [binary, "sql", "--quiet", "--format", "csv", "-e", BATCH + table + query]
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as job:
            lines = job.stdout.read().splitlines()
            os.waitid(os.P_PID, job.pid, os.WEXITED | os.WNOWAIT)
            with open(f"/proc/{job.pid}/io") as counters:
                return sorted(lines[1:]), int(counters.read().split()[1])

    whole, whole_bytes = run("SELECT COUNT(payload.detail), MIN(CHAR_LENGTH(payload.text)) FROM t;")
    fields, field_bytes = run("SELECT SUM(payload.amount) FROM t WHERE id < 5 UNION ALL SELECT COUNT(*) FROM t WHERE payload.detail.code = 1;")
    assert (whole, fields) == (["665,2000"], ["332", "9"])
    assert field_bytes < whole_bytes / 4
