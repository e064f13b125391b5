"""`run --target` and `compare` against a real Flink cluster and its SQL Gateway, which run in one small JVM."""

import http.client
import http.server
import json
import os
import pathlib
import re
import signal
import ssl
import subprocess
import threading
import time
import urllib.error
import urllib.request

import pytest

from harness.checks import check, fail
from harness.paths import FOREIGN, PROGRAMS, ROOT
from harness.peers.java_udfs import compile_udfs
from server import Server, free_port

FLINK = FOREIGN / "flink"
OPENS = ["java.util", "java.lang", "java.nio", "java.time", "java.net", "java.util.concurrent"]
ORDERS = "CREATE TABLE orders (id INT, customer STRING, amount DECIMAL(10, 2)) WITH ('connector' = 'filesystem', 'path' = 'orders', 'format' = 'csv');\n"
ENDLESS = "CREATE TABLE endless (a INT) WITH ('connector' = 'datagen', 'rows-per-second' = '10');\n"


pytestmark = [pytest.mark.needs("flink-gateway"), pytest.mark.usefixtures("java17")]


class Flink:
    """Ends with this process: it reads a pipe of it."""

    def __init__(self, log):
        self.rest, self.port = free_port(), free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        jars = f"{FLINK}/pyflink/lib/*:{FLINK}/gateway/*"
        opens = [f"--add-opens=java.base/{package}=ALL-UNNAMED" for package in OPENS]
        small = ["-Xmx640m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
        command = ["java", *small, *opens, "-cp", jars, f"{PROGRAMS}/FlinkGateway.java", str(self.rest), str(self.port), "4"]
        env = {**os.environ, "FLINK_CONF_DIR": f"{FLINK}/pyflink/conf", "TZ": "America/New_York"}
        self.process = subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=log, stderr=log)

    def wait(self):
        for _ in range(3000):
            try:
                return self.get(self.url, "/v2/info")
            except (urllib.error.URLError, TimeoutError):
                check(self.process.poll() is None, "Flink has ended")
                time.sleep(0.1)
        fail("Flink does not start")

    def get(self, url, path):
        with urllib.request.urlopen(url + path, timeout=10) as answer:
            return json.load(answer)

    def jobs(self):
        """State by id."""
        return {job["id"]: job["status"] for job in self.get(f"http://127.0.0.1:{self.rest}", "/jobs")["jobs"]}


class TargetRunner:
    def __init__(self, binary, flink, directory):
        self.binary, self.flink, self.directory = binary, flink, directory

    def command(self, verb, *options):
        return [self.binary, verb, "--target", self.flink.url, *options]

    def run(self, verb, script, *options, cwd=None):
        command = self.command(verb, "-f", "-", *options)
        return subprocess.run(command, input=script, check=False, capture_output=True, text=True, timeout=120, cwd=cwd or self.directory)

    def says(self, verb, script, code, *expected, options=(), cwd=None):
        """Runs a script, and looks for texts in what is said."""
        done = self.run(verb, script, *options, cwd=cwd)
        said = done.stdout + done.stderr
        check(done.returncode == code, f"exit code {done.returncode} in place of {code}\n{script}\n{said}")
        for text in expected:
            check(text in said, f"`{text}` is not said\n{script}\n{said}")
        return done


@pytest.fixture(scope="module")
def runner(binary, module_directory):
    directory = pathlib.Path(module_directory)
    (directory / "orders").mkdir()
    (directory / "orders/1.csv").write_text("1,a,1.00\n2,b,2.50\n3,a,3.00\n")
    (directory / "header.csv").write_text("id,name\n1,a\n")
    with open(directory / "flink.log", "w") as log:
        flink = Flink(log)
    try:
        flink.wait()
        yield TargetRunner(binary, flink, module_directory)
    finally:
        flink.process.kill()
        flink.process.wait()


def test_queries(runner):
    select = ORDERS + "SELECT customer, SUM(amount) AS total, COUNT(*) AS n FROM orders GROUP BY customer"
    done = runner.says("run", select, 0, options=["--format", "csv"])
    check(sorted(done.stdout.splitlines()) == ["a,4,2", "b,2.5,1", "customer,total,n"], done.stdout)
    done = runner.says("run", select, 0)
    check("+U[a, 4.00, 2]" in done.stdout.splitlines(), done.stdout)
    done = runner.says("run", ORDERS + "SELECT id FROM orders ORDER BY amount DESC", 0, "Flink sorts only in batch mode")
    check(done.stdout.splitlines() == ["+I[3]", "+I[2]", "+I[1]"], done.stdout)
    values = "SELECT TO_TIMESTAMP_LTZ(0, 3) AS l, CAST(TO_TIMESTAMP_LTZ(0, 3) AS STRING) AS s, MAP['k', 1] AS m, CAST(NULL AS INT) AS n"
    done = runner.says("run", f"SET 'table.local-time-zone' = 'Asia/Tokyo'; {values}", 0, options=["--json"])
    check(json.loads(done.stdout) == {"l": "1970-01-01 00:00:00Z", "s": "1970-01-01 09:00:00.000", "m": {"k": 1}, "n": None}, done.stdout)
    runner.says("run", "SELECT MAP[1, 'x'] AS m", 0, "| {1=x} |", options=["--format", "table"])
    runner.says("run", ORDERS + "SHOW TABLES; DESCRIBE orders", 0, "  orders |", "DECIMAL(10, 2)")


def test_jobs(runner):
    sink = "CREATE TABLE sink (customer STRING, amount DECIMAL(10, 2)) WITH ('connector' = 'filesystem', 'path' = 'out', 'format' = 'csv');\n"
    done = runner.says("run", ORDERS + sink + "BEGIN STATEMENT SET; INSERT INTO sink SELECT customer, amount FROM orders WHERE id > 1; END;", 0)
    (job,) = re.findall(r"Job has been submitted with JobID ([0-9a-f]{32}): insert-into_sink", done.stdout)
    check(runner.flink.jobs()[job] == "FINISHED", "the job is not waited for")
    written = "".join(path.read_text() for path in pathlib.Path(runner.directory, "out").rglob("*") if path.is_file())
    check(written == "b,2.5\na,3\n", written)
    hole = "CREATE TABLE hole (a INT) WITH ('connector' = 'blackhole');\n"
    runner.says("run", hole + "INSERT INTO hole SELECT 1 / (a - a) FROM (VALUES (1)) AS t (a)", 1, "failed: ArithmeticException: / by zero")
    done = runner.says("run", ENDLESS + hole + "INSERT INTO hole SELECT a FROM endless", 0, options=["--detached", "--json"])
    job = json.loads(done.stdout)["jobid"]
    check(runner.flink.jobs()[job] in ("CREATED", "RUNNING"), "a detached job runs on")
    runner.says("run", f"STOP JOB '{job}'", 0)


def test_errors(runner):
    done = runner.says("run", "SELECT 1;\nSELECT 2,\n  nope FROM (VALUES (1)) AS t (a)", 1, "<stdin>:3:3: Flink: Column 'nope' not found")
    check("+I[1]" in done.stdout, "what stands before an error is done")
    dropped = ENDLESS.replace("'rows", "'seed' = '1', 'number-of-rows' = '2', 'rows")
    runner.says("run", f"{dropped} SELECT COUNT(*) FROM endless", 0, "the option 'seed' is omitted", "+U[2]")
    done = runner.says("run", "SELECT 1; DESCRIBE 'header.csv'", 2, "<stdin>:1:20: Flink cannot query files by path")
    check(done.stdout == "", "nothing is submitted of a script that is refused")
    runner.says("run", "SELECT * FROM 'orders/1.csv'", 0, "+I[2, b, 2.5]")
    runner.says("run", "SELECT * FROM 'header.csv'", 2, "Flink would read the header of a CSV file as a row")


@pytest.mark.nightly
@pytest.mark.needs("java-modules")
def test_znodes_and_live_configuration(runner):
    library = f"ADD JAR '{ROOT}/java/flink/target/streamkeeper-flink.jar';\n"
    table = "CREATE TABLE z (k STRING PRIMARY KEY NOT ENFORCED, v STRING) WITH ('connector' = 'zookeeper', 'path' = '/z', 'mode' = 'children', 'format' = 'raw');\n"
    with Server(f"keeper:{runner.binary}") as keeper:
        subprocess.run([runner.binary, "config", "set", "rules", "limits.max=7", "--zookeeper", keeper.address], check=True)
        quorum = ["--set", f"high-availability.zookeeper.quorum={keeper.address}"]
        runner.says("run", library + table + "INSERT INTO z VALUES ('a', 'x'), ('b', '')", 0, options=quorum)
        select = "SET 'execution.runtime-mode' = 'batch'; SELECT k, v, CONFIG('rules', 'limits.max'), CONFIG_REVISION('absent') FROM z"
        runner.says("run", library + table + select, 0, "a,x,7,\n", ",7,\n", options=[*quorum, "--format", "csv"])


@pytest.mark.nightly
def test_a_missing_library_is_named(runner):
    runner.says("run", "SELECT CONFIG('a', 'b')", 1, "Copy streamkeeper-flink.jar")
    znode = "CREATE TABLE z (v STRING) WITH ('connector' = 'zookeeper', 'path' = '/z', 'format' = 'raw'); SELECT * FROM z"
    runner.says("run", znode, 1, "Copy streamkeeper-flink.jar")


def test_interrupt(runner):
    """Ctrl-C ends a query and the session, and leaves jobs running."""
    hole = "CREATE TABLE hole (a INT) WITH ('connector' = 'blackhole');\n"
    for script, state in [(ENDLESS + "SELECT a FROM endless", "CANCELED"), (ENDLESS + hole + "INSERT INTO hole SELECT a FROM endless", "RUNNING")]:
        before = set(runner.flink.jobs())
        process = subprocess.Popen(runner.command("run", "-e", script), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        process.stdout.readline()
        process.send_signal(signal.SIGINT)
        process.communicate(timeout=30)
        check(process.returncode == 1, f"exit code {process.returncode}")
        (job,) = set(runner.flink.jobs()) - before
        for _ in range(50):
            if runner.flink.jobs()[job] == state:
                break
            time.sleep(0.1)
        check(runner.flink.jobs()[job] == state, f"{runner.flink.jobs()[job]} in place of {state}")
    runner.says("run", f"STOP JOB '{job}'", 0)


def test_tls(runner):
    """Through a proxy that adds TLS, as gateways are reached from elsewhere."""
    place = [f"{runner.directory}/{name}" for name in ("certificate.pem", "key.pem")]
    subject = ["-subj", "/CN=gateway", "-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=critical,CA:FALSE"]
    subprocess.run(["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-out", place[0], "-keyout", place[1], *subject], check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*place)

    class Proxy(http.server.BaseHTTPRequestHandler):
        def forward(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            gateway = http.client.HTTPConnection("127.0.0.1", runner.flink.port)
            gateway.request(self.command, self.path, body, {"Content-Type": "application/json"})
            answer = gateway.getresponse()
            content = answer.read()
            self.send_response(answer.status)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        do_GET = do_POST = do_DELETE = forward

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as proxy:
        proxy.socket = context.wrap_socket(proxy.socket, server_side=True, do_handshake_on_connect=False)
        proxy.handle_error = lambda *_: None
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        command = [runner.binary, "run", "--target", f"https://127.0.0.1:{proxy.server_address[1]}", "-e", "SELECT 1"]
        trusting = {**os.environ, "SSL_CERT_FILE": place[0]}
        done = subprocess.run(command, env=trusting, check=False, capture_output=True, text=True, timeout=60)
        check(done.stdout == "+I[1]\n", done.stderr)
        done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=60)
        check(done.returncode == 1 and "certificate" in done.stderr, done.stderr)
        proxy.shutdown()


@pytest.mark.nightly
def test_compare(runner):
    flights = pathlib.Path(ROOT, "examples/flights/delays.sql").read_text()
    before = os.path.exists(f"{ROOT}/target/delays")
    done = runner.says("compare", flights, 0, "INSERT INTO hourly_delays: ", "INSERT INTO alerts: 243 rows are equal", cwd=ROOT)
    check(done.stdout.count(" rows are equal\n") == 3, done.stdout)
    check(before == os.path.exists(f"{ROOT}/target/delays"), "nothing is written")
    query = "SELECT customer, amount FROM orders ORDER BY amount DESC, customer;\n"
    done = runner.says("compare", f"{ORDERS}{query}SELECT id, UUID() AS u FROM orders WHERE id < 3", 1, "<stdin>:2: SELECT customer, amount", "3 rows are equal")
    check("DIFFERENT: 2 rows only here, 2 rows only in Flink, 0 equal" in done.stdout and "| Flink |" in done.stdout, done.stdout)
    runner.says("compare", ENDLESS.replace("'datagen'", "'datagen', 'fields.a.kind' = 'sequence', 'fields.a.start' = '1', 'fields.a.end' = '9'")
              + "SELECT SUM(a) FROM endless", 0, "1 row is equal")
    runner.says("compare", ENDLESS + "SELECT a FROM endless", 2, "input is unbounded")
    runner.says("compare", "SELECT 1 / (a - a) FROM (VALUES (1)) AS t (a)", 3, "not compared")
    compile_udfs(runner.directory, "com.acme", f"{FLINK}/pyflink/lib")
    function = f"SET 'java.flink-jars' = '{FLINK}/pyflink'; CREATE FUNCTION weighted AS 'com.acme.Shop$Weighted' USING JAR 'com.acme.jar';"
    runner.says("compare", f"{ORDERS}{function} SELECT customer, weighted(id, id) FROM orders GROUP BY customer", 0, "2 rows are equal")
