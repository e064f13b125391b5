"""Enabling REST authentication also closes every other way into a cluster.

After a restart with users, the znodes require the cluster's own credentials, unknown TaskManagers are rejected, and jobs keep
running. SQL passwords reach no file, also after a key rotation, and data directories are private.
"""

import json
import os
import re
import resource
import socket
import stat
import subprocess
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable

from harness.checks import expect_that, fail
from server import free_port

BASE = "/streamkeeper/default"
# Variants of the RPC message `Welcome`. The first is followed by the oldest and the newest supported version.
UNSUPPORTED_PROTOCOL, UNAUTHENTICATED = b"\2", b"\3"
DIGEST = "high-availability.zookeeper.client.digest"
JOB = "0123456789abcdef0123456789abcdef"
SCRIPT = """
CREATE TEMPORARY TABLE orders (n BIGINT) WITH ('connector' = 'jdbc', 'url' = 'jdbc:postgresql://127.0.0.1:{port}/x', 'table-name' = 'orders',
    'username' = 'a', 'password' = 'planted');
CREATE TEMPORARY TABLE hole (n BIGINT) WITH ('connector' = 'blackhole');
SET 'restart-strategy.type' = 'fixed-delay';
SET 'restart-strategy.fixed-delay.attempts' = '1000000';
INSERT INTO hole SELECT n FROM orders;
"""


class Standalone:
    """A `standalone` in a directory of its own."""

    def __init__(self, binary: str, directory: str) -> None:
        self.binary, self.directory = binary, directory
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("STREAMKEEPER")}
        self.process: subprocess.Popen | None = None
        self.zookeeper = self.rest = ""
        self.data = "data"
        # Jobs know the cluster by its ports.
        self.ports = {key: free_port() for key in ("rest.port", "jobmanager.rpc.port", "taskmanager.data.port", "zookeeper")}

    def start(self, *keys: str) -> None:
        own = [f"{key}={port}" for key, port in self.ports.items() if key != "zookeeper"]
        own += ["taskmanager.numberOfTaskSlots=2"]
        command = [self.binary, "standalone", "--data-dir", self.data, "--zookeeper-port", str(self.ports["zookeeper"])]
        command += [part for key in [*own, *keys] for part in ("--set", key)]
        with open(f"{self.directory}/out", "w") as out, open(f"{self.directory}/err", "w") as err:
            self.process = subprocess.Popen(command, stdout=out, stderr=err, cwd=self.directory, env=self.environment)

        def announced() -> re.Match | None:
            if self.process and self.process.poll() is not None:
                fail(f"the cluster has ended: {self.read('err')}")
            return re.search(r"REST API on http://([\w.:]+); ZooKeeper on ([\w.:]+)", self.read("out"))

        self.rest, self.zookeeper = self.until("the cluster", announced).groups()
        self.until("a leader", lambda: self.ask("/overview") is not None)

    def end(self, *, kill: bool = False) -> None:
        if self.process:
            self.process.kill() if kill else self.process.terminate()
            self.process.wait(30)

    def read(self, name: str) -> str:
        with open(f"{self.directory}/{name}") as file:
            return file.read()

    def until(self, what: str, look: Callable, seconds: float = 60):
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            if found := look():
                return found
            time.sleep(0.05)
        fail(f"{what}: not within {seconds} s; the log is {self.directory}/err")

    def ask(self, path: str) -> dict | None:
        """An answer of the REST API, as the user ann."""
        request = urllib.request.Request(f"http://{self.rest}{path}", headers={"authorization": "Basic YW5uOnc="})
        try:
            with urllib.request.urlopen(request, timeout=10) as answer:
                return json.load(answer)
        except (urllib.error.URLError, OSError, ValueError):
            return None

    def run(self, *words: str, given: str | None = None) -> subprocess.CompletedProcess:
        return subprocess.run([self.binary, *words], check=False, input=given, capture_output=True, text=True, cwd=self.directory,
                              timeout=60, env=self.environment)

    def shell(self, *lines: str, login: str | None = None) -> str:
        """What ZooKeeper's shell answers to lines, with a login or without."""
        first = [f"addauth digest {login}"] if login else []
        done = self.run("zk", "-server", self.zookeeper, given="\n".join([*first, *lines, "quit"]) + "\n")
        return done.stdout + done.stderr

    def registers(self) -> bytes:
        """What the JobManager answers to somebody who says that he is a TaskManager."""
        def text(word: str) -> bytes:
            return bytes([len(word)]) + word.encode()

        protocol = b"\0"
        while True:
            role = b"\0" + text("stranger") + b"\0" + text("")
            hello = protocol + text(BASE) + role
            with socket.create_connection(("127.0.0.1", self.ports["jobmanager.rpc.port"]), 10) as stranger:
                stranger.sendall(len(hello).to_bytes(4, "big") + hello)
                answer = stranger.recv(1 << 16)
            if answer[4:5] != UNSUPPORTED_PROTOCOL:
                return answer[4:]
            protocol = answer[-1:]

    def znodes(self, login: str | None) -> list[str]:
        told = self.shell(f"ls -R {BASE}", login=login)
        return sorted({line for line in told.splitlines() if line.startswith(BASE)})

    def open_ones(self, login: str, znodes: list[str]) -> int:
        """How many of them are open to everybody."""
        told = self.shell(*(f"getAcl {path}" for path in znodes), login=login)
        # The ephemeral znodes of a killed process can expire at any time.
        answered = told.count("cdrwa") + len(re.findall(r"Node does not exist: \S*(?:latch|taskmanagers)/", told))
        expect_that(f"{len(znodes)} lists of permissions, not {answered}: {told}", answered == len(znodes))
        return told.count("'world")


def check_standalone(cluster: Standalone) -> None:
    cluster.start()
    script = """CREATE TABLE kept (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '10');
        CREATE TEMPORARY TABLE hole (n BIGINT) WITH ('connector' = 'blackhole'); INSERT INTO hole SELECT n FROM kept"""
    submitted = cluster.run("run", "-e", script, "--detached", "--json", "-m", cluster.rest)
    job = json.loads(submitted.stdout)["jobid"]
    cluster.run("config", "set", "shared/rules", '{"a": 1}', "--zookeeper", cluster.zookeeper)
    cluster.shell("create /others mine")
    before = cluster.znodes(None)
    expect_that(f"the cluster has no znodes to look at: {before}", f"{BASE}/jobs/{job}/spec" in before)
    expect_that(f"without users a TaskManager is refused: {cluster.registers()}", cluster.registers()[:1] == b"\0")
    expect_that("a cluster without users makes a login", not os.path.exists(f"{cluster.directory}/data/zookeeper-login"))
    cluster.end(kill=True)

    cluster.run("user", "add", "ann", "--role", "administer", "--file", "users", given="w\n")
    cluster.start("security.rest.users=users")
    path = f"{cluster.directory}/data/zookeeper-login"
    login = cluster.read("data/zookeeper-login").strip()
    expect_that("the login can be read by others", stat.S_IMODE(os.stat(path).st_mode) == 0o600)
    now = cluster.znodes(login)
    expect_that("znodes are open", cluster.open_ones(login, now) == 0)
    expect_that("znodes are missing", set(before) - set(now) <= {line for line in before if re.search("latch/|taskmanagers/", line)})
    for line in [f"get {BASE}/jobs/{job}/spec", f"set {BASE}/jobs/{job}/desired x", f"create {BASE}/jobs/x y", f"ls {BASE}",
                 f"setAcl {BASE} world:anyone:cdrwa", f"delete {BASE}/config/shared/rules"]:
        told = cluster.shell(line)
        expect_that(f"a stranger may `{line}`: {told}", "Insufficient permission" in told and "addauth digest" in told)
    told = cluster.registers()
    expect_that(f"a stranger can be a TaskManager: {told}", told == UNAUTHENTICATED)
    expect_that("another's znode is not as it was", "mine" in cluster.shell("get /others") and "'world" in cluster.shell("getAcl /others"))
    for words in (["get", "shared/rules"], ["get", "shared/none"], ["list"]):
        stranger = cluster.run("config", *words, "--zookeeper", cluster.zookeeper)
        expect_that(f"a stranger is not told what to do: {stranger}", stranger.returncode == 1 and DIGEST in stranger.stderr)
    friend = cluster.run("config", "get", "shared/rules", "--zookeeper", cluster.zookeeper, "--set", f"{DIGEST}=file:data/zookeeper-login")
    expect_that(f"who has the login gets nothing: {friend}", '"a": 1' in friend.stdout)
    cluster.until("the job goes on", lambda: (cluster.ask(f"/jobs/{job}") or {}).get("state") == "RUNNING")

    # As a start leaves them that was killed half way.
    half = now[1::2]
    cluster.shell(*(f"setAcl {path} world:anyone:cdrwa" for path in half), login=login)
    expect_that("half of the znodes are open", cluster.open_ones(login, now) == len(half))
    cluster.end(kill=True)
    cluster.start("security.rest.users=users")
    now = cluster.znodes(login)
    expect_that("a start that was broken off is not finished by the next one", cluster.open_ones(login, now) == 0)
    cluster.end()

    cluster.start()
    expect_that("without users the login is another one", cluster.read("data/zookeeper-login").strip() == login)
    expect_that("without users the znodes are open again", "Insufficient permission" in cluster.shell(f"ls {BASE}"))
    cluster.until("the job goes on without users", lambda: (cluster.ask(f"/jobs/{job}") or {}).get("state") == "RUNNING")
    cluster.end()
    print(f"{len(now)} znodes are the cluster's own")


def no_database() -> int:
    """A port whose connections end at once, so that whoever needs the database there tries again."""
    listener = socket.create_server(("127.0.0.1", free_port()))

    def answer() -> None:
        while True:
            listener.accept()[0].close()

    threading.Thread(target=answer, daemon=True).start()
    return listener.getsockname()[1]


def check_passwords(cluster: Standalone) -> None:
    script = SCRIPT.format(port=no_database())

    def submit() -> subprocess.CompletedProcess:
        return cluster.run("run", "-f", "-", "--detached", "--job-id", JOB, "-m", cluster.rest, given=script)

    def is_in_files() -> list[str]:
        names = [os.path.join(found, name) for found, _, names in os.walk(f"{cluster.directory}/{cluster.data}") for name in names]
        return [name for name in names if b"planted" in open(name, "rb").read()]

    cluster.start()
    expect_that("a job with a password is refused", submit().returncode == 0)
    for name, mode in [("data", 0o700), ("data/secret-key", 0o600)]:
        found = stat.S_IMODE(os.stat(f"{cluster.directory}/{name}").st_mode)
        expect_that(f"{name} has the mode {found:o}", found == mode)
    cluster.end()
    expect_that(f"a password is in {is_in_files()}", not is_in_files())

    # As the manual says.
    subprocess.run("(umask 077 && openssl rand -hex 32 | cat - data/secret-key > new-key) && mv new-key data/secret-key", shell=True, check=True,
                   cwd=cluster.directory)
    os.makedirs(f"{cluster.directory}/elsewhere")
    os.rename(f"{cluster.directory}/data", f"{cluster.directory}/elsewhere/data")
    cluster.data = "elsewhere/data"
    cluster.start()
    again = submit()
    expect_that(f"the same job is not known again after the key was changed: {again}", again.returncode == 0)
    shown = cluster.ask(f"/jobs/{JOB}") or {}
    expect_that(f"the job does not go on with another key: {shown.get('state')}", shown.get("state") in ("RUNNING", "RESTARTING", "CREATED"))
    cluster.end()
    expect_that(f"a password is in {is_in_files()} after the key was changed", not is_in_files())
    print("no file has a password")


def test_tls_mismatches_are_explained(binary, directory):
    """Each pair of settings, as a JobManager and a TaskManager have them, and what their logs must say."""
    cluster = Standalone(binary, directory)
    for name in ("one", "other"):
        subprocess.run(["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", "2", "-subj",
                        f"/CN={name}", "-addext", "subjectAltName=DNS:localhost,IP:127.0.0.1", "-keyout", f"{name}.key", "-out", f"{name}.pem"],
                       cwd=cluster.directory, check=True, capture_output=True)

    def tls(name: str) -> list[str]:
        return [f"security.ssl.internal.{key}" for key in ("enabled=true", f"cert={name}.pem", f"key={name}.key", f"ca={name}.pem")]

    port = free_port()
    common = [f"high-availability.zookeeper.quorum=127.0.0.1:{port}", "execution.checkpointing.dir=checkpoints", "env.log.dir=none"]
    processes = []

    def start(name: str, *words: str, keys: list[str]) -> None:
        command = [cluster.binary, *words, *(part for key in keys for part in ("--set", key))]
        with open(f"{cluster.directory}/{name}", "w") as log:
            processes.append(subprocess.Popen(command, stdout=log, stderr=log, cwd=cluster.directory, env=cluster.environment))

    try:
        start("keeper", "keeper", "--data-dir", "zk", "--client-port", str(port), "--listen", "127.0.0.1", keys=[])
        fits = [([], tls("one"), "the peer uses TLS", "does not use TLS"), (tls("one"), [], "but the peer does not", "the peer uses TLS"),
                (tls("one"), tls("other"), " CA", " CA")]
        for number, (of_manager, of_worker, manager_says, worker_says) in enumerate(fits):
            start(f"jm{number}", "jobmanager", keys=[*common, *of_manager, f"high-availability.cluster-id=/c{number}", f"rest.port={free_port()}",
                                                     f"jobmanager.rpc.port={free_port()}"])
            start(f"tm{number}", "taskmanager", keys=[*common, *of_worker, f"high-availability.cluster-id=/c{number}",
                                                      f"taskmanager.data.port={free_port()}"])
        for number, (_, _, manager_says, worker_says) in enumerate(fits):
            for name, wanted in [(f"jm{number}", manager_says), (f"tm{number}", worker_says)]:
                def is_said(name: str = name, wanted: str = wanted) -> bool:
                    return any("WARN" in line and wanted in line and "security.ssl" in line for line in cluster.read(name).splitlines())

                cluster.until(f"{name} says `{wanted}`", is_said)
            expect_that("processes without a key for passwords do not say so", "no key for passwords in SQL" in cluster.read(f"tm{number}"))
    finally:
        for process in processes:
            process.kill()
            process.wait()
    print(f"{len(fits)} pairs of processes whose TLS does not fit say why")


def check_files(cluster: Standalone) -> None:
    def mode(path: str) -> int:
        return stat.S_IMODE(os.stat(path).st_mode)

    # One that is there already, and that others can look into.
    os.chmod(cluster.directory, 0o755)
    os.mkdir(f"{cluster.directory}/open", 0o755)
    os.chmod(f"{cluster.directory}/open", 0o755)
    cluster.start("execution.checkpointing.dir=open", "execution.checkpointing.interval=100 ms")
    script = """CREATE TEMPORARY TABLE g (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '10');
        CREATE TEMPORARY TABLE files (n BIGINT) WITH ('connector' = 'filesystem', 'path' = 'table', 'format' = 'csv');
        INSERT INTO files SELECT n FROM g"""
    job = json.loads(cluster.run("run", "-e", script, "--detached", "--json", "-m", cluster.rest).stdout)["jobid"]
    taken = cluster.until("a savepoint", lambda: cluster.run("savepoint", job, "savepoints", "-m", cluster.rest).returncode == 0)
    expect_that("there is no savepoint", taken)
    cluster.until("a table", lambda: os.path.isdir(f"{cluster.directory}/table") and os.listdir(f"{cluster.directory}/table"))
    told = cluster.read("err")
    expect_that(f"nobody is told of an open directory: {told}", re.search(r"WARN.*chmod 700 \S*/open to prevent", told) is not None)
    expect_that("a directory that was there has another mode", mode(f"{cluster.directory}/open") == 0o755)
    cluster.end()
    own = [place for root in ("data", "savepoints", "open") for place, _, _ in os.walk(f"{cluster.directory}/{root}")]
    others = [place for place in own if mode(place) != 0o700 and place != f"{cluster.directory}/open"]
    expect_that(f"others can look into {others}", len(own) > 5 and not others)
    umask = os.umask(0)
    os.umask(umask)
    expect_that("a table's directory is not as the umask says", mode(f"{cluster.directory}/table") == 0o777 & ~umask)

    # Some are removed while others are added.
    def user(*words: str) -> subprocess.Popen:
        command = [cluster.binary, "user", *words, "--file", "many"]
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, cwd=cluster.directory, env=cluster.environment)

    def all_of(changes: list[subprocess.Popen]) -> bool:
        return {change.wait(60) for change in changes} == {0}

    first, second = ([f"CN={half}{number}" for number in range(8)] for half in "ab")
    done = all_of([user("add", name, "--certificate") for name in first])
    done &= all_of([change for name, other in zip(first, second, strict=True) for change in (user("remove", name), user("add", other, "--certificate"))])
    left = re.findall(r"CN=\w+", cluster.run("user", "list", "--file", "many").stdout)
    expect_that(f"of changes at the same time some are lost: {left}", done and sorted(left) == second)

    # A full disk: the process may write nothing, and hears of it.
    before = cluster.read("users")
    full = subprocess.run([cluster.binary, "user", "add", "bob", "--role", "see", "--file", "users"], input="w\n", text=True, capture_output=True,
                          check=False, cwd=cluster.directory, env=cluster.environment, restore_signals=False,
                          preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0)))
    expect_that(f"a full disk is not told of: {full}", full.returncode == 1 and "cannot write users" in full.stderr)
    expect_that("a full disk changes the users", cluster.read("users") == before)
    print(f"{len(own)} directories are for their owner")


def test_users_lock_down_znodes_ports_and_files(binary, directory, cleanup):
    cluster = Standalone(binary, directory)
    cleanup.callback(cluster.end, kill=True)
    check_standalone(cluster)
    check_files(cluster)
    check_passwords(cluster)


def test_users_need_a_choice_about_the_znodes_of_an_external_zookeeper(binary, tmp_path):
    (tmp_path / "users").touch(0o600)
    keys = [f"high-availability.zookeeper.quorum=127.0.0.1:{free_port()}", "execution.checkpointing.dir=checkpoints", "rest.port=0",
            "security.rest.users=users"]
    subprocess.run([binary, "user", "add", "ann", "--role", "see", "--file", "users"], input="open sesame\n", text=True, check=True, cwd=tmp_path)

    started = subprocess.run([binary, "jobmanager", *(f"--set={key}" for key in keys)], capture_output=True, text=True, timeout=60,
                             check=False, cwd=tmp_path, env={**os.environ, "STREAMKEEPER_CONF": "/dev/null"})

    # `SecuredCluster` follows this remedy.
    assert started.returncode != 0
    assert "set high-availability.zookeeper.client.acl to open" in started.stderr
