"""A join of two PostgreSQL tables into a third, on single-row transactions at fixed rates, beside Flink CDC."""

from __future__ import annotations

import dataclasses
import itertools
import statistics
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from . import live, markdown
from .deployment import PARALLELISM, TASK_MANAGERS, ClusterEngine, Job, StreamkeeperCluster, peak_mib, submit
from .engines import DEFAULT_LIMIT_S, sql_settings, start_flink
from .results import DIFFERENT, SAME, Comparison, Part, Usage
from .settings import Settings, require

if TYPE_CHECKING:
    from psycopg import Connection

    from harness.servers.postgres import Postgres

# Transactions per second. The first rate is also that of the warm-up.
RATES = [1000, 100, 1]
CUSTOMERS = 1000
FLINK_HEAP_MIB = 2048
# Flink's JDBC sink buffers its rows for a second.
SETTLE_S = 3
ENGINES = ["ours", "flink"]

TABLES = f"""
CREATE TABLE customers (id INT PRIMARY KEY, name TEXT);
CREATE TABLE orders (id BIGINT PRIMARY KEY, customer INT, amount DECIMAL(12, 2), sent_at DOUBLE PRECISION);
ALTER TABLE customers REPLICA IDENTITY FULL;
ALTER TABLE orders REPLICA IDENTITY FULL;
INSERT INTO customers SELECT n, 'customer ' || n FROM generate_series(0, {CUSTOMERS - 1}) n;
CREATE PUBLICATION inputs FOR TABLE customers, orders;"""
OUTPUT_TABLE = """CREATE TABLE {} (id BIGINT PRIMARY KEY, name TEXT, amount DECIMAL(12, 2), sent_at DOUBLE PRECISION,
    written_at TIMESTAMPTZ DEFAULT clock_timestamp())"""


def script(settings: Settings, postgres: Postgres, output: str) -> str:
    def source(table: str) -> str:
        # In one JVM, a Debezium reader waits for another with the same server name.
        return f"""'connector' = 'postgres-cdc', 'hostname' = '127.0.0.1', 'port' = '{postgres.port}', 'username' = 'postgres',
            'password' = 'unused', 'database-name' = 'postgres', 'schema-name' = 'public', 'table-name' = '{table}',
            'slot.name' = '{output}_{table}', 'decoding.plugin.name' = 'pgoutput', 'debezium.publication.name' = 'inputs',
            'debezium.database.server.name' = '{table}'"""

    keys = {
        "parallelism.default": str(PARALLELISM),
        "restart-strategy.type": "none",
        "execution.checkpointing.interval": f"{live.INTERVAL_S}s",
        "execution.checkpointing.dir": (settings.directory / output).as_uri(),
    }
    return f"""{sql_settings(keys)}
CREATE TABLE customers (id INT, name STRING, PRIMARY KEY (id) NOT ENFORCED) WITH ({source("customers")});
CREATE TABLE orders (id BIGINT, customer INT, amount DECIMAL(12, 2), sent_at DOUBLE, PRIMARY KEY (id) NOT ENFORCED) WITH ({source("orders")});
CREATE TABLE enriched (id BIGINT, name STRING, amount DECIMAL(12, 2), sent_at DOUBLE, PRIMARY KEY (id) NOT ENFORCED) WITH (
    'connector' = 'jdbc', 'url' = '{postgres.url}', 'username' = 'postgres', 'password' = 'unused', 'table-name' = '{output}');
INSERT INTO enriched SELECT o.id, c.name, o.amount, o.sent_at FROM orders o JOIN customers c ON o.customer = c.id;"""


class Orders:
    """Inserts orders, each in its own transaction."""

    def __init__(self, connection: Connection[Any]) -> None:
        self.connection = connection
        self.ids = itertools.count()

    def insert(self, rate: int, seconds: int) -> None:
        began = time.time()
        for number in range(rate * seconds):
            time.sleep(max(began + number / rate - time.time(), 0))
            order = next(self.ids)
            self.connection.execute("INSERT INTO orders VALUES (%s, %s, %s, %s)", (order, order * 7919 % CUSTOMERS, order % 9973, time.time()))
        time.sleep(max(began + seconds - time.time(), 0))

    def with_latencies(self, usage: Usage, output: str, start: float) -> Usage:
        query = f"SELECT extract(epoch FROM written_at)::float8 - sent_at FROM {output} WHERE sent_at >= %s ORDER BY 1"
        latencies = [latency for (latency,) in self.connection.execute(query, (start,))]
        if not latencies:
            return dataclasses.replace(usage, error="it wrote no results")
        return dataclasses.replace(usage, latency_s=round(statistics.median(latencies), 4), p99_latency_s=round(latencies[len(latencies) * 99 // 100], 4))

    def is_complete(self, output: str) -> bool:
        """Whether an output table equals PostgreSQL's own join."""
        joined = "SELECT o.id, c.name, o.amount FROM orders o JOIN customers c ON o.customer = c.id ORDER BY 1"
        return self.connection.execute(f"SELECT id, name, amount FROM {output} ORDER BY 1").fetchall() == self.connection.execute(joined).fetchall()


def measure_rate(jobs: list[Job], orders: Orders, rate: int, span_s: int) -> Comparison:
    start = time.time()
    before = [job.cpu_s() for job in jobs]
    orders.insert(rate, span_s)
    wall_s = round(time.time() - start, 3)
    usages = [Usage(round(job.cpu_s() - cpu_s, 4), wall_s=wall_s) for job, cpu_s in zip(jobs, before, strict=True)]

    time.sleep(SETTLE_S)
    ours, theirs = (orders.with_latencies(usage, output, start) for usage, output in zip(usages, ENGINES, strict=True))
    check = SAME if all(map(orders.is_complete, ENGINES)) else DIFFERENT
    return Comparison(f"join/{rate}", rate * span_s, dataclasses.replace(ours, peak_mib=peak_mib(jobs[0].pids)), theirs, check)


def measure(settings: Settings, report: Callable[[Comparison], None]) -> str:
    for component in ["postgres", "old-pyflink", "postgres-cdc-jar", "old-jdbc-jar"]:
        require(component)
    import psycopg

    from harness.peers.connector_jars import OLD_FLINK, downloaded
    from harness.servers.postgres import Postgres

    span_s = live.INTERVAL_S * max(round(settings.runs * settings.scale), 1)
    with ExitStack() as stack:
        # PostgreSQL may run as another user, who cannot enter the suite's directory.
        postgres = Postgres(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.callback(postgres.stop)
        postgres.start()
        connection = stack.enter_context(psycopg.connect(host="127.0.0.1", port=postgres.port, user="postgres", autocommit=True))
        # The disk's flushes would otherwise limit the rate of one writer, and dominate the latencies.
        for statement in ["ALTER SYSTEM SET fsync = off", "SELECT pg_reload_conf()", TABLES, *map(OUTPUT_TABLE.format, ENGINES)]:
            connection.execute(statement)

        cdc_jar = downloaded("postgres-cdc")[-1]
        flink_settings = dataclasses.replace(settings, flink_home=OLD_FLINK)
        flink = stack.enter_context(start_flink(flink_settings, cdc_jar, *downloaded("old-jdbc"), heap_mib=FLINK_HEAP_MIB, flags=["-XX:+AlwaysPreTouch"]))
        engines: list[ClusterEngine] = [StreamkeeperCluster(settings), flink]
        jobs = []
        for engine, output in zip(engines, ENGINES, strict=True):
            jobs.append(stack.enter_context(submit(engine, script(settings, postgres, output), DEFAULT_LIMIT_S + 6 * span_s, is_detached=True)))
            jobs[-1].wait_until_running()

        orders = Orders(connection)
        orders.insert(RATES[0], 2 * span_s)
        for rate in RATES:
            if settings.selects(f"join/{rate}"):
                report(measure_rate(jobs, orders, rate, span_s))
        return f"Flink CDC {cdc_jar.stem.rpartition('-')[2]} with {flink.version}"


def describe(part: Part) -> list[str]:
    header = ["transactions/s", "cores", "peak MiB", "Flink: cores", "CPU ratio", "median ms", "p99 ms", "Flink: p99 ms", "results"]
    rows = []
    for row in part.comparisons:
        rate = int(row.query.partition("/")[2])
        latencies = [row.ours.latency_s, row.ours.p99_latency_s, row.theirs.p99_latency_s if row.theirs else 0]
        usage = [live.cores(row.ours), markdown.mib(row.ours.peak_mib), live.cores(row.theirs), markdown.ratio(row)]
        rows.append([f"{rate:,}", *usage, *map(live.milliseconds, latencies), row.check])

    span_s = max(round(row.ours.wall_s) for row in part.comparisons)
    return [
        markdown.paragraph(f"""Streamkeeper and {part.other_engine} run the same script at the same time, at parallelism {PARALLELISM} on
            {TASK_MANAGERS} TaskManagers. Each rate is measured for {span_s} s. {markdown.build_note(part)}"""),
        markdown.table(header, rows),
        markdown.bullets(
            f"Each transaction inserts an order, which is joined with one of {CUSTOMERS:,} customers and upserted with the `jdbc` connector.",
            f"Both engines have their default settings, and a checkpoint every {live.INTERVAL_S} s. PostgreSQL runs without `fsync`, and is not counted.",
            "**Latency** lasts from the order's `INSERT` until PostgreSQL inserts its result. The results are compared with PostgreSQL's own join.",
            *markdown.failures(part),
        ),
    ]
