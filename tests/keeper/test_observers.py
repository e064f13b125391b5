"""An observer that syncs from a follower, a member that moves by `reconfig`, and an oracle that lets one of two voters continue.

`--param layout=k,apache39,k` selects the implementations of the follower, the leader and the observer.
"""

import os

import pytest

import apache
from checks import until
from ensemble import VERSION, Ensemble, Member
from harness.checks import expect
from server import free_port

pytest.importorskip("kazoo")


from clients import client


class Loopback:
    """An address of this machine for each member: all take observers on the same port."""

    def address(self, name: str) -> str:
        return f"127.0.0.{10 + int(name)}"

    def within(self, _: str) -> list[str]:
        return []


def oracle(member: Member, word: str) -> None:
    """What the oracle says to a member."""
    with open(f"{member.data}/oracle", "w") as file:
        file.write(word)


def test_observer_reconfig_and_oracle(parameters):
    args = parameters(layout="k,k,k")
    targets = [f"keeper:{args.binary}" if name == "k" else name for name in args.layout.split(",")]
    ensemble = Ensemble(targets, {}, Loopback())
    follower, leader, observer = members = ensemble.members
    for member in members:
        kind = "observer" if member is observer else "participant"
        member.suffix = f":{kind};{member.address}"
    port = free_port()
    for member in members:
        oracle(member, "0")
        own = {"peerType": "observer"} if member is observer else {}
        shared = {"observerMasterPort": port, "syncEnabled": "false", "reconfigEnabled": "true"}
        member.configure(members, {**shared, **own, "oraclePath": f"{member.data}/oracle"})
    with ensemble:
        until(lambda: [member.mode() for member in members] == ["follower", "leader", "observer"], 60)
        expect("who does what", [member.mode() for member in members], ["follower", "leader", "observer"])
        expect("from whom the observer learns", observer.metrics().get("zk_observer_master_id"), "1")
        if follower.keeper:
            expect("observers of the follower", follower.metrics().get("zk_synced_observers"), "1")
        with client(observer) as zk:
            zk.create("/a", b"1", ephemeral=True)
            zk.sync("/a")
            expect("a write through the observer", zk.get("/a")[0], b"1")
            with client(leader) as other:
                other.set("/a", b"2")
            zk.sync("/a")
            expect("what others have written", zk.get("/a")[0], b"2")
            move(follower, leader)
            expect("its session stays", zk.exists("/a") is not None, True)
        if observer.keeper:
            files = [name for name in os.listdir(f"{observer.data}/{VERSION}") if name.startswith(("log.", "snapshot."))]
            expect("what the observer has stored", [name for name in files if name != "snapshot.0"], [])

        follower.kill()
        until(lambda: leader.mode() != "leader", 20)
        expect("one of two", leader.mode(), "")
        oracle(leader, "1")
        until(lambda: leader.mode() == "leader", 20)
        expect("one of two whom the oracle lets go on", leader.mode(), "leader")
        if observer.keeper:
            # Apache's learns from followers alone, and there is none.
            until(lambda: observer.mode() == "observer", 20)
            with client(observer) as zk:
                expect("a write without the other one", zk.create("/b", b""), "/b")
        follower.start()
        until(lambda: follower.mode() == "follower", 30)
        expect("who comes back", follower.mode(), "follower")
        oracle(leader, "0")
        with client(follower) as zk:
            expect("a write of two", zk.create("/c", b""), "/c")
        ensemble.until("the same zxid everywhere", lambda: len({member.zxid() for member in members}) == 1)
        wrong = [member.metrics().get("zk_digest_mismatches_count") for member in members]
        expect("digests that differ from the leader's", wrong, ["0"] * 3)


def move(member: Member, leader: Member) -> None:
    """Gives a member other ports while it runs."""
    with client(member) as zk:
        before = member.port
        member.port, member.quorum_port, member.election_port = free_port(), free_port(), free_port()
        member.suffix = f":participant;{member.address}"
        with client(leader, auth_data=[("digest", apache.SUPER)]) as admin:
            admin.reconfig(joining=f"server.{member.number}={member.line}", leaving=None, new_members=None)
        until(lambda: member.mode() == "follower", 20)
        expect("a member that has moved", member.mode(), "follower")
        expect("a client that was there before", zk.exists("/") is not None, True)
        after, member.port = member.port, before
        expect("the port that it had", member.mode(), "")
        member.port = after
