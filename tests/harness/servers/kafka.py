"""A local Apache Kafka broker, librdkafka as an independent client, and a SQL runner for Kafka tables."""

import itertools
import json
import os
import signal
import subprocess
import time

import pytest

from harness.checks import fail
from harness.jobs.runner import SqlRunner, with_clause
from harness.paths import FOREIGN
from server import free_port

pytest.importorskip("confluent_kafka")

from confluent_kafka import (
    Consumer,
    IsolationLevel,
    KafkaException,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic, OffsetSpec

# It starts in half the time if it compiles little.
JAVA = ["java", "-Xmx512m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", os.path.join(FOREIGN, "kafka/lib/*")]
# Groups and transactions of a single broker.
ALONE = ["offsets.topic.replication.factor=1", "offsets.topic.num.partitions=3", "transaction.state.log.replication.factor=1",
         "transaction.state.log.min.isr=1", "transaction.state.log.num.partitions=3", "auto.create.topics.enable=false",
         "transaction.abort.timed.out.transaction.cleanup.interval.ms=300"]

COLUMNS = "id BIGINT, name STRING"
PLAIN = 'org.apache.kafka.common.security.plain.PlainLoginModule required user_al="pw";'


OAUTH = "org.apache.kafka.common.security.oauthbearer"
# Whoever has a token without a signature, and has to show a new one from time to time.
BY_TOKEN = {
    "sasl.enabled.mechanisms": "OAUTHBEARER",
    "oauthbearer.sasl.jaas.config": f'{OAUTH}.OAuthBearerLoginModule required unsecuredLoginStringClaim_sub="broker";',
    "oauthbearer.sasl.server.callback.handler.class": f"{OAUTH}.internals.unsecured.OAuthBearerUnsecuredValidatorCallbackHandler",
    "oauthbearer.connections.max.reauth.ms": "3000",
}


class Broker:
    def __init__(self, directory, settings=(), host="127.0.0.1"):
        """It listens at `secure` as well, by TLS and where the user `al` has the password `pw`; who trusts `certificate` trusts it. At `by_token` it
        takes tokens."""
        self.port, controller = free_port(), free_port()
        self.secure, self.by_token = (f"127.0.0.1:{free_port()}" for _ in range(2))
        self.address = f"{host}:{self.port}"
        self.directory = os.path.join(directory, "kafka")
        os.makedirs(self.directory, exist_ok=True)
        self.config, self.certificate = f"{self.directory}/server.properties", f"{self.directory}/certificate.pem"
        key, both = f"{self.directory}/key.pem", f"{self.directory}/both.pem"
        subprocess.run(["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2", "-subj", "/CN=kafka", "-keyout", key,
                        "-out", self.certificate, "-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=critical,CA:FALSE"],
                       check=True, capture_output=True)
        with open(both, "w") as file:
            for part in (key, self.certificate):
                with open(part) as of_part:
                    file.write(of_part.read())
        lines = [
            "process.roles=broker,controller", "node.id=1", f"controller.quorum.voters=1@127.0.0.1:{controller}",
            f"listeners=PLAINTEXT://{self.address},LOGIN://{self.secure},TOKENS://{self.by_token},CONTROLLER://127.0.0.1:{controller}",
            f"advertised.listeners=PLAINTEXT://{self.address},LOGIN://{self.secure},TOKENS://{self.by_token}", "controller.listener.names=CONTROLLER",
            "listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,LOGIN:SASL_SSL,TOKENS:SASL_PLAINTEXT", f"log.dirs={self.directory}/data",
            f"ssl.keystore.location={both}", "ssl.keystore.type=PEM", "sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512",
            f"listener.name.login.plain.sasl.jaas.config={PLAIN}", "log.retention.ms=-1", *ALONE, *settings]
        lines += [f"listener.name.login.scram-sha-{bits}.sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required;"
                  for bits in (256, 512)]
        lines += [f"listener.name.tokens.{key}={value}" for key, value in BY_TOKEN.items()]
        with open(self.config, "w") as file:
            file.write("\n".join(lines) + "\n")
        format_it = [*JAVA, "kafka.tools.StorageTool", "format", "-t", "4L6g3nShT-eMCtK--X86sw", "-c", self.config]
        format_it += [part for bits in (256, 512) for part in ("--add-scram", f"SCRAM-SHA-{bits}=[name=al,password=pw]")]
        subprocess.run(format_it, check=True, capture_output=True)
        self.process = None

    def start(self, prefix=()):
        with open(f"{self.directory}/log", "a") as log:
            self.process = subprocess.Popen([*prefix, *JAVA, "kafka.Kafka", self.config], stdout=log, stderr=log)

    def kill(self):
        self.process.send_signal(signal.SIGKILL)
        self.process.wait()

    def stop(self):
        if self.process and self.process.poll() is None:
            self.kill()

    def wait(self):
        admin, end = AdminClient({"bootstrap.servers": self.address, "log_level": 0}), time.monotonic() + 240
        while time.monotonic() < end:
            try:
                return admin.list_topics(timeout=2)
            except Exception:  # noqa: BLE001  it says so in several ways
                time.sleep(0.2)
        fail(f"Kafka does not answer; its log is in {self.directory}")

    def create(self, *topics, partitions=4, **config):
        admin = AdminClient({"bootstrap.servers": self.address})
        for made in admin.create_topics([NewTopic(topic, partitions, 1, config=config) for topic in topics]).values():
            made.result()
        # Until a partition has its leader, a producer's batches are rejected, and their retries can reorder them.
        for topic in topics:
            self.ends(topic, partitions, IsolationLevel.READ_UNCOMMITTED)

    def remake(self, topic, partitions=1):
        """Deletes a topic, and makes another one of its name."""
        admin = AdminClient({"bootstrap.servers": self.address})
        for gone in admin.delete_topics([topic]).values():
            gone.result()
        end = time.monotonic() + 30
        while time.monotonic() < end:
            try:
                return self.create(topic, partitions=partitions)
            except Exception:  # noqa: BLE001  the old one is still being deleted
                time.sleep(0.05)
        fail(f"{topic} cannot be made anew")

    def grow(self, topic, partitions):
        admin = AdminClient({"bootstrap.servers": self.address})
        for made in admin.create_partitions([NewPartitions(topic, partitions)]).values():
            made.result()

    def forget(self, topic, partition, before):
        """Deletes the records before an offset."""
        admin = AdminClient({"bootstrap.servers": self.address})
        for gone in admin.delete_records([TopicPartition(topic, partition, before)]).values():
            gone.result()

    def producer(self, **config):
        return Producer({"bootstrap.servers": self.address, "linger.ms": 5, "log_level": 0, **config})

    def ends(self, topic, partitions, isolation):
        """The offsets behind the records that there are, by partition."""
        admin, end = AdminClient({"bootstrap.servers": self.address, "log_level": 0}), time.monotonic() + 30
        while True:
            asked = admin.list_offsets({TopicPartition(topic, number): OffsetSpec.latest() for number in range(partitions)}, isolation_level=isolation)
            try:
                return {place.partition: found.result().offset for place, found in asked.items()}
            except KafkaException:
                # A new topic is not led at once.
                if time.monotonic() > end:
                    raise
                time.sleep(0.1)

    def read(self, topic, committed=True):
        """All records that there are now."""
        level = "read_committed" if committed else "read_uncommitted"
        consumer = Consumer({"bootstrap.servers": self.address, "group.id": "judge", "isolation.level": level,
                             "enable.partition.eof": True, "enable.auto.commit": False, "auto.offset.reset": "earliest"})
        partitions = [TopicPartition(topic, p, 0) for p in consumer.list_topics(topic, timeout=20).topics[topic].partitions]
        isolation = IsolationLevel.READ_COMMITTED if committed else IsolationLevel.READ_UNCOMMITTED
        ends = self.ends(topic, len(partitions), isolation)
        consumer.assign(partitions)
        found, ended = [], {partition for partition, end in ends.items() if end == 0}
        while len(ended) < len(partitions):
            message = consumer.poll(30)
            if message is None:
                fail(f"{topic}: nothing came for 30 s (is a transaction open?)")
            if message.error():
                ended.add(message.partition())
                continue
            if message.offset() < ends[message.partition()]:
                found.append(message)
            # While somebody writes, nobody hears of an end.
            if message.offset() >= ends[message.partition()] - 1:
                ended.add(message.partition())
        consumer.close()
        return found


class Node(Broker):
    """A broker or the controller of a cluster."""

    def __init__(self, directory: str, number: int, address: str, settings: list[str]) -> None:
        self.number = number
        self.address = address
        self.directory = f"{directory}/kafka{number}"
        self.config = f"{self.directory}/server.properties"
        self.process = None
        os.makedirs(self.directory)
        with open(self.config, "w") as file:
            file.write("\n".join([f"node.id={number}", f"log.dirs={self.directory}/data", *settings]))
        subprocess.run([*JAVA, "kafka.tools.StorageTool", "format", "-t", "4L6g3nShT-eMCtK--X86sw", "-c", self.config], check=True, capture_output=True)


def cluster_nodes(directory: str) -> list[Node]:
    """A controller and three brokers, which are not started yet. A write needs two of its three replicas."""
    controller = f"127.0.0.1:{free_port()}"
    shared = [f"controller.quorum.voters=0@{controller}", "controller.listener.names=CONTROLLER", "min.insync.replicas=2",
              "offsets.topic.num.partitions=3", "transaction.state.log.num.partitions=3", "log.cleaner.dedupe.buffer.size=8000000",
              "auto.create.topics.enable=false", "auto.leader.rebalance.enable=false", "initial.broker.registration.timeout.ms=240000"]
    nodes = [Node(directory, 0, controller, [*shared, "process.roles=controller", f"listeners=CONTROLLER://{controller}"])]
    for number in (1, 2, 3):
        address = f"127.0.0.1:{free_port()}"
        nodes.append(Node(directory, number, address, [*shared, "process.roles=broker", f"listeners=PLAINTEXT://{address}"]))
    return nodes


class KafkaRunner(SqlRunner):
    def __init__(self, binary, broker):
        super().__init__(binary)
        self.broker = broker

    def table(self, name, columns=COLUMNS, connector="kafka", **options):
        """Declares a table over a topic: by default bounded, from the earliest offset, in JSON."""
        defaults = {"connector": connector, "topic": name, "properties.bootstrap.servers": self.broker.address, "scan.bounded.mode": "latest-offset"}
        if connector != "upsert-kafka":
            defaults["scan.startup.mode"] = "earliest-offset"
        if not any("format" in option for option in options):
            defaults["format"] = "json"
        elements = f"({columns})" if columns else ""
        return f"CREATE TABLE `{name}` {elements} {with_clause(defaults, **options)};\n"

    def write(self, topic, messages, **config):
        """Messages are of partition, key, value, timestamp and headers, of which the last may be missing."""
        producer = self.broker.producer(**config)
        for partition, key, value, *more in messages:
            extra = dict(zip(("timestamp", "headers"), more, strict=False))
            producer.produce(topic, value if value is None or isinstance(value, str) else json.dumps(value), key=key, partition=partition, **extra)
        producer.flush()


def produce_numbers(broker, rate, is_over, written):
    """Writes so many rows a second until it is over, whatever happens to the broker."""
    producer = broker.producer(**{"message.timeout.ms": 0, "enable.idempotence": True})
    begun = time.monotonic()
    for row in itertools.count():
        if is_over.is_set():
            break
        written[0] = row + 1
        while True:
            try:
                producer.produce("numbers", json.dumps({"id": row, "customer": f"c{row % 97}", "amount": row / 4}), key=str(row % 97))
                break
            except BufferError:
                producer.poll(0.1)
        if row % 500 == 0:
            producer.poll(0)
            time.sleep(max(0.0, begun + row / rate - time.monotonic()))
    producer.flush()
