#!/usr/bin/env python3
"""A materialized table beside the same query into PostgreSQL: rows a second into each, and lookups by key while its stream is at full and half load.

    compare.py BINARY [--keys N] [--seconds S] [--postgres DIRECTORY] [--only throughput|latency|joins|writes]

It starts `streamkeeper standalone` and a PostgreSQL of its own on this machine; pgbench asks both. Each stream adds random amounts to random keys. CPU is that
of the servers together, without pgbench. `latency` compares the p99 of paced lookups at full load; `joins` measures the CPU of selective
queries on an idle table; `writes` compares INSERT and COPY on a plain table.
As root it runs PostgreSQL as the user `postgres`.
"""
import argparse
import contextlib
import glob
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))

from benches import measure

QUERY = "SELECT k, COUNT(*) AS n, SUM(amount) AS total FROM {source} GROUP BY k"
UNLIMITED = 1_000_000_000
SELECTIVE_QUERIES = {
    "one key": "SELECT total FROM sums WHERE k = :k",
    "three keys": "SELECT total FROM sums WHERE k IN (:k, 1, 2)",
    "two keys, joined": "SELECT a.total, b.total FROM sums a, sums b WHERE a.k = :k AND b.k = 1",
    "one key, joined on the key": "SELECT a.total, b.total FROM sums a JOIN sums b ON b.k = a.n WHERE a.k = :k",
}
SELECTIVE_RUNS = 100


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


class Bench:
    def __init__(self, args: argparse.Namespace, directory: str) -> None:
        self.args, self.directory, self.ours, self.theirs, self.rest = args, directory, free_port(), free_port(), free_port()
        self.servers: list[subprocess.Popen] = []
        # The p99 of the latest lookups at each port, in milliseconds.
        self.p99: dict[int, float] = {}

    def start_postgres(self) -> None:
        os.chmod(self.directory, 0o777)
        how: dict = {"user": "postgres" if os.getuid() == 0 else None, "cwd": self.directory, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        subprocess.run([f"{self.args.postgres}/initdb", "-D", "pg", "-U", "postgres", "-A", "trust"], check=True, **how)
        self.servers.append(subprocess.Popen([f"{self.args.postgres}/postgres", "-D", "pg", "-p", str(self.theirs), "-h", "127.0.0.1", "-k", self.directory,
                                              "-c", "shared_buffers=512MB", "-c", "max_wal_size=4GB"], **how))

    @contextlib.contextmanager
    def cluster(self) -> Iterator[None]:
        """Runs a fresh cluster, as the last of the servers."""
        keys = [f"rest.port={self.rest}", "jobmanager.rpc.port=0", f"sql.postgres.port={self.ours}", "execution.checkpointing.interval=1s"]
        command = [self.args.binary, "standalone", "--data-dir", tempfile.mkdtemp(dir=self.directory), "--zookeeper-port", "0"]
        cluster = subprocess.Popen([*command, *(part for key in keys for part in ("--set", key))], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        self.servers.append(cluster)
        try:
            assert cluster.stdout is not None
            cluster.stdout.readline()
            yield
        finally:
            self.servers.pop().kill()
            cluster.wait()

    @contextlib.contextmanager
    def streaming(self, target: int, rate: int) -> Iterator[None]:
        """A fresh cluster whose one job writes to the table that is asked at this port. All keys are there when it begins to count."""
        with self.cluster():
            numbers = "(k INT NOT NULL, amount BIGINT) WITH ('connector' = 'datagen', 'fields.amount.min' = '0', 'fields.amount.max' = '999'"
            self.sql(self.ours, f"CREATE TABLE every {numbers}, 'rows-per-second' = '{UNLIMITED}', 'fields.k.kind' = 'sequence', 'fields.k.start' = '1', "
                                f"'fields.k.end' = '{self.args.keys}'); CREATE TABLE endless {numbers}, 'rows-per-second' = '{rate}', 'fields.k.min' = '1', "
                                f"'fields.k.max' = '{self.args.keys}')")
            query = QUERY.format(source="(SELECT * FROM every UNION ALL SELECT * FROM endless)")
            if target == self.ours:
                self.sql(self.ours, f"CREATE MATERIALIZED TABLE sums (PRIMARY KEY (k) NOT ENFORCED) AS {query}")
            else:
                self.sql(self.theirs, "DROP TABLE IF EXISTS sums; CREATE TABLE sums (k int PRIMARY KEY, n bigint, total bigint)")
                self.sql(self.ours, "CREATE TABLE copy (k INT, n BIGINT, total BIGINT, PRIMARY KEY (k) NOT ENFORCED) WITH ('connector' = 'jdbc', 'url' = "
                                    f"'jdbc:postgresql://127.0.0.1:{self.theirs}/postgres', 'table-name' = 'sums', 'username' = 'postgres', 'password' = 'none', "
                                    f"'sink.buffer-flush.max-rows' = '10000'); INSERT INTO copy {query}")
            while int(self.sql(target, "SELECT count(*) FROM sums")) < self.args.keys:
                time.sleep(1)
            time.sleep(2)
            yield

    def client(self, program: str, port: int, *words: str) -> str:
        command = [f"{self.args.postgres}/{program}", "-h", "127.0.0.1", "-p", str(port), "-U", "postgres", *words, "postgres"]
        return subprocess.run(command, cwd=self.directory, check=True, capture_output=True, text=True).stdout

    def sql(self, port: int, text: str) -> str:
        return self.client("psql", port, "-XAt", "-c", text)

    def rows(self) -> tuple[int, float]:
        """What the sources have read, and when that number was new."""
        def ask(path: str) -> dict:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.rest}/v1/streamkeeper/{path}") as answer:
                return json.load(answer)

        def count() -> int:
            vertices = ask("jobs/" + ask("jobs")["jobs"][0]["jobid"])["vertices"]
            return sum(subtask["metrics"]["numRecordsIn"] for vertex in vertices if vertex["is_source"] for subtask in vertex["subtasks"])
        before = count()
        while (now := count()) == before:
            time.sleep(0.02)
        return now, time.monotonic()

    def cpu(self) -> float:
        return sum(sum(measure.cpu_time(pid)) for server in self.servers for pid in measure.process_tree(server.pid))

    def lookups(self, port: int, *options: str) -> str:
        with open(f"{self.directory}/lookup.sql", "w") as file:
            file.write(f"\\set k random(1, {self.args.keys})\nSELECT n, total FROM sums WHERE k = :k;\n")
        return self.pgbench(port, "lookups", "-c", "4", "-f", "lookup.sql", *options)

    def pgbench(self, port: int, unit: str, *options: str) -> str:
        """Runs a script, and returns its rate and latencies."""
        said = self.client("pgbench", port, "-n", "-M", "prepared", "-T", str(self.args.seconds), "-l", *options)
        micros = []
        for path in glob.glob(f"{self.directory}/pgbench_log.*"):
            micros += [int(line.split()[2]) for line in Path(path).read_text().splitlines()]
            os.remove(path)
        micros.sort()
        self.p99[port] = micros[len(micros) * 99 // 100] / 1000
        return f"{float(re.findall(r'tps = ([0-9.]+)', said)[0]):,.0f} {unit}/s, p50 {micros[len(micros) // 2] / 1000:.2f} ms, p99 {self.p99[port]:.2f} ms"

    def selective(self, what: str, query: str) -> None:
        """Prints the CPU that one execution of a query takes, without that of the idle cluster."""
        with open(f"{self.directory}/selective.sql", "w") as file:
            file.write(f"\\set k random(1, {self.args.keys})\n{query};\n")
        cpu, began = self.cpu(), time.monotonic()
        self.client("pgbench", self.ours, "-n", "-M", "prepared", "-t", str(SELECTIVE_RUNS), "-f", "selective.sql")
        busy, seconds = self.cpu(), time.monotonic() - began
        time.sleep(seconds)
        cpu = busy - cpu - (self.cpu() - busy)
        print(f"{what:46} {cpu / SELECTIVE_RUNS * 1000:10.1f} ms of CPU  {seconds / SELECTIVE_RUNS * 1000:.1f} ms elapsed", flush=True)

    def measure(self, what: str, port: int, reads: str) -> float:
        """Prints and gives the rows a second of the stream that runs, beside some reads."""
        (before, began), cpu, said = self.rows(), self.cpu(), []
        if reads == "lookups":
            said.append(self.lookups(port))
        elif reads == "paced":
            said.append(self.lookups(port, "-R", str(self.args.rate)))
        elif reads == "dashboards":
            paced = threading.Thread(target=lambda: said.append(self.lookups(port, "-R", str(self.args.rate))))
            paced.start()
            while paced.is_alive():
                self.sql(port, "SELECT k, total FROM sums ORDER BY total DESC LIMIT 10")
                paced.join(1)
        else:
            time.sleep(self.args.seconds)
        (after, ended), cpu = self.rows(), self.cpu() - cpu
        peaks = [measure.peak_kib(server.pid) for server in self.servers]
        peak = sum(peaks[port == self.ours:]) >> 10
        print(f"{what:46} {(after - before) / (ended - began):10,.0f} rows/s  {cpu / (ended - began):.2f} CPU s/s  {peak:5} MiB  {' '.join(said)}", flush=True)
        return (after - before) / (ended - began)


def throughput(bench: Bench) -> None:
    for name, port in [("materialized table", bench.ours), ("PostgreSQL by jdbc", bench.theirs)]:
        with bench.streaming(port, UNLIMITED):
            most = bench.measure(f"{name}, full load", port, "none")
            bench.measure(f"{name}, full load, dashboards", port, "dashboards")
        with bench.streaming(port, int(most / 2)):
            bench.measure(f"{name}, half load, lookups", port, "lookups")
    with bench.streaming(bench.ours, int(most / 2)):
        bench.measure("materialized table, the same load, lookups", bench.ours, "lookups")


def latency(bench: Bench) -> None:
    for name, port in [("materialized table", bench.ours), ("PostgreSQL by jdbc", bench.theirs)]:
        with bench.streaming(port, UNLIMITED):
            bench.measure(f"{name}, full load, paced lookups", port, "paced")
    print(f"p99 of lookups at full load: {bench.p99[bench.ours] / bench.p99[bench.theirs]:.1f} times PostgreSQL's", flush=True)


def joins(bench: Bench) -> None:
    with bench.streaming(bench.ours, 1):
        for what, query in SELECTIVE_QUERIES.items():
            bench.selective(what, query)


def measure_writes(bench: Bench, name: str, port: int, server: int) -> None:
    def report(what: str, result: str, cpu_before: float) -> None:
        print(f"{name + ', ' + what:46} {result}  {bench.cpu() - cpu_before:.2f} CPU s  {measure.peak_kib(server) >> 10} MiB", flush=True)

    bench.sql(port, "CREATE TABLE stock (k bigint PRIMARY KEY, item text, price numeric(8, 2)); INSERT INTO stock VALUES (0, 'first', 1)")
    for clients in (1, 8):
        cpu = bench.cpu()
        report(f"INSERT, {clients} at once", bench.pgbench(port, "inserts", "-c", str(clients), "-f", "insert.sql"), cpu)

    cpu = bench.cpu()
    began = time.monotonic()
    assert bench.sql(port, "\\copy stock FROM 'stock.csv' CSV").strip() == f"COPY {bench.args.keys}"
    report("COPY", f"{bench.args.keys / (time.monotonic() - began):,.0f} rows/s", cpu)

    cpu = bench.cpu()
    report("INSERT after the COPY", bench.pgbench(port, "inserts", "-f", "insert.sql"), cpu)


def writes(bench: Bench) -> None:
    with open(f"{bench.directory}/insert.sql", "w") as file:
        file.write("\\set k random(1, 1000000000000000000)\nINSERT INTO stock VALUES (:k, 'item', 9.99);\n")
    with open(f"{bench.directory}/stock.csv", "w") as file:
        file.writelines(f"{-key},item {key},{key % 1000}.99\n" for key in range(1, bench.args.keys + 1))

    with bench.cluster():
        measure_writes(bench, "plain table", bench.ours, bench.servers[-1].pid)
    measure_writes(bench, "PostgreSQL", bench.theirs, bench.servers[0].pid)


def main() -> None:
    parts = {part.__name__: part for part in (throughput, latency, joins, writes)}
    parser = argparse.ArgumentParser()
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--seconds", type=int, default=10)
    parser.add_argument("--postgres", default="/usr/lib/postgresql/15/bin")
    parser.add_argument("--rate", type=int, default=1_000, help="paced lookups per second")
    parser.add_argument("--only", choices=parts)
    bench = Bench(parser.parse_args(), tempfile.mkdtemp(prefix="tables-"))
    try:
        bench.start_postgres()
        for part in [parts[bench.args.only]] if bench.args.only else parts.values():
            part(bench)
    finally:
        for server in bench.servers:
            server.terminate()
            server.wait()
        shutil.rmtree(bench.directory)


if __name__ == "__main__":
    main()
