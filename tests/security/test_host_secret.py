"""`security.hosts.secret` keeps other hosts out of a cluster.

Three hosts, each a network namespace, share a secret. A fourth can neither join the ensemble nor read its znodes until it has
the secret. The secret can be rotated and removed. Hosts without one generate it.
"""

import os
import re
import shutil
import subprocess
import time
from collections.abc import Callable

import pytest

import hosts
from harness.checks import expect_that, fail

BASE = "/streamkeeper/default"
pytestmark = pytest.mark.netns

NAMES = ["a", "b", "c", "d"]
TABLE = """CREATE TABLE IF NOT EXISTS kept (n INT) WITH
    ('connector' = 'jdbc', 'url' = 'jdbc:postgresql://127.0.0.1/x', 'table-name' = 't', 'password' = 'planted')"""

INSERT = "CREATE TEMPORARY TABLE hole (n INT) WITH ('connector' = 'blackhole'); INSERT INTO hole SELECT n FROM kept"
NUMBERS = """CREATE TEMPORARY TABLE numbers (n INT) WITH
    ('connector' = 'datagen', 'fields.n.kind' = 'sequence', 'fields.n.start' = '1', 'fields.n.end' = '1000');
    SELECT SUM(total) FROM (SELECT SUM(n) AS total FROM numbers GROUP BY n % 50)"""


class HostCluster:
    def __init__(self, binary: str, directory: str) -> None:
        self.binary, self.directory = binary, directory
        self.net = hosts.Hosts(NAMES)
        self.running: dict[str, subprocess.Popen] = {}
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("STREAMKEEPER_")}
        addresses = ",".join(f"IP:{self.net.address(name)}" for name in NAMES)
        for command in [
            ["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", "2", "-subj", "/CN=all",
             "-addext", f"subjectAltName={addresses}", "-keyout", "own.key", "-out", "own.pem"],
        ]:
            subprocess.run(["openssl", *command], cwd=self.directory, check=True, capture_output=True)
        for name in ("secret", "other"):
            self.write(name, f"a secret of all hosts: {name}\n")

    def environment_of(self, name: str) -> dict[str, str]:
        return self.environment | {"XDG_STATE_HOME": f"{self.directory}/state-{name}"}

    def write(self, name: str, text: str) -> None:
        with open(f"{self.directory}/{name}", "w") as file:
            file.write(text)

    def read(self, name: str) -> str:
        with open(f"{self.directory}/{name}") as file:
            return file.read()

    def start(self, name: str, others: str, *keys: str) -> None:
        own = ["taskmanager.numberOfTaskSlots=1", f"execution.checkpointing.dir={self.directory}/checkpoints",
               "high-availability.zookeeper.client.session-timeout=4 s"]
        addresses = ",".join(self.net.address(other) for other in others)
        command = [self.binary, "standalone", "--data-dir", name, "--hosts", addresses]
        command += [part for key in [*own, *keys] for part in ("--set", key)]
        with open(f"{self.directory}/{name}.log", "w") as log:
            self.running[name] = subprocess.Popen([*self.net.within(name), *command], stdout=log, stderr=log, cwd=self.directory,
                                                  env=self.environment_of(name))

    def stop(self, *names: str) -> None:
        for name in names or list(self.running):
            process = self.running.pop(name)
            process.kill()
            process.wait()

    def run(self, name: str, *words: str, given: str | None = None) -> str:
        """What a command on a host says."""
        done = subprocess.run([*self.net.within(name), self.binary, *words], check=False, input=given, capture_output=True, text=True,
                              cwd=self.directory, timeout=60, env=self.environment_of(name))
        return done.stdout + done.stderr

    def shell(self, name: str, server: str, *lines: str) -> str:
        return self.run(name, "zk", "-timeout", "3000", "-server", f"{self.net.address(server)}:2181", given="\n".join([*lines, "quit"]) + "\n")

    def members(self, server: str) -> int:
        return self.shell("a", server, "get /zookeeper/config").count("server.")

    def until(self, what: str, look: Callable[[], object], seconds: float = 60) -> None:
        end = time.monotonic() + seconds
        while not look():
            if time.monotonic() > end:
                fail(f"{what}: not within {seconds} s; logs are in {self.directory}")
            time.sleep(0.1)

    def leads(self, name: str) -> bool:
        return "kept" in self.run(name, "run", "-m", f"{self.net.address(name)}:8081", "-e", "SHOW TABLES")


def test_hosts_generate_a_secret_that_local_commands_find(binary, directory, cleanup):
    cluster = HostCluster(binary, directory)
    cleanup.callback(cluster.net.close)
    cleanup.callback(cluster.stop)
    for name in "abc":
        cluster.start(name, "abc")
    where = {name: ["-m", f"{cluster.net.address(name)}:8081"] for name in "abc"}
    cluster.until("a cluster with a table", lambda: "error" not in cluster.run("a", "run", *where["a"], "-e", TABLE))
    for name in "abc":
        cluster.until(f"host {name}", lambda name=name: cluster.leads(name))

    # Each host has one slot, so the rows cross the hosts' mutual TLS.
    query = "SET 'parallelism.default' = '3'; SET 'execution.runtime-mode' = 'batch'; " + NUMBERS
    assert "500500" in cluster.run("b", "sql", *where["c"], "-e", query)
    assert re.search("(?m)^ok +znodes", cluster.run("a", "doctor", "--security", *where["a"]))

    assert len(re.findall("(?m)^ok +reach", told := cluster.run("a", "doctor", *where["a"]))) == 3, told

    # Host d runs no process of the cluster.
    assert "user admin" in cluster.run("d", "list", *where["a"])
    for login in [[], ["addauth digest any:password"]]:
        for request in [f"ls {BASE}", "ls /", "get /zookeeper/config", "create /filler x"]:
            assert "SessionClosedRequireSaslAuth" in cluster.shell("d", "a", *login, request), request
    cluster.write("login", cluster.run("b", "user", "admin", *where["b"]))

    # Tables and the administrator are admitted to the keepers, but not to the cluster's znodes.
    znodes = "CREATE TEMPORARY TABLE z (v STRING) WITH ('connector' = 'zookeeper', 'path' = '{}', 'format' = 'raw'{});"
    for path, options in [("/anonymous", ""), ("/own", ", 'zookeeper.digest' = 'own:password'")]:
        assert "error" not in cluster.run("a", "run", *where["a"], "-e", znodes.format(path, options) + "INSERT INTO z VALUES ('written')")
    told = cluster.shell("d", "a", f"addauth digest {cluster.read('login').strip()}", "sync /", "get /anonymous", "get /own", "ls /", f"ls {BASE}")
    assert told.count("written") == 2 and "filler" not in told and "Insufficient permission" in told, told
    read = "SET 'execution.runtime-mode' = 'batch'; SET 'restart-strategy.type' = 'none';" + znodes.format(BASE, "") + "SELECT * FROM z"
    assert "not permitted" in cluster.run("a", "sql", *where["a"], "-e", read)
    assert "kept" in cluster.run("d", "run", *where["a"], "--set", "security.rest.login=file:login", "-e", "SHOW TABLES")


@pytest.mark.parametrize(("role", "key"), [("jobmanager", "rest.bind-address"), ("jobmanager", "jobmanager.bind-host"),
                                           ("taskmanager", "taskmanager.bind-host")])
def test_separate_process_does_not_listen_beyond_loopback_without_credentials(binary, directory, role, key):
    command = [binary, role, "--set", "high-availability.zookeeper.quorum=127.0.0.1:2181", "--set", f"{key}=0.0.0.0"]
    done = subprocess.run(command, capture_output=True, text=True, cwd=directory, timeout=60, check=False)
    assert done.returncode == 2 and key in done.stderr and "generate-secret" in done.stderr, done.stderr


def test_secret_admits_hosts_and_can_be_rotated(binary, directory, cleanup):
    cluster = HostCluster(binary, directory)
    cleanup.callback(cluster.net.close)
    cleanup.callback(cluster.stop)
    tls = ["enabled=true", "cert=own.pem", "key=own.key", "ca=own.pem"]
    keys = ["security.hosts.secret=file:secret", *(f"security.ssl.internal.{key}" for key in tls), "security.trusted-network=true"]
    for name in "abc":
        cluster.start(name, "abc", *keys)
    where = ["-m", f"{cluster.net.address('a')}:8081"]
    cluster.until("a cluster with a table", lambda: "error" not in cluster.run("a", "run", *where, "-e", TABLE))
    server = ["--zookeeper", f"{cluster.net.address('a')}:2181", "--set"]
    cluster.run("a", "config", "set", "shared/rules", '{"a": 1}', *server, keys[0])
    expect_that("a host with the secret is warned", "security.hosts.secret" not in cluster.read("a.log"))

    # Two hosts are a quorum. The third keeper is only recognized once the JobManager on its host has registered.
    doctor = ["doctor", "--security", *where, "--set", keys[0]]
    cluster.until("the check of the keepers passes", lambda: re.search("(?m)^ok +keepers", cluster.run("a", *doctor)))
    told = cluster.run("a", *doctor)
    states = {line[9:].split()[0]: line[:9].strip() for line in told.splitlines() if line[:1].strip() and line[9:].strip()}
    wanted = {"login": "not ok", "rest": "not ok", "audit": "not ok"}
    wanted |= dict.fromkeys(["processes", "znodes", "keepers", "passwords", "files"], "ok")
    expect_that(f"`doctor --security` says {told}", wanted == {check: states.get(check) for check in wanted})

    told = cluster.shell("d", "a", f"ls {BASE}", f"create {BASE}/x y")
    expect_that(f"a stranger may look into the cluster: {told}", told.count("Insufficient permission") == 2)
    shown = subprocess.run([*cluster.net.within("d"), "openssl", "s_client", "-connect", f"{cluster.net.address('b')}:3888"], check=False, input=b"",
                           capture_output=True, timeout=20).stdout
    expect_that(f"keepers do not speak TLS: {shown!r}", b"CN = all" in shown or b"CN=all" in shown)
    cluster.start("d", "abcd", *keys[1:])
    cluster.until("the host without a secret is warned", lambda: "security.hosts.secret" in cluster.read("d.log"))
    time.sleep(8)
    expect_that("a host without the secret is a member", cluster.members("a") == 3)
    cluster.stop("d")
    shutil.rmtree(f"{cluster.directory}/d")
    cluster.start("d", "abcd", *keys)
    cluster.until("a host with the secret is a member", lambda: cluster.members("a") == 4)
    cluster.until("the new host is of use", lambda: cluster.leads("d"))
    print("a fourth host gets in with the secret, and not without it")

    cluster.stop()
    keys[0] = "security.hosts.secret=file:other"
    for name in "abcd":
        cluster.start(name, "abcd", *keys)
    cluster.until("the cluster with another secret", lambda: cluster.leads("a"))
    cluster.until("the other secret is a login", lambda: "shared/rules" in cluster.run("a", "config", "list", *server, keys[0]))
    told = cluster.run("a", "config", "list", *server, "security.hosts.secret=file:secret")
    expect_that(f"the old secret still is: {told}", "not permitted" in told)
    # A JobManager refuses a job whose passwords it cannot open.
    told = cluster.run("a", "run", *where, "--detached", "-e", INSERT)
    expect_that(f"the table cannot be used any more: {told}", re.search("[0-9a-f]{32}", told) is not None)
    for name in "abcd":
        for found, _, files in os.walk(f"{cluster.directory}/{name}"):
            for file in files:
                with open(os.path.join(found, file), "rb") as content:
                    expect_that(f"a password is in {found}/{file}", b"planted" not in content.read())
    print("the secret was changed")

    cluster.stop()
    for name in "abcd":
        cluster.start(name, "abcd", *keys[1:])
    cluster.until("the cluster without a secret", lambda: cluster.leads("a"))
    cluster.until("what it keeps is its own", lambda: "shared/rules" in cluster.run("a", "config", "list", *server[:2]))
    told = cluster.run("a", "run", *where, "--detached", "-e", INSERT.replace("FROM kept", "FROM (VALUES (1)) AS v (n)"))
    expect_that(f"no job can be started: {told}", re.search("[0-9a-f]{32}", told) is not None)
    print("the secret was given up")
