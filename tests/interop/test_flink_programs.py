"""`streamkeeper run` runs Flink's Table API programs unchanged.

The `.expected` files beside the programs hold what the programs print in Flink itself. To record them, run
`pytest --manual -k record`.
"""

import contextlib
import http.server
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import urllib.request
import zipfile
from pathlib import Path

import psutil
import pytest

from harness.checks import until
from harness.install import FLINK_VERSION
from harness.paths import FOREIGN, PROGRAMS
from harness.peers.flink import HOMES, PYFLINK_PYTHON, VERSIONS, VERSIONS_WITH_BEAM, environment
from processes import Cluster

SOURCES = PROGRAMS / "table_api"
TIMEOUT_S = 800

pytestmark = pytest.mark.needs("flink", "java-modules")
nightly = pytest.mark.nightly


def pack(classes, main_class):
    jar = classes.with_suffix(".jar")
    with zipfile.ZipFile(jar, "w") as archive:
        archive.writestr("META-INF/MANIFEST.MF", f"Manifest-Version: 1.0\nMain-Class: {main_class}\n")
        for path in classes.rglob("*.class"):
            archive.write(path, path.relative_to(classes))
    return jar


def compile_jar(name, directory, version=FLINK_VERSION):
    classes = Path(directory, name)
    # Flink 1.20 reads the bytecode of functions, and rejects that of Java 25.
    options = ["-J-XX:TieredStopAtLevel=1", "-J-XX:+UseSerialGC", "--release", "17", "-proc:none", "-nowarn", "-cp", f"{HOMES[version]}/lib/*"]
    subprocess.run(["javac", *options, "-d", classes, SOURCES / f"{name}.java"], check=True)
    return pack(classes, name)


started = []


@pytest.fixture(autouse=True)
def kill_remaining_programs():
    """After a failure, an endless program and its JVM would otherwise outlive the test run."""
    yield
    while started:
        process = started.pop()
        if process.poll() is None:
            for child in psutil.Process(process.pid).children(recursive=True):
                with contextlib.suppress(psutil.NoSuchProcess):
                    child.kill()
            process.kill()
            process.wait()


def start(binary, directory, *arguments, version=FLINK_VERSION):
    command = [binary, "run", *map(str, arguments)]
    process = subprocess.Popen(command, cwd=directory, env=environment(version), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    started.append(process)
    return process


def finish(process, code=0):
    out, err = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == code, out + err
    return out, err


def check_lines(output):
    return [line for line in output.splitlines() if line.startswith("check ")]


def expected_file(program, version):
    return SOURCES / f"{program}-{version}.expected"


def flinks_lines(program, version):
    return expected_file(program, version).read_text().splitlines()


def printed_rows(output):
    return sorted(re.findall(r"^\+I\[(.*)\]$", output, re.MULTILINE))


@pytest.fixture(scope="module")
def lifecycle(module_directory):
    return compile_jar("Lifecycle", module_directory)


@pytest.fixture(scope="module")
def cluster(binary, module_directory):
    keys = [f"java.flink-jars={HOMES[FLINK_VERSION]}", f"python.executable={sys.executable}"]
    cluster = Cluster(binary, f"keeper:{binary}", module_directory, job_managers=1, task_managers=1, slots=8, keys=keys)
    try:
        cluster.start_all()
        cluster.leading()
        cluster.address = f"127.0.0.1:{cluster.rest['jm0']}"
        yield cluster
    finally:
        cluster.stop_all()


def get(cluster, path):
    with urllib.request.urlopen(f"http://{cluster.address}{path}", timeout=30) as response:
        return json.load(response)


def running_jobs(cluster):
    return [job["id"] for job in get(cluster, "/jobs")["jobs"] if job["status"] not in ("FINISHED", "FAILED", "CANCELED")]


def cancel(binary, cluster, job):
    subprocess.run([binary, "cancel", job, "-m", cluster.address], check=True, capture_output=True)
    until("the job is cancelled", lambda: not running_jobs(cluster))


def test_a_program_runs_in_an_embedded_cluster(binary, directory):
    checks = ["changelog", "register and read", "statement set"]
    out, err = finish(start(binary, directory, "--embedded", "-c", "Checks", compile_jar("Checks", directory), *checks))
    assert "leadership" not in err
    assert sorted(check_lines(out)) == [
        "check changelog: [+I[ann, 3], +I[bo, 5], -U[ann, 3], +U[ann, 10], +I[cy, 2], -U[bo, 5], +U[bo, 14]]",
        "check register and read: [[32]]",
        "check statement set: [[ann, 30], [ann, 3], [ann, 70], [bo, 50], [bo, 90], [cy, 20], [cy, 2]]",
    ]


@nightly
@pytest.mark.parametrize("version", VERSIONS)
def test_java_checks_give_flinks_rows(binary, directory, version):
    expected = flinks_lines("Checks", version)
    out, err = finish(start(binary, directory, "--embedded", compile_jar("Checks", directory, version), version=version))
    assert check_lines(out) == expected, err


@nightly
@pytest.mark.needs("pyflink-dependencies")
@pytest.mark.parametrize("version", VERSIONS)
def test_python_checks_give_flinks_rows(binary, directory, version):
    expected = flinks_lines("checks.py", version)
    out, err = finish(start(binary, directory, "--embedded", "-pyexec", PYFLINK_PYTHON, "-py", SOURCES / "checks.py", version=version))
    assert check_lines(out) == expected, err


@pytest.mark.manual
@pytest.mark.needs("pyflink-dependencies")
@pytest.mark.parametrize("version", VERSIONS_WITH_BEAM)
def test_record_flinks_rows(directory, version):
    opens = [f"--add-opens=java.base/java.{package}=ALL-UNNAMED" for package in ("lang", "util", "time", "nio", "net", "io")]
    java = ["java", *opens, "-cp", f"{HOMES[version]}/lib/*:{compile_jar('Checks', directory, version)}", "Checks"]
    for program, command in [("Checks", java), ("checks.py", [PYFLINK_PYTHON, SOURCES / "checks.py"])]:
        out = subprocess.run(command, cwd=directory, env=environment(version, has_beam=True), check=True, stdout=subprocess.PIPE, text=True).stdout
        assert "FAILED" not in out
        expected_file(program, version).write_text("".join(f"{line}\n" for line in check_lines(out)))


@nightly
@pytest.mark.needs("scala")
def test_a_scala_program(binary, directory):
    classes = Path(directory, "Totals")
    with zipfile.ZipFile(next((FOREIGN / "scala").glob("flink-table-api-scala*"))) as api:
        api.extractall(classes)
    scalac = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", f"{FOREIGN}/scala/*:{HOMES[FLINK_VERSION]}/lib/*", "scala.tools.nsc.Main"]
    subprocess.run([*scalac, "-usejavacp", "-d", classes, SOURCES / "Totals.scala"], check=True)
    out, _ = finish(start(binary, directory, pack(classes, "Missing"), "-c", "Totals", "--embedded", 10))
    assert out.splitlines() == ["+I[ann, 24]", "+I[bo, 12]"]


def test_a_missing_program_or_flink_is_a_usage_error(binary, directory):
    assert "cannot read missing.jar" in finish(start(binary, directory, "missing.jar", "--embedded"), 2)[1]
    Path(directory, "app.jar").touch()
    _, err = finish(start(binary, directory, "app.jar", "--embedded", f"-Djava.flink-jars={directory}"), 2)
    assert "contains flink-table-runtime" in err


@nightly
def test_the_datastream_api_is_rejected_by_name(binary, directory, lifecycle):
    out, err = finish(start(binary, directory, lifecycle, "--embedded", "datastream"), 1)
    calls = ["StreamTableEnvironment.toDataStream()", "StreamTableEnvironment.fromDataStream()", "StreamStatementSet.attachAsDataStream()"]
    assert re.findall(r"rejected: (\S+) needs the DataStream API", out) == calls
    assert "JobID" not in out
    assert ".print() needs the DataStream API" in err and "--engine flink" in err


@nightly
def test_exit_codes(binary, directory, lifecycle):
    finish(start(binary, directory, lifecycle, "--embedded", "exit"), 7)
    assert "it has no class Typo" in finish(start(binary, directory, "--embedded", "-c", "Typo", lifecycle), 2)[1]
    assert re.search("error: job .* failed: .*by zero", finish(start(binary, directory, lifecycle, "--embedded", "failing"), 1)[1])
    out, _ = finish(start(binary, directory, lifecycle, "--embedded", "handled"))
    assert re.search("JobExecutionException: .*by zero", out)


@nightly
def test_concurrent_programs_have_their_own_catalogs(binary, directory, lifecycle, cluster):
    programs = {own: start(binary, directory, lifecycle, "-m", cluster.address, "print", own, other) for own, other in ("ab", "ba")}
    for tag, program in programs.items():
        assert printed_rows(finish(program)[0]) == [f"{tag}1", f"{tag}2", f"{tag}3"]
    tables = subprocess.run([binary, "sql", "-m", cluster.address, "-e", "SHOW TABLES"], check=True, capture_output=True, text=True)
    assert "numbers" not in tables.stdout


@nightly
def test_a_detached_job_carries_its_jar_and_function(binary, directory, lifecycle, cluster):
    jar = shutil.copy(lifecycle, directory)
    out, _ = finish(start(binary, directory, "-d", "-m", cluster.address, jar, "function", "carried"))
    job = re.search(r"JobID (\w+)", out)[1]
    os.remove(jar)
    cluster.kill("tm0")
    logs = Path(cluster.directory, "logs/files")
    for file in logs.glob("*.out*"):
        file.unlink()
    cluster.start("tm0")
    until("the restarted job prints", lambda: any("+I[carried" in file.read_text() for file in logs.glob("*.out")), TIMEOUT_S)
    cancel(binary, cluster, job)


@nightly
def test_a_savepoint_from_the_job_client_is_restored(binary, directory, lifecycle):
    first, _ = finish(start(binary, directory, lifecycle, "--embedded", "savepoint"))
    savepoint = re.search("savepoint (.*)", first)[1]
    second, _ = finish(start(binary, directory, "--embedded", "-s", savepoint, lifecycle, "savepoint"))
    numbers = sorted(map(int, printed_rows(first + second)))
    assert printed_rows(first) and printed_rows(second) and numbers == list(range(1, len(numbers) + 1))


@nightly
@pytest.mark.parametrize("is_embedded", [False, True])
def test_an_interrupt_ends_the_program_and_its_queries(binary, directory, lifecycle, cluster, is_embedded):
    program = start(binary, directory, lifecycle, *(["--embedded"] if is_embedded else ["-m", cluster.address]), "endless")
    assert any(line.startswith("collected") for line in program.stdout)
    program.send_signal(signal.SIGINT)
    # The JVM shares the pipes, so they close only once it has ended too.
    _, err = finish(program, 130)
    kept = re.findall(r"Job (\w+) keeps running", err)
    assert len(kept) == (0 if is_embedded else 1)
    until("only the INSERT is left", lambda: running_jobs(cluster) == kept)
    for job in kept:
        cancel(binary, cluster, job)


@nightly
@pytest.mark.netns
def test_without_a_cluster_the_jobs_run_embedded(binary, directory):
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    out, err = finish(start(binary, directory, compile_jar("Lifecycle", directory), "print", "a", "a"))
    assert printed_rows(out) == ["a1", "a2", "a3"] and "run in this process" in err


@pytest.mark.netns
def test_only_an_unnamed_and_absent_cluster_is_replaced(binary, directory):
    def outcome(*options):
        """Java is missing, so the command ends as soon as it has chosen a cluster."""
        process = start(binary, directory, "app.jar", "-Djava.executable=/no/java", *options)
        err = process.communicate(timeout=TIMEOUT_S)[1]
        return "error" if "/no/java" not in err else "embedded" if "run in this process" in err else "cluster"

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(status)
            self.send_header("Content-Length", "2")
            self.end_headers()
            self.wfile.write(b"[]")

    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    Path(directory, "app.jar").touch()
    assert outcome() == "embedded"
    for options in (["-m", "localhost:8081"], ["-Drest.port=8081"], ["-Drest.address=localhost"], ["-d"]):
        assert outcome(*options) == "error", options
    with http.server.ThreadingHTTPServer(("127.0.0.1", 8081), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        # Flink and the Schema Registry respond with 404.
        for status, expected in [(404, "embedded"), (401, "error"), (200, "cluster")]:
            assert outcome() == expected, status
        server.shutdown()
