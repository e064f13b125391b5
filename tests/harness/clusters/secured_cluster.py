"""A cluster with one user per role, and authenticated requests to its JobManagers."""

import base64
import hashlib
import hmac
import http.client
import os
import subprocess

from processes import Cluster

ROLES = ["read", "see", "operate", "administer"]
PASSWORD = "open sesame"
# The minimum of RFC 7677. With the default of `user add`, a connection costs more than most statements.
CHEAP_ITERATIONS = 4096


def cheap_password_hash() -> str:
    """The SCRAM-SHA-256 hash of `PASSWORD`, in the format of the users file."""
    salt = os.urandom(16)
    salted_password = hashlib.pbkdf2_hmac("sha256", PASSWORD.encode(), salt, CHEAP_ITERATIONS)
    stored_key = hashlib.sha256(hmac.digest(salted_password, b"Client Key", "sha256")).digest()
    server_key = hmac.digest(salted_password, b"Server Key", "sha256")
    fields = [base64.b64encode(field, b"./").decode().rstrip("=") for field in (salt, stored_key + server_key)]
    return "$".join(["", "scram-sha-256", str(CHEAP_ITERATIONS), *fields])


class SecuredCluster(Cluster):
    """Two JobManagers without TaskManagers, unless more are asked for. Each role has a user of its name; `more` are users who may see."""

    def __init__(self, binary, directory, more=(), cheap_hashes=True, **sizes):
        self.users = f"{directory}/users"
        sizes = {"job_managers": 2, "task_managers": 0, **sizes}
        keys = [f"security.rest.users={self.users}", "high-availability.zookeeper.client.acl=open"]
        super().__init__(binary, f"keeper:{binary}", directory, keys=keys, **sizes)
        if cheap_hashes:
            with open(os.open(self.users, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w") as file:
                file.writelines(f"{role}:{role}:{cheap_password_hash()}\n" for role in ROLES)
        else:
            for role in ROLES:
                subprocess.run([binary, "user", "add", role, "--role", role, "--file", self.users],
                               input=PASSWORD + "\n", text=True, check=True, capture_output=True, timeout=60)
        with open(self.users) as file:
            kept = next(line.split(":", 2)[2] for line in file if line.startswith("see:"))
        with open(self.users, "a") as file:
            file.writelines(f"{name}:see:{kept}" for name in more)

    def send(self, name, method, path, user=None, password=PASSWORD, headers=None, source=None, timeout=30):
        """Status and text of the answer of the JobManager of this name."""
        connection = http.client.HTTPConnection("127.0.0.1", self.rest[name], timeout=timeout, source_address=source and (source, 0))
        headers = dict(headers or {})
        if user:
            headers["authorization"] = "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()
        try:
            connection.request(method, path, body=None if method == "GET" else "{}", headers=headers)
            answer = connection.getresponse()
            return answer.status, answer.read().decode(errors="replace")
        finally:
            connection.close()

    def command(self, name, user, *arguments):
        """A command of the program, for the JobManager of this name."""
        environment = {**os.environ, "STREAMKEEPER_CONF": "/dev/null", "STREAMKEEPER_LOGIN": f"{user}:{PASSWORD}" if user else ""}
        return subprocess.run([self.binary, *arguments, "-m", f"127.0.0.1:{self.rest[name]}"], input="", text=True, capture_output=True,
                              check=False, timeout=60, env=environment, cwd=self.directory)

    def answers(self, name):
        try:
            return self.send(name, "GET", "/jobs/overview", "see")[0] == 200
        except OSError:
            return False

    def start_all(self):
        """The leader is `jm0`."""
        self.start("zk")
        for name in self.rest:
            self.start(name)
            self.until(f"{name} answers", lambda name=name: self.answers(name))
        for name in self.workers:
            self.start(name)
