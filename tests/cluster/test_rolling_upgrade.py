"""Every process of a cluster is upgraded from the previous release to this build, and back, under exactly-once jobs.

No job may fail, and the committed rows must be exact. Each test prints the longest gap between two commits.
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
from harness.releases import LATEST_PLAN_VERSION, PREVIOUS, PREVIOUS_PLAN_VERSION, needs_previous_release
from processes import Cluster

pytestmark = [pytest.mark.nightly, needs_previous_release]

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
# The previous release cannot restore checkpoints with shared files.
HOLD_BACK = "execution.checkpointing.shared-files=false"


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


def check_clients(binary: str, address: str, workload: Workload) -> None:
    """Both releases' clients find no failed job, and read the materialized table."""
    workload.wait_for_progress("pairs")
    workload.wait_for_progress("counts")
    for client in (PREVIOUS, binary):
        jobs = json.loads(command(client, address, "list", "--json"))["jobs"]
        check(all(job["state"] != "FAILED" for job in jobs), f"a job has failed: {jobs}")
        keys = command(client, address, "sql", "--format", "csv", "-p", "1", "-e", "SELECT k FROM totals").split()[1:]
        check(sorted(map(int, keys)) == list(range(KEYS)), f"{client} reads the keys {keys}")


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
def test_three_hosts(binary, directory, cleanup, leader):
    """Each host runs a keeper, a JobManager and a TaskManager in one process, which is stopped with SIGTERM."""
    network = hosts.Hosts(["a", "b", "c"])
    cleanup.callback(network.close)
    rest = {name: f"{network.address(name)}:8081" for name in network.number}
    running = {}

    def start(name: str, release: str) -> None:
        keys = [f"execution.checkpointing.dir={directory}/checkpoints", "taskmanager.numberOfTaskSlots=6", HOLD_BACK]
        arguments = ["standalone", "--data-dir", f"{directory}/{name}", "--hosts", ",".join(map(network.address, rest))]
        with open(f"{directory}/{name}.log", "a") as log:
            settings = [part for key in keys for part in ("--set", key)]
            running[name] = subprocess.Popen([*network.within(name), release, *arguments, *settings], stdout=log, stderr=log)
        cleanup.callback(running[name].wait)
        cleanup.callback(running[name].kill)

    for name in rest:
        start(name, PREVIOUS)
    until("three TaskManagers", lambda: get(rest["a"], "/overview").get("taskmanagers") == 3)
    workload = Workload(directory, cleanup)
    command(PREVIOUS, rest["a"], "run", "--detached", "-f", "-", script=workload.script(TOTALS, PAIRS, COUNTS))
    check_clients(binary, rest["a"], workload)
    for release in (binary, PREVIOUS):
        leads = {name: get(address, "/v1/streamkeeper/leader")["leads"] for name, address in rest.items()}
        for name in sorted(rest, key=leads.get, reverse=leader == "first"):
            running[name].terminate()
            running[name].wait(90)
            start(name, release)
            until(f"the return of {name}", lambda name=name: get(rest[name], "/overview").get("taskmanagers") == 3)
            check_clients(binary, rest[name], workload)
    workload.finish("pairs", "counts")
    check_totals(PREVIOUS, rest["a"], workload)
    workload.report()


class MixedCluster(Cluster):
    """A cluster of separate processes, each of either release. All start with the previous one."""

    def __init__(self, directory: str, cleanup: contextlib.ExitStack, **options: int) -> None:
        super().__init__(PREVIOUS, f"keeper:{PREVIOUS}", directory, **options)
        cleanup.callback(self.stop_all)
        self.start_all()
        self.wait_for_processes()

    def wait_for_processes(self) -> None:
        for address in self.addresses():
            until("all processes", lambda address=address: get(address, "/overview").get("taskmanagers") == len(self.workers))

    def addresses(self) -> list[str]:
        return [f"127.0.0.1:{port}" for port in self.rest.values()]

    def replace(self, name: str, release: str) -> None:
        self.running[name].terminate()
        self.running[name].wait(90)
        self.binary, self.server.target = release, f"keeper:{release}"
        self.start(name)
        self.wait_for_processes()

    def wait_for_format(self, has_shared_files: bool) -> None:
        def is_used_by_all() -> bool:
            with contextlib.suppress(FileNotFoundError):
                # A replaced JobManager can leave the manifest of a query's incomplete checkpoint.
                completed = Path(self.directory).glob("checkpoints/*/*/_completed")
                manifests = [json.loads(path.with_name("_metadata").read_text().splitlines()[0]) for path in completed]
                return {manifest["v"] >= 4 for manifest in manifests} == {has_shared_files}
            return False

        until(f"checkpoints {'with' if has_shared_files else 'without'} shared files", is_used_by_all)

    def prepare_rollback(self, binary: str) -> None:
        """Returns the jobs of an upgraded cluster to the previous release's checkpoint format."""
        self.wait_for_format(has_shared_files=True)
        self.keys.append(HOLD_BACK)
        for name in self.rest:
            self.replace(name, binary)
        self.wait_for_format(has_shared_files=False)


def test_separate_processes_in_random_order(parameters, directory, cleanup):
    args = parameters()
    rng = random.Random(args.seed)
    cluster = MixedCluster(directory, cleanup, job_managers=2, task_managers=3, slots=6)
    workload = Workload(directory, cleanup)
    # This build's client submits to the previous release.
    command(args.binary, cluster.addresses()[0], "run", "--detached", "-f", "-", script=workload.script(TOTALS, PAIRS, COUNTS))
    check_clients(args.binary, cluster.addresses()[0], workload)
    for release in (args.binary, PREVIOUS):
        if release == PREVIOUS:
            cluster.prepare_rollback(args.binary)
        for name in rng.sample(sorted(cluster.running), len(cluster.running)):
            print(f"{name} runs {release}", flush=True)
            cluster.replace(name, release)
            check_clients(args.binary, rng.choice(cluster.addresses()), workload)
    workload.finish("pairs", "counts")
    check_totals(PREVIOUS, cluster.addresses()[0], workload)
    workload.report()


def test_a_job_returns_to_the_previous_plan_version(binary, directory, cleanup):
    cluster = MixedCluster(directory, cleanup, job_managers=1, task_managers=1, slots=3)
    workload = Workload(directory, cleanup)
    [address] = cluster.addresses()
    job = cluster.submit(workload.script(PAIRS))
    workload.wait_for_progress("pairs")
    for name in ("jm0", "tm0"):
        cluster.replace(name, binary)
    for version in (LATEST_PLAN_VERSION, PREVIOUS_PLAN_VERSION):
        cluster.wait_running(job)
        options = ["--savepoint-dir", f"{directory}/savepoints", "--set", f"table.plan.version={version}"]
        command(binary, address, "upgrade", job, "-f", "-", *options, script=workload.script(PAIRS))
        workload.wait_for_progress("pairs")
    cluster.prepare_rollback(binary)
    for name in ("tm0", "jm0"):
        cluster.replace(name, PREVIOUS)
    workload.wait_for_progress("pairs")
    workload.finish("pairs")


@pytest.mark.parametrize("last", ["jm1", "tm0"])
def test_a_new_job_gets_the_plan_version_of_the_oldest_process(binary, directory, cleanup, last):
    cluster = MixedCluster(directory, cleanup, job_managers=2, task_managers=1, slots=6)
    workload = Workload(directory, cleanup)
    cluster.replace("jm0", binary)
    # Restarting the other JobManager makes jm0 the leader.
    for name in ("jm1", "tm0"):
        cluster.replace(name, PREVIOUS if name == last else binary)
    old = cluster.submit(workload.script(PAIRS))
    workload.wait_for_progress("pairs")
    cluster.wait_for_format(has_shared_files=False)
    cluster.replace(last, binary)
    cluster.wait_for_format(has_shared_files=True)
    new = cluster.submit(workload.script(COUNTS))
    versions = [cluster.wait_running(job)[0]["plan"]["version"] for job in (old, new)]
    check(versions == [PREVIOUS_PLAN_VERSION, LATEST_PLAN_VERSION], f"the jobs have the plan versions {versions}")
    workload.finish("pairs", "counts")


def test_a_job_of_a_newer_plan_version(binary, directory, cleanup):
    """It runs only on this build. The previous release cannot plan it, and loses none of its state."""
    cluster = MixedCluster(directory, cleanup, job_managers=1, task_managers=2, slots=3)
    cluster.replace("jm0", binary)
    workload = Workload(directory, cleanup)
    job = cluster.submit(workload.script("SET 'restart-strategy.type' = 'none'", f"SET 'table.plan.version' = '{LATEST_PLAN_VERSION}'", PAIRS))
    until("the reason for waiting", lambda: "cannot run this job" in str(cluster.job(job)["problems"]))
    cluster.replace("tm0", binary)
    workload.wait_for_progress("pairs")
    workers = {subtask["taskmanager"][:3] for vertex in cluster.job(job)["vertices"] for subtask in vertex["subtasks"]}
    check(workers == {"tm0"}, f"the job runs on {workers}")

    cluster.replace("jm0", PREVIOUS)
    cluster.kill("tm0")
    cluster.start("tm0")
    until("the planner's error", lambda: "table.plan.version" in str(cluster.job(job)["problems"]))
    for name in ("jm0", "tm0", "tm1"):
        cluster.replace(name, binary)
    workload.wait_for_progress("pairs")
    workload.finish("pairs")


def test_a_job_that_started_after_the_upgrade_waits_during_a_rollback(binary, directory, cleanup):
    """Only the spec's details hold its plan version, and the previous release must not plan it at an older one."""
    cluster = MixedCluster(directory, cleanup, job_managers=1, task_managers=1, slots=3)
    for name in ("jm0", "tm0"):
        cluster.replace(name, binary)
    workload = Workload(directory, cleanup)
    job = cluster.submit(workload.script(PAIRS))
    workload.wait_for_progress("pairs")

    cluster.prepare_rollback(binary)
    for name in ("tm0", "jm0"):
        cluster.replace(name, PREVIOUS)
    until("the planner's error", lambda: f"it has plan version {LATEST_PLAN_VERSION}" in str(cluster.job(job)["problems"]))
    for name in ("jm0", "tm0"):
        cluster.replace(name, binary)
    workload.wait_for_progress("pairs")
    workload.finish("pairs")
