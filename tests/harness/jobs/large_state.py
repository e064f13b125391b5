"""Jobs with much keyed state and a few deletes, for tests and for the benchmark of checkpoints, restores and rescales.

Each key has a text. A job prints the text of a key once that key is probed, so its output shows what the state holds.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import re
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

TEXT_BYTES = 100
# Consecutive keys share a hash, which would otherwise dominate the time to write the input.
KEYS_PER_HASH = 16
TIMEOUT_S = 600
RESULT = re.compile(r"(?:(?P<subtask>\d+)> )?\+[IU]\[(?P<key>\d+), (?P<text>\w+)\]")
PROBED_ROWS = "(SELECT * FROM texts UNION ALL SELECT k, '' AS v FROM probes)"
QUERIES = {
    "aggregation": f"SELECT k, MAX(v) FROM {PROBED_ROWS} GROUP BY k HAVING COUNT(*) > 1",
    "join": "SELECT texts.k, v FROM texts JOIN probes ON texts.k = probes.k",
    "top-n": f"""SELECT k, v FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY k ORDER BY v) AS n FROM {PROBED_ROWS})
                 WHERE n <= 2 AND MOD(n, 2) = 0""",
}
TABLES = {"inserts": ("k BIGINT, v STRING", "csv"), "deletes": ("k BIGINT, v STRING", "debezium-json"), "probes": ("k BIGINT", "csv")}


@functools.lru_cache(maxsize=1)
def hash_of(group: int) -> str:
    return hashlib.shake_128(str(group).encode()).hexdigest(KEYS_PER_HASH * TEXT_BYTES // 2)


def text_of(key: int) -> str:
    start = key % KEYS_PER_HASH * TEXT_BYTES
    return hash_of(key // KEYS_PER_HASH)[start : start + TEXT_BYTES]


def file_sizes(directory: Path) -> dict[str, int]:
    """The size of each file below a directory, in which a job may be deleting files."""
    while True:
        with contextlib.suppress(FileNotFoundError):
            return {str(path): path.stat().st_size for path in directory.rglob("*") if path.is_file()}


class Workload:
    """The input files and the script of a job. `query` is SQL, or a name in `QUERIES`."""

    def __init__(self, directory: Path, query: str) -> None:
        self.directory = directory
        self.query = query
        for name in [*TABLES, "local"]:
            (directory / name).mkdir(parents=True)

    def add_file(self, table: str, lines: Iterable[str]) -> None:
        hidden = self.directory / table / ".new"
        with hidden.open("w") as file:
            file.writelines(f"{line}\n" for line in lines)
        hidden.rename(hidden.with_name(str(time.time_ns())))

    def insert(self, keys: Iterable[int]) -> None:
        self.add_file("inserts", (f"{key},{text_of(key)}" for key in keys))

    def delete(self, keys: Iterable[int]) -> None:
        self.add_file("deletes", (json.dumps({"op": "d", "before": {"k": key, "v": text_of(key)}, "after": None}) for key in keys))

    def probe(self, keys: Iterable[int]) -> None:
        self.add_file("probes", map(str, keys))

    def write_script(self, settings: dict[str, str]) -> Path:
        settings = {"io.tmp.dirs": f"{self.directory}/local", "restart-strategy.type": "none"} | settings
        statements = [f"SET '{key}' = '{value}'" for key, value in settings.items()]
        for name, (columns, file_format) in TABLES.items():
            statements.append(f"""CREATE TABLE {name} ({columns}) WITH ('connector' = 'filesystem', 'path' = 'file://{self.directory}/{name}',
                                  'format' = '{file_format}', 'source.monitor-interval' = '100 ms')""")
        statements += [
            "CREATE VIEW texts AS SELECT * FROM inserts UNION ALL SELECT * FROM deletes",
            "CREATE TABLE results (k BIGINT, v STRING) WITH ('connector' = 'print')",
            f"INSERT INTO results {QUERIES.get(self.query, self.query)}",
        ]
        path = self.directory / "job.sql"
        path.write_text("".join(f"{statement};\n" for statement in statements))
        return path


class RunningJob:
    def __init__(self, process: subprocess.Popen[str], log: Path, stored_files: Callable[[], dict[str, int]]) -> None:
        self.process = process
        self.log = log
        self.stored_files = stored_files
        # The text that the job has printed for each key, and has not retracted.
        self.results: dict[int, str] = {}
        # Gets the index of the subtask that has printed a result.
        self.on_result: Callable[[int], None] = lambda _: None

    def read_output(self) -> None:
        assert self.process.stdout
        for line in self.process.stdout:
            if added := RESULT.search(line):
                self.results[int(added["key"])] = added["text"]
                self.on_result(int(added["subtask"] or 1) - 1)
            elif retracted := re.search(r"-[DU]\[(\d+),", line):
                self.results.pop(int(retracted[1]), None)

    def wait_until(self, is_done: Callable[[], object]) -> None:
        """Fails if the job ends, or prints nothing for a long time."""
        progress = len(self.results), time.monotonic()
        while not is_done():
            if len(self.results) != progress[0]:
                progress = len(self.results), time.monotonic()
            if self.process.poll() is not None or time.monotonic() > progress[1] + TIMEOUT_S:
                raise RuntimeError(f"the job has ended or stalled: {self.log.read_text()[-2000:]}")
            time.sleep(0.02)

    def await_texts(self, keys: Sequence[int]) -> bool:
        """Waits for the results of probed keys, and returns whether they are right."""
        missing = list(keys)

        def has_all() -> bool:
            while missing and missing[-1] in self.results:
                missing.pop()
            return not missing

        self.wait_until(has_all)
        return all(self.results[key] == text_of(key) for key in keys)

    def latest_checkpoint(self) -> int:
        return max((int(found[1]) for name in self.stored_files() if (found := re.search(r"chk-(\d+)/_metadata$", name))), default=0)

    def await_checkpoint(self) -> None:
        """Waits for a checkpoint that began after this call. Its successor's manifest proves that it is complete."""
        wanted = self.latest_checkpoint() + 3
        self.wait_until(lambda: self.latest_checkpoint() >= wanted)


@contextlib.contextmanager
def run(command: Sequence[str | Path], directory: Path, stored_files: Callable[[], dict[str, int]]) -> Iterator[RunningJob]:
    """Runs a job, and kills it afterwards. `stored_files` lists its checkpoint storage."""
    with (directory / "log").open("w") as log, subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True, cwd=directory) as process:
        job = RunningJob(process, directory / "log", stored_files)
        reader = threading.Thread(target=job.read_output)
        reader.start()
        try:
            yield job
        finally:
            process.kill()
            reader.join()
