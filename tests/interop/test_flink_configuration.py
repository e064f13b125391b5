"""Flink's configuration works here: its fallback keys, port ranges and reporter, and its ZooKeeper path is protected."""

import json
import os
import re
import socket
import subprocess
import urllib.request
from pathlib import Path

import pytest

from harness.checks import is_listening, until
from harness.paths import FOREIGN, ROOT
from server import free_port

# Flink falls back from these keys to another supported key, and so does the code that reads them.
DERIVED_KEYS = {"rest.address": "jobmanager.rpc.address", "rest.bind-port": "rest.port"}


@pytest.mark.needs("flink")
def test_supported_keys_have_all_fallback_keys_of_flink(binary):
    aliases = {}
    for line in subprocess.run([binary, "config", "keys", "--json"], check=True, capture_output=True, text=True).stdout.splitlines():
        row = json.loads(line)
        if row["file"] == "streamkeeper.yaml":
            aliases[row["key"]] = set(re.findall(r"`([^`]+)`", row["help"].partition("also as ")[2]))
    for key, source in DERIVED_KEYS.items():
        aliases[key] |= {source, *aliases[source]}

    lib = FOREIGN / "flink/pyflink/lib"
    command = ["java", "-XX:TieredStopAtLevel=1", "-cp", f"{lib}/*", ROOT / "tests/programs/FlinkOptions.java",
               *lib.glob("flink-dist-*.jar"), *lib.glob("flink-table-api-*.jar")]
    options = [line.split() for line in subprocess.run(command, check=True, capture_output=True, text=True).stdout.splitlines()]
    shared = [(key, set(fallbacks)) for key, *fallbacks in options if key in aliases]
    assert len(shared) > 80
    assert {key: fallbacks - aliases[key] for key, fallbacks in shared if fallbacks - aliases[key]} == {}


@pytest.fixture
def start(binary, directory, cleanup):
    """Starts a keeper, and returns a function that starts a process of its cluster."""
    def start_process(name, *arguments, settings=None):
        settings = {} if name == "keeper" else {"recovery.zookeeper.quorum": start_process.quorum, "state.checkpoints.dir": directory} | settings
        with open(f"{directory}/{name}.log", "w") as log:
            process = subprocess.Popen([binary, name, *arguments, *(word for pair in settings.items() for word in ("--set", "=".join(pair)))],
                                       stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=directory)
        cleanup.callback(process.wait)
        cleanup.callback(process.kill)
        return process

    port = free_port()
    start_process.quorum = f"127.0.0.1:{port}"
    start_process("keeper", "--data-dir", "keeper", "--listen", "127.0.0.1", "--client-port", str(port))
    until("the keeper", lambda: is_listening(port))
    return start_process


def test_servers_take_the_first_free_port_of_a_range(start, directory, cleanup):
    taken = cleanup.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
    rpc, data, metrics = free_port(), free_port(), free_port()
    settings = {"rest.port": "0", "high-availability.jobmanager.port": f"{taken},{rpc}-{rpc}", "taskmanager.data.port": f"{taken},{data}",
                "metrics.reporter.prom.factory.class": "org.apache.flink.metrics.prometheus.PrometheusReporterFactory",
                "metrics.reporter.prom.port": f"{taken},{metrics}", "execution.checkpointing.mode": "AT_LEAST_ONCE"}
    start("jobmanager", settings=settings)
    start("taskmanager", settings=settings)
    until("the ports", lambda: all(map(is_listening, (rpc, data, metrics))))

    def scrape(path):
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://127.0.0.1:{metrics}{path}") as response:
            return response.read().decode()

    until("the TaskManager's metrics", lambda: re.search(r"^flink_jobmanager_numRegisteredTaskManagers\S* 1", scrape("/metrics"), re.MULTILINE))
    assert "flink_jobmanager_" in scrape("/") and "flink_jobmanager_" in scrape("/jobs")
    assert "no effect" not in Path(directory, "jobmanager.log").read_text()


@pytest.mark.parametrize("znode", ["leader/latch/_c_1-latch-0000000000", "jobgraphs"])
def test_jobmanager_stops_among_the_znodes_of_flink(binary, start, directory, znode):
    def shell(*command):
        return subprocess.run([binary, "zk", "-server", start.quorum, *command], check=True, capture_output=True, text=True).stdout

    path = ""
    for name in f"flink/default/{znode}".split("/"):
        path = os.path.join(path or "/", name)
        shell("create", path)
    before = shell("ls", "-R", "/flink")

    assert start("jobmanager", settings={"high-availability.zookeeper.path.root": "/flink", "rest.port": "0", "jobmanager.rpc.port": "0"}).wait(60) != 0
    assert f"has created {path}; set high-availability.cluster-id" in Path(directory, "jobmanager.log").read_text()
    assert shell("ls", "-R", "/flink") == before
