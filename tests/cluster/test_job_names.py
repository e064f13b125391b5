"""A name identifies one live job, a repeated submission changes nothing, and an ended job is resumed instead of repeated."""

import base64
import json
import re
import shutil
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.postgres_cluster import PostgresCluster
from harness.clusters.secured_cluster import PASSWORD


@pytest.fixture(scope="module")
def host(binary, module_directory):
    cluster = PostgresCluster(binary, f"{module_directory}/cluster", task_managers=1, slots=8)
    try:
        cluster.start_all()
        yield cluster
    finally:
        cluster.stop_all()


def attempt(host, *words, via="jm0"):
    return host.command(via, "administer", *words)


def command(host, *words, via="jm0"):
    done = attempt(host, *words, via=via)
    assert done.returncode == 0, done.stderr
    return done.stdout


def refusal(host, *words):
    done = attempt(host, *words)
    assert done.returncode == 2, done.stdout + done.stderr
    return done.stderr


def submit(host, script, *options, via="jm0"):
    return json.loads(command(host, "run", "--detached", "--json", "-e", script, *options, via=via).splitlines()[-1])


def info(host, job):
    return json.loads(command(host, "info", job, "--json"))


def copy_script(host, name, condition="TRUE"):
    """Copies the numbers in the directory `name` to `name`-out, exactly once."""
    return f"""SET 'pipeline.name' = '{name}'; SET 'execution.checkpointing.interval' = '100 ms';
        CREATE TABLE IF NOT EXISTS `{name}` (n INT) WITH ('connector' = 'filesystem', 'path' = '{host.directory}/{name}', 'format' = 'json',
          'source.monitor-interval' = '100 ms');
        CREATE TEMPORARY TABLE copies (n INT) WITH ('connector' = 'filesystem', 'path' = '{host.directory}/{name}-out', 'format' = 'csv',
          'sink.rolling-policy.rollover-interval' = '100 ms');
        INSERT INTO copies SELECT n FROM `{name}` WHERE {condition}"""


def copies(host, name):
    return sorted(int(line) for path in Path(f"{host.directory}/{name}-out").glob("part-*") for line in path.read_text().split())


def feed(host, name, number):
    host.add_file(name, str(number), [{"n": number}])
    until(f"{number} is copied", lambda: number in copies(host, name))


def test_concurrent_and_repeated_submissions_start_one_job(host):
    host.add_file("twice", "1", [{"n": 1}])
    script = copy_script(host, "twice").replace("TABLE IF NOT EXISTS", "TEMPORARY TABLE")
    with ThreadPoolExecutor(4) as pool:
        responses = list(pool.map(lambda via: submit(host, script, via=via), ["jm0", "jm1"] * 2))
    job = responses[0]["jobid"]
    assert sorted((response["jobid"], response["already"]) for response in responses) == [(job, False)] + [(job, True)] * 3

    feed(host, "twice", 2)
    command(host, "rescale", "twice", "-p", "2")
    assert submit(host, script) == {"jobid": job, "already": True}
    error = refusal(host, "run", "--detached", "-e", script.replace("TRUE", "n > 0"))
    assert f"job {job} already runs under this name" in error and "streamkeeper apply" in error and f"upgrade {job}" in error
    assert json.loads(host.send("jm1", "GET", "/jobs/twice", "see")[1])["jid"] == job

    # A submission waits for the end of a job whose cancellation was requested.
    feed(host, "twice", 3)
    assert copies(host, "twice") == [1, 2, 3]
    command(host, "cancel", "twice", "--detached")
    assert submit(host, script, "--start-over")["jobid"] != job
    command(host, "sql", "-e", "STOP JOB 'twice'")


def test_stopped_job_is_resumed_once_with_its_parallelism(host):
    host.add_file("resumed", "1", [{"n": 1}])
    script = copy_script(host, "resumed")
    first = submit(host, script, "-p", "2")["jobid"]
    feed(host, "resumed", 2)
    command(host, "stop", "resumed", "-p", f"{host.directory}/savepoints")
    stopped = until("the job has ended", lambda: (job := info(host, "resumed"))["savepoint"] and job)
    assert (stopped["jobid"], stopped["can_rerun"], stopped["successor"]) == (first, True, None)
    assert "INSERT INTO copies" in host.send("jm0", "GET", f"/v1/streamkeeper/jobs/{first}/sql", "operate")[1]

    second = json.loads(command(host, "rerun", "resumed", "--json"))["jobid"]
    feed(host, "resumed", 3)
    assert info(host, first)["successor"] == second
    assert {vertex["parallelism"] for vertex in info(host, "resumed")["vertices"]} >= {2}
    assert f"it was resumed as job {second}" in refusal(host, "rerun", first)
    assert submit(host, script, "-p", "2") == {"jobid": second, "already": True}

    unnamed = script.replace("SET 'pipeline.name' = 'resumed';", "")
    command(host, "upgrade", "resumed", "-e", unnamed.replace("TRUE", "n > 0"), "--from-now", "--savepoint-dir", f"{host.directory}/savepoints")
    feed(host, "resumed", 4)
    assert (info(host, "resumed")["jobid"], copies(host, "resumed")) == (second, [1, 2, 3, 4])

    command(host, "stop", "resumed", "--drain", "-p", f"{host.directory}/savepoints")
    assert "it was drained" in refusal(host, "rerun", second)
    assert f"it was resumed as job {second}" in refusal(host, "rerun", first)


def unnamed_script(host, name, condition="TRUE"):
    script = copy_script(host, name, condition).replace(f"SET 'pipeline.name' = '{name}';", "SET 'restart-strategy.type' = 'none';")
    return script.replace("copies", f"`{name}-out`")


@pytest.mark.parametrize(("ending", "remedy"), [("fail", "upgrade"), ("cancel", "rerun"), ("stop", "rerun")])
@pytest.mark.parametrize("is_named", [False, pytest.param(True, marks=pytest.mark.nightly)])
def test_ended_job_is_continued_as_the_refusal_says(host, ending, remedy, is_named):
    name = f"{ending}-{is_named}"
    host.add_file(name, "1", [{"n": 1}])
    script = f"SET 'pipeline.name' = '{name}';" * is_named + unnamed_script(host, name, "CAST(CASE WHEN n = 0 THEN 'x' ELSE CAST(n AS STRING) END AS INT) > 0")
    job = submit(host, script)["jobid"]
    feed(host, name, 2)
    if ending == "fail":
        host.add_file(name, "0", [{"n": 0}])
        until("the job has failed", lambda: info(host, job)["state"] == "FAILED")
        script = script.replace("CAST(CASE", "TRY_CAST(CASE")
    else:
        command(host, ending, job, *["-p", f"{host.directory}/savepoints"] * (ending == "stop"))

    remedies = dict(re.findall(r"`streamkeeper (\w+) (.*?)`", refusal(host, "run", "--detached", "-e", script)))
    assert list(remedies) == (["rerun"] if ending == "stop" else ["rerun", "upgrade"])
    Path(host.directory, "FILE").write_text(script)
    command(host, remedy, *remedies[remedy].split())
    feed(host, name, 3)
    assert copies(host, name) == [1, 2, 3]

    # A drained job cannot be resumed, and its predecessor has been continued.
    successor = submit(host, script)
    assert successor["already"]
    command(host, "stop", successor["jobid"], "--drain", "-p", f"{host.directory}/savepoints")
    command(host, "cancel", submit(host, script)["jobid"])


def test_job_whose_checkpoints_are_deleted_has_no_claim(host):
    host.add_file("deleted", "1", [{"n": 1}])
    checkpoints = f"{host.directory}/deleted-checkpoints"
    script = f"SET 'execution.checkpointing.dir' = '{checkpoints}';" + unnamed_script(host, "deleted")
    job = submit(host, script)["jobid"]
    feed(host, "deleted", 2)
    command(host, "cancel", job)
    assert "--start-over" in refusal(host, "run", "--detached", "-e", script)

    shutil.rmtree(checkpoints)
    command(host, "cancel", submit(host, script)["jobid"])


def post(host, path, body):
    headers = {"authorization": "Basic " + base64.b64encode(f"operate:{PASSWORD}".encode()).decode()}
    request = urllib.request.Request(f"http://127.0.0.1:{host.rest['jm1']}{path}", json.dumps(body).encode(), headers)
    try:
        with urllib.request.urlopen(request, timeout=60) as response:
            return json.load(response)
    except urllib.error.HTTPError as error:
        return json.load(error)


def test_rest_client_gets_the_remedies_as_requests(host):
    def cancel_and_submit(job):
        command(host, "cancel", job)
        return post(host, "/v1/streamkeeper/jobs", {"spec": spec})["errors"][0]

    host.add_file("rest", "1", [{"n": 1}])
    script = unnamed_script(host, "rest").replace("TABLE IF NOT EXISTS", "TEMPORARY TABLE")
    spec = post(host, "/v1/streamkeeper/sql", {"script": script})["steps"][0]["spec"]
    job = post(host, "/v1/streamkeeper/jobs", {"spec": spec})["jobid"]
    for number, (resource, body) in enumerate([("rerun", {}), ("upgrade", {"spec": spec})], 2):
        feed(host, "rest", number)
        job = post(host, re.search(f"`POST (\\S+/{resource})`", cancel_and_submit(job))[1], body)["jobid"]
    feed(host, "rest", 4)
    assert copies(host, "rest") == [1, 2, 3, 4]

    spec["configuration"] |= json.loads("{" + re.search("To start over[^`]*`(.*?)`", cancel_and_submit(job))[1] + "}")
    job = post(host, "/v1/streamkeeper/jobs", {"spec": spec})["jobid"]
    until("the rows are written again", lambda: copies(host, "rest") == sorted([1, 2, 3, 4] * 2))
    command(host, "cancel", job)


def test_derived_name_is_shared_by_jobs_with_other_rows(host):
    for name, number in ("shared", 1), ("other", 2):
        host.add_file(name, "1", [{"n": number}])
    script = unnamed_script(host, "shared")
    other_input = script.replace("`shared`", "`other`").replace("/shared'", "/other'")
    other_sink = script.replace("/shared-out'", "/elsewhere-out'")
    jobs = {submit(host, each)["jobid"] for each in [script, other_input, other_sink]}
    for _ in range(2):
        command(host, "run", "-e", script.partition("INSERT")[0] + "INSERT INTO `shared-out` VALUES (3)")
    until("each job has written", lambda: (copies(host, "shared"), copies(host, "elsewhere")) == ([1, 2, 3, 3], [1]))

    assert "already runs under this name" in refusal(host, "run", "--detached", "--start-over", "-e", script.replace("TRUE", "n > 0"))
    assert len(jobs) == 3
    for job in jobs:
        command(host, "cancel", job)


def test_second_job_cannot_take_a_slot_or_the_name_of_a_mirror(host, postgres):
    postgres.ask("CREATE TABLE items (id int PRIMARY KEY); ALTER TABLE items REPLICA IDENTITY FULL; INSERT INTO items VALUES (1)")
    postgres.ask("CREATE DATABASE replica")

    def script(slot, condition):
        return f"""CREATE TEMPORARY TABLE items (id INT, PRIMARY KEY (id) NOT ENFORCED) WITH ('connector' = 'postgres-cdc',
              'hostname' = '127.0.0.1', 'port' = '{postgres.port}', 'username' = 'postgres', 'password' = 'secret',
              'database-name' = 'postgres', 'schema-name' = 'public', 'table-name' = 'items', 'slot.name' = '{slot}');
            CREATE TEMPORARY TABLE nowhere (id INT) WITH ('connector' = 'blackhole');
            INSERT INTO nowhere SELECT id FROM items WHERE {condition}"""

    job = submit(host, script("one", "TRUE"))["jobid"]
    taken = f"job {job} already uses the replication slot 'one'"
    for condition in ["TRUE", "id > 0"]:
        assert taken in refusal(host, "run", "--detached", "-e", script("one", condition))
    other = submit(host, script("other", "id > 0"))["jobid"]
    assert taken in refusal(host, "upgrade", other, "-e", script("one", "id > 0"), "--savepoint-dir", f"{host.directory}/savepoints")

    mirror = ["mirror", "--detached", *(f"postgres://postgres@127.0.0.1:{postgres.port}/{name}" for name in ["postgres", "replica"])]
    started = command(host, *mirror)
    assert command(host, *mirror) == started.replace("\n", " (already running, unchanged)\n")
    assert "--name for a mirror" in refusal(host, *mirror, "--schema-change", "ignore")
    command(host, "verify", "postgres")
