"""Injects the faults of a plan into a cluster of three hosts."""

import contextlib
import signal
from collections.abc import Sequence

from harness.chaos.plans import Direction, Fault, Step
from harness.chaos.systems import BRIDGE_ADDRESS, Systems
from harness.clusters.network_faults import add_rules, remove_rules
from harness.clusters.three_hosts import HostCluster


def inject(step: Step, host: str, cluster: HostCluster, systems: Systems) -> contextlib.ExitStack:
    """Begins the step's fault on a host. Closing the result repairs it."""
    repairs = contextlib.ExitStack()
    victims = cluster.names if step.fault.is_total else [host]
    match step.fault:
        case Fault.KILL | Fault.KILL_ALL:
            for victim in victims:
                cluster.kill(victim)
                repairs.callback(cluster.start, victim)
        case Fault.DISK | Fault.ALL_DISKS:
            for victim in victims:
                cluster.hide_disk(victim)
                repairs.callback(cluster.restore_disk, victim)
        case Fault.PAUSE:
            cluster.send_signal(host, signal.SIGSTOP)
            repairs.callback(cluster.send_signal, host, signal.SIGCONT)
        case Fault.UNPLUGGED:
            cluster.net.isolate(host)
            repairs.callback(cluster.net.rejoin, host)
        case Fault.ISOLATED | Fault.ONE_WAY:
            drop_packets(cluster, host, step.direction, cluster.peers(host), repairs)
        case Fault.PAIR:
            drop_packets(cluster, host, step.direction, cluster.peers(host)[:1], repairs)
        case Fault.POSTGRES:
            drop_server_packets(cluster, host, step.direction, systems.postgres.port, repairs)
        case Fault.KAFKA:
            drop_server_packets(cluster, host, step.direction, systems.kafka_port, repairs)
    return repairs


def drop_packets(cluster: HostCluster, host: str, direction: Direction, peers: Sequence[str], repairs: contextlib.ExitStack) -> None:
    """Cuts a host off from some of its peers. It still reaches the clients, PostgreSQL and Kafka."""
    if direction != Direction.INCOMING:
        for peer in peers:
            drop_incoming(f"ip saddr {cluster.net.address(host)}", cluster.net.within(peer), repairs)
    if direction != Direction.OUTGOING:
        senders = ", ".join(map(cluster.net.address, peers))
        drop_incoming(f"ip saddr {{ {senders} }}", cluster.net.within(host), repairs)


def drop_server_packets(cluster: HostCluster, host: str, direction: Direction, port: int, repairs: contextlib.ExitStack) -> None:
    """Cuts a host off from one port of the test's own namespace."""
    if direction != Direction.INCOMING:
        drop_incoming(f"ip saddr {cluster.net.address(host)} tcp dport {port}", [], repairs)
    if direction != Direction.OUTGOING:
        drop_incoming(f"ip saddr {BRIDGE_ADDRESS} tcp sport {port}", cluster.net.within(host), repairs)


def drop_incoming(condition: str, within: Sequence[str], repairs: contextlib.ExitStack) -> None:
    add_rules([f"{condition} drop"], within)
    repairs.callback(remove_rules, within)
