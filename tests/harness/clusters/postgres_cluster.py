"""A secured cluster that serves the PostgreSQL protocol, and the tables that its tests read."""

import json
import os
import re
import subprocess

from harness.clusters.secured_cluster import PASSWORD, SecuredCluster
from server import free_port

ORDERS = [
    {"id": 1, "country": "DE", "amount": 10.5, "t": "2024-01-01 00:00:10"},
    {"id": 2, "country": "DE", "amount": 20, "t": "2024-01-01 00:00:50"},
    {"id": 3, "country": "FR", "amount": 5.25, "t": "2024-01-01 00:01:10"},
    {"id": 4, "country": "US", "amount": 1, "t": "2024-01-02 00:00:00"},
]
SALES = "SELECT country, n FROM sales ORDER BY country"
# The name, Flink's type, PostgreSQL's type, the value in the file and the value as text. A second row has NULL for all but `id`.
KINDS = [
    ("id", "INT NOT NULL", "integer", 1, "1"),
    ("yes", "BOOLEAN", "boolean", True, "t"),
    ("tiny", "TINYINT", "smallint", -8, "-8"),
    ("small", "SMALLINT", "smallint", 300, "300"),
    ("big", "BIGINT", "bigint", 2**53 + 1, "9007199254740993"),
    ("single", "FLOAT", "real", 1.5, "1.5"),
    ("wide", "DOUBLE", "double precision", -0.1, "-0.1"),
    ("price", "DECIMAL(12, 3)", "numeric(12,3)", -12345.06, "-12345.060"),
    ("words", "STRING", "text", "grüß 'dich'", "grüß 'dich'"),
    ("octets", "BYTES", "bytea", "AP8=", "\\x00ff"),
    ("born", "DATE", "date", "1999-12-31", "1999-12-31"),
    ("clock", "TIME(0)", "time(0) without time zone", "12:30:45", "12:30:45"),
    ("stamp", "TIMESTAMP(3)", "timestamp(3) without time zone", "2024-02-29 12:30:45.120", "2024-02-29 12:30:45.12"),
    ("instant", "TIMESTAMP_LTZ(3)", "timestamp(3) with time zone", "2024-02-29 12:30:45.120Z", "2024-02-29 12:30:45.12+00"),
    ("numbers", "ARRAY<INT>", "integer[]", [1, None, 3], "{1,NULL,3}"),
    ("tags", "ARRAY<STRING>", "text[]", ["a b", "", 'q"'], '{"a b","","q\\""}'),
    ("pairs", "MAP<STRING, INT>", "json", {"k": 1}, '{"k":1}'),
    ("nested", "ROW<a INT, b ARRAY<STRING>>", "json", {"a": 1, "b": ["x"]}, '{"a":1,"b":["x"]}'),
]
# It takes days, unless it is cancelled.
SLOW = "SELECT n FROM slow LIMIT 1000000"


def has(*texts):
    """These texts in this order, with any amount of space where they have one."""
    return re.compile(".*".join(r"\s*".join(map(re.escape, text.split(" "))) for text in texts), re.DOTALL)


def numbers(name, end, rate=100_000_000):
    return (f"CREATE TABLE {name} (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '{rate}', 'fields.n.kind' = 'sequence', "
            f"'fields.n.start' = '1', 'fields.n.end' = '{end}')")


class PostgresCluster(SecuredCluster):
    """`jm0` leads at first. Each JobManager has a port for PostgreSQL's protocol."""

    def __init__(self, binary, directory, keys=(), **sizes):
        os.makedirs(directory)
        super().__init__(binary, directory, **sizes)
        self.keys += ["table.local-time-zone=UTC", *keys]
        self.ports = {name: free_port() for name in self.rest}

    def keys_of(self, name):
        return super().keys_of(name) + (["--set", f"sql.postgres.port={self.ports[name]}"] if name in self.ports else [])

    def url(self, *names, user="operate", password=PASSWORD):
        """A client tries these JobManagers in turn. Without any it asks the standby."""
        hosts = ",".join(f"127.0.0.1:{self.ports[name]}" for name in names or ["jm1"])
        return f"postgresql://{user}:{password.replace(' ', '%20')}@{hosts}/shop"

    def psql(self, *arguments, url=None):
        """All that it prints."""
        return subprocess.run(["psql", "-X", "-w", "-v", "VERBOSITY=verbose", "-d", url or self.url(), *arguments], text=True, check=False,
                              stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=120, env={**os.environ, "PGCLIENTENCODING": "UTF8"}).stdout

    def add_file(self, table, name, rows):
        """It gets its name when it is complete."""
        os.makedirs(f"{self.directory}/{table}", exist_ok=True)
        with open(f"{self.directory}/incomplete", "w") as file:
            file.writelines(json.dumps(row) + "\n" for row in rows)
        os.rename(f"{self.directory}/incomplete", f"{self.directory}/{table}/{name}.json")

    def folder(self, table, columns, rows):
        self.add_file(table, "first", rows)
        return (f"CREATE TABLE {table} ({columns}) WITH ('connector' = 'filesystem', 'path' = '{self.directory}/{table}', 'format' = 'json', "
                "'source.monitor-interval' = '1 s')")

    def definitions(self):
        kinds = ", ".join(f"{name} {flink}" for name, flink, *_ in KINDS)
        return [
            self.folder("orders", "id INT NOT NULL, country STRING NOT NULL, amount DECIMAL(10, 2), t TIMESTAMP(3)", ORDERS),
            "CREATE MATERIALIZED TABLE sales (PRIMARY KEY (country) NOT ENFORCED) AS SELECT country, COUNT(*) AS n FROM orders GROUP BY country",
            "CREATE MATERIALIZED TABLE events (PRIMARY KEY (id) NOT ENFORCED) AS SELECT * FROM orders",
            self.folder("kinds_file", kinds, [{name: value for name, _, _, value, _ in KINDS}, {"id": 2}]),
            "CREATE MATERIALIZED TABLE kinds (PRIMARY KEY (id) NOT ENFORCED) AS SELECT * FROM kinds_file",
            numbers("slow", 1_000_000, rate=1),
            numbers("thousand", 1_000),
            "CREATE VIEW large_sales AS SELECT country FROM sales WHERE n > 1",
            "CREATE DATABASE archive",
            numbers("archive.earlier", 3),
        ]

    def memory(self, name):
        """The most that a process has had, in MiB."""
        with open(f"/proc/{self.running[name].pid}/status") as status:
            return int(re.search(r"VmHWM:\s+(\d+)", status.read()).group(1)) >> 10
