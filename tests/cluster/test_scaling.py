"""The adaptive scheduler and the autoscaler change a job's parallelism, and its results stay exact.

The bottleneck of each job is a wait rather than computation, so the tests do not depend on spare CPU.
"""

import contextlib
import http.server
import itertools
import json
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from harness.checks import until
from processes import Cluster

if TYPE_CHECKING:
    from harness.servers.kafka import Broker

KEYS = 97
ADAPTIVE = "jobmanager.adaptive-scheduler"
FAST_SCHEDULER = [
    f"{ADAPTIVE}.submission.resource-stabilization-timeout=500 ms",
    f"{ADAPTIVE}.executing.resource-stabilization-timeout=1 s",
    f"{ADAPTIVE}.executing.cooldown-after-rescaling=1 s",
    "execution.checkpointing.interval=1 s",
]

# Numbers each key's rows. The output shows a lost or repeated row, and lost state.
NUMBERED = """
CREATE TEMPORARY TABLE numbered (id BIGINT, n BIGINT) WITH ('connector' = 'filesystem', 'path' = '{out}', 'format' = 'csv',
  'sink.rolling-policy.rollover-interval' = '1 s');
INSERT INTO numbered SELECT id, COUNT(*) OVER (PARTITION BY k ORDER BY t) FROM (SELECT id, MOD(id, {keys}) AS k, t FROM {rows});
"""
GENERATED = """CREATE TEMPORARY TABLE ids (id BIGINT, t AS PROCTIME()) WITH ('connector' = 'datagen', 'rows-per-second' = '100',
  'fields.id.kind' = 'sequence', 'fields.id.start' = '0', 'fields.id.end' = '999999999');"""
ENDLESS = """CREATE TEMPORARY TABLE s (k BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '20');
CREATE TEMPORARY TABLE o (k BIGINT, n BIGINT) WITH ('connector' = 'blackhole');
INSERT INTO o SELECT k, COUNT(*) FROM s GROUP BY k;"""
SLOW_ROWS = "ML_PREDICT(TABLE {table}, MODEL slow, DESCRIPTOR(text), MAP['max-concurrent-operations', '1'])"

Json = dict[str, Any]


def start(binary: str, directory: str, cleanup: contextlib.ExitStack, keys: list[str], **sizes: int) -> Cluster:
    cluster = Cluster(binary, f"keeper:{binary}", directory, session_ms=10_000, keys=FAST_SCHEDULER + keys, **sizes)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()
    return cluster


def command(cluster: Cluster, *words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([cluster.binary, *words, *cluster.keys_of("tm0")], check=False, capture_output=True, text=True, timeout=120)


def wait_for_parallelism(cluster: Cluster, job: str, parallelism: int) -> Json:
    def running() -> Json | None:
        shown: Json = cluster.wait_running(job)[0]
        return shown if shown["parallelism"] == parallelism else None

    found: Json = poll(f"parallelism {parallelism}", running)
    return found


def poll(what: str, condition: Callable[[], Any], seconds: float = 60) -> Any:
    """Waits for a condition that is too expensive to check in a tight loop."""
    def paced() -> Any:
        return condition() or time.sleep(0.2)

    return until(what, paced, seconds)


def events(cluster: Cluster, job: str, **fields: str) -> list[Json]:
    listed = cluster.ask(f"/v1/streamkeeper/events?job={job}&limit=1000", timeout=20)["events"]
    return [event for event in sorted(listed, key=lambda event: event["time_ms"]) if fields.items() <= event.items()]


def scaling(cluster: Cluster) -> Json:
    shown: Json = poll("the scaling state", lambda: cluster.ask("/v1/streamkeeper/scaling"))
    return shown


def committed(out: Path) -> list[tuple[int, int]]:
    lines = (line.split(",") for path in out.glob("part-*") for line in path.read_text().splitlines())
    return [(int(row_id), int(number)) for row_id, number in lines]


def assert_exact(rows: list[tuple[int, int]]) -> None:
    assert len({row_id for row_id, _ in rows}) == len(rows), "a row is repeated"
    for key in range(KEYS):
        numbers = sorted(number for row_id, number in rows if row_id % KEYS == key)
        assert numbers == list(range(1, len(numbers) + 1)), f"the state of key {key} is wrong"


def test_a_job_runs_on_the_slots_that_exist_and_grows_back(binary: str, directory: str, cleanup: contextlib.ExitStack) -> None:
    cluster = start(binary, directory, cleanup, ["jobmanager.scheduler=adaptive"], job_managers=2, task_managers=2, slots=2)
    out = Path(directory, "out")
    job = cluster.submit(GENERATED + NUMBERED.format(out=out, rows="ids", keys=KEYS), "-p", "5")
    assert "instead of 5" in poll("a problem", lambda: wait_for_parallelism(cluster, job, 4)["problems"])[0]
    poll("output", lambda: committed(out))
    cluster.kill("tm1")
    wait_for_parallelism(cluster, job, 2)
    assert scaling(cluster)["slots_wanted"] == 5
    assert "2 of the 5 slots" in events(cluster, job, kind="job-rescaled")[-1]["reason"]

    # A new leader knows the upper bound, although the assignment has another parallelism.
    cluster.kill(cluster.leading()[0])
    cluster.start("tm1")
    wait_for_parallelism(cluster, job, 4)

    # The highest of the vertices' bounds apply, and the bounds are returned as they were sent.
    path = f"/jobs/{job}/resource-requirements"
    bounds = {vertex: {"parallelism": {"lowerBound": 1 + 2 * n, "upperBound": 2 + n}} for n, vertex in enumerate(cluster.ask(path))}
    assert cluster.ask(path, "PUT", bounds, timeout=20) == {}
    wait_for_parallelism(cluster, job, 3)
    assert cluster.ask(path) == bounds
    cluster.kill("tm1")
    poll("the job waits below its lower bound", lambda: "waiting for slots" in "".join(cluster.job(job)["problems"]))
    time.sleep(1.5)
    assert cluster.job(job)["parallelism"] == 3
    assert command(cluster, "rescale", job, "-p", "2").returncode == 0
    before = len(committed(out))
    poll("more output", lambda: len(committed(out)) > before)
    assert command(cluster, "stop", job, "--savepoint-path", f"{directory}/savepoints").returncode == 0
    rows = committed(out)
    assert_exact(rows)
    # Each of the generator's splits has every fourth id, and is read without a gap.
    for split in range(4):
        ids = sorted(row_id for row_id, _ in rows if row_id % 4 == split)
        assert ids == list(range(split, split + 4 * len(ids), 4))


def test_reactive_jobs_share_the_spare_slots(binary: str, directory: str, cleanup: contextlib.ExitStack) -> None:
    cluster = start(binary, directory, cleanup, [], job_managers=1, task_managers=1, slots=6)
    first = cluster.submit(ENDLESS, "--set", "scheduler-mode=reactive")
    wait_for_parallelism(cluster, first, 6)
    fixed = cluster.submit(ENDLESS, "-p", "2")
    wait_for_parallelism(cluster, fixed, 2)
    second = cluster.submit(ENDLESS, "--set", "scheduler-mode=reactive")
    for job in (second, first):
        wait_for_parallelism(cluster, job, 2)
    assert command(cluster, "cancel", fixed).returncode == 0
    for job in (second, first):
        assert wait_for_parallelism(cluster, job, 3)["restarts"] == 0


def test_the_maximum_parallelism_is_derived_once(binary: str, directory: str, cleanup: contextlib.ExitStack) -> None:
    cluster = start(binary, directory, cleanup, ["jobmanager.scheduler=adaptive"], job_managers=1, task_managers=1, slots=2)

    def key_groups(job: str) -> int:
        cluster.wait_running(job)
        return int(cluster.ask(f"/jobs/{job}")["vertices"][0]["maxParallelism"])

    def stop(job: str) -> str:
        stopped = command(cluster, "stop", job, "--savepoint-path", f"{directory}/{job}")
        assert stopped.returncode == 0, stopped.stderr
        return str(next(Path(directory, job).iterdir()))

    wide = cluster.submit(ENDLESS, "-p", "130")
    assert key_groups(wide) == 256
    upgraded = command(cluster, "upgrade", wide, "-e", ENDLESS.replace("'20'", "'30'"), "--savepoint-dir", f"{directory}/upgrades")
    assert upgraded.returncode == 0, upgraded.stderr
    restored = cluster.submit(ENDLESS, "-p", "1", "--from-savepoint", stop(wide))
    assert key_groups(restored) == 256
    stop(restored)
    restored = cluster.submit(ENDLESS, "-p", "100", "--from-savepoint", stop(cluster.wait_running(cluster.submit(ENDLESS))[0]["jobid"]))
    assert key_groups(restored) == 128


def autoscaler(**settings: object) -> list[str]:
    return ["job.autoscaler.enabled=true"] + [f"job.autoscaler.{key}={value}" for key, value in settings.items()]


class SlowModel(http.server.BaseHTTPRequestHandler):
    """A model server that takes a while for each row. The model's name is that time in seconds."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self) -> None:
        # A task that ends resets its connection.
        with contextlib.suppress(ConnectionError):
            super().handle()

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        time.sleep(float(request["model"]))
        body = b'{"choices": [{"message": {"content": "ok"}}]}'
        self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))


def slow_model(cleanup: contextlib.ExitStack, seconds: float) -> str:
    """Starts the server, and returns the statement that declares its model."""
    server = cleanup.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", 0), SlowModel))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    cleanup.callback(server.shutdown)
    return f"""CREATE MODEL slow INPUT (text STRING) OUTPUT (reply STRING) WITH ('provider' = 'openai', 'api-key' = 'none',
        'model' = '{seconds}', 'endpoint' = 'http://127.0.0.1:{server.server_port}/v1/chat/completions');"""


@pytest.mark.nightly
def test_a_hot_key_is_reported_instead_of_scaled(binary: str, directory: str, cleanup: contextlib.ExitStack) -> None:
    keys = autoscaler(**{"metrics.window": "8 s", "stabilization.interval": "20 s"})
    cluster = start(binary, directory, cleanup, keys, job_managers=1, task_managers=1, slots=6)
    job = cluster.submit(slow_model(cleanup, 0.01) + f"""
        CREATE TEMPORARY TABLE s (k BIGINT, t AS PROCTIME()) WITH ('connector' = 'datagen', 'rows-per-second' = '120',
          'open-loop' = 'true', 'fields.k.min' = '7', 'fields.k.max' = '7');
        CREATE TEMPORARY TABLE o (reply STRING) WITH ('connector' = 'blackhole');
        CREATE TEMPORARY VIEW counts AS SELECT CAST(COUNT(*) OVER (PARTITION BY k ORDER BY t) AS STRING) AS text FROM s;
        INSERT INTO o SELECT reply FROM {SLOW_ROWS.format(table="counts")};""", "-p", "2")
    first = poll("a decision", lambda: events(cluster, job, actor="autoscaler"), 90)[0]
    assert first["subject"] == "not scaled up" and "hot key" in first["reason"], first
    assert cluster.job(job)["parallelism"] == 2


@pytest.mark.nightly
@pytest.mark.needs("kafka")
def test_the_autoscaler_follows_five_times_the_input(binary: str, directory: str, cleanup: contextlib.ExitStack, kafka: Broker) -> None:
    base_rate, partitions = 2, 12
    keys = autoscaler(**{"metrics.window": "12 s", "stabilization.interval": "5 s", "catch-up.duration": "30 s", "restart.time": "1 s",
                         "scale-down.interval": "10 s", "backlog-processing.lag-threshold": "3 s"})
    cluster = start(binary, directory, cleanup, keys, job_managers=1, task_managers=2, slots=6)
    kafka.create("ids", partitions=partitions)
    out, rate, written, is_over = Path(directory, "out"), base_rate, 0, threading.Event()

    def produce() -> None:
        nonlocal written
        producer, due, last = kafka.producer(**{"enable.idempotence": True, "linger.ms": 100}), 0.0, time.monotonic()
        while not is_over.wait(0.1):
            now = time.monotonic()
            due, last = due + (now - last) * rate, now
            while written < due:
                producer.produce("ids", json.dumps({"id": written, "text": str(written)}), partition=written % partitions)
                written += 1
        producer.flush()

    def backlog_seconds() -> float:
        """How far the source is behind the producer, by the job's own metric."""
        source = cluster.ask(f"/jobs/{job}", timeout=20)["vertices"][0]["id"]
        metrics = cluster.ask(f"/jobs/{job}/vertices/{source}/subtasks/metrics?get=Source__ids%5BSource%5D.pendingRecords", timeout=20)
        return float(metrics[0]["sum"]) / rate if metrics else float("inf")

    job = cluster.submit(slow_model(cleanup, 0.2) + f"""
        CREATE TEMPORARY TABLE ids (id BIGINT, text STRING, t AS PROCTIME()) WITH ('connector' = 'kafka', 'topic' = 'ids',
          'format' = 'json', 'properties.bootstrap.servers' = '{kafka.address}', 'scan.startup.mode' = 'earliest-offset');"""
                         + NUMBERED.format(out=out, rows=SLOW_ROWS.format(table="ids"), keys=KEYS))
    cluster.wait_running(job)
    producer = threading.Thread(target=produce)
    producer.start()
    cleanup.callback(is_over.set)
    time.sleep(20)
    assert events(cluster, job, actor="autoscaler") == []

    rate, began = 5 * base_rate, time.monotonic()
    poll("a scale-up", lambda: events(cluster, job, kind="job-rescaled"), 120)
    scaled_s = time.monotonic() - began
    poll("the backlog is processed", lambda: written - len(committed(out)) < 3 * rate and backlog_seconds() < 1, 300)
    caught_up_s = time.monotonic() - began
    time.sleep(25)
    rate = base_rate
    poll("a scale-down", lambda: cluster.wait_running(job)[0]["parallelism"] <= 2, 180)
    time.sleep(30)
    is_over.set()
    producer.join()
    poll("all rows are committed", lambda: len(committed(out)) >= written)

    rows = committed(out)
    assert sorted(row_id for row_id, _ in rows) == list(range(written))
    assert_exact(rows)
    decisions = events(cluster, job, actor="autoscaler", kind="request")
    steps = [1] + [int(decision["subject"].split()[-1]) for decision in decisions]
    directions = [is_up for is_up, _ in itertools.groupby(a < b for a, b in itertools.pairwise(steps))]
    assert directions == [True, False] and max(steps) >= 3, decisions
    assert cluster.job(job)["restarts"] == 0
    print(f"parallelism {steps}; rescaled after {scaled_s:.0f} s, caught up after {caught_up_s:.0f} s; {written} exact rows")
    print("\n".join(f"{decision['subject']}: {decision['reason']}" for decision in decisions))
