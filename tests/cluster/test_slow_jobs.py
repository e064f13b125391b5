"""Jobs with a slow operator and a backlog keep committing exact rows, and the cluster names that operator.

Progress is bounded in rows per checkpoint, which a busy machine barely changes. `benches/suite` measures the times.
"""

import subprocess
from pathlib import Path

import pytest

from harness.checks import until
from harness.jobs.slow_jobs import JOBS, PARALLELISM, ROWS, Workload, run_on_cluster

# One batch. A barrier that waited for whole batches would commit at least this many rows.
MAX_ROWS_PER_CHECKPOINT = 8192
AUTOSCALER = [
    "job.autoscaler.enabled=true",
    "job.autoscaler.metrics.window=8 s",
    "job.autoscaler.stabilization.interval=3 s",
    "jobmanager.adaptive-scheduler.executing.cooldown-after-rescaling=1 s",
]
SLOW_OPERATORS = {"jdbc-lookup": "LookupJoin", "jdbc-sink": "slow_table"}


def jobs(in_short_round=""):
    def marks(job):
        return [pytest.mark.nightly] * (job.name != in_short_round) + [pytest.mark.needs("postgres")] * job.needs_database

    return pytest.mark.parametrize("workload", [pytest.param(job, id=job.name, marks=marks(job)) for job in JOBS], indirect=True)


@pytest.fixture
def workload(request, directory):
    return Workload(request.param, Path(directory), request.getfixturevalue("postgres") if request.param.needs_database else None)


def expect_commits(job, when):
    before = len(job.workload.committed())
    print(f"{when}: checkpoints take {job.median_checkpoint_s(2):.1f} s")
    added = until(f"commits {when}", lambda: len(job.workload.committed()) - before)
    assert added < 2 * MAX_ROWS_PER_CHECKPOINT, when
    assert before + added < ROWS, "the backlog has run out"


def expect_unaligned_checkpoints(job):
    config = job.request("/checkpoints/config")
    assert (config["unaligned_checkpoints"], config["aligned_checkpoint_timeout"]) == (True, 500)
    latest = job.request("/checkpoints")["latest"]["completed"]
    assert latest["checkpoint_type"] == "UNALIGNED_CHECKPOINT"
    tasks = job.request(f"/checkpoints/details/{latest['id']}")["tasks"]
    assert sum(task["persisted_data"] for task in tasks.values()) == latest["persisted_data"] > 0


@jobs(in_short_round="join")
def test_rows_are_exact_through_a_rescale_a_drain_and_a_kill(binary, workload):
    with run_on_cluster(binary, workload) as job:
        expect_commits(job, "at the start")
        expect_unaligned_checkpoints(job)
        print(f"the rescale takes {job.rescale(PARALLELISM + 1):.1f} s")
        expect_commits(job, "after the rescale")
        print(f"the drain takes {job.drain():.1f} s")
        expect_commits(job, "after the drain")
        assert job.cluster.job(job.id)["restarts"] == 0

        host = min(job.hosts())
        job.cluster.kill(host)
        job.cluster.start(host)
        until("the restart", lambda: (job.cluster.job(job.id) or {}).get("restarts"))
        expect_commits(job, "after the kill")
        assert job.final_rows() == list(range(ROWS))


@jobs()
def test_autoscaler_names_the_slow_operator_and_scales_it_twice(binary, workload):
    """The second step shows that the first one was judged effective."""
    with run_on_cluster(binary, workload, *AUTOSCALER, "job.autoscaler.vertex.max-parallelism=6") as job:

        def reasons():
            events = job.cluster.ask("/v1/streamkeeper/events?limit=1000", timeout=30)["events"]
            return [f"{event['kind']}: {event['reason']}" for event in events if event.get("reason")]

        try:
            until("two scale-ups", lambda: job.runs_at(5) or job.runs_at(6), 90)
        finally:
            print(*reasons(), sep="\n")
        decisions = "\n".join(reasons())
        assert f"mostly in {SLOW_OPERATORS.get(workload.job.name, 'slow()')}" in decisions
        assert not [text for text in ("a task has been", "without taking a record", "only from") if text in decisions]
        assert job.final_rows() == list(range(ROWS))


@pytest.mark.nightly
def test_upgrade_leaves_no_rows_in_flight(binary, directory):
    """The new version has no operator that could restore them."""
    workload = Workload(JOBS[0], Path(directory), None)
    with run_on_cluster(binary, workload, f"execution.checkpointing.savepoint-dir={directory}/savepoints") as job:
        expect_commits(job, "at the start")
        script = Path(directory, "upgraded.sql")
        script.write_text(workload.script().replace("slow(n)", "n"))
        subprocess.run([binary, "upgrade", job.id, "-f", script, "-m", f"127.0.0.1:{job.cluster.rest['jm0']}"], check=True, timeout=400)
        assert job.final_rows() == list(range(ROWS))
