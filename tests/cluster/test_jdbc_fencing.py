"""A frozen TaskManager neither overwrites nor blocks a JDBC table, even if its write was already on the wire."""

import contextlib
import itertools
import os
import socket
import subprocess
import threading
import time
from pathlib import Path

import pytest

from harness.checks import is_listening, until
from processes import Cluster
from server import free_port

pytestmark = pytest.mark.nightly

NAMES = (f"fenced{n}" for n in itertools.count())
NUMBERS = """CREATE TEMPORARY TABLE numbers (id INT) WITH ('connector' = 'datagen', 'rows-per-second' = '50',
    'fields.id.kind' = 'sequence', 'fields.id.start' = '1', 'fields.id.end' = '300');"""
FINAL_COUNTS = ["0,100", "1,100", "2,100"]


class DelayingProxy:
    """Forwards to a port. It can delay one request, as a network does that retransmits it after a partition."""

    def __init__(self, target, cleanup):
        self.target, self.marker = target, None
        self.is_delaying, self.is_released, self.is_disconnected = threading.Event(), threading.Event(), threading.Event()
        self.listener = cleanup.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.port = self.listener.getsockname()[1]
        self.delayed_server = None
        cleanup.callback(self.is_released.set)
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        with contextlib.suppress(OSError):
            while client := self.listener.accept()[0]:
                server = socket.create_connection(("127.0.0.1", self.target))
                for ends in ((client, server), (server, client)):
                    threading.Thread(target=self.forward, args=ends, daemon=True).start()

    def forward(self, source, destination):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 20):
                if self.marker and self.marker in data:
                    self.marker, self.delayed_server = None, destination
                    self.is_delaying.set()
                    self.is_released.wait()
                destination.sendall(data)
        if source is self.delayed_server:
            self.is_disconnected.set()
        with contextlib.suppress(OSError):
            destination.shutdown(socket.SHUT_WR)

    def delay_next(self, marker):
        self.marker = marker
        assert self.is_delaying.wait(30), "the sink sends no such request"


@pytest.fixture(scope="module")
def postgres_with_publication(postgres):
    postgres.ask("CREATE ROLE writer LOGIN; CREATE PUBLICATION everything FOR ALL TABLES")
    return postgres


@pytest.fixture(scope="module")
def mariadb_with_user(mariadb):
    mariadb.ask("CREATE DATABASE shop; CREATE USER writer@'127.0.0.1'", "mysql")
    return mariadb


def start_pgbouncer(postgres, cleanup):
    port = free_port()
    config = Path(postgres.directory, "bouncer.ini")
    config.write_text(f"[databases]\n* = host=127.0.0.1 port={postgres.port} user=writer\n[pgbouncer]\nlisten_addr = 127.0.0.1\n"
                      f"listen_port = {port}\nunix_socket_dir =\nauth_type = any\npool_mode = transaction\n")
    user = {"user": "postgres", "group": "postgres"} if os.getuid() == 0 else {}
    bouncer = cleanup.enter_context(subprocess.Popen(["pgbouncer", "-q", config], stderr=subprocess.DEVNULL, cwd="/", **user))
    cleanup.callback(bouncer.kill)
    until("PgBouncer listens", lambda: is_listening(port))
    return port


class Site:
    """A cluster whose job starts on `tm0`, and a database in which the user `writer` has only DML grants."""

    def __init__(self, kind, database, cluster, cleanup):
        self.database, self.cluster, self.table = database, cluster, next(NAMES)
        self.user = "writer@'127.0.0.1'" if kind == "mariadb" else "writer"
        self.proxy = DelayingProxy(start_pgbouncer(database, cleanup) if kind == "pgbouncer" else database.port, cleanup)

    def create(self, table, columns):
        self.database.ask(f"CREATE TABLE {table} ({columns}); GRANT SELECT, INSERT, UPDATE, DELETE ON {table} TO {self.user}")

    def submit(self, columns, query):
        url = self.database.url.replace(str(self.database.port), str(self.proxy.port))
        self.job = self.cluster.submit(f"""SET 'execution.checkpointing.interval' = '500 ms'; {NUMBERS}
            CREATE TEMPORARY TABLE sink ({columns}) WITH ('connector' = 'jdbc', 'url' = '{url}', 'username' = 'writer', 'table-name' = '{self.table}');
            INSERT INTO sink {query};""")
        until("the first rows are written", self.rows)

    def count_by_key(self):
        self.create(self.table, "k int PRIMARY KEY, n bigint")
        self.submit("k INT PRIMARY KEY NOT ENFORCED, n BIGINT", "SELECT MOD(id, 3), COUNT(*) FROM numbers GROUP BY MOD(id, 3)")

    def rows(self):
        return self.database.ask(f"SELECT * FROM {self.table} ORDER BY 1")

    def await_state(self, state):
        until(f"the job is {state}", lambda: (self.cluster.job(self.job) or {}).get("state") == state, 120)

    def replace_host(self):
        self.cluster.freeze("tm0")
        self.cluster.start("tm1")

    def resume_old_host(self):
        self.proxy.is_released.set()
        self.cluster.thaw("tm0")
        time.sleep(3)


@pytest.fixture(params=[pytest.param(kind, marks=pytest.mark.needs(*needs)) for kind, needs in
                        [("postgres", ["postgres"]), ("pgbouncer", ["postgres", "pgbouncer"]), ("mariadb", ["mariadb"])]])
def site(request, binary, directory, cleanup):
    database = request.getfixturevalue("mariadb_with_user" if request.param == "mariadb" else "postgres_with_publication")
    cluster = Cluster(binary, f"keeper:{binary}", directory, job_managers=1, task_managers=1, slots=1)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()
    return Site(request.param, database, cluster, cleanup)


@pytest.mark.parametrize("is_on_the_wire", [False, True], ids=["buffered", "sent"])
def test_write_of_a_frozen_host_does_not_overwrite_final_rows(site, is_on_the_wire):
    site.count_by_key()
    if is_on_the_wire:
        site.proxy.delay_next(b"INSERT INTO")
    site.replace_host()
    site.await_state("FINISHED")
    assert site.rows() == FINAL_COUNTS

    site.resume_old_host()
    assert site.rows() == FINAL_COUNTS
    assert site.database.ask("SELECT table_name FROM information_schema.tables WHERE table_name = 'streamkeeper_pending_writer'") == []


def test_write_of_a_frozen_host_does_not_follow_the_cancellation(site):
    site.count_by_key()
    site.proxy.delay_next(b"INSERT INTO")
    site.cluster.freeze("tm0")
    site.cluster.ask(f"/jobs/{site.job}?mode=cancel", method="PATCH")
    site.await_state("CANCELED")
    assert site.proxy.is_disconnected.wait(30), "the old session is still open"

    site.database.ask(f"DELETE FROM {site.table}")
    site.resume_old_host()
    assert site.rows() == []


def test_open_commit_of_a_frozen_host_is_terminated(site):
    site.create(site.table, "id int")
    pending = "batch char(32), chunk int, PRIMARY KEY (batch, chunk), job char(32), sink char(32), target char(32), attempt int, " \
        "subtask int, state varchar(8), written_ms bigint, data text"
    site.create("streamkeeper_pending_writer", pending)
    try:
        site.submit("id INT", "SELECT id FROM numbers")
        site.proxy.delay_next(b"DELETE FROM")
        site.replace_host()
        # The server would end the idle transaction itself only after 30 s.
        assert site.proxy.is_disconnected.wait(28), "the old transaction is still open"
        site.await_state("FINISHED")
        site.resume_old_host()
        assert site.rows() == [str(number) for number in range(1, 301)]
    finally:
        site.proxy.is_released.set()
        site.database.ask("DROP TABLE streamkeeper_pending_writer")
