"""Every interface runs a script's statements in order, ends it at an error or a cancellation, and executes no statement twice."""

import base64
import copy
import http.client
import http.server
import itertools
import json
import os
import random
import re
import signal
import subprocess
import threading
import urllib.error
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.postgres_cluster import PostgresCluster
from harness.clusters.secured_cluster import PASSWORD
from harness.peers.postgres_drivers import connect

pytest.importorskip("psycopg")

SCRIPTS = "/v1/streamkeeper/scripts"
NUMBERS = itertools.count()

# In these statements, `@` stands for a prefix that is unique to one run.
SETUP = [
    "SET 'execution.runtime-mode' = 'batch'",
    "SET 'restart-strategy.type' = 'none'",
    "CREATE TEMPORARY TABLE files (n INT) WITH ('connector' = 'filesystem', 'path' = 'DIRECTORY/@files', 'format' = 'csv')",
    "CREATE TEMPORARY TABLE hole (n INT) WITH ('connector' = 'blackhole')",
    "CREATE TEMPORARY TABLE zero (n INT) WITH ('connector' = 'datagen', 'number-of-rows' = '1', 'fields.n.min' = '0', 'fields.n.max' = '0')",
    "CREATE TEMPORARY TABLE slow (n INT) WITH ('connector' = 'datagen', 'number-of-rows' = '100000', 'rows-per-second' = '1')",
]
# It prints `current database name`, after which the script is cancelled.
MARKER = "SHOW CURRENT DATABASE"
FAILURES = {
    "invalid": "CREATE VIEW @invalid AS SELECT * FROM nowhere",
    "failed write": "CREATE TABLE @failed AS SELECT 1 / n AS n FROM zero",
    "failed job": "INSERT INTO hole SELECT 1 / n FROM zero",
}
CANCELLATIONS = {
    "cancelled write": "CREATE TABLE @cancelled AS SELECT n FROM slow",
    "cancelled job": "INSERT INTO hole SELECT n FROM slow",
}
# These must not run.
REST = ["CREATE VIEW @never AS SELECT 1 AS n", "INSERT INTO files VALUES (-1)"]


@pytest.fixture(scope="module")
def host(binary, module_directory):
    keys = [f"security.rest.audit-log={module_directory}/audit.log"]
    cluster = PostgresCluster(binary, f"{module_directory}/cluster", keys=keys, task_managers=1, slots=24)
    try:
        cluster.start_all()
        yield cluster
    finally:
        cluster.stop_all()


def rest(host, method, path, body=None, user="operate"):
    request = urllib.request.Request(f"http://127.0.0.1:{host.rest['jm1']}{path}", body and json.dumps(body).encode(), method=method)
    request.add_header("authorization", "Basic " + base64.b64encode(f"{user}:{PASSWORD}".encode()).decode())
    with urllib.request.urlopen(request, timeout=60) as response:
        return json.load(response)


def query(host, statement):
    with connect(host.url("jm0")) as connection:
        return connection.execute(statement).fetchall()


def numbers_of(host, table):
    return sorted(n for (n,) in query(host, f"SELECT n FROM {table}"))


def generate(rng, length):
    """Random statements, of which each depends on its predecessors, and the expected state before each and after the last."""
    state = {"tables": {"t": [1, 2, 3]}, "definitions": [], "files": []}
    statements = ["CREATE TABLE @t AS SELECT * FROM (VALUES (1), (2), (3)) AS v (n)"]
    states = [{"tables": {}, "definitions": [], "files": []}, copy.deepcopy(state)]
    for step in range(1, length):
        tables = state["tables"]
        name = rng.choice(sorted(tables))
        kinds = ["export", "insert", "update", "delete", "define", "rename"]
        kinds += ["copy"] * 2 if len(tables) < 2 else ["drop"] * 4
        kinds += ["import"] * 3 if state["files"] else ["export"] * 3
        match rng.choice(kinds):
            case "export":
                statements.append(f"INSERT INTO files SELECT n FROM @{name}")
                state["files"] += tables[name]
            case "import":
                statements.append(f"INSERT INTO @{name} SELECT n + 100 FROM files")
                tables[name] += [n + 100 for n in state["files"]]
            case "insert":
                statements.append(f"INSERT INTO @{name} VALUES ({step})")
                tables[name].append(step)
            case "update":
                statements.append(f"UPDATE @{name} SET n = n * 3")
                tables[name] = [n * 3 for n in tables[name]]
            case "delete":
                statements.append(f"DELETE FROM @{name} WHERE MOD(n, 2) = 0")
                tables[name] = [n for n in tables[name] if n % 2]
            case "define":
                statements.append(f"CREATE VIEW @v{step} AS SELECT {step} AS n")
                state["definitions"].append(f"v{step}")
            case "rename":
                statements.append(f"ALTER TABLE @{name} RENAME TO @t{step}")
                tables[f"t{step}"] = tables.pop(name)
            case "copy":
                statements.append(f"CREATE TABLE @t{step} AS SELECT * FROM @{name}")
                tables[f"t{step}"] = list(tables[name])
            case "drop":
                statements.append(f"DROP TABLE @{name}")
                del tables[name]
        states.append(copy.deepcopy(state))
    return statements, states


def run_command(host, words, statements, cancels):
    environment = {**os.environ, "STREAMKEEPER_CONF": "/dev/null", "STREAMKEEPER_LOGIN": f"operate:{PASSWORD}"}
    with subprocess.Popen([host.binary, *words, "-e", ";\n".join(statements)], env=environment, cwd=host.directory, text=True,
                          stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        # SIGINT would be ignored if the tests run in a shell's background.
        cancellation = threading.Timer(0.5, process.send_signal, [signal.SIGTERM])
        timeout = threading.Timer(120, process.kill)
        timeout.start()
        output = ""
        for line in process.stdout:
            output += line
            if cancels and "current database name" in line:
                cancellation.start()
        timeout.cancel()
    assert process.returncode != -signal.SIGKILL, output
    return output if process.returncode else None


def run_in_gateway(host, statements, cancels):
    """Submits each statement twice, as a client does whose connection was lost."""
    session = "/v1/sessions/" + rest(host, "POST", "/v1/sessions", {"properties": {"table.dml-sync": "true"}})["sessionHandle"]
    for previous, statement in itertools.pairwise([None, *statements]):
        body = {"statement": statement, "operationHandle": str(uuid.uuid4())}
        for _ in range(2):
            assert rest(host, "POST", f"{session}/statements", body)["operationHandle"] == body["operationHandle"]
        operation = f"{session}/operations/{body['operationHandle']}"
        if cancels and previous == MARKER:
            rest(host, "POST", f"{operation}/cancel")
        try:
            until("the statement's result", lambda operation=operation: rest(host, "GET", f"{operation}/result/0").get("results"))
        except urllib.error.HTTPError as error:
            return error.read().decode()
    return None


def events_of(host, script, cancels=False, **options):
    """Runs a script as the web UI does, but sends each request twice."""
    path = f"{SCRIPTS}/" + rest(host, "POST", SCRIPTS, {"script": script, **options})["scriptid"]
    events = []
    while True:
        rest(host, "PUT", path)
        first, response = (rest(host, "GET", f"{path}?from={len(events)}") for _ in range(2))
        assert response["events"][:len(first["events"])] == first["events"]
        if cancels and any(event["what"] == "table" for event in events):
            rest(host, "DELETE", path)
        events += response["events"]
        if response["ended"]:
            return events


def run_as_page(host, statements, cancels):
    return events_of(host, ";\n".join(statements), cancels)[-1].get("message")


def address(host):
    return f"127.0.0.1:{host.rest['jm0']}"


# Each runs statements, and returns the error, if any.
INTERFACES = {
    "sql": lambda host, *script: run_command(host, ["sql"], *script),
    "sql -m": lambda host, *script: run_command(host, ["sql", "-m", address(host)], *script),
    "run": lambda host, *script: run_command(host, ["run", "-m", address(host)], *script),
    "gateway": run_in_gateway,
    "page": run_as_page,
}


def check_interface(host, interface, statements, ending, expected):
    prefix = f"run{next(NUMBERS)}_"
    cancels = ending in CANCELLATIONS
    last = [MARKER, CANCELLATIONS[ending]] if cancels else [FAILURES[ending]]
    script = [text.replace("@", prefix).replace("DIRECTORY", host.directory) for text in [*SETUP, *statements, *last, *REST]]
    error = INTERFACES[interface](host, script, cancels)

    context = f"{interface}, {ending}: {script[len(SETUP):]}\n{error}"
    cause = {"invalid": "nowhere", "failed write": "division", "failed job": "division"}.get(ending, "")
    assert error is not None and cause in error.lower(), context
    files = Path(f"{host.directory}/{prefix}files").glob("part-*")
    assert sorted(int(line) for path in files for line in path.read_text().split()) == sorted(expected["files"]), context
    # A local run's tables end with its process.
    if interface == "sql":
        return

    names = [one["object"] for one in rest(host, "GET", "/v1/streamkeeper/catalog")["objects"] if one["object"].startswith(prefix)]
    assert sorted(names) == sorted(prefix + name for name in [*expected["tables"], *expected["definitions"]]), context
    for name, rows in expected["tables"].items():
        assert numbers_of(host, prefix + name) == sorted(rows), context
        with connect(host.url("jm0")) as connection:
            connection.execute(f"DROP TABLE {prefix}{name}")


def running_inserts(host):
    jobs = rest(host, "GET", "/jobs/overview")["jobs"]
    return [job for job in jobs if job["name"].startswith("insert-into") and job["state"] not in ("FINISHED", "FAILED", "CANCELED")]


def check_all_interfaces(host, statements, ending, expected):
    with ThreadPoolExecutor(len(INTERFACES)) as pool:
        for checked in [pool.submit(check_interface, host, name, statements, ending, expected) for name in INTERFACES]:
            checked.result()
    until("no job of the scripts runs", lambda: not running_inserts(host))


@pytest.mark.parametrize("ending", ["failed job", "cancelled write"])
def test_ended_script_leaves_the_same_state_through_every_interface(host, parameters, ending):
    statements, states = generate(random.Random(f"{parameters().seed} {ending}"), 5)
    check_all_interfaces(host, statements, ending, states[-1])


@pytest.mark.nightly
@pytest.mark.parametrize("ending", [*FAILURES, *CANCELLATIONS])
def test_script_can_end_at_each_statement(host, parameters, ending):
    args = parameters(scripts=(1, 4), length=(6, 10))
    for number in range(args.scripts):
        statements, states = generate(random.Random(f"{args.seed} {ending} {number}"), args.length)
        for count, expected in enumerate(states):
            check_all_interfaces(host, statements[:count], ending, expected)


def test_table_is_not_dropped_before_its_jobs_have_read_it(host):
    sink = f"CREATE TEMPORARY TABLE copies (n INT) WITH ('connector' = 'filesystem', 'path' = '{host.directory}/copies', 'format' = 'csv')"
    mirror = "CREATE TEMPORARY TABLE copies (n INT) WITH ('connector' = 'blackhole')"
    copy_and_drop = ["INSERT INTO copies SELECT n FROM original", "DROP TABLE original"]
    run = ["run", "--detached", "-m", address(host)]

    error = run_command(host, run, ["CREATE TABLE original AS SELECT 7 AS n", mirror, *copy_and_drop], False)
    assert "the unbounded job of line 3" in error and numbers_of(host, "original") == [7]
    [job] = until("the job", lambda: running_inserts(host))
    rest(host, "PATCH", f"/jobs/{job['jid']}")

    # The error's remedy. Even a detached script waits before the DROP.
    assert run_command(host, run, [SETUP[0], sink, *copy_and_drop], False) is None
    assert [path.read_text() for path in Path(f"{host.directory}/copies").glob("part-*")] == ["7\n"]


def test_syntax_error_rejects_the_whole_script(host):
    for interface in ["sql -m", "run", "page"]:
        assert INTERFACES[interface](host, ["CREATE VIEW unparsed AS SELECT 1", "DROP"], False)
    assert "unparsed" not in json.dumps(rest(host, "GET", "/v1/streamkeeper/catalog"))


def test_write_runs_once_although_each_first_response_is_lost(host):
    seen = set()

    class LossyProxy(http.server.BaseHTTPRequestHandler):
        def forward(self):
            body = self.rfile.read(int(self.headers.get("content-length", 0)))
            upstream = http.client.HTTPConnection("127.0.0.1", host.rest["jm0"], timeout=60)
            upstream.request(self.command, self.path, body, {**self.headers, "Host": address(host)})
            response = upstream.getresponse()
            content = response.read()
            upstream.close()
            if "/writes" in self.path and self.command not in seen:
                return seen.add(self.command)
            self.send_response(response.status)
            self.send_header("content-length", str(len(content)))
            self.end_headers()
            return self.wfile.write(content)

        do_GET = do_POST = do_PUT = forward

    assert run_as_page(host, ["CREATE TABLE once (n INT)"], False) is None
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), LossyProxy) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        error = run_command(host, ["run", "-m", f"127.0.0.1:{proxy.server_port}"], ["INSERT INTO once VALUES (1)"], False)
        proxy.shutdown()
    assert (error, numbers_of(host, "once")) == (None, [1]) and seen >= {"POST", "PUT"}

    # A write that is cancelled before its start changes nothing.
    [step] = rest(host, "POST", "/v1/streamkeeper/sql", {"script": "INSERT INTO once VALUES (2)"})["steps"]
    path = "/v1/streamkeeper/writes/" + rest(host, "POST", "/v1/streamkeeper/writes", {"spec": step["spec"], "deferred": True})["writeid"]
    with pytest.raises(urllib.error.HTTPError, match="400"):
        until("the write ends", lambda: rest(host, "DELETE", path)["result"])
    assert numbers_of(host, "once") == [1]


def test_script_continues_after_a_limited_query_but_not_after_a_cancelled_one(host):
    endless = "CREATE TEMPORARY TABLE endless (n INT) WITH ('connector' = 'datagen')"
    script = f"{endless}; SELECT * FROM endless LIMIT 3; SELECT * FROM endless; {MARKER}; SELECT COUNT(*) FROM endless; CREATE VIEW skipped AS SELECT 1"
    events = events_of(host, script, cancels=True)
    limited = events[:[event["what"] for event in events].index("table")]
    assert [event["truncated_at"] for event in limited if event["what"] == "query-end"] == [None, 1000]
    assert sum(len(event["rows"]) for event in limited if event["what"] == "rows") == 1003
    assert "cancelled" in events[-1]["message"] and "skipped" not in json.dumps(rest(host, "GET", "/v1/streamkeeper/catalog"))


def test_script_is_private_and_audited(host, module_directory):
    path = f"{SCRIPTS}/" + rest(host, "POST", SCRIPTS, {"script": "CREATE VIEW audited AS SELECT 1 AS n"})["scriptid"]
    for method in ["GET", "PUT", "DELETE"]:
        with pytest.raises(urllib.error.HTTPError, match="403"):
            rest(host, method, path, user="administer")
    rest(host, "PUT", path)
    until("the script ends", lambda: rest(host, "GET", path)["ended"])
    lines = [json.loads(line) for line in Path(f"{module_directory}/audit.log").read_text().splitlines() if "audited" in line]
    assert [(line["user"], line["path"]) for line in lines] == [("operate", path)]


def test_lineage_and_redaction_follow_the_planner(host):
    script = """CREATE DATABASE lines; USE lines; CREATE TABLE a (token INT); CREATE TABLE b (token INT); CREATE TABLE c (token INT);
        CREATE VIEW joined AS WITH c AS (SELECT * FROM a) SELECT c.token FROM (c JOIN b ON c.token = b.token);
        USE default_database; SET 'table.sql-dialect' = 'postgres'; CREATE VIEW folded AS SELECT * FROM LINES.JOINED"""
    assert run_as_page(host, [script], False) is None
    lineage = rest(host, "GET", "/v1/streamkeeper/lineage?database=lines&name=joined")
    assert (lineage["inputs"], lineage["readers"]) == ([["lines", "a"], ["lines", "b"]], [["default_database", "folded"]])
    assert "*" * 6 not in lineage["definition"]
    assert rest(host, "GET", "/v1/streamkeeper/lineage?database=lines&name=a")["readers"] == [["lines", "joined"]]

    table = "CREATE TABLE t (n INT) WITH ('connector' = 'jdbc', 'pwd' = 'hunter2'); SELECT a.token = b.token"
    redacted = rest(host, "POST", "/v1/streamkeeper/redact", {"script": table})["script"]
    assert redacted == table.replace("hunter2", "******")
    assert "redacted secret" in run_as_page(host, [redacted], False)


def test_document_is_rejected_instead_of_rounded(host):
    path = "/v1/streamkeeper/config/digits"
    data = {"largest": 2**64 - 1, "half": 0.5, "text": f'\\" {2**70} \\'}
    rest(host, "PUT", path, {"data": data}, user="administer")
    for method, body in ("PUT", {"data": {"n": [2**70]}}), ("PATCH", {"set": {"n": -2**63 - 1}}):
        with pytest.raises(urllib.error.HTTPError, match="400"):
            rest(host, method, path, body, user="administer")
    assert json.loads(rest(host, "GET", path)["text"]) == data


def run_in_psql(host, statements, _):
    output = host.psql("-v", "ON_ERROR_STOP=1", *(f"-c{text}" for text in ["SET 'table.sql-dialect' = 'flink'", *statements]), url=host.url("jm0"))
    return output if "ERROR" in output else None


class Copy:
    """A script without a name, which copies a directory that has one row."""

    def __init__(self, host):
        self.host, self.name = host, f"copy{next(NUMBERS)}"
        host.add_file(self.name, "1", [{"n": 1}])
        self.tables = [
            "SET 'table.dml-sync' = 'false'",
            "SET 'execution.checkpointing.interval' = '100 ms'",
            f"""CREATE TEMPORARY TABLE numbers (n INT) WITH ('connector' = 'filesystem', 'path' = '{host.directory}/{self.name}', 'format' = 'json',
                  'source.monitor-interval' = '100 ms')""",
            f"""CREATE TEMPORARY TABLE {self.name} (n INT) WITH ('connector' = 'filesystem', 'path' = '{host.directory}/{self.name}-out',
                  'format' = 'csv', 'sink.rolling-policy.rollover-interval' = '100 ms')""",
        ]
        self.insert = f"INSERT INTO {self.name} SELECT n FROM numbers"

    def live_jobs(self):
        return [job["jid"] for job in running_inserts(self.host) if job["name"].endswith(f".{self.name}")]

    def await_rows(self, expected):
        def rows():
            return sorted(int(line) for path in Path(f"{self.host.directory}/{self.name}-out").glob("part-*") for line in path.read_text().split())

        until(f"the sink has {expected}", lambda: len(rows()) >= len(expected))
        assert rows() == expected

    def cancel(self):
        [job] = self.live_jobs()
        assert self.host.command("jm0", "operate", "cancel", job).returncode == 0
        return job


SUBMITTERS = {
    "run": lambda host, *script: run_command(host, ["run", "-d", "-m", address(host)], *script),
    "psql": run_in_psql,
    **{name: INTERFACES[name] for name in ["sql -m", "gateway", "page"]},
}


@pytest.mark.parametrize("interface", SUBMITTERS)
def test_repeated_script_writes_its_rows_again_only_if_it_starts_over(host, interface):
    job = Copy(host)
    script = [*job.tables, job.insert]
    for _ in range(2):
        assert SUBMITTERS[interface](host, script, False) is None
    job.await_rows([1])
    cancelled = job.cancel()

    error = SUBMITTERS[interface](host, script, False)
    assert f"`streamkeeper rerun {cancelled}`" in error and f"`streamkeeper upgrade {cancelled} -f FILE`" in error and not job.live_jobs()
    remedy = re.search("To start over[^`]*`(.*?)`", error)[1]
    if interface == "run":
        assert run_command(host, ["run", "-d", remedy, "-m", address(host)], script, False) is None
    else:
        assert SUBMITTERS[interface](host, [remedy, *script], False) is None
    job.await_rows([1, 1])

    # The choice applies to one start.
    restarted = job.cancel()
    assert f"rerun {restarted}" in SUBMITTERS[interface](host, script, False)


@pytest.mark.parametrize("interface", ["run", "sql -m", "page"])
def test_script_starts_no_job_if_a_later_one_is_rejected(host, interface):
    def run(*statements):
        return SUBMITTERS[interface](host, [*job.tables, "CREATE TEMPORARY TABLE hole (n INT) WITH ('connector' = 'blackhole')", *statements], False)

    def live_names():
        return sorted(each["name"] for each in rest(host, "GET", "/jobs/overview")["jobs"] if each["name"].startswith(job.name) and each["end-time"] < 0)

    job = Copy(host)
    first = [f"SET 'pipeline.name' = '{job.name}-first'", "INSERT INTO hole SELECT n FROM numbers"]
    assert "Give each job its own 'pipeline.name'" in run(*first, job.insert)
    assert run(job.insert) is None
    job.await_rows([1])
    job.cancel()
    assert "would repeat the output" in run(*first, "RESET 'pipeline.name'", job.insert)
    assert not live_names()

    assert run(*first, f"SET 'pipeline.name' = '{job.name}-second'", job.insert) is None
    job.await_rows([1, 1])
    assert live_names() == [f"{job.name}-first", f"{job.name}-second"]
    for name in live_names():
        assert host.command("jm0", "operate", "cancel", name).returncode == 0
