"""The rates of network sources and sinks, directly and through a proxy that delays each response."""

from __future__ import annotations

import itertools
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from . import markdown
from .kafka import start_broker
from .results import DIFFERENT, SAME, Comparison, Part, Usage
from .settings import Settings, add_harness_to_path, require

if TYPE_CHECKING:
    from harness.proxies.delay_proxy import ResponseReader

ROWS = 200_000
ZNODES = 5_000
DELAY_S = 0.05
LIMIT_S = 60
COLUMNS = "id BIGINT, payload STRING"
KEYED_COLUMNS = f"{COLUMNS}, PRIMARY KEY (id) NOT ENFORCED"
# Table names, so that each run starts with an empty table.
NAMES = (f"t{number}" for number in itertools.count())


def table(columns: str, options: dict[str, object]) -> str:
    return f"CREATE TABLE t ({columns}) WITH ({', '.join(f'{key!r} = {str(value)!r}' for key, value in options.items())});"


@dataclass(frozen=True)
class Route:
    """Runs scripts that reach a server at `port`. Each method takes the statements that declare the table `t`."""

    settings: Settings
    port: int

    def run(self, script: str, rows: int) -> tuple[Usage, str]:
        generator = f"""CREATE TABLE g ({COLUMNS}) WITH ('connector' = 'datagen', 'rows-per-second' = '1000000000', 'fields.id.kind' = 'sequence',
            'fields.id.start' = '1', 'fields.id.end' = '{rows}', 'fields.payload.length' = '100');"""
        command = [str(self.settings.binary), "sql", "--quiet", "-p", "1", "-e", generator + script]
        start = time.monotonic()
        try:
            done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=LIMIT_S, check=False)
        except subprocess.TimeoutExpired:
            return Usage(wall_s=LIMIT_S, timed_out=True), ""
        error = " ".join(done.stderr.split())[:300] if done.returncode else ""
        return Usage(wall_s=round(time.monotonic() - start, 2), error=error), done.stdout

    def write(self, declaration: str, rows: int, columns: str = "*") -> Measurement:
        return Measurement(rows, self.run(f"{declaration} INSERT INTO t SELECT {columns} FROM g;", rows)[0])

    def read(self, declaration: str, rows: int, source: str = "t") -> Measurement:
        query = f"SELECT COUNT(*) FROM {source} WHERE CHAR_LENGTH(t.payload) = 100"
        usage, output = self.run(f"{declaration} CREATE TABLE n WITH ('connector' = 'print') AS {query};", rows)
        return Measurement(rows, usage, output.strip().endswith(f"[{rows}]"))


@dataclass(frozen=True)
class Measurement:
    rows: int
    usage: Usage
    # Whether a source returned as many rows as were written. None for a sink.
    is_complete: bool | None = None


@dataclass(frozen=True)
class System:
    """A running server, and the measurements of its connectors by name."""

    port: int
    measure: Callable[[Route], dict[str, Measurement]]
    read_response: ResponseReader | None = None


@contextmanager
def kafka(settings: Settings) -> Iterator[System]:
    rows = settings.scaled(ROWS)

    def measure(route: Route) -> dict[str, Measurement]:
        def topic(partitions: int, more: dict[str, object]) -> str:
            name = next(NAMES)
            broker.create(name, partitions=partitions)
            options = {"connector": "kafka", "topic": name, "properties.bootstrap.servers": f"127.0.0.1:{route.port}", "format": "json"}
            return table(COLUMNS, {**options, "scan.startup.mode": "earliest-offset", "scan.bounded.mode": "latest-offset", **more})

        default = topic(16, {})
        small: dict[str, object] = {"properties.batch.size": 16384}
        exactly_once: dict[str, object] = {"sink.delivery-guarantee": "exactly-once", "sink.transactional-id-prefix": next(NAMES)}
        return {
            "`kafka` sink, 16 partitions": route.write(default, rows),
            "`kafka` sink, exactly-once": route.write("SET 'execution.checkpointing.interval' = '10 s';" + topic(16, exactly_once), rows),
            "`kafka` sink, `batch.size` 16384": route.write(topic(16, small), rows),
            "`kafka` sink, `batch.size` 16384, one partition": route.write(topic(1, small), rows // 4),
            "`kafka` source": route.read(default, rows),
        }

    with start_broker(settings) as broker:
        from harness.proxies.kafka_proxy import response_reader

        yield System(broker.port, measure, response_reader(broker.port))


def jdbc(route: Route, product: str, options: dict[str, object], execute: Callable[[str], object], series: str) -> dict[str, Measurement]:
    """`series` is the database's table of the numbers `seq` from 1 to `{}`."""

    def create(columns: str, constraint: str, initial_rows: int = 0) -> str:
        name = next(NAMES)
        execute(f"CREATE TABLE {name} (id BIGINT {constraint}, payload VARCHAR(100))")
        if initial_rows:
            execute(f"INSERT INTO {name} SELECT seq, REPEAT('x', 100) FROM {series.format(initial_rows)}")
        return table(columns, {"connector": "jdbc", "table-name": name, **options})

    rows = route.settings.scaled(ROWS)
    filled = create(KEYED_COLUMNS, "PRIMARY KEY", rows)
    lookup = "(SELECT id, PROCTIME() p FROM g) a JOIN t FOR SYSTEM_TIME AS OF a.p ON a.id = t.id"
    return {
        f"`jdbc` sink, {product}, appends": route.write(create(COLUMNS, ""), rows),
        f"`jdbc` sink, {product}, upserts": route.write(create(KEYED_COLUMNS, "PRIMARY KEY"), rows),
        f"`jdbc` source, {product}": route.read(filled, rows),
        f"`jdbc` lookup, {product}": route.read(filled, rows, lookup),
    }


@contextmanager
def postgres(settings: Settings) -> Iterator[System]:
    require("postgres")
    from harness.servers.postgres import Postgres

    def measure(route: Route) -> dict[str, Measurement]:
        credentials: dict[str, object] = {"username": "postgres", "password": "unused"}
        url = f"jdbc:postgresql://127.0.0.1:{route.port}/postgres"
        results = jdbc(route, "PostgreSQL", {"url": url, **credentials}, server.ask, "generate_series(1, {}) seq")

        rows = settings.scaled(ROWS)
        name = next(NAMES)
        server.ask(f"CREATE TABLE {name} AS SELECT id::bigint, repeat('x', 100) payload FROM generate_series(1, {rows}) id")
        server.ask(f"ALTER TABLE {name} ADD PRIMARY KEY (id), REPLICA IDENTITY FULL")
        options = {"connector": "postgres-cdc", "hostname": "127.0.0.1", "port": route.port, "database-name": "postgres", "schema-name": "public"}
        cdc = table(KEYED_COLUMNS, {**options, **credentials, "table-name": name, "slot.name": name, "scan.startup.mode": "snapshot"})
        return results | {"`postgres-cdc` snapshot": route.read(cdc, rows)}

    with ExitStack() as stack:
        # The server may run as another user, who cannot enter the suite's directory.
        server = Postgres(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.callback(server.stop)
        server.start()
        yield System(server.port, measure)


@contextmanager
def mariadb(_: Settings) -> Iterator[System]:
    require("mariadb")
    from harness.servers.mariadb import MariaDb

    def measure(route: Route) -> dict[str, Measurement]:
        url = f"jdbc:mysql://127.0.0.1:{route.port}/shop?useSSL=false"
        return jdbc(route, "MariaDB", {"url": url, "username": "al", "password": "pw"}, server.ask, "seq_1_to_{}")

    with ExitStack() as stack:
        server = MariaDb(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.callback(server.stop)
        server.start()
        server.ask("CREATE DATABASE shop; CREATE USER al@'127.0.0.1' IDENTIFIED BY 'pw'; GRANT ALL ON shop.* TO al@'127.0.0.1'", "mysql")
        yield System(server.port, measure)


@contextmanager
def opensearch(settings: Settings) -> Iterator[System]:
    home = require("opensearch") / "opensearch"
    from harness.servers.opensearch import OpenSearch

    def measure(route: Route) -> dict[str, Measurement]:
        options: dict[str, object] = {"connector": "opensearch", "hosts": f"http://127.0.0.1:{route.port}", "index": next(NAMES)}
        return {"`opensearch` sink": route.write(table(COLUMNS, options), settings.scaled(ROWS) // 2)}

    with ExitStack() as stack:
        server = OpenSearch(str(home), stack.enter_context(tempfile.TemporaryDirectory()))
        stack.callback(server.stop)
        server.start()
        server.wait()
        yield System(int(server.url.rpartition(":")[2]), measure)


@contextmanager
def s3(settings: Settings) -> Iterator[System]:
    add_harness_to_path()
    from harness.servers.s3 import BUCKET, S3

    def measure(route: Route) -> dict[str, Measurement]:
        keys = server.settings() | {"s3.endpoint": f"http://127.0.0.1:{route.port}"}
        configuration = "".join(f"SET '{key}' = '{value}';" for key, value in keys.items())

        def files(columns: str, partitioning: str) -> str:
            declaration = table(columns, {"connector": "filesystem", "path": f"s3://{BUCKET}/{next(NAMES)}", "format": "csv"})
            return configuration + declaration.replace(" WITH ", f" {partitioning} WITH ")

        rows = settings.scaled(ROWS)
        single = files(COLUMNS, "")
        partitioned = files(f"{COLUMNS}, p BIGINT", "PARTITIONED BY (p)")
        return {
            "S3 sink, one file": route.write(single, rows),
            "S3 source, one file": route.read(single, rows),
            "S3 sink, 50 partitions": route.write(partitioned, rows, "*, id % 50"),
            "S3 source, 50 partitions": route.read(partitioned, rows),
        }

    with ExitStack() as stack:
        server = S3(settings.directory)
        stack.callback(server.stop)
        yield System(server.port, measure)


@contextmanager
def zookeeper(settings: Settings) -> Iterator[System]:
    add_harness_to_path()
    from server import Server

    def measure(route: Route) -> dict[str, Measurement]:
        options = {"connector": "zookeeper", "zookeeper.quorum": f"127.0.0.1:{route.port}", "path": f"/{next(NAMES)}", "mode": "children"}
        znodes = table("name STRING PRIMARY KEY NOT ENFORCED, payload STRING", {**options, "format": "json", "scan.mode": "snapshot"})
        rows = settings.scaled(ZNODES)
        return {"`zookeeper` sink": route.write(znodes, rows, "CAST(id AS STRING), payload"), "`zookeeper` snapshot": route.read(znodes, rows)}

    with ExitStack() as stack:
        server = Server(f"keeper:{settings.binary}").start()
        stack.callback(server.stop)
        yield System(server.port, measure)


SYSTEMS = {"kafka": kafka, "postgres": postgres, "mariadb": mariadb, "opensearch": opensearch, "s3": s3, "zookeeper": zookeeper}


def check(direct: Measurement, delayed: Measurement) -> str:
    if direct.is_complete is None or any(each.usage.error or each.usage.timed_out for each in (direct, delayed)):
        return ""
    return SAME if direct.is_complete and delayed.is_complete else DIFFERENT


def measure(settings: Settings, report: Callable[[Comparison], None]) -> str:
    add_harness_to_path()
    from harness.proxies.delay_proxy import delayed, read_available

    for name, start in SYSTEMS.items():
        if not settings.selects(name):
            continue
        with start(settings) as system, delayed(system.port, DELAY_S, system.read_response or read_available) as proxy_port:
            # The first round warms up the server.
            system.measure(Route(settings, system.port))
            direct = system.measure(Route(settings, system.port))
            for connector, slow in system.measure(Route(settings, proxy_port)).items():
                report(Comparison(connector, slow.rows, direct[connector].usage, slow.usage, check(direct[connector], slow)))
    return "Delayed Streamkeeper"


def describe(part: Part) -> list[str]:
    def rate(rows: int, usage: Usage | None) -> str:
        if usage is None or usage.error:
            return markdown.MISSING
        return f"{'under ' * usage.timed_out}{float(f'{rows / usage.wall_s:.2g}'):,.0f}"

    def cells(row: Comparison) -> list[str]:
        round_trips = max((row.theirs or row.ours).wall_s - row.ours.wall_s, 0) / DELAY_S
        return [row.query, f"{row.rows:,}", rate(row.rows, row.ours), rate(row.rows, row.theirs), f"{round_trips:.0f}"]

    return [
        markdown.paragraph(f"""One subtask writes or reads rows of about 110 bytes: directly, and through a proxy that delays each response by
            {DELAY_S * 1000:.0f} ms. Options have their defaults, unless the table names them. Rates are by the clock, and include the start of
            the process and its connections. The last column is the added time, as a multiple of the delay."""),
        markdown.table(["connector", "rows", "rows/s", "delayed: rows/s", "round trips"], map(cells, part.comparisons)),
        markdown.bullets("The servers run on the same machine. S3 is moto, whose listings have seven keys per page.", *markdown.failures(part)),
    ]
