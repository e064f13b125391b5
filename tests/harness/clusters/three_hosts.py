"""Clusters of three hosts that share a disk. The hosts are network namespaces below the private one of a `netns` test."""

import contextlib
import json
import signal
import subprocess
import time
import urllib.request
from collections.abc import Callable, Sequence
from pathlib import Path

import apache
import hosts
from harness.chaos.plans import Direction
from harness.checks import check, fail
from harness.clusters.network_faults import CLIENT_PORT, ELECTION_PORT, QUORUM_PORT, add_rules, remove_rules

REST_PORT = 8081
SHUTDOWN_TIMEOUT_S = 60
# The address at which the hosts reach the test's own namespace.
BRIDGE_ADDRESS = "10.77.0.1"


def drop_incoming(condition: str, within: Sequence[str], repairs: contextlib.ExitStack) -> None:
    add_rules([f"{condition} drop"], within)
    repairs.callback(remove_rules, within)


class HostCluster:
    """Each host runs `streamkeeper standalone --hosts`, in a mount namespace of its own."""

    hosts_type: type = hosts.Hosts
    zookeeper_hosts: Sequence[str] = ("a", "b", "c")
    job_manager_hosts: Sequence[str] = ("a", "b", "c")
    task_manager_hosts: Sequence[str] = ("a", "b", "c")

    def __init__(self, binary: str, directory: str, keys: Sequence[str]) -> None:
        self.binary, self.directory = binary, directory
        self.disk = f"{directory}/disk"
        Path(self.disk).mkdir()
        # A job that is spread has tasks on the host that a fault hits.
        self.keys = [f"execution.checkpointing.dir={self.disk}/checkpoints", "taskmanager.load-balance.mode=SLOTS", *keys]
        self.net = self.hosts_type(sorted({*self.zookeeper_hosts, *self.job_manager_hosts, *self.task_manager_hosts}))
        self.names = list(self.net.number)
        self.running: dict[str, list[subprocess.Popen]] = {}
        # The headers of each REST request.
        self.headers: dict[str, str] = {}

    def commands(self, name: str) -> list[list[str]]:
        """The processes of a host."""
        addresses = ",".join(map(self.net.address, self.names))
        return [self.role_command(name, "standalone", "--data-dir", f"{self.directory}/{name}", "--hosts", addresses)]

    def role_command(self, name: str, *arguments: str) -> list[str]:
        return [self.binary, *arguments, f"--set=taskmanager.resource-id={name}", *(f"--set={key}" for key in self.keys)]

    def separate_role_command(self, name: str, role: str) -> list[str]:
        """The command of a `jobmanager` or a `taskmanager`."""
        address = self.net.address(name)
        quorum = ",".join(f"{self.net.address(member)}:{CLIENT_PORT}" for member in self.zookeeper_hosts)
        address_keys = ("jobmanager.rpc.address", "jobmanager.bind-host", "rest.address", "rest.bind-address", "taskmanager.host", "taskmanager.bind-host")
        return self.role_command(name, role, f"--set=high-availability.zookeeper.quorum={quorum}", *(f"--set={key}={address}" for key in address_keys))

    def start(self, name: str) -> None:
        prefix = [*self.net.within(name), "unshare", "--mount"]
        with open(f"{self.directory}/{name}.log", "a") as log:
            self.running[name] = [subprocess.Popen([*prefix, *command], stdout=log, stderr=log) for command in self.commands(name)]

    def send_signal(self, name: str, number: signal.Signals) -> None:
        for process in self.running[name]:
            process.send_signal(number)

    def kill(self, name: str) -> None:
        self.send_signal(name, signal.SIGKILL)
        for process in self.running.pop(name):
            process.wait()

    def await_shutdown(self, name: str) -> None:
        for process in self.running.pop(name):
            check(process.wait(SHUTDOWN_TIMEOUT_S) == 0, f"host {name} has shut down with exit code {process.returncode}")

    def stop(self) -> None:
        for name in list(self.running):
            self.kill(name)
        self.net.close()

    def hide_disk(self, name: str) -> None:
        """Shows a host an empty mount point in place of the shared disk. What it writes there stays on that host."""
        mount_point = Path(self.directory, f"{name}-mount-point")
        mount_point.mkdir(exist_ok=True)
        self.change_mounts(name, "mount", "--bind", str(mount_point), self.disk)

    def restore_disk(self, name: str) -> None:
        self.change_mounts(name, "umount", "--lazy", self.disk)

    def change_mounts(self, name: str, *command: str) -> None:
        for process in self.running[name]:
            subprocess.run(["nsenter", f"--mount=/proc/{process.pid}/ns/mnt", *command], check=True)

    def unplug(self, name: str, repairs: contextlib.ExitStack) -> None:
        self.net.isolate(name)
        repairs.callback(self.net.rejoin, name)

    def cut_off_peers(self, name: str, peers: Sequence[str], direction: Direction, repairs: contextlib.ExitStack) -> None:
        """Cuts a host off from some of its peers. It still reaches the clients and the servers."""
        if direction != Direction.INCOMING:
            for peer in peers:
                drop_incoming(f"ip saddr {self.net.address(name)}", self.net.within(peer), repairs)
        if direction != Direction.OUTGOING:
            senders = ", ".join(map(self.net.address, peers))
            drop_incoming(f"ip saddr {{ {senders} }}", self.net.within(name), repairs)

    def cut_off_server(self, name: str, address: str, port: int, direction: Direction, repairs: contextlib.ExitStack) -> None:
        """Cuts a host off from one port of the test's own namespace."""
        if direction != Direction.INCOMING:
            drop_incoming(f"ip saddr {self.net.address(name)} tcp dport {port}", [], repairs)
        if direction != Direction.OUTGOING:
            drop_incoming(f"ip saddr {address} tcp sport {port}", self.net.within(name), repairs)

    def peers(self, name: str) -> list[str]:
        return [other for other in self.names if other != name]

    def ask(self, name: str, path: str) -> dict | None:
        """The response of a host's REST API, or None if the request fails."""
        request = urllib.request.Request(f"http://{self.net.address(name)}:{REST_PORT}{path}", headers=self.headers)
        try:
            with urllib.request.urlopen(request, timeout=2) as response:
                return json.load(response)
        except (OSError, ValueError):
            return None

    def ask_any(self, path: str) -> dict | None:
        """The response of the first host that has one."""
        return next((response for name in self.job_manager_hosts if (response := self.ask(name, path))), None)

    def keeper_leads(self, name: str) -> bool:
        """Whether a host's ZooKeeper server is the leader of the ensemble."""
        try:
            return "Mode: leader" in apache.four_letter(CLIENT_PORT, "srvr", timeout=1, host=self.net.address(name))
        except OSError:
            return False

    def job_manager_leads(self, name: str) -> bool:
        shown = self.ask(name, "/v1/streamkeeper/leader")
        return bool(shown and shown["leads"] and shown["leader"])

    def job(self, job: str) -> dict | None:
        return self.ask_any(f"/v1/streamkeeper/jobs/{job}")

    def until(self, what: str, condition: Callable[[], object], seconds: float = 60) -> float:
        """Waits until the condition holds, and returns how long that took."""
        start = time.monotonic()
        while not condition():
            if time.monotonic() > start + seconds:
                fail(f"{what}: not within {seconds} s; logs are in {self.directory}")
            time.sleep(min(0.01 + (time.monotonic() - start) / 10, 0.3))
        return time.monotonic() - start


class ApacheHostCluster(HostCluster):
    """Each host runs a member of an Apache ZooKeeper ensemble, a JobManager and a TaskManager."""

    def commands(self, name: str) -> list[list[str]]:
        return [self.zookeeper_command(name), *(self.separate_role_command(name, role) for role in ("jobmanager", "taskmanager"))]

    def zookeeper_command(self, name: str) -> list[str]:
        data = Path(self.directory, name)
        data.mkdir(exist_ok=True)
        (data / "myid").write_text(str(self.net.number[name]))
        # The limits of ZooKeeper's sample configuration.
        settings = {"clientPortAddress": self.net.address(name), "tickTime": 2000, "initLimit": 10, "syncLimit": 5}
        for member, number in self.net.number.items():
            settings[f"server.{number}"] = f"{self.net.address(member)}:{QUORUM_PORT}:{ELECTION_PORT}"
        return apache.command("3.9", CLIENT_PORT, str(data), settings, heap="96m")
