"""ZooKeeper conformance suites, run with third-party clients. Apache ZooKeeper passes the same suites."""

import pytest

from harness.paths import KEEPER_SCRIPTS
from harness.scripts import run_python

NEEDS_APACHE = pytest.mark.needs("zookeeper")
CLIENT_SUITES = ["raw", "limits", "kazoo", "recipes", pytest.param("c", marks=NEEDS_APACHE),
                 pytest.param("zkcli", marks=[NEEDS_APACHE, pytest.mark.nightly])]


@pytest.mark.parametrize("suite", [*CLIENT_SUITES, pytest.param("admin", marks=NEEDS_APACHE), pytest.param("secured", marks=NEEDS_APACHE)])
def test_standalone(binary, suite):
    run_python(KEEPER_SCRIPTS / f"tour_{suite}.py", "--target", f"keeper:{binary}")


@pytest.mark.nightly
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("suite", CLIENT_SUITES)
def test_ensemble_member(binary, suite, role):
    run_python(KEEPER_SCRIPTS / f"tour_{suite}.py", "--target", f"{role}:keeper:{binary}")


@NEEDS_APACHE
def test_apache_reads_our_files():
    run_python(KEEPER_SCRIPTS / "files.py")
