"""`backup` saves a running cluster, and `restore` brings all of it back after the loss of its disk."""

import json
import os
import shutil
import sys
import threading
import time
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.postgres_cluster import PostgresCluster
from harness.peers.postgres_drivers import connect, outcome

PLANTED = "planted-secret"
PYTHON = f"python.executable={sys.executable}"
FRESH = "FRESHNESS = INTERVAL '0.1' SECOND"


@pytest.fixture
def start(binary, directory, cleanup):
    pytest.importorskip("psycopg")

    def start_cluster(name, keys=(), **options):
        keys = [PYTHON, *keys]
        host = PostgresCluster(binary, f"{directory}/{name}", keys, **{"job_managers": 1, "task_managers": 1, "slots": 8, **options})
        cleanup.callback(host.stop_all)
        host.start_all()
        return host

    return start_cluster


def attempt(host, *words, user="administer"):
    return host.command("jm0", user, *map(str, words))


def command(host, *words, user="administer"):
    done = attempt(host, *words, user=user)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def refusal(host, *words):
    done = attempt(host, *words)
    assert done.returncode == 2, done.stdout + done.stderr
    return done.stderr


def lose_disk(host):
    host.stop_all()
    shutil.rmtree(host.directory)


def restore(host, backup, *options, code=0):
    done = attempt(host, "restore", backup, "--json", *options)
    assert done.returncode == code, done.stdout + done.stderr
    return {job["name"].split(".")[-1]: job["outcome"] for job in json.loads(done.stdout)["jobs"]}


def await_rows(connection, table, rows):
    until(f"{table} has {rows}", lambda: outcome(connection, f"SELECT * FROM {table} ORDER BY 1") == rows)


def add_file(directory, name, text):
    Path(directory, "in").mkdir(exist_ok=True)
    Path(directory, "next").write_text(text)
    os.rename(f"{directory}/next", f"{directory}/in/{name}")


def cdc_table(postgres, name, slot):
    return f"""CREATE TABLE {name} (id INT, n INT, PRIMARY KEY (id) NOT ENFORCED) WITH ('connector' = 'postgres-cdc',
        'hostname' = '127.0.0.1', 'port' = '{postgres.port}', 'username' = 'postgres', 'password' = '{PLANTED}', 'database-name' = 'postgres',
        'schema-name' = 'public', 'table-name' = 'orders', 'slot.name' = '{slot}')"""


def test_tables_documents_users_and_job_state_survive_a_lost_disk(start, directory):
    old = start("old", more=["ann"])
    add_file(directory, "1", "1\n2\n")
    Path(old.directory, "rates.py").write_text("def twice(n: int) -> int:\n    return 2 * n\n")
    command(old, "config", "set", "rules", "least=0")
    command(old, "config", "set", "rules", "least=2")
    command(old, "config", "set", "login", f"password={PLANTED}")
    command(old, "run", "--detached", "-p", "2", "--set", PYTHON, "-e", f"""SET 'pipeline.name' = 'firsts'; SET 'execution.checkpointing.interval' = '100 ms';
        CREATE TEMPORARY FUNCTION twice AS 'rates.twice' LANGUAGE PYTHON;
        CREATE TABLE numbers (n INT) WITH ('connector' = 'filesystem', 'path' = '{directory}/in', 'format' = 'csv',
          'source.monitor-interval' = '100 ms');
        CREATE TABLE firsts (n BIGINT) WITH ('connector' = 'filesystem', 'path' = '{directory}/out', 'format' = 'csv',
          'sink.rolling-policy.rollover-interval' = '100 ms');
        INSERT INTO firsts SELECT twice(n) FROM (SELECT n, ROW_NUMBER() OVER (PARTITION BY n ORDER BY PROCTIME()) AS place FROM numbers)
          WHERE place = 1 AND n >= CAST(CONFIG('rules', 'least') AS INT)""")

    def firsts():
        return sorted(int(line) for path in Path(directory, "out").glob("part-*") for line in path.read_text().split())

    with connect(old.url("jm0")) as db:
        db.execute("CREATE DATABASE bank")
        for table in ["bank.debits", "bank.credits"]:
            db.execute(f"CREATE TABLE {table} (id int PRIMARY KEY)")
            db.execute(f"INSERT INTO {table} VALUES (0)")
        db.execute("CREATE VIEW debits AS SELECT * FROM bank.debits")
        db.execute(f"CREATE MATERIALIZED TABLE debit_count {FRESH} AS SELECT COUNT(*) AS n FROM debits")
        db.execute(f"CREATE MATERIALIZED TABLE total {FRESH} AS SELECT SUM(n) AS n FROM numbers")
        db.execute(f"CREATE MATERIALIZED TABLE doubled {FRESH} AS SELECT 2 * n AS n FROM total")
        await_rows(db, "doubled", [(6,)])
        until("the job has written", lambda: firsts() == [4])
        # Only the saved state has the rows of this file.
        os.remove(f"{directory}/in/1")

        is_saved = threading.Event()

        def transfer():
            number = 0
            while not is_saved.is_set():
                number += 1
                with db.transaction():
                    db.execute(f"INSERT INTO bank.debits VALUES ({number})")
                    db.execute(f"INSERT INTO bank.credits VALUES ({number})")

        writer = threading.Thread(target=transfer)
        writer.start()
        try:
            assert "needs this cluster's key" in command(old, "backup", f"{directory}/taken")
        finally:
            is_saved.set()
            writer.join()

    assert "not empty: choose a new one" in refusal(old, "backup", f"{directory}/taken")
    assert "the cluster is not empty" in refusal(old, "restore", f"{directory}/taken")
    lose_disk(old)
    backup = Path(shutil.move(f"{directory}/taken", f"{directory}/moved"))
    assert not [path for path in backup.rglob("*") if path.is_file() and PLANTED.encode() in path.read_bytes()]

    new = start("new")
    state = next(path for path in backup.glob("jobs/table-*/*") if path.is_file() and not path.name.startswith("_"))
    for part in [backup / "backup.json", state, next(backup.glob("files/*"))]:
        part.rename(f"{directory}/hidden")
        assert "it is incomplete" in refusal(new, "restore", backup)
        os.rename(f"{directory}/hidden", part)
    tables = ["debits", "credits", "debit_count", "total", "doubled"]
    assert restore(new, backup, code=1) == {**dict.fromkeys(tables, "resumed"), "firsts": "failed"}
    assert restore(new, backup, "--allow-repeated-rows") == {**dict.fromkeys(tables, "earlier"), "firsts": "resumed"}

    add_file(directory, "2", "1\n2\n3\n")
    with connect(new.url("jm0")) as db:
        await_rows(db, "doubled", [(18,)])
        debits = db.execute("SELECT id FROM debits ORDER BY 1").fetchall()
        assert debits[0] == (0,) and debits == db.execute("SELECT id FROM bank.credits ORDER BY 1").fetchall()
        db.execute("INSERT INTO bank.debits VALUES (-1)")
        await_rows(db, "debit_count", [(len(debits) + 1,)])
    until("the job has only the new row", lambda: firsts() == [4, 6])
    assert "password" in command(new, "config", "get", "login")
    command(new, "config", "rollback", "rules", "1")
    until("ann can log in", lambda: attempt(new, "info", "firsts", user="ann").returncode == 0)
    assert not os.path.exists(old.directory), "no job uses the old checkpoint directory"


def test_cdc_jobs_take_new_snapshots_after_their_slots_have_moved_on(start, directory, postgres, monkeypatch):
    postgres.ask("""CREATE TABLE orders (id int PRIMARY KEY, n int); ALTER TABLE orders REPLICA IDENTITY FULL;
        INSERT INTO orders VALUES (1, 10), (2, 20); CREATE TABLE copies (id int PRIMARY KEY, n int);
        CREATE TABLE stamps (id int PRIMARY KEY, n int, seen timestamp)""")
    postgres.ask("CREATE DATABASE replica")
    old = start("old")

    def job(name, columns, values):
        return f"""SET 'pipeline.name' = '{name}'; SET 'execution.checkpointing.interval' = '100 ms'; {cdc_table(postgres, f"{name}_source", name)};
            CREATE TABLE {name} ({columns}, PRIMARY KEY (id) NOT ENFORCED) WITH ('connector' = 'jdbc', 'url' = '{postgres.url}',
              'username' = 'postgres', 'password' = '{PLANTED}', 'table-name' = '{name}');
            INSERT INTO {name} SELECT {values} FROM {name}_source"""

    command(old, "run", "--detached", "-e", job("copies", "id INT, n INT", "id, n"))
    command(old, "run", "--detached", "-e", job("stamps", "id INT, n INT, seen TIMESTAMP(3)", "id, n, LOCALTIMESTAMP"))
    urls = [f"postgres://postgres@127.0.0.1:{postgres.port}/{name}" for name in ["postgres", "replica"]]
    command(old, "mirror", "--detached", "--name", "replica", *urls, "--tables", "public.orders", "--set", "execution.checkpointing.interval=100 ms")

    def await_sinks(host, rows, total):
        with connect(host.url("jm0")) as db, connect(urls[1]) as replica:
            for table in ["shared_total", "own_total"]:
                await_rows(db, table, [(total,)])
            await_rows(replica, "orders", rows)
        with connect(urls[0]) as source:
            await_rows(source, "copies", rows)
            await_rows(source, "(SELECT id, n FROM stamps) AS t", rows)

    def slots():
        return set(postgres.ask("SELECT slot_name FROM pg_replication_slots"))

    with connect(old.url("jm0")) as db:
        db.execute(cdc_table(postgres, "orders", "tables"))
        db.execute(f"CREATE MATERIALIZED TABLE shared_total {FRESH} AS SELECT SUM(n) AS n FROM orders")
        db.execute("SET 'materialized-table.shared-reader.enabled' = 'false'")
        db.execute(f"CREATE MATERIALIZED TABLE own_total {FRESH} AS SELECT SUM(n) AS n FROM orders")
    await_sinks(old, [(1, 10), (2, 20)], 30)
    backup = Path(directory, "backup")
    command(old, "backup", backup)
    assert not [path for path in backup.rglob("*") if path.is_file() and PLANTED.encode() in path.read_bytes()]

    [position] = postgres.ask("SELECT pg_current_wal_lsn()")
    postgres.ask("INSERT INTO orders VALUES (3, 30); DELETE FROM orders WHERE id = 1")
    await_sinks(old, [(2, 20), (3, 30)], 50)

    def have_slots_moved():
        # A table's job takes checkpoints only while it has changes.
        postgres.ask("UPDATE orders SET n = n + 1 WHERE id = 3")
        return not postgres.ask(f"SELECT 1 FROM pg_replication_slots WHERE confirmed_flush_lsn <= '{position}'")

    until("all slots move on", have_slots_moved)
    old_slots = slots()
    lose_disk(old)
    postgres.ask("DELETE FROM orders WHERE id = 3; INSERT INTO orders VALUES (4, 40)")

    with monkeypatch.context() as patch:
        patch.setenv("STREAMKEEPER_SECRET_KEY", "cd" * 32)
        keyless = start("keyless")
    assert "another key has encrypted its secrets" in refusal(keyless, "restore", backup)
    keyless.stop_all()

    new = start("new")
    recomputed = dict.fromkeys(["own_total", "copies", "replica"], "recomputed")
    assert restore(new, backup, code=1) == {**recomputed, "shared_total": "resumed", "stamps": "failed"}
    assert restore(new, backup, "--reread") == {**dict.fromkeys([*recomputed, "shared_total"], "earlier"), "stamps": "recomputed"}
    await_sinks(new, [(2, 20), (4, 40)], 60)
    postgres.ask("UPDATE orders SET n = 41 WHERE id = 4")
    await_sinks(new, [(2, 20), (4, 41)], 61)
    assert len(slots()) == len(old_slots) and not {slot for slot in old_slots & slots() if slot.startswith("tables_")}


@pytest.mark.nightly
def test_backup_in_an_object_store(start, s3):
    keys = [f"{key}={value}" for key, value in s3.settings().items()]
    old = start("old", keys=keys)
    with connect(old.url("jm0")) as db:
        db.execute("CREATE TABLE stock (id int PRIMARY KEY)")
        db.execute("INSERT INTO stock VALUES (1), (2)")
    assert "Saved 1 catalog object and 1 job to" in command(old, "backup", "s3://data/backup")
    lose_disk(old)

    new = start("new", keys=keys)
    assert restore(new, "s3://data/backup") == {"stock": "resumed"}
    with connect(new.url("jm0")) as db:
        await_rows(db, "stock", [(1,), (2,)])


def files(path, follows=False):
    return f"'connector' = 'filesystem', 'path' = '{path}', 'format' = 'csv'" + (", 'source.monitor-interval' = '100 ms'" if follows else "")


def written_lines(path):
    return sorted(line for part in Path(path).glob("part-*") for line in part.read_text().split())


def run_copy(host, name, directory, sink=None, interval="100 ms"):
    """Starts a job that copies the numbers of `directory/in` to `directory/out`, or to the table with the options `sink`."""
    Path(directory, "in").mkdir(parents=True, exist_ok=True)
    sink = sink or files(f"{directory}/out") + ", 'sink.rolling-policy.rollover-interval' = '100 ms'"
    command(host, "run", "--detached", "-e", f"""SET 'pipeline.name' = '{name}'; SET 'execution.checkpointing.interval' = '{interval}';
        CREATE TEMPORARY TABLE numbers (n INT) WITH ({files(f"{directory}/in", follows=True)});
        CREATE TEMPORARY TABLE copies (n INT) WITH ({sink}); INSERT INTO copies SELECT * FROM numbers""")


def job_states(host):
    jobs = json.loads(host.send("jm0", "GET", "/jobs/overview", "see")[1])["jobs"]
    return {job["name"]: job["state"] for job in sorted(jobs, key=lambda job: job["start-time"])}


def test_ended_jobs_are_restored_as_ended_and_rerun_with_their_state(start, directory):
    old = start("old")
    states = {"stopped": "FINISHED", "cancelled": "CANCELED", "failed": "FAILED"}
    for name in states:
        run_copy(old, name, f"{directory}/{name}")
        add_file(f"{directory}/{name}", "1", "1\n")
    until("each job has written", lambda: all(written_lines(f"{directory}/{name}/out") == ["1"] for name in states))
    command(old, "stop", "stopped", "-p", f"{old.directory}/stops")
    command(old, "cancel", "cancelled")
    add_file(f"{directory}/failed", "2", "oops\n")
    until("all jobs have ended", lambda: job_states(old) == states)

    done = attempt(old, "backup", f"{directory}/backup")
    assert (done.returncode, done.stderr) == (0, "")
    lose_disk(old)
    new = start("new")
    assert restore(new, f"{directory}/backup") == dict.fromkeys(states, "ended")
    assert job_states(new) == states

    # The restored jobs are in the next backup too, and need neither backup.
    shutil.rmtree(f"{directory}/backup")
    assert "3 jobs" in command(new, "backup", f"{directory}/second")
    shutil.rmtree(f"{directory}/second")
    for name in states:
        with pytest.raises(AssertionError, match="--start-over"):
            run_copy(new, name, f"{directory}/{name}")
        add_file(f"{directory}/{name}", "2", "2\n")
        command(new, "rerun", name)
    until("each job has added only the new row", lambda: all(written_lines(f"{directory}/{name}/out") == ["1", "2"] for name in states))


@pytest.mark.nightly
def test_running_bounded_job_resumes_from_the_backup(start, directory):
    old = start("old")
    command(old, "run", "--detached", "-e", f"""SET 'pipeline.name' = 'counting'; SET 'execution.checkpointing.interval' = '200 ms';
        CREATE TEMPORARY TABLE numbers (n INT) WITH ('connector' = 'datagen', 'rows-per-second' = '10', 'fields.n.kind' = 'sequence',
          'fields.n.start' = '1', 'fields.n.end' = '100');
        CREATE TEMPORARY TABLE copies (n INT) WITH ({files(f"{directory}/out")}, 'sink.rolling-policy.rollover-interval' = '100 ms');
        INSERT INTO copies SELECT * FROM numbers""")
    until("rows are committed", lambda: written_lines(f"{directory}/out"))
    assert "1 job" in command(old, "backup", f"{directory}/backup")
    lose_disk(old)

    new = start("new")
    assert restore(new, f"{directory}/backup", "--allow-repeated-rows") == {"counting": "resumed"}
    until("the job finishes", lambda: job_states(new) == {"counting": "FINISHED"})
    lines = written_lines(f"{directory}/out")
    assert set(lines) == set(map(str, range(1, 101))) and lines.count("1") == 1


def test_znodes_of_tables_are_restored_with_their_acls(start, directory, cleanup):
    kazoo = pytest.importorskip("kazoo.client")
    from kazoo.security import make_digest_acl

    def client_of(host):
        client = kazoo.KazooClient(host.server.address, auth_data=[("digest", "ann:own")])
        cleanup.callback(client.stop)
        client.start()
        return client

    def table(name, path, mode, more=""):
        key = "" if mode == "node" else "name STRING PRIMARY KEY NOT ENFORCED, "
        return f"TABLE {name} ({key}v STRING) WITH ('connector' = 'zookeeper', 'path' = '{path}', 'mode' = '{mode}', 'format' = 'raw'{more})"

    old = start("old")
    client = client_of(old)
    saved = {"/cards/c1": b"stolen", "/cards/c2": b"\xff", "/tree/a/b": b"deep", "/apps/flag": b"on", "/hinted/1": b"one"}
    for path, data in {**saved, "/cards/c1/below": b"", "/unused": b"", "/cards/edited": b"old"}.items():
        client.create(path, data, makepath=True)
    client.create("/cards/session", ephemeral=True)
    acl = [make_digest_acl("ann", "own", all=True), make_digest_acl("job", PLANTED, read=True, admin=True)]
    client.create("/private", acl=acl)
    client.create("/private/key", b"value", acl=acl)

    with connect(old.url("jm0")) as db:
        db.execute("CREATE " + table("cards", "/cards", "children"))
        db.execute("CREATE " + table("tree", "/tree", "tree"))
        db.execute("CREATE " + table("own", "/streamkeeper", "tree"))
        db.execute("CREATE " + table("flag", "/flag", "node", f", 'zookeeper.quorum' = '{old.server.address}/apps'"))
        db.execute("CREATE " + table("secrets", "/private", "children", f", 'zookeeper.digest' = 'job:{PLANTED}'"))
    add_file(directory, "1", "1\n")
    command(old, "run", "--detached", "-e", f"""SET 'pipeline.name' = 'names'; SET 'execution.checkpointing.interval' = '100 ms';
        CREATE TEMPORARY TABLE numbers (n STRING, t AS PROCTIME()) WITH ({files(f"{directory}/in", follows=True)});
        CREATE TEMPORARY {table("words", "/declared", "children")}; CREATE TEMPORARY {table("named", "/named", "children")};
        INSERT INTO named SELECT n, v FROM numbers JOIN words /*+ OPTIONS('path' = '/hinted') */ FOR SYSTEM_TIME AS OF t ON n = name""")
    until("the job has written", lambda: client.exists("/named/1"))
    backup = Path(directory, "backup")
    command(old, "backup", backup)
    assert not [path for path in backup.rglob("*") if path.is_file() and PLANTED.encode() in path.read_bytes()]
    client.stop()
    lose_disk(old)

    new = start("new")
    chunk = next(backup.glob("files/*"))
    content = chunk.read_bytes()
    chunk.write_bytes(content + b" ")
    assert "is corrupt" in refusal(new, "restore", backup)
    chunk.write_bytes(content)

    client = client_of(new)
    client.create("/cards/edited", b"new", makepath=True)
    done = attempt(new, "restore", backup, "--from-now")
    assert done.returncode == 0 and "/cards/edited already existed" in done.stderr, done.stdout + done.stderr
    expected = {**saved, "/cards/edited": b"new", "/private/key": b"value", "/named/1": b"one"}
    assert {path: client.get(path)[0] for path in expected} == expected
    assert not [path for path in ["/cards/session", "/cards/c1/below", "/unused"] if client.exists(path)]
    assert client.get_acls("/private")[0] == client.get_acls("/private/key")[0] == acl


def test_backup_does_not_wait_for_open_transactions_and_splits_none(start, directory):
    old = start("old")
    tables = ["c", "b", "a"]
    is_saved = threading.Event()
    outcomes = []

    def write():
        with connect(old.url("jm0")) as db:
            while not is_saved.is_set():
                outcomes.append(outcome(db, "; ".join(f"UPDATE {table} SET n = n + 1" for table in tables)))

    with connect(old.url("jm0")) as idle:
        for table in [*tables, "held"]:
            idle.execute(f"CREATE TABLE {table} (n int); INSERT INTO {table} VALUES (0)")
        writers = [threading.Thread(target=write) for _ in range(3)]
        for writer in writers:
            writer.start()
        try:
            until("the writers commit", lambda: len(outcomes) > 3)
            idle.execute("BEGIN; UPDATE held SET n = 1")
            acknowledged = len(outcomes)
            command(old, "backup", f"{directory}/backup")
            assert outcome(idle, "COMMIT") == "COMMIT"
        finally:
            is_saved.set()
            for writer in writers:
                writer.join()
    assert set(outcomes) == {"UPDATE 1"}
    lose_disk(old)

    new = start("new")
    restore(new, f"{directory}/backup")
    with connect(new.url("jm0")) as db:
        [count] = {outcome(db, f"SELECT n FROM {table}")[0][0] for table in tables}
        assert count >= acknowledged and outcome(db, "SELECT n FROM held") == [(0,)]


def test_restore_fails_for_a_job_that_fails_and_reruns_it_when_repeated(start, directory):
    old = start("old")
    run_copy(old, "copy", directory)
    add_file(directory, "1", "1\n")
    until("the job has written", lambda: written_lines(f"{directory}/out") == ["1"])
    command(old, "backup", f"{directory}/backup")
    lose_disk(old)

    add_file(directory, "2", "oops\n")
    new = start("new")
    done = attempt(new, "restore", f"{directory}/backup", "--allow-repeated-rows")
    assert done.returncode == 1 and "oops" in done.stdout and "repeating the restore" in done.stdout, done.stdout + done.stderr
    assert "1 job" in command(new, "backup", f"{directory}/second")

    add_file(directory, "2", "2\n")
    assert restore(new, f"{directory}/backup") == {"copy": "resumed"}
    until("the job has added only the new row", lambda: written_lines(f"{directory}/out") == ["1", "2"])


@pytest.mark.nightly
def test_job_without_a_slot_is_reported_as_waiting_and_saved_again(start, directory):
    old = start("old")
    run_copy(old, "copy", directory)
    add_file(directory, "1", "1\n")
    until("the job has written", lambda: written_lines(f"{directory}/out") == ["1"])
    command(old, "backup", f"{directory}/backup")
    lose_disk(old)

    empty = start("empty", task_managers=0)
    assert restore(empty, f"{directory}/backup", "--allow-repeated-rows", code=1) == {"copy": "waiting"}
    command(empty, "backup", f"{directory}/second")
    lose_disk(empty)
    shutil.rmtree(f"{directory}/backup")

    add_file(directory, "2", "2\n")
    assert restore(start("new"), f"{directory}/second", "--allow-repeated-rows") == {"copy": "resumed"}
    until("the job has added only the new row", lambda: written_lines(f"{directory}/out") == ["1", "2"])


@pytest.mark.nightly
def test_backup_restores_after_kafka_has_expired_its_transactions(start, directory, cleanup):
    from harness.servers.kafka import Broker

    broker = Broker(directory, ["transactional.id.expiration.ms=2000", "transaction.remove.expired.transaction.cleanup.interval.ms=500"])
    cleanup.callback(broker.stop)
    broker.start()
    broker.wait()
    old = start("old")
    names = ["running", "cancelled"]
    for name, interval in zip(names, ["5 min", "3 s"], strict=True):
        broker.create(name, partitions=1)
        sink = f"'connector' = 'kafka', 'topic' = '{name}', 'properties.bootstrap.servers' = '{broker.address}', 'format' = 'csv'"
        run_copy(old, name, f"{directory}/{name}", sink, interval)

    def values(topic, committed=True):
        return [message.value().strip() for message in broker.read(topic, committed)]

    add_file(f"{directory}/cancelled", "1", "1\n")
    until("the row is committed", lambda: values("cancelled") == [b"1"])
    command(old, "cancel", "cancelled")
    add_file(f"{directory}/running", "1", "1\n")
    until("the row is in a transaction", lambda: values("running", committed=False) == [b"1"])
    assert values("running") == []
    command(old, "backup", f"{directory}/backup")
    assert values("running") == [b"1"]
    lose_disk(old)

    for name in names:
        broker.forget(name, 0, -1)
    time.sleep(4)
    new = start("new")
    assert restore(new, f"{directory}/backup", "--allow-repeated-rows") == {"running": "resumed", "cancelled": "ended"}
    command(new, "rerun", "cancelled")
    for name in names:
        add_file(f"{directory}/{name}", "2", "2\n")
        until(f"{name} has written", lambda name=name: values(name, committed=False) == [b"2"])


@pytest.mark.nightly
def test_quiet_tables_and_their_shared_reader_raise_no_alert(start, directory, postgres):
    postgres.ask("DROP TABLE IF EXISTS orders; CREATE TABLE orders (id int PRIMARY KEY, n int); ALTER TABLE orders REPLICA IDENTITY FULL")
    postgres.ask("INSERT INTO orders VALUES (1, 10)")

    def check_no_alert(host):
        deadline = time.monotonic() + 45
        while time.monotonic() < deadline:
            assert "no-checkpoint" not in json.dumps(json.loads(host.send("jm0", "GET", "/v1/streamkeeper/alerts", "see")[1])["firing"])
            time.sleep(1)

    old = start("old")
    with connect(old.url("jm0")) as db:
        db.execute("CREATE TABLE stock (id int); INSERT INTO stock VALUES (1)")
        db.execute(cdc_table(postgres, "orders", "quiet"))
        db.execute(f"CREATE MATERIALIZED TABLE total {FRESH} AS SELECT SUM(n) AS n FROM orders")
        await_rows(db, "total", [(10,)])
    command(old, "backup", f"{directory}/backup")
    check_no_alert(old)
    lose_disk(old)

    new = start("new")
    restore(new, f"{directory}/backup")
    check_no_alert(new)
