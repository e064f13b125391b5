"""Java and Python UDFs have one instance per call site and task, are finished and closed, and restart with their job."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from harness.checks import check, until
from harness.jobs.runner import SqlRunner
from harness.paths import PROGRAMS
from harness.peers.java_udfs import FLINK_HOME

NUMBERS = """
SET 'parallelism.default' = '1';
CREATE TABLE numbers (n INT) WITH ('connector' = 'datagen', 'fields.n.kind' = 'sequence', 'fields.n.start' = '1', 'fields.n.end' = '5');
"""
JAVA = pytest.param("java", marks=[pytest.mark.nightly, pytest.mark.needs("flink")])


@pytest.fixture
def runner(request: pytest.FixtureRequest, binary: str, directory: str) -> SqlRunner:
    if request.param == "python":
        pytest.importorskip("pyarrow")
        setup = f"SET 'python.executable' = '{sys.executable}'; SET 'python.files' = '{PROGRAMS}/life_cycle.py';"
        setup += "".join(f"CREATE FUNCTION {name} AS 'life_cycle.{name}' LANGUAGE PYTHON;" for name in ("counts", "failsonce"))
    else:
        subprocess.run(["javac", "-proc:none", "-cp", f"{FLINK_HOME}/lib/*", "-d", f"{directory}/classes", PROGRAMS / "LifeCycle.java"], check=True)
        jar = shutil.make_archive(f"{directory}/functions", "zip", f"{directory}/classes")
        setup = f"SET 'java.flink-jars' = '{FLINK_HOME}/lib'; ADD JAR '{jar}';"
        setup += "".join(f"CREATE FUNCTION {name} AS 'LifeCycle${name}';" for name in ("Counts", "FailsOnce", "Buffers", "Subtask"))
    return SqlRunner(binary, f"{NUMBERS} SET 'pipeline.global-job-parameters' = 'log:{directory}/closed'; {setup}")


def sink(directory: str) -> str:
    return f"CREATE TABLE results (n INT) WITH ('connector' = 'filesystem', 'path' = '{directory}/results', 'format' = 'csv');"


@pytest.mark.parametrize("runner", ["python", JAVA], indirect=True)
def test_each_call_site_of_each_job_has_an_instance(runner: SqlRunner, directory: str) -> None:
    query = "SELECT counts(n) AS a, counts(-n) AS b FROM numbers WHERE n > 2;"
    output = runner.succeeds(query + query).stdout
    check(output.split() == ["a,b", "1,1", "2,2", "3,3"] * 2, output)
    closed = Path(directory, "closed").read_text().split()
    check(closed == ["3"] * 4, f"the calls of the instances that were closed: {closed}")


@pytest.mark.parametrize("runner", ["python", JAVA], indirect=True)
def test_failures_follow_the_restart_strategy(runner: SqlRunner, directory: str) -> None:
    restarts = "SET 'restart-strategy.type' = 'fixed-delay'; SET 'restart-strategy.fixed-delay.delay' = '10 ms';"
    inserts = "".join(f"INSERT INTO results SELECT failsonce(n, '{directory}/{how}') FROM numbers;" for how in ("throws", "dies"))
    runner.succeeds(restarts + sink(directory) + inserts)
    runner.rows(sink(directory) + "SELECT n FROM results", list("12345") * 2)
    # A built-in function would fail again on the same row.
    done = runner.run(restarts + sink(directory) + "INSERT INTO results SELECT 1 / (n - n) FROM numbers")
    check(done.returncode != 0 and "restarts" not in done.stderr, done.stderr)


@pytest.mark.parametrize("runner", [JAVA], indirect=True)
def test_finish_and_task_info(runner: SqlRunner) -> None:
    queries = [
        "SELECT n, x FROM numbers, LATERAL TABLE(buffers(n)) AS b (x)",
        "SELECT n, x FROM numbers LEFT JOIN LATERAL TABLE(buffers(n)) AS b (x) ON TRUE WHERE n <= 3",
        "SELECT subtask(n) AS s FROM numbers WHERE n = 1",
    ]
    output = runner.succeeds(";".join(queries)).stdout
    check(output.split() == ["n,x", "3,1", "3,2", "3,3", "5,4", "5,5", "n,x", "1,", "2,", "3,1", "3,2", "3,3", "s", "0/1"], output)


@pytest.mark.parametrize("runner", ["python"], indirect=True)
def test_sigterm_interrupts_a_hanging_call(runner: SqlRunner, directory: str) -> None:
    script = f"{runner.preamble} SELECT failsonce(n, '{directory}/hangs') FROM numbers"
    with subprocess.Popen([runner.binary, "sql", "--quiet", "-e", script]) as job:
        try:
            until("the call has begun", Path(directory, "hangs").exists)
            job.terminate()
            job.wait(20)
        finally:
            job.kill()
