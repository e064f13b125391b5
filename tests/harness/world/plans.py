"""The plans of the simulated world: full ones like those of `harness.chaos`, and short ones with one job and one fault."""

import dataclasses
import random
from collections.abc import Callable

from harness.chaos.plans import JOBS, Direction, Fault, Operation, Plan, Step, Target, draw_plan

# A leader is killed during a backfill, and a host is frozen during a backup, which is restored in the end.
TOUR = Plan(seed=0, has_apache_zookeeper=False, has_keyed_cdc=True, parallelism=1, steps=(
    Step(Fault.KILL, Target.LEADER, Direction.BOTH, duration_s=3, is_held=True, operation=Operation.BACKFILL, delay_s=1),
    Step(Fault.PAUSE, Target.KEYED, Direction.BOTH, duration_s=12, is_held=True, operation=Operation.BACKUP, delay_s=0.2),
))


OPERATIONS = {
    Target.BALANCES: [Operation.APPLY, Operation.BACKFILL, Operation.BACKFILL, Operation.BACKUP, Operation.DRAIN],
    Target.LEDGER: [Operation.BACKUP, Operation.DRAIN],
    Target.KEYED: [Operation.BACKFILL, Operation.BACKFILL, Operation.BACKUP, Operation.RESCALE, Operation.DRAIN],
    Target.KEYLESS: [Operation.UPGRADE, Operation.CONFIGURE, Operation.BACKUP, Operation.RESCALE, Operation.DRAIN],
}
SHORT_TIMEOUT_S = 4


def draw_full_plan(seed: int) -> Plan:
    plan = draw_plan(seed)
    rng = random.Random(seed)

    def add_rescale(step: Step) -> Step:
        return dataclasses.replace(step, operation=step.operation or rng.choice([None, Operation.RESCALE]))

    return dataclasses.replace(plan, has_apache_zookeeper=False, steps=tuple(map(add_rescale, plan.steps)))


def draw_short_step(rng: random.Random, job: Target, has_separate_roles: bool) -> Step:
    faults = [Fault.PAUSE, Fault.PAUSE, Fault.KILL, *(fault for fault in Fault if fault not in (Fault.POSTGRES, Fault.ZOOKEEPER))]
    if has_separate_roles:
        faults.append(Fault.ZOOKEEPER)
    fault = rng.choice(faults)
    # A fault ends before anyone is replaced, during the replacement, or after it.
    duration_s = rng.uniform(0.1, SHORT_TIMEOUT_S + 2)
    return Step(
        fault=fault,
        target=job if fault == Fault.KAFKA else rng.choice([job, job, Target.LEADER]),
        direction=Direction.BOTH,
        duration_s=round(duration_s, 2),
        is_held=not fault.is_total and rng.random() < 0.5,
        operation=rng.choice([None, None, *OPERATIONS[job]]),
        # Computation takes no time here, so the phases of an operation last from milliseconds to seconds.
        delay_s=round(10 ** rng.uniform(-3, 0.5), 3),
    )


def draw_short_plan(seed: int) -> Plan:
    """Consecutive seeds take turns in their job."""
    rng = random.Random(seed)
    job = JOBS[seed % len(JOBS)]
    has_separate_roles = rng.random() < 0.5
    steps = [draw_short_step(rng, job, has_separate_roles)]
    if steps[0].fault in (Fault.DISK, Fault.ALL_DISKS):
        # Only a restore shows whether the checkpoints are on the right disk.
        steps.append(Step(Fault.KILL_ALL, job, Direction.BOTH, duration_s=0.1, is_held=False, operation=None, delay_s=0))

    return Plan(seed=seed, has_apache_zookeeper=False, has_keyed_cdc=False, parallelism=rng.choice([1, 1, 2]), steps=tuple(steps), jobs=(job,),
                has_postgres=False, has_separate_roles=has_separate_roles, timeout_s=SHORT_TIMEOUT_S, calm_s=0.5)


PLANS: dict[str, Callable[[int], Plan]] = {"short": draw_short_plan, "full": draw_full_plan, "tour": lambda _: TOUR}
