"""The Kafka connectors against Apache Kafka, with librdkafka as the independent client.

The tests cover offsets, keys, metadata, compression, transactions, upserts, authentication, partition discovery and errors.
"""

import base64
import datetime
import decimal
import http.server
import io
import itertools
import json
import os
import random
import signal
import ssl
import subprocess
import tempfile
import threading
import time
import typing
from pathlib import Path

import pytest

from harness.checks import check, fail, until
from harness.jobs.job import KEYS, Job
from harness.jobs.old_plans import restore_statement
from harness.jobs.runner import BackgroundScript
from harness.paths import example
from harness.pipelines.rounds import Round
from harness.pipelines.sinks import KafkaSink
from harness.proxies.delay_proxy import delayed
from harness.proxies.kafka_proxy import limited_versions, response_reader
from harness.servers.kafka import COLUMNS, OAUTH, KafkaRunner

pytest.importorskip("fastavro")

import fastavro


@pytest.fixture(scope="module")
def runner(binary, kafka):
    """Several tests read the topic `places`. `test_errors` modifies it, so it follows them."""
    runner = KafkaRunner(binary, kafka)
    runner.broker.create("places", partitions=2)
    runner.write("places", [(i % 2, f"k{i}", {"id": i, "name": f"n{i}"}, 1_700_000_000_000 + i * 1000, [("h", b"v")]) for i in range(6)])
    return runner


def test_random_pipelines(binary, directory, postgres, kafka):
    """The long round is in tests/sql/test_pipelines.py."""
    Round(binary, directory, postgres, KafkaSink, kafka).check("2900..2901")


def test_startup_modes_and_metadata(runner):
    """Where a table begins and ends, and what is known of its records."""
    select = "SELECT id FROM places;"
    for options, expected in [
        ({}, range(6)),
        ({"scan__bounded__mode": "specific-offsets", "scan__bounded__specific_offsets": "partition:0,offset:1;partition:1,offset:2"}, [0, 1, 3]),
        ({"scan__startup__mode": "specific-offsets", "scan__startup__specific_offsets": "partition:0,offset:1;partition:1,offset:2"}, [2, 4, 5]),
        ({"scan__startup__mode": "timestamp", "scan__startup__timestamp_millis": "1700000003000"}, [3, 4, 5]),
        ({"scan__startup__mode": None, "properties__auto__offset__reset": "earliest", "properties__group__id": "new"}, range(6)),
        ({"topic": None, "topic_pattern": "place|pla.*s"}, range(6)),
    ]:
        runner.rows(runner.table("places", **options) + select, [str(row) for row in expected])
    known = "id BIGINT, t TIMESTAMP_LTZ(3) METADATA FROM 'timestamp', p BIGINT METADATA FROM 'partition' VIRTUAL, `offset` BIGINT METADATA VIRTUAL, " \
        "topic STRING METADATA VIRTUAL, h MAP<STRING, BYTES> METADATA FROM 'headers', kind STRING METADATA FROM 'timestamp-type'"
    query = "SELECT UNIX_TIMESTAMP(CAST(t AS STRING)) - 1700000000, p, `offset`, topic, CAST(h['h'] AS STRING), kind FROM places WHERE id = 3;"
    runner.rows(runner.table("places", known) + "SET 'table.local-time-zone' = 'UTC';" + query, ["3,1,1,places,v,CreateTime"])
    keyed = runner.table("places", "k STRING, id BIGINT", key__format="raw", key__fields="k", value__format="json", value__fields_include="EXCEPT_KEY")
    runner.rows(keyed + "SELECT * FROM places WHERE id > 3;", ["k4,4", "k5,5"])


def test_writable_metadata(runner):
    """Times and headers of records, between and behind the other columns."""
    runner.broker.create("stamped", partitions=1)
    columns = "t TIMESTAMP(3) METADATA FROM 'timestamp', id BIGINT, h MAP<STRING, BYTES> METADATA FROM 'headers', p INT METADATA FROM 'partition' VIRTUAL"
    insert = "INSERT INTO stamped VALUES (TIMESTAMP '2024-05-01 00:00:01.5', 1, MAP['a', ENCODE('b', 'UTF-8')]), " \
        "(TIMESTAMP '2024-05-01 00:00:02', 2, CAST(NULL AS MAP<STRING, BYTES>));"
    done = runner.run(runner.table("stamped", columns) + "SET 'table.local-time-zone' = 'UTC';" + insert)
    check(done.returncode == 0, done.stderr)
    found = [(message.value(), message.timestamp()[1], message.headers()) for message in runner.broker.read("stamped")]
    check(found == [(b'{"id":1}', 1714521601500, [("a", b"b")]), (b'{"id":2}', 1714521602000, None)], f"{found}")
    runner.fails(runner.table("stamped", "id BIGINT, p INT METADATA FROM 'partition'") + "INSERT INTO stamped VALUES (1, 2);", "'partition'", "VIRTUAL")


def test_compression_and_partitioning(runner):
    """What others read of what was written, and the other way round, in all compressions."""
    for compression in ["none", "gzip", "snappy", "lz4", "zstd"]:
        topic = f"in-{compression}"
        runner.broker.create(topic)
        insert = f"INSERT INTO `{topic}` SELECT n, 'name ' || CAST(n AS STRING) FROM UNNEST(ARRAY[1, 2, 3]) AS t (n);"
        done = runner.run(runner.table(topic, properties__compression__type=compression) + insert)
        check(done.returncode == 0, done.stderr)
        found = sorted(message.value().decode() for message in runner.broker.read(topic))
        check(found == [f'{{"id":{n},"name":"name {n}"}}' for n in (1, 2, 3)], f"{compression}: {found}")
        runner.write(topic, [(0, None, {"id": 4, "name": "theirs"}), (1, None, None)], **{"compression.type": compression})
        runner.rows(runner.table(topic) + f"SELECT id FROM `{topic}`;", ["1", "2", "3", "4"])
    # The same key has the same partition, whoever writes it.
    runner.broker.create("keyed")
    keyed = runner.table("keyed", key__format="raw", key__fields="name", value__format="json")
    check(runner.run(keyed + "INSERT INTO keyed SELECT n, 'key ' || CAST(n AS STRING) FROM UNNEST(ARRAY[1, 2, 3, 4, 5, 6]) AS t (n);").returncode == 0, "keyed")
    producer = runner.broker.producer(partitioner="murmur2_random")
    for number in range(1, 7):
        producer.produce("keyed", "{}", key=f"key {number}")
    producer.flush()
    partitions = {}
    for message in runner.broker.read("keyed"):
        partitions.setdefault(message.key(), set()).add(message.partition())
    check(all(len(found) == 1 for found in partitions.values()) and len(partitions) == 6, f"{partitions}")


def test_changelog_without_a_record_key_is_partitioned_by_its_primary_key(runner):
    runner.broker.create("by-primary-key", "by-record-key")
    numbers = "CREATE TABLE made (n BIGINT) WITH ('connector' = 'datagen', 'fields.n.kind' = 'sequence', 'fields.n.start' = '1', 'fields.n.end' = '500');"

    def partitions(topic, **options):
        table = runner.table(topic, "id BIGINT PRIMARY KEY NOT ENFORCED, n BIGINT", value__format="debezium-json", **options)
        done = runner.run(f"{numbers} {table} INSERT INTO `{topic}` SELECT MOD(n, 20), COUNT(*) FROM made GROUP BY MOD(n, 20);")
        assert done.returncode == 0, done.stderr
        events = [(json.loads(message.value()), message.partition()) for message in runner.broker.read(topic)]
        return {((event["after"] or event["before"])["id"], partition) for event, partition in events}

    found = partitions("by-primary-key")
    assert len(found) == 20 and len({partition for _, partition in found}) > 1
    assert found == partitions("by-record-key", key__format="json", key__fields="id")
    assert all(message.key() is None for message in runner.broker.read("by-primary-key"))


def test_message_size_limits(runner):
    """Topics that take less than a batch usually has, and records that are too large."""
    rows = "CREATE TABLE made (id BIGINT, pad STRING) WITH ('connector' = 'datagen', 'number-of-rows' = '5000', 'fields.pad.length' = '180', " \
        "'fields.id.kind' = 'sequence', 'fields.id.start' = '1', 'fields.id.end' = '5000');\n"
    once = {"sink__delivery_guarantee": "exactly-once", "sink__transactional_id_prefix": "small"}
    for number, options in enumerate([{}, {"properties__compression__type": "lz4"}, {"properties__batch__size": "4000"}, once]):
        topic = f"small-{number}"
        runner.broker.create(topic, partitions=2, **{"max.message.bytes": "20000"})
        done = runner.run(rows + runner.table(topic, "id BIGINT, pad STRING", **options) + f"INSERT INTO `{topic}` SELECT * FROM made;")
        check(done.returncode == 0, f"{options}: {done.stderr}")
        # The broker writes the commit markers after it has confirmed the commit.
        until(f"{options}: all rows are readable", lambda: len(runner.broker.read(topic)) >= 5000)  # noqa: B023
        found = sorted(json.loads(message.value())["id"] for message in runner.broker.read(topic))
        check(found == list(range(1, 5001)), f"{options}: {len(found)} rows")
    keyed = runner.table("small-0", "k STRING, pad STRING", key__format="raw", key__fields="k", value__format="json")
    runner.fails(keyed + "INSERT INTO `small-0` VALUES ('k16', 'x'), ('k17', REPEAT('x', 30000));", "the record with the key 'k17' (30", "max.message.bytes")


def test_null_map_key_fails_in_headers_and_avro(runner):
    runner.broker.create("null-key", partitions=1)
    insert = "INSERT INTO `null-key` SELECT 1, MAP[CAST(NULL AS STRING), x'01'];"
    runner.fails(runner.table("null-key", "id BIGINT, headers MAP<STRING, BYTES> METADATA") + insert, "NULL key", "headers")
    runner.fails(runner.table("null-key", "id BIGINT, m MAP<STRING, BYTES>", format="avro") + insert, "NULL key", "Avro")


def test_ignored_client_properties(runner):
    """Settings of Kafka's clients that change nothing here are named, and do no harm."""
    options = {"properties__max__poll__records": "5", "properties__fetch__min__byte": "1", "properties__enable__auto__commit": "false"}
    command = [runner.binary, "sql", "-e", runner.table("places", **options) + "SELECT COUNT(*) FROM places;"]
    done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=60)
    told = "'properties.fetch.min.byte', 'properties.max.poll.records' change nothing here"
    check(done.returncode == 0 and done.stderr.count(told) == 1, f"{done.returncode}: {done.stderr}")


class Endless:
    """A job that writes the numbers from 1 on, a hundred a second, exactly once."""
    def __init__(self, runner, topic, interval="300 ms", **options):
        runner.broker.create(topic, partitions=2)
        sink = runner.table(topic, "id BIGINT", **{"sink__delivery_guarantee": "exactly-once", "sink__transactional_id_prefix": topic} | options)
        self.runner, self.topic = runner, topic
        script = f"SET 'execution.checkpointing.interval' = '{interval}'; " \
            "SET 'restart-strategy.type' = 'fixed-delay'; SET 'restart-strategy.fixed-delay.attempts' = '100'; " \
            "SET 'restart-strategy.fixed-delay.delay' = '100 ms'; " \
            "CREATE TABLE made (id BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '100', 'fields.id.kind' = 'sequence', " \
            f"'fields.id.start' = '1', 'fields.id.end' = '1000000');\n{sink}INSERT INTO `{topic}` SELECT id FROM made;"
        self.command = [runner.binary, "sql", "--quiet", "-e", script]
        self.start()

    def start(self):
        self.job = subprocess.Popen(self.command, stderr=subprocess.PIPE, text=True)

    def end(self, signal_):
        self.job.send_signal(signal_)
        return self.job.communicate(timeout=30)[1]

    def rows(self):
        return sorted(json.loads(message.value())["id"] for message in self.runner.broker.read(self.topic))

    def wait(self, more_than):
        """The committed rows, once there are more than so many."""
        end = time.monotonic() + 40
        while len(rows := self.rows()) <= more_than:
            if self.job.poll() is not None:
                fail(f"{self.topic}: the job has ended: {self.job.stderr.read()}")
            check(time.monotonic() < end, f"{self.topic}: {len(rows)} rows, and no more come")
            time.sleep(0.2)
        return rows


def test_restart_aborts_open_transactions(runner):
    """Who starts a job anew that was killed ends its transaction: readers of committed records see what others write."""
    endless = Endless(runner, "left", interval="10 s", properties__linger__ms="5")
    # Behind a checkpoint, and long before the next: what one may hold is left alone.
    endless.wait(10)
    time.sleep(0.2)
    endless.end(signal.SIGKILL)
    runner.write("left", [(partition, None, {"id": -1}) for partition in range(2)])
    endless.start()
    until("the transaction of a killed job is aborted", lambda: endless.rows().count(-1) == 2, 20)
    endless.end(signal.SIGKILL)


def test_transaction_timeout_while_frozen(runner):
    """A process that stands still for longer than a transaction may take begins again at its last checkpoint."""
    endless = Endless(runner, "frozen", properties__transaction__timeout__ms="1000", properties__linger__ms="5")
    before = len(endless.wait(30))
    endless.job.send_signal(signal.SIGSTOP)
    time.sleep(2.5)
    endless.job.send_signal(signal.SIGCONT)
    endless.wait(before + 100)
    said = endless.end(signal.SIGTERM)
    rows = endless.rows()
    check(rows == list(range(1, len(rows) + 1)), f"{len(rows)} rows, the last is {rows[-1]}; {said}")


def test_sink_discovers_partitions(runner):
    """A writer finds partitions that are new, and keys are where other clients put them."""
    topic = "widened"
    endless = Endless(runner, topic, key__format="json", key__fields="id", value__format="json", properties__metadata__max__age__ms="200")
    endless.wait(10)
    runner.broker.grow(topic, 5)
    endless.wait(len(endless.rows()) + 200)
    endless.end(signal.SIGTERM)
    runner.broker.create("widened-by-others", partitions=5)
    producer, last = runner.broker.producer(partitioner="murmur2_random"), {}
    for message in runner.broker.read(topic):
        last[message.key()] = message.partition()
    keys = sorted(last, key=lambda key: json.loads(key)["id"])[-50:]
    for key in keys:
        producer.produce("widened-by-others", "{}", key=key)
    producer.flush()
    theirs = {message.key(): message.partition() for message in runner.broker.read("widened-by-others")}
    check(theirs == {key: last[key] for key in keys} and set(theirs.values()) == set(range(5)), f"{theirs}")


def test_isolation_levels(runner):
    """Rows of aborted transactions, with and without isolation."""
    runner.broker.create("aborted", partitions=1)
    producer = runner.broker.producer(**{"transactional.id": "theirs"})
    producer.init_transactions()
    for number in range(4):
        producer.begin_transaction()
        producer.produce("aborted", json.dumps({"id": number, "name": ""}))
        producer.flush()
        producer.commit_transaction() if number % 2 else producer.abort_transaction()
    runner.rows(runner.table("aborted", properties__isolation__level="read_uncommitted") + "SELECT id FROM aborted;", ["0", "1", "2", "3"])
    until("the last commit marker is written", lambda: len(runner.broker.read("aborted")) == 2)
    runner.rows(runner.table("aborted") + "SELECT id FROM aborted;", ["1", "3"])


@pytest.mark.parametrize("partitions", [1, 3])
def test_small_fetches_are_combined_exactly(runner, parameters, partitions):
    """Each fetch has one record batch, and the query is slow, so fetches queue up. They cross aborted transactions and the stop offsets."""
    rng = random.Random(parameters().seed)
    topic = f"combined{partitions}"
    runner.broker.create(topic, partitions=partitions)
    producer = runner.broker.producer(**{"transactional.id": topic, "batch.num.messages": 3})
    producer.init_transactions()
    ids = itertools.count()
    for number in range(12):
        producer.begin_transaction()
        for _ in range(rng.randrange(20, 80)):
            producer.produce(topic, json.dumps({"id": next(ids), "name": "x"}), partition=rng.randrange(partitions))
        producer.flush()
        if number % 3 == 1:
            producer.abort_transaction()
        else:
            producer.commit_transaction()

    committed = [(message.partition(), message.offset(), json.loads(message.value())["id"]) for message in runner.broker.read(topic)]
    ends = {partition: offset for partition, offset, _ in committed}
    stops = {partition: rng.randint(end // 2, end) for partition, end in ends.items()}
    table = runner.table(
        topic, f"{COLUMNS}, `partition` INT METADATA VIRTUAL, `offset` BIGINT METADATA VIRTUAL",
        properties__isolation__level="read_committed", properties__max__partition__fetch__bytes="1", scan__bounded__mode="specific-offsets",
        scan__bounded__specific_offsets=";".join(f"partition:{partition},offset:{stop}" for partition, stop in stops.items()),
    )
    query = f"SELECT `partition`, `offset`, id FROM {topic} WHERE MD5(REPEAT(name, 100000 + CAST(id AS INT))) <> '';"
    expected = [f"{partition},{offset},{row}" for partition, offset, row in committed if offset < stops[partition]]
    runner.rows(table + query, expected, "-p", "1")


def test_upsert_kafka(runner):
    """A table of updates, written by us and by others."""
    runner.broker.create("updates", partitions=2)
    upsert = runner.table("updates", "name STRING, n BIGINT, PRIMARY KEY (name) NOT ENFORCED", "upsert-kafka", key__format="json", value__format="json")
    insert = "INSERT INTO updates SELECT name, COUNT(*) FROM (VALUES ('a'), ('b'), ('a'), ('c')) AS t (name) GROUP BY name;"
    check(runner.run(upsert + insert).returncode == 0, "updates")
    runner.rows(upsert + "SELECT * FROM updates;", ["a,2", "b,1", "c,1"])
    key = next(message for message in runner.broker.read("updates") if b'"b"' in message.key())
    runner.write("updates", [(key.partition(), key.key(), None)])
    runner.rows(upsert + "SELECT * FROM updates;", ["a,2", "c,1"])
    runner.rows(upsert + "SELECT SUM(n) FROM updates;", ["3"])


def test_updates_of_a_key_reach_one_partition_without_tombstones(runner):
    """Plan version 2 sends the old row of each update to the sink."""
    runner.broker.create("ordered", partitions=3)
    sink = runner.table("ordered", "name STRING, n BIGINT, PRIMARY KEY (name) NOT ENFORCED", "upsert-kafka",
                        key__format="json", value__format="json", sink__partitioner="round-robin")
    query = "SELECT name, COUNT(*) FROM (VALUES ('a'), ('a'), ('a')) AS t (name) GROUP BY name HAVING COUNT(*) < 9"
    runner.succeeds(f"{restore_statement(2)} {sink} INSERT INTO ordered {query};")
    messages = runner.broker.read("ordered")
    assert [message.value() and json.loads(message.value())["n"] for message in messages] == [1, 2, 3]
    assert len({message.partition() for message in messages}) == 1


EXACTLY_ONCE = {"sink.delivery-guarantee": "exactly-once"}


@pytest.mark.parametrize(("name", "options", "watermark", "records"), [
    ("transaction", EXACTLY_ONCE, "", range(10, 11)),
    ("rows", {"sink.buffer-flush.max-rows": "5000", "sink.buffer-flush.interval": "1 h"}, "", range(20, 51)),
    ("disabled", EXACTLY_ONCE | {"sink.buffer-flush.max-rows": "0"}, "", range(20_000, 20_001)),
    ("versioned", EXACTLY_ONCE, "ts AS TO_TIMESTAMP_LTZ(n, 3), WATERMARK FOR ts AS ts,", range(20_000, 20_001)),
])
def test_upsert_buffer_sends_the_last_change_of_each_key(runner, name, options, watermark, records):
    topic = f"buffered_{name}"
    runner.broker.create(topic, partitions=2)
    script = runner.table(topic, f"k BIGINT, n BIGINT, {watermark} PRIMARY KEY (k) NOT ENFORCED", "upsert-kafka", key__format="json", value__format="json", **options)
    runner.succeeds(script + f"""SET 'parallelism.default' = '1'; SET 'execution.checkpointing.interval' = '10 min';
        CREATE TABLE t (id BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '1000000', 'fields.id.kind' = 'sequence',
                                         'fields.id.start' = '1', 'fields.id.end' = '20000');
        INSERT INTO {topic} SELECT MOD(id, 10), COUNT(*) FROM t GROUP BY MOD(id, 10) HAVING MOD(id, 10) > 0 OR COUNT(*) < 2000;""")

    def latest():
        return {json.loads(message.key())["k"]: message.value() and json.loads(message.value())["n"] for message in runner.broker.read(topic)}

    until("the last changes are readable", lambda: latest() == {0: None} | dict.fromkeys(range(1, 10), 2000))
    assert len(runner.broker.read(topic)) in records


def test_upsert_buffer_is_flushed_after_its_interval_without_a_checkpoint(runner):
    runner.broker.create("buffered_interval", partitions=1)
    script = runner.table("buffered_interval", "k BIGINT, n BIGINT, PRIMARY KEY (k) NOT ENFORCED", "upsert-kafka", key__format="json", value__format="json",
                          **{"sink.buffer-flush.interval": "200 ms"})
    script += """SET 'execution.checkpointing.interval' = '1 h'; CREATE TABLE t (id BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '100');
        INSERT INTO buffered_interval SELECT 1, COUNT(*) FROM t HAVING COUNT(*) > 0;"""
    with subprocess.Popen([runner.binary, "sql", "--quiet", "-e", script]) as job:
        try:
            until("the buffer is flushed twice", lambda: len(runner.broker.read("buffered_interval")) > 1)
        finally:
            job.kill()


RANKED = "(SELECT *, ROW_NUMBER() OVER (PARTITION BY {} ORDER BY id DESC) r FROM t) WHERE r <= {}"


@pytest.mark.parametrize(("name", "query", "is_chained"), [
    ("groups", "SELECT b, a, COUNT(*) FROM t GROUP BY a, b HAVING MOD(COUNT(*), 3) > 0", True),
    ("ranks", f"SELECT r, a, id FROM {RANKED.format('a', 3)}", True),
    ("latest", f"SELECT a, b, id FROM {RANKED.format('b, a', 1)}", True),
    ("coarser", "SELECT a, a, MAX(a) FROM t GROUP BY a, b", False),
    ("computed", "SELECT MOD(a, 2), b, MAX(b) FROM t GROUP BY a, b", False),
])
def test_upsert_sink_is_chained_only_if_each_key_comes_from_one_subtask(runner, name, query, is_chained):
    topic = f"chained_{name}"
    runner.broker.create(topic, partitions=3)
    script = runner.table(topic, "x BIGINT, y BIGINT, n BIGINT, PRIMARY KEY (x, y) NOT ENFORCED", "upsert-kafka", key__format="json", value__format="json",
                          **{"sink.delivery-guarantee": "exactly-once", "sink.transactional-id-prefix": topic})
    script += """SET 'parallelism.default' = '4';
        CREATE TABLE t (id BIGINT, a AS CAST(MOD(id, 13) AS BIGINT), b AS CAST(MOD(id * id, 17) AS BIGINT))
        WITH ('connector' = 'datagen', 'fields.id.kind' = 'sequence', 'fields.id.start' = '1', 'fields.id.end' = '3000');"""
    insert = f"INSERT INTO {topic} {query};"
    # With `kept-partitioning`, a writer is also chained to its materializer.
    explain = f"{script} SET 'table.optimizer.disabled-rules' = 'kept-partitioning{{}}'; EXPLAIN JSON_EXECUTION_PLAN {insert}"
    plans = [runner.run(explain.format(rule)).stdout for rule in ("", ",chained-writers")]
    assert (plans[0].count("HASH") < plans[1].count("HASH")) == is_chained, plans

    runner.succeeds(script + insert)
    latest = {message.key(): message.value() for message in runner.broker.read(topic)}
    rows = [",".join(map(str, json.loads(value).values())) for value in latest.values() if value]
    runner.rows(f"{script} SET 'execution.runtime-mode' = 'batch'; SELECT DISTINCT * FROM ({query}) q (x, y, n);", rows)


@pytest.mark.parametrize(("name", "query", "saved_shuffles"), [
    ("groups", "SELECT a, b, COUNT(*) FROM t GROUP BY a, b", 1),
    ("latest", f"SELECT a, b, id FROM {RANKED.format('b, a', 1)}", 1),
    ("regrouped", f"SELECT a, b, SUM(id) FROM {RANKED.format('a, b', 2)} GROUP BY a, b", 2),
    ("joined", "SELECT u.a, t.b, COUNT(*) FROM t JOIN t u ON t.a = u.a AND t.b = u.b GROUP BY u.a, t.b", 2),
    ("padded", ("SELECT COALESCE(a, -1), COALESCE(b, -1), n FROM (SELECT u.a, u.b, COUNT(*) n FROM t LEFT JOIN (SELECT * FROM t WHERE a > 5) u "
                "ON t.a = u.a AND t.b = u.b GROUP BY u.a, u.b)"), 1),
    ("swapped", "SELECT b, a, COUNT(*) FROM t GROUP BY a, b", 0),
])
def test_rows_are_shuffled_only_if_their_key_changes(runner, name, query, saved_shuffles):
    topic = f"partitioned_{name}"
    runner.broker.create(topic, partitions=3)
    script = runner.table(topic, "x BIGINT, y BIGINT, n BIGINT, PRIMARY KEY (x, y) NOT ENFORCED", "upsert-kafka", key__format="json", value__format="json")
    script += """SET 'parallelism.default' = '4'; SET 'table.optimizer.disabled-rules' = '{}';
        CREATE TABLE t (id BIGINT, a AS CAST(MOD(id, 13) AS BIGINT), b AS CAST(MOD(id * id, 17) AS BIGINT))
        WITH ('connector' = 'datagen', 'fields.id.kind' = 'sequence', 'fields.id.start' = '1', 'fields.id.end' = '1000');"""
    kept, shuffled = (script.format(f"hash-join,final-aggregation,final-top-n{rule}") for rule in ("", ",kept-partitioning"))
    insert = f"INSERT INTO {topic} {query};"
    plans = [runner.run(f"{each} EXPLAIN JSON_EXECUTION_PLAN {insert}").stdout for each in (kept, shuffled)]
    assert plans[1].count("HASH") - plans[0].count("HASH") == saved_shuffles, plans

    runner.succeeds(kept + insert)
    latest = {message.key(): message.value() for message in runner.broker.read(topic)}
    rows = [",".join(map(str, json.loads(value).values())) for value in latest.values() if value]
    runner.rows(f"{shuffled} SET 'execution.runtime-mode' = 'batch'; SELECT * FROM ({query}) q (x, y, n);", rows)


class Schemas(http.server.BaseHTTPRequestHandler):
    """As much of a schema registry as is asked for here."""
    texts: typing.ClassVar = []
    refusals: typing.ClassVar = []

    def do_GET(self):
        if self.refusals:
            self.send_error(self.refusals.pop())
            return
        self.answer({"schema": self.texts[int(self.path.rsplit("/", 1)[1]) - 1]})

    def do_POST(self):
        text = json.loads(self.rfile.read(int(self.headers["content-length"])))["schema"]
        check(self.path.startswith("/subjects/avro") and self.path.endswith("-value/versions"), self.path)
        if text not in self.texts:
            self.texts.append(text)
        self.answer({"id": self.texts.index(text) + 1})

    def answer(self, value):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(value).encode())

    def log_message(self, *_):
        pass


def test_table_without_columns_samples_its_topic(runner):
    runner.broker.create("sampled", "sampled_csv", partitions=2)
    runner.fails(runner.table("sampled", "twice AS n * 2"), "no records to sample")

    runner.write("sampled", [(0, '{"id": 1}', {"n": 1}), (1, '{"id": 2}', '{"n": 2,\n"t": "2026-01-02T03:04:05"}'), (0, '{"id": 1}', None)])
    runner.rows(runner.table("sampled", "") + "SELECT n + 1, HOUR(t) FROM sampled", ["2,", "3,3"])
    upserts = runner.table("sampled", "", "upsert-kafka", **{"key.format": "json", "value.format": "json"})
    runner.rows(upserts + "SELECT id, n FROM sampled WHERE id = 2", ["2,2"])

    runner.write("sampled_csv", [(0, "k", "a;1"), (1, "l", "b;2")])
    runner.rows(runner.table("sampled_csv", "", **{"key.format": "raw", "format": "csv"}) + "TABLE sampled_csv", ["k,a,1", "l,b,2"])


def test_avro(runner):
    """Records that another program's Avro has written, and reads."""
    registry = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Schemas)
    threading.Thread(target=registry.serve_forever, daemon=True).start()
    runner.broker.create("avro", partitions=1)
    columns = "id BIGINT NOT NULL, name STRING, price DECIMAL(8, 2), at TIMESTAMP(3), tags ARRAY<STRING>, m MAP<STRING, INT>, r ROW<x DOUBLE, d DATE>"
    values = "(1, 'ann', 12.5, TIMESTAMP '2024-01-01 00:00:00.5', ARRAY['a', 'b'], MAP['k', 1], ROW(0.5, DATE '1970-01-11')), " \
        "(2, CAST(NULL AS STRING), -0.01, CAST(NULL AS TIMESTAMP(3)), CAST(NULL AS ARRAY<STRING>), CAST(NULL AS MAP<STRING, INT>), " \
        "CAST(NULL AS ROW<x DOUBLE, d DATE>))"
    table_ = runner.table("avro", columns, format="avro-confluent", avro_confluent__url=f"http://127.0.0.1:{registry.server_port}")
    table_ = table_.replace("avro.confluent", "avro-confluent")
    done = runner.run(table_ + f"INSERT INTO avro VALUES {values};")
    check(done.returncode == 0, done.stderr)
    schema = fastavro.parse_schema(json.loads(Schemas.texts[0]))
    found = [fastavro.schemaless_reader(io.BytesIO(message.value()[5:]), schema) for message in runner.broker.read("avro")]
    at = datetime.datetime(2024, 1, 1, microsecond=500_000, tzinfo=datetime.UTC)
    expected = {"id": 1, "name": "ann", "price": decimal.Decimal("12.50"), "at": at, "tags": ["a", "b"], "m": {"k": 1},
                "r": {"x": 0.5, "d": datetime.date(1970, 1, 11)}}
    check(found[0] == expected and found[1]["price"] == decimal.Decimal("-0.01") and found[1]["r"] is None, f"{found}")
    # A newer schema, with its fields in another order, one more and one less.
    newer = {"type": "record", "name": "order", "fields": [
        {"name": "name", "type": {"type": "enum", "name": "who", "symbols": ["bob", "eve"]}}, {"name": "more", "type": {"type": "map", "values": "string"}},
        {"name": "id", "type": "int"}, {"name": "at", "type": ["null", {"type": "long", "logicalType": "timestamp-micros"}]},
        {"name": "price", "type": {"type": "fixed", "name": "f", "size": 4, "logicalType": "decimal", "precision": 9, "scale": 3}}]}
    Schemas.texts.append(json.dumps(newer))
    out = io.BytesIO(b"\0" + len(Schemas.texts).to_bytes(4, "big"))
    out.seek(0, io.SEEK_END)
    fastavro.schemaless_writer(out, fastavro.parse_schema(newer),
                               {"name": "eve", "more": {"a": "b"}, "id": 3, "at": at, "price": decimal.Decimal("1.240")})
    producer = runner.broker.producer()
    producer.produce("avro", out.getvalue())
    producer.flush()
    Schemas.refusals.extend([503, 500])
    runner.rows(table_ + "SELECT id, name, price, at, tags[2], m['k'], r.d FROM avro;",
              ['1,ann,12.5,"2024-01-01 00:00:00.5",b,1,1970-01-11', "2,,-0.01,,,,", '3,eve,1.24,"2024-01-01 00:00:00.5",,,'])
    runner.broker.create("plain-avro")
    plain = runner.table("plain-avro", "id INT, name STRING", format="avro")
    runner.rows(plain + "INSERT INTO `plain-avro` VALUES (1, 'a\nb'), (2, 'c'); SELECT id, CHAR_LENGTH(name) FROM `plain-avro`;", ["1,3", "2,1"])
    check(not Schemas.refusals, "the registry was not asked again")
    registry.shutdown()


@pytest.fixture
def avro_table(runner):
    """Declares a table whose format uses the mock registry."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Schemas) as registry:
        threading.Thread(target=registry.serve_forever, daemon=True).start()
        yield lambda topic, columns, form, schema=None: runner.table(topic, columns, format=form, **{
            f"{form}.url": f"http://127.0.0.1:{registry.server_port}", f"{form}.schema": schema and json.dumps(schema)})
        registry.shutdown()


def record_type(name, **fields):
    return {"type": "record", "name": name, "fields": [{"name": field, "type": kind} for field, kind in fields.items()]}


def produce(runner, topic, values):
    producer = runner.broker.producer()
    for value in values:
        producer.produce(topic, value)
    producer.flush()


def avro_message(schema, record):
    Schemas.texts.append(json.dumps(schema))
    out = io.BytesIO()
    fastavro.schemaless_writer(out, schema, record)
    return b"\0" + len(Schemas.texts).to_bytes(4, "big") + out.getvalue()


def read_with_apache_avro(runner, topic):
    avro_io, avro_schema = pytest.importorskip("avro.io"), pytest.importorskip("avro.schema")
    records = []
    for message in runner.broker.read(topic):
        schema = avro_schema.parse(Schemas.texts[int.from_bytes(message.value()[1:5]) - 1])
        records.append(avro_io.DatumReader(schema).read(avro_io.BinaryDecoder(io.BytesIO(message.value()[5:]))))
    return records


def test_debezium_avro(runner, avro_table, tmp_path):
    runner.broker.create("avro_changes", "avro_copy", partitions=1)
    row = record_type("Value", id="int", n="long", at={"type": "long", "connect.name": "io.debezium.time.MicroTimestamp"})
    envelope = record_type("Envelope", before=["null", row], after=["null", "Value"], source=record_type("Source", db="string"), op="string", ts_ms="long")

    def event(op, before, after, schema=envelope):
        before, after = (image and {"id": image[0], "n": image[1], "at": 1709285400123456} for image in (before, after))
        return avro_message(schema, {"before": before, "after": after, "source": {"db": "d"}, "op": op, "ts_ms": 1})

    # Row 3 does not fit its column until an update corrects it, and row 4 never does. One schema is a nullable envelope.
    produce(runner, "avro_changes", [event("r", None, (1, 10)), event("c", None, (2, 20)), event("u", (1, 10), (1, 11)), event("d", (2, 20), None), None,
                                     event("c", None, (3, 2**40)), event("u", (3, 2**40), (3, 30), ["null", envelope]), event("c", None, (4, 2**40))])
    tables = "".join(avro_table(topic, "id INT NOT NULL, n INT, `at` TIMESTAMP(6)", "debezium-avro-confluent") for topic in ("avro_changes", "avro_copy"))
    runner.succeeds(f"""{tables} CREATE TABLE bad (error_message STRING) WITH ('connector' = 'filesystem', 'path' = '{tmp_path}', 'format' = 'raw');
        SET 'table.exec.dead-letter-table' = 'bad'; INSERT INTO avro_copy SELECT * FROM avro_changes;""")
    [letter] = [line for path in tmp_path.glob("part*") for line in path.read_text().splitlines()]
    assert "offset 7: column `n`" in letter

    events = read_with_apache_avro(runner, "avro_copy")
    changes = [(event["op"], *(event[image] and event[image]["n"] for image in ("before", "after"))) for event in events]
    assert changes == [("c", None, 10), ("c", None, 20), ("d", 10, None), ("c", None, 11), ("d", 20, None), ("c", None, 30)]
    assert events[0]["after"]["at"] == datetime.datetime.fromisoformat("2024-03-01 09:30:00.123456Z")
    assert "declare its PRIMARY KEY" in runner.run(tables + "SELECT COUNT(*) FROM avro_copy;").stderr
    tables += "SET 'table.exec.source.cdc-events-duplicate' = 'false';"
    assert runner.succeeds(tables + "SELECT COUNT(*), SUM(n) FROM avro_copy;").stdout.endswith("2,41\n")
    assert runner.succeeds(tables + "SELECT COUNT(*) FROM avro_copy;").stdout.endswith("2\n")


def test_declared_avro_schema(runner, avro_table):
    runner.broker.create("avro_declared", partitions=1)
    schema = record_type("shop.Order", state={"type": "enum", "name": "State", "symbols": ["NEW", "PAID"]}, id=["int", "null"],
                         price={"type": "fixed", "name": "Price", "size": 3, "logicalType": "decimal", "precision": 6, "scale": 3},
                         t={"type": "long", "logicalType": "time-micros"}, tags={"type": "array", "items": "string"})
    for field, more in zip(schema["fields"], [{"default": "NEW"}, {"aliases": ["number"]}, {}, {}, {"default": ["a"]}], strict=True):
        field.update(more)

    def declare(columns="id BIGINT, state STRING, price DECIMAL(8, 2), t TIME(3)"):
        return avro_table("avro_declared", columns, "avro-confluent", schema)

    insert = "INSERT INTO avro_declared VALUES ({}, TIME '00:10:00');".format
    runner.succeeds(declare() + insert("1, 'PAID', -1.5"))
    assert json.loads(Schemas.texts[-1]) == schema
    assert read_with_apache_avro(runner, "avro_declared") == [{"state": "PAID", "id": 1, "price": -1.5, "t": datetime.time(0, 10), "tags": ["a"]}]
    for column, values in {"id": "3000000000, 'NEW', 1", "state": "1, 'LOST', 1", "price": "1, 'NEW', 1000"}.items():
        runner.fails(declare() + insert(values), f"column `{column}`")
    runner.fails(declare("id INT, state INT") + "EXPLAIN INSERT INTO avro_declared VALUES (1, 1);", "column `state`: INT cannot be converted")
    runner.fails(declare("other INT") + "SELECT * FROM avro_declared;", "does not match the table schema", "`other`")

    produce(runner, "avro_declared", [avro_message(record_type("shop.Order", number="int"), {"number": 2})])
    runner.rows(declare() + "SELECT id, state FROM avro_declared;", ["1,PAID", "2,NEW"])
    done = runner.run(avro_table("avro_declared", "ID INT", "avro-confluent") + "SELECT * FROM avro_declared;")
    assert done.returncode and "the input has `id`" in done.stderr


@pytest.mark.parametrize(("form", "record"), [("json", '{"id": %d, "name": "%s"}'), ("csv", "%d,%s")])
def test_record_that_is_not_utf8_is_malformed(runner, form, record):
    topic = f"gbk_{form}"
    runner.broker.create(topic, partitions=1)
    produce(runner, topic, [(record % (n, "北京")).encode("gbk" if n == 1 else "utf-8") for n in range(3)])

    def query(columns, **options):
        return runner.table(topic, "id INT, name STRING", format=form, **options) + f"SELECT {columns} FROM {topic};"

    runner.fails(query("*"), "offset 1: column `name`: the text is not UTF-8")
    runner.rows(query("id"), ["0", "1", "2"])
    runner.rows(query("*", **{f"{form}.ignore-parse-errors": "true"}), ["0,北京", "2,北京"])
    if form == "csv":
        runner.rows(query("name", csv__charset="GBK"), ["鍖椾含", "北京", "鍖椾含"])


def test_raw_record_that_is_not_utf8_needs_a_binary_column(runner):
    runner.broker.create("latin", partitions=1)
    produce(runner, "latin", ["Müller".encode("latin-1")])
    runner.fails(runner.table("latin", "v STRING", format="raw") + "SELECT v FROM latin;", "not UTF-8 at byte 1: declare the column as BYTES")
    runner.rows(runner.table("latin", "v BYTES", format="raw") + "SELECT DECODE(v, 'ISO-8859-1') FROM latin;", ["Müller"])


def test_dead_letter_topic(runner):
    """Records that cannot be read go to a topic of their own, as they were."""
    runner.broker.create("mixed", "rejected", partitions=1)
    runner.write("mixed", [(0, "a", {"id": 1}), (0, "b", '{"id": "x"}', 1_700_000_000_000, [("h", b"v")]), (0, None, {"id": 2}), (0, "c", '{"id": 3} {"id": ')])
    producer = runner.broker.producer()
    producer.produce("mixed", b'{"id": 4, "name": "M\xfcnchen"}', partition=0)
    producer.flush()
    options = {"scan__dead_letter__topic": "rejected"}
    runner.rows(runner.table("mixed", **options) + "SELECT id FROM mixed;", ["1", "2"])
    found = [(message.key(), message.value(), dict(message.headers())) for message in runner.broker.read("rejected")]
    check([(key, value) for key, value, _ in found]
          == [(b"b", b'{"id": "x"}'), (b"c", b'{"id": 3} {"id": '), (None, b'{"id": 4, "name": "M\xfcnchen"}')], f"{found}")
    headers = found[0][2]
    check(headers["h"] == b"v" and b"column `id`" in headers.pop("__connect.errors.exception.message"), f"{headers}")
    check({key.removeprefix("__connect.errors."): value for key, value in headers.items() if key != "h"}
          == {"topic": b"mixed", "partition": b"0", "offset": b"1", "stage": b"VALUE_CONVERTER"}, f"{headers}")
    runner.fails(runner.table("mixed") + "SELECT id FROM mixed;", "partition 0 of topic 'mixed', offset 1")
    runner.fails(runner.table("mixed", scan__dead_letter__topic="mixed") + "SELECT id FROM mixed;", "a topic that the table does not read")
    runner.fails(runner.table("mixed", json__ignore_parse_errors="true", **options) + "SELECT id FROM mixed;", "'json.ignore-parse-errors' = 'true' cannot be combined")
    done = runner.run(runner.table("mixed", json__ignore_parse_errors="true").replace("\n", "") + "SELECT id FROM mixed WHERE id < 3;")
    check("partition 0 of topic 'mixed', offset 1: column `id`" in done.stderr, f"what was passed over is not told: {done.stderr}")


def test_datastream_example(runner):
    """A program in Rust, which the tests have built."""
    program = example("kafka_totals")
    runner.broker.create("typed-in", "typed-out", partitions=2)
    runner.write("typed-in", [(n % 2, None, {"customer": "ab"[n % 2], "amount": n}) for n in range(6)])
    subprocess.run([program, runner.broker.address, "typed-in", "typed-out"], check=True, capture_output=True, timeout=60)
    last = {}
    for message in sorted(runner.broker.read("typed-out"), key=lambda message: (message.partition(), message.offset())):
        total = json.loads(message.value())
        last[total["customer"]] = max(total["amount"], last.get(total["customer"], 0))
    check(last == {"a": 6, "b": 9}, f"{last}")


def test_tls_and_sasl(runner, tmp_path):
    """TLS, and SASL with a password."""
    def secure(mechanism, password, **options):
        module = f'Module required username="al" password="{password}";'
        return runner.table("places", properties__security__protocol="SASL_SSL", properties__bootstrap__servers=runner.broker.secure, properties__sasl__jaas__config=module,
                     properties__sasl__mechanism=mechanism, **options) + "SELECT COUNT(*) FROM places;"
    trusted = {"properties__ssl__truststore__type": "PEM", "properties__ssl__truststore__location": runner.broker.certificate}
    (tmp_path / "password").write_text("pw\n")
    for mechanism in ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"):
        runner.rows(secure(mechanism, f"${{file:{tmp_path}/password}}", **trusted), ["6"])
        runner.fails(secure(mechanism, "no", **trusted), "authenticate to", "the user or the password is wrong")
    runner.fails("SET 'restart-strategy.type' = 'none';" + secure("PLAIN", "pw", properties__default__api__timeout__ms="500"), "invalid peer certificate")

    # The certificate has only the broker's IP address.
    by_name = runner.broker.secure.replace("127.0.0.1", "localhost")
    unverified = {"properties__ssl__endpoint__identification__algorithm": ""}
    done = runner.succeeds(secure("PLAIN", "pw", **trusted, **unverified).replace(runner.broker.secure, by_name))
    check("hostname verification is disabled" in done.stderr, done.stderr)
    for options in (trusted, unverified):
        runner.fails(secure("PLAIN", "pw", properties__default__api__timeout__ms="0", **options).replace(runner.broker.secure, by_name), "certificate")


class SchemaRegistry(http.server.BaseHTTPRequestHandler):
    """Stores one schema."""
    schema = b""

    def do_POST(self) -> None:
        SchemaRegistry.schema = self.rfile.read(int(self.headers["content-length"]))
        self.respond(b'{"id": 1}')

    def do_GET(self) -> None:
        self.respond(self.schema)

    def respond(self, body: bytes) -> None:
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


def test_java_key_stores(runner):
    """JKS and PKCS12 stores, for the broker and for a schema registry that requires mutual TLS."""
    broker, both = runner.broker, f"{runner.broker.directory}/both.pem"
    stores = {kind: f"{broker.directory}/store.{kind}" for kind in ("PKCS12", "JKS")}
    subprocess.run(["openssl", "pkcs12", "-export", "-in", both, "-out", stores["PKCS12"], "-passout", "pass:secret"], check=True)
    subprocess.run(["keytool", "-J-XX:TieredStopAtLevel=1", "-importkeystore", "-srckeystore", stores["PKCS12"], "-srcstorepass", "secret",
                    "-destkeystore", stores["JKS"], "-deststoretype", "JKS", "-deststorepass", "secret"], check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(both)
    context.load_verify_locations(broker.certificate)
    context.verify_mode = ssl.CERT_REQUIRED
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), SchemaRegistry) as registry:
        registry.socket = context.wrap_socket(registry.socket, server_side=True)
        threading.Thread(target=registry.serve_forever, daemon=True).start()

        def table(kind: str, wrong: str = "") -> str:
            options = {"format": "avro-confluent", "avro-confluent.url": f"https://127.0.0.1:{registry.server_port}",
                       "properties.security.protocol": "SASL_SSL", "properties.bootstrap.servers": broker.secure,
                       "properties.sasl.jaas.config": 'Module required username="al" password="pw";', "properties.ssl.truststore.type": kind}
            for store in ("properties.ssl.truststore", "avro-confluent.ssl.truststore", "avro-confluent.ssl.keystore"):
                options |= {f"{store}.location": stores[kind], f"{store}.password": "wrong" if store == wrong else "secret"}
            return runner.table(kind, **options)

        broker.create(*stores, partitions=1)
        for kind in stores:
            runner.rows(table(kind) + f"INSERT INTO {kind} VALUES (1, 'a'); SELECT * FROM {kind}", ["1,a"])
        for wrong in ("properties.ssl.truststore", "avro-confluent.ssl.keystore"):
            runner.fails(table("JKS", wrong) + "SELECT * FROM JKS", stores["JKS"], "the password is wrong")
        registry.shutdown()


class Tokens(http.server.BaseHTTPRequestHandler):
    """An endpoint that gives tokens for four seconds to the client `al`, whose secret is `pw`."""
    given: typing.ClassVar = []

    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"])).decode()
        if self.headers["authorization"] != "Basic " + base64.b64encode(b"al:pw").decode():
            self.send_response(401)
            self.end_headers()
            self.wfile.write(b'{"error": "invalid_client"}')
            return
        now = int(time.time())
        parts = [{"alg": "none"}, {"sub": "al", "scope": "kafka", "iat": now, "exp": now + 4}]
        token = ".".join(base64.urlsafe_b64encode(json.dumps(part).encode()).decode().rstrip("=") for part in parts) + "."
        self.given.append(body)
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"access_token": token, "token_type": "Bearer", "expires_in": 4}).encode())

    def log_message(self, *_):
        pass


def test_oauth_tokens(runner, tmp_path):
    """Logins by tokens, which a long job renews."""
    endpoint = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Tokens)
    threading.Thread(target=endpoint.serve_forever, daemon=True).start()

    def by_token(name, secret, url=f"http://127.0.0.1:{endpoint.server_port}/token", **options):
        module = f'{OAUTH}.OAuthBearerLoginModule required clientId="al" clientSecret="{secret}" scope="kafka all";'
        return runner.table(name, properties__security__protocol="SASL_PLAINTEXT", properties__bootstrap__servers=runner.broker.by_token,
                     properties__sasl__mechanism="OAUTHBEARER", properties__sasl__jaas__config=module, properties__sasl__oauthbearer__token__endpoint__url=url,
                     properties__sasl__login__callback__handler__class=f"{OAUTH}.OAuthBearerLoginCallbackHandler", **options)

    (tmp_path / "secret").write_text("pw")
    runner.rows(by_token("places", f"${{file:{tmp_path}/secret}}") + "SELECT COUNT(*) FROM places;", ["6"])
    check(set(Tokens.given) == {"grant_type=client_credentials&scope=kafka+all"}, f"{Tokens.given}")
    runner.fails(by_token("places", "no") + "SELECT COUNT(*) FROM places;", "cannot get an OAuth token", "status 401", "invalid_client")
    with tempfile.NamedTemporaryFile("w") as file:
        file.write("no token")
        file.flush()
        runner.fails(by_token("places", "", f"file://{file.name}") + "SELECT COUNT(*) FROM places;", "authenticate to", runner.broker.by_token)
    runner.broker.create("renewed", partitions=1)
    Tokens.given.clear()
    made = "CREATE TABLE made (id BIGINT) WITH ('connector' = 'datagen', 'number-of-rows' = '100', 'rows-per-second' = '10', " \
        "'fields.id.kind' = 'sequence', 'fields.id.start' = '1', 'fields.id.end' = '100');\n"
    script = "SET 'execution.checkpointing.interval' = '300 ms'; SET 'restart-strategy.type' = 'none';" + made + by_token("renewed", "pw")
    begun = time.monotonic()
    done = runner.run(script + "INSERT INTO renewed SELECT id, '' FROM made;")
    most = 2 + (time.monotonic() - begun) / 3
    check(done.returncode == 0, done.stderr)
    check(len(runner.broker.read("renewed")) == 100 and 3 <= len(Tokens.given) <= most, f"{len(Tokens.given)} tokens; {done.stderr}")
    endpoint.shutdown()


def test_errors(runner):
    missing = runner.table("nowhere") + "SELECT * FROM nowhere;"
    runner.fails(missing, "'nowhere'", "there is no such topic or partition")
    away = runner.table("places", properties__bootstrap__servers="127.0.0.1:1", properties__default__api__timeout__ms="500")
    runner.fails("SET 'restart-strategy.type' = 'none';" + away + "SELECT * FROM places;", "Kafka at 127.0.0.1:1", "Connection refused")
    runner.fails(runner.table("places", scan__startup__mode=None) + "SELECT * FROM places;", "the start offset is undefined", "earliest-offset")
    runner.fails(runner.table("places", properties__fetch__min__bytes="1 KB") + "SELECT * FROM places;", "'fetch.min.bytes': '1 KB' is not a number")
    runner.broker.forget("places", 0, 2)
    gone = {"scan__startup__mode": "specific-offsets", "scan__startup__specific_offsets": "partition:0,offset:0;partition:1,offset:0"}
    runner.fails(runner.table("places", **gone) + "SELECT id FROM places;", "offset 0 is out of range", "the earliest offset is 2")
    runner.rows(runner.table("places", properties__auto__offset__reset="earliest", **gone) + "SELECT id FROM places;", ["1", "3", "4", "5"])
    runner.rows(runner.table("places", properties__auto__offset__reset="latest", **gone) + "SELECT id FROM places;", ["1", "3", "4", "5"])
    runner.write("places", [(0, None, "{broken")])
    runner.fails(runner.table("places") + "SELECT * FROM places;", "partition 0 of topic 'places', offset 3", "{broken")


def test_source_discovers_partitions(runner, directory):
    """Rows of partitions that a job finds while it runs."""
    runner.broker.create("grows", partitions=1)
    endless = runner.table("grows", scan__bounded__mode=None, scan__topic_partition_discovery__interval="200 ms")
    out = f"{directory}/grown"
    sink = f"CREATE TABLE grown (id BIGINT) WITH ('connector' = 'filesystem', 'path' = '{out}', 'format' = 'csv');\n"
    script = "SET 'execution.checkpointing.interval' = '100 ms';" + endless + sink + "INSERT INTO grown SELECT id FROM grows;"
    with subprocess.Popen([runner.binary, "sql", "--quiet", "-e", script]) as job:
        try:
            runner.write("grows", [(0, None, {"id": 1, "name": ""})])
            runner.broker.grow("grows", 3)
            time.sleep(1)
            runner.write("grows", [(partition, None, {"id": 10 + partition, "name": ""}) for partition in range(3)])
            wait_for(lambda: written(out), ["1", "10", "11", "12"], "new partitions")
        finally:
            job.kill()


def copy_job(runner, directory, cleanup, name, settings="", **options):
    """Starts or resumes a job that copies the ids of an unbounded table to `directory/out`."""
    sink = f"CREATE TABLE o (id BIGINT) WITH ('connector' = 'filesystem', 'path' = '{directory}/out', 'format' = 'csv');"
    source = runner.table(name, scan__bounded__mode=None, **options)
    job = Job(runner.binary, KEYS.format(directory=directory) + settings + source + sink + f"INSERT INTO o SELECT id FROM {name}", directory)
    cleanup.callback(job.kill)
    job.start()
    return job


NO_RESTARTS = "SET 'restart-strategy.type' = 'none';"


def test_job_with_a_latency_budget_fetches_live_rows_together(runner, directory, cleanup):
    runner.broker.create("paced", partitions=1)
    address, requests = cleanup.enter_context(limited_versions(runner.broker.port, {}))
    budget_s, row_count, fetch_key = 0.2, 200, 1
    began = time.monotonic()
    copy_job(runner, directory, cleanup, "paced", "SET 'execution.checkpointing.interval' = '2 s';", properties__bootstrap__servers=address)

    def count_fetches():
        return sum(count for (key, _), count in list(requests.items()) if key == fetch_key)

    until("the first fetch", count_fetches)
    producer = runner.broker.producer(**{"linger.ms": 0})
    for number in range(row_count):
        producer.produce("paced", json.dumps({"id": number}))
        producer.flush()
        time.sleep(0.005)
    assert count_fetches() <= 2 * (time.monotonic() - began) / budget_s + 5
    wait_for(lambda: sorted(map(int, written(f"{directory}/out"))), list(range(row_count)), "all rows")


def test_topic_pattern_waits_for_its_first_match(runner, directory, cleanup):
    options = {"topic": None, "topic_pattern": "later-.*", "scan__topic_partition_discovery__interval": "200 ms"}
    job = copy_job(runner, directory, cleanup, "later", NO_RESTARTS + "SET 'parallelism.default' = '2';", **options)
    until("a checkpoint without partitions", job.has_checkpoint)
    job.kill()
    job.start()
    runner.broker.create("later-1", partitions=2)
    runner.write("later-1", [(partition, None, {"id": partition}) for partition in range(2)])
    wait_for(lambda: written(f"{directory}/out"), ["0", "1"], "the new topic")


def test_rejected_reauthentication_opens_a_new_connection(runner, directory, cleanup):
    def issue(principal):
        parts = [{"alg": "none"}, {"sub": principal, "iat": int(time.time()) - 5, "exp": int(time.time()) + 3600}]
        Path(directory, "next").write_text("".join(base64.urlsafe_b64encode(json.dumps(part).encode()).decode().rstrip("=") + "." for part in parts))
        os.rename(f"{directory}/next", f"{directory}/token")

    runner.broker.create("principals", partitions=1)
    runner.write("principals", [(0, None, {"id": 1})])
    issue("first")
    copy_job(runner, directory, cleanup, "principals", NO_RESTARTS, properties__bootstrap__servers=runner.broker.by_token,
             properties__security__protocol="SASL_PLAINTEXT", properties__sasl__mechanism="OAUTHBEARER",
             properties__sasl__oauthbearer__token__endpoint__url=f"file://{directory}/token", properties__sasl__jaas__config="Module required;")
    wait_for(lambda: written(f"{directory}/out"), ["1"], "the first session")
    issue("second")
    # A session lasts 3 s.
    time.sleep(4)
    runner.write("principals", [(0, None, {"id": 2})])
    wait_for(lambda: written(f"{directory}/out"), ["1", "2"], "the second session")


# The client's oldest and newest version of each request that a source or a sink sends, by API key.
VERSIONS = {0: (3, 7), 1: (4, 13), 2: (1, 5), 3: (1, 10), 8: (2, 7), 9: (1, 5), 10: (1, 2), 22: (0, 1), 23: (2, 3), 24: (0, 2), 26: (0, 2)}


@pytest.mark.parametrize("step", [step if step in (0, 3) else pytest.param(step, marks=pytest.mark.nightly) for step in range(10)])
def test_request_versions_are_negotiated(runner, directory, cleanup, step):
    topic = f"versions{step}"
    runner.broker.create(topic, partitions=1)
    newest = {key: min(oldest + step, last) for key, (oldest, last) in VERSIONS.items()}
    address, used = cleanup.enter_context(limited_versions(runner.broker.port, newest))
    options = {"properties__bootstrap__servers": address, "properties__group__id": topic, "scan__startup__mode": "group-offsets"}
    insert = runner.table(topic, sink__delivery_guarantee="exactly-once", sink__transactional_id_prefix=topic, **options) + f"INSERT INTO {topic} VALUES "

    runner.succeeds(insert + "(1, 'a')")
    job = copy_job(runner, directory, cleanup, topic, NO_RESTARTS, properties__auto__offset__reset="earliest", **options)
    wait_for(lambda: written(f"{directory}/out"), ["1"], "the first row")
    until("the committed offset", lambda: runner.run(runner.table(topic, **options) + f"SELECT id FROM {topic}").returncode == 0)
    job.kill()
    runner.succeeds(insert + "(2, 'b')")
    job.start()
    wait_for(lambda: written(f"{directory}/out"), ["1", "2"], "the restored job")
    assert {(key, version) for key, version in used if key in newest} == set(newest.items())


@pytest.mark.parametrize("guarantee", ["at-least-once", "exactly-once"])
def test_pipelined_writes_stay_in_order_when_responses_are_lost(runner, guarantee):
    topic, rows = f"lossy-{guarantee}", 6000
    runner.broker.create(topic, partitions=2)
    read, produce_responses = response_reader(runner.broker.port), itertools.count(1)

    def lose_some(responses, port):
        response = read(responses, port)
        # The body of a produce response starts with its list of topics.
        is_produce = response[14:].startswith(topic.encode())
        return b"" if is_produce and next(produce_responses) % 17 == 0 else response

    with delayed(runner.broker.port, 0.005, lose_some) as port:
        sink = runner.table(topic, "id INT", properties__bootstrap__servers=f"127.0.0.1:{port}", properties__batch__size=600,
                            sink__delivery_guarantee=guarantee, sink__transactional_id_prefix=topic)
        runner.succeeds(f"""SET 'parallelism.default' = '1'; {NO_RESTARTS} {sink}
            CREATE TABLE g (id INT) WITH ('connector' = 'datagen', 'fields.id.kind' = 'sequence', 'fields.id.start' = '1', 'fields.id.end' = '{rows}');
            INSERT INTO `{topic}` SELECT id FROM g""")

    messages = runner.broker.read(topic)
    partitions = [[json.loads(message.value())["id"] for message in messages if message.partition() == number] for number in range(2)]
    assert next(produce_responses) > 100
    assert all(ids == sorted(ids) and len(ids) > rows / 3 for ids in partitions)
    assert sorted(partitions[0] + partitions[1]) == list(range(1, rows + 1))


def test_unsupported_request_version_is_named(runner):
    with limited_versions(runner.broker.port, {3: 0}) as (address, _):
        runner.fails(runner.table("places", properties__bootstrap__servers=address) + "SELECT * FROM places", "Metadata requests", "offers 0 to 0")


@pytest.mark.nightly
def test_log_truncation_is_detected_after_a_restore(runner, directory, cleanup):
    broker = runner.broker
    broker.create("cut", partitions=1)
    segment = Path(broker.directory, f"data/cut-0/{0:020}.log")
    runner.write("cut", [(0, None, {"id": 1})])
    retained_bytes = segment.stat().st_size
    runner.write("cut", [(0, None, {"id": 2})])
    job = copy_job(runner, directory, cleanup, "cut")
    wait_for(lambda: written(f"{directory}/out"), ["1", "2"], "the first epoch")

    job.kill()
    broker.kill()
    os.truncate(segment, retained_bytes)
    broker.start()
    broker.wait()
    runner.write("cut", [(0, None, {"id": n}) for n in (3, 4)])
    job.start()
    assert job.process.wait(120) and "log truncation detected at offset 1" in Path(job.log).read_text()
    copy_job(runner, directory, cleanup, "cut", properties__auto__offset__reset="earliest")
    wait_for(lambda: written(f"{directory}/out"), ["1", "2", "3", "4"], "the second epoch")


def written(directory):
    """The rows in the files of a sink."""
    rows = []
    for name in os.listdir(directory) if os.path.isdir(directory) else []:
        if name.startswith("part-"):
            with open(f"{directory}/{name}") as file:
                rows += file.read().split()
    return sorted(rows)


def wait_for(found, expected, what):
    end, rows = time.monotonic() + 40, found()
    while rows != expected and time.monotonic() < end:
        time.sleep(0.05)
        rows = found()
    check(rows == expected, f"{what}: expected {len(expected)} rows, got {len(rows)}: {rows[:5]} … {rows[-5:]}")


def test_backlogs_and_large_records(runner):
    """Partitions with a backlog are read alike, so that none of their rows is late, however little comes at a time; and a large record arrives."""
    runner.broker.create("wide", partitions=8, **{"max.message.bytes": "4000000"})
    begun = 1_700_000_000_000
    rows = [(partition, None, {"id": n, "name": ""}, begun + n * 1000) for n in range(300) for partition in range(8)]
    # The broker keeps them in order.
    runner.write("wide", rows, **{"batch.num.messages": 10, "enable.idempotence": True})
    columns = COLUMNS + ", at TIMESTAMP(3) METADATA FROM 'timestamp', WATERMARK FOR at AS at - INTERVAL '1' SECOND"
    # An answer has one batch.
    slow = runner.table("wide", columns, properties__fetch__max__bytes="1")
    count = "SELECT COUNT(*), SUM(n) FROM (SELECT COUNT(*) AS n FROM TABLE(TUMBLE(TABLE wide, DESCRIPTOR(at), INTERVAL '10' SECOND)) " \
        "GROUP BY window_start, window_end) AS windows;"
    runner.rows("SET 'table.exec.source.idle-timeout' = '20 ms';" + slow + count, ["30,2400"], "-p", "1")
    large = [(partition, None, {"id": 1000 + partition, "name": "x" * 2_000_000}) for partition in (1, 5)]
    runner.write("wide", large, **{"message.max.bytes": 4_000_000})
    runner.rows(runner.table("wide", properties__max__partition__fetch__bytes="1000") + "SELECT id, CHAR_LENGTH(name) FROM wide WHERE id >= 1000;",
              ["1001,2000000", "1005,2000000"])


def test_recreated_topic(runner, directory):
    """A topic that is deleted and made anew is read from its first record on: by a job that goes on from a checkpoint, and by one that runs."""
    def write(first, last):
        runner.write("anew", [(0, None, {"id": n, "name": ""}) for n in range(first, last)])

    def rows(*ranges):
        return sorted(str(n) for first, last in ranges for n in range(first, last))

    out, checkpoints = f"{directory}/anew", f"{directory}/anew-checkpoints"
    runner.broker.create("anew", partitions=1)
    write(0, 50)
    sink = f"CREATE TABLE o (id BIGINT) WITH ('connector' = 'filesystem', 'path' = '{out}', 'format' = 'csv');\n"
    script = f"SET 'execution.checkpointing.interval' = '100 ms'; SET 'execution.checkpointing.dir' = '{checkpoints}';" \
        + runner.table("anew", scan__bounded__mode=None, properties__group__id="anew") + sink + "INSERT INTO o SELECT id FROM anew;"
    command = [runner.binary, "sql", "--quiet", "-e", script]
    with subprocess.Popen(command) as job:
        try:
            wait_for(lambda: written(out), rows((0, 50)), "before the topic is made anew")
        finally:
            job.kill()
    runner.broker.remake("anew")
    write(1000, 1080)
    with open(f"{directory}/anew.log", "w+") as log, subprocess.Popen([*command, "--from-checkpoint", checkpoints], stderr=log) as job:
        try:
            wait_for(lambda: written(out), rows((0, 50), (1000, 1080)), "from a checkpoint of the old topic")
            runner.broker.remake("anew")
            write(2000, 2200)
            wait_for(lambda: written(out), rows((0, 50), (1000, 1080), (2000, 2200)), "while it runs")
        finally:
            job.kill()
        log.seek(0)
        text = log.read()
        check(text.count("topic 'anew' was deleted and recreated") >= 2, text)


def test_kafka_to_postgres_example(runner, postgres):
    postgres.ask("CREATE TABLE per_minute (minute timestamptz PRIMARY KEY, orders bigint, total double precision)")
    runner.broker.create("orders", partitions=1)
    with open("examples/kafka_to_postgres/per_minute.sql") as file:
        script = file.read().replace("localhost:9092", runner.broker.address).replace("localhost:5432", f"127.0.0.1:{postgres.port}")
    begun = 1_700_000_040_000
    with subprocess.Popen([runner.binary, "sql", "--quiet", "-e", script]) as job:
        try:
            runner.write("orders", [(0, None, {"customer": "ann", "amount": n}, begun + n * 20_000) for n in range(8)])
            rows, end = [], time.monotonic() + 30
            while len(rows) < 2 and time.monotonic() < end:
                rows = postgres.ask("SELECT * FROM per_minute ORDER BY minute")
                time.sleep(0.1)
        finally:
            job.kill()
    check(rows == ["2023-11-14 22:14:00+00,3,3", "2023-11-14 22:15:00+00,3,12"], f"{rows}")


def exactly_once(runner, topic, value, **options):
    """A job that writes a row every 10 ms until something ends it."""
    numbers = "CREATE TABLE numbers (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '100', 'fields.n.kind' = 'sequence', " \
        "'fields.n.start' = '1', 'fields.n.end' = '1000000');\n"
    written = runner.table(topic, "n BIGINT", sink__delivery_guarantee="exactly-once", sink__transactional_id_prefix=topic, **options)
    return "SET 'execution.checkpointing.interval' = '300 ms';\n" + numbers + written + f"INSERT INTO `{topic}` SELECT {value} FROM numbers;"


def test_ended_job_leaves_no_open_transaction(runner):
    """Who reads committed records waits for no job that has ended, however it has."""
    for topic, value in [("cancelled", "n"), ("failing", "n + 0 / (300 - n)")]:
        runner.broker.create(topic, partitions=1)
        # As a shell begins a background job.
        command = ["sh", "-c", 'trap "" INT; exec "$@"', "sh", runner.binary, "sql", "-e", exactly_once(runner, topic, value, properties__linger__ms="5")]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as job:
            if topic == "cancelled":
                until("rows are committed", lambda: len(runner.broker.read("cancelled")) > 50)
                job.terminate()
            told = job.communicate(timeout=60)[1]
        check(job.returncode != 0, told)
        runner.write(topic, [(0, None, {"n": -1})])
        found = [json.loads(message.value())["n"] for message in runner.broker.read(topic)]
        check(found[-1] == -1 and len(found) > 50, f"{topic}: readers see {len(found)} records, the last is {found[-1:]}\n{told}")
        check(found[:-1] == list(range(1, len(found))), f"{topic}: not each row once")


class ExpiredTransaction:
    """A job that was killed between a checkpoint and its commit, and whose transaction the broker has aborted since."""

    def __init__(self, runner, directory, topic):
        self.broker, self.topic, self.checkpoints = runner.broker, topic, f"{directory}/checkpoints"
        self.log = Path(directory, "log")
        self.broker.create(topic, partitions=2)
        script = exactly_once(runner, topic, "n", properties__transaction__timeout__ms="5000")
        self.command = [runner.binary, "sql", "--quiet", "--set", f"execution.checkpointing.dir={self.checkpoints}", "-e", script]
        self.crash("before-commit:4")
        runner.write(topic, [(partition, None, {"n": 0}) for partition in range(2)])
        until("the broker aborts the transaction", lambda: self.numbers().count(0) == 2)

    def crash(self, fault, *options):
        died = subprocess.run([*self.command, *options], check=False, capture_output=True, timeout=60, env={**os.environ, "STREAMKEEPER_FAULT": fault})
        assert died.returncode == -signal.SIGABRT, died

    def numbers(self, partition=None):
        return [json.loads(message.value())["n"] for message in self.broker.read(self.topic) if partition in (None, message.partition())]

    def resume(self, *options):
        """Runs the job until it has failed, or has committed new rows. Returns its messages."""
        goal = max(self.numbers()) + 100
        with self.log.open("w") as log, subprocess.Popen([*self.command, *options], stderr=log) as job:
            try:
                until("the job continues or fails", lambda: job.poll() is not None or max(self.numbers()) > goal)
            finally:
                job.terminate()
        return self.log.read_text()


def test_expired_transaction_is_sent_again_once_and_in_order(runner, directory):
    job = ExpiredTransaction(runner, directory, "late")
    committed_count = len(job.numbers())
    job.crash("after-resend:1", "--from-checkpoint", job.checkpoints)
    until("the copy is visible", lambda: len(job.numbers()) > committed_count)

    log = job.resume("--from-checkpoint", job.checkpoints)
    until("the last commit is visible", lambda: len(set(job.numbers())) == max(job.numbers()) + 1)
    numbers = sorted(number for number in job.numbers() if number)
    assert numbers == list(range(1, len(numbers) + 1)) and len(numbers) > committed_count + 100, log
    for partition in range(2):
        in_partition = [number for number in job.numbers(partition) if number]
        assert in_partition == sorted(in_partition)


@pytest.mark.nightly
def test_expired_transaction_without_its_records_fails_the_job(runner, directory):
    job = ExpiredTransaction(runner, directory, "gone")
    for message in runner.broker.read("gone"):
        if json.loads(message.value())["n"] == 0:
            runner.broker.forget("gone", message.partition(), message.offset())

    log = job.resume("--from-checkpoint", job.checkpoints)
    assert "has deleted its records" in log and "--allow-non-restored-state" in log, log
    assert job.numbers() == [0, 0]

    log = job.resume("--from-checkpoint", job.checkpoints, "--allow-non-restored-state")
    assert max(job.numbers()) > 100, log


@pytest.mark.nightly
def test_benchmark_cleans_up(runner, directory):
    """`streamkeeper bench` on topics of its own, which are gone behind it."""
    command = [runner.binary, "bench", "--kafka", runner.broker.address, "--bids", "5000", "--queries", "q2,copy", "--data", f"{directory}/nexmark"]
    done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=240, env={key: value for key, value in os.environ.items() if key != "FLINK_HOME"})
    check(done.returncode == 0, done.stderr)
    queries, late = done.stdout.split("\n\n")
    names = [line.split()[0] for line in queries.splitlines()]
    check(names == ["query", "q2", "copy"] and late.splitlines()[-1].startswith("copy "), done.stdout)
    left, end = True, time.monotonic() + 30
    while left and time.monotonic() < end:
        left = [topic for topic in runner.broker.wait().topics if topic.startswith("streamkeeper-bench")]
    check(not left, f"topics are left: {left}")


@pytest.mark.parametrize(("parallelism", "lagging"), [(1, []), *(pytest.param(*case, marks=pytest.mark.nightly) for case in [(3, []), (1, [1, 2]), (3, [1, 2])])])
def test_stalled_window_names_its_idle_partitions(runner, directory, cleanup, parallelism, lagging):
    """No partition stays active. Two are empty, or have only an early row."""
    topic = f"stalled{parallelism}{len(lagging)}"
    runner.broker.create(topic, partitions=3)
    early = [(partition, None, {"ts": "2026-01-01 00:00:00"}) for partition in [0, *lagging]]
    runner.write(topic, [*early, (0, None, {"ts": "2026-01-01 02:00:00"})])
    script = runner.table(topic, "ts TIMESTAMP(3), WATERMARK FOR ts AS ts", scan__bounded__mode="unbounded") + f"""
        SET 'parallelism.default' = '{parallelism}';
        SELECT 'closed' FROM TUMBLE(TABLE {topic}, DESCRIPTOR(ts), INTERVAL '1' HOUR) GROUP BY window_start, window_end"""

    stalled = BackgroundScript(runner, script, directory, cleanup)
    expected = [f"{topic}-1", f"{topic}-2", "table.exec.source.idle-timeout"]
    stalled.until("the warning", lambda: all(part in stalled.log.read_text() for part in expected))
    print(stalled.log.read_text())
    runner.rows(f"SET 'table.exec.source.idle-timeout' = '1 s'; {script} LIMIT 1", ["closed"])
