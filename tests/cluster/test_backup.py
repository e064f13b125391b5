"""The disaster recovery of docs/operations/backup.md, on a job with incremental state and an exactly-once sink, and what must survive
the replacement of a job's master. The loss of one ensemble member's disk is in tests/keeper."""

import json
import os
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.checks import until
from processes import Cluster
from server import free_port

# Enough keys for incremental checkpoints. Only the non-negative ones reach the sink.
BALLAST_KEYS = 20_000

SCRIPT = """SET 'execution.checkpointing.interval' = '1 h';
CREATE TEMPORARY TABLE numbers (k STRING, n INT) WITH ('connector' = 'filesystem', 'path' = '{root}/in', 'format' = 'csv',
  'source.monitor-interval' = '100 ms');
CREATE TEMPORARY TABLE firsts (n INT) WITH ('connector' = 'filesystem', 'path' = '{root}/out', 'format' = 'csv');
INSERT INTO firsts SELECT n FROM (
  SELECT n, ROW_NUMBER() OVER (PARTITION BY k ORDER BY PROCTIME()) AS place FROM numbers) WHERE place = 1 AND n >= 0;"""


class Site(Cluster):
    """A cluster with a deduplicating job. Each input file repeats all earlier numbers, so lost state duplicates rows."""

    def __init__(self, binary, directory):
        keys = [f"execution.checkpointing.savepoint-dir={directory}/savepoints"]
        super().__init__(binary, f"keeper:{binary}", directory, job_managers=1, task_managers=1, session_ms=10_000, keys=keys)
        self.root = Path(directory)
        self.script = self.root / "job.sql"
        self.script.write_text(SCRIPT.format(root=directory))
        self.count = 0
        (self.root / "in").mkdir()
        self.add_file(range(-BALLAST_KEYS, 0))

    def attempt(self, *words):
        return subprocess.run([self.binary, *map(str, words)], capture_output=True, text=True, timeout=120, check=False,
                              stdin=subprocess.DEVNULL, env=os.environ | {"STREAMKEEPER_CONF": str(self.root / "conf.yaml")})

    def command(self, *words):
        done = self.attempt(*words)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def start_all(self):
        super().start_all()
        (self.root / "conf.yaml").write_text("".join(key.replace("=", ": ", 1) + "\n" for key in self.keys_of("tm0")[1::2]))
        until("the TaskManager registers", lambda: (self.ask("/overview") or {}).get("taskmanagers"))

    def run(self, *options):
        self.id = json.loads(self.command("run", "-f", self.script, "--detached", "--json", *options))["jobid"]
        self.chain = self.root / "checkpoints" / self.id

    def add_file(self, numbers):
        hidden = self.root / "in/.next"
        hidden.write_text("".join(f"{n:0100},{n}\n" for n in numbers))
        hidden.rename(hidden.with_name(f"{self.count}.csv"))

    def feed(self):
        self.count += 10
        self.add_file(range(self.count))

    def output(self):
        return sorted(int(line) for path in self.root.glob("out/part-*") for line in path.read_text().split())

    def advance(self):
        """Adds rows, commits them, and checks the whole output."""
        self.wait_running(self.id)
        self.feed()
        until("the rows are committed", lambda: self.command("checkpoint", self.id) and len(set(self.output())) == self.count)
        assert self.output() == list(range(self.count))

    def run_until_incremental(self, *options):
        self.run(*options)
        self.advance()
        self.advance()
        assert json.loads((self.newest() / "_metadata").read_text().splitlines()[0])["v"] == 4

    def newest(self):
        return self.chain / f"chk-{self.newest_checkpoint()}"

    def revision(self):
        """The revision of the configuration document in the newest checkpoint."""
        return json.loads((self.newest() / "_metadata").read_text().splitlines()[0])["config"]["limits"]["revision"]

    def savepoint(self):
        self.command("savepoint", self.id, self.root / "rescue")
        [path] = self.root.glob("rescue/*")
        return path

    def cancel(self):
        self.command("cancel", self.id)
        until("the job is cancelled", lambda: self.shown("state") == "CANCELED")

    def shown(self, field):
        return (self.job(self.id) or {}).get(field)

    def back_up(self):
        self.command("zk", "backup", "--data-dir", self.server.data, self.root / "backup")

    def lose_zookeeper(self):
        self.stop_all()
        shutil.rmtree(self.server.data)
        os.mkdir(self.server.data)

    def restore(self):
        self.lose_zookeeper()
        self.command("zk", "restore", "--data-dir", self.server.data, self.root / "backup")
        self.start_all()

    def replace_waiting_job(self, reason, source):
        until(f"the job waits: {reason}", lambda: reason in str(self.shown("problems")))
        self.command("gc", "--yes")
        self.cancel()
        self.command("gc", "--yes")
        self.run("--from-savepoint", source)
        self.advance()

    def block_markers(self):
        """Puts directories in the place of the next completion markers, and returns them."""
        newest = self.newest_checkpoint()
        obstacles = [self.chain / f"chk-{newest + n}/_completed" for n in range(1, 60)]
        for obstacle in obstacles:
            obstacle.mkdir(parents=True)
        return obstacles

    def fail_over(self):
        self.kill("jm0")
        self.start("jm0")

    def lose_checkpoint_disk(self):
        """Replaces the directory with a file, and lets checkpoints of new rows fail."""
        (self.root / "checkpoints").rename(self.root / "lost")
        (self.root / "checkpoints").touch()
        for _ in range(4):
            self.feed()
            assert self.attempt("checkpoint", self.id).returncode != 0


class StandaloneSite(Site):
    """The same job in one `standalone` process."""

    def __init__(self, binary, directory):
        super().__init__(binary, directory)
        self.data = self.root / "data"
        self.zookeeper_port = free_port()

    def start_all(self):
        (self.root / "conf.yaml").write_text(f"rest.port: {self.rest['jm0']}\njobmanager.rpc.port: {self.rpc['jm0']}\n")
        command = [self.binary, "standalone", "--data-dir", self.data, "--zookeeper-port", str(self.zookeeper_port)]
        with open(self.root / "logs/standalone.log", "a") as log:
            environment = os.environ | {"STREAMKEEPER_CONF": str(self.root / "conf.yaml")}
            self.running["standalone"] = subprocess.Popen(command, stdout=log, stderr=log, env=environment)
        until("the TaskManager registers", lambda: (self.ask("/overview") or {}).get("taskmanagers"))

    def newest(self):
        return max(self.data.rglob("_completed"), key=lambda marker: int(marker.parent.name.removeprefix("chk-"))).parent


@pytest.fixture
def site(binary, directory):
    site = Site(binary, directory)
    try:
        site.start_all()
        yield site
    finally:
        site.stop_all()


@pytest.mark.parametrize("retained", [1, pytest.param(10, marks=pytest.mark.nightly)])
def test_restored_backup_resumes_from_the_newest_checkpoint(site, retained):
    site.run_until_incremental("--set", f"execution.checkpointing.num-retained={retained}")
    site.back_up()
    site.command("rescale", site.id, "-p", 2)
    site.advance()
    site.feed()
    until("output is pending", lambda: site.command("savepoint", site.id) and list(site.root.glob("out/.part*")))

    site.restore()
    site.advance()
    assert "resumes from the newer" in site.command("events")
    assert not list(site.root.glob("out/.part*")), "the output of attempts after the backup is aborted"


@pytest.mark.nightly
def test_backup_from_before_the_first_placement(site):
    site.kill("tm0")
    until("no slot is left", lambda: (site.ask("/overview") or {}).get("taskmanagers") == 0)
    site.run()
    site.back_up()
    site.start("tm0")
    site.advance()
    site.restore()
    site.advance()


@pytest.mark.nightly
def test_job_that_was_upgraded_after_the_backup_waits(site):
    site.run_until_incremental()
    site.back_up()
    site.script.write_text(site.script.read_text().replace("100 ms", "90 ms"))
    # It returns long before the next periodic checkpoint.
    site.command("upgrade", site.id, "-f", site.script)
    site.advance()
    site.restore()
    site.replace_waiting_job("was upgraded", site.chain)


@pytest.mark.nightly
def test_job_that_ended_after_the_backup_waits(site):
    site.run_until_incremental("--set", "execution.checkpointing.externalized-checkpoint-retention=RETAIN_ON_CANCELLATION")
    site.back_up()
    site.advance()
    site.cancel()
    until("the end is recorded", lambda: '"has_ended":true' in (site.chain / "_owner").read_text())
    site.restore()
    site.replace_waiting_job("the job ended", site.chain)


@pytest.mark.nightly
def test_job_that_was_submitted_after_the_backup_is_resubmitted(site):
    site.back_up()
    site.run_until_incremental()
    site.restore()
    assert site.id not in site.command("list")
    site.run("--from-savepoint", site.chain)
    site.advance()


@pytest.mark.nightly
def test_job_that_was_rescaled_after_the_backup_is_rescaled_again(site):
    def parallelism():
        return max(vertex["parallelism"] for vertex in site.wait_running(site.id)[0]["vertices"])

    site.run_until_incremental()
    site.back_up()
    site.command("rescale", site.id, "-p", 2)
    site.advance()
    site.restore()
    site.advance()
    assert parallelism() == 1
    site.command("rescale", site.id, "-p", 2)
    site.advance()
    assert parallelism() == 2


@pytest.mark.nightly
def test_job_keeps_a_newer_configuration_until_the_restored_document_overtakes_it(site):
    def set_minimum(minimum):
        site.command("config", "set", "limits", f"min={minimum}")

    site.script.write_text(site.script.read_text().replace("n >= 0", "n >= CAST(CONFIG('limits', 'min') AS INT)"))
    set_minimum(10**6)
    site.run()
    site.wait_running(site.id)
    site.back_up()
    set_minimum(10**5)
    set_minimum(0)
    until("the job has the revision", lambda: site.command("checkpoint", site.id) and site.revision() == 3)
    site.advance()
    site.advance()

    site.restore()
    site.advance()
    for _ in range(3):
        assert site.revision() == 3
        set_minimum(0)
    until("the job has the revision", lambda: site.command("checkpoint", site.id) and site.revision() == 4)
    site.advance()


@pytest.mark.nightly
def test_dropped_table_and_changed_document_are_traced_and_restored(site):
    create = "CREATE TABLE orders (n INT) WITH ('connector' = 'datagen')"
    site.script.write_text(site.script.read_text().replace("n >= 0", "n >= CAST(CONFIG('limits', 'min') AS INT)"))
    site.command("config", "set", "limits", "min=0")
    site.run_until_incremental()

    address = f"127.0.0.1:{site.rest['jm0']}"
    site.command("sql", "-m", address, "-e", f"{create}; DROP TABLE orders")
    assert "orders" in site.command("events")
    site.command("sql", "-m", address, "-e", create)

    site.command("config", "set", "limits", "min=1000000")
    assert len(site.command("config", "history", "limits", "--json").splitlines()) == 2
    site.command("config", "rollback", "limits", 1)
    until("the job has the revision", lambda: site.command("checkpoint", site.id) and site.revision() == 3)
    site.advance()


@pytest.mark.nightly
@pytest.mark.parametrize("method", ["copy", "backup"])
def test_standalone_resumes_from(binary, directory, method):
    site = StandaloneSite(binary, directory)
    data = site.root / "data"
    try:
        site.start_all()
        site.run_until_incremental()
        if method == "copy":
            site.stop_all()
            shutil.copytree(data, site.root / "copy")
            shutil.rmtree(data)
            site.data = site.root / "copy"
        else:
            site.command("zk", "backup", "--data-dir", data / "zookeeper", site.root / "backup")
            site.advance()
            site.stop_all()
            shutil.rmtree(data / "zookeeper")
            site.command("zk", "restore", "--data-dir", data / "zookeeper", site.root / "backup")
        site.start_all()
        site.advance()
    finally:
        site.stop_all()


def test_newer_checkpoints_without_markers_are_not_collected(site):
    site.run_until_incremental()
    site.back_up()
    site.advance()
    site.advance()
    site.stop_all()
    for marker in site.chain.glob("*/_completed"):
        marker.unlink()
    site.restore()
    site.replace_waiting_job("without a completion marker", site.chain)


@pytest.mark.nightly
def test_savepoint_replaces_the_checkpoints_of_a_job_that_is_down(site):
    site.run_until_incremental()
    savepoint = site.savepoint()
    site.back_up()
    site.stop_all()
    shutil.rmtree(site.root / "checkpoints")
    site.restore()
    until("the job names the remedy", lambda: "accept-storage" in str(site.shown("problems")))
    site.command("accept-storage")
    site.replace_waiting_job("cancel the job and resubmit it", savepoint)


def test_job_directory_is_restored_after_losing_zookeeper(site):
    site.run_until_incremental()
    site.lose_zookeeper()
    # A manifest that no pointer has named, as a deposed leader leaves it.
    (site.chain / "chk-999").mkdir()
    (site.chain / "chk-999/_metadata").touch()

    site.start_all()
    assert "firsts" in site.command("savepoint", "inspect", site.chain)
    site.run("--from-savepoint", site.chain)
    site.advance()


def test_running_job_survives_lost_files_and_a_replaced_disk_and_moves_to_another_disk(site):
    site.run_until_incremental()
    for path in list(site.chain.glob("*/state-*")):
        path.unlink(missing_ok=True)
    site.advance()

    site.lose_checkpoint_disk()
    (site.root / "checkpoints").unlink()
    site.command("accept-storage")
    site.advance()
    assert site.shown("restarts") == 0

    shutil.rmtree(site.root / "lost")
    site.lose_checkpoint_disk()
    savepoint = site.savepoint()
    site.cancel()
    site.run("--from-savepoint", savepoint, "--set", f"execution.checkpointing.dir={site.root}/other")
    site.advance()


@pytest.mark.nightly
def test_new_leader_adopts_the_tasks_while_the_checkpoint_disk_is_lost(site):
    site.run_until_incremental()
    site.lose_checkpoint_disk()
    site.fail_over()
    site.wait_running(site.id)
    savepoint = site.savepoint()
    assert (savepoint / "_metadata").exists()

    (site.root / "checkpoints").unlink()
    site.command("accept-storage")
    site.advance()
    assert site.shown("restarts") == 0

    # The checkpoint on the new disk is sufficient by itself.
    site.kill("tm0")
    site.start("tm0")
    until("the job restarts", lambda: site.shown("restarts"))
    site.advance()


@pytest.mark.nightly
def test_output_is_not_committed_without_a_completion_marker(site):
    site.run_until_incremental("--set", "execution.checkpointing.num-retained=10")
    site.back_up()
    site.advance()
    committed = site.output()

    obstacles = site.block_markers()
    for _ in range(2):
        site.feed()
        until("output is pending", lambda: site.command("savepoint", site.id) and list(site.root.glob("out/.part*")))
        assert "completion marker" in site.attempt("checkpoint", site.id).stderr
    assert site.output() == committed and site.shown("restarts") == 0

    site.stop_all()
    for obstacle in obstacles:
        shutil.rmtree(obstacle, ignore_errors=True)
    site.restore()
    site.advance()


@pytest.mark.nightly
def test_stop_waits_for_its_completion_marker(site):
    site.run_until_incremental()
    obstacles = site.block_markers()
    with ThreadPoolExecutor() as executor:
        stop = executor.submit(site.command, "stop", site.id, "--json")
        until("the job waits", lambda: "waits to commit its last checkpoint" in str(site.job(site.id)))
        assert not stop.done()
        for obstacle in obstacles:
            # The marker may be written as soon as its path is free.
            obstacle.rmdir()
        location = json.loads(stop.result())["location"]
    site.run("--from-savepoint", location)
    site.advance()


@pytest.mark.nightly
@pytest.mark.parametrize("command", ["savepoint", "stop"])
def test_command_survives_a_leader_failover(site, command):
    site.run_until_incremental()
    site.freeze("tm0")
    with ThreadPoolExecutor() as executor:
        request = executor.submit(site.command, command, site.id, "--json")
        until("the savepoint begins", lambda: site.ask(f"/jobs/{site.id}/checkpoints", timeout=30)["counts"]["in_progress"])
        site.fail_over()
        site.thaw("tm0")
        location = json.loads(request.result())["location"]
    if command == "savepoint":
        site.cancel()
    site.run("--from-savepoint", location)
    site.advance()


def test_savepoints_and_a_stop_succeed_during_rescales(site):
    site.run_until_incremental()
    for parallelism, request in [(2, "savepoints"), (1, "savepoints"), (2, "stop")]:
        site.wait_running(site.id)
        site.feed()
        site.freeze("tm0")
        site.command("rescale", site.id, "-p", parallelism, "--detached")
        until("the rescale begins", lambda: site.ask(f"/jobs/{site.id}/checkpoints", timeout=30)["counts"]["in_progress"])
        accepted = site.ask(f"/jobs/{site.id}/{request}", "POST", {}, timeout=30)
        site.thaw("tm0")

        status = f"/jobs/{site.id}/savepoints/{accepted['request-id']}"
        outcome = until("the request ends", lambda status=status: (site.ask(status) or {}).get("operation"))
        assert "location" in outcome, outcome
    site.run("--from-savepoint", outcome["location"])
    site.advance()


@pytest.mark.nightly
def test_restart_limit_survives_a_rescale(site):
    site.run("--set", "restart-strategy.type=fixed-delay", "--set", "restart-strategy.fixed-delay.attempts=1")
    site.advance()
    site.kill("tm0")
    site.start("tm0")
    until("the job restarts", lambda: site.shown("restarts") == 1)
    site.command("rescale", site.id, "-p", 2)
    site.advance()
    site.kill("tm0")
    until("the job fails", lambda: site.shown("state") == "FAILED")
