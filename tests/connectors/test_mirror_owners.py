"""A mirror writes only targets that it owns, and its topics retain what a reread must retract."""

import collections
import itertools
import json
import os
import subprocess
from pathlib import Path

import pytest

from harness.checks import until
from harness.jobs.local_sql import run_sql
from harness.paths import ROOT
from harness.peers.paimon import needs_paimon, paimon_settings

psycopg = pytest.importorskip("psycopg")
pytestmark = pytest.mark.needs("postgres")

NAMES = (f"owned{n}" for n in itertools.count())
ENVIRONMENT = os.environ | {"STREAMKEEPER_JARS": str(ROOT / "java")}


class Source:
    """A database with one table, and its local mirror."""

    def __init__(self, binary, directory, server, table):
        self.binary, self.directory, self.table, self.port, self.name = binary, Path(directory), table, server.port, next(NAMES)
        self.process = None
        self.log = self.directory / f"{self.name}.log"
        self.url = f"postgres://postgres@127.0.0.1:{server.port}/{self.name}"
        server.ask(f"CREATE DATABASE {self.name}")
        self.connection = psycopg.connect(self.url, autocommit=True)
        self.execute(f"CREATE TABLE {table} (id int PRIMARY KEY, v text); INSERT INTO {table} SELECT n, '{self.name}' FROM generate_series(1, 8) n")

    def execute(self, statements):
        self.connection.execute(statements)

    def rows(self):
        return [row for row, in self.connection.execute(f"SELECT row_to_json(t) FROM {self.table} t ORDER BY id")]

    def copy_once(self, sink, *arguments, code=0):
        source = {"type": "postgres", "hostname": "127.0.0.1", "port": self.port, "username": "postgres", "tables": rf"{self.name}.public.\.*",
                  "scan.startup.mode": "snapshot"}
        (self.directory / f"{self.name}.yaml").write_text(json.dumps({"source": source, "sink": sink, "pipeline": {"parallelism": 1}}))
        command = [self.binary, "mirror", f"{self.name}.yaml", *arguments]
        done = subprocess.run(command, cwd=self.directory, env=ENVIRONMENT, check=False, capture_output=True, text=True, timeout=600)
        assert done.returncode == code, done.stderr
        return done.stderr

    def start(self, target):
        with self.log.open("a") as log:
            command = [self.binary, "mirror", self.url, target, "--set=execution.checkpointing.interval=300 ms"]
            self.process = subprocess.Popen(command, cwd=self.directory, stdout=log, stderr=log)

    def wait_for(self, what, condition):
        def check():
            assert self.process.poll() is None, self.log.read_text()
            return condition()
        until(what, check, 180)

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()


@pytest.fixture
def source(binary, directory, postgres, cleanup):
    table = next(NAMES)

    def create():
        created = Source(binary, directory, postgres, table)
        cleanup.callback(created.connection.close)
        cleanup.callback(created.kill)
        return created
    return create


@pytest.fixture(scope="module")
def kafka(module_directory):
    """A broker with Kafka's default retention."""
    from harness.servers.kafka import Broker

    broker = Broker(module_directory, ["log.retention.ms=604800000"])
    try:
        broker.start()
        broker.wait()
        yield broker
    finally:
        broker.stop()


def topic_rows(kafka, topic):
    """Applies the events as a multiset, so that a missing, repeated or inexact delete shows."""
    if topic not in kafka.producer().list_topics(timeout=20).topics:
        return []
    counts = collections.Counter()
    for record in kafka.read(topic):
        event = json.loads(record.value())
        row = json.dumps(event["after"] or event["before"])
        counts[row] += 1 if event["op"] == "c" else -1
        assert counts[row] in (0, 1), event
    return sorted(map(json.loads, counts.elements()), key=lambda row: row["id"])


def topic_config(kafka, topic, key):
    from confluent_kafka.admin import AdminClient, ConfigResource

    admin = AdminClient({"bootstrap.servers": kafka.address})
    config, = admin.describe_configs([ConfigResource("topic", topic)]).values()
    return config.result()[key].value


def kafka_sink(kafka):
    return {"type": "kafka", "properties.bootstrap.servers": kafka.address}


@pytest.mark.nightly
@pytest.mark.needs("kafka")
@pytest.mark.parametrize("config", [None, {}, {"retention.ms": "86400000"}], ids=["created", "existing", "with own retention"])
def test_topic_of_another_mirror_is_rejected(source, kafka, config):
    first, second = source(), source()
    topic = f"public.{first.table}"
    if config is not None:
        kafka.create(topic, **config)
    first.copy_once(kafka_sink(kafka))
    assert topic_config(kafka, topic, "retention.ms") == (config or {}).get("retention.ms", "-1")

    assert "topic.prefix" in second.copy_once(kafka_sink(kafka), code=2)
    second.copy_once(kafka_sink(kafka) | {"topic.prefix": "crm"})
    assert (topic_rows(kafka, topic), topic_rows(kafka, f"crm.{topic}")) == (first.rows(), second.rows())

    second.copy_once(kafka_sink(kafka), "--resnapshot")
    assert "another name or source" in first.copy_once(kafka_sink(kafka), code=2)
    assert topic_rows(kafka, topic) == second.rows()


@pytest.mark.nightly
@pytest.mark.needs("kafka")
def test_topic_of_another_producer_is_rejected_until_it_is_recreated(source, kafka):
    first, second = source(), source()
    topic = f"public.{first.table}"
    first.copy_once(kafka_sink(kafka))
    kafka.remake(topic)
    producer = kafka.producer()
    producer.produce(topic, "foreign")
    assert producer.flush(60) == 0

    assert "another writer" in second.copy_once(kafka_sink(kafka), code=2)
    assert [record.value() for record in kafka.read(topic)] == [b"foreign"]
    assert topic_config(kafka, topic, "retention.ms") != "-1"

    kafka.remake(topic)
    second.copy_once(kafka_sink(kafka))
    assert topic_rows(kafka, topic) == second.rows()


@pytest.mark.nightly
@pytest.mark.needs("kafka")
def test_reread_survives_added_partitions_and_pauses_if_records_are_gone(source, kafka):
    shop = source()
    topic = f"public.{shop.table}"
    shop.execute("CREATE TABLE other (id int PRIMARY KEY)")
    shop.start(f"kafka://{kafka.address}")
    shop.wait_for("the snapshot", lambda: topic_rows(kafka, topic) == shop.rows())

    kafka.grow(topic, 7)
    shop.execute(f"ALTER TABLE {shop.table} ADD w int DEFAULT 7")
    shop.wait_for("the reread", lambda: topic_rows(kafka, topic) == shop.rows())

    kafka.forget(topic, 0, -1)
    remaining = len(kafka.read(topic))
    shop.execute(f"ALTER TABLE {shop.table} ADD x int DEFAULT 8; INSERT INTO other VALUES (1)")
    shop.wait_for("the pause", lambda: "is paused" in (log := shop.log.read_text()) and "cannot be retracted" in log)
    shop.wait_for("the other table", lambda: topic_rows(kafka, "public.other"))
    assert len(kafka.read(topic)) == remaining

    kafka.remake(topic)
    shop.wait_for("the new topic", lambda: topic_rows(kafka, topic) == shop.rows())


def test_iceberg_table_of_another_writer_is_rejected(source, binary, directory):
    first, second = source(), source()
    sink = {"type": "iceberg", "catalog.properties.type": "hadoop", "catalog.properties.warehouse": f"{directory}/lake"}
    table = f"lake.`public`.{first.table}"

    def sql(statements):
        done = run_sql(binary, f"CREATE CATALOG lake WITH ('type' = 'iceberg', 'catalog-type' = 'hadoop', 'warehouse' = '{directory}/lake'); {statements}")
        assert done.returncode == 0, done.stderr
        return {line.split(",")[-1] for line in done.stdout.splitlines()[1:]}

    sql(f"CREATE DATABASE lake.`public`; CREATE TABLE {table} (id INT PRIMARY KEY NOT ENFORCED, v STRING); INSERT INTO {table} VALUES (9, 'foreign')")
    assert "another writer" in first.copy_once(sink, code=2)
    first.copy_once(sink, "--resnapshot")
    assert "another name or source" in second.copy_once(sink, code=2)
    assert sql(f"SELECT v FROM {table}") == {first.name}


@pytest.mark.nightly
@needs_paimon
def test_paimon_table_changes_its_owner_when_it_is_claimed(source, paimon, directory):
    first, second = source(), source()
    sink = {"type": "paimon", "catalog.properties.warehouse": f"{directory}/lake"}
    settings = [f"--set={key}={value}" for key, value in paimon_settings().items()]
    first.copy_once(sink, *settings)
    second.copy_once(sink, *settings, "--resnapshot")
    assert "another name or source" in first.copy_once(sink, *settings, code=2)
    assert {row["v"] for row in paimon.read(Path(directory, "lake/public.db", first.table))} == {second.name}
