"""Differential tests: the keeper and Apache ZooKeeper give the same response to each of a series of random requests.

A failure prints the seed and the step of the first difference. The servers run without fsync.
"""

import pytest

from ensemble import Seat
from harness.paths import KEEPER_SCRIPTS, example
from harness.scripts import run_command

pytestmark = pytest.mark.needs("zookeeper")

CFG = {
    "minSessionTimeout": 1000,
    "maxSessionTimeout": 60000,
    "forceSync": "no",
    # Containers and TTL nodes must not go by themselves while answers are compared.
    "znode.container.checkIntervalMs": 3600000,
}


@pytest.mark.parametrize("version", ["3.9", pytest.param("3.8", marks=pytest.mark.nightly)])
def test_standalone(parameters, version):
    args = parameters(steps=(1500, 100_000))
    run_command(KEEPER_SCRIPTS / "differential.sh", args.binary, example("differential"), version, args.seed, args.steps)


@pytest.mark.nightly
@pytest.mark.parametrize("role", ["follower", "leader"])
def test_ensemble_member(parameters, role):
    args = parameters(steps=(3000, 50_000), version="3.9")
    with Seat(f"{role}:keeper:{args.binary}", CFG) as ours, Seat(f"{role}:apache{args.version.replace('.', '')}", CFG) as theirs:
        run_command(example("differential"), "--ours", ours.address, "--theirs", theirs.address, "--version", args.version,
                    "--seed", args.seed, "--steps", args.steps)
