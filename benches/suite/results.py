"""The results of a run, and their JSON file."""

from __future__ import annotations

import dataclasses
import json
from dataclasses import dataclass
from pathlib import Path
from typing import TypedDict

# The resolution of CPU times, and so the smallest denominator of a ratio.
MIN_CPU_S = 0.001
SAME, DIFFERENT, UNDEFINED = "same", "different", "undefined"
# The results are the same, but a job on a live stream, or its producer, has not kept up.
LAGGING = "lagging"


class StateCosts(TypedDict):
    """What large_state.py measures, apart from CPU, checkpoint and rescale times."""

    stored_mb: float
    pause_cpu_s: float
    startup_s: float
    restore_s: float
    restore_cpu_s: float
    rescale_cpu_s: float
    rescale_uploaded_mb: float


@dataclass(frozen=True)
class Usage:
    """The resources that one engine used for one query."""

    cpu_s: float = 0.0
    peak_mib: float = 0.0
    # Flink only: the most memory in use after a garbage collection.
    live_mib: float = 0.0
    # Flink only: the size of its heap, where that is varied, and the setting that was faster, where several were tried.
    heap_mib: float = 0.0
    tuning: str = ""
    # dbsp only: the part of `cpu_s` that parsed the input.
    parsing_cpu_s: float = 0.0
    # The query was stopped at the time limit, so `cpu_s` is a lower bound.
    timed_out: bool = False
    error: str = ""
    # Backpressure and large state only: the duration of a checkpoint, and the durations of a rescale and a drain.
    checkpoint_s: float = 0.0
    rescale_s: float = 0.0
    drain_s: float = 0.0
    # The duration of the job or of the measurement by the clock, in the parts that need it.
    wall_s: float = 0.0
    # The median time from the source to the sink, of all changes and of the deletes.
    latency_s: float = 0.0
    delete_latency_s: float = 0.0
    state: StateCosts | None = None
    # The 99th percentile, beside the median in `latency_s`.
    p99_latency_s: float = 0.0
    # Idle tables only: the checkpoint files that were written during `wall_s`, and still exist.
    written_files: int = 0
    # Production only: the completed checkpoints before the final one. None in results from before they were counted.
    checkpoints: int | None = None

    def minus(self, baseline: Usage) -> Usage:
        if self.error or baseline.error:
            return Usage(error=self.error or baseline.error)
        checkpoints = None if self.checkpoints is None else self.checkpoints - (baseline.checkpoints or 0)
        return dataclasses.replace(self, cpu_s=round(max(self.cpu_s - baseline.cpu_s, MIN_CPU_S), 4), checkpoints=checkpoints)


@dataclass(frozen=True)
class Comparison:
    """One query on Streamkeeper and, unless `theirs` is None, on the other engine."""

    query: str
    rows: int
    ours: Usage
    theirs: Usage | None
    # SAME, DIFFERENT, UNDEFINED or LAGGING; empty if the results were not compared.
    check: str = ""

    @property
    def ratio(self) -> float | None:
        """The other engine's CPU time as a multiple of ours."""
        if self.theirs is None or self.theirs.error or self.ours.error or self.ours.timed_out:
            return None
        return self.theirs.cpu_s / max(self.ours.cpu_s, MIN_CPU_S)


@dataclass(frozen=True)
class Environment:
    date: str
    machine: str
    # The output of `streamkeeper --version`, and the commit if it is known.
    build: str
    # The share of the machine's CPU time that other processes used.
    other_load_percent: float
    wall_s: float
    # The number of runs of which a comparison with a warm Flink reports the median.
    runs: int = 1
    # The start of the binary's SHA-256 hash, which tells apart two builds of one commit.
    binary_hash: str = ""
    # The binary is the static one of `dist/build`.
    is_packaged: bool = False

    def has_build_of(self, other: Environment) -> bool:
        return (self.build, self.binary_hash) == (other.build, other.binary_hash)


@dataclass(frozen=True)
class Part:
    environment: Environment
    # The other engine, with its version.
    other_engine: str
    comparisons: list[Comparison]


def load(path: Path) -> dict[str, Part]:
    parts = {}
    for name, part in (json.loads(path.read_text()) if path.exists() else {}).items():
        comparisons = [
            Comparison(row["query"], row["rows"], Usage(**row["ours"]), row["theirs"] and Usage(**row["theirs"]), row["check"])
            for row in part["comparisons"]
        ]
        parts[name] = Part(Environment(**part["environment"]), part["other_engine"], comparisons)
    return parts


def save(path: Path, parts: dict[str, Part]) -> None:
    """Writes one comparison per line, which keeps the file short and its diffs readable."""

    def text(name: str, part: Part) -> str:
        head = f'"environment": {json.dumps(dataclasses.asdict(part.environment))}, "other_engine": {json.dumps(part.other_engine)}'
        rows = ",\n".join(json.dumps(dataclasses.asdict(comparison)) for comparison in part.comparisons)
        return f'"{name}": {{{head}, "comparisons": [\n{rows}\n]}}'

    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("{\n" + ",\n".join(text(name, part) for name, part in parts.items()) + "\n}\n")
