"""Faults of single network paths, and a cluster whose processes each have a host of their own.

The hosts are network namespaces below the private one of a `netns` test, so the machine's firewall is never touched.
"""

import os
import socket
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import hosts
from harness.checks import check, until
from processes import Cluster

CLIENT_PORT, QUORUM_PORT, ELECTION_PORT = 2181, 2888, 3888
DATA_PORT = 6121
FAULTS = ("dropped-flow", "blocked-port", "rejected-port", "requests-lost", "responses-lost")


def add_rules(rules: Sequence[str], within: Sequence[str] = ()) -> None:
    """Adds nftables rules for the incoming packets of a network namespace."""
    check(hosts.IN_PRIVATE in os.environ, "the test must be marked `netns`")
    lines = ["table inet faults { chain input { type filter hook input priority 0;", *rules, "}", "}", ""]
    subprocess.run([*within, "nft", "-f", "-"], input="\n".join(lines), text=True, check=True)


def remove_rules(within: Sequence[str] = ()) -> None:
    """Removes the rules that `add_rules` has added to a network namespace."""
    check(hosts.IN_PRIVATE in os.environ, "the test must be marked `netns`")
    subprocess.run([*within, "nft", "delete", "table", "inet", "faults"], check=True)


def client_ports(server: str, within: Sequence[str] = (), pid: int | None = None) -> list[str]:
    """The local ports of the established connections to `host:port`, of one process or of all."""
    lines = subprocess.check_output([*within, "ss", "-tnHp" if pid else "-tnH", "state", "established", "dst", server], text=True).splitlines()
    return [line.split()[2].rsplit(":", 1)[1] for line in lines if not pid or f"pid={pid}," in line]


@dataclass
class Connection:
    """The connections from some processes to one port of another."""

    clients: list[str]
    server: str
    port: int


class NetworkedCluster(Cluster):  # type: ignore[misc]
    """Keepers `zk1`…, JobManagers `jm0`… and TaskManagers `tm0`… with one slot each, all with default timeouts."""

    def __init__(self, binary: str, directory: str, keepers: int = 1, task_managers: int = 3) -> None:
        hosts.ip("link", "set", "lo", "up")
        super().__init__(binary, f"keeper:{binary}", directory, task_managers=task_managers, slots=1)
        self.keepers = [f"zk{n}" for n in range(1, keepers + 1)]
        self.net = hosts.Hosts([*self.keepers, *self.rest, *self.workers])
        # The processes that see an empty local directory in place of the checkpoint storage.
        self.unmounted: set[str] = set()
        self.checkpoints = f"{directory}/checkpoints"
        os.mkdir(self.checkpoints, 0o700)

    def host(self, name: str) -> str:
        return str(self.net.address(name))

    def within(self, name: str) -> list[str]:
        hide = ["unshare", "--mount", "sh", "-c", f'mount -t tmpfs none {self.checkpoints} && exec "$@"', "-"]
        return [*self.net.within(name), *(hide if name in self.unmounted else [])]

    def repair_mount(self, name: str) -> None:
        subprocess.run(["nsenter", f"--mount=/proc/{self.running[name].pid}/ns/mnt", "umount", self.checkpoints], check=True)

    def keys_of(self, name: str) -> list[str]:
        addresses = ("jobmanager.rpc.address", "jobmanager.bind-host", "rest.address", "rest.bind-address")
        keys = [key for key in super().keys_of(name)[1::2] if not key.startswith("high-availability")]
        keys += [f"{key}={self.host(name)}" for key in (addresses if name in self.rest else ("taskmanager.host", "taskmanager.bind-host"))]
        keys += [f"taskmanager.data.port={DATA_PORT}", "security.trusted-network=true"]
        keys.append("high-availability.zookeeper.quorum=" + ",".join(f"{self.host(keeper)}:{CLIENT_PORT}" for keeper in self.keepers))
        return [part for key in keys for part in ("--set", key)]

    def start(self, name: str) -> None:
        if name in self.keepers:
            arguments = ["keeper", "--config", self.write_keeper_config(name)]
        else:
            arguments = ["jobmanager" if name in self.rest else "taskmanager", *self.keys_of(name)]
        with open(f"{self.directory}/logs/{name}.log", "a") as log:
            self.running[name] = subprocess.Popen([*self.within(name), self.binary, *arguments], stdout=log, stderr=log)

    def write_keeper_config(self, name: str) -> str:
        data = Path(self.directory, name)
        data.mkdir(exist_ok=True)
        lines = [f"dataDir={data}", f"clientPort={CLIENT_PORT}", f"clientPortAddress={self.host(name)}"]
        if len(self.keepers) > 1:
            # The limits of ZooKeeper's sample configuration.
            lines += ["tickTime=2000", "initLimit=10", "syncLimit=5"]
            lines += [f"server.{keeper[2:]}={self.host(keeper)}:{QUORUM_PORT}:{ELECTION_PORT}" for keeper in self.keepers]
            (data / "myid").write_text(name[2:])
        (data / "zoo.cfg").write_text("\n".join(lines))
        return str(data / "zoo.cfg")

    def start_all(self) -> None:
        """Starts the processes so that `jm0` leads first."""
        for name in [*self.keepers, "jm0", *self.workers]:
            self.start(name)
        until("all TaskManagers have registered", lambda: len(self.states()) == len(self.workers))
        self.start("jm1")
        until("the standby responds", lambda: self.ask("/overview", name="jm1"))

    def stop_all(self) -> None:
        super().stop_all()
        self.net.close()

    def states(self) -> dict[str, str]:
        shown = self.ask("/v1/streamkeeper/taskmanagers") or {}
        return {one["resource_id"]: one["state"] for one in shown.get("taskmanagers", [])}

    def is_keeper_leader(self, name: str) -> bool:
        with socket.create_connection((self.host(name), CLIENT_PORT), 10) as connection:
            connection.sendall(b"srvr")
            return b"Mode: leader" in connection.recv(4096)

    def flows(self, client: str, server: str, port: int) -> list[str]:
        return client_ports(f"{self.host(server)}:{port}", self.net.within(client))

    def inject(self, fault: str, connection: Connection) -> None:
        """Breaks a connection for good. A lost direction affects all packets between the two hosts."""
        server, port = connection.server, connection.port
        for client in connection.clients:
            from_client = f"ip saddr {self.host(client)}"
            from_server = f"ip saddr {self.host(server)}"
            if fault == "dropped-flow":
                flows = ",".join(until(f"{client} is connected to {server}", lambda: self.flows(client, server, port)))  # noqa: B023
                add_rules([f"{from_client} tcp sport {{ {flows} }} drop"], self.net.within(server))
                add_rules([f"{from_server} tcp dport {{ {flows} }} drop"], self.net.within(client))
            elif fault == "responses-lost":
                add_rules([f"{from_server} drop"], self.net.within(client))
            else:
                actions = {"blocked-port": f"tcp dport {port} drop", "rejected-port": f"tcp dport {port} reject with tcp reset", "requests-lost": "drop"}
                add_rules([f"{from_client} {actions[fault]}"], self.net.within(server))
