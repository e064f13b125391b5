"""Draws the description of a job history: its tables, settings and events. Nothing here does I/O."""

import enum
import random
from dataclasses import dataclass, replace

from harness.job_histories.chains import DEPENDENTS, Chain
from harness.pipelines.pipeline import Table, draw_settings, draw_tables

# Each is a method of `guarded_events.GuardedEvents`.
EVENT_WEIGHTS = {"change": 10, "interrupted_change": 2, "bad_value": 4, "password": 2, "outage": 2, "rescale": 2, "stop": 1, "cancel": 1,
                 "relabel": 4, "redeclare": 1, "second_writer": 2, "older_savepoint": 3, "lost_checkpoints": 1, "fresh_start": 1}
LEDGER_EVENTS = ("relabel", "redeclare")
RESTORE_EVENTS = ("older_savepoint", "lost_checkpoints")
MATERIALIZED_TABLE_EVENTS = ("change", "bad_value", "password", "rescale", "stop", "cancel")
# Of the histories whose events need no ledger.
LEDGER_SHARE = 0.2
PARALLELISMS = [1, 1, 1, 1, 1, 2, 2, 2, 3, 4]
CHANGES_PER_ROW = 4


class HistoryError(Exception):
    """The product has violated a guarantee. The summary of a round groups failures by `category`."""

    def __init__(self, category: str, details: object) -> None:
        super().__init__(f"{category}: {details}")
        self.category = category


class Hazard(enum.Enum):
    """Where a bad value causes an error."""

    DECODING = enum.auto()
    INPUT_EXPRESSION = enum.auto()
    OUTPUT_EXPRESSION = enum.auto()
    NOT_NULL = enum.auto()
    # A constraint that only the external system knows.
    SINK_CONSTRAINT = enum.auto()

    @property
    def stage(self) -> str:
        """The `stage` of its dead letters."""
        if self is Hazard.DECODING:
            return "decode"
        return "sink" if self in (Hazard.NOT_NULL, Hazard.SINK_CONSTRAINT) else "expression"


@dataclass(frozen=True)
class Kill:
    process: str
    # The kill follows this many of the cluster's logged events, so it hits each step of an operation on a machine of any speed.
    after_events: int


@dataclass(frozen=True)
class Event:
    kind: str
    # Draws the details, which depend on the query and the rows at that time.
    seed: int
    kill: Kill | None
    # Whether the sinks are verified before the event. Otherwise it meets a job that is still starting or catching up.
    is_verified_first: bool


@dataclass(frozen=True)
class History:
    seed: int
    tables: list[Table]
    settings: dict[str, str]
    parallelism: int
    processes: list[str]
    hazard: Hazard | None
    has_dead_letters: bool
    events: list[Event]
    # A key of `ledgers.LEDGER_TYPES`.
    ledger: str | None = None
    # Only if the sink is a materialized table.
    chain: Chain | None = None

    def includes(self, *kinds: str) -> bool:
        return any(event.kind in kinds for event in self.events)


def with_ledger(history: History, kinds: list[str]) -> History:
    rng = random.Random(f"ledger {history.seed}")
    return replace(history, ledger=rng.choice(kinds)) if rng.random() < LEDGER_SHARE or history.includes(*LEDGER_EVENTS) else history


def with_chain(history: History, min_length: int) -> History:
    rng = random.Random(f"chain {history.seed}")
    dependents = list(DEPENDENTS)[:rng.randint(min_length, len(DEPENDENTS))]
    return replace(history, chain=Chain(dependents, has_view=rng.random() < 0.5, repeats_dependents=rng.random() < 0.5))


def draw_job_history(seed: int, kinds: list[str], hazards: list[Hazard], has_kafka: bool, kill_share: float) -> History:
    rng = random.Random(f"history {seed}")
    settings, source_kinds = draw_settings(rng, True, has_kafka)
    tables = draw_tables(rng, source_kinds, CHANGES_PER_ROW)
    processes = ["keeper", "jobmanager", "taskmanager"] if rng.random() < 0.15 else ["standalone"]

    events = []
    for kind in rng.choices(kinds, [EVENT_WEIGHTS[kind] for kind in kinds], k=rng.choice([1, 2, 2, 2, 3, 4])):
        kill = Kill(rng.choice(processes), rng.randint(1, 10 if kind.endswith("change") else 5))
        events.append(Event(kind, rng.getrandbits(32), kill if rng.random() < kill_share else None, rng.random() < 0.7))

    hazard = rng.choice(hazards) if any(event.kind == "bad_value" for event in events) else None
    has_dead_letters = rng.random() < (0.5 if hazard else 0.1)
    if rng.random() < 0.15:
        settings |= {"execution.checkpointing.interval": "1 s", "execution.checkpointing.min-pause": "1 s"}
    elif rng.random() < 0.8:
        settings["execution.checkpointing.interval"] = "20 s"
    return History(seed, tables, settings, rng.choice(PARALLELISMS), processes, hazard, has_dead_letters, events)
