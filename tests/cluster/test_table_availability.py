"""Materialized tables stay readable through kills, restart loops and source outages, and say how old they are.

Each source transaction moves money between two accounts and counts itself, so every committed state has a sum of 0, and
a count that never falls. Readers check both, and measure how long they go without a result.
"""

import contextlib
import json
import os
import random
import signal
import threading
import time
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from harness.checks import until
from harness.clusters.postgres_cluster import PostgresCluster
from harness.peers.postgres_drivers import connect
from harness.servers.postgres import Postgres

psycopg = pytest.importorskip("psycopg")
pytestmark = pytest.mark.nightly

ACCOUNTS = 200
TIMEOUT_S = 180
# `shared` follows a shared reader, `own` has its own slot, and `total` is derived from `shared`.
TABLES = ("shared", "own", "total")


class Cluster:
    """Two JobManagers and three TaskManagers, so that any one of them can be down."""

    def __init__(self, binary: str, directory: str, cleanup: contextlib.ExitStack) -> None:
        self.host = PostgresCluster(binary, f"{directory}/cluster", job_managers=2, task_managers=3, slots=6)
        cleanup.callback(self.host.stop_all)
        self.host.start_all()
        self.url = self.host.url("jm0", "jm1")

    def read(self, statement: str) -> tuple[Any, str]:
        """The rows and the notices of a statement."""
        notices: list[str] = []
        with connect(self.url) as connection:
            connection.add_notice_handler(lambda notice: notices.append(notice.message_primary))
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else None, " ".join(notices)

    def await_rows(self, query: str, rows: list[Any]) -> None:
        def has_rows() -> bool:
            with contextlib.suppress(psycopg.OperationalError):
                return bool(self.read(query)[0] == rows)
            return False

        until(f"{query} returns {rows}", has_rows, TIMEOUT_S)

    def get(self, resource: str) -> Any:
        def response() -> Any:
            status, text = self.host.send("jm0", "GET", f"/v1/streamkeeper/{resource}", "see")
            return status == 200 and json.loads(text)

        return until(resource, response, TIMEOUT_S)

    def tables(self) -> dict[str, Any]:
        return {table["name"]: table for table in self.get("tables")["tables"]}

    def await_stale(self, *names: str) -> dict[str, Any]:
        """Waits until exactly these tables are stale, and returns the status of all."""
        def tables() -> Any:
            found = self.tables()
            return {name for name, table in found.items() if table["stale"]} == set(names) and found

        return dict(until(f"the stale tables are {names}", tables, TIMEOUT_S))

    def await_root_alerts(self, count: int) -> list[Any]:
        """Waits for this many `table-stale` alerts, and returns all alerts that follow from no other."""
        def alerts() -> Any:
            firing = self.get("alerts")["firing"]
            return sum(alert["rule"] == "table-stale" for alert in firing) >= count and firing

        return [alert for alert in until("the alerts", alerts, TIMEOUT_S) if not alert.get("follows")]

    def command(self, *words: str) -> None:
        done = self.host.command("jm0", "operate", *words)
        assert done.returncode == 0, done.stderr


class Reader(threading.Thread):
    """Repeats a query for a sum and a count, and reconnects after any error."""

    def __init__(self, url: str, query: str) -> None:
        super().__init__(daemon=True)
        self.url, self.query, self.stop = url, query, threading.Event()
        self.last_result_at, self.count = time.monotonic(), 0
        self.wrong: list[Any] = []
        self.gaps: list[tuple[float, str]] = []
        self.last_error = ""

    def run(self) -> None:
        while not self.stop.wait(0.1):
            try:
                with connect(self.url) as connection:
                    while not self.stop.wait(0.2):
                        self.check(connection.execute(self.query).fetchall())
            except psycopg.Error as error:
                self.last_error = str(error)

    def check(self, rows: list[Any]) -> None:
        if len(rows) == 1 and rows[0][0] == 0 and rows[0][1] >= self.count:
            self.count = rows[0][1]
        else:
            self.wrong.append((self.count, rows))
        self.end_gap()

    def end_gap(self) -> None:
        now = time.monotonic()
        self.gaps.append((now - self.last_result_at, self.last_error))
        self.last_result_at, self.last_error = now, ""


class Bank(Cluster):
    def __init__(self, binary: str, directory: str, cleanup: contextlib.ExitStack, database: Postgres, seed: int) -> None:
        super().__init__(binary, directory, cleanup)
        self.database, self.random = database, random.Random(seed)
        database.ask("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots; DROP TABLE IF EXISTS accounts")
        database.ask(f"""CREATE TABLE accounts (id int PRIMARY KEY, cents bigint, moves bigint); ALTER TABLE accounts REPLICA IDENTITY FULL;
            INSERT INTO accounts SELECT n, 0, 0 FROM generate_series(0, {ACCOUNTS}) n""")
        self.command("sql", "-e", f"""
            CREATE TABLE accounts (id INT, cents BIGINT, moves BIGINT, PRIMARY KEY (id) NOT ENFORCED) WITH ('connector' = 'postgres-cdc',
                'hostname' = '127.0.0.1', 'port' = '{database.port}', 'username' = 'postgres', 'password' = 'unused',
                'database-name' = 'postgres', 'schema-name' = 'public', 'table-name' = 'accounts', 'slot.name' = 'accounts');
            SET 'parallelism.default' = '2';
            CREATE MATERIALIZED TABLE shared AS SELECT * FROM accounts;
            CREATE MATERIALIZED TABLE total AS SELECT SUM(cents) AS cents, MAX(moves) AS moves FROM shared;
            SET 'materialized-table.shared-reader.enabled' = 'false';
            CREATE MATERIALIZED TABLE own AS SELECT * FROM accounts;
            CREATE INDEX shared_by_cents ON shared (cents);
            CREATE INDEX own_by_cents ON own (cents)""")
        self.catch_up()

    def transfer(self) -> None:
        """Account 0 only counts the transactions."""
        payer, payee = self.random.sample(range(1, ACCOUNTS + 1), 2)
        self.database.ask_anyway(f"""UPDATE accounts SET cents = cents - 7 WHERE id = {payer};
            UPDATE accounts SET moves = moves + 1 WHERE id = 0; UPDATE accounts SET cents = cents + 7 WHERE id = {payee}""")

    def write_for(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            self.transfer()
            time.sleep(0.2)

    def catch_up(self) -> None:
        self.transfer()
        [moves] = self.database.ask("SELECT moves FROM accounts WHERE id = 0")
        for table in TABLES:
            self.await_rows(f"SELECT max(moves) FROM {table}", [(int(moves),)])

    @contextlib.contextmanager
    def source_down(self) -> Iterator[None]:
        self.database.stop()
        try:
            yield
        finally:
            self.database.start()

    @contextlib.contextmanager
    def readers(self, max_gap_s: float) -> Iterator[None]:
        # A count that lacks rows is off by one, so a partial table has another sum.
        scans = [f"SELECT sum(cents) + count(*) - {ACCOUNTS + 1}, max(moves) FROM {table}" for table in ("shared", "own")]
        lookups = [f"SELECT cents, moves FROM {table} WHERE id = 0" for table in ("shared", "own")]
        indexed = [f"{scan} WHERE cents > -1000000" for scan in scans]
        assert all("index=" in str(self.read(f"EXPLAIN {query}")[0]) for query in indexed)
        readers = [Reader(self.url, query) for query in (*scans, *indexed, *lookups, "SELECT cents, moves FROM total")]
        for reader in readers:
            reader.start()
        try:
            yield
        finally:
            for reader in readers:
                reader.stop.set()
            for reader in readers:
                reader.join()
                reader.end_gap()
                print(f"{reader.query}: {len(reader.gaps)} reads, longest gap {max(reader.gaps)}")
        assert {reader.query: reader.wrong for reader in readers if reader.wrong} == {}
        assert {reader.query: max(reader.gaps) for reader in readers if max(reader.gaps)[0] > max_gap_s} == {}

    def kill_task_manager(self) -> None:
        name = self.random.choice(self.host.workers)
        self.host.kill(name)
        self.write_for(self.random.uniform(1, 7))
        self.host.start(name)

    def kill_leader(self) -> None:
        name = next(name for name in self.host.rest if json.loads(self.host.send(name, "GET", "/v1/streamkeeper/leader", "see")[1])["leads"])
        self.host.kill(name)
        self.write_for(self.random.uniform(1, 3))
        self.host.start(name)
        until(f"{name} responds", lambda: self.host.answers(name), TIMEOUT_S)

    def rescale(self) -> None:
        self.command("rescale", self.tables()[self.random.choice(["shared", "own"])]["jobid"], "-p", str(self.random.randint(1, 3)))

    def refresh(self) -> None:
        table = self.random.choice(TABLES)
        self.read(f"ALTER MATERIALIZED TABLE {table} REFRESH")
        until("the refresh", lambda: not self.tables()[table]["refreshing"], TIMEOUT_S)

    def suspend_and_resume(self) -> None:
        table = self.random.choice(TABLES)
        self.read(f"ALTER MATERIALIZED TABLE {table} SUSPEND")
        self.write_for(1)
        self.read(f"ALTER MATERIALIZED TABLE {table} RESUME")

    def kill_during_outage(self) -> None:
        with self.source_down():
            time.sleep(self.random.uniform(0, 10))
            for _ in range(2):
                self.random.choice([self.kill_task_manager, self.kill_task_manager, self.kill_leader])()
                time.sleep(3)


@pytest.fixture
def bank(binary: str, directory: str, cleanup: contextlib.ExitStack, postgres: Postgres, parameters: Callable[..., SimpleNamespace]) -> Bank:
    return Bank(binary, directory, cleanup, postgres, parameters().seed)


def test_readers_get_consistent_rows_through_random_faults(bank: Bank, parameters: Callable[..., SimpleNamespace]) -> None:
    args = parameters(rounds=(1, 5), max_gap_s=5.0)
    faults = args.rounds * [bank.kill_task_manager, bank.kill_leader, bank.rescale, bank.refresh, bank.suspend_and_resume, bank.kill_during_outage]
    bank.random.shuffle(faults)
    with bank.readers(args.max_gap_s):
        for fault in faults:
            print(time.strftime("%X"), fault.__name__)
            bank.write_for(bank.random.uniform(0.5, 2))
            fault()
            bank.catch_up()
    bank.await_stale()
    assert bank.host.died() == {}


def test_source_outage_makes_tables_stale_and_raises_one_alert_per_cause(bank: Bank) -> None:
    lookup = """SELECT a.cents + b.cents AS cents FROM (SELECT n, PROCTIME() AS now FROM (VALUES (0)) v (n)) AS v
        JOIN shared FOR SYSTEM_TIME AS OF v.now AS a ON a.id = v.n JOIN own FOR SYSTEM_TIME AS OF v.now AS b ON b.id = v.n"""
    with bank.readers(max_gap_s=5), bank.source_down():
        tables = bank.await_stale(*TABLES)
        assert all(table["age_ms"] >= 5000 for table in tables.values()), tables
        for table, reason in ("shared", "its shared reader"), ("own", "its job"), ("total", "its input"):
            assert f"is stale: {reason}" in bank.read(f"TABLE {table}")[1]
        assert "is stale" in bank.read("SELECT cents FROM own WHERE id = 0")[1]
        assert bank.read("SELECT (SELECT max(moves) FROM shared) - (SELECT moves FROM total)")[0] == [(0,)]
        assert bank.host.command("jm0", "operate", "sql", "--format", "csv", "-e", lookup).stdout.split() == ["cents", "0"]

        alerts = bank.await_root_alerts(2)
        assert [alert["rule"] for alert in alerts] == ["table-stale"] * 2, alerts
        assert sum("shared` is stale (and with it `default_database.total`)" in alert["text"] for alert in alerts) == 1, alerts

        # The next leader continues the outage.
        age_ms = bank.tables()["own"]["age_ms"]
        bank.kill_leader()
        time.sleep(3)
        assert bank.await_stale(*TABLES)["own"]["age_ms"] > age_ms

    bank.catch_up()
    bank.await_stale()
    assert bank.read("TABLE total")[1] == ""
    until("the tables are fresh", lambda: all(table["age_ms"] < 5000 for table in bank.tables().values()))


@contextlib.contextmanager
def frozen(*pids: int) -> Iterator[None]:
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def test_quiet_source_is_current_and_a_silent_one_is_stale(bank: Bank) -> None:
    for _ in range(12):
        assert [table["stale"] for table in bank.tables().values()] == [None] * len(TABLES)
        time.sleep(1)

    # The kernel still acknowledges each packet, so no connection fails.
    with frozen(*map(int, bank.database.ask("SELECT active_pid FROM pg_replication_slots WHERE active"))):
        tables = bank.await_stale(*TABLES)
        assert all(table["age_ms"] >= 5000 for table in tables.values()), tables
        assert "no changes and no keepalives" in bank.read("TABLE own")[1]
    bank.await_stale()


def test_reads_need_a_lease_that_the_leader_or_zookeeper_renews(binary: str, directory: str, cleanup: contextlib.ExitStack) -> None:
    cluster = Cluster(binary, directory, cleanup)
    cluster.read("CREATE TABLE stock (id int PRIMARY KEY, n int)")
    cluster.read("INSERT INTO stock VALUES (1, 10)")
    cluster.read("CREATE MATERIALIZED VIEW copied AS SELECT * FROM stock")
    cluster.await_rows("SELECT n FROM copied", [(10,)])
    plain, materialized = ([f"SELECT n FROM {table} WHERE id = 1", f"SELECT sum(n) FROM {table}"] for table in ("stock", "copied"))
    keeper, leader = (cluster.host.running[name].pid for name in ("zk", "jm0"))

    notices: list[str] = []
    standby = cleanup.enter_context(connect(cluster.host.url("jm1")))
    standby.add_notice_handler(lambda notice: notices.append(notice.message_primary))

    def read_all_for(seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            assert [standby.execute(query).fetchall() for query in plain + materialized] == [[(10,)]] * 4
            time.sleep(0.5)
        assert notices == []

    read_all_for(1)
    with frozen(keeper):
        read_all_for(15)
        with frozen(leader):
            time.sleep(7)
            for query in plain:
                with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match="lost its lease"):
                    standby.execute(query)
            for query in materialized:
                assert standby.execute(query).fetchall() == [(10,)]
                assert "is stale: its TaskManager has lost its lease" in notices.pop()

    cluster.await_rows("SELECT n FROM stock", [(10,)])
    until("the notice is gone", lambda: cluster.read("SELECT n FROM copied") == ([(10,)], ""), TIMEOUT_S)


def test_dependents_of_a_suspended_cancelled_or_failed_table_age(binary: str, directory: str, cleanup: contextlib.ExitStack) -> None:
    cluster = Cluster(binary, directory, cleanup)
    cluster.command("sql", "-e", f"""{cluster.host.folder("readings", "v STRING", [{"v": "1"}])};
        CREATE MATERIALIZED TABLE parsed AS SELECT SUM(CAST(v AS INT)) AS n FROM readings;
        CREATE MATERIALIZED TABLE doubled AS SELECT 2 * n AS n FROM parsed;
        CREATE MATERIALIZED TABLE last AS SELECT n + 1 AS n FROM doubled""")
    cluster.await_rows("TABLE last", [(3,)])

    cluster.read("ALTER MATERIALIZED TABLE parsed SUSPEND")
    until("the dependent ages", lambda: cluster.await_stale()["last"]["age_ms"] > 3000)
    cluster.read("ALTER MATERIALIZED TABLE parsed RESUME")
    until("it is fresh", lambda: cluster.tables()["last"]["age_ms"] == 0)

    cluster.command("cancel", cluster.tables()["parsed"]["jobid"])
    assert cluster.await_stale("parsed", "doubled", "last")["last"]["age_ms"] >= 5000
    assert cluster.read("TABLE last") == ([(3,)], "materialized table `default_database.last` is stale: its input `default_database.doubled` is stale")
    cluster.read("ALTER MATERIALIZED TABLE parsed RESUME")
    cluster.await_stale()

    cluster.host.add_file("readings", "bad", [{"v": "oops"}])
    [alert] = cluster.await_root_alerts(1)
    assert (alert["rule"], "parsed` is stale" in alert["text"], "oops" in alert["text"]) == ("table-stale", True, True)
    assert cluster.tables()["last"]["age_ms"] >= 10_000


@pytest.mark.needs("kafka")
def test_idle_table_is_stale_while_its_broker_is_down(binary: str, directory: str, cleanup: contextlib.ExitStack, kafka: Any) -> None:
    cluster = Cluster(binary, directory, cleanup)
    kafka.create("clicks", partitions=2)
    producer = kafka.producer()
    producer.produce("clicks", '{"n": 4}')
    producer.flush()
    cluster.command("sql", "-e", f"""CREATE TABLE clicks (n INT) WITH ('connector' = 'kafka', 'topic' = 'clicks', 'format' = 'json',
            'properties.bootstrap.servers' = '{kafka.address}', 'scan.startup.mode' = 'earliest-offset');
        CREATE MATERIALIZED TABLE clicked AS SELECT SUM(n) AS n FROM clicks""")
    cluster.await_rows("TABLE clicked", [(4,)])
    until("the table is idle", lambda: cluster.tables()["clicked"]["age_ms"] == 0)

    kafka.kill()
    assert "cannot reach its source" in cluster.await_stale("clicked")["clicked"]["stale"]
    assert cluster.read("TABLE clicked")[0] == [(4,)]
    kafka.start()
    cluster.await_stale()
