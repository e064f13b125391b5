"""Exactly-once output while a cluster's processes are killed, frozen or partitioned. Each script describes its checks."""

import pytest

from harness.paths import CLUSTER_SCRIPTS
from harness.scripts import run_python

APACHE = [pytest.mark.nightly, pytest.mark.needs("zookeeper")]


@pytest.mark.parametrize("zookeeper_kind", ["keeper", pytest.param("apache39", marks=APACHE), pytest.param("apache38", marks=APACHE)])
def test_kills_and_freezes(parameters, zookeeper_kind):
    args = parameters(faults=(2, 200), rate=(3500, 1200))
    server = [] if zookeeper_kind == "keeper" else ["--zookeeper", zookeeper_kind]
    run_python(CLUSTER_SCRIPTS / "chaos.py", args.binary, *server, "--faults", args.faults, "--rate", args.rate, "--seed", args.seed, "--verbose")


@pytest.mark.needs("netns")
@pytest.mark.nightly
def test_network_partitions(parameters):
    args = parameters(cuts=(1, 30), rate=(2400, 600))
    run_python(CLUSTER_SCRIPTS / "partitions.py", args.binary, "--cuts", args.cuts, "--rate", args.rate, "--seed", args.seed, "--verbose")


@pytest.mark.nightly
def test_leader_and_taskmanager_kills(parameters):
    args = parameters(kills=(4, 100), worker_kills=(2, 10))
    run_python(CLUSTER_SCRIPTS / "leader_kills.py", args.binary, "--kills", args.kills, "--worker-kills", args.worker_kills)


@pytest.mark.nightly
def test_single_process_kills(parameters):
    args = parameters(kills=(5, 50))
    run_python(CLUSTER_SCRIPTS.parent / "kill_campaign.py", args.binary, "--kills", args.kills)
