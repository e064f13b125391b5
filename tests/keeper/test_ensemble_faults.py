"""An ensemble stays linearizable while members are killed, frozen, partitioned, corrupted and wiped.

The clients of the `histories` example do the work and check their histories. In the end, all members must have equal digests
at equal zxids. A layout lists the members by id: `k` (the keeper), `apache38` or `apache39`. `--param only=REGEX` selects faults.
"""

import collections
import os
import random
import re
import shutil
import subprocess
import time
from types import SimpleNamespace

import pytest

import hosts
from ensemble import VERSION, Ensemble, Member
from harness.paths import example

pytestmark = pytest.mark.netns

# How often each kind is drawn.
KINDS = {
    "killed": 4,
    "frozen": 3,
    "cut off": 3,
    "cut off one way": 3,
    "a bridge": 2,
    "all killed": 1,
    "its data directory lost": 1,
    "its log damaged": 1,
}
# During these all others must be there, as nobody else may have what this one loses.
LOSSES = ("its data directory lost", "its log damaged")


class Faults:
    """What is done to the ensemble."""

    def __init__(self, ensemble: Ensemble, args: SimpleNamespace) -> None:
        self.ensemble, self.args = ensemble, args
        self.rng = random.Random(args.seed)
        self.counts: collections.Counter[str] = collections.Counter()
        self.led: collections.Counter[str] = collections.Counter()
        self.slowest = 0.0

    def tell(self, what: str) -> None:
        print(f"{time.strftime('%H:%M:%S')} {what}", flush=True)

    def done(self) -> int:
        return sum(self.counts[kind] for kind in KINDS)

    def run_one(self) -> None:
        """One fault, or two at a time, and all is well again."""
        leader = self.ensemble.leader()
        side = leader.target.partition(":")[0]
        self.led[side] += 1
        kinds = [kind for kind in KINDS if re.search(self.args.only, kind)]
        kind = self.rng.choices(kinds, [KINDS[kind] for kind in kinds])[0]
        # The sides take turns: who has led for long has to go.
        sides = {member.target.partition(":")[0] for member in self.ensemble.members}
        least = min(self.led[each] for each in sides)
        deposed = self.rng.random() < 0.4 or self.led[side] > least + 3
        victim = leader if deposed else self.rng.choice(self.ensemble.members)
        heal = [self.begin(kind, victim)]
        if kind not in (*LOSSES, "all killed") and self.rng.random() < 0.2:
            time.sleep(self.rng.uniform(0, 1))
            other = self.rng.choice(self.ensemble.others(victim))
            heal.append(self.begin(self.rng.choice(["killed", "frozen", "cut off one way"]), other))
        for each in heal:
            each()
        healed = time.monotonic()
        self.ensemble.settle()
        took = time.monotonic() - healed
        if took > self.slowest:
            self.tell(f"{took:.1f} s until all served")
        self.slowest = max(self.slowest, took)
        time.sleep(self.rng.uniform(0, 0.5))

    def begin(self, kind: str, victim: Member):
        """Does it; returns what ends it."""
        self.counts[kind] += 1
        seconds = self.rng.uniform(0, 4)
        self.tell(f"{victim} ({victim.mode() or 'silent'}): {kind}, {seconds:.1f} s")
        if kind == "killed":
            victim.kill()
            seconds /= 4
            return lambda: (time.sleep(seconds), victim.start())
        if kind == "frozen":
            victim.freeze()
            return lambda: (time.sleep(seconds), victim.thaw())
        if kind == "all killed":
            for member in self.ensemble.members:
                member.kill()
            return lambda: [member.start() for member in self.ensemble.members]
        if kind in LOSSES:
            return self.lose(kind, victim)
        return self.cut(kind, victim, seconds)

    def cut(self, kind: str, victim: Member, seconds: float):
        """Between members; clients reach all of them."""
        others = self.ensemble.others(victim)
        if kind == "a bridge":
            others = [self.rng.choice(others)]
        there = [(str(victim.number), str(other.number)) for other in others]
        back = [(receiver, sender) for sender, receiver in there]
        ways = self.rng.choice([there, back]) if kind == "cut off one way" else there + back
        for way in ways:
            self.ensemble.hosts.drop(*way)
        return lambda: (time.sleep(seconds), [self.ensemble.hosts.pass_on(*way) for way in ways])

    def lose(self, kind: str, victim: Member):
        """What only this one and one that is behind have would be lost with it: the others must have all."""
        victim.kill()
        others = self.ensemble.others(victim)
        self.ensemble.until("a leader without it", lambda: "leader" in [member.mode() for member in others])
        newest = max(member.zxid() for member in others)
        self.ensemble.until("all at the others", lambda: min(member.zxid() for member in others) >= newest)
        if kind == "its data directory lost":
            victim.wipe()
            return victim.start
        self.tell(f"damaged: {victim.damage(self.rng)}")

        def heal() -> None:
            victim.start()
            self.ensemble.until("a word on the damage", lambda: victim.ended() or victim.mode())
            if victim.ended():
                # As whoever runs it does when he is told: the others have all.
                self.counts["and refused at start"] += 1
                self.tell(f"refused: {victim.log()[-400:]}")
                victim.wipe()
                victim.start()

        return heal

    def roll_back(self) -> None:
        """All members lose what was acknowledged for some seconds."""
        members = self.ensemble.members
        for member in members:
            member.kill()
        for member in members:
            shutil.copytree(f"{member.data}/{VERSION}", f"{member.data}/old")
            member.start()
        self.ensemble.settle()
        time.sleep(3)
        for member in members:
            member.kill()
        for member in members:
            member.wipe()
            os.rename(f"{member.data}/old", f"{member.data}/{VERSION}")
            member.start()


def run(args: SimpleNamespace, plant: str | None = None) -> None:
    names = args.layout.split(",")
    targets = [f"keeper:{args.binary}" if name == "k" else name for name in names]
    net = hosts.Hosts([str(number) for number in range(1, len(names) + 1)])
    with Ensemble(targets, {"maxSessionTimeout": 60000}, net) as ensemble:
        ensemble.settle()
        command = [example("histories"), "--servers", ensemble.addresses, "--seed", str(args.seed)]
        if apache := [member.address for member in ensemble.members if not member.keeper]:
            command += ["--apache", ",".join(apache)]
        if plant == "stale":
            command += ["--plant", "stale"]
        clients = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        clients.stdout.readline()
        faults = Faults(ensemble, args)
        try:
            if plant == "rollback":
                faults.roll_back()
            while faults.done() < args.faults and clients.poll() is None:
                faults.run_one()
            # The last cut may show late, in a new election.
            time.sleep(3)
            ensemble.settle()
            out, _ = clients.communicate("", 300)
        finally:
            clients.kill()
        print(out, end="", flush=True)
        if clients.returncode != 0:
            if not plant:
                raise RuntimeError(f"seed {args.seed}, {faults.counts}: wrong; the members' files are in {ensemble.data}")
            print(f"the planted fault ({plant}) was found")
            return
        digests = ensemble.compare()
    assert not plant, f"the planted fault ({plant}) was not detected"
    counts = ", ".join(f"{count} {kind}" for kind, count in faults.counts.items())
    led = ", ".join(f"{side} {count}" for side, count in faults.led.items())
    print(
        f"{args.layout}: {faults.done()} faults ({counts}); leaders before them: {led}; "
        f"{digests} digests equal; all served again after at most {faults.slowest:.1f} s"
    )


MIXED = [pytest.mark.nightly, pytest.mark.needs("zookeeper")]


@pytest.mark.parametrize("layout", ["k,k,k", pytest.param("k,k,apache39", marks=MIXED), pytest.param("k,apache38,k", marks=MIXED)])
def test_histories_are_linearizable(parameters, layout):
    run(parameters(layout=layout, faults=(4, 100), only=""))


@pytest.mark.nightly
@pytest.mark.parametrize("plant", ["stale", "rollback"])
def test_checker_detects_a_planted_fault(parameters, plant):
    """`stale` treats reads without `sync` as synchronized. `rollback` resets all members to an older state."""
    run(parameters(layout="k,k,k", faults=20, only=""), plant)
