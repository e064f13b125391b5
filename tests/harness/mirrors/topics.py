"""The Kafka target of one mirror, as a consumer that applies the change events sees it."""

import contextlib
import json
import random
from decimal import Decimal

from harness.job_histories.history import HistoryError
from harness.mirrors.databases import DatabaseError, Key
from harness.servers.kafka import Broker, Consumer, TopicPartition

REQUEST_TIMEOUT_S = 60


def encode(value: dict) -> bytes:
    """Without spaces or escapes, as the mirror writes it. A repair rejects a topic with events in any other notation."""
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False, default=float).encode()


class KafkaTopics:
    kind = "kafka"
    injectable_differences = ("missing", "different", "extra")

    def __init__(self, broker: Broker, name: str, rng: random.Random, cleanup: contextlib.ExitStack) -> None:
        self.broker = broker
        self.name = name
        self.is_canal = rng.random() < 0.5
        self.is_exactly_once = rng.random() < 0.5
        self.sink_options = {"type": self.kind, "properties.bootstrap.servers": broker.address,
                             "value.format": "canal-json" if self.is_canal else "debezium-json"}
        if self.is_exactly_once:
            self.sink_options["sink.delivery-guarantee"] = "exactly-once"

        settings = {"bootstrap.servers": broker.address, "group.id": name, "enable.auto.commit": False, "fetch.min.bytes": 1 << 20, "log_level": 0}
        self.consumer = cleanup.enter_context(contextlib.closing(Consumer(settings)))
        # The current rows of each assigned topic, by record key.
        self.topics: dict[str, dict[bytes, dict]] = {}

    def rows(self, table: str) -> list[dict]:
        """Returns the rows that have arrived so far."""
        topic = f"{self.name}.{table}"
        if topic not in self.topics:
            self.assign_new_topics()
        if topic not in self.topics:
            raise DatabaseError(f"topic {topic} does not exist")

        while records := self.consumer.consume(1000, 0):
            for record in records:
                if record.error():
                    raise DatabaseError(str(record.error()))
                self.apply(record.topic(), record.key(), json.loads(record.value(), parse_float=Decimal))
        return list(self.topics[topic].values())

    def assign_new_topics(self) -> None:
        for topic, metadata in self.consumer.list_topics(timeout=REQUEST_TIMEOUT_S).topics.items():
            if topic.startswith(f"{self.name}.") and topic not in self.topics and metadata.partitions:
                self.consumer.incremental_assign([TopicPartition(topic, partition, 0) for partition in metadata.partitions])
                self.topics[topic] = {}

    def apply(self, topic: str, key: bytes, event: dict) -> None:
        rows = self.topics[topic]
        is_insert = event["type"] == "INSERT" if self.is_canal else event["op"] == "c"
        if self.is_exactly_once and is_insert == (key in rows):
            raise HistoryError("repeated event", f"{topic}: {event}")

        if is_insert:
            rows[key] = event["data"][0] if self.is_canal else event["after"]
        else:
            rows.pop(key, None)

    def inject(self, kind: str, table: str, key: Key) -> None:
        topic = f"{self.name}.{table}"
        record_key = encode(key)
        events = []
        if kind != "extra":
            row = self.topics[topic][record_key]
            events.append({"data": [row], "type": "DELETE"} if self.is_canal else {"before": row, "after": None, "op": "d"})
        if kind != "missing":
            events.append({"data": [key], "type": "INSERT"} if self.is_canal else {"before": None, "after": key, "op": "c"})

        producer = self.broker.producer(partitioner="murmur2")
        for event in events:
            producer.produce(topic, encode(event), record_key)
        assert producer.flush(REQUEST_TIMEOUT_S) == 0
