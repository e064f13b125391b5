"""Paimon's JARs for jobs, and its own reader for their tables."""

import json
import subprocess
import threading
from pathlib import Path
from typing import Any

import pytest

from harness.checks import check
from harness.paths import PROGRAMS
from harness.peers.connector_jars import OLD_FLINK, downloaded

needs_paimon = pytest.mark.needs("java-modules", "paimon-jar", "old-pyflink")
JVM_OPTIONS = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]


def paimon_settings() -> dict[str, str]:
    return {"java.flink-jars": str(OLD_FLINK), "java.options": " ".join(JVM_OPTIONS), "pipeline.jars": ";".join(map(str, downloaded("paimon")))}


def paimon_options(table: Path) -> dict[str, object]:
    """The options of a table without a catalog, which saves that catalog's JVM."""
    return {"connector": "paimon", "path": table, "auto-create": "true"}


def snapshots(table: Path) -> list[dict[str, Any]]:
    return sorted((json.loads(file.read_text()) for file in table.glob("snapshot/snapshot-*")), key=lambda snapshot: snapshot["id"])


class PaimonReader:
    """One JVM, which any thread can use for any table."""

    def __init__(self) -> None:
        class_path = ":".join(map(str, [*downloaded("paimon"), *OLD_FLINK.glob("lib/flink-*")]))
        command = ["java", *JVM_OPTIONS, "-Xmx512m", "-cp", class_path, str(PROGRAMS / "PaimonReader.java")]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.lock = threading.Lock()

    def read(self, table: Path, kind: str = "rows") -> list[dict[str, Any]]:
        if not any(table.glob("snapshot/snapshot-*")):
            return []
        assert self.process.stdout
        with self.lock:
            print(kind, table, file=self.process.stdin, flush=True)
            line = self.process.stdout.readline()
        check(line, f"Paimon cannot read {table}")
        return list(json.loads(line))

    def rows(self, table: Path) -> list[tuple[Any, ...]]:
        return sorted(tuple(row.values()) for row in self.read(table))

    def replayed_changelog(self, table: Path) -> list[tuple[Any, ...]]:
        """Applies all changes. A retraction must match a row exactly."""
        rows = []
        for kind, *values in (change.values() for change in self.read(table, "changelog")):
            if kind.startswith("+"):
                rows.append(tuple(values))
            else:
                rows.remove(tuple(values))
        return sorted(rows)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
