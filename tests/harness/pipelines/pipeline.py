"""Draws the description of a pipeline: its tables, query, sink key, settings and schedule. Nothing here does I/O."""

import enum
import random
import re
from dataclasses import dataclass

from harness.pipelines.histories import Change, SourceRow, draw_history
from harness.pipelines.queries import Column, QueryGenerator, Relation, unique

MAX_OPERATORS = 6
TABLE_SIZES = {"ta": 14, "tb": 7, "tc": 10}
PARALLELISMS = [1, 2, 2, 3, 4]


class SourceKind(enum.Enum):
    INSERT_ONLY = enum.auto()
    RETRACT = enum.auto()
    # Without a declared primary key.
    KEYLESS_RETRACT = enum.auto()
    # With repeated events and key-only deletes, which `table.exec.source.cdc-events-duplicate` normalizes.
    DUPLICATE_EVENTS = enum.auto()
    POSTGRES_RETRACT = enum.auto()
    POSTGRES_UPSERT = enum.auto()
    KAFKA_RETRACT = enum.auto()
    KAFKA_UPSERT = enum.auto()

    @property
    def exposes_event(self) -> bool:
        """Whether the metadata column is the change's `event`, rather than a value that the test cannot predict."""
        return self in (SourceKind.RETRACT, SourceKind.DUPLICATE_EVENTS, SourceKind.KAFKA_RETRACT)


@dataclass(frozen=True)
class Table:
    name: str
    kind: SourceKind
    history: list[Change]
    has_metadata: bool

    def relation(self) -> Relation:
        columns = [Column(name, is_nullable=name == "s") for name in SourceRow._fields]
        return Relation(self.name, columns, columns[:1], ["meta"] if self.has_metadata else [])


@dataclass(frozen=True)
class Step:
    """Writes each history up to the fraction `progress`, and then waits, or restores the job."""

    progress: float
    pause_s: float
    awaits_checkpoint: bool
    # If set, the job is killed after the pause, and restored with this parallelism after the next step's input.
    restore_parallelism: int | None


@dataclass(frozen=True)
class Pipeline:
    tables: list[Table]
    definitions: list[str]
    select: str
    # The sink's columns, in this order. Several rows of the result may have the same key.
    key: list[str]
    values: list[str]
    tags: list[str]
    parallelism: int
    settings: dict[str, str]
    # Empty if the input is bounded.
    schedule: list[Step]

    @property
    def columns(self) -> list[str]:
        return self.key + self.values + self.tags

    @property
    def pauses(self) -> list[float]:
        """The fractions of the histories at which the input pauses. The job starts at the first."""
        if not self.schedule:
            return [1]
        return [self.schedule[0].progress / 2, *(step.progress for step in self.schedule)]

    def query(self, select: str | None = None) -> str:
        return "WITH " + ",\n  ".join(self.definitions) + "\n" + (select or self.select)


def draw_schedule(rng: random.Random) -> list[Step]:
    steps = []
    for percent in sorted(rng.sample(range(10, 100), rng.randint(2, 5))):
        parallelism = rng.choice(PARALLELISMS) if rng.random() < 0.3 else None
        steps.append(Step(percent / 100, rng.choice([0, 0.03, 0.1]), rng.random() < 0.4, parallelism))
    return [*steps, Step(1, 0, False, None)]


def draw_settings(rng: random.Random, is_unbounded: bool, has_kafka: bool) -> tuple[dict[str, str], list[SourceKind]]:
    """Returns the job's settings, and the kinds of sources that suit them, repeated by weight."""
    settings = {"execution.buffer-timeout.interval": rng.choice(["0 ms", "5 ms", "100 ms"])}
    if rng.random() < 0.3:
        settings["table.exec.mini-batch.enabled"] = "true"

    if rng.random() < 0.15:
        settings["table.exec.source.cdc-events-duplicate"] = "true"
        kinds = [SourceKind.DUPLICATE_EVENTS] * 5 + [SourceKind.INSERT_ONLY]
    else:
        kinds = [SourceKind.RETRACT] * 5 + [SourceKind.KEYLESS_RETRACT, SourceKind.INSERT_ONLY]
    if is_unbounded:
        kinds += [SourceKind.POSTGRES_RETRACT, SourceKind.POSTGRES_UPSERT, SourceKind.POSTGRES_UPSERT]
    if has_kafka:
        kinds += [SourceKind.KAFKA_RETRACT] * 3 + [SourceKind.KAFKA_UPSERT] * 6
    return settings, kinds


def draw_tables(rng: random.Random, kinds: list[SourceKind], changes_per_row: int = 2) -> list[Table]:
    tables = []
    for name, size in TABLE_SIZES.items():
        kind = rng.choice(kinds)
        has_metadata = kind is not SourceKind.KEYLESS_RETRACT and rng.random() < 0.25
        tables.append(Table(name, kind, draw_history(rng, size, kind is SourceKind.INSERT_ONLY, changes_per_row), has_metadata))
    return tables


def draw_sink_key(rng: random.Random, result: Relation) -> list[Column]:
    """Returns the result's key, a wider one, one that is computed from it, or arbitrary columns."""
    key = result.key or result.columns
    match rng.randrange(8):
        case 0 | 1:
            return unique([*key, rng.choice(result.columns)])
        case 2:
            return [Column(f"{key[0].sql} + 1", key[0].is_nullable), *key[1:]]
        case 3 | 4:
            return unique(rng.choices(result.columns, k=rng.randint(1, 3)))
        case _:
            return key


def draw_pipeline(seed: int, attempt: int, unbounded_share: float, has_kafka: bool, max_operators: int) -> Pipeline:
    """Another `attempt` draws another query of the same length, for the same tables and schedule."""
    rng = random.Random(seed)
    schedule = draw_schedule(rng) if rng.random() < unbounded_share else []
    parallelism = rng.choice(PARALLELISMS)
    settings, kinds = draw_settings(rng, bool(schedule), has_kafka)
    tables = draw_tables(rng, kinds)

    operator_count, = rng.choices(range(1, MAX_OPERATORS + 1), weights=[3, 4, 3, 2, 1, 1])
    generator = QueryGenerator(random.Random(f"query {seed} {attempt}"), [table.relation() for table in tables])
    result = generator.draw(min(operator_count, max_operators))
    used_tables = [table for table in tables if re.search(rf"\b{table.name}\b", " ".join(generator.definitions))]

    sink_key = draw_sink_key(rng, result)
    key = {f"k{index}": f"COALESCE({column.sql}, -1)" if column.is_nullable else column.sql for index, column in enumerate(sink_key)}
    values = [column.sql for column in result.columns if column not in sink_key]
    items = [f"{expression} AS {name}" for name, expression in key.items()] + values + result.tags
    select = f"SELECT {', '.join(items)} FROM {result.name}"
    return Pipeline(used_tables, generator.definitions, select, list(key), values, result.tags, parallelism, settings, schedule)
