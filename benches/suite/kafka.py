"""Nexmark queries from Kafka to Kafka with exactly-once delivery, beside Flink in a warm JVM."""

from __future__ import annotations

import itertools
import json
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from . import changelog, markdown
from .engines import Engine, Streamkeeper, set_statements, start_flink
from .inputs import Query, columns, create_tables, csv_options, events, nexmark_queries
from .nexmark import CHECKED_BIDS, steady_usage
from .results import Comparison, Part, Usage
from .settings import Settings, require

if TYPE_CHECKING:
    from harness.servers.kafka import Broker

BIDS = 3_000_000
QUERIES = ["q0", "q5", "q20"]
SINK_OPTIONS = (
    "'sink.delivery-guarantee' = 'exactly-once', 'properties.transaction.timeout.ms' = '600000', "
    "'properties.batch.size' = '262144', 'properties.linger.ms' = '20'"
)


@contextmanager
def start_broker(settings: Settings) -> Iterator[Broker]:
    require("kafka")
    from harness.servers.kafka import Broker

    broker = Broker(tempfile.mkdtemp(dir=settings.directory))
    try:
        broker.start()
        broker.wait()
        yield broker
    finally:
        broker.stop()


def connector_jar() -> Path:
    """Flink's Kafka connector."""
    return max((require("kafka-jar") / "connector-jars/kafka").glob("*.jar"))


class Topics:
    """Fills topics with Nexmark's events, on first use. `extra_bytes` pads the column `extra` of each table."""

    def __init__(self, settings: Settings, broker: Broker, partitions: int = 1, extra_bytes: dict[str, int] | None = None, compression: str = "") -> None:
        self.settings = settings
        self.broker = broker
        self.partitions = partitions
        self.extra_bytes = extra_bytes
        self.compression = compression
        self.filled: set[str] = set()

    def address(self, topic: str) -> str:
        options = f"'properties.bootstrap.servers' = '{self.broker.address}', 'topic' = '{topic}'"
        return f"{options}, 'properties.compression.type' = '{self.compression}'" if self.compression else options

    def stored_bytes(self, topic: str) -> int:
        return sum(path.stat().st_size for path in Path(self.broker.directory).glob(f"data/{topic}-[0-9]/*.log"))

    def options(self, topic: str) -> str:
        return f"'connector' = 'kafka', {self.address(topic)}, 'format' = 'json'"

    def upsert_options(self, topic: str) -> str:
        return f"'connector' = 'upsert-kafka', {self.address(topic)}, 'key.format' = 'json', 'value.format' = 'json'"

    def input_topic(self, table: str, bids: int) -> str:
        topic = f"{table}-{bids}"
        if topic not in self.filled:
            self.fill(topic, table, bids)
            self.filled.add(topic)
        return topic

    def source(self, table: str, bids: int) -> str:
        return f"{self.options(self.input_topic(table, bids))}, 'scan.startup.mode' = 'earliest-offset', 'scan.bounded.mode' = 'latest-offset'"

    def fill(self, topic: str, table: str, bids: int) -> None:
        self.broker.create(topic, partitions=self.partitions)
        script = create_tables({table: csv_options(events(self.settings, table, bids))})
        selected = ", ".join(f"`{name}`" for name in columns(table))
        if self.extra_bytes:
            selected = selected.replace("`extra`", f"RPAD(extra, {self.extra_bytes[table]}, extra)")

        script += f"CREATE TABLE filled WITH ({self.options(topic)}, 'sink.partitioner' = 'round-robin') LIKE {table} (EXCLUDING OPTIONS);"
        script += f"INSERT INTO filled SELECT {selected} FROM {table};"
        if error := Streamkeeper(self.settings).run(set_statements({}) + script).error:
            sys.exit(f"cannot fill the topic {topic}: {error}")


class Pipelines:
    """Runs queries between the topics of one broker. Each run has its own output topic."""

    def __init__(self, settings: Settings, broker: Broker) -> None:
        self.settings, self.broker = settings, broker
        self.topics = Topics(settings, broker)
        self.outputs = (f"output-{number}" for number in itertools.count())

    def run(self, engine: Engine, query: Query, bids: int) -> tuple[Usage, str]:
        topic = next(self.outputs)
        self.broker.create(topic, partitions=1)
        checkpoints = self.settings.directory / "kafka-checkpoints" / topic
        script = set_statements({"execution.checkpointing.interval": "10s", "execution.checkpointing.dir": checkpoints.as_uri()})
        script += create_tables({table: self.topics.source(table, bids) for table in query.tables})
        script += query.into(f"{self.topics.options(topic)}, {SINK_OPTIONS}, 'sink.transactional-id-prefix' = '{topic}'")
        return engine.run(script), topic

    def committed_rows(self, engine: Engine, query: Query) -> changelog.Rows:
        _, topic = self.run(engine, query, CHECKED_BIDS)
        return Counter(json.dumps(json.loads(message.value())) for message in self.broker.read(topic))

    def usage(self, engine: Engine, query: Query, bids: int) -> Usage:
        return steady_usage(engine, lambda size: self.run(engine, query, size)[0], bids, self.settings.runs)


def measure(settings: Settings, report: Callable[[Comparison], None]) -> str:
    queries, bids = [nexmark_queries()[name] for name in QUERIES if settings.selects(name)], settings.scaled(BIDS)
    jar = connector_jar()
    with start_broker(settings) as broker, start_flink(settings, jar) as flink:
        pipelines, ours = Pipelines(settings, broker), Streamkeeper(settings)
        checks = [changelog.compare(query.name, pipelines.committed_rows(ours, query), pipelines.committed_rows(flink, query)) for query in queries]
        for query, verdict in zip(queries, checks, strict=True):
            report(Comparison(query.name, query.rows(bids), pipelines.usage(ours, query, bids), pipelines.usage(flink, query, bids), verdict))
        return f"{flink.version} with `{jar.stem}`"


def describe(part: Part) -> list[str]:
    return [
        markdown.paragraph(f"""Streamkeeper and {part.other_engine} read Nexmark events as JSON from Kafka, and write JSON in transactions, with a
            checkpoint every 10 s. q0 writes every bid, q5 aggregates in sliding windows, and q20 is a join. {markdown.ratio_summary(part)}"""),
        markdown.flink_table(part),
        markdown.bullets(
            "The method is that of Nexmark above. The broker runs on the same machine, and its CPU time is not counted.",
            "Each topic has one partition, without compression. Both producers have `batch.size` 256 KiB and `linger.ms` 20.",
            "The results are those that a `read_committed` consumer sees.",
            *markdown.failures(part),
        ),
    ]
