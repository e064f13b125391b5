"""`cargo test -p CRATE` must reuse the libraries of a full build."""

import subprocess
import sys
from pathlib import Path

SCRIPT = Path(__file__).parents[1] / "dist/unify_features.py"


def test_each_crate_resolves_the_features_of_the_workspace():
    result = subprocess.run([sys.executable, SCRIPT, "--check"], capture_output=True, text=True, timeout=900, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
