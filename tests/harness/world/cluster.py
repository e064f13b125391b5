"""Three hosts in the simulator, and the faults of their network and disk."""

import contextlib
import itertools
import os
import random
from collections.abc import Sequence

from harness.chaos.plans import Direction
from harness.clusters.three_hosts import HostCluster

# See crates/simulator/src/world/calls/control.rs.
CONTROL_DESCRIPTOR = 1_000_000_000
CLIENT_ADDRESS = "10.0.0.1"
POSTGRES_ADDRESS = "10.0.0.18"
KAFKA_ADDRESS = "10.0.0.19"
MAX_SKEW_MS = 2000
MAX_DELAY_MS = 20


def control(*words: object) -> None:
    os.write(CONTROL_DESCRIPTOR, " ".join(map(str, words)).encode())


class SimulatedHosts:
    """The simulator's counterpart of `hosts.Hosts`."""

    def __init__(self, names: Sequence[str]) -> None:
        self.number = {name: number for number, name in enumerate(names, 2)}

    def address(self, name: str) -> str:
        return f"10.0.0.{self.number[name]}"

    def within(self, name: str) -> list[str]:
        return ["env", f"SIMULATED_HOST={self.address(name)}"]

    def close(self) -> None:
        """Nothing is left to release."""


class SimulatedCluster(HostCluster):
    """Half of the seeds give the hosts wrong clocks, half give them slow paths, and a third pack the jobs. The simulator seeds `random`."""

    hosts_type = SimulatedHosts

    def __init__(self, binary: str, directory: str, keys: Sequence[str]) -> None:
        super().__init__(binary, directory, keys)
        self.hosts_with_errors: set[str] = set()
        addresses = list(map(self.net.address, self.names))
        if random.random() < 0.5:
            for address in addresses:
                control("skew", address, random.randint(-MAX_SKEW_MS, MAX_SKEW_MS))
        if random.random() < 0.5:
            for one, other in itertools.combinations(addresses, 2):
                control("delay", one, other, random.randint(0, MAX_DELAY_MS))
        if random.random() < 1 / 3:
            self.keys.append("taskmanager.load-balance.mode=NONE")

    def commands(self, name: str) -> list[list[str]]:
        return [[*command, "--host", self.net.address(name)] for command in super().commands(name)]

    def peers(self, name: str) -> list[str]:
        peers = super().peers(name)
        return random.sample(peers, len(peers))

    def hide_disk(self, name: str) -> None:
        """The disk vanishes, or returns I/O errors."""
        if random.random() < 0.5:
            super().hide_disk(name)
        else:
            self.hosts_with_errors.add(name)
            control("break", self.net.address(name), self.disk)

    def restore_disk(self, name: str) -> None:
        if name in self.hosts_with_errors:
            self.hosts_with_errors.remove(name)
            control("repair")
        else:
            super().restore_disk(name)

    def cut(self, name: str, addresses: Sequence[str], repairs: contextlib.ExitStack) -> None:
        """Cuts both directions. TCP stalls without either."""
        for address in addresses:
            control("cut", self.net.address(name), address)
        repairs.callback(control, "repair")

    def unplug(self, name: str, repairs: contextlib.ExitStack) -> None:
        self.cut(name, [*map(self.net.address, self.peers(name)), CLIENT_ADDRESS, POSTGRES_ADDRESS, KAFKA_ADDRESS], repairs)

    def cut_off_peers(self, name: str, peers: Sequence[str], direction: Direction, repairs: contextlib.ExitStack) -> None:
        self.cut(name, list(map(self.net.address, peers)), repairs)

    def cut_off_server(self, name: str, address: str, port: int, direction: Direction, repairs: contextlib.ExitStack) -> None:
        self.cut(name, [address], repairs)


class SeparateRolesCluster(SimulatedCluster):
    """A keeper, two JobManagers and three TaskManagers, each on its own host."""

    zookeeper_hosts = ("keeper",)
    job_manager_hosts = ("j1", "j2")

    def commands(self, name: str) -> list[list[str]]:
        if name in self.zookeeper_hosts:
            return [[self.binary, "keeper", "--data-dir", f"{self.directory}/{name}", "--listen", self.net.address(name)]]
        return [self.separate_role_command(name, "jobmanager" if name in self.job_manager_hosts else "taskmanager")]
