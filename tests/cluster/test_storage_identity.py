"""An unmounted or replaced checkpoint disk: nothing is written in its place, and the remedies work."""

import contextlib
import shutil
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.repairs import Standalone
from server import free_port

psycopg = pytest.importorskip("psycopg")

RESUME_TIMEOUT_S = 30


class Site(Standalone):
    """One process with a plain table, whose checkpoints are on a disk at `mount`."""

    def __init__(self, binary, directory):
        self.mount, self.disk = Path(directory, "mount"), Path(directory, "disk")
        self.mount.mkdir()
        self.postgres_port = free_port()
        super().__init__(binary, directory, f"execution.checkpointing.dir={self.mount}/checkpoints", f"sql.postgres.port={self.postgres_port}")
        self.execute("CREATE TABLE log (n int PRIMARY KEY)")
        self.execute("INSERT INTO log VALUES (0)")

    def execute(self, statement, timeout_ms=RESUME_TIMEOUT_S * 1000):
        with psycopg.connect(host="127.0.0.1", port=self.postgres_port, user="ann", autocommit=True) as connection:
            connection.execute(f"SET statement_timeout = {timeout_ms}")
            cursor = connection.execute(statement)
            return sorted(n for (n,) in cursor.fetchall()) if cursor.description else None

    def await_write(self, n):
        def is_acknowledged():
            with contextlib.suppress(psycopg.Error):
                self.execute(f"INSERT INTO log VALUES ({n}) ON CONFLICT (n) DO NOTHING")
                return True

        until("a write is acknowledged", is_acknowledged, RESUME_TIMEOUT_S)

    def unmount(self):
        self.mount.rename(self.disk)
        self.mount.mkdir()

    def remount(self):
        # Only a write that had passed its check when the disk vanished can have reached the mount point.
        strays = [path for path in self.mount.rglob("*") if path.is_file()]
        assert len(strays) <= 1, strays
        shutil.rmtree(self.mount)
        self.disk.rename(self.mount)

    def await_checkpoint(self):
        until("the table has a checkpoint", lambda: list(self.mount.glob("checkpoints/*/chk-*/_completed")), RESUME_TIMEOUT_S)

    def crash(self):
        self.kill()
        self.start()

    def await_problem(self, text):
        until(f"the table's job reports: {text}", lambda: text in self.cli("info", "table default_database.log"))


@pytest.fixture
def site(binary, directory, cleanup):
    site = Site(binary, directory)
    cleanup.callback(site.kill)
    return site


def test_no_write_is_acknowledged_until_the_disk_returns(site):
    site.unmount()
    with pytest.raises(psycopg.Error):
        site.execute("INSERT INTO log VALUES (1)", timeout_ms=1000)
    site.remount()
    site.await_write(2)
    assert "Nothing to accept" in site.cli("accept-storage")

    site.crash()
    assert {0, 2} <= set(site.execute("SELECT n FROM log"))


@pytest.mark.nightly
def test_accepted_disk_gets_a_full_checkpoint_and_the_old_one_is_rejected(site):
    site.unmount()
    until("the alert fires", lambda: "checkpoint-storage-lost" in str(site.get("/v1/streamkeeper/alerts")))
    zookeeper = "127.0.0.1:" + site.arguments[site.arguments.index("--zookeeper-port") + 1]
    assert "accept-storage" in site.cli("doctor", f"--set=high-availability.zookeeper.quorum={zookeeper}", succeeds=False)
    assert "no such local checkpoint directory" in site.cli("accept-storage", "/elsewhere", succeeds=False)
    assert "Accepted" in site.cli("accept-storage")
    site.await_checkpoint()
    site.crash()
    assert site.execute("SELECT n FROM log") == [0]

    shutil.rmtree(site.mount)
    site.disk.rename(site.mount)
    with pytest.raises(psycopg.Error):
        site.execute("INSERT INTO log VALUES (1)", timeout_ms=1000)


@pytest.mark.nightly
@pytest.mark.parametrize("has_id", [True, False], ids=["this release", "earlier release"])
def test_cluster_that_starts_without_its_disk_waits_for_it(site, has_id):
    site.kill()
    if not has_id:
        kazoo = pytest.importorskip("kazoo.client")
        site.start()
        zookeeper = kazoo.KazooClient("127.0.0.1:" + site.arguments[site.arguments.index("--zookeeper-port") + 1])
        site.execute("SELECT n FROM log")
        zookeeper.start()
        zookeeper.delete("/streamkeeper/default/storage")
        zookeeper.stop()
        site.kill()
        (site.mount / "checkpoints/.storage-id").unlink()
    site.unmount()
    site.start()
    site.await_problem("accept-storage")

    site.remount()
    site.await_write(1)
    assert site.execute("SELECT n FROM log") == [0, 1]
    assert (site.mount / "checkpoints/.storage-id").exists()


@pytest.mark.nightly
def test_remedy_of_a_plain_table_without_its_checkpoint_works(site):
    site.kill()
    site.unmount()
    site.start()
    site.await_problem("accept-storage")
    site.cli("accept-storage")
    site.await_problem("DROP TABLE")

    site.execute("DROP TABLE log")
    site.execute("CREATE TABLE log (n int PRIMARY KEY)")
    site.await_write(1)
    assert site.execute("SELECT n FROM log") == [1]


@pytest.mark.nightly
def test_idle_table_replaces_its_deleted_checkpoint(site):
    for checkpoint in site.mount.glob("checkpoints/*/chk-*"):
        shutil.rmtree(checkpoint, ignore_errors=True)
    site.await_checkpoint()
    site.crash()
    assert site.execute("SELECT n FROM log") == [0]


@pytest.mark.nightly
def test_job_with_its_own_directory_commits_nothing_until_that_disk_returns(site):
    own, away, output = (site.directory / name for name in ("own", "away", "out"))
    site.cli("run", "--detached", "-e", f"""SET 'execution.checkpointing.dir' = '{own}'; SET 'execution.checkpointing.interval' = '200 ms';
        CREATE TEMPORARY TABLE ticks (n INT) WITH ('connector' = 'datagen', 'rows-per-second' = '20');
        CREATE TEMPORARY TABLE files (n INT) WITH ('connector' = 'filesystem', 'path' = '{output}', 'format' = 'csv');
        INSERT INTO files SELECT n FROM ticks""")
    until("the job commits", lambda: list(output.glob("part-*")))

    own.rename(away)
    own.mkdir()
    until("the alert fires", lambda: f"{own}/.storage-id" in str(site.get("/v1/streamkeeper/alerts")))
    committed = set(output.glob("part-*"))
    site.await_write(1)
    assert set(output.glob("part-*")) == committed

    own.rmdir()
    away.rename(own)
    until("the job commits again", lambda: set(output.glob("part-*")) > committed, RESUME_TIMEOUT_S)
