"""Random database mirrors: through DDL, kills and rescales, each target equals its source, and `verify` agrees.

A failure prints its history. CONTRIBUTING.md lists the parameters.
"""

import contextlib
import functools
import tempfile
import threading

import pytest

from harness.job_histories.rounds import configure
from harness.mirrors.replication import configure_mysql
from harness.mirrors.rounds import PARAMETERS, Round
from harness.paths import FOREIGN
from harness.servers.binlog_server import BinlogServer
from harness.servers.postgres import Postgres

pytestmark = pytest.mark.needs("postgres", "mariadb", "kafka")


@pytest.fixture(scope="module")
def server(module_directory):
    """Returns the server of a kind, which is started on first use."""
    servers = {}

    def get(kind):
        if kind in servers:
            return servers[kind]

        if kind.startswith("postgres"):
            directory = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="streamkeeper-test-"))
            started = Postgres(directory, str(FOREIGN / "postgres18/bin") if kind == "postgres18" else None)
            prepare = configure
        else:
            started = BinlogServer(kind, f"{module_directory}/{kind}")
            prepare = configure_mysql
        cleanup.callback(started.stop)
        started.start()
        prepare(started)
        return servers.setdefault(kind, started)

    with contextlib.ExitStack() as cleanup:
        yield get


@pytest.fixture(scope="module")
def broker(module_directory):
    """Returns the Kafka broker, which the first seed that needs it starts."""
    lock = threading.Lock()

    @functools.cache
    def start():
        from harness.servers.kafka import Broker

        # With these defaults, a topic loses its records within seconds, as it would after a week.
        started = Broker(module_directory, ["log.retention.ms=3000", "log.retention.check.interval.ms=1000", "log.initial.task.delay.ms=0"])
        cleanup.callback(started.stop)
        started.start()
        started.wait()
        return started

    def get():
        with lock:
            return start()

    with contextlib.ExitStack() as cleanup:
        yield get


@pytest.mark.parametrize(("source", "other", "seeds"), [
    pytest.param("postgres15", "mariadb", "0..90", id="from_postgres15", marks=pytest.mark.nightly),
    pytest.param("mariadb", "postgres15", ("104", "90..180"), id="from_mariadb"),
    pytest.param("postgres18", "mariadb", "180..240", id="from_postgres18", marks=[pytest.mark.nightly, pytest.mark.needs("postgres18")]),
    pytest.param("mysql", "postgres15", "240..270", id="from_mysql_offsets", marks=[pytest.mark.nightly, pytest.mark.needs("mysql")]),
    pytest.param("mysql-gtid", "postgres15", "270..300", id="from_mysql_gtids", marks=[pytest.mark.nightly, pytest.mark.needs("mysql")]),
])
def test_targets_equal_their_source(parameters, directory, monkeypatch, server, broker, source, other, seeds):
    # For `verify`: the cluster does not reveal a job's passwords.
    monkeypatch.setenv("STREAMKEEPER_SOURCE_PASSWORD", "secret")
    monkeypatch.setenv("STREAMKEEPER_TARGET_PASSWORD", "secret")
    Round(parameters(seeds=seeds, **PARAMETERS), directory, server(source), server(other), broker).check()
