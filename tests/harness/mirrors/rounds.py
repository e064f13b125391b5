"""Runs the mirrors of some seeds from one server, continues after failures, and summarizes them."""

import contextlib
import random
import shutil
import traceback
import uuid
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from harness.checks import check
from harness.job_histories.cluster import Cluster
from harness.job_histories.history import HistoryError
from harness.job_histories.rounds import Outcome
from harness.mirrors import circumstances
from harness.mirrors.circumstances import Circumstances, draw_circumstances
from harness.mirrors.databases import IcebergDatabase, Target, create_database
from harness.mirrors.replication import can_fail_over, start_pair
from harness.mirrors.scenario import EVENT_WEIGHTS, Scenario
from harness.sampling import parse_seeds
from harness.servers.binlog_server import BinlogServer
from harness.servers.postgres import Postgres

PARAMETERS = {"events": ",".join(EVENT_WEIGHTS), "targets": "kafka,iceberg,other,same,same", "foreign_keys": 0.4, "kills": 0.3, "burst": 0,
              "circumstances": ",".join(circumstances.NAMES), "share": 0.3, "concurrency": 4, "timeout": 180}


@dataclass(frozen=True)
class Round:
    # `binary`, `seeds` and the values of `PARAMETERS`.
    args: SimpleNamespace
    directory: str
    source: Postgres | BinlogServer
    # A target is on the source's server, on this server of the other dialect, in Iceberg, or on the broker.
    other: Postgres | BinlogServer
    # Starts the broker on first use.
    broker: Callable[[], Any]

    def check(self) -> None:
        seeds = parse_seeds(self.args.seeds)
        with ThreadPoolExecutor(self.args.concurrency) as pool:
            outcomes = dict(zip(seeds, pool.map(self.run, seeds), strict=True))

        counts = sum((outcome.counts for outcome in outcomes.values()), Counter())
        print("\n" + "; ".join(f"{what}: {count}" for what, count in sorted(counts.items())), flush=True)
        failures = {seed: outcome.failure for seed, outcome in outcomes.items() if outcome.failure}
        check(not failures, f"{len(failures)} of {len(seeds)} mirrors failed; repeat one with --param seeds=N: {failures}")

    def create_target(self, kind: str, name: str, rng: random.Random, cleanup: contextlib.ExitStack) -> Target:
        if kind == "iceberg":
            return IcebergDatabase(self.args.binary, Path(self.directory, name, "lake"), "copy")
        if kind == "kafka":
            # Imported here, because the other targets do not need librdkafka.
            from harness.mirrors.topics import KafkaTopics

            return KafkaTopics(self.broker(), name, rng, cleanup)
        return create_database(self.source if kind == "same" else self.other, f"{name}_copy", cleanup)

    def draw_circumstances(self, seed: int, target_kind: str) -> Circumstances:
        impossible = set() if target_kind == "same" else {"native_types", "restored_target"}
        if not can_fail_over(self.source):
            impossible.add("switchover")
        possible = [name for name in self.args.circumstances.split(",") if name and name not in impossible]
        return draw_circumstances(seed, possible, self.args.share)

    def run(self, seed: int) -> Outcome:
        rng = random.Random(f"deployment {seed}")
        target_kind = rng.choice(self.args.targets.split(","))
        roles = ["keeper", "jobmanager", "taskmanager"] if rng.random() < 0.2 else ["standalone"]
        drawn = self.draw_circumstances(seed, target_kind)
        name = f"seed{seed}_{uuid.uuid4().hex[:6]}"
        directory = Path(self.directory, name)
        directory.mkdir()

        journal = []
        try:
            with contextlib.ExitStack() as cleanup:
                pair = start_pair(self.source, "switchover" in drawn, cleanup) if "replica" in drawn or "switchover" in drawn else None
                server, readable = (pair.primary, pair.readable) if pair else (self.source, self.source)
                source = create_database(server, name, cleanup, drawn.encoding, readable.port)
                target = self.create_target(target_kind, name, rng, cleanup)
                context = SimpleNamespace(binary=self.args.binary, directory=directory, cleanup=cleanup)
                with contextlib.closing(Cluster(context, roles, self.args.timeout, lambda: None)) as cluster:
                    journal = cluster.journal
                    scenario = Scenario(seed, cluster, source, target, self.args.foreign_keys, drawn, pair)
                    scenario.run(self.args.events.split(","), self.args.kills, self.args.burst)
        except (Exception, pytest.fail.Exception) as error:  # noqa: BLE001  it fails the round, after the other seeds have run
            is_violation = isinstance(error, HistoryError)
            report = "\n".join([f"\nseed {seed}: {error if is_violation else traceback.format_exc()}", f"files and logs: {directory}",
                                f"into {target_kind}, with {drawn}", *journal])
            (directory / "report.txt").write_text(report + "\n")
            print(report, flush=True)
            return Outcome(Counter(), error.category if is_violation else type(error).__name__)

        shutil.rmtree(directory)
        print(f"seed {seed} passed, into {target.kind}, with {sorted(drawn.names)}", flush=True)
        return Outcome(scenario.counts)
