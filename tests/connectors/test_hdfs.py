"""Tables, checkpoints and savepoints in HDFS, through kills and NameNode failovers."""

import json
import os
import signal
import socket
import subprocess

import pytest

from harness.checks import check, until
from harness.jobs.runner import SqlRunner
from harness.servers.hdfs import Hdfs

pytestmark = pytest.mark.nightly

ROWS = 3000


@pytest.fixture(scope="module")
def hdfs(module_directory):
    server = Hdfs(module_directory)
    try:
        server.wait()
        yield server
    finally:
        server.stop()


@pytest.fixture
def sql(binary, hdfs):
    runner = SqlRunner(binary)
    runner.environment = os.environ | {"HADOOP_CONF_DIR": str(hdfs.config)}
    return runner


def numbers(rate, last):
    return f"""CREATE TABLE numbers (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '{rate}',
        'fields.n.kind' = 'sequence', 'fields.n.start' = '1', 'fields.n.end' = '{last}');"""


def checkpoints(path):
    return f"""SET 'execution.checkpointing.interval' = '300 ms'; SET 'execution.checkpointing.dir' = '{path}';
        SET 'restart-strategy.type' = 'fixed-delay'; SET 'restart-strategy.fixed-delay.attempts' = '100';"""


def test_files_and_iceberg_tables_are_written_exactly_once(sql, hdfs):
    sql.preamble = """CREATE CATALOG lake WITH ('type' = 'iceberg', 'catalog-type' = 'hadoop', 'warehouse' = 'hdfs://test/once/lake');
        CREATE TABLE IF NOT EXISTS lake.`default`.t (n BIGINT);
        CREATE TABLE files (n BIGINT, k BIGINT) PARTITIONED BY (k) WITH ('connector' = 'filesystem', 'path' = 'hdfs:///once/a b', 'format' = 'parquet');"""
    job = checkpoints("hdfs:///once/checkpoints") + numbers(500, ROWS) + """
        EXECUTE STATEMENT SET BEGIN INSERT INTO files SELECT n, n % 2 FROM numbers; INSERT INTO lake.`default`.t SELECT * FROM numbers; END"""
    resume = []
    for fault in ("before-commit:1", "manifest-written:1", "after-commit:2"):
        sql.environment["STREAMKEEPER_FAULT"] = fault
        done = sql.run(job, "-p", "2", *resume)
        check(done.returncode <= 0, done.stderr)
        resume = ["--from-checkpoint", "hdfs:///once/checkpoints"]
    del sql.environment["STREAMKEEPER_FAULT"]
    sql.succeeds(job, "-p", "2", *resume)

    for table in ("files", "lake.`default`.t"):
        sql.rows(f"SET 'execution.runtime-mode' = 'batch'; SELECT COUNT(*), COUNT(DISTINCT n) FROM {table}", [f"{ROWS},{ROWS}"])
    assert [path for path in hdfs.paths("/once/a b") if path.endswith(".inprogress")] == []
    sql.succeeds("DROP TABLE lake.`default`.t")
    assert hdfs.paths("/once/lake/default/t") == []


def test_resumed_run_fences_its_predecessor_and_survives_a_failover(sql, hdfs, directory, cleanup):
    job = checkpoints("hdfs://test/fence/checkpoints") + numbers(100, ROWS) + """
        CREATE TABLE files (n BIGINT) WITH ('connector' = 'filesystem', 'path' = 'hdfs://test/fence/out', 'format' = 'csv');
        INSERT INTO files SELECT * FROM numbers"""

    def start(name, *options):
        with open(f"{directory}/{name}.log", "w") as log:
            process = subprocess.Popen([sql.binary, "sql", "--quiet", "-e", job, *options], stdout=log, stderr=log, env=sql.environment)
        cleanup.callback(process.kill)
        return process

    def owner():
        pointer = next(path for path in hdfs.paths("/fence/checkpoints") if path.endswith("/_latest"))
        return json.loads(hdfs.rows(pointer)[0])["writer"]

    first = start("first")
    until("committed rows", lambda: hdfs.rows("/fence/out"), 120)
    # A run that still responds would be forked.
    first.send_signal(signal.SIGSTOP)
    before = owner()
    second = start("second", "--from-checkpoint", "hdfs://test/fence/checkpoints")
    until("the change of owner", lambda: owner() != before, 120)
    first.send_signal(signal.SIGCONT)
    assert first.wait(120) != 0
    with open(f"{directory}/first.log") as log:
        assert "fenced" in log.read()

    hdfs.fail_over()
    assert second.wait(300) == 0
    assert sorted(map(int, hdfs.rows("/fence/out"))) == list(range(1, ROWS + 1))
    # Deleted checkpoints leave no directories behind.
    assert sum(os.path.basename(path).startswith("chk-") for path in hdfs.paths("/fence/checkpoints")) <= 4


def test_file_of_several_parts_is_read_back(sql):
    sql.preamble = "CREATE TABLE big (n BIGINT, s STRING) WITH ('connector' = 'filesystem', 'path' = 'hdfs:/big', 'format' = 'csv');"
    sql.succeeds(numbers(100_000, 2000) + "INSERT INTO big SELECT n, REPEAT('x', 10000) FROM numbers")
    sql.rows("SET 'execution.runtime-mode' = 'batch'; SELECT COUNT(DISTINCT n), SUM(CHAR_LENGTH(s)) FROM big", ["2000,20000000"])


@pytest.mark.needs("bouncy-castle")
def test_transfers_are_encrypted_with_aes(sql, directory, cleanup):
    encrypted = Hdfs(directory, properties={"dfs.block.access.token.enable": "true", "dfs.encrypt.data.transfer": "true",
                                            "dfs.encrypt.data.transfer.cipher.suites": "AES/CTR/NoPadding"})
    cleanup.callback(encrypted.stop)
    encrypted.wait()
    sql.environment["HADOOP_CONF_DIR"] = str(encrypted.config)
    sql.preamble = "CREATE TABLE t (n BIGINT) WITH ('connector' = 'filesystem', 'path' = 'hdfs:///t', 'format' = 'csv');"

    sql.rows(numbers(10**6, 50_000) + "INSERT INTO t SELECT * FROM numbers; SELECT * FROM t", [str(n) for n in range(1, 50_001)])
    assert len(set(encrypted.rows("/t"))) == 50_000


def test_silent_name_node_is_skipped(sql):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        sql.preamble = f"""SET 'flink.hadoop.dfs.ha.namenodes.test' = 'silent,a,b'; SET 'flink.hadoop.ipc.client.rpc-timeout.ms' = '10000';
            SET 'flink.hadoop.dfs.namenode.rpc-address.test.silent' = '127.0.0.1:{silent.getsockname()[1]}';
            CREATE TABLE t (n INT) WITH ('connector' = 'filesystem', 'path' = 'hdfs://test/silent', 'format' = 'csv');"""
        sql.succeeds("INSERT INTO t VALUES (1)")
