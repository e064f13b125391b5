"""Sends Nexmark's events to Kafka at a fixed rate, each with the time of its sending as its event time."""

from __future__ import annotations

import itertools
import time
from collections import defaultdict
from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import TYPE_CHECKING

from .deployment import PARALLELISM
from .inputs import EXTRA_BYTES, PROPORTIONS, Query, columns, events
from .settings import Settings

if TYPE_CHECKING:
    from harness.servers.kafka import Broker

TICK_S = 0.005
# A fixed day, so that no run crosses midnight. It starts late in a window of q7, which therefore first fires during the warm-up.
FIRST_EVENT_TIME = datetime.fromisoformat("2015-07-15 00:00:09")
# The column by which `Feed.sent_at` finds a table's rows.
LOOKUP_COLUMNS = {"bid": "channel", "auction": "id", "person": "id"}


class TableEncoder:
    """Encodes the generated CSV rows of a table as JSON. No field contains a character that needs quoting."""

    def __init__(self, table: str) -> None:
        types = columns(table)
        fields = [f'"{name}":%s' if sql_type == "BIGINT" else f'"{name}":"%s"' for name, sql_type in types.items()]
        self.template = "{" + ",".join(fields) + "}"
        self.time_index = list(types).index("dateTime")
        self.lookup_index = list(types).index(LOOKUP_COLUMNS[table])
        self.extra_bytes = EXTRA_BYTES[table]

    def encode(self, fields: list[str], event_time: str) -> str:
        fields[self.time_index] = event_time
        fields[-1] = (fields[-1] * (self.extra_bytes // len(fields[-1]) + 1))[: self.extra_bytes]
        return self.template % tuple(fields)


def interleaved_rows(settings: Settings, query: Query, count: int) -> Iterator[tuple[str, list[str]]]:
    """At least `count` rows of the query's tables, in Nexmark's order, each with its table."""
    cycle = [table for table in ("person", "auction", "bid") if table in query.tables for _ in range(PROPORTIONS[table])]
    bids = (count // len(cycle) + 1) * PROPORTIONS["bid"]
    lines = {table: iter(events(settings, table, bids).read_text().splitlines()) for table in query.tables}
    return ((table, next(lines[table]).split(",")) for table in itertools.cycle(cycle))


class Feed:
    """The input topics of one query. Times are seconds since the Unix epoch, like the broker's timestamps."""

    def __init__(self, settings: Settings, broker: Broker, query: Query, name: str, max_rows: int) -> None:
        self.topics = {table: f"{name}-{table}" for table in query.tables}
        broker.create(*self.topics.values(), partitions=PARALLELISM)
        # A tick's rows form one batch per partition.
        self.producer = broker.producer(**{"linger.ms": 0.5, "enable.idempotence": True})
        self.rows = interleaved_rows(settings, query, max_rows)
        self.encoders = {table: TableEncoder(table) for table in query.tables}
        self.partitions = {table: itertools.cycle(range(PARALLELISM)) for table in query.tables}
        # When each row was sent, by its table and the value of its lookup column.
        self.sent_at: dict[tuple[str, str], list[float]] = defaultdict(list)
        self.started_at = 0.0

    def clock_time(self, event_time: str) -> float:
        return self.started_at + (datetime.fromisoformat(event_time) - FIRST_EVENT_TIME).total_seconds()

    def send(self, count: int, now: float) -> None:
        event_time = (FIRST_EVENT_TIME + timedelta(seconds=now - self.started_at)).isoformat(" ", "milliseconds")
        # Truncated to milliseconds, like the broker's timestamps.
        sent_at = self.clock_time(event_time)
        for table, fields in itertools.islice(self.rows, count):
            encoder = self.encoders[table]
            self.sent_at[table, fields[encoder.lookup_index]].append(sent_at)
            self.producer.produce(self.topics[table], encoder.encode(fields, event_time), partition=next(self.partitions[table]))
        self.producer.poll(0)

    def run(self, rate: int, seconds: float) -> None:
        """Sends `rate` rows per second. After a delay it catches up, so the number of rows is exact."""
        began = time.time()
        self.started_at = self.started_at or began
        sent = 0
        while sent < round(rate * seconds):
            time.sleep(TICK_S - (time.time() - began) % TICK_S)
            now = time.time()
            due = round(rate * min(now - began, seconds))
            self.send(due - sent, now)
            sent = due

    def finish(self, count: int) -> None:
        """Sends a few rows from a minute in the future, whose watermarks close all earlier windows."""
        self.send(count, time.time() + 60)
        self.producer.flush()
