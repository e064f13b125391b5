"""What the clients of one plan did and saw. All times are seconds since the start of the plan, on one clock."""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from harness.chaos.plans import Fault, Plan, Target

ACCOUNT_COUNT = 8
OPENING_BALANCE = 1000
# The transfers that share a key of the keyed sinks. After the last of them, that key never changes again.
BATCH_SIZE = 10


class Output(StrEnum):
    """Something that clients wait for."""

    LEDGER_READS = "reads of the plain table"
    BALANCE_READS = "reads of the materialized table"
    WRITES = "writes to the plain table"
    BALANCES = "materialized table"
    SUBSCRIPTION = "subscription"
    KEYED_JDBC = "keyed JDBC sink"
    KEYED_KAFKA = "upsert-kafka sink"
    KEYLESS_JDBC = "keyless JDBC sink"
    KEYLESS_KAFKA = "kafka sink"


def outputs_of(plan: Plan) -> list[Output]:
    by_job = {
        Target.LEDGER: [Output.LEDGER_READS, Output.WRITES],
        Target.BALANCES: [Output.BALANCE_READS, Output.BALANCES, Output.SUBSCRIPTION],
        Target.KEYED: [Output.KEYED_KAFKA, Output.KEYED_JDBC],
        Target.KEYLESS: [Output.KEYLESS_KAFKA, Output.KEYLESS_JDBC],
    }
    outputs = [output for job in plan.jobs for output in by_job[job]]
    return [output for output in outputs if plan.has_postgres or output not in (Output.KEYED_JDBC, Output.KEYLESS_JDBC)]


class Outcome(StrEnum):
    """What the response to a write says about its effect."""

    ACKNOWLEDGED = "acknowledged"
    REJECTED = "rejected"
    UNKNOWN = "unknown"


class Account(NamedTuple):
    id: int
    balance: int
    # The number of the last transfer that has changed the account.
    version: int


class Transfer(NamedTuple):
    """A transaction of the source database. Transfers are numbered from 1, in commit order."""

    number: int
    payer: int
    payee: int
    amount: int
    committed: float


@dataclass(frozen=True)
class Read[Row]:
    """A query that has returned rows."""

    host: str
    started: float
    finished: float
    rows: tuple[Row, ...]
    is_stale: bool = False

    def __str__(self) -> str:
        return f"the read on {self.host} from {self.started:.2f} to {self.finished:.2f} s"


@dataclass(frozen=True)
class Write:
    """The insertion of a unique id into the plain table."""

    host: str
    started: float
    finished: float
    id: int
    outcome: Outcome


@dataclass(frozen=True)
class Delta:
    """The changes that a subscriber has received between two positions."""

    received: float
    changes: tuple[tuple[int, Account], ...]
    # Whether the subscriber has discarded its rows, and subscribed without a position.
    is_snapshot: bool = False


class Ruling(NamedTuple):
    """A committed row with two keys of the live configuration, which every revision sets to the same rule."""

    transfer: int
    rule: int
    same_rule: int


class Progress(NamedTuple):
    """At the time `seen`, an output has served a request, or shown a transfer, of the time `as_of`."""

    seen: float
    as_of: float


@dataclass(frozen=True)
class Outage:
    """An injected fault."""

    fault: Fault
    started: float
    repaired: float
    # The restarts of jobs until the recovery, if the manual promises that this fault causes none.
    forbidden_restarts: int = 0


@dataclass
class History:
    transfers: list[Transfer] = field(default_factory=list)
    balance_reads: list[Read[Account]] = field(default_factory=list)
    writes: list[Write] = field(default_factory=list)
    ledger_reads: list[Read[int]] = field(default_factory=list)
    deltas: list[Delta] = field(default_factory=list)
    rulings: list[Ruling] = field(default_factory=list)
    # The time at which the cluster has acknowledged each rule. Rules only grow.
    rules: dict[int, float] = field(default_factory=dict)
    # It has an entry for each output of the plan.
    progress: dict[Output, list[Progress]] = field(default_factory=dict)
    outages: list[Outage] = field(default_factory=list)
    # The period in which all output must flow. The clients stop at its end.
    started: float = 0
    ended: float = 0

    # The content of the tables and sinks after the last fault. An upsert topic is reduced to its last row of each key.
    final_rows: dict[Output, list[tuple]] = field(default_factory=dict)
    # The jobs that should have ended by then, such as shadow jobs.
    leftover_jobs: list[str] = field(default_factory=list)
    # The revision of the queries that was applied last. Each backfill raises it.
    revision: int = 1
    # Human-readable events with their times, which no oracle reads.
    timeline: list[tuple[float, str]] = field(default_factory=list)

    def describe_timeline(self) -> str:
        return "\n".join(f"{time:7.2f} s  {event}" for time, event in sorted(self.timeline))
