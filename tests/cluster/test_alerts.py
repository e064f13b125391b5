"""Each alert is delivered once when it fires and once when it resolves, to every kind of receiver.

Jobs fail, restart and stall, rows are late or malformed, and TaskManagers, JobManagers and keepers are killed or frozen. The
leader dies while an alert fires and the webhook is down. Every metric that examples/monitoring uses must be exported.
"""

import email
import email.policy
import json
import os
import re
import subprocess
import threading
import time
import urllib.request

from ensemble import Ensemble
from harness.checks import fail
from harness.servers import alert_receivers as receivers
from harness.servers.faulty_keeper import FaultyKeeper
from processes import Cluster

SECOND = {"for": "1 s"}
SETTINGS = {
    "rules": {
        "job-restarts": {"threshold": 1, "for": "6 s"},
        "no-checkpoint": {"threshold": 8, "for": "0 s"},
        "event-time": {"threshold": 4, "for": "0 s"},
        "back-pressure": SECOND,
        "task-hangs": {"threshold": 2},
        "late-rows": {"for": "4 s"},
        "malformed-rows": {"for": "4 s"},
        "certificate": {"threshold": 30},
        # These are the machine's affair here.
        **{name: {"enabled": False} for name in ("zookeeper-latency", "zookeeper-disk", "memory", "checkpoint-disk", "slow-checkpoint")},
        **{name: SECOND for name in ("slots", "taskmanager-lost", "no-standby", "no-leader", "zookeeper-lost", "zookeeper-quorum")},
    },
    "settle": "2 s",
}
AILING = {
    "rules": {
        "zookeeper-latency": {"threshold": 300, **SECOND},
        "zookeeper-disk": {"threshold": 300, "for": "0 s"},
        "zookeeper-refuses": SECOND,
        # So often the servers are asked.
        "zookeeper-quorum": SECOND,
        # These depend on the machine that runs the test.
        **{name: {"enabled": False} for name in ("memory", "checkpoint-disk")},
    },
    "settle": "2 s",
}
JOB = """
SET 'pipeline.name' = '{name}';
SET 'execution.checkpointing.interval' = '500 ms';
SET 'execution.checkpointing.tolerable-failed-checkpoints' = '1000000';
SET 'restart-strategy.type' = 'fixed-delay';
SET 'restart-strategy.fixed-delay.attempts' = '1000000';
SET 'restart-strategy.fixed-delay.delay' = '100 ms';
{sql}
"""
TICKS = """CREATE TEMPORARY TABLE ticks (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '{rate}',
  'fields.n.kind' = 'sequence', 'fields.n.start' = '0', 'fields.n.end' = '1000000000');"""
COUNTS = TICKS + """
CREATE TEMPORARY TABLE counts (n BIGINT, c BIGINT) WITH ('connector' = '{sink}');
INSERT INTO counts SELECT n, COUNT(*) FROM ticks GROUP BY n;"""
ROWS = """CREATE TEMPORARY TABLE clicks (at TIMESTAMP(3), n INT, WATERMARK FOR at AS at) WITH ('connector' = 'filesystem',
  'path' = '{path}', 'format' = 'csv', 'csv.ignore-parse-errors' = 'true', 'source.monitor-interval' = '200 ms');
CREATE TEMPORARY TABLE counts (w TIMESTAMP(3), c INT) WITH ('connector' = 'blackhole');
INSERT INTO counts SELECT window_start, SUM(n) FROM TABLE(TUMBLE(TABLE clicks, DESCRIPTOR(at), INTERVAL '1' SECOND))
  GROUP BY window_start, window_end;"""


class Zookeeper:
    """Three keepers, in the place of one server."""

    def __init__(self, binary, directory):
        self.ensemble = Ensemble([f"keeper:{binary}"] * 3, {"tickTime": 500})
        self.data, self.process = directory, None
        self.address = self.ensemble.addresses

    def start(self):
        for member in self.ensemble.members:
            member.start()
        self.process = self.ensemble.members[0].process


class Watched(Cluster):
    """A cluster whose third TaskManager prints into a pipe that nobody has to read."""

    def start(self, name):
        if name != "tm2":
            return super().start(name)
        with open(f"{self.directory}/logs/{name}.log", "a") as log:
            self.running[name] = subprocess.Popen(
                [self.binary, "taskmanager", *self.keys_of(name)], stdout=subprocess.PIPE, stderr=log)

    def drain(self):
        """Reads the pipe from now on."""
        def read():
            while self.running["tm2"].stdout.read1(1 << 16):
                pass
        threading.Thread(target=read, daemon=True).start()


def openssl(directory, *arguments):
    subprocess.run(["openssl", *arguments], cwd=directory, check=True, capture_output=True)


def authority(directory):
    """An authority, and the key of all processes."""
    key = ["req", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
    openssl(directory, *key, "-x509", "-days", "3650", "-subj", "/CN=CA", "-keyout", "ca.key", "-out", "ca.pem")
    openssl(directory, *key, "-subj", "/CN=localhost", "-keyout", "host.key", "-out", "host.csr")
    with open(f"{directory}/host.ext", "w") as file:
        file.write("subjectAltName=DNS:localhost")


def certificate(directory, days):
    """The processes' certificate."""
    openssl(directory, "x509", "-req", "-in", "host.csr", "-CA", "ca.pem", "-CAkey", "ca.key", "-CAcreateserial", "-days", str(days),
            "-extfile", "host.ext", "-out", "new.pem")
    os.replace(f"{directory}/new.pem", f"{directory}/host.pem")


class AlertWatcher:
    """A cluster, and what was told of its alerts."""

    def __init__(self, cluster):
        self.cluster, self.began = cluster, time.monotonic()

    def say(self, text):
        print(f"{time.monotonic() - self.began:6.1f} {text}", flush=True)

    def alerts(self, *arguments, text=None):
        address = f"127.0.0.1:{self.cluster.rest[self.cluster.leading()[0]]}"
        done = subprocess.run(
            [self.cluster.binary, "alerts", *arguments, "-m", address], check=False, input=text, capture_output=True, text=True, timeout=60)
        if done.returncode != 0:
            fail(f"alerts {arguments}: {done.stderr}")
        return done.stdout

    def set(self, settings):
        """Returns when they are in force."""
        self.alerts("set", "--file", "-", text=json.dumps(settings))
        count = len(settings["receivers"])
        self.cluster.until("the settings", lambda: len((self.cluster.ask("/v1/streamkeeper/alerts") or {"receivers": []})["receivers"]) == count)

    def submit(self, name, sql, *options):
        return self.cluster.submit(JOB.format(name=name, sql=sql), *options)

    def expect(self, rule, status, seconds=90):
        """Waits until an alert of a rule has come to this status."""
        start = time.monotonic()
        while not any(told[-1] == status for told in self.told().get(rule, {}).values()):
            if time.monotonic() > start + seconds:
                fail(f"{rule} is not {status} within {seconds} s; told: {json.dumps(self.told())}")
            time.sleep(0.05)
        self.say(f"{rule} is {status} after {time.monotonic() - start:.1f} s")

    def judge(self):
        """One message begins, and one ends."""
        self.cluster.until("the end of all alerts", lambda: (self.cluster.ask("/v1/streamkeeper/alerts") or {"firing": True})["firing"] == [])
        time.sleep(1)
        told = self.told()
        wrong = {rule: list(of.values()) for rule, of in told.items() if any(one != ["firing", "resolved"] for one in of.values())}
        if wrong:
            fail(f"not one begin and one end: {wrong}")
        return told


class SlowKeeperCluster(AlertWatcher):
    """A cluster whose ZooKeeper server ails."""

    def __init__(self, binary, directory):
        os.makedirs(directory)
        super().__init__(Cluster(binary, f"keeper:{binary}", directory, job_managers=1, task_managers=1, slots=1))
        self.zookeeper = self.cluster.server = FaultyKeeper(binary, directory)
        self.messages = f"{directory}/commands"

    def told(self):
        return receivers.own(receivers.commands(self.messages))

    def run(self):
        self.cluster.start_all()
        self.set(AILING | {"receivers": {"program": {"command": ["/usr/bin/tee", "-a", self.messages]}}})
        # Its checkpoints are written down.
        self.cluster.wait_running(self.submit("steady", COUNTS.format(rate=10, sink="blackhole")))
        self.zookeeper.delay = 0.5
        self.expect("zookeeper-latency", "firing")
        self.zookeeper.delay = 0
        with self.zookeeper.disk("slow"):
            self.expect("zookeeper-disk", "firing")
        with self.zookeeper.disk("full"):
            self.expect("zookeeper-refuses", "firing")
        for rule in ("zookeeper-latency", "zookeeper-disk", "zookeeper-refuses"):
            self.expect(rule, "resolved")
        return self.judge()


class FailingCluster(AlertWatcher):
    def __init__(self, binary, directory):
        self.directory = directory
        authority(directory)
        certificate(directory, 10)
        self.receivers = receivers.Receivers(directory)
        files = {"cert": "host.pem", "key": "host.key", "ca": "ca.pem"}
        keys = ["heartbeat.interval=500 ms", "heartbeat.timeout=3 s", "security.ssl.internal.enabled=true"]
        keys += [f"security.ssl.internal.{key}={directory}/{file}" for key, file in files.items()]
        # A leader that stands still is missed before its session ends, also on a busy machine.
        cluster = Watched(binary, f"keeper:{binary}", directory, task_managers=3, slots=1, session_ms=10_000, keys=keys)
        super().__init__(cluster)
        self.zookeeper = self.cluster.server = Zookeeper(binary, directory)

    def told(self):
        return self.receivers.told()

    def brings(self, cause, rule):
        """Waits until an alert is known to follow from another one, and not told by itself."""
        def follows():
            found = (self.cluster.ask("/v1/streamkeeper/alerts") or {"causes": []})["causes"]
            return any(one["rule"] == cause and rule in one["brings"] for one in found)
        self.cluster.until(f"{rule} to follow from {cause}", follows)
        if rule in self.told():
            fail(f"{rule} is told although it follows from {cause}")

    def cancel(self, job):
        self.cluster.ask(f"/jobs/{job}?mode=cancel", "PATCH")

    def jobs(self):
        """Jobs that fail, stall, and read what is late or malformed."""
        fails = "CREATE TEMPORARY TABLE o (n BIGINT) WITH ('connector' = 'print'); INSERT INTO o SELECT 1 / n FROM (VALUES (0)) AS t (n);"
        self.submit("daily", fails)
        self.expect("job-failed", "firing")
        good = self.submit("daily", COUNTS.format(rate=10, sink="blackhole"))
        self.expect("job-failed", "resolved")
        self.cancel(good)

        clicks = f"{self.directory}/clicks"
        os.makedirs(clicks)
        now = time.time()

        def write(name, rows):
            lines = [f"{time.strftime('%Y-%m-%d %H:%M:%S', time.gmtime(at))}.000,{n}\n" for at, n in rows]
            with open(f"{self.directory}/{name}", "w") as file:
                file.writelines(lines)
            os.rename(f"{self.directory}/{name}", f"{clicks}/{name}")
        write("a", [(now - 2, 1)])
        job = self.submit("clicks", ROWS.format(path=clicks))
        self.cluster.wait_running(job)
        time.sleep(2)
        write("b", [(now, n) for n in range(100)])
        time.sleep(1)
        write("c", [(now - 60, n) for n in range(100)] + [(now, "x")] * 100)
        self.expect("late-rows", "firing")
        self.expect("malformed-rows", "firing")
        self.expect("event-time", "firing")
        write("d", [(time.time() + 3_600, 1)])
        for rule in ("event-time", "late-rows", "malformed-rows"):
            self.expect(rule, "resolved")
        self.cancel(job)

    def stall(self):
        """A job whose TaskManager cannot print what it should."""
        job = self.submit("stalls", COUNTS.format(rate=200_000, sink="print"), "-p", "3")
        self.expect("task-hangs", "firing")
        self.brings("task-hangs", "no-checkpoint")
        self.cluster.drain()
        self.cancel(job)
        self.expect("task-hangs", "resolved")

    def losses(self):
        """A TaskManager that a job needs dies, and while that is told, so does the leader. The web server is away meanwhile."""
        job = self.submit("wide", COUNTS.format(rate=100, sink="blackhole"), "-p", "3")
        self.cluster.wait_running(job)
        self.cluster.kill("tm1")
        self.expect("taskmanager-lost", "firing")
        self.brings("taskmanager-lost", "slots")
        self.receivers.close()
        victim, _ = self.cluster.leading()
        self.cluster.kill(victim)
        self.cluster.leading()
        self.cluster.start("tm1")
        time.sleep(4)
        self.receivers.open()
        self.expect("taskmanager-lost", "resolved")
        self.expect("no-standby", "firing")
        self.cluster.start(victim)
        self.expect("no-standby", "resolved")
        self.cancel(job)

    def leaderless(self):
        """A leader that stands still, until its session has ended."""
        victim, _ = self.cluster.leading()
        self.cluster.freeze(victim)
        self.expect("no-leader", "firing")
        self.expect("no-leader", "resolved")
        self.cluster.thaw(victim)
        self.cluster.leading()

    def servers(self):
        """One of three ZooKeeper servers dies, then another."""
        members = self.zookeeper.ensemble.members
        members[0].kill()
        self.expect("zookeeper-quorum", "firing")
        members[1].kill()
        self.expect("zookeeper-lost", "firing")
        for member in members[:2]:
            member.start()
        self.expect("zookeeper-lost", "resolved")
        self.expect("zookeeper-quorum", "resolved")

    def metrics(self):
        """Everything that the files for Prometheus and Grafana ask for is there."""
        job = self.submit("measured", COUNTS.format(rate=10, sink="blackhole"))
        self.cluster.wait_running(job)
        self.cluster.until("a checkpoint", lambda: self.cluster.job(job)["checkpoints"]["completed"])
        leader = f"127.0.0.1:{self.cluster.rest[self.cluster.leading()[0]]}"
        table = "CREATE MATERIALIZED TABLE one AS SELECT 1 AS n"
        subprocess.run([self.cluster.binary, "sql", "-m", leader, "-e", table], check=True, capture_output=True, timeout=60)
        with urllib.request.urlopen(f"http://{leader}/metrics") as answer:
            there = set(re.findall(r"^(\w+)[{ ]", answer.read().decode(), re.MULTILINE))
        named = set()
        for name in os.listdir("examples/monitoring"):
            with open(f"examples/monitoring/{name}") as file:
                named |= set(re.findall(r"\b(?:flink|streamkeeper)_\w+", file.read()))
        if len(named) < 15 or named - there:
            fail(f"{len(named)} metrics are named, and these are not there: {sorted(named - there)}")
        self.say(f"{len(named)} metrics are there")

    def run(self):
        cluster = self.cluster
        cluster.start_all()
        cluster.leading()
        cluster.until("all TaskManagers", lambda: len((cluster.ask("/taskmanagers") or {"taskmanagers": []})["taskmanagers"]) == 3)
        told = self.receivers.settings()
        self.set(SETTINGS | {"receivers": told})
        tried = self.alerts("test")
        if tried.count("delivered") != len(told):
            fail(f"alerts test: {tried} {self.receivers.wrong}")
        # It stops nobody else's mail.
        told["mail"]["email"]["to"].insert(0, receivers.UNKNOWN)
        self.set(SETTINGS | {"receivers": told})
        self.expect("certificate", "firing")
        certificate(self.directory, 300)
        self.jobs()
        self.stall()
        self.expect("certificate", "resolved")
        self.losses()
        self.leaderless()
        self.servers()
        self.metrics()
        told = self.judge()
        (mail,) = (of for of in cluster.ask("/v1/streamkeeper/alerts")["receivers"] if of["name"] == "mail")
        if mail["error"] != f"{receivers.UNKNOWN}: the mail server replied 550 no such user":
            fail(f"who gets no mail is not told: {mail}")
        if wrong := self.receivers.check():
            fail("\n".join(wrong))
        return told


def test_job_and_cluster_alerts(binary, directory, cleanup):
    scenario = FailingCluster(binary, directory)
    # The scenario starts the members itself; the ensemble only has to stop them.
    cleanup.push(scenario.zookeeper.ensemble)
    cleanup.callback(scenario.cluster.stop_all)
    scenario.run()
    print(f"a failed job was reported after {min(receivers.delays(scenario.receivers.got, 'job-failed')):.2f} s")


def test_zookeeper_latency_and_disk_alerts(binary, directory, cleanup):
    scenario = SlowKeeperCluster(binary, f"{directory}/cluster")
    cleanup.callback(scenario.cluster.stop_all)
    scenario.run()


def test_mail_is_sent_only_to_a_trusted_server(binary, directory, cleanup):
    authority(directory)
    certificate(directory, 10)
    other_ca = f"{directory}/other-ca"
    os.makedirs(other_ca)
    authority(other_ca)
    servers = receivers.Receivers(directory)
    cleanup.callback(servers.close)
    cluster = Cluster(binary, f"keeper:{binary}", directory, job_managers=1, task_managers=0, slots=1)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    watcher = AlertWatcher(cluster)

    # One server uses STARTTLS, and the other TLS from the start.
    trusting = {name: receiver for name, receiver in servers.settings().items() if name in servers.mail}
    distrusting = {f"{name}-other": {"email": receiver["email"] | {"authorities": f"{other_ca}/ca.pem"}} for name, receiver in trusting.items()}
    watcher.set({"receivers": trusting | distrusting})
    address = f"127.0.0.1:{cluster.rest[cluster.leading()[0]]}"
    done = subprocess.run([binary, "alerts", "test", "-m", address], check=False, capture_output=True, text=True, timeout=60)
    assert done.stdout.count("invalid peer certificate") == 2, done

    for server in servers.mail.values():
        (mail,) = (email.message_from_string(text, policy=email.policy.default) for text in server.mails)
        assert not mail.defects
        assert [to.addr_spec for to in mail["To"].addresses] == ["ops@example.com", "night@example.com"]
        assert mail["Subject"] == "2 alerts: 1 firing, 1 resolved"
        assert "this is a test" in mail.get_content()
