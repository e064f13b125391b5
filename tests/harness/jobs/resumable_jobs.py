"""Local jobs over a changelog that grows in parts. They are killed after a checkpoint, resumed, and compared with SQLite.

The tables `o` and `c` are Debezium changelogs, and `e` is append-only. Their paths go through /proc/self/cwd, so a
directory with checkpoints can be moved.
"""

import collections
import json
import random
import re
import sqlite3
import subprocess
from collections.abc import Callable
from pathlib import Path

from harness.checks import until

COLUMNS = {"o": ["cid", "v", "s"], "c": ["r", "w"], "e": ["cid", "v", "s"]}
KEYS = {"o": 300, "c": 30, "e": 300}
VALUES = {"cid": range(32), "v": range(100), "s": [None, *range(6)], "r": range(12), "w": range(100)}
NORMALIZE = "SET 'table.exec.source.cdc-events-duplicate' = 'true';"
PRINT_SINK = "CREATE TEMPORARY TABLE sink (k BIGINT, a BIGINT, b BIGINT) WITH ('connector' = 'print');"


def next_events(table: str, part: int, rows: dict[int, dict], rng: random.Random) -> list[dict]:
    """Draws the events of a part, and applies them to `rows`."""
    size = KEYS[table]
    keys = range(part * size, (part + 1) * size) if table == "e" else rng.choices(range(size), k=size // 2 if part else 2 * size)
    events = []
    for key in keys:
        old = rows.pop(key, None)
        if not old or rng.random() > 0.2:
            rows[key] = {"id": key} | {column: rng.choice(VALUES[column]) for column in COLUMNS[table]}
        operation = "c" if not old else "u" if key in rows else "d"
        events.append(rows[key] if table == "e" else {"op": operation, "before": old, "after": rows.get(key)})
    return events


def write_input(directory: Path, parts: int) -> sqlite3.Connection:
    """Writes those of the first `parts` files of each table that are missing. Returns the resulting tables."""
    database = sqlite3.connect(":memory:")
    for table, columns in COLUMNS.items():
        rng = random.Random(table)
        rows: dict[int, dict] = {}
        (directory / table).mkdir(parents=True, exist_ok=True)
        for part in range(parts):
            events = next_events(table, part, rows, rng)
            if not (path := directory / table / str(part)).exists():
                (directory / "next").write_text("".join(json.dumps(event) + "\n" for event in events))
                (directory / "next").rename(path)
        database.execute(f"CREATE TABLE {table} (id, {', '.join(columns)})")
        database.executemany(f"INSERT INTO {table} VALUES (?{', ?' * len(columns)})", [tuple(row.values()) for row in rows.values()])
    return database


def source_tables(root: str = "/proc/self/cwd") -> str:
    """The statements that declare the three tables."""
    statements = ""
    for table, columns in COLUMNS.items():
        key, form = ("", "json") if table == "e" else (" PRIMARY KEY NOT ENFORCED", "debezium-json")
        options = f"'connector' = 'filesystem', 'path' = '{root}/{table}', 'format' = '{form}', 'source.monitor-interval' = '100 ms'"
        statements += f"CREATE TEMPORARY TABLE {table} (id INT{key}, {' INT, '.join(columns)} INT) WITH ({options});\n"
    return statements


class ResumableJob:
    """The runs of one job. Each run after the first restores the latest checkpoint."""

    def __init__(self, binary: str, directory: Path, name: str = "job") -> None:
        self.binary = binary
        self.directory = directory
        self.checkpoints = directory / "checkpoints" / name
        self.output = directory / f"{name}.out"
        self.log = directory / f"{name}.log"

    def printed_rows(self) -> collections.Counter:
        """The sum of the changes that all runs have printed."""
        rows: collections.Counter = collections.Counter()
        for sign, row in re.findall(r"([+-])[IUD]\[(.*)\]", self.output.read_text()):
            rows[tuple(None if value == "null" else int(value) for value in row.split(", "))] += 1 if sign == "+" else -1
        return rows

    def run(self, script: str, is_done: Callable[[], object], *options: str) -> bool:
        """Runs until `is_done` has held for three checkpoints. Returns False if the job exits first."""
        command = [self.binary, "sql", "--quiet", "-e", script, *options]
        command += ["--set", "execution.checkpointing.interval=100ms", "--set", f"execution.checkpointing.dir={self.checkpoints}"]
        if self.checkpoints.exists():
            command += ["--from-savepoint", str(self.checkpoints)]
        with self.output.open("a") as output, self.log.open("w") as log:
            process = subprocess.Popen(command, cwd=self.directory, stdin=subprocess.DEVNULL, stdout=output, stderr=log)
        pointers = set()

        def has_settled() -> bool:
            pointers.add(tuple(path.read_text() for path in self.checkpoints.glob("*/_latest")))
            if not is_done():
                pointers.clear()
            return len(pointers) > 3 or process.poll() is not None

        try:
            until(f"the expected rows of {self.output.stem}", has_settled)
            return process.poll() is None
        finally:
            process.kill()
            process.wait()

    def run_to_rows(self, script: str, rows: sqlite3.Cursor, *options: str) -> bool:
        """Runs until the printed changes add up to `rows`."""
        expected = collections.Counter(rows)
        return self.run(script, lambda: self.printed_rows() == expected, *options)
