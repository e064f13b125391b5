"""Cancelling a job with a stuck sink ends it within `task.cancellation.timeout` and frees its slot.

Another job on the same TaskManager is unaffected, and `doctor` reports the abandoned call until it returns.
"""

import json
import subprocess
import threading
import time

from harness.checks import check
from processes import Cluster

JOB = """SET 'pipeline.name' = '{name}';
SET 'execution.checkpointing.interval' = '200 ms';
SET 'execution.checkpointing.tolerable-failed-checkpoints' = '1000000';
CREATE TEMPORARY TABLE ticks (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '{rate}');
CREATE TEMPORARY TABLE seen (n BIGINT) WITH ('connector' = '{sink}');
INSERT INTO seen SELECT n FROM ticks;"""
TIMEOUT = 4


class Piped(Cluster):
    """A cluster whose TaskManager prints into a pipe that nobody reads."""

    def start(self, name):
        if name != "tm0":
            return super().start(name)
        with open(f"{self.directory}/logs/{name}.log", "a") as log:
            self.running[name] = subprocess.Popen(
                [self.binary, "taskmanager", *self.keys_of(name)], stdout=subprocess.PIPE, stderr=log)

    def drain(self):
        """Reads the pipe from now on."""
        def read():
            while self.running["tm0"].stdout.read1(1 << 16):
                pass
        threading.Thread(target=read, daemon=True).start()


def command(cluster, *words):
    address = f"127.0.0.1:{cluster.rest['jm0']}"
    return subprocess.run([cluster.binary, *words, "-m", address], check=False, capture_output=True, text=True, timeout=120)


def hanging(cluster):
    """What `doctor` says of tasks that hang."""
    done = command(cluster, "doctor", "--json", "--zookeeper", cluster.server.address)
    return [finding["seen"] for finding in json.loads(done.stdout)["findings"] if finding["check"] == "hanging"]


def rows(cluster, job):
    subtasks = [subtask for vertex in cluster.job(job)["vertices"] for subtask in vertex["subtasks"]]
    return sum(subtask["metrics"].get("numRecordsIn", 0) + subtask["metrics"].get("numRecordsOut", 0) for subtask in subtasks), \
        max(subtask["attempt"] for subtask in subtasks)


def hangs(cluster, job):
    """Whether rows come no further."""
    before = rows(cluster, job)
    time.sleep(2.5)
    return before[0] > 0 and rows(cluster, job) == before


def test_cancel_frees_the_slot(binary, directory, cleanup):
    keys = [f"task.cancellation.timeout={TIMEOUT} s", "task.cancellation.interval=1 s"]
    cluster = Piped(binary, f"keeper:{binary}", directory, job_managers=1, task_managers=1, slots=2, keys=keys)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()
    steady = cluster.submit(JOB.format(name="steady", rate=100, sink="blackhole"))
    stuck = cluster.submit(JOB.format(name="stuck", rate=20000, sink="print"))
    cluster.wait_running(steady)
    cluster.wait_running(stuck)
    cluster.until("the sink hangs", lambda: hangs(cluster, stuck))
    began = time.monotonic()
    done = command(cluster, "cancel", stuck)
    took = time.monotonic() - began
    check(done.returncode == 0 and f"Cancelled job {stuck}." in done.stdout, f"cancel: {done}")
    check("that were cancelled" in done.stderr and "seen[Sink]" in done.stderr, f"cancel does not say what it waits for: {done.stderr}")
    check(took > TIMEOUT - 1, f"nothing has hung: cancelled after {took:.1f} s")
    shown = cluster.ask("/overview")
    check(shown["slots-available"] == shown["slots-total"] - 1, f"its slot is taken: {shown}")
    found = cluster.until("doctor names it", lambda: hanging(cluster))[0]
    check(stuck in found[0], f"doctor: {found}")
    before = rows(cluster, steady)
    cluster.until("the other job goes on", lambda: rows(cluster, steady)[0] > before[0])
    check(rows(cluster, steady)[1] == 0, "the other job has restarted")
    cluster.drain()
    cluster.until("the call returns", lambda: hanging(cluster) == [])
    done = command(cluster, "rerun", stuck)
    check(done.returncode == 0, f"rerun: {done.stderr}")
    again = done.stdout.split("JobID ")[1].split(".")[0]
    cluster.wait_running(again)
    check(cluster.job(again)["name"] == "stuck", "it is another job")
    print(f"cancelled after {took:.1f} s, and told: {done.stdout.strip()}")
