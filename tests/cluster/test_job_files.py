"""A job carries its Python modules and jars: it runs without the submitter's files, and the cluster deletes its copies with the job."""

import base64
import glob
import hashlib
import json
import os
import shutil
import socket
import struct
import subprocess
import sys
import urllib.error
import urllib.request
import zipfile
from pathlib import Path

import pytest

from harness.checks import check, until
from harness.jobs.local_sql import sql_error, sql_rows
from harness.peers.java_udfs import FLINK_HOME, compile_udfs
from processes import Cluster

FUNCTION = "CREATE TEMPORARY FUNCTION scale AS 'shop.scale' LANGUAGE PYTHON;"
MODULE = "def scale(x: int) -> int:\n    from rates import FACTOR\n    return FACTOR * x\n"
JOB = """SET 'execution.checkpointing.interval' = '200 ms';
CREATE TEMPORARY TABLE ones (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '10', 'fields.n.min' = '1', 'fields.n.max' = '1');
CREATE TEMPORARY TABLE sink (n STRING) WITH ('connector' = 'filesystem', 'path' = '{out}', 'format' = 'csv');
INSERT INTO sink SELECT CAST({call} AS STRING) FROM ones;"""


@pytest.fixture(scope="module")
def cluster(binary, module_directory):
    keys = [f"python.executable={sys.executable}", f"java.flink-jars={FLINK_HOME}", f"io.tmp.dirs={module_directory}/tmp"]
    keys += ["streamkeeper.job-files.max-size=6m", f"execution.checkpointing.savepoint-dir={module_directory}/savepoints"]
    cluster = Cluster(binary, f"keeper:{binary}", module_directory, job_managers=2, task_managers=1, keys=keys)
    try:
        cluster.start_all()
        cluster.leading()
        yield cluster
    finally:
        cluster.stop_all()


def client(cluster, *arguments):
    address = f"127.0.0.1:{cluster.rest[cluster.leading()[0]]}"
    keys = ["--set", f"python.executable={sys.executable}", "--set", f"java.flink-jars={FLINK_HOME}"]
    return subprocess.run([cluster.binary, *arguments, "-m", address, *keys], capture_output=True, text=True, timeout=120, check=False)


def succeed(cluster, *arguments):
    done = client(cluster, *arguments)
    check(done.returncode == 0, done.stderr)
    return done.stdout


def write_project(directory, factor, script):
    """Writes a script with a module next to it, which imports a package when it is called. Returns the script's path."""
    laptop = Path(directory, "laptop")
    (laptop / "rates").mkdir(parents=True)
    (laptop / "shop.py").write_text(MODULE)
    (laptop / "rates/__init__.py").write_text("import pathlib\nFACTOR = int((pathlib.Path(__file__).parent / 'factor').read_text())\n")
    (laptop / "rates/factor").write_text(str(factor))
    (laptop / "job.sql").write_text(script)
    return str(laptop / "job.sql")


def wait_for_new_output(directory, value):
    known = set(glob.glob(f"{directory}/out/part-*"))
    until(f"the value {value}", lambda: any(value in Path(path).read_text().split() for path in set(glob.glob(f"{directory}/out/part-*")) - known))


def chunks(cluster):
    return set(glob.glob(f"{cluster.directory}/checkpoints/job-files/*/*"))


def restart(cluster, *names):
    for name in names:
        cluster.kill(name)
        cluster.start(name)


@pytest.mark.nightly
def test_modules_survive_restarts_leader_changes_and_upgrades(cluster, directory):
    # A cancelled job keeps its files for as long as its checkpoint.
    script = "SET 'execution.checkpointing.retention-after-cancel' = '0 s';" + FUNCTION + JOB.format(out=f"{directory}/out", call="scale(n)")
    job = json.loads(succeed(cluster, "run", "--detached", "--json", "-f", write_project(directory, 2, script)))["jobid"]
    shutil.rmtree(f"{directory}/laptop")
    wait_for_new_output(directory, "2")
    restart(cluster, cluster.leading()[0], "tm0")
    wait_for_new_output(directory, "2")

    # Only a file of the package changes.
    first = chunks(cluster)
    succeed(cluster, "upgrade", job, "-f", write_project(directory, 3, script))
    shutil.rmtree(f"{directory}/laptop")
    restart(cluster, "tm0")
    wait_for_new_output(directory, "3")
    until("the deletion of the first version's files", lambda: not first & chunks(cluster))
    succeed(cluster, "cancel", job)
    until("the deletion of the job's files", lambda: not chunks(cluster))


def test_archives_are_unpacked_in_the_working_directory(cluster, directory):
    laptop = Path(directory, "laptop")
    (laptop / "weights").mkdir(parents=True)
    for form, weight in [("zip", "6"), ("gztar", "7")]:
        (laptop / "weights/w").write_text(weight)
        shutil.make_archive(str(laptop / "m"), form, laptop / "weights")
    (laptop / "shop.py").write_text("def scale(n: int) -> int:\n    return int(open('model/w').read()) * int(open('m.tar.gz/w').read())\n")
    archives = f"SET 'python.archives' = '{laptop}/m.zip#model, file://{laptop}/m.tar.gz';"
    (laptop / "job.sql").write_text(archives + FUNCTION + JOB.format(out=f"{directory}/out", call="scale(n)"))

    job = json.loads(succeed(cluster, "run", "--detached", "--json", "-f", str(laptop / "job.sql")))["jobid"]
    shutil.rmtree(laptop)
    restart(cluster, "tm0")
    wait_for_new_output(directory, "42")
    succeed(cluster, "cancel", job)


def write_project_with_requirements(laptop, query):
    (laptop / "cache").mkdir(parents=True)
    with zipfile.ZipFile(laptop / "cache/rates-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("rates.py", "RATE = 42\n")
        wheel.writestr("rates-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: rates\nVersion: 1\n")
        wheel.writestr("rates-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr("rates-1.dist-info/RECORD", "")
    (laptop / "requirements.txt").write_text("rates\n")
    (laptop / "shop.py").write_text("import rates\ndef scale(n: int) -> int:\n    return rates.RATE\n")
    (laptop / "job.sql").write_text(f"SET 'python.requirements' = '{laptop}/requirements.txt#{laptop}/cache';" + FUNCTION + query)
    return laptop / "job.sql"


def test_requirements_are_installed_for_a_local_job(binary, tmp_path):
    script = f"SET 'python.executable' = '{sys.executable}'; SET 'python.files' = '{tmp_path}';"
    script += write_project_with_requirements(tmp_path, "SELECT scale(1)").read_text()
    assert sql_rows(binary, script) == ["42"]

    (tmp_path / "requirements.txt").unlink()
    assert "('python.requirements')" in sql_error(binary, script)


@pytest.mark.nightly
def test_job_carries_its_requirements_and_their_cache(cluster, directory):
    script = write_project_with_requirements(Path(directory, "laptop"), JOB.format(out=f"{directory}/out", call="scale(n)"))
    job = json.loads(succeed(cluster, "run", "--detached", "--json", "-f", str(script)))["jobid"]
    shutil.rmtree(script.parent)
    restart(cluster, "tm0")
    wait_for_new_output(directory, "42")
    succeed(cluster, "cancel", job)


@pytest.mark.nightly
def test_queries_and_materialized_tables_carry_their_modules(cluster, directory):
    table = "CREATE MATERIALIZED TABLE scaled AS SELECT scale(n) AS n FROM (VALUES (CAST(2 AS BIGINT))) AS t (n);"
    rows = succeed(cluster, "sql", "--format", "csv", "-f", write_project(directory, 5, f"{FUNCTION} {table} SELECT scale(1) AS n;"))
    check(rows.split()[-1] == "5", rows)
    shutil.rmtree(f"{directory}/laptop")
    restart(cluster, "tm0")
    until("the table's row", lambda: client(cluster, "sql", "--format", "csv", "-e", "SELECT n FROM scaled").stdout.split()[-1:] == ["10"])
    succeed(cluster, "sql", "-f", write_project(directory, 7, f"{FUNCTION} ALTER MATERIALIZED TABLE scaled REFRESH;"))
    shutil.rmtree(f"{directory}/laptop")
    restart(cluster, "tm0")
    until("the refreshed row", lambda: client(cluster, "sql", "--format", "csv", "-e", "SELECT n FROM scaled").stdout.split()[-1:] == ["14"])
    succeed(cluster, "sql", "-e", "DROP MATERIALIZED TABLE scaled")


@pytest.mark.nightly
def test_a_gateway_job_gets_the_files_of_the_jobmanagers_host(cluster, directory):
    write_project(directory, 4, "")
    standby = next(name for name in cluster.rest if name != cluster.leading()[0])
    session = until("a session", lambda: cluster.ask("/sessions", "POST", {"properties": {"python.files": f"{directory}/laptop"}}, standby))
    path = f"/sessions/{session['sessionHandle']}"
    for statement in (FUNCTION + JOB.format(out=f"{directory}/out", call="scale(n)")).split(";")[:-1]:
        operation = cluster.ask(f"{path}/statements", "POST", {"statement": statement}, standby, 60)["operationHandle"]
        until(statement, lambda operation=operation: cluster.ask(f"{path}/operations/{operation}/status", name=standby)["status"] == "FINISHED")
    shutil.rmtree(f"{directory}/laptop")
    restart(cluster, "tm0")
    wait_for_new_output(directory, "4")
    for job in cluster.ask("/jobs/overview")["jobs"]:
        if job["state"] == "RUNNING":
            succeed(cluster, "cancel", job["jid"])


def post(cluster, path, body):
    url = f"http://127.0.0.1:{cluster.rest[cluster.leading()[0]]}/v1/streamkeeper/{path}"
    try:
        with urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode()), timeout=60) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def test_oversized_corrupt_and_missing_files_are_rejected(cluster, directory):
    script = write_project(directory, 2, FUNCTION + JOB.format(out=f"{directory}/out", call="scale(n)"))
    Path(directory, "laptop/rates/model.bin").write_bytes(bytes(7 << 20))
    error = client(cluster, "run", "--detached", "-f", script).stderr
    check("model.bin" in error and "streamkeeper.job-files.max-size" in error, error)

    chunk = bytes(1 << 20)
    digest, data = hashlib.sha256(chunk).hexdigest(), base64.b64encode(chunk).decode()
    check(post(cluster, "files", {"digest": "0" * 64, "data": data})[0] == 400, "a wrong digest was accepted")
    check(post(cluster, "files", {"digest": digest, "data": data})[0] == 200, "a chunk was rejected")
    for listed, reason in [([digest] * 7, "exceed the limit"), (["0" * 64], "has no copy of /a.jar"), (["a"], "malformed")]:
        spec = {"name": "n", "kind": "sql", "details": {"files": [{"kind": "jar", "path": "/a.jar", "chunks": listed}]}}
        status, text = post(cluster, "jobs", {"spec": spec})
        check(status == 400 and reason in text, text)


@pytest.mark.nightly
@pytest.mark.needs("flink")
def test_jars_survive_a_restart(cluster, directory):
    os.makedirs(f"{directory}/laptop")
    statements = compile_udfs(f"{directory}/laptop", "com.acme", f"{FLINK_HOME}/lib")
    script = ";\n".join([*statements[:-1], JOB.format(out=f"{directory}/out", call="shout('a' || CAST(n AS STRING))")])
    job = json.loads(succeed(cluster, "run", "--detached", "--json", "-e", script))["jobid"]
    shutil.rmtree(f"{directory}/laptop")
    restart(cluster, cluster.leading()[0], "tm0")
    wait_for_new_output(directory, '"A1!"')
    succeed(cluster, "cancel", job)


def test_a_peer_of_an_unsupported_release_is_reported(cluster):
    leader = cluster.leading()[0]

    def is_reported():
        texts = [bytes([len(text)]) + text for text in (b"/streamkeeper/default", b"old-1")]
        hello = b"\x05" + texts[0] + b"\x00" + texts[1] + b"\x00\x00"
        with socket.create_connection(("127.0.0.1", cluster.rpc[leader]), 10) as peer:
            peer.sendall(struct.pack(">I", len(hello)) + hello)
            # The frame's length is followed by the variant `Welcome::UnsupportedProtocol`.
            check(peer.recv(999)[4:5] == b"\x02", "the peer was not rejected")
        return "incompatible-release" in json.dumps(cluster.ask("/v1/streamkeeper/alerts")["causes"])

    until("the alert", is_reported)
    check("old-1 at 127.0.0.1" in Path(cluster.directory, f"logs/{leader}.log").read_text(), "the log does not name the peer")
    report = client(cluster, "doctor").stdout
    check("process old-1 is rejected" in report, report)
