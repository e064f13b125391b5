"""Java UDFs give the same rows as in Flink, restore their accumulators, and fail with clear errors.

programs/Shop.java is compiled against both Flink 2.3 and Flink 1.20.
"""

import collections
import concurrent.futures
import contextlib
import glob
import itertools
import os
import subprocess
from pathlib import Path

import pytest

from harness.checks import check
from harness.install import OLD_FLINK_VERSION
from harness.paths import FOREIGN, PROGRAMS
from harness.peers.java_udfs import FLINK_HOME, compile_udfs
from processes import Cluster

SALES = """a,1,2,to be or,2024-01-01 00:00:01
a,4,1,,2024-01-01 00:00:02
b,7,3,grüße 🙂,2024-01-01 00:00:07
a,4,1,to be or,2024-01-01 00:00:11
b,,2,not,2024-01-01 00:00:12
"""
QUERIES = [
    "SELECT tax(CAST(v AS DECIMAL(5, 2)) / 3, 19), added(v, w), added(1.5e0, w), added(k, s, 'z'), added(k), shout(s) FROM sales WHERE added(w, 1) > 1",
    "SELECT kinds(v, s, TRUE, 1.50, CAST(w AS TINYINT), ARRAY[w], X'01', DATE '2020-02-29', ts, MAP[k, w], ROW(k, w)) FROM sales",
    "SELECT same(v > 1), same(CAST(v AS SMALLINT)), same(CAST(v AS FLOAT)), same(CAST(-v AS DECIMAL(38, 20))), same(ts), same(ARRAY[ARRAY[s]]) FROM sales",
    "SELECT parse(CAST(w AS STRING), 'INT') + 1, parse(k, 'STRING') || 'x' FROM sales",
    "SELECT later(CAST(ts AS DATE), TIME '10:00:01', IF(w > 1, ts, TIMESTAMP '9999-12-31 00:00:00.000'), TO_TIMESTAMP_LTZ(-w, 3)) FROM sales",
    "SELECT o.item, o.`count`, o.tags, told(o), told(ARRAY[1, 2], MAP[k, w]) FROM (SELECT k, w, ordered(k, v) AS o FROM sales) AS t",
    "SELECT k, word, letters FROM sales, LATERAL TABLE(words(s))",
    "SELECT v, n FROM sales LEFT JOIN LATERAL TABLE(upto(v)) AS u (n) ON TRUE",
    "SELECT k, weighted(v, w), different(s), weighted(v, 1) FILTER (WHERE w > 1), COUNT(*) FROM sales GROUP BY k HAVING different(s) > 0",
    "SELECT weighted(DISTINCT v, w) FROM sales",
    "SELECT weighted(total, n) FROM (SELECT SUM(v) AS total, CAST(COUNT(*) AS INT) AS n FROM sales GROUP BY k)",
    ("SELECT window_end, weighted(v, w) FROM TABLE(HOP(TABLE sales, DESCRIPTOR(ts), INTERVAL '5' SECOND, INTERVAL '10' SECOND)) "
    "GROUP BY window_start, window_end"),
    "SELECT k, weighted(v, w) OVER (PARTITION BY k ORDER BY ts ROWS BETWEEN 1 PRECEDING AND CURRENT ROW) FROM sales",
]
# Flink refuses it: the function cannot take rows back.
WITHOUT_RETRACT = "SELECT different(CAST(n AS STRING)) FROM (SELECT COUNT(*) AS n FROM sales GROUP BY k)"
# What fails, and what is told.
FAILURES = [
    ("SELECT fails(k) FROM sales", ["NumberFormatException", "Shop$Fails.eval"]),
    ("SELECT fails('dies')", ["its Java process exited (exit status: 7)"]),
    ("SELECT fails('grows')", ["OutOfMemoryError"]),
    ("SET 'java.fn-execution.timeout' = '1 s'; SELECT fails('hangs')", ["timed out after 1 s in one call"]),
    ("SELECT tax(k) FROM sales", ["function `tax`", "Expected signatures are"]),
    ("SELECT k, best(v) FROM sales GROUP BY k", ["TABLE_AGGREGATE are not supported"]),
    ("CREATE FUNCTION f AS 'com.acme.Nothing'; SELECT f(1)", ["there is no class com.acme.Nothing", ".jar"]),
    ("ADD JAR 'nothing.jar'", ["cannot read the jar"]),
    ("SET 'java.executable' = '/no/java'; SELECT shout('a')", ["cannot start Java with `/no/java`", "need a JRE"]),
    ("SET 'java.flink-jars' = '.'; SELECT shout('a')", ["contains flink-table-runtime"]),
]
END = "SELECT '--'"


def in_flink(statements, directory, *options):
    """The command with which Flink executes statements; it prints `--` behind the rows of each query."""
    with open(f"{directory}/flink.sql", "w") as file:
        file.writelines(statement + "\n" for statement in statements)
    opens = [f"--add-opens=java.base/java.{package}=ALL-UNNAMED" for package in ("util", "lang", "nio", "time")]
    program = f"{PROGRAMS}/Answers.java"
    return ["java", "-Xmx1g", "-XX:+UseSerialGC", "-Dfile.encoding=UTF-8", *options, *opens, "-cp", f"{FLINK_HOME}/lib/*", program, file.name]


def run(binary, statements, *options, **environment):
    command = [binary, "sql", "--quiet", "-f", "-", *options]
    environment = {**os.environ, "FLINK_HOME": FLINK_HOME, **environment}
    return subprocess.run(command, input=";\n".join(statements), check=False, capture_output=True, text=True, timeout=300, env=environment)


def answers(done):
    """The rows that each query has in the end. Flink's log may stand between them."""
    check(done.returncode == 0, f"{done.args}\n{done.stderr[-3000:]}")
    all_rows, rows = [], collections.Counter()
    for line in done.stdout.splitlines():
        check(not line.startswith("refused"), f"Flink has {line}, behind {len(all_rows)} queries")
        line = line.partition("> ")[2] if line[:1].isdigit() else line
        if line in ("--", "+I[--]"):
            all_rows.append(+rows)
            rows = collections.Counter()
        elif line[:3] in ("+I[", "-U[", "+U[", "-D["):
            rows[line[2:]] += 1 if line[0] == "+" else -1
    return all_rows


def ours(binary, functions, queries, *options, **environment):
    return answers(run(binary, [*functions, *(part for query in queries for part in (query, END))], *options, **environment))


def compare(how, got, expected, queries=QUERIES):
    check(len(got) == len(expected) == len(queries), f"{how}: {len(got)} answers here, {len(expected)} of Flink")
    for query, here, there in zip(queries, got, expected):
        check(here == there and there, f"{how}: {query}\nFlink: {sorted(there.items())}\nhere:  {sorted(here.items())}")


def check_failures(binary, functions, failures, *options):
    for query, expected in failures:
        done = run(binary, [*functions, query], *options)
        check(done.returncode != 0, f"{query}\ndid not fail: {done.stdout}")
        for part in expected:
            check(part in done.stderr, f"{query}\ndoes not say '{part}':\n{done.stderr}")


def maven_cache(directory, jars):
    """A home in which Maven has fetched these jars of Flink, and what they need."""
    for jar in glob.glob(f"{jars}/*.jar"):
        for found in glob.glob(os.path.expanduser(f"~/.m2/repository/[co]*/**/{os.path.basename(jar)}"), recursive=True):
            link = f"{directory}/home/{os.path.relpath(found, os.path.expanduser('~'))}"
            os.makedirs(os.path.dirname(link), exist_ok=True)
            os.symlink(found, link)
    return f"{directory}/home"


def restore(binary, functions, directory):
    """Accumulators are in checkpoints: a job that is killed goes on with them, at another parallelism."""
    rows = 6000
    statements = [
        *functions,
        "SET 'execution.checkpointing.interval' = '200 ms'",
        f"SET 'execution.checkpointing.dir' = '{directory}/checkpoints'",
        (f"CREATE TABLE g (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '1000', 'fields.n.kind' = 'sequence', "
        f"'fields.n.start' = '1', 'fields.n.end' = '{rows}')"),
        "CREATE TABLE o (k BIGINT, mean DOUBLE, n BIGINT) WITH ('connector' = 'print')",
        "INSERT INTO o SELECT MOD(n, 2), weighted(n, 1), different(CAST(n / 10 AS STRING)) FROM g GROUP BY MOD(n, 2)",
    ]
    command = [binary, "sql", "--quiet", "-e", ";\n".join(statements)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env={**os.environ, "FLINK_HOME": FLINK_HOME}) as first:
        is_halfway = any(line.endswith(", 300]\n") for line in first.stdout)
        first.kill()
    check(is_halfway, "the job has ended before it was killed")
    done = run(binary, statements, "-p", "2", "--from-checkpoint", f"{directory}/checkpoints")
    check(done.returncode == 0, done.stderr)
    check("+I[" not in done.stdout, "the job has begun anew")
    for last in (f"[0, {rows / 2 + 1}, {rows // 10 + 1}]", f"[1, {rows / 2}, {rows // 10}]"):
        check(f"+U{last}" in done.stdout, f"{last} is missing behind a restore: {done.stdout[-300:]}")


def workers(directory):
    """Processes that were started for this test's functions, and are still there."""
    def is_ours(process):
        try:
            with open(f"{process}/environ", "rb") as variables, open(f"{process}/cmdline", "rb") as command:
                return f"JAVA_FUNCTIONS={directory}".encode() in variables.read() and b"ScriptDemo" in command.read()
        except OSError:
            return False
    return [process for process in glob.glob("/proc/[0-9]*") if is_ours(process)]


@pytest.mark.nightly
@pytest.mark.needs("flink", "old-flink")
def test_results_match_flink(binary, directory, monkeypatch):
    older = f"{FOREIGN}/flink-{OLD_FLINK_VERSION}"
    Path(directory, "sales.csv").write_text(SALES, encoding="utf-8")
    monkeypatch.setenv("JAVA_FUNCTIONS", directory)
    monkeypatch.setenv("FLINK_HOME", FLINK_HOME)
    new, old = compile_udfs(directory, "com.acme", f"{FLINK_HOME}/lib"), compile_udfs(directory, "org.older", older)
    statements = [*new, *QUERIES, "CREATE DATABASE older", "USE older", *old, *QUERIES]
    flink = in_flink(statements, directory, "-XX:TieredStopAtLevel=1")
    with concurrent.futures.ThreadPoolExecutor(1) as beside:
        of_flink = beside.submit(subprocess.run, flink, check=False, capture_output=True, text=True, timeout=600)
        of_new = ours(binary, new, [*QUERIES, WITHOUT_RETRACT])
        check(of_new.pop() == {"[2]": 1}, WITHOUT_RETRACT)
        # Without the compiler of a JDK.
        of_old = ours(binary, old, QUERIES, "-p", "2", "--set", "java.options=--limit-modules java.se,jdk.unsupported")
        by_older = ours(binary, old, QUERIES, FLINK_HOME="", HOME=maven_cache(directory, older))
        marked = ours(binary, new, ["SELECT shout('a')"], "--set", "pipeline.global-job-parameters=mark:?")
        check(marked == [{"[A?]": 1}], f"a parameter of the job: {marked}")
        check_failures(binary, new, FAILURES)
        done = run(binary, [*new, "SELECT shout('a')"], FLINK_HOME="", HOME=directory)
        check("need Flink's jars" in done.stderr, f"without Flink: {done.stderr}")
        restore(binary, new, directory)
        expected = answers(of_flink.result())
    compare("a jar for 2.3", of_new, expected[: len(QUERIES)])
    compare("a jar for 1.20, with a JRE", of_old, expected[len(QUERIES) :])
    compare("a jar for 1.20, with Flink 1.20 from Maven's cache", by_older, expected[len(QUERIES) :])
    cluster = Cluster(binary, f"keeper:{binary}", f"{directory}/cluster", job_managers=1, task_managers=1)
    try:
        cluster.start_all()
        cluster.leading()
        there = ["-m", f"127.0.0.1:{cluster.rest['jm0']}"]
        check_failures(binary, new, FAILURES[1:2], *there)
        # What differs there is who plans the functions and runs them, not what they are.
        some = [QUERIES[at] for at in (0, 8)]
        compare("on a cluster", ours(binary, new, some, *there), [expected[at] for at in (0, 8)], some)
        check(not cluster.died(), f"{cluster.died()} have ended with a function")
    finally:
        cluster.stop_all()
    cluster.until("the end of all workers", lambda: not workers(directory))
    print(f"{len(QUERIES)} queries with functions compiled against Flink 2.3 and 1.20 have Flink's rows, some also on a cluster; "
          f"accumulators are restored; {len(FAILURES) + 1} failures are told")


@pytest.mark.nightly
@pytest.mark.needs("flink")
def test_asynchronous_functions(binary: str, directory: str) -> None:
    """Calls overlap up to the limit, results keep their order although later calls finish first, and failures are retried."""
    rows, key = 150, "table.exec.async-scalar"
    Path(directory, "numbers.csv").write_text("".join(f"{n}\n" for n in range(rows)), encoding="utf-8")
    table = f"CREATE TABLE numbers (n BIGINT) WITH ('connector' = 'filesystem', 'path' = '{directory}/numbers.csv', 'format' = 'csv')"
    setup = [*compile_udfs(directory, "com.acme", f"{FLINK_HOME}/lib"), table, f"SET '{key}.retry-delay' = '5 ms'"]
    query = "SELECT n, remote(NULLIF(n, 7), CAST(IF(n > 140, 3, 0) AS INT), CAST(IF(n < 4, 900 - 100 * n, 8 - MOD(n, 8)) AS INT)) FROM numbers"
    done = run(binary, [*setup, f"SET '{key}.max-concurrent-operations' = '4'", query], "-p", "1")
    check(done.returncode == 0, done.stderr)
    check(done.stdout.splitlines() == [f"+I[{n}, {'null' if n == 7 else f'{2 * n}:4'}]" for n in range(rows)], done.stdout)
    failures = [
        ("SELECT remote(n, 4, 0) FROM numbers WHERE n = 1", ["IllegalStateException: attempt 4 failed"]),
        (f"SET '{key}.retry-strategy' = 'NO_RETRY'; SELECT remote(n, 1, 0) FROM numbers", ["attempt 1 failed"]),
        (f"SET '{key}.timeout' = '200 ms'; SELECT remote(n, 0, 60000) FROM numbers", [f"timed out after 200 ms ('{key}.timeout')"]),
    ]
    check_failures(binary, setup, failures)


def cpu_seconds(pid):
    """That a process and its children have used."""
    ticks = 0
    for path in glob.glob("/proc/[0-9]*/stat"):
        with contextlib.suppress(OSError), open(path) as file:
            fields = file.read().rpartition(") ")[2].split()
            ticks += sum(map(int, fields[11:15])) if str(pid) in (path.split("/")[2], fields[1]) else 0
    return ticks / os.sysconf("SC_CLK_TCK")


@pytest.mark.manual
@pytest.mark.needs("flink")
def test_call_cost_benchmark(binary, directory, parameters):
    """Each query runs once to warm up, and twice to be timed; what the same rows take without a function is taken off."""
    rows = parameters(rows=5_000_000).rows
    Path(directory, "sales.csv").write_text(SALES, encoding="utf-8")
    table = (
        f"CREATE TABLE g (k INT, n BIGINT, s STRING) WITH ('connector' = 'datagen', 'number-of-rows' = '{rows}', 'rows-per-second' = '2000000000', "
        "'fields.k.min' = '1', 'fields.k.max' = '1000', 'fields.n.min' = '1', 'fields.n.max' = '1000', 'fields.s.length' = '8')"
    )
    pairs = {
        "scalar, numbers": ("SELECT n FROM g WHERE n + 1 < k - 5000", "SELECT n FROM g WHERE added(n, n) < k - 5000"),
        "scalar, texts": ("SELECT s FROM g WHERE s = 'x'", "SELECT s FROM g WHERE shout(s) = 'x'"),
        "table": ("SELECT s FROM g WHERE s = 'x'", "SELECT s FROM g, LATERAL TABLE(words(s)) WHERE letters = 1"),
        "aggregate": ("SELECT k FROM g GROUP BY k HAVING SUM(n) < 0", "SELECT k FROM g GROUP BY k HAVING weighted(n, 2) < 0"),
    }
    before = [*compile_udfs(directory, "com.acme", f"{FLINK_HOME}/lib"), table]
    queries = [query for pair in pairs.values() for query in pair for _ in range(3)]
    # The process is still there when the last of them is looked at.
    script = ";\n".join([*before, *(part for query in queries for part in (query, END)), queries[0]])
    commands = {"here": [binary, "sql", "--quiet", "-p", "1", "-e", script], "Flink": in_flink([*before, *queries, queries[0]], directory)}
    print(f"nanoseconds of CPU a row, workers included, of {rows:,} rows in one subtask: with the function - without it = the call")
    for engine, command in commands.items():
        ends = [0]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True, env={**os.environ, "FLINK_HOME": FLINK_HOME}) as process:
            ends += [cpu_seconds(process.pid) for line in process.stdout if line.strip() in ("--", "+I[--]")]
        check(len(ends) > len(queries), f"{engine}: {len(ends) - 1} of {len(queries)} queries have run")
        took = [1e9 * (end - begin) / rows for begin, end in itertools.pairwise(ends)]
        for at, name in enumerate(pairs):
            without, with_it = min(took[6 * at + 1 : 6 * at + 3]), min(took[6 * at + 4 : 6 * at + 6])
            print(f"{engine:6} {name:16} {with_it:7.0f} - {without:7.0f} = {with_it - without:7.0f}", flush=True)


@pytest.mark.nightly
@pytest.mark.needs("flink")
def test_timeout_applies_to_each_call(binary, directory):
    """The function becomes slow after its batches have grown."""
    Path(directory, "calls.csv").write_text("0\n" * 5500 + "slow\n" * 120)
    table = f"CREATE TABLE calls (how STRING) WITH ('connector' = 'filesystem', 'path' = '{directory}/calls.csv', 'format' = 'csv')"
    setup = [*compile_udfs(directory, "com.acme", f"{FLINK_HOME}/lib"), table, "SET 'java.fn-execution.timeout' = '5 s'"]
    assert ours(binary, setup, ["SELECT SUM(fails(how)) FROM calls"]) == [{"[120]": 1}]
