"""The Parquet format, checked in both directions against pyarrow."""

import datetime
import decimal
import os
import signal
import subprocess
import time

import pytest

from harness.checks import check
from harness.jobs.runner import SqlRunner, with_clause

pytest.importorskip("pyarrow")

import pyarrow as pa
import pyarrow.parquet as pq

TYPES = """id BIGINT, small SMALLINT, name STRING, ok BOOLEAN, d DATE, t TIME(3), ts TIMESTAMP(3), us TIMESTAMP(6), tz TIMESTAMP_LTZ(3),
 n DECIMAL(10, 2), wide DECIMAL(30, 5), f DOUBLE, b BYTES, tags ARRAY<STRING>, m MAP<STRING, INT>, r ROW<x INT, y STRING>"""
ROWS = """(1, CAST(7 AS SMALLINT), 'a,"b"', TRUE, DATE '2024-02-29', TIME '10:00:00', TIMESTAMP '1969-12-31 23:59:59.999', TIMESTAMP '2024-02-29 10:00:00.123456',
 TO_TIMESTAMP_LTZ(1500, 3), 12.34, -1234567890123456789012345.12345, 0.1, x'00ff', ARRAY['x', 'y'], MAP['k', 1], ROW(5, 'z'))"""
EXPECTED = {
    "id": 1,
    "small": 7,
    "name": 'a,"b"',
    "ok": True,
    "d": datetime.date(2024, 2, 29),
    "t": datetime.time(10),
    "ts": datetime.datetime(1969, 12, 31, 23, 59, 59, 999000),
    "us": datetime.datetime(2024, 2, 29, 10, 0, 0, 123456),
    "tz": datetime.datetime(1970, 1, 1, 0, 0, 1, 500000),
    "n": decimal.Decimal("12.34"),
    "wide": decimal.Decimal("-1234567890123456789012345.12345"),
    "f": 0.1,
    "b": b"\x00\xff",
    "tags": ["x", "y"],
    "m": [("k", 1)],
    "r": {"x": 5, "y": "z"},
}


class ParquetRunner(SqlRunner):
    def __init__(self, binary, directory):
        super().__init__(binary)
        self.directory, self.environment = directory, {**os.environ, "TZ": "UTC"}

    def path(self, name):
        return os.path.join(self.directory, name)

    def table(self, name, columns, partitions="", **options):
        defaults = {"connector": "filesystem", "path": self.path(name), "format": "parquet"}
        return f"CREATE TABLE {name} ({columns}) {partitions} {with_clause(defaults, **options)};\n"


@pytest.fixture
def runner(binary, directory):
    return ParquetRunner(binary, directory)


def test_reads_every_encoding(runner):
    """Every physical form, compression and kind of page that pyarrow writes."""
    moment = datetime.datetime(2024, 2, 29, 10, 0, 0, 123000)
    schema = pa.schema([
        ("id", pa.int64()), ("u", pa.uint32()), ("f", pa.float32()), ("name", pa.string()), ("d5", pa.decimal128(5, 2)),
        ("d15", pa.decimal128(15, 2)), ("d30", pa.decimal128(30, 2)), ("ms", pa.timestamp("ms")), ("ns", pa.timestamp("ns")),
        ("utc", pa.timestamp("us", tz="UTC")), ("t", pa.time64("us")), ("tags", pa.list_(pa.string())),
    ])
    amount = decimal.Decimal("-1.25")
    values = [3_000_000_000, 1.5, "é", amount, amount, amount, moment, moment, moment, datetime.time(1, 2, 3), ["a", None]]
    rows = [dict(zip(schema.names, [i, *values])) for i in range(3)] + [{"id": 3}]
    data = pa.Table.from_pylist(rows, schema=schema)
    line = '0,3000000000,1.5,é,-1.25,-1.25,-1.25,"2024-02-29 10:00:00.123","2024-02-29 10:00:00.123",a'
    columns = "id, u, f, name, d5, d15, d30, CAST(ms AS TIMESTAMP(3)), CAST(ns AS TIMESTAMP(9)), tags[1]"
    variants = [{"compression": codec} for codec in ("none", "snappy", "gzip", "lz4", "zstd", "brotli")]
    variants += [
        {"data_page_version": "2.0", "compression": "zstd"},
        {"data_page_version": "2.0", "use_dictionary": False, "version": "2.6"},
        {"use_deprecated_int96_timestamps": True},
        {"store_decimal_as_integer": True, "row_group_size": 1, "write_page_checksum": True},
    ]
    read = f"SELECT {columns} FROM '{runner.path('read.parquet')}' ORDER BY id;"
    for options in variants:
        pq.write_table(data, runner.path("read.parquet"), **options)
        runner.rows(read, [line, line.replace("0", "1", 1), line.replace("0", "2", 1), "3,,,,,,,,,"])


def test_row_group_pruning(runner):
    """Filters, many row groups and several readers."""
    count = 200_000
    data = pa.table({"n": pa.array(range(count)), "s": pa.array([str(i % 7) for i in range(count)])})
    pq.write_table(data, runner.path("many.parquet"), row_group_size=5_000)
    many = f"'{runner.path('many.parquet')}'"
    runner.rows(f"SELECT COUNT(*), SUM(n), COUNT(DISTINCT s) FROM {many};", [f"{count},{count * (count - 1) // 2},7"])
    runner.rows(f"SELECT COUNT(*), MIN(n), MAX(n) FROM {many} WHERE n >= 77777 AND n < 88888;", ["11111,77777,88887"])
    runner.rows(f"SELECT COUNT(*) FROM {many} WHERE s = '9';", ["0"])


def test_writes_every_type(runner):
    """Every type, in both forms of timestamps and all compressions."""
    for name, options in {
        "hive": {},
        "gzip": {"parquet__compression": "GZIP", "parquet__write__int64__timestamp": "true"},
        "zstd": {"parquet__compression": "ZSTD", "parquet__write__int64__timestamp": "true"},
        "lz4": {"parquet__compression": "LZ4_RAW", "parquet__write__int64__timestamp": "true", "parquet__timestamp__time__unit": "nanos"},
    }.items():
        table = runner.table(name, TYPES, **options)
        runner.succeeds(f"{table}INSERT INTO {name} VALUES {ROWS};")
        [row] = pq.read_table(runner.path(name)).to_pylist()
        for column, value in EXPECTED.items():
            got = row[column]
            if isinstance(got, datetime.datetime):
                got = datetime.datetime.fromtimestamp(got.timestamp(), datetime.UTC) if got.tzinfo else got
                got = got.replace(tzinfo=None)
            check(got == value, f"{name}: column {column} is {got!r}, not {value!r}")
        runner.rows(f"{table}SELECT id, ts, n, m['k'], r.y FROM {name};", ['1,"1969-12-31 23:59:59.999",12.34,1,z'])


def test_int96_time_zones(runner):
    """An INT96 is an instant, at which the machine's clocks show the time, unless they are those of UTC."""
    runner.environment["TZ"] = "Europe/Berlin"
    for name, option, hour in ("berlin", "false", 10), ("greenwich", "true", 12):
        table = runner.table(name, "ts TIMESTAMP(3)", parquet__utc_timezone=option, parquet__write__int64__timestamp="false")
        runner.succeeds(f"{table}INSERT INTO {name} VALUES (TIMESTAMP '2024-07-01 12:00:00');")
        [row] = pq.read_table(runner.path(name)).to_pylist()
        check(row["ts"].hour == hour, f"{name}: {row}")
        runner.rows(f"{table}SELECT HOUR(ts) FROM {name};", ["12"])


def test_partition_commit(runner):
    """A file says that a partition is complete."""
    table = runner.table("parts", "n INT, dt STRING", "PARTITIONED BY (dt)", sink__partition_commit__policy__kind="success-file")
    runner.succeeds(f"{table}INSERT INTO parts VALUES (1, '2024-05-01'), (2, '2024-05-02'), (3, '2024-05-01');")
    for day in ("2024-05-01", "2024-05-02"):
        check(os.path.exists(runner.path(f"parts/dt={day}/_SUCCESS")), f"{day} is not told to be complete")
    rows = sorted((row["n"], str(row["dt"])) for row in pq.read_table(runner.path("parts")).to_pylist())
    check(rows == [(1, "2024-05-01"), (2, "2024-05-02"), (3, "2024-05-01")], f"{rows}")
    runner.rows(f"{table}SELECT SUM(n) FROM parts WHERE dt = '2024-05-01';", ["4"])


def test_monitored_directory(runner):
    """Files that come while a job runs, also after it was killed."""
    os.mkdir(runner.path("inbox"))
    script = (
        f"SET 'execution.checkpointing.interval' = '200 ms'; SET 'state.checkpoints.dir' = '{runner.path('checkpoints')}';"
        + runner.table("inbox", "n BIGINT", source__monitor_interval="100 ms")
        + runner.table("outbox", "n BIGINT")
        + "INSERT INTO outbox SELECT n FROM inbox;"
    )
    job = subprocess.Popen(runner.command(), stdin=subprocess.PIPE, text=True, stderr=subprocess.PIPE, env=runner.environment)
    try:
        job.stdin.write(script)
        job.stdin.close()
        for number in range(3):
            pq.write_table(pa.table({"n": [number]}), runner.path("inbox/.new"))
            os.rename(runner.path("inbox/.new"), runner.path(f"inbox/{number}.parquet"))
            wait_for(runner, list(range(number + 1)), job)
    finally:
        job.send_signal(signal.SIGKILL)
        job.wait()


def wait_for(runner, numbers, job):
    deadline, rows = time.monotonic() + 30, None
    while time.monotonic() < deadline:
        names = os.listdir(runner.path("outbox")) if os.path.isdir(runner.path("outbox")) else []
        names = [name for name in names if not name.startswith((".", "_"))]
        rows = sorted(n for name in names for n in pq.read_table(runner.path(f"outbox/{name}"))["n"].to_pylist())
        if rows == numbers:
            return
        check(job.poll() is None, f"the job has ended: {job.stderr.read() if job.poll() is not None else ''}")
        time.sleep(0.1)
    check(False, f"expected {numbers}, got {rows}")


def test_corrupt_files(runner):
    pq.write_table(pa.table({"n": range(10_000)}), runner.path("cut.parquet"))
    with open(runner.path("cut.parquet"), "r+b") as file:
        file.truncate(20_000)
    runner.fails(f"SELECT * FROM '{runner.path('cut.parquet')}';", "cut.parquet", "corrupt or truncated")
    pq.write_table(pa.table({"n": ["text"]}), runner.path("wrong"))
    runner.fails(runner.table("wrong", "n INT") + "SELECT * FROM wrong;", "wrong, column `n`", "INT")
