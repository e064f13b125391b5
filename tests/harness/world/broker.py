"""Serves the model of `log` with Kafka's protocol, in one version of each request that a job sends."""

import contextlib
import itertools
import socket
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence

from harness.chaos.systems import Message
from harness.world.log import Coordinator, Log, now_ms
from harness.world.records import Batch, Reader, array, compact_text, pack, text, unsigned_varint

NODE_ID = 1
EARLIEST = -2
NO_THROTTLE = pack("i", 0)
NULL_TEXT = pack("h", -1)
NO_TAGS = b"\0"


class SimulatedBroker:
    """A broker whose topics exist from their first use. It runs in threads of the test's process."""

    port = 9092

    def __init__(self, host: str) -> None:
        self.host = host
        self.logs: dict[str, Log] = defaultdict(Log)
        self.coordinator = Coordinator()
        # Guards the model, and is notified of each request that can change it.
        self.changed = threading.Condition()
        # The connection of the request that has last begun. Connections are numbered in the order of their opening.
        self.sender = 0
        # The version and the handler of each API, by its key.
        self.apis: dict[int, tuple[int, Callable[[Reader], bytes]]] = {
            0: (3, self.produce), 1: (4, self.fetch), 2: (2, self.list_offsets), 3: (2, self.metadata), 10: (1, self.find_coordinator),
            18: (0, self.api_versions), 22: (0, self.init_producer_id), 24: (0, self.add_partitions), 26: (0, self.end_transaction),
            32: (1, self.describe_configs), 66: (0, self.list_transactions),
        }
        threading.Thread(target=self.accept, args=[socket.create_server((host, self.port))], daemon=True).start()

    def send(self, topic: str, value: str) -> None:
        with self.changed:
            self.logs[topic].append(Batch.of_record(None, value.encode(), now_ms()))
            self.changed.notify_all()

    def flush(self) -> None:
        """Each record is appended when it is sent."""

    def follow(self, topics: Sequence[str], interval_s: float) -> Iterator[list[Message]]:
        offsets = dict.fromkeys(topics, 0)
        while True:
            time.sleep(interval_s)
            messages = []
            with self.changed:
                for topic, offset in offsets.items():
                    messages += [Message(topic, *record) for batch in self.logs[topic].read_committed(offset) for record in batch.records()]
                    offsets[topic] = self.logs[topic].stable_end
            yield messages

    def accept(self, listener: socket.socket) -> None:
        for number in itertools.count():
            with contextlib.suppress(ConnectionError):
                threading.Thread(target=self.serve, args=[listener.accept()[0], number], daemon=True).start()

    def serve(self, connection: socket.socket, number: int) -> None:
        with contextlib.suppress(ConnectionError), connection, connection.makefile("rb") as requests:
            while (length := int.from_bytes(requests.read(4))) and len(frame := requests.read(length)) == length:
                request = Reader(frame)
                key, _, correlation_id = request.numbers("hhi")
                request.text()
                with self.changed:
                    self.coordinator.abort_expired()
                    self.sender = number
                    response = self.apis[key][1](request)
                connection.sendall(pack("ii", len(response) + 4, correlation_id) + response)

    def for_each_partition(self, request: Reader, respond: Callable[[Log], bytes]) -> bytes:
        """Reads a list of topics with their partitions. `respond` reads the rest of a partition's entry, and returns that of the response."""
        def topic() -> bytes:
            name = request.text()
            return text(name) + array(request.items(lambda: pack("i", request.number("i")) + respond(self.logs[name])))

        return array(request.items(topic))

    def api_versions(self, _: Reader) -> bytes:
        return pack("h", 0) + array(pack("hhh", key, version, version) for key, (version, _) in self.apis.items())

    def node(self) -> bytes:
        return pack("i", NODE_ID) + text(self.host) + pack("i", self.port)

    def metadata(self, request: Reader) -> bytes:
        replicas = array([pack("i", NODE_ID)])
        partitions = array([pack("hii", 0, 0, NODE_ID) + replicas + replicas])
        topics = array(pack("h", 0) + text(name) + pack("?", False) + partitions for name in request.items(request.text))
        return array([self.node() + NULL_TEXT]) + text("simulated") + pack("i", NODE_ID) + topics

    def find_coordinator(self, _: Reader) -> bytes:
        return NO_THROTTLE + pack("h", 0) + NULL_TEXT + self.node()

    def describe_configs(self, request: Reader) -> bytes:
        _, kind = request.numbers("ib")
        return NO_THROTTLE + array([pack("h", 0) + NULL_TEXT + pack("b", kind) + text(request.text()) + array([])])

    def list_offsets(self, request: Reader) -> bytes:
        _, is_committed = request.numbers("ib")

        def respond(log: Log) -> bytes:
            end = log.stable_end if is_committed else log.end
            return pack("hqq", 0, -1, 0 if request.number("q") == EARLIEST else end)

        return NO_THROTTLE + self.for_each_partition(request, respond)

    def fetch(self, request: Reader) -> bytes:
        _, wait_ms, _, _, is_committed = request.numbers("iiiib")
        topics_start = request.tell()
        has_records = False

        def respond(log: Log) -> bytes:
            nonlocal has_records
            start, _ = request.numbers("qi")
            batches = log.read(start, log.stable_end if is_committed else log.end)
            has_records |= bool(batches)
            aborted = array(pack("qq", producer, first) for producer, first, marker in log.aborted if marker >= start)
            records = b"".join(pack("q", offset) + batch.data[8:] for offset, batch in batches)
            return pack("hqq", 0, log.end, log.stable_end) + aborted + pack("i", len(records)) + records

        deadline = time.monotonic() + wait_ms / 1000
        while True:
            request.seek(topics_start)
            response = self.for_each_partition(request, respond)
            if has_records or not self.changed.wait(deadline - time.monotonic()):
                return NO_THROTTLE + response

    def produce(self, request: Reader) -> bytes:
        transactional_id = request.text()
        request.numbers("hi")

        def respond(log: Log) -> bytes:
            batch = Batch.parse(request.read(request.number("i")))
            code = self.coordinator.check_batch(transactional_id, batch, log) if transactional_id else 0
            return pack("hqq", *((code, -1) if code else log.produce(batch, self.sender)), -1)

        self.changed.notify_all()
        return self.for_each_partition(request, respond) + NO_THROTTLE

    def init_producer_id(self, request: Reader) -> bytes:
        return NO_THROTTLE + pack("hqh", 0, *self.coordinator.init_producer(request.text(), request.number("i")))

    def add_partitions(self, request: Reader) -> bytes:
        id = request.text()
        producer, epoch = request.numbers("qh")
        return NO_THROTTLE + self.for_each_partition(request, lambda log: pack("h", self.coordinator.add_log(id, producer, epoch, log)))

    def end_transaction(self, request: Reader) -> bytes:
        id = request.text()
        producer, epoch, commits = request.numbers("qhb")
        self.changed.notify_all()
        return NO_THROTTLE + pack("h", self.coordinator.end_transaction(id, producer, epoch, bool(commits)))

    def list_transactions(self, _: Reader) -> bytes:
        """Lists the open transactions, which is what the client's filter selects."""
        entries = [compact_text(id) + pack("q", each.producer) + compact_text(each.state) + NO_TAGS
                   for id, each in self.coordinator.transactions.items() if each.state in ("Ongoing", "Empty")]
        no_unknown_filters = unsigned_varint(1)
        return NO_TAGS + NO_THROTTLE + pack("h", 0) + no_unknown_filters + unsigned_varint(len(entries) + 1) + b"".join(entries) + NO_TAGS
