"""Materialized tables over CDC sources: they show whole transactions, share a source, and drop their replication slots."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.checks import expect, expect_that, until
from harness.clusters.postgres_cluster import PostgresCluster
from harness.peers.postgres_drivers import connect, outcome
from harness.servers.binlog_server import BinlogServer

# More than a batch, so that a barrier could fall inside the snapshot and inside each transaction.
ACCOUNTS = 10_000
COLUMNS = "id INT, cents BIGINT, PRIMARY KEY (id) NOT ENFORCED"
TABLE = "CREATE TABLE accounts (id int PRIMARY KEY, cents bigint)"
ROWS = "INSERT INTO accounts VALUES " + ", ".join(f"({n},0)" for n in range(ACCOUNTS))
TRANSFER = f"UPDATE accounts SET cents = cents + CASE WHEN id < {ACCOUNTS // 2} THEN 1 ELSE -1 END"
FRESHNESS = "FRESHNESS = INTERVAL '0.05' SECOND"


@pytest.fixture(scope="module")
def connection(binary, module_directory):
    pytest.importorskip("psycopg")
    host = PostgresCluster(binary, f"{module_directory}/cluster", task_managers=1, slots=8)
    try:
        host.start_all()
        with connect(host.url("jm0")) as connection:
            yield connection
    finally:
        host.stop_all()


def check_transactions(connection, source, transfer, transfers):
    """Creates two tables over the source, and reads them while money moves."""
    connection.execute("SET 'parallelism.default' = '1'")
    connection.execute(f"CREATE MATERIALIZED TABLE {source}_total {FRESHNESS} AS SELECT COUNT(*) AS n, SUM(cents) AS total, MAX(cents) AS most FROM {source}")
    connection.execute(f"CREATE MATERIALIZED TABLE {source}_first AS SELECT cents FROM {source} WHERE id = 0")
    seen = set()

    def shows(most):
        rows = connection.execute(f"TABLE {source}_total").fetchall()
        seen.update(row[:2] for row in rows)
        return rows == [(ACCOUNTS, 0, most)]

    until("the snapshot is read", lambda: shows(0))
    for _ in range(transfers):
        transfer(TRANSFER)
        shows(0)
        time.sleep(0.05)
    until("all transfers are read", lambda: shows(transfers))
    expect("the number of accounts and their total", seen, {(ACCOUNTS, 0)})
    until("the second table follows too", lambda: outcome(connection, f"TABLE {source}_first") == [(transfers,)])


@pytest.mark.parametrize("is_shared", [True, pytest.param(False, marks=pytest.mark.nightly)])
def test_postgres(connection, postgres, parameters, cleanup, is_shared):
    connection.execute(f"SET 'materialized-table.shared-reader.enabled' = '{str(is_shared).lower()}'")
    cleanup.callback(connection.execute, "RESET 'materialized-table.shared-reader.enabled'")
    cleanup.callback(connection.execute, "DROP TABLE pg")
    cleanup.callback(postgres.ask, "DROP TABLE accounts")
    postgres.ask(f"{TABLE}; ALTER TABLE accounts REPLICA IDENTITY FULL; INSERT INTO accounts SELECT generate_series(0, {ACCOUNTS - 1}), 0")
    connection.execute(f"""CREATE TABLE pg ({COLUMNS}) WITH ('connector' = 'postgres-cdc', 'hostname' = '127.0.0.1', 'port' = '{postgres.port}',
        'username' = 'postgres', 'password' = 'secret', 'database-name' = 'postgres', 'schema-name' = 'public', 'table-name' = 'accounts',
        'slot.name' = 'bank')""")
    transfers = parameters(transfers=(4, 100)).transfers
    check_transactions(connection, "pg", postgres.ask, transfers)

    def slots():
        return postgres.ask("SELECT slot_name FROM pg_replication_slots ORDER BY 1")

    def alter(action):
        # The JobManager's copy of the catalog may not have the previous change yet.
        until(action, lambda: outcome(connection, f"ALTER MATERIALIZED TABLE pg_first {action}") == "ALTER MATERIALIZED TABLE")

    names = ["bank_shared_"] if is_shared else ["bank_pg_first_", "bank_pg_total_"]
    until(f"the slots are {names}", lambda: [slot[:-8] for slot in slots()] == names)
    initial_slots = slots()
    for action in ["SUSPEND", "RESUME"]:
        alter(action)
    postgres.ask("UPDATE accounts SET cents = -1 WHERE id = 0")
    until("the table resumes", lambda: outcome(connection, "TABLE pg_first") == [(-1,)])
    expect("it keeps its slot", slots(), initial_slots)
    if not is_shared:
        alter("REFRESH")
        until("REFRESH replaces the slot", lambda: len(now := slots()) == 2 and initial_slots[0] not in now)
    notices = []
    connection.add_notice_handler(lambda notice: notices.append(notice.message_primary))
    for table in ["pg_first", "pg_total"]:
        until("DROP", lambda table=table: outcome(connection, f"DROP MATERIALIZED TABLE {table}") == "DROP MATERIALIZED TABLE")
    until("DROP releases the slots", lambda: not slots())
    expect_that(f"DROP names the slot: {notices}", any("replication slot 'bank_" in notice for notice in notices))


@pytest.mark.nightly
def test_views_of_a_table_over_two_sources_take_one_slot_and_show_whole_transactions(connection, postgres):
    for name in "checking", "savings":
        postgres.ask(f"{TABLE.replace('accounts', name)}; ALTER TABLE {name} REPLICA IDENTITY FULL; INSERT INTO {name} VALUES (1, 0)")
        connection.execute(f"""CREATE TABLE {name} ({COLUMNS}) WITH ('connector' = 'postgres-cdc', 'hostname' = '127.0.0.1', 'port' = '{postgres.port}',
            'username' = 'postgres', 'password' = 'secret', 'database-name' = 'postgres', 'schema-name' = 'public', 'table-name' = '{name}',
            'slot.name' = '{name}')""")
    connection.execute("SET 'parallelism.default' = '1'")
    connection.execute(f"CREATE MATERIALIZED TABLE balances {FRESHNESS} AS SELECT * FROM checking UNION ALL SELECT * FROM savings")
    views = [f"view{n}" for n in range(12)]
    for view in views:
        connection.execute(f"CREATE MATERIALIZED TABLE {view} AS SELECT SUM(cents) AS total, MAX(cents) AS most FROM balances")
    until("the snapshot is read", lambda: all(outcome(connection, f"TABLE {view}") == [(0, 0)] for view in views))

    for transfer in range(48):
        postgres.ask("UPDATE checking SET cents = cents - 1; UPDATE savings SET cents = cents + 1")
        assert connection.execute(f"SELECT total FROM {views[transfer % 12]}").fetchall() == [(0,)]
    until("all transfers are read", lambda: all(outcome(connection, f"TABLE {view}") == [(0, 48)] for view in views))
    assert postgres.ask("SELECT count(*) FROM pg_replication_slots") == ["1"]


def test_preview_leaves_no_slot(connection, postgres):
    postgres.ask("CREATE TABLE previewed AS SELECT 1 AS id; ALTER TABLE previewed REPLICA IDENTITY FULL")
    connection.execute(f"""CREATE TABLE previewed (id INT) WITH ('connector' = 'postgres-cdc', 'hostname' = '127.0.0.1', 'port' = '{postgres.port}',
        'username' = 'postgres', 'password' = 'secret', 'database-name' = 'postgres', 'schema-name' = 'public', 'table-name' = 'previewed',
        'slot.name' = 'previewed')""")
    until("the preview has the row", lambda: outcome(connection, "SELECT * FROM previewed LIMIT 1") == [(1,)])
    until("its slot is gone", lambda: not postgres.ask("SELECT 1 FROM pg_replication_slots WHERE temporary OR slot_name = 'previewed'"))


@pytest.mark.nightly
@pytest.mark.needs("mariadb")
def test_mariadb(connection, directory, cleanup, parameters):
    """Both jobs have the same `server-id` option."""
    database = BinlogServer("mariadb", f"{directory}/mariadb")
    cleanup.callback(database.stop)
    database.start()
    database.create_users()
    database.ask(f"{TABLE}; {ROWS}")
    connection.execute(database.log("accounts", COLUMNS, {"scan.incremental.snapshot.chunk.size": "100"}, "my"))
    check_transactions(connection, "my", database.ask, parameters(transfers=(4, 100)).transfers)


@pytest.mark.nightly
@pytest.mark.parametrize("is_shared", [True, False])
def test_takeover_moves_no_reader_back(connection, postgres, cleanup, is_shared):
    connection.execute(f"SET 'materialized-table.shared-reader.enabled' = '{str(is_shared).lower()}'")
    cleanup.callback(connection.execute, "RESET 'materialized-table.shared-reader.enabled'")
    name = f"clock_{str(is_shared).lower()}"
    postgres.ask(f"{TABLE.replace('accounts', name)}; ALTER TABLE {name} REPLICA IDENTITY FULL; INSERT INTO {name} VALUES (1, 0)")
    connection.execute(f"""CREATE TABLE {name} ({COLUMNS}) WITH ('connector' = 'postgres-cdc', 'hostname' = '127.0.0.1', 'port' = '{postgres.port}',
        'username' = 'postgres', 'password' = 'secret', 'database-name' = 'postgres', 'schema-name' = 'public', 'table-name' = '{name}',
        'slot.name' = '{name}')""")
    reader = cleanup.enter_context(type(connection).connect(connection.info.dsn, password=connection.info.password, autocommit=True))
    seen = []

    def deploy(revision):
        # Each second job takes checkpoints far less often than the one that it replaces.
        freshness = "FRESHNESS = INTERVAL '2' SECOND" if revision % 2 else FRESHNESS
        statement = f"CREATE OR ALTER MATERIALIZED TABLE ticks {freshness} AS SELECT MAX(cents) AS tick, {revision} AS revision FROM {name}"
        until(statement, lambda: "MATERIALIZED TABLE" in outcome(connection, statement))

    def read_until(revision):
        """Changes the source and reads the table without a pause, until ten reads have shown the revision."""
        deadline = time.monotonic() + 60
        while [read_revision for _, read_revision in seen].count(revision) < 10:
            assert time.monotonic() < deadline, f"revision {revision} does not take over"
            postgres.ask(f"UPDATE {name} SET cents = cents + 1")
            seen.extend(row for row in reader.execute("TABLE ticks").fetchall() if row[0] is not None)

    cleanup.callback(until, "DROP", lambda: outcome(connection, "DROP MATERIALIZED TABLE ticks") == "DROP MATERIALIZED TABLE")
    deploy(0)
    with ThreadPoolExecutor(1) as pool:
        for revision in range(1, 6):
            # The statement waits for the takeover.
            deployed = pool.submit(deploy, revision)
            read_until(revision)
            deployed.result()
    ticks = [tick for tick, _ in seen]
    assert ticks == sorted(ticks)
