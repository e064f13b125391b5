"""A given name identifies one live job, a repeated submission changes nothing, and a stopped job can be resumed."""

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.postgres_cluster import PostgresCluster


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

    # The name is free as soon as the cancellation was requested.
    feed(host, "twice", 3)
    assert copies(host, "twice") == [1, 2, 3]
    command(host, "cancel", "twice", "--detached")
    assert submit(host, script)["jobid"] != job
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
