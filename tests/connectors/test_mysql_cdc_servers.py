"""`mysql-cdc` and its server: settings that change while a job runs or is down, and the cost of a snapshot."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest

from harness.checks import until
from harness.jobs.jdbc import JdbcRunner
from harness.jobs.job import KEYS, Job, wait_for
from harness.servers.binlog_server import APPEND, SERVERS, BinlogServer

TABLE = "CREATE TABLE t (id int PRIMARY KEY, at timestamp NULL); INSERT INTO t VALUES (1, '2026-01-15 12:00')"
nightly = pytest.mark.nightly


@pytest.fixture(scope="module", params=SERVERS[:2])
def server(request, module_directory):
    database = BinlogServer(request.param, f"{module_directory}/{request.param}")
    # The last occurrence of an option counts.
    database.command.append("--log-slave-updates=OFF")
    try:
        database.start()
        database.create_users()
        yield database
    finally:
        database.stop()


def output(job: Job) -> str:
    return Path(job.log).read_text()


@pytest.fixture
def start_job(binary, server, directory, cleanup):
    def start(table: str, columns: str, query: str, options: dict[str, str] | None = None) -> Job:
        sink = "CREATE TABLE output (a BIGINT, b STRING) WITH ('connector' = 'print');"
        script = KEYS.format(directory=directory) + server.log(table, columns, options or {}) + f"{sink} INSERT INTO output {query};"
        job = Job(binary, script, directory)
        cleanup.callback(job.kill)
        job.start()
        return job

    return start


@pytest.fixture
def job(server, start_job):
    server.ask(f"DROP TABLE IF EXISTS t; {TABLE}")
    job = start_job("t", "id INT, `at` TIMESTAMP(0)", "SELECT id, CAST(`at` AS STRING) FROM log")
    wait_for(lambda: "+I[1, 2026-01-15 12:00:00]" in output(job), "the snapshot is not read", job)
    wait_for(job.has_checkpoint, "there is no checkpoint", job)
    return job


def assert_fails(job: Job, cause: str) -> None:
    assert job.process.wait(60) != 0
    assert cause in output(job), output(job)


def restart(server: BinlogServer, *options: str) -> None:
    server.shut_down()
    server.command += options
    server.start()
    del server.command[len(server.command) - len(options):]


@pytest.fixture
def primary(server, directory, cleanup):
    """Another server with the table `t`, whose later changes `server` can replicate."""
    primary = BinlogServer(server.kind, f"{directory}/primary")
    primary.command.append(f"--server-id={primary.port}")
    cleanup.callback(primary.stop)
    primary.start()
    primary.create_users()
    primary.ask(TABLE)
    return primary


def replicate(server: BinlogServer, primary: BinlogServer) -> None:
    _, file, offset = primary.here().values()
    statement = "CHANGE MASTER TO {}, MASTER_USE_GTID = no" if server.is_mariadb else "CHANGE REPLICATION SOURCE TO {}, SOURCE_SSL = 1"
    source = f"#HOST = '127.0.0.1', #PORT = {primary.port}, #USER = 'cdc', #PASSWORD = 'secret', #LOG_FILE = '{file}', #LOG_POS = {offset}"
    server.ask(statement.format(source.replace("#", "MASTER_" if server.is_mariadb else "SOURCE_")) + "; START REPLICA")
    primary.ask("INSERT INTO t VALUES (2, NULL)")
    until("the replica follows", lambda: server.ask("SELECT COUNT(*) FROM t") == ["2"])


@nightly
def test_server_that_becomes_a_replica_without_logging_fails_the_job(server, primary, job, cleanup):
    cleanup.callback(server.ask, "STOP REPLICA; RESET REPLICA ALL")
    replicate(server, primary)
    assert_fails(job, "start it with --log-slave-updates")


@nightly
def test_changes_that_a_replica_has_not_logged_fail_the_resumed_job(server, primary, job, cleanup):
    job.kill()
    replicate(server, primary)
    if server.is_mariadb:
        # Enabling the setting does not bring the missed row back.
        server.ask("STOP REPLICA; RESET REPLICA ALL")
        restart(server, "--log-slave-updates")
        cleanup.callback(restart, server)
    else:
        server.ask("STOP REPLICA")
        cleanup.callback(server.ask, "RESET REPLICA ALL")
    job.start()
    assert_fails(job, "--log-slave-updates")


@nightly
def test_binlog_filter_fails_the_resumed_job(server, job, cleanup):
    cleanup.callback(restart, server)
    restart(server, "--binlog-ignore-db=shop")
    assert_fails(job, "table shop.t is excluded from the binlog")


@pytest.mark.parametrize(("setting", "cause"), [
    ("binlog_row_image = MINIMAL", "SET GLOBAL binlog_row_image = 'FULL'"),
    pytest.param("time_zone = '+05:00'", "time zone has changed from GMT+02:00 to GMT+05:00", marks=nightly),
])
def test_changed_setting_fails_the_running_job(server, job, cleanup, setting, cause):
    cleanup.callback(server.ask, "SET GLOBAL binlog_row_image = FULL, GLOBAL time_zone = '+02:00'")
    server.ask(f"SET GLOBAL {setting}")
    assert_fails(job, cause)


ROWS = 2000
KEY_DEFINITIONS = {
    "integer": "PRIMARY KEY (n)",
    "text": "PRIMARY KEY (k)",
    "prefix": "PRIMARY KEY (k(20))",
    "unique": "UNIQUE (k)",
    "labels": "PRIMARY KEY (e, n)",
    "directions": "PRIMARY KEY (k, n DESC)",
}


def create_keyed_table(server: BinlogServer, name: str, key: str) -> None:
    rows = ", ".join(f"({n}, CONCAT(ELT({n % 3 + 1}, 'Ä', 'b', 'C'), MD5({n})), {n % 3 + 1}, 0)" for n in range(ROWS))
    server.ask(f"""CREATE TABLE {name} (n int NOT NULL, k varchar(40) CHARSET latin1 NOT NULL, e enum('z', 'y', 'x') NOT NULL, v int, {key});
        INSERT INTO {name} VALUES {rows}; ANALYZE TABLE {name}""")


def test_snapshot_reads_each_row_once_with_any_key(binary, server):
    for name, key in KEY_DEFINITIONS.items():
        create_keyed_table(server, f"by_{name}", key)

    def rows_read() -> int:
        # The catalog queries count too, so the baseline is a snapshot with one chunk for each table.
        return sum(int(line.split("\t")[1]) for line in server.ask("SHOW GLOBAL STATUS LIKE 'Handler_read%next'"))

    def read(chunk_rows: int) -> int:
        before = rows_read()
        options = APPEND | {"scan.startup.mode": "snapshot", "scan.incremental.snapshot.chunk.size": str(chunk_rows)}
        query = server.log("by_.+", "k STRING", options) + "SELECT COUNT(*), COUNT(DISTINCT k) FROM log;"
        JdbcRunner(binary, server).rows(query, [f"{ROWS * len(KEY_DEFINITIONS)},{ROWS}"])
        return rows_read() - before

    assert read(100) < read(2 * ROWS) + ROWS


def test_changes_during_a_single_query_are_merged_by_key(server, start_job):
    create_keyed_table(server, "busy", KEY_DEFINITIONS["prefix"])
    server.ask("""DELIMITER //
        CREATE PROCEDURE churn() BEGIN DECLARE i int DEFAULT 0; WHILE i < 100 DO
            UPDATE busy SET v = v + 1 LIMIT 5; INSERT INTO busy VALUES (0, MD5(RAND()), 1, 1); DELETE FROM busy LIMIT 1; SET i = i + 1;
        END WHILE; END//""")
    is_over = threading.Event()

    def write() -> None:
        while not is_over.is_set():
            server.ask("CALL churn()")

    writer = threading.Thread(target=write)
    writer.start()
    try:
        job = start_job("busy", "k STRING, v INT", "SELECT COUNT(*), CAST(SUM(v) AS STRING) FROM log")
        wait_for(lambda: "+U[" in output(job), "the busy table is not read", job)
    finally:
        is_over.set()
        writer.join()

    server.ask("INSERT INTO busy VALUES (0, 'last', 1, 1000000000)")
    [totals] = server.ask("SELECT CONCAT(COUNT(*), ', ', SUM(v)) FROM busy")
    until(f"the job has the totals {totals}", lambda: output(job).endswith(f"[{totals}]\n"))
