"""The snapshot and the change stream of a PostgreSQL table beside Flink CDC, and the memory of a mirror of many tables."""

from __future__ import annotations

import dataclasses
import itertools
import json
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from benches.measure import cpu_time, peak_kib

from . import markdown
from .deployment import submit_to_flink
from .engines import Flink, sql_settings, start_flink
from .results import DIFFERENT, SAME, Comparison, Part, Usage
from .settings import Settings, require

if TYPE_CHECKING:
    from harness.servers.postgres import Postgres

ROWS = 2_000_000
# Both engines decode all rows, and print one of this many, which shows their progress.
SAMPLE_INTERVAL = 1000
TRANSACTION_ROWS = 100
SMALL_TABLES = 1000
SMALL_TABLE_ROWS = 100
FLINK_HEAP_MIB = 2048
TIMEOUT_S = 600
PHASES = ["snapshot", "change stream"]
MANY_TABLES = "small tables"
COLUMNS = "id BIGINT, customer INT, amount DECIMAL(12, 2), status VARCHAR(20), note VARCHAR(100), created TIMESTAMP(3)"
VALUES = "n, n % 10007, n % 9973 / 4.0, 'status ' || n % 5, repeat(md5(n::text), 2), timestamp '2024-01-01' + n * interval '1001 ms'"
# Each run has its own table, slot and checkpoints.
NAMES = (f"orders{number}" for number in itertools.count())


class RunningJob(NamedTuple):
    pid: int
    # The CPU time of the process before the job started.
    initial_cpu_s: float
    log: Path
    has_ended: Callable[[], bool]

    def wait_until(self, condition: Callable[[], bool], interval_s: float) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            if self.has_ended() or time.monotonic() > deadline:
                raise RuntimeError(f"the job did not deliver all rows:\n{self.log.read_text()[-3000:]}")
            time.sleep(interval_s)

    def usage(self) -> Usage:
        return Usage(round(cpu_time(self.pid).own_s - self.initial_cpu_s, 2), round(peak_kib(self.pid) / 1024))


class Run(NamedTuple):
    # One for each of PHASES.
    usages: list[Usage]
    samples: list[str]


Launcher = Callable[[str], AbstractContextManager[RunningJob]]


@contextmanager
def run_streamkeeper(settings: Settings, *arguments: str) -> Iterator[RunningJob]:
    log = settings.directory / "mirror.log"
    with log.open("w") as output, subprocess.Popen([settings.binary, *arguments], cwd=settings.directory, stdin=subprocess.DEVNULL, stdout=output, stderr=output) as process:
        try:
            yield RunningJob(process.pid, 0, log, lambda: process.poll() is not None)
        finally:
            process.kill()


@contextmanager
def run_flink(flink: Flink, script: str) -> Iterator[RunningJob]:
    keys = dict.fromkeys(["rest.bind-address", "jobmanager.bind-host", "taskmanager.bind-host"], "127.0.0.1")
    initial_cpu_s = cpu_time(flink.process.pid).own_s
    with submit_to_flink(flink, sql_settings(keys) + script, 2 * TIMEOUT_S) as job:
        yield RunningJob(flink.process.pid, initial_cpu_s, flink.directory / "log", job.outcome.done)


def create_table(name: str, rows: int) -> str:
    return f"""CREATE TABLE {name} ({COLUMNS}, PRIMARY KEY (id)); ALTER TABLE {name} REPLICA IDENTITY FULL;
        INSERT INTO {name} SELECT {VALUES} FROM generate_series(1, {rows}) n;"""


def sampling_script(settings: Settings, postgres: Postgres, name: str) -> str:
    return f"""SET 'parallelism.default' = '1';
SET 'pipeline.object-reuse' = 'true';
SET 'restart-strategy.type' = 'none';
SET 'execution.checkpointing.interval' = '10 s';
SET 'execution.checkpointing.dir' = '{(settings.directory / name).as_uri()}';
CREATE TABLE orders ({COLUMNS}, PRIMARY KEY (id) NOT ENFORCED) WITH ('connector' = 'postgres-cdc', 'hostname' = '127.0.0.1',
  'port' = '{postgres.port}', 'username' = 'postgres', 'password' = 'unused', 'database-name' = 'postgres', 'schema-name' = 'public',
  'table-name' = '{name}', 'slot.name' = '{name}', 'decoding.plugin.name' = 'pgoutput', 'debezium.publication.name' = '{name}');
CREATE TABLE samples ({COLUMNS}) WITH ('connector' = 'print', 'standard-error' = 'true', 'print-identifier' = '{name}');
INSERT INTO samples SELECT * FROM orders WHERE MOD(id, {SAMPLE_INTERVAL}) = 0;"""


def capture(settings: Settings, postgres: Postgres, launch: Launcher, rows: int) -> Run:
    """Reads the snapshot of a new table, and then an update of each row."""
    name = next(NAMES)
    postgres.ask(f"{create_table(name, rows)} CREATE PUBLICATION {name} FOR TABLE {name}")
    sample_count = rows // SAMPLE_INTERVAL

    with launch(sampling_script(settings, postgres, name)) as job:

        def samples() -> list[str]:
            return [line.removeprefix(name) for line in job.log.read_text().splitlines() if line.startswith(f"{name}> ") and line.endswith("]")]

        job.wait_until(lambda: len(samples()) >= sample_count, 0.05)
        snapshot = job.usage()

        postgres.ask(f"""DO $$ BEGIN FOR low IN 1..{rows} BY {TRANSACTION_ROWS} LOOP
            UPDATE {name} SET amount = amount + 1 WHERE id >= low AND id < low + {TRANSACTION_ROWS}; COMMIT; END LOOP; END $$""")
        job.wait_until(lambda: len(samples()) >= 3 * sample_count, 0.05)
        run = Run([snapshot, job.usage().minus(snapshot)], sorted(samples()))

    postgres.ask(f"DROP TABLE {name}; SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE NOT active")
    return run


def median_run(settings: Settings, postgres: Postgres, launch: Launcher, rows: int) -> Run:
    """The median usage of each phase after a warm-up, without that of a job on a tiny table."""
    capture(settings, postgres, launch, rows)
    baseline = capture(settings, postgres, launch, SAMPLE_INTERVAL)
    runs = [capture(settings, postgres, launch, rows + SAMPLE_INTERVAL) for _ in range(settings.runs)]

    usages = []
    for phase, overhead in enumerate(baseline.usages):
        measured = [run.usages[phase] for run in runs]
        usages.append(Usage(statistics.median(usage.cpu_s for usage in measured), max(usage.peak_mib for usage in measured)).minus(overhead))
    return Run(usages, runs[0].samples)


def compare(settings: Settings, postgres: Postgres, report: Callable[[Comparison], None]) -> str:
    for component in ["old-pyflink", "postgres-cdc-jar"]:
        require(component)
    from harness.peers.connector_jars import OLD_FLINK, downloaded

    rows = settings.scaled(ROWS) // SAMPLE_INTERVAL * SAMPLE_INTERVAL
    ours = median_run(settings, postgres, partial(run_streamkeeper, settings, "sql", "--quiet", "-e"), rows)
    jar = downloaded("postgres-cdc")[-1]
    with start_flink(dataclasses.replace(settings, flink_home=OLD_FLINK), jar, heap_mib=FLINK_HEAP_MIB) as flink:
        theirs = median_run(settings, postgres, partial(run_flink, flink), rows)

    for phase, our_usage, their_usage in zip(PHASES, ours.usages, theirs.usages, strict=True):
        report(Comparison(phase, rows, our_usage, their_usage, SAME if ours.samples == theirs.samples else DIFFERENT))
    return f"Flink CDC {jar.stem.rpartition('-')[2]} with {flink.version}"


def committed_rows(table: Path) -> int:
    """The number of rows in the data files of an Iceberg table."""
    hint = table / "metadata/version-hint.text"
    version = hint.read_text().strip() if hint.exists() else ""
    if not version:
        return 0
    snapshots = json.loads((table / f"metadata/v{version}.metadata.json").read_text()).get("snapshots")
    return int(snapshots[-1]["summary"]["total-records"]) if snapshots else 0


def mirror_small_tables(settings: Settings, postgres: Postgres) -> Comparison:
    names = [f"small{number}" for number in range(max(round(SMALL_TABLES * settings.scale), 1))]
    warehouse = settings.directory / "warehouse"

    def execute(statements: Iterator[str]) -> None:
        subprocess.run([*postgres.psql(), "-q", "-v", "ON_ERROR_STOP=1"], input="\n".join(statements), text=True, check=True)

    def has_rows(rows: int) -> bool:
        return all(committed_rows(warehouse / "public" / name) == rows for name in names)

    execute(create_table(name, SMALL_TABLE_ROWS) for name in names)
    with run_streamkeeper(settings, "mirror", f"postgres://postgres@127.0.0.1:{postgres.port}/postgres", str(warehouse)) as job:
        job.wait_until(partial(has_rows, SMALL_TABLE_ROWS), 1)
        execute(f"INSERT INTO {name} (id) VALUES (0);" for name in names)
        job.wait_until(partial(has_rows, SMALL_TABLE_ROWS + 1), 1)
        return Comparison(f"{len(names):,} {MANY_TABLES}", len(names) * (SMALL_TABLE_ROWS + 1), job.usage(), None)


def measure(settings: Settings, report: Callable[[Comparison], None]) -> str:
    require("postgres")
    from harness.servers.postgres import Postgres

    with ExitStack() as stack:
        # PostgreSQL may run as another user, who cannot enter the suite's directory.
        postgres = Postgres(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.callback(postgres.stop)
        postgres.start()
        other_engine = compare(settings, postgres, report) if any(map(settings.selects, PHASES)) else "Flink CDC"
        if settings.selects(MANY_TABLES):
            report(mirror_small_tables(settings, postgres))
        return other_engine


def describe(part: Part) -> list[str]:
    return [
        markdown.flink_table(part),
        markdown.bullets(
            f"""Streamkeeper and {part.other_engine} run the same script at parallelism 1. They read a table with six columns and rows of about 120 bytes,
                and then an update of each row, in transactions of {TRANSACTION_ROWS} rows.""",
            f"Both decode all rows, and print one in {SAMPLE_INTERVAL}. The printed rows are compared.",
            "Flink's JVM is warm. The CPU time of a job on a tiny table is subtracted, and that of PostgreSQL is not counted.",
            f"""The small tables have {SMALL_TABLE_ROWS} rows each. `streamkeeper mirror` copies them to Iceberg, followed by an insert into each table.
                Its figures include startup.""",
        ),
    ]
