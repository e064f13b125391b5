"""All Nexmark queries as they would be deployed, on a backlog: from Kafka to Kafka, exactly-once, on two TaskManagers, beside Flink."""

from __future__ import annotations

import dataclasses
import itertools
import json
import math
import re
import shutil
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from benches.measure import written_bytes

from . import changelog, markdown, nexmark
from .deployment import PARALLELISM, TASK_MANAGERS, ClusterEngine, Job, StreamkeeperCluster, submit
from .engines import DEFAULT_LIMIT_S, Flink, set_statements, start_flink
from .inputs import EXTRA_BYTES, Query, create_tables, csv_options, nexmark_queries
from .kafka import SINK_OPTIONS, Topics, connector_jar, start_broker
from .results import Comparison, Part, Usage
from .settings import Settings

if TYPE_CHECKING:
    from confluent_kafka import Message

    from harness.servers.kafka import Broker

# The short run reads this many bids, and the long run `LONG_RUN_FACTOR` times as many. Their difference counts.
BIDS = 1_000_000
LONG_RUN_FACTOR = 3
# A checkpoint is triggered at this fraction of each `BIDS` bids. It is early, so that the last one completes before the job ends.
CHECKPOINT_POSITION = 0.25
# A run is repeated if it has ended before its checkpoints.
MAX_ATTEMPTS = 3
PROGRESS_INTERVAL_S = 0.01
# The timer's interval is longer than a run.
CHECKPOINT_INTERVAL = "9 min"
SOURCE_OPTIONS = "'properties.max.poll.records' = '8192'"
# The primary keys of the updating results.
KEYS = {"q4": "id", "q9": "id", "q15": "`day`", "q16": "channel, `day`", "q17": "auction, `day`", "q18": "auction, bidder", "q19": "auction, rank_number"}
# In these rankings, the order of arrival decides among tied rows, so only the key and the sort column are defined.
DEFINED_COLUMNS = {"q18": ("auction", "bidder", "dateTime"), "q19": ("auction", "rank_number", "price")}
BACKEND = "state.backend.type"


def variants(engine: ClusterEngine, query: Query) -> dict[str, dict[str, str]]:
    """The configurations of which the fastest counts, by name. The likely winner comes first."""
    if not isinstance(engine, Flink):
        # This is Streamkeeper's default: state spills when it exceeds the managed memory.
        return {"": {BACKEND: "rocksdb"}}

    backends = {"heap": {BACKEND: "hashmap"}, "RocksDB": {BACKEND: "rocksdb", "execution.checkpointing.incremental": "true"}}
    if "DISTINCT" not in query.statements:
        return backends
    return {f"{name} without split distinct": keys | {nexmark.SPLIT_DISTINCT: "false"} for name, keys in backends.items()} | backends


def trial_limit_s(earlier: list[Usage]) -> int:
    """The time after which a variant has lost. A job keeps at least one core busy."""
    return min([DEFAULT_LIMIT_S, *(math.ceil(usage.cpu_s) + nexmark.STARTUP_ALLOWANCE_S for usage in earlier if not usage.error and not usage.timed_out)])


def insert(topics: Topics, query: Query, topic: str, sink_options: list[str]) -> str:
    if query.name not in KEYS:
        return query.into(", ".join([topics.options(topic), *sink_options]))
    statements = query.into(", ".join([topics.upsert_options(topic), *sink_options]))
    return re.sub(r"\)\s+WITH \(", f", PRIMARY KEY ({KEYS[query.name]}) NOT ENFORCED) WITH (", statements, count=1)


def exactly_once_script(settings: Settings, topics: Topics, query: Query, keys: dict[str, str], sources: dict[str, str], output: str) -> str:
    """`output` names the sink's topic, and a directory for checkpoints."""
    keys = keys | {"parallelism.default": str(PARALLELISM), "execution.checkpointing.dir": (settings.directory / output / "checkpoints").as_uri()}
    tables = create_tables({table: f"{options}, {SOURCE_OPTIONS}" for table, options in sources.items()})
    return set_statements(keys) + tables + insert(topics, query, output, [SINK_OPTIONS, f"'sink.transactional-id-prefix' = '{output}'"])


def final_rows(query: Query, messages: Iterable[Message]) -> changelog.Rows:
    if query.name in KEYS:
        messages = {message.key(): message for message in messages}.values()
    # Flink writes a decimal without trailing zeros, which can make it an integer.
    rows = (json.loads(message.value(), parse_int=float) for message in messages if message.value() is not None)
    return Counter(str([row[name] for name in DEFINED_COLUMNS.get(query.name, row)]) for row in rows)


def take_checkpoints(job: Job, count: int, progress: Callable[[], float]) -> int:
    """Triggers checkpoints at equal distances in the input, of which `progress` is the fraction read. Returns how many completed."""
    completed = 0
    for number in range(count):
        while not job.outcome.done() and progress() < (number + CHECKPOINT_POSITION) / count:
            time.sleep(PROGRESS_INTERVAL_S)
        # Flink rejects the trigger until all tasks run.
        while not job.outcome.done():
            if job.checkpoint():
                completed += 1
                break
            time.sleep(PROGRESS_INTERVAL_S)
    return completed


class Jobs:
    def __init__(self, settings: Settings, broker: Broker, compression: str) -> None:
        self.settings = settings
        self.broker = broker
        self.topics = Topics(settings, broker, PARALLELISM, EXTRA_BYTES, compression)
        self.outputs = (f"output-{number}" for number in itertools.count())

    @contextmanager
    def new_output(self) -> Iterator[str]:
        """The name of a topic, and of a directory for files and checkpoints. Both are deleted afterwards."""
        name = next(self.outputs)
        self.broker.create(name, partitions=PARALLELISM)
        yield name
        self.broker.remake(name)
        shutil.rmtree(self.settings.directory / name, ignore_errors=True)

    def script(self, engine: ClusterEngine, query: Query, bids: int, keys: dict[str, str], output: str) -> str:
        keys = keys | {"execution.checkpointing.interval": CHECKPOINT_INTERVAL}
        if isinstance(engine, Flink):
            # Flink's first checkpoint comes at a random time between the pause and the interval.
            keys["execution.checkpointing.min-pause"] = CHECKPOINT_INTERVAL
        sources = {table: self.topics.source(table, bids) for table in query.tables}
        script = exactly_once_script(self.settings, self.topics, query, keys, sources, output)
        script = script.replace("${output}", csv_options(self.settings.directory / output / "files"))
        return script.replace("${side_input}", nexmark.side_input(self.settings, isinstance(engine, Flink)))

    def progress_meter(self, query: Query, bids: int, output: str) -> Callable[[], float]:
        """Measures the fraction of the input that a job has fetched, at no cost to its engine.

        Nearly all that the broker writes is either a response to a fetch, or the log of the output topic.
        """
        total = sum(self.topics.stored_bytes(self.topics.input_topic(table, bids)) for table in query.tables)
        before = written_bytes(self.broker.process.pid)
        return lambda: (written_bytes(self.broker.process.pid) - before - self.topics.stored_bytes(output)) / total

    def run(self, engine: ClusterEngine, query: Query, bids: int, keys: dict[str, str], output: str, checkpoints: int, limit_s: int) -> Usage:
        script = self.script(engine, query, bids, keys, output)
        progress = self.progress_meter(query, bids, output)
        with submit(engine, script, limit_s) as job:
            completed = take_checkpoints(job, checkpoints, progress)
            return dataclasses.replace(job.outcome.result(), checkpoints=completed)

    def checked_rows(self, engine: ClusterEngine, query: Query) -> changelog.Rows | None:
        """None if the engine cannot run the query."""
        bids = min(nexmark.CHECKED_BIDS, self.settings.scaled(BIDS))
        with self.new_output() as output:
            if self.run(engine, query, bids, next(iter(variants(engine, query).values())), output, 0, DEFAULT_LIMIT_S).error:
                return None
            if query.name == nexmark.FILE_QUERY:
                return changelog.committed_rows(self.settings.directory / output / "files")
            return final_rows(query, self.broker.read(output))

    def usage(self, engine: ClusterEngine, query: Query, bids: int) -> Usage:
        """The median difference between a long and a short run, in the variant whose first long run was the fastest."""
        configurations = variants(engine, query)

        def run(name: str, factor: int, limit_s: int = DEFAULT_LIMIT_S) -> Usage:
            # A scaled-down run can be too short for its checkpoints.
            for _ in range(MAX_ATTEMPTS if self.settings.scale >= 1 else 1):
                with self.new_output() as output:
                    usage = self.run(engine, query, bids * factor, configurations[name], output, factor, limit_s)
                if usage.error or usage.timed_out or usage.checkpoints == factor:
                    break
            return dataclasses.replace(usage, tuning=name)

        trials: list[Usage] = []
        for name in list(configurations)[: None if self.settings.runs > 1 else 1]:
            if isinstance(engine, Flink):
                run(name, 1)
            trials.append(run(name, LONG_RUN_FACTOR, trial_limit_s(trials)))

        best = nexmark.fastest(trials)
        differences = []
        for number in range(self.settings.runs):
            long = run(best.tuning, LONG_RUN_FACTOR) if number else best
            if long.error or long.timed_out:
                return long
            short = run(best.tuning, 1)
            if short.error or short.timed_out:
                return short
            differences.append(long.minus(short))
        return sorted(differences, key=lambda usage: usage.cpu_s)[len(differences) // 2]


def measure(settings: Settings, report: Callable[[Comparison], None], names: Collection[str] = (), compression: str = "") -> str:
    queries = [query for name, query in nexmark_queries().items() if settings.selects(name) and (not names or name in names)]
    with start_broker(settings) as broker, start_flink(settings, connector_jar()) as flink:
        jobs = Jobs(settings, broker, compression)
        ours = StreamkeeperCluster(settings)
        # All checks come first, since they also warm up the JVM.
        checks = [nexmark.verdict(query, jobs.checked_rows(ours, query), jobs.checked_rows(flink, query)) for query in queries]
        for query, check in zip(queries, checks, strict=True):
            bids = nexmark.bid_count(settings, query, BIDS)
            rows = query.rows(bids * LONG_RUN_FACTOR) - query.rows(bids)
            report(Comparison(query.name, rows, jobs.usage(ours, query, bids), jobs.usage(flink, query, bids), check))
        return flink.version


def checkpoint_mismatches(part: Part) -> list[str]:
    """A sentence for each query whose measured difference lacks the intended number of checkpoints on either engine."""
    return [
        f"The times of {row.query} include {row.ours.checkpoints} of Streamkeeper's checkpoints and {row.theirs.checkpoints} of Flink's."
        for row in part.comparisons
        if row.ratio and row.theirs and {row.ours.checkpoints, row.theirs.checkpoints} - {None, LONG_RUN_FACTOR - 1}
    ]


def method(part: Part) -> list[str]:
    if all(row.ours.checkpoints is None for row in part.comparisons):
        return ["""These figures predate the method above. They are from whole runs, minus a run on empty input, with Flink's default
            `max.poll.records`. The checkpoint interval was 10 s, so a shorter run had only its final checkpoint."""]
    return checkpoint_mismatches(part)


def describe(part: Part) -> list[str]:
    exceptions = [f"{row.theirs.tuning} for {row.query}" for row in part.comparisons if row.ratio and row.theirs and row.theirs.tuning != "heap"]
    backends = "Each time is from a single run, and Flink ran only with its state on the heap."
    if part.environment.runs > 1:
        backends = f"Flink ran with its state on the heap and in RocksDB, and the faster was repeated: {', '.join([*exceptions, 'otherwise the heap'])}."
    return [
        markdown.paragraph(f"""Streamkeeper and {part.other_engine} read Nexmark's events as JSON from Kafka, and write JSON in transactions, at
            parallelism {PARALLELISM} on {TASK_MANAGERS} TaskManagers. {markdown.ratio_summary(part)} {markdown.build_note(part)}"""),
        markdown.flink_table(part),
        markdown.bullets(*method(part), backends, *markdown.failures(part)),
    ]
