"""Draws a plan of faults from a seed. The same seed always gives the same plan."""

import random
from dataclasses import dataclass
from enum import StrEnum


class Fault(StrEnum):
    """A kind of fault. Its value names it in the manual's table."""

    KILL = "a host is killed"
    PAUSE = "a host is frozen"
    UNPLUGGED = "a host loses its network"
    ISOLATED = "a host loses its peers"
    ONE_WAY = "a host loses its peers in one direction"
    PAIR = "two hosts lose each other"
    POSTGRES = "a host loses PostgreSQL"
    KAFKA = "a host loses Kafka"
    DISK = "a host loses the checkpoint disk"
    ALL_DISKS = "all hosts lose the checkpoint disk"
    KILL_ALL = "all hosts are killed"
    SHUTDOWN = "a host is shut down"
    ZOOKEEPER = "the only ZooKeeper server is killed"

    @property
    def is_total(self) -> bool:
        """Whether the fault leaves no majority or no other path, so that output cannot resume before it is repaired."""
        return self in (Fault.ALL_DISKS, Fault.KILL_ALL, Fault.ZOOKEEPER)


class Target(StrEnum):
    """The role of the host that a fault hits. Except for the leader, its value is a part of a job's name."""

    LEADER = "leader"
    READER = "shared reader"
    BALANCES = "balances"
    LEDGER = "ledger"
    KEYED = "keyed"
    KEYLESS = "keyless"


class Direction(StrEnum):
    """The packets that a partition drops, as seen from its target."""

    BOTH = "both ways"
    OUTGOING = "outgoing"
    INCOMING = "incoming"


class Operation(StrEnum):
    """A command that is running when the fault begins."""

    APPLY = "apply"
    BACKFILL = "backfill"
    BACKUP = "backup"
    RESCALE = "rescale"
    UPGRADE = "upgrade"
    CONFIGURE = "change of the configuration"
    DRAIN = "drain"


JOBS = (Target.BALANCES, Target.LEDGER, Target.KEYED, Target.KEYLESS)
# The faults that depend on the network or the disk. The simulator has the others too.
HOST_FAULTS = [fault for fault in Fault if fault not in (Fault.SHUTDOWN, Fault.ZOOKEEPER)]
# Pauses and partitions leave a replaced host running, so they are drawn more often.
FAULT_WEIGHTS = dict.fromkeys(HOST_FAULTS, 1) | {Fault.PAUSE: 4, Fault.ISOLATED: 2, Fault.ONE_WAY: 2}
TARGETS = {Fault.POSTGRES: [Target.READER, Target.KEYED, Target.KEYLESS], Fault.KAFKA: [Target.KEYED, Target.KEYLESS]}
DIRECTIONS = {
    Fault.ONE_WAY: [Direction.OUTGOING, Direction.INCOMING],
    Fault.PAIR: list(Direction),
    Fault.POSTGRES: list(Direction),
    Fault.KAFKA: list(Direction),
}
# Beyond the default session and heartbeat timeouts of 10 s.
DURATION_RANGE_S = (12, 17)
TOTAL_DURATION_RANGE_S = (2, 6)


@dataclass(frozen=True)
class Step:
    """One fault, and its repair."""

    fault: Fault
    target: Target
    direction: Direction
    duration_s: float
    # A held fault lasts beyond its duration, until all output has resumed. Any other is repaired during the failover.
    is_held: bool
    operation: Operation | None
    # The time between the start of the operation and the fault.
    delay_s: float

    def __str__(self) -> str:
        parts = [str(self.fault)]
        if not self.fault.is_total:
            parts.append(f"target: {self.target}")
        if self.fault in DIRECTIONS:
            parts.append(f"dropped: {self.direction}")
        parts.append(f"for {self.duration_s} s" + (" and until output resumes" if self.is_held else ""))
        if self.operation:
            parts.append(f"{self.delay_s} s into the {self.operation}")
        return ", ".join(parts)


@dataclass(frozen=True)
class Plan:
    """A cluster's setup, and the faults that it suffers one after another."""

    seed: int
    has_apache_zookeeper: bool
    # Whether the job with the keyed sinks reads PostgreSQL's log, or else Kafka.
    has_keyed_cdc: bool
    parallelism: int
    steps: tuple[Step, ...]
    jobs: tuple[Target, ...] = JOBS
    # Without PostgreSQL, all jobs read and write Kafka.
    has_postgres: bool = True
    # Whether the keeper, two JobManagers and three TaskManagers each have a host.
    has_separate_roles: bool = False
    # The timeout of sessions and heartbeats. None is the default.
    timeout_s: int | None = None
    # The time in which the clients run without a fault, at the start and after each recovery.
    calm_s: float = 3

    def __str__(self) -> str:
        zookeeper = "Apache ZooKeeper" if self.has_apache_zookeeper else "the keeper"
        parts = [f"on {zookeeper}", f"jobs: {' and '.join(self.jobs)}", f"parallelism {self.parallelism}"]
        if self.has_keyed_cdc:
            parts.append("keyed sinks from CDC")
        if self.has_separate_roles:
            parts.append("a host for each role")
        if self.timeout_s:
            parts.append(f"timeouts of {self.timeout_s} s")
        heading = f"plan {self.seed}: {', '.join(parts)}"
        return "\n".join([heading, *(f"  {number}. {step}" for number, step in enumerate(self.steps, 1))])


def draw_step(fault: Fault, rng: random.Random) -> Step:
    return Step(
        fault=fault,
        target=rng.choice(TARGETS.get(fault, list(Target))),
        direction=rng.choice(DIRECTIONS.get(fault, [Direction.BOTH])),
        duration_s=round(rng.uniform(*(TOTAL_DURATION_RANGE_S if fault.is_total else DURATION_RANGE_S)), 1),
        is_held=not fault.is_total and rng.random() < 0.75,
        operation=rng.choice([None, None, None, Operation.APPLY, Operation.BACKFILL, Operation.BACKUP]),
        delay_s=round(rng.uniform(0.1, 2), 1),
    )


def draw_plan(seed: int) -> Plan:
    """Consecutive seeds alternate between the two ZooKeepers, and take turns in the kind of their first fault."""
    rng = random.Random(seed)
    faults = [HOST_FAULTS[seed // 2 % len(HOST_FAULTS)], *rng.choices(list(FAULT_WEIGHTS), list(FAULT_WEIGHTS.values()))]
    if Fault.DISK in faults or Fault.ALL_DISKS in faults:
        # Only a restore shows whether the checkpoints are on the right disk.
        faults.append(Fault.KILL_ALL)
    elif rng.random() < 0.3:
        faults += rng.choices(list(FAULT_WEIGHTS), list(FAULT_WEIGHTS.values()))

    return Plan(
        seed=seed,
        has_apache_zookeeper=seed % 2 == 1,
        has_keyed_cdc=rng.random() < 0.5,
        parallelism=rng.choice([1, 1, 2]),
        steps=tuple(draw_step(fault, rng) for fault in faults),
    )
