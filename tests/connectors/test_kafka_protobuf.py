"""The protobuf format in Kafka tables, checked in both directions against Google's Python library."""

from __future__ import annotations

import base64
import json
import random
import struct
import subprocess
import sys
from decimal import Decimal
from pathlib import Path

import pytest

from harness.checks import check
from harness.servers.kafka import KafkaRunner

SCALARS = {"int32": "INT", "sint32": "INT", "sfixed32": "INT", "uint32": "BIGINT", "fixed32": "BIGINT", "int64": "BIGINT", "sint64": "BIGINT", "sfixed64": "BIGINT",
           "uint64": "DECIMAL(20, 0)", "fixed64": "DECIMAL(20, 0)", "float": "FLOAT", "double": "DOUBLE", "bool": "BOOLEAN", "string": "STRING", "bytes": "BYTES", "State": "STRING"}
FILES = {
    "common/line.proto": 'syntax = "proto3"; package common; message Line { string item = 1; repeated int64 amounts = 2; }',
    "shop/order.proto": """syntax = "proto3"; package shop; option java_package = "com.acme"; option java_outer_classname = "OrderProto";
        import "common/line.proto"; import "google/protobuf/timestamp.proto";
        enum State { NEW = 0; PAID = 1; LOST = -7; }
        message Order { """ + " ".join(f"{kind} a_{kind} = {n + 1}; repeated {kind} many_{kind} = {n + 100};" for n, kind in enumerate(SCALARS)) + """
            common.Line first = 30; repeated common.Line lines = 31; map<string, common.Line> by_name = 32; map<string, sint64> counts = 33;
            google.protobuf.Timestamp at = 536870911; repeated int32 loose = 35 [packed = false]; }""",
    "old.proto": """syntax = "proto2"; enum Size { SMALL = 3; LARGE = 4; }
        message Old { required int32 id = 1; optional string name = 2 [default = "nobody"]; optional sint32 n = 3 [default = -5]; optional Size size = 4;
            repeated string tags = 5; oneof way { string mail = 7; int32 phone = 6; } map<int32, string> notes = 8; }""",
}
LINE = "ROW<item STRING, amounts ARRAY<BIGINT>>"
ORDER = ", ".join(f"a_{kind} {sql}, many_{kind} ARRAY<{sql}>" for kind, sql in SCALARS.items()) + (
    f", `first` {LINE}, lines ARRAY<{LINE}>, by_name MAP<STRING, {LINE}>, counts MAP<STRING, BIGINT>, `at` ROW<seconds BIGINT, nanos INT>, loose ARRAY<INT>")
OLD = "id INT, name STRING, n INT, size TINYINT, tags ARRAY<STRING>, mail STRING, phone INT, notes MAP<INT, STRING>"


def value(kind: str, rng: random.Random) -> object:
    if kind[-2:] in ("32", "64"):
        bits = int(kind[-2:])
        least = 0 if kind[0] in "uf" else -(1 << bits - 1)
        return rng.choice([0, 1, least, least + (1 << bits) - 1, least + rng.getrandbits(bits)])
    return rng.choice({"float": [0.0, -1.5, 3e38], "double": [0.0, -0.0, 1e-300, rng.random()], "bool": [True, False], "State": [0, 1, -7],
                       "string": ["", "東京\n", "x" * 300], "bytes": [b"", b"\x00\xff\n"]}[kind])


def order(make: type, rng: random.Random) -> object:
    def line() -> dict:
        return {"item": value("string", rng), "amounts": [value("int64", rng) for _ in range(rng.randrange(3))]}

    fields = {f"a_{kind}": value(kind, rng) for kind in SCALARS} | {f"many_{kind}": [value(kind, rng) for _ in range(3)] for kind in SCALARS}
    fields |= {"first": line(), "lines": [line(), {}], "by_name": {"": line(), "b": {}}, "counts": {"a": value("sint64", rng)}, "at": {"seconds": -5, "nanos": 7}, "loose": [1, -1]}
    share = rng.random()
    return make(**{name: given for name, given in fields.items() if rng.random() < share * share})


def expected(message: object) -> dict:
    """As a row in JSON."""
    def one(field: object, given: object) -> object:
        if field.message_type:
            return expected(given)
        if field.enum_type:
            return field.enum_type.values_by_number[given].name
        return base64.b64encode(given).decode() if isinstance(given, bytes) else given

    row = {}
    for field in message.DESCRIPTOR.fields:
        given = getattr(message, field.name)
        if field.message_type and field.message_type.GetOptions().map_entry:
            row[field.name] = {key: one(field.message_type.fields_by_name["value"], given[key]) for key in given} or None
        elif field.is_repeated:
            row[field.name] = [one(field, item) for item in given] or None
        else:
            row[field.name] = None if field.message_type and not message.HasField(field.name) else one(field, given)
    return row


def produce(runner: KafkaRunner, topic: str, messages: list[bytes]) -> None:
    runner.broker.create(topic, partitions=1)
    producer = runner.broker.producer()
    for message in messages:
        producer.produce(topic, message)
    producer.flush()


def written(runner: KafkaRunner, topic: str, script: str) -> list:
    runner.broker.create(topic, partitions=1)
    done = runner.run(script)
    check(done.returncode == 0, f"{script}\n{done.stderr}")
    return runner.broker.read(topic)


@pytest.fixture(scope="module")
def runner(binary, kafka):
    return KafkaRunner(binary, kafka)


@pytest.fixture(scope="module")
def classes(module_directory):
    """Compiles FILES with protoc, and returns the message classes by name."""
    pytest.importorskip("grpc_tools")
    from google.protobuf import descriptor_pb2, message_factory

    for name, text in FILES.items():
        path = Path(module_directory, name)
        path.parent.mkdir(exist_ok=True)
        path.write_text(text, encoding="utf-8")
    protoc = [sys.executable, "-m", "grpc_tools.protoc", "-I.", "--include_imports", "--descriptor_set_out=all.desc", *FILES]
    subprocess.run(protoc, check=True, cwd=module_directory)
    return message_factory.GetMessages(descriptor_pb2.FileDescriptorSet.FromString(Path(module_directory, "all.desc").read_bytes()).file)


def test_all_types(runner, classes, module_directory, parameters):
    make, args = classes["shop.Order"], parameters(messages=400)
    rng = random.Random(args.seed)
    messages = [make(), *(order(make, rng) for _ in range(args.messages))]
    # Two messages behind each other are one.
    wire = [message.SerializeToString() for message in messages]
    wire += [one + other for one, other in zip(wire[:50], wire[50:100], strict=True)]
    messages = [make.FromString(message) for message in wire]
    produce(runner, "orders", wire)
    by_file = {"format": "protobuf", "protobuf.message-class-name": "com.acme.OrderProto$Order", "protobuf.schema-file": f"{module_directory}/shop/order.proto"}
    by_set = by_file | {"protobuf.message-class-name": "shop.Order", "protobuf.schema-file": f"{module_directory}/all.desc"}
    found = written(runner, "rows", runner.table("orders", ORDER, **by_file) + runner.table("rows", ORDER) + "INSERT INTO `rows` SELECT * FROM orders;")
    for message, record in zip(messages, found, strict=True):
        row = json.loads(record.value(), parse_float=lambda text: int(Decimal(text)) if "E+" in text else float(text))
        row["a_float"], *floats = struct.unpack(f"{1 + len(row['many_float'] or [])}f", b"".join(struct.pack("f", n) for n in [row["a_float"], *(row["many_float"] or [])]))
        check(row | {"many_float": floats or None} == expected(message), f"read {row}\nof   {expected(message)}")
    found = written(runner, "copies", runner.table("orders", ORDER, **by_set) + runner.table("copies", ORDER, **by_file) + "INSERT INTO copies SELECT * FROM orders;")
    for message, record in zip(messages, found, strict=True):
        check(make.FromString(record.value()) == message, f"wrote {make.FromString(record.value())}\nof {message}")
        # The entries of a map have no order.
        check(message.by_name or message.counts or record.value() == message.SerializeToString(), f"wrote {record.value().hex()}\nfor   {message.SerializeToString().hex()}")
    runner.rows(runner.table("orders", ORDER, **by_set) + "SELECT COUNT(*), COUNT(`at`) FROM orders;", [f"{len(messages)},{sum(m.HasField('at') for m in messages)}"])


def test_proto2(runner, classes):
    """Defaults, NULL, required fields, and messages that cannot be read."""
    make = classes["Old"]
    given = {"format": "protobuf", "protobuf.schema": FILES["old.proto"]}
    whole = make(id=2, name="", n=0, size=4, tags=["a"], phone=7).SerializeToString()
    produce(runner, "old", [make(id=1).SerializeToString(), whole, whole[:-1], make(name="x").SerializePartialToString(), b"\x00\x00\x00\x00\x01\x00"])
    select, lenient = "SELECT id, name, n, size, CARDINALITY(tags), mail, phone FROM `old`;", given | {"protobuf.ignore-parse-errors": "true"}
    runner.rows(runner.table("old", OLD, **lenient) + select, ["1,,,,,,", '2,"",0,4,1,,7'])
    runner.rows(runner.table("old", OLD, **lenient, **{"protobuf.read-default-values": "true"}) + select, ['1,nobody,-5,3,0,"",0', '2,"",0,4,1,"",7'])
    runner.fails(runner.table("old", OLD, **given) + select, "offset 2", "it ends too early")
    runner.fails(runner.table("old", OLD, format="protobuf", **{"protobuf.message-class-name": "com.acme.Old"}) + select, "'protobuf.schema-file'")
    runner.fails(runner.table("old", "id BIGINT, name INT", **given) + "SELECT * FROM `old`;", "Old.name is read as STRING, and not as INT")
    nothing = "CAST(NULL AS STRING)"
    sink = runner.table("new", OLD, **given, **{"protobuf.write-null-string-literal": "?"})
    found = written(runner, "new", sink + f"INSERT INTO `new` VALUES (0, {nothing}, -1, CAST(4 AS TINYINT), ARRAY['a', {nothing}], '', 5, MAP[1, {nothing}]);")
    check([make.FromString(record.value()) for record in found] == [make(id=0, n=-1, size=4, tags=["a", "?"], phone=5, notes={1: "?"})], f"wrote {found[0].value()}")
    runner.fails(sink + "INSERT INTO `new` (name) VALUES ('x');", "the required field `id` has no value")
    both = {f"{part}.{option}": text for part in ("key", "value") for option, text in given.items()}
    keyed = runner.table("keyed", "id INT, name STRING, PRIMARY KEY (id) NOT ENFORCED", "upsert-kafka", **both)
    found = written(runner, "keyed", keyed + "INSERT INTO keyed VALUES (7, 'a');")
    check([(make.FromString(record.key()), make.FromString(record.value())) for record in found] == [(make(id=7), make(id=7, name="a"))], "another key or value")
    runner.rows(keyed + "SELECT * FROM keyed;", ["7,a"])
