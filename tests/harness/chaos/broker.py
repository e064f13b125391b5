"""An Apache Kafka broker with the topics of a plan."""

import contextlib
from collections.abc import Iterator, Sequence

from confluent_kafka import Consumer, TopicPartition

from harness.chaos.systems import Message
from harness.checks import check
from harness.servers.kafka import ALONE, Node
from server import free_port


class ApacheBroker:
    def __init__(self, directory: str, host: str, cleanup: contextlib.ExitStack) -> None:
        self.host, self.port = host, free_port()
        address = f"{host}:{self.port}"
        controller = f"127.0.0.1:{free_port()}"
        settings = [
            "process.roles=broker,controller",
            f"controller.quorum.voters=1@{controller}",
            "controller.listener.names=CONTROLLER",
            f"listeners=PLAINTEXT://{address},CONTROLLER://{controller}",
            "log.retention.ms=-1",
            "log.cleaner.dedupe.buffer.size=8000000",
            *ALONE,
        ]
        self.node = Node(directory, 1, address, settings)
        cleanup.callback(self.node.stop)
        self.node.start()
        self.node.wait()
        self.node.create("transfers", "batches", "copies", partitions=1)
        self.producer = self.node.producer(**{"enable.idempotence": True})

    def send(self, topic: str, value: str) -> None:
        self.producer.produce(topic, value)

    def flush(self) -> None:
        check(self.producer.flush(30) == 0, "Kafka has not accepted all records")

    def follow(self, topics: Sequence[str], interval_s: float) -> Iterator[list[Message]]:
        settings = {"bootstrap.servers": self.node.address, "group.id": "observer", "enable.auto.commit": False, "isolation.level": "read_committed"}
        with contextlib.closing(Consumer(settings)) as consumer:
            consumer.assign([TopicPartition(topic, 0, 0) for topic in topics])
            while True:
                messages = consumer.consume(1000, interval_s)
                for message in messages:
                    check(message.error() is None, f"cannot read {message.topic()}: {message.error()}")
                yield [Message(message.topic(), message.key(), message.value()) for message in messages]
