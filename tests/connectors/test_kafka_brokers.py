"""Jobs on three Kafka 4 brokers, while leaders move, brokers fail, and quotas apply. No job may restart."""

import contextlib
import os
import signal
import subprocess
import threading
import time

import pytest

from harness.checks import until
from harness.jobs.runner import BackgroundScript, SqlRunner, with_clause
from harness.paths import PROGRAMS
from harness.servers.kafka import JAVA, cluster_nodes

kafka = pytest.importorskip("confluent_kafka")
kafka_admin = pytest.importorskip("confluent_kafka.admin")

pytestmark = [pytest.mark.nightly, pytest.mark.needs("kafka")]

PARTITIONS = 3


@pytest.fixture(scope="module")
def brokers(module_directory):
    with contextlib.ExitStack() as stack:
        nodes = cluster_nodes(module_directory)
        for node in nodes:
            stack.callback(node.stop)
            node.start()
        for broker in nodes[1:]:
            broker.wait()
        yield nodes[1:]


def client_settings(brokers):
    return {"bootstrap.servers": ",".join(broker.address for broker in brokers), "log_level": 0, "socket.timeout.ms": 10_000}


def create(brokers, *topics):
    admin = kafka_admin.AdminClient(client_settings(brokers))
    for created in admin.create_topics([kafka_admin.NewTopic(topic, PARTITIONS, 3) for topic in topics]).values():
        created.result()


def table(brokers, topic, **options):
    defaults = {"connector": "kafka", "topic": topic, "properties.bootstrap.servers": client_settings(brokers)["bootstrap.servers"],
                "format": "raw", "scan.startup.mode": "earliest-offset"}
    return f"CREATE TABLE {topic} (s STRING) {with_clause(defaults, **options)};"


def restore_leaders(brokers):
    """Waits until all replicas are in sync, and moves each partition back to its preferred leader."""
    admin = kafka_admin.AdminClient(client_settings(brokers))

    def are_preferred():
        time.sleep(1)
        partitions = [partition for topic in admin.list_topics(timeout=60).topics.values() for partition in topic.partitions.values()]
        if any(len(partition.isrs) < 3 for partition in partitions):
            return False
        admin.elect_leaders(kafka.ElectionType.PREFERRED).result()
        return all(partition.leader == partition.replicas[0] for partition in partitions)

    until("the preferred leaders", are_preferred, 600)


class Numbers(threading.Thread):
    """Writes consecutive numbers to the topic `numbers` until it is stopped."""

    def __init__(self, brokers):
        super().__init__(daemon=True)
        self.producer = kafka.Producer(client_settings(brokers) | {"enable.idempotence": True, "message.timeout.ms": 0})
        self.count = 0
        self.stopped = threading.Event()

    def run(self):
        while not self.stopped.wait(0.5):
            for _ in range(10 * PARTITIONS):
                self.producer.produce("numbers", str(self.count), partition=self.count % PARTITIONS)
                self.count += 1
            self.producer.poll(0)


@pytest.mark.timeout(2400)
def test_job_keeps_committing_while_each_broker_fails_in_turn(binary, brokers, directory, cleanup, parameters):
    timeout = {"properties.request.timeout.ms": parameters(request_timeout_ms=(10_000, 30_000)).request_timeout_ms}
    create(brokers, "numbers", "copies")
    script = f"""SET 'execution.checkpointing.interval' = '2 s'; SET 'execution.checkpointing.dir' = '{directory}/checkpoints';
        SET 'restart-strategy.type' = 'none'; SET 'parallelism.default' = '2';
        {table(brokers, "numbers", properties__group__id="job", **timeout)}
        {table(brokers, "copies", sink__delivery_guarantee="exactly-once", sink__transactional_id_prefix="copies", **timeout)}
        INSERT INTO copies SELECT * FROM numbers"""
    job = BackgroundScript(SqlRunner(binary), script, directory, cleanup)
    numbers = Numbers(brokers)
    numbers.start()
    cleanup.callback(numbers.stopped.set)
    consumer = kafka.Consumer(client_settings(brokers) | {"group.id": "test", "isolation.level": "read_committed", "enable.auto.commit": False})
    consumer.assign([kafka.TopicPartition("copies", partition, 0) for partition in range(PARTITIONS)])
    cleanup.callback(consumer.close)
    committed = set()

    def await_commit(what, count):
        def has_all():
            committed.update(int(message.value()) for message in consumer.consume(10_000, 0.1) if not message.error())
            return committed.issuperset(range(count))

        started = time.monotonic()
        job.until(what, has_all)
        print(f"{what}: {time.monotonic() - started:.0f} s")

    await_commit("the first commit", 100)
    for broker, stop in zip(brokers, (signal.SIGKILL, signal.SIGTERM, signal.SIGKILL), strict=True):
        for fault in (signal.SIGSTOP, stop):
            broker.process.send_signal(fault)
            for which in ("a", "another"):
                await_commit(f"{which} commit after {fault.name} of broker {broker.number}", numbers.count + 50)
            if fault == signal.SIGSTOP:
                broker.process.send_signal(signal.SIGCONT)
            else:
                broker.process.wait()
                broker.start()
            restore_leaders(brokers)
            await_commit("a commit after the leaders have moved back", numbers.count + 50)

    numbers.stopped.set()
    numbers.join()
    await_commit("the last commit", numbers.count)
    assert sorted(int(message.value()) for message in brokers[0].read("copies")) == list(range(numbers.count))


def test_quotas_cause_no_timeouts_and_no_duplicates(binary, brokers):
    create(brokers, "slow")
    subprocess.run([*JAVA, PROGRAMS / "KafkaQuota.java", brokers[0].address, "slow", "30000"], check=True)
    sql = SqlRunner(binary, "SET 'parallelism.default' = '1';" + table(
        brokers, "slow", scan__bounded__mode="latest-offset", properties__client__id="slow", properties__enable__idempotence="false",
        properties__request__timeout__ms=3000, properties__batch__size=250_000, properties__max__partition__fetch__bytes=250_000))
    sql.environment = os.environ | {"STREAMKEEPER_LOG": "streamkeeper_kafka=debug"}

    written = sql.succeeds("""CREATE TABLE g (s STRING) WITH ('connector' = 'datagen', 'number-of-rows' = '2200', 'fields.s.length' = '1000');
        INSERT INTO slow SELECT * FROM g""")
    read = sql.succeeds("SELECT * FROM slow")
    assert len(brokers[0].read("slow")) == len(read.stdout.splitlines()[1:]) == 2200
    for done in (written, read):
        assert "throttles this client" in done.stderr and "timed out" not in done.stderr, done.stderr
