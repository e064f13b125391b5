"""Live configuration and znode tables on `standalone`, from a client that does not know where ZooKeeper is."""

from __future__ import annotations

import collections
import concurrent.futures
import dataclasses
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.checks import check, until
from harness.jobs.runner import SqlRunner
from server import free_port


@dataclasses.dataclass
class Standalone:
    binary: str
    rest: str
    zookeeper: str

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        done = subprocess.run([self.binary, *words, "-m", self.rest], check=False, capture_output=True, text=True, timeout=120)
        check(done.returncode == 0, f"{words}: {done.stderr}")
        return done

    def sql(self, script: str) -> subprocess.CompletedProcess[str]:
        return self.run("sql", "--quiet", "--format", "csv", "-e", script)


@pytest.fixture(scope="module")
def cluster(binary: str, module_directory: str) -> Iterator[Standalone]:
    rest, keeper, log = free_port(), free_port(), Path(module_directory, "log")
    command = [binary, "standalone", "--data-dir", f"{module_directory}/data", "--zookeeper-port", str(keeper)]
    command += ["--set", f"rest.port={rest}", "--set", f"jobmanager.rpc.port={free_port()}", "--set", "taskmanager.numberOfTaskSlots=4"]
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            until("the TaskManager has registered", lambda: "taskmanager-registered" in log.read_text())
            yield Standalone(binary, f"127.0.0.1:{rest}", f"127.0.0.1:{keeper}")
        finally:
            process.kill()


def test_names_warnings_and_deletion(cluster: Standalone) -> None:
    cluster.run("config", "set", "rules", "threshold: 7\nunit: kg")
    done = cluster.sql("SELECT CONFIG('rules', 'threshold') AS a, CONFIG('shared/rules', 'unit') AS b, CONFIG('rules', 'treshold') AS c, CONFIG('rule', 'x') AS d")
    check(done.stdout.split() == ["a,b,c,d", "7,kg,,"], done.stdout)
    check("did you mean 'threshold'?" in done.stderr and "'rule' does not exist" in done.stderr, done.stderr)
    cluster.run("config", "delete", "shared/rules")
    done = cluster.sql("SELECT 1 AS a, CONFIG('rules', 'threshold') AS b")
    check(done.stdout.split() == ["a,b", "1,"] and "'rules' does not exist" in done.stderr, done)
    SqlRunner(cluster.binary).fails("SELECT CONFIG('rules', 'threshold')", "high-availability.zookeeper.quorum")


def test_concurrent_writes_of_single_keys_are_all_kept(cluster: Standalone) -> None:
    with concurrent.futures.ThreadPoolExecutor(8) as writers:
        list(writers.map(lambda n: cluster.run("config", "set", "flags", f"k{n}={n}"), range(8)))
    found = json.loads(cluster.run("config", "get", "flags").stdout)
    check(found == {f"k{n}": n for n in range(8)}, found)


def test_having_retracts_exactly_what_it_has_emitted(cluster: Standalone) -> None:
    """The configuration flips while the counts grow. Each row shows its revision, whose parity is the filter's."""
    cluster.run("config", "set", "parity", "wanted=1")
    script = """
        SET 'parallelism.default' = '2';
        CREATE TEMPORARY TABLE numbers (n INT) WITH ('connector' = 'datagen', 'rows-per-second' = '200',
          'fields.n.kind' = 'sequence', 'fields.n.start' = '1', 'fields.n.end' = '100000');
        SELECT MOD(n, 7), COUNT(*), CONFIG_REVISION('parity') FROM numbers GROUP BY MOD(n, 7)
        HAVING MOD(COUNT(*) / 3, 2) = CAST(CONFIG('parity', 'wanted') AS INT)"""
    rows: collections.Counter[str] = collections.Counter()
    written, seen = 1, 0
    with subprocess.Popen([cluster.binary, "sql", "--quiet", "-m", cluster.rest, "-e", script], stdout=subprocess.PIPE, text=True) as job:
        try:
            for line in job.stdout or ():
                kind, _, row = line.rpartition("> ")[2].strip().rstrip("]").partition("[")
                _, count, revision = map(int, row.split(", "))
                rows[row] += 1 if kind.startswith("+") else -1
                check(rows[row] in (0, 1) and count // 3 % 2 == revision % 2, line)
                seen += revision == written
                if seen == 30 and written == 5:
                    break
                if seen == 30:
                    written, seen = written + 1, 0
                    cluster.run("config", "set", "parity", f"wanted={written % 2}")
        finally:
            job.terminate()
    keys = [row.split(",")[0] for row in +rows]
    check(written == 5 and len(keys) == len(set(keys)), f"revision {written}: {+rows}")


def test_znode_tables_default_to_the_clusters_zookeeper(cluster: Standalone) -> None:
    def table(path: str) -> str:
        return (f"SET 'execution.runtime-mode' = 'batch'; CREATE TEMPORARY TABLE parts (name STRING, n INT, PRIMARY KEY (name) NOT ENFORCED) "
                f"WITH ('connector' = 'zookeeper', 'path' = '{path}', 'mode' = 'children', 'format' = 'json');")

    cluster.run("run", "-e", table("/parts") + "INSERT INTO parts VALUES ('a', 1), ('b', 2)")
    output = cluster.sql(table("/parts") + "SELECT SUM(n) AS total FROM parts; SELECT COUNT(*) AS c FROM parts").stdout
    check(output.split() == ["total", "3", "c", "2"], output)
    local = SqlRunner(cluster.binary)
    quorum = f"SET 'high-availability.zookeeper.quorum' = '{cluster.zookeeper}';"
    local.rows(quorum + table("/parts") + "SELECT * FROM parts", ["a,1", "b,2"])
    local.rows(quorum + table("/absent") + "SELECT COUNT(*) FROM parts", ["0"])
    local.fails(table("/parts") + "SELECT * FROM parts", "no ZooKeeper is configured")
