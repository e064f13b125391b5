"""A command waits for a leader that plans slowly, but not for a frozen one."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from harness.checks import until
from processes import Cluster

pytestmark = [pytest.mark.nightly, pytest.mark.parametrize("receiver", ["leader", "standby"])]

# The JobManagers' interpreter. Its first start takes longer than the timeout of an ordinary request.
SLOW_PYTHON = """#!/bin/sh
if grep -qa jobmanager /proc/$PPID/cmdline && mkdir {directory}/planning 2>/dev/null; then sleep 40; fi
exec {python} "$@"
"""
JOB = """CREATE TEMPORARY FUNCTION twice AS 'shop.twice' LANGUAGE PYTHON;
CREATE TEMPORARY TABLE sink (n BIGINT) WITH ('connector' = 'filesystem', 'path' = '{directory}/out', 'format' = 'csv');
INSERT INTO sink SELECT twice(n) FROM (VALUES (CAST(21 AS BIGINT))) AS t (n);"""


@pytest.fixture
def cluster(binary, directory):
    python = Path(directory, "python")
    python.write_text(SLOW_PYTHON.format(directory=directory, python=sys.executable))
    python.chmod(0o755)
    Path(directory, "laptop").mkdir()
    Path(directory, "laptop/shop.py").write_text("def twice(n: int) -> int:\n    return 2 * n\n")
    Path(directory, "laptop/job.sql").write_text(JOB.format(directory=directory))

    keys = [f"python.executable={python}"]
    cluster = Cluster(binary, f"keeper:{binary}", directory, job_managers=2, task_managers=1, keys=keys)
    try:
        cluster.start_all()
        yield cluster
    finally:
        cluster.stop_all()


def start_submission(cluster, receiver):
    """Returns once the leader is planning."""
    command = [cluster.binary, "run", "--detached", "--json", "-f", f"{cluster.directory}/laptop/job.sql", *cluster.keys_of("tm0")]
    (standby,) = set(cluster.rest) - {cluster.leading()[0]}
    if receiver == "standby":
        command += ["-m", f"127.0.0.1:{cluster.rest[standby]}"]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    until("the leader plans", Path(cluster.directory, "planning").exists)
    return process


def check_runs_once(cluster, submission):
    # Far below the limit for a leader that is alive.
    output, errors = submission.communicate(timeout=120)
    assert submission.returncode == 0, errors
    job = json.loads(output)["jobid"]
    until("the job has finished", lambda: (cluster.job(job) or {}).get("state") == "FINISHED")
    assert [path.read_text() for path in Path(cluster.directory, "out").glob("part-*")] == ["42\n"]


def test_submission_waits_for_slow_planning(cluster, receiver):
    submission = start_submission(cluster, receiver)
    # A second attempt would be planned quickly, and would end the command early.
    with pytest.raises(subprocess.TimeoutExpired):
        submission.wait(36)
    check_runs_once(cluster, submission)


def test_submission_leaves_a_frozen_leader(cluster, receiver):
    leader, _ = cluster.leading()
    submission = start_submission(cluster, receiver)
    cluster.freeze(leader)
    check_runs_once(cluster, submission)
