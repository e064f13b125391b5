"""Checkpoints, restores and rescales of state that is twenty times the memory, beside Flink with RocksDB."""

from __future__ import annotations

import contextlib
import itertools
import mmap
import os
import re
import shutil
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

from benches.measure import cpu_time, peak_kib
from benches.state.engines import command

from . import markdown
from .results import DIFFERENT, SAME, Comparison, Part, StateCosts, Usage
from .settings import Settings, add_harness_to_path, require

if TYPE_CHECKING:
    from harness.jobs.large_state import RunningJob, Workload

# The approximate stored size of a key.
KEY_BYTES = 130
STATE_PER_MEMORY = 20
LATENCY_S = 0.02
INTERVAL_S = 2
PARALLELISM = 2
# While the state is filled, one in this many keys is printed. Each batch of each subtask must have one: otherwise a pause
# would include the regular work on several batches.
PROBE_STRIDE = 250
# The millions of keys, and the checkpoint storage. Flink runs where the storage is the disk.
VARIANTS = [(1, "s3"), (10, "s3"), (1, "disk")]
DELETE_ROUNDS = 10
FLINK_MEMORY_MIB = 512
FLINK_SETTINGS = {
    "state.backend.type": "rocksdb",
    "execution.checkpointing.incremental": "true",
    # With a twentieth of the state, RocksDB is many times slower.
    "taskmanager.memory.managed.size": f"{FLINK_MEMORY_MIB}m",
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
    from harness.servers import memory_store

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
    """Measures the most CPU time that a subtask's thread uses between two of its own results."""

    def __init__(self, pid: int) -> None:
        self.longest_s = 0.0
        # Linux lists threads in the order of their creation, which is that of the subtasks.
        self.statistics: list[Path] = []
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if re.search("GroupAgg|Join|Rank", (thread / "comm").read_text()):
                    self.statistics.append(thread / "schedstat")
        if len(self.statistics) != PARALLELISM:
            raise RuntimeError(f"cannot measure the pauses: {len(self.statistics)} threads are named after the keyed operator")
        self.cpu_ns = [self.read_cpu_ns(subtask) for subtask in range(PARALLELISM)]

    def read_cpu_ns(self, subtask: int) -> int:
        # A file object would need more system calls, and each may wait for the interpreter lock.
        descriptor = os.open(self.statistics[subtask], os.O_RDONLY)
        try:
            return int(os.read(descriptor, 100).split()[0])
        finally:
            os.close(descriptor)

    def on_result(self, subtask: int) -> None:
        before_ns = self.cpu_ns[subtask]
        self.cpu_ns[subtask] = self.read_cpu_ns(subtask)
        self.longest_s = max(self.longest_s, (self.cpu_ns[subtask] - before_ns) / 1e9)


def median_times(usages: list[Usage]) -> Usage:
    return Usage(cpu_s=statistics.median(usage.cpu_s for usage in usages), wall_s=statistics.median(usage.wall_s for usage in usages))


@dataclass
class Experiment:
    settings: Settings
    workload: Workload
    storage: Storage
    key_count: int
    flink_home: Path | None
    is_right: bool = True
    restore_count: int = 0

    @contextlib.contextmanager
    def start(self, parallelism: int) -> Iterator[RunningJob]:
        """Runs the job, from its latest checkpoint if it has one."""
        from harness.jobs.large_state import run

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
        """Inserts all keys, and returns the longest pause. That of Flink is not measured."""
        printed = [*range(PROBE_STRIDE, self.key_count, PROBE_STRIDE), self.key_count]
        self.workload.probe(printed)
        job.await_checkpoint()

        self.workload.insert(range(1, self.key_count + 1))
        pauses = None if self.flink_home else PauseMeter(job.process.pid)
        if pauses:
            job.on_result = pauses.on_result
        self.is_right &= job.await_texts(printed)
        job.on_result = lambda _: None
        job.await_checkpoint()
        return pauses.longest_s if pauses else 0.0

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
        self.restore_count += 1
        keys = range(DELETE_ROUNDS + self.restore_count, self.key_count, 1000 * max(self.key_count // 500_000, 1))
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
        with self.start(PARALLELISM) as job:
            startup = self.await_first_result(job)
            pause_s = self.fill(job)
            checkpoint_s = self.delete_keys(job)
            cpu_s = cpu_time(job.process.pid).own_s - startup.cpu_s
            peak_mib = round(peak_kib(job.process.pid) / 1024)

        stored_bytes = sum(self.storage.files().values())
        runs = 1 if self.flink_home else self.settings.runs
        restore = median_times([self.restore(PARALLELISM)[0] for _ in range(runs)])
        rescales = [self.restore(PARALLELISM + (run + 1) % 2) for run in range(runs)]
        rescale = median_times([usage for usage, _ in rescales])
        uploaded_bytes = max(new_bytes for _, new_bytes in rescales)

        costs: StateCosts = {
            "stored_mb": stored_bytes / 1e6,
            "pause_cpu_s": pause_s,
            "startup_s": startup.wall_s,
            "restore_s": restore.wall_s,
            "restore_cpu_s": restore.cpu_s,
            "rescale_cpu_s": rescale.cpu_s,
            "rescale_uploaded_mb": uploaded_bytes / 1e6,
        }
        return Usage(cpu_s=round(cpu_s, 2), peak_mib=peak_mib, checkpoint_s=round(checkpoint_s, 2), rescale_s=round(rescale.wall_s, 2), state=costs)


def run_experiment(settings: Settings, query: str, key_count: int, is_remote: bool, flink_home: Path | None = None) -> tuple[Usage, bool]:
    from harness.jobs.large_state import Workload, file_sizes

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
    from harness.jobs.large_state import QUERIES

    for query, (millions, storage) in itertools.product(QUERIES, VARIANTS):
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
            usages = [text for usage in (row.ours, row.theirs) for text in (f"{usage.cpu_s:.0f}", f"{usage.peak_mib:,.0f}")]
            beside.append([row.query, *usages, markdown.ratio(row), *(f"{seconds:.1f}" for seconds in times)])

    alone_header = ["query, keys, storage", "stored MB", "restore: CPU s", "rescale: CPU s", "rescale: new MB", "longest pause: CPU s", "checkpoint gap s"]
    beside_header = ["query", "CPU s", "peak MiB", "Flink: CPU s", "peak MiB", "CPU ratio"]
    beside_header += ["start s", "restore s", "rescale s", "Flink: start s", "restore s", "rescale s"]
    return [
        markdown.table(alone_header, alone),
        markdown.table(beside_header, beside) if beside else "",
        markdown.bullets(
            f"""A restore and a rescale follow a kill, and last from the start of the process until its first result. *Start* is that time
                without state, which for Flink is mostly the JVM's. Streamkeeper's times are medians of {part.environment.runs}, and its new
                bytes the maximum; its rescales alternate between parallelism {PARALLELISM} and {PARALLELISM + 1}.""",
            f"""A pause is the CPU time of a subtask's thread between two of its results, which each batch has. The checkpoint gap is
                the longest time between two checkpoints during the deletes, with an interval of {INTERVAL_S} s.""",
            f"""`s3` is a mock with {LATENCY_S * 1000:.0f} ms of latency. Beside Flink, both engines checkpoint incrementally to the local disk, and
                are filled once. RocksDB gets {FLINK_MEMORY_MIB} MiB instead of a twentieth of the state. The CPU time covers the inserts and the
                deletes, without startup.""",
            *markdown.failures(part),
        ),
    ]
