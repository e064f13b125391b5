"""Stores and fetches the matrix's values with each database's own client. The servers have unusual defaults for their output."""

import json
import subprocess
from dataclasses import dataclass, replace
from datetime import UTC, datetime, tzinfo
from fractions import Fraction
from zoneinfo import ZoneInfo

from harness.checks import check
from harness.servers.binlog_server import BinlogServer
from harness.servers.postgres import Postgres
from harness.values.oracle import as_float32
from harness.values.types import MARIADB, MYSQL, POSTGRES, TEMPORAL, Type

# The zone of the host of MySQL and MariaDB.
HOST_ZONE = "Europe/Berlin"
STRICT = {"scan.infinity.mode": "FAIL"}


@dataclass(frozen=True)
class Zones:
    server: str
    session: str
    # The value of `serverTimezone` and `server-time-zone`.
    configured: str | None = None


class PostgresValues:
    types = POSTGRES

    def __init__(self, server: Postgres) -> None:
        self.server = server
        self.run("""CREATE TYPE mood AS ENUM ('ok'); CREATE TYPE pair AS (a int, b text); CREATE DOMAIN amount AS numeric(5, 1);
            CREATE DOMAIN price AS amount; CREATE ROLE job SUPERUSER LOGIN; ALTER ROLE job SET extra_float_digits = -3;
            ALTER ROLE job SET bytea_output = escape; ALTER ROLE job SET IntervalStyle = sql_standard; ALTER ROLE job SET DateStyle = German""")

    def run(self, statements: str) -> list[str]:
        command = [*self.server.psql(), "-qv", "ON_ERROR_STOP=1"]
        done = subprocess.run(command, input=f"SET TimeZone = UTC; {statements};", check=False, capture_output=True, text=True)
        check(done.returncode == 0, done.stderr)
        return done.stdout.splitlines()

    def use(self, zones: Zones) -> None:
        self.run(f"ALTER ROLE job SET TimeZone = '{zones.server}'")

    def zone_of(self, stored: Type) -> tzinfo:
        return UTC

    def column_type(self, stored: Type) -> str:
        return stored.name

    def literal(self, value: str | bytes, stored: Type) -> str:
        return f"'\\x{value.hex()}'" if isinstance(value, bytes) else "'" + value.replace("'", "''") + "'"

    def text_sql(self, column: str, stored: Type) -> str:
        return f"CASE WHEN num_nonnulls({column}) = 1 THEN to_json(format('%s', {column})) END"

    def decode(self, text: str, stored: Type) -> str | bytes:
        return bytes.fromhex(json.loads(text)[2:]) if stored.family == "bytes" else json.loads(text)

    def jdbc(self, table: str) -> dict[str, object]:
        return {"connector": "jdbc", "url": self.server.url, "username": "job", "table-name": table} | STRICT

    def cdc(self, table: str) -> dict[str, object]:
        return {"connector": "postgres-cdc", "hostname": "127.0.0.1", "port": self.server.port, "username": "job", "password": "",
                "database-name": "postgres", "schema-name": "public", "table-name": table, "slot.name": table, "scan.infinity.mode": "FAIL"}

    def start_log(self, table: str) -> dict[str, str]:
        self.run(f"ALTER TABLE {table} REPLICA IDENTITY FULL; CREATE PUBLICATION {table} FOR TABLE {table}; "
                 f"SELECT pg_create_logical_replication_slot('{table}', 'pgoutput')")
        return {"scan.startup.mode": "committed-offset", "debezium.publication.name": table}


class PostgresArrays(PostgresValues):
    """Stores each value as the first element of an array, whose second element is NULL. CDC rejects `box[]`, which has its own test."""

    def __init__(self, scalars: PostgresValues) -> None:
        self.server = scalars.server
        self.types = [replace(stored, fitting=f"ARRAY<{stored.fitting}>") for stored in scalars.types if not stored.name.endswith(("[]", "box"))]

    def column_type(self, stored: Type) -> str:
        return f"{stored.name}[]"

    def literal(self, value: str | bytes, stored: Type) -> str:
        return f"ARRAY[{super().literal(value, stored)}, NULL]::{stored.name}[]"

    def text_sql(self, column: str, stored: Type) -> str:
        element = super().text_sql(f"{column}[1]", stored)
        return f"CASE WHEN array_dims({column}) = '[1:2]' AND num_nulls({column}[2]) = 1 THEN {element} END"


class MySqlValues:
    def __init__(self, server: BinlogServer) -> None:
        self.server = server
        self.types = MARIADB if server.is_mariadb else MYSQL
        self.zones = Zones("+02:00", "UTC")
        modes = "PAD_CHAR_TO_FULL_LENGTH,NO_BACKSLASH_ESCAPES,ANSI_QUOTES" + (",EMPTY_STRING_IS_NULL" if server.is_mariadb else "")
        self.run(f"SET GLOBAL sql_mode = '{modes}'; SET GLOBAL sql_select_limit = 2; SET GLOBAL sync_binlog = 0")

    def run(self, statements: str) -> list[str]:
        return self.server.ask(f"SET time_zone = '+00:00', sql_mode = 'ALLOW_INVALID_DATES', sql_select_limit = 1000000; {statements}", "copies")

    def use(self, zones: Zones) -> None:
        self.zones = zones
        self.run(f"SET GLOBAL time_zone = '{'SYSTEM' if zones.server == HOST_ZONE else zones.server}'")

    def zone_of(self, stored: Type) -> tzinfo:
        if stored.family not in TEMPORAL:
            return UTC
        name = self.zones.configured or self.zones.server
        return ZoneInfo(name) if "/" in name else datetime.strptime(name, "%z").tzinfo

    def column_type(self, stored: Type) -> str:
        return stored.name

    def literal(self, value: str | bytes, stored: Type) -> str:
        if isinstance(value, bytes):
            return f"x'{value.hex()}'"
        if stored.family == "float":
            return repr(float(as_float32(Fraction(value))))
        return value if stored.family in ("number", "bits") else "'" + value.replace("\\", "\\\\").replace("'", "''") + "'"

    def text_sql(self, column: str, stored: Type) -> str:
        if stored.family in ("bytes", "geometry"):
            return f"HEX({column})"
        value = {"float": f"{column} + 0e0", "bits": f"{column} + 0"}.get(stored.family, column)
        return f"HEX(CONVERT({value} USING utf8mb4))"

    def decode(self, text: str, stored: Type) -> str | bytes:
        return bytes.fromhex(text) if stored.family in ("bytes", "geometry") else bytes.fromhex(text).decode()

    def jdbc(self, table: str) -> dict[str, object]:
        zone = f"&serverTimezone={self.zones.configured}" if self.zones.configured else ""
        return {"connector": "jdbc", "url": f"{self.server.url}&useSSL=false&useAffectedRows=true{zone}", "username": "al", "password": "secret",
                "table-name": table} | STRICT

    def cdc(self, table: str) -> dict[str, object]:
        return {"connector": "mysql-cdc", "hostname": "127.0.0.1", "port": self.server.port, "username": "cdc", "password": "secret",
                "database-name": "copies", "table-name": table, "server-time-zone": self.zones.configured}

    def start_log(self, table: str) -> dict[str, str]:
        return self.server.here()
