"""The server's CPU time for a small prepared read, beside PostgreSQL, on a table and on one with ten times its rows."""

from __future__ import annotations

import random
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from benches.measure import precise_cpu_s

from . import markdown
from .results import DIFFERENT, SAME, Comparison, Part, Usage
from .settings import Settings, require

if TYPE_CHECKING:
    from psycopg import Connection

ROWS = 1_000_000
GROWTH = 10
READS = 10_000
MIN_READS = 50
LOAD_ROWS = 100_000
ROWS_PER_CUSTOMER = 5
LIST_KEYS = 10
MAX_IDLE_CORES = 0.02
IDLE_TIMEOUT_S = 900
# The large table exceeds the default limit.
KEYS = {"table.exec.plain-table.max-size": "4gb"}

# Each query, and its parameters for a random row of a table with `rows` rows.
QUERIES: dict[str, tuple[str, Callable[[int, int], list[Any]]]] = {
    "key": ("SELECT email, amount FROM orders WHERE id = %s", lambda row, _: [row]),
    "index": ("SELECT id, amount FROM orders WHERE customer = %s ORDER BY id", lambda row, rows: [row % (rows // ROWS_PER_CUSTOMER)]),
    "list": (f"SELECT id, email FROM orders WHERE id IN ({', '.join(['%s'] * LIST_KEYS)}) ORDER BY id", lambda row, rows: keys_from(row, rows)),
    "array": ("SELECT id, email FROM orders WHERE id = ANY(%s) ORDER BY id", lambda row, rows: [keys_from(row, rows)]),
    "view": ("SELECT email FROM paid WHERE id = %s", lambda row, _: [row]),
    "range": ("SELECT id, email FROM orders WHERE id >= %s ORDER BY id LIMIT 20", lambda row, _: [row]),
}


@dataclass(frozen=True)
class Server:
    connection: Connection[Any]
    # The processes that serve the connection.
    pids: list[int]

    def cpu_s(self) -> float:
        return sum(map(precise_cpu_s, self.pids))

    def await_idle(self) -> None:
        """Waits for the background work after a load, such as the build of an index, which is no part of a read's cost."""
        from harness.checks import until

        def is_idle() -> bool:
            before = self.cpu_s()
            time.sleep(1)
            return self.cpu_s() - before < MAX_IDLE_CORES

        until("the server is idle", is_idle, IDLE_TIMEOUT_S)


def keys_from(row: int, rows: int) -> list[int]:
    """Keys that are spread over the table."""
    return [(row + step * 7919) % rows for step in range(LIST_KEYS)]


def create_table(connection: Connection[Any], rows: int) -> None:
    connection.execute("DROP TABLE IF EXISTS orders CASCADE")
    connection.execute("CREATE TABLE orders (id bigint PRIMARY KEY, customer bigint, amount int, email text)")
    for first in range(0, rows, LOAD_ROWS):
        values = f"i, i % {rows // ROWS_PER_CUSTOMER}, i % 100, 'user' || i || '@example.com'"
        connection.execute(f"INSERT INTO orders SELECT {values} FROM generate_series({first}, {min(first + LOAD_ROWS, rows) - 1}) g (i)")
    connection.execute("CREATE INDEX ON orders (customer)")
    connection.execute("CREATE VIEW paid AS SELECT id, upper(email) AS email FROM orders WHERE amount > 0")


def run_reads(server: Server, query: str, arguments: list[list[Any]]) -> tuple[float, list[Any]]:
    """The CPU time of all executions, and their results."""
    before = server.cpu_s()
    results = [server.connection.execute(query, values, prepare=True).fetchall() for values in arguments]
    return server.cpu_s() - before, results


def compare(settings: Settings, name: str, rows: int, servers: list[Server]) -> Comparison:
    """The medians of alternating runs. The CPU times are in seconds per million reads, which equal microseconds per read."""
    query, parameters = QUERIES[name]
    rng = random.Random(1)

    def draw(count: int) -> list[list[Any]]:
        return [parameters(rng.randrange(rows), rows) for _ in range(count)]

    reads = max(round(READS * settings.scale), MIN_READS)
    warm_up = draw(reads // 10)
    for server in servers:
        # The first read starts the build of its index.
        run_reads(server, query, warm_up[:1])
        server.await_idle()
        run_reads(server, query, warm_up)

    runs = [[run_reads(server, query, arguments) for server in servers] for arguments in (draw(reads) for _ in range(settings.runs))]
    ours, theirs = (Usage(round(statistics.median(run[side][0] for run in runs) / reads * 1e6, 1)) for side in range(2))
    return Comparison(name, rows, ours, theirs, SAME if all(run[0][1] == run[1][1] for run in runs) else DIFFERENT)


def measure(settings: Settings, report: Callable[[Comparison], None]) -> str:
    names = [name for name in QUERIES if settings.selects(name)]
    if not names:
        return "PostgreSQL"
    require("postgres")
    from harness.peers.postgres_drivers import connect
    from harness.servers.postgres import Postgres

    with ExitStack() as stack:
        # PostgreSQL may run as another user, who cannot enter the suite's directory.
        postgres = Postgres(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.callback(postgres.stop)
        postgres.start()
        theirs = stack.enter_context(connect(f"postgresql://postgres@127.0.0.1:{postgres.port}/postgres"))
        servers = [stack.enter_context(standalone(settings)), Server(theirs, [theirs.info.backend_pid])]

        for rows in (settings.scaled(ROWS), GROWTH * settings.scaled(ROWS)):
            for server in servers:
                create_table(server.connection, rows)
            theirs.execute("VACUUM ANALYZE orders")
            for name in names:
                report(compare(settings, name, rows, servers))
        return f"PostgreSQL {theirs.info.server_version // 10_000}"


@contextmanager
def standalone(settings: Settings) -> Iterator[Server]:
    from harness.checks import until
    from harness.peers.postgres_drivers import connect
    from server import free_port

    port = free_port()
    keys = {"sql.postgres.port": port, "rest.port": free_port(), "jobmanager.rpc.port": free_port(), "taskmanager.data.port": free_port(), **KEYS}
    command = [str(settings.binary), "standalone", "--data-dir", str(settings.directory / "prepared-reads"), "--zookeeper-port", str(free_port())]
    command += [f"--set={key}={value}" for key, value in keys.items()]

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with open(settings.directory / "prepared-reads.log", "w") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            until("the PostgreSQL port is open", is_listening)
            with connect(f"postgresql://bench@127.0.0.1:{port}/bench") as connection:
                yield Server(connection, [process.pid])
        finally:
            process.kill()


def describe(part: Part) -> list[str]:
    smallest = {row.query: row for row in sorted(part.comparisons, key=lambda row: -row.rows)}

    def cells(row: Comparison) -> list[str]:
        assert row.theirs
        growth = markdown.MISSING if row is smallest[row.query] else f"{row.ours.cpu_s / smallest[row.query].ours.cpu_s:.2f}"
        figures = [f"{row.ours.cpu_s:.0f}", f"{row.theirs.cpu_s:.0f}", f"{row.ours.cpu_s / row.theirs.cpu_s:.2f}", growth]
        return [row.query, markdown.millions(row.rows), *figures, row.check]

    header = ["read", "M rows", "CPU µs", f"{part.other_engine}: CPU µs", "multiple of PostgreSQL", "multiple of the small table", "results"]
    return [
        markdown.table(header, map(cells, part.comparisons)),
        markdown.bullets(
            "The figures are the server's CPU time per read: that of a whole `standalone` process, and that of PostgreSQL's backend.",
            f"An index read returns {ROWS_PER_CUSTOMER} rows, a list or an array {LIST_KEYS}, and a range 20. One psycopg client sends them.",
            "The reads are measured after the indexes are built. The build's CPU time is not included.",
            "The targets are at most twice PostgreSQL's CPU time, and at most 1.5 times that on the small table.",
        ),
    ]
