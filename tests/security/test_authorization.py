"""Role-based access control matches the table in docs/reference/rest.md.

Every REST route and every cluster command is tried at the leader and at a standby, anonymously and with each role. An
undocumented route or command fails the test. Forged forwarding headers must be ignored. Every kind of SQL statement
is tried on the PostgreSQL port and the SQL Gateway, and each result must stay with its owner.
"""

import concurrent.futures
import glob
import itertools
import json
import os
import re
import subprocess

import pytest

from harness.checks import expect_that, fail
from harness.clusters.postgres_cluster import PostgresCluster
from harness.clusters.secured_cluster import ROLES
from harness.clusters.sql_roles import SqlRoles
from harness.paths import ROOT

SOURCE, MANUAL = f"{ROOT}/crates/cluster/src/rest/routes.rs", f"{ROOT}/docs/reference/rest.md"
METHODS = ["GET", "POST", "PATCH", "PUT", "DELETE"]
EVERYBODY = [None, *ROLES]
NO_JOB, A_JOB = "0123456789abcdef0123456789abcdef", "ab" * 16
SCRIPT = """
CREATE TEMPORARY TABLE g (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '1');
CREATE TEMPORARY TABLE b (n BIGINT) WITH ('connector' = 'blackhole');
INSERT INTO b SELECT n FROM g;
"""
# What a command needs to get as far as its request.
ARGUMENTS = {
    "sql": ["-e", "SHOW TABLES"], "run": ["-e", "SHOW TABLES"], "list": [], "info": [NO_JOB], "cancel": [NO_JOB], "savepoint": [NO_JOB],
    "savepoint dispose": ["/nowhere"], "stop": [NO_JOB], "checkpoint": [NO_JOB], "rerun": [NO_JOB],
    "rescale": [A_JOB, "--parallelism", "1", "--detached"],
    "upgrade": [A_JOB, "-e", "SELECT 1", "--dry-run"], "events": [], "logs": [], "alerts": [], "alerts list": [], "alerts set": ["slots", "--off"],
    "alerts test": [], "alerts acknowledge": [], "alerts silence": ["--for", "1 s"], "alerts resolve": [], "gc": [], "doctor": [],
    "config get": ["shared/rules"], "config set": ["shared/rules", '{"a": 1}'], "config rollback": ["shared/rules", "1"],
    "config diff": ["shared/rules"], "config history": ["shared/rules"], "config list": [],
    "config delete": ["shared/none"], "drain": ["unknown"], "undrain": ["unknown"], "accept-storage": [],
    "mirror": ["postgres://al@127.0.0.1/shop?sslmode=invalid", "lake"], "verify": [NO_JOB],
    "apply": [f"{ROOT}/examples/project", "--dry-run"], "backup": ["/dev/null/backup"], "restore": ["/nowhere"],
    "config seal": [], "config keys": ["checkpoint"], "bench cluster": ["--output", "bench"],
}
# It measures for minutes, and submits a job in between: it is tried as nobody only.
LONG = {"bench cluster"}
REFUSED = re.compile(r"Authentication required|has the role `\w+`, but .* requires")


def plain(path):
    """A path whose variables have no names."""
    return re.sub(r"\{[^}]*\}|:\w+", ":", path)


def routes():
    """Method and path of each route, as the source lists them."""
    with open(SOURCE) as file:
        source = file.read()
    directory = os.path.dirname(SOURCE)
    for module in [*glob.glob(f"{directory}/*.rs"), f"{directory}/../peer/mod.rs"]:
        name = os.path.basename(module.removesuffix("/mod.rs")).removesuffix(".rs")
        with open(module) as file:
            for constant, value in re.findall(r'const (\w+): &str = "([^"]+)"', file.read()):
                source = source.replace(f"{name}::{constant},", f'"{value}",')
    found = re.findall(r'\(\s*(?:MethodFilter::)?([A-Z]+),\s*[A-Z]+,\s*"([^"]+)",\s*[\w:]+,?\s*\)', source)
    listed = len(re.findall(r"^    \((?:MethodFilter::)?[A-Z]+,|^    \($", source, re.MULTILINE))
    if len(found) != listed or len(found) < 80:
        fail(f"{SOURCE} lists {listed} routes, and {len(found)} of them are understood here")
    return found


class Manual:
    """What docs/reference/rest.md says."""

    def __init__(self):
        with open(MANUAL) as file:
            self.text = file.read()
        self.exact, self.others, self.commands, self.paths = {}, {}, {}, set()
        login = self.text.split("## Login")[1].split("\n## ")[0]
        for role, requests, commands in re.findall(r"^\| `?(\w+)`? \| (.*?) \| (.*?) ?\|$", login, re.MULTILINE):
            role = None if role == "none" else role
            if role not in EVERYBODY:
                continue
            for clause in requests.split(";"):
                for method in re.findall("|".join(METHODS), re.sub("`[^`]*`", "", clause)):
                    if "all other" in clause:
                        self.others[method] = role
                    self.exact.update({(method, plain(path)): role for path in re.findall("`([^`]*)`", clause)})
            self.commands.update({command: role for command in re.findall("`([^`]*)`", commands)})
        self.read_paths()

    def read_paths(self):
        """All paths of the tables. `…` stands for the beginning of one before it."""
        before = []
        for methods, paths, text in re.findall(r"^\| ([A-Z, ]+) \| (`.*?`) \| (.*) \|$", self.text, re.MULTILINE):
            named = [path.split("?")[0] for path in re.findall("`([^`]*)`", paths)]
            also = [path for path in re.findall("`(/[a-z/]*)`", text)]
            for path in [*named, *(f"…{path}" for path in also)]:
                parts = path.lstrip("…").rstrip("/")
                begins = [""] if path.startswith("/") else before
                whole = [plain(begin + parts) or "/" for begin in begins]
                self.paths.update(itertools.product(methods.split(", "), whole))
                if path.startswith("/"):
                    steps = path.split("/")
                    before = ["/".join(steps[:end]) for end in range(2, len(steps) + 1)]
                elif path in named:
                    before = before + [begin + parts for begin in before]

    def role(self, method, path):
        return self.exact.get((method, plain(path)), self.others[method])


def commands(binary):
    """Each command that has an option for a JobManager, with its subcommands."""
    def told(*words):
        done = subprocess.run([binary, *words, "--help"], capture_output=True, text=True, timeout=60, check=True)
        # The top level lists its commands under several headings, between the usage and the options.
        section = r"\nCommands:\n(.*?)\n\n" if words else r"\nUsage: (.*?)\nOptions:\n"
        listed = "".join(re.findall(section, done.stdout, re.DOTALL))
        return done.stdout, [name for name in re.findall(r"^  ([a-z][a-z-]*)\b", listed, re.MULTILINE) if name != "help"]
    for name in told()[1]:
        text, below = told(name)
        if "--jobmanager <" in text and "<COMMAND>" not in re.search("^Usage: .*", text, re.MULTILINE)[0]:
            yield name
        yield from (f"{name} {each}" for each in below if "--jobmanager <" in told(name, each)[0])


class Rights:
    def __init__(self, cluster):
        self.cluster, self.manual = cluster, Manual()

    def check(self, what, needed, is_refused):
        """Who is refused: exactly those below the role that is needed."""
        for user, refused in zip(EVERYBODY, is_refused, strict=False):
            wanted = EVERYBODY.index(user) < EVERYBODY.index(needed)
            said = "is refused" if refused else "may do it"
            expect_that(f"{what}: {user or 'nobody'} {said}, and the manual says `{needed or 'none'}`", refused == wanted)

    def check_route(self, method, path):
        expect_that(f"{method} {path} is not in docs/reference/rest.md", (method, plain(path)) in self.manual.paths)
        asked = path.replace("{*scope}", "shared/rules").replace("{filename}", "x").replace("{file}", "view.js")
        asked = re.sub(r"\{(subtaskindex|attempt|checkpointid)\}", "0", asked)
        asked = re.sub(r"\{\w+\}", NO_JOB, asked)
        for name in self.cluster.rest:
            statuses = [self.cluster.send(name, method, asked, user)[0] for user in EVERYBODY]
            expect_that(f"{method} {path} at {name} answers nobody {statuses[0]}", statuses[0] != 403)
            self.check(f"{method} {path} at {name}", self.manual.role(method, path), [status in (401, 403) for status in statuses])

    def check_command(self, command, job_managers):
        if command not in self.manual.commands or command not in ARGUMENTS:
            return expect_that(f"`{command}` is not in docs/reference/rest.md, or has no arguments in this test", False)
        for name in job_managers:
            refused = []
            for user in EVERYBODY[:1] if command in LONG else EVERYBODY:
                done = self.cluster.command(name, user, *command.split(), *ARGUMENTS[command])
                said = done.stdout + done.stderr
                refused.append(bool(REFUSED.search(said)))
                is_understood = "Usage:" not in said and "panicked" not in said
                expect_that(f"{command} at {name} as {user}: {said}", is_understood and (not refused[-1] or done.returncode != 0))
            self.check(f"`{command}` at {name}", self.manual.commands[command], refused)

    def check_author(self):
        """Who has logged in is the author, whatever he says."""
        written = self.cluster.command("jm1", "administer", "config", "set", "shared/rules", '{"a": 2}', "--author", "eve")
        known = json.loads(self.cluster.command("jm0", "see", "config", "get", "shared/rules", "--json").stdout)
        expect_that(f"the author is {known['author']}: {written.stderr}", known["author"] == "administer" and "the authenticated user" in written.stderr)

    def check_strangers(self):
        """What a client says of forwarding counts for nothing: neither is it refused for that, nor is another address written down."""
        said = {"x-streamkeeper-forwarded-by": "jm0", "x-forwarded-for": "192.0.2.7:1 (forged)"}
        for proof in ({}, {"x-streamkeeper-proof": "00" * 32}):
            for name in self.cluster.rest:
                status, text = self.cluster.send(name, "PUT", "/v1/streamkeeper/config/shared/rules", "see", headers={**said, **proof})
                # Who forges a proof as well may be taken for a JobManager that knows no key: then nobody forwards for him.
                expect_that(f"a forged header gets {status} {text} at {name}", status == 403)
        status, text = self.cluster.send("jm1", "GET", "/jobs/overview", "see", headers=said)
        expect_that(f"a forged header gets {status} {text} at a standby", status == 200)
        self.cluster.send("jm1", "PUT", "/v1/streamkeeper/config/shared/rules", "administer", headers=said)
        lines = []
        for path in glob.glob(f"{self.cluster.directory}/logs/files/*audit*"):
            with open(path) as file:
                lines += [json.loads(line) for line in file]
        expect_that("a forged address is in an audit log", lines and not any("192.0.2.7" in str(line) for line in lines))
        forwarded = [line for line in lines if line.get("forwarded_for", "").startswith("127.0.0.1:")]
        expect_that("the leader does not know the clients of a standby", forwarded)


@pytest.fixture(scope="module")
def cluster(binary, module_directory):
    cluster = PostgresCluster(binary, f"{module_directory}/cluster", task_managers=1, slots=8, more=["ann", "bob"])
    try:
        cluster.start_all()
        yield cluster
    finally:
        cluster.stop_all()


def test_roles_match_the_manual(binary, cluster, parameters):
    # The standby forwards commands to the leader. Routes are always checked at both.
    job_managers = parameters(job_managers=("jm1", "jm0,jm1")).job_managers.split(",")
    begun = cluster.command("jm0", "operate", "run", "-e", SCRIPT, "--detached", "--job-id", A_JOB)
    if begun.returncode != 0:
        fail(f"run: {begun.stderr}")
    cluster.until("a job", lambda: '"RUNNING"' in cluster.send("jm0", "GET", f"/jobs/{A_JOB}/status", "see")[1])
    granted = cluster.command("jm0", "operate", "sql", "-e", "CREATE TABLE granted (n INT); GRANT SELECT ON granted TO `read`")
    expect_that(f"GRANT: {granted.stderr}", granted.returncode == 0)
    rights, tried = Rights(cluster), [routes(), list(commands(binary))]
    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        for done in [*(pool.submit(rights.check_route, *route) for route in tried[0]),
                     *(pool.submit(rights.check_command, command, job_managers) for command in tried[1])]:
            done.result()
    for command in set(rights.manual.commands) - set(tried[1]):
        expect_that(f"the manual has a command `{command}` that talks to no cluster", False)
    rights.check_author()
    rights.check_strangers()


def test_roles_of_sql_statements(cluster):
    pytest.importorskip("psycopg")
    roles = SqlRoles(cluster)
    roles.check_port()
    roles.check_port_with_one_grant()
    roles.check_gateway()
    roles.check_result_owners()
    roles.check_demotion()
    roles.check_audited_objects()
    roles.check_secret_parameters()
