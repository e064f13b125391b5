"""Kerberos for the keeper, the ZooKeeper client, Kafka and HDFS, against MIT's KDC and Apache's Java programs."""

import json
import os
import subprocess
import threading
import time
import urllib.request
from pathlib import Path
from types import SimpleNamespace

import pytest

from harness.checks import check, until
from harness.hdfs import JAVA, Hdfs
from harness.kafka import Broker
from harness.kerberos import REALM, Kdc, jaas_section, login_module
from harness.paths import FOREIGN, ROOT
from server import free_port

pytestmark = pytest.mark.nightly

TICKET_LIFETIME_S = 30
KEYS = 7


@pytest.fixture(scope="module")
def kdc(module_directory):
    server = Kdc(module_directory)
    try:
        server.start()
        yield server
    finally:
        server.stop()


@pytest.fixture(scope="module")
def keytabs(kdc):
    return SimpleNamespace(zookeeper=kdc.keytab("zookeeper/localhost"), ann=kdc.keytab("ann/laptop"))


@pytest.fixture
def start(binary, directory, cleanup):
    """Starts the binary, with its output in NAME.log."""
    def start_process(name, *arguments):
        environment = os.environ | {"STREAMKEEPER_CONF": f"{directory}/config.yaml", "KRB5RCACHEDIR": directory}
        with open(f"{directory}/{name}.log", "a") as log:
            process = subprocess.Popen([binary, *arguments], stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment, cwd=directory)
        cleanup.callback(process.wait)
        cleanup.callback(process.kill)
        return process

    Path(directory, "config.yaml").touch()
    return start_process


def options(settings):
    return [word for key, value in settings.items() for word in ("--set", f"{key}={value}")]


def keeper_arguments(directory, kdc, jaas, port, settings=None):
    Path(directory).mkdir(exist_ok=True)
    Path(directory, "jaas.conf").write_text(jaas)
    settings = {"java.security.auth.login.config": f"{directory}/jaas.conf", "java.security.krb5.conf": kdc.config} | (settings or {})
    return ["keeper", "--data-dir", directory, "--listen", "127.0.0.1", "--client-port", str(port), *options(settings)]


def wait_for_log(directory, name, text):
    until(f"`{text}` in {name}.log", lambda: text in Path(directory, f"{name}.log").read_text(), 120)


def shell(binary, kdc, port, jaas, *command):
    return subprocess.run([binary, "zk", f"-Djava.security.auth.login.config={jaas}", "-server", f"localhost:{port}", *command],
                          check=False, capture_output=True, text=True, timeout=120, env=kdc.environment)


@pytest.mark.needs("zookeeper")
def test_apache_client_and_the_shell_log_in_to_the_keeper(binary, directory, kdc, keytabs, start):
    port = free_port()
    jaas = jaas_section("Server", "zookeeper/localhost", keytabs.zookeeper) + jaas_section("Client", "ann/laptop", keytabs.ann)
    start("keeper", *keeper_arguments(directory, kdc, jaas, port, {"kerberos.removeHostFromPrincipal": "true"}))
    wait_for_log(directory, "keeper", str(port))

    java = subprocess.run([*JAVA, kdc.java_option, f"-Djava.security.auth.login.config={directory}/jaas.conf", "-cp", f"{FOREIGN}/zk39/*",
                           "-Dzookeeper.sasl.client.canonicalize.hostname=false", ROOT / "tests/programs/WhoAmI.java", f"localhost:{port}"],
                          check=False, capture_output=True, text=True, timeout=400)
    check(f"sasl:ann@{REALM}" in java.stdout, java.stdout + java.stderr)
    own = shell(binary, kdc, port, f"{directory}/jaas.conf", "whoami")
    check(f"ann@{REALM}" in own.stdout, own.stdout + own.stderr)

    # The keeper's keytab cannot decrypt a ticket for another service.
    kdc.keytab("other/localhost")
    other = shell(binary, kdc, port, f"{directory}/jaas.conf", "-Dzookeeper.sasl.client.username=other", "whoami")
    check(other.returncode != 0 and "did not accept the Kerberos ticket" in other.stdout + other.stderr, other)


def test_wrong_keytab_stops_a_process_with_a_clear_error(directory, kdc, keytabs, start):
    outdated = kdc.keytab("bob")
    kdc.run("kadmin.local", "cpw", "-randkey", "bob")
    for name, keytab in {"outdated": outdated, "other": keytabs.ann, "missing": f"{directory}/missing.keytab"}.items():
        settings = {"security.kerberos.login.keytab": keytab, "security.kerberos.login.principal": "bob", "security.kerberos.krb5-conf.path": kdc.config}
        assert start(name, "taskmanager", *options(settings)).wait(120) != 0
        wait_for_log(directory, name, f"Kerberos login failed for bob with the keytab {keytab}")

    keeper = start("keeper", *keeper_arguments(directory, kdc, jaas_section("Server", "zookeeper/localhost", keytabs.ann), free_port()))
    assert keeper.wait(120) != 0
    wait_for_log(directory, "keeper", "check with `klist -k`")


def test_quorum_accepts_only_the_principals_of_its_hosts(binary, directory, kdc, keytabs, start):
    keytab = kdc.keytab("zkquorum/127.0.0.1")
    settings = {f"server.{n}": f"127.0.0.1:{free_port()}:{free_port()}" for n in (1, 2, 3)}
    settings |= {f"quorum.auth.{key}": "true" for key in ("enableSasl", "learnerRequireSasl", "serverRequireSasl")}
    settings["quorum.auth.kerberos.servicePrincipal"] = "zkquorum/_HOST"
    ports = {n: free_port() for n in (1, 2, 3)}
    for n, port in ports.items():
        learner = ("ann/laptop", keytabs.ann) if n == 3 else ("zkquorum/127.0.0.1", keytab)
        jaas = jaas_section("QuorumServer", "zkquorum/127.0.0.1", keytab) + jaas_section("QuorumLearner", *learner)
        start(f"keeper{n}", *keeper_arguments(f"{directory}/{n}", kdc, jaas, port, settings), "--my-id", str(n))

    until("a quorum", lambda: shell(binary, kdc, ports[1], f"{directory}/1/jaas.conf", "ls", "/").returncode == 0, 180)
    wait_for_log(directory, "keeper1", f"ann/laptop@{REALM} does not name the host")


def kerberized_broker(directory, kdc):
    """Returns a broker whose listener `by_token` takes only Kerberos, and has clients re-authenticate often."""
    broker = Broker(directory)
    settings = {"sasl.enabled.mechanisms": "GSSAPI", "gssapi.connections.max.reauth.ms": 10_000,
                "gssapi.sasl.jaas.config": login_module("kafka/127.0.0.1", kdc.keytab("kafka/127.0.0.1"))}
    with open(broker.config, "a") as file:
        file.writelines(f"listener.name.tokens.{key}={value}\n" for key, value in settings.items())
        file.write("sasl.kerberos.service.name=kafka\n")
    broker.start(["env", f"JAVA_TOOL_OPTIONS={kdc.java_option}"])
    return broker


@pytest.mark.needs("hdfs", "kafka")
def test_job_from_kafka_to_hdfs_is_exact_through_faults(directory, cleanup, kdc, keytabs, start):
    hdfs = Hdfs(directory, kdc)
    cleanup.callback(hdfs.stop)
    broker = kerberized_broker(directory, kdc)
    cleanup.callback(broker.stop)
    port, rest_port = free_port(), free_port()
    Path(directory, "config.yaml").write_text(f"""
high-availability:
  type: zookeeper
  storageDir: hdfs:///flink/ha
  zookeeper:
    quorum: localhost:{port}
    client.acl: creator
security.kerberos:
  krb5-conf.path: {kdc.config}
  login:
    keytab: {kdc.keytab("flink", lifetime_s=TICKET_LIFETIME_S)}
    principal: flink@{REALM}
    contexts: Client,KafkaClient
env.hadoop.conf.dir: {hdfs.config}
state.checkpoints.dir: hdfs:///flink/checkpoints
state.savepoints.dir: hdfs://test/flink/savepoints
execution.checkpointing.interval: 2 s
restart-strategy.exponential-delay.max-backoff: 2 s
taskmanager.numberOfTaskSlots: 2
high-availability.jobmanager.port: 0
rest.port: {rest_port}
""")
    Path(directory, "job.sql").write_text(f"""
        CREATE TEMPORARY TABLE numbers (n BIGINT, t AS PROCTIME()) WITH ('connector' = 'kafka', 'topic' = 'numbers', 'format' = 'csv',
            'scan.startup.mode' = 'earliest-offset', 'properties.bootstrap.servers' = '{broker.by_token}',
            'properties.security.protocol' = 'SASL_PLAINTEXT', 'properties.sasl.kerberos.service.name' = 'kafka');
        CREATE TEMPORARY TABLE counts (n BIGINT, c BIGINT) WITH ('connector' = 'filesystem', 'path' = 'hdfs:///counts', 'format' = 'csv');
        INSERT INTO counts SELECT n, COUNT(*) OVER (PARTITION BY k ORDER BY t) FROM (SELECT n, t, MOD(n, {KEYS}) AS k FROM numbers);""")
    jaas = jaas_section("Server", "zookeeper/localhost", keytabs.zookeeper)
    commands = {"keeper": keeper_arguments(f"{directory}/keeper", kdc, jaas, port, {"sessionRequireClientSASLAuth": "true"}),
                "jobmanager": ["jobmanager"], "taskmanager": ["taskmanager"]}
    hdfs.wait()
    broker.wait()
    broker.create("numbers", partitions=1)
    processes = {name: start(name, *command) for name, command in commands.items()}

    sent, is_done = [], threading.Event()
    cleanup.callback(is_done.set)

    def feed():
        producer = broker.producer()
        while not is_done.wait(0.1):
            producer.produce("numbers", str(len(sent)))
            sent.append(len(sent))
        producer.flush()

    def has_slots():
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://127.0.0.1:{rest_port}/overview") as response:
                return json.load(response)["slots-total"]
        except OSError:
            return False

    def wait_for_progress(what):
        target = len(sent)
        until(f"new rows after {what}", lambda: time.sleep(2) or len(hdfs.rows("/counts")) > target, 240)
        print(f"{target} rows after {what}", flush=True)

    def restart(name):
        processes[name].kill()
        processes[name].wait()
        processes[name] = start(name, *commands[name])
        wait_for_progress(f"a kill of the {name}")

    def run(*arguments):
        check(start("client", *arguments).wait(240) == 0, Path(directory, "client.log").read_text())

    feeder = threading.Thread(target=feed, daemon=True)
    feeder.start()
    until("the cluster", has_slots, 120)
    job = os.urandom(16).hex()
    run("run", "--detached", "--job-id", job, "-f", "job.sql")
    wait_for_progress("the start")
    restart("taskmanager")
    restart("jobmanager")

    # The running processes need new tickets for the next NameNode and for the keeper.
    logins = kdc.logins("flink")
    time.sleep(TICKET_LIFETIME_S + 1)
    hdfs.fail_over()
    wait_for_progress("a NameNode failover")
    restart("keeper")
    assert kdc.logins("flink") > logins

    run("stop", job)
    savepoint = next(path for path in hdfs.paths("/flink/savepoints") if path.endswith("/_metadata"))
    run("run", "--detached", "-p", "2", "--from-savepoint", f"hdfs://{os.path.dirname(savepoint)}", "-f", "job.sql")
    wait_for_progress("a restore from a savepoint")

    is_done.set()
    feeder.join()
    until("all rows", lambda: time.sleep(2) or len(hdfs.rows("/counts")) >= len(sent), 240)
    assert sorted(hdfs.rows("/counts")) == sorted(f"{n},{n // KEYS + 1}" for n in sent)
