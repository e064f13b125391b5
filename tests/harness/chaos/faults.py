"""Injects the faults of a plan into a cluster of three hosts."""

import contextlib
import signal

from harness.chaos.plans import Fault, Step
from harness.chaos.systems import Systems
from harness.clusters.three_hosts import HostCluster


def inject(step: Step, host: str, cluster: HostCluster, systems: Systems) -> contextlib.ExitStack:
    """Begins the step's fault on a host. Closing the result repairs it."""
    repairs = contextlib.ExitStack()
    victims = cluster.names if step.fault.is_total else [host]
    match step.fault:
        case Fault.ZOOKEEPER:
            [keeper] = cluster.zookeeper_hosts
            cluster.kill(keeper)
            repairs.callback(cluster.start, keeper)
        case Fault.SHUTDOWN:
            cluster.send_signal(host, signal.SIGTERM)
            repairs.callback(cluster.start, host)
            repairs.callback(cluster.await_shutdown, host)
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
            cluster.unplug(host, repairs)
        case Fault.ISOLATED | Fault.ONE_WAY:
            cluster.cut_off_peers(host, cluster.peers(host), step.direction, repairs)
        case Fault.PAIR:
            cluster.cut_off_peers(host, cluster.peers(host)[:1], step.direction, repairs)
        case Fault.POSTGRES:
            assert systems.database
            cluster.cut_off_server(host, systems.database.address, systems.database.port, step.direction, repairs)
        case Fault.KAFKA:
            cluster.cut_off_server(host, systems.kafka.host, systems.kafka.port, step.direction, repairs)
    return repairs
