"""The one command of `examples/zookeeper` succeeds."""

import os
import subprocess

from harness.paths import ROOT


def test_the_failover_script_finds_exact_rows(binary, directory):
    environment = os.environ | {"STREAMKEEPER": binary, "TMPDIR": directory}
    done = subprocess.run([ROOT / "examples/zookeeper/failover.sh"], env=environment, check=False, capture_output=True, text=True)
    assert done.returncode == 0 and "checked exactly once" in done.stdout, done.stdout + done.stderr
