"""Large record batches, which the source decodes in runs. Irregular records at any position must affect only themselves."""

import json
import random

import pytest

from harness.servers.kafka import KafkaRunner

RECORD_COUNT = 3000
COLUMNS = "k BIGINT, id BIGINT, name STRING"
FORMATS = {"key__format": "json", "value__format": "json", "value__fields_include": "EXCEPT_KEY"}


@pytest.fixture(scope="module")
def runner(binary, kafka):
    return KafkaRunner(binary, kafka)


def produce(runner, topic, records, compression="none"):
    runner.broker.create(topic, partitions=1)
    producer = runner.broker.producer(**{"linger.ms": 200, "batch.num.messages": 700, "compression.type": compression})
    for key, value in records:
        producer.produce(topic, value, key=key, partition=0)
    producer.flush()


def value_of(number, name, indent=None):
    return json.dumps({"id": number, "name": name, "unread": "u"}, ensure_ascii=False, indent=indent).encode()


@pytest.mark.parametrize("compression", ["none", "lz4"])
def test_irregular_records_keep_keys_offsets_and_dead_letters_aligned(runner, parameters, compression):
    rng = random.Random(parameters().seed)
    topic = f"runs_{compression}"
    records, rows, rejected = [], [], []
    for offset in range(RECORD_COUNT):
        name = rng.choice(["a", "München", "x" * 20])
        key, value, row = b'{"k":%d}' % offset, value_of(offset, name), f"{offset},{offset},{name},{offset}"
        malformed = [(key, value[:-1]), (key, value[:-2]), (key, value.replace(b'"u"', b'"\xfc"')), (b'{"k":"x"}', value), (key[:-1], value)]
        irregular = [
            *((record, []) for record in malformed),
            ((key, None), []),
            ((key, value + value), [row, row]),
            ((key, value_of(offset, name, indent=1)), [row]),
            ((None, value), [f"-1,{offset},{name},{offset}"]),
        ]
        record, its_rows = rng.choice(irregular) if rng.random() < 0.02 else ((key, value), [row])
        records.append(record)
        rows += its_rows
        rejected += [record] if record in malformed else []
    produce(runner, topic, records, compression)
    runner.broker.create(f"{topic}_rejected", partitions=1)

    table = runner.table(topic, f"{COLUMNS}, `offset` BIGINT METADATA VIRTUAL", key__fields="k", scan__dead_letter__topic=f"{topic}_rejected", **FORMATS)
    runner.rows(f"{table} SELECT COALESCE(k, -1), id, name, `offset` FROM {topic};", rows)
    assert [(message.key(), message.value()) for message in runner.broker.read(f"{topic}_rejected")] == rejected


def test_malformed_avro_values_and_raw_keys_leave_their_neighbors_intact(runner, parameters):
    rng = random.Random(parameters().seed)
    records, rows, rejected = [], [], []
    for number in range(RECORD_COUNT):
        # Both fields are unions, whose second branch has the value.
        key, value = b"k%d" % number, bytes([2, 2 * (number % 60), 2, 4]) + b"ab"
        if rng.random() < 0.02:
            rejected.append(rng.choice([(key, value[:-1]), (key, value + b"x"), (b"\xff", value)]))
            records.append(rejected[-1])
        else:
            records.append((key, value))
            rows.append(f"k{number},{number % 60},ab")
    produce(runner, "runs_avro", records)
    runner.broker.create("runs_avro_rejected", partitions=1)

    formats = FORMATS | {"key__format": "raw", "value__format": "avro"}
    table = runner.table("runs_avro", "k STRING, id BIGINT, name STRING", key__fields="k", scan__dead_letter__topic="runs_avro_rejected", **formats)
    runner.rows(f"{table} SELECT * FROM runs_avro;", rows)
    assert [(message.key(), message.value()) for message in runner.broker.read("runs_avro_rejected")] == rejected


def test_runs_of_upserts_between_tombstones_give_the_last_row_of_each_key(runner, parameters):
    rng = random.Random(parameters().seed)
    records, last_rows = [], {}
    for number in range(RECORD_COUNT):
        key = rng.randrange(RECORD_COUNT // 2)
        is_deleted = rng.random() < 0.05
        indent = 1 if rng.random() < 0.01 else None
        records.append((b'{"k":%d}' % key, None if is_deleted else value_of(number, "n", indent)))
        last_rows[key] = None if is_deleted else f"{key},{number},n"
    produce(runner, "runs_upserts", records)

    table = runner.table("runs_upserts", f"{COLUMNS}, PRIMARY KEY (k) NOT ENFORCED", "upsert-kafka", **FORMATS)
    runner.rows(f"{table} SELECT * FROM runs_upserts;", [row for row in last_rows.values() if row])
