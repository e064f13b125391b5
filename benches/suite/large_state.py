"""Checkpoints, restores and rescales of state that is twenty times the memory, beside Flink with RocksDB."""

from __future__ import annotations

import contextlib
import mmap
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

from benches.measure import cpu_time
from benches.state.engines import command

from . import markdown
from .results import DIFFERENT, SAME, Comparison, Part, StateCosts, Usage
from .settings import Settings, add_harness_to_path, require

if TYPE_CHECKING:
    from harness.large_state import RunningJob, Workload

# The approximate stored size of a key.
KEY_BYTES = 130
STATE_PER_MEMORY = 20
LATENCY_S = 0.02
INTERVAL_S = 2
# While the state is filled, one in this many keys is printed.
PROBE_STRIDE = 5_000
DELETE_ROUNDS = 10
FLINK_SETTINGS = {
    "state.backend.type": "rocksdb",
    "execution.checkpointing.incremental": "true",
    "rest.bind-address": "127.0.0.1",
    "jobmanager.bind-host": "127.0.0.1",
    "taskmanager.bind-host": "127.0.0.1",
}


@dataclass(frozen=True)
class Storage:
    url: str
    # The command line options that select the storage.
    options: list[str]
    files: Callable[[], dict[str, int]]


@contextlib.contextmanager
def object_store(directory: Path) -> Iterator[Storage]:
    """An S3 server with latency, which keeps large objects in temporary files."""
    from harness import memory_store

    bucket = memory_store.Bucket()

    def respond(request: memory_store.Request) -> memory_store.Response:
        response = bucket.respond(request)
        content = bucket.objects.get(request.key)
        if isinstance(content, bytes) and len(content) > 4 << 20:
            with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
                file.write(content)
                bucket.objects[request.key] = cast(bytes, mmap.mmap(file.fileno(), 0))
        return response

    with memory_store.serve(respond, lambda _: time.sleep(LATENCY_S)) as options:
        yield Storage("s3://bucket/checkpoints", options, lambda: {name: len(content) for name, content in bucket.objects.copy().items()})


class PauseMeter:
    """Measures the most CPU time that a task's thread uses between two results."""

    def __init__(self, pid: int) -> None:
        self.cpu_ns: dict[Path, int] = {}
        self.longest_s = 0.0
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if re.search("GroupAgg|Join|Rank", (thread / "comm").read_text()):
                    self.cpu_ns[thread] = self.read(thread)

    @staticmethod
    def read(thread: Path) -> int:
        return int((thread / "schedstat").read_text().split()[0])

    def on_result(self) -> None:
        for thread, before in self.cpu_ns.items():
            self.cpu_ns[thread] = self.read(thread)
            self.longest_s = max(self.longest_s, (self.cpu_ns[thread] - before) / 1e9)


@dataclass
class Experiment:
    settings: Settings
    workload: Workload
    storage: Storage
    key_count: int
    flink_home: Path | None
    is_right: bool = True

    @contextlib.contextmanager
    def start(self, parallelism: int) -> Iterator[RunningJob]:
        """Runs the job, from its latest checkpoint if it has one."""
        from harness.large_state import run

        keys = {
            "parallelism.default": str(parallelism),
            "execution.checkpointing.dir": self.storage.url,
            "execution.checkpointing.interval": f"{INTERVAL_S} s",
            "taskmanager.memory.managed.size": str(max(self.key_count * KEY_BYTES // STATE_PER_MEMORY, 4 << 20)),
        }
        checkpoints = [Path(name).parent for name in self.storage.files() if name.endswith("/_metadata")]
        options = self.storage.options
        if self.flink_home:
            keys |= FLINK_SETTINGS
            if checkpoints:
                latest = max(checkpoints, key=lambda path: int(path.name.removeprefix("chk-")))
                keys |= {"execution.state-recovery.path": f"file://{latest}", "execution.state-recovery.claim-mode": "CLAIM"}
        elif checkpoints:
            options = [*options, "--from-checkpoint", self.storage.url]

        arguments = command(str(self.settings.binary), str(self.flink_home or ""), self.workload.write_script(keys))
        with run([*arguments, *options], self.workload.directory, self.storage.files) as job:
            yield job

    def await_first_result(self, job: RunningJob) -> Usage:
        began = time.monotonic()
        job.wait_until(lambda: job.results)
        return Usage(cpu_s=cpu_time(job.process.pid).own_s, wall_s=time.monotonic() - began)

    def fill(self, job: RunningJob) -> float:
        """Inserts all keys, and returns the longest pause."""
        printed = [*range(PROBE_STRIDE, self.key_count, PROBE_STRIDE), self.key_count]
        self.workload.probe(printed)
        job.await_checkpoint()

        pauses = PauseMeter(job.process.pid)
        if not (pauses.cpu_ns or self.flink_home):
            raise RuntimeError("cannot measure the pauses: no thread is named after the keyed operator")
        job.on_result = pauses.on_result
        self.workload.insert(range(1, self.key_count + 1))
        self.is_right &= job.await_texts(printed)
        job.on_result = lambda: None
        job.await_checkpoint()
        return pauses.longest_s

    def delete_keys(self, job: RunningJob) -> float:
        """Deletes a thousandth of the keys per checkpoint, and returns the longest time between two checkpoints."""
        gaps = []
        for remainder in range(1, DELETE_ROUNDS + 1):
            began = time.monotonic()
            has_advanced = partial(lambda latest: job.latest_checkpoint() > latest, job.latest_checkpoint())
            self.workload.delete(range(remainder, self.key_count, 1000))
            job.wait_until(has_advanced)
            gaps.append(time.monotonic() - began)
        job.await_checkpoint()
        return max(gaps)

    def restore(self, parallelism: int) -> tuple[Usage, int]:
        """Returns the time until the first result, and the size of the new files three checkpoints later."""
        keys = range(DELETE_ROUNDS + parallelism, self.key_count, 1000 * max(self.key_count // 500_000, 1))
        self.workload.probe(keys)
        earlier = self.storage.files()
        with self.start(parallelism) as job:
            usage = self.await_first_result(job)
            self.is_right &= job.await_texts(keys)
            job.await_checkpoint()
        return usage, sum(size for name, size in self.storage.files().items() if name not in earlier)

    def measure(self) -> Usage:
        self.workload.insert([0])
        self.workload.probe([0])
        with self.start(2) as job:
            startup = self.await_first_result(job)
            pause_s = self.fill(job)
            checkpoint_s = self.delete_keys(job)
            cpu_s = cpu_time(job.process.pid).own_s - startup.cpu_s

        stored_bytes = sum(self.storage.files().values())
        restore, _ = self.restore(2)
        rescale, uploaded_bytes = self.restore(3)
        costs: StateCosts = {
            "stored_mb": stored_bytes / 1e6,
            "pause_cpu_s": pause_s,
            "startup_s": startup.wall_s,
            "restore_s": restore.wall_s,
            "restore_cpu_s": restore.cpu_s,
            "rescale_cpu_s": rescale.cpu_s,
            "rescale_uploaded_mb": uploaded_bytes / 1e6,
        }
        return Usage(cpu_s=round(cpu_s, 2), checkpoint_s=round(checkpoint_s, 2), rescale_s=round(rescale.wall_s, 2), state=costs)


def run_experiment(settings: Settings, query: str, key_count: int, is_remote: bool, flink_home: Path | None = None) -> tuple[Usage, bool]:
    from harness.large_state import Workload, file_sizes

    directory = settings.directory / "large-state"
    workload = Workload(directory, query)
    local = Storage(f"file://{directory}/checkpoints", [], partial(file_sizes, directory / "checkpoints"))
    try:
        with object_store(directory) if is_remote else contextlib.nullcontext(local) as storage:
            experiment = Experiment(settings, workload, storage, key_count, flink_home)
            return experiment.measure(), experiment.is_right
    except RuntimeError as error:
        return Usage(error=" ".join(str(error).split())), True
    finally:
        shutil.rmtree(directory)


def measure(settings: Settings, report: Callable[[Comparison], None]) -> str:
    add_harness_to_path()
    from harness.large_state import QUERIES

    variants = [(query, millions, storage) for query in QUERIES for millions, storage in [(1, "s3"), (10, "s3"), (10, "disk")]]
    for query, millions, storage in [*variants, ("aggregation", 100, "s3")]:
        name = f"{query}/{millions}m/{storage}"
        if not settings.selects(name):
            continue

        key_count = settings.scaled(millions * 1_000_000)
        ours, is_right = run_experiment(settings, query, key_count, storage == "s3")
        theirs = None
        if storage == "disk":
            theirs, is_flink_right = run_experiment(settings, query, key_count, False, settings.flink_home or require("flink") / "flink/pyflink")
            is_right &= is_flink_right
        report(Comparison(name, key_count, ours, theirs, SAME if is_right else DIFFERENT))
    return "Flink with RocksDB"


def describe(part: Part) -> list[str]:
    alone, beside = [], []
    for row in part.comparisons:
        if not (ours := row.ours.state):
            continue
        figures = [ours["stored_mb"], ours["restore_cpu_s"], ours["rescale_cpu_s"], ours["rescale_uploaded_mb"], ours["pause_cpu_s"], row.ours.checkpoint_s]
        alone.append([row.query, *(f"{figure:,.2f}" for figure in figures)])
        if row.theirs and (theirs := row.theirs.state):
            times = [ours["startup_s"], ours["restore_s"], row.ours.rescale_s, theirs["startup_s"], theirs["restore_s"], row.theirs.rescale_s]
            beside.append([row.query, markdown.ratio(row), *(f"{seconds:.1f}" for seconds in times)])

    alone_header = ["query, keys, storage", "stored MB", "restore: CPU s", "rescale: CPU s", "rescale: new MB", "longest pause: CPU s", "checkpoint gap s"]
    beside_header = ["query", "rows per CPU s: ratio", "start s", "restore s", "rescale s", "Flink: start s", "restore s", "rescale s"]
    return [
        markdown.table(alone_header, alone),
        markdown.table(beside_header, beside) if beside else "",
        markdown.bullets(
            """A restore and a rescale follow a kill, and last from the start of the process until its first result. *Start* is that time
               without state, which for Flink is mostly the JVM's.""",
            f"""A pause is the CPU time of an operator's thread between two results, which are {PROBE_STRIDE:,} rows apart. The checkpoint gap is
                the longest time between two checkpoints during the deletes, with an interval of {INTERVAL_S} s.""",
            f"""`s3` is a mock with {LATENCY_S * 1000:.0f} ms of latency. Beside Flink, both engines checkpoint incrementally to the local disk, and
                run once.""",
            *markdown.failures(part),
        ),
    ]
