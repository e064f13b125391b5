"""An Apache follower of a keeper stores exactly the committed writes, wherever its synchronization is interrupted.

There is a scenario for each kind of synchronization, and for each difference from Apache's leader that
`crates/keeper/src/ensemble/recorded/leader.rs` lists. Three keepers create the histories, and Apache then takes over the
directory of server 3. A proxy cuts its first connection before NEWLEADER or, in the long round, after each packet in turn.
The follower synchronizes again and is restarted, so that it serves what its files hold.
"""

import contextlib
import copy
import itertools
import os
import socket
import struct
import threading
from pathlib import Path

import pytest

from ensemble import VERSION, Ensemble

pytest.importorskip("kazoo")

from clients import client

pytestmark = pytest.mark.needs("zookeeper")

TIMEOUT_S = 120
# Nothing times out, so that only a scenario causes elections and transactions.
CONFIG = {"initLimit": 240, "syncLimit": 240, "maxSessionTimeout": 600_000, "preAllocSize": 64}
PACKET_NAMES = {2: "PROPOSAL", 4: "COMMIT", 5: "PING", 10: "NEWLEADER", 12: "UPTODATE", 13: "DIFF", 14: "TRUNC", 15: "SNAP", 17: "LEADERINFO"}


def read_packets(stream):
    """Yields the name and bytes of each packet from a leader. A snapshot counts as a packet."""
    while header := stream.read(16):
        kind, _, length = struct.unpack(">iqi", header)
        # A null list of identities follows the data.
        yield PACKET_NAMES[kind], header + stream.read(max(length, 0) + 4)
        if PACKET_NAMES[kind] == "SNAP":
            snapshot = b""
            while not snapshot.endswith(b"BenWasHere"):
                byte = stream.read(1)
                assert byte, "the snapshot is incomplete"
                snapshot += byte
            yield "snapshot", snapshot


def forward_in_background(source, target):
    def forward():
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    threading.Thread(target=forward, daemon=True).start()


def freeze(member):
    """Waits until all threads have stopped, which takes a while on a busy machine."""
    member.freeze()
    os.waitid(os.P_PID, member.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)


class Scenario:
    """Each scenario leaves servers 1 and 2 serving, and server 3 stopped."""

    def __init__(self, binary, cleanup):
        self.cleanup = cleanup
        self.ensemble = cleanup.push(Ensemble([f"keeper:{binary}"] * 3, CONFIG))
        *self.keepers, self.learner = self.ensemble.members
        self.around_handshake = contextlib.nullcontext

    def empty_trees(self):
        self.start(*self.keepers)

    def empty_learner(self):
        self.start(*self.keepers)
        self.write("/missed")

    def diff_across_epochs(self):
        self.lead_with_learner()
        self.kill(*self.ensemble.members)
        self.start(*self.keepers)
        self.write("/missed")

    def outstanding_proposal(self):
        self.lead_with_learner()
        self.kill(*self.ensemble.members)
        self.start(*self.keepers)
        leader = self.ensemble.leader()
        zk = self.connect(leader)

        @contextlib.contextmanager
        def delay_commit():
            result = self.propose_without_quorum(leader, zk, "/outstanding")
            yield
            for keeper in self.keepers:
                keeper.thaw()
            result.get(timeout=TIMEOUT_S)

        self.around_handshake = delay_commit

    def uncommitted_write(self):
        self.depose_learner(self.lead_with_learner())

    def uncommitted_write_and_later_commits(self):
        self.uncommitted_write()
        self.write("/missed")

    def uncommitted_epoch(self):
        zk = self.lead_with_learner()
        self.kill(*self.ensemble.members)
        self.elect_learner()
        # The session resumes without a transaction.
        self.ensemble.until("a resumed session", lambda: zk.connected)
        self.depose_learner(zk)

    def start(self, *members):
        for member in members:
            member.start()
        self.wait_until_serving(*members)

    def wait_until_serving(self, *members):
        self.ensemble.until(f"service from {members}", lambda: all(member.mode() for member in members), TIMEOUT_S)

    def kill(self, *members):
        # Freeze all first, so that none starts an epoch.
        for member in members:
            freeze(member)
        for member in members:
            member.kill()

    def connect(self, member):
        return self.cleanup.enter_context(client(member, timeout=600, connection_retry={"max_tries": -1, "max_delay": 0.2}))

    def write(self, path):
        self.connect(self.ensemble.leader()).create(path)

    def wait_until_logged(self, member, path):
        directory = Path(member.data, VERSION)
        self.ensemble.until(f"{path} in the log of {member}", lambda: any(path.encode() in log.read_bytes() for log in directory.glob("log.*")))

    def elect_learner(self):
        """Of two servers with equal histories, the one with the higher id leads."""
        self.start(self.learner, self.keepers[0])
        self.start(self.keepers[1])
        assert self.ensemble.leader() is self.learner

    def lead_with_learner(self):
        self.elect_learner()
        zk = self.connect(self.learner)
        zk.create("/shared")
        for member in self.ensemble.members:
            self.wait_until_logged(member, "/shared")
        return zk

    def propose_without_quorum(self, leader, zk, path):
        for keeper in self.keepers:
            if keeper is not leader:
                freeze(keeper)
        result = zk.create_async(path)
        self.wait_until_logged(leader, path)
        return result

    def depose_learner(self, zk):
        self.propose_without_quorum(self.learner, zk, "/uncommitted")
        self.kill(*self.ensemble.members)
        zk.stop()
        self.start(*self.keepers)


class Proxy:
    """Stands between the learner and the leader's quorum port."""

    def __init__(self, leader, cleanup):
        self.leader = leader
        self.cleanup = cleanup
        self.listener = cleanup.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.listener.settimeout(TIMEOUT_S)
        self.member = copy.copy(leader)
        self.member.quorum_port = self.listener.getsockname()[1]

    def accept(self):
        return self.cleanup.enter_context(self.listener.accept()[0])

    def dial_leader(self, learner):
        leader = self.cleanup.enter_context(socket.create_connection((self.leader.host, self.leader.quorum_port), TIMEOUT_S))
        forward_in_background(learner, leader)
        return leader

    def forward_connection(self):
        learner = self.accept()
        forward_in_background(self.dial_leader(learner), learner)

    def cut_connection(self, packet_count, around_handshake):
        """Forwards that many packets after LEADERINFO, or by default those before NEWLEADER. Returns their names."""
        learner = self.accept()
        with around_handshake():
            packets = read_packets(self.cleanup.enter_context(self.dial_leader(learner).makefile("rb")))
            _, leader_info = next(packets)
            learner.sendall(leader_info)
            first = next(packets)

        names = []
        for name, data in itertools.islice(itertools.chain([first], packets), packet_count):
            if packet_count is None and name == "NEWLEADER":
                break
            learner.sendall(data)
            names.append(name)
        # Unlike a reset, this lets the learner process all that was sent.
        learner.shutdown(socket.SHUT_WR)
        return names


def read_znodes(zk):
    zk.sync("/")
    return {name: zk.get(f"/{name}") for name in zk.get_children("/") if name != "zookeeper"}


def interrupt_and_compare(binary, name, target, packet_count):
    """Returns the packets that the learner received before the interruption."""
    with contextlib.ExitStack() as cleanup:
        scenario = Scenario(binary, cleanup)
        getattr(scenario, name)()
        leader = scenario.ensemble.leader()
        proxy = Proxy(leader, cleanup)

        learner = scenario.learner
        learner.target = target
        learner.keeper = False
        learner.configure([proxy.member, *scenario.ensemble.others(leader)], CONFIG)
        learner.start()
        received = proxy.cut_connection(packet_count, scenario.around_handshake)
        proxy.forward_connection()
        scenario.wait_until_serving(learner)

        # A later log entry hides a gap from the next synchronization.
        scenario.write("/later")
        scenario.wait_until_logged(learner, "/later")
        learner.kill()
        learner.start()
        proxy.forward_connection()
        scenario.wait_until_serving(learner)

        assert read_znodes(scenario.connect(learner)) == read_znodes(scenario.connect(leader)), f"interrupted after {received}"
        return received


EXPECTED_PACKETS = {
    "empty_trees": "DIFF NEWLEADER UPTODATE",
    "empty_learner": "SNAP snapshot NEWLEADER UPTODATE",
    "diff_across_epochs": "DIFF PROPOSAL COMMIT PROPOSAL COMMIT NEWLEADER UPTODATE",
    "outstanding_proposal": "DIFF PROPOSAL COMMIT NEWLEADER PROPOSAL COMMIT UPTODATE",
    "uncommitted_write": "TRUNC NEWLEADER UPTODATE",
    "uncommitted_write_and_later_commits": "SNAP snapshot NEWLEADER UPTODATE",
    "uncommitted_epoch": "TRUNC NEWLEADER UPTODATE",
}
QUICK_CASES = [("uncommitted_write_and_later_commits", "apache39"), ("uncommitted_epoch", "apache38")]
CASES = [
    pytest.param(*case, marks=[] if case in QUICK_CASES else [pytest.mark.nightly])
    for case in itertools.product(EXPECTED_PACKETS, ["apache38", "apache39"])
]


@pytest.mark.parametrize(("name", "target"), CASES)
def test_interrupted_follower_stores_the_committed_writes(parameters, name, target):
    args = parameters(cuts=("one", "all"))
    expected = EXPECTED_PACKETS[name].split()
    packet_counts = range(1, len(expected) + 1) if args.cuts == "all" else [None]
    for packet_count in packet_counts:
        received = interrupt_and_compare(args.binary, name, target, packet_count)
        assert received == expected[: packet_count or expected.index("NEWLEADER")]
