"""Each Avro type in each column type, against Apache's Avro library: a value is equal, or it is rejected with its column's name."""

import datetime as dt
import json
import math
import random
import uuid
from dataclasses import dataclass
from decimal import Decimal
from fractions import Fraction

import pytest

from harness.jobs.local_sql import run_sql, sql_error

pytest.importorskip("avro")
pytest.importorskip("pyarrow")

import avro.schema
import pyarrow as pa
from avro.datafile import DataFileReader, DataFileWriter
from avro.io import DatumReader, DatumWriter

pytestmark = pytest.mark.filterwarnings("ignore::avro.errors.IgnoredLogicalType")

DAY = 86_400
EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
UNITS = {"millis": 10**3, "micros": 10**6, "nanos": 10**9}


@dataclass
class Column:
    """A column type, which holds the multiples of `step` from `low` to below `high`."""

    sql: str
    kind: str
    step: Fraction | None = None
    low: Fraction | float = -math.inf
    high: Fraction | float = math.inf


def stepped(sql, kind, digits, count):
    step = Fraction(1, 10**digits)
    return Column(sql, kind, step, -count * step + (step if kind == "decimal" else 0), count * step)


COLUMNS = [
    *(stepped(sql, "integer", 0, 2**bits) for sql, bits in [("TINYINT", 7), ("SMALLINT", 15), ("INT", 31), ("BIGINT", 63)]),
    *(stepped(f"DECIMAL({digits}, {scale})", "decimal", scale, 10**digits) for digits, scale in [(5, 2), (20, 0), (38, 10)]),
    *(stepped(f"{kind.upper()}({digits})", kind, digits, 2**63) for kind in ("timestamp", "timestamp_ltz") for digits in (3, 6, 9)),
    *(Column(f"TIME({digits})", "time", Fraction(1, 1000), 0, DAY) for digits in (3, 6)),
    *(Column(kind.upper(), kind) for kind in ("date", "boolean", "float", "double", "string", "bytes")),
    Column("ARRAY<BIGINT>", "array"), Column("MAP<STRING, BIGINT>", "map"), Column("ROW<x BIGINT>", "row"),
]


def number(value):
    return dict.fromkeys(["integer", "decimal", "float", "double"], Fraction(value))


def moment(seconds):
    return {"timestamp": seconds, "timestamp_ltz": seconds}


def seconds_of(instant):
    return Fraction((instant - EPOCH) // dt.timedelta(microseconds=1), 10**6)


def plain_integer(value, is_long):
    """Flink reads an unannotated number as days or milliseconds."""
    years = range(-719_528, 2_932_897)
    meanings = number(value) | {"time": Fraction(value, 1000)} | ({"date": value} if value in years else {})
    return meanings | (moment(Fraction(value, 1000)) if is_long and value // (DAY * 1000) in years else {})


def date(value):
    days = value if isinstance(value, int) else (value - EPOCH.date()).days
    return number(days) | {"date": days, "timestamp": days * DAY}


def time(value, unit):
    seconds = Fraction(value, unit) if isinstance(value, int) else seconds_of(dt.datetime.combine(EPOCH, value, dt.UTC))
    return number(seconds * unit) | {"time": seconds}


def timestamp(value, unit):
    seconds = Fraction(value, unit) if isinstance(value, int) else seconds_of(value)
    return number(seconds * unit) | moment(seconds)


def decimal(value):
    return number(value) | {"string": f"{value:f}", "unscaled": int(f"{value:f}".replace(".", ""))}


def from_unscaled(data, scale):
    return Decimal(f"{int.from_bytes(data, signed=True)}E{-scale}")


def text(value):
    return {"string": value, "bytes": value.encode()}


def octets(value):
    """Plain bytes are also the unscaled value of a decimal without a fraction."""
    return {"bytes": value, "DECIMAL(20, 0)": int.from_bytes(value, signed=True)} | ({"string": value.decode()} if value.isascii() else {})


STRINGS = {"": {}, "ä中🦀": {}, "-123.45": {"decimal": Fraction("-123.45")}, "1E+30": {"decimal": 10**30}, "00:00:01.5": {"time": Fraction(3, 2)},
           "1970-01-03": {"date": 2, "timestamp": 2 * DAY}, "1970-01-01T08:00:01.000001+08:00": {"timestamp_ltz": Fraction("1.000001")}}


def writer_types(draw, count):
    """Yields each Avro type, its values, and a function from the value that Apache reads to its meaning in each kind of column."""
    def integers(bits):
        return [0, -1, 128, 2**bits - 1, -2**bits, *(draw.choice([1, -1]) * draw.getrandbits(draw.randint(1, bits)) for _ in range(count))]

    def connect(base, name):
        return {"type": base, "connect.name": name}

    def logical(base, name, **more):
        return {"type": base, "logicalType": name, **more}

    yield "boolean", [True, False], lambda value: {"boolean": value}
    yield "int", integers(31), lambda value: plain_integer(value, False)
    yield "long", [*integers(63), 1709285400123, 1709285400123456], lambda value: plain_integer(value, True)
    yield "float", [0.1, -3.4e38, 1e-45, math.inf], lambda value: {"float": value, "double": value}
    yield "double", [0.1, 1.7e308, 5e-324, -math.inf], lambda value: {"double": value}
    yield "string", list(STRINGS), lambda value: text(value) | STRINGS[value]
    yield "bytes", [b"", b"09", b"\xff\0"], octets
    yield {"type": "fixed", "size": 2}, [b"09", b"\xff\0"], octets
    yield {"type": "enum", "symbols": ["A", "B"]}, ["B"], text
    yield logical("fixed", "uuid", size=16), [bytes(range(240, 256))], lambda value: {"bytes": value, "string": str(uuid.UUID(bytes=value))}
    yield logical("fixed", "duration", size=12), [bytes(12)], lambda value: {"bytes": value}
    yield {"type": "array", "items": ["int", "null", "long"]}, [[], [1, None, 2**40]], lambda value: {"array": value}
    yield {"type": "map", "values": "int"}, [{}, {"中": 1}], lambda value: {"map": list(value.items())}
    yield {"type": "record", "fields": [{"name": "x", "type": "int"}]}, [{"x": 1}], lambda value: {"row": value}
    yield connect("int", "io.debezium.time.Year"), [2024], number
    yield connect("long", "io.debezium.time.MicroDuration"), [1000], number

    yield logical("int", "date"), [dt.date.min, dt.date(2024, 2, 29), dt.date.max], date
    for package in ("io.debezium.time", "org.apache.kafka.connect.data"):
        yield connect("int", f"{package}.Date"), integers(21), date
        yield connect("int", f"{package}.Time"), [*integers(26), DAY * 1000], lambda value: time(value, 1000)
        yield connect("long", f"{package}.Timestamp"), integers(63), lambda value: timestamp(value, 1000)

    instants = [dt.datetime.fromisoformat(f"{text}Z") for text in ("0001-01-01T00:00", "1969-12-31T23:59:59.999", "9999-12-31T23:59:59.999999")]
    for name, unit in UNITS.items():
        as_time, as_timestamp = (lambda value, unit=unit: time(value, unit)), (lambda value, unit=unit: timestamp(value, unit))
        yield logical("long", f"local-timestamp-{name}"), integers(63), as_timestamp
        yield logical("long", f"timestamp-{name}"), integers(63) if name == "nanos" else instants, as_timestamp
        if name != "nanos":
            yield logical("int" if name == "millis" else "long", f"time-{name}"), [dt.time.min, dt.time(0, 10), dt.time.max], as_time
        if name != "millis":
            prefix = f"io.debezium.time.{name.title()[:-1]}"
            yield connect("long", f"{prefix}Time"), [*integers(40), 600 * unit], as_time
            yield connect("long", f"{prefix}Timestamp"), [*integers(63), 1709285400 * unit + 1], as_timestamp

    for digits, scale in [(5, 2), (9, 3), (38, 0), (38, 20)]:
        unscaled = [0, -5, 12345, 10**digits - 1, 1 - 10**digits, *(draw.randrange(10**draw.randint(1, digits)) for _ in range(count))]
        values = [Decimal(f"{value}E-{scale}") for value in unscaled]
        yield logical("bytes", "decimal", precision=digits, scale=scale), values, decimal
        yield logical("fixed", "decimal", size=20, precision=digits, scale=scale), values, decimal
    yield (connect("bytes", "org.apache.kafka.connect.data.Decimal") | {"connect.parameters": {"scale": "2"}}, [b"09", b"\xff"],
           lambda value: decimal(from_unscaled(value, 2)))
    yield ({"type": "record", "fields": [{"name": "scale", "type": "int"}, {"name": "value", "type": "bytes"}]},
           [{"scale": scale, "value": b"09"} for scale in (-2, 0, 2, 50)],
           lambda value: decimal(from_unscaled(value["value"], value["scale"])) | {"unscaled": None, "row": {"x": None}})


def write_file(path, fields, records):
    """Writes records with Apache's library, and returns them as it reads them."""
    schema = {"type": "record", "name": "r", "fields": [{"name": name, "type": kind} for name, kind in fields.items()]}
    with DataFileWriter(path.open("wb"), DatumWriter(), avro.schema.parse(json.dumps(schema))) as writer:
        # The parsed schema lacks some of the annotations that the library does not know.
        writer.set_meta("avro.schema", json.dumps(schema).encode())
        for record in records:
            writer.append(record)
    with DataFileReader(path.open("rb"), DatumReader()) as reader:
        return list(reader)


def expected_value(column, meanings):
    """The value in a column, with the digits beyond a declared precision of time truncated. None if it must be rejected."""
    value = meanings.get(column.sql, meanings.get(column.kind))
    if value is None or column.step is None:
        return value

    steps = value / column.step
    if (column.kind in ("integer", "decimal") or column.sql == "TIME(6)") and steps.denominator != 1:
        return None
    value = math.floor(steps) * column.step
    return value if column.low <= value < column.high else None


def found_value(column, scalar):
    if column.kind in ("time", "timestamp", "timestamp_ltz", "date"):
        return scalar.value * (column.step or 1)
    return scalar.as_py()


def table(name, columns, path, form):
    return f"CREATE TABLE {name} ({columns}) WITH ('connector' = 'filesystem', 'path' = '{path}', 'format' = '{form}');"


def test_each_value_is_converted_or_rejected_by_name(binary, tmp_path, parameters):
    settings = parameters(random_values=(0, 40))
    (tmp_path / "in").mkdir()
    cases = {}
    for index, (kind, values, meanings) in enumerate(writer_types(random.Random(settings.seed), settings.random_values)):
        # Each record has its value in only one field, so that the other columns cannot reject it.
        path = tmp_path / f"in/{index}.avro"
        is_named = isinstance(kind, dict) and kind["type"] in ("fixed", "enum", "record")
        fields = {f"c{at}": ["null", kind | {"name": f"n{at}"} if is_named else kind] for at in range(len(COLUMNS))}
        pairs = [(at, value) for at in range(len(COLUMNS)) for value in values]
        records = [{"id": f"{path}, row {row}", f"c{at}": value} for row, (at, value) in enumerate(pairs, 1)]
        for (at, _), record in zip(pairs, write_file(path, {"id": "string"} | fields, records), strict=True):
            cases[record["id"]] = at, meanings(record[f"c{at}"]), f"{kind} {record[f'c{at}']!r} as {COLUMNS[at].sql}"

    columns = "id STRING, " + ", ".join(f"c{at} {column.sql}" for at, column in enumerate(COLUMNS))
    done = run_sql(binary, table("t", columns, tmp_path / "in", "avro") + table("o", columns, tmp_path / "out", "arrow")
                   + table("bad", "source_position STRING, error_message STRING", tmp_path / "bad", "arrow")
                   + "SET 'table.exec.dead-letter-table' = 'bad'; INSERT INTO o SELECT * FROM t")
    assert done.returncode == 0, done.stderr
    rows, letters = (pa.concat_tables(pa.ipc.open_file(path).read_all() for path in (tmp_path / name).glob("part*")) for name in ("out", "bad"))
    assert len(rows) + len(letters) == len(cases)
    print(f"{len(rows)} values converted, {len(letters)} rejected")

    for letter in letters.to_pylist():
        at, meanings, case = cases.pop(letter["source_position"])
        assert expected_value(COLUMNS[at], meanings) is None, f"{case}: {letter}"
        assert f"column `c{at}`" in letter["error_message"], case

    for row, position in enumerate(rows["id"].to_pylist()):
        at, meanings, case = cases.pop(position)
        column = COLUMNS[at]
        found, expected = found_value(column, rows[f"c{at}"][row]), expected_value(column, meanings)
        if column.kind == "bytes" and "unscaled" in meanings:
            found, expected = int.from_bytes(found, signed=True), meanings["unscaled"]
        elif column.kind in ("float", "double"):
            expected = pa.scalar(float(expected), rows[f"c{at}"].type).as_py()
        assert expected is not None and found == expected, case


@pytest.mark.parametrize(("kind", "sql", "exact", "inexact"), [
    ({"type": "long", "logicalType": "local-timestamp-micros"}, "TIMESTAMP(3)", 1000, 1001),
    ({"type": "long", "connect.name": "io.debezium.time.MicroTime"}, "TIME(3)", 1000, 1001),
    ({"type": "array", "items": "long"}, "ARRAY<DOUBLE>", [2**53], [2**53 + 1, 0]),
])
def test_rounding_is_reported_with_its_column(binary, tmp_path, kind, sql, exact, inexact):
    write_file(tmp_path / "t.avro", {"a": kind, "b": kind}, [{"a": exact, "b": exact}, {"a": inexact, "b": exact}])
    done = run_sql(binary, table("t", f"a {sql}, b {sql}", tmp_path / "t.avro", "avro") + "SELECT * FROM t")
    assert done.returncode == 0 and "column `a`: a value has more digits" in done.stderr and "`b`" not in done.stderr, done.stderr


def test_rejected_value_fails_a_job_without_dead_letters(binary, tmp_path):
    write_file(tmp_path / "t.avro", {"v": {"type": "int", "logicalType": "date"}}, [{"v": dt.date.max}])
    error = sql_error(binary, table("t", "v TIME", tmp_path / "t.avro", "avro") + "SELECT * FROM t")
    assert "row 1, column `v`: Avro's int (date) cannot be converted to TIME" in error
