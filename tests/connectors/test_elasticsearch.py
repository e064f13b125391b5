"""The Elasticsearch sink against OpenSearch, also under kills, and against a mock that returns every kind of error."""

from __future__ import annotations

import base64
import collections
import contextlib
import http.server
import json
import os
import random
import ssl
import subprocess
import threading
import time
from collections.abc import Callable, Iterator

import pytest

from harness.checks import check
from harness.jobs.job import KEYS, Job, wait_for
from harness.jobs.runner import SqlRunner
from harness.pipelines.rounds import Round
from harness.pipelines.sinks import OpenSearchSink
from server import free_port

KEYED = "id INT, v STRING, PRIMARY KEY (id) NOT ENFORCED"


def table(hosts: str, name: str, columns: str, options: dict[str, str] | None = None) -> str:
    given = {"connector": "elasticsearch-7", "hosts": hosts, "index": name} | (options or {})
    return f"CREATE TABLE {name} ({columns}) WITH (" + ", ".join(f"'{option}' = '{value}'" for option, value in given.items()) + ");\n"


def numbers(count: int, rate: int = 1_000_000) -> str:
    return (f"CREATE TABLE numbers (n INT) WITH ('connector' = 'datagen', 'rows-per-second' = '{rate}', 'fields.n.kind' = 'sequence', "
            f"'fields.n.start' = '1', 'fields.n.end' = '{count}');\n")


def same(found: object, expected: object) -> None:
    check(found == expected, f"expected {str(expected)[:1000]}\ngot      {str(found)[:1000]}")


@pytest.fixture
def runner(binary):
    return SqlRunner(binary, "SET 'table.local-time-zone' = 'UTC';")


def test_ids_indices_and_values(runner, opensearch):
    """Ids, indices and values are those of Flink."""
    search = opensearch
    columns = ("s STRING, d DATE, at TIMESTAMP(3), n DECIMAL(5, 2), tags ARRAY<STRING>, place ROW<x DOUBLE, ok BOOLEAN>, b BYTES, "
               "PRIMARY KEY (s, d, at, n) NOT ENFORCED")
    row = "('a \"ü\"', DATE '2024-02-29', TIMESTAMP '2024-02-29 10:00:00', 1.5, ARRAY['x'], ROW(0.5e0, TRUE), x'00ff')"
    runner.succeeds(table(search.url, "kinds", columns, {"document-id.key-delimiter": "$", "connector": "opensearch"}) + f"INSERT INTO kinds VALUES {row};")
    same(search.documents("kinds"), {'kinds/a "ü"$2024-02-29$2024-02-29T10:00$1.50': {
        "s": 'a "ü"', "d": "2024-02-29", "at": "2024-02-29 10:00:00", "n": 1.5, "tags": ["x"], "place": {"x": 0.5, "ok": True}, "b": "AP8="}})
    rows = "VALUES (1, 'eu', TO_TIMESTAMP_LTZ(82800, 0)), (2, CAST(NULL AS STRING), TO_TIMESTAMP_LTZ(0, 0))"
    for index in ["by-{region}", "by-{at|yyyy.MM.dd}-day", "by-{now()|''now''}"]:
        runner.succeeds("SET 'table.local-time-zone' = 'Asia/Tokyo';"
               + table(search.url, "t", "id INT, region STRING, at TIMESTAMP_LTZ(0), PRIMARY KEY (id) NOT ENFORCED", {"index": index}) + f"INSERT INTO t {rows}"
               + (";" if "now" in index else " ON CONFLICT DO DEDUPLICATE;"))
    same(sorted(search.documents("by-*")), ["by-1970.01.01-day/2", "by-1970.01.02-day/1", "by-eu/1", "by-now/1", "by-now/2", "by-null/2"])
    # An update moves its document to another index.
    moved = table(search.url, "moved", "k STRING, n BIGINT, PRIMARY KEY (k) NOT ENFORCED", {"index": "moved-{n}", "sink.bulk-flush.max-actions": "1"})
    runner.succeeds(moved + "INSERT INTO moved SELECT k, COUNT(*) FROM (VALUES ('a'), ('b'), ('a')) AS t (k) GROUP BY k;")
    same(sorted(search.documents("moved-*")), ["moved-1/b", "moved-2/a"])
    search.ask("PUT", "/sums/_doc/a", {"note": "kept"})
    query = "SELECT k, SUM(v) FROM (VALUES ('a', 1), ('b', 5), ('a', 2), ('c', 1), ('b', 9)) AS t (k, v) GROUP BY k HAVING SUM(v) < 10;"
    runner.succeeds(table(search.url, "sums", "k STRING, total BIGINT, PRIMARY KEY (k) NOT ENFORCED", {"sink.retry-on-conflicts": "2"}) + "INSERT INTO sums " + query)
    found = search.documents("sums")
    same({name: document["total"] for name, document in found.items()}, {"sums/a": 3, "sums/c": 1})
    search.ask("PUT", "/sums/_doc/d", {"note": "kept"})
    runner.succeeds(table(search.url, "sums", "k STRING, total BIGINT, PRIMARY KEY (k) NOT ENFORCED") + "INSERT INTO sums VALUES ('d', 1), ('d', 2);")
    same(search.documents("sums")["sums/d"], {"note": "kept", "k": "d", "total": 2})
    # More than the server takes at once, and the first host is away.
    hosts = f"http://127.0.0.1:{free_port()};{search.url}/"
    runner.succeeds(numbers(1000) + table(hosts, "added", "v STRING") + "INSERT INTO added SELECT REPEAT('x', 1500) FROM numbers;")
    same(len(search.documents("added")), 1000)


def test_rejected_documents(runner, opensearch):
    search = opensearch
    search.ask("PUT", "/strict", {"mappings": {"properties": {"v": {"type": "integer"}}}})
    rows = "INSERT INTO strict VALUES (1, '1'), (2, 'two'), (3, '3');"
    runner.fails(table(search.url, "strict", KEYED) + rows, '"_id":"2"', "mapper_parsing_exception", "two")
    long_id = "INSERT INTO strict VALUES ('4', '4'), (REPEAT('x', 600), '5'), ('', '6'), ('7', 'seven');"
    said = runner.succeeds(table(search.url, "strict", KEYED.replace("INT", "STRING"), {"failure-handler": "ignore"}) + long_id).stderr
    check("LOST" in said, f"nobody is told of documents that are left out: {said}")
    same(sorted(search.documents("strict")), ["strict/1", "strict/3", "strict/4"])
    runner.fails(table(search.url, "t", KEYED, {"index": "Upper"}) + "INSERT INTO t VALUES (1, 'a');", "must be lowercase")
    runner.fails(table(search.url, "t", KEYED, {"index": "a-{w}"}) + "INSERT INTO t VALUES (1, 'a');", "there is no column `w`")
    runner.fails("CREATE TABLE endless (n INT) WITH ('connector' = 'datagen');" + table(search.url, "t", "n BIGINT") + "INSERT INTO t SELECT COUNT(*) FROM endless;", "doesn't support consuming update")
    # As when the disk is full.
    search.ask("PUT", "/strict/_settings", {"index.blocks.read_only_allow_delete": True})
    runner.fails(table(search.url, "strict", KEYED, {"sink.bulk-flush.backoff.max-retries": "1"}) + "INSERT INTO strict VALUES (8, '8');", "cluster_block_exception")
    threading.Timer(1.5, search.ask, ["PUT", "/strict/_settings", {"index.blocks.read_only_allow_delete": None}]).start()
    runner.succeeds(table(search.url, "strict", KEYED) + "INSERT INTO strict VALUES (8, '8');")
    same("strict/8" in search.documents("strict"), True)


def test_errors_of_an_index_lose_no_document(runner, opensearch):
    search, once = opensearch, {"failure-handler": "ignore", "sink.bulk-flush.backoff.max-retries": "0"}
    insert = "INSERT INTO t VALUES (1, 'a');"
    search.ask("PUT", "/one", {"aliases": {"both": {}}})
    search.ask("PUT", "/two", {"aliases": {"both": {}}})
    search.ask("PUT", "/piped", {"settings": {"index.default_pipeline": "absent"}})
    search.ask("PUT", "/routed", {"mappings": {"_routing": {"required": True}}})
    runner.fails(table(search.url, "t", "id INT, v STRING", once | {"index": "both"}) + insert, "no write index")
    for index, error in [("piped", "does not exist"), ("routed", "routing"), ("Upper", "lowercase")]:
        runner.fails(table(search.url, "t", KEYED, once | {"index": index}) + insert, error)
    search.ask("PUT", "/_cluster/settings", {"persistent": {"cluster.max_shards_per_node": 1}})
    try:
        runner.fails(table(search.url, "t", KEYED, once | {"index": "today"}) + insert, "this action would add")
    finally:
        threading.Timer(1, search.ask, ["PUT", "/_cluster/settings", {"persistent": {"cluster.max_shards_per_node": None}}]).start()
    runner.succeeds(table(search.url, "t", KEYED, {"index": "today"}) + insert)
    same(list(search.documents("today")), ["today/1"])


def test_data_streams(runner, opensearch):
    search = opensearch
    search.ask("PUT", "/_index_template/streams", {"index_patterns": ["to-stream"], "data_stream": {}})
    columns, rows = "`@timestamp` STRING, target STRING", "INSERT INTO t VALUES ('2024-01-01T00:00:00Z', 'stream'), ('2024-01-01T00:00:01Z', 'index');"
    runner.succeeds(table(search.url, "t", columns, {"index": "to-{target}"}) + rows)
    same([len(search.documents(f"to-{target}")) for target in ("stream", "index")], [1, 1])
    keyed = table(search.url, "t", columns + ", PRIMARY KEY (target) NOT ENFORCED", {"index": "to-stream", "failure-handler": "ignore"})
    runner.fails(keyed + rows, "remove the table's PRIMARY KEY")


def test_upserts_into_an_alias_of_several_indexes_are_rejected(runner, opensearch):
    script = table(opensearch.url, "rolled", "id INT PRIMARY KEY NOT ENFORCED") + "INSERT INTO rolled VALUES (1);"
    opensearch.ask("PUT", "/rolled-1", {"aliases": {"rolled": {"is_write_index": True}}})
    runner.succeeds(script)
    opensearch.ask("POST", "/rolled/_rollover", {})
    runner.fails(script, "several indexes")
    same(list(opensearch.documents("rolled")), ["rolled-1/1"])


def test_upsert_replaces_maps(runner, opensearch):
    opensearch.ask("PUT", "/maps/_doc/1", {"note": "kept"})
    maps = table(opensearch.url, "maps", "id INT PRIMARY KEY NOT ENFORCED, m MAP<STRING, INT>, r ROW<m MAP<STRING, INT>>")
    for entries in ["MAP['a', 1, 'b', 2]", "MAP['b', 3]"]:
        runner.succeeds(maps + f"INSERT INTO maps SELECT id, {entries}, ROW({entries}) FROM (VALUES (1), (2)) AS t (id);")
    fields = {"m": {"b": 3}, "r": {"m": {"b": 3}}}
    same(opensearch.documents("maps"), {"maps/1": {"note": "kept", "id": 1} | fields, "maps/2": {"id": 2} | fields})


def test_key_with_the_id_of_another_key_is_a_bad_row(runner, opensearch, directory):
    columns = "a STRING, b STRING, n BIGINT, PRIMARY KEY (a, b) NOT ENFORCED"
    pairs = table(opensearch.url, "pairs", columns)
    runner.fails(pairs + "INSERT INTO pairs VALUES ('a_b', 'c', 1), ('a', 'b_c', 2), ('x', 'y', 3);", "another key has this id")
    runner.succeeds(pairs + "INSERT INTO pairs VALUES ('a_b', 'c', 4);")
    expected = {"pairs/a_b_c": {"a": "a_b", "b": "c", "n": 4}, "pairs/x_y": {"a": "x", "b": "y", "n": 3}}
    same(opensearch.documents("pairs"), expected)

    def delete(a: str, b: str) -> None:
        with open(f"{directory}/changes.json", "w", encoding="utf-8") as file:
            json.dump({"op": "d", "before": {"a": a, "b": b, "n": 4}}, file)
        runner.succeeds(pairs + f"CREATE TABLE changes ({columns}) WITH ('connector' = 'filesystem', 'path' = '{directory}/changes.json', "
                        "'format' = 'debezium-json'); INSERT INTO pairs SELECT * FROM changes;")

    delete("a", "b_c")
    delete("never_written", "z")
    same(opensearch.documents("pairs"), expected)
    delete("a_b", "c")
    same(list(opensearch.documents("pairs")), ["pairs/x_y"])

    apart = table(opensearch.url, "apart", columns, {"document-id.key-delimiter": "|"})
    runner.succeeds(apart + "INSERT INTO apart VALUES ('a_b', 'c', 1), ('a', 'b_c', 2);")
    same(sorted(opensearch.documents("apart")), ["apart/a_b|c", "apart/a|b_c"])


def test_appends_are_exactly_once_through_crashes_rescales_and_a_rollover(binary, opensearch, directory, monkeypatch):
    search = opensearch
    search.ask("PUT", "/_index_template/events", {"index_patterns": ["events"], "data_stream": {}})
    script = (KEYS.format(directory=directory) + "CREATE TABLE numbers (n INT) WITH ('connector' = 'filesystem', 'format' = 'csv', "
              f"'path' = '{directory}/input', 'source.monitor-interval' = '50 ms');" + table(search.url, "events", "`@timestamp` STRING, n INT, r STRING")
              + "INSERT INTO events SELECT '2024-01-01', n, UUID() FROM numbers;")
    os.mkdir(f"{directory}/input")
    expected = []

    def feed() -> None:
        added = range(len(expected), len(expected) + 50)
        expected.extend(added)
        with open(f"{directory}/next", "w", encoding="utf-8") as file:
            file.writelines(f"{n}\n" for n in added)
        os.rename(f"{directory}/next", f"{directory}/input/{len(expected)}.csv")

    def written() -> list[int]:
        return sorted(document["n"] for document in search.documents("events*").values())

    for parallelism, fault in [(1, "before-commit:1"), (3, "after-commit:1"), (2, "before-commit:1"), (1, "")]:
        monkeypatch.setenv("STREAMKEEPER_FAULT", fault)
        job = Job(binary, f"SET 'parallelism.default' = '{parallelism}';" + script, directory)
        for _ in range(3):
            feed()
        try:
            job.start()
            wait_for(lambda job=job: job.process.poll() is not None or len(written()) >= len(expected), "rows are missing")
        finally:
            job.kill()
        if fault == "after-commit:1":
            search.ask("POST", "/events/_rollover")
    same(written(), expected)


def test_appends_report_bad_rows_before_their_checkpoint(runner, opensearch, directory):
    search = opensearch
    search.ask("PUT", "/typed", {"mappings": {"properties": {"v": {"type": "integer"}}}})
    script = ("SET 'execution.checkpointing.interval' = '1 min';" + table(search.url, "typed", "v STRING")
              + "INSERT INTO typed VALUES ('1'), ('two'), ('1');")
    runner.fails(script, "mapper_parsing_exception")
    same(search.documents("typed"), {})

    letters = table(search.url, "letters", "row_data STRING") + "SET 'table.exec.dead-letter-table' = 'letters';"
    runner.succeeds(letters + script)
    same(list(search.documents("typed").values()), [{"v": "1"}] * 2)
    same(list(search.documents("letters").values()), [{"row_data": '{"v":"two"}'}])
    same(search.documents("streamkeeper-staging-typed"), {})


def test_immense_term_is_a_bad_row_exactly_if_the_server_rejects_it(runner, opensearch):
    search = opensearch
    keyword = {"type": "keyword"}
    mappings = [keyword, keyword | {"ignore_above": 256}, keyword | {"ignore_above": 20000}, keyword | {"index": False},
                keyword | {"index": False, "doc_values": False}, {"type": "text"}, {"type": "text", "analyzer": "keyword"},
                {"type": "text", "fields": {"raw": keyword}}, None]
    fields = {f"f{at}": mapping for at, mapping in enumerate(mappings) if mapping}
    values = ["REPEAT('x', 32766)", "REPEAT('x', 32767)", "REPEAT('é', 16384)"]
    cases = [(at, value) for at in range(len(mappings)) for value in values]
    inserts = "INSERT INTO t " + " UNION ALL ".join(f"SELECT {n}, MAP['f{at}', ARRAY[{value}]]" for n, (at, value) in enumerate(cases)) + ";"

    stored = {}
    for guarantee in ("at-least-once", "exactly-once"):
        search.ask("PUT", f"/{guarantee}", {"mappings": {"properties": {"m": {"properties": fields}}}})
        script = table(search.url, "letters", "error_message STRING", {"index": f"letters-{guarantee}"}) + "SET 'table.exec.dead-letter-table' = 'letters';"
        script += table(search.url, "t", "n INT, m MAP<STRING, ARRAY<STRING>>", {"index": guarantee, "sink.delivery-guarantee": guarantee})
        runner.succeeds("SET 'execution.checkpointing.interval' = '1 min';" + script + inserts)
        stored[guarantee] = sorted(document["n"] for document in search.documents(guarantee).values())
        same(len(search.documents(f"letters-{guarantee}")), 9)
    same(stored["exactly-once"], stored["at-least-once"])


def test_commit_that_is_repeated_after_a_rollover_adds_no_row(binary, opensearch, directory, monkeypatch):
    search = opensearch
    search.ask("PUT", "/_index_template/resumed", {"index_patterns": ["resumed"], "data_stream": {}})
    script = KEYS.format(directory=directory).replace("150 ms", "1 h") + numbers(10) + table(search.url, "resumed", "`@timestamp` STRING, n INT")
    job = Job(binary, script + "SET 'parallelism.default' = '1'; INSERT INTO resumed SELECT '2024-01-01', n FROM numbers;", directory)
    try:
        with monkeypatch.context() as patch:
            patch.setenv("STREAMKEEPER_FAULT", "before-commit:1")
            job.start()
        job.process.wait(120)
        # Write what a commit that crashes after four rows leaves.
        [(name, chunk)] = search.documents("streamkeeper-staging-resumed").items()
        for position, document in enumerate(chunk["rows"].splitlines()[1::2][:4]):
            search.ask("PUT", f"/resumed/_create/{name.split('/')[1]}-{position:x}", json.loads(document))
        search.ask("POST", "/resumed/_rollover")
        job.start()
        check(job.process.wait(120) == 0, f"see {job.log}")
    finally:
        job.kill()
    same(sorted(document["n"] for document in search.documents("resumed").values()), list(range(1, 11)))


def test_row_that_only_the_commit_rejects_is_written_after_a_change_of_the_mapping(binary, opensearch, directory):
    search = opensearch
    # The sink does not follow `copy_to`.
    search.ask("PUT", "/terms", {"mappings": {"properties": {"v": {"type": "keyword", "ignore_above": 256, "copy_to": "all"}, "all": {"type": "keyword"}}}})
    script = KEYS.format(directory=directory) + numbers(3) + table(search.url, "terms", "n INT, v STRING")
    job = Job(binary, script + "INSERT INTO terms SELECT n, REPEAT('x', n * 15000) FROM numbers;", directory)
    try:
        job.start()
        check(job.process.wait(120) == 1, "the server takes an immense term")
        with open(job.log, encoding="utf-8") as log:
            check("change the mapping" in log.read(), f"see {job.log}")
        search.ask("PUT", "/terms/_mapping", {"properties": {"all": {"type": "keyword", "ignore_above": 256}}})
        job.start()
        check(job.process.wait(120) == 0, f"see {job.log}")
    finally:
        job.kill()
    same(sorted(document["n"] for document in search.documents("terms").values()), [1, 2, 3])


def test_missing_privilege_for_staging_names_at_least_once(runner):
    script = "SET 'execution.checkpointing.interval' = '1 min';"
    with mock(lambda _: 403) as (url, _):
        runner.fails(script + table(url, "t", "v STRING") + "INSERT INTO t VALUES ('a');", "streamkeeper-staging-t", "'at-least-once'")


def test_random_pipelines(binary, directory, postgres, opensearch):
    """The long round is in tests/sql/test_pipelines.py."""
    Round(binary, directory, postgres, OpenSearchSink, opensearch).check("2950..2952")


def test_index_is_exact_under_kills(runner, opensearch, parameters, directory):
    """Counts come, change and go; without a key each row is there once."""
    args = parameters(faults=(1, 12), rows=40_000)
    search, rng = opensearch, random.Random(args.seed)
    script = (
        KEYS.format(directory=directory) + "SET 'parallelism.default' = '2';" + numbers(args.rows, args.rows // (2 * args.faults + 2))
        + table(search.url, "counts", "k INT, total BIGINT, PRIMARY KEY (k) NOT ENFORCED") + table(search.url, "log", "n INT")
        + "BEGIN STATEMENT SET; INSERT INTO counts SELECT MOD(n, 997), SUM(CAST(n AS BIGINT)) FROM numbers GROUP BY MOD(n, 997) HAVING MOD(SUM(CAST(n AS BIGINT)), 3) > 0; "
        + "INSERT INTO log SELECT n FROM numbers WHERE MOD(n, 20) = 0; END;")
    job, struck = Job(runner.binary, script, directory), collections.Counter()
    try:
        job.start()
        wait_for(job.has_checkpoint, "there is no checkpoint", job)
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
    same(search.documents("counts"), {f"counts/{k}": {"k": k, "total": total} for k, total in sums.items() if total % 3})
    added = [document["n"] for document in search.documents("log").values()]
    same(sorted(added), list(range(20, args.rows + 1, 20)))
    print(f"the indexes are right after {dict(struck)} kills")


@contextlib.contextmanager
def mock(answer: Callable[[list[dict]], int | list[int]], certificate: str | None = None) -> Iterator[tuple[str, list]]:
    """Answers each request by a status, or by one for each change. Gives its URL, and the path, login and changes of each request."""
    requests = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_error(403)

        def do_POST(self) -> None:
            if "/_bulk" not in self.path:
                self.send_error(403)
                return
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

    with http.server.ThreadingHTTPServer(("127.0.0.1", free_port()), Handler) as listener:
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate, f"{certificate}.key")
            listener.socket = context.wrap_socket(listener.socket, server_side=True)
        threading.Thread(target=listener.serve_forever, daemon=True).start()
        try:
            yield f"http{'s' if certificate else ''}://127.0.0.1:{listener.server_port}", requests
        finally:
            listener.shutdown()


def test_retries_authentication_and_tls(runner, directory):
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
        runner.succeeds(numbers(2000) + table(url, "t", KEYED, quick | {"sink.bulk-flush.max-actions": "100"}) + "INSERT INTO t SELECT MOD(n, 70), CAST(n AS STRING) FROM numbers;")
        # Nothing is taken twice, and nothing overtakes.
        same([key for key, values in taken.items() if values != sorted(set(values))], [])
        same((sorted(values[-1] for values in taken.values()), max(len(changes) for _, _, changes in requests)), (list(range(1931, 2001)), 70))
    one = "INSERT INTO t VALUES (1, 'a');"
    for said, options, part, count in [([429], {"sink.bulk-flush.backoff.max-retries": "2"}, "429 rejected: busy", 3), (401, {}, "'password'", 1),
                                       (429, {"sink.bulk-flush.backoff.strategy": "DISABLED"}, "429", 1), ([403], {"failure-handler": "ignore"}, "403", 1),
                                       (200, {}, "invalid _bulk response", 1)]:
        with mock(lambda _, said=said: said) as (url, requests):
            runner.fails("SET 'restart-strategy.type' = 'none';" + table(url, "t", KEYED, options) + one, part)
            same(len(requests), count)
    certificate = f"{directory}/server.pem"
    subprocess.run(["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2", "-subj", "/CN=search", "-keyout", f"{certificate}.key", "-out", certificate,
                    "-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=critical,CA:FALSE"], check=True, capture_output=True)
    with open(f"{directory}/password", "w") as file:
        file.write("p:w\n")
    with mock(lambda changes: [201] * len(changes), certificate) as (url, requests):
        runner.fails(table(url, "t", KEYED) + one, "ssl.certificate-authorities")
        runner.succeeds(table(url, "t", KEYED, {"ssl.certificate-authorities": certificate, "username": "al", "password": f"${{file:{directory}/password}}", "connection.path-prefix": "/v1"}) + one)
        runner.succeeds(table(url, "t", KEYED, {"allow-insecure": "true", "connector": "elasticsearch-6", "document-type": "row"}) + one)
        change = {"_index": "t", "_id": "1", "v": "a"}
        same(requests, [("/v1/_bulk", "Basic " + base64.b64encode(b"al:p:w").decode(), [change]), ("/_bulk", None, [change | {"_type": "row"}])])
    # Nothing but a checkpoint sends these rows.
    with mock(lambda changes: [201] * len(changes)) as (url, requests):
        os.mkdir(f"{directory}/flush")
        never = {f"sink.bulk-flush.{name}": "0" for name in ("interval", "max-actions", "max-size")}
        job = Job(runner.binary, KEYS.format(directory=f"{directory}/flush") + numbers(10**6, 20) + table(url, "t", KEYED, never) + "INSERT INTO t SELECT n, 'a' FROM numbers;", f"{directory}/flush")
        try:
            job.start()
            wait_for(lambda: len(requests) > 1, "checkpoints do not send what waits", job)
        finally:
            job.kill()
