"""The CPU time that a mirror's snapshot costs its source and its target, beside `pg_dump` and the load of that dump."""

from __future__ import annotations

import itertools
import statistics
import subprocess
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from benches.measure import cpu_time, process_tree

from . import markdown
from .mirror import COLUMNS, VALUES, run_streamkeeper
from .results import DIFFERENT, SAME, Comparison, Part, Usage
from .settings import Settings, require

if TYPE_CHECKING:
    from harness.servers.postgres import Postgres

ROWS = 1_000_000
POLL_INTERVAL_S = 0.2
# The type of the key, and its value in row `n`.
KEYS = {
    "ascending bigint": ("bigint", "n"),
    "ascending text": ("text", "'order-' || to_char(n, 'FM0000000000')"),
    "random uuid": ("uuid", "md5(n::text)::uuid"),
    "random text": ("text", "md5(n::text)"),
}
CHECKSUM = "SELECT count(*), sum(hashtext(orders::text)) FROM orders"
# Each run has its own mirror, whose name is that of the source's database.
DATABASES = (f"shop{number}" for number in itertools.count())


class Servers(NamedTuple):
    source: Postgres
    target: Postgres


def url(postgres: Postgres, database: str) -> str:
    return f"postgres://postgres@127.0.0.1:{postgres.port}/{database}"


def server_cpu_s(postgres: Postgres) -> float:
    """The CPU time of all processes of a server, including those that have ended."""
    postmaster = int(Path(postgres.directory, "data/postmaster.pid").read_text().splitlines()[0])
    return sum(sum(cpu_time(pid)) for pid in process_tree(postmaster))


def cost(servers: Servers, copy: Callable[[], None]) -> list[float]:
    """The CPU time of each server during a copy."""
    for server in servers:
        server.ask("CHECKPOINT")
    before = list(map(server_cpu_s, servers))
    copy()
    return [server_cpu_s(server) - start for server, start in zip(servers, before, strict=True)]


def run_once(settings: Settings, servers: Servers, key: str, rows: int) -> tuple[list[float], list[float], bool]:
    """The costs of a mirror and of a dump, and whether the mirror's copy is equal."""
    from harness.peers.postgres_drivers import connect

    database = next(DATABASES)
    for server in servers:
        server.ask(f"CREATE DATABASE {database}")
    source_url, target_url = (url(server, database) for server in servers)
    key_type, key_value = KEYS[key]

    with connect(source_url) as source, connect(target_url) as target:
        source.execute(f"CREATE TABLE orders (key {key_type}, {COLUMNS})")
        source.execute(f"INSERT INTO orders SELECT {key_value}, {VALUES} FROM generate_series(1, {rows}) n")
        source.execute("ALTER TABLE orders ADD PRIMARY KEY (key)")
        source.execute("VACUUM ANALYZE orders")

        def dump() -> None:
            file = settings.directory / "dump.sql"
            subprocess.run([f"{servers.source.programs}/pg_dump", "-f", file, source_url], check=True)
            subprocess.run([f"{servers.target.programs}/psql", "-q", "-v", "ON_ERROR_STOP=1", "-f", file, target_url], stdout=subprocess.DEVNULL, check=True)

        def has_all_rows() -> bool:
            # Counting the rows would cost the target more than reading its statistics.
            return bool(target.execute("SELECT FROM pg_stat_user_tables WHERE relname = 'orders' AND n_live_tup >= %s", [rows]).rowcount)

        def mirror() -> None:
            with run_streamkeeper(settings, "mirror", source_url, target_url) as job:
                job.wait_until(has_all_rows, POLL_INTERVAL_S)

        dump_costs = cost(servers, dump)
        target.execute("DROP TABLE orders")
        mirror_costs = cost(servers, mirror)
        is_equal = source.execute(CHECKSUM).fetchall() == target.execute(CHECKSUM).fetchall()

    servers.source.ask("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE NOT active")
    for server in servers:
        server.ask(f"DROP DATABASE {database} WITH (FORCE)")
    return mirror_costs, dump_costs, is_equal


def measure(settings: Settings, report: Callable[[Comparison], None]) -> str:
    require("postgres")
    from harness.servers.postgres import Postgres

    with ExitStack() as stack:
        # PostgreSQL may run as another user, who cannot enter the suite's directory.
        servers = Servers(*(Postgres(stack.enter_context(tempfile.TemporaryDirectory())) for _ in Servers._fields))
        for server in servers:
            stack.callback(server.stop)
            server.start()
            server.ask("ALTER SYSTEM SET autovacuum = off")
            server.ask("SELECT pg_reload_conf()")

        rows = settings.scaled(ROWS)
        for key in filter(settings.selects, KEYS):
            mirrors, dumps, equalities = zip(*(run_once(settings, servers, key, rows) for _ in range(settings.runs)), strict=True)
            for at, role in enumerate(Servers._fields):
                ours, theirs = (Usage(round(statistics.median(costs[at] for costs in runs), 2)) for runs in (mirrors, dumps))
                report(Comparison(f"{key}/{role}", rows, ours, theirs, SAME if all(equalities) else DIFFERENT))
        return f"PostgreSQL {int(servers.source.ask('SHOW server_version_num')[0]) // 10_000}"


def describe(part: Part) -> list[str]:
    def cells(row: Comparison) -> list[str]:
        assert row.theirs
        figures = [f"{row.ours.cpu_s:.2f}", f"{row.theirs.cpu_s:.2f}", f"{row.ours.cpu_s / row.theirs.cpu_s:.2f}"]
        return [*row.query.split("/"), markdown.millions(row.rows), *figures, row.check]

    return [
        markdown.table(["key", "server", "M rows", "mirror: CPU s", "dump: CPU s", "multiple of the dump", "results"], map(cells, part.comparisons)),
        markdown.bullets(
            f"""`streamkeeper mirror` copies a table of seven columns between two servers of {part.other_engine}. Beside it, `pg_dump` reads the table, and
                `psql` loads that dump, which builds the key's index last.""",
            "The figures are the CPU time of all processes of a server. The servers have their default 128 MiB of shared buffers, and no autovacuum.",
            "The target is at most 1.5 times the dump's CPU time, on each server.",
        ),
    ]
