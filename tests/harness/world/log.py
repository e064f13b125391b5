"""A model of Kafka's logs and transaction coordinator, with one partition per topic. Performs no I/O."""

import itertools
import time
from collections import defaultdict, deque
from dataclasses import dataclass, field

from harness.world.records import CONTROL, TRANSACTIONAL, Batch, pack

OUT_OF_ORDER_SEQUENCE, INVALID_PRODUCER_EPOCH, INVALID_TXN_STATE, INVALID_PRODUCER_ID_MAPPING = 45, 47, 48, 49
# The number of a producer's latest batches whose duplicates a broker recognizes.
TRACKED_BATCH_COUNT = 5


def now_ms() -> int:
    return int(time.time() * 1000)


@dataclass
class ProducerState:
    epoch: int = -1
    # The sequence number, the record count and the offset of each batch.
    latest: deque[tuple[int, int, int]] = field(default_factory=lambda: deque(maxlen=TRACKED_BATCH_COUNT))


class Log:
    def __init__(self) -> None:
        self.batches: list[tuple[int, Batch]] = []
        self.end = 0
        self.producers: dict[int, ProducerState] = defaultdict(ProducerState)
        # The first offset of each producer's open transaction.
        self.open: dict[int, int] = {}
        # The producer, the first offset and the marker's offset of each aborted transaction.
        self.aborted: list[tuple[int, int, int]] = []
        # The newest connection that has written each key, and the records that an older one has written after that.
        self.writers: dict[bytes, int] = {}
        self.late_records: list[tuple[bytes, bytes | None]] = []

    @property
    def stable_end(self) -> int:
        return min(self.open.values(), default=self.end)

    def append(self, batch: Batch) -> int:
        offset = self.end
        self.batches.append((offset, batch))
        self.end += batch.record_count
        return offset

    def produce(self, batch: Batch, connection: int) -> tuple[int, int]:
        """Appends a client's batch. Returns the error code and the offset."""
        if batch.producer < 0:
            return 0, self.append(batch)
        state = self.producers[batch.producer]
        if batch.epoch < state.epoch:
            return INVALID_PRODUCER_EPOCH, -1
        if batch.epoch > state.epoch:
            state.epoch = batch.epoch
            state.latest.clear()

        for sequence, count, offset in state.latest:
            if (sequence, count) == (batch.sequence, batch.record_count):
                return 0, offset
        if batch.sequence != (sum(state.latest[-1][:2]) if state.latest else 0):
            return OUT_OF_ORDER_SEQUENCE, -1

        state.latest.append((batch.sequence, batch.record_count, self.end))
        if batch.attributes & TRANSACTIONAL:
            self.open.setdefault(batch.producer, self.end)
        self.record_writer(batch, connection)
        return 0, self.append(batch)

    def record_writer(self, batch: Batch, connection: int) -> None:
        for key, value in batch.records():
            if key is None:
                continue
            if connection < self.writers.get(key, 0):
                self.late_records.append((key, value))
            else:
                self.writers[key] = connection

    def end_transaction(self, producer: int, epoch: int, commits: bool) -> None:
        marker = self.append(Batch.of_record(pack("hh", 0, commits), pack("hi", 0, 0), now_ms(), TRANSACTIONAL | CONTROL, producer, epoch))
        if (first := self.open.pop(producer, None)) is not None and not commits:
            self.aborted.append((producer, first, marker))

    def read(self, start: int, end: int) -> list[tuple[int, Batch]]:
        return [(offset, batch) for offset, batch in self.batches if start < offset + batch.record_count and offset < end]

    def read_committed(self, start: int) -> list[Batch]:
        """The batches that a `read_committed` consumer delivers."""
        def is_aborted(offset: int, batch: Batch) -> bool:
            return any(producer == batch.producer and first <= offset < marker for producer, first, marker in self.aborted)

        return [batch for offset, batch in self.read(start, self.stable_end) if not batch.attributes & CONTROL and not is_aborted(offset, batch)]


@dataclass
class Transaction:
    producer: int
    epoch: int = -1
    timeout_ms: int = 0
    state: str = "Empty"
    began_ms: int = 0
    logs: list[Log] = field(default_factory=list)

    def end(self, commits: bool) -> None:
        for log in self.logs:
            log.end_transaction(self.producer, self.epoch, commits)
        self.logs.clear()
        self.state = "CompleteCommit" if commits else "CompleteAbort"


class Coordinator:
    def __init__(self) -> None:
        self.transactions: dict[str, Transaction] = {}
        self.producer_ids = itertools.count(1)

    def init_producer(self, id: str, timeout_ms: int) -> tuple[int, int]:
        """Returns a producer id and its epoch. The earlier producers of a transactional id are fenced."""
        if not id:
            return next(self.producer_ids), 0
        transaction = self.transactions.setdefault(id, Transaction(next(self.producer_ids)))
        transaction.epoch += 1
        transaction.end(commits=False)
        transaction.state, transaction.timeout_ms = "Empty", timeout_ms
        return transaction.producer, transaction.epoch

    def abort_expired(self) -> None:
        for transaction in self.transactions.values():
            if transaction.state == "Ongoing" and now_ms() > transaction.began_ms + transaction.timeout_ms:
                transaction.epoch += 1
                transaction.end(commits=False)

    def check_producer(self, id: str, producer: int, epoch: int) -> int:
        transaction = self.transactions.get(id)
        if transaction is None or transaction.producer != producer:
            return INVALID_PRODUCER_ID_MAPPING
        return 0 if transaction.epoch == epoch else INVALID_PRODUCER_EPOCH

    def check_batch(self, id: str, batch: Batch, log: Log) -> int:
        return self.check_producer(id, batch.producer, batch.epoch) or (0 if log in self.transactions[id].logs else INVALID_TXN_STATE)

    def add_log(self, id: str, producer: int, epoch: int, log: Log) -> int:
        if code := self.check_producer(id, producer, epoch):
            return code
        transaction = self.transactions[id]
        if transaction.state != "Ongoing":
            transaction.state, transaction.began_ms = "Ongoing", now_ms()
        if log not in transaction.logs:
            transaction.logs.append(log)
        return 0

    def end_transaction(self, id: str, producer: int, epoch: int, commits: bool) -> int:
        if code := self.check_producer(id, producer, epoch):
            return code
        transaction = self.transactions[id]
        if transaction.state not in ("Ongoing", "CompleteCommit" if commits else "CompleteAbort"):
            return INVALID_TXN_STATE
        transaction.end(commits)
        return 0
