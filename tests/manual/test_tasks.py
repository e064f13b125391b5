"""Follows each task page literally, in an empty directory."""

import os
import subprocess
from pathlib import Path

import pytest

from harness.checks import until
from harness.manual import BLOCK, LOOPBACK_UP, follow
from harness.paths import ROOT

TASKS = ROOT / "docs/tasks"
APACHE_SCRIPTS = "/usr/share/zookeeper/bin"


def test_each_page_has_a_test():
    assert not [page.name for page in TASKS.iterdir() if f"test_{page.stem.replace('-', '_')}" not in globals()]


@pytest.mark.nightly
def test_explore_a_topic(binary, directory, kafka):
    (records,) = (content for _, language, content in BLOCK.findall((TASKS / "explore-a-topic.md").read_text()) if language == "json")
    kafka.create("clicks")
    producer = kafka.producer(**{"enable.idempotence": True})
    for record in records.splitlines():
        producer.produce("clicks", record)
    producer.flush()

    follow("tasks/explore-a-topic.md", binary, directory, [("localhost:9092", kafka.address)])


@pytest.mark.nightly
def test_mirror_a_database(binary, directory, postgres):
    follow("tasks/mirror-a-database.md", binary, directory, [("5432", str(postgres.port))])
    assert not postgres.ask("SELECT slot_name FROM pg_replication_slots")


def test_add_a_window(binary, directory):
    follow("tasks/add-a-window.md", binary, directory)


@pytest.mark.nightly
@pytest.mark.netns
def test_change_a_job(binary, directory):
    subprocess.run(LOOPBACK_UP, check=True)
    follow("tasks/change-a-job.md", binary, directory)


@pytest.mark.netns
def test_repair_a_job(binary, directory):
    subprocess.run(LOOPBACK_UP, check=True)
    follow("tasks/repair-a-job.md", binary, directory)


@pytest.mark.nightly
@pytest.mark.netns
def test_size_a_cluster(binary, directory):
    subprocess.run(LOOPBACK_UP, check=True)
    follow("tasks/size-a-cluster.md", binary, directory)


def test_move_from_flink(binary, directory):
    follow("tasks/move-from-flink.md", binary, directory)


@pytest.mark.nightly
@pytest.mark.netns
@pytest.mark.needs("zookeeper")
def test_move_from_zookeeper(binary, directory, cleanup, monkeypatch):
    subprocess.run(LOOPBACK_UP, check=True)
    monkeypatch.setenv("PATH", APACHE_SCRIPTS, prepend=os.pathsep)
    monkeypatch.setenv("JMXDISABLE", "true")
    monkeypatch.setenv("JVMFLAGS", "-Xmx128m -XX:TieredStopAtLevel=1 -XX:+UseSerialGC")
    config = Path(directory, "work/zk/zoo.cfg")
    config.parent.mkdir(parents=True)
    config.write_text(f"dataDir={config.parent}\nclientPort=2181\nclientPortAddress=127.0.0.1\nadmin.enableServer=false\n")

    apache = subprocess.Popen(["zkServer.sh", "start-foreground", config])
    cleanup.callback(apache.wait)
    cleanup.callback(apache.kill)
    config.with_name("zookeeper_server.pid").write_text(str(apache.pid))
    create = [binary, "zk", "-server", "localhost:2181", "create", "-s", "/app", "data"]
    until("Apache ZooKeeper accepts a write", lambda: subprocess.run(create, check=False).returncode == 0)

    follow("tasks/move-from-zookeeper.md", binary, directory)
    assert "/app" in Path(directory, "work/before.txt").read_text()
    assert apache.poll() is not None
