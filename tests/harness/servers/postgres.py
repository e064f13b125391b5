"""A local PostgreSQL server, by default from Debian's package. Under root it runs as the user `postgres`."""

import copy
import glob
import os
import pwd
import subprocess

from server import free_port


class Postgres:
    user = "postgres"

    def __init__(self, directory, programs=None, template=None):
        """`template` is a server that has never run. Copying its files is cheaper than `initdb`, but repeats its system identifier."""
        self.programs = programs or max(glob.glob("/usr/lib/postgresql/*/bin"))
        self.directory, self.port = directory, free_port()
        self.url = f"jdbc:postgresql://127.0.0.1:{self.port}/postgres"
        if os.getuid() == 0:
            user = pwd.getpwnam("postgres")
            os.chown(directory, user.pw_uid, user.pw_gid)
        if template:
            subprocess.run(["cp", "-a", f"{template.directory}/data", directory], check=True)
        else:
            self.control("initdb", "--no-sync", "-A", "trust", "-U", "postgres")

    def control(self, program, *arguments):
        command = [f"{self.programs}/{program}", "-D", f"{self.directory}/data", *arguments]
        user = {"user": "postgres", "group": "postgres"} if os.getuid() == 0 else {}
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, cwd="/", **user)

    def standby(self, directory):
        """A copy that follows this server, and can take its place."""
        other = copy.copy(self)
        other.directory, other.port = directory, free_port()
        if os.getuid() == 0:
            os.chown(directory, *pwd.getpwnam("postgres")[2:4])
        other.control("pg_basebackup", "-h", "127.0.0.1", "-p", str(self.port), "-U", "postgres", "-R", "-c", "fast")
        other.start()
        return other

    def start(self, addresses="127.0.0.1"):
        options = f"-p {self.port} -c listen_addresses={addresses} -c unix_socket_directories={self.directory} -c wal_level=logical"
        options += " -c max_replication_slots=40 -c max_wal_senders=40"
        self.control("pg_ctl", "-w", "-l", f"{self.directory}/log", "-o", options, "start")

    def stop(self):
        if os.path.exists(f"{self.directory}/data/postmaster.pid"):
            self.control("pg_ctl", "-w", "-m", "immediate", "stop")

    def psql(self, *statements):
        arguments = [argument for statement in statements for argument in ("-c", statement)]
        return [f"{self.programs}/psql", "-h", "127.0.0.1", "-p", str(self.port), "-U", "postgres", "-AtF", ",", *arguments]

    def ask(self, query):
        command = self.psql("SET TimeZone = 'UTC'", query)
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout.splitlines()[1:]

    def ask_anyway(self, statement):
        """The server may be away, or refuse."""
        subprocess.run(self.psql(statement), check=False, capture_output=True)
