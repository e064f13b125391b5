#!/usr/bin/env python3
"""Runs functions of Java as users of Flink have them, here and in Flink, in one process and on a cluster.

    java_functions.py BINARY                     rows beside Flink's; a restore; what is told when a function fails, dies or hangs
    java_functions.py BINARY --cost ROWS         what a call costs for each row, here and in Flink: give it an optimised binary

data/java/Shop.java is compiled against Flink 2.3 and 1.20, whose jars Maven fetches. Flink 2.3 itself is installed into $FOREIGN_DIR.
"""
import argparse
import collections
import concurrent.futures
import contextlib
import glob
import itertools
import os
import shutil
import subprocess
import sys
import tempfile

from processes import Cluster

HERE = os.path.dirname(os.path.abspath(__file__))
FOREIGN = os.path.abspath(os.environ.get("FOREIGN_DIR", f"{HERE}/../../../../target/foreign"))
FLINK_HOME = f"{FOREIGN}/flink/pyflink"
OLDER = "1.20.1"
POM = f"""<project><modelVersion>4.0.0</modelVersion><groupId>test</groupId><artifactId>functions</artifactId><version>1</version>
<dependencies><dependency><groupId>org.apache.flink</groupId><artifactId>flink-table-runtime</artifactId><version>{OLDER}</version>
</dependency></dependencies></project>"""

CLASSES = ["Tax", "Added", "Shout", "Kinds", "Same", "Parse", "Later", "Ordered", "Told", "Words", "Upto", "Weighted", "Different", "Best", "Fails"]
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
    ("SELECT fails('dies')", ["its Java process ended (exit status: 7)"]),
    ("SELECT fails('grows')", ["OutOfMemoryError"]),
    ("SET 'java.fn-execution.timeout' = '1 s'; SELECT fails('hangs')", ["took longer than 1 s for a batch"]),
    ("SELECT tax(k) FROM sales", ["function `tax`", "Expected signatures are"]),
    ("SELECT k, best(v) FROM sales GROUP BY k", ["TABLE_AGGREGATE are not supported"]),
    ("CREATE FUNCTION f AS 'com.acme.Nothing'; SELECT f(1)", ["there is no class com.acme.Nothing", ".jar"]),
    ("ADD JAR 'nothing.jar'", ["cannot read the jar"]),
    ("SET 'java.executable' = '/no/java'; SELECT shout('a')", ["cannot start Java with `/no/java`", "need a JRE"]),
    ("SET 'java.flink-jars' = '.'; SELECT shout('a')", ["has flink-table-runtime"]),
]
END = "SELECT '--'"


def check(right, what):
    if not right:
        sys.exit(f"java_functions.py: {what}")


def install():
    """Flink, and a directory with the jars of the older one; `None`: they cannot be had."""
    older = f"{FOREIGN}/flink-{OLDER}"
    steps = [[f"{HERE}/../../../cluster/tests/foreign/setup.sh"]]
    if not (shutil.which("mvn") and shutil.which("javac")):
        steps.append(["sh", "-c", f". {HERE}/../../../keeper/tests/foreign/install.sh; again fetch_packages default-jdk-headless maven"])
    if not os.path.exists(f"{older}/complete"):
        os.makedirs(older, exist_ok=True)
        with open(f"{older}/pom.xml", "w") as file:
            file.write(POM)
        steps.append(["mvn", "-q", "-B", "-f", f"{older}/pom.xml", "dependency:copy-dependencies", f"-DoutputDirectory={older}"])
        steps.append(["touch", f"{older}/complete"])
    try:
        for step in steps:
            subprocess.run(step, check=True, env={**os.environ, "FOREIGN_DIR": FOREIGN})
    except (OSError, subprocess.CalledProcessError):
        return None
    return older


def compiled(directory, package, jars):
    """The statements that make the functions, from a jar that is compiled against these of Flink's."""
    os.makedirs(f"{directory}/{package}")
    with open(f"{HERE}/../data/java/Shop.java") as source, open(f"{directory}/{package}/Shop.java", "w") as copy:
        copy.write(source.read().replace("package com.acme;", f"package {package};"))
    classes, jar = f"{directory}/{package}/classes", f"{directory}/{package}.jar"
    subprocess.run(["javac", "-proc:none", "-cp", f"{jars}/*", "-d", classes, copy.name], check=True, capture_output=True)
    shutil.move(shutil.make_archive(jar, "zip", classes), jar)
    using = [f"CREATE FUNCTION {name.lower()} AS '{package}.Shop${name}' USING JAR '{jar}'" for name in CLASSES[:2]]
    added = [f"CREATE TEMPORARY FUNCTION {name.lower()} AS '{package}.Shop${name}' LANGUAGE JAVA" for name in CLASSES[2:]]
    table = (
        "CREATE TABLE sales (k STRING, v INT, w INT, s STRING, ts TIMESTAMP(3), WATERMARK FOR ts AS ts) WITH "
        f"('connector' = 'filesystem', 'path' = '{directory}/sales.csv', 'format' = 'csv', 'csv.null-literal' = '')"
    )
    return [*using, f"ADD JAR '{jar}'", *added, table]


def in_flink(statements, directory, *options):
    """The command with which Flink executes statements; it prints `--` behind the rows of each query."""
    with open(f"{directory}/flink.sql", "w") as file:
        file.writelines(statement + "\n" for statement in statements)
    opens = [f"--add-opens=java.base/java.{package}=ALL-UNNAMED" for package in ("util", "lang", "nio", "time")]
    program = f"{HERE}/../random_queries/Answers.java"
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


def fail(binary, functions, failures, *options):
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


def test(binary, directory, older):
    os.environ.update(JAVA_FUNCTIONS=directory, FLINK_HOME=FLINK_HOME)
    new, old = compiled(directory, "com.acme", f"{FLINK_HOME}/lib"), compiled(directory, "org.older", older)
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
        fail(binary, new, FAILURES)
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
        fail(binary, new, FAILURES[1:2], *there)
        # What differs there is who plans the functions and runs them, not what they are.
        some = [QUERIES[at] for at in (0, 8)]
        compare("on a cluster", ours(binary, new, some, *there), [expected[at] for at in (0, 8)], some)
        check(not cluster.died(), f"{cluster.died()} have ended with a function")
    finally:
        cluster.stop_all()
    cluster.until("the end of all workers", lambda: not workers(directory))
    print(f"{len(QUERIES)} queries with functions compiled against Flink 2.3 and 1.20 have Flink's rows, some also on a cluster; "
          f"accumulators are restored; {len(FAILURES) + 1} failures are told")


def cpu_seconds(pid):
    """That a process and its children have used."""
    ticks = 0
    for path in glob.glob("/proc/[0-9]*/stat"):
        with contextlib.suppress(OSError), open(path) as file:
            fields = file.read().rpartition(") ")[2].split()
            ticks += sum(map(int, fields[11:15])) if str(pid) in (path.split("/")[2], fields[1]) else 0
    return ticks / os.sysconf("SC_CLK_TCK")


def cost(binary, directory, rows):
    """Each query runs once to warm up, and twice to be timed; what the same rows take without a function is taken off."""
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
    before = [*compiled(directory, "com.acme", f"{FLINK_HOME}/lib"), table]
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


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("binary")
    parser.add_argument("--cost", type=int, metavar="ROWS")
    args = parser.parse_args()
    older = install()
    if not older:
        print("NOT CHECKED: Flink, Maven or a JDK cannot be had on this machine")
        return
    with tempfile.TemporaryDirectory() as directory:
        with open(f"{directory}/sales.csv", "w", encoding="utf-8") as file:
            file.write(SALES)
        if args.cost:
            cost(os.path.abspath(args.binary), directory, args.cost)
        else:
            test(os.path.abspath(args.binary), directory, older)


if __name__ == "__main__":
    main()
