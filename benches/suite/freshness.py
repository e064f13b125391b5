"""The time from a source's commit to an upsert sink, beside Flink. Both engines read the same changes at the same time."""

from __future__ import annotations

import dataclasses
import json
import random
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, NamedTuple

from benches.measure import cpu_time, peak_kib

from . import markdown
from .deployment import submit_to_flink
from .engines import Flink, start_flink
from .kafka import start_broker
from .results import DIFFERENT, SAME, Comparison, Part, Usage
from .settings import Settings, require

if TYPE_CHECKING:
    from harness.servers.kafka import Broker
    from harness.servers.postgres import Postgres

INTERVALS = ["10 s", "5 min"]
SINKS = ["jdbc", "upsert-kafka"]
# Each customer has one order, so that each change is the only one of its key, and all queries have the same result.
QUERIES = {
    "copy": "SELECT id, amount FROM {orders}",
    "aggregation": "SELECT customer, SUM(amount) FROM {orders} GROUP BY customer",
    "join": "SELECT o.id, o.amount + c.fee FROM {orders} o JOIN {customers} c ON o.customer = c.id",
}
SOURCE_COLUMNS = {"orders": "customer INT, amount INT", "customers": "fee INT"}
CHANGES = 180
WARM_UP_CHANGES = 30
CHANGES_PER_SECOND = 6
# The amount of an order before and after an insert, an update and a delete.
AMOUNTS = [(None, 2), (1, 2), (1, None)]
FLINK_HEAP_MIB = 1024
START_TIMEOUT_S = 400
DELIVERY_TIMEOUT_S = 30

RECORD_WRITES = """
CREATE TABLE writes (name text, id int, amount int, at timestamptz);
CREATE FUNCTION record_write() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
  INSERT INTO writes VALUES (TG_TABLE_NAME, COALESCE(NEW.id, OLD.id), NEW.amount, clock_timestamp()); RETURN NULL;
END $$"""


class Write(NamedTuple):
    # None for a delete.
    amount: int | None
    at: float


class Pipeline(NamedTuple):
    query: str
    sink: str


class Workload:
    """The source topics and the sinks of the jobs with one checkpoint interval."""

    def __init__(self, settings: Settings, broker: Broker, postgres: Postgres, interval: str) -> None:
        from confluent_kafka import Producer

        self.settings = settings
        self.broker = broker
        self.postgres = postgres
        self.interval = interval
        self.suffix = interval.replace(" ", "")
        self.producer = Producer({"bootstrap.servers": broker.address, "linger.ms": 0, "log_level": 0})
        self.keys = range(WARM_UP_CHANGES + max(round(CHANGES * settings.scale), len(AMOUNTS)))
        self.amounts: dict[int, int | None] = {}
        self.changed_at: dict[int, float] = {}
        pipelines = [Pipeline(query, sink) for sink in SINKS for query in QUERIES]
        self.pipelines = [pipeline for pipeline in pipelines if settings.selects(self.label(pipeline))]

    def label(self, pipeline: Pipeline) -> str:
        return f"{pipeline.query}/{pipeline.sink}/{self.interval}"

    def sink_name(self, engine: str, pipeline: Pipeline) -> str:
        return f"{engine}_{pipeline.query}_{pipeline.sink}_{self.suffix}".replace("-", "_")

    def kafka_options(self, topic: str) -> str:
        return f"'properties.bootstrap.servers' = '{self.broker.address}', 'topic' = '{topic}'"

    def create_sink(self, name: str, connector: str) -> str:
        """Creates a table or a topic that records the time of each write. Returns its options."""
        if connector == "jdbc":
            self.postgres.ask(f"""CREATE TABLE {name} (id int PRIMARY KEY, amount int);
                CREATE CONSTRAINT TRIGGER record AFTER INSERT OR UPDATE OR DELETE ON {name} INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION record_write()""")
            return f"'url' = '{self.postgres.url}', 'table-name' = '{name}', 'username' = 'postgres', 'password' = 'unused'"
        self.broker.create(name, partitions=1, **{"message.timestamp.type": "LogAppendTime"})
        return f"{self.kafka_options(name)}, 'key.format' = 'json', 'value.format' = 'json'"

    def create_job(self, engine: str, overrides: dict[str, str]) -> str:
        """Creates an engine's sinks, and returns its script. The pipelines share no source."""
        checkpoints = self.settings.directory / f"freshness-{engine}-{self.suffix}"
        keys = {"parallelism.default": "1", "execution.checkpointing.interval": self.interval, "execution.checkpointing.dir": checkpoints.as_uri()}
        statements = [f"SET '{key}' = '{value}'" for key, value in (keys | overrides).items()]
        inserts = []
        for pipeline in self.pipelines:
            name = self.sink_name(engine, pipeline)
            for table, columns in SOURCE_COLUMNS.items():
                options = f"{self.kafka_options(f'{table}_{self.suffix}')}, 'format' = 'debezium-json', 'scan.startup.mode' = 'earliest-offset'"
                statements.append(f"CREATE TABLE {name}_{table} (id INT PRIMARY KEY NOT ENFORCED, {columns}) WITH ('connector' = 'kafka', {options})")
            options = self.create_sink(name, pipeline.sink)
            statements.append(f"CREATE TABLE {name} (id INT PRIMARY KEY NOT ENFORCED, amount INT) WITH ('connector' = '{pipeline.sink}', {options})")
            inserts.append(f"INSERT INTO {name} {QUERIES[pipeline.query].format(orders=f'{name}_orders', customers=f'{name}_customers')};")
        return ";\n".join([*statements, f"EXECUTE STATEMENT SET BEGIN {' '.join(inserts)} END;"])

    def change_order(self, key: int, amount: int | None) -> None:
        before, after = (value and {"id": key, "customer": key, "amount": value} for value in (self.amounts.get(key), amount))
        operation = "u" if before and after else "c" if after else "d"
        self.amounts[key] = amount
        self.changed_at[key] = time.time()
        self.producer.produce(f"orders_{self.suffix}", json.dumps({"op": operation, "before": before, "after": after}))
        self.producer.flush()

    def fill_sources(self) -> None:
        self.broker.create(*(f"{table}_{self.suffix}" for table in SOURCE_COLUMNS), partitions=1)
        for key in self.keys:
            self.producer.produce(f"customers_{self.suffix}", json.dumps({"op": "c", "after": {"id": key, "fee": 0}}))
            if amount := AMOUNTS[key % len(AMOUNTS)][0]:
                self.change_order(key, amount)
        self.producer.flush()

    def change_orders(self, keys: range) -> None:
        rng = random.Random(1)
        for key in keys:
            time.sleep(rng.expovariate(CHANGES_PER_SECOND))
            self.change_order(key, AMOUNTS[key % len(AMOUNTS)][1])

    def last_writes(self, engine: str, pipeline: Pipeline) -> dict[int, Write]:
        name = self.sink_name(engine, pipeline)
        writes = {}
        if pipeline.sink == "jdbc":
            for line in self.postgres.ask(f"SELECT id, amount, extract(epoch FROM at) FROM writes WHERE name = '{name}' ORDER BY at"):
                key, amount, at = line.split(",")
                writes[int(key)] = Write(int(amount) if amount else None, float(at))
        else:
            for message in self.broker.read(name):
                value = message.value()
                writes[json.loads(message.key())["id"]] = Write(value and json.loads(value)["amount"], message.timestamp()[1] / 1000)
        return writes

    def wait_for_result(self, engine: str, pipeline: Pipeline, timeout_s: float) -> dict[int, Write] | None:
        """The last write of each key, or None if the sink does not reach the query's result in time."""
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            writes = self.last_writes(engine, pipeline)
            if {key: write.amount for key, write in writes.items()} == self.amounts:
                return writes
            time.sleep(1)
        return None

    def wait_for_start(self, engine: str, has_ended: Callable[[], bool]) -> None:
        deadline = time.monotonic() + START_TIMEOUT_S
        for pipeline in self.pipelines:
            while not self.wait_for_result(engine, pipeline, 1):
                if has_ended() or time.monotonic() > deadline:
                    raise RuntimeError(f"{engine} did not write the initial rows of {self.label(pipeline)}")

    def with_latencies(self, usage: Usage, engine: str, pipeline: Pipeline) -> Usage:
        writes = self.wait_for_result(engine, pipeline, DELIVERY_TIMEOUT_S)
        if writes is None:
            return Usage(error="the sink lacks changes")
        latencies = {key: writes[key].at - self.changed_at[key] for key in self.keys[WARM_UP_CHANGES:]}
        of_deletes = [latency for key, latency in latencies.items() if self.amounts[key] is None]
        return dataclasses.replace(usage, latency_s=round(statistics.median(latencies.values()), 4), delete_latency_s=round(statistics.median(of_deletes), 4))


@contextmanager
def run_streamkeeper(workload: Workload) -> Iterator[int]:
    with subprocess.Popen([workload.settings.binary, "sql", "--quiet", "-e", workload.create_job("streamkeeper", {})], stdin=subprocess.DEVNULL) as process:
        try:
            workload.wait_for_start("streamkeeper", lambda: process.poll() is not None)
            yield process.pid
        finally:
            process.kill()


@contextmanager
def run_flink(workload: Workload, flink: Flink) -> Iterator[int]:
    keys = dict.fromkeys(["rest.bind-address", "jobmanager.bind-host", "taskmanager.bind-host"], "127.0.0.1")
    keys |= {"table.exec.sink.require-on-conflict": "false", "restart-strategy.type": "none"}
    with submit_to_flink(flink, workload.create_job("flink", keys)) as job:
        try:
            workload.wait_for_start("flink", job.outcome.done)
            yield flink.process.pid
        finally:
            if job.outcome.done():
                raise RuntimeError(f"Flink's job has ended: {job.outcome.result().error}")


def compare(workload: Workload, flink: Flink, report: Callable[[Comparison], None]) -> None:
    workload.fill_sources()
    with run_flink(workload, flink) as flink_pid, run_streamkeeper(workload) as our_pid:
        pids = {"streamkeeper": our_pid, "flink": flink_pid}
        workload.change_orders(workload.keys[:WARM_UP_CHANGES])
        before = {engine: cpu_time(pid).own_s for engine, pid in pids.items()}
        measured = workload.keys[WARM_UP_CHANGES:]
        workload.change_orders(measured)
        usages = {engine: Usage(round(cpu_time(pid).own_s - before[engine], 2), round(peak_kib(pid) / 1024)) for engine, pid in pids.items()}

        for pipeline in workload.pipelines:
            ours, theirs = (workload.with_latencies(usage, engine, pipeline) for engine, usage in usages.items())
            report(Comparison(workload.label(pipeline), len(measured), ours, theirs, DIFFERENT if ours.error or theirs.error else SAME))


def measure(settings: Settings, report: Callable[[Comparison], None]) -> str:
    for component in ["postgres", "jdbc-jar", "kafka-jar"]:
        require(component)
    driver = max(require("pgjdbc").glob("postgres/postgresql-*.jar"))
    from harness.peers.connector_jars import downloaded
    from harness.servers.postgres import Postgres

    with ExitStack() as stack:
        # PostgreSQL may run as another user, who cannot enter the suite's directory.
        postgres = Postgres(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.callback(postgres.stop)
        postgres.start()
        postgres.ask(RECORD_WRITES)
        broker = stack.enter_context(start_broker(settings))
        flink = stack.enter_context(start_flink(settings, driver, *downloaded("jdbc"), *downloaded("kafka"), heap_mib=FLINK_HEAP_MIB))
        for interval in INTERVALS:
            workload = Workload(settings, broker, postgres, interval)
            if workload.pipelines:
                compare(workload, flink, report)
        return flink.version


def describe(part: Part) -> list[str]:
    latencies = []
    resources = {}
    for row in part.comparisons:
        if row.theirs is None or row.check != SAME:
            continue
        query, sink, interval = row.query.split("/")
        times = [f"{1000 * seconds:.0f}" for usage in (row.ours, row.theirs) for seconds in (usage.latency_s, usage.delete_latency_s)]
        latencies.append([query, f"`{sink}`", interval, *times, f"{row.ours.latency_s / row.theirs.latency_s:.2f}"])
        resources[interval] = [interval, markdown.cpu(row.ours), markdown.mib(row.ours.peak_mib), markdown.cpu(row.theirs), markdown.mib(row.theirs.peak_mib)]

    return [
        markdown.table(["query", "sink", "checkpoint interval", "median ms", "of deletes", "Flink: median ms", "of deletes", "ours / Flink's"], latencies),
        markdown.table(["checkpoint interval", "CPU s", "peak MiB", "Flink: CPU s", "peak MiB"], resources.values()),
        markdown.bullets(
            f"""Streamkeeper and {part.other_engine} read the same Debezium topics at the same time, at parallelism 1 and with default sink options.
                They get {part.comparisons[0].rows} inserts, updates and deletes at random times, {CHANGES_PER_SECOND} per second.""",
            "A latency lasts from the producer's send to PostgreSQL's commit or the broker's append. Checkpoints are on the local disk.",
            f"CPU time and resident memory are those of one job with all queries. The CPU time excludes startup, and Flink's heap has {FLINK_HEAP_MIB} MiB.",
            *markdown.failures(part),
        ),
    ]
