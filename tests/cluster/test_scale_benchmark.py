"""Benchmark: response times of a cluster with many jobs and tables.

Each job has one subtask that reads ten rows per second. Use an optimized binary, and cap the memory with `ulimit -v`.
"""

import concurrent.futures
import json
import subprocess
import time
import urllib.request

import pytest

from processes import Cluster

JOB = {
    "kind": "sql",
    "statements": [
        "CREATE TEMPORARY TABLE ticks (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '10')",
        "CREATE TEMPORARY TABLE gone (n BIGINT) WITH ('connector' = 'blackhole')",
        "INSERT INTO gone SELECT n FROM ticks",
    ],
    "configuration": {"execution.checkpointing.interval": "60 s"},
    "parallelism": 1,
}


def resident_mib(process):
    with open(f"/proc/{process.pid}/status") as status:
        return next(int(line.split()[1]) for line in status if line.startswith("VmRSS")) // 1024


@pytest.mark.manual
def test_many_jobs_and_tables(parameters, directory):
    args = parameters(jobs=1000, tables=1000)
    cluster = Cluster(args.binary, f"keeper:{args.binary}", directory, slots=args.jobs // 3 + 2, session_ms=20_000)
    cluster.max_poll_interval_s = 0.01

    def ask(path, body=None, method=None, name=None):
        leader = name or "jm0"
        request = urllib.request.Request(f"http://127.0.0.1:{cluster.rest[leader]}{path}", method=method)
        if body is not None:
            request.data = json.dumps(body).encode()
        with urllib.request.urlopen(request, timeout=60) as answer:
            return json.load(answer)

    def timed(what, act):
        began = time.monotonic()
        found = act()
        print(f"{what}: {time.monotonic() - began:.2f} s", flush=True)
        return found

    def sql(*statements):
        where = ["-m", f"127.0.0.1:{cluster.rest['jm0']}"]
        subprocess.run([cluster.binary, "sql", *where, "-e", "; ".join(statements)], check=True, capture_output=True, timeout=300)

    def running():
        return ask("/v1/streamkeeper/overview?limit=1")["summary"]["states"].get("RUNNING", 0)

    try:
        cluster.start_all()
        cluster.leading()
        cluster.until("three TaskManagers", lambda: (cluster.ask("/overview") or {}).get("taskmanagers") == 3)

        def make_tables():
            """As the web page does it, which plans a script and then changes the catalog."""
            for first in range(0, args.tables, 100):
                names = range(first, min(first + 100, args.tables))
                script = "; ".join(f"CREATE TABLE t{n} (a INT, b STRING) WITH ('connector' = 'datagen')" for n in names)
                ask("/v1/streamkeeper/catalog", {"changes": ask("/v1/streamkeeper/sql", {"script": script})["changes"]})
        timed(f"{args.tables} tables are made, 100 at a time", make_tables)
        timed("one more table", lambda: sql("CREATE TABLE one_more (a INT) WITH ('connector' = 'datagen')"))
        timed("a query is planned", lambda: ask("/v1/streamkeeper/sql", {"script": "SELECT a FROM t7 LIMIT 1"}))
        with concurrent.futures.ThreadPoolExecutor(4) as beside:
            submit = lambda n: ask("/v1/streamkeeper/jobs", {"spec": JOB | {"name": f"job {n}"}})
            timed(f"{args.jobs} jobs are submitted, 4 at a time", lambda: list(beside.map(submit, range(args.jobs))))
        timed("all of them run", lambda: cluster.until("all run", lambda: running() == args.jobs, 300))
        timed("one more is submitted", lambda: ask("/v1/streamkeeper/jobs", {"spec": JOB | {"name": "last"}}))
        timed("the list of the page", lambda: ask("/v1/streamkeeper/overview"))
        where = ["-m", f"127.0.0.1:{cluster.rest['jm0']}"]
        timed("streamkeeper list", lambda: subprocess.run([cluster.binary, "list", *where], check=True, capture_output=True, timeout=60))
        timed("/jobs/overview, as Flink's page asks for it", lambda: ask("/jobs/overview"))
        print({name: f"{resident_mib(process)} MiB" for name, process in cluster.running.items()})
        victim, _ = cluster.leading()
        other = next(name for name in cluster.rest if name != victim)
        cluster.kill(victim)

        def is_adopted():
            try:
                return ask("/v1/streamkeeper/leader", name=other)["leads"] and \
                    ask("/v1/streamkeeper/overview?limit=1", name=other)["summary"]["states"].get("RUNNING", 0) > args.jobs
            except OSError:
                return False
        timed("after the leader's death all run under the next one", lambda: cluster.until("a new leader", is_adopted, 120))
    finally:
        cluster.stop_all()
