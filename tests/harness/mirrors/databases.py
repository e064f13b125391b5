"""The source or the target of one mirror, on servers that all seeds share."""

import contextlib
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

import pytest

from harness.binlog_server import BinlogServer
from harness.local_sql import run_sql
from harness.postgres import Postgres

psycopg = pytest.importorskip("psycopg")

END_MARKER = "end_of_result"

Key = dict[str, int | str]


class DatabaseError(Exception):
    """A statement has failed, or a table does not exist yet."""


class Target(Protocol):
    kind: str
    name: str
    sink_options: dict
    injectable_differences: tuple[str, ...]

    def rows(self, table: str) -> list[dict]: ...

    def inject(self, kind: str, table: str, key: Key) -> None:
        """Makes the row with this key differ from the source, as another writer would."""


class SqlTarget:
    execute: Callable[[str], list[dict]]
    injectable_differences = ("missing", "different", "extra")

    def rows(self, table: str) -> list[dict]:
        return self.execute(f"SELECT * FROM {table}")

    def inject(self, kind: str, table: str, key: Key) -> None:
        condition = " AND ".join(f"{column} = {value!r}" for column, value in key.items())
        self.execute({"missing": f"DELETE FROM {table} WHERE {condition}",
                      "different": f"UPDATE {table} SET amount = amount + 1 WHERE {condition}",
                      "extra": insert_key(table, key)}[kind])


def insert_key(table: str, key: Key) -> str:
    return f"INSERT INTO {table} ({', '.join(key)}) VALUES ({', '.join(map(repr, key.values()))})"


class PostgresDatabase(SqlTarget):
    kind = "postgres"
    timestamp_type = "timestamp(3)"

    def __init__(self, server: Postgres, name: str, cleanup: contextlib.ExitStack) -> None:
        self.name = name
        self.options = {"hostname": "127.0.0.1", "port": server.port, "username": "postgres", "password": "unused"}
        self.sink_options = {"type": self.kind, **self.options, "database": name}
        self.cdc_options = {"connector": "postgres-cdc", **self.options, "database-name": name, "schema-name": name, "slot.name": f"{name}_total"}
        self.source_options = {"type": self.kind, **self.options, "tables": rf"{name}.{name}.\.*", "slot.name": name}

        address = {"host": "127.0.0.1", "port": server.port, "user": "postgres", "autocommit": True, "client_encoding": "UTF8"}
        self.administrator = cleanup.enter_context(psycopg.connect(**address))
        self.administrator.execute(f"CREATE DATABASE {name} TEMPLATE template0 ENCODING 'UTF8' STRATEGY FILE_COPY")
        cleanup.callback(self.drop)
        self.connection = cleanup.enter_context(psycopg.connect(**address, dbname=name, prepare_threshold=None))
        self.execute(f"CREATE SCHEMA {name}; SET search_path = {name}")

    def drop(self) -> None:
        self.administrator.execute("SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE datname = %s", [self.name])
        self.administrator.execute(f"DROP DATABASE {self.name} WITH (FORCE)")

    def execute(self, statements: str) -> list[dict]:
        try:
            cursor = self.connection.cursor(row_factory=psycopg.rows.dict_row).execute(statements)
        except psycopg.Error as error:
            self.connection.rollback()
            raise DatabaseError(f"{statements[:300]}: {error}") from error
        return cursor.fetchall() if cursor.description else []

    def retype_clause(self, column: str, sql_type: str) -> str:
        return f"ALTER {column} TYPE {sql_type}"


class MySqlDatabase(SqlTarget):
    """Keeps one command-line client open, which costs much less than a process per statement."""

    kind = "mysql"
    timestamp_type = "datetime(3)"

    def __init__(self, server: BinlogServer, name: str, cleanup: contextlib.ExitStack) -> None:
        self.name = name
        self.options = {"hostname": "127.0.0.1", "port": server.port, "username": "cdc", "password": "secret"}
        self.sink_options = {"type": self.kind, **self.options, "username": "al"}
        self.cdc_options = {"connector": "mysql-cdc", **self.options, "database-name": name}
        self.source_options = {"type": self.kind, **self.options, "tables": rf"{name}.\.*"}

        command = [server.client, "--no-defaults", f"--socket={server.directory}/socket", "--user=root", "--default-character-set=utf8mb4",
                   "--batch", "--unbuffered", "--force"]
        self.client = cleanup.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                                                             encoding="utf-8"))
        self.execute(f"CREATE DATABASE {name} CHARACTER SET utf8mb4; GRANT ALL ON {name}.* TO al@'127.0.0.1'; USE {name}")
        cleanup.callback(self.execute, f"DROP DATABASE {name}")

    def execute(self, statements: str) -> list[dict]:
        print(f"{statements};\nSELECT '{END_MARKER}' AS marker;", file=self.client.stdin, flush=True)
        lines = []
        while (line := self.client.stdout.readline()) != f"{END_MARKER}\n":
            assert line, f"the client has exited: {lines}"
            lines.append(line.removesuffix("\n"))

        if errors := [line for line in lines if line.startswith("ERROR ")]:
            raise DatabaseError(f"{statements[:300]}: {errors[0]}")
        rows = [[None if value == "NULL" else value for value in line.split("\t")] for line in lines[:-1]]
        return [dict(zip(rows[0], row, strict=True)) for row in rows[1:]]

    def retype_clause(self, column: str, sql_type: str) -> str:
        return f"MODIFY {column} {sql_type}"


class IcebergDatabase:
    kind = "iceberg"
    injectable_differences = ("different", "extra")

    def __init__(self, binary: str, warehouse: Path, name: str) -> None:
        self.binary = binary
        # The metadata file and the rows of each table at its last read.
        self.cache: dict[str, tuple[Path, list[dict]]] = {}
        self.name = name
        self.directory = warehouse / name
        self.sink_options = {"type": self.kind, "catalog.properties.type": "hadoop", "catalog.properties.warehouse": str(warehouse)}

    def rows(self, table: str) -> list[dict]:
        # Imported here, because the other targets do not need PyArrow.
        from harness.iceberg_reader import metadata_file, read_table

        if not any((self.directory / table).glob("metadata/v*.metadata.json")):
            raise DatabaseError(f"table {table} does not exist")
        version = metadata_file(self.directory / table)
        if table not in self.cache or self.cache[table][0] != version:
            self.cache[table] = (version, read_table(self.directory / table))
        return self.cache[table][1]

    def inject(self, kind: str, table: str, key: Key) -> None:
        """Upserts a row whose other columns are NULL."""
        catalog = f"CREATE CATALOG lake WITH ('type' = 'iceberg', 'catalog-type' = 'hadoop', 'warehouse' = '{self.directory.parent}')"
        insert = insert_key(f"lake.`{self.name}`.{table} /*+ OPTIONS('upsert-enabled' = 'true') */", key)
        result = run_sql(self.binary, f"{catalog}; {insert}")
        if result.returncode:
            raise DatabaseError(f"{insert}: {result.stderr}")


SqlDatabase = PostgresDatabase | MySqlDatabase


def create_database(server: Postgres | BinlogServer, name: str, cleanup: contextlib.ExitStack) -> SqlDatabase:
    return PostgresDatabase(server, name, cleanup) if isinstance(server, Postgres) else MySqlDatabase(server, name, cleanup)
