"""Draining, shutdown, load balancing, the blocklist, zones and local recovery, on a cluster of real processes."""

import glob
import json
import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from harness.checks import until
from processes import Cluster

PLACEMENT = "/v1/streamkeeper/taskmanagers"

# With the restart strategy `none`, any step that counts as a failure ends this job.
NUMBERED = """SET 'execution.checkpointing.interval' = '{interval}';
SET 'restart-strategy.type' = '{strategy}';
CREATE TEMPORARY TABLE numbers (n INT) WITH ('connector' = 'filesystem', 'path' = '{directory}/in', 'format' = 'csv',
  'source.monitor-interval' = '100 ms');
CREATE TEMPORARY TABLE firsts (n INT) WITH ('connector' = 'filesystem', 'path' = '{directory}/out', 'format' = 'csv');
CREATE TEMPORARY TABLE echo (n INT) WITH ('connector' = 'print', 'print-identifier' = 'echo');
EXECUTE STATEMENT SET BEGIN
  INSERT INTO firsts SELECT n FROM (
    SELECT n, ROW_NUMBER() OVER (PARTITION BY n ORDER BY PROCTIME()) AS place FROM numbers) WHERE place = 1;
  INSERT INTO echo SELECT n FROM numbers;
END;"""

COUNTS = """SET 'execution.checkpointing.interval' = '500 ms';
CREATE TEMPORARY TABLE keys (k BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '{rate}',
  'fields.k.min' = '0', 'fields.k.max' = '99');
CREATE TEMPORARY TABLE counts (k BIGINT, n BIGINT) WITH ('connector' = 'blackhole');
INSERT INTO counts SELECT k, COUNT(*) FROM keys GROUP BY k;"""


class Fleet(Cluster):  # type: ignore[misc]
    """A cluster whose processes may have keys of their own."""

    own_keys: dict[str, list[str]]

    def keys_of(self, name: str) -> list[str]:
        return [*super().keys_of(name), *(part for key in self.own_keys.get(name, []) for part in ("--set", key))]

    def command(self, *words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([self.binary, *words, *self.keys_of("tm0")], capture_output=True, text=True, timeout=120, check=False)

    def succeed(self, *words: str) -> str:
        done = self.command(*words)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def states(self) -> dict[str, str]:
        return {one["resource_id"]: one["state"] for one in (self.ask(PLACEMENT) or {}).get("taskmanagers", [])}

    def hosts(self, job: str) -> set[str]:
        """The TaskManagers of a job, once all its tasks run."""
        shown, _ = self.wait_running(job)
        return {task["taskmanager"].rsplit("-", 1)[0] for vertex in shown["vertices"] for task in vertex["subtasks"]}

    def terminate(self, name: str) -> None:
        self.running[name].terminate()
        assert self.running[name].wait(60) == 0
        assert "before all jobs have moved" not in self.log(name)

    def log(self, name: str) -> str:
        return Path(f"{self.directory}/logs/{name}.log").read_text()

    def reasons(self, kind: str) -> str:
        events = (self.ask("/v1/streamkeeper/events?limit=1000", timeout=10) or {}).get("events", [])
        return "\n".join(event.get("reason", "") for event in events if event["kind"] == kind)


StartFleet = Callable[..., Fleet]


@pytest.fixture
def start(binary: str, directory: str) -> Iterator[StartFleet]:
    with ExitStack() as stack:

        def start(own_keys: dict[str, list[str]] | None = None, **options: Any) -> Fleet:
            keys = ["taskmanager.drain.timeout=50 s", f"io.tmp.dirs={directory}/tmp", *options.pop("keys", [])]
            fleet = Fleet(binary, f"keeper:{binary}", directory, session_ms=10_000, keys=keys, **{"job_managers": 1, **options})
            fleet.own_keys = own_keys or {}
            stack.callback(fleet.stop_all)
            fleet.start_all()
            until("all TaskManagers have registered", lambda: len(fleet.states()) == len(fleet.workers))
            return fleet

        yield start


class Numbers:
    """A deduplicating job with an exactly-once sink. Each input file repeats the numbers of the one before it."""

    def __init__(self, fleet: Fleet, parallelism: int, interval: str = "300 ms", strategy: str = "none") -> None:
        self.fleet, self.files = fleet, 0
        os.makedirs(f"{fleet.directory}/in")
        sql = NUMBERED.format(directory=fleet.directory, interval=interval, strategy=strategy)
        self.job: str = fleet.submit(sql, "-p", str(parallelism))
        fleet.wait_running(self.job)

    def feed(self) -> None:
        """Adds a file, and waits until the job has read it."""
        hidden = Path(f"{self.fleet.directory}/in/.next")
        hidden.write_text("".join(f"{n}\n" for n in range(self.files * 100, self.files * 100 + 200)))
        self.files += 1
        hidden.rename(hidden.with_name(f"{self.files}.csv"))
        until("the job has read the file", lambda: self.echoed() >= 200 * self.files)

    def echoed(self) -> int:
        """The rows of the print sink, which shows every repetition."""
        return sum(line.startswith("echo") for name in self.fleet.workers for line in self.fleet.log(name).splitlines())

    def check_exactly_once(self) -> None:
        self.fleet.succeed("checkpoint", self.job)
        expected = list(range(100 * self.files + 100))

        def committed() -> list[int]:
            return sorted(int(line) for path in glob.glob(f"{self.fleet.directory}/out/part-*") for line in Path(path).read_text().split())

        until("all rows are committed", lambda: len(committed()) >= len(expected))
        assert committed() == expected

    def check_undisturbed(self) -> None:
        self.check_exactly_once()
        assert (self.fleet.job(self.job)["restarts"], self.echoed()) == (0, 200 * self.files)


def test_draining_each_host_in_turn_restarts_nothing(start: StartFleet) -> None:
    fleet = start(job_managers=2)
    numbers = Numbers(fleet, 3, interval="1 h")
    for name in fleet.workers:
        numbers.feed()
        assert "is drained" in fleet.succeed("drain", name)
        assert name not in fleet.hosts(numbers.job)
        if name == "tm1":
            fleet.kill(fleet.leading()[0])
            fleet.terminate(name)
            fleet.start(name)
            until("the drain outlives both processes", lambda: fleet.states() == {"tm0": "ACTIVE", "tm1": "DRAINED", "tm2": "ACTIVE"})
            assert "DRAINED" in fleet.succeed("drain")
        fleet.succeed("undrain", name)
    numbers.feed()
    numbers.check_undisturbed()
    unknown = fleet.command("drain", "tm9")
    assert unknown.returncode == 2 and "tm9 not found" in unknown.stderr and "tm0-" in unknown.stderr


def test_without_room_a_drain_waits_and_a_shutdown_suspends(start: StartFleet) -> None:
    fleet = start(task_managers=2)
    numbers = Numbers(fleet, 4, interval="1 h")
    numbers.feed()
    waits = fleet.command("drain", "tm0", "--timeout", "1 s")
    assert waits.returncode == 1 and "needs 4 slots, and the other TaskManagers have 2" in waits.stderr
    numbers.feed()
    fleet.succeed("drain", "tm0", "--force")
    assert "waiting for slots" in fleet.job(numbers.job)["problems"][0]
    fleet.succeed("undrain", "tm0")
    for name in fleet.workers:
        numbers.feed()
        fleet.terminate(name)
        fleet.start(name)
    numbers.feed()
    numbers.check_undisturbed()


@pytest.mark.nightly  # It needs CPU to spare, because it is the measured use that counts.
def test_busy_jobs_swap_places_with_idle_ones(start: StartFleet) -> None:
    fleet = start(task_managers=2, keys=["jobmanager.adaptive-scheduler.executing.resource-stabilization-timeout=1 s"])
    fleet.succeed("drain", "tm0")
    idle = [fleet.submit(COUNTS.format(rate=10), "-p", "1") for _ in range(2)]
    assert [fleet.hosts(job) for job in idle] == [{"tm1"}] * 2
    # These wait for slots, so that both start on the other TaskManager before the idle ones can spread.
    busy = [fleet.submit(COUNTS.format(rate=10**9), "-p", "1") for _ in range(2)]
    fleet.succeed("undrain", "tm0")
    until("the swap", lambda: fleet.hosts(busy[0]) != fleet.hosts(busy[1]) and fleet.hosts(idle[0]) != fleet.hosts(idle[1]))
    assert "the swap lowers the peak" in fleet.reasons("assignment-changed")
    assert [fleet.job(job)["restarts"] for job in idle + busy] == [0] * 4


@pytest.mark.nightly  # As above.
def test_a_job_starts_on_one_host_and_spreads_only_under_load(start: StartFleet) -> None:
    keys = ["taskmanager.load-balance.mode=NONE", "jobmanager.adaptive-scheduler.executing.resource-stabilization-timeout=1 s"]
    fleet = start(task_managers=2, slots=4, keys=keys)
    idle = fleet.submit(COUNTS.format(rate=10), "-p", "2")
    assert len(fleet.hosts(idle)) == 1
    busy = fleet.submit(COUNTS.format(rate=10**9), "-p", "2")
    until("the busy job has spread", lambda: len(fleet.hosts(busy)) == 2, 120)
    assert len(fleet.hosts(idle)) == 1
    assert fleet.job(busy)["restarts"] == 0


def test_a_job_leaves_a_host_that_cannot_write_checkpoints(start: StartFleet, directory: str) -> None:
    fleet = start(task_managers=2, keys=["streamkeeper.blocklist.max-failures=2"])
    numbers = Numbers(fleet, 2, interval="1 h", strategy="exponential-delay")
    numbers.feed()
    # A directory in the way of its state file fails the snapshots of one TaskManager.
    broken = next(one["id"] for one in fleet.ask(PLACEMENT)["taskmanagers"] if one["resource_id"] == "tm0")
    (chain,) = glob.glob(f"{directory}/checkpoints/{numbers.job}*")
    for checkpoint in range(1, 20):
        os.makedirs(f"{chain}/chk-{checkpoint}/state-{broken}/obstacle")
    until("a checkpoint succeeds", lambda: fleet.hosts(numbers.job) and fleet.command("checkpoint", numbers.job).returncode == 0)
    assert fleet.hosts(numbers.job) == {"tm1"}
    assert f"TaskManager {broken} is blocked for this job" in fleet.reasons("job-warning")
    assert f"blocked for job {numbers.job}" in fleet.succeed("drain")
    numbers.check_exactly_once()


def test_a_job_stays_in_one_zone_and_doctor_warns(start: StartFleet) -> None:
    zones = {"jm0": "a", "jm1": "a", "tm0": "a", "tm1": "b", "tm2": "a"}
    fleet = start({name: [f"streamkeeper.zone={zone}"] for name, zone in zones.items()}, job_managers=2)
    assert fleet.hosts(fleet.submit(COUNTS.format(rate=1), "-p", "3")) == {"tm0", "tm2"}
    findings = json.loads(fleet.command("doctor", "--json").stdout)["findings"]
    assert [finding["seen"] for finding in findings if finding["check"] == "zones"] == ["all 2 JobManagers are in zone `a`"]


def test_a_restarted_process_restores_from_its_verified_local_copy(start: StartFleet, directory: str) -> None:
    fleet = start(task_managers=1, keys=["execution.state-recovery.from-local=true"])
    numbers = Numbers(fleet, 2, interval="1 h")

    def copies() -> list[str]:
        return glob.glob(f"{directory}/tmp/streamkeeper-state-tm0-*/*/*")

    for is_corrupt, message in [(False, "from its local copy"), (True, "is incomplete or corrupt")]:
        numbers.feed()
        fleet.terminate("tm0")
        for path in copies() if is_corrupt else []:
            Path(path).write_bytes(bytes(byte ^ 1 for byte in Path(path).read_bytes()))
        fleet.start("tm0")
        numbers.feed()
        assert message in fleet.log("tm0")
    numbers.check_undisturbed()
    assert copies()
    fleet.succeed("cancel", numbers.job)
    until("the copies are deleted", lambda: not copies())
