"""Kerberos for the keeper, the ZooKeeper client, Kafka and HDFS, against MIT's KDC and Apache's Java programs."""

import contextlib
import json
import os
import re
import subprocess
import threading
import time
import urllib.request
import zipfile
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml

from harness.checks import check, until
from harness.install import java17_home
from harness.paths import FOREIGN, PROGRAMS, ROOT
from harness.peers.connector_jars import FLINK, downloaded
from harness.peers.flink import JVM_OPTIONS
from harness.servers.hdfs import JAVA, Hdfs
from harness.servers.kafka import Broker
from harness.servers.kerberos import REALM, Kdc, jaas_section, login_module
from server import free_port

pytestmark = pytest.mark.nightly

TICKET_LIFETIME_S = 30
TIMEOUT_S = 600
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


def test_session_authenticates_again_after_a_keeper_restart(directory, kdc, keytabs, start):
    port, rest_port = free_port(), free_port()
    jaas = jaas_section("Server", "zookeeper/localhost", keytabs.zookeeper)
    arguments = keeper_arguments(f"{directory}/keeper", kdc, jaas, port, {"sessionRequireClientSASLAuth": "true"})
    keeper = start("keeper", *arguments)
    start("jobmanager", "jobmanager", *options({
        "high-availability.zookeeper.quorum": f"localhost:{port}",
        "high-availability.zookeeper.client.acl": "creator",
        "high-availability.zookeeper.client.session-timeout": "30 s",
        "high-availability.storageDir": f"{directory}/storage",
        "rest.port": rest_port,
        "jobmanager.rpc.port": free_port(),
        "security.kerberos.login.keytab": keytabs.ann,
        "security.kerberos.login.principal": "ann/laptop",
        "security.kerberos.login.contexts": "Client",
        "security.kerberos.krb5-conf.path": kdc.config,
    }))

    def leads():
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://127.0.0.1:{rest_port}/readyz") as response:
                return json.load(response)["leads"]
        except OSError:
            return False

    until("the JobManager leads", leads, 120)
    keeper.kill()
    keeper.wait()
    until("the JobManager is disconnected", lambda: not leads(), 120)
    start("keeper", *arguments)
    until("the JobManager leads again", leads, 120)
    sessions = re.findall(r"connected to .*session\S*=\S*?(0x[0-9a-f]+)", Path(directory, "jobmanager.log").read_text())
    assert len(sessions) > len(set(sessions)), sessions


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
    # Java's client derives the broker's principal from the host name, also if it is given an address.
    broker.by_token = broker.by_token.replace("127.0.0.1", "localhost")
    settings = {"sasl.enabled.mechanisms": "GSSAPI", "gssapi.connections.max.reauth.ms": 10_000,
                "gssapi.sasl.jaas.config": login_module("kafka/localhost", kdc.keytab("kafka/localhost"))}
    with open(broker.config, "a") as file:
        file.writelines(f"listener.name.tokens.{key}={value}\n" for key, value in settings.items())
        file.write(f"sasl.kerberos.service.name=kafka\nadvertised.listeners=PLAINTEXT://{broker.address},TOKENS://{broker.by_token}\n")
    broker.start(["env", f"JAVA_TOOL_OPTIONS={kdc.java_option}"])
    return broker


@pytest.fixture(scope="module")
def site(module_directory, kdc):
    """Kerberized HDFS and Kafka, and the one `config.yaml` with which both engines use them and a keeper."""
    with contextlib.ExitStack() as stack:
        hdfs = Hdfs(module_directory, kdc)
        stack.callback(hdfs.stop)
        broker = kerberized_broker(module_directory, kdc)
        stack.callback(broker.stop)
        keeper_port, rest_port = free_port(), free_port()
        java_options = yaml.safe_load((FLINK / "conf/config.yaml").read_text())["env"]["java"]["opts"]["all"]
        config = f"""
high-availability:
  type: zookeeper
  storageDir: hdfs:///flink/ha
  zookeeper:
    quorum: localhost:{keeper_port}
    client.acl: creator
security.kerberos:
  krb5-conf.path: {kdc.config}
  login:
    keytab: {kdc.keytab("flink")}
    principal: flink@{REALM}
    contexts: Client,KafkaClient
env.hadoop.conf.dir: {hdfs.config}
env.java.opts.all: {java_options} {kdc.java_option}
state.checkpoints.dir: hdfs:///flink/checkpoints
state.savepoints.dir: hdfs://test/flink/savepoints
execution.checkpointing.interval: 2 s
restart-strategy.exponential-delay.max-backoff: 2 s
jobmanager:
  bind-host: 127.0.0.1
  rpc.address: 127.0.0.1
  memory.process.size: 1600m
taskmanager:
  bind-host: 127.0.0.1
  host: 127.0.0.1
  memory.process.size: 1728m
  numberOfTaskSlots: 2
high-availability.jobmanager.port: 0
pekko.ask.timeout: 120 s
pekko.lookup.timeout: 120 s
rest:
  address: 127.0.0.1
  bind-address: 127.0.0.1
  port: {rest_port}
"""
        hdfs.wait()
        broker.wait()
        yield SimpleNamespace(hdfs=hdfs, broker=broker, config=config, keeper_port=keeper_port, rest_port=rest_port)


class Pipeline:
    """Writes `config.yaml` and `job.sql`, feeds the job's topic, and reads its files."""

    def __init__(self, site, name, directory, cleanup):
        self.site, self.name, self.sent, self.is_done = site, name, [], threading.Event()
        Path(directory, "config.yaml").write_text(site.config)
        Path(directory, "job.sql").write_text(f"""
            CREATE TEMPORARY TABLE numbers (n BIGINT, t AS PROCTIME()) WITH ('connector' = 'kafka', 'topic' = '{name}', 'format' = 'csv',
                'scan.startup.mode' = 'earliest-offset', 'properties.bootstrap.servers' = '{site.broker.by_token}',
                'properties.security.protocol' = 'SASL_PLAINTEXT', 'properties.sasl.kerberos.service.name' = 'kafka');
            CREATE TEMPORARY TABLE counts (n BIGINT, c BIGINT) WITH ('connector' = 'filesystem', 'path' = 'hdfs:///counts/{name}',
                'format' = 'csv', 'sink.rolling-policy.rollover-interval' = '2 s', 'sink.rolling-policy.check-interval' = '1 s');
            INSERT INTO counts SELECT n, COUNT(*) OVER (PARTITION BY k ORDER BY t) FROM (SELECT n, t, MOD(n, {KEYS}) AS k FROM numbers);
            """)
        site.broker.create(name, partitions=1)
        self.feeder = threading.Thread(target=self.feed, daemon=True)
        self.feeder.start()
        cleanup.callback(self.is_done.set)

    def feed(self):
        producer = self.site.broker.producer()
        while not self.is_done.wait(0.1):
            producer.produce(self.name, str(len(self.sent)))
            self.sent.append(len(self.sent))
        producer.flush()

    def get(self, path):
        """The response of the REST API, or nothing while there is no leader."""
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://127.0.0.1:{self.site.rest_port}{path}") as response:
                return json.load(response)
        except OSError:
            return {}

    def wait_for_slots(self, *processes):
        def has_slots():
            time.sleep(1)
            assert [process.args for process in processes if process.poll() is not None] == []
            return self.get("/overview").get("slots-total")

        until("the cluster", has_slots, TIMEOUT_S)

    def rows(self):
        return self.site.hdfs.rows(f"/counts/{self.name}")

    def wait_for_progress(self, what):
        target = len(self.sent)
        until(f"new rows after {what}", lambda: time.sleep(2) or len(self.rows()) > target, TIMEOUT_S)
        print(f"{target} rows after {what}", flush=True)

    def check_all_rows(self):
        self.is_done.set()
        self.feeder.join()
        until("all rows", lambda: time.sleep(2) or len(self.rows()) >= len(self.sent), TIMEOUT_S)
        assert sorted(self.rows()) == sorted(f"{n},{n // KEYS + 1}" for n in self.sent)


def kerberized_keeper(directory, kdc, keytabs, site):
    jaas = jaas_section("Server", "zookeeper/localhost", keytabs.zookeeper)
    return keeper_arguments(f"{directory}/keeper", kdc, jaas, site.keeper_port, {"sessionRequireClientSASLAuth": "true"})


@pytest.mark.needs("flink", "hdfs", "kafka")
def test_job_from_kafka_to_hdfs_is_exact_through_faults(directory, cleanup, kdc, keytabs, site, start):
    kdc.run("kadmin.local", "modprinc", "-maxlife", f"{TICKET_LIFETIME_S}s", "flink")
    cleanup.callback(kdc.run, "kadmin.local", "modprinc", "-maxlife", "10h", "flink")
    pipeline = Pipeline(site, "streamkeeper", directory, cleanup)
    commands = {"keeper": kerberized_keeper(directory, kdc, keytabs, site), "jobmanager": ["jobmanager"], "taskmanager": ["taskmanager"]}
    processes = {name: start(name, *command) for name, command in commands.items()}

    def restart(name):
        processes[name].kill()
        processes[name].wait()
        processes[name] = start(name, *commands[name])
        pipeline.wait_for_progress(f"a kill of the {name}")

    def run(*arguments):
        check(start("client", *arguments).wait(TIMEOUT_S) == 0, Path(directory, "client.log").read_text())

    pipeline.wait_for_slots(*processes.values())
    job = os.urandom(16).hex()
    run("run", "--detached", "--job-id", job, "-f", "job.sql")
    pipeline.wait_for_progress("the start")
    restart("taskmanager")
    restart("jobmanager")

    # The running processes need new tickets for the next NameNode and for the keeper.
    logins = kdc.logins("flink")
    time.sleep(TICKET_LIFETIME_S + 1)
    site.hdfs.fail_over()
    pipeline.wait_for_progress("a NameNode failover")
    restart("keeper")
    assert kdc.logins("flink") > logins

    run("stop", job)
    savepoint = next(path for path in site.hdfs.paths("/flink/savepoints") if path.endswith("/_metadata"))
    run("run", "--detached", "-p", "2", "--from-savepoint", f"hdfs://{os.path.dirname(savepoint)}", "-f", "job.sql")
    pipeline.wait_for_progress("a restore from a savepoint")
    pipeline.check_all_rows()


@pytest.fixture
def start_flink(directory, cleanup):
    """Starts one of Flink's own scripts with the directory's `config.yaml`, and with its output in SCRIPT.log."""
    for file in FLINK.glob("conf/log4j*"):
        Path(directory, file.name).symlink_to(file)
    hadoop = [jar for name in ("hadoop-client-api", "hadoop-client-runtime", "commons-logging") for jar in FOREIGN.glob(f"hdfs/lib/{name}-*")]
    hadoop += FOREIGN.glob("hdfs/crypto/*.jar")
    environment = os.environ | dict.fromkeys(["FLINK_CONF_DIR", "FLINK_LOG_DIR", "FLINK_PID_DIR"], directory) | {
        # Flink's scripts allow a Security Manager, which Java 25 rejects.
        "JAVA_HOME": str(java17_home()),
        "HADOOP_CLASSPATH": os.pathsep.join(map(str, hadoop)),
        "JVM_ARGS": " ".join([*JVM_OPTIONS, f"-Djava.io.tmpdir={directory}"]),
    }

    def start_script(script, *arguments):
        with open(f"{directory}/{script}.log", "a") as log:
            process = subprocess.Popen(["bash", FLINK / "bin" / script, *arguments], stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                                       env=environment, cwd=directory)
        cleanup.callback(process.wait)
        cleanup.callback(process.kill)
        return process

    return start_script


@pytest.mark.timeout(2000)
@pytest.mark.needs("bouncy-castle", "flink", "hdfs", "java17", "kafka", "kafka-jar")
def test_flink_runs_the_same_configuration_and_job(directory, cleanup, kdc, keytabs, site, start, start_flink):
    pipeline = Pipeline(site, "flink", directory, cleanup)
    start("keeper", *kerberized_keeper(directory, kdc, keytabs, site))
    job_manager = start_flink("jobmanager.sh", "start-foreground")
    pipeline.wait_for_slots(job_manager, start_flink("taskmanager.sh", "start-foreground"))

    (connector,) = downloaded("kafka")
    subprocess.run(["javac", "-J-XX:TieredStopAtLevel=1", "--release", "17", "-proc:none", "-cp", f"{FLINK}/lib/*", "-d", directory, PROGRAMS / "RunScript.java"],
                   check=True)
    with zipfile.ZipFile(f"{directory}/script.jar", "w") as jar:
        jar.write(f"{directory}/RunScript.class", "RunScript.class")
    client = start_flink("flink", "run", "--detached", "--classpath", connector.as_uri(), "--class", "RunScript", "script.jar", "job.sql")
    check(client.wait(TIMEOUT_S) == 0, Path(directory, "flink.log").read_text())
    (job,) = [job["id"] for job in pipeline.get("/jobs")["jobs"]]
    pipeline.wait_for_progress("the start")

    # The next JobManager finds the job and its checkpoint through the keeper.
    job_manager.kill()
    job_manager.wait()
    start_flink("jobmanager.sh", "start-foreground")
    until("a restore", lambda: time.sleep(2) or pipeline.get(f"/jobs/{job}/checkpoints").get("latest", {}).get("restored"), TIMEOUT_S)
    assert pipeline.get(f"/jobs/{job}/checkpoints")["latest"]["restored"]["external_path"].startswith("hdfs:")
    pipeline.wait_for_progress("a kill of the jobmanager")
    pipeline.check_all_rows()


STATIC_PROGRAM = """fn main() {
    let login = streamkeeper_kerberos::Login { keytab: std::env::args().next(), ..Default::default() };
    print!("{}", login.verify_client().unwrap_err());
}"""


def test_static_program_names_the_archive_that_supports_kerberos(tmp_path):
    """Links the Kerberos crate statically, as a release does. `dist/try` checks the released binaries."""
    cargo = ["cargo", "build", "--locked", "-p", "streamkeeper-kerberos", "--message-format=json"]
    messages = map(json.loads, subprocess.check_output(cargo, text=True).splitlines())
    (libc,) = {file for message in messages for file in message.get("filenames", []) if re.search(r"/liblibc-\w+\.rlib$", file)}

    rustc = ["rustc", "--edition=2024", "-Ctarget-feature=+crt-static", f"-Ldependency={os.path.dirname(libc)}", "--out-dir", tmp_path]
    subprocess.run([*rustc, "--crate-type=rlib", "--crate-name=streamkeeper_kerberos", f"--extern=libc={libc}", "crates/kerberos/src/lib.rs"], check=True)
    (tmp_path / "login.rs").write_text(STATIC_PROGRAM)
    subprocess.run([*rustc, f"--extern=streamkeeper_kerberos={tmp_path}/libstreamkeeper_kerberos.rlib", tmp_path / "login.rs"], check=True)

    error = subprocess.check_output([tmp_path / "login"], text=True)
    assert "statically linked" in error and error.endswith("the release archive whose name ends in `-glibc`")
