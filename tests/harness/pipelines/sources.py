"""Declares a pipeline's source tables, and writes their histories to files, PostgreSQL or Kafka."""

import abc
import json
import random
from pathlib import Path

from harness.checks import until
from harness.jobs.runner import with_clause
from harness.pipelines.context import POSTGRES_CREDENTIALS, Context
from harness.pipelines.histories import EVENT_PREFIX, Change, SourceRow
from harness.pipelines.pipeline import SourceKind, Table

# How often a rate-limited file source emits a batch.
BATCHES_PER_SECOND = 20


def debezium_event(change: Change) -> dict:
    before, after = (row and row._asdict() for row in (change.before, change.after))
    operation = "u" if before and after else "d" if before else "c"
    seconds = int(change.event.removeprefix(EVENT_PREFIX))
    return {"op": operation, "before": before, "after": after, "ts_ms": seconds * 1000, "source": {"lsn": change.event}}


def debezium_metadata(rng: random.Random, key_prefix: str = "") -> str:
    """Declares `meta` as the change's `event`."""
    if rng.random() < 0.3:
        return f"origin MAP<STRING, STRING> METADATA FROM '{key_prefix}source.properties' VIRTUAL, meta AS origin['lsn']"
    return (f"ts TIMESTAMP_LTZ(3) METADATA FROM '{key_prefix}ingestion-timestamp' VIRTUAL, "
            f"meta AS '{EVENT_PREFIX}' || CAST(60 * MINUTE(ts) + SECOND(ts) AS STRING)")


class Source(abc.ABC):
    options: dict[str, object]
    # Declares the string column `meta`.
    metadata: str

    def __init__(self, context: Context, table: Table) -> None:
        self.context = context
        self.table = table
        self.name = f"{context.name}_{table.name}"
        self.written = 0

        column_type = context.rng.choice(["INT", "BIGINT"])
        self.columns = ", ".join(f"{column} {column_type}" for column in SourceRow._fields)

    def declaration(self, kind: str = "TABLE") -> str:
        elements = [self.columns]
        if self.table.has_metadata:
            elements.append(self.metadata)
        if self.table.kind not in (SourceKind.KEYLESS_RETRACT, SourceKind.INSERT_ONLY):
            elements.append("PRIMARY KEY (id) NOT ENFORCED")
        return f"CREATE {kind} {self.table.name} ({', '.join(elements)}) {with_clause(self.options)}"

    def advance(self, progress: float) -> None:
        """Writes the history up to this fraction of its length."""
        end = round(progress * len(self.table.history))
        self.write(self.table.history[self.written:end])
        self.written = end

    @abc.abstractmethod
    def write(self, changes: list[Change]) -> None: ...


class FileSource(Source):
    def __init__(self, context: Context, table: Table) -> None:
        super().__init__(context, table)
        is_insert_only = table.kind is SourceKind.INSERT_ONLY
        self.path = context.directory / table.name
        self.path.mkdir()
        self.changes_per_file = context.rng.choice([len(table.history), len(table.history), 12])
        self.metadata = "meta STRING METADATA FROM 'file.name' VIRTUAL" if is_insert_only else debezium_metadata(context.rng)
        self.options = {"connector": "filesystem", "path": self.path, "format": "json" if is_insert_only else "debezium-json"}
        if context.pipeline.schedule:
            self.options["source.monitor-interval"] = "50 ms"
        elif batch_rows := context.rng.choice([None, None, 1, 4, 7, 11, 16, 25]):
            # The rate limit cuts the input into batches, and interleaves the tables.
            self.options["source.max-rows-per-second"] = batch_rows * BATCHES_PER_SECOND

    def file_of(self, position: int) -> Path:
        return self.path / f"{position // self.changes_per_file:03}.json"

    def records(self, change: Change) -> list[dict]:
        rng = self.context.rng
        if self.table.kind is SourceKind.INSERT_ONLY:
            return [change.after._asdict()]

        events = [debezium_event(each) for each in rng.choice([[change], change.by_key()])]
        if self.table.kind is not SourceKind.DUPLICATE_EVENTS:
            return events

        if not change.after and rng.random() < 0.5:
            events[0]["before"] = {"id": change.before.id}
        if change.after and len(change.by_key()) == 1 and rng.random() < 0.3:
            events[0] |= {"op": "c", "before": None}
        return events * rng.choice([1, 1, 2])

    def write(self, changes: list[Change]) -> None:
        """Appends to the latest file, and continues in the next when it is full."""
        for position, change in enumerate(changes, self.written):
            with self.file_of(position).open("a") as file:
                file.writelines(json.dumps(record) + "\n" for record in self.records(change))


class PostgresSource(Source):
    metadata = "op_ts TIMESTAMP_LTZ(3) METADATA VIRTUAL, meta AS CAST(op_ts AS STRING)"

    def __init__(self, context: Context, table: Table) -> None:
        super().__init__(context, table)
        is_upsert = table.kind is SourceKind.POSTGRES_UPSERT
        self.options = {"connector": "postgres-cdc", "hostname": "127.0.0.1", "port": context.postgres.port, **POSTGRES_CREDENTIALS,
                        "database-name": "postgres", "schema-name": "public", "table-name": self.name, "slot.name": self.name,
                        "debezium.publication.name": self.name, "changelog-mode": "upsert" if is_upsert else "all"}

        context.database.execute(f"CREATE TABLE {self.name} ({self.columns}, PRIMARY KEY (id))")
        if not is_upsert:
            context.database.execute(f"ALTER TABLE {self.name} REPLICA IDENTITY FULL")
        context.cleanup.callback(self.drop_slots)

    def drop_slots(self) -> None:
        database = self.context.database
        slots = f"FROM pg_replication_slots WHERE starts_with(slot_name, '{self.name}')"
        until("the replication slot is released", lambda: not database.execute(f"SELECT 1 {slots} AND active").fetchall())
        database.execute(f"SELECT pg_drop_replication_slot(slot_name) {slots}")

    def write(self, changes: list[Change]) -> None:
        database = self.context.database
        row = "(%s, %s, %s, %s, %s)"
        for change in changes:
            if not change.before:
                database.execute(f"INSERT INTO {self.name} VALUES {row}", change.after)
            elif not change.after:
                database.execute(f"DELETE FROM {self.name} WHERE id = {change.before.id}")
            else:
                database.execute(f"UPDATE {self.name} SET ({', '.join(SourceRow._fields)}) = {row} WHERE id = {change.before.id}", change.after)


class KafkaSource(Source):
    def __init__(self, context: Context, table: Table) -> None:
        super().__init__(context, table)
        if table.kind is SourceKind.KAFKA_UPSERT:
            self.metadata = "`offset` BIGINT METADATA VIRTUAL, meta AS CAST(`offset` AS STRING)"
            self.options = {"connector": "upsert-kafka", "key.format": "json", "value.format": "json"}
        else:
            self.metadata = debezium_metadata(context.rng, "value.")
            self.options = {"connector": "kafka", "value.format": "debezium-json", "scan.startup.mode": "earliest-offset"}
        self.options |= {"topic": self.name, "properties.bootstrap.servers": context.server.address}
        if not context.pipeline.schedule:
            self.options["scan.bounded.mode"] = "latest-offset"

        context.server.create(self.name, partitions=context.rng.randint(1, 3))
        # Idempotence preserves the order if a write to the new topic is retried.
        self.producer = context.server.producer(**{"enable.idempotence": True})

    def write(self, changes: list[Change]) -> None:
        for change in (part for each in changes for part in each.by_key()):
            event = debezium_event(change)
            value = event["after"] if self.table.kind is SourceKind.KAFKA_UPSERT else event
            self.producer.produce(self.name, value and json.dumps(value), key=json.dumps({"id": (change.after or change.before).id}))
        self.producer.flush()


def create_source(context: Context, table: Table) -> Source:
    match table.kind:
        case SourceKind.POSTGRES_RETRACT | SourceKind.POSTGRES_UPSERT:
            return PostgresSource(context, table)
        case SourceKind.KAFKA_RETRACT | SourceKind.KAFKA_UPSERT:
            return KafkaSource(context, table)
        case _:
            return FileSource(context, table)
