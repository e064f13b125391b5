"""The plans of the simulated world: those of `harness.chaos`, on the keeper, and with rescales."""

import dataclasses
import random

from harness.chaos.plans import Direction, Fault, Operation, Plan, Step, Target, draw_plan

# A leader is killed during a backfill, and a host is frozen during a backup, which is restored in the end.
TOUR = Plan(seed=0, has_apache_zookeeper=False, has_keyed_cdc=True, parallelism=1, steps=(
    Step(Fault.KILL, Target.LEADER, Direction.BOTH, duration_s=3, is_held=True, operation=Operation.BACKFILL, delay_s=1),
    Step(Fault.PAUSE, Target.KEYED, Direction.BOTH, duration_s=12, is_held=True, operation=Operation.BACKUP, delay_s=0.2),
))


def draw_simulated_plan(seed: int) -> Plan:
    plan = draw_plan(seed)
    rng = random.Random(seed)

    def add_rescale(step: Step) -> Step:
        return dataclasses.replace(step, operation=step.operation or rng.choice([None, Operation.RESCALE]))

    return dataclasses.replace(plan, has_apache_zookeeper=False, steps=tuple(map(add_rescale, plan.steps)))
