"""A job whose state cannot spill fails with an explanation before it exhausts the memory of its process.

A TaskManager and its other job survive; that test needs `prlimit` from util-linux.
"""

import re
import subprocess
from pathlib import Path

import pytest

from harness.checks import check
from processes import Cluster

JOB = """SET 'pipeline.name' = '{name}';
SET 'execution.checkpointing.interval' = '{interval}';
CREATE TEMPORARY TABLE ticks (n BIGINT, text AS CAST(n AS STRING) || REPEAT('.', 4000)) WITH ('connector' = 'datagen', 'rows-per-second' = '{rate}');
CREATE TEMPORARY TABLE seen (n BIGINT) WITH ('connector' = 'blackhole');
INSERT INTO seen {query};"""
STEADY = "SELECT COUNT(*) FROM ticks GROUP BY n"
GREEDY = "SELECT CHAR_LENGTH(text) FROM (SELECT text, ROW_NUMBER() OVER (ORDER BY n) AS place FROM ticks) WHERE place <= 100000000"
# What the process may have beyond what it has reserved when the jobs come.
ROOM = 512 << 20
# A debug binary maps more than 1,400 MiB before it runs a job.
ADDRESS_SPACE_MIB = 2000
# Wide values fill the memory within seconds, even with a debug binary. The rate limit keeps batches small.
WITHOUT_CHECKPOINT_DIRECTORY = """SET 'execution.checkpointing.interval' = '1 s';
CREATE TABLE ticks (n BIGINT, text AS CAST(n AS STRING) || REPEAT('.', 8000))
  WITH ('connector' = 'datagen', 'rows-per-second' = '10000', 'fields.n.kind' = 'sequence', 'fields.n.start' = '0', 'fields.n.end' = '400000');
CREATE TABLE seen (n BIGINT, text STRING) WITH ('connector' = 'blackhole');
INSERT INTO seen SELECT n, MAX(text) FROM ticks GROUP BY n;"""
# The join can spill its 8 kB per key. The Top-N cannot spill its only partition.
LIMITED = """SET 'pipeline.name' = 'limited';
SET 'execution.checkpointing.interval' = '200 ms';
SET '{key}' = '{limit}';
CREATE TEMPORARY TABLE events (k BIGINT, pad AS REPEAT(MD5(CAST(k AS STRING)), 256))
  WITH ('connector' = 'filesystem', 'path' = '{home}/in', 'format' = 'csv', 'source.monitor-interval' = '50 ms');
CREATE TEMPORARY TABLE pairs (k BIGINT) WITH ('connector' = 'filesystem', 'path' = '{home}/out', 'format' = 'csv');
CREATE TEMPORARY TABLE texts (n INT) WITH ('connector' = 'blackhole');
EXECUTE STATEMENT SET BEGIN
INSERT INTO pairs SELECT a.k FROM events a JOIN events b ON a.k = -b.k WHERE a.k > 0 AND b.k < 0 AND a.pad <> b.pad;
INSERT INTO texts SELECT 1 FROM (SELECT ROW_NUMBER() OVER (ORDER BY pad) AS n FROM events) WHERE n <= 1000000;
END;"""


def subtasks(cluster, job):
    return [subtask for vertex in cluster.job(job)["vertices"] for subtask in vertex["subtasks"]]


def rows(cluster, job):
    return max(subtask["metrics"].get("numRecordsIn", 0) for subtask in subtasks(cluster, job))


@pytest.mark.nightly
def test_only_the_greedy_job_fails(binary, directory, cleanup):
    keys = ["taskmanager.memory.managed.size=128m", f"io.tmp.dirs={directory}"]
    cluster = Cluster(binary, f"keeper:{binary}", directory, job_managers=1, task_managers=1, slots=2, keys=keys)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()
    steady = cluster.submit(JOB.format(name="steady", interval="200 ms", rate=100, query=STEADY))
    cluster.wait_running(steady)
    process = cluster.running["tm0"]
    with open(f"/proc/{process.pid}/status") as status:
        most = (int(re.search(r"VmSize:\s+(\d+) kB", status.read()).group(1)) << 10) + ROOM
    subprocess.run(["prlimit", f"--pid={process.pid}", f"--as={most}:"], check=True)

    greedy = cluster.submit(JOB.format(name="greedy", interval="1 h", rate=40_000, query=GREEDY))
    cluster.until("the job fails", lambda: process.poll() is not None or cluster.job(greedy)["state"] == "FAILED", 300)
    check(process.poll() is None, f"the TaskManager has died ({process.returncode})")
    told = str(cluster.ask(f"/jobs/{greedy}/exceptions"))
    check("out of memory" in told and "table.exec.state.ttl" in told, f"it is not told why: {told}")
    before = rows(cluster, steady)
    cluster.until("the other job goes on", lambda: rows(cluster, steady) > before)
    check(all(subtask["attempt"] == 0 for subtask in subtasks(cluster, steady)), "the other job has restarted")
    print(f"within {most >> 20} MiB one job went on, and one failed: {re.search('out of memory[^.]*', told)[0]}")


@pytest.mark.parametrize("key", ["state.job.disk-limit", pytest.param("state.job.memory-limit", marks=pytest.mark.nightly)])
def test_job_beyond_its_limit_fails_alone_and_resumes(binary, directory, cleanup, key):
    cluster = Cluster(binary, f"keeper:{binary}", directory, job_managers=1, task_managers=1, slots=3, keys=[f"io.tmp.dirs={directory}"])
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()
    home = Path(directory)
    (home / "in").mkdir()

    def add(keys):
        (home / "new").write_text("".join(f"{k}\n" for k in keys))
        (home / "new").rename(home / "in" / f"{keys[0]}.csv")

    def pairs():
        return sorted(int(line) for path in home.glob("out/part-*") for line in path.read_text().split())

    steady = cluster.submit(JOB.format(name="steady", interval="1 s", rate=10, query=STEADY))
    limited = cluster.submit(LIMITED.format(key=key, limit="2 mb", home=home))
    add([1, 2, -1])
    cluster.until("a checkpoint commits", lambda: pairs() == [1])
    expected = [1, 2]
    while cluster.job(limited)["state"] != "FAILED":
        first = 1000 * len(expected)
        check(first < 30_000, "the job outgrows its limit")
        add([*range(first, first + 400), -first])
        expected.append(first)
        cluster.until("a commit or the failure", lambda: expected[-1] in pairs() or cluster.job(limited)["state"] == "FAILED", 120)
    error = cluster.job(limited)["error"]
    check(f"Raise {key}" in error, f"the error does not name the limit: {error}")

    command = [binary, "upgrade", limited, "-e", LIMITED.format(key=key, limit="1 gb", home=home), *cluster.keys_of("tm0")]
    subprocess.run(command, stdin=subprocess.DEVNULL, timeout=120, check=True)
    add([-2])
    cluster.until("each pair is written once", lambda: pairs() == expected, 120)
    cluster.wait_running(steady)
    check(all(subtask["attempt"] == 0 for subtask in subtasks(cluster, steady)), "the other job has restarted")


@pytest.mark.nightly
def test_checkpoints_in_memory_fail_the_job(binary, directory):
    """The state spills, but without a directory each checkpoint of it is stored in memory."""
    command = ["bash", "-c", f'ulimit -v {ADDRESS_SPACE_MIB << 10} && exec "$@"', "bash", binary, "sql", "--quiet", "--parallelism", "1"]
    command += ["--set", "taskmanager.memory.managed.size=32m", "--set", f"io.tmp.dirs={directory}", "-e", WITHOUT_CHECKPOINT_DIRECTORY]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=600, check=False)
    check(done.returncode == 1, f"exit status {done.returncode} instead of 1: {done.stderr}")
    # A warning may name the key too.
    error = done.stderr.partition("error: ")[2]
    check("memory" in error and "execution.checkpointing.dir" in error, f"the error does not name the remedy: {done.stderr}")
