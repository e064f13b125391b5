"""The `avro-confluent` format against Apicurio Registry, including an unresponsive registry and rejected schemas."""

from __future__ import annotations

import glob
import io
import json
import signal
import subprocess
import threading
import time
import urllib.request

import pytest

from harness.checks import check
from harness.paths import FOREIGN
from harness.servers.kafka import KafkaRunner
from server import free_port

pytest.importorskip("fastavro")

import fastavro

pytestmark = [pytest.mark.nightly, pytest.mark.needs("schema-registry")]


class Registry:
    """It keeps its schemas in memory, so it is frozen where a test wants it away."""

    def __init__(self, directory: str) -> None:
        home = FOREIGN / "registry"
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}/apis/ccompat/v6"
        command = ["java", "-Xmx400m", "-XX:TieredStopAtLevel=1", "-Dquarkus.http.host=127.0.0.1", f"-Dquarkus.http.port={self.port}", "-jar",
                   glob.glob(f"{home}/*-runner.jar")[0]]
        with open(f"{directory}/registry.log", "w") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log, cwd=directory)
        end = time.monotonic() + 120
        while True:
            try:
                self.ask("GET", "/subjects")
                return
            except OSError:
                check(time.monotonic() < end and self.process.poll() is None, f"the registry does not answer; its log is in {directory}")
                time.sleep(0.3)

    def ask(self, method: str, path: str, body: object = None) -> object:
        data = None if body is None else json.dumps(body).encode()
        headers = {"Content-Type": "application/vnd.schemaregistry.v1+json"}
        with urllib.request.urlopen(urllib.request.Request(self.url + path, data, headers, method=method), timeout=20) as answer:
            return json.load(answer)

    def stop(self) -> None:
        self.process.send_signal(signal.SIGCONT)
        self.process.kill()
        self.process.wait()


def avro_table(runner, registry: Registry, topic: str, columns: str) -> str:
    return runner.table(topic, columns, format="avro-confluent", avro_confluent__url=registry.url).replace("avro.confluent", "avro-confluent")


def round_trip(runner: KafkaRunner, registry: Registry) -> None:
    """What we write others read by the registry's schema, and the other way round with a newer one."""
    runner.broker.create("orders", partitions=1)
    orders = avro_table(runner, registry, "orders", "id BIGINT NOT NULL, name STRING, price DECIMAL(8, 2)")
    done = runner.run(orders + "INSERT INTO orders VALUES (1, 'ann', 12.5), (2, CAST(NULL AS STRING), -0.01);")
    check(done.returncode == 0, done.stderr)
    check(registry.ask("GET", "/subjects") == ["orders-value"], registry.ask("GET", "/subjects"))
    found = []
    for message in runner.broker.read("orders"):
        value = message.value()
        schema = registry.ask("GET", f"/schemas/ids/{int.from_bytes(value[1:5], 'big')}")["schema"]
        found.append(fastavro.schemaless_reader(io.BytesIO(value[5:]), fastavro.parse_schema(json.loads(schema))))
    check([(row["id"], row["name"], str(row["price"])) for row in found] == [(1, "ann", "12.50"), (2, None, "-0.01")], found)

    newer = json.loads(registry.ask("GET", "/subjects/orders-value/versions/latest")["schema"])
    newer["fields"].insert(0, {"name": "note", "type": ["null", "string"], "default": None})
    number = registry.ask("POST", "/subjects/orders-value/versions", {"schema": json.dumps(newer)})["id"]
    out = io.BytesIO(b"\0" + number.to_bytes(4, "big"))
    out.seek(0, io.SEEK_END)
    fastavro.schemaless_writer(out, fastavro.parse_schema(newer), {"note": "new", "id": 3, "name": "eve", "price": None})
    producer = runner.broker.producer()
    producer.produce("orders", out.getvalue())
    producer.flush()
    runner.rows(orders + "SELECT id, name, price FROM orders;", ["1,ann,12.5", "2,,-0.01", "3,eve,"])
    runner.rows(avro_table(runner, registry, "orders", "") + "SELECT note, id + 1 FROM orders;", [",2", ",3", "new,4"])


def unresponsive_registry(runner: KafkaRunner, registry: Registry) -> None:
    """A registry that hangs for a while holds a query up, and costs it no row."""
    registry.process.send_signal(signal.SIGSTOP)
    threading.Timer(5, registry.process.send_signal, [signal.SIGCONT]).start()
    runner.rows(avro_table(runner, registry, "orders", "id BIGINT, price DECIMAL(8, 2)") + "SELECT id, price FROM orders;", ["1,12.5", "2,-0.01", "3,"])


def rejected_schemas(runner: KafkaRunner, registry: Registry) -> None:
    """A schema that would keep readers of the old one from reading is refused, and the job says why and ends."""
    registry.ask("PUT", "/config/orders-value", {"compatibility": "BACKWARD"})
    before = len(runner.broker.read("orders"))
    again = "SET 'restart-strategy.type' = 'fixed-delay';\nSET 'restart-strategy.fixed-delay.attempts' = '1000000';\n"
    changed = avro_table(runner, registry, "orders", "id BIGINT NOT NULL, name INT, price DECIMAL(8, 2)")
    runner.fails(again + changed + "INSERT INTO orders VALUES (4, 4, 4.0);", "orders-value", "409")
    check(len(runner.broker.read("orders")) == before, "a record was written")
    unknown = b"\0" + (999_999).to_bytes(4, "big") + b"\0"
    runner.broker.create("unknown", partitions=1)
    producer = runner.broker.producer()
    producer.produce("unknown", unknown)
    producer.flush()
    runner.fails(again + avro_table(runner, registry, "unknown", "id BIGINT") + "SELECT * FROM `unknown`;", "999999")


def test_schema_registry(binary, kafka, directory, cleanup):
    runner, registry = KafkaRunner(binary, kafka), Registry(directory)
    cleanup.callback(registry.stop)
    round_trip(runner, registry)
    unresponsive_registry(runner, registry)
    rejected_schemas(runner, registry)
