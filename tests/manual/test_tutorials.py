"""Follows each tutorial literally, in an empty directory."""

import json
import random
import subprocess
import time
from pathlib import Path

import pytest

from harness.jobs.job import Job, wait_for
from harness.jobs.runner import SqlRunner
from harness.manual import BLOCK, LOOPBACK_UP, OUTPUT_TIMEOUT_S, follow
from harness.paths import ROOT
from harness.servers.postgres import Postgres
from server import free_port


@pytest.mark.netns
@pytest.mark.needs("postgres")
def test_first_job(binary, directory):
    subprocess.run(LOOPBACK_UP, check=True)
    follow("tutorials/first-job.md", binary, directory)


def test_lakehouse(binary, directory, kafka, postgres):
    kafka.create("orders")
    follow("tutorials/lakehouse.md", binary, directory, [("localhost:9092", kafka.address), ("5432", str(postgres.port))])


def lakehouse_with_updated_orders(directory, kafka, postgres):
    """The tutorial's files, changed so that orders are upserts, and one job writes them, the customers and their join."""
    text = (ROOT / "docs/tutorials/lakehouse.md").read_text()
    key = "PRIMARY KEY (id) NOT ENFORCED"
    columns = f"(id INT, country STRING, {key})"
    tables = f"""
        CREATE TABLE customers {columns} WITH (
          'connector' = 'postgres-cdc', 'hostname' = 'localhost', 'port' = '{postgres.port}', 'username' = 'postgres', 'password' = 'secret',
          'database-name' = 'postgres', 'schema-name' = 'public', 'table-name' = 'moving_customers', 'slot.name' = 'moving');
        CREATE TABLE IF NOT EXISTS lake.shop.customers {columns} WITH ('write.upsert.enabled' = 'true', 'flink-maintenance.rewrite.enabled' = 'true');
        CREATE TABLE IF NOT EXISTS lake.shop.joined {columns} WITH ('write.upsert.enabled' = 'true');"""
    copy = "INSERT INTO lake.shop.orders SELECT * FROM orders;"
    inserts = f"""{copy} INSERT INTO lake.shop.customers SELECT * FROM customers;
        INSERT INTO lake.shop.joined SELECT o.id, c.country FROM orders o JOIN customers c ON o.customer = c.id;"""
    for old, new in [
        ("localhost:9092", kafka.address),
        ("'lake'", f"'{directory}/lake'"),
        ("'checkpoints'", f"'{directory}/checkpoints'"),
        ("lake.public.", "lake.shop."),
        ("'kafka', 'topic' = 'orders'", "'upsert-kafka', 'topic' = 'moving_orders'"),
        ("'format' = 'json', 'scan.startup.mode' = 'earliest-offset'", "'key.format' = 'json', 'value.format' = 'json'"),
        ("amount DECIMAL(8, 2)", f"amount DECIMAL(8, 2), {key}"),
        ("lake.shop;", f"lake.shop; {tables}"),
        (copy, f"EXECUTE STATEMENT SET BEGIN {inserts} END;"),
    ]:
        assert old in text
        text = text.replace(old, new)
    return {name: content for name, _, content in BLOCK.findall(text)}


def csv_rows(lines):
    """Sorts the rows, and parses their numbers, which the two systems format differently."""
    return sorted([float(cell) if cell[0].isdigit() else cell for cell in line.split(",")] for line in lines)


def test_lakehouse_at_parallelism_4_while_foreign_keys_change(parameters, directory, cleanup, kafka, postgres):
    args = parameters(orders=(200, 2000))
    rng = random.Random(args.seed)
    files = lakehouse_with_updated_orders(directory, kafka, postgres)
    reader = SqlRunner(args.binary, files["tables.sql"])
    job = Job(args.binary, f"SET 'parallelism.default' = '4'; {files['tables.sql']} {files['copy.sql']}", directory)
    cleanup.callback(job.kill)

    kafka.create("moving_orders")
    producer = kafka.producer(**{"enable.idempotence": True})
    postgres.ask("""CREATE TABLE moving_customers (id int PRIMARY KEY, country text); ALTER TABLE moving_customers REPLICA IDENTITY FULL;
                    INSERT INTO moving_customers SELECT generate_series(0, 19), 'Norway';
                    CREATE TABLE moving_orders (id int, customer int, amount numeric(8, 2))""")

    def move_orders_and_customers():
        orders = [(order, rng.randrange(20), rng.randrange(100)) for order in range(args.orders)]
        for order, customer, amount in orders:
            producer.produce("moving_orders", json.dumps({"id": order, "customer": customer, "amount": amount}), key=json.dumps({"id": order}))
        producer.flush()
        postgres.ask(f"""TRUNCATE moving_orders; INSERT INTO moving_orders VALUES {", ".join(map(str, orders))};
                         UPDATE moving_customers SET country = 'country' || (id + {rng.randrange(7)}) % 7""")

    def await_rows(query, expected_query):
        expected = csv_rows(postgres.ask(expected_query))
        deadline = time.monotonic() + OUTPUT_TIMEOUT_S
        while (actual := csv_rows(reader.succeeds(query).stdout.splitlines()[1:])) != expected and time.monotonic() < deadline:
            job.check()
            time.sleep(1)
        assert actual == expected

    move_orders_and_customers()
    job.start()
    wait_for(job.has_checkpoint, "the job takes no checkpoint", job)
    move_orders_and_customers()
    join = "FROM moving_orders o JOIN moving_customers c ON o.customer = c.id"
    await_rows("SELECT * FROM lake.shop.joined", f"SELECT o.id, country {join}")

    move_orders_and_customers()
    job.kill()
    move_orders_and_customers()
    job.start()
    await_rows("SELECT * FROM lake.shop.joined", f"SELECT o.id, country {join}")
    await_rows(files["report.sql"], f"SELECT country, count(*), sum(amount) {join} GROUP BY country")


@pytest.mark.netns
def test_high_availability(binary, directory):
    subprocess.run(LOOPBACK_UP, check=True)
    follow("tutorials/high-availability.md", binary, directory)


@pytest.mark.needs("postgres")
def test_deploy_a_project(binary, directory, cleanup, monkeypatch):
    Path(directory).chmod(0o755)
    Path(directory, "postgres").mkdir()
    postgres = Postgres(f"{directory}/postgres")
    cleanup.callback(postgres.stop)
    # The rotation proves something only if the server checks the password.
    rules = Path(postgres.directory, "data/pg_hba.conf")
    rules.write_text("host all shop 127.0.0.1/32 scram-sha-256\n" + rules.read_text())
    postgres.start()
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", f"{directory}/gitconfig")
    Path(directory, "gitconfig").write_text("[user]\nname = Ada\nemail = ada@example.com\n")

    port = free_port()
    replacements = [
        ("5432", str(postgres.port)),
        ("localhost:8081", f"localhost:{port}"),
        ("apply shop", f"apply shop --var port={postgres.port}"),
        ("standalone", f"standalone --zookeeper-port 0 --set jobmanager.rpc.port=0 --set rest.port={port}"),
        *[(f"streamkeeper {command}", f"streamkeeper {command} -m localhost:{port}") for command in ["list", "apply", "backup", "restore"]],
        ("~/streamkeeper", str(ROOT)),
    ]
    follow("tutorials/deploy-a-project.md", binary, directory, replacements)
