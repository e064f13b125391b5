"""A cluster that asks for a login."""

import json
import subprocess
import time
import urllib.request

import pandas
import pytest

import streamkeeper as sk
from server import free_port


@pytest.fixture(scope="module")
def address(binary, tmp_path_factory):
    directory = tmp_path_factory.mktemp("cluster")
    users = directory / "users"
    subprocess.run([binary, "user", "add", "ann", "--role", "operate", "--file", users], input="open sesame\n", text=True, check=True, capture_output=True)
    rest, keeper = free_port(), free_port()
    settings = {"rest.port": rest, "jobmanager.rpc.port": free_port(), "security.rest.users": users}
    command = [binary, "standalone", "--data-dir", directory / "data", "--zookeeper-port", str(keeper)]
    with open(directory / "log", "w") as log:
        process = subprocess.Popen([*command, *(part for each in settings.items() for part in ("--set", "{}={}".format(*each)))], stdout=log, stderr=log)
    try:
        until = time.monotonic() + 60
        while True:
            try:
                urllib.request.urlopen(f"http://127.0.0.1:{rest}/readyz", timeout=2).close()
                break
            except OSError:
                assert time.monotonic() < until, (directory / "log").read_text()
                time.sleep(0.1)
        yield f"127.0.0.1:{rest}"
    finally:
        process.terminate()
        process.wait(30)


def test_a_wrong_password_is_told_at_once(address):
    with pytest.raises(sk.Error, match="(?i)login|password|401"):
        sk.connect(address, user="ann", password="please")


def test_config_needs_no_quorum(address):
    c = sk.connect(address, user="ann", password="open sesame")
    with pytest.warns(Warning, match="'rules' does not exist"):
        assert c.sql("SELECT CONFIG('rules', 'threshold') IS NULL AS absent").df().absent.tolist() == [True]


def test_result_follows_a_job_of_the_same_script(address, tmp_path):
    c = sk.connect(address, user="ann", password="open sesame")
    create = f"CREATE TABLE copied WITH ('connector' = 'filesystem', 'path' = '{tmp_path}/copied', 'format' = 'json') AS SELECT 1 AS n"
    assert c.sql(f"{create}; SELECT n FROM copied").fetchall() == [(1,)]
    assert c.sql("SHOW JOBS").columns == ["job id", "job name", "status", "start time"]


def test_a_week_of_work(address, tmp_path):
    c = sk.connect(address, user="ann", password="open sesame")
    script = tmp_path / "job.sql"
    script.write_text(
        "CREATE TABLE IF NOT EXISTS ticks (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '50');\n"
        "CREATE TEMPORARY TABLE nowhere (n BIGINT) WITH ('connector' = 'blackhole');\n"
        "SET 'pipeline.name' = 'count';\nINSERT INTO nowhere SELECT n FROM ticks;\n"
    )
    (job,) = c.run(script)
    assert job.name == "count"
    assert job.id in [each.id for each in c.jobs()]
    changes = iter(c.sql("SELECT COUNT(*) AS n FROM ticks"))
    assert [next(changes).kind for _ in range(3)] == ["+I", "-U", "+U"]
    changes.close()
    orders = pandas.DataFrame({"n": [1, 2, 3], "price": [1.0, 2.0, 4.0]})
    assert c.sql("SELECT SUM(price) AS s FROM orders WHERE n > 1", orders=orders).df().s.tolist() == [6.0]
    waits = pandas.DataFrame({"name": ["it's; --", "b"], "wait": pandas.to_timedelta([90, 1], unit="min")})
    assert c.sql("SELECT wait FROM waits WHERE name = ?", ["it's; --"], waits=waits).fetchall() == [(pandas.Timedelta(minutes=90),)]
    with pytest.raises(sk.SqlError) as caught:
        c.sql("SELECT nothing FROM ticks")
    assert (caught.value.line, caught.value.column) == (1, 8)
    job.cancel()
    until = time.monotonic() + 30
    while job.refresh().state != "CANCELED":
        assert time.monotonic() < until
        time.sleep(0.1)
    running = json.loads(c.command("list", "--running", "--json"))["jobs"]
    assert not [each for each in running if each["jid"] == job.id]


@pytest.mark.parametrize("is_local", [True, False])
def test_a_plain_table_keeps_its_rows_between_calls(address, is_local):
    c = sk.Session() if is_local else sk.connect(address, user="ann", password="open sesame")
    c.sql("CREATE TABLE stock (id BIGINT PRIMARY KEY NOT ENFORCED, item STRING)")
    c.sql("INSERT INTO stock SELECT * FROM frame", frame=pandas.DataFrame({"id": [1, 2], "item": ["pen", "ink"]}))
    c.sql("UPDATE stock SET item = ? WHERE id = ?", ["it's", 2])
    with pytest.raises(sk.Error, match="already exists"):
        c.sql("INSERT INTO stock VALUES (3, 'new'), (1, 'repeated')")
    assert c.sql("SELECT * FROM stock ORDER BY id").fetchall() == [(1, "pen"), (2, "it's")]


def test_cancelled_job_is_resumed_or_started_over(address, tmp_path):
    def await_rows(expected):
        until = time.monotonic() + 60
        while sorted(line for path in tmp_path.glob("out/part-*") for line in path.read_text().split()) != expected:
            assert time.monotonic() < until
            time.sleep(0.1)

    c = sk.connect(address, user="ann", password="open sesame")
    (tmp_path / "in").mkdir()
    (tmp_path / "in/1.csv").write_text("1\n")
    script = f"""SET 'execution.checkpointing.interval' = '100 ms';
        CREATE TEMPORARY TABLE numbers (n INT) WITH ('connector' = 'filesystem', 'path' = '{tmp_path}/in', 'format' = 'csv', 'source.monitor-interval' = '1 s');
        CREATE TEMPORARY TABLE copies (n INT) WITH ('connector' = 'filesystem', 'path' = '{tmp_path}/out', 'format' = 'csv');
        INSERT INTO copies SELECT n FROM numbers;"""
    (job,) = c.run(script)
    await_rows(["1"])
    job.cancel()

    with pytest.raises(sk.Error, match=rf'`cluster.command\("rerun", "{job.id}"\)`.*`start_over=True`'):
        c.run(script)
    c.command("rerun", job.id)
    c.job(job.name).cancel()
    (job,) = c.run(script, start_over=True)
    await_rows(["1", "1"])
    job.cancel()
