"""`streamkeeper run --engine flink` supervises real Flink JVMs, whose jobs use the library in `java/flink`."""

import collections
import json
import os
import random
import re
import signal
import subprocess
import time
import urllib.request
import zipfile
from pathlib import Path

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import NoAuthError, NoNodeError
from kazoo.retry import KazooRetry

from harness.checks import until
from harness.install import FLINK_VERSION
from harness.paths import PROGRAMS, ROOT
from harness.peers.flink import HOMES, JVM_OPTIONS, LONG_TIMEOUTS, PYFLINK_PYTHON, VERSIONS, environment
from server import Server, free_port

LIBRARY = ROOT / "java/flink/target/streamkeeper-flink.jar"
MAIN_CLASSES = {"JobManager": "StandaloneSessionClusterEntrypoint", "TaskManager": "TaskManagerRunner", "client": "CliFrontend"}
# IPv4 and IPv4-mapped 127.0.0.1, as /proc/net/tcp and tcp6 write them.
LOOPBACK = {"0100007F", "0000000000000000FFFF00000100007F"}
SESSION_TIMEOUT_S = 15
TIMEOUT_S = 800

pytestmark = [pytest.mark.needs("flink", "java-modules"), pytest.mark.usefixtures("java17")]
nightly = pytest.mark.nightly


def compile_jar(source, directory, version):
    classes = Path(directory, source.stem)
    options = ["-J-XX:TieredStopAtLevel=1", "-J-XX:+UseSerialGC", "-proc:none", "-nowarn", "-cp", f"{HOMES[version]}/lib/*:{LIBRARY}"]
    subprocess.run(["javac", *options, "-d", classes, source], check=True)
    with zipfile.ZipFile(classes.with_suffix(".jar"), "w") as archive:
        for path in classes.glob("*.class"):
            archive.write(path, path.name)
    return classes.with_suffix(".jar")


class Run:
    """A supervisor. Its temporary directory is below `directory`, which identifies its JVMs."""

    def __init__(self, binary, directory, cleanup, *arguments, version=FLINK_VERSION, **variables):
        self.directory = Path(directory)
        (self.directory / "tmp").mkdir(exist_ok=True)
        variables = environment(version) | variables | {"JVM_ARGS": " ".join(JVM_OPTIONS), "TMPDIR": str(self.directory / "tmp")}
        command = [binary, "run", "--engine", "flink", *LONG_TIMEOUTS, *map(str, arguments)]
        with open(self.directory / "run.log", "w") as log:
            self.process = subprocess.Popen(command, cwd=directory, env=variables, stdout=log, stderr=log)
        cleanup.callback(self.process.wait)
        cleanup.callback(self.process.kill)

    def output(self):
        return (self.directory / "run.log").read_text()

    def until(self, what, condition):
        def is_met():
            assert self.process.poll() is None, self.output()
            time.sleep(0.5)
            return condition()

        until(what, is_met, TIMEOUT_S)

    def finish(self, code):
        assert self.process.wait(TIMEOUT_S) == code, self.output()
        assert not self.jvms()
        return self.output()

    def jvms(self):
        found = {}
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            try:
                command = path.read_text(errors="replace")
            except OSError:
                continue
            if f"{self.directory}/tmp/streamkeeper-flink-" in command:
                found |= {role: int(path.parent.name) for role, name in MAIN_CLASSES.items() if name in command}
        return found

    def listening_hosts(self):
        sockets = {os.path.realpath(fd).rsplit("/", 1)[-1] for pid in self.jvms().values() for fd in Path(f"/proc/{pid}/fd").iterdir()}
        rows = [line.split() for name in ("tcp", "tcp6") for path in Path("/proc/net").glob(name) for line in path.read_text().splitlines()[1:]]
        return {row[1].split(":")[0] for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in sockets}


def test_invalid_options_are_usage_errors(binary, directory, cleanup):
    Path(directory, "app.jar").touch()
    for arguments, message in [
        (["missing.jar"], "cannot read missing.jar"),
        (["app.jar", "-Drest.bind-address=0.0.0.0"], "cannot set 'rest.bind-address'"),
        (["app.jar", "-Dhigh-availability.zookeeper.client.authorization=digest:a"], "cannot set 'high-availability"),
        (["app.jar", "-Djava.executable=/no/java"], "cannot start `/no/java`"),
    ]:
        assert message in Run(binary, directory, cleanup, "--embedded", *arguments).finish(2)
    assert "cannot be --detached" in Run(binary, directory, cleanup, "-d", "app.jar").finish(2)


def test_flink_never_gets_the_clusters_credentials(binary, directory, cleanup):
    """A script stands in for Java. It records what it is given, and exits, so the JobManager fails to start."""
    java = Path(directory, "java")
    java.write_text('#!/bin/sh\n(env; cat "$FLINK_CONF_DIR/config.yaml") >> seen\necho BASH_JAVA_UTILS_EXEC_RESULT:\necho BASH_JAVA_UTILS_EXEC_RESULT:\n')
    java.chmod(0o755)
    Path(directory, "app.jar").touch()
    Path(directory, "streamkeeper.yaml").write_text("high-availability.zookeeper.client.digest: env:LOGIN\n")
    Path(directory, "config.yaml").write_text("high-availability.zookeeper.client.authorization: digest:hunter2\nown.key: 1\n")
    variables = {"LOGIN": "cluster:hunter2", "STREAMKEEPER_LOGIN": "ann:hunter2", "FLINK_CONF_DIR": directory}

    run = Run(binary, directory, cleanup, "--embedded", f"-Djava.executable={java}", "app.jar", **variables)
    assert "JobManager did not start; see " in run.finish(1)
    seen = Path(directory, "seen").read_text()
    assert "own.key" in seen and "hunter2" not in seen


@nightly
def test_no_jvm_outlives_a_killed_supervisor(binary, directory, cleanup):
    Path(directory, "app.jar").touch()
    run = Run(binary, directory, cleanup, "--embedded", "app.jar")
    run.until("the cluster's JVMs run", lambda: len(run.jvms()) == 2)
    run.process.kill()
    until("the JVMs have exited", lambda: not run.jvms())


@nightly
@pytest.mark.needs("pyflink-dependencies")
def test_a_python_program_runs_to_its_end(binary, directory, cleanup):
    Path(directory, "job.py").write_text(
        "import sys\n"
        "from pyflink.datastream import StreamExecutionEnvironment\n"
        "from pyflink.common import Types\n"
        "env = StreamExecutionEnvironment.get_execution_environment()\n"
        "env.from_collection(sys.argv[1:], Types.STRING()).print()\n"
        "env.execute()\n"
    )
    run = Run(binary, directory, cleanup, "--embedded", "-pyexec", PYFLINK_PYTHON, "-py", "job.py", "--", "--detached", "last")
    assert {"--detached", "last"} <= set(run.finish(0).splitlines())
    assert not list(Path(directory, "tmp").glob("streamkeeper-flink-*"))


@nightly
def test_the_java_example_prints_a_znode(binary, directory, cleanup):
    keeper = cleanup.enter_context(Server(f"keeper:{binary}"))
    subprocess.run([binary, "zk", "-server", keeper.address, "create", "/flink-demo", "hello"], check=True)
    jar = compile_jar(ROOT / "examples/zookeeper/Watch.java", directory, FLINK_VERSION)
    run = Run(binary, directory, cleanup, f"-Dhigh-availability.zookeeper.quorum={keeper.address}", "-c", "Watch", jar)
    run.until("the value is printed", lambda: "hello" in run.output().splitlines())
    run.process.terminate()
    run.finish(143)


@nightly
def test_the_most_znodes_allowed_are_committed_at_parallelism_2(binary, directory, cleanup):
    keeper = cleanup.enter_context(Server(f"keeper:{binary}"))
    client = KazooClient(keeper.address, timeout=40)
    client.start(60)
    cleanup.callback(client.stop)
    client.create("/devices")
    names = [f"{number:036}" for number in range(100_000)]
    for start in range(0, len(names), 1000):
        transaction = client.transaction()
        for name in names[start:start + 1000]:
            transaction.create(f"/devices/{name}", b'{"n":1}')
        transaction.commit()

    jar = compile_jar(PROGRAMS / "flink_engine/Statements.java", directory, FLINK_VERSION)
    run = Run(binary, directory, cleanup, f"-Dhigh-availability.zookeeper.quorum={keeper.address}", "-Dparallelism.default=2",
              "-Dexecution.checkpointing.interval=5s", "-c", "Statements", jar,
              "CREATE TABLE z (k STRING PRIMARY KEY NOT ENFORCED, n INT) WITH ('connector' = 'zookeeper', 'path' = '/devices', 'mode' = 'children', 'format' = 'json')",
              f"""CREATE TABLE o (k STRING, n INT) WITH ('connector' = 'filesystem', 'path' = '{directory}/out', 'format' = 'debezium-json',
                  'sink.rolling-policy.rollover-interval' = '1 s', 'sink.rolling-policy.check-interval' = '1 s')""",
              "INSERT INTO o SELECT * FROM z")

    def committed():
        return [line for path in Path(directory).glob("out/part*") for line in path.read_text().splitlines()]

    run.until("all rows are committed", lambda: len(committed()) >= len(names))
    assert sorted(json.loads(line)["after"]["k"] for line in committed()) == names
    assert "Completed checkpoint" in next(Path(directory).glob("tmp/*/log/jobmanager.log")).read_text()
    run.process.terminate()
    run.finish(143)


@nightly
@pytest.mark.parametrize("version", VERSIONS)
def test_a_znode_that_is_deleted_during_an_outage_leaves_the_sink(binary, directory, cleanup, version):
    """The TaskManager dies after it has copied the znode, and before the next checkpoint."""
    keeper = cleanup.enter_context(Server(f"keeper:{binary}"))
    client = KazooClient(keeper.address, timeout=40)
    client.start(60)
    cleanup.callback(client.stop)
    client.create("/source/first", b"1", makepath=True)

    tables = [f"""CREATE TABLE `{name}` (k STRING PRIMARY KEY NOT ENFORCED, v STRING)
                  WITH ('connector' = 'zookeeper', 'path' = '/{name}', 'mode' = 'children', 'format' = 'raw')""" for name in ("source", "copy")]
    jar = compile_jar(PROGRAMS / "flink_engine/Statements.java", directory, version)
    run = Run(binary, directory, cleanup, f"-Dhigh-availability.zookeeper.quorum={keeper.address}", "-Dexecution.checkpointing.interval=10s",
              "-c", "Statements", jar, *tables, "INSERT INTO `copy` SELECT * FROM `source`", version=version)
    run.until("the first znode is copied", lambda: client.exists("/copy/first"))

    os.kill(run.jvms()["TaskManager"], signal.SIGKILL)
    client.delete("/source/first")
    client.create("/source/second", b"2")
    run.until("the second znode is copied", lambda: client.exists("/copy/second"))
    until("the first copy is deleted", lambda: client.get_children("/copy") == ["second"], 30)
    run.process.terminate()
    run.finish(143)


class Copies:
    """Changes the input of Copies.java, and checks its sinks. The job takes checkpoints only on request."""

    def __init__(self, binary, directory, cleanup, version):
        keeper = cleanup.enter_context(Server(f"keeper:{binary}"))
        self.client = KazooClient(keeper.address, timeout=40)
        self.client.start(60)
        cleanup.callback(self.client.stop)
        for path in ("/source", "/stream", "/table", "/large", "/large-size"):
            self.client.create(path)

        self.port = free_port()
        self.logs = Path(directory, "logs")
        self.settings = [f"-Dhigh-availability.zookeeper.quorum={keeper.address}", f"-Drest.port={self.port}", f"-Denv.log.dir={self.logs}",
                         "-Drestart-strategy.type=fixed-delay", "-Drestart-strategy.fixed-delay.attempts=1000",
                         "-Drestart-strategy.fixed-delay.delay=3s"]
        self.jar = compile_jar(PROGRAMS / "flink_engine/Copies.java", directory, version)

    def request(self, path, body=None):
        url = f"http://127.0.0.1:{self.port}/jobs"
        with urllib.request.urlopen(url, timeout=60) as response:
            (job,) = json.load(response)["jobs"]
        request = urllib.request.Request(f"{url}/{job['id']}/{path}".rstrip("/"), body, {"Content-Type": "application/json"})
        with urllib.request.urlopen(request, timeout=60) as response:
            return json.load(response)

    def stop_with_savepoint(self, directory):
        trigger = self.request("stop", json.dumps({"targetDirectory": f"file://{directory}/savepoints"}).encode())
        status = f"savepoints/{trigger['request-id']}"
        # Requests to the JobManager are in flight while the job stops.
        until("the job stops", lambda: self.client.set("/source/restored", b'{"n":1}') and self.request(status).get("operation"), 120)
        return self.request(status)["operation"]["location"]

    def start_afresh(self, job_id, rows):
        """Waits for the rejection of a restore, which must leave the sinks alone, and follows its advice."""
        until("the restore is rejected", lambda: self.has_logged(f"/flink-skipped-values: start-afresh {job_id}"), 300)
        assert self.client.get_children("/stream") == self.client.get_children("/table") == rows
        self.client.set("/flink-skipped-values", f"start-afresh {job_id}".encode())

    def replace_with(self, name, stale=()):
        """Makes `name` the only znode of the source, and waits until it is the only one of each sink, besides the stale ones."""
        for child in self.client.get_children("/source"):
            self.client.delete(f"/source/{child}")
        self.client.create(f"/source/{name}", b'{"n":1}')
        for sink in ("/stream", "/table"):
            until(f"{name} is in {sink}", lambda sink=sink: self.client.exists(f"{sink}/{name}"), 300)
            until(f"only {name} is in {sink}", lambda sink=sink: set(self.client.get_children(sink)) == {name, *stale}, 30)

    def errors(self, text):
        return [entry["stacktrace"] for entry in self.request("exceptions")["exceptionHistory"]["entries"] if text in entry["stacktrace"]]

    def has_logged(self, text):
        return any(text in path.read_text() for path in self.logs.glob("*.log"))

    def fail_twice(self, data, error):
        """Overwrites a value that the sinks have written, and returns the id of the bad one."""
        (child,) = self.client.get_children("/source")
        stat = self.client.set(f"/source/{child}", data)
        until(error, lambda: len(self.errors(error)) > 1, 120)
        return f"/source/{child}@{stat.mzxid:#x}"

    def break_and_repair(self):
        """Each repair deletes a znode that no checkpoint has, so the sinks depend on the values that are not skipped."""
        self.fail_twice(b"{", "malformed document")
        self.replace_with("decodable")

        value = self.fail_twice(b'{"n":0}', "by zero")
        assert "keeps a stale row" in self.errors(f"/flink-skipped-values: {value}")[0]
        self.client.create("/flink-skipped-values", value.encode())
        self.replace_with("divisible")

        # This value fails another task than the source's.
        value = self.fail_twice(b'{"n":1}'.ljust(200), "sink.max-document-size")
        assert self.has_logged(value)
        self.client.set("/flink-skipped-values", value.encode())
        self.replace_with("short")


@nightly
@pytest.mark.parametrize("version", VERSIONS)
def test_sinks_follow_znodes_through_kills_bad_values_and_a_new_job(binary, directory, cleanup, version):
    copies = Copies(binary, directory, cleanup, version)
    checkpoints = Path(directory, "checkpoints")
    job = [*copies.settings, f"-Dexecution.checkpointing.dir=file://{checkpoints}", "-c", "Copies", copies.jar]
    run = Run(binary, directory, cleanup, "-p", 2, *job, version=version)
    copies.replace_with("first")
    os.kill(run.jvms()["TaskManager"], signal.SIGKILL)
    copies.replace_with("restarted-without-checkpoint")
    copies.break_and_repair()

    def empty_logs(job_id):
        def has_entries():
            return any(path.is_file() for path in checkpoints.glob(f"{job_id}/taskowned/znodes-*/*"))

        assert has_entries()
        copies.request("checkpoints", b"{}")
        until("a checkpoint empties the logs", lambda: not has_entries())

    empty_logs("*")
    copies.replace_with("after-the-checkpoint")
    for role in ("TaskManager", "JobManager"):
        os.kill(run.jvms()[role], signal.SIGKILL)
    copies.replace_with("restored")

    run.process.terminate()
    run.finish(143)
    (checkpoint,) = checkpoints.glob("*/chk-*")
    run = Run(binary, directory, cleanup, "-p", 3, "-s", checkpoint, *job, version=version)
    copies.replace_with("new-job")
    empty_logs(copies.request("")["jid"])
    run.process.terminate()
    run.finish(143)

    # No log has the row of the last job's checkpoint, so a rollback cannot retract it.
    run = Run(binary, directory, cleanup, "-p", 3, "-s", checkpoint, *job, version=version)
    copies.start_afresh(checkpoint.parent.name, ["new-job"])
    copies.replace_with("rolled-back", stale=["new-job"])
    run.process.terminate()
    run.finish(143)


class PlainCluster:
    """Starts Flink's JVMs without the supervisor, so without high availability or a checkpoint directory."""

    def __init__(self, directory, cleanup, version, settings):
        self.directory = Path(directory)
        self.cleanup = cleanup
        self.home = HOMES[version]

        hosts = ["jobmanager.rpc.address", "jobmanager.bind-host", "taskmanager.host", "taskmanager.bind-host", "rest.address", "rest.bind-address"]
        sizes = ["task.heap.size", "managed.size", "network.min", "network.max", "jvm-overhead.min", "jvm-overhead.max",
                 "framework.heap.size", "framework.off-heap.size", "task.off-heap.size", "jvm-metaspace.size"]
        config = dict(setting.removeprefix("-D").split("=", 1) for setting in [*settings, *LONG_TIMEOUTS])
        config |= dict.fromkeys(hosts, "127.0.0.1") | {f"taskmanager.memory.{size}": "64m" for size in sizes}
        config |= {"jobmanager.rpc.port": free_port(), "taskmanager.cpu.cores": 1, "taskmanager.numberOfTaskSlots": 2, "heartbeat.interval": "2s"}
        (self.directory / "config.yaml").write_text("".join(f"{key}: {value}\n" for key, value in config.items()))

    def start(self, main_class, *arguments):
        logging = [f"-Dlog4j.configurationFile={self.home}/conf/log4j.properties", f"-Dlog.file={self.directory}/logs/{main_class}.log"]
        modules = re.findall(r"--add-(?:opens|exports)=\S+=ALL-UNNAMED", (self.home / "conf/config.yaml").read_text())
        command = ["java", *JVM_OPTIONS, *modules, *logging, "-Xmx700m", f"-Djava.io.tmpdir={self.directory}", "-cp", f"{self.home}/lib/*:{LIBRARY}"]
        process = subprocess.Popen([*command, f"org.apache.flink.{main_class}", *arguments], env=os.environ | {"FLINK_CONF_DIR": str(self.directory)})
        self.cleanup.callback(process.wait)
        self.cleanup.callback(process.kill)
        return process

    def start_task_manager(self):
        return self.start("runtime.taskexecutor.TaskManagerRunner", "--configDir", self.directory)

    def run_client(self, *arguments):
        assert self.start("client.cli.CliFrontend", *arguments).wait(TIMEOUT_S) == 0


@nightly
@pytest.mark.parametrize("scheduler", ["Default", "Adaptive"])
@pytest.mark.parametrize("version", VERSIONS)
def test_sinks_follow_znodes_without_a_checkpoint_directory(binary, directory, cleanup, version, scheduler):
    """The adaptive scheduler replaces a source's enumerator at each restart."""
    copies = Copies(binary, directory, cleanup, version)
    cluster = PlainCluster(directory, cleanup, version, [*copies.settings, f"-Djobmanager.scheduler={scheduler}"])
    cluster.start("runtime.entrypoint.StandaloneSessionClusterEntrypoint", "--configDir", directory)
    task_manager = cluster.start_task_manager()
    cluster.run_client("run", "-d", "-p", "2", "-c", "Copies", copies.jar)
    copies.replace_with("first")
    copies.break_and_repair()

    copies.request("checkpoints", b"{}")
    until("a checkpoint completes", lambda: copies.request("checkpoints")["counts"]["completed"])
    copies.replace_with("after-the-checkpoint")
    until("a log is full", lambda: copies.client.set("/large", bytes(1_000_000)) and copies.has_logged("/large is full"), 300)
    task_manager.kill()
    copies.client.set("/large-size", b"")
    cluster.start_task_manager()
    copies.replace_with("restored")

    copies.client.set("/large", bytes(7))
    until("the full log is replayed", lambda: copies.client.get("/large-size")[0] == b"1000000", 120)
    copies.request("checkpoints", b"{}")
    until("a checkpoint resumes the source", lambda: copies.client.get("/large-size")[0] == b"7", 30)

    job_id = copies.request("")["jid"]
    cluster.run_client("run", "-d", "-s", copies.stop_with_savepoint(directory), "-c", "Copies", copies.jar)
    copies.start_afresh(job_id, ["restored"])
    copies.replace_with("new-job")


@nightly
def test_a_full_log_fails_a_job_without_checkpoints_and_its_savepoint_resumes_with_them(binary, directory, cleanup):
    copies = Copies(binary, directory, cleanup, FLINK_VERSION)
    cluster = PlainCluster(directory, cleanup, FLINK_VERSION, [*copies.settings, f"-Dexecution.checkpointing.dir=file://{directory}/checkpoints"])
    cluster.start("runtime.entrypoint.StandaloneSessionClusterEntrypoint", "--configDir", directory)
    cluster.start_task_manager()
    cluster.run_client("run", "-d", "-c", "Copies", copies.jar)
    copies.replace_with("restored")

    until("a log is full", lambda: copies.client.set("/large", bytes(1_000_000)) and copies.has_logged("/large is full"), 300)
    copies.client.set("/large", bytes(7))
    until("the job fails", lambda: copies.errors("Set 'execution.checkpointing.interval'"), 180)
    assert copies.client.get("/large-size")[0] == b"1000000"
    until("the job has restarted", lambda: copies.has_logged("The last ids are [/large@"), 120)

    savepoint = copies.stop_with_savepoint(directory)
    cluster.run_client("run", "-d", "-Dexecution.checkpointing.interval=3s", "-s", savepoint, "-c", "Copies", copies.jar)
    until("the source resumes", lambda: copies.client.get("/large-size")[0] == b"7", 120)
    copies.replace_with("new-job")


class Workload:
    """Changes the configuration and the znodes that Counter.java reads, and waits for all of its outputs."""

    def __init__(self, binary, keeper, directory, cleanup):
        self.binary, self.keeper, self.out = binary, keeper, Path(directory, "out")
        self.revision, self.parts, self.random = 0, {}, random.Random(1)
        self.client = KazooClient(keeper.address, connection_retry=KazooRetry(max_tries=-1, max_delay=1))
        self.client.start(60)
        cleanup.callback(self.client.stop)
        self.client.create("/parts/empty", makepath=True)

    def call(self, method, *arguments):
        return KazooRetry(max_tries=100, max_delay=1)(getattr(self.client, method), *arguments)

    def change(self):
        self.revision += 1
        command = [self.binary, "config", "set", "rules", f"label=step{self.revision}", "--zookeeper", self.keeper.address]
        subprocess.run(command, check=True, capture_output=True)
        for name in ["fixed", *self.random.sample("abcd", 3)]:
            if name != "fixed" and name in self.parts and self.random.random() < 0.5:
                del self.parts[name]
                self.call("delete", f"/parts/{name}")
                continue
            part = {"region": self.random.choice("xyz"), "n": self.random.randrange(1000)}
            self.call("set" if name in self.parts else "create", f"/parts/{name}", json.dumps(part).encode())
            self.parts[name] = part

    def read(self, path):
        return json.loads(self.call("get", path)[0] or "null")

    def read_children(self, path):
        return {name: self.read(f"{path}/{name}") for name in self.call("get_children", path)}

    def rows(self):
        return [line.split(",") for file in self.out.rglob("part-*") for line in file.read_text().split()]

    def is_applied(self):
        label = f"step{self.revision}"
        totals = collections.Counter()
        for part in self.parts.values():
            totals[part["region"]] += part["n"]
        latest = {"label": label, "revision": self.revision, "n": self.parts["fixed"]["n"], "version": self.revision - 1}
        try:
            return (
                self.read("/latest") == latest
                and self.read_children("/new/sums") == {region: {"total": total} for region, total in totals.items()}
                and self.read_children("/copy/parts") == self.parts | {"empty": None}
                and any(row[2] == label for row in self.rows())
            )
        except NoNodeError:
            return False


@nightly
@pytest.mark.timeout(3000)
@pytest.mark.parametrize("version", VERSIONS)
def test_jobs_are_exact_through_kills_of_each_jvm_and_the_keeper(binary, directory, cleanup, version):
    keeper = cleanup.enter_context(Server(f"keeper:{binary}", {"tickTime": 500, "maxSessionTimeout": SESSION_TIMEOUT_S * 1000}))
    workload = Workload(binary, keeper, directory, cleanup)
    workload.change()
    address = f"127.0.0.1:{free_port()}"
    settings = [
        f"-Dhigh-availability.zookeeper.quorum={keeper.address}",
        f"-Drest.port={address.split(':')[1]}",
        "-Dexecution.checkpointing.interval=3s",
        "-Drestart-strategy.exponential-delay.max-backoff=3s",
    ]
    jar = compile_jar(PROGRAMS / "flink_engine/Counter.java", directory, version)
    run = Run(binary, directory, cleanup, *settings, "-p", 2, "-c", "Counter", jar, workload.out, version=version)
    run.until("the jobs have started", workload.is_applied)

    assert run.listening_hosts() and run.listening_hosts() <= LOOPBACK
    (run_id,) = workload.call("get_children", "/streamkeeper-flink")
    with pytest.raises(NoAuthError):
        workload.call("get_children", f"/streamkeeper-flink/{run_id}/leader")

    def progress(what):
        workload.change()
        run.until(what, workload.is_applied)
        print(time.strftime("%X"), what, flush=True)

    progress("a change is applied")
    for role in MAIN_CLASSES:
        os.kill(run.jvms()[role], signal.SIGKILL)
        progress(f"the jobs survive a kill of the {role}")

    keeper.stop(signal.SIGKILL)
    keeper.start()
    progress("the jobs survive a kill of the keeper")

    task_manager = run.jvms()["TaskManager"]
    os.kill(task_manager, signal.SIGSTOP)
    time.sleep(SESSION_TIMEOUT_S + 3)
    workload.change()
    os.kill(task_manager, signal.SIGCONT)
    run.until("the jobs survive expired sessions", workload.is_applied)

    def command(*arguments):
        done = subprocess.run([binary, *arguments, "-m", address], cwd=directory, check=False, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return done.stdout

    jobs = {name: job for job, name in re.findall(r"(\w{32})  RUNNING .*  (\w+)$", command("list"), re.MULTILINE)}
    assert set(jobs) == {"tables", "counter"}
    assert "Savepoint completed" in command("savepoint", jobs["counter"][:8], "savepoints")
    assert "Cancelled job" in command("cancel", jobs["tables"])
    with urllib.request.urlopen(f"http://{address}/jobs/{jobs['counter']}/checkpoints", timeout=60) as response:
        assert json.load(response)["counts"]["restored"] > 0
    assert "has finished" in command("stop", jobs["counter"], "-p", "savepoints")

    output = run.finish(128 + signal.SIGKILL)
    assert output.count("the bounded job ran") == 1
    assert workload.call("get_children", "/streamkeeper-flink") == []
    rows = sorted((int(n), int(count)) for n, count, _ in workload.rows())
    assert rows == [(n, n // 10 + 1) for n in range(len(rows))]
    assert "null" not in {label for *_, label in workload.rows()}
    print(f"{len(rows)} rows are exact")
