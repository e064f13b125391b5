"""What a history does to the external system of each sink: constraints, added columns, outages and second writers."""

import contextlib
import copy
import random
import socket
import socketserver
import subprocess
import threading
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from harness.job_histories.history import Hazard
from harness.job_histories.versions import CHECKED_COLUMN, MIN_BAD_VALUE
from harness.jobs.runner import with_clause
from harness.pipelines import sinks
from harness.pipelines.sinks import Sink
from harness.proxies.delay_proxy import ResponseReader, forward_requests, read_available, shut_down
from harness.proxies.kafka_proxy import response_reader


class OutageProxy(socketserver.ThreadingTCPServer):
    """Cuts one job off from a local server that other histories share."""

    daemon_threads = True
    request_queue_size = 64

    def __init__(self, server_port: int, read: ResponseReader) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.port = self.server_address[1]
        self.server_port = server_port
        self.read = read
        self.is_down = False
        self.clients: set[socket.socket] = set()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, client: socket.socket, _address: object) -> None:
        self.clients.add(client)
        if not self.is_down:
            with contextlib.suppress(OSError):
                self.forward(client)
        self.clients.discard(client)

    def forward(self, client: socket.socket) -> None:
        with socket.create_connection(("127.0.0.1", self.server_port)) as server, server.makefile("rb") as responses:
            for connection in (client, server):
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=forward_requests, args=(client, server), daemon=True).start()
            while data := self.read(responses, self.port):
                client.sendall(data)

    def begin_outage(self) -> None:
        self.is_down = True
        shut_down(*self.clients)

    def end_outage(self) -> None:
        self.is_down = False

    def close(self) -> None:
        self.shutdown()
        self.server_close()


def constrain_table(sink: Sink) -> None:
    sink.context.database.execute(f"ALTER TABLE {sink.context.name} ADD CHECK ({CHECKED_COLUMN} < {MIN_BAD_VALUE})")


def constrain_index(sink: Sink) -> None:
    sink.context.server.ask("PUT", f"/{sink.context.name}/_mapping", {"properties": {CHECKED_COLUMN: {"type": "short"}}})


def add_table_column(sink: Sink, column: str) -> None:
    sink.context.database.execute(f"ALTER TABLE {sink.context.name} ADD IF NOT EXISTS {column} BIGINT")


def add_iceberg_column(sink: Sink, column: str) -> None:
    statements = [*sink.declarations(), f"ALTER TABLE lake.db.{sink.table} ADD {column} BIGINT AFTER {sink.pipeline.values[-1]}"]
    subprocess.run([sink.context.binary, "sql", "-e", ";".join(statements)], check=True, capture_output=True)


def draw_spelling(rng: random.Random, options: dict[str, object]) -> tuple[str, dict[str, object]]:
    """Returns a description, and other options for the same table."""
    spellings = {"the same options": options}
    if addresses := {name: value.replace("127.0.0.1", "localhost") for name, value in options.items() if "127.0.0.1" in str(value)}:
        spellings["localhost"] = options | addresses
    if options.get("connector") == "jdbc":
        spellings["a URL parameter"] = options | {"url": f"{options['url']}?ApplicationName=other"}
        spellings["a schema"] = options | {"table-name": f"public.{options['table-name']}"}
    return rng.choice(list(spellings.items()))


def foreign_row(sink: Sink, key: object) -> tuple:
    """The row that a second writer writes for a key."""
    pipeline = sink.pipeline
    return (*[key] * len(pipeline.key), *[1] * len(pipeline.values), *[None] * len(pipeline.tags))


def second_writer_statements(sink: Sink, options: dict[str, object], key_directory: Path) -> list[str]:
    """An unbounded job that writes a `foreign_row` for each key `n` in the directory."""
    cells = ["CAST(NULL AS STRING)" if cell is None else cell for cell in foreign_row(sink, "n")]
    items = ", ".join(f"{cell} AS {column}" for cell, column in zip(cells, sink.pipeline.columns, strict=True))
    other = copy.copy(sink)
    other.options = options
    other.pipeline = replace(sink.pipeline, definitions=["r1 AS (SELECT * FROM foreign_keys)"], select=f"SELECT {items} FROM r1")

    source = {"connector": "filesystem", "path": key_directory, "format": "json", "source.monitor-interval": "10 s"}
    return ["SET 'execution.checkpointing.interval' = '2 s'", f"CREATE TEMPORARY TABLE foreign_keys (n BIGINT) {with_clause(source)}",
            *other.declarations(), other.insert()]


@dataclass(frozen=True)
class Output:
    sink_type: type[Sink]
    # The option with the server's address, if there is a server that can have an outage.
    address_option: str | None = None
    proxy_reader: Callable[[int], ResponseReader] = lambda _port: read_available
    # Makes the external system reject bad values.
    constrain: Callable[[Sink], None] | None = None
    # None if the external system needs no DDL.
    add_column: Callable[[Sink, str], None] | None = None
    # A materialized table has one query, and no dead-letter table.
    is_materialized: bool = False

    def hazards(self) -> list[Hazard]:
        hazards = [Hazard.DECODING, Hazard.INPUT_EXPRESSION, Hazard.OUTPUT_EXPRESSION]
        if not self.is_materialized:
            hazards.append(Hazard.NOT_NULL)
        if self.constrain:
            hazards += [Hazard.SINK_CONSTRAINT] * 2
        return hazards


JDBC = Output(sinks.JdbcSink, "url", constrain=constrain_table, add_column=add_table_column)
ICEBERG = Output(sinks.IcebergSink, add_column=add_iceberg_column)
KAFKA = Output(sinks.KafkaSink, "properties.bootstrap.servers", response_reader)
OPENSEARCH = Output(sinks.OpenSearchSink, "hosts", constrain=constrain_index)
ZNODES = Output(sinks.ZnodeSink, "zookeeper.quorum")
MATERIALIZED_TABLE = Output(sinks.MaterializedTableSink, is_materialized=True)
