"""What a run was asked to do, and where the repository's files are."""

from __future__ import annotations

import re
import sys
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
HERE = Path(__file__).resolve().parent


@dataclass(frozen=True)
class Settings:
    binary: Path
    # A temporary directory for input, output and checkpoints.
    directory: Path
    scale: float
    only: str
    flink_home: Path | None
    flink_everyday: str
    runs: int = 1

    def scaled(self, rows: int) -> int:
        return max(round(rows * self.scale), 1000)

    def selects(self, query: str) -> bool:
        return re.search(self.only, query) is not None


def add_harness_to_path() -> None:
    paths = [str(ROOT / path) for path in ("tests", "crates/keeper/tests/foreign", "crates/streamkeeper/tests/cluster")]
    sys.path += [path for path in paths if path not in sys.path]


def require(component: str) -> Path:
    """Installs a component as the system tests do, and makes their harness importable. Returns the installation root."""
    add_harness_to_path()
    from harness.install import install
    from harness.paths import FOREIGN

    if reason := install(component):
        sys.exit(reason)
    return Path(FOREIGN)
