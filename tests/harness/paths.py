"""Locations of the repository, the binary under test and installed third-party programs."""

import os
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BINARY = os.path.abspath(os.environ.get("STREAMKEEPER_BINARY") or ROOT / "target/debug/streamkeeper")
FOREIGN = Path(os.path.abspath(os.environ.get("FOREIGN_DIR") or ROOT / "target/foreign"))
# Java, C, JavaScript and Python sources that tests compile or run.
PROGRAMS = ROOT / "tests/programs"

# The test scripts of the first release, which pytest runs as subprocesses.
CLUSTER_SCRIPTS = ROOT / "crates/streamkeeper/tests/cluster"
KEEPER_SCRIPTS = ROOT / "crates/keeper/tests/foreign"
REST_SCRIPTS = ROOT / "crates/cluster/tests/foreign"


def example(name: str) -> str:
    """Returns the path of a Cargo example that was built with the binary under test."""
    path = Path(BINARY).parent / "examples" / name
    if not path.exists():
        raise FileNotFoundError(f"{path} is missing: build it with `cargo build --workspace --examples`")
    return str(path)
