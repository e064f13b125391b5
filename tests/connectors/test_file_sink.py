"""The file sink's Avro files and `auto-compaction`. fastavro reads the output."""

import datetime
import decimal
import io
import zlib
from collections import Counter
from pathlib import Path

import pytest

from harness.jobs.job import KEYS, Job, wait_for
from harness.jobs.local_sql import sql_error, sql_rows
from harness.jobs.runner import with_clause

fastavro = pytest.importorskip("fastavro")
pa = pytest.importorskip("pyarrow")


def numbers(count, rate=10**9):
    options = {"connector": "datagen", "rows-per-second": rate, "fields.n.kind": "sequence", "fields.n.start": 0, "fields.n.end": count - 1}
    return f"CREATE TABLE numbers (n INT) {with_clause(options)};"


def avro(directory, **options):
    return with_clause({"connector": "filesystem", "path": f"{directory}/out", "format": "avro"}, **options)


def files(directory):
    return list(Path(directory, "out").rglob("part-*"))


@pytest.fixture(autouse=True)
def arrow_codecs(monkeypatch):
    """fastavro would need further packages for these codecs."""
    def read_block(file):
        return fastavro.schemaless_reader(file, "bytes")

    def snappy(file):
        block = read_block(file)
        # The block starts with its plain size, which is an Avro long without the zigzag encoding.
        zigzag = fastavro.schemaless_reader(io.BytesIO(block), "long")
        plain = pa.decompress(block[:-4], (zigzag << 1) ^ (zigzag >> 63), "snappy", asbytes=True)
        assert zlib.crc32(plain).to_bytes(4) == block[-4:]
        return io.BytesIO(plain)

    def zstandard(file):
        return io.BytesIO(pa.input_stream(pa.py_buffer(read_block(file)), compression="zstd").read())

    monkeypatch.setitem(fastavro.read.BLOCK_READERS, "snappy", snappy)
    monkeypatch.setitem(fastavro.read.BLOCK_READERS, "zstandard", zstandard)


def records(directory):
    found = []
    for path in files(directory):
        with path.open("rb") as file:
            found += fastavro.reader(file)
    return sorted(found, key=lambda record: record["n"])


@pytest.mark.parametrize("codec", [None, "null", "deflate", "bzip2", "xz", "zstandard"])
def test_avro_files_have_all_types(binary, directory, codec):
    values = {
        "TRUE": True, "CAST(-1 AS BIGINT)": -1, "CAST(0.5 AS FLOAT)": 0.5, "-1.25": decimal.Decimal("-1.25"), "CAST(NULL AS STRING)": None,
        "'ä' || CHR(10)": "ä\n", "x'00ff'": b"\0\xff", "DATE '1969-12-31'": datetime.date(1969, 12, 31), "TIME '01:02:03'": datetime.time(1, 2, 3),
        "TIMESTAMP '2024-02-29 10:00:00.123456'": datetime.datetime(2024, 2, 29, 10, 0, 0, 123456, datetime.UTC),
        "CAST('2024-02-29 10:00:01' AS TIMESTAMP(0))": datetime.datetime(2024, 2, 29, 10, 0, 1, 0, datetime.UTC),
        "ARRAY[1, NULL]": [1, None], "MAP['k', 2]": {"k": 2}, "CAST(ROW(1) AS ROW<a INT>)": {"a": 1},
    }
    columns = ", ".join(f"{value} AS c{at}" for at, value in enumerate(values))
    script = f"{numbers(3000)} CREATE TABLE t {avro(directory, avro__codec=codec)} AS SELECT n, {columns} FROM numbers;"
    assert sql_rows(binary, script + "SELECT COUNT(DISTINCT n), MAX(c3), MAX(c9) FROM t") == ["3000,-1.25,2024-02-29 10:00:00.123456"]

    row = {f"c{at}": value for at, value in enumerate(values.values())}
    assert records(directory) == [{"n": n} | row for n in range(3000)]


def test_xz_file_of_another_writer_is_read(binary, directory):
    with open(f"{directory}/a.avro", "wb") as file:
        fastavro.writer(file, {"type": "record", "name": "r", "fields": [{"name": "n", "type": "int"}]}, [{"n": 7}], codec="xz")
    assert sql_rows(binary, f"SELECT * FROM '{directory}/a.avro'") == ["7"]


def test_name_that_avro_readers_reject_is_not_written(binary, directory):
    assert "not a valid Avro field name" in sql_error(binary, f"CREATE TABLE t {avro(directory)} AS SELECT 1 AS `a b`")


@pytest.mark.parametrize("partitioning", ["", "PARTITIONED BY (p)"])
def test_compaction_commits_one_file_per_checkpoint_through_kills(binary, directory, cleanup, partitioning):
    table = f"CREATE TABLE t (n INT, p INT) {partitioning} {avro(directory, avro__codec='deflate', auto_compaction='true')};"
    job = Job(binary, KEYS.format(directory=directory) + numbers(4000, 2000) + table + "INSERT INTO t SELECT n, MOD(n / 7, 3) FROM numbers", directory)
    job.command += ["-p", "3"]
    cleanup.callback(job.kill)
    for _ in range(3):
        known = len(files(directory))
        job.start()
        wait_for(lambda known=known: len(files(directory)) > known or job.process.poll() is not None, "a commit")
        job.kill()
    job.start()
    assert job.process.wait(300) == 0

    assert [record["n"] for record in records(directory)] == list(range(4000))
    assert set(Counter((path.parent, path.name.split("-")[-2]) for path in files(directory)).values()) == {1}


def test_compacted_files_have_the_target_size(binary, directory):
    options = avro(directory, avro__codec="null", auto_compaction="true", compaction__file_size="1 MB", sink__rolling_policy__file_size="1 KB")
    sql_rows(binary, f"{numbers(60_000)} CREATE TABLE t {options} AS SELECT n, REPEAT('x', 50) AS s FROM numbers", "-p", "3")
    _, *full = sorted(path.stat().st_size for path in files(directory))
    assert full
    assert all(2**20 <= size < 2**21 for size in full)
    assert len(records(directory)) == 60_000
