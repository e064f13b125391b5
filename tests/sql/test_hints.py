"""The advice in an error or a warning works when it is followed."""

import contextlib
import os
import subprocess
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.repairs import Standalone
from harness.jobs.local_sql import sql_error, sql_rows
from harness.peers.java_udfs import FLINK_HOME

TABLE = "CREATE TABLE t (a INT, s STRING, ts TIMESTAMP(3));"
TYPOS = {
    "kafka": "CREATE TABLE t (a INT) WITH ('connector' = 'kafak'); SELECT * FROM t",
    "jdbc": "CREATE TABLE t (a INT) WITH ('connector' = 'JDBC'); INSERT INTO t VALUES (1)",
    "datagen": "CREATE TABLE t WITH ('connector' = 'datgen'); SELECT * FROM t",
    "json": "CREATE TABLE t (a INT) WITH ('connector' = 'filesystem', 'path' = 'x', 'format' = 'jsno'); SELECT * FROM t",
    "iceberg": "CREATE CATALOG c WITH ('type' = 'icebreg')",
}


@pytest.mark.parametrize("name", TYPOS)
def test_typo_is_corrected_although_jars_cannot_be_searched(binary, monkeypatch, tmp_path, name):
    monkeypatch.setenv("FLINK_HOME", str(tmp_path))
    error = sql_error(binary, TYPOS[name])
    assert f"Did you mean '{name}'?" in error
    assert "FLINK_HOME" not in error


@pytest.mark.nightly
@pytest.mark.needs("flink", "java-modules")
@pytest.mark.parametrize("name", ["kafka", "iceberg"])
def test_typo_is_corrected_after_jars_were_searched(binary, monkeypatch, name):
    monkeypatch.setenv("FLINK_HOME", FLINK_HOME)
    assert f"Did you mean '{name}'? Otherwise" in sql_error(binary, TYPOS[name])


def test_unknown_connector_lists_the_built_in_ones(binary, monkeypatch, tmp_path):
    monkeypatch.setenv("FLINK_HOME", str(tmp_path))
    assert "postgres-cdc" in sql_error(binary, TYPOS["kafka"].replace("kafak", "postgresql"))


@pytest.mark.parametrize("statement", [
    "SELECT a, count(*) FROM t GROUP BY 1",
    "SELECT a::text FROM t",
    "CREATE VIEW v AS SELECT date_trunc('day', ts) AS d FROM t",
    *(pytest.param(statement, marks=pytest.mark.nightly) for statement in [
        'SELECT "a" FROM t',
        "SELECT * FROM t WHERE s ~ 'x'",
        "SELECT ts + interval '1 day' FROM t",
        "SELECT DISTINCT ON (a) a FROM t",
        "SELECT * FROM generate_series(1, 3)",
        "SELECT string_agg(s, ',' ORDER BY a) FROM t",
        "SELECT extract(epoch FROM ts), to_char(ts, 'YYYY') FROM t",
        "SELECT a + 1 AS b FROM t GROUP BY b",
        "SELECT * FROM t WHERE a = ANY (ARRAY[1, 2])",
        "SELECT * FROM public.t WHERE length(s) > 0",
        "CREATE TABLE u (a text, b timestamptz)",
        "UPDATE t SET ts = date_trunc('day', ts)",
        "INSERT INTO t SELECT a, s, date_trunc('day', ts) FROM t",
        "EXPLAIN SELECT a FROM t GROUP BY 1",
    ]),
])
def test_error_for_postgres_syntax_names_the_dialect(binary, statement):
    assert "--dialect postgres" in sql_error(binary, TABLE + statement)
    sql_rows(binary, TABLE + statement, "--dialect", "postgres")


@pytest.mark.parametrize("script", [TABLE + "SELECT nothing FROM t", "SELECT 1 +", TYPOS["kafka"], "SET 'table.sql-dialect' = 'postgres'; SELECT x::int"])
def test_dialect_is_not_named_if_it_would_not_help(binary, script):
    assert "--dialect" not in sql_error(binary, script)


@pytest.fixture(scope="module")
def cluster(binary, module_directory):
    started = Standalone(binary, module_directory, "taskmanager.numberOfTaskSlots=1")
    yield started
    started.kill()


def test_init_script_and_waiting_query(cluster, cleanup, directory):
    (cluster.directory / "tables.sql").write_text("""
        CREATE TABLE ticks (n INT) WITH ('connector' = 'datagen', 'rows-per-second' = '1');
        CREATE CATALOG lake WITH ('type' = 'iceberg', 'catalog-type' = 'hadoop', 'warehouse' = 'lake');
        CREATE DATABASE IF NOT EXISTS lake.shop; CREATE TABLE IF NOT EXISTS lake.shop.ticks (n STRING)""")
    script = ["-i", "tables.sql", "-e", "INSERT INTO lake.shop.ticks SELECT n::text FROM ticks"]
    job = "ab" * 16
    assert "--dialect postgres" in cluster.cli("run", *script, succeeds=False)
    cluster.cli("run", "-d", "--job-id", job, "--dialect", "postgres", *script)
    until("the job has the only slot", lambda: cluster.get(f"/jobs/{job}/status")["status"] == "RUNNING")
    assert "already runs" in cluster.cli("upgrade", job, "--dialect", "postgres", *script)

    log = Path(directory, "query")
    with log.open("w") as output:
        query = subprocess.Popen([cluster.binary, "sql", "-m", f"127.0.0.1:{cluster.port}", "-e", "SELECT 7 FROM ticks LIMIT 1"], stdout=output, stderr=output)
    cleanup.callback(query.kill)
    until("the query says why it waits", lambda: "1 needed, 0 available. To run it, stop a job" in log.read_text())
    cluster.cli("cancel", job)
    assert query.wait(120) == 0
    assert "+I[7]" in log.read_text()


def list_on_terminal(cluster, *options):
    reader, terminal = os.openpty()
    output = b""
    with subprocess.Popen([cluster.binary, "list", *options, "-m", f"127.0.0.1:{cluster.port}"], stdout=terminal) as process:
        os.close(terminal)
        # Linux reports the end of a terminal's output as an error.
        with open(reader, "rb", buffering=0) as screen, contextlib.suppress(OSError):
            while chunk := screen.read(4096):
                output += chunk
    assert process.returncode == 0
    return output.decode()


def test_list_names_plain_tables_and_hides_their_jobs_on_a_terminal(cluster):
    cluster.cli("run", "-e", "CREATE TABLE rates (n INT); INSERT INTO rates VALUES (1)")
    [table] = cluster.get("/v1/streamkeeper/tables")["tables"]
    jobs, plain_tables = list_on_terminal(cluster).split("PLAIN TABLE")
    assert "rates" not in jobs
    assert table["jobid"] in plain_tables

    cluster.cli("run", "-e", "DROP TABLE rates")
    until("the table's job ends", lambda: cluster.get(f"/jobs/{table['jobid']}/status")["status"] == "CANCELED")
    assert table["jobid"] not in list_on_terminal(cluster)
    assert table["jobid"] in list_on_terminal(cluster, "--all")
    assert table["jobid"] in cluster.cli("list")
