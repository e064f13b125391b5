"""Real applications run their migrations under a mirror: every table ends equal, and an unrelated table keeps moving."""

import collections
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.checks import until
from harness.mirrors.applications import APPLICATIONS, Address
from harness.mirrors.databases import DatabaseError, create_database
from harness.mirrors.replication import configure_mysql
from harness.servers.binlog_server import BinlogServer

pytestmark = pytest.mark.nightly

BEAT_INTERVAL_S = 0.2
CATCH_UP_TIMEOUT_S = 300


@pytest.fixture(scope="module")
def mysql(module_directory):
    server = BinlogServer("mysql-gtid", f"{module_directory}/mysql")
    try:
        server.start()
        configure_mysql(server)
        server.ask("GRANT ALL ON *.* TO al@'127.0.0.1'")
        yield server
    finally:
        server.stop()


def url_of(address):
    return f"{address.kind}://{address.user}@127.0.0.1:{address.port}/{address.database}"


def address_of(database):
    return Address(database.kind, database.server.port, "postgres" if database.kind == "postgres" else "al", "secret", database.name)


def rows_of(database, table):
    name = f'public."{table}"' if database.kind == "postgres" else f"`{table}`"
    try:
        return collections.Counter(tuple(sorted(row.items())) for row in database.rows(name))
    except DatabaseError as error:
        return str(error)


def tables_of(database, view="tables", condition="table_type = 'BASE TABLE'"):
    schema = "public" if database.kind == "postgres" else database.name
    query = f"SELECT table_name AS name FROM information_schema.{view} WHERE table_schema = '{schema}' AND {condition}"
    return [row["name"] for row in database.execute(query)]


def keyless_tables_of(database):
    """Superset has such tables. A mirror reports them, and copies the others."""
    keyed = tables_of(database, "table_constraints", "constraint_type = 'PRIMARY KEY'")
    return [table for table in tables_of(database) if table not in keyed]


class Heartbeat:
    """A table that no migration touches. Its row holds the time of its last update."""

    def __init__(self, source, target):
        self.source, self.target = source, target
        self.table = "public.heartbeat" if source.kind == "postgres" else "heartbeat"
        source.execute(f"CREATE TABLE {self.table} (id int PRIMARY KEY, at_ms bigint); INSERT INTO {self.table} VALUES (1, 0)")
        self.longest_lag_s = 0

    def lag_s(self):
        now_ms = round(time.monotonic() * 1000)
        self.source.execute(f"UPDATE {self.table} SET at_ms = {now_ms}")
        time.sleep(BEAT_INTERVAL_S)
        try:
            return min(((now_ms - int(row["at_ms"])) / 1000 for row in self.target.rows(self.table)), default=float("inf"))
        except DatabaseError:
            return float("inf")

    def beat(self):
        self.longest_lag_s = max(self.longest_lag_s, self.lag_s())


@pytest.mark.parametrize("kind", [pytest.param(kind, marks=pytest.mark.needs(kind)) for kind in ("postgres", "mysql")])
@pytest.mark.parametrize("application", [pytest.param(name, marks=pytest.mark.needs(name)) for name in APPLICATIONS])
def test_mirror_follows_the_migrations(request, binary, directory, cleanup, application, kind):
    server = request.getfixturevalue(kind)
    source, target = (create_database(server, f"{application}_{role}", cleanup) for role in ("source", "copy"))
    heartbeat = Heartbeat(source, target)

    log = Path(directory, "mirror.log")
    command = [binary, "mirror", url_of(address_of(source)), url_of(address_of(target))]
    mirror = cleanup.enter_context(subprocess.Popen(command, cwd=directory, env=os.environ | {"MYSQL_PWD": "secret"}, stdin=subprocess.DEVNULL,
                                                    stdout=cleanup.enter_context(log.open("w")), stderr=subprocess.STDOUT))
    cleanup.callback(mirror.kill)

    def is_running():
        assert mirror.poll() is None, log.read_text()[-3000:]
        return True

    until("the first copy", lambda: is_running() and heartbeat.lag_s() < 1, CATCH_UP_TIMEOUT_S)
    with ThreadPoolExecutor(1) as pool:
        migrations = pool.submit(APPLICATIONS[application], address_of(source), Path(directory))
        while not migrations.done():
            heartbeat.beat()
        migrations.result()

    keyless = keyless_tables_of(source)
    expected = {table: rows_of(source, table) for table in tables_of(source) if table not in ["heartbeat", *keyless]}
    assert len(expected) > 30
    pending = list(expected)
    deadline = time.monotonic() + CATCH_UP_TIMEOUT_S
    while pending and is_running() and time.monotonic() < deadline:
        heartbeat.beat()
        while pending and rows_of(target, pending[-1]) == expected[pending[-1]]:
            pending.pop()

    different = [table for table in expected if rows_of(target, table) != expected[table]]
    print(f"{application} on {kind}: {len(expected)} tables; the unrelated table lagged by at most {heartbeat.longest_lag_s:.1f} s")
    assert not different, [line for line in log.read_text().splitlines() if any(table in line for table in different)]
    for table in keyless:
        until(f"a warning about {table}", lambda table=table: f".{table}: it has no primary key" in log.read_text())
