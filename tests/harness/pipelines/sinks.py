"""The keyed sinks: the statements that write a pipeline's result, and an independent client that reads it."""

import abc
import json
from collections.abc import Iterable, Sequence
from typing import Any

import pytest

from harness.jobs.runner import with_clause
from harness.peers.paimon import paimon_options, paimon_settings
from harness.pipelines.context import POSTGRES_CREDENTIALS, Context
from harness.pipelines.jobs import ClusterJob, Job, LocalJob

# No query returns this, so a document that lacks a column is a wrong row.
MISSING_FIELD = -2


class Sink(abc.ABC):
    test_file = "tests/sql/test_pipelines.py"
    # Selects the sink's test in that file.
    label: str
    # The share of pipelines with unbounded input, checkpoints and crashes.
    unbounded_share = 0.6
    allows_duplicate_keys = False

    def __init__(self, context: Context, table: str = "sink", job: Any = None) -> None:
        self.context = context
        self.table = table
        self.options: dict[str, object] = {}
        self.not_null_columns: list[str] = []
        self.pipeline = context.pipeline
        self.key_width: int | None = len(self.pipeline.key)
        self.job = job or self.create_job()

    def create_job(self) -> Job:
        return LocalJob(self.context)

    @abc.abstractmethod
    def create(self) -> None:
        """Prepares the external system, and draws the options."""

    @abc.abstractmethod
    def rows(self) -> Iterable[Sequence]: ...

    def columns(self, string_type: str = "STRING") -> str:
        types = dict.fromkeys(self.pipeline.tags, string_type) | dict.fromkeys(self.not_null_columns, "BIGINT NOT NULL")
        return ", ".join(f"{column} {types.get(column, 'BIGINT')}" for column in self.pipeline.columns)

    def primary_key(self) -> str:
        return f"PRIMARY KEY ({', '.join(self.pipeline.key)})"

    def declarations(self) -> list[str]:
        return [f"CREATE TEMPORARY TABLE {self.table} ({self.columns()}, {self.primary_key()} NOT ENFORCED) {with_clause(self.options)}"]

    def insert(self) -> str:
        return f"INSERT INTO {self.table}\n{self.pipeline.query()}"

    def rows_of(self, documents: Iterable[dict]) -> list[Sequence]:
        return [[document.get(column, MISSING_FIELD) for column in self.pipeline.columns] for document in documents]


class IcebergSink(Sink):
    """Needs no server, so it runs most seeds."""

    label = "iceberg"
    unbounded_share = 0.15

    def create(self) -> None:
        rng = self.context.rng
        is_upsert = rng.random() < 0.7
        # Outside upsert mode, an insert does not replace the row of its key.
        self.allows_duplicate_keys = not is_upsert

        partition_column = rng.choice(self.pipeline.key if is_upsert else self.pipeline.key + self.pipeline.values)
        self.partitioning = f"PARTITIONED BY ({partition_column}) " if rng.random() < 0.1 else ""
        self.options = {"write.upsert.enabled": str(is_upsert).lower(), "write.parquet.compression-codec": "uncompressed"}

    def declarations(self) -> list[str]:
        catalog = {"type": "iceberg", "catalog-type": "hadoop", "warehouse": self.context.directory / "lake"}
        elements = f"{self.columns()}, {self.primary_key()} NOT ENFORCED"
        return [f"CREATE CATALOG IF NOT EXISTS lake {with_clause(catalog)}", "CREATE DATABASE IF NOT EXISTS lake.db",
                f"CREATE TABLE IF NOT EXISTS lake.db.{self.table} ({elements}) {self.partitioning}{with_clause(self.options)}"]

    def insert(self) -> str:
        return f"INSERT INTO lake.db.{self.table}\n{self.pipeline.query()}"

    def rows(self) -> Iterable[Sequence]:
        # Imported here, because the other sinks do not need PyArrow.
        from harness.peers.iceberg_reader import read_table

        return self.rows_of(read_table(self.context.directory / "lake/db" / self.table))


class PaimonSink(Sink):
    """The round's server is a `PaimonReader`."""

    label = "paimon"
    unbounded_share = 0.4

    def create(self) -> None:
        rng = self.context.rng
        self.path = self.context.directory / self.table
        buckets = rng.choice([-1, -1, 1, 3])
        producer = rng.choice(["none", "input", "lookup", "full-compaction"])
        self.options = paimon_options(self.path) | {
            "bucket": buckets, "dynamic-bucket.target-row-num": rng.choice([None, 3]), "changelog-producer": producer,
            "deletion-vectors.enabled": "true" if producer != "full-compaction" and rng.random() < 0.25 else None,
            "file.format": rng.choice(["parquet", "avro", "avro"]), "sink.parallelism": rng.choice([None, None, 3]),
        }

        # The key needs a column besides the partition's. Only dynamic buckets can move a key to another partition.
        candidates = self.pipeline.key[1:] + (self.pipeline.values if buckets == -1 else [])
        self.partitioning = f"PARTITIONED BY ({rng.choice(candidates)}) " if candidates and rng.random() < 0.3 else ""

    def declarations(self) -> list[str]:
        settings = [f"SET '{key}' = '{value}'" for key, value in paimon_settings().items()]
        elements = f"{self.columns()}, {self.primary_key()} NOT ENFORCED"
        return [*settings, f"CREATE TEMPORARY TABLE {self.table} ({elements}) {self.partitioning}{with_clause(self.options)}"]

    def rows(self) -> Iterable[Sequence]:
        return self.rows_of(self.context.server.read(self.path))


class JdbcSink(Sink):
    label = "jdbc"

    def create(self) -> None:
        context = self.context
        context.database.execute(f"CREATE TABLE {context.name} ({self.columns('text')}, {self.primary_key()})")
        self.options = {"connector": "jdbc", "url": context.postgres.url, "table-name": context.name, **POSTGRES_CREDENTIALS,
                        "sink.buffer-flush.max-rows": context.rng.choice([None, 1, 7])}

    def rows(self) -> Iterable[Sequence]:
        return self.context.database.execute(f"SELECT {', '.join(self.pipeline.columns)} FROM {self.context.name}")


class KafkaSink(Sink):
    label = "kafka"

    def create(self) -> None:
        context = self.context
        context.server.create(context.name, partitions=2)
        self.options = {"connector": "upsert-kafka", "topic": context.name, "properties.bootstrap.servers": context.server.address,
                        "key.format": "json", "value.format": "json"}

    def rows(self) -> Iterable[Sequence]:
        compacted = {record.key(): record.value() for record in self.context.server.read(self.context.name)}
        return self.rows_of(json.loads(value) for value in compacted.values() if value is not None)


class OpenSearchSink(Sink):
    label = "opensearch"

    def create(self) -> None:
        context = self.context
        context.server.ask("PUT", f"/{context.name}", {"settings": {"number_of_replicas": 0}, "mappings": {"dynamic": False}})
        context.cleanup.callback(context.server.ask, "DELETE", f"/{context.name}")
        self.options = {"connector": "opensearch", "hosts": context.server.url, "index": context.name,
                        "sink.bulk-flush.max-actions": context.rng.choice([None, 7])}

    def rows(self) -> Iterable[Sequence]:
        return self.rows_of(self.context.server.documents(self.context.name).values())


class ZnodeSink(Sink):
    label = "znodes"

    def create(self) -> None:
        context = self.context
        self.path = f"/{context.name}"
        self.client = pytest.importorskip("kazoo.client").KazooClient(context.server.address, timeout=40)
        self.client.start(timeout=120)
        context.cleanup.callback(self.client.close)
        context.cleanup.callback(self.client.stop)
        self.client.create(self.path)

        self.options = {"connector": "zookeeper", "zookeeper.quorum": context.server.address, "path": self.path, "mode": "children", "format": "json"}

    def declarations(self) -> list[str]:
        return [f"CREATE TEMPORARY TABLE {self.table} (name STRING PRIMARY KEY NOT ENFORCED, {self.columns()}) {with_clause(self.options)}"]

    def insert(self) -> str:
        name = " || '_' || ".join(f"CAST({column} AS STRING)" for column in self.pipeline.key)
        return f"INSERT INTO {self.table}\n" + self.pipeline.query(f"SELECT {name}, q.* FROM ({self.pipeline.select}) q")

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

    def create(self) -> None:
        if self.context.rng.random() < 0.4:
            self.key_width = None

    def declarations(self) -> list[str]:
        return []

    def insert(self) -> str:
        key = "" if self.key_width is None else f"({self.primary_key()} NOT ENFORCED) "
        return f"CREATE OR ALTER MATERIALIZED TABLE {self.table} {key}AS\n{self.pipeline.query()}"

    def rows(self) -> Iterable[Sequence]:
        return self.job.query(f"SELECT * FROM {self.table}")
