"""Mutation tests: each script plants bugs, one at a time, and checks that a Rust test catches each of them."""

import pytest

from harness.paths import ROOT
from harness.scripts import run_python

SCRIPTS = {
    "cluster": "crates/cluster/tests/mutations.py",
    "coordination": "crates/coordination/tests/mutations.py",
    "data-plane": "tests/mutation/data_plane.py",
    "dataflow": "crates/dataflow/tests/mutations.py",
    "datastream": "crates/datastream/tests/mutations.py",
    "keeper": "crates/keeper/tests/foreign/mutations.py",
    "keyed-state": "tests/mutation/keyed_state.py",
    "postgres-cdc": "tests/mutation/postgres_cdc.py",
    "transactions": "tests/mutation/transactions.py",
    "world": "tests/mutation/world.py",
    "zookeeper-sessions": "tests/mutation/zookeeper_sessions.py",
}
each_script = pytest.mark.parametrize("script", SCRIPTS.values(), ids=list(SCRIPTS))


@each_script
def test_mutations_match_the_source(script):
    run_python(script, "--check", PYTHONPATH=str(ROOT / "tests"))


@pytest.mark.manual
@each_script
def test_mutations_are_caught(parameters, script):
    run_python(script, "--only", parameters(only=".").only, PYTHONPATH=str(ROOT / "tests"))


@pytest.mark.nightly
def test_sample_of_one_script_is_caught(request):
    """The seed is the date, so the scripts take turns."""
    option = request.config.option
    if not option.long:
        pytest.skip("it builds the workspace again, so it needs --long")
    script = list(SCRIPTS.values())[option.seed % len(SCRIPTS)]
    run_python(script, "--sample", str(option.seed), PYTHONPATH=str(ROOT / "tests"))
