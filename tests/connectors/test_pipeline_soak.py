"""Soak test: a Kafka to Kafka job with a PostgreSQL lookup stays exactly-once while every dependency fails in turn.

Each server is killed, and frozen for up to 20 s. The database turns read-only, and the disks of the broker, ZooKeeper and
the checkpoints fill up. The job must survive, and emit each row once with the right lookup value.
"""

from __future__ import annotations

import collections
import contextlib
import json
import os
import random
import subprocess
import threading
import time

import pytest

from harness.checks import fail
from harness.paths import PROGRAMS
from harness.servers.kafka import Broker, produce_numbers
from harness.servers.postgres import Postgres
from processes import Cluster

SQL = """
SET 'execution.checkpointing.interval' = '2 s';
CREATE TEMPORARY TABLE numbers (id BIGINT, customer STRING, amount DOUBLE, p AS PROCTIME()) WITH (
  'connector' = 'kafka', 'topic' = 'numbers', 'properties.bootstrap.servers' = '{broker}', 'format' = 'json', 'scan.startup.mode' = 'earliest-offset');
CREATE TEMPORARY TABLE customers (name STRING, country STRING) WITH (
  'connector' = 'jdbc', 'url' = '{database}', 'username' = 'postgres', 'table-name' = 'customers', 'lookup.cache' = 'PARTIAL',
  'lookup.partial-cache.expire-after-write' = '5 s');
CREATE TEMPORARY TABLE copies (id BIGINT, customer STRING, country STRING) WITH (
  'connector' = 'kafka', 'topic' = 'copies', 'properties.bootstrap.servers' = '{broker}', 'format' = 'json',
  'sink.delivery-guarantee' = 'exactly-once', 'sink.transactional-id-prefix' = 'copies');
INSERT INTO copies SELECT id, customer, country FROM numbers LEFT JOIN customers FOR SYSTEM_TIME AS OF numbers.p ON customer = name;
"""
COUNTRIES = ("DE", "FR", "US")


class Disks:
    """Disks that can be full: of the broker, of ZooKeeper, and of the checkpoints."""

    def __init__(self, directory: str) -> None:
        self.directory, self.library = directory, f"{directory}/disk.so"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", self.library, f"{PROGRAMS}/faulty_disk.c", "-ldl"], check=True)

    def within(self, name: str, path: str) -> list[str]:
        """What stands before the command of a process, so that files with this in their path are on such a disk."""
        os.makedirs(f"{self.directory}/{name}", exist_ok=True)
        return ["env", f"LD_PRELOAD={self.library}", f"AILING={self.directory}/{name}", f"AILING_PATH={path}"]

    @contextlib.contextmanager
    def full(self, name: str):
        flag = f"{self.directory}/{name}/full"
        with open(flag, "w"):
            pass
        try:
            yield
        finally:
            os.remove(flag)


class Pipeline:
    def __init__(self, binary: str, directory: str, rng: random.Random) -> None:
        self.rng, self.disks, self.counts = rng, Disks(directory), collections.Counter()
        self.cluster = Cluster(binary, f"keeper:{binary}", directory)
        self.cluster.within = lambda name: self.disks.within("checkpoints", "/checkpoints/")
        zookeeper = self.cluster.server
        command = zookeeper.command
        zookeeper.command = lambda: [*self.disks.within("zookeeper", "/log."), *command()]
        self.broker = Broker(directory)
        os.mkdir(f"{directory}/database")
        os.chmod(directory, 0o755)
        self.database = Postgres(f"{directory}/database")

    def start_broker(self) -> None:
        """On a disk that can be full."""
        self.broker.start(self.disks.within("kafka", "/data/"))

    def back(self) -> None:
        """The broker is there again, whatever it has died of."""
        if self.broker.process.poll() is not None:
            self.start_broker()
        self.broker.wait()

    def pause(self) -> float:
        return self.rng.uniform(1, 20)

    def kill(self, name: str) -> None:
        self.cluster.kill(name)
        time.sleep(self.rng.uniform(0, 5))
        self.cluster.start(name)

    def freeze(self, name: str) -> None:
        self.cluster.freeze(name)
        time.sleep(self.pause())
        self.cluster.thaw(name)

    def kill_broker(self) -> None:
        self.broker.kill()
        time.sleep(self.rng.uniform(0, 10))
        self.back()

    def freeze_broker(self) -> None:
        self.broker.process.send_signal(19)
        time.sleep(self.pause())
        self.broker.process.send_signal(18)

    def fill_broker(self) -> None:
        """Kafka ends when none of its disks can be written to."""
        with self.disks.full("kafka"):
            time.sleep(self.pause())
        time.sleep(2)
        self.back()

    def fill(self, name: str) -> None:
        with self.disks.full(name):
            time.sleep(self.pause())

    def end_database(self) -> None:
        self.database.stop()
        time.sleep(self.pause())
        self.database.start()

    def freeze_database(self) -> None:
        with open(f"{self.database.directory}/data/postmaster.pid") as file:
            leader = int(file.readline())
        children = subprocess.run(["pgrep", "-P", str(leader)], check=False, capture_output=True, text=True).stdout.split()
        for signal in (19, 18):
            for process in [leader, *map(int, children)]:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(process, signal)
            if signal == 19:
                time.sleep(self.pause())

    def protect_database(self) -> None:
        """As it is for a moment in each failover."""
        for value in ("on", "off"):
            self.database.ask_anyway(f"ALTER SYSTEM SET default_transaction_read_only = {value}")
            self.database.ask_anyway("SELECT pg_reload_conf()")
            if value == "on":
                time.sleep(self.pause())

    def faults(self) -> list[tuple[str, object]]:
        some = {kind: self.rng.choice(list(names)) for kind, names in (("JobManager", self.cluster.rest), ("TaskManager", self.cluster.workers))}
        known = [("ZooKeeper", "zk"), *some.items()]
        return [
            *((f"{kind} killed", lambda name=name: self.kill(name)) for kind, name in known),
            *((f"{kind} frozen", lambda name=name: self.freeze(name)) for kind, name in known),
            ("Kafka killed", self.kill_broker), ("Kafka frozen", self.freeze_broker), ("Kafka's disk full", self.fill_broker),
            ("PostgreSQL ended", self.end_database), ("PostgreSQL frozen", self.freeze_database), ("PostgreSQL read-only", self.protect_database),
            ("ZooKeeper's disk full", lambda: self.fill("zookeeper")), ("the checkpoints' disk full", lambda: self.fill("checkpoints")),
        ]

    def run(self, minutes: float, rate: int) -> int:
        """How many rows there were."""
        self.start_broker()
        self.database.start()
        self.cluster.start_all()
        self.broker.wait()
        self.broker.create("numbers", "copies")
        rows = f"SELECT 'c' || n, (ARRAY{list(COUNTRIES)})[n % 3 + 1] FROM generate_series(0, 96) AS n"
        self.database.ask("CREATE TABLE customers (name text PRIMARY KEY, country text)")
        self.database.ask(f"INSERT INTO customers {rows}")
        self.cluster.leading()
        job = self.cluster.submit(SQL.format(broker=self.broker.address, database=self.database.url), "-p", "2")
        self.cluster.wait_running(job)
        is_over, written = threading.Event(), [0]
        writing = threading.Thread(target=produce_numbers, args=(self.broker, rate, is_over, written), daemon=True)
        writing.start()
        end = time.monotonic() + minutes * 60
        while time.monotonic() < end:
            faults = self.faults()
            self.rng.shuffle(faults)
            for name, strike in faults:
                if time.monotonic() > end:
                    break
                print(f"{time.strftime('%H:%M:%S')} {name}", flush=True)
                strike()
                self.counts[name] += 1
                time.sleep(self.rng.uniform(1, 10))
                self.check(job)
        is_over.set()
        writing.join()
        self.compare(job, written[0])
        return written[0]

    def check(self, job: str) -> dict:
        shown, _ = self.cluster.until("an answer of the cluster", lambda: self.cluster.job(job), 120)
        if shown["state"] in ("FAILED", "CANCELED", "FINISHED"):
            fail(f"the job is {shown['state']}: {shown.get('error')}")
        return shown

    def compare(self, job: str, rows: int) -> None:
        end, found = time.monotonic() + 300, []
        while len(found) < rows and time.monotonic() < end:
            self.check(job)
            time.sleep(3)
            found = [json.loads(message.value()) for message in self.broker.read("copies")]
        # Whatever comes twice would come soon.
        time.sleep(5)
        found = [json.loads(message.value()) for message in self.broker.read("copies")]
        times = collections.Counter(row["id"] for row in found)
        missing, twice = sum(row not in times for row in range(rows)), sum(count > 1 for count in times.values())
        wrong = sum(row["country"] != COUNTRIES[row["id"] % 97 % 3] for row in found)
        if missing or twice or wrong:
            fail(f"of {rows} rows {missing} are missing, {twice} are there more than once, {wrong} have another country")

    def stop(self) -> None:
        self.cluster.stop_all()
        self.broker.stop()
        self.database.stop()


@pytest.mark.nightly
@pytest.mark.needs("kafka", "postgres")
def test_pipeline_survives_all_faults(parameters, directory, cleanup):
    args = parameters(minutes=(3.0, 60.0), rate=500)
    pipeline = Pipeline(args.binary, directory, random.Random(args.seed))
    cleanup.callback(pipeline.stop)
    rows = pipeline.run(args.minutes, args.rate)
    print(f"{rows} rows after these faults: {dict(pipeline.counts)}")
