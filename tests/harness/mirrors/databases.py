"""The source or the target of one mirror, on servers that all seeds share."""

import contextlib
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

import pytest

from harness.binlog_server import BinlogServer
from harness.local_sql import run_sql
from harness.mirrors.values import UTF8, Encoding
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
    # Prepares a session for writing as a replica does, without the actions of foreign keys.
    replica_mode: str
    injectable_differences = ("missing", "different", "extra")

    def rows(self, table: str) -> list[dict]:
        return self.execute(f"SELECT * FROM {table}")

    def inject(self, kind: str, table: str, key: Key) -> None:
        condition = " AND ".join(f"{column} = {value!r}" for column, value in key.items())
        self.execute(self.replica_mode)
        self.execute({"missing": f"DELETE FROM {table} WHERE {condition}",
                      "different": f"UPDATE {table} SET amount = amount + 1 WHERE {condition}",
                      "extra": insert_key(table, key)}[kind])


def insert_key(table: str, key: Key) -> str:
    return f"INSERT INTO {table} ({', '.join(key)}) VALUES ({', '.join(map(repr, key.values()))})"


class PostgresDatabase(SqlTarget):
    kind = "postgres"
    timestamp_type = "timestamp(3)"
    replica_mode = "SET session_replication_role = replica"

    def __init__(self, server: Postgres, name: str, cleanup: contextlib.ExitStack, encoding: Encoding, read_port: int) -> None:
        self.name = name
        self.cleanup = cleanup
        self.options = {"hostname": "127.0.0.1", "port": read_port, "username": "postgres", "password": "unused"}
        self.sink_options = {"type": self.kind, **self.options, "database": name}
        self.cdc_options = {"connector": "postgres-cdc", **self.options, "database-name": name, "schema-name": name, "slot.name": f"{name}_total"}
        self.source_options = {"type": self.kind, **self.options, "tables": rf"{name}.{name}.\.*", "slot.name": name}

        # ICU orders text unlike any encoding, but does not support all of them.
        locale = "LOCALE_PROVIDER icu ICU_LOCALE 'en'" if encoding == UTF8 else ""
        server.ask(f"CREATE DATABASE {name} TEMPLATE template0 ENCODING '{encoding.postgres}' LOCALE 'C' {locale} STRATEGY FILE_COPY")
        cleanup.callback(self.drop)
        self.connect(server)
        self.execute(f"CREATE SCHEMA {name}")

    def connect(self, server: Postgres) -> None:
        self.server = server
        address = {"host": "127.0.0.1", "port": server.port, "user": "postgres", "dbname": self.name}
        self.connection = self.cleanup.enter_context(psycopg.connect(**address, autocommit=True, client_encoding="UTF8", prepare_threshold=None))
        self.execute(f"SET search_path = {self.name}")

    def drop(self) -> None:
        self.server.ask(f"SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE datname = '{self.name}'")
        self.server.ask(f"DROP DATABASE {self.name} WITH (FORCE)")

    def execute(self, statements: str) -> list[dict]:
        """Returns each value as the server's text."""
        try:
            cursor = self.connection.execute(statements)
        except psycopg.Error as error:
            self.connection.rollback()
            raise DatabaseError(f"{statements[:300]}: {error}") from error

        result = cursor.pgresult
        names = [column.name for column in cursor.description or []]
        rows = [[result.get_value(row, column) for column in range(len(names))] for row in range(result.ntuples)]
        return [{name: None if value is None else value.decode() for name, value in zip(names, row, strict=True)} for row in rows]

    def automatic_values(self, table: str, _key: dict[str, str]) -> str:
        """The statements that make the server choose values. A target that does the same gets other ones."""
        return (f"; ALTER TABLE {table} ADD serial_number bigint GENERATED ALWAYS AS IDENTITY, ADD revision int"
                "; CREATE OR REPLACE FUNCTION revise() RETURNS trigger LANGUAGE plpgsql AS "
                "'BEGIN NEW.revision = coalesce(NEW.revision, 0) + 1; RETURN NEW; END'"
                f"; CREATE TRIGGER revise BEFORE INSERT OR UPDATE ON {table} FOR EACH ROW EXECUTE FUNCTION revise()")

    def restore_schema(self, source: "PostgresDatabase") -> None:
        dump = [f"{source.server.programs}/pg_dump", "-h", "127.0.0.1", "-p", str(source.server.port), "-U", "postgres", "-E", "UTF8",
                "--schema-only", "--no-publications", f"--exclude-table={source.name}.shard*", source.name]
        script = subprocess.run(dump, check=True, capture_output=True, text=True).stdout.replace(source.name, self.name)
        self.execute(f"DROP SCHEMA {self.name}")
        subprocess.run([*self.server.psql(), "-d", self.name, "-v", "ON_ERROR_STOP=1"], input=script, check=True, capture_output=True, text=True)

    def retype_clause(self, column: str, sql_type: str) -> str:
        return f"ALTER {column} TYPE {sql_type}"


class MySqlDatabase(SqlTarget):
    """Keeps one command-line client open, which costs much less than a process per statement."""

    kind = "mysql"
    timestamp_type = "datetime(3)"
    replica_mode = "SET foreign_key_checks = 0"

    def __init__(self, server: BinlogServer, name: str, cleanup: contextlib.ExitStack, encoding: Encoding, read_port: int) -> None:
        self.name = name
        self.cleanup = cleanup
        self.options = {"hostname": "127.0.0.1", "port": read_port, "username": "cdc", "password": "secret"}
        self.sink_options = {"type": self.kind, **self.options, "username": "al"}
        self.cdc_options = {"connector": "mysql-cdc", **self.options, "database-name": name}
        self.source_options = {"type": self.kind, **self.options, "tables": rf"{name}.\.*"}

        server.ask(f"CREATE DATABASE {name} CHARACTER SET {encoding.mysql}; GRANT ALL ON {name}.* TO al@'127.0.0.1'")
        cleanup.callback(lambda: self.server.ask(f"DROP DATABASE {name}"))
        self.connect(server)

    def connect(self, server: BinlogServer) -> None:
        self.server = server
        command = [server.client, "--no-defaults", f"--socket={server.directory}/socket", "--user=root", "--default-character-set=utf8mb4",
                   "--batch", "--unbuffered", "--force", "--binary-as-hex", self.name]
        self.client = self.cleanup.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT))
        # This allows zero dates, and the key 0.
        self.execute("SET sql_mode = 'STRICT_ALL_TABLES,NO_AUTO_VALUE_ON_ZERO'")

    def automatic_values(self, table: str, key: dict[str, str]) -> str:
        """The statements that make the server choose values. A target that does the same gets other ones."""
        statements = f"; ALTER TABLE {table} ADD revised_at datetime(6) DEFAULT CURRENT_TIMESTAMP(6) ON UPDATE CURRENT_TIMESTAMP(6)"
        return f"{statements}, MODIFY id {key['id']} AUTO_INCREMENT" if list(key) == ["id"] else statements

    def restore_schema(self, source: "MySqlDatabase") -> None:
        tables = [name for row in source.execute("SHOW TABLES LIKE 't%'") for name in row.values()]
        definitions = [source.execute(f"SHOW CREATE TABLE {table}")[0]["Create Table"].replace("\\n", "\n") for table in tables]
        self.execute("; ".join([self.replica_mode, *definitions]))

    def execute(self, statements: str) -> list[dict]:
        self.client.stdin.write(f"{statements};\nSELECT '{END_MARKER}' AS marker;\n".encode())
        self.client.stdin.flush()
        lines = []
        while (line := self.client.stdout.readline().decode()) != f"{END_MARKER}\n":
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


def create_database(server: Postgres | BinlogServer, name: str, cleanup: contextlib.ExitStack, encoding: Encoding = UTF8,
                    read_port: int | None = None) -> SqlDatabase:
    """Jobs connect to `read_port`, which can be that of a replica."""
    database_class = PostgresDatabase if isinstance(server, Postgres) else MySqlDatabase
    return database_class(server, name, cleanup, encoding, read_port or server.port)
