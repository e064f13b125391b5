"""A JDBC sink of a checkpointed job appends each row once, merges no keys and rounds no values. A restored scan repeats no row."""

import contextlib
import itertools
import json
import random
import re
import signal
import socket
import socketserver
import subprocess
import threading
import time
from pathlib import Path

import pytest

from harness.checks import until
from harness.jobs.bad_rows import committed, files, policy
from harness.jobs.jdbc import JdbcRunner, changes
from harness.jobs.job import KEYS, Job, wait_for
from harness.servers.mariadb import MariaDb
from processes import Cluster

NAMES = (f"t{n}" for n in itertools.count())
CHECKPOINTS = "SET 'execution.checkpointing.interval' = '200 ms';"


@pytest.fixture(scope="module", params=["postgres", pytest.param("mariadb", marks=pytest.mark.needs("mariadb"))])
def runner(request, binary):
    server = request.getfixturevalue(request.param)
    if request.param == "mariadb":
        server.ask("CREATE DATABASE shop CHARACTER SET utf8mb4; CREATE USER al@'127.0.0.1' IDENTIFIED BY 'secret'; "
                   "GRANT ALL ON shop.* TO al@'127.0.0.1'", "mysql")
    else:
        server.ask("CREATE COLLATION ci (provider = icu, locale = 'und-u-ks-level2', deterministic = false); CREATE EXTENSION citext")
    return JdbcRunner(binary, server, password="secret")


def is_mariadb(runner):
    return isinstance(runner.database, MariaDb)


def create(runner, columns, options=""):
    name = next(NAMES)
    runner.database.ask(f"CREATE TABLE {name} ({columns}) {options}")
    return name


def counts(runner, name):
    return tuple(map(int, runner.database.ask(f"SELECT COUNT(*), COUNT(DISTINCT id) FROM {name}")[0].split(",")))


def unfinished_chunks(runner):
    return runner.database.ask(f"SELECT state FROM streamkeeper_pending_{runner.database.user} WHERE state <> 'aborted'")


def numbers(count, rate):
    return f"""CREATE TABLE numbers (id BIGINT) WITH ('connector' = 'datagen', 'number-of-rows' = '{count}', 'rows-per-second' = '{rate}',
        'fields.id.kind' = 'sequence', 'fields.id.start' = '1', 'fields.id.end' = '{count}');"""


class Feed:
    """A job that appends the lines of the files in a monitored directory to a table."""

    def __init__(self, runner, name, directory, cleanup, columns="id BIGINT", **options):
        self.runner, self.directory, self.cleanup, self.file_count = runner, directory, cleanup, 0
        Path(directory, "input").mkdir()
        self.script = KEYS.format(directory=directory) + files(directory, "input", columns, "csv", **{"source.monitor-interval": "50 ms"})
        self.script += runner.table(name, columns, **options)
        self.insert = f"INSERT INTO {name} SELECT * FROM input;"

    def add(self, lines):
        self.file_count += 1
        staged = Path(self.directory, "staged")
        staged.write_text("".join(f"{line}\n" for line in lines))
        staged.rename(Path(self.directory, "input", f"{self.file_count}.csv"))

    def start(self, settings="", fault=None):
        job = Job(self.runner.binary, self.script + settings + self.insert, self.directory)
        if fault:
            job.command = ["env", f"STREAMKEEPER_FAULT={fault}", *job.command]
        self.cleanup.callback(job.kill)
        job.start()
        return job


@pytest.mark.parametrize("rounds", [4, pytest.param(60, marks=pytest.mark.nightly)])
def test_each_row_is_written_once_through_crashes_and_rescales(runner, directory, cleanup, parameters, rounds):
    rng = random.Random(parameters().seed)
    name = create(runner, "id bigint")
    feed = Feed(runner, name, directory, cleanup, sink__buffer_flush__max_rows=7)
    ids = itertools.count()
    for number in range(rounds):
        fault = ["after-commit:2", "before-commit:2", None, None][number % 4]
        job = feed.start(f"SET 'parallelism.default' = '{rng.randint(1, 3)}';", fault)
        kill_at = time.monotonic() + (60 if fault else rng.uniform(0.3, 1.2))
        while job.process.poll() is None and time.monotonic() < kill_at:
            feed.add(itertools.islice(ids, 20))
            time.sleep(0.03)
        job.kill()
        assert job.process.returncode == -(signal.SIGABRT if fault else signal.SIGKILL), Path(job.log).read_text()

    feed.add(itertools.islice(ids, 1))
    total = next(ids)
    job = feed.start()
    wait_for(lambda: counts(runner, name)[1] == total and not unfinished_chunks(runner), "all rows are committed", job)
    assert counts(runner, name) == (total, total)


@pytest.mark.nightly
def test_each_row_is_written_once_through_a_frozen_writer_and_savepoints(runner, directory, cleanup):
    cluster = Cluster(runner.binary, f"keeper:{runner.binary}", f"{directory}/cluster", job_managers=1, task_managers=3, slots=1)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    leader, _ = cluster.leading()

    def command(*words):
        address = f"127.0.0.1:{cluster.rest[leader]}"
        return subprocess.run([runner.binary, *words, "-m", address], check=True, capture_output=True, text=True, timeout=120).stdout

    def add_rows(while_frozen=None):
        for number in range(60):
            feed.add(itertools.islice(ids, 20))
            if while_frozen and number == 20:
                cluster.freeze(while_frozen)
            time.sleep(0.02)

    name = create(runner, "id bigint")
    feed = Feed(runner, name, directory, cleanup, sink__buffer_flush__max_rows=7)
    script = (feed.script + feed.insert).replace("CREATE TABLE", "CREATE TEMPORARY TABLE")
    ids = itertools.count()
    job = cluster.submit(script, "-p", "2")
    for worker in cluster.workers:
        cluster.wait_running(job)
        add_rows(while_frozen=worker)
        until("another TaskManager commits the rows", lambda: counts(runner, name)[1] == 20 * feed.file_count, 120)
        cluster.thaw(worker)
        add_rows()

    savepoint = command("stop", job, "--savepoint-path", f"{directory}/savepoints").split()[-1]
    add_rows()
    cluster.submit(script, "-p", "1", "--from-savepoint", savepoint)
    total = 20 * feed.file_count
    until("all rows are committed", lambda: counts(runner, name)[1] == total)
    assert counts(runner, name) == (total, total)
    # A writer that is cancelled as soon as it thaws leaves its last chunks until the next restart.
    runner.database.ask(f"DELETE FROM streamkeeper_pending_{runner.database.user}")


class LossyProxy(socketserver.ThreadingTCPServer):
    """Forwards the second and fifth insert and commit of a chunk, and closes the connection instead of returning the response."""

    daemon_threads = True

    def __init__(self, target_port):
        super().__init__(("127.0.0.1", 0), LossyConnection)
        self.target_port = target_port
        self.counts = {rb"DELETE FROM \S*pending\S* WHERE batch.*COMMIT": 0, rb"INSERT INTO \S*pending.* VALUES": 0}

    def loses_response(self, request):
        for pattern in self.counts:
            if re.search(pattern, request):
                self.counts[pattern] += 1
                return self.counts[pattern] in (2, 5)
        return False


class LossyConnection(socketserver.BaseRequestHandler):
    def handle(self):
        is_lost = threading.Event()

        def forward_requests():
            with contextlib.suppress(OSError):
                while data := self.request.recv(1 << 16):
                    if self.server.loses_response(data):
                        is_lost.set()
                    target.sendall(data)
                target.shutdown(socket.SHUT_RDWR)

        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.server.target_port)) as target:
            threading.Thread(target=forward_requests, daemon=True).start()
            while (data := target.recv(1 << 16)) and not is_lost.is_set():
                self.request.sendall(data)


def test_write_without_a_response_is_not_repeated(runner, cleanup):
    proxy = LossyProxy(runner.database.port)
    threading.Thread(target=proxy.serve_forever, daemon=True).start()
    cleanup.callback(proxy.server_close)
    cleanup.callback(proxy.shutdown)

    name = create(runner, "id bigint")
    url = runner.database.url.replace(f":{runner.database.port}/", f":{proxy.server_address[1]}/")
    table = runner.table(name, "id BIGINT", url=url, sink__buffer_flush__max_rows=1)
    runner.succeeds(f"{CHECKPOINTS} SET 'restart-strategy.type' = 'none'; {table} {numbers(600, 600)} INSERT INTO {name} TABLE numbers;", "-p", "1")
    assert min(proxy.counts.values()) >= 2
    assert counts(runner, name) == (600, 600)
    assert not unfinished_chunks(runner)


def test_rows_after_the_last_checkpoint_stay_invisible_unless_at_least_once_is_set(runner, directory, cleanup):
    once, eager = create(runner, "id bigint"), create(runner, "id bigint")
    feed = Feed(runner, once, directory, cleanup, sink__buffer_flush__max_rows=1)
    feed.script += runner.table(eager, "id BIGINT", sink__delivery_guarantee="at-least-once")
    feed.insert = f"EXECUTE STATEMENT SET BEGIN {feed.insert} INSERT INTO {eager} TABLE input; END;"
    feed.add([1])
    job = feed.start("SET 'execution.checkpointing.interval' = '1 h';")
    wait_for(lambda: counts(runner, eager) == (1, 1) and unfinished_chunks(runner), "the row is written", job)
    job.kill()
    assert counts(runner, once) == (0, 0)
    runner.database.ask(f"DELETE FROM streamkeeper_pending_{runner.database.user}")


@pytest.mark.parametrize("remedy", ["table", "dead letters", "delete"])
def test_row_that_only_the_commit_rejects_is_a_bad_row(runner, directory, cleanup, remedy):
    name = create(runner, "id bigint, CONSTRAINT small CHECK (id < 10)")
    feed = Feed(runner, name, directory, cleanup)
    feed.add([1, 77, 2])
    for _ in range(2):
        job = feed.start()
        assert job.process.wait(60) == 1
    log = Path(job.log).read_text()
    assert log.count("already in a checkpoint") >= 2, log

    if remedy == "table":
        runner.database.ask(f"ALTER TABLE {name} DROP CONSTRAINT small")
    elif remedy == "delete":
        runner.database.ask(re.search(r"DELETE FROM .* chunk = \d+", log)[0])
    feed.add([3])
    job = feed.start(policy(directory) if remedy == "dead letters" else "")
    expected = ["1", "2", "3", "77"] if remedy == "table" else ["1", "2", "3"]
    wait_for(lambda: runner.database.ask(f"SELECT id FROM {name} ORDER BY id") == expected and not unfinished_chunks(runner), "the job continues", job)
    if remedy == "dead letters":
        wait_for(lambda: committed(directory), "the dead letter is committed", job)
        assert ["small" in letter["error_message"] for letter in committed(directory)] == [True]


@pytest.mark.nightly
def test_rejected_row_follows_its_checkpoint_into_a_new_job(runner, directory, cleanup):
    name = create(runner, "id bigint, CONSTRAINT small CHECK (id < 10)")
    feed = Feed(runner, name, directory, cleanup)
    feed.add([1, 77])
    job = feed.start()
    assert job.process.wait(60) == 1

    runner.database.ask(f"ALTER TABLE {name} DROP CONSTRAINT small")
    checkpoint = max(Path(directory).glob("checkpoints/*/chk-*/_metadata"), key=lambda path: path.stat().st_mtime).parent
    process = subprocess.Popen([*job.command, "--from-savepoint", checkpoint])
    cleanup.callback(process.wait)
    cleanup.callback(process.kill)
    until("the row is written", lambda: counts(runner, name) == (2, 2) and not unfinished_chunks(runner))


def test_rejected_row_fails_bounded_input_or_becomes_a_dead_letter(runner, directory):
    name = create(runner, "id bigint CHECK (id <> 2)")
    script = f"{CHECKPOINTS} {runner.table(name, 'id BIGINT')} {numbers(3, 1000)}"
    runner.fails(f"{script} INSERT INTO {name} TABLE numbers;", "already in a checkpoint")
    runner.database.ask(f"DELETE FROM {name}; DELETE FROM streamkeeper_pending_{runner.database.user}")

    runner.stored(f"{script} {policy(directory)} INSERT INTO {name} TABLE numbers;", f"SELECT id FROM {name} ORDER BY id", ["1", "3"])
    assert [letter["row_data"] for letter in committed(directory)] == ['{"id":2}']


def test_view_gets_each_row(runner):
    name = create(runner, "id bigint, note int DEFAULT 7")
    runner.database.ask(f"CREATE VIEW {name}_view AS SELECT id FROM {name}")
    script = f"{CHECKPOINTS} {runner.table(f'{name}_view', 'id BIGINT')} INSERT INTO {name}_view VALUES (1), (1);"
    runner.stored(script, f"SELECT * FROM {name}", ["1,7", "1,7"])


def test_missing_privilege_is_refused_before_any_row(runner):
    name = create(runner, "id bigint")
    user = f"{name}@'127.0.0.1'" if is_mariadb(runner) else name
    runner.database.ask(f"CREATE USER {user} {'IDENTIFIED BY' if is_mariadb(runner) else 'PASSWORD'} 'secret'; GRANT SELECT, INSERT ON {name} TO {user}")

    def script(**options):
        return f"{CHECKPOINTS} {runner.table(name, 'id BIGINT', username=name, **options)} INSERT INTO {name} VALUES (1);"

    error = runner.run(script()).stderr
    assert "'sink.delivery-guarantee' = 'at-least-once'" in error
    assert counts(runner, name) == (0, 0)
    runner.stored(script(sink__delivery_guarantee="at-least-once"), f"SELECT id FROM {name}", ["1"])

    runner.database.ask(re.search(r"`(CREATE TABLE .*)`, or set", error)[1])
    runner.database.ask(f"GRANT SELECT, INSERT, UPDATE, DELETE ON streamkeeper_pending_{name} TO {user}")
    runner.stored(script(), f"SELECT id FROM {name}", ["1", "1"])


def test_table_that_cannot_wait_for_commits_is_refused(runner):
    parent = create(runner, "id bigint PRIMARY KEY")
    child = create(runner, f"id bigint, FOREIGN KEY (id) REFERENCES {parent} (id)")
    inserts = f"EXECUTE STATEMENT SET BEGIN INSERT INTO {child} TABLE numbers; INSERT INTO {parent} TABLE numbers; END;"
    script = CHECKPOINTS + numbers(100, 200) + runner.table(child, "id BIGINT")
    runner.fails(script + runner.table(parent, "id BIGINT") + inserts, "Declare its PRIMARY KEY", "at-least-once")
    runner.succeeds(script + runner.table(parent, "id BIGINT PRIMARY KEY NOT ENFORCED") + inserts)
    assert counts(runner, child) == (100, 100)

    if is_mariadb(runner):
        name = create(runner, "id bigint", "ENGINE = MyISAM")
        runner.fails(f"{CHECKPOINTS} {runner.table(name, 'id BIGINT')} INSERT INTO {name} VALUES (1);", "transactions", "at-least-once")


@pytest.mark.parametrize("max_rows", [1, 100])
def test_different_keys_are_never_merged(runner, directory, max_rows):
    columns = [("text COLLATE ci", "ann"), ("citext", "ann"), ("char(5)", "Ann ")]
    if is_mariadb(runner):
        columns = [("varchar(9)", "ann"), ("varchar(9) CHARACTER SET latin1 COLLATE latin1_bin", "Ann "), ("char(5)", "Ann ")]
    for column, other in columns:
        name = create(runner, f"k {column} PRIMARY KEY, n int")
        table = runner.table(name, "k STRING PRIMARY KEY NOT ENFORCED, n INT", sink__buffer_flush__max_rows=max_rows)
        insert = f"INSERT INTO {name} VALUES ('Ann', 1), ('{other}', 2), ('Bob', 3);"
        runner.fails(table + insert, "trailing spaces")
        runner.stored(policy(directory) + table + insert, f"SELECT n FROM {name} ORDER BY n", ["1", "3"])
    assert len(committed(directory)) == len(columns)

    # A delete removes only its own key, and a renamed key may arrive before the delete of the old one.
    name = create(runner, f"k {columns[0][0]} PRIMARY KEY, n int UNIQUE")
    table = runner.table(name, "k STRING PRIMARY KEY NOT ENFORCED, n INT", sink__buffer_flush__max_rows=max_rows)
    script = changes(runner, "k", "+X", "-x", "+Y", "+y", "-Y").replace("INTO people", f"INTO {name}")
    runner.stored(table + script, f"SELECT k, n FROM {name} ORDER BY n", ["X,1", "y,4"])


def test_resnapshot_merges_no_keys(runner, directory):
    name = create(runner, f"k {'varchar(9)' if is_mariadb(runner) else 'citext'} PRIMARY KEY, n int")
    script = "SET 'execution.resnapshot' = 'true';" + runner.table(name, "k STRING PRIMARY KEY NOT ENFORCED, n INT")
    script += f"INSERT INTO {name} VALUES ('Ann', 1), ('ann', 2), ('Bob', 3);"
    runner.fails(script, "differs from that of another row")
    runner.stored(policy(directory) + script, f"SELECT n FROM {name} ORDER BY n", ["1", "3"])
    assert len(committed(directory)) == 1


@pytest.mark.parametrize("seed", range(2))
def test_load_of_new_keys_continues_with_upserts_at_an_existing_key(runner, directory, seed):
    rng = random.Random(seed)
    name = create(runner, "id int PRIMARY KEY, v varchar(9) CHECK (v <> 'bad'), note int DEFAULT 7")
    rows = [(key, f"a\t{key}") for key in range(3000)]
    for key, value in [(rng.randrange(500), "changed"), (-1, "bad"), (5000, "old")]:
        rows.insert(rng.randrange(1000, 3000), (key, value))
    runner.database.ask(f"INSERT INTO {name} VALUES (5000, 'older', 8)")
    expected = {key: value for key, value in rows if value != "bad"}

    # The first job loads only new keys.
    script = policy(directory) + "SET 'parallelism.default' = '1';"
    script += runner.table(name, "id INT PRIMARY KEY NOT ENFORCED, v STRING", sink__buffer_flush__max_rows=300, sink__buffer_flush__interval=0)
    for start in range(0, len(rows), 1000):
        script += files(directory, f"part{start}", "id INT NOT NULL, v STRING", lines=(json.dumps({"id": key, "v": v}) for key, v in rows[start:start + 1000]))
        script += f"INSERT INTO {name} SELECT * FROM part{start};"
    stored = [f"{key},{value.replace(chr(9), '-')},{8 if key == 5000 else 7}" for key, value in sorted(expected.items())]
    runner.stored(script, f"SELECT id, REPLACE(v, CHR(9), '-'), note FROM {name} ORDER BY id", stored)
    assert len(committed(directory)) == 1


def test_inexact_value_is_a_bad_row_until_the_query_rounds_it(runner):
    timestamp = "datetime" if is_mariadb(runner) else "timestamp(0)"
    for column, declared, value, remedy, expected in [
            ("decimal(5, 2)", "DECIMAL(5, 3)", "0.004", "ROUND({}, 2)", "0.00"),
            (timestamp, "TIMESTAMP(3)", "TIMESTAMP '2024-01-01 10:00:00.25'", "CAST({} AS TIMESTAMP(0))", "2024-01-01 10:00:00"),
            ("time(0)", "TIME(3)", "TIME '10:00:00.25'", "CAST({} AS TIME(0))", "10:00:00"),
            ("float(24)", "DOUBLE", "1e0 / 3", "CAST({} AS FLOAT)", "0.333333")]:
        name = create(runner, f"v {column}")
        insert = runner.table(name, f"v {declared}") + f"INSERT INTO {name} VALUES ({{}});"
        runner.fails(insert.format(value), "column `v`", remedy.split("(")[0])
        runner.succeeds(insert.format(remedy.format(value)))
        assert [row[:len(expected)] for row in runner.database.ask(f"SELECT v FROM {name}")] == [expected]


@pytest.mark.parametrize("change", ["append", "delete"])
def test_restored_scan_without_a_key_continues_only_if_its_rows_are_unchanged(runner, directory, cleanup, change):
    total = 300_000
    source, sink = create(runner, "id bigint"), create(runner, "id bigint")
    runner.database.ask(f"INSERT INTO {source} SELECT seq FROM " + (f"seq_1_to_{total}" if is_mariadb(runner) else f"generate_series(1, {total}) AS seq"))
    script = KEYS.format(directory=directory).replace("150 ms", "10 ms") + runner.table(source, "id BIGINT") + runner.table(sink, "id BIGINT")
    job = Job(runner.binary, f"{script} INSERT INTO {sink} TABLE {source};", directory)
    cleanup.callback(job.kill)
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv("STREAMKEEPER_FAULT", "after-commit:1")
        job.start()
    assert job.process.wait(60) == -signal.SIGABRT
    assert 0 < counts(runner, sink)[0] < total

    runner.database.ask(f"INSERT INTO {source} VALUES (0)" if change == "append" else f"DELETE FROM {source} WHERE id = 1")
    job.start()
    if change == "append":
        assert job.process.wait(60) == 0, Path(job.log).read_text()
        assert counts(runner, sink) == (total + 1, total + 1)
    else:
        assert job.process.wait(60) == 1
        assert "the rows that it had read have changed" in Path(job.log).read_text()
        assert len(set(counts(runner, sink))) == 1
