"""The sources, sinks and job of one history: writes the script of each version, and verifies the sinks against it."""

import contextlib
import json
import random
import re
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace

from harness.checks import until
from harness.job_histories.cluster import Cluster
from harness.job_histories.commands import InsertJob, TableJob
from harness.job_histories.history import RESTORE_EVENTS, Hazard, History, HistoryError
from harness.job_histories.inputs import Input
from harness.job_histories.ledgers import LEDGER, LEDGER_TYPES, LONG_WAL_RETENTION
from harness.job_histories.oracle import Expectation, expectation, is_letter_of_bad_row
from harness.job_histories.outputs import OutageProxy, Output, foreign_row
from harness.job_histories.versions import CHECKED_COLUMN, CHECKED_TABLE, Version
from harness.jobs.runner import with_clause
from harness.pipelines.context import Context
from harness.pipelines.oracle import MAX_REPORTED_ROWS, Row
from harness.pipelines.pipeline import Pipeline, Table
from harness.pipelines.sinks import Sink

# A sink is wrong once it has differed at this many checkpoints, with growing delays that add up to over 30 s.
CONVERGENCE_CHECKPOINTS = 12
RECHECK_DELAY_S = 0.5
CHANGE_INTERVAL_S = 0.3
LETTER_COLUMNS = "stage STRING, source_position STRING, row_data STRING, error_message STRING"
LOCAL_PORT = re.compile(r"(?<=127\.0\.0\.1:)\d+")
# A backfill waits for a confirmation if it would delete more than this share of so many rows.
MAX_UNCONFIRMED_SHARE = 0.9
MIN_GUARDED_ROWS = 100


def deletes_most_rows(old_keys: set, new_keys: set) -> bool:
    return len(old_keys) >= MIN_GUARDED_ROWS and len(old_keys - new_keys) > MAX_UNCONFIRMED_SHARE * len(old_keys)


class Workload:
    def __init__(self, context: Context, history: History, output: Output, timeout_s: float) -> None:
        self.context = context
        self.history = history
        self.output = output
        self.version = Version({}, history.has_dead_letters and not output.is_materialized)
        self.scripts: list[str] = []
        self.sinks: dict[str, Sink] = {}
        self.proxy: OutageProxy | None = None
        # For the text of each malformed record, how many dead letters it may have: one for each time that its source is read.
        self.malformed_records: dict[str, float] = {}
        self.has_had_bad_value = False
        # The rows of a second writer, by sink.
        self.foreign_rows: dict[str, Counter[Row]] = {}

        self.passwords = {"reader": 0, "writer": 0}
        for role in self.passwords:
            context.database.execute(f"CREATE ROLE {context.name}_{role} SUPERUSER LOGIN PASSWORD 'password0'")

        self.inputs = {table.name: Input(context, table) for table in history.tables}
        self.last_change_at = 0.0
        checked = self.inputs[CHECKED_TABLE]
        if history.hazard is Hazard.DECODING and checked.is_postgres:
            context.database.execute(f"ALTER TABLE {checked.source.name} ALTER v TYPE numeric(9, 0)")

        for each in self.inputs.values():
            if each.is_postgres and history.includes(*RESTORE_EVENTS):
                each.source.options |= LONG_WAL_RETENTION

        context.cleanup.callback(self.drop_slots)
        self.cluster = Cluster(context, history.processes, timeout_s, self.change_sources)
        context.cleanup.callback(self.cluster.close)
        self.job = (TableJob if output.is_materialized else InsertJob)(self.cluster, history.parallelism, self.may_need_confirmation)
        self.ledger = history.ledger and LEDGER_TYPES[history.ledger](context, random.Random(f"rounds {history.seed}"), self.cluster)

    def tables(self) -> list[Table]:
        return [each.table for each in self.inputs.values()]

    def used_inputs(self, version: Version) -> list[Input]:
        return [each for name, each in self.inputs.items() if any(query.reads(name) for query in version.queries.values())]

    def release_changes(self, progress: float) -> None:
        """Lets the sources change, during the following waits, up to this fraction of their histories."""
        for each in self.inputs.values():
            each.limit = round(progress * len(each.planned))

    def change_sources(self) -> None:
        if time.monotonic() >= self.last_change_at + CHANGE_INTERVAL_S:
            self.last_change_at = time.monotonic()
            for each in self.inputs.values():
                each.advance(1)

    def flush_changes(self) -> None:
        for each in self.inputs.values():
            each.advance()

    def rotate_password(self, role: str) -> None:
        self.passwords[role] += 1
        user = f"{self.context.name}_{role}"
        self.context.database.execute(f"ALTER ROLE {user} PASSWORD 'password{self.passwords[role]}'")
        self.context.database.execute(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{user}'")

    def set_credentials(self, options: dict[str, object], role: str) -> None:
        if "password" in options:
            options.update(username=f"{self.context.name}_{role}", password=f"password{self.passwords[role]}")

    def create_sink(self, name: str, pipeline: Pipeline) -> Sink:
        sink = self.output.sink_type(replace(self.context, name=f"{self.context.name}_{name}", pipeline=pipeline), name, self.cluster)
        sink.create()
        if self.history.hazard is Hazard.NOT_NULL:
            sink.not_null_columns = [CHECKED_COLUMN]
        if self.history.hazard is Hazard.SINK_CONSTRAINT:
            self.output.constrain(sink)

        if self.history.includes("outage"):
            address = sink.options[self.output.address_option]
            if not self.proxy:
                port = int(LOCAL_PORT.search(address)[0])
                self.proxy = OutageProxy(port, self.output.proxy_reader(port))
                self.context.cleanup.callback(self.proxy.close)
            sink.options[self.output.address_option] = LOCAL_PORT.sub(str(self.proxy.port), address)
        return sink

    def prepare_sinks(self, version: Version) -> list[Sink]:
        for name, query in version.queries.items():
            pipeline = query.pipeline(self.tables(), self.history.hazard, version.cast)
            if name not in self.sinks:
                self.sinks[name] = self.create_sink(name, pipeline)

            sink = self.sinks[name]
            if self.output.add_column and len(pipeline.values) > len(sink.pipeline.values):
                self.output.add_column(sink, pipeline.values[-1])
            sink.pipeline = pipeline
            self.set_credentials(sink.options, "writer")
        return [self.sinks[name] for name in version.queries]

    def script(self, version: Version) -> str:
        """Makes this the version that the sinks must equal, and returns the name of its script."""
        self.version = version
        settings = dict(self.history.settings)
        statements = []
        if version.has_dead_letters:
            settings |= {"table.exec.dead-letter-table": "letters", "table.exec.deferred-errors.timeout": "1 s"}
            options = {"connector": "filesystem", "path": self.context.directory / "letters", "format": "json"}
            statements.append(f"CREATE TEMPORARY TABLE letters ({LETTER_COLUMNS}) {with_clause(options)}")
        statements += [f"SET '{key}' = '{value}'" for key, value in settings.items()]

        for each in self.used_inputs(version):
            self.set_credentials(each.source.options, "reader")
            statements.append(each.source.declaration("TEMPORARY TABLE"))

        sinks = self.prepare_sinks(version)
        if self.ledger:
            statements += self.ledger.declarations(version.redeclarations)
            self.ledger.sink.pipeline = self.ledger.pipeline(version.label, version.redeclarations)
            sinks.append(self.ledger.sink)

        statements += dict.fromkeys(declaration for sink in sinks for declaration in sink.declarations())
        inserts = ";\n".join(sink.insert() for sink in sinks)
        if self.history.chain:
            statements += self.history.chain.statements(inserts, is_first=not self.scripts)
        else:
            statements.append(inserts if len(sinks) == 1 else f"EXECUTE STATEMENT SET BEGIN\n{inserts};\nEND")

        self.scripts.append(";\n".join(statements) + ";\n")
        name = f"v{len(self.scripts)}.sql"
        (self.context.directory / name).write_text(self.scripts[-1])
        return name

    def expectations(self, version: Version, tables: list[Table]) -> dict[str, Expectation]:
        return {name: expectation(self.context.database, query, tables, self.history.hazard, version.cast) for name, query in version.queries.items()}

    def written_sinks(self) -> dict[str, Sink]:
        return {name: self.sinks[name] for name in self.version.queries} | ({LEDGER: self.ledger.sink} if self.ledger else {})

    def current_expectations(self) -> dict[str, Expectation]:
        """What each of the `written_sinks` must hold."""
        expectations = self.expectations(self.version, self.tables())
        for name, rows in self.foreign_rows.items():
            expectations[name] = replace(expectations[name], rows=expectations[name].rows + rows)
        return expectations | ({LEDGER: Expectation(self.ledger.expected_rows())} if self.ledger else {})

    def add_foreign_rows(self, name: str, keys: Iterable[int]) -> None:
        rows = [foreign_row(self.written_sinks()[name], key) for key in keys]
        if name == LEDGER:
            self.ledger.rows |= {row[0]: row[1:] for row in rows}
        else:
            self.foreign_rows[name] = Counter(rows)

    def may_need_confirmation(self) -> bool:
        """Whether a backfill to the latest version may have more dead letters than the job had, or deletes most rows of a sink."""
        if self.has_had_bad_value and self.version.has_dead_letters:
            return True

        sinks = self.written_sinks()
        return any(deletes_most_rows({tuple(row[:sinks[name].key_width]) for row in sinks[name].rows()},
                                     {row[:sinks[name].key_width] for row in expected.rows})
                   for name, expected in self.current_expectations().items())

    def stored_rows(self) -> dict[str, Counter[tuple]]:
        """Unlike an `Expectation`, this includes the values of the clock and of `UUID()`."""
        return {name: Counter(map(tuple, sink.rows())) for name, sink in self.written_sinks().items()}

    def check_rows_are_preserved(self, earlier: dict[str, Counter[tuple]]) -> None:
        current = self.stored_rows()
        for name, rows in earlier.items():
            lost, added = list(rows - current[name]), list(current[name] - rows)
            if lost or added:
                raise HistoryError("rows not preserved", f"{name} has lost {len(lost)} of {rows.total()} rows, {lost[:MAX_REPORTED_ROWS]}, "
                                                         f"and gained {len(added)}, {added[:MAX_REPORTED_ROWS]}")

    @contextlib.contextmanager
    def preserving_rows(self, changed_sink: str | None = None) -> Iterator[None]:
        """Checks that the enclosed commands alter no row of the other sinks. `settle` must precede this."""
        rows = {name: rows for name, rows in self.stored_rows().items() if name != changed_sink}
        yield
        if not self.job.has_ended():
            self.job.await_checkpoint()
        self.check_rows_are_preserved(rows)

    def chain_imbalance(self) -> HistoryError | None:
        chain = self.history.chain
        balances = self.cluster.query(chain.balance_query()) if chain and chain.dependents else []
        return HistoryError("inconsistent chain", f"counts and sums {balances}") if len(set(balances)) > 1 else None

    def check_chain(self) -> None:
        if imbalance := self.chain_imbalance():
            raise imbalance

    def letters(self) -> list[dict]:
        return [json.loads(line) for file in self.context.directory.glob("letters/[!._]*") for line in file.read_text().splitlines()]

    def problem(self, expectations: dict[str, Expectation]) -> HistoryError | None:
        letters = self.letters()
        if unexpected := [letter for letter in letters if not is_letter_of_bad_row(letter, self.history.hazard)]:
            raise HistoryError("unexpected dead letter", unexpected[:3])

        sinks = self.written_sinks()
        for name, expected in expectations.items():
            if difference := expected.sink_difference(sinks[name]):
                return HistoryError("wrong ledger" if name == LEDGER else "wrong sink", f"{name} has {difference}")
            if missing := expected.missing_letters(letters):
                return HistoryError("missing dead letter", f"{missing} of {name}, in {letters[:8]}")

        for text, max_count in self.malformed_records.items():
            count = sum(text in letter["row_data"] for letter in letters)
            if not 1 <= count <= max_count:
                return HistoryError("duplicate dead letter" if count else "missing dead letter", f"{count} for the record with {text}")
        return self.chain_imbalance()

    def verify(self, checkpoints: int = 1) -> None:
        """Waits until the sinks and dead letters are right at this many consecutive checkpoints."""
        self.flush_changes()
        expectations = self.current_expectations()
        matches = 0
        mismatches = 0
        while matches < checkpoints:
            self.cluster.pause(RECHECK_DELAY_S * (1 + mismatches))
            self.job.await_checkpoint()
            if problem := self.problem(expectations):
                matches = 0
                mismatches += 1
                if mismatches == CONVERGENCE_CHECKPOINTS:
                    raise problem
            else:
                matches += 1
        self.cluster.note("the sinks are right")

    def settle(self) -> None:
        """Waits until a checkpoint covers the right rows. Not even a restart then alters them, until the sources change."""
        self.verify(checkpoints=2)

    def extend_ledger(self) -> None:
        self.cluster.note(f"round {self.ledger.round} of the ledger")
        self.ledger.advance(self.version.label)
        self.settle()

    def slot_positions(self) -> dict[str, str]:
        query = f"SELECT slot_name, confirmed_flush_lsn::text FROM pg_replication_slots WHERE starts_with(slot_name, '{self.context.name}')"
        return dict(self.context.database.execute(query).fetchall())

    def drop_slots(self) -> None:
        until("the replication slots are released", lambda: len(self.unused_slots()) == len(self.slot_positions()))
        for name in self.unused_slots():
            self.context.database.execute(f"SELECT pg_drop_replication_slot('{name}')")

    def unused_slots(self) -> list[str]:
        query = f"SELECT slot_name FROM pg_replication_slots WHERE starts_with(slot_name, '{self.context.name}') AND NOT active"
        return [name for name, in self.context.database.execute(query)]

    def verify_end(self) -> None:
        self.settle()
        self.cluster.wait("the end of the other jobs", lambda: not self.job.other_live_jobs())
        try:
            self.cluster.wait("the release of replication slots", lambda: not self.unused_slots())
        except HistoryError as error:
            raise HistoryError("leaked replication slot", self.unused_slots()) from error

        # A stop writes whatever the job still withholds.
        self.job.stop()
        if problem := self.problem(self.current_expectations()):
            raise problem
        if panic := re.search(r"panicked at .*\n.*", self.cluster.log.read_text()):
            raise HistoryError("panic", panic[0])
