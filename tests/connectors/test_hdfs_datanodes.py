"""Reads and writes on four DataNodes, while they are killed, frozen and restarted. No job may restart.

Hadoop's client reads what the jobs have written, so its decoders also check the parity.
"""

import contextlib
import os
import random
import signal
import time
from pathlib import Path

import pytest

from harness.jobs.runner import BackgroundScript, SqlRunner
from harness.servers.hdfs import Hdfs

pytestmark = pytest.mark.nightly

ROW_BYTES = 8192
# A file sink sends its data in parts of 8 MiB.
PART_ROWS = 1024
# The rows that fill the file sink's buffer.
BUFFER_ROWS = 32


@pytest.fixture(scope="module")
def hdfs(module_directory, parameters):
    properties = {"dfs.replication": 3, "dfs.block.access.token.enable": "true", "dfs.namenode.redundancy.considerLoad": "false",
                  "dfs.client.socket-timeout": parameters(socket_timeout_ms=10_000).socket_timeout_ms, "dfs.ls.limit": 20}
    server = Hdfs(module_directory, datanodes=4, properties=properties)
    try:
        server.wait()
        yield server
    finally:
        server.stop()


@pytest.fixture
def sql(binary, hdfs):
    runner = SqlRunner(binary, "SET 'restart-strategy.type' = 'none'; SET 'parallelism.default' = '1';")
    runner.environment = os.environ | {"HADOOP_CONF_DIR": str(hdfs.config), "STREAMKEEPER_LOG": "warn,streamkeeper_hdfs=info"}
    return runner


@contextlib.contextmanager
def outage(hdfs, node, fault):
    if fault == "killed":
        node.stop()
    else:
        node.process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        node.process.send_signal(signal.SIGCONT)
        hdfs.start_datanodes()


def table(name, path, is_monitored=False):
    monitoring = ", 'source.monitor-interval' = '300 ms'" if is_monitored else ""
    return f"CREATE TABLE {name} (s STRING) WITH ('connector' = 'filesystem', 'path' = '{path}', 'format' = 'csv'{monitoring});"


def random_rows(count):
    """Rows of `ROW_BYTES` with their line end. They have the quotes that the CSV writer gives to long values."""
    generator = random.Random(count)
    return [f'"{generator.randbytes(ROW_BYTES // 2).hex()[3:]}"' for _ in range(count)]


def lines(rows):
    return "".join(f"{row}\n" for row in rows)


def insert(sql, directory, path, rows, settings=""):
    Path(directory, "in").write_text(lines(rows))
    sql.succeeds(settings + table("i", f"{directory}/in") + table("o", f"hdfs://{path}") + "INSERT INTO o SELECT * FROM i")


def check_both_clients_read(sql, hdfs, path, rows):
    read = {"ours": sql.succeeds(table("t", f"hdfs://{path}") + "SELECT * FROM t").stdout.splitlines()[1:], "Hadoop's": hdfs.rows(path)}
    assert [client for client, found in read.items() if found != rows] == []


def data_blocks(hdfs, path):
    return [block for file in hdfs.paths(path) if "part-" in file for block in hdfs.blocks(file).items()]


class CopyJob:
    """Copies a growing file of row numbers to directories below `root`. `sinks` has the range of rows for each."""

    def __init__(self, sql, hdfs, directory, cleanup, root, sinks, checkpoints):
        self.hdfs = hdfs
        self.sinks = {f"{root}/{sink}": numbers for sink, numbers in sinks.items()}
        self.rows = []
        self.source = Path(directory, "in")
        self.source.touch()
        inserts = [f"INSERT INTO {sink} SELECT * FROM i WHERE CAST(s AS INT) BETWEEN {numbers[0]} AND {numbers[-1]};" for sink, numbers in sinks.items()]
        script = f"""SET 'execution.checkpointing.interval' = '2 s'; SET 'execution.checkpointing.dir' = '{checkpoints}';
            {table("i", self.source, is_monitored=True)} {"".join(table(sink, f"hdfs://{root}/{sink}") for sink in sinks)}
            EXECUTE STATEMENT SET BEGIN {"".join(inserts)} END"""
        self.script = BackgroundScript(sql, script, directory, cleanup)

    def expected_rows(self, sink):
        return [row for row in self.rows if int(row) in self.sinks[sink]]

    def has_committed(self):
        return all(sum("/part-" in path for path in self.hdfs.paths(sink)) >= len(self.expected_rows(sink)) for sink in self.sinks)

    def commit_rows(self, what):
        started = time.monotonic()
        for _ in range(2):
            self.rows.append(str(len(self.rows)))
            with open(self.source, "a") as file:
                file.write(lines(self.rows[-1:]))
            self.script.until(what, self.has_committed)
        print(f"{what}: {time.monotonic() - started:.0f} s")

    def check_sinks(self):
        for sink in self.sinks:
            assert sorted(self.hdfs.rows(sink), key=int) == self.expected_rows(sink)


@pytest.mark.timeout(2400)
def test_job_keeps_committing_while_each_datanode_fails_in_turn(sql, hdfs, directory, cleanup):
    hdfs.request("policy", "/turns/striped", "xor", 2, 1)
    # This policy needs every node, so none can replace the failed one.
    hdfs.request("policy", "/turns/wide", "rs", 2, 2)
    sinks = dict.fromkeys(("replicated", "striped", "wide"), range(100))
    job = CopyJob(sql, hdfs, directory, cleanup, "/turns", sinks, "hdfs:///turns/checkpoints")

    job.commit_rows("the first commits")
    for fault in ("killed", "frozen"):
        for node in hdfs.datanodes:
            with outage(hdfs, node, fault):
                job.commit_rows(f"commits while DataNode {node.port} is {fault}")
    job.commit_rows("the last commits")
    job.check_sinks()


def test_excluded_datanodes_are_used_if_a_block_group_needs_them(sql, hdfs, directory, cleanup):
    # A file that was written to two DataNodes cannot survive a third failure, so the last rows go to other sinks.
    sinks = {"early": range(4)} | {f"late{number}": range(4, 6) for number in range(4)}
    for sink in sinks:
        hdfs.request("policy", f"/needed/{sink}", "rs", 2, 2)
    job = CopyJob(sql, hdfs, directory, cleanup, "/needed", sinks, f"file://{directory}/checkpoints")

    job.commit_rows("the first commits")
    with outage(hdfs, hdfs.datanodes[0], "frozen"), outage(hdfs, hdfs.datanodes[1], "frozen"):
        job.commit_rows("commits while two DataNodes are frozen")
    # Their probes have timed out, so the next ones are not due yet.
    with outage(hdfs, hdfs.datanodes[2], "killed"):
        job.commit_rows("commits while a third DataNode is killed")
    job.check_sinks()


@pytest.mark.parametrize(("layout", "fault", "position", "later_rows"), [
    ("replicated", "killed", 0, 1100), ("replicated", "frozen", 0, 1100), ("replicated", "frozen", 1, 3), ("replicated", "killed", 2, 0),
    ("striped", "killed", 0, 300), ("striped", "frozen", 1, 300)])
def test_pipeline_is_recovered_in_the_middle_of_a_block(sql, hdfs, directory, cleanup, layout, fault, position, later_rows):
    path = f"/recovery/{layout}-{fault}-{position}"
    if layout == "striped":
        hdfs.request("policy", path, "xor", 2, 1)
    # The part ends in a row that fills the sink's buffer, which would otherwise retain a short last batch.
    first_part = [*random_rows(PART_ROWS - BUFFER_ROWS), f'"{"x" * (BUFFER_ROWS * ROW_BYTES - 3)}"']
    rows = first_part + random_rows(later_rows)
    os.mkfifo(f"{directory}/in")
    job = BackgroundScript(sql, table("i", f"{directory}/in") + table("o", f"hdfs://{path}") + "INSERT INTO o SELECT * FROM i", directory, cleanup)
    pipe = cleanup.enter_context(Path(directory, "in").open("w"))  # noqa: SIM115
    print(lines(first_part), end="", file=pipe, flush=True)

    def has_first_part():
        sizes = [file.stat().st_size for block, nodes in data_blocks(hdfs, path) for node in nodes for file in node.replicas(block)]
        return sizes == ([4 << 20] if layout == "striped" else [8 << 20] * 3)

    job.until("the first part", has_first_part)
    [(_, nodes)] = data_blocks(hdfs, path)
    with outage(hdfs, nodes[position], fault):
        pipe.write(lines(rows[len(first_part):]))
        pipe.close()
        job.succeeds()
        log = job.log.read_text()
        assert "recovered the pipeline" in log and "continuing" not in log, log
        assert [node.port for node in nodes if f"excluding DataNode 127.0.0.1:{node.port}" in log] == [nodes[position].port], log
        check_both_clients_read(sql, hdfs, path, rows)


@pytest.mark.parametrize(("codec", "data_units", "parity_units"), [("xor", 2, 1), ("rs", 2, 2), ("rs", 3, 1), ("rs-legacy", 2, 2)])
def test_lost_erasure_coded_blocks_are_reconstructed(sql, hdfs, directory, codec, data_units, parity_units):
    path = f"/parity/{codec}-{data_units}"
    hdfs.request("policy", path, codec, data_units, parity_units)
    rows = [*random_rows(550), "end"]
    insert(sql, directory, path, rows, "SET 'flink.hadoop.dfs.blocksize' = '1m';")

    lost = [file for group, nodes in data_blocks(hdfs, path) for node in hdfs.datanodes for unit in range(parity_units) for file in node.replicas(group + unit)]
    assert len(lost) > parity_units
    for file in lost:
        file.unlink()
    check_both_clients_read(sql, hdfs, path, rows)


def test_replication_and_block_size_apply_and_corrupt_replicas_are_skipped(sql, hdfs, directory):
    rows = random_rows(600)
    insert(sql, directory, "/two", rows, "SET 'flink.hadoop.dfs.replication' = '2'; SET 'flink.hadoop.dfs.blocksize' = '1m';")
    replicas = [[file for node in hdfs.datanodes for file in node.replicas(block)] for block, _ in data_blocks(hdfs, "/two")]
    assert list(map(len, replicas)) == [2] * 5

    for first, _ in replicas:
        with open(first, "r+b") as file:
            file.write(b"corrupt")
    check_both_clients_read(sql, hdfs, "/two", rows)


def test_open_file_is_scanned_and_tailed(sql, hdfs, directory, cleanup):
    hdfs.request("flush", "/open/log", "1;2;")
    check_both_clients_read(sql, hdfs, "/open", ["1", "2"])

    job = BackgroundScript(sql, table("t", "hdfs:///open", is_monitored=True) + "SELECT * FROM t", directory, cleanup)
    hdfs.request("flush", "/open/log", "3;4")
    job.until("the complete lines", lambda: job.log.read_text().split() == ["s", "1", "2", "3"])
    hdfs.request("flush", "/open/log", "4;")
    job.until("the completed line", lambda: "44" in job.log.read_text())
    hdfs.request("flush", "/open/log", "5;")
    hdfs.request("close", "/open/log")
    job.until("the last line", lambda: "5" in job.log.read_text())
    hdfs.request("flush", "/open/next", "6;")
    job.until("the next file", lambda: "6" in job.log.read_text())
    assert job.log.read_text().split() == ["s", "1", "2", "3", "44", "5", "6"]
