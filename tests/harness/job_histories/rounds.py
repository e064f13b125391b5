"""Runs the histories of some seeds into one kind of sink, continues after failures, and summarizes them."""

import contextlib
import difflib
import itertools
import queue
import random
import shutil
import tempfile
import traceback
import uuid
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from harness.checks import check
from harness.job_histories.events import Events
from harness.job_histories.guarded_events import GuardedEvents
from harness.job_histories.history import EVENT_WEIGHTS, MATERIALIZED_TABLE_EVENTS, History, HistoryError, draw_job_history, with_chain, with_ledger
from harness.job_histories.ledgers import LEDGER_TYPES
from harness.job_histories.outputs import JDBC, KAFKA, MATERIALIZED_TABLE, Output
from harness.job_histories.versions import CHANGE_WEIGHTS, UNBOUNDED
from harness.job_histories.workload import Workload
from harness.pipelines.context import Context
from harness.pipelines.pipeline import Pipeline
from harness.sampling import parse_seeds
from harness.servers.postgres import Postgres

psycopg = pytest.importorskip("psycopg")

PARAMETERS = {"events": ",".join(EVENT_WEIGHTS), "changes": ",".join(CHANGE_WEIGHTS), "ledgers": ",".join(LEDGER_TYPES), "chains": 0.1,
              "kills": 0.3, "concurrency": 12, "timeout": 180}
# The parameters that a seed's history depends on.
DRAWING_PARAMETERS = ("events", "changes", "ledgers", "chains", "kills")
# Each WAL sender decodes the changes of its whole server, so the cost of a server is quadratic in its histories.
HISTORIES_PER_POSTGRES = 6


@dataclass(frozen=True)
class Outcome:
    counts: Counter[str]
    # The category of the failure.
    failure: str | None = None


def configure(postgres: Postgres) -> None:
    """Requires passwords of the jobs' roles. A debug build computes SCRAM slowly, and the server is never killed."""
    Path(postgres.directory, "data/pg_hba.conf").write_text("host all postgres 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 md5\n")
    settings = ["password_encryption = md5", "fsync = off", "jit = off", "autovacuum = off"]
    with psycopg.connect(host="127.0.0.1", port=postgres.port, user="postgres", autocommit=True) as database:
        for setting in settings:
            database.execute(f"ALTER SYSTEM SET {setting}")
        database.execute("SELECT pg_reload_conf()")


def start_postgres(cleanup: contextlib.ExitStack) -> Postgres:
    postgres = Postgres(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="streamkeeper-test-")))
    cleanup.callback(postgres.stop)
    postgres.start()
    return postgres


def script_changes(scripts: list[str]) -> list[str]:
    """Returns the first script, and the changed lines of each later one."""
    lines = []
    for number, (old, new) in enumerate(itertools.pairwise(["", *scripts]), 1):
        changes = difflib.unified_diff(old.splitlines(), new.splitlines(), n=0)
        lines += [f"v{number}.sql:", *(line for line in changes if not line.startswith(("---", "+++", "@@")))]
    return lines


@dataclass(frozen=True)
class Round:
    # `binary`, `seeds` and the values of `PARAMETERS`.
    args: SimpleNamespace
    directory: str
    postgres: Postgres
    output: Output
    server: Any = None

    def check(self) -> None:
        outcomes = self.run_all(parse_seeds(self.args.seeds))
        counts = sum((outcome.counts for outcome in outcomes.values()), Counter())
        failures = defaultdict(list)
        for seed, outcome in outcomes.items():
            if outcome.failure:
                failures[outcome.failure].append(str(seed))

        summary = "\n".join([f"{self.output.sink_type.label}: {sum(map(len, failures.values()))} of {len(outcomes)} histories failed",
                             *(f"  {category}: seeds={','.join(seeds)}" for category, seeds in sorted(failures.items()))])
        print("\n" + "; ".join(f"{what}: {count}" for what, count in sorted(counts.items())) + "\n" + summary, flush=True)
        check(not failures, summary)

    def run_all(self, seeds: list[int]) -> dict[int, Outcome]:
        concurrency = min(self.args.concurrency, len(seeds))
        permits: queue.SimpleQueue[Postgres] = queue.SimpleQueue()

        def run_with_permit(seed: int) -> Outcome:
            postgres = permits.get()
            try:
                return self.run(seed, postgres)
            finally:
                permits.put(postgres)

        with contextlib.ExitStack() as cleanup:
            for index in range(concurrency):
                if index % HISTORIES_PER_POSTGRES == 0:
                    postgres = start_postgres(cleanup) if index else self.postgres
                    configure(postgres)
                permits.put(postgres)

            with ThreadPoolExecutor(concurrency) as pool:
                return dict(zip(seeds, pool.map(run_with_permit, seeds), strict=True))

    def draw(self, seed: int) -> History:
        """The main round, into JDBC, also draws chains of materialized tables."""
        is_chain = self.output is JDBC and random.Random(f"output {seed}").random() < self.args.chains
        output = MATERIALIZED_TABLE if is_chain else self.output

        kinds = [kind for kind in self.args.events.split(",") if kind != "outage" or output.address_option]
        if output.is_materialized:
            kinds = [kind for kind in kinds if kind in MATERIALIZED_TABLE_EVENTS]
        history = draw_job_history(seed, kinds or ["change"], output.hazards(), output is KAFKA, self.args.kills)
        return with_chain(history, min_length=int(is_chain)) if output.is_materialized else with_ledger(history, self.args.ledgers.split(","))

    def run(self, seed: int, postgres: Postgres) -> Outcome:
        history = self.draw(seed)
        name = f"seed{seed}_{uuid.uuid4().hex[:6]}"
        directory = Path(self.directory, name)
        directory.mkdir()

        events = None
        try:
            with contextlib.ExitStack() as cleanup:
                database = psycopg.connect(host="127.0.0.1", port=postgres.port, user="postgres", autocommit=True, client_encoding="UTF8")
                cleanup.enter_context(database)
                sources = Pipeline(history.tables, [], "", [], [], [], history.parallelism, history.settings, UNBOUNDED)
                context = Context(sources, name, random.Random(f"options {seed}"), self.args.binary, directory, cleanup, postgres, database, self.server)
                output = MATERIALIZED_TABLE if history.chain else self.output
                events = GuardedEvents(Workload(context, history, output, self.args.timeout), self.args.changes.split(","))
                events.run()
        except HistoryError as error:
            self.report(history, directory, events, str(error))
            return Outcome(events.counts, error.category)
        except (Exception, pytest.fail.Exception) as error:  # noqa: BLE001  it fails the round, after the other seeds have run
            self.report(history, directory, events, traceback.format_exc())
            return Outcome(Counter(), type(error).__name__)

        shutil.rmtree(directory)
        return Outcome(events.counts)

    def report(self, history: History, directory: Path, events: Events | None, problem: str) -> None:
        values = vars(self.args)
        overrides = "".join(f" --param {name}={values[name]}" for name in DRAWING_PARAMETERS if values[name] != PARAMETERS[name])
        lines = [f"\nseed {history.seed}: {problem}",
                 f"pytest tests/cluster/test_job_histories.py -k {self.output.sink_type.label} --param seeds={history.seed}{overrides}",
                 f"files and logs: {directory}"]
        if events:
            lines += [*events.cluster.journal, *script_changes(events.workload.scripts)]

        report = "\n".join(lines)
        (directory / "report.txt").write_text(report + "\n")
        print(report, flush=True)
