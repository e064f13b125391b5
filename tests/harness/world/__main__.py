"""Runs one plan inside the simulator, prints its timeline, and copies the hosts' logs to the working directory.

    python -m harness.world BINARY short|full|tour SEED
"""

import contextlib
import os
import shutil
import sys
from pathlib import Path

from harness.chaos.oracles import find_violations
from harness.chaos.plans import Operation, Plan
from harness.chaos.scenario import Scenario
from harness.chaos.systems import Database, Systems
from harness.world.broker import SimulatedBroker
from harness.world.cluster import KAFKA_ADDRESS, POSTGRES_ADDRESS, SeparateRolesCluster, SimulatedCluster
from harness.world.plans import PLANS

DIRECTORY = "/dev/shm/world"


def find_late_writes(plan: Plan, broker: SimulatedBroker) -> list[str]:
    """A replaced task writes no key after its successor, whose connection is newer. A rescale can move a key to an older task."""
    if any(step.operation == Operation.RESCALE for step in plan.steps):
        return []
    return [f"a replaced task has written {record}" for record in broker.logs["batches"].late_records]


def main(binary: str, plan: Plan) -> None:
    results = Path.cwd()
    os.mkdir(DIRECTORY)
    os.chdir(DIRECTORY)
    print(plan)

    # All processes end with the simulator, so nothing runs the callbacks.
    cleanup = contextlib.ExitStack()
    broker = SimulatedBroker(KAFKA_ADDRESS)
    systems = Systems(broker, Database(DIRECTORY, cleanup, POSTGRES_ADDRESS) if plan.has_postgres else None)
    cluster_type = SeparateRolesCluster if plan.has_separate_roles else SimulatedCluster
    scenario = Scenario(plan, binary, DIRECTORY, cleanup, cluster_type, lambda: systems)
    try:
        scenario.run()
    finally:
        print(scenario.history.describe_timeline())
        for log in Path(DIRECTORY).glob("*.log"):
            shutil.copy(log, results)
        if plan.has_postgres:
            shutil.copy(f"{DIRECTORY}/postgres/log", results / "postgres.log")

    if violations := [*find_violations(scenario.history), *find_late_writes(plan, broker)]:
        sys.exit("\n".join(["VIOLATIONS", *violations]))


main(sys.argv[1], PLANS[sys.argv[2]](int(sys.argv[3])))
