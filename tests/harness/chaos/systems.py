"""The systems around the cluster, and the project that connects them."""

import contextlib
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

import psycopg

from harness.chaos.history import ACCOUNT_COUNT, BATCH_SIZE, OPENING_BALANCE
from harness.chaos.plans import Plan
from harness.servers.postgres import Postgres

DATABASE_SCHEMA = f"""
CREATE TABLE accounts (id int PRIMARY KEY, balance int NOT NULL, version int NOT NULL);
CREATE TABLE transfers (number int PRIMARY KEY, amount int NOT NULL);
ALTER TABLE transfers REPLICA IDENTITY FULL;
INSERT INTO accounts SELECT id, {OPENING_BALANCE}, 0 FROM generate_series(0, {ACCOUNT_COUNT - 1}) AS id;
CREATE TABLE batches (batch int PRIMARY KEY, newest int, total int);
CREATE TABLE copies (number int, amount int);
"""

PROJECT = """
SET 'parallelism.default' = '{parallelism}';

CREATE CONNECTION bank WITH ('type' = 'postgres-cdc', 'hostname' = '{address}', 'port' = '{postgres_port}', 'database-name' = 'postgres',
  'username' = 'postgres', 'password' = 'not-checked');
CREATE CONNECTION broker WITH ('type' = 'kafka', 'properties.bootstrap.servers' = '{kafka_address}');

CREATE TABLE ledger (id INT PRIMARY KEY NOT ENFORCED);
CREATE MATERIALIZED TABLE balances AS SELECT id, balance, version, {revision} AS revision FROM bank.public.accounts;

CREATE TABLE transfers (number INT, amount INT) USING CONNECTION broker
  WITH ('topic' = 'transfers', 'format' = 'json', 'scan.startup.mode' = 'earliest-offset');

-- The HAVING deletes keys, some of them for good.
CREATE VIEW batches AS
SELECT number / {batch_size} AS batch, MAX(number) AS newest, SUM(amount * {revision}) AS total FROM {keyed_source}
GROUP BY number / {batch_size} HAVING MOD(SUM(amount), 4) <> 0;

CREATE TABLE batches_jdbc (batch INT PRIMARY KEY NOT ENFORCED, newest INT, total INT) USING CONNECTION bank
  WITH ('connector' = 'jdbc', 'table-name' = 'batches');
CREATE TABLE batches_kafka (batch INT PRIMARY KEY NOT ENFORCED, newest INT, total INT) USING CONNECTION broker
  WITH ('connector' = 'upsert-kafka', 'topic' = 'batches', 'key.format' = 'json', 'value.format' = 'json');
CREATE TABLE copies_jdbc (number INT, amount INT) USING CONNECTION bank WITH ('connector' = 'jdbc', 'table-name' = 'copies');
CREATE TABLE copies_kafka (number INT, amount INT) USING CONNECTION broker WITH ('topic' = 'copies', 'format' = 'json');

SET 'pipeline.name' = 'keyed';
EXECUTE STATEMENT SET BEGIN
  INSERT INTO batches_jdbc SELECT * FROM batches;
  INSERT INTO batches_kafka SELECT * FROM batches;
END;

SET 'pipeline.name' = 'keyless';
EXECUTE STATEMENT SET BEGIN
  INSERT INTO copies_jdbc SELECT * FROM transfers;
  INSERT INTO copies_kafka SELECT * FROM transfers;
END;
"""


class Message(NamedTuple):
    topic: str
    key: bytes | None
    value: bytes | None


class Broker(Protocol):
    """A Kafka broker whose topics have one partition."""

    host: str
    port: int

    def send(self, topic: str, value: str) -> None: ...

    def flush(self) -> None: ...

    def follow(self, topics: Sequence[str], interval_s: float) -> Iterator[list[Message]]:
        """Yields the newly committed records at intervals."""


class Systems:
    """A PostgreSQL server with the bank, and a Kafka broker. Each has a source and two sinks."""

    def __init__(self, directory: str, cleanup: contextlib.ExitStack, postgres_address: str, kafka: Broker) -> None:
        self.postgres_address, self.kafka = postgres_address, kafka
        # PostgreSQL runs as another user.
        os.chmod(directory, 0o711)
        Path(directory, "postgres").mkdir()
        self.postgres = Postgres(f"{directory}/postgres")
        data = Path(self.postgres.directory, "data")
        (data / "pg_hba.conf").write_text(f"host all all {postgres_address}/24 trust\n")
        # The server is never killed.
        (data / "postgresql.auto.conf").write_text("fsync = off\njit = off\nlog_line_prefix = '%m [%p] %h %a '\n")
        cleanup.callback(self.postgres.stop)
        self.postgres.start(postgres_address)
        with self.connect() as database:
            database.execute(DATABASE_SCHEMA)

    def connect(self) -> psycopg.Connection:
        return psycopg.connect(host=self.postgres_address, port=self.postgres.port, user="postgres", autocommit=True)

    def project_sql(self, plan: Plan, revision: int) -> str:
        """The project's script. Another revision changes the rows of the materialized table and of the keyed sinks."""
        return PROJECT.format(
            parallelism=plan.parallelism,
            address=self.postgres_address,
            postgres_port=self.postgres.port,
            kafka_address=f"{self.kafka.host}:{self.kafka.port}",
            keyed_source="bank.public.transfers" if plan.has_keyed_cdc else "transfers",
            batch_size=BATCH_SIZE,
            revision=revision,
        )
