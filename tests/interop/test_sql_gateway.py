"""Our SQL Gateway on a secured cluster, used by Flink's SQL client, its JDBC driver, dbt and our own CLI.

Direct requests cover the rest of the protocol and its limits. One test kills the leader in the middle of a result.
"""

import base64
import glob
import http.client
import json
import os
import re
import subprocess
import time

import pytest

from harness.checks import expect, fail
from harness.clusters.secured_cluster import PASSWORD, SecuredCluster
from harness.paths import FOREIGN, PROGRAMS

FLINK, DBT = f"{FOREIGN}/flink", f"{FOREIGN}/dbt-venv"
SMALL_JVM = ["-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
# It neither leads nor is asked by the clients.
STRICT = "jm2"


def has(*patterns):
    return re.compile(".*".join(patterns), re.DOTALL)


def login(user):
    return "Basic " + base64.b64encode(f"{user}:{PASSWORD}".encode()).decode()


def numbers(name, end, rate=None):
    pace = f"'rows-per-second' = '{rate or 100_000_000}'"
    return (f"CREATE TEMPORARY TABLE {name} (n BIGINT) WITH ('connector' = 'datagen', {pace}, 'fields.n.kind' = 'sequence', "
            f"'fields.n.start' = '1', 'fields.n.end' = '{end}')")


class Host(SecuredCluster):
    """`jm0` leads, and clients ask `jm1`."""

    def keys_of(self, name):
        strict = ["sql-gateway.session.max-num=2", "sql-gateway.session.idle-timeout=10 s"] if name == STRICT else []
        keys = [f"execution.checkpointing.savepoint-dir={self.directory}/savepoints", *strict]
        return super().keys_of(name) + [part for key in keys for part in ("--set", key)]

    def request(self, method, path, body=None, user="operate", name="jm1"):
        connection = http.client.HTTPConnection("127.0.0.1", self.rest[name], timeout=120)
        try:
            connection.request(method, path, body and json.dumps(body), {"authorization": login(user)} if user else {})
            answer = connection.getresponse()
            return answer.status, json.load(answer)
        finally:
            connection.close()

    def state(self, job):
        return self.request("GET", f"/jobs/{job}/status")[1].get("status")

    def becomes(self, what, job, state):
        self.until(f"{what}: its job is {state}", lambda: self.state(job) == state)

    def memory(self, name="jm1"):
        """The most that a process has had, in MiB."""
        with open(f"/proc/{self.running[name].pid}/status") as status:
            return int(re.search(r"VmHWM:\s+(\d+)", status.read()).group(1)) >> 10


class Session:
    def __init__(self, host, name="jm1", properties=None):
        self.host, self.name = host, name
        status, opened = host.request("POST", "/v4/sessions", {"properties": properties}, name=name)
        self.path = f"/v4/sessions/{opened['sessionHandle']}" if status == 200 else fail(f"no session: {opened}")

    def ask(self, method, path="", body=None, user="operate"):
        return self.host.request(method, path if path.startswith("/v4") else self.path + path, body, user, self.name)

    def begin(self, statement, **settings):
        """The path of its operation."""
        return "/operations/" + self.ask("POST", "/statements", {"statement": statement, "executionConfig": settings})[1]["operationHandle"]

    def pages(self, operation, form="JSON"):
        """Each that is ready; the last may be an error."""
        path = f"{operation}/result/0?rowFormat={form}"
        while path:
            page = self.ask("GET", path)[1]
            if page.get("resultType") != "NOT_READY":
                yield page
            path = page.get("nextResultUri")

    def rows(self, statement, form="JSON", **settings):
        """The values of all rows, or the error."""
        pages = list(self.pages(self.begin(statement, **settings), form))
        return pages[-1]["errors"][0] if "errors" in pages[-1] else [row["fields"] for page in pages for row in page["results"]["data"]]

    def under_way(self, statement, **settings):
        """A query that has given rows: its operation, the pages that follow, and its job."""
        operation = self.begin(statement, **settings)
        pages = self.pages(operation)
        return operation, pages, next(page for page in pages if page["results"]["data"])["jobID"]


@pytest.fixture(scope="module")
def host(binary, module_directory):
    host = Host(binary, module_directory, job_managers=3, task_managers=1, slots=8)
    subprocess.run([binary, "user", "add", "dbt", "--role", "operate", "--file", host.users], input="secret-of-dbt\n", text=True, check=True,
                   capture_output=True, timeout=60)
    try:
        host.start_all()
        yield host
    finally:
        host.stop_all()


def test_statements(host):
    session = Session(host, properties={"table.local-time-zone": "Asia/Tokyo", "rest.port": "1"})
    expect("versions", host.request("GET", "/v1/api_versions", user="see")[1], {"versions": ["V1", "V2", "V3", "V4"]})
    expect("nobody, and who may only look", [host.request("POST", "/v2/sessions", user=user)[0] for user in (None, "see")], [401, 403])
    expect("another's session", session.ask("GET", user="administer")[0], 404)
    expect("at any JobManager", host.request("GET", session.path, name="jm0"), session.ask("GET"))
    expect("its settings", session.ask("GET")[1]["properties"]["rest.port"], str(host.rest["jm1"]))
    values = "SELECT ARRAY[TO_TIMESTAMP_LTZ(0, 3)], ROW(1, 'a'), INTERVAL '1' DAY, TIME '10:00:01', CAST(NULL AS INT)"
    expect("values", session.rows(values), [[["1970-01-01T09:00:00Z"], {"EXPR$0": 1, "EXPR$1": "a"}, 86400000, "10:00:01", None]])
    expect("texts", session.rows(values, "PLAIN_TEXT"), [["[1970-01-01 09:00:00.000]", "(1, a)", "+1 00:00:00.000", "10:00:01", None]])
    expect("no form in JSON", session.rows("SELECT MAP[1, 2]"), has("Could not map response to JSON", "PLAIN_TEXT"))
    expect("a wrong name", session.rows("SELECT\n  nothing"), has("At line 2, column 3: ", "nothing"))
    expect("a query that fails", session.rows("SELECT 1 / n FROM (VALUES (0)) AS t (n)"), has("The query failed", "zero"))
    expect("two statements", session.rows("SELECT 1; SELECT 2"), has("one statement"))
    expect("no body of this kind", session.ask("POST", "/statements", {"sql": "SELECT 1"})[0], 400)
    expect("a query is no configuration", session.ask("POST", "/configure-session", {"statement": "SELECT 1"})[0], 400)
    made = "CREATE TABLE shared_one (n INT NOT NULL) WITH ('connector' = 'blackhole')"
    expect("configured", session.ask("POST", "/configure-session", {"statement": made}), (200, {}))
    session.rows(numbers("own_one", 3))
    other = Session(host, "jm0")
    host.until("the table is known to the leader", lambda: ["shared_one"] in other.rows("SHOW TABLES"))
    expect("only the cluster's tables are shared", ["own_one"] in other.rows("SHOW TABLES"), False)
    expect("described", other.rows("DESCRIBE shared_one"), [["n", "INT", False, None, None, None]])
    expect("completed", session.ask("GET", "/complete-statement", {"statement": "SELECT 'é' FROM own", "position": 19})[1], {"candidates": ["own_one"]})
    kinds = [row["kind"] for page in session.pages(session.begin("SELECT n FROM own_one WHERE n = 1 EXCEPT SELECT 2")) for row in page["results"]["data"]]
    expect("kinds", kinds, ["INSERT"])
    waits = {"table.dml-sync": "true"}
    expect("an awaited job", host.state(session.rows("INSERT INTO shared_one VALUES (1)", **waits)[0][0]), "FINISHED")
    expect("one that fails", session.rows("INSERT INTO shared_one SELECT CAST(1 / (n - 1) AS INT) FROM own_one", **waits), has("failed", "zero"))


def test_result_paging_and_cancellation(host):
    session = Session(host, "jm0")
    session.rows(numbers("many", 50_000))
    operation, found = session.begin("SELECT n FROM many"), []
    for token, page in enumerate(session.pages(operation)):
        found += [row["fields"][0] for row in page["results"]["data"]]
        if session.ask("GET", f"{operation}/result/{token}")[1] != page:
            fail(f"page {token} is another one the second time")
    expect("each row once, though each page was fetched twice", found == list(range(1, 50_001)), True)
    expect("a page that is over", session.ask("GET", f"{operation}/result/0"), has("400", "Invalid page token 0"))
    host.becomes("a query that was read", page["jobID"], "FINISHED")
    session.rows(numbers("endless", 10**12, 200))
    limited = list(session.pages(session.begin("SELECT n FROM endless LIMIT 3")))
    expect("a limit", sum(len(page["results"]["data"]) for page in limited), 3)
    host.until("a query with a limit ends", lambda: host.state(limited[-1]["jobID"]) in ("CANCELED", "FINISHED"))
    operation, rest, job = session.under_way("SELECT n FROM endless")
    expect("cancelled", session.ask("POST", f"{operation}/cancel")[1], {"status": "CANCELED"})
    expect("its rows end with an error", next(rest), has("was cancelled"))
    host.becomes("cancel", job, "CANCELED")
    operation, _, job = session.under_way("SELECT n FROM endless")
    session.ask("DELETE", f"{operation}/close")
    expect("closed", session.ask("GET", f"{operation}/status")[0], 404)
    host.becomes("close", job, "CANCELED")
    _, rest, job = session.under_way("SELECT n FROM endless", **{"client.heartbeat.timeout": "5 s"})
    host.becomes("a reader that does not go on", job, "CANCELED")
    expect("he is told", list(rest)[-1], has("errors", "client.heartbeat.timeout"))
    _, _, job = session.under_way("SELECT n FROM endless")
    expect("the session's end", (session.ask("DELETE")[1], session.ask("POST", "/heartbeat")[0]), ({"status": "CLOSED"}, 404))
    host.becomes("with it", job, "CANCELED")


def test_session_limits(host):
    session = Session(host)
    first = session.begin("SHOW CATALOGS")
    for _ in range(64):
        last = session.begin("SHOW CATALOGS")
    expect("old operations make room", [session.ask("GET", f"{operation}/status")[0] for operation in (first, last)], [404, 200])
    idle, beating = Session(host, STRICT), Session(host, STRICT)
    expect("a session too many", host.request("POST", "/v1/sessions", name=STRICT), has("429", "sql-gateway.session.max-num"))
    job = idle.ask("GET", idle.begin("SELECT 1") + "/result/0")[1]["jobID"]

    def is_missed():
        time.sleep(0.2)
        return beating.ask("POST", "/heartbeat")[0] != 200 or host.state(job) == "CANCELED"
    host.until("the query of an idle session ends", is_missed)
    expect("heartbeats keep a session", (idle.ask("GET")[0], beating.ask("GET")[0]), (404, 200))


def test_run_and_compare(host):
    def command(user, *words):
        environment = {**os.environ, "STREAMKEEPER_CONF": "/dev/null", "STREAMKEEPER_LOGIN": f"{user}:{PASSWORD}" if user else ""}
        done = subprocess.run([host.binary, *words, "--target", f"http://127.0.0.1:{host.rest['jm1']}"], capture_output=True, text=True, check=False,
                              timeout=120, env=environment, cwd=host.directory)
        return f"{done.stdout}{done.stderr}exit {done.returncode}"
    script = f"""{numbers("g", 100)}; SET 'table.local-time-zone' = 'America/New_York';
        SELECT MOD(n, 3) AS k, COUNT(*) AS c, SUM(CAST(n AS DECIMAL(9, 2))) AS s FROM g GROUP BY MOD(n, 3);
        SELECT TO_TIMESTAMP_LTZ(n, 0) AS t, MAP[n, 1] AS m FROM g;"""
    expect("compare", command("operate", "compare", "-e", script), has("equal", "equal", "exit 0"))
    written = f"""{numbers("g", 3)}; CREATE TEMPORARY TABLE o (n BIGINT) WITH ('connector' = 'filesystem', 'path' = 'by-run', 'format' = 'csv');
        INSERT INTO o SELECT n FROM g"""
    expect("run", command("operate", "run", "-e", written), has("Job has been submitted", "exit 0"))
    expect("what it has written", lines(f"{host.directory}/by-run"), ["1", "2", "3"])
    expect("run without a login", command(None, "run", "-e", "SELECT 1"), has("STREAMKEEPER_LOGIN", "exit 1"))
    expect("run with too low a role", command("see", "run", "-e", "SELECT 1"), has("requires `operate`", "exit 1"))


def lines(directory):
    found = []
    for path in glob.glob(f"{directory}/part-*"):
        with open(path) as file:
            found += file.read().split()
    return sorted(found)


@pytest.mark.nightly
@pytest.mark.needs("flink-gateway")
@pytest.mark.usefixtures("java17")
def test_flink_sql_client(host):
    """Its script is the one of Flink's distribution, which finds the gateway's jar by the class path."""
    script = f"""SET 'sql-client.execution.result-mode' = 'tableau';
{numbers("g", 3)};
CREATE TABLE by_client (n BIGINT) WITH ('connector' = 'filesystem', 'path' = '{host.directory}/by-client', 'format' = 'csv');
DESCRIBE by_client;
SET 'table.dml-sync' = 'true';
EXECUTE STATEMENT SET BEGIN
INSERT INTO by_client SELECT n FROM g;
INSERT INTO by_client SELECT n + 10 FROM g;
END;
SELECT 'streaming' AS mode, n FROM g;
SET 'execution.runtime-mode' = 'batch';
SELECT SUM(n) AS total FROM by_client;
SHOW JOBS;
SELECT nothing FROM g;
"""
    with open(f"{host.directory}/client.sql", "w") as file:
        file.write(script)
    environment = {**os.environ, "FLINK_REST_CLIENT_HEADERS": f"Authorization:{login('operate')}", "JVM_ARGS": " ".join(SMALL_JVM), "HOME": host.directory,
                   "FLINK_LOG_DIR": f"{host.directory}/logs", "HADOOP_CLASSPATH": f"{FLINK}/gateway/flink-sql-gateway-2.3.0.jar"}
    command = ["bash", f"{FLINK}/pyflink/bin/sql-client.sh", "gateway", "--endpoint", f"127.0.0.1:{host.rest['jm1']}", "-f", f"{host.directory}/client.sql",
               "-hist", f"{host.directory}/history"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=300, env=environment, stdin=subprocess.DEVNULL)
    expect("Flink's SQL client", done.stdout + done.stderr, has(
        r"n \| BIGINT \| TRUE", "Complete execution", r"\+I \| +streaming \| +3 \|", "total of 3 rows", r"\| +42 \|", r"by_client \| +FINISHED",
        "ERROR", "At line 1, column 8: Column 'nothing'"))


@pytest.mark.nightly
@pytest.mark.needs("dbt")
def test_dbt(host):
    """A source, a view, a job that is replaced and goes on from its savepoint, and a test."""
    project = f"{host.directory}/dbt"
    files = {
        ".netrc": "machine 127.0.0.1 login dbt password secret-of-dbt",
        ".dbt/profiles.yml": json.dumps({"config": {"send_anonymous_usage_stats": False}, "p": {"target": "t", "outputs": {"t": {
            "type": "flink", "host": "127.0.0.1", "port": host.rest["jm1"], "session_name": "dbt", "database": "default_catalog",
            "schema": "default_database"}}}}),
        "dbt_project.yml": json.dumps({"name": "p", "version": "1.0.0", "config-version": 2, "profile": "p"}),
        "models/sources.yml": json.dumps({"version": 2, "sources": [{"name": "s", "tables": [{
            "name": "ticks", "columns": [{"name": "n", "data_type": "BIGINT"}], "config": {"type": "streaming", "connector_properties": {
                "connector": "datagen", "rows-per-second": "20", "fields.n.kind": "sequence", "fields.n.start": "1", "fields.n.end": "1000000"}}}]}]}),
        "models/even.sql": "{{ config(materialized='view') }} select n from {{ source('s', 'ticks') }} where mod(n, 2) = 0",
        "models/kept.sql": "{{ config(materialized='table', type='streaming', upgrade_mode='savepoint', "
                           "execution_config={'pipeline.name': 'kept', 'execution.checkpointing.interval': '500 ms'}, "
                           f"connector_properties={{'connector': 'filesystem', 'path': '{project}/kept', 'format': 'csv'}}) }}}} "
                           "select n from {{ ref('even') }}",
        "tests/none_is_odd.sql": "select /** mode('batch') */ n from {{ ref('kept') }} where mod(n, 2) = 1",
    }
    for name, text in files.items():
        os.makedirs(os.path.dirname(f"{project}/{name}"), exist_ok=True)
        with open(f"{project}/{name}", "w") as file:
            file.write(text)

    def run(command, count):
        done = subprocess.run([f"{DBT}/bin/dbt", "--no-use-colors", command], capture_output=True, text=True, check=False, timeout=300, cwd=project,
                              env={**os.environ, "HOME": project, "DO_NOT_TRACK": "1"})
        expect(f"dbt {command}", done.stdout + done.stderr, has(f"PASS={count} WARN=0 ERROR=0"))
    run("run", 2)
    host.until("dbt's job writes", lambda: lines(f"{project}/kept"))
    run("run", 2)
    session = Session(host)
    jobs = [job for job in session.rows("SHOW JOBS") if job[1] == "kept"]
    expect("the first job has finished", (len(jobs), jobs[0][2]), (2, "FINISHED"))
    before = len(lines(f"{project}/kept"))
    host.until("the second goes on", lambda: len(lines(f"{project}/kept")) > before)
    expect("it is stopped", session.rows(f"STOP JOB '{jobs[1][0]}' WITH SAVEPOINT"), has("/savepoints/savepoint-"))
    written = sorted(map(int, lines(f"{project}/kept")))
    expect("each row once", written, list(range(2, 2 * len(written) + 1, 2)))
    run("test", 1)


@pytest.mark.needs("flink-jdbc")
def test_jdbc_driver_during_failover(host):
    """A session at a standby goes on, in the middle of a result. One at the leader is gone, and is said to be."""
    session, at_leader = Session(host), Session(host, "jm0")
    session.rows(numbers("slowly", 3_000, 500))
    at_leader.rows("CREATE VIEW outlasts AS SELECT 1 AS n")
    program = subprocess.Popen(
        ["java", *SMALL_JVM, "-Dfile.encoding=UTF-8", "-cp", f"{FLINK}/jdbc/*", f"{PROGRAMS}/GatewayByJdbc.java",
         f"jdbc:flink://127.0.0.1:{host.rest['jm1']}/default_catalog/default_database"],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        env={**os.environ, "FLINK_REST_CLIENT_HEADERS": f"Authorization:{login('operate')}"})
    try:
        said = ""
        while not said.endswith("in the middle\n"):
            said += program.stdout.readline() or fail(f"the JDBC driver: {said}")
        pages = session.pages(session.begin("SELECT n FROM slowly"))
        found = next(page for page in pages if page["results"]["data"])["results"]["data"]
        host.kill("jm0")
        expect("the JDBC driver", said + program.communicate("\n", timeout=120)[0], has(
            "default_catalog default_database default_database",
            re.escape("1 true 100.50 2020-02-29 2020-01-01 00:00:00.1 1970-01-01 01:00:00.0 null 2 {k=1.5} true DECIMAL"), "false",
            "Column 'nothing'", "4000 rows in order, and then 1"))
    finally:
        program.kill()
    for page in pages:
        found += page["results"]["data"] if "results" in page else fail(f"a read while the leader died: {page}")
    expect("each row once under two leaders", [row["fields"][0] for row in found] == list(range(1, 3_001)), True)
    expect("at another JobManager", host.request("POST", f"{at_leader.path}/heartbeat"), has("(404|503)", "open a new one"))
    host.start("jm0")
    host.until("the JobManager is back", lambda: host.answers("jm0"))
    host.until("the session is known to be gone", lambda: at_leader.ask("POST", "/heartbeat")[0] == 404)
    expect("its tables are there", ["outlasts"] in Session(host, "jm0").rows("SHOW TABLES"), True)
    _, rest, _ = session.under_way("SELECT n FROM slowly")
    host.kill("tm0")
    expect("a query whose TaskManager dies", list(rest)[-1], has("errors", "The query failed", "tm0"))
    host.start("tm0")
    expect("the session goes on", session.rows("SELECT n FROM slowly LIMIT 1"), [[1]])


@pytest.mark.nightly
def test_many_sessions_and_rows(host):
    before, sessions = host.memory(), []
    while (opened := host.request("POST", "/v4/sessions"))[0] == 200:
        sessions.append(opened[1]["sessionHandle"])
    print(f"{len(sessions)} more sessions, then {opened[0]}: the JobManager has had {before} MiB, and now {host.memory()}")
    host.request("DELETE", f"/v4/sessions/{sessions[0]}")
    session = Session(host)
    session.rows(numbers("many", 10_000_000))
    began, rows = time.monotonic(), 0
    for page in session.pages(session.begin("SELECT n, CAST(n AS STRING) FROM many")):
        rows += len(page["results"]["data"])
    expect("many rows", rows, 10_000_000)
    print(f"{rows} rows in {time.monotonic() - began:.0f} s: {host.memory()} MiB at most, the TaskManager {host.memory('tm0')}")
