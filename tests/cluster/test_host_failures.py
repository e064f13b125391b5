"""A three-host cluster (`standalone --hosts`) loses one host after another while jobs write files.

The hosts are network namespaces that share a disk. After each kill or partition, the other two must elect a keeper leader and
a JobManager leader, and jobs without tasks on the lost host must not restart. The output must equal an undisturbed run's.
"""

import collections
import json
import random
import shutil
import subprocess
import sys
import tempfile
import time
from types import SimpleNamespace

import pytest

from harness.checks import fail
from harness.clusters.three_hosts import HostCluster
from harness.jobs import flights

ENDED = ("FINISHED", "FAILED", "CANCELED")
KEYS = [
    "high-availability.zookeeper.client.session-timeout=4 s",
    "security.trusted-network=true",
    "heartbeat.interval=500 ms",
    "heartbeat.timeout=3 s",
    "jobmanager.adaptive-scheduler.executing.resource-stabilization-timeout=1 h",
]


def tasks(shown: dict) -> list[tuple[str, int]]:
    """Each task's TaskManager and attempt."""
    return [(str(s["taskmanager"]), s["attempt"]) for vertex in shown["vertices"] for s in vertex["subtasks"]]


def completed(cluster: HostCluster, jobs: list[str]) -> dict[str, int]:
    """How many checkpoints each job has completed; those that have ended count as done."""
    counts = {}
    for job in jobs:
        shown = cluster.job(job)
        if shown and shown["state"] in ("FAILED", "CANCELED"):
            fail(f"job {job} is {shown['state']}: {shown.get('error')}; logs are in {cluster.directory}")
        if shown:
            counts[job] = sys.maxsize if shown["state"] == "FINISHED" else shown["checkpoints"]["last_id"] or 0
    return counts


def progress(cluster: HostCluster, jobs: list[str], checkpoints: int) -> None:
    """Waits until each job has completed so many more checkpoints."""
    before = {}
    cluster.until("all jobs are shown", lambda: len(before.update(completed(cluster, jobs)) or before) == len(jobs))

    def all_went_on() -> bool:
        now = completed(cluster, jobs)
        return len(now) == len(jobs) and all(now[job] == sys.maxsize or now[job] >= before[job] + checkpoints for job in jobs)
    cluster.until(f"{checkpoints} more checkpoints of each job", all_went_on, 120)


def strike(cluster: HostCluster, jobs: list[str], rng: random.Random) -> tuple[str, float, float]:
    """One fault: its kind, and after how long a keeper and a JobManager led on the other hosts."""
    name = rng.choice(cluster.names)
    others = cluster.peers(name)
    spared = {}
    for job in jobs:
        shown = cluster.job(job)
        if shown and shown["state"] == "RUNNING" and not any(worker.startswith(f"{name}-") for worker, _ in tasks(shown)):
            spared[job] = tasks(shown)
    kind = rng.choices(["death", "cut"], [2, 1])[0]
    if kind == "death":
        cluster.kill(name)
    else:
        cluster.net.isolate(name)
    began = time.monotonic()
    cluster.until("a leading keeper", lambda: any(cluster.keeper_leads(other) for other in others))
    keeper = time.monotonic() - began
    cluster.until("a leading JobManager", lambda: any(cluster.job_manager_leads(other) for other in others))
    job_manager = time.monotonic() - began
    time.sleep(rng.uniform(0, 3))
    for job, before in spared.items():
        now = []

        def is_shown(job: str = job, now: list = now) -> bool:
            """A new leader shows a job's tasks when it has heard of them."""
            told = [shown for other in others if (shown := cluster.ask(other, f"/v1/streamkeeper/jobs/{job}"))]
            now[:] = [shown for shown in told if shown["state"] in ENDED or tasks(shown)]
            return bool(now)

        cluster.until("the tasks of all jobs", is_shown)
        if now[0]["state"] not in ENDED and tasks(now[0]) != before:
            fail(f"the {kind} of {name} has restarted tasks elsewhere: {before}, {tasks(now[0])}; logs are in {cluster.directory}")
    if kind == "death":
        cluster.start(name)
    else:
        cluster.net.rejoin(name)
    print(f"{time.strftime('%H:%M:%S')} {kind} of {name}: keeper {keeper:.2f} s, JobManager {job_manager:.2f} s, {len(spared)} jobs spared", flush=True)
    return kind, keeper, job_manager


def run(args: SimpleNamespace, expected: list[str], wanted: int, round_number: int, took: dict) -> int:
    """Jobs, and faults until they end. Returns how many there were."""
    rng = random.Random(args.seed * 1000 + round_number)
    directory = tempfile.mkdtemp(prefix="three-hosts-")
    cluster = HostCluster(args.binary, directory, [*KEYS, f"taskmanager.numberOfTaskSlots={args.jobs}"])
    done = 0
    try:
        for name in rng.sample(cluster.names, 3):
            cluster.start(name)
        cluster.until("a leading JobManager", lambda: any(map(cluster.job_manager_leads, cluster.names)))
        jobs = []
        for number in range(args.jobs):
            sql = flights.SQL.format(interval="300ms", pace=f", 'source.max-rows-per-second' = '{args.rate}'", out=f"{directory}/out{number}")
            where = ["-m", f"{cluster.net.address(cluster.names[number % 3])}:8081"]
            submitted = subprocess.run([cluster.binary, "run", "-f", "-", "--detached", "--json", "-p", "1", *where],
                                       input=sql.encode(), capture_output=True, timeout=60, check=False)
            if submitted.returncode != 0:
                fail(f"run: {submitted.stderr.decode()}")
            jobs.append(json.loads(submitted.stdout)["jobid"])
        progress(cluster, jobs, 2)
        while done < wanted and any(count != sys.maxsize for count in completed(cluster, jobs).values()):
            kind, *times = strike(cluster, jobs, rng)
            took[kind].append(times)
            done += 1
            progress(cluster, jobs, 2)
        cluster.until("the end of all jobs", lambda: set(completed(cluster, jobs).values()) == {sys.maxsize}, 900)
        for number in range(args.jobs):
            flights.compare(f"{directory}/out{number}", expected, f"seed {args.seed}, round {round_number}, job {number}")
    except BaseException:
        print(f"seed {args.seed}, round {round_number}: logs and output are in {directory}", file=sys.stderr)
        raise
    finally:
        cluster.stop()
    shutil.rmtree(directory)
    return done


@pytest.mark.netns
def test_jobs_survive_the_loss_of_a_host(parameters):
    args = parameters(faults=(2, 100), jobs=(2, 3), rate=(1500, 700))
    expected = flights.undisturbed(args.binary)
    print(f"undisturbed: {len(expected)} rows", flush=True)
    took: dict[str, list] = collections.defaultdict(list)
    done = round_number = 0
    while done < args.faults:
        done += run(args, expected, args.faults - done, round_number, took)
        round_number += 1
        print(f"{done} hosts lost in {round_number} rounds of {args.jobs} jobs, committed rows equal", flush=True)
    for kind, times in sorted(took.items()):
        keepers, job_managers = (sorted(each) for each in zip(*times, strict=True))
        middle = len(times) // 2
        print(f"  {len(times):3}  {kind}: a keeper led after {keepers[middle]:.2f} s, at most {keepers[-1]:.2f} s; "
              f"a JobManager after {job_managers[middle]:.2f} s, at most {job_managers[-1]:.2f} s")
