"""Runs one seed: a pipeline and a materialized total on a cluster of their own, operated by documented commands."""

import contextlib
import itertools
import json
import random
import re
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from harness.job_histories.cluster import Cluster
from harness.job_histories.commands import ENDED_STATES, error_of, output_of
from harness.job_histories.history import HistoryError, Kill
from harness.mirrors.circumstances import Circumstances
from harness.mirrors.databases import DatabaseError, SqlDatabase, Target
from harness.mirrors.replication import Pair
from harness.mirrors.values import PORTABLE_TYPES
from harness.mirrors.workload import MERGED, TOTAL, Table, Workload

psycopg = pytest.importorskip("psycopg")
yaml = pytest.importorskip("yaml")

# `rescale` and `kill` are operations. The others are methods of `Workload`.
EVENT_WEIGHTS = {"add_column": 5, "drop_column": 2, "rename_column": 2, "widen_column": 3, "replace_column": 1, "new_table": 3, "new_shard": 1,
                 "drop_table": 1, "recreate_table": 1, "rename_table": 1, "replace_key": 2, "truncate": 2, "rescale": 3, "kill": 2}
JOB_NAME = "mirror"
MAX_PARALLELISM = 3
TRANSACTION_INTERVAL_S = 0.15
READ_INTERVAL_S = 0.4
# Writes and reads slow down with the machine. At fixed rates, they would starve the mirror on a busy one.
PAUSE_PER_ACTION_TIME = 10
MAX_EXTRA_PAUSE_S = 0.7
DIFFERENCES_EXIT_CODE = 3


def comparable(rows: list[dict], table: Table) -> Counter:
    parsers = {name: PORTABLE_TYPES[type_name].parse for name, type_name in table.types().items() if type_name in PORTABLE_TYPES}
    return Counter(tuple([(name, None if value is None else parsers.get(name, str)(str(value))) for name, value in sorted(row.items())]) for row in rows)


class Scenario:
    def __init__(self, seed: int, cluster: Cluster, source: SqlDatabase, target: Target, foreign_key_share: float,
                 circumstances: Circumstances, pair: Pair | None) -> None:
        self.rng = random.Random(f"events {seed}")
        self.cluster = cluster
        self.source = source
        self.target = target
        self.circumstances = circumstances
        self.pair = pair
        self.workload = Workload(seed, source, cluster.note, foreign_key_share, circumstances)
        self.counts = Counter({f"into {target.kind}": 1, "with foreign keys": int(self.workload.has_foreign_keys)})
        self.counts.update(f"with {name}" for name in circumstances.names)
        self.failover_options = {"debezium.slot.failover": "true"} if "switchover" in circumstances and source.kind == "postgres" else {}

        # Guards the workload and the source's connection.
        self.source_lock = threading.Lock()
        self.background: list[Future] = []
        self.total_reader = None
        cluster.on_pause = self.raise_background_error

    def run(self, event_kinds: list[str], kill_share: float, burst_size: int) -> None:
        rng = self.rng
        if "restored_target" in self.circumstances:
            self.target.restore_schema(self.source)
        # Only a database table that the mirror has created follows a new key. Any other target pauses.
        if "restored_target" in self.circumstances or self.target.kind in ("iceberg", "kafka"):
            event_kinds = [kind for kind in event_kinds if kind != "replace_key"] or ["truncate"]
        with self.repeating(self.write, TRANSACTION_INTERVAL_S):
            self.cluster.await_leader()
            self.start_total()
            self.start_pipeline()
            with self.repeating(self.read_total, READ_INTERVAL_S):
                self.apply_burst(event_kinds, burst_size)
                events = rng.choices(event_kinds, [EVENT_WEIGHTS[kind] for kind in event_kinds], k=rng.randint(2, 6))
                if "switchover" in self.circumstances:
                    events.insert(rng.randint(0, len(events)), "switchover")
                for kind in events:
                    self.apply(kind, has_kill=rng.random() < kill_share)

                self.await_equality()
                self.expect_differences(set())
                reads = self.counts["totals read"]
                self.cluster.wait("a read of the total", lambda: self.counts["totals read"] > reads)

        self.await_equality()
        row_count = sum(len(table.amounts) for table in self.workload.ledgers)
        self.cluster.wait("the final total", lambda: self.read_total() == row_count)
        self.total_reader.close()
        self.check_injected_differences()
        self.counts["kills"] = self.cluster.kill_count

    def apply_burst(self, event_kinds: list[str], size: int) -> None:
        """Runs DDL faster than the mirror can follow, as a migration does, from the job's start on."""
        ddl_kinds = [kind for kind in event_kinds if hasattr(self.workload, kind)]
        for kind in self.rng.choices(ddl_kinds, k=size):
            with self.source_lock:
                getattr(self.workload, kind)()
            self.cluster.pause(self.rng.choice([0, 0.05, 0.2, 1]))

    def apply(self, kind: str, has_kill: bool) -> None:
        """An event meets a mirror that is up to date, or one that is still starting or following earlier events."""
        rng = self.rng
        if rng.random() < 0.4:
            self.await_equality()
        self.cluster.pause(rng.choice([0, 0.3, 1]))
        if has_kill or kind == "kill":
            self.cluster.schedule_kill(Kill(rng.choice(list(self.cluster.processes)), rng.randint(0, 6)))

        self.counts[kind] += 1
        if kind == "rescale":
            parallelism = str(rng.randint(1, MAX_PARALLELISM))
            # A job that is starting or being upgraded asks the user to retry.
            self.cluster.wait("`rescale`", lambda: not self.cluster.run("rescale", self.running_job(), "-d", "-p", parallelism).returncode)
        elif kind == "switchover":
            self.switch_over()
        elif kind != "kill":
            with self.source_lock:
                getattr(self.workload, kind)()

        self.cluster.pause(rng.choice([0, 0.5, 2]))
        self.cluster.kill_now()

    def switch_over(self) -> None:
        # A slot can fail over only once it exists.
        self.await_equality()
        self.cluster.wait("a read of the total", lambda: self.counts["totals read"])
        self.pair.await_readiness()
        with self.source_lock:
            self.cluster.note("the replica replaces the primary")
            self.source.connect(self.pair.switch_over())

    @contextlib.contextmanager
    def repeating(self, action: Callable[[], object], interval_s: float) -> Iterator[None]:
        is_over = threading.Event()

        def repeat() -> None:
            pause_s = interval_s
            while not is_over.wait(pause_s):
                started_at = time.monotonic()
                action()
                pause_s = interval_s + min(PAUSE_PER_ACTION_TIME * (time.monotonic() - started_at), MAX_EXTRA_PAUSE_S)

        with ThreadPoolExecutor(1) as pool:
            self.background.append(pool.submit(repeat))
            try:
                yield
            finally:
                is_over.set()
        self.raise_background_error()

    def raise_background_error(self) -> None:
        for future in self.background:
            if future.done():
                future.result()

    def write(self) -> None:
        with self.source_lock:
            self.workload.transaction()
        self.counts["transactions"] += 1

    def start_total(self) -> None:
        statements = []
        for table in self.workload.ledgers:
            columns = ", ".join(f"`{name}` {type_name}" for name, type_name in table.key.items())
            options = ", ".join(f"'{name}' = '{value}'" for name, value in (self.source.cdc_options | self.failover_options | {"table-name": table.name}).items())
            statements.append(f"CREATE TABLE {table.name} ({columns}, amount BIGINT, PRIMARY KEY ({', '.join(table.key)}) NOT ENFORCED) WITH ({options})")

        amounts = " UNION ALL ".join(f"SELECT amount FROM {table.name}" for table in self.workload.ledgers)
        # The constant key allows point lookups, which are much cheaper than scans.
        statements.append("CREATE MATERIALIZED TABLE total AS SELECT MOD(amount, 1) AS zero, SUM(amount) AS total, COUNT(*) AS row_count "
                          f"FROM ({amounts}) GROUP BY MOD(amount, 1)")
        (self.cluster.context.directory / "total.sql").write_text(";\n".join(statements))
        output_of(self.cluster.run("run", "-d", "-f", "total.sql", "-p", str(self.rng.randint(1, 2))))

    def read_total(self) -> int | None:
        """Checks the total, and returns the number of rows in it. Returns None while the table is unavailable."""
        try:
            if not self.total_reader or self.total_reader.closed:
                self.total_reader = psycopg.connect(host="127.0.0.1", port=self.cluster.ports["sql"], user="postgres", autocommit=True)
            rows = self.total_reader.execute("SELECT total, row_count FROM total WHERE zero = 0").fetchall()
        except psycopg.OperationalError:
            return None

        if not rows and not self.counts["totals read"]:
            return None
        if [total for total, _ in rows] != [TOTAL]:
            raise HistoryError("total off balance", rows)
        self.counts["totals read"] += 1
        return rows[0][1]

    def start_pipeline(self) -> None:
        source = self.source.name
        target = self.target.name
        pipeline = {
            "source": self.source.source_options | self.failover_options | {"scan.incremental.snapshot.chunk.size": self.rng.choice([7, 50, 8096])},
            "sink": self.target.sink_options,
            "route": [{"source-table": f"{source}.t[0-9]+", "sink-table": f"{target}.<>", "replace-symbol": "<>"},
                      {"source-table": f"{source}.shard[0-9]+", "sink-table": f"{target}.{MERGED}"}],
            "transform": [{"source-table": f"{source}.shard[0-9]+", "primary-keys": ", ".join(self.workload.shard_key)}],
            "pipeline": {"name": JOB_NAME, "parallelism": self.rng.randint(1, MAX_PARALLELISM), "schema.change.behavior": "evolve"},
        }
        (self.cluster.context.directory / "pipeline.yaml").write_text(yaml.safe_dump(pipeline))
        output_of(self.cluster.run("run", "-d", "pipeline.yaml", "--set", "execution.checkpointing.interval=3s"))

    def running_job(self) -> str:
        """A pipeline that DDL has failed continues under a new id."""
        def find() -> str | None:
            jobs = [job for job in self.cluster.get("/v1/streamkeeper/jobs")["jobs"] if job["name"] == JOB_NAME and job["state"] not in ENDED_STATES]
            if len(jobs) > 1:
                raise HistoryError("several jobs for one pipeline", jobs)
            return jobs[0]["jobid"] if jobs and jobs[0]["state"] == "RUNNING" else None

        return self.cluster.wait("a running pipeline", find)

    def job_script(self) -> str:
        return self.cluster.get(f"/v1/streamkeeper/jobs/{self.running_job()}/sql?slots=false")["script"]

    def expected_rows(self, table: Table) -> Counter:
        return comparable([row for shard in self.workload.tables if shard.target == table.target for row in self.source.rows(shard.name)], table)

    def difference(self, table: Table, expected: Counter | None = None) -> str | None:
        expected = expected or self.expected_rows(table)
        try:
            rows = self.target.rows(table.target)
        except DatabaseError as error:
            return str(error)

        if self.target.kind == "kafka":
            # An event from before an empty column was added lacks that field.
            rows = [dict.fromkeys(table.types()) | row for row in rows]
        found = comparable(rows, table)
        if found == expected:
            return None
        missing = list(expected - found)
        extra = list(found - expected)
        # Values that only one side has show the column at fault, even in wide rows.
        missing_values, extra_values = ({value for row in side for value in row} for side in (missing, extra))
        return (f"{table.target} lacks {len(missing)} of {expected.total()} rows, with {str(missing_values - extra_values)[:400]}, "
                f"and has {len(extra)} others, with {str(extra_values - missing_values)[:400]}")

    def await_equality(self) -> None:
        """Pauses the writes until each target has been equal to its source."""
        def are_equal() -> bool:
            while pending and not self.difference(*pending[-1]):
                pending.pop()
            return not pending

        with self.source_lock:
            pending = [(table, self.expected_rows(table)) for table in self.workload.tables]
            try:
                self.cluster.wait("equal targets", are_equal)
            except HistoryError:
                for difference in filter(None, itertools.starmap(self.difference, pending)):
                    self.cluster.note(difference)
                raise
        self.cluster.note("the targets are equal")

    def expect_differences(self, expected: set[tuple[str, ...]]) -> None:
        """Runs `verify`. A difference is its kind, followed by its key."""
        def attempt() -> subprocess.CompletedProcess[str] | None:
            # The targets can be equal before the pipeline has followed the last DDL statement.
            script = self.job_script()
            if not all(re.search(rf"\.{table.name}\b", script) for table in self.workload.tables):
                return None
            result = self.cluster.run("verify", self.running_job())
            return None if result.returncode == 1 and self.job_script() != script else result

        result = self.cluster.wait("a verification without an upgrade", attempt, grace_s=self.cluster.timeout_s)
        if result.returncode not in (0, DIFFERENCES_EXIT_CODE):
            raise HistoryError("`verify` failed", error_of(result))

        report = json.loads(result.stdout)
        found = {(key["kind"], *key["key"]) for table in report["tables"] for key in table["keys"]}
        if found != expected or bool(result.returncode) != bool(expected):
            raise HistoryError("`verify` is wrong", f"expected {expected}, found {found}")
        if len(report["tables"]) < len({table.target for table in self.workload.tables}):
            raise HistoryError("`verify` skipped tables", report)

    def check_injected_differences(self) -> None:
        rows = [(table, number) for table in self.workload.tables for number in table.amounts]
        expected = set()
        for table, number in self.rng.sample(rows, min(3, len(rows))):
            kind = self.rng.choice(self.target.injectable_differences)
            if kind == "extra":
                number = next(self.workload.row_numbers)
            self.cluster.note(f"in the target {table.target}: {kind} {table.key_of(number)}")
            self.target.inject(kind, table.target, table.key_of(number))
            expected.add((kind, *table.key_values(number)))

        self.expect_differences(expected)
        self.counts["injected differences"] += len(expected)
        if self.rng.random() < 0.3:
            self.counts["repairs"] += 1
            result = self.cluster.run("verify", self.running_job(), "--repair")
            if not result.returncode and self.target.kind == "kafka":
                # The consumer lags behind the topics.
                self.await_equality()
            elif result.returncode or any(map(self.difference, self.workload.tables)):
                raise HistoryError("`verify --repair` failed", error_of(result))
