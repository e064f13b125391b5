"""A job whose state cannot spill fails with an explanation before it exhausts the memory of its process.

A TaskManager and its other job survive; that test needs `prlimit` from util-linux.
"""

import os
import re
import subprocess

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


def subtasks(cluster, job):
    return [subtask for vertex in cluster.job(job)["vertices"] for subtask in vertex["subtasks"]]


def rows(cluster, job):
    return max(subtask["metrics"].get("numRecordsIn", 0) for subtask in subtasks(cluster, job))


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


@pytest.mark.nightly
def test_checkpoints_in_memory_fail_the_job(binary, directory):
    """The state spills, but without a directory each checkpoint of it is stored in memory."""
    command = ["bash", "-c", f'ulimit -v {ADDRESS_SPACE_MIB << 10} && exec "$@"', "bash", binary, "sql", "--quiet", "--parallelism", "1"]
    command += ["--set", "taskmanager.memory.managed.size=32m", "--set", f"io.tmp.dirs={directory}", "-e", WITHOUT_CHECKPOINT_DIRECTORY]
    # glibc would reserve 64 MiB of address space for each thread, until none is left.
    environment = os.environ | {"MALLOC_ARENA_MAX": "1"}
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, env=environment, timeout=600, check=False)
    check(done.returncode == 1, f"exit status {done.returncode} instead of 1: {done.stderr}")
    # A warning may name the key too.
    error = done.stderr.partition("error: ")[2]
    check("memory" in error and "execution.checkpointing.dir" in error, f"the error does not name the remedy: {done.stderr}")
