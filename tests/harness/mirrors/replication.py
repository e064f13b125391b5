"""A primary and its replica, for the seeds that cannot share their source's server."""

import contextlib
import tempfile
import time
from pathlib import Path

from harness.checks import until
from harness.servers.binlog_server import BinlogServer
from harness.servers.postgres import Postgres
from server import GIVEN_OUT

FIRST_VERSION_WITH_FAILOVER_SLOTS = 17
SYNCHRONIZATION_TIMEOUT_S = 180


def configure_mysql(server: BinlogServer) -> None:
    """The server needs no durability. MySQL's log writers spin while they wait."""
    server.create_users()
    if not server.is_mariadb:
        server.ask("SET GLOBAL sync_binlog = 0, GLOBAL innodb_log_writer_threads = OFF")


def can_fail_over(server: Postgres | BinlogServer) -> bool:
    if isinstance(server, BinlogServer):
        return server.kind != "mysql"
    return int(Path(server.directory, "data/PG_VERSION").read_text()) >= FIRST_VERSION_WITH_FAILOVER_SLOTS


def temporary_directory(cleanup: contextlib.ExitStack) -> str:
    return cleanup.enter_context(tempfile.TemporaryDirectory(prefix="streamkeeper-test-"))


class PostgresPair:
    """The mirror reads the primary, whose commits wait for the standby."""

    def __init__(self, model: Postgres, cleanup: contextlib.ExitStack) -> None:
        self.primary = Postgres(temporary_directory(cleanup), model.programs)
        cleanup.callback(self.primary.stop)
        self.primary.start()
        self.replica = self.primary.standby(temporary_directory(cleanup))
        cleanup.callback(self.replica.stop)
        cleanup.callback(GIVEN_OUT.difference_update, [self.primary.port, self.replica.port])
        self.readable = self.primary

        self.primary.ask("SELECT pg_create_physical_replication_slot('standby', true)")
        self.alter(self.replica, primary_slot_name="standby", hot_standby_feedback="on",
                   primary_conninfo=f"host=127.0.0.1 port={self.primary.port} user=postgres dbname=postgres")
        self.alter(self.primary, synchronous_standby_names="walreceiver", fsync="off")
        if can_fail_over(self.primary):
            self.alter(self.primary, synchronized_standby_slots="standby")
            self.alter(self.replica, sync_replication_slots="on")

    @staticmethod
    def alter(server: Postgres, **settings: str) -> None:
        for name, value in settings.items():
            server.ask(f"ALTER SYSTEM SET {name} = '{value}'")
        server.ask("SELECT pg_reload_conf()")

    def await_readiness(self) -> None:
        """Waits until the standby has the primary's slots. Writes must continue, so that the slots advance."""
        def are_slots_synchronized() -> bool:
            time.sleep(0.5)
            self.primary.ask("SELECT pg_log_standby_snapshot()")
            query = "SELECT slot_name FROM pg_replication_slots WHERE failover AND NOT temporary ORDER BY 1"
            return self.replica.ask(query) == self.primary.ask(query)

        until("the standby has the slots", are_slots_synchronized, SYNCHRONIZATION_TIMEOUT_S)

    def switch_over(self) -> Postgres:
        """Returns the new primary, which has the port of the old one."""
        self.primary.stop()
        self.replica.control("pg_ctl", "-w", "promote")
        self.replica.control("pg_ctl", "-w", "-m", "fast", "stop")
        self.replica.port = self.primary.port
        self.replica.start()
        return self.replica


class MySqlPair:
    """The mirror reads the replica, or the primary if that will be replaced."""

    def __init__(self, model: BinlogServer, will_switch_over: bool, cleanup: contextlib.ExitStack) -> None:
        directory = temporary_directory(cleanup)
        self.primary = BinlogServer(model.kind, f"{directory}/primary")
        cleanup.callback(self.primary.stop)
        self.primary.start()
        configure_mysql(self.primary)
        self.primary.ask("RESET MASTER" if self.primary.is_mariadb else "RESET BINARY LOGS AND GTIDS")
        self.primary.shut_down()

        self.replica = BinlogServer(model.kind, f"{directory}/replica", self.primary)
        cleanup.callback(self.replica.stop)
        cleanup.callback(GIVEN_OUT.difference_update, [self.primary.port, self.replica.port])
        self.primary.start()
        self.replica.start()
        self.replica.follow(self.primary)
        self.readable = self.primary if will_switch_over else self.replica

    def await_readiness(self) -> None:
        self.replica.catch_up(self.primary)

    def switch_over(self) -> BinlogServer:
        """Returns the new primary, which has the port of the old one."""
        self.replica.catch_up(self.primary)
        self.replica.replace(self.primary)
        return self.replica


Pair = PostgresPair | MySqlPair


def start_pair(model: Postgres | BinlogServer, will_switch_over: bool, cleanup: contextlib.ExitStack) -> Pair:
    """Starts servers of the same kind and version as `model`."""
    return PostgresPair(model, cleanup) if isinstance(model, Postgres) else MySqlPair(model, will_switch_over, cleanup)
