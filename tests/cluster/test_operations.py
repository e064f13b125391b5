"""Routine operations: rescaling, upgrades, the ZooKeeper write budget, the cluster benchmark and release packages."""

import pytest

from harness.paths import CLUSTER_SCRIPTS, ROOT
from harness.scripts import run_python


@pytest.mark.nightly
def test_rescale_and_upgrade_under_kills(parameters):
    args = parameters(steps=(5, 50), rate=(1100, 400))
    run_python(CLUSTER_SCRIPTS / "operations.py", args.binary, "--steps", args.steps, "--rate", args.rate, "--seed", args.seed)


@pytest.mark.nightly
def test_rescale_pause(parameters):
    args = parameters(keys=(20_000, 100_000), steps=(2, 8))
    run_python(CLUSTER_SCRIPTS / "rescale_pause.py", args.binary, "--keys", args.keys, "--steps", args.steps)


@pytest.mark.nightly
def test_zookeeper_write_budget(parameters):
    args = parameters(jobs=(50, 200))
    run_python(CLUSTER_SCRIPTS / "budget.py", args.binary, "--jobs", args.jobs)


@pytest.mark.nightly
def test_cluster_benchmark_measures_and_cleans_up(binary):
    run_python(CLUSTER_SCRIPTS / "bench.py", binary)


@pytest.mark.nightly
def test_archive_and_wheel_run_the_main_job(binary):
    run_python(ROOT / "dist/try", "--binary", binary)
