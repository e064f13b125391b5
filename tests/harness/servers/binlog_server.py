"""A MariaDB or MySQL 8.4 server with a binlog, and replicas that can take its place."""

from __future__ import annotations

import os
import shutil
import subprocess

import pytest

from harness.checks import check
from harness.jobs.job import wait_for
from harness.paths import FOREIGN
from server import free_port

MYSQL = [pytest.mark.nightly, pytest.mark.needs("mysql")]
SERVERS = [pytest.param("mariadb", marks=pytest.mark.needs("mariadb")), pytest.param("mysql", marks=MYSQL), pytest.param("mysql-gtid", marks=MYSQL)]
APPEND = {"scan.read-changelog-as-append-only.enabled": "true"}
KIND = "what STRING METADATA FROM 'row_kind' VIRTUAL"
GRANTS = {"al": "ALL ON copies.*", "reader": "SELECT ON shop.*", "cdc": "SELECT, REPLICATION SLAVE, REPLICATION CLIENT ON *.*"}


class BinlogServer:
    """`kind` is one of `SERVERS`. A server with an `original` starts from a copy of its files."""

    user = "al"

    def __init__(self, kind: str, directory: str, original: BinlogServer | None = None) -> None:
        self.kind, self.directory, self.port = kind, directory, free_port()
        self.is_mariadb, self.number = kind == "mariadb", original.number + 1 if original else 1
        self.url = f"jdbc:mysql://127.0.0.1:{self.port}/copies?allowPublicKeyRetrieval=true"
        self.process: subprocess.Popen[bytes] | None = None
        os.makedirs(directory)
        common = ["--no-defaults", f"--datadir={directory}/data", "--innodb-flush-log-at-trx-commit=2", *(["--user=root"] if os.getuid() == 0 else [])]
        # A starting server deletes all temporary tables in its tmpdir, which can crash another server that shares it.
        common.append(f"--tmpdir={directory}")
        common.append("--innodb-log-file-size=16M" if self.is_mariadb else "--innodb-redo-log-capacity=16M")
        self.command = [*common, "--bind-address=127.0.0.1", f"--socket={directory}/socket", f"--log-error={directory}/log", f"--pid-file={directory}/pid",
                        "--log-bin=bin", f"--server-id={self.number}", "--default-time-zone=+02:00", "--max-binlog-size=1M", "--log-slave-updates",
                        "--skip-slave-start"]
        if self.is_mariadb:
            install = ["mariadb-install-db", *common, "--auth-root-authentication-method=normal", "--skip-test-db"]
            self.command, self.client = ["/usr/sbin/mariadbd", *self.command, "--binlog-format=ROW"], "mariadb"
        else:
            install = [f"{FOREIGN}/mysql8/bin/mysqld", *common, "--initialize-insecure"]
            gtids = ["--gtid-mode=ON", "--enforce-gtid-consistency"] if kind == "mysql-gtid" else []
            self.command, self.client = [install[0], *self.command, "--mysqlx=OFF", "--performance-schema=OFF", *gtids], f"{FOREIGN}/mysql8/bin/mysql"
        if original:
            shutil.copytree(f"{original.directory}/data", f"{directory}/data", ignore=shutil.ignore_patterns("auto.cnf"))
        else:
            subprocess.run(install, check=True, capture_output=True)

    def create_users(self) -> None:
        """Also creates the databases `shop` and `copies`."""
        users = "".join(f"CREATE USER {user}@'127.0.0.1' IDENTIFIED BY 'secret'; GRANT {rights} TO {user}@'127.0.0.1'; " for user, rights in GRANTS.items())
        self.ask("CREATE DATABASE shop CHARACTER SET utf8mb4; CREATE DATABASE copies CHARACTER SET utf8mb4; " + users, "mysql")

    def follow(self, primary: BinlogServer) -> None:
        if self.is_mariadb:
            source = ("SET GLOBAL gtid_slave_pos = @@gtid_binlog_pos; CHANGE MASTER TO MASTER_HOST = '127.0.0.1', "
                      f"MASTER_PORT = {primary.port}, MASTER_USER = 'cdc', MASTER_PASSWORD = 'secret', MASTER_USE_GTID = slave_pos")
        else:
            source = (f"CHANGE REPLICATION SOURCE TO SOURCE_HOST = '127.0.0.1', SOURCE_PORT = {primary.port}, SOURCE_USER = 'cdc', "
                      f"SOURCE_PASSWORD = 'secret', SOURCE_SSL = 1, SOURCE_AUTO_POSITION = {int(self.kind == 'mysql-gtid')}")
        self.ask(f"{source}; START REPLICA", "mysql")

    def catch_up(self, primary: BinlogServer) -> None:
        """Waits until this replica has all transactions of the primary. It needs GTIDs."""
        variable, wait = ("gtid_binlog_pos", "MASTER_GTID_WAIT") if self.is_mariadb else ("gtid_executed", "WAIT_FOR_EXECUTED_GTID_SET")
        gtids = "".join(primary.ask(f"SELECT @@global.{variable}"))
        check(self.ask(f"SELECT {wait}('{gtids}', 120)") == ["0"], f"the replica does not follow: see {self.directory}/log")

    def replace(self, primary: BinlogServer) -> None:
        """Kills the primary, and takes over its port."""
        self.ask("STOP REPLICA; RESET REPLICA ALL")
        primary.stop()
        self.shut_down()
        self.port = primary.port
        self.start()

    def shut_down(self) -> None:
        if self.process is not None:
            self.process.terminate()
            self.process.wait()

    def start(self) -> None:
        self.process = subprocess.Popen([*self.command, f"--port={self.port}"], stderr=subprocess.DEVNULL)
        wait_for(lambda: self.run("SELECT 1", "mysql").returncode == 0, f"{self.kind} does not start: see {self.directory}/log")

    def stop(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def run(self, statements: str, database: str = "shop") -> subprocess.CompletedProcess[str]:
        command = [self.client, "--no-defaults", f"--socket={self.directory}/socket", "-u", "root", "--default-character-set=utf8mb4", "-NBr", database]
        return subprocess.run(command, input=statements, check=False, capture_output=True, text=True)

    def ask(self, statements: str, database: str = "shop") -> list[str]:
        done = self.run(statements, database)
        check(done.returncode == 0, f"{self.kind}: {statements[:300]}\n{done.stderr}")
        return done.stdout.splitlines()

    def here(self) -> dict[str, str]:
        """The options of a job that begins where the log ends now."""
        file, offset = self.ask("SHOW MASTER STATUS" if self.is_mariadb else "SHOW BINARY LOG STATUS")[0].split("\t")[:2]
        return {"scan.startup.mode": "specific-offset", "scan.startup.specific-offset.file": file, "scan.startup.specific-offset.pos": offset}

    def log(self, table: str, columns: str, options: dict[str, str], name: str = "log") -> str:
        given = {"connector": "mysql-cdc", "hostname": "127.0.0.1", "port": str(self.port), "username": "cdc", "password": "secret",
                 "database-name": "shop", "table-name": table, "server-id": "5400-5404"} | options
        return f"CREATE TABLE {name} ({columns}) WITH (" + ", ".join(f"'{option}' = '{value}'" for option, value in given.items()) + ");\n"
