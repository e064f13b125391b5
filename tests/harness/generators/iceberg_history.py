"""A seeded history of one Iceberg table: a job applies a changelog to it, while it is killed and other writers change the table.

Every snapshot must have the rows of its parent, plus the change that its summary names. For a commit of the job, that is the next
part of the changelog. The seed fixes the changes and the events, but not their timing.
"""

import contextlib
import json
import os
import random
import signal
import subprocess
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import pytest

from harness.checks import check, until
from harness.jobs.runner import SqlRunner, with_clause
from harness.peers.iceberg_java import Java
from harness.peers.iceberg_reader import metadata_file
from harness.servers.iceberg import stop

pytest.importorskip("pyiceberg")

from pyiceberg.manifest import ManifestContent, ManifestEntryStatus
from pyiceberg.table import StaticTable
from pyiceberg.table.snapshots import Snapshot

KEYS = 40
DEFAULT_VALUE = 7
TIMEOUT_S = 180
FAULTS = ["", "", "before-commit:2", "after-commit:1", "after-commit:2", "before-compaction-commit:1", "after-compaction-commit:1"]


class Row(NamedTuple):
    k: int
    p: int
    # Unique within a history.
    v: int


class Change(NamedTuple):
    key: int
    row: Row | None


def apply(rows: list[Row], changes: list[Change]) -> list[Row]:
    latest = dict(changes)
    return sorted([row for row in rows if row.k not in latest] + [row for row in latest.values() if row])


class SnapshotChecker:
    """Reads each snapshot with PyIceberg and, if it is given, with Java."""

    def __init__(self, table: Path, java: Java | None) -> None:
        self.table, self.java = table, java
        self.counts: Counter[str] = Counter()
        self.changelog: list[Change] = []
        self.committed = 0
        self.commits: dict[str, list[Change]] = {}
        self.rows: dict[int | None, list[Row]] = {None: []}
        self.row_ids: dict[int | None, dict[Row, str]] = {None: {}}
        self.loaded = StaticTable.from_metadata(str(metadata_file(table)))

    def check_new_snapshots(self) -> None:
        if (latest := str(metadata_file(self.table))) != self.loaded.metadata_location:
            self.loaded = StaticTable.from_metadata(latest)
        for snapshot in sorted(self.loaded.snapshots(), key=lambda snapshot: snapshot.sequence_number):
            if snapshot.snapshot_id not in self.rows:
                rows = self.read(snapshot)
                expected = self.expected_rows(snapshot, rows)
                check(rows == expected, f"{snapshot!r}\nexpected {expected}\ngot      {rows}")
                self.rows[snapshot.snapshot_id] = rows
                if snapshot.summary["engine-name"] == "streamkeeper" and snapshot.first_row_id is not None:
                    self.check_removed_vectors(snapshot)

    def check_removed_vectors(self, snapshot: Snapshot) -> None:
        """Java's expiry deletes the file of a removed vector, so that file must have no live vector."""
        manifests = [manifest for manifest in snapshot.manifests(self.loaded.io) if manifest.content == ManifestContent.DELETES]
        live = set()
        removed = set()
        for manifest in manifests:
            for entry in manifest.fetch_manifest_entry(self.loaded.io, discard_deleted=False):
                if entry.status != ManifestEntryStatus.DELETED:
                    live.add(entry.data_file.file_path)
                elif entry.snapshot_id == snapshot.snapshot_id:
                    removed.add(entry.data_file.file_path)
        check(not live & removed, f"{snapshot!r} removes only some vectors of {live & removed}")

    def read(self, snapshot: Snapshot) -> list[Row]:
        records = self.loaded.scan(snapshot_id=snapshot.snapshot_id).to_arrow().to_pylist()
        for record in records:
            for name, value in list(record.items())[3:]:
                check(value == (DEFAULT_VALUE if name.startswith("default") else None), f"{record} in {snapshot}")
        values = sorted(list(record.values()) for record in records)

        if self.java:
            lines = [line.split(" ") for line in self.java.ask(f"read-snapshot db.{self.table.name} {snapshot.snapshot_id}")]
            java_rows = [(json.loads(f"[{row}]"), row_id) for row, row_id in lines]
            check(sorted(row for row, _ in java_rows) == values, f"Java reads {java_rows}, but PyIceberg {values} in {snapshot}")
            self.check_row_ids(snapshot, {Row(*row[:3]): row_id for row, row_id in java_rows if snapshot.first_row_id is not None})
        return [Row(*row[:3]) for row in values]

    def check_row_ids(self, snapshot: Snapshot, row_ids: dict[Row, str]) -> None:
        check(len(set(row_ids.values()) - {"null"}) == len(row_ids), f"missing or repeated row ids in {snapshot}: {row_ids}")
        before = self.row_ids[snapshot.parent_snapshot_id]
        if snapshot.summary["engine-name"] == "streamkeeper":
            check(all(before.get(row, row_id) == row_id for row, row_id in row_ids.items()), f"{snapshot!r} changes row ids")
        self.row_ids[snapshot.snapshot_id] = row_ids

    def expected_rows(self, snapshot: Snapshot, rows: list[Row]) -> list[Row]:
        summary = snapshot.summary
        parent = self.rows[snapshot.parent_snapshot_id]
        kind = "compaction" if summary["streamkeeper.compaction"] else summary.operation.value
        self.counts[f"version {2 if snapshot.first_row_id is None else 3}, {summary['engine-name'] or 'Java'} {kind}"] += 1
        check(summary["total-equality-deletes"] == "0", f"{snapshot} has equality deletes")

        if keys := summary["delete-rows"]:
            return apply(parent, [Change(int(key), None) for key in keys.split(",")])
        if row := summary["append-row"]:
            return sorted([*parent, Row(*map(int, row.split(",")))])
        if not (commit := summary["streamkeeper.commit-id"]):
            return parent

        if commit in self.commits:
            self.counts["of these, repeated after a rollback"] += 1
        else:
            # A row's value is its index in the changelog, and each input file ends with a new row.
            end = max((row.v + 1 for row in rows), default=0)
            check(end > self.committed, f"{snapshot!r} has no new row")
            self.commits[commit] = self.changelog[self.committed:end]
            self.committed = end
        return apply(parent, self.commits[commit])


class History:
    def __init__(self, binary: str, directory: str, seed: int, java: Java | None) -> None:
        self.rng = rng = random.Random(seed)
        self.parallelisms = random.Random(seed)
        self.java, self.name, self.version = java, f"t{seed}", 2 + seed % 2
        self.directory = Path(directory, self.name)
        (self.directory / "input").mkdir(parents=True)
        self.cleanup = contextlib.ExitStack()
        self.source_rows: dict[int, Row] = {}
        self.value_column = "v"
        self.added_columns: list[str] = []
        self.step = 0

        self.catalog: dict[str, object] = {"catalog-type": "hadoop", "warehouse": f"{directory}/lake"}
        if java and rng.random() < 0.3:
            self.catalog = {"catalog-type": "rest", "uri": f"http://127.0.0.1:{java.ports[0]}"}
        self.sql = SqlRunner(binary, f"CREATE CATALOG lake {with_clause(self.catalog, type='iceberg', default_database='db')}; USE CATALOG lake;")

        # Without upserts, the partition is outside the key, and updates move rows between partitions.
        self.upserts = rng.random() < 0.75
        self.columns = f"(k INT, p INT, v BIGINT, PRIMARY KEY ({'k, p' if self.upserts else 'k'}) NOT ENFORCED)"
        properties = {
            "format-version": self.version, "write.upsert.enabled": self.upserts,
            "write.metadata.metrics.default": rng.choice([None, None, "none"]), "commit.manifest.min-count-to-merge": rng.choice([None, 3]),
            "flink-maintenance.rewrite.schedule.commit-count": rng.choice([None, 1, 3]),
            "flink-maintenance.rewrite.delete-ratio-threshold": rng.choice([None, 0.6])}
        self.sql.succeeds(f"CREATE TABLE {self.name} {self.columns} {rng.choice(['', 'PARTITIONED BY (p)'])} {with_clause(properties)};")
        self.checker = SnapshotChecker(Path(directory, "lake/db", self.name), java)

    def run(self, steps: int) -> None:
        events = [self.kill, self.kill, self.alter, self.compact, self.expire]
        if self.java:
            events += [self.java_compact, self.java_compact, self.java_delete, self.java_evolve, self.java_expire]
            events += [self.java_append, self.roll_back] if self.upserts else []

        with self.cleanup:
            self.feed(KEYS)
            self.start()
            self.catch_up()
            for step in range(1, steps + 1):
                self.step = step
                self.feed(self.rng.choice([1, 4, 15]))
                if self.rng.random() < 0.6:
                    self.catch_up()
                event = self.rng.choice(events)
                print(f"{self.name}: {event.__name__}")
                event()
            self.feed(KEYS // 2)
            self.catch_up()
        self.check_own_reader()

    def check_own_reader(self) -> None:
        self.checker.check_new_snapshots()
        head = self.checker.loaded.metadata.current_snapshot_id
        row_ids = self.checker.row_ids.get(head)
        table = f"CREATE TEMPORARY TABLE lineage (_row_id BIGINT METADATA VIRTUAL) WITH ('snapshot-id' = '{head}') LIKE {self.name};"
        expected = [f"{row.k},{row.p},{row.v},{row_ids[row] if row_ids else 0}" for row in self.checker.rows[head]]
        self.sql.rows(f"{table} SELECT k, p, {self.value_column}, {'_row_id' if row_ids else 0} FROM lineage;", expected)

    def feed(self, count: int) -> None:
        changelog = self.checker.changelog
        lines = []
        for remaining in reversed(range(count)):
            key = self.rng.randrange(KEYS)
            before = self.source_rows.pop(key, None)
            after = None
            if not (before and remaining and self.rng.random() < 0.25):
                after = self.source_rows[key] = Row(key, key % 2 if self.upserts else self.rng.randrange(2), len(changelog))
            operation = "u" if before and after else "c" if after else "d"
            lines.append(json.dumps({"op": operation, "before": before and before._asdict(), "after": after and after._asdict()}) + "\n")
            changelog.append(Change(key, after))

        staged = self.directory / "staged"
        staged.write_text("".join(lines))
        staged.rename(self.directory / f"input/{len(changelog):06}.json")

    def start(self, fault: str = "") -> None:
        """Starts the job from its latest checkpoint, with a random parallelism."""
        checkpoints = self.directory / "checkpoints"
        restore = ["--from-checkpoint", str(checkpoints)] if checkpoints.exists() else []
        source = with_clause({"connector": "filesystem"}, path=self.directory / "input", format="debezium-json", source__monitor_interval="250 ms")
        sink = with_clause(self.catalog, connector="iceberg", catalog_database="db", catalog_table=self.name, schema_id=0, upsert_enabled=self.upserts)
        script = f"""SET 'execution.checkpointing.interval' = '500 ms'; SET 'execution.checkpointing.dir' = '{checkpoints}';
            CREATE TABLE changes {self.columns} {source}; CREATE TABLE target {self.columns} {sink}; INSERT INTO target SELECT * FROM changes;"""
        command = [self.sql.binary, "sql", "--quiet", "--parallelism", str(self.parallelisms.randint(1, 3)), *restore, "-e", script]
        with open(self.directory / "job.log", "a") as log:
            self.job = subprocess.Popen(command, stderr=log, env=os.environ | {"STREAMKEEPER_FAULT": fault})
        self.cleanup.callback(stop, self.job)

    def catch_up(self) -> None:
        def has_caught_up() -> bool:
            if self.job.poll() is not None:
                check(self.job.returncode == -signal.SIGABRT, (self.directory / "job.log").read_text())
                self.start()
            return self.has_committed_all()

        until("the job commits all changes", has_caught_up, TIMEOUT_S)

    def ask(self, command: str, arguments: object = "") -> None:
        assert self.java
        self.java.ask(f"{command} db.{self.name} {arguments}")

    def kill(self) -> None:
        stop(self.job)
        self.start(self.rng.choice(FAULTS))

    def alter(self) -> None:
        match self.rng.choice(["add or drop", "rename", "widen", "upgrade"]):
            case "rename":
                change = f"RENAME {self.value_column} TO v{self.step}"
                self.value_column = f"v{self.step}"
            case "widen":
                change = "MODIFY k BIGINT NOT NULL"
            case "upgrade" if self.version == 2:
                change = "SET ('format-version' = '3')"
                self.version = 3
            case _ if self.added_columns:
                change = f"DROP {self.added_columns.pop()}"
            case _:
                change = f"ADD added{self.step} STRING"
                self.added_columns.append(f"added{self.step}")
        self.sql.succeeds(f"ALTER TABLE {self.name} {change};")

    def compact(self) -> None:
        self.sql.succeeds(f"CALL system.rewrite_data_files('{self.name}', options => MAP['rewrite-all', '{self.rng.random() < 0.5}']);")

    def expiry_time_ms(self) -> int:
        """A time before which all snapshots are checked."""
        self.checker.check_new_snapshots()
        return self.checker.loaded.current_snapshot().timestamp_ms

    def expire(self) -> None:
        self.sql.succeeds(f"CALL system.expire_snapshots('{self.name}', TO_TIMESTAMP_LTZ({self.expiry_time_ms()}, 3));")

    def java_expire(self) -> None:
        self.ask("rewrite-manifests")
        self.ask("expire-before", self.expiry_time_ms())

    def java_compact(self) -> None:
        self.ask("compact", self.rng.randint(1, 2))

    def java_delete(self) -> None:
        self.ask("delete-rows", ",".join(map(str, self.rng.sample(range(KEYS), 4))))

    def java_append(self) -> None:
        """Adds a row whose key may exist. The job's next change of that key must replace both rows."""
        key = self.rng.randrange(KEYS)
        self.ask("append-row", f"{key},{key % 2},{-self.step}")

    def java_evolve(self) -> None:
        self.checker.check_new_snapshots()
        if len(self.checker.loaded.specs()) == 1 and (self.version == 2 or self.rng.random() < 0.5):
            self.ask("add-buckets", "k 2")
        elif self.version == 3:
            self.ask("add-column", f"default{self.step} {DEFAULT_VALUE}")

    def roll_back(self) -> None:
        """Undoes the latest snapshot, either under the running job or before a restore that must repeat its commit."""
        self.catch_up()
        restores = self.rng.random() < 0.5
        if restores:
            stop(self.job)
            self.feed(6)
            self.start("after-commit:1")
            until("a commit", self.has_committed_all, TIMEOUT_S)
            stop(self.job)

        loaded = self.checker.loaded
        if parent := loaded.snapshot_by_id(loaded.current_snapshot().parent_snapshot_id):
            self.ask("roll-back", parent.snapshot_id)
        if restores:
            self.start()
        self.feed(15)
        self.catch_up()

    def has_committed_all(self) -> bool:
        self.checker.check_new_snapshots()
        return self.checker.committed == len(self.checker.changelog)
