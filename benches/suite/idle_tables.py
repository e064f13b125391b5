"""The CPU time and the writes of a cluster whose materialized tables receive no rows."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from benches.measure import cpu_time

from . import markdown
from .results import Comparison, Part, Usage
from .settings import Settings, add_harness_to_path

if TYPE_CHECKING:
    from harness.clusters.postgres_cluster import PostgresCluster

TABLES = 300
CLIENTS = 4
# Longer than the five minutes after which an idle job checks whether it needs a checkpoint.
IDLE_S = 330
SETTLING_S = 10
NAME = "idle tables"


def modification_times(directory: str) -> dict[str, int]:
    times = {}
    for parent, _, names in os.walk(directory):
        for name in names:
            # A job that is not idle deletes its old checkpoints meanwhile.
            with suppress(FileNotFoundError):
                times[f"{parent}/{name}"] = Path(parent, name).stat().st_mtime_ns
    return times


def definition(number: int) -> str:
    """An aggregation of a monitored directory, of a plain table, or of the previous materialized table, in turn."""
    source = ["files", "plain", f"t{number - 1}"][number % 3]
    return f"CREATE MATERIALIZED TABLE t{number} AS SELECT k, SUM(n) AS n FROM {source} GROUP BY k"


def create_tables(cluster: PostgresCluster, count: int) -> None:
    from harness.checks import until
    from harness.peers.postgres_drivers import connect

    def create_share(client: int) -> None:
        with connect(cluster.url("jm0")) as connection:
            for number in range(count):
                if number // 3 % CLIENTS == client:
                    connection.execute(definition(number))

    with connect(cluster.url("jm0")) as db:
        db.execute(cluster.folder("files", "k INT, n INT", [{"k": 1, "n": 1}]))
        db.execute("CREATE TABLE plain (k int PRIMARY KEY, n int)")
        db.execute("INSERT INTO plain VALUES (1, 1)")

        with ThreadPoolExecutor(CLIENTS) as executor:
            list(executor.map(create_share, range(CLIENTS)))
        until("the last table has its row", lambda: db.execute(f"SELECT n FROM t{count - 1}").fetchall() == [(1,)])


def observe(cluster: PostgresCluster, seconds: float) -> Usage:
    def cpu_s() -> float:
        return sum(cpu_time(process.pid).own_s for process in cluster.running.values())

    store = f"{cluster.directory}/checkpoints"
    files = modification_times(store)
    if not files:
        return Usage(error=f"there are no checkpoints in {store}")

    cpu_before = cpu_s()
    time.sleep(seconds)
    used_s = cpu_s() - cpu_before
    written = modification_times(store).items() - files.items()
    return Usage(round(used_s, 2), sum(map(cluster.memory, cluster.running)), wall_s=seconds, written_files=len(written))


def measure(settings: Settings, report: Callable[[Comparison], None]) -> str:
    if not settings.selects(NAME):
        return ""
    add_harness_to_path()
    from harness.clusters.postgres_cluster import PostgresCluster

    count = max(round(TABLES * settings.scale), 3)
    cluster = PostgresCluster(str(settings.binary), str(settings.directory / "idle-tables"), job_managers=1, task_managers=1, slots=4)
    try:
        cluster.start_all()
        create_tables(cluster, count)
        time.sleep(SETTLING_S)
        report(Comparison(NAME, count, observe(cluster, IDLE_S * settings.scale), None))
    finally:
        cluster.stop_all()
    return ""


def describe(part: Part) -> list[str]:
    rows = [
        [str(row.rows), f"{row.ours.wall_s:.0f}", f"{100 * row.ours.cpu_s / row.ours.wall_s:.1f}", markdown.mib(row.ours.peak_mib), str(row.ours.written_files)]
        for row in part.comparisons
        if not row.ours.error
    ]
    return [
        markdown.table(["tables", "idle s", "% of a core", "peak MiB", "new checkpoint files"], rows),
        markdown.bullets(
            "The figures are the sums of a keeper, a JobManager and a TaskManager.",
            "A third of the tables read a directory, which each lists every second. The others read a plain or a materialized table.",
            *markdown.failures(part),
        ),
    ]
