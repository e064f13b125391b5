#!/usr/bin/env python3
"""Compares the CPU time per row of Streamkeeper and Flink, both with Flink's Kafka JAR.

    target/foreign/venv/bin/python benches/connector_jars.py BINARY [--rows 4000000] [--queries copy,aggregate]

Each query reads a topic of `--rows` JSON records, and one with a quarter of them. The difference between the two runs is
the cost per row, without starting the JVMs. It installs Kafka and Flink as the system tests do, and runs only on Linux.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path += [str(ROOT), str(ROOT / "tests"), str(ROOT / "crates/keeper/tests/foreign")]

from benches import measure

from harness.install import install
from harness.peers.connector_jars import FLINK, downloaded
from harness.servers.kafka import Broker

QUERIES = {
    "copy": "INSERT INTO copies SELECT * FROM orders",
    "aggregate": "INSERT INTO totals SELECT customer, COUNT(*), SUM(amount), MAX(id) FROM orders GROUP BY customer",
}
COLUMNS = "id BIGINT, customer STRING, amount DOUBLE, note STRING"


def produce(broker: Broker, topic: str, rows: int) -> None:
    broker.create(topic)
    producer = broker.producer()
    for row in range(rows):
        producer.produce(topic, json.dumps({"id": row, "customer": f"c{row % 10_007}", "amount": row / 4, "note": "x" * (row % 40)}))
        if row % 50_000 == 0:
            producer.flush()
    producer.flush()


def script(broker: Broker, topic: str, query: str) -> str:
    kafka = f"'connector' = 'kafka', 'properties.bootstrap.servers' = '{broker.address}', 'format' = 'json'"
    return f"""SET 'parallelism.default' = '1';
SET 'pipeline.jars' = 'file://{downloaded("kafka")[0]}';
CREATE TABLE orders ({COLUMNS}) WITH ({kafka}, 'topic' = '{topic}', 'scan.startup.mode' = 'earliest-offset', 'scan.bounded.mode' = 'latest-offset');
CREATE TABLE copies ({COLUMNS}) WITH ({kafka}, 'topic' = 'copies');
CREATE TABLE totals (customer STRING, n BIGINT, amount DOUBLE, latest BIGINT) WITH ('connector' = 'blackhole');
{QUERIES[query]};
"""


def cpu_seconds(command: list[str]) -> tuple[float, float]:
    """Runs a command, and returns the CPU time of its own process and of its children."""
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        used = measure.cpu_time(process.pid)
    if process.returncode != 0:
        sys.exit(f"{command[0]} failed")
    return used.own_s, used.children_s


def compare(binary: str, broker: Broker, directory: Path, query: str, rows: int) -> None:
    file = directory / "job.sql"
    ours = [binary, "sql", "-q", "--set", "java.connectors=kafka", "--set", f"java.flink-jars={FLINK}", "-f", str(file)]
    # Flink gets the garbage collector and heap of our JVMs, which cost it less CPU time than its default, G1.
    class_path = f"{FLINK}/lib/*:{downloaded('kafka')[0]}:{directory}"
    flink = ["java", "-XX:+UseSerialGC", "-Xmx512m", "-Xmn96m", "-cp", class_path, "OnFlink", str(file)]
    runs = []
    for topic in ("few", "many"):
        file.write_text(script(broker, topic, query))
        runs.append((*cpu_seconds(ours), sum(cpu_seconds(flink))))
    for name, few, many in zip(("Streamkeeper's process", "its JVMs", "Flink"), *runs, strict=True):
        print(f"{query:10} {name:23} {(many - few) / (rows - rows // 4) * 1e6:6.2f} µs per row, {many:6.1f} s for {rows} rows", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--rows", type=int, default=4_000_000)
    parser.add_argument("--queries", default=",".join(QUERIES))
    args = parser.parse_args()
    for component in ("kafka", "flink", "kafka-jar", "java-modules"):
        if reason := install(component):
            sys.exit(reason)
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(["javac", "-proc:none", "-cp", f"{FLINK}/lib/*", "-d", directory, ROOT / "crates/bench/src/nexmark/OnFlink.java"], check=True)
        broker = Broker(directory)
        try:
            broker.start()
            broker.wait()
            broker.create("copies")
            produce(broker, "few", args.rows // 4)
            produce(broker, "many", args.rows)
            for query in args.queries.split(","):
                compare(args.binary, broker, Path(directory), query, args.rows)
        finally:
            broker.stop()


if __name__ == "__main__":
    main()
