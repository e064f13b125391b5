"""A cluster is restarted process by process, or upgraded from the previous release, under exactly-once jobs.

No job may fail, and the committed rows must be exact. A rolling restart prints the longest gap between two commits.
"""

import collections
import contextlib
import glob
import itertools
import json
import os
import random
import subprocess
import threading
import time
import urllib.request
from pathlib import Path

import pytest

import hosts
from harness.checks import check, until
from harness.releases import PREVIOUS, needs_previous_release
from processes import Cluster

pytestmark = pytest.mark.nightly

KEYS, ROWS_PER_FILE, LAG = 20, 10, 60
EVENTS = """SET 'execution.checkpointing.interval' = '300 ms';
SET 'table.exec.state.ttl' = '1 h';
SET 'parallelism.default' = '3';
CREATE TEMPORARY TABLE events (id INT, k INT, pt AS PROCTIME())
  WITH ('connector' = 'filesystem', 'path' = '{directory}/in', 'format' = 'csv', 'source.monitor-interval' = '100 ms');
"""
SINK = "CREATE TEMPORARY TABLE {name} (a BIGINT, b BIGINT) WITH ('connector' = 'filesystem', 'path' = '{directory}/{name}', 'format' = 'csv');"
# From plan version 2 on, the second equality is a computed key.
PAIRS = f"INSERT INTO pairs SELECT a.id, b.id FROM events a JOIN events b ON a.k = b.k AND a.id = b.id + {LAG}"
COUNTS = "INSERT INTO counts SELECT k, COUNT(*) OVER (PARTITION BY k ORDER BY pt) FROM events"
TOTALS = "CREATE MATERIALIZED TABLE totals FRESHNESS = INTERVAL '1' SECOND AS SELECT k, COUNT(*) AS n FROM events GROUP BY k"


class Workload:
    """Appends input files all the time, and notes when the jobs commit output."""

    def __init__(self, directory: str, cleanup: contextlib.ExitStack) -> None:
        self.directory, self.rows, self.commits = directory, 0, []
        self.is_feeding, self.stopped = True, threading.Event()
        self.lock = threading.Lock()
        os.makedirs(f"{directory}/in")
        thread = threading.Thread(target=self.run)
        thread.start()
        cleanup.callback(thread.join)
        cleanup.callback(self.stopped.set)

    def script(self, *statements: str) -> str:
        sinks = [SINK.format(name=name, directory=self.directory) for name in ("pairs", "counts")]
        return "\n".join([EVENTS.format(directory=self.directory), *sinks, ";\n".join(statements)])

    def run(self) -> None:
        files = 0
        for tick in itertools.count():
            if self.stopped.wait(0.05):
                return
            with self.lock:
                if self.is_feeding and tick % 4 == 0:
                    with open(f"{self.directory}/next", "w") as file:
                        file.writelines(f"{id},{id % KEYS}\n" for id in range(self.rows, self.rows + ROWS_PER_FILE))
                    os.rename(file.name, f"{self.directory}/in/{self.rows:08}.csv")
                    self.rows += ROWS_PER_FILE
            if (count := len(glob.glob(f"{self.directory}/counts/part-*"))) > files:
                files = count
                self.commits.append(time.monotonic())

    def output(self, name: str) -> collections.Counter:
        rows = collections.Counter()
        for path in glob.glob(f"{self.directory}/{name}/part-*"):
            with open(path) as file:
                rows.update(tuple(map(int, line.split(","))) for line in file)
        return rows

    def wait_for_progress(self, name: str) -> None:
        """Waits until a row that is written from now on is in the output."""
        rows = max(self.rows, LAG) + KEYS
        highest = {"pairs": lambda row: row[0], "counts": lambda row: (row[1] - 1) * KEYS}[name]
        until(f"progress of {name}", lambda: any(highest(row) >= rows for row in self.output(name)), 120)

    def finish(self, *names: str) -> None:
        with self.lock:
            self.is_feeding = False
        expected = {
            "pairs": collections.Counter((id, id - LAG) for id in range(LAG, self.rows)),
            "counts": collections.Counter((id % KEYS, id // KEYS + 1) for id in range(self.rows)),
        }
        for name in names:
            until(f"all rows of {name}", lambda name=name: self.output(name).total() >= expected[name].total())
        # A duplicate would come with one of the next checkpoints.
        time.sleep(2)
        for name in names:
            actual = self.output(name)
            check(actual == expected[name], f"{name}: missing {list(expected[name] - actual)[:5]}, extra {list(actual - expected[name])[:5]}")

    def report(self) -> None:
        gaps = sorted((later - earlier for earlier, later in itertools.pairwise(self.commits)), reverse=True)
        longest = ", ".join(f"{gap:.2f} s" for gap in gaps[:6])
        print(f"{self.rows} input rows, exact output; the longest gaps between commits: {longest}; the median: {gaps[len(gaps) // 2]:.2f} s")


def command(binary: str, address: str, *arguments: str, script: str = "") -> str:
    done = subprocess.run([binary, *arguments, "-m", address], input=script, capture_output=True, text=True, timeout=90, check=False)
    check(done.returncode == 0, f"{binary} {arguments}: {done.stderr}")
    return done.stdout


def check_progress(binary: str, address: str, workload: Workload) -> None:
    """The jobs commit new rows, none has failed, and the materialized table is readable."""
    workload.wait_for_progress("pairs")
    workload.wait_for_progress("counts")
    jobs = json.loads(command(binary, address, "list", "--json"))["jobs"]
    check(all(job["state"] != "FAILED" for job in jobs), f"a job has failed: {jobs}")
    keys = command(binary, address, "sql", "--format", "csv", "-p", "1", "-e", "SELECT k FROM totals").split()[1:]
    check(sorted(map(int, keys)) == list(range(KEYS)), f"the table has the keys {keys}")


def check_totals(binary: str, address: str, workload: Workload) -> None:
    expected = collections.Counter(id % KEYS for id in range(workload.rows))

    def totals() -> dict[int, int]:
        lines = command(binary, address, "sql", "--format", "csv", "-p", "1", "-e", "SELECT k, n FROM totals").split()[1:]
        return dict(map(int, line.split(",")) for line in lines)

    until("the exact rows of the materialized table", lambda: totals() == expected, 20)


def get(address: str, path: str) -> dict:
    try:
        with urllib.request.urlopen(f"http://{address}{path}", timeout=2) as response:
            return json.load(response)
    except (OSError, ValueError):
        return {}


@pytest.mark.netns
@pytest.mark.parametrize("leader", ["first", "last"])
def test_rolling_restart_of_three_hosts(binary, directory, cleanup, leader):
    """Each host runs a keeper, a JobManager and a TaskManager in one process, which is stopped with SIGTERM."""
    network = hosts.Hosts(["a", "b", "c"])
    cleanup.callback(network.close)
    rest = {name: f"{network.address(name)}:8081" for name in network.number}
    running = {}

    def start(name: str) -> None:
        keys = [f"execution.checkpointing.dir={directory}/checkpoints", "taskmanager.numberOfTaskSlots=6", "security.trusted-network=true"]
        arguments = ["standalone", "--data-dir", f"{directory}/{name}", "--hosts", ",".join(map(network.address, rest))]
        with open(f"{directory}/{name}.log", "a") as log:
            settings = [part for key in keys for part in ("--set", key)]
            running[name] = subprocess.Popen([*network.within(name), binary, *arguments, *settings], stdout=log, stderr=log)
        cleanup.callback(running[name].wait)
        cleanup.callback(running[name].kill)

    for name in rest:
        start(name)
    until("three TaskManagers", lambda: get(rest["a"], "/overview").get("taskmanagers") == 3)
    workload = Workload(directory, cleanup)
    command(binary, rest["a"], "run", "--detached", "-f", "-", script=workload.script(TOTALS, PAIRS, COUNTS))
    check_progress(binary, rest["a"], workload)
    leads = {name: get(address, "/v1/streamkeeper/leader")["leads"] for name, address in rest.items()}
    for name in sorted(rest, key=leads.get, reverse=leader == "first"):
        running[name].terminate()
        running[name].wait(90)
        start(name)
        until(f"the return of {name}", lambda name=name: get(rest[name], "/overview").get("taskmanagers") == 3)
        check_progress(binary, rest[name], workload)
    workload.finish("pairs", "counts")
    check_totals(binary, rest["a"], workload)
    workload.report()


class BusyCluster(Cluster):
    """A cluster of separate processes that runs the workload's jobs. Each process can start with another binary."""

    def __init__(self, binary: str, directory: str, cleanup: contextlib.ExitStack, **options: int) -> None:
        super().__init__(binary, f"keeper:{binary}", directory, slots=12, **options)
        cleanup.callback(self.stop_all)
        self.addresses = [f"127.0.0.1:{port}" for port in self.rest.values()]
        self.start_all()
        self.wait_for_processes()
        self.workload = Workload(directory, cleanup)
        command(binary, self.addresses[0], "run", "--detached", "-f", "-", script=self.workload.script(TOTALS, PAIRS, COUNTS))
        check_progress(binary, self.addresses[0], self.workload)

    def wait_for_processes(self) -> None:
        for address in self.addresses:
            until("all processes", lambda address=address: get(address, "/overview").get("taskmanagers") == len(self.workers))

    def stop(self, name: str) -> None:
        self.running[name].terminate()
        self.running[name].wait(90)

    def start_with(self, binary: str, *names: str) -> None:
        self.binary, self.server.target = binary, f"keeper:{binary}"
        for name in names:
            self.start(name)

    def wait_for_log(self, name: str, text: str) -> None:
        until(f"{name} logs `{text}`", lambda: text in Path(self.directory, "logs", f"{name}.log").read_text())

    def check_exact_results(self, binary: str) -> None:
        check_progress(binary, self.addresses[0], self.workload)
        self.workload.finish("pairs", "counts")
        check_totals(binary, self.addresses[0], self.workload)


def test_rolling_restart_of_separate_processes_in_random_order(parameters, directory, cleanup):
    args = parameters()
    rng = random.Random(args.seed)
    cluster = BusyCluster(args.binary, directory, cleanup, job_managers=2, task_managers=3)
    for name in rng.sample(sorted(cluster.running), len(cluster.running)):
        print(f"{name} restarts", flush=True)
        cluster.stop(name)
        cluster.start(name)
        cluster.wait_for_processes()
        check_progress(args.binary, rng.choice(cluster.addresses), cluster.workload)
    cluster.check_exact_results(args.binary)
    cluster.workload.report()


@needs_previous_release
@pytest.mark.parametrize("how", ["stop", "kill"])
def test_stopping_and_starting_retains_all_state(binary, directory, cleanup, how):
    cluster = BusyCluster(PREVIOUS, directory, cleanup, job_managers=1, task_managers=2)

    def running_jobs() -> set[str]:
        return {job["jid"] for job in cluster.ask("/jobs/overview")["jobs"] if job["state"] == "RUNNING" and not job["name"].startswith("query")}

    jobs = running_jobs()
    for name in ("jm0", "tm0", "tm1", "zk"):
        getattr(cluster, how)(name)
    cluster.start_with(binary, "zk", "jm0", "tm0", "tm1")
    cluster.wait_for_processes()
    cluster.check_exact_results(binary)
    assert running_jobs() == jobs


@needs_previous_release
def test_processes_of_different_releases_never_share_a_cluster(binary, directory, cleanup):
    cluster = BusyCluster(PREVIOUS, directory, cleanup, job_managers=2, task_managers=2)

    def start_outsiders(release: str, reason: str) -> None:
        """Restarts a JobManager and a TaskManager with `release`. They stay outside, while the jobs continue."""
        for name in ("jm1", "tm1"):
            cluster.stop(name)
            cluster.start_with(release, name)
            cluster.wait_for_log(name, reason)
        client = PREVIOUS if release == binary else binary
        check_progress(client, cluster.addresses[0], cluster.workload)
        assert get(cluster.addresses[0], "/overview")["taskmanagers"] == 1
        assert reason in get(cluster.addresses[1], "/v1/streamkeeper/leader")["problem"]

    start_outsiders(binary, "cannot share a cluster with this release: stop them all")
    # The waiting processes start once the last older one has stopped.
    for name in ("jm0", "tm0"):
        cluster.stop(name)
    cluster.start_with(binary, "jm0", "tm0")
    cluster.wait_for_processes()

    start_outsiders(PREVIOUS, "a later release has upgraded the cluster to layout version 3")
    cluster.check_exact_results(binary)
