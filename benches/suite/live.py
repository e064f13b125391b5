"""Nexmark queries on live streams at fixed rates, from Kafka to Kafka, beside Flink. Both engines read the same topics at the same time."""

from __future__ import annotations

import dataclasses
import itertools
import json
import shutil
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

from . import changelog, markdown, production
from .deployment import PARALLELISM, TASK_MANAGERS, ClusterEngine, Job, JobError, StreamkeeperCluster, peak_mib, submit
from .engines import DEFAULT_LIMIT_S, Flink, sql_settings, start_flink
from .feed import TICK_S, Feed
from .inputs import Query, create_tables, nexmark_queries
from .kafka import Topics, connector_jar, start_broker
from .results import LAGGING, SAME, Comparison, Part, Usage
from .settings import Settings

if TYPE_CHECKING:
    from confluent_kafka import Message

    from harness.servers.kafka import Broker

QUERIES = ["q0", "q3", "q5", "q7", "q16", "q18", "q20"]
WINDOW_QUERIES = {"q5", "q7"}
EXACTLY_ONCE, IMMEDIATE = "exactly-once", "immediate"
MODES = [EXACTLY_ONCE, IMMEDIATE]
# This is Flink's default. Streamkeeper's appending sinks would otherwise wait for checkpoints.
IMMEDIATE_SINK = "'sink.delivery-guarantee' = 'at-least-once'"
# The first rate is also that of the warm-up.
RATES = [10_000, 1000]
# The checkpoint interval, which is also the size of the windows of q5 and q7.
INTERVAL_S = 10
WATERMARK_DELAY_S = 4
# A job has kept up if no result was later than this. An exactly-once sink may also hold a result until the next checkpoint.
MAX_LAG_S = 3
MAX_FEED_DELAY_S = 0.2
# This query warms up Flink's JVM, since it has a shuffle, state and a keyed sink.
WARM_UP_QUERY = "q18"
FLINK_HEAP_MIB = 4096
# Enough to reach each partition of each table.
FINAL_ROWS = 200
COMPARISON_ATTEMPTS = 3


class Span(NamedTuple):
    """The time in which a rate was measured, and what Streamkeeper and Flink used in it."""

    rate: int
    start: float
    end: float
    usages: list[Usage]


def label(query: str, mode: str, rate: int) -> str:
    return f"{query}/{mode}/{rate}"


def possible_at(query: str, row: dict[str, Any], feed: Feed) -> float:
    """When the last input row that a result needs was sent. For a window, that row advances the watermark past its end."""
    match query:
        case "q3":
            return feed.sent_at["auction", str(row["id"])][0]
        case "q5":
            return feed.clock_time(row["endtime"]) + WATERMARK_DELAY_S
        case "q7":
            event_time = row["dateTime"]
            return feed.clock_time(f"{event_time[:18]}0") + INTERVAL_S + WATERMARK_DELAY_S
        case "q16":
            return feed.sent_at["bid", row["channel"]][row["total_bids"] - 1]
        case "q20":
            return max(feed.clock_time(row["bid_dateTime"]), feed.clock_time(row["auction_dateTime"]))
        case _:
            return feed.clock_time(row["dateTime"])


def result_times(query: str, messages: list[Message], feed: Feed) -> list[tuple[float, float]]:
    """For each result, when it became possible and when the broker appended it."""
    values = ((message.value(), message.timestamp()[1]) for message in messages)
    return [(possible_at(query, json.loads(value), feed), appended_ms / 1000) for value, appended_ms in values if value is not None]


def with_latencies(usage: Usage, query: str, mode: str, latencies: list[float]) -> Usage:
    """Adds the latencies of a span's results, and an error if the job has not kept up."""
    if not latencies:
        return dataclasses.replace(usage, error="it wrote no results")
    if max(latencies) > MAX_LAG_S + (INTERVAL_S if mode == EXACTLY_ONCE else 0):
        return dataclasses.replace(usage, error=f"it lagged by {max(latencies):.1f} s")
    if mode == EXACTLY_ONCE or query in WINDOW_QUERIES:
        return usage
    ordered = sorted(latencies)
    return dataclasses.replace(usage, latency_s=round(statistics.median(ordered), 4), p99_latency_s=round(ordered[len(ordered) * 99 // 100], 4))


class LiveJobs:
    def __init__(self, settings: Settings, broker: Broker) -> None:
        self.settings = settings
        self.broker = broker
        self.topics = Topics(settings, broker)
        self.names = (f"live-{number}" for number in itertools.count())
        # The duration of the warm-up, and of each measurement.
        self.span_s = INTERVAL_S * max(round(settings.runs * settings.scale), 1)

    def new_feed(self, query: Query) -> Feed:
        max_rows = (2 * self.span_s + INTERVAL_S) * sum(RATES) + FINAL_ROWS
        return Feed(self.settings, self.broker, query, next(self.names), max_rows)

    def script(self, engine: ClusterEngine, query: Query, mode: str, feed: Feed, output: str) -> str:
        sources = {table: f"{self.topics.options(topic)}, 'scan.startup.mode' = 'earliest-offset'" for table, topic in feed.topics.items()}
        if mode == IMMEDIATE:
            keys = {"parallelism.default": str(PARALLELISM), "restart-strategy.type": "none"}
            return sql_settings(keys) + create_tables(sources) + production.insert(self.topics, query, output, [IMMEDIATE_SINK])

        keys = next(iter(production.variants(engine, query).values())) | {"execution.checkpointing.interval": f"{INTERVAL_S}s"}
        return production.exactly_once_script(self.settings, self.topics, query, keys, sources, output)

    @contextmanager
    def running(self, engines: list[ClusterEngine], query: Query, mode: str, feed: Feed) -> Iterator[dict[str, Job]]:
        """Starts the query on each engine. Returns the jobs by their output topics."""
        outputs = [next(self.names) for _ in engines]
        self.broker.create(*outputs, partitions=PARALLELISM, **{"message.timestamp.type": "LogAppendTime"})
        with ExitStack() as stack:
            jobs = {}
            for engine, output in zip(engines, outputs, strict=True):
                script = self.script(engine, query, mode, feed, output)
                jobs[output] = stack.enter_context(submit(engine, script, DEFAULT_LIMIT_S + 3 * self.span_s, is_detached=True))
            for job in jobs.values():
                job.wait_until_running()
            yield jobs

        for topic in [*outputs, *feed.topics.values()]:
            self.broker.remake(topic)
            shutil.rmtree(self.settings.directory / topic, ignore_errors=True)

    def warm_up(self, flink: Flink) -> None:
        query = nexmark_queries()[WARM_UP_QUERY]
        feed = self.new_feed(query)
        with self.running([flink], query, EXACTLY_ONCE, feed):
            feed.run(RATES[0], 2 * self.span_s)

    def measure_rates(self, jobs: list[Job], query: Query, mode: str, feed: Feed, rates: list[int]) -> list[Span]:
        feed.run(RATES[0], self.span_s)
        spans = []
        for rate in rates:
            if rate != RATES[0]:
                # The next checkpoint and the open windows still hold rows of the higher rate.
                feed.run(rate, INTERVAL_S if mode == EXACTLY_ONCE or query.name in WINDOW_QUERIES else 1)

            start = time.time()
            before = [job.cpu_s() for job in jobs]
            feed.run(rate, self.span_s)
            used = [job.cpu_s() - cpu_s for job, cpu_s in zip(jobs, before, strict=True)]
            end = time.time()
            ours, theirs = (Usage(round(cpu_s, 4), wall_s=round(end - start, 3)) for cpu_s in used)
            # The JVM's peak would only reflect the size of its heap.
            spans.append(Span(rate, start, end, [dataclasses.replace(ours, peak_mib=peak_mib(jobs[0].pids)), theirs]))
        return spans

    def final_results(self, jobs: dict[str, Job], query: Query, mode: str) -> tuple[list[list[Message]], str]:
        """The committed output of each job, and whether their final rows are the same."""
        for attempt in range(COMPARISON_ATTEMPTS):
            time.sleep(0.5 + MAX_LAG_S * attempt)
            if mode == EXACTLY_ONCE:
                for job in jobs.values():
                    job.checkpoint()
                # The sinks commit after the checkpoint has completed.
                time.sleep(0.5)

            outputs = [self.broker.read(output) for output in jobs]
            check = changelog.compare(query.name, *(production.final_rows(query, messages) for messages in outputs))
            if check == SAME:
                break
        return outputs, check

    def compare(self, engines: list[ClusterEngine], query: Query, mode: str, rates: list[int]) -> Iterator[Comparison]:
        feed = self.new_feed(query)
        with self.running(engines, query, mode, feed) as jobs:
            spans = self.measure_rates(list(jobs.values()), query, mode, feed, rates)
            feed.finish(FINAL_ROWS)
            due_checkpoints = int(time.time() - feed.started_at) // INTERVAL_S - 1 if mode == EXACTLY_ONCE else 0
            lacks_checkpoints = [due_checkpoints and job.request("/checkpoints")["counts"]["completed"] < due_checkpoints for job in jobs.values()]
            outputs, check = self.final_results(jobs, query, mode)

        times = [result_times(query.name, messages, feed) for messages in outputs]
        for span in spans:
            usages = []
            for usage, results, is_lacking in zip(span.usages, times, lacks_checkpoints, strict=True):
                latencies = [appended - possible for possible, appended in results if span.start <= possible < span.end]
                usage = with_latencies(usage, query.name, mode, latencies)
                usages.append(dataclasses.replace(usage, error="it missed checkpoints") if is_lacking else usage)

            ours, theirs = usages
            is_feed_late = span.end - span.start > self.span_s + MAX_FEED_DELAY_S
            verdict = LAGGING if check == SAME and (ours.error or theirs.error or is_feed_late) else check
            yield Comparison(label(query.name, mode, span.rate), span.rate * self.span_s, ours, theirs, verdict)


def measure(settings: Settings, report: Callable[[Comparison], None]) -> str:
    selected = {
        (name, mode): rates
        for mode, name in itertools.product(MODES, QUERIES)
        if (rates := [rate for rate in RATES if settings.selects(name) or settings.selects(label(name, mode, rate))])
    }
    if not selected:
        return ""

    # Touching the heap's pages for the first time would otherwise count as Flink's work for minutes.
    with start_broker(settings) as broker, start_flink(settings, connector_jar(), heap_mib=FLINK_HEAP_MIB, flags=["-XX:+AlwaysPreTouch"]) as flink:
        jobs = LiveJobs(settings, broker)
        jobs.warm_up(flink)
        for (name, mode), rates in selected.items():
            try:
                for row in jobs.compare([StreamkeeperCluster(settings), flink], nexmark_queries()[name], mode, rates):
                    report(row)
            except (JobError, OSError) as error:
                for rate in rates:
                    report(Comparison(label(name, mode, rate), 0, Usage(error=f"a job has failed: {error}"), None))
        return flink.version


def of_mode(part: Part, mode: str) -> Part:
    return dataclasses.replace(part, comparisons=[row for row in part.comparisons if f"/{mode}/" in row.query])


def worst_p99_ms(part: Part) -> float:
    return 1000 * max(row.ours.p99_latency_s for row in part.comparisons)


def cores(usage: Usage | None) -> str:
    return f"{usage.cpu_s / usage.wall_s:.3f}" if usage and usage.wall_s else markdown.MISSING


def milliseconds(seconds: float) -> str:
    return f"{1000 * seconds:.0f}" if seconds else markdown.MISSING


def describe_mode(part: Part, mode: str, title: str) -> list[str]:
    part = of_mode(part, mode)
    if not part.comparisons:
        return []

    header = ["query", "rows/s", "cores", "peak MiB", "Flink: cores", "CPU ratio"]
    if mode == IMMEDIATE:
        header += ["median ms", "p99 ms", "Flink: p99 ms"]
    rows = []
    for row in part.comparisons:
        query, _, rate_text = row.query.split("/")
        cells = [query, f"{int(rate_text):,}", cores(row.ours), markdown.mib(row.ours.peak_mib), cores(row.theirs), markdown.ratio(row)]
        if mode == IMMEDIATE:
            cells += map(milliseconds, [row.ours.latency_s, row.ours.p99_latency_s, row.theirs.p99_latency_s if row.theirs else 0])
        rows.append([*cells, row.check or markdown.MISSING])

    lead = f"**{title}:** {markdown.ratio_summary(part)}"
    for rate in sorted(RATES):
        if ratios := [row.ratio for row in part.comparisons if row.ratio and row.query.endswith(f"/{rate}")]:
            lead += f" At {rate:,} rows/s, the mean is {statistics.geometric_mean(ratios):.1f}."
    if worst_p99_ms(part):
        lead += f" Streamkeeper's p99 latency is at most {worst_p99_ms(part):.0f} ms."
    return [markdown.paragraph(lead), markdown.table([*header, "results"], rows)]


def describe(part: Part) -> list[str]:
    span_s = max(row.rows / int(row.query.split("/")[2]) for row in part.comparisons)
    return [
        markdown.paragraph(f"""Streamkeeper and {part.other_engine} read the same topics at the same time, at parallelism {PARALLELISM} on
            {TASK_MANAGERS} TaskManagers. Each rate is measured for {span_s:.0f} s. {markdown.build_note(part)}"""),
        *describe_mode(part, EXACTLY_ONCE, "Exactly-once sinks"),
        *describe_mode(part, IMMEDIATE, "Immediate sinks"),
        markdown.bullets(
            f"""**Input:** a rate counts the rows of all tables that the query reads. The producer sends every {1000 * TICK_S:.0f} ms, in turn
            to {PARALLELISM} partitions, and a row's event time is the time of its sending.""",
            f"""**Exactly-once** jobs have the settings of the part `production`, and a checkpoint every {INTERVAL_S} s. Flink's state is on the
            heap, without split distinct. **Immediate** jobs write at least once, and otherwise have each engine's
            defaults, so only Streamkeeper takes checkpoints.""",
            f"""**Warm-up:** a job first runs at {RATES[0]:,} rows/s for as long as a measurement, and keeps its state for both rates. One JVM with
            a heap of {FLINK_HEAP_MIB:,} MiB runs all of Flink's jobs, after a job that is not measured.""",
            """**Cores** are the CPU time of all processes of a cluster, per second. Flink's JIT compiler threads, the broker and the producer are
            not counted. **Memory** is the sum of the peak resident sets of Streamkeeper's processes since the job's start.""",
            """**Latency** lasts from the sending of the last row that a result needs until the broker appends the result. It includes the
            broker, and waiting for cores that all processes share. It is not defined for the windows of q5 and q7.""",
            f"""**Results** of the measured jobs are compared, as a `read_committed` consumer sees them. A job has no ratio if it wrote nothing in
            a measurement, missed checkpoints, or lagged by over {MAX_LAG_S} s, plus a checkpoint interval if it is exactly-once. Its row says
            `lagging`, as does one whose producer was late.""",
            *markdown.failures(part),
        ),
    ]
