"""Benchmark: the write latency that `streamkeeper model zab` predicts, beside the latency measured at the same round-trip time.

Each member runs in a network namespace, and every packet is delayed by half of the round trip. The fsync time comes from a
single server. It needs /dev/net/tun. `--param target=apache39` measures Apache ZooKeeper.
"""

import collections
import fcntl
import json
import os
import select
import struct
import subprocess
import threading
import time
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

import hosts
from ensemble import Ensemble, Member

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000


class DistantHosts:
    """Hosts whose packets are late: all go through this process. The test itself is one of them."""

    def __init__(self, names: list[str], rtt: float) -> None:
        self.number = {name: n for n, name in enumerate(names, 2)}
        self.delay = rtt / 2000
        self.holders = {name: hosts.holder() for name in names}
        hosts.ip("link", "set", "lo", "up")
        self.cables = {self.plug_in("10.78.0.1", []): "10.78.0.1"}
        for name in names:
            hosts.ip("link", "set", "lo", "up", within=self.within(name))
            self.cables[self.plug_in(self.address(name), self.within(name), self.holders[name].pid)] = self.address(name)
        self.open = True
        self.carrier = threading.Thread(target=self.carry, daemon=True)
        self.carrier.start()

    def address(self, name: str) -> str:
        """A host's address."""
        return f"10.78.0.{self.number[name]}"

    def within(self, name: str) -> list[str]:
        """What is put before a command to run it on a host."""
        return hosts.within(self.holders[name])

    @staticmethod
    def plug_in(address: str, within: list[str], process: int = 0) -> int:
        """Gives a host an address whose packets come to the returned file."""
        device = f"far{address.rpartition('.')[2]}"
        cable = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(cable, TUNSETIFF, struct.pack("16sH14x", device.encode(), IFF_TUN | IFF_NO_PI))
        if process:
            hosts.ip("link", "set", device, "netns", str(process))
        hosts.ip("address", "add", f"{address}/24", "dev", device, within=within)
        hosts.ip("link", "set", device, "up", within=within)
        return cable

    def carry(self) -> None:
        """Takes packets to where they are addressed, each as late as the others, so that they stay in order."""
        to = {bytes(int(part) for part in address.split(".")): cable for cable, address in self.cables.items()}
        waiting: collections.deque[tuple[float, bytes]] = collections.deque()
        while self.open:
            pause = max(0.0, waiting[0][0] - time.monotonic()) if waiting else 0.1
            for cable in select.select(list(self.cables), [], [], pause)[0]:
                waiting.append((time.monotonic() + self.delay, os.read(cable, 65536)))
            while waiting and waiting[0][0] <= time.monotonic():
                packet = waiting.popleft()[1]
                # IPv6 looks for neighbours, of which there are none.
                if packet[0] >> 4 == 4 and packet[16:20] in to:
                    os.write(to[packet[16:20]], packet)

    def close(self) -> None:
        """Ends all hosts."""
        self.open = False
        self.carrier.join()
        for cable in self.cables:
            os.close(cable)
        for holder in self.holders.values():
            holder.kill()
            holder.wait()


class Told(NamedTuple):
    """Milliseconds of one write."""

    article: float | None
    model: float
    measured: float


def ask(binary: str, member: Member, servers: int, rtt: float, fsync: float) -> Told:
    """What `model zab` prints on a member's host, of that member."""
    command = [binary, "model", "zab", "--servers", str(servers), "--rtt", str(rtt), "--fsync", f"{fsync:.3f}"]
    command += ["--zookeeper", member.address, "--json"]
    done = subprocess.run([*member.within, *command], check=False, capture_output=True, text=True, timeout=120)
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(command)}: {done.stdout}{done.stderr}")
    sheet = json.loads(done.stdout)

    def value(lines: list[dict[str, Any]], start: str) -> Any:
        return next(line["value"] for line in lines if line["formula"].startswith(start))

    return Told(
        value(sheet["article"], "T = "), value(sheet["corrected"], "commit"), value(sheet["measured"]["lines"], "commit")
    )


def measure(args: SimpleNamespace, servers: int, rtt: float, fsync: float) -> Told:
    """An ensemble of so many, so far apart."""
    net = DistantHosts([str(number) for number in range(1, servers + 1)], rtt)
    try:
        with Ensemble([args.target] * servers, hosts=net) as ensemble:
            if servers > 1:
                ensemble.settle()
                member = ensemble.leader()
            else:
                member = ensemble.members[0]
                ensemble.until("a server", member.mode)
            return ask(args.binary, member, servers, rtt, fsync)
    finally:
        net.close()


@pytest.mark.manual
@pytest.mark.netns
def test_model_against_measurement(parameters, binary):
    args = parameters(target=f"keeper:{binary}", servers="1,3,5", rtt="0,2,10")
    fsync = measure(args, 1, 0, 0).measured
    print(f"a single server's disk takes {fsync:.2f} ms")
    print("| servers | round trip ms | commonly quoted T ms | the model's commit ms | measured ms |\n|---|---|---|---|---|")
    for servers in (int(number) for number in args.servers.split(",")):
        # Nobody is far from a single server.
        for rtt in (float(rtt) for rtt in args.rtt.split(",")) if servers > 1 else (0.0,):
            told = measure(args, servers, rtt, fsync)
            article = "undefined" if told.article is None else f"{told.article:.1f}"
            print(f"| {servers} | {rtt:g} | {article} | {told.model:.2f} | {told.measured:.2f} |", flush=True)
