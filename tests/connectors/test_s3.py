"""Tables and checkpoints in S3, also under kills. boto3 writes the input and reads the output.

The server (moto) holds its data in memory, so it is frozen instead of killed.
"""

import collections
import datetime
import gzip
import http.client
import http.server
import io
import json
import os
import random
import signal
import subprocess
import threading
import time
import urllib.parse
import zipfile

import pytest

from harness.checks import check
from harness.servers.s3 import BUCKET, S3
from processes import Cluster
from server import free_port


class S3Runner:
    def __init__(self, binary, s3, directory):
        self.binary, self.s3, self.directory = binary, s3, directory

    def command(self, *arguments, **settings):
        keys = self.s3.settings() | {key.replace("__", "-"): value for key, value in settings.items()}
        return [self.binary, *arguments, *(part for key, value in keys.items() for part in ("--set", f"{key}={value}"))]

    def run(self, script, *arguments, **settings):
        command = self.command("sql", "-f", "-", "--quiet", "--format", "csv", *arguments, **settings)
        return subprocess.run(command, input=script, check=False, capture_output=True, text=True, timeout=120)

    def rows(self, script, expected, *arguments):
        done = self.run(script, *arguments)
        check(done.returncode == 0, f"{script}\n{done.stderr}")
        rows = sorted(done.stdout.splitlines()[1:])
        check(rows == sorted(expected), f"{script}\nexpected {sorted(expected)}\ngot      {rows}")

    def stored(self, script, prefix, expected, *arguments):
        done = self.run(script, *arguments)
        check(done.returncode == 0, f"{script}\n{done.stderr}")
        found = sorted(self.s3.lines(prefix))
        check(found == sorted(expected), f"{script}\nexpected {sorted(expected)}\ngot      {found}")
        check(not self.s3.uploads(prefix), f"{script}\nuploads are left: {self.s3.uploads(prefix)}")
        check(not [key for key in self.s3.keys(prefix) if "/." in key], f"{script}\nhidden objects are left")

    def fails(self, script, *parts, **settings):
        begun = time.monotonic()
        done = self.run(script, **settings)
        check(done.returncode != 0, f"{script}\ndid not fail")
        check(all(part in done.stderr for part in parts), f"{script}\ndoes not say {parts}:\n{done.stderr}")
        check(time.monotonic() < begun + 30, f"{script}\ntook {time.monotonic() - begun:.0f} s to fail")


def table(name, path, columns="id BIGINT, name STRING", form="csv", more="", partitioned=""):
    options = f"'connector' = 'filesystem', 'path' = 's3://{BUCKET}/{path}', 'format' = '{form}'{more}"
    return f"CREATE TABLE {name} ({columns}) {partitioned} WITH ({options});\n"


@pytest.fixture
def runner(binary, s3, directory):
    return S3Runner(binary, s3, directory)


def test_reading(runner):
    s3 = runner.s3
    s3.put("in/a.csv", "1,a\n2,b\n")
    s3.put("in/deep er/b & c.csv.gz", gzip.compress(b"3,c\n"))
    archive = io.BytesIO()
    with zipfile.ZipFile(archive, "w", zipfile.ZIP_DEFLATED) as file:
        file.writestr("d.csv", "4,d\n")
    s3.put("in/d.zip", archive.getvalue())
    s3.put("in/_hidden/e.csv", "5,e\n")
    s3.put("in/.f.csv", "6,f\n")
    s3.put("input/g.csv", "7,g\n")
    # As consoles make a directory.
    s3.put("in/", "")
    runner.rows(table("t", "in") + "SELECT * FROM t;", ["1,a", "2,b", "3,c", "4,d"])
    runner.rows(table("t", "in/a.csv") + "SELECT * FROM t;", ["1,a", "2,b"])
    runner.rows(table("t", "in*/?.csv") + "SELECT * FROM t;", ["1,a", "2,b", "7,g"])
    runner.rows(f"SELECT * FROM 's3://{BUCKET}/in/a.csv';", ["1,a", "2,b"])
    columns = "id BIGINT, name STRING, path STRING METADATA FROM 'file.path', size BIGINT METADATA FROM 'file.size'"
    runner.rows(table("t", "in/d.zip", columns) + "SELECT id, path, size FROM t;", [f"4,s3://{BUCKET}/in/d.zip,{len(archive.getvalue())}"])
    for number in range(30):
        s3.put(f"many/{number}", str(number))
    runner.rows(table("t", "many", "id BIGINT") + "SELECT COUNT(*), SUM(id) FROM t;", ["30,435"])
    # In ranges, by several readers.
    count = 300_000
    s3.put("large.json", "".join(f'{{"id": {number}, "name": "{"x" * 40}"}}\n' for number in range(count)))
    script = "SET 'parallelism.default' = '2';" + table("t", "large.json", form="json")
    runner.rows(script + "SELECT COUNT(*), SUM(id), MIN(CHAR_LENGTH(name)) FROM t;", [f"{count},{sum(range(count))},40"])


def test_writing(runner):
    out = table("o", "out")
    runner.stored(out + "INSERT INTO o VALUES (1, 'a'), (2, 'b');", "out/", ["1,a", "2,b"])
    runner.stored(out + "INSERT INTO o VALUES (3, 'c');", "out/", ["1,a", "2,b", "3,c"])
    runner.stored("SET 'execution.runtime-mode' = 'BATCH';" + out + "INSERT OVERWRITE o VALUES (4, 'd');", "out/", ["4,d"])
    parts = table("p", "parts", "id BIGINT, dt DATE, kind STRING", partitioned="PARTITIONED BY (dt, kind)")
    values = "(1, DATE '2024-05-01', 'a/b'), (2, DATE '2024-05-02', 'c')"
    runner.stored(parts + f"INSERT INTO p VALUES {values};", "parts/", ["1", "2"])
    check(runner.s3.keys("parts/dt=2024-05-01/kind=a%2Fb/"), f"no such partition: {runner.s3.keys('parts/')}")
    runner.rows(parts + "SELECT * FROM p;", ["1,2024-05-01,a/b", "2,2024-05-02,c"])
    # In several parts: rows with 30 MB.
    made = "CREATE TABLE m (id BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '1000000', 'number-of-rows' = '300000', 'fields.id.kind' = 'sequence', " \
        "'fields.id.start' = '0', 'fields.id.end' = '299999');\n"
    done = runner.run(made + table("o", "wide") + "INSERT INTO o SELECT id, REPEAT('x', 100) FROM m;")
    check(done.returncode == 0, done.stderr)
    lines = runner.s3.lines("wide/")
    check(sorted(int(line.split(",")[0]) for line in lines) == list(range(300000)), "rows are missing, or there more than once")


def test_tls(runner):
    """By TLS, to a server whose certificate is trusted by name."""
    certificate, key = (f"{runner.directory}/{name}.pem" for name in ("certificate", "key"))
    subprocess.run(["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2", "-subj", "/CN=s3", "-keyout", key, "-out", certificate,
                    "-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=critical,CA:FALSE"], check=True, capture_output=True)
    s3 = S3(runner.directory, certificate, key)
    over = S3Runner(runner.binary, s3, runner.directory)
    try:
        s3.put("in/a.csv", "1,a\n2,b\n")
        copy = table("i", "in") + table("o", "out") + "INSERT INTO o SELECT * FROM i;"
        over.fails(copy, "certificate")
        os.environ["AWS_CA_BUNDLE"] = certificate
        over.stored(copy, "out/", ["1,a", "2,b"])
    finally:
        os.environ.pop("AWS_CA_BUNDLE", None)
        s3.stop()


def test_errors(runner):
    runner.fails("CREATE TABLE t (a INT) WITH ('connector' = 'filesystem', 'path' = 's3://nowhere/x', 'format' = 'csv'); SELECT * FROM t;", "nowhere", "bucket")
    runner.fails(table("t", "nothing") + "SELECT * FROM t;", f"s3://{BUCKET}/nothing")
    away = f"http://127.0.0.1:{free_port()}"
    runner.fails(table("t", "in") + "SELECT * FROM t;", f"{away} cannot be reached", **{"s3.endpoint": away})
    half = "SET 's3.secret-key' = ''; "
    runner.fails(half + table("t", "in") + "SELECT * FROM t;", "must be set together")
    runner.fails("SET 's3.path.style.access' = 'yes';", "true, false")


class Refusing(http.server.ThreadingHTTPServer):
    """In front of an S3 server. It refuses each request once, with the next of `refusals`, and what `is_allowed` does not allow always.

    At /credentials are those of a container. They are new each time, and the ones before have expired.
    """

    # What Amazon answers when a connection has stalled, credentials have expired, clocks differ, or it has too much to do.
    PASS = ((400, "RequestTimeout"), (400, "ExpiredToken"), (403, "RequestTimeTooSkewed"), (503, "SlowDown"))

    def __init__(self, s3, refusals=(), is_allowed=lambda method, key: True):
        super().__init__(("127.0.0.1", free_port()), Refuser)
        self.s3, self.refusals, self.is_allowed, self.seen, self.given = s3, refusals, is_allowed, {}, 0
        self.has_listed = False
        self.endpoint = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def refusal(self, method, path, signature):
        """Status and code, or nothing."""
        key = signature.partition("Credential=")[2].partition("/")[0]
        if not self.is_allowed(method, key):
            return (403, "AccessDenied")
        # The job has to restart once. Then it lists its uploads by a signed URL, and finds its credentials expired.
        if self.given and not self.has_listed:
            if method == "PUT" and path.endswith("_metadata"):
                return (403, "AccessDenied")
            if method == "GET" and "uploads" in path:
                self.given, self.has_listed = self.given + 1, True
        if self.given and key != f"key{self.given}":
            return (400, "ExpiredToken")
        if self.refusals and (method, path) not in self.seen:
            self.seen[method, path] = self.refusals[len(self.seen) % len(self.refusals)]
            return self.seen[method, path]
        return None


class Refuser(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def answer(self, status, headers, body):
        self.send_response_only(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        if self.path == "/credentials":
            self.server.given += 1
            end = datetime.datetime.now(datetime.UTC) + datetime.timedelta(hours=1)
            answer = {"AccessKeyId": f"key{self.server.given}", "SecretAccessKey": "s", "Token": "t", "Expiration": end.isoformat()}
            answer = json.dumps(answer).encode()
            return self.answer(200, {"content-length": len(answer)}, answer)
        if refusal := self.server.refusal(self.command, self.path, self.headers.get("authorization") or urllib.parse.unquote(self.path)):
            status, code = refusal
            text = b"" if self.command == "HEAD" else f"<Error><Code>{code}</Code><Message>not now</Message></Error>".encode()
            late = 3600 if code == "RequestTimeTooSkewed" else 0
            return self.answer(status, {"date": self.date_time_string(time.time() + late), "content-length": len(text)}, text)
        s3 = http.client.HTTPConnection("127.0.0.1", self.server.s3.port, timeout=60)
        s3.request(self.command, self.path, body, dict(self.headers))
        answer = s3.getresponse()
        text = answer.read()
        headers = {name: value for name, value in answer.getheaders() if name.lower() not in ("transfer-encoding", "connection")}
        self.answer(answer.status, {"content-length": len(text)} | {name.lower(): value for name, value in headers.items()}, text)
        return s3.close()

    do_PUT = do_POST = do_DELETE = do_HEAD = do_GET

    def log_message(self, *_):
        pass


def test_transient_errors_and_expiring_credentials(runner):
    """What passes does not end a job; what does not is told."""
    runner.s3.put("given/a.csv", "1,a\n2,b\n")
    token = {"s3.session.token": "t"}

    def copy(name, endpoint, **settings):
        script = table("i", "given") + table("o", name) + "INSERT INTO o SELECT * FROM i;"
        place = {"execution.checkpointing.dir": f"s3://{BUCKET}/{name}-state", "execution.checkpointing.interval": "200 ms"}
        return script, place | {"s3.endpoint": endpoint} | settings

    refusing = Refusing(runner.s3, Refusing.PASS)
    script, settings = copy("patient", refusing.endpoint, **token)
    done = runner.run(script, **settings)
    check(done.returncode == 0, f"{done.stderr}\nrefused: {refusing.seen}")
    check(sorted(runner.s3.lines("patient/")) == ["1,a", "2,b"], "rows are missing, or there more than once")
    check(set(refusing.seen.values()) == set(Refusing.PASS), f"only {refusing.seen} was refused")
    read_only = Refusing(runner.s3, is_allowed=lambda method, key: method in ("GET", "HEAD"))
    script, settings = copy("never", read_only.endpoint)
    runner.fails(script, "not now (AccessDenied)", **settings)

    # Credentials of a container, which expire while the job runs.
    container = Refusing(runner.s3)
    os.environ["AWS_CONTAINER_CREDENTIALS_FULL_URI"] = f"{container.endpoint}/credentials"
    ending = threading.Event()

    def expire():
        while not ending.wait(0.3):
            container.given += container.given > 0
    threading.Thread(target=expire, daemon=True).start()
    try:
        script = PACED.format(rate=1000, rows=3000, last=2999) + table("o", "expired", "id BIGINT") + "INSERT INTO o SELECT id FROM made;"
        keys = {"s3.access-key": "", "s3.secret-key": ""}
        done = runner.run(script, **(copy("expired", container.endpoint)[1] | keys))
        check(done.returncode == 0, done.stderr)
        check(sorted(map(int, runner.s3.lines("expired/"))) == list(range(3000)), "rows are missing, or there more than once")
        check(container.has_listed, "no uploads were listed")
        check(container.given > 5, f"credentials were given or expired {container.given} times")
    finally:
        ending.set()
        del os.environ["AWS_CONTAINER_CREDENTIALS_FULL_URI"]
    for proxy in (refusing, read_only, container):
        proxy.shutdown()
        proxy.server_close()


PACED = """
CREATE TABLE made (id BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '{rate}', 'number-of-rows' = '{rows}',
  'fields.id.kind' = 'sequence', 'fields.id.start' = '0', 'fields.id.end' = '{last}');
"""


def test_exactly_once_under_kills(runner, parameters):
    """One process that is killed and goes on from its checkpoints in S3, while the server is away for a moment."""
    args = parameters(faults=(4, 50))
    rng, faults = random.Random(args.seed), args.faults
    rows, rate = 2000 * (faults + 2), 2000
    copies = table("copies", "copies", "id BIGINT, name STRING")
    script = PACED.format(rate=rate, rows=rows, last=rows - 1) + copies + "INSERT INTO copies SELECT id, 'x' FROM made;"
    place = f"s3://{BUCKET}/checkpoints"
    keys = {"execution.checkpointing.interval": "250 ms", "execution.checkpointing.dir": place, "parallelism.default": 2}
    kills, begun = 0, False
    while True:
        again = ["--from-checkpoint", place] if begun else []
        command = runner.command("sql", "--quiet", "-e", script, *again, **keys)
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as job:
            try:
                if kills == faults:
                    runner.s3.pause(1)
                    told = job.communicate(timeout=120)[1]
                    check(job.returncode == 0, told)
                    break
                # A kill before the first checkpoint has nothing to go on from.
                end = time.monotonic() + 30
                while not begun and time.monotonic() < end:
                    time.sleep(0.05)
                    begun = any(key.endswith("/_latest") for key in runner.s3.keys("checkpoints/"))
                time.sleep(rng.uniform(0.3, 1.3))
                check(job.poll() is None, f"the job has ended early: {job.poll()}")
                kills += 1
            finally:
                job.kill()
    counted = collections.Counter(int(line.split(",")[0]) for line in runner.s3.lines("copies/"))
    twice = sum(1 for count in counted.values() if count > 1)
    check(len(counted) == rows and not twice, f"{rows - len(counted)} rows are missing, {twice} are there more than once")
    check(not runner.s3.uploads("copies/"), f"uploads are left: {runner.s3.uploads('copies/')}")


def test_replaced_process_is_fenced(runner):
    """A process that was thought dead completes no checkpoint after another one has gone on."""
    script = PACED.format(rate=100, rows=100_000, last=99_999) + table("f", "fenced") + "INSERT INTO f SELECT id, 'x' FROM made;"
    place = f"s3://{BUCKET}/fence"
    keys = {"execution.checkpointing.interval": "200 ms", "execution.checkpointing.dir": place,
            "execution.checkpointing.tolerable-failed-checkpoints": 1000}
    told = f"{runner.directory}/fenced.log"

    def latest():
        pointers = [key for key in runner.s3.keys("fence/") if key.endswith("/_latest")]
        return [json.load(runner.s3.client.get_object(Bucket=BUCKET, Key=key)["Body"]) for key in pointers]

    with open(told, "w") as log:
        old = subprocess.Popen(runner.command("sql", "--quiet", "-e", script, **keys), stderr=log)
    new = None
    try:
        end = time.monotonic() + 60
        while not latest() and time.monotonic() < end:
            time.sleep(0.05)
        old.send_signal(signal.SIGSTOP)
        # The store may still be applying a write of the old process, which the new one would take for a sign of life.
        settled = None
        while (current := latest()) != settled:
            settled = current
            time.sleep(1)
        before = settled[0]["writer"]
        new = subprocess.Popen(runner.command("sql", "--quiet", "-e", script, "--from-checkpoint", place, **keys))
        while latest()[0]["writer"] == before and time.monotonic() < end:
            time.sleep(0.05)
        after = latest()[0]
        old.send_signal(signal.SIGCONT)

        def is_fenced():
            with open(told) as log:
                return "another process has resumed this run" in log.read()

        end = time.monotonic() + 60
        while (latest()[0]["retained"] <= after["retained"] or not is_fenced()) and time.monotonic() < end:
            time.sleep(0.1)
        now = latest()[0]
        check(now["writer"] == after["writer"] != before, "the old process has replaced the pointer of the new one")
        check(now["retained"] > after["retained"], "the new process completes no checkpoints")
        check(is_fenced(), "the old process does not say that it is fenced")
        check(new.poll() is None, "the new process has ended")
    finally:
        for process in [old, new]:
            if process:
                process.kill()
                process.wait()


def test_restore_from_a_live_run_forks_only_into_other_sinks(runner):
    """The first run counts as alive, although it takes no further checkpoint."""
    script = PACED.format(rate=100, rows=100_000, last=99_999) + table("f", "forked") + "INSERT INTO f SELECT id, 'x' FROM made;"

    def start(name, script, *arguments, pause):
        """Returns the run's exit code, or None once it has completed a checkpoint."""
        keys = {"execution.checkpointing.interval": "200 ms", "execution.checkpointing.min-pause": pause,
                "execution.checkpointing.dir": f"s3://{BUCKET}/{name}"}
        process = subprocess.Popen(runner.command("sql", "--quiet", "-e", script, *arguments, **keys), stderr=subprocess.DEVNULL)
        processes.append(process)
        end = time.monotonic() + 60
        while not pointers(name) and process.poll() is None:
            check(time.monotonic() < end, f"the run with checkpoints in {name} has completed none there")
            time.sleep(0.05)
        return process.poll()

    def pointers(name):
        keys = [key for key in runner.s3.keys(f"{name}/") if key.endswith("/_latest")]
        return [json.load(runner.s3.client.get_object(Bucket=BUCKET, Key=key)["Body"]) for key in keys]

    processes = []
    try:
        assert start("original", script, pause="1 h") is None
        before = pointers("original")
        restore = ["--from-checkpoint", f"s3://{BUCKET}/original"]
        assert start("fork", script, *restore, pause="0 ms") == 2
        assert start("fork", script.replace("forked", "elsewhere"), *restore, pause="0 ms") is None
        check(pointers("original") == before and processes[0].poll() is None, "the fork has taken the original run over")
    finally:
        for process in processes:
            process.kill()
            process.wait()


@pytest.mark.nightly
def test_cluster_checkpoints_and_savepoints(runner, parameters):
    """A cluster with all its checkpoints in S3, whose processes are killed; a savepoint there, and what it goes on to."""
    args = parameters(faults=(4, 50))
    rng, faults = random.Random(args.seed), args.faults
    rows, s3 = 2000 * (faults + 3), runner.s3
    place = f"s3://{BUCKET}/cluster"
    keys = [f"{key}={value}" for key, value in s3.settings().items()]
    keys += [f"execution.checkpointing.dir={place}", f"execution.checkpointing.savepoint-dir={place}/savepoints",
             "heartbeat.interval=300 ms", "heartbeat.timeout=2 s"]
    cluster = Cluster(runner.binary, f"keeper:{runner.binary}", f"{runner.directory}/cluster", job_managers=2, task_managers=2, keys=keys)
    script = """SET 'execution.checkpointing.interval' = '300 ms'; SET 'restart-strategy.type' = 'fixed-delay';
        SET 'restart-strategy.fixed-delay.attempts' = '1000'; SET 'restart-strategy.fixed-delay.delay' = '100 ms';"""
    script += PACED.format(rate=1500, rows=rows, last=rows - 1) + table("sums", "sums", "id BIGINT, name STRING")
    script = script.replace("CREATE TABLE", "CREATE TEMPORARY TABLE") + "INSERT INTO sums SELECT id, 'x' FROM made;"

    def verb(*arguments):
        return subprocess.run([runner.binary, *arguments, *cluster.keys_of("tm0")], check=False, capture_output=True, text=True, timeout=120)

    try:
        cluster.start_all()
        cluster.leading()
        job = cluster.submit(script, "-p", "2")
        cluster.wait_running(job)
        for _ in range(faults):
            time.sleep(rng.uniform(0.5, 1.5))
            name = rng.choice([*cluster.rest, *cluster.workers, *cluster.workers])
            cluster.kill(name)
            cluster.start(name)
        cluster.leading()
        cluster.wait_running(job)
        stopped = verb("stop", job)
        check(stopped.returncode == 0, stopped.stderr)
        savepoint = stopped.stdout.split("Savepoint: ")[-1].strip()
        check(savepoint.startswith(f"{place}/savepoints/savepoint-"), stopped.stdout)
        environment = os.environ | {"AWS_ENDPOINT_URL": s3.endpoint, "AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": "secret"}
        seen = subprocess.run([runner.binary, "savepoint", "inspect", savepoint], check=False, capture_output=True, text=True, timeout=60, env=environment)
        check(seen.returncode == 0 and "savepoint with which the job ended" in seen.stdout, seen.stderr)
        resumed = cluster.submit(script, "-p", "2", "--from-savepoint", savepoint)
        cluster.until("the job's end", lambda: (cluster.job(resumed) or {}).get("state") == "FINISHED", 90 + rows // 1500)
        counted = collections.Counter(int(line.split(",")[0]) for line in s3.lines("sums/"))
        twice = sum(1 for count in counted.values() if count > 1)
        check(len(counted) == rows and not twice, f"{rows - len(counted)} rows are missing, {twice} are there more than once")
        stored = json.dumps([cluster.ask(f"/v1/streamkeeper/jobs/{resumed}"), cluster.ask("/jobmanager/config")])
        check('"secret"' not in stored, "a secret is shown")
        disposed = verb("savepoint", "dispose", savepoint)
        check(disposed.returncode == 0 and not s3.keys(savepoint.removeprefix(f"s3://{BUCKET}/")), disposed.stderr)
        collected = verb("gc", "--yes")
        check(collected.returncode == 0, collected.stderr)
        left = [key for key in s3.keys("cluster/") if "/chk-" in key]
        check(not left, f"checkpoints of jobs that have finished are left: {left[:5]}")
        judged = verb("doctor")
        check("which all hosts share" in judged.stdout, judged.stdout + judged.stderr)
    finally:
        cluster.stop_all()
