"""All Nexmark queries as they would be deployed: from Kafka to Kafka, exactly-once, on two TaskManagers, beside Flink."""

from __future__ import annotations

import dataclasses
import itertools
import json
import math
import re
import shutil
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from benches.measure import cpu_time, peak_kib

from . import changelog, markdown, nexmark
from .engines import DEFAULT_LIMIT_S, DISCARD, Engine, Flink, run_process, set_statements, start_flink
from .inputs import Query, create_tables, csv_options, nexmark_queries
from .kafka import SINK_OPTIONS, Topics, start_broker
from .results import Comparison, Part, Usage
from .settings import Settings, require

if TYPE_CHECKING:
    from harness.kafka import Broker

BIDS = 3_000_000
PARALLELISM = 4
TASK_MANAGERS = 2
SLOTS = PARALLELISM // TASK_MANAGERS
MANAGED_MEMORY = "2g"
# These lengths of `extra` give Nexmark's average sizes: 100 bytes for a bid, 500 for an auction and 200 for a person.
EXTRA_BYTES = {"bid": 68, "auction": 392, "person": 136}
# The primary keys of the updating results.
KEYS = {"q4": "id", "q9": "id", "q15": "`day`", "q16": "channel, `day`", "q17": "auction, `day`", "q18": "auction, bidder", "q19": "auction, rank_number"}
# In these rankings, the order of arrival decides among tied rows, so only the key and the sort column are defined.
DEFINED_COLUMNS = {"q18": ("auction", "bidder", "dateTime"), "q19": ("auction", "rank_number", "price")}
BACKEND = "state.backend.type"
FLINK_CLUSTER = {
    "minicluster.number-of-taskmanagers": str(TASK_MANAGERS),
    "taskmanager.numberOfTaskSlots": str(SLOTS),
    "taskmanager.memory.managed.size": MANAGED_MEMORY,
    "taskmanager.memory.network.min": "256m",
    "taskmanager.memory.network.max": "256m",
    "execution.checkpointing.incremental": "true",
} | dict.fromkeys(["taskmanager.host", "taskmanager.bind-host", "jobmanager.bind-host", "rest.bind-address"], "127.0.0.1")


class StreamkeeperCluster:
    """Runs each script on a new cluster. The usage is that of all its processes, the keeper and the client included."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings

    def run(self, script: str, output: Path = DISCARD, limit_s: int = DEFAULT_LIMIT_S) -> Usage:
        from processes import Cluster

        binary = str(self.settings.binary)
        with tempfile.TemporaryDirectory(dir=self.settings.directory) as directory:
            cluster = Cluster(binary, f"keeper:{binary}", directory, job_managers=1, task_managers=TASK_MANAGERS, slots=SLOTS, session_ms=10_000,
                              keys=[f"taskmanager.memory.managed.size={MANAGED_MEMORY}"])
            try:
                cluster.start_all()
                cluster.until("the TaskManagers", lambda: (cluster.ask("/overview") or {}).get("taskmanagers") == TASK_MANAGERS)
                pids = [process.pid for process in cluster.running.values()]
                startup_s = sum(cpu_time(pid).own_s for pid in pids)

                command = ["timeout", str(limit_s), binary, "run", "-m", f"127.0.0.1:{cluster.rest['jm0']}", "-e", script]
                client, _ = run_process(command, output, limit_s)
                if client.error:
                    return client
                cpu_s = client.cpu_s + sum(cpu_time(pid).own_s for pid in pids) - startup_s
                return Usage(round(cpu_s, 4), round(sum(map(peak_kib, pids)) / 1024))
            finally:
                cluster.stop_all()


def variants(engine: Engine, query: Query) -> dict[str, dict[str, str]]:
    """The configurations of which the fastest counts, by name."""
    if not isinstance(engine, Flink):
        # This is Streamkeeper's default: state spills when it exceeds the managed memory.
        return {"": {BACKEND: "rocksdb"}}

    backends = {"heap": FLINK_CLUSTER | {BACKEND: "hashmap"}, "RocksDB": FLINK_CLUSTER | {BACKEND: "rocksdb"}}
    if "DISTINCT" not in query.statements:
        return backends
    # The likely winner comes first, because it limits the time of the others.
    return {f"{name} without split distinct": keys | {nexmark.SPLIT_DISTINCT: "false"} for name, keys in backends.items()} | backends


def trial_limit_s(earlier: list[Usage]) -> int:
    """The time after which a variant has lost. A job keeps at least one core busy."""
    return min([DEFAULT_LIMIT_S, *(math.ceil(usage.cpu_s) + nexmark.STARTUP_ALLOWANCE_S for usage in earlier if not usage.error and not usage.timed_out)])


class Jobs:
    def __init__(self, settings: Settings, broker: Broker) -> None:
        self.settings = settings
        self.broker = broker
        self.topics = Topics(settings, broker, PARALLELISM, EXTRA_BYTES)
        self.outputs = (f"output-{number}" for number in itertools.count())

    @contextmanager
    def new_output(self) -> Iterator[str]:
        """The name of a topic, and of a directory for files and checkpoints. Both are deleted afterwards."""
        name = next(self.outputs)
        self.broker.create(name, partitions=PARALLELISM)
        yield name
        self.broker.remake(name)
        shutil.rmtree(self.settings.directory / name, ignore_errors=True)

    def insert(self, query: Query, topic: str) -> str:
        delivery = f"{SINK_OPTIONS}, 'sink.transactional-id-prefix' = '{topic}'"
        if query.name not in KEYS:
            return query.into(f"{self.topics.options(topic)}, {delivery}")
        statements = query.into(f"{self.topics.upsert_options(topic)}, {delivery}")
        return re.sub(r"\)\s+WITH \(", f", PRIMARY KEY ({KEYS[query.name]}) NOT ENFORCED) WITH (", statements, count=1)

    def run(self, engine: Engine, query: Query, bids: int, keys: dict[str, str], output: str, limit_s: int = DEFAULT_LIMIT_S) -> Usage:
        directory = self.settings.directory / output
        checkpoints = {"execution.checkpointing.interval": "10s", "execution.checkpointing.dir": (directory / "checkpoints").as_uri()}
        script = set_statements(keys | checkpoints | {"parallelism.default": str(PARALLELISM)})
        script += create_tables({table: self.topics.source(table, bids) for table in query.tables})
        insert = self.insert(query, output).replace("${output}", csv_options(directory / "files"))
        return engine.run(script + insert.replace("${side_input}", nexmark.side_input(self.settings, engine)), limit_s=limit_s)

    def final_rows(self, engine: Engine, query: Query) -> changelog.Rows | None:
        """None if the engine cannot run the query."""
        bids = min(nexmark.CHECKED_BIDS, self.settings.scaled(BIDS))
        with self.new_output() as output:
            if self.run(engine, query, bids, next(iter(variants(engine, query).values())), output).error:
                return None
            if query.name == nexmark.FILE_QUERY:
                return changelog.committed_rows(self.settings.directory / output / "files")
            messages = self.broker.read(output)

        if query.name in KEYS:
            messages = {message.key(): message for message in messages}.values()
        # Flink writes a decimal without trailing zeros, which can make it an integer.
        rows = [json.loads(message.value(), parse_int=float) for message in messages if message.value() is not None]
        return Counter(str([row[name] for name in DEFINED_COLUMNS.get(query.name, row)]) for row in rows)

    def usage(self, engine: Engine, query: Query, bids: int) -> Usage:
        """The median usage of the variant whose first run was the fastest, without planning and startup."""
        configurations = variants(engine, query)

        def run(name: str, size: int, limit_s: int = DEFAULT_LIMIT_S) -> Usage:
            with self.new_output() as output:
                return dataclasses.replace(self.run(engine, query, size, configurations[name], output, limit_s), tuning=name)

        trials: list[Usage] = []
        for name in configurations:
            if isinstance(engine, Flink):
                run(name, bids // nexmark.WARM_UP_DIVISOR)
            trials.append(run(name, bids, trial_limit_s(trials)))

        best = nexmark.fastest(trials)
        if best.error or best.timed_out:
            return best
        empty = run(best.tuning, 0)
        usages = [best, *(run(best.tuning, bids) for _ in range(self.settings.runs - 1))]
        if failed := [usage for usage in usages if usage.error or usage.timed_out]:
            return failed[0]
        return sorted(usages, key=lambda usage: usage.cpu_s)[len(usages) // 2].minus(empty)


def measure(settings: Settings, report: Callable[[Comparison], None]) -> str:
    queries = [query for query in nexmark_queries().values() if settings.selects(query.name)]
    jar = max((require("kafka-jar") / "connector-jars/kafka").glob("*.jar"))
    with start_broker(settings) as broker, start_flink(settings, jar) as flink:
        jobs = Jobs(settings, broker)
        ours = StreamkeeperCluster(settings)
        # All checks come first, since they also warm up the JVM.
        checks = [nexmark.verdict(query, jobs.final_rows(ours, query), jobs.final_rows(flink, query)) for query in queries]
        for query, check in zip(queries, checks, strict=True):
            bids = nexmark.bid_count(settings, query, BIDS)
            report(Comparison(query.name, query.rows(bids), jobs.usage(ours, query, bids), jobs.usage(flink, query, bids), check))
        return flink.version


def describe(part: Part) -> list[str]:
    exceptions = [f"{row.theirs.tuning} for {row.query}" for row in part.comparisons if row.ratio and row.theirs and row.theirs.tuning != "heap"]
    return [
        markdown.paragraph(f"""Streamkeeper and {part.other_engine} read Nexmark's events as JSON from Kafka, and write JSON in transactions, at
            parallelism {PARALLELISM} on {TASK_MANAGERS} TaskManagers, with a checkpoint every 10 s. {markdown.ratio_summary(part)}"""),
        markdown.flink_table(part),
        markdown.bullets(
            f"""The configuration, warm-up and CPU times are as in Nexmark on files, but the events have Nexmark's own sizes. Each topic has
            {PARALLELISM} partitions, without compression. Updating results go to `upsert-kafka`, and q10 writes files.""",
            f"""Flink ran with its state on the heap and in RocksDB, and the faster was repeated: {", ".join([*exceptions, "otherwise the heap"])}.
            Its TaskManagers share one JVM, and exchange rows over TCP.""",
            "Streamkeeper's CPU time and memory are sums over all its processes, with the keeper. The broker is not counted.",
            "Both engines checkpoint at the end of the input. In a run of less than 10 s, that is the only checkpoint.",
            "The results are those that a `read_committed` consumer sees. Tied rows of q18 and q19 count as equal.",
            *markdown.failures(part),
        ),
    ]
