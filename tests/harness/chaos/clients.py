"""The clients of a plan. Each runs in a thread of its own, and records what it does and sees in the history."""

import contextlib
import itertools
import json
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future

import psycopg

from harness.chaos.history import ACCOUNT_COUNT, OPENING_BALANCE, Account, Delta, History, Outcome, Output, Progress, Read, Ruling, Transfer, Write
from harness.chaos.oracles import version_of
from harness.chaos.sessions import NO_RESPONSE, Session, describe
from harness.chaos.systems import Database, Systems

TRANSFER_INTERVAL_S = 0.25
# The pause between two requests of a client. Each host has its own clients.
REQUEST_INTERVAL_S = 1.5
SINK_POLL_INTERVAL_S = 0.5

CANNOT_RESUME = "72000"
# The errors after which, says the manual, a write has changed nothing.
REJECTIONS = ("40001", "55000", "55P03")
SUBSCRIBE = "DECLARE changes CURSOR FOR SUBSCRIBE (SELECT id, balance, version FROM balances) WITH (RESUMABLE) AFTER %s"


class Clients:
    """The bank, a writer and two readers for each host, a subscriber, and the observers of the sinks."""

    def __init__(self, history: History, systems: Systems, addresses: dict[str, str], seed: int) -> None:
        self.history, self.systems, self.addresses = history, systems, addresses
        self.rng = random.Random(seed)
        self.epoch = time.monotonic()
        self.write_ids = itertools.count(1)
        # Each client's latest state. The timeline has only the changes.
        self.states: dict[str, str] = {}
        # The current rows of each sink, and of the subscriber's replica.
        self.rows: dict[Output, list[tuple]] = {}

        self.tasks: list[Future] = []
        self.stop_transfers = threading.Event()
        self.stop_all = threading.Event()

    def now(self) -> float:
        return time.monotonic() - self.epoch

    def log(self, event: str) -> None:
        self.history.timeline.append((self.now(), event))

    def report_state(self, client: str, state: str) -> None:
        if self.states.get(client, "ok") != state:
            self.log(f"    {client}: {state}")
        self.states[client] = state

    def start(self) -> None:
        outputs = self.history.progress
        self.bank = self.spawn(self.transfer_money)
        self.spawn(self.watch_topics)
        if Output.SUBSCRIPTION in outputs:
            self.spawn(self.subscribe)
        if self.systems.database:
            self.spawn(self.watch_database, self.systems.database)
        for host in self.addresses:
            for request in self.readers():
                self.spawn(self.repeat, request, host)
            if Output.WRITES in outputs:
                self.spawn(self.repeat, self.write_ledger, host)

    def readers(self) -> list[Callable[[Session], None]]:
        by_output = {Output.LEDGER_READS: self.read_ledger, Output.BALANCE_READS: self.read_balances}
        return [read for output, read in by_output.items() if output in self.history.progress]

    def spawn(self, function: Callable[..., object], *arguments: object) -> Future:
        """Runs a function in a thread. A pool would join its threads in the order of their addresses, which no seed determines."""
        task: Future = Future()

        def run() -> None:
            try:
                task.set_result(function(*arguments))
            except BaseException as error:  # noqa: BLE001  pytest's failures are no Exception
                task.set_exception(error)

        self.tasks.append(task)
        threading.Thread(target=run, daemon=True).start()
        return task

    def raise_errors(self) -> None:
        """Raises the exception of a client that has died. Its silence would otherwise be blamed on the cluster."""
        for task in self.tasks:
            if task.done():
                task.result()

    def close(self) -> None:
        self.stop_transfers.set()
        self.stop_all.set()
        for task in self.tasks:
            task.exception()

    def session(self, host: str, **options: float) -> Session:
        return Session(host, self.addresses[host], **options)

    def ticks(self, interval_s: float) -> Iterator[None]:
        while not self.stop_all.wait(interval_s * self.rng.uniform(0.8, 1.2)):
            yield

    def repeat(self, request: Callable[[Session], object], host: str) -> None:
        with contextlib.closing(self.session(host)) as session:
            for _ in self.ticks(REQUEST_INTERVAL_S):
                request(session)

    def record_transfer_seen(self, output: Output, number: int) -> None:
        # An output can show a transfer before the bank's thread has recorded its commit.
        number = min(number, len(self.history.transfers))
        if number > 0 and output in self.history.progress:
            self.history.progress[output].append(Progress(self.now(), self.history.transfers[number - 1].committed))

    def book(self, number: int, legs: Sequence[tuple[int, int]]) -> None:
        """Without PostgreSQL, the balances are the sums of a topic's records. Each has a whole transfer."""
        booking = {"number": number, "legs": [{"id": account, "delta": change} for account, change in legs]}
        self.systems.kafka.send("bookings", json.dumps(booking))

    def open_accounts(self) -> None:
        if not self.systems.database:
            self.book(0, [(account, OPENING_BALANCE) for account in range(ACCOUNT_COUNT)])

    def transfer_money(self) -> None:
        """Commits each transfer to the bank, and then sends it to Kafka."""
        with self.systems.database.connect() if self.systems.database else contextlib.nullcontext() as database:
            while not self.stop_transfers.wait(TRANSFER_INTERVAL_S):
                number = len(self.history.transfers) + 1
                payer, payee = self.rng.sample(range(ACCOUNT_COUNT), 2)
                amount = self.rng.randint(1, 99)
                legs = [(payer, -amount), (payee, amount)]
                if database:
                    with database.transaction():
                        for account, change in legs:
                            database.execute("UPDATE accounts SET balance = balance + %s, version = %s WHERE id = %s", (change, number, account))
                        database.execute("INSERT INTO transfers VALUES (%s, %s)", (number, amount))
                else:
                    self.book(number, legs)
                self.history.transfers.append(Transfer(number, payer, payee, amount, self.now()))
                self.systems.kafka.send("transfers", json.dumps({"number": number, "amount": amount}))
        self.systems.kafka.flush()

    def write_ledger(self, session: Session) -> None:
        id = next(self.write_ids)
        # With ON CONFLICT, an INSERT holds the table's lock from its start.
        statement = "INSERT INTO ledger VALUES (%s)" + (" ON CONFLICT DO NOTHING" if id % 2 else "")
        started = self.now()
        try:
            session.execute(statement, id)
        except psycopg.Error as error:
            outcome = Outcome.REJECTED if error.sqlstate in REJECTIONS else Outcome.UNKNOWN
            self.report_state(f"writes on {session.host}", describe(error))
        else:
            outcome = Outcome.ACKNOWLEDGED
            self.history.progress[Output.WRITES].append(Progress(self.now(), started))
            self.report_state(f"writes on {session.host}", "ok")
        self.history.writes.append(Write(session.host, started, self.now(), id, outcome))

    def read[Row](self, session: Session, table: str, columns: str, make_row: Callable[..., Row]) -> Read[Row] | None:
        client = f"reads of {table} on {session.host}"
        started = self.now()
        try:
            rows = session.execute(f"SELECT {columns} FROM {table}")
        except psycopg.Error as error:
            self.report_state(client, describe(error))
            return None

        is_stale = any("is stale" in notice for notice in session.notices)
        self.report_state(client, "stale" if is_stale else "ok")
        return Read(session.host, started, self.now(), tuple(make_row(*row) for row in rows), is_stale)

    def read_ledger(self, session: Session) -> None:
        if read := self.read(session, "ledger", "id", int):
            self.history.ledger_reads.append(read)
            self.history.progress[Output.LEDGER_READS].append(Progress(read.finished, read.started))

    def read_balances(self, session: Session) -> None:
        if read := self.read(session, "balances", "id, balance, version", Account):
            self.history.balance_reads.append(read)
            self.history.progress[Output.BALANCE_READS].append(Progress(read.finished, read.started))
            self.record_transfer_seen(Output.BALANCES, version_of(read.rows))

    def subscribe(self) -> None:
        """Follows the manual's rules for a resumable subscription. After an error or a silence, it moves to the next host."""
        replica: Counter[Account] = Counter()
        position = None
        hosts = itertools.cycle(self.addresses)
        host = next(hosts)
        while not self.stop_all.is_set():
            try:
                for changes, reached in self.fetch_changes(host, position):
                    if position is None:
                        replica.clear()
                    for diff, account in changes:
                        replica[account] += diff
                    self.history.deltas.append(Delta(self.now(), changes, is_snapshot=position is None))
                    position = reached

                    self.rows[Output.SUBSCRIPTION] = list(map(tuple, replica.elements()))
                    self.record_transfer_seen(Output.SUBSCRIPTION, version_of(replica.elements()))
                    self.report_state("subscription", f"on {host}")
            except psycopg.Error as error:
                self.report_state("subscription", f"on {host}: {describe(error)}")
                # The host works, and tells the client to start again with all rows.
                if error.sqlstate == CANNOT_RESUME and position is not None:
                    position = None
                    continue
            self.stop_all.wait(REQUEST_INTERVAL_S)
            # Like a load balancer, it avoids the hosts that fail their health checks.
            candidates = itertools.islice(hosts, len(self.addresses))
            host = next((each for each in candidates if self.states.get(f"reads of balances on {each}") != NO_RESPONSE), host)

    def fetch_changes(self, host: str, position: str | None) -> Iterator[tuple[tuple[tuple[int, Account], ...], str]]:
        """Yields the changes up to each position, and that position."""
        changes = []
        with contextlib.closing(self.session(host)) as session:
            session.execute("BEGIN")
            session.execute(SUBSCRIBE, position)
            last_change = self.now()
            while not self.stop_all.is_set() and self.now() < last_change + session.timeout_s:
                for _, diff, reached, *row in session.execute("FETCH ALL changes"):
                    if reached is None:
                        changes.append((diff, Account(*row)))
                        last_change = self.now()
                    else:
                        yield tuple(changes), reached
                        changes.clear()

    def record_batches(self, output: Output, rows: list[tuple]) -> None:
        self.rows[output] = rows
        self.record_transfer_seen(output, max((newest for _, newest, _ in rows), default=0))

    def record_copies(self, output: Output, rows: list[tuple]) -> None:
        self.rows[output] = rows
        self.record_transfer_seen(output, max((number for number, _ in rows), default=0))

    def watch_database(self, server: Database) -> None:
        with server.connect() as database:
            for _ in self.ticks(SINK_POLL_INTERVAL_S):
                self.record_batches(Output.KEYED_JDBC, database.execute("SELECT batch, newest, total FROM batches").fetchall())
                self.record_copies(Output.KEYLESS_JDBC, database.execute("SELECT number, amount FROM copies").fetchall())

    def watch_topics(self) -> None:
        batches: dict[bytes | None, tuple] = {}
        copies: list[tuple] = []
        for messages in self.systems.kafka.follow(["batches", "copies"], SINK_POLL_INTERVAL_S):
            for topic, key, value in messages:
                row = json.loads(value or "null")
                if topic == "copies":
                    copies.append((row["number"], row["amount"]))
                    self.history.rulings.append(Ruling(row["number"], row["rule"], row["same_rule"]))
                elif row is None:
                    batches.pop(key, None)
                else:
                    batches[key] = (row["batch"], row["newest"], row["total"])
            self.record_batches(Output.KEYED_KAFKA, list(batches.values()))
            self.record_copies(Output.KEYLESS_KAFKA, list(copies))
            if self.stop_all.is_set():
                return
