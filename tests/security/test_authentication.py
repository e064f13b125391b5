"""Authentication and secret redaction on a cluster with TLS, users and OIDC tokens.

Every REST route is requested without credentials, with bad ones, and with each role. Plain HTTP and unauthenticated internal
connections must be rejected. Planted secrets must not appear in logs, events, responses, savepoints or znodes.
"""

import base64
import glob
import http.client
import http.server
import json
import os
import re
import socket
import socketserver
import ssl
import struct
import subprocess
import threading
import time

from harness.checks import expect_that, fail
from harness.paths import ROOT

PASSWORDS = {"see": "planted-see", "operate": "planted-operate", "administer": "planted-administer"}
PLANTED = [*PASSWORDS.values(), "planted-store", "planted-s3", "planted-jdbc", "planted-token", "planted-wrong", "planted-url", "planted-query",
           "planted-registry", "planted-endpoint", "planted-refused"]
OPEN = {"/healthz", "/readyz"}
ROLES = ["see", "operate", "administer"]
NOBODY = "0123456789abcdef0123456789abcdef"
JOB = """
SET 's3.secret-key' = 'planted-s3';
SET 's3.endpoint' = 'http://a:planted-endpoint@127.0.0.1:1';
SET 'restart-strategy.type' = 'fixed-delay';
SET 'restart-strategy.fixed-delay.attempts' = '1000000';
SET 'restart-strategy.fixed-delay.delay' = '200 ms';
CREATE TABLE orders (n BIGINT) WITH ('connector' = 'jdbc', 'url' = 'jdbc:postgresql://a:planted-url@127.0.0.1:{port}/x', 'table-name' = 'orders');
CREATE TABLE prices (n BIGINT) WITH ('connector' = 'jdbc', 'url' = 'jdbc:postgresql://127.0.0.1:{port}/x?user=a&password=planted-query',
    'table-name' = 'prices', 'username' = 'a', 'password' = 'planted-jdbc');
CREATE TABLE clicks (n BIGINT) WITH ('connector' = 'kafka', 'topic' = 'clicks', 'properties.bootstrap.servers' = '127.0.0.1:1',
    'format' = 'avro-confluent', 'avro-confluent.url' = 'http://a:planted-registry@127.0.0.1:1');
SHOW CREATE TABLE orders;
SHOW CREATE TABLE prices;
SHOW CREATE TABLE clicks;
CREATE TEMPORARY TABLE g (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '100');
CREATE TEMPORARY TABLE s (n BIGINT) WITH ('connector' = 'blackhole');
SET 'pipeline.name' = 'endless';
INSERT INTO s SELECT n FROM g;
SET 'pipeline.name' = 'reader';
INSERT INTO s SELECT n FROM orders;
"""


def openssl(directory, *arguments, given=None):
    return subprocess.run(["openssl", *arguments], cwd=directory, input=given, check=True, capture_output=True).stdout


def text64(data):
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class Provider(http.server.BaseHTTPRequestHandler):
    """Tells where its keys are, and the keys."""

    def do_GET(self):
        issuer = f"http://127.0.0.1:{self.server.server_port}"
        answer = self.server.keys if self.path == "/keys" else {"issuer": issuer, "jwks_uri": f"{issuer}/keys"}
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())

    def log_message(self, *arguments):
        pass


class Database(socketserver.StreamRequestHandler):
    """Asks for a password as PostgreSQL does, keeps it, and is not ready yet."""

    def handle(self):
        size, code = struct.unpack("!ii", self.rfile.read(8))
        if code == 80877103:
            # It has no TLS.
            self.wfile.write(b"N")
            size, code = struct.unpack("!ii", self.rfile.read(8))
        self.rfile.read(size - 8)
        self.wfile.write(b"R" + struct.pack("!ii", 8, 3))
        _, size = struct.unpack("!ci", self.rfile.read(5))
        self.server.passwords.append(self.rfile.read(size - 4).rstrip(b"\0").decode())
        why = b"SFATAL\0C57P03\0Mthe database system is starting up\0\0"
        self.wfile.write(b"E" + struct.pack("!i", 4 + len(why)) + why)


class Access:
    def __init__(self, binary, directory):
        self.binary, self.directory = binary, directory
        self.make_certificates()
        self.make_keys()
        for role, password in PASSWORDS.items():
            self.run("user", "add", role, "--role", role, "--file", "users", given=password + "\n")
        self.run("user", "add", "CN=localhost", "--certificate", "--role", "operate", "--file", "users")
        self.write("config.yaml", "\n".join([
            "rest.port: 0", "jobmanager.rpc.port: 0", "taskmanager.numberOfTaskSlots: 4", "s3.secret-key: planted-s3",
            "security.rest.users: users", f"security.rest.oidc.issuer: {self.issuer}", "security.ssl.rest.truststore: own.pem",
            "security.ssl.rest.enabled: true", "security.ssl.rest.keystore: own.p12", "security.ssl.rest.keystore-password: planted-store",
            "security.ssl.internal.enabled: true", "security.ssl.internal.cert: own.pem", "security.ssl.internal.key: own.key",
            "security.ssl.internal.ca: own.pem", "execution.checkpointing.interval: 200 ms", "security.rest.login: env:PLANTED_LOGIN", ""]))
        self.environment = {
            **os.environ, "STREAMKEEPER_CONF": f"{self.directory}/config.yaml", "PLANTED_LOGIN": "administer:planted-administer",
            "STREAMKEEPER_SECRET_KEY": "ab" * 32, "STREAMKEEPER_LOG": "debug,h2=info"}
        self.database = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Database)
        self.database.daemon_threads, self.database.passwords = True, []
        threading.Thread(target=self.database.serve_forever, daemon=True).start()
        self.tls = ssl.create_default_context(cafile=f"{self.directory}/own.pem")
        self.start()

    def start(self):
        command = [self.binary, "standalone", "--data-dir", f"{self.directory}/data", "--zookeeper-port", "0"]
        with open(f"{self.directory}/out", "w") as out, open(f"{self.directory}/err", "a") as err:
            self.process = subprocess.Popen(command, stdout=out, stderr=err, cwd=self.directory, env=self.environment)
        address, self.zookeeper = self.until("the cluster", self.addresses)
        self.host, self.port = "localhost", int(address.rsplit(":", 1)[1])
        self.until("a leader", lambda: self.ask("/overview", self.basic("see"))[0] == 200)

    def write(self, name, text):
        with open(f"{self.directory}/{name}", "w") as file:
            file.write(text)

    def read(self, name):
        with open(f"{self.directory}/{name}") as file:
            return file.read()

    def run(self, *arguments, given=None, environment=None):
        done = subprocess.run(
            [self.binary, *arguments], check=False, input=given, capture_output=True, text=True, cwd=self.directory, timeout=60, env=environment)
        if done.returncode != 0:
            fail(f"{arguments}: {done.stderr}")
        return done.stdout

    def make_certificates(self):
        """One certificate for all, in PEM and PKCS #12."""
        openssl(self.directory, "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", "2", "-subj",
                "/CN=localhost", "-addext", "subjectAltName=DNS:localhost,IP:127.0.0.1", "-keyout", "own.key", "-out", "own.pem")
        openssl(self.directory, "pkcs12", "-export", "-in", "own.pem", "-inkey", "own.key", "-out", "own.p12", "-passout", "pass:planted-store")

    def make_keys(self):
        """What signs tokens, and who tells the cluster of it."""
        openssl(self.directory, "genrsa", "-out", "token.key", "2048")
        modulus = openssl(self.directory, "rsa", "-in", "token.key", "-noout", "-modulus").decode().strip().split("=")[1]
        key = {"kty": "RSA", "kid": "a", "n": text64(bytes.fromhex(modulus)), "e": "AQAB"}
        provider = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Provider)
        provider.keys, self.issuer = {"keys": [key]}, f"http://127.0.0.1:{provider.server_port}"
        threading.Thread(target=provider.serve_forever, daemon=True).start()

    def token(self, role, lives=600):
        head = {"alg": "RS256", "kid": "a"}
        claims = {"iss": self.issuer, "aud": "streamkeeper", "exp": int(time.time()) + lives, "sub": "ann", "role": role,
                  "secret": "planted-token"}
        signed = ".".join(text64(json.dumps(part).encode()) for part in (head, claims))
        signature = openssl(self.directory, "dgst", "-sha256", "-sign", "token.key", given=signed.encode())
        return f"Bearer {signed}.{text64(signature)}"

    def basic(self, role, password=None):
        return "Basic " + base64.b64encode(f"{role}:{password or PASSWORDS[role]}".encode()).decode()

    def addresses(self):
        with open(f"{self.directory}/out") as out:
            found = re.search(r"REST API on https://([\w.:]+); ZooKeeper on ([\w.:]+)", out.read())
        return found and found.groups()

    def until(self, what, look, seconds=40):
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            if self.process.poll() is not None:
                fail(f"the cluster has ended; its log is {self.directory}/err")
            found = look()
            if found:
                return found
            time.sleep(0.05)
        fail(f"{what}: not within {seconds} s; the log is {self.directory}/err")

    def ask(self, path, login=None, method="GET", body=None, tls=None):
        """Status, headers and text of an answer."""
        connection = http.client.HTTPSConnection(self.host, self.port, context=tls or self.tls, timeout=20)
        headers = {"authorization": login} if login else {}
        connection.request(method, path, body=body, headers=headers)
        answer = connection.getresponse()
        found = answer.status, answer.headers, answer.read().decode(errors="replace")
        connection.close()
        return found

    def requests(self):
        """Each path of the document, and each of Flink's that the page and the command line use, with its method."""
        described = json.loads(self.ask("/v1/streamkeeper/openapi.json", self.basic("see"))[2])["paths"]
        for path, methods in described.items():
            for method in set(methods) - {"parameters"}:
                yield method.upper(), path.replace("{jobid}", NOBODY).replace("{scope}", "shared/rules")
        with open(ROOT / "docs/reference/rest.md") as file:
            manual = file.read()
        for methods, paths in re.findall(r"^\| ([A-Z, ]+) \| (`/[^|]*) \|", manual, re.MULTILINE):
            for path in re.findall(r"`(/[^`?…]*)", paths):
                for method in methods.split(", "):
                    yield method, re.sub(r":\w+", NOBODY, path)
        yield "GET", "/page/page.js"
        yield "GET", "/nowhere"

    def check_refusals(self):
        expired, alien = self.token("administer", lives=-600), self.token("administer")[:-8] + "AAAAAAAA"
        seen = 0
        for method, path in sorted(set(self.requests())):
            seen += 1
            for who, login in [("nobody", None), ("an expired token", expired)]:
                status, headers, text = self.ask(path, login, method)
                if path in OPEN:
                    expect_that(f"{method} {path} answers {who} {status}", status in (200, 405, 503))
                else:
                    said = json.loads(text)["errors"][0] if text.startswith("{") else ""
                    expect_that(f"{method} {path} answers {who} {status} {text}", status == 401 and (who == "nobody" or "expired" in said))
                    expect_that(f"{method} {path} does not say how to log in", "Basic" in (headers["www-authenticate"] or ""))
            found = {role: self.ask(path, self.basic(role), method)[0] for role in ROLES} if method != "GET" else {}
            # Some of the manual's methods are for another path of the same line.
            if found and found["administer"] not in (404, 405) and path not in OPEN:
                expect_that(f"{method} {path} is allowed to who may see", found["see"] == 403)
                needs_more = "/config/" in path or path in ("/jars/upload", "/cluster", "/v1/streamkeeper/backup", "/v1/streamkeeper/restore",
                                                            "/v1/streamkeeper/storage/accept")
                expect_that(f"{method} {path} answers who operates {found['operate']}", (found["operate"] == 403) == needs_more)
        for who, login in [("a wrong password", self.basic("see", "planted-wrong")), ("an alien token", alien), ("nonsense", "Basic %%%")]:
            expect_that(f"{who} is let in", self.ask("/jobs/overview", login)[0] == 401)
        for role in ROLES:
            expect_that(f"a token for {role} is refused", self.ask("/jobs/overview", self.token(role))[0] == 200)
        certified = ssl.create_default_context(cafile=f"{self.directory}/own.pem")
        certified.load_cert_chain(f"{self.directory}/own.pem", f"{self.directory}/own.key")
        answers = [self.ask(path, method=method, tls=certified)[0] for method, path in [("GET", "/jobs"), ("PUT", "/v1/streamkeeper/config/shared/x")]]
        expect_that(f"who operates by a certificate gets {answers}", answers == [200, 403])
        print(f"{seen} requests, each as nobody, with an expired token and with each role")

    def check_ports(self):
        """Nobody gets in without TLS, nor at the ports between processes without a certificate."""
        with socket.create_connection((self.host, self.port)) as plain:
            plain.sendall(b"GET /jobs HTTP/1.1\r\nHost: localhost\r\n\r\n")
            expect_that("HTTP without TLS is not told so", b"speaks HTTPS" in plain.recv(4096))
        ports = set(self.listening()) - {self.port, int(self.zookeeper.rsplit(":", 1)[1])}
        expect_that(f"two ports between processes, not {ports}", len(ports) == 2)
        strangers = ssl.create_default_context()
        strangers.check_hostname, strangers.verify_mode = False, ssl.CERT_NONE
        for port in ports:
            try:
                with strangers.wrap_socket(socket.create_connection((self.host, port), timeout=10)) as stream:
                    stream.sendall(b"\0" * 64)
                    expect_that(f"port {port} takes who has no certificate", stream.recv(64) == b"")
            except ssl.SSLError as error:
                expect_that(f"port {port} does not say that a certificate is needed: {error}", "CERTIFICATE_REQUIRED" in str(error).upper())
            except ConnectionError:
                pass
        print(f"ports {sorted(ports)} let in nobody without a certificate")

    def listening(self):
        """The ports of the cluster's process."""
        inodes = {os.readlink(path) for path in glob.glob(f"/proc/{self.process.pid}/fd/*") if os.path.islink(path)}
        for name in ("tcp", "tcp6"):
            with open(f"/proc/{self.process.pid}/net/{name}") as table:
                for fields in (line.split() for line in table.readlines()[1:]):
                    if fields[3] == "0A" and f"socket:[{fields[9]}]" in inodes:
                        yield int(fields[1].rsplit(":", 1)[1], 16)

    def check_roles(self):
        """What each role is for works, by the command line."""
        where = ["-m", f"{self.host}:{self.port}", "--set", "security.ssl.rest.truststore=own.pem"]
        environment = {**self.environment, "PLANTED_LOGIN": "operate:planted-operate"}
        told = self.run("run", "-f", "-", "--detached", *where, given=JOB.format(port=self.database.server_address[1]), environment=environment)
        shown = "planted" not in told and all(part in told for part in ("//a:******@127.0.0.1", "password=******'", "http://a:******@"))
        expect_that(f"SHOW CREATE TABLE shows a password, or too little: {told}", shown)
        jobs = json.loads(self.ask("/jobs/overview", self.basic("see"))[2])["jobs"]
        job, reader = (next(job["jid"] for job in jobs if job["name"] == name) for name in ("endless", "reader"))
        self.until("the job", lambda: json.loads(self.ask(f"/jobs/{job}/status", self.basic("see"))[2])["status"] == "RUNNING")
        status, _, text = self.ask(f"/jobs/{job}?mode=cancel", self.basic("see"), "PATCH")
        expect_that(f"who may see cancels: {status} {text}", status == 403 and "operate" in text)
        status, _, text = self.ask("/v1/streamkeeper/config/shared/rules", self.basic("administer"), "PUT", '{"data": {"a": 1}}')
        expect_that(f"who administers cannot configure: {status} {text}", status == 200)
        self.run("savepoint", job, f"{self.directory}/savepoints", *where, environment=environment)
        return job, reader

    def check_refused(self):
        """What is wrong with a job is said without the password that stands beside it, also to who has sent it."""
        statements = ["CREATE TABLE t (n BIGINT) WITH ('connector' = 'jdbc', 'password' = 'planted-refused', 'nonsense' 'x')",
                      "CREATE TABLE t (n BIGINT) WITH ('connector' = 'jdbc', 'password' 'planted-refused')",
                      "CREATE TABLE t (n BIGINT) WITH ('connector' = 'jdbc', 'password' = 'planted-refused"]
        for statement in statements:
            body = json.dumps({"spec": {"name": "refused", "kind": "sql", "statements": [statement]}})
            status, _, text = self.ask("/v1/streamkeeper/jobs", self.basic("operate"), "POST", body)
            expect_that(f"a refused job gets {status} {text}", status == 400 and "CREATE TABLE" in text and "planted" not in text)

    def check_restart(self):
        """A job finds the password in its URL again."""
        passwords = self.database.passwords
        self.until("the job logs in", lambda: passwords)
        self.process.terminate()
        self.process.wait(20)
        before = len(passwords)
        self.start()
        self.until("the job logs in after a restart", lambda: len(passwords) > before)
        expect_that(f"jobs log in with {set(passwords)}", set(passwords) == {"planted-url"})

    def check_renewal(self):
        """A new certificate counts without a restart, a broken one changes nothing."""
        with open(f"{self.directory}/own.p12", "rb") as file:
            good = file.read()
        with open(f"{self.directory}/own.p12", "wb") as file:
            file.write(b"\x30nonsense")
        time.sleep(0.3)
        expect_that("a broken key store ends the service", self.ask("/healthz")[0] == 200)
        self.until("it is said", lambda: "keeping the old ones" in self.read("err"))
        self.make_certificates()
        with open(f"{self.directory}/own.p12", "rb") as file:
            expect_that("the certificate is the same", file.read() != good)
        time.sleep(0.3)
        self.tls = ssl.create_default_context(cafile=f"{self.directory}/own.pem")
        expect_that("the new certificate does not count", self.ask("/healthz")[0] == 200)
        self.run("user", "remove", "see", "--file", "users")
        self.until("a user who was removed is out", lambda: self.ask("/jobs", self.basic("see"))[0] == 401)

    def check_secrets(self, *jobs):
        """Nothing that was planted is anywhere but where it was put."""
        login = self.basic("administer")
        places = {}
        paths = ["/jobmanager/config", "/jobmanager/log", "/jobmanager/stdout", "/metrics", "/v1/streamkeeper/events", "/v1/streamkeeper/catalog"]
        paths += [f"/v1/streamkeeper/zookeeper?path=/catalog/default_database/{table}" for table in ("orders", "prices", "clicks")]
        for job in jobs:
            paths += [f"/jobs/{job}{path}" for path in ("", "/config", "/plan", "/jobmanager/config", "/exceptions")]
            paths += [f"/v1/streamkeeper/jobs/{job}{path}" for path in ("", "/sql")]
        for path in paths:
            places[path] = self.ask(path, login)[2].encode()
        for name in glob.glob(f"{self.directory}/**", recursive=True):
            if os.path.isfile(name) and os.path.basename(name) not in ("config.yaml", "users"):
                with open(name, "rb") as file:
                    places[os.path.relpath(name, self.directory)] = file.read()
        login = self.read("data/zookeeper-login").strip()
        tree = self.run("zk", "--server", self.zookeeper, given=f"addauth digest {login}\nls -R /\n")
        for znode in tree.split():
            if znode.startswith("/streamkeeper"):
                places[znode] = self.run("zk", "--server", self.zookeeper, given=f"addauth digest {login}\nget {znode}\n").encode()
        expect_that(f"there are only {len(places)} places to look at", sum(place.startswith("/streamkeeper") for place in places) > 20)
        for place, content in places.items():
            for secret in PLANTED:
                forms = [secret.encode(), base64.b64encode(secret.encode()).rstrip(b"=")]
                expect_that(f"{secret} is in {place}", not any(form in content for form in forms))
        print(f"{len(places)} files, answers and znodes hold none of {len(PLANTED)} secrets")

    def check_audit(self):
        lines = [json.loads(line) for name in glob.glob("data/log/*.audit*.jsonl", root_dir=self.directory) for line in self.read(name).splitlines()]
        known = {(line["user"], line["method"], line["status"]) for line in lines}
        for wanted in [("operate", "POST", 201), ("see", "PATCH", 403), ("administer", "PUT", 200)]:
            expect_that(f"the audit log has no {wanted}", wanted in known)
        expect_that("strangers write into the audit log", all(user for user, _, _ in known))
        print(f"{len(lines)} lines in the audit log")


def test_only_authorized_access_and_no_leaked_secrets(binary, directory):
    access = Access(binary, directory)
    try:
        access.check_refusals()
        access.check_ports()
        jobs = access.check_roles()
        access.check_audit()
        access.check_refused()
        access.check_restart()
        access.check_secrets(*jobs)
        access.check_renewal()
    finally:
        access.process.terminate()
        access.process.wait(20)
