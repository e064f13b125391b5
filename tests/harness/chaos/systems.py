"""The systems around the cluster, and the project that connects them.

PostgreSQL and Kafka run in the test's own network namespace, at the address of the bridge between the hosts.
"""

import contextlib
from pathlib import Path

import psycopg

from harness.chaos.history import ACCOUNT_COUNT, BATCH_SIZE, OPENING_BALANCE
from harness.chaos.plans import Plan
from harness.servers.kafka import ALONE, Node
from harness.servers.postgres import Postgres
from server import free_port

BRIDGE_ADDRESS = "10.77.0.1"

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


class Systems:
    """A PostgreSQL server with the bank, and a Kafka broker. Each has a source and two sinks."""

    def __init__(self, directory: str, cleanup: contextlib.ExitStack) -> None:
        self.kafka_port = free_port()
        self.kafka = self.create_broker(directory)
        cleanup.callback(self.kafka.stop)
        self.kafka.start()

        Path(directory, "postgres").mkdir()
        self.postgres = Postgres(f"{directory}/postgres")
        data = Path(self.postgres.directory, "data")
        (data / "pg_hba.conf").write_text(f"host all all {BRIDGE_ADDRESS}/24 trust\n")
        # The server is never killed.
        (data / "postgresql.auto.conf").write_text("fsync = off\njit = off\nlog_line_prefix = '%m [%p] %h %a '\n")
        cleanup.callback(self.postgres.stop)
        self.postgres.start(BRIDGE_ADDRESS)
        with self.connect() as database:
            database.execute(DATABASE_SCHEMA)

        self.kafka.wait()
        self.kafka.create("transfers", "batches", "copies", partitions=1)

    def create_broker(self, directory: str) -> Node:
        address = f"{BRIDGE_ADDRESS}:{self.kafka_port}"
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
        return Node(directory, 1, address, settings)

    def connect(self) -> psycopg.Connection:
        return psycopg.connect(host=BRIDGE_ADDRESS, port=self.postgres.port, user="postgres", autocommit=True)

    def project_sql(self, plan: Plan, revision: int) -> str:
        """The project's script. Another revision changes the rows of the materialized table and of the keyed sinks."""
        return PROJECT.format(
            parallelism=plan.parallelism,
            address=BRIDGE_ADDRESS,
            postgres_port=self.postgres.port,
            kafka_address=self.kafka.address,
            keyed_source="bank.public.transfers" if plan.has_keyed_cdc else "transfers",
            batch_size=BATCH_SIZE,
            revision=revision,
        )
