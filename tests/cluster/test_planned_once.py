"""Each process of a cluster plans a version of a job once, whichever command introduces it."""

import json
import re
from collections import Counter
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.projects import ProjectCluster, write_project

EVENTS = "CREATE TABLE events (k INT, v INT) WITH ('connector' = 'filesystem', 'path' = '{input}', 'format' = 'csv', 'source.monitor-interval' = '200 ms');"
HOLE = "CREATE TABLE hole (k INT, v INT) WITH ('connector' = 'blackhole');"
FILES = "CREATE TABLE files (k INT, v INT) WITH ('connector' = 'filesystem', 'path' = '{output}', 'format' = 'csv');"
INSERT = "SET 'pipeline.name' = '{name}';\nINSERT INTO {sink} SELECT k, v FROM events WHERE v > {minimum};"
ONCE = {"leader": 1, "task manager": 1}


@pytest.fixture(scope="module")
def cluster(binary, module_directory):
    cluster = ProjectCluster(binary, module_directory, job_managers=2)
    Path(module_directory, "input").mkdir()
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("STREAMKEEPER_LOG", "info,streamkeeper_node::sql::planner=debug")
            cluster.start_all()
        until("a leader", cluster.leading)
        yield cluster
    finally:
        cluster.stop_all()


def count_plannings(cluster):
    leader, _ = cluster.leading()
    roles = {name: "leader" if name == leader else "standby" for name in cluster.rest} | {"tm0": "task manager"}
    return Counter({role: Path(cluster.directory, f"logs/{name}.log").read_text().count("planning a job") for name, role in roles.items()})


def plannings_of(cluster, name, *command):
    """Runs a command, and counts the plannings until the job `name` has a checkpoint of the resulting version."""
    before = count_plannings(cluster)
    cluster.command(*command)
    until("the job runs", lambda: any(job["name"] == name and job["state"] == "RUNNING" for job in cluster.ask("/v1/streamkeeper/jobs", timeout=30)["jobs"]))
    cluster.command("checkpoint", name)
    return dict(count_plannings(cluster) - before)


def script(cluster, name, minimum=0, sink="hole"):
    tables = (EVENTS + HOLE + FILES).replace("CREATE", "CREATE TEMPORARY")
    path = Path(cluster.directory, f"{name}.sql")
    path.write_text((tables + INSERT).format(input=f"{cluster.directory}/input", output=f"{cluster.directory}/{name}", name=name, sink=sink, minimum=minimum))
    return path


def test_submission_and_upgrade_plan_once(cluster):
    assert plannings_of(cluster, "copy", "run", "-d", "-f", script(cluster, "copy")) == ONCE
    assert plannings_of(cluster, "copy", "run", "-d", "-f", script(cluster, "copy")) == {}

    upgrade = ["upgrade", "copy", "-f", script(cluster, "copy", minimum=1), "--from-now"]
    assert plannings_of(cluster, "copy", *upgrade, "--dry-run") == {"leader": 1}
    assert plannings_of(cluster, "copy", *upgrade) == {"task manager": 1}


def test_job_without_the_default_interval_is_first_tried_with_it(cluster):
    assert plannings_of(cluster, "archive", "run", "-d", "-f", script(cluster, "archive", sink="files")) == ONCE | {"leader": 2}


def test_apply_plans_once(cluster):
    def project(minimum):
        files = {"project.yaml": "name: shop\n", "tables.sql": EVENTS.format(input=f"{cluster.directory}/input") + HOLE, "applied.sql": INSERT.format(name="applied", sink="hole", minimum=minimum)}
        return write_project(Path(cluster.directory, "project"), files)

    assert plannings_of(cluster, "applied", "apply", project(0)) == ONCE
    assert plannings_of(cluster, "applied", "apply", project(0)) == {}
    assert plannings_of(cluster, "applied", "apply", project(1), "--from-now", "applied") == ONCE


def test_materialized_table_is_planned_once(cluster):
    create = "CREATE MATERIALIZED TABLE totals FRESHNESS = INTERVAL '1' SECOND AS SELECT k, SUM(v) AS total FROM readings GROUP BY k"
    script = EVENTS.replace("events", "readings").format(input=f"{cluster.directory}/input") + create
    name = "materialized table default_database.totals"
    assert plannings_of(cluster, name, "run", "-d", "-e", script) == ONCE


def test_batch_query_is_planned_once_and_sees_its_submission_time(cluster):
    query = "SET 'execution.runtime-mode' = 'batch'; SELECT CAST(CURRENT_TIMESTAMP AS STRING) AS now"
    leader, _ = cluster.leading()
    for _ in range(2):
        before = count_plannings(cluster)
        output, _ = cluster.command("sql", "-m", f"127.0.0.1:{cluster.rest[leader]}", "--format=json", "-e", query)
        assert count_plannings(cluster) - before == ONCE

        # Every process takes the current time of a batch job from its spec.
        queries = [job for job in cluster.ask("/jobs/overview", timeout=30)["jobs"] if job["name"].startswith("query")]
        submitted_ms = max(job["start-time"] for job in queries)
        assert re.search(rf":{submitted_ms // 1000 % 60:02}\.{submitted_ms % 1000:03}$", json.loads(output)["now"])
