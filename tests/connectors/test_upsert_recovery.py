"""An upsert sink without transactions holds the query's result after a crash, a stop, a rescale and an upgrade."""

import json
import os
import re
import subprocess
import time
from pathlib import Path

import pytest

from harness.checks import check, until
from harness.jobs.jdbc import JdbcRunner
from harness.jobs.job import Job
from server import free_port


class Pipeline:
    """Counts the orders of each customer. An insert-only copy of the changes, `progress`, shows how far the job has read."""

    def __init__(self, binary, postgres, directory):
        self.runner = JdbcRunner(binary, postgres)
        self.ask = postgres.ask
        self.directory = Path(directory)
        (self.directory / "orders").mkdir()
        self.ask("DROP TABLE IF EXISTS counts, progress; CREATE TABLE counts (customer int PRIMARY KEY, n bigint, doubled bigint); CREATE TABLE progress (id int)")

    def script(self, interval, parallelism=2, has_doubled=False):
        column, value = (", doubled BIGINT", ", 2 * COUNT(*)") if has_doubled else ("", "")
        return f"""
            SET 'execution.checkpointing.interval' = '{interval}';
            SET 'execution.checkpointing.dir' = '{self.directory}/checkpoints';
            SET 'execution.checkpointing.externalized-checkpoint-retention' = 'RETAIN_ON_CANCELLATION';
            SET 'table.exec.mini-batch.enabled' = 'true';
            SET 'parallelism.default' = '{parallelism}';
            CREATE TABLE orders (id INT, customer INT) WITH ('connector' = 'filesystem', 'format' = 'debezium-json',
              'path' = '{self.directory}/orders', 'source.monitor-interval' = '50 ms');
            {self.runner.table("counts", "customer INT PRIMARY KEY NOT ENFORCED, n BIGINT" + column)}
            {self.runner.table("progress", "id INT", sink__delivery_guarantee="at-least-once")}
            EXECUTE STATEMENT SET BEGIN
              INSERT INTO counts SELECT customer, COUNT(*){value} FROM orders GROUP BY customer;
              INSERT INTO progress SELECT id FROM TO_CHANGELOG(input => TABLE orders);
            END;""".replace("CREATE TABLE", "CREATE TEMPORARY TABLE")

    def write(self, name, *changes):
        """Writes a file of changes, each as (operation, id, customer)."""
        events = [{"op": op, "before" if op == "d" else "after": {"id": order, "customer": customer}} for op, order, customer in changes]
        staged = self.directory / "staged"
        staged.write_text("".join(json.dumps(event) + "\n" for event in events))
        staged.rename(self.directory / "orders" / name)

    def wait_until_read(self, order):
        until(f"order {order} is read", lambda: self.ask(f"SELECT id FROM progress WHERE id = {order}"))

    def log_segments(self):
        root = self.directory / "checkpoints"
        return [name for path, _, names in os.walk(root) if "undo" in os.path.relpath(path, root) for name in names]

    def counts(self):
        return self.ask("SELECT customer, n FROM counts ORDER BY 1")

    def wait_for_counts(self, *expected):
        until(f"the sink has {expected}", lambda: self.counts() == list(expected))


@pytest.fixture
def pipeline(binary, postgres, directory):
    return Pipeline(binary, postgres, directory)


@pytest.mark.parametrize("has_checkpoint", [True, False])
def test_change_that_the_replay_cancels_leaves_no_row_and_no_log(binary, pipeline, directory, cleanup, has_checkpoint):
    def start(interval, parallelism):
        # Each run has another table option, and so other uids.
        job = Job(binary, pipeline.script(interval, parallelism).replace("'50 ms'", f"'5{parallelism} ms'"), directory)
        cleanup.callback(job.kill)
        job.start()
        return job

    pipeline.write("1", ("c", 1, 1))
    if has_checkpoint:
        job = start("100 ms", 2)
        pipeline.wait_for_counts("1,1")
        until("a checkpoint is complete", job.has_checkpoint)
        job.kill()

    job = start("1 h", 1)
    pipeline.write("2", ("c", 2, 2))
    pipeline.wait_for_counts("1,1", "2,1")
    job.kill()
    assert pipeline.log_segments()

    # The replay reads the order and its deletion in one batch.
    pipeline.write("2", ("c", 2, 2), ("d", 2, 2), ("c", 3, 1))
    start("100 ms", 3)
    pipeline.wait_for_counts("1,2")
    until("the log is deleted", lambda: not pipeline.log_segments())


def test_job_with_another_input_undoes_no_rows_of_the_same_sink(binary, pipeline, directory, cleanup):
    pipeline.write("1", ("c", 1, 1))
    job = Job(binary, pipeline.script("1 h"), directory)
    cleanup.callback(job.kill)
    job.start()
    pipeline.wait_for_counts("1,1")

    Path(directory, "other").write_text(json.dumps({"op": "c", "after": {"id": 2, "customer": 2}}) + "\n")
    bounded = pipeline.script("1 h").replace("/orders', 'source.monitor-interval' = '50 ms'", "/other'")
    subprocess.run([binary, "sql", "-e", bounded], check=True, timeout=120)
    assert pipeline.counts() == ["1,1", "2,1"]


def test_ttl_drops_no_delete_of_a_copy(binary, postgres, directory, cleanup):
    copies = [
        ("n INT", "SELECT id, n FROM {}"),
        ("n INT", "SELECT id, n + 1 FROM {} WHERE id > 1"),
        ("n INT NOT NULL", "SELECT id, n FROM {}"),
        ("n INT", "SELECT id, n FROM {} WHERE n > 0"),
        ("n INT", "SELECT n, id FROM {}"),
    ]
    postgres.ask("CREATE TABLE users (id int PRIMARY KEY, n int); INSERT INTO users SELECT n, n FROM generate_series(1, 6) n")
    script = "SET 'table.exec.state.ttl' = '100 ms'; SET 'execution.checkpointing.interval' = '1 s';"
    inserts = ""
    for index, (column, query) in enumerate(copies):
        postgres.ask(f"CREATE TABLE copy{index} (id int PRIMARY KEY, {column})")
        script += JdbcRunner(binary, postgres).table(f"copy{index}", f"id INT PRIMARY KEY NOT ENFORCED, {column}")
        script += f"""CREATE TABLE users{index} (id INT PRIMARY KEY NOT ENFORCED, n INT) WITH ('connector' = 'postgres-cdc', 'changelog-mode' = 'upsert',
            'hostname' = '127.0.0.1', 'port' = '{postgres.port}', 'username' = 'postgres', 'password' = 'unused', 'database-name' = 'postgres',
            'schema-name' = 'public', 'table-name' = 'users', 'slot.name' = 'users{index}');"""
        inserts += f"INSERT INTO copy{index} {query.format(f'users{index}')};"
    job = Job(binary, f"{script} EXECUTE STATEMENT SET BEGIN {inserts} END;", directory)
    cleanup.callback(job.kill)
    job.start()

    def are_equal():
        job.check()
        return all(sorted(postgres.ask(f"TABLE copy{index}")) == sorted(postgres.ask(query.format("users"))) for index, (_, query) in enumerate(copies))

    until("the snapshot is copied", are_equal)
    time.sleep(0.5)
    postgres.ask("DELETE FROM users WHERE id <= 2; UPDATE users SET n = -3 WHERE id = 3; UPDATE users SET id = 40 WHERE id = 4")
    until("the changes of expired keys are copied", are_equal)
    assert re.findall(r"does not apply to the stored rows of `\S*users(\d)`", Path(job.log).read_text()) == ["2", "3", "4"]


def test_sink_is_fresh_through_rescale_stop_drain_upgrade_and_a_new_job(binary, pipeline, directory, cleanup):
    rest = free_port()
    log = Path(directory, "log")
    command = [binary, "standalone", "--data-dir", f"{directory}/data", "--zookeeper-port", str(free_port())]
    command += ["--set", f"rest.port={rest}", "--set", f"jobmanager.rpc.port={free_port()}", "--set", "taskmanager.numberOfTaskSlots=4"]
    output = cleanup.enter_context(log.open("w"))
    cleanup.callback(cleanup.enter_context(subprocess.Popen(command, stdout=output, stderr=output)).kill)
    until("the TaskManager has registered", lambda: "taskmanager-registered" in log.read_text())

    def run(*words):
        done = subprocess.run([binary, *words, "-m", f"127.0.0.1:{rest}"], check=False, capture_output=True, text=True, timeout=120)
        check(done.returncode == 0, f"{words}: {done.stderr}")
        return done.stdout

    def submit(script, *options):
        return re.findall("[0-9a-f]{32}", run("run", "--detached", *options, "-e", script))[0]

    def add_order(order):
        pipeline.write(str(order), ("c", order, 1))
        pipeline.wait_until_read(order)

    job = submit(pipeline.script("1 h"))
    add_order(1)
    run("rescale", job, "-p", "3")
    pipeline.wait_for_counts("1,1")

    for order, options in [(2, []), (3, ["--drain"])]:
        add_order(order)
        pipeline.wait_for_counts(f"1,{order}")
        savepoints = Path(directory, f"stop-{order}")
        run("stop", job, "-p", str(savepoints), *options)
        assert pipeline.counts() == [f"1,{order}"]
        job = submit(pipeline.script("1 h"), "--from-savepoint", str(next(savepoints.iterdir())))

    # A new job with other uids takes the log over, and its source skips the changes that were written.
    pipeline.write("skipped", ("c", 8, 1), ("c", 9, 9))
    pipeline.wait_for_counts("1,4", "9,1")
    run("cancel", job)
    Path(directory, "orders/skipped").unlink()
    checkpoint = next(Path(directory, "checkpoints", job).glob("chk-*"))
    job = submit(pipeline.script("1 h").replace("'50 ms'", "'60 ms'"), "--from-savepoint", str(checkpoint))
    pipeline.wait_for_counts("1,3")

    add_order(4)
    run("upgrade", job, "--savepoint-dir", f"{directory}/upgrade", "-e", pipeline.script("100 ms", has_doubled=True))
    pipeline.wait_for_counts("1,4")
    add_order(5)
    until("the added column is written", lambda: pipeline.ask("SELECT * FROM counts") == ["1,5,10"])
