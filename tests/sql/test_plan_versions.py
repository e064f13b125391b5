"""The state chooses the plan: a restored job keeps its plan version, and no empty operator enters its changelog unnoticed."""

import json
import re
import subprocess
import zlib
from pathlib import Path

import pytest
from kazoo.client import KazooClient

from harness.checks import until
from harness.jobs.old_plans import restore_option, restore_statement
from harness.jobs.resumable_jobs import NORMALIZE, PRINT_SINK, ResumableJob, source_tables, write_input
from harness.releases import LATEST_PLAN_VERSION as LATEST
from harness.releases import PREVIOUS_PLAN_VERSION
from processes import Cluster

JOIN = "SELECT o.id, v, w FROM o JOIN c ON cid = c.id"
# The planner cannot know that the condition always holds.
RANDOM_JOIN = "SELECT o.id, v, w FROM o LEFT JOIN c ON cid = c.id AND v + w + 1 > RAND()"
KEYED_SINK = PRINT_SINK.replace("k BIGINT", "k BIGINT PRIMARY KEY NOT ENFORCED")
DEDUPLICATE = " ON CONFLICT DO DEDUPLICATE"


def at_version(version):
    return "--set", f"table.plan.version={version}"


def lake_job(directory, query=JOIN):
    """A join into an upsert table, which needs a materializer."""
    return f"""{source_tables(directory)}
    CREATE CATALOG lake WITH ('type' = 'iceberg', 'catalog-type' = 'hadoop', 'warehouse' = '{directory}/lake');
    CREATE DATABASE IF NOT EXISTS lake.d;
    CREATE TABLE IF NOT EXISTS lake.d.t (k INT PRIMARY KEY NOT ENFORCED, a INT, b INT) WITH ('write.upsert.enabled' = 'true');
    INSERT INTO lake.d.t {query}"""


def manifests(job):
    return {path: json.loads(path.read_text().splitlines()[0]) for path in job.checkpoints.glob("*/chk-*/_metadata")}


def recorded_version(job):
    latest = max(manifests(job).values(), key=lambda manifest: manifest["timestamp_ms"])
    return json.loads(latest["names"]["$plan"])["record"]["version"]


def replace_record(job, version=None):
    """Rewrites the manifests as another release would have written them."""
    for path, manifest in manifests(job).items():
        del manifest["names"]["$plan"]
        if version is not None:
            manifest["names"]["$plan"] = json.dumps({"record": {"version": version}})
        text = json.dumps(manifest)
        path.write_text(f"{text}\ncrc32 {zlib.crc32(text.encode()):08x}\n")


def runs(job, script, *options):
    return job.run(script, lambda: True, "-p", "2", *options)


@pytest.fixture
def job(binary, directory):
    write_input(Path(directory), parts=1)
    return ResumableJob(binary, Path(directory))


def test_an_old_job_resumes_only_if_it_loses_no_rows(job, directory):
    lossy = ResumableJob(job.binary, job.directory, "lossy")
    assert not runs(lossy, lake_job(directory), restore_option(2))
    assert "can lose rows" in lossy.log.read_text() and "To repair it" in lossy.log.read_text()

    script = f"{source_tables()}{PRINT_SINK} INSERT INTO sink {JOIN}"
    assert runs(job, script, restore_option(2)), job.log.read_text()
    for _ in ("recorded", "unrecorded"):
        assert runs(job, script), job.log.read_text()
        assert recorded_version(job) == 2
        replace_record(job)

    runs(job, script.replace("INSERT", "EXPLAIN INSERT"))
    assert "== Plan Version 2 ==\nwithout: " in job.output.read_text()


def test_the_state_of_a_later_release_is_rejected(job):
    script = f"{source_tables()}{PRINT_SINK} INSERT INTO sink {JOIN}"
    assert runs(job, script), job.log.read_text()
    assert recorded_version(job) == LATEST
    replace_record(job, LATEST + 1)
    assert not runs(job, script)
    assert f"it has plan version {LATEST + 1}" in job.log.read_text()


CORRECTED = {
    "firing": """SET 'table.exec.emit.early-fire.enabled' = 'true'; SET 'table.exec.emit.early-fire.delay' = '1 s';
        INSERT INTO sink SELECT s, COUNT(*), 0 FROM timed GROUP BY s, TUMBLE(pt, INTERVAL '1000' DAY(4))""",
    "window-time": """INSERT INTO sink SELECT s, COUNT(*), 0 FROM TABLE(TUMBLE(TABLE timed, DESCRIPTOR(pt), INTERVAL '1000' DAY(4)))
        GROUP BY s, window_start, window_end, window_time""",
    "precision": """INSERT INTO sink SELECT 0, COUNT(*), 0 FROM e
        GROUP BY TO_TIMESTAMP_LTZ('2024-01-01 00:00:00.00000' || CAST(s AS STRING), 'yyyy-MM-dd HH:mm:ss.SSSSSS')""",
}


@pytest.mark.parametrize("name", CORRECTED)
def test_state_from_before_a_correction_is_restored_with_a_warning(job, name):
    script = f"{source_tables()}{PRINT_SINK} CREATE VIEW timed AS SELECT *, PROCTIME() AS pt FROM e; {CORRECTED[name]}"
    assert runs(job, script, restore_option(0)), job.log.read_text()
    replace_record(job)
    assert runs(job, script), job.log.read_text()
    assert recorded_version(job) == 0
    assert "keeps the results of an earlier release" in job.log.read_text()


def test_a_compiled_plan_without_state_gets_the_newest_version(job):
    runs(job, f"{source_tables()}{PRINT_SINK} COMPILE PLAN 'plan.json' FOR INSERT INTO sink {JOIN}", restore_option(2))
    assert json.loads((job.directory / "plan.json").read_text())["plan"]["version"] == 2
    assert runs(job, "EXECUTE PLAN 'plan.json'"), job.log.read_text()
    assert recorded_version(job) == LATEST


def test_a_cluster_does_not_start_with_an_old_version_as_its_default(binary, directory):
    command = [binary, "standalone", "--data-dir", directory, "--zookeeper-port", "0", *at_version(PREVIOUS_PLAN_VERSION)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode == 2 and "Remove the key from the cluster's configuration" in done.stderr


def test_deduplication_cannot_start_in_the_middle_of_a_changelog(job):
    script = f"{source_tables()}{KEYED_SINK} INSERT INTO sink SELECT id, v, v FROM o"
    assert runs(job, script), job.log.read_text()
    assert not runs(job, NORMALIZE + script)
    assert "could not match the retractions of earlier rows: ChangelogNormalize" in job.log.read_text()


def test_an_empty_operator_needs_permission(job):
    script = f"{source_tables()}{KEYED_SINK} INSERT INTO sink {JOIN}"
    assert runs(job, script), job.log.read_text()
    assert not runs(job, script + DEDUPLICATE)
    assert "could not match the retractions of earlier rows: SinkMaterializer" in job.log.read_text()

    other = script.replace("sink", "other").replace("'print'", "'print', 'print-identifier' = 'other'")
    assert not runs(job, other + DEDUPLICATE)
    assert runs(job, other + DEDUPLICATE, "--allow-non-restored-state"), job.log.read_text()
    # The materializer's state goes with its sink.
    assert runs(job, script), job.log.read_text()
    assert runs(job, script + DEDUPLICATE, "--allow-non-restored-state"), job.log.read_text()
    assert "could not match the retractions" in job.log.read_text()


def test_dropping_state_does_not_permit_stale_rows_in_a_keyed_sink(job):
    script = lake_job(job.directory, "SELECT v, MAX(id), MIN(id) FROM o GROUP BY v")
    assert runs(job, script), job.log.read_text()

    changed = lake_job(job.directory, "SELECT cid, MAX(id), MIN(id) FROM o GROUP BY cid")
    flags = ["--allow-non-restored-state", "--reset-event-time"]
    for choice in [], ["--from-now"]:
        assert not runs(job, changed, *flags, *choice)
        assert "No option overcomes that" in job.log.read_text()
    assert "would start empty in the middle of a changelog" in job.log.read_text()


def test_an_empty_aggregation_over_a_changelog_prints_no_partial_sums(job):
    script = f"{source_tables()}{PRINT_SINK} INSERT INTO sink SELECT "
    assert runs(job, script + "id, v, s FROM o"), job.log.read_text()
    rows = write_input(job.directory, parts=2).execute("SELECT 0, COUNT(*), SUM(v + id + s) FROM o")
    printed = job.output.read_text()
    assert not runs(job, script + "0, COUNT(*), SUM(v + id + s) FROM o")
    assert "could not match the retractions" in job.log.read_text() and job.output.read_text() == printed

    fresh = ResumableJob(job.binary, job.directory, "fresh")
    assert fresh.run_to_rows(script + "0, COUNT(*), SUM(v + id + s) FROM o", rows), fresh.log.read_text()


def test_an_old_query_that_retains_rows_resumes_only_with_its_version_named(job):
    script = f"{source_tables()}{PRINT_SINK} INSERT INTO sink {RANDOM_JOIN}"
    assert runs(job, script, restore_option(4), *at_version(4)), job.log.read_text()
    assert not runs(job, script)
    assert "non-deterministic condition" in job.log.read_text() and "table.plan.version=4" in job.log.read_text()
    assert job.run_to_rows(script, write_input(job.directory, parts=2).execute(RANDOM_JOIN.split(" AND ", maxsplit=1)[0]), *at_version(4))


def test_an_empty_window_over_a_changelog_cannot_append_to_a_new_sink(job):
    script = f"{source_tables()}{KEYED_SINK} CREATE TEMPORARY VIEW timed AS SELECT id, v, PROCTIME() AS arrival FROM o;"
    assert runs(job, f"{script} INSERT INTO sink SELECT v, MAX(id), MIN(id) FROM o GROUP BY v"), job.log.read_text()

    script += """
        CREATE TEMPORARY TABLE counts (n BIGINT) WITH ('connector' = 'filesystem', 'path' = 'counts', 'format' = 'csv');
        EXECUTE STATEMENT SET BEGIN
          INSERT INTO sink SELECT v, MAX(id), MIN(id) FROM o GROUP BY v;
          INSERT INTO counts SELECT COUNT(v + id) FROM timed GROUP BY TUMBLE(arrival, INTERVAL '1' SECOND);
        END"""
    assert not runs(job, script)
    assert "could not match the retractions of earlier rows" in job.log.read_text()
    assert not runs(job, script, "--allow-non-restored-state")


def test_normalized_and_materialized_rows_survive_compatible_changes(job):
    def sink_rows():
        changes = re.findall(r"([+-])[IUD]\[(\d+), (\d+), (\d+)\]", job.output.read_text())
        last_changes = {row[0]: (sign, row) for sign, *row in changes}
        return {tuple(map(int, row)) for sign, row in last_changes.values() if sign == "+"}

    script = f"{NORMALIZE}{source_tables()}{KEYED_SINK} INSERT INTO sink {JOIN}{DEDUPLICATE}"
    for parts, (old, new) in enumerate([("", ""), ("100 ms", "90 ms"), ("sink", "renamed")], 1):
        script = script.replace(old, new)
        rows = set(write_input(job.directory, parts).execute(JOIN))
        assert job.run(script, lambda rows=rows: sink_rows() == rows, "-p", str(parts)), job.log.read_text()


@pytest.fixture
def cluster(binary, directory, cleanup):
    keys = ["execution.checkpointing.interval=200ms", f"execution.checkpointing.savepoint-dir={directory}/savepoints"]
    keys += ["execution.checkpointing.externalized-checkpoint-retention=RETAIN_ON_CANCELLATION"]
    cluster = Cluster(binary, f"keeper:{binary}", directory, job_managers=1, task_managers=1, slots=4, keys=keys)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()
    write_input(Path(directory), parts=1)
    return cluster


@pytest.fixture
def client(cluster):
    def run(*arguments, stdin=""):
        command = [cluster.binary, *arguments, "-m", f"127.0.0.1:{cluster.rest['jm0']}"]
        return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=90, check=False)

    return run


@pytest.mark.nightly
def test_a_cluster_runs_an_old_query_that_retains_rows_only_with_its_version_named(cluster, client, directory):
    script = f"{source_tables(directory)}{PRINT_SINK} INSERT INTO sink {RANDOM_JOIN}"
    assert "table.plan.version=4" in client("run", "-e", script, restore_option(4)).stderr
    job = cluster.submit(script, restore_option(4), *at_version(4))
    assert cluster.wait_running(job)[0]["plan"]["version"] == 4


@pytest.mark.nightly
def test_a_materialized_table_keeps_its_version_until_it_is_refreshed(cluster, client, directory):
    def running_versions():
        jobs = [cluster.job(job["jid"]) for job in cluster.ask("/jobs/overview", timeout=30)["jobs"] if job["state"] == "RUNNING"]
        return [job["plan"]["version"] for job in jobs if job and job["plan"]]

    create = f"{restore_statement(3)} {source_tables(directory)} CREATE MATERIALIZED TABLE m FRESHNESS = INTERVAL '1' SECOND AS {JOIN}"
    alter = "ALTER MATERIALIZED TABLE m"
    for script, version in (create.replace("TEMPORARY ", ""), 3), (f"{alter} SUSPEND", 3), (f"{alter} RESUME", 3), (f"{alter} REFRESH", LATEST):
        # The leader also updates the table's definition, and a statement that conflicts with that must be retried.
        until(script, lambda script=script: client("run", "--detached", "-e", script).returncode == 0)
        until(f"version {version} after {script}", lambda version=version: running_versions() == [version])

    # At version 2 the join can lose rows, so its job is refused until the table is refreshed.
    client("run", "--detached", "-e", f"{restore_statement(2)} CREATE MATERIALIZED TABLE lossy FRESHNESS = INTERVAL '1' SECOND AS {JOIN}")
    until("the refusal", lambda: "To repair it" in json.dumps(cluster.ask("/v1/streamkeeper/alerts")))
    until("the refresh", lambda: client("run", "--detached", "-e", "ALTER MATERIALIZED TABLE lossy REFRESH").returncode == 0)
    until("both tables", lambda: running_versions() == [LATEST, LATEST])


@pytest.mark.nightly
def test_the_checkpoint_chooses_for_a_running_job_whose_spec_has_no_version(cluster, client, job, directory, cleanup):
    script = f"{source_tables(directory)}{PRINT_SINK} {CORRECTED['precision']}"
    job_id = cluster.submit(script, restore_option(0))
    until("a checkpoint", lambda: (cluster.job(job_id) or {}).get("checkpoints", {}).get("retained"))
    cluster.kill("jm0")
    cluster.kill("tm0")

    job.checkpoints = Path(directory, "checkpoints")
    replace_record(job)
    zookeeper = KazooClient(cluster.server.address)
    zookeeper.start()
    cleanup.callback(zookeeper.stop)
    path = f"/streamkeeper/default/jobs/{job_id}/spec"
    spec = json.loads(zookeeper.get(path)[0])
    del spec["details"]["plan_version"]
    zookeeper.set(path, json.dumps(spec).encode())

    cluster.start("jm0")
    cluster.start("tm0")
    assert cluster.wait_running(job_id)[0]["plan"]["version"] == 0
    upgraded = client("upgrade", job_id, "-f", "-", stdin=script.replace("100 ms", "90 ms"))
    assert upgraded.returncode == 0, upgraded.stderr
    assert cluster.wait_running(job_id)[0]["plan"]["version"] == 0


def test_a_cluster_job_keeps_its_decisions_when_it_moves_to_another_version(cluster, client, directory, cleanup):
    """The join order of bounded files depends on their sizes, which change while the job runs."""
    def write_tables(*sizes):
        for name, size in zip("abc", sizes, strict=True):
            Path(directory, f"{name}.csv").write_text("".join(f"{n},{n}\n" for n in range(size)))

    def planned(job):
        cluster.wait_running(job)
        details = json.loads(zookeeper.get(f"/streamkeeper/default/jobs/{job}/spec")[0])["details"]
        return details["plan_version"], details["plan_decisions"]

    zookeeper = KazooClient(cluster.server.address)
    zookeeper.start()
    cleanup.callback(zookeeper.stop)
    options = "'connector' = 'filesystem', 'format' = 'csv', 'source.max-rows-per-second' = '1'"
    script = "".join(f"CREATE TEMPORARY TABLE {name} (x INT, y INT) WITH ({options}, 'path' = '{directory}/{name}.csv');" for name in "abc")
    script += f"SET 'parallelism.default' = '1'; {PRINT_SINK} INSERT INTO sink SELECT a.x, b.y, c.y FROM a, b, c WHERE a.y = b.x AND b.y = c.x"
    write_tables(5000, 5000, 200)
    job = cluster.submit(script, restore_option(4))
    _, decisions = planned(job)

    write_tables(5000, 50_000, 50_000)
    assert planned(cluster.submit(script))[1] != decisions
    upgraded = client("upgrade", job, "-f", "-", *at_version(LATEST), stdin=script)
    assert upgraded.returncode == 0, upgraded.stderr
    assert planned(job) == (LATEST, decisions | {"unchecked-events": "true"})

    for command in ["upgrade", job], ["run", "--detached"]:
        assert "Remove the setting" in client(*command, "-f", "-", *at_version(PREVIOUS_PLAN_VERSION), stdin=script).stderr


def test_a_cluster_job_keeps_its_version_until_it_is_repaired(cluster, client, directory):
    script = "SET 'parallelism.default' = '2'; SET 'table.exec.sink.upsert-materialize' = 'NONE';" + lake_job(directory)

    def plan(job):
        return cluster.wait_running(job)[0]["plan"]

    client("run", "--detached", "-f", "-", restore_option(2), stdin=script)
    until("the alert", lambda: "To repair it" in json.dumps(cluster.ask("/v1/streamkeeper/alerts")))

    job = cluster.submit(script, restore_option(4))
    until("a checkpoint", lambda: (cluster.job(job) or {}).get("checkpoints", {}).get("retained"))
    upgraded = client("upgrade", job, "-f", "-", stdin=script.replace("100 ms", "90 ms"))
    assert upgraded.returncode == 0, upgraded.stderr
    assert plan(job)["version"] == 4
    info = client("info", job).stdout
    assert "plan version 4, without: " in info and "keeps the results of an earlier release" in info
    assert "could not match the retractions" in client("upgrade", job, "-f", "-", *at_version(LATEST), stdin=script).stderr

    client("cancel", job)
    until("the cancellation", lambda: cluster.job(job)["can_rerun"])
    job = json.loads(client("rerun", job, "--json").stdout)["jobid"]
    assert plan(job)["version"] == 4
    client("cancel", job)

    assert plan(cluster.submit(script.replace("d.t", "d.repaired"))) == {"version": LATEST, "withheld_features": [], "warning": None}
