"""The keyed sinks: the statements that write a pipeline's result, and an independent client that reads it."""

import abc
import json
from collections.abc import Iterable, Sequence

import pytest

from harness.pipelines.context import POSTGRES_CREDENTIALS, Context
from harness.pipelines.jobs import ClusterJob, Job, LocalJob
from harness.runner import with_clause


class Sink(abc.ABC):
    # Selects the sink's test in tests/sql/test_pipelines.py.
    label: str
    # The share of pipelines with unbounded input, checkpoints and crashes.
    unbounded_share = 0.6
    allows_duplicate_keys = False

    def __init__(self, context: Context) -> None:
        self.context = context
        self.pipeline = context.pipeline
        self.key_width: int | None = len(self.pipeline.key)
        self.job = self.create_job()

    def create_job(self) -> Job:
        return LocalJob(self.context)

    @abc.abstractmethod
    def create(self) -> list[str]:
        """Prepares the external system, and returns the statements that write to it."""

    @abc.abstractmethod
    def rows(self) -> Iterable[Sequence]: ...

    def columns(self, string_type: str = "STRING") -> str:
        return ", ".join(f"{column} {string_type if column in self.pipeline.tags else 'BIGINT'}" for column in self.pipeline.columns)

    def primary_key(self) -> str:
        return f"PRIMARY KEY ({', '.join(self.pipeline.key)})"

    def insert(self, options: dict[str, object], table: str = "sink", partitioning: str = "") -> list[str]:
        return [f"CREATE TABLE IF NOT EXISTS {table} ({self.columns()}, {self.primary_key()} NOT ENFORCED) {partitioning}{with_clause(options)}",
                f"INSERT INTO {table}\n{self.pipeline.query()}"]

    def rows_of(self, documents: Iterable[dict]) -> list[Sequence]:
        return [[document[column] for column in self.pipeline.columns] for document in documents]


class IcebergSink(Sink):
    """Needs no server, so it runs most seeds."""

    label = "iceberg"
    unbounded_share = 0.15

    def create(self) -> list[str]:
        rng = self.context.rng
        is_upsert = rng.random() < 0.7
        # Outside upsert mode, an insert does not replace the row of its key.
        self.allows_duplicate_keys = not is_upsert

        partition_column = rng.choice(self.pipeline.key if is_upsert else self.pipeline.key + self.pipeline.values)
        partitioning = f"PARTITIONED BY ({partition_column}) " if rng.random() < 0.1 else ""
        options = {"write.upsert.enabled": str(is_upsert).lower(), "write.parquet.compression-codec": "uncompressed"}
        catalog = {"type": "iceberg", "catalog-type": "hadoop", "warehouse": self.context.directory / "lake"}
        return [f"CREATE CATALOG lake {with_clause(catalog)}", "CREATE DATABASE IF NOT EXISTS lake.db", *self.insert(options, "lake.db.sink", partitioning)]

    def rows(self) -> Iterable[Sequence]:
        # Imported here, because the other sinks do not need PyArrow.
        from harness.iceberg_reader import read_table

        return self.rows_of(read_table(self.context.directory / "lake/db/sink"))


class JdbcSink(Sink):
    label = "jdbc"

    def create(self) -> list[str]:
        context = self.context
        context.database.execute(f"CREATE TABLE {context.name} ({self.columns('text')}, {self.primary_key()})")
        return self.insert({"connector": "jdbc", "url": context.postgres.url, "table-name": context.name, **POSTGRES_CREDENTIALS,
                            "sink.buffer-flush.max-rows": context.rng.choice([None, 1, 7])})

    def rows(self) -> Iterable[Sequence]:
        return self.context.database.execute(f"SELECT * FROM {self.context.name}")


class KafkaSink(Sink):
    label = "kafka"

    def create(self) -> list[str]:
        context = self.context
        context.server.create(context.name, partitions=2)
        return self.insert({"connector": "upsert-kafka", "topic": context.name, "properties.bootstrap.servers": context.server.address,
                            "key.format": "json", "value.format": "json"})

    def rows(self) -> Iterable[Sequence]:
        compacted = {record.key(): record.value() for record in self.context.server.read(self.context.name)}
        return self.rows_of(json.loads(value) for value in compacted.values() if value is not None)


class OpenSearchSink(Sink):
    label = "opensearch"

    def create(self) -> list[str]:
        context = self.context
        context.server.ask("PUT", f"/{context.name}", {"settings": {"number_of_replicas": 0}, "mappings": {"dynamic": False}})
        context.cleanup.callback(context.server.ask, "DELETE", f"/{context.name}")
        return self.insert({"connector": "opensearch", "hosts": context.server.url, "index": context.name,
                            "sink.bulk-flush.max-actions": context.rng.choice([None, 7])})

    def rows(self) -> Iterable[Sequence]:
        return self.rows_of(self.context.server.documents(self.context.name).values())


class ZnodeSink(Sink):
    label = "znodes"

    def create(self) -> list[str]:
        context = self.context
        self.path = f"/{context.name}"
        self.client = pytest.importorskip("kazoo.client").KazooClient(context.server.address, timeout=40)
        self.client.start(timeout=120)
        context.cleanup.callback(self.client.close)
        context.cleanup.callback(self.client.stop)
        self.client.create(self.path)

        options = {"connector": "zookeeper", "zookeeper.quorum": context.server.address, "path": self.path, "mode": "children", "format": "json"}
        name = " || '_' || ".join(f"CAST({column} AS STRING)" for column in self.pipeline.key)
        return [f"CREATE TABLE sink (name STRING PRIMARY KEY NOT ENFORCED, {self.columns()}) {with_clause(options)}",
                "INSERT INTO sink\n" + self.pipeline.query(f"SELECT {name}, q.* FROM ({self.pipeline.select}) q")]

    def rows(self) -> Iterable[Sequence]:
        from kazoo.exceptions import NoNodeError

        try:
            return self.rows_of(json.loads(self.client.get(f"{self.path}/{child}")[0]) for child in self.client.get_children(self.path))
        except NoNodeError:
            # The running job has deleted a listed child.
            return self.rows()


class MaterializedTableSink(Sink):
    label = "materialized"
    job: ClusterJob

    def create_job(self) -> Job:
        return ClusterJob(self.context)

    def create(self) -> list[str]:
        if self.context.rng.random() < 0.4:
            self.key_width = None
            return [f"CREATE MATERIALIZED TABLE sink AS\n{self.pipeline.query()}"]
        return [f"CREATE MATERIALIZED TABLE sink ({self.primary_key()} NOT ENFORCED) AS\n{self.pipeline.query()}"]

    def rows(self) -> Iterable[Sequence]:
        return self.job.query("SELECT * FROM sink")
