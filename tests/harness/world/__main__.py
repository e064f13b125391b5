"""Runs one plan inside the simulator, prints its timeline, and copies the hosts' logs to the working directory.

    python -m harness.world BINARY SEED|tour
"""

import contextlib
import os
import shutil
import sys
from pathlib import Path

from harness.chaos.oracles import find_violations
from harness.chaos.plans import Plan
from harness.chaos.scenario import Scenario
from harness.chaos.systems import Systems
from harness.world.broker import SimulatedBroker
from harness.world.cluster import KAFKA_ADDRESS, POSTGRES_ADDRESS, SimulatedCluster
from harness.world.plans import TOUR, draw_simulated_plan

DIRECTORY = "/dev/shm/world"


def main(binary: str, plan: Plan) -> None:
    results = Path.cwd()
    os.mkdir(DIRECTORY)
    os.chdir(DIRECTORY)
    print(plan)

    # All processes end with the simulator, so nothing runs the callbacks.
    cleanup = contextlib.ExitStack()
    systems = Systems(DIRECTORY, cleanup, POSTGRES_ADDRESS, SimulatedBroker(KAFKA_ADDRESS))
    scenario = Scenario(plan, binary, DIRECTORY, cleanup, SimulatedCluster, lambda: systems)
    try:
        scenario.run()
    finally:
        print(scenario.history.describe_timeline())
        for log in Path(DIRECTORY).glob("*.log"):
            shutil.copy(log, results)
        shutil.copy(f"{DIRECTORY}/postgres/log", results / "postgres.log")

    if violations := find_violations(scenario.history):
        sys.exit("\n".join(["VIOLATIONS", *violations]))


main(sys.argv[1], TOUR if sys.argv[2] == "tour" else draw_simulated_plan(int(sys.argv[2])))
