"""Files that are queried by path: whatever the sample did not show is read correctly, or reported."""

from __future__ import annotations

import bz2
import csv
import datetime
import gzip
import io
import json
import os
import random
import subprocess
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from harness.sampling import sampled

pytest.importorskip("pyarrow")
pytest.importorskip("fastavro")

import fastavro
import pyarrow as pa
import pyarrow.parquet as pq

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import SimpleNamespace

Row = dict[str, Any]

TIMEOUT_S = 120
SCAN_OFF = "/*+ OPTIONS('source.inference.scan-size' = '0') */"
# Without a scan, inference samples 64 files, and 64 KiB of each after the first.
SAMPLED_FILES = 64
SAMPLED_BYTES = 64 << 10
NOON = datetime.datetime(2024, 5, 1, 12)


@dataclass
class Result:
    rows: list[Row]
    warnings: list[str]
    error: str | None


def query(binary: str, directory: Path, sql: str, *options: str, stdin: bytes = b"") -> Result:
    """Runs a query as the Python package does, with Arrow output and JSON messages."""
    command = [binary, "sql", "--quiet", "-e", sql, *(options or ("--format", "arrow"))]
    environment = os.environ | {"STREAMKEEPER_MESSAGES": "json", "TZ": "UTC"}
    done = subprocess.run(command, cwd=directory, env=environment, input=stdin, capture_output=True, check=False, timeout=TIMEOUT_S)
    messages = [json.loads(line) for line in done.stderr.splitlines()]
    warnings = [message["message"] for message in messages if message["type"] == "warning"]
    if done.returncode != 0:
        return Result([], warnings, messages[-1]["message"])
    return Result([] if options else pa.ipc.open_stream(done.stdout).read_all().to_pylist(), warnings, None)


@dataclass
class Surprise:
    """The column `v` has `usual` values, and `late` in one row after the sample. `usual` is `...` if those rows lack the column."""

    usual: Any
    late: Any
    formats: str = "csv json parquet arrow avro"
    # The value that must be read, if it is not `late`.
    expected: Any = ...


SURPRISES = {
    "fraction": Surprise(7, 0.25),
    "large integer": Surprise(7, 2**62 + 1),
    "new column": Surprise(..., "disk full"),
    "first value": Surprise(None, 12, "csv json"),
    "new nested field": Surprise({"a": 1}, {"a": 1, "b": 2}, "json parquet arrow avro"),
    "microseconds": Surprise(NOON, NOON.replace(microsecond=123456)),
    "leading zero": Surprise(12345, "02215", "csv json"),
    "word": Surprise(7, "seven", "csv json"),
    "invalid date": Surprise(NOON, "2024-02-30 12:00:00", "csv json"),
    "missing value": Surprise(7, "NA", "csv", expected=None),
    "bare quote": Surprise("plain", '"Blue" in winter', "tsv"),
    "escaped quote": Surprise("plain", 'a "b", c', "escaped"),
}
CASES = [(name, form) for name, surprise in SURPRISES.items() for form in surprise.formats.split()]


def text_of(form: str, rows: list[Row]) -> bytes:
    if form == "json":
        return "".join(json.dumps(row, default=str) + "\n" for row in rows).encode()
    lines = [list(rows[0]), *(list(row.values()) for row in rows)]
    if form == "tsv":
        return "".join("\t".join(map(str, line)) + "\n" for line in lines).encode()
    out = io.StringIO()
    csv.writer(out).writerows(lines)
    return (out.getvalue().replace('""', '\\"') if form == "escaped" else out.getvalue()).encode()


def narrowest_type(value: Any) -> tuple[pa.DataType, Any]:
    """The Arrow type and the Avro schema of a value."""
    if isinstance(value, dict):
        fields = [{"name": name, "type": narrowest_type(item)[1]} for name, item in value.items()]
        arrow = pa.struct({name: narrowest_type(item)[0] for name, item in value.items()})
        return arrow, {"type": "record", "name": "_".join(value), "fields": fields}
    if isinstance(value, datetime.datetime):
        unit, name = ("us", "micros") if value.microsecond else ("ms", "millis")
        return pa.timestamp(unit), {"type": "long", "logicalType": f"local-timestamp-{name}"}
    if isinstance(value, int):
        return (pa.int32(), "int") if value < 2**31 else (pa.int64(), "long")
    return (pa.float64(), "double") if isinstance(value, float) else (pa.string(), "string")


def write(path: Path, form: str, rows: list[Row], rng: random.Random) -> None:
    if form in ("parquet", "arrow", "avro"):
        arrow, avro = narrowest_type(rows[0])
        table = pa.Table.from_pylist(rows, pa.schema(arrow))
        with path.open("wb") as file:
            if form == "avro":
                fastavro.writer(file, avro, rows, codec=rng.choice(["null", "deflate", "bzip2"]))
            elif form == "parquet":
                pq.write_table(table, file)
            else:
                with pa.ipc.new_file(file, table.schema) as writer:
                    writer.write_table(table)
        return
    suffix = rng.choice(list(COMPRESSORS))
    extension = "csv" if form == "escaped" else form
    path.with_suffix(f".{extension}{suffix}").write_bytes(COMPRESSORS[suffix](text_of(form, rows)))


COMPRESSORS: dict[str, Callable[[bytes], bytes]] = {
    "": bytes,
    ".gz": gzip.compress,
    ".bz2": bz2.compress,
    ".zst": lambda data: pa.compress(data, "zstd", asbytes=True),
}


def write_table(directory: Path, form: str, surprise: Surprise, rng: random.Random) -> tuple[int, int]:
    """Writes files with the surprise after the sample. Returns the number of rows, and the id of the late one."""
    # A file has one schema, and a CSV file one header, so these surprises need a file of their own.
    is_own_file = form in ("parquet", "arrow", "avro") or (form == "csv" and surprise.usual is ...) or rng.random() < 0.25
    padding = 500
    sizes = [2] * (SAMPLED_FILES + rng.randrange(3)) + [1] if is_own_file else [2, SAMPLED_BYTES // padding + rng.randrange(20, 200)]
    count = sum(sizes)
    late = count - 1 - (0 if is_own_file else rng.randrange(10))
    rows: list[Row] = [{"id": n, "padding": "x" * padding, "v": surprise.late if n == late else surprise.usual} for n in range(count)]
    rows = [{name: value for name, value in row.items() if value is not ...} for row in rows]
    directory.mkdir()
    for number, size in enumerate(sizes):
        write(directory / f"{number:03}", form, rows[:size], rng)
        rows = rows[size:]
    return count, late


def is_same(found: Any, written: Any) -> bool:
    """Equal, or the written value's text in a column that became a STRING."""
    if isinstance(written, dict):
        return isinstance(found, dict) and all(is_same(found.get(name), written.get(name)) for name in found | written)
    return bool(found == (None if written is ... else written) or found == str(written))


@pytest.mark.parametrize(("name", "form"), sampled(CASES, 3))
def test_surprise_after_the_sample(parameters: Callable[..., SimpleNamespace], tmp_path: Path, name: str, form: str) -> None:
    settings, surprise = parameters(rounds=(1, 20)), SURPRISES[name]
    expected = surprise.late if surprise.expected is ... else surprise.expected
    for number in range(settings.rounds):
        rng = random.Random(f"{settings.seed} {name} {form} {number}")
        count, late = write_table(tmp_path / str(number), form, surprise, rng)

        def is_complete(result: Result, count: int = count, late: int = late) -> bool:
            has_values = all(is_same(row.get("v"), expected if row["id"] == late else surprise.usual) for row in result.rows)
            return has_values and sorted(row["id"] for row in result.rows) == list(range(count))

        scanned = query(settings.binary, tmp_path, f"SELECT * FROM '{number}'")
        assert is_complete(scanned), (scanned.error, scanned.warnings, scanned.rows[late : late + 1])
        assert surprise.expected is ... or any("`v`" in warning for warning in scanned.warnings)
        sampled = query(settings.binary, tmp_path, f"SELECT * FROM '{number}' {SCAN_OFF}")
        messages = sampled.error or ""
        assert is_complete(sampled) or "`v`" in messages or "`b`" in messages, (messages, sampled.rows[late : late + 1])


def test_each_record_with_a_field_beyond_the_sample_is_a_dead_letter(binary: str, tmp_path: Path) -> None:
    (tmp_path / "in").mkdir()
    for number in range(SAMPLED_FILES):
        (tmp_path / f"in/{number:02}.json").write_text('{"id": 0}\n')
    (tmp_path / "in/late.json").write_text('{"id": 1, "v": 2}\n' * 500)
    hint = SCAN_OFF.replace(")", ", 'source.dead-letter.path' = 'bad')")
    assert query(binary, tmp_path, f"SELECT * FROM 'in' {hint}").rows == [{"id": 0}] * SAMPLED_FILES
    assert sum(len(path.read_text().splitlines()) for path in (tmp_path / "bad").iterdir()) == 500


def test_digits_that_an_inferred_time_cannot_hold_fail_the_query(binary: str, tmp_path: Path) -> None:
    table = pa.table({"t": [datetime.time(1, 2, 3, 4005)], "d": [datetime.timedelta(microseconds=1500)]})
    pq.write_table(table, tmp_path / "a.parquet")
    with pa.ipc.new_file(tmp_path / "a.arrow", table.schema) as writer:
        writer.write_table(table)
    write_schema = {"type": "record", "name": "r", "fields": [{"name": "t", "type": {"type": "long", "logicalType": "time-micros"}}]}
    with (tmp_path / "a.avro").open("wb") as file:
        fastavro.writer(file, write_schema, table.to_pylist())

    assert "a duration has digits beyond milliseconds" in str(query(binary, tmp_path, "SELECT d FROM 'a.arrow'").error)
    for form in "parquet", "arrow", "avro":
        assert "declare the column as TIME(3)" in str(query(binary, tmp_path, f"SELECT t FROM 'a.{form}'").error), form
        declared = f"CREATE TABLE a (t TIME(3)) WITH ('connector' = 'filesystem', 'path' = 'a.{form}', 'format' = '{form}'); TABLE a"
        assert query(binary, tmp_path, declared).rows == [{"t": datetime.time(1, 2, 3, 4000)}]


@pytest.mark.parametrize("suffix", [".gz", ".bz2", ".zst"])
def test_compressed_text(binary: str, tmp_path: Path, suffix: str) -> None:
    data = COMPRESSORS[suffix](b"k,n\na,1\n") + COMPRESSORS[suffix](b"b,2\n")
    (tmp_path / f"a.csv{suffix}").write_bytes(data)
    (tmp_path / f"cut.csv{suffix}").write_bytes(data[:-3])
    assert query(binary, tmp_path, f"SELECT SUM(n) AS n FROM 'a.csv{suffix}'").rows == [{"n": 3}]
    assert query(binary, tmp_path, "SELECT SUM(n) AS n FROM '-'", stdin=data).rows == [{"n": 3}]
    assert "cannot read" in (query(binary, tmp_path, f"SELECT * FROM 'cut.csv{suffix}'").error or "")


@pytest.mark.parametrize("suffix", ["", ".gz"])
@pytest.mark.parametrize(("total", "is_skipped"), [(1000, True), (5, False)])
def test_totals_row_after_the_sample(binary: str, tmp_path: Path, suffix: str, total: int, is_skipped: bool) -> None:
    (tmp_path / "1.csv").write_text("k,n\na,1\n")
    (tmp_path / f"2.csv{suffix}").write_bytes(COMPRESSORS[suffix](("k,n\n" + f"{'x' * 200},1\n" * 1000 + f"Total,{total}\n").encode()))
    result = query(binary, tmp_path, "SELECT COUNT(*) AS n FROM '*.csv*'")
    assert result.rows == [{"n": 1001 if is_skipped else 1002}]
    assert ["Total" in warning for warning in result.warnings] == [True]


def test_int96_dates_beyond_nanoseconds(binary: str, tmp_path: Path) -> None:
    times = [datetime.datetime(1, 1, 1), NOON.replace(microsecond=1), datetime.datetime(9999, 12, 31)]
    rows = [{"t": time, "nested": {"list": [time]}, "map": [("k", time)]} for time in times]
    micros = pa.timestamp("us")
    schema = pa.schema({"t": micros, "nested": pa.struct({"list": pa.list_(micros)}), "map": pa.map_(pa.string(), micros)})
    pq.write_table(pa.Table.from_pylist(rows, schema), tmp_path / "far", use_deprecated_int96_timestamps=True)
    assert query(binary, tmp_path, "SELECT * FROM 'far'") == Result(rows, [], None)
    assert "column `t`: a timestamp is outside" in (query(binary, tmp_path, f"SELECT t FROM 'far' {SCAN_OFF}").error or "")


def test_nanoseconds_survive_parquet(binary: str, tmp_path: Path) -> None:
    nanos = pa.array([1_714_564_800_123_456_789], pa.timestamp("ns"))
    pq.write_table(pa.table({"t": nanos}), tmp_path / "in", use_deprecated_int96_timestamps=True)
    assert query(binary, tmp_path, "SELECT t, TIMESTAMP '9999-12-31 00:00:00' AS far FROM 'in'", "-o", "out.parquet").error is None
    assert pq.read_table(tmp_path / "out.parquet")["t"].combine_chunks() == nanos


def test_avro_types(binary: str, tmp_path: Path) -> None:
    point = {"type": "record", "name": "geo.Point", "fields": [{"name": "x", "type": "float"}]}
    columns: dict[str, tuple[Any, Any]] = {
        "number": (["null", "int", "long"], 2**40),
        "day": ({"type": "int", "logicalType": "date"}, datetime.date(9999, 12, 31)),
        "instant": ({"type": "long", "logicalType": "timestamp-micros"}, NOON.replace(microsecond=1, tzinfo=datetime.UTC)),
        "price": ({"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}, Decimal("-12.34")),
        "kind": ({"type": "enum", "name": "Kind", "symbols": ["A", "B"]}, "B"),
        "start": (point, {"x": 1.5}),
        "path": ({"type": "array", "items": "geo.Point"}, [{"x": 2.5}]),
        "parent": (["null", "Row"], None),
    }
    schema = {"type": "record", "name": "Row", "fields": [{"name": name, "type": avro} for name, (avro, _) in columns.items()]}
    row = {name: value for name, (_, value) in columns.items()}
    with (tmp_path / "a.avro").open("wb") as file:
        fastavro.writer(file, schema, [row])
    result = query(binary, tmp_path, "SELECT * FROM 'a.avro'")
    assert result.rows == [{name: value for name, value in row.items() if name != "parent"}]
    assert result.warnings == ["'a.avro': column `parent` is skipped: it has no SQL type"]
    table = "CREATE TABLE t (kind STRING, other INT) WITH ('connector' = 'filesystem', 'path' = 'a.avro', 'format' = 'avro');"
    assert query(binary, tmp_path, table + "SELECT * FROM t").rows == [{"kind": "B", "other": None}]


@pytest.mark.parametrize(("text", "option", "rows"), [
    ("k,n\na,1\nb,2\n,3\n", "csv.skip-footer", 3),
    ("subject,n,m\nRe: the offer,1,2\nRe: your call,,\n", "csv.skip-footer", 2),
    ("a,2000\nb,1.5\nc,2.5\n", "csv.ignore-first-line", 3),
])
def test_line_that_may_be_a_row_is_skipped_only_on_request(binary: str, tmp_path: Path, text: str, option: str, rows: int) -> None:
    (tmp_path / "a.csv").write_text(text)
    assert option in (query(binary, tmp_path, "SELECT * FROM 'a.csv'").error or "")
    for value, expected in ("false", rows), ("true", rows - 1):
        assert len(query(binary, tmp_path, f"SELECT * FROM 'a.csv' /*+ OPTIONS('{option}' = '{value}') */").rows) == expected


def test_repeated_column_name_must_be_declared(binary: str, tmp_path: Path) -> None:
    pq.write_table(pa.table([[1], [2]], names=["n", "n"]), tmp_path / "a.parquet")
    assert "several columns are named `n`" in (query(binary, tmp_path, "SELECT n FROM 'a.parquet'").error or "")
    table = "CREATE TABLE t (n BIGINT) WITH ('connector' = 'filesystem', 'path' = 'a.parquet', 'format' = 'parquet');"
    assert query(binary, tmp_path, table + "SELECT n FROM t").rows == [{"n": 1}]


def test_formulas_in_output(binary: str, tmp_path: Path) -> None:
    formulas, others = ["=1+1", " @x", "-2+3", "+A1"], ["-5", "+49 170", "--", "a=b"]
    sql = f"SELECT t AS `=name`, -1.5 AS n FROM (VALUES {', '.join(f'({text!r})' for text in formulas + others)}) AS v(t)"

    def written(*options: str, delimiter: str = ",") -> list[list[str]]:
        assert query(binary, tmp_path, sql, *options, "-o", "out.csv").warnings == []
        with (tmp_path / "out.csv").open(encoding="utf-8-sig") as file:
            return list(csv.reader(file, delimiter=delimiter))

    escaped = ["'=name", *(f"'{text}" for text in formulas), *others]
    assert written("--format", "excel-csv", delimiter=";") == [[escaped[0], "n"], *([text, "-1,5"] for text in escaped[1:])]
    assert [row[0] for row in written()] == escaped
    assert [row[0] for row in written("--format", "csv")] == ["=name", *formulas, *others]


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT * FROM 'data/a.csv'",
        "SELECT * FROM 'data'",
        "SELECT * FROM 'link.csv'",
        "CREATE TABLE t (k STRING, n STRING) WITH ('connector' = 'filesystem', 'path' = 'data/*.csv', 'format' = 'csv'); SELECT k FROM t",
    ],
)
def test_output_never_overwrites_input(binary: str, tmp_path: Path, sql: str) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data/a.csv").write_text("k,n\na,1.50\n")
    (tmp_path / "link.csv").symlink_to("data/a.csv")
    assert "would overwrite" in (query(binary, tmp_path, sql, "-o", "./data/a.csv").error or "")
    assert (tmp_path / "data/a.csv").read_text() == "k,n\na,1.50\n"


@pytest.mark.parametrize("extension", ["arrow", "parquet"])
def test_a_column_of_only_nulls_is_a_string_unless_another_file_has_its_type(binary: str, tmp_path: Path, extension: str) -> None:
    write = pytest.importorskip("pyarrow.feather").write_feather if extension == "arrow" else pytest.importorskip("pyarrow.parquet").write_table
    write(pa.table({"note": pa.nulls(1), "id": [1]}), tmp_path / f"a.{extension}")
    result = query(binary, tmp_path, f"SELECT *, TYPEOF(note) AS kind FROM 'a.{extension}'")
    assert (result.rows, result.warnings) == ([{"note": None, "id": 1, "kind": "STRING"}], [])

    write(pa.table({"note": [7], "id": [2]}), tmp_path / f"b.{extension}")
    assert query(binary, tmp_path, f"SELECT SUM(note) AS total FROM '*.{extension}' HAVING COUNT(*) = 2").rows == [{"total": 7}]


@pytest.mark.parametrize("statement", ["SELECT * FROM 'events'", "DESCRIBE 'events'"])
def test_path_with_the_name_of_a_table_is_rejected(binary, directory, statement):
    root = Path(directory)
    (root / "events").mkdir()
    (root / "events/a.csv").write_text("id,origin\n1,file\n")
    view = "CREATE VIEW events AS SELECT 'view' AS origin;"

    assert "write './events' to read the files" in query(binary, root, view + statement).error
    assert query(binary, root, view + "SELECT origin FROM './events'").rows == [{"origin": "file"}]
    assert query(binary, root, view + "SELECT origin FROM events").rows == [{"origin": "view"}]
