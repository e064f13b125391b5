"""A ledger is a further INSERT of a job, with its own sources and JDBC table, whose rows depend on the past.

Its sources change in rounds. Each round adds rows to the sink, and erases or reorders the input of the earlier rounds, so a
careless backfill destroys their rows. The class of each ledger models its sink, which no query of the final sources could do.

Invariant: a round starts only after a checkpoint has covered its predecessor. Replaying the last round therefore emits the same rows.
"""

import abc
import json
import random
from collections import Counter
from collections.abc import Collection
from dataclasses import replace
from datetime import UTC, datetime, timedelta

from harness.jobs.runner import with_clause
from harness.pipelines.context import POSTGRES_CREDENTIALS, Context
from harness.pipelines.oracle import Row
from harness.pipelines.pipeline import Pipeline
from harness.pipelines.sinks import JdbcSink

LEDGER = "ledger"
# Edits of the sources' declarations that cannot alter a row.
REDECLARATIONS = ["renamed table", "trailing slash", "default option"]
# The PostgreSQL option with which a savepoint remains restorable throughout a history.
LONG_WAL_RETENTION = {"scan.lsn-commit.checkpoints-num-delay": 1000}
IDS_PER_ROUND = 1000
ROWS_PER_ROUND = 3
# Without the large round, a backfill loses over nine tenths of at least 100 rows.
FIRST_ROUND_SIZES = [5, 120]
FIRST_DAY = datetime(2026, 1, 1, tzinfo=UTC)
EVENT_TIME = "ts TIMESTAMP(3), WATERMARK FOR ts AS ts"
DAILY_SUMS = "SELECT k AS id, SUM(v) AS v FROM TABLE(TUMBLE(TABLE {source}, DESCRIPTOR(ts), INTERVAL '1' DAY)) GROUP BY window_start, window_end, k"


def timestamp(day: int, second: int = 0) -> str:
    return f"{FIRST_DAY + timedelta(days=day, seconds=second):%Y-%m-%d %H:%M:%S}"


class Ledger(abc.ABC):
    # Selects `id` and `v`. Each placeholder is the name of a source.
    query: str
    is_reproducible = False
    # A reader of monitored files holds back the watermark until it gets a file. A later scale-up adds no readers.
    needs_one_reader = False

    def __init__(self, context: Context, rng: random.Random, cluster: object) -> None:
        self.context = context
        self.rng = rng
        self.name = f"{context.name}_{LEDGER}"
        self.directory = context.directory / "ledger_source"
        # The columns and options of each source.
        self.sources: dict[str, tuple[str, dict[str, object]]] = {}

        self.round = 0
        self.first_round_size = rng.choice(FIRST_ROUND_SIZES)
        self.last_values: dict[int, int] = {}
        # What the sink must hold: the value and the label of each id.
        self.rows: dict[int, tuple[int, int]] = {}
        # Whether `--from-now` has left rows of an earlier query.
        self.has_retained_rows = False

        self.create_sources()
        self.sink = JdbcSink(replace(context, name=self.name, pipeline=self.pipeline(0, ())), LEDGER, cluster)
        self.sink.create()

    @abc.abstractmethod
    def create_sources(self) -> None: ...

    @abc.abstractmethod
    def write_round(self, ids: range) -> dict[int, int]:
        """Returns the values that the job must write, by id."""

    def recomputed_values(self) -> dict[int, int]:
        """The query's result on the current contents of its sources."""
        return self.last_values

    @property
    def needs_flag(self) -> bool:
        """Whether a backfill could alter rows that the query has rightly written."""
        return self.has_retained_rows or not self.is_reproducible

    def advance(self, label: int) -> None:
        first_id = IDS_PER_ROUND * self.round
        self.last_values = self.write_round(range(first_id, first_id + (ROWS_PER_ROUND if self.round else self.first_round_size)))
        self.rows |= {key: (value, label) for key, value in self.last_values.items()}
        self.round += 1

    def record_backfill(self, label: int) -> None:
        self.rows = {key: (value, label) for key, value in self.recomputed_values().items()}
        self.has_retained_rows = False

    def expected_rows(self) -> Counter[Row]:
        return Counter((key, *cells) for key, cells in self.rows.items())

    def table_names(self, redeclarations: Collection[str]) -> dict[str, str]:
        prefix = "renamed" if "renamed table" in redeclarations else LEDGER
        return {source: f"{prefix}_{source}" for source in self.sources}

    def pipeline(self, label: int, redeclarations: Collection[str]) -> Pipeline:
        """The label is a constant column, so changing it is unrelated to the ids and values."""
        definitions = [f"entries AS ({self.query.format(**self.table_names(redeclarations))})"]
        return Pipeline([], definitions, f"SELECT id, v, {label} FROM entries", ["k0"], ["v0", "v1"], [], 1, {}, [])

    def declarations(self, redeclarations: Collection[str]) -> list[str]:
        defaults = {"filesystem": {"json.ignore-parse-errors": "false"}, "postgres-cdc": {"scan.startup.mode": "initial"},
                    "jdbc": {"lookup.cache": "NONE"}}
        statements = []
        for source, name in self.table_names(redeclarations).items():
            columns, options = self.sources[source]
            if "trailing slash" in redeclarations and "path" in options:
                options = options | {"path": f"{options['path']}/"}
            if "default option" in redeclarations:
                options = options | defaults[str(options["connector"])]
            statements.append(f"CREATE TEMPORARY TABLE {name} ({columns}) {with_clause(options)}")
        return statements

    def add_files(self, source: str, columns: str) -> None:
        self.directory.mkdir()
        self.sources[source] = (columns, {"connector": "filesystem", "path": self.directory, "format": "json", "source.monitor-interval": "300 ms"})

    def write_file(self, rows: list[dict]) -> None:
        """The order of the names is not the order of arrival."""
        hidden = self.directory / ".next"
        hidden.write_text("".join(json.dumps(row) + "\n" for row in rows))
        hidden.rename(self.directory / f"{self.rng.getrandbits(32):08x}.json")

    def create_table(self, source: str) -> str:
        table = f"{self.name}_{source}"
        self.context.database.execute(f"CREATE TABLE {table} (id int PRIMARY KEY, k int, v int, ts timestamp(3)); ALTER TABLE {table} REPLICA IDENTITY FULL")
        return table

    def add_captured_table(self, source: str, columns: str, divergence_mode: str | None = None) -> None:
        options = {"connector": "postgres-cdc", "hostname": "127.0.0.1", "port": self.context.postgres.port, **POSTGRES_CREDENTIALS,
                   "database-name": "postgres", "schema-name": "public", "table-name": self.create_table(source), "slot.name": self.name,
                   "debezium.publication.name": self.name, "scan.divergence.mode": divergence_mode, **LONG_WAL_RETENTION}
        self.sources[source] = (f"{columns}, PRIMARY KEY (id) NOT ENFORCED", options)

    def execute(self, *statements: str) -> None:
        """Runs them in one transaction. Each placeholder is the name of a source."""
        self.context.database.execute("; ".join(statements).format(**{source: f"{self.name}_{source}" for source in self.sources}))

    def draw_values(self, ids: range) -> dict[int, int]:
        return {key: self.rng.randrange(100) for key in ids}

    def window_events(self, values: dict[int, int]) -> list[dict]:
        """The last event closes the window. It adds nothing to the sum of a key of the next round."""
        events = [{"id": key, "k": key, "v": value, "ts": timestamp(self.round, key % IDS_PER_ROUND + 2)} for key, value in values.items()]
        next_id = IDS_PER_ROUND * (self.round + 1)
        return [*events, {"id": -next_id, "k": next_id, "v": 0, "ts": timestamp(self.round + 1, 1)}]


class TemporalJoin(Ledger):
    """A new snapshot has only the latest rate, which matches no earlier order."""

    query = "SELECT o.id, r.v FROM {orders} o JOIN {rates} FOR SYSTEM_TIME AS OF o.ts r ON o.k = r.id"

    def create_sources(self) -> None:
        self.add_captured_table("orders", f"id INT, k INT, {EVENT_TIME}")
        self.add_captured_table("rates", f"id INT, v INT, {EVENT_TIME}")
        self.execute("INSERT INTO {rates} VALUES (1), (2)")

    def write_round(self, ids: range) -> dict[int, int]:
        rate = 100 + self.round
        orders = ", ".join(str((key, 1, timestamp(self.round, key - ids.start + 1))) for key in ids)
        # The second rate only moves the watermark past the orders.
        self.execute(f"UPDATE {{rates}} SET v = {rate}, ts = '{timestamp(self.round)}' WHERE id = 1",
                     f"INSERT INTO {{orders}} (id, k, ts) VALUES {orders}",
                     f"UPDATE {{rates}} SET ts = '{timestamp(self.round, IDS_PER_ROUND)}' WHERE id = 2")
        return dict.fromkeys(ids, rate)


class LookupJoin(Ledger):
    """Each order has the rate of its time."""

    query = "SELECT o.id, r.v FROM {orders} o JOIN {rates} FOR SYSTEM_TIME AS OF o.proc_time r ON o.currency = r.id"

    def create_sources(self) -> None:
        self.add_files("orders", "id INT, currency INT, proc_time AS PROCTIME()")
        options = {"connector": "jdbc", "url": self.context.postgres.url, "table-name": self.create_table("rates"), **POSTGRES_CREDENTIALS}
        self.sources["rates"] = ("id INT, v INT", options)
        self.execute("INSERT INTO {rates} VALUES (1)")
        self.ids: list[int] = []

    def write_round(self, ids: range) -> dict[int, int]:
        self.rate = 100 + self.round
        self.ids += ids
        self.execute(f"UPDATE {{rates}} SET v = {self.rate}")
        self.write_file([{"id": key, "currency": 1} for key in ids])
        return dict.fromkeys(ids, self.rate)

    def recomputed_values(self) -> dict[int, int]:
        return dict.fromkeys(self.ids, self.rate)


class CapturedWindows(Ledger):
    """The events of closed windows are purged."""

    query = DAILY_SUMS

    def create_sources(self) -> None:
        self.add_captured_table("source", f"id INT, k INT, v INT, {EVENT_TIME}")

    def write_round(self, ids: range) -> dict[int, int]:
        values = self.draw_values(ids)
        rows = ", ".join(str(tuple(event.values())) for event in self.window_events(values))
        self.execute(f"DELETE FROM {{source}} WHERE k < {ids.start}", f"INSERT INTO {{source}} VALUES {rows}")
        return values


class Archive(Ledger):
    """The sink retains the rows of a table that is truncated."""

    query = "SELECT id, v FROM {source}"

    def create_sources(self) -> None:
        self.add_captured_table("source", "id INT, v INT", divergence_mode="warn")

    def write_round(self, ids: range) -> dict[int, int]:
        values = self.draw_values(ids)
        self.execute("TRUNCATE {source}", f"INSERT INTO {{source}} (id, v) VALUES {', '.join(map(str, values.items()))}")
        return values


class VersionHistory(Ledger):
    """The sink has each version of each row."""

    query = "SELECT k AS id, v FROM TO_CHANGELOG(input => TABLE {source}) WHERE op IN ('INSERT', 'UPDATE_AFTER')"

    def create_sources(self) -> None:
        self.add_captured_table("source", "id INT, k INT, v INT")

    def write_round(self, ids: range) -> dict[int, int]:
        values = self.draw_values(ids)
        rows = ", ".join(str((key - ids.start, key, value)) for key, value in values.items())
        self.execute(f"DELETE FROM {{source}} WHERE id >= {len(ids)}",
                     f"INSERT INTO {{source}} VALUES {rows} ON CONFLICT (id) DO UPDATE SET k = excluded.k, v = excluded.v")
        return values


class FileLedger(Ledger):
    """A backfill gives the same rows, but only if it reads the files in their original order."""

    is_reproducible = True

    def create_sources(self) -> None:
        self.add_files("source", f"id INT, k INT, v INT, {EVENT_TIME}")
        self.values: dict[int, int] = {}

    def recomputed_values(self) -> dict[int, int]:
        return self.values


class FileWindows(FileLedger):
    query = DAILY_SUMS
    needs_one_reader = True

    def write_round(self, ids: range) -> dict[int, int]:
        values = self.draw_values(ids)
        self.write_file(self.window_events(values))
        self.values |= values
        return values


class LatestRows(FileLedger):
    query = "SELECT id, v FROM {source}"

    def write_round(self, ids: range) -> dict[int, int]:
        values = dict.fromkeys(range(len(ids)), self.round)
        self.write_file([{"id": key, "v": value, "ts": timestamp(self.round)} for key, value in values.items()])
        self.values |= values
        return values


LEDGER_TYPES: dict[str, type[Ledger]] = {
    "temporal_join": TemporalJoin, "lookup_join": LookupJoin, "captured_windows": CapturedWindows, "archive": Archive,
    "version_history": VersionHistory, "file_windows": FileWindows, "latest_rows": LatestRows,
}
