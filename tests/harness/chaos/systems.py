"""The systems around the cluster, and the project that connects them."""

import contextlib
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

import psycopg

from harness.chaos.history import ACCOUNT_COUNT, BATCH_SIZE, OPENING_BALANCE
from harness.chaos.plans import Plan, Target
from harness.servers.postgres import Postgres

DATABASE_SCHEMA = f"""
CREATE TABLE accounts (id int PRIMARY KEY, balance int NOT NULL, version int NOT NULL);
CREATE TABLE transfers (number int PRIMARY KEY, amount int NOT NULL);
ALTER TABLE transfers REPLICA IDENTITY FULL;
INSERT INTO accounts SELECT id, {OPENING_BALANCE}, 0 FROM generate_series(0, {ACCOUNT_COUNT - 1}) AS id;
CREATE TABLE batches (batch int PRIMARY KEY, newest int, total int);
CREATE TABLE copies (number int, amount int);
"""

CONNECTIONS = """
SET 'parallelism.default' = '{parallelism}';
CREATE CONNECTION broker WITH ('type' = 'kafka', 'properties.bootstrap.servers' = '{kafka_address}');
CREATE TABLE transfers (number INT, amount INT) USING CONNECTION broker
  WITH ('topic' = 'transfers', 'format' = 'json', 'scan.startup.mode' = 'earliest-offset');
"""

BANK = """
CREATE CONNECTION bank WITH ('type' = 'postgres-cdc', 'hostname' = '{address}', 'port' = '{port}', 'database-name' = 'postgres',
  'username' = 'postgres', 'password' = 'not-checked');
CREATE TABLE batches_jdbc (batch INT PRIMARY KEY NOT ENFORCED, newest INT, total INT) USING CONNECTION bank
  WITH ('connector' = 'jdbc', 'table-name' = 'batches');
CREATE TABLE copies_jdbc (number INT, amount INT) USING CONNECTION bank WITH ('connector' = 'jdbc', 'table-name' = 'copies');
"""

LEDGER = "CREATE TABLE ledger (id INT PRIMARY KEY NOT ENFORCED);"

CDC_BALANCES = "CREATE MATERIALIZED TABLE balances AS SELECT id, balance, version, {revision} AS revision FROM bank.public.accounts;"

KAFKA_BALANCES = """
CREATE TABLE bookings (number INT, legs ARRAY<ROW<id INT, delta INT>>) USING CONNECTION broker
  WITH ('topic' = 'bookings', 'format' = 'json', 'scan.startup.mode' = 'earliest-offset');
CREATE MATERIALIZED TABLE balances AS
SELECT id, SUM(delta) AS balance, MAX(number) AS version, MAX({revision}) AS revision
FROM bookings CROSS JOIN UNNEST(legs) AS leg (id, delta) GROUP BY id;
"""

KEYED = """
-- The HAVING deletes keys, some of them for good.
CREATE VIEW batches AS
SELECT number / {batch_size} AS batch, MAX(number) AS newest, SUM(amount * {revision}) AS total FROM {keyed_source}
GROUP BY number / {batch_size} HAVING MOD(SUM(amount), 4) <> 0;
CREATE TABLE batches_kafka (batch INT PRIMARY KEY NOT ENFORCED, newest INT, total INT) USING CONNECTION broker
  WITH ('connector' = 'upsert-kafka', 'topic' = 'batches', 'key.format' = 'json', 'value.format' = 'json');

SET 'pipeline.name' = 'keyed';
EXECUTE STATEMENT SET BEGIN
  INSERT INTO batches_kafka SELECT * FROM batches;
  {jdbc_batches}
END;
"""

KEYLESS = """
CREATE TABLE copies_kafka (number INT, amount INT, rule INT, same_rule INT) USING CONNECTION broker WITH ('topic' = 'copies', 'format' = 'json');

SET 'pipeline.name' = 'keyless';
EXECUTE STATEMENT SET BEGIN
  INSERT INTO copies_kafka
  SELECT *, CAST(CONFIG('rules', 'rule') AS INT), CAST(CONFIG('rules', 'same_rule') AS INT) FROM transfers WHERE number > -{upgrades};
  {jdbc_copies}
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


class Database:
    """A PostgreSQL server with the bank, and the tables of two sinks."""

    def __init__(self, directory: str, cleanup: contextlib.ExitStack, address: str) -> None:
        self.address = address
        # PostgreSQL runs as another user.
        os.chmod(directory, 0o711)
        Path(directory, "postgres").mkdir()
        server = Postgres(f"{directory}/postgres")
        data = Path(server.directory, "data")
        (data / "pg_hba.conf").write_text(f"host all all {address}/24 trust\n")
        # The server is never killed.
        (data / "postgresql.auto.conf").write_text("fsync = off\njit = off\nlog_line_prefix = '%m [%p] %h %a '\n")
        cleanup.callback(server.stop)
        server.start(address)
        self.port = server.port
        with self.connect() as connection:
            connection.execute(DATABASE_SCHEMA)

    def connect(self) -> psycopg.Connection:
        return psycopg.connect(host=self.address, port=self.port, user="postgres", autocommit=True)


class Systems(NamedTuple):
    kafka: Broker
    database: Database | None

    def project_sql(self, plan: Plan, revision: int, upgrades: int) -> str:
        """The project's script.

        Another revision changes the rows of the materialized table and of the keyed sinks. An upgrade changes the query of
        the keyless job, but not its rows.
        """
        by_job = {
            Target.LEDGER: LEDGER,
            Target.BALANCES: CDC_BALANCES if self.database else KAFKA_BALANCES,
            Target.KEYED: KEYED,
            Target.KEYLESS: KEYLESS,
        }
        bank = BANK.format(address=self.database.address, port=self.database.port) if self.database else ""
        return "\n".join([CONNECTIONS, bank, *(by_job[job] for job in plan.jobs)]).format(
            parallelism=plan.parallelism,
            kafka_address=f"{self.kafka.host}:{self.kafka.port}",
            keyed_source="bank.public.transfers" if plan.has_keyed_cdc else "transfers",
            jdbc_batches="INSERT INTO batches_jdbc SELECT * FROM batches;" if self.database else "",
            jdbc_copies="INSERT INTO copies_jdbc SELECT * FROM transfers;" if self.database else "",
            batch_size=BATCH_SIZE,
            revision=revision,
            upgrades=upgrades,
        )
