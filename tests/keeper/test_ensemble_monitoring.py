"""Four-letter words, AdminServer commands and Prometheus metrics of ensemble members match Apache ZooKeeper 3.9.

Three voters and an observer are queried under load, and the last voter again after it loses its quorum. Names, order, types and
all deterministic values are compared with a fixture recorded from Apache.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request

import pytest

import apache
import jute
from checks import until
from harness.checks import expect
from harness.paths import KEEPER_SCRIPTS
from server import free_port

FIXTURE = KEEPER_SCRIPTS / "fixtures/ensemble-3.9.json"
WORDS = ["srvr", "stat", "conf", "cons", "dump", "isro", "hash", "wchs", "wchc", "dirs", "ruok", "srst", "crst", "gtmk"]
COMMANDS = ["configuration", "connections", "dirs", "dump", "hash", "initial_configuration", "is_read_only", "last_snapshot", "leader", "observer_connection_stat_reset", "observers", "ruok", "server_stats", "stats", "stat_reset", "connection_stat_reset", "voting_view", "watch_summary", "watches", "watches_by_path", "zabstate", "get_trace_mask"]
VOTERS, OBSERVER = (1, 2, 3), 4
PORTS = ("client", "quorum", "election", "admin", "metrics")
METRICS_JAR = re.compile(r"(zookeeper-prometheus|simpleclient|javax.servlet|jetty-)")


class Member:
    def __init__(self, target, root, number, ports, jars=None):
        self.id, self.ports, self.dir = number, ports[number], f"{root}/{number}"
        os.makedirs(self.dir)
        with open(f"{self.dir}/myid", "w") as f:
            f.write(str(number))
        cfg = {"tickTime": 500, "initLimit": 20, "syncLimit": 10, "4lw.commands.whitelist": "*", "extendedTypesEnabled": "true",
               "admin.enableServer": "true", "admin.serverPort": self.ports["admin"], "admin.serverAddress": "127.0.0.1",
               "dataDir": self.dir, "maxClientCnxns": 0, "maxSessionTimeout": 60000,
               "DigestAuthenticationProvider.superDigest": apache.digest_id(apache.SUPER), "metricsProvider.httpHost": "127.0.0.1",
               "metricsProvider.httpPort": self.ports["metrics"],
               "metricsProvider.className": "org.apache.zookeeper.metrics.prometheus.PrometheusMetricsProvider"}
        for n, p in ports.items():
            kind = "observer" if n == OBSERVER else "participant"
            cfg[f"server.{n}"] = f"127.0.0.1:{p['quorum']}:{p['election']}:{kind};127.0.0.1:{p['client']}"
        if number == OBSERVER:
            cfg["peerType"] = "observer"
        path = f"{self.dir}/zoo.cfg"
        if target.startswith("keeper:"):
            argv = [os.path.abspath(target.removeprefix("keeper:")), "keeper", "--config", path]
        else:
            if not jars:
                cfg = {k: v for k, v in cfg.items() if not k.startswith("metricsProvider.")}
            argv = apache.java("3.9")
            # The provider's own jars come behind ZooKeeper's.
            argv[-1] = ":".join([argv[-1], *(f"{jars}/{jar}" for jar in sorted(os.listdir(jars)) if METRICS_JAR.match(jar))] if jars else argv[-1:])
            argv += ["org.apache.zookeeper.server.quorum.QuorumPeerMain", path]
        with open(path, "w") as f:
            f.writelines(f"{k}={v}\n" for k, v in cfg.items())
        with open(f"{self.dir}/server.log", "wb") as log:
            self.process = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def word(self, word):
        try:
            return apache.four_letter(self.ports["client"], word)
        except OSError:
            return ""

    def mode(self):
        found = re.search(r"^Mode: (\S+)", self.word("srvr"), re.MULTILINE)
        return found and found[1]

    def command(self, name):
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.ports['admin']}/commands/{name}", timeout=10) as answer:
                return json.loads(answer.read())
        except urllib.error.HTTPError as e:
            return {"status": e.code}

    def answers(self):
        """`monitor` has the names of `mntr`, and is not kept."""
        answers = {"mntr": dict(line.split("\t") for line in self.word("mntr").splitlines() if "\t" in line), "metrics": self.metrics()}
        monitored = [f"zk_{name}" for name in self.command("monitor") if name not in ("command", "error", "status")]
        answers["http monitor"] = sorted(set(monitored) ^ set(answers["mntr"])) if answers["mntr"] else []
        answers.update({word: self.word(word) for word in WORDS})
        answers.update({f"http {name}": self.command(name) for name in COMMANDS})
        return answers

    def metrics(self):
        """Name and type of each figure for Prometheus, without those of Java's machine."""
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.ports['metrics']}/metrics", timeout=10) as answer:
                text = answer.read().decode()
        except OSError:
            return {}
        measured = {name for sample in re.findall(r"^[a-z]\w+", text, re.MULTILINE) for name in (sample, re.sub("_(count|sum|total)$", "", sample))}
        found = sorted(re.findall(r"^# TYPE (\S+) (\S+)$", text, re.MULTILINE))
        return {name: kind for name, kind in found if name in measured and not name.startswith(("jvm_", "process_"))}

    def restore(self):
        """The status of an attempt to restore."""
        head = {"Authorization": f"digest {apache.SUPER}", "Content-Type": "application/octet-stream"}
        request = urllib.request.Request(f"http://127.0.0.1:{self.ports['admin']}/commands/restore", b"", head)
        try:
            with urllib.request.urlopen(request, timeout=10) as answer:
                return answer.status
        except urllib.error.HTTPError as e:
            return e.code

    def stop(self):
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGKILL)
            self.process.wait(30)


def named(value, ports, root):
    """With names in place of ports and directories, which differ from run to run."""
    names = {str(port): f"{kind}-port-{n}" for n, of in ports.items() for kind, port in of.items()}
    if isinstance(value, dict):
        return {named(k, ports, root): named(v, ports, root) for k, v in value.items()}
    if isinstance(value, list):
        return [named(v, ports, root) for v in value]
    if isinstance(value, str):
        return re.sub(r"\d+", lambda found: names.get(found[0], found[0]), value.replace(root, "ROOT"))
    return names.get(str(value), value) if isinstance(value, int) and not isinstance(value, bool) else value


def record(target, jars=None):
    """What each role answers."""
    root = tempfile.mkdtemp(prefix="tour-")
    ports = {n: {kind: free_port() for kind in PORTS} for n in (*VOTERS, OBSERVER)}
    members = {}
    try:
        # The two with the smaller numbers form a quorum without the third: 2 leads.
        for n in (1, 2):
            members[n] = Member(target, root, n, ports, jars)
        until(lambda: members[2].mode() == "leader" and members[1].mode() == "follower", 120)
        for n in (3, OBSERVER):
            members[n] = Member(target, root, n, ports, jars)
        roles = {"follower": 1, "leader": 2, "observer": OBSERVER}
        until(lambda: [members[n].mode() for n in (1, 2, 3, 4)] == ["follower", "leader", "follower", "observer"], 120)
        clients = {role: jute.Connection(members[n].ports["client"], timeout=60000) for role, n in roles.items()}
        for role, client in clients.items():
            client.create(f"/{role}", b"data")
            client.create(f"/{role}/eph", flags=1)
            client.ask(jute.GET_DATA, "s?", f"/{role}", True)
        zxid = clients["leader"].zxid()
        until(lambda: all(f"Zxid: {zxid:#x}" in m.word("srvr") for m in members.values()))
        time.sleep(1.5)
        answers = {role: members[n].answers() for role, n in roles.items()}
        if target.startswith("keeper:"):
            # Apache's members take a snapshot, and differ from the others then.
            expect("restore on a member", members[1].restore(), 409)
        for n in (2, 3):
            members[n].stop()
        until(lambda: members[1].mode() is None, 30)
        time.sleep(0.5)
        answers["looking"] = members[1].answers()
        return named(answers, ports, root)
    finally:
        for member in members.values():
            member.stop()
            with open(f"{member.dir}/server.log", errors="replace") as f:
                if (text := f.read()) and (not target.startswith("keeper:") or os.environ.get("TOUR_LOG")):
                    print(f"server {member.id}: {text[-2000:]}", file=sys.stderr)
        shutil.rmtree(root, ignore_errors=True)


def shape(text):
    """A text's lines without what differs from run to run; sessions and connections stand in any order."""
    text = re.sub(r"^Zookeeper version: .*", "VERSION", text, flags=re.MULTILINE)
    text = re.sub(r"^\d+ expire at .*\n", "", text, flags=re.MULTILINE)
    text = re.sub(r"Sets \(\d+\)", "Sets", text)
    text = re.sub(r"127\.0\.0\.1:\d+", "ADDRESS", text)
    text = re.sub(r"0x[0-9a-f]{12,}", "SESSION", text)
    text = re.sub(r"^(Latency.*|Received|Sent|dataDirSize|dataLogSize|(?:data|log)dir_size)([:=]).*", r"\1\2", text, flags=re.MULTILINE)
    text = re.sub(r"Latency min/avg/max: .*", "Latency", text)
    text = re.sub(r"(est|lresp|llat|minlat|avglat|maxlat|recved|sent)=\d+", r"\1=", text)
    lines = text.splitlines()
    return lines if "Mode:" in text and "Clients:" not in text or "clientPort" in text else sorted(lines)


def kinds(value):
    """A JSON value's names and types, but what is told by number or chance."""
    if isinstance(value, dict):
        return {"*": None} if value and all(k.isdigit() for k in value) else {k: kinds(v) for k, v in sorted(value.items())}
    if isinstance(value, list):
        return [kinds(value[0])] if value else []
    return type(value).__name__


# Figures that this story determines.
COUNTED = ["server_state", "peer_state", "observer_master_id", "quorum_size", "learners", "synced_followers", "synced_non_voting_followers", "synced_observers", "pending_syncs", "last_proposal_size", "min_proposal_size", "max_proposal_size", "znode_count", "ephemerals_count", "global_sessions", "local_sessions", "watch_count", "looking_count", "proposal_count", "commit_count", "learner_proposal_received_count", "learner_commit_received_count", "request_commit_queued", "sync_processor_request_queued", "cnt_election_time", "cnt_unavailable_time", "cnt_leader_unavailable_time", "cnt_follower_sync_time", "cnt_observer_sync_time", "cnt_quorum_ack_latency", "cnt_commit_propagation_latency", "revalidate_count"]
# Whole answers that it determines.
SAME = ("http leader", "http voting_view", "http zabstate", "http is_read_only", "http observer_connection_stat_reset", "http ruok")


def compare(role, got, want):
    # The configuration is a znode that Apache's servers write in the usual way.
    missing = [name for name in want["mntr"] if name not in got["mntr"] and not name.endswith("_zookeeper_write_per_namespace")]
    expect(f"{role}: mntr has all names", missing, [])
    for name in (f"zk_{name}" for name in COUNTED):
        expect(f"{role}: {name}", got["mntr"].get(name), want["mntr"].get(name))
    # What follows comes in the order of a hash table there.
    first = 4 if role == "observer" else 3
    expect(f"{role}: mntr begins", list(got["mntr"])[:first], list(want["mntr"])[:first])
    # Followers may have observers of their own there, of whom Prometheus is told, and mntr not.
    wanted = {(k, v) for k, v in want["metrics"].items() if role == "leader" or k != "synced_observers"}
    expect(f"{role}: metrics", wanted - set(got["metrics"].items()), set())
    for what in want:
        if what in ("mntr", "metrics"):
            continue
        if what in SAME or role == "looking" or not what.startswith("http "):
            same = (got[what], want[what]) if what.startswith("http ") else (shape(got[what]), shape(want[what]))
            expect(f"{role}: {what}", *same)
        elif what != "http initial_configuration":
            # Apache's members do not know it.
            expect(f"{role}: {what}", kinds(got[what]), kinds(want[what]))


def test_responses_match_apache(binary):
    answers = record(f"keeper:{binary}")
    for role, expected in json.loads(FIXTURE.read_text()).items():
        compare(role, answers[role], expected)


@pytest.mark.manual
@pytest.mark.needs("zookeeper")
def test_record_fixture(parameters):
    """Rewrites the fixture. `--param jars=DIR` names the jars of org.apache.zookeeper:zookeeper-prometheus-metrics and its dependencies."""
    jars = parameters(jars="").jars
    if not jars:
        pytest.skip("needs --param jars=DIR")
    answers = record("apache39")
    # The Prometheus provider changes the output of mntr, so its metrics come from a second run.
    for role, responses in record("apache39", jars).items():
        answers[role]["metrics"] = responses["metrics"]
    FIXTURE.write_text(json.dumps(answers, indent=1) + "\n")
