"""Benchmark: how long a three-member ensemble rejects writes after its leader dies, and how fast a follower catches up."""

import random
import statistics
import struct
import time
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

import jute
from ensemble import Ensemble, Member

# Requests that a connection has under way: fewer than a server stops reading at.
UNDER_WAY = 500


def write(member: Member, path: str) -> bool:
    """Whether a new session can create a znode."""
    try:
        with jute.Connection(member.port) as client:
            # Who is not served yet gets a session without an id, or none.
            if client.connected == jute.CLOSED or not client.session:
                return False
            answer = client.call(jute.CREATE, jute.pack("sbAi", path, b"", jute.OPEN, 0))
            return answer != jute.CLOSED and answer.err == 0
    except (OSError, struct.error):
        return False


def death(ensemble: Ensemble, number: int) -> float:
    """Kills the leader; returns the milliseconds until the next write is accepted."""
    ensemble.settle()
    leader = ensemble.leader()
    others = ensemble.others(leader)
    leader.kill()
    began, tries = time.monotonic(), 0
    while not write(others[tries % 2], f"/after-{number}-{tries}"):
        tries += 1
        time.sleep(0.001)
    took = (time.monotonic() - began) * 1000
    leader.start()
    return took


def catch_up(ensemble: Ensemble, behind: int) -> float:
    """Seconds from the start of a follower that is so many transactions behind until it serves with all of them."""
    ensemble.settle()
    leader = ensemble.leader()
    follower = ensemble.others(leader)[0]
    follower.stop()
    with jute.Connection(leader.port, timeout=40000) as client:
        client.create("/written")
        body = jute.pack("sbi", "/written", bytes(100), -1)
        for at in range(0, behind, UNDER_WAY):
            count = min(UNDER_WAY, behind - at)
            for _ in range(count):
                client.start(jute.SET_DATA, body)
            for _ in range(count):
                answer = client.reply()
                assert answer != jute.CLOSED and answer.err == 0, answer
            client.frames.clear()
    newest = leader.zxid()
    began = time.monotonic()
    follower.start()
    ensemble.until("a follower that has all", lambda: follower.zxid() >= newest, 300)
    return time.monotonic() - began


def memory(member: Member) -> float:
    """MiB that its process has in memory."""
    assert member.process
    with open(f"/proc/{member.process.pid}/status") as status:
        return next(int(line.split()[1]) for line in status if line.startswith("VmRSS")) / 1024


def measure(target: str, args: SimpleNamespace) -> None:
    """Prints what one kind of server takes."""
    with Ensemble([target] * 3) as ensemble:
        ensemble.settle()
        idle = ", ".join(f"{memory(member):.0f}" for member in ensemble.members)
        print(f"{target}: idle members take {idle} MiB", flush=True)
        deaths = sorted(death(ensemble, number) for number in range(args.deaths))
        if deaths:
            shown = " ".join(f"{each:.0f}" for each in deaths)
            median = statistics.median(deaths)
            print(f"{target}: from the leader's death to the next accepted write {median:.0f} ms, median of: {shown}", flush=True)
        if args.behind:
            took = catch_up(ensemble, args.behind)
            print(f"{target}: {args.behind:,} transactions behind, it serves {took:.2f} s after its start", flush=True)


@pytest.mark.manual
@pytest.mark.parametrize("kind", ["keeper", *(pytest.param(kind, marks=pytest.mark.needs("zookeeper")) for kind in ("apache38", "apache39"))])
def test_failover_and_catch_up(parameters, kind):
    args = parameters(deaths=15, behind=100_000)
    measure(f"keeper:{args.binary}" if kind == "keeper" else kind, args)


@pytest.mark.nightly
def test_no_first_start_waits_for_init_limit(parameters):
    """The best candidate starts while the two others elect a leader. `initLimit` is 20 s."""
    args = parameters(starts=100)
    rng = random.Random(args.seed)
    durations = []
    for _ in range(args.starts):
        with ExitStack() as stack:
            ensemble = stack.push(Ensemble([f"keeper:{args.binary}"] * 3, {"tickTime": 2000, "initLimit": 10}))
            for member, delay_s in zip(ensemble.members, [0, 0, rng.uniform(0, 0.08)]):
                time.sleep(delay_s)
                member.start()
            started = time.monotonic()
            ensemble.until("all serve", lambda members=ensemble.members: sorted(m.mode() for m in members) == ["follower", "follower", "leader"], 90)
            durations.append(time.monotonic() - started)
    print(f"median {statistics.median(durations):.2f} s, maximum {max(durations):.2f} s")
    assert not [seconds for seconds in durations if seconds > 15]
