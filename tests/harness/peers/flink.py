"""The installed releases of Flink and PyFlink, and the environment of programs that use them."""

import os

import pytest

from harness.install import FLINK_VERSION, OLD_FLINK_VERSION, PYFLINK_PYTHON_VERSION, old_python_path
from harness.paths import FOREIGN

HOMES = {FLINK_VERSION: FOREIGN / "flink/pyflink", OLD_FLINK_VERSION: FOREIGN / f"pyflink-{OLD_FLINK_VERSION}/pyflink"}
# Runs the programs that import PyFlink. The component `pyflink-dependencies` installs it.
PYFLINK_PYTHON = str(old_python_path(PYFLINK_PYTHON_VERSION))
VERSIONS = [FLINK_VERSION, pytest.param(OLD_FLINK_VERSION, marks=pytest.mark.needs("old-pyflink"))]
# For tests in which Flink itself runs Python UDFs.
VERSIONS_WITH_BEAM = [
    pytest.param(FLINK_VERSION, marks=pytest.mark.needs("beam")),
    pytest.param(OLD_FLINK_VERSION, marks=pytest.mark.needs("old-pyflink", "old-beam")),
]

# On a busy machine, a JVM can need more than Flink's 10 s to start its RPC service, or to respond.
JVM_OPTIONS = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Dpekko.remote.classic.startup-timeout=120s"]
LONG_TIMEOUTS = ["-Dpekko.ask.timeout=120s", "-Dpekko.lookup.timeout=120s", "-Dheartbeat.timeout=120s"]


def environment(version: str, has_beam: bool = False) -> dict[str, str]:
    paths = [HOMES[version].parent, FOREIGN / "pyflink-dependencies", *([FOREIGN / f"beam-{version}"] if has_beam else [])]
    return os.environ | {"FLINK_HOME": str(HOMES[version]), "PYTHONPATH": os.pathsep.join(map(str, paths))}
