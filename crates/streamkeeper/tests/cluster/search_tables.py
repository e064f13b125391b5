#!/usr/bin/env python3
"""Writes into indices of OpenSearch while the server and the job are killed, and to a small server of its own that says no in all ways.

    search_tables.py BINARY [--faults 2] [--rows 40000] [--seed 1] [--only-mock]

It fetches OpenSearch from conda-forge. As root the server runs as the user nobody, who owns its directory.
"""

from __future__ import annotations

import argparse
import base64
import collections
import contextlib
import http.server
import json
import os
import random
import shutil
import ssl
import subprocess
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator

import conda
from jdbc_tables import Tour, check, server
from postgres_cdc import KEYS, Job, until

KEYED = "id INT, v STRING, PRIMARY KEY (id) NOT ENFORCED"


def table(hosts: str, name: str, columns: str, options: dict[str, str] | None = None) -> str:
    given = {"connector": "elasticsearch-7", "hosts": hosts, "index": name} | (options or {})
    return f"CREATE TABLE {name} ({columns}) WITH (" + ", ".join(f"'{option}' = '{value}'" for option, value in given.items()) + ");\n"


def numbers(count: int, rate: int = 1_000_000) -> str:
    return (f"CREATE TABLE numbers (n INT) WITH ('connector' = 'datagen', 'rows-per-second' = '{rate}', 'fields.n.kind' = 'sequence', "
            f"'fields.n.start' = '1', 'fields.n.end' = '{count}');\n")


def writes(tour: Tour, script: str) -> str:
    done = tour.run(script)
    check(done.returncode == 0, f"{script}\n{done.stderr}")
    return done.stderr


def same(tour: Tour, found: object, expected: object) -> None:
    check(found == expected, f"expected {str(expected)[:1000]}\ngot      {str(found)[:1000]}")
    tour.checks += 1


class Search:
    """A node of one's own."""

    def __init__(self, programs: str, directory: str) -> None:
        self.directory, self.home, port = directory, f"{programs}/libexec/opensearch", server.free_port()
        self.url, self.process = f"http://127.0.0.1:{port}", None
        for name in ("config", "logs", "tmp"):
            os.makedirs(f"{directory}/{name}")
        os.makedirs(f"{self.home}/plugins", exist_ok=True)
        shutil.copy(f"{self.home}/config/log4j2.properties", f"{directory}/config")
        settings = {"network.host": "127.0.0.1", "http.port": port, "transport.port": server.free_port(), "discovery.type": "single-node",
                    "path.data": f"{directory}/data", "path.logs": f"{directory}/logs", "cluster.routing.allocation.disk.threshold_enabled": "false",
                    "http.max_content_length": "1mb"}
        with open(f"{directory}/config/opensearch.yml", "w", encoding="utf-8") as file:
            file.writelines(f"{key}: {value}\n" for key, value in settings.items())
        with open(f"{directory}/config/jvm.options", "w", encoding="utf-8") as file:
            file.write(f"-Xms512m\n-Xmx512m\n-XX:TieredStopAtLevel=1\n-XX:+UseSerialGC\n-Djava.io.tmpdir={directory}/tmp\n"
                       "-javaagent:agent/opensearch-agent.jar\n--add-opens=java.base/java.nio=ALL-UNNAMED\n")
        self.env = {"PATH": os.environ["PATH"], "OPENSEARCH_JAVA_HOME": f"{programs}/lib/jvm", "OPENSEARCH_PATH_CONF": f"{directory}/config",
                    "OPENSEARCH_TMPDIR": f"{directory}/tmp"}
        self.owner = {"user": "nobody", "group": "nogroup"} if os.getuid() == 0 else {}
        if self.owner:
            subprocess.run(["chown", "-R", "nobody", directory], check=True)

    def start(self) -> None:
        with open(f"{self.directory}/out", "ab") as log:
            self.process = subprocess.Popen([f"{self.home}/bin/opensearch"], env=self.env, cwd="/", stdout=log, stderr=log, **self.owner)

    def wait(self) -> None:
        end = time.monotonic() + 300
        while True:
            with contextlib.suppress(OSError):
                self.ask("GET", "/_cluster/health?wait_for_status=yellow")
                return
            check(self.process.poll() is None and time.monotonic() < end, f"OpenSearch does not start: see {self.directory}/out")
            time.sleep(0.3)

    def stop(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def ask(self, method: str, path: str, body: object = None) -> dict:
        request = urllib.request.Request(self.url + path, None if body is None else json.dumps(body).encode(), {"content-type": "application/json"}, method=method)
        with urllib.request.urlopen(request, timeout=120) as answer:
            return json.load(answer)

    def documents(self, index: str) -> dict[str, dict]:
        """By index and id."""
        self.ask("POST", f"/{index}/_refresh")
        return {f"{hit['_index']}/{hit['_id']}": hit["_source"] for hit in self.ask("GET", f"/{index}/_search?size=10000")["hits"]["hits"]}


def documents(tour: Tour) -> None:
    """Ids, indices and values are those of Flink."""
    search = tour.database
    columns = ("s STRING, d DATE, at TIMESTAMP(3), n DECIMAL(5, 2), tags ARRAY<STRING>, place ROW<x DOUBLE, ok BOOLEAN>, b BYTES, "
               "PRIMARY KEY (s, d, at, n) NOT ENFORCED")
    row = "('a \"ü\"', DATE '2024-02-29', TIMESTAMP '2024-02-29 10:00:00', 1.5, ARRAY['x'], ROW(0.5e0, TRUE), x'00ff')"
    writes(tour, table(search.url, "kinds", columns, {"document-id.key-delimiter": "$", "connector": "opensearch"}) + f"INSERT INTO kinds VALUES {row};")
    same(tour, search.documents("kinds"), {'kinds/a "ü"$2024-02-29$2024-02-29T10:00$1.50': {
        "s": 'a "ü"', "d": "2024-02-29", "at": "2024-02-29 10:00:00", "n": 1.5, "tags": ["x"], "place": {"x": 0.5, "ok": True}, "b": "AP8="}})
    rows = "VALUES (1, 'eu', TO_TIMESTAMP_LTZ(82800, 0)), (2, CAST(NULL AS STRING), TO_TIMESTAMP_LTZ(0, 0));"
    for index in ["by-{region}", "by-{at|yyyy.MM.dd}-day", "by-{now()|''now''}"]:
        writes(tour, "SET 'table.local-time-zone' = 'Asia/Tokyo';"
               + table(search.url, "t", "id INT, region STRING, at TIMESTAMP_LTZ(0), PRIMARY KEY (id) NOT ENFORCED", {"index": index}) + f"INSERT INTO t {rows}")
    same(tour, sorted(search.documents("by-*")), ["by-1970.01.01-day/2", "by-1970.01.02-day/1", "by-eu/1", "by-now/1", "by-now/2", "by-null/2"])
    search.ask("PUT", "/sums/_doc/a", {"note": "kept"})
    query = "SELECT k, SUM(v) FROM (VALUES ('a', 1), ('b', 5), ('a', 2), ('c', 1), ('b', 9)) AS t (k, v) GROUP BY k HAVING SUM(v) < 10;"
    writes(tour, table(search.url, "sums", "k STRING, total BIGINT, PRIMARY KEY (k) NOT ENFORCED", {"sink.retry-on-conflicts": "2"}) + "INSERT INTO sums " + query)
    found = search.documents("sums")
    same(tour, {name: document["total"] for name, document in found.items()}, {"sums/a": 3, "sums/c": 1})
    search.ask("PUT", "/sums/_doc/d", {"note": "kept"})
    writes(tour, table(search.url, "sums", "k STRING, total BIGINT, PRIMARY KEY (k) NOT ENFORCED") + "INSERT INTO sums VALUES ('d', 1), ('d', 2);")
    same(tour, search.documents("sums")["sums/d"], {"note": "kept", "k": "d", "total": 2})
    # More than the server takes at once, and the first host is away.
    hosts = f"http://127.0.0.1:{server.free_port()};{search.url}/"
    writes(tour, numbers(1000) + table(hosts, "added", "v STRING") + "INSERT INTO added SELECT REPEAT('x', 1500) FROM numbers;")
    same(tour, len(search.documents("added")), 1000)


def refusals(tour: Tour) -> None:
    search = tour.database
    search.ask("PUT", "/strict", {"mappings": {"properties": {"v": {"type": "integer"}}}})
    rows = "INSERT INTO strict VALUES (1, '1'), (2, 'two'), (3, '3');"
    tour.fails(table(search.url, "strict", KEYED) + rows, '"_id":"2"', "mapper_parsing_exception", "two")
    long_id = "INSERT INTO strict VALUES ('4', '4'), (REPEAT('x', 600), '5'), ('', '6'), ('7', 'seven');"
    said = writes(tour, table(search.url, "strict", KEYED.replace("INT", "STRING"), {"failure-handler": "ignore"}) + long_id)
    check("LOST" in said, f"nobody is told of documents that are left out: {said}")
    same(tour, sorted(search.documents("strict")), ["strict/1", "strict/3", "strict/4"])
    tour.fails(table(search.url, "t", KEYED, {"index": "Upper"}) + "INSERT INTO t VALUES (1, 'a');", "must be lowercase")
    tour.fails(table(search.url, "t", KEYED, {"index": "a-{w}"}) + "INSERT INTO t VALUES (1, 'a');", "there is no column `w`")
    tour.fails("CREATE TABLE endless (n INT) WITH ('connector' = 'datagen');" + table(search.url, "t", "n BIGINT") + "INSERT INTO t SELECT COUNT(*) FROM endless;", "doesn't support consuming update")
    # As when the disk is full.
    search.ask("PUT", "/strict/_settings", {"index.blocks.read_only_allow_delete": True})
    tour.fails(table(search.url, "strict", KEYED, {"sink.bulk-flush.backoff.max-retries": "1"}) + "INSERT INTO strict VALUES (8, '8');", "cluster_block_exception")
    threading.Timer(1.5, search.ask, ["PUT", "/strict/_settings", {"index.blocks.read_only_allow_delete": None}]).start()
    writes(tour, table(search.url, "strict", KEYED) + "INSERT INTO strict VALUES (8, '8');")
    same(tour, "strict/8" in search.documents("strict"), True)


def kills(tour: Tour, args: argparse.Namespace, directory: str) -> None:
    """Counts come, change and go; without a key no row is lost."""
    search, rng = tour.database, random.Random(args.seed)
    script = (
        KEYS.format(directory=directory) + "SET 'parallelism.default' = '2';" + numbers(args.rows, args.rows // (2 * args.faults + 2))
        + table(search.url, "counts", "k INT, total BIGINT, PRIMARY KEY (k) NOT ENFORCED") + table(search.url, "log", "n INT")
        + "BEGIN STATEMENT SET; INSERT INTO counts SELECT MOD(n, 997), SUM(CAST(n AS BIGINT)) FROM numbers GROUP BY MOD(n, 997) HAVING MOD(SUM(CAST(n AS BIGINT)), 3) > 0; "
        + "INSERT INTO log SELECT n FROM numbers WHERE MOD(n, 20) = 0; END;")
    job, struck = Job(tour.binary, script, directory), collections.Counter()
    try:
        job.start()
        until(job.has_checkpoint, "there is no checkpoint", job)
        for number in range(args.faults):
            time.sleep(rng.uniform(0.3, 1))
            if job.process.poll() is not None:
                break
            what = "the server" if number % 3 == 1 else "the job"
            struck[what] += 1
            if what == "the job":
                job.kill()
                job.start()
            else:
                search.stop()
                search.start()
                search.wait()
        check(job.process.wait(600) == 0, f"the job has failed: see {job.log}")
    finally:
        job.kill()
    sums = {k: sum(range(k or 997, args.rows + 1, 997)) for k in range(997)}
    same(tour, search.documents("counts"), {f"counts/{k}": {"k": k, "total": total} for k, total in sums.items() if total % 3})
    added = [document["n"] for document in search.documents("log").values()]
    same(tour, set(added), set(range(20, args.rows + 1, 20)))
    print(f"the index is right after {dict(struck)} kills; without a key {len(added) - len(set(added))} of {len(set(added))} rows are there twice")


@contextlib.contextmanager
def mock(answer: Callable[[list[dict]], int | list[int]], certificate: str | None = None) -> Iterator[tuple[str, list]]:
    """Answers each request by a status, or by one for each change. Gives its URL, and the path, login and changes of each request."""
    requests = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            lines = [json.loads(line) for line in self.rfile.read(int(self.headers["content-length"])).splitlines()]
            changes = [line["update"] | {"v": document["doc"]["v"]} for line, document in zip(lines[::2], lines[1::2], strict=True)]
            requests.append((self.path.split("?")[0], self.headers["authorization"], changes))
            said = answer(changes)
            items = [{"update": {"status": status, **({"error": {"type": "rejected", "reason": "busy"}} if status > 299 else {})}}
                     for status in ([] if isinstance(said, int) else said)]
            body = json.dumps({"items": items}).encode()
            self.send_response(said if isinstance(said, int) else 200)
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", server.free_port()), Handler) as listener:
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate, f"{certificate}.key")
            listener.socket = context.wrap_socket(listener.socket, server_side=True)
        threading.Thread(target=listener.serve_forever, daemon=True).start()
        try:
            yield f"http{'s' if certificate else ''}://127.0.0.1:{listener.server_port}", requests
        finally:
            listener.shutdown()


def answers(tour: Tour, directory: str) -> None:
    """What a real server does only under load, and logins and TLS."""
    rng, taken = random.Random(1), collections.defaultdict(list)

    def busy(changes: list[dict]) -> int | list[int]:
        if rng.random() < 0.2:
            return rng.choice([429, 502, 503])
        statuses = [rng.choice([200, 200, 429, 409, 503]) for _ in changes]
        for change, status in zip(changes, statuses, strict=True):
            taken[change["_id"]] += [int(change["v"])] * (status == 200)
        return statuses

    quick = {"sink.bulk-flush.backoff.delay": "1 ms", "sink.bulk-flush.backoff.strategy": "CONSTANT", "sink.bulk-flush.backoff.max-retries": "99"}
    with mock(busy) as (url, requests):
        writes(tour, numbers(2000) + table(url, "t", KEYED, quick | {"sink.bulk-flush.max-actions": "100"}) + "INSERT INTO t SELECT MOD(n, 70), CAST(n AS STRING) FROM numbers;")
        # Nothing is taken twice, and nothing overtakes.
        same(tour, [key for key, values in taken.items() if values != sorted(set(values))], [])
        same(tour, (sorted(values[-1] for values in taken.values()), max(len(changes) for _, _, changes in requests)), (list(range(1931, 2001)), 70))
    one = "INSERT INTO t VALUES (1, 'a');"
    for said, options, part, count in [([429], {"sink.bulk-flush.backoff.max-retries": "2"}, "429 rejected: busy", 3), (401, {}, "'password'", 1),
                                       (429, {"sink.bulk-flush.backoff.strategy": "DISABLED"}, "429", 1), ([403], {"failure-handler": "ignore"}, "403", 1),
                                       (200, {}, "no answer of _bulk", 1)]:
        with mock(lambda _, said=said: said) as (url, requests):
            tour.fails("SET 'restart-strategy.type' = 'none';" + table(url, "t", KEYED, options) + one, part)
            same(tour, len(requests), count)
    certificate = f"{directory}/server.pem"
    subprocess.run(["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2", "-subj", "/CN=search", "-keyout", f"{certificate}.key", "-out", certificate,
                    "-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=critical,CA:FALSE"], check=True, capture_output=True)
    with mock(lambda changes: [201] * len(changes), certificate) as (url, requests):
        tour.fails(table(url, "t", KEYED) + one, "ssl.certificate-authorities")
        writes(tour, table(url, "t", KEYED, {"ssl.certificate-authorities": certificate, "username": "al", "password": "p:w", "connection.path-prefix": "/v1"}) + one)
        writes(tour, table(url, "t", KEYED, {"allow-insecure": "true", "connector": "elasticsearch-6", "document-type": "row"}) + one)
        change = {"_index": "t", "_id": "1", "v": "a"}
        same(tour, requests, [("/v1/_bulk", "Basic " + base64.b64encode(b"al:p:w").decode(), [change]), ("/_bulk", None, [change | {"_type": "row"}])])
    # Nothing but a checkpoint sends these rows.
    with mock(lambda changes: [201] * len(changes)) as (url, requests):
        os.mkdir(f"{directory}/flush")
        never = {f"sink.bulk-flush.{name}": "0" for name in ("interval", "max-actions", "max-size")}
        job = Job(tour.binary, KEYS.format(directory=f"{directory}/flush") + numbers(10**6, 20) + table(url, "t", KEYED, never) + "INSERT INTO t SELECT n, 'a' FROM numbers;", f"{directory}/flush")
        try:
            job.start()
            until(lambda: len(requests) > 1, "checkpoints do not send what waits", job)
        finally:
            job.kill()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("binary")
    parser.add_argument("--faults", type=int, default=2)
    parser.add_argument("--rows", type=int, default=40_000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--only-mock", action="store_true")
    args = parser.parse_args()
    directory = tempfile.mkdtemp(prefix="search-", dir="/tmp")
    os.chmod(directory, 0o755)
    programs = None if args.only_mock else conda.installed("opensearch", "opensearch=3.5")
    search = programs and Search(programs, f"{directory}/node")
    tour = Tour(args.binary, search)
    try:
        if search:
            search.start()
        answers(tour, directory)
        if search:
            search.wait()
            documents(tour)
            refusals(tour)
            kills(tour, args, directory)
        else:
            print("NOT CHECKED: a real OpenSearch, which is not on this machine")
    finally:
        if search:
            search.stop()
    shutil.rmtree(directory)
    print(f"{tour.checks} checks of indices passed")


if __name__ == "__main__":
    main()
