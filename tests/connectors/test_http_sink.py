"""The `http` sink, checked by what a receiver gets: each committed row under exactly one key, in order."""

import base64
import json
import random
import re
import resource
import ssl
import subprocess
import time
import zipfile
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.repairs import Standalone
from harness.jobs.local_sql import run_sql, sql_error
from harness.servers.http_receiver import Receiver, Response

ADDRESS_SPACE = (3 << 30, 3 << 30)
BACKOFF = "http.sink.retry-strategy.exponential-delay.initial-backoff"
BATCH_SIZE = "http.sink.request.batch.size"
SINGLE = {"http.sink.writer.request.mode": "single"}
CHECKPOINTS = "SET 'execution.checkpointing.interval' = '100 ms';"
ONE_ROW = "INSERT INTO hook VALUES (1);"
SECRET = "s3cr3t-t0ken"


def hook(url, options=None, columns="id INT"):
    options = {"connector": "http", "url": url, BACKOFF: "5 ms"} | (options or {})
    return f"CREATE TEMPORARY TABLE hook ({columns}) WITH ({', '.join(f"'{name}' = '{value}'" for name, value in options.items())});"


def numbers(count, rate=100_000_000):
    return f"""CREATE TEMPORARY TABLE numbers (id INT, pt AS PROCTIME()) WITH ('connector' = 'datagen', 'rows-per-second' = '{rate}',
                 'fields.id.kind' = 'sequence', 'fields.id.start' = '1', 'fields.id.end' = '{count}');"""


def copy(url, count, options=None):
    return f"SET 'parallelism.default' = '1'; {numbers(count)} {hook(url, options)} INSERT INTO hook SELECT id FROM numbers;"


def dead_letters(path):
    return f"""CREATE TEMPORARY TABLE rejected (stage STRING, row_data STRING, error_message STRING)
                 WITH ('connector' = 'filesystem', 'path' = '{path}', 'format' = 'json');
               SET 'table.exec.dead-letter-table' = 'rejected';"""


def letters_in(path):
    return [json.loads(line) for file in Path(path).glob("[!._]*") for line in file.read_text().splitlines()]


def rejected_ids(path):
    return sorted(json.loads(letter["row_data"])["id"] for letter in letters_in(path))


def rejecting(*ids):
    return lambda request: Response(422, body="bad id") if any(row["id"] in ids for row in request.rows) else Response()


def up_to(count, without=()):
    return [number for number in range(1, count + 1) if number not in without]


def succeeds(binary, script, *arguments):
    done = run_sql(binary, script, *arguments)
    assert done.returncode == 0, done.stderr


@pytest.fixture
def receiver():
    receiver = Receiver()
    yield receiver
    receiver.close()
    assert not receiver.keys_with_several_bodies()


@pytest.fixture(scope="module")
def cluster(binary, module_directory):
    cluster = Standalone(binary, module_directory, "execution.checkpointing.default-interval=200ms",
                         "execution.checkpointing.savepoint-fallback-timeout=1s")
    yield cluster
    cluster.kill()


class Job:
    def __init__(self, cluster, name, script):
        self.cluster = cluster
        self.name = name
        self.command("run", "-d", script=script)

    def command(self, *words, script=None):
        if script:
            (self.cluster.directory / "job.sql").write_text(f"SET 'pipeline.name' = '{self.name}'; {script}")
        output = self.cluster.cli(*words, *(["-f", "job.sql"] if script else []))
        if submitted := re.search(r"JobID (\w{32})|Job (\w{32}) runs the new version", output):
            self.id = submitted[1] or submitted[2]
        return output

    def details(self):
        return self.cluster.get(f"/v1/streamkeeper/jobs/{self.id}")

    def await_end(self):
        until("the job ends", lambda: self.details()["state"] in ("FINISHED", "FAILED"), 180)
        return self.details()["error"]


def watched_file(directory, count):
    Path(directory, "input").mkdir()
    Path(directory, "input/rows").write_text("".join(f"{number}\n" for number in up_to(count)))
    return f"""CREATE TEMPORARY TABLE numbers (id INT) WITH ('connector' = 'filesystem', 'path' = '{directory}/input',
                 'format' = 'csv', 'source.monitor-interval' = '100 ms');"""


@pytest.mark.parametrize("has_backlog", [False, pytest.param(True, marks=pytest.mark.nightly)], ids=["steady", "backlog"])
def test_random_faults_leave_each_row_under_one_key_in_order(parameters, cluster, receiver, directory, has_backlog):
    """With a backlog, the sink is always full, so its checkpoints overtake queued rows."""
    settings = parameters(faults=(6, 12), rate=8000) if has_backlog else parameters(faults=(3, 40), rate=400)
    chance = random.Random(settings.seed)
    count = (settings.faults + 1) * settings.rate * 2
    bad_ids = set(chance.sample(up_to(count), settings.faults * 4))
    # The savepoint of an upgrade would drain the backlog.
    kinds = ["kill", "rescale"] if has_backlog else ["kill", "rescale", "upgrade"]
    faults = kinds + chance.choices(kinds, k=settings.faults - len(kinds))

    def respond(request):
        if chance.random() < 0.15:
            return Response(chance.choice([408, 409, 429, 500, 503]))
        response = rejecting(*bad_ids)(request)
        response.is_lost = chance.random() < 0.05
        return response

    def script():
        options = {"sink.requests.max-buffered": 500} if has_backlog else {BATCH_SIZE: chance.choice([3, 20, 500])}
        # A replay pairs `id` with another `source_id`, so a row that was posted too early cannot pass as a repetition.
        return f"""{CHECKPOINTS} {numbers(count) if has_backlog else numbers(count, settings.rate)} {dead_letters(f"{directory}/rejected")}
                   {hook(receiver.url, options, "id BIGINT, source_id INT")}
                   INSERT INTO hook SELECT COUNT(*) OVER (ORDER BY pt ROWS UNBOUNDED PRECEDING), id FROM numbers"""

    receiver.respond = respond
    job = Job(cluster, f"faults {has_backlog}", script())
    for fault in faults:
        posted = len(receiver.rows)
        until("more rows are posted", lambda posted=posted: len(receiver.rows) > posted or job.details()["state"] in ("FINISHED", "FAILED"))
        until("the job runs or has ended", lambda: job.details()["state"] in ("RUNNING", "FINISHED", "FAILED"))
        if len(receiver.rows) > count - settings.rate * 2:
            break
        print(f"{fault} after {len(receiver.rows)} rows")
        if fault == "kill":
            cluster.kill()
            cluster.start()
        elif fault == "rescale":
            job.command("rescale", job.id, "-p", str(chance.choice(up_to(4, [job.details()["parallelism"]]))))
        else:
            job.command("upgrade", job.id, script=script())

    assert not job.await_end()
    assert receiver.ids() == up_to(count, bad_ids)
    assert rejected_ids(f"{directory}/rejected") == sorted(bad_ids)
    skipped = [json.loads(letter["row_data"]) for letter in letters_in(f"{directory}/rejected")]
    assert sorted(row["source_id"] for row in receiver.rows + skipped) == up_to(count)


def test_requests_follow_the_options_and_reruns_get_new_keys(binary, receiver, directory):
    Path(directory, "token").write_text(f"{SECRET}\n")
    options = SINGLE | {"insert-method": "PUT", "http.sink.header.X-Token": f"Bearer ${{file:{directory}/token}}"}
    url = receiver.url.replace("://", "://ada:p%40ss@") + "/a/b?c=d"
    for _ in range(2):
        succeeds(binary, hook(url, options, "id INT, note STRING") + "INSERT INTO hook VALUES (1, 'a' || CHR(10) || '\"é'), (1, NULL);")

    assert [json.loads(request.body) for request in receiver.requests] == [{"id": 1, "note": 'a\n"é'}, {"id": 1, "note": None}] * 2
    assert len({request.key for request in receiver.requests}) == 4
    request = receiver.requests[0]
    assert (request.method, request.path, request.headers["content-type"]) == ("PUT", "/a/b?c=d", "application/json")
    assert request.headers["x-token"] == f"Bearer {SECRET}"
    assert request.headers["authorization"] == "Basic " + base64.b64encode(b"ada:p@ss").decode()


@pytest.mark.parametrize(("options", "sizes"), [({BATCH_SIZE: 4}, [4, 4, 1]), ({"sink.flush-buffer.size": 28}, [3, 3, 3])])
def test_batches_respect_their_limits(binary, receiver, options, sizes):
    succeeds(binary, copy(receiver.url, 9, options))
    assert [len(request.rows) for request in receiver.requests] == sizes


def test_retry_waits_for_retry_after_and_success_codes_apply(binary, receiver):
    responses = iter([Response(429, {"Retry-After": "1"}), Response(409)])
    receiver.respond = lambda _: next(responses)
    succeeds(binary, hook(receiver.url, {"http.sink.success-codes": "2xx, 409,!202"}) + ONE_ROW)
    first, second = receiver.requests
    assert first.key == second.key
    assert second.received_at - first.received_at >= 1


@pytest.mark.parametrize("status", [307, 401, 404])
def test_configuration_error_is_no_dead_letter_and_shows_no_secret(binary, receiver, directory, status):
    receiver.respond = lambda request: Response(status, {"Location": f"{receiver.url}/moved"}, f"{request.path} {request.headers['x-token']}")
    table = hook(f"{receiver.url}/hooks/{SECRET}-path", {"http.sink.header.X-Token": SECRET})
    error = sql_error(binary, f"SET 'restart-strategy.type' = 'none'; {CHECKPOINTS} {dead_letters(directory)} {table} {ONE_ROW}")
    assert str(status) in error
    assert "Check 'url'" in error
    assert SECRET not in error
    assert len(receiver.requests) == 1
    assert not letters_in(directory)


def test_job_that_fails_before_a_checkpoint_posts_nothing(binary, receiver):
    script = copy(receiver.url, 50_000).replace("SELECT id", "SELECT id / (50000 - id)")
    assert "zero" in sql_error(binary, script)
    assert not receiver.requests


@pytest.mark.parametrize("mode", ["streaming", "batch"])
def test_bad_rows_at_the_end_of_input_become_dead_letters(binary, receiver, directory, mode):
    receiver.respond = rejecting(1, 7, 8, 20)
    succeeds(binary, f"SET 'execution.runtime-mode' = '{mode}'; {CHECKPOINTS} {dead_letters(directory)} {copy(receiver.url, 20)}")
    assert receiver.ids() == up_to(20, [1, 7, 8, 20])
    assert rejected_ids(directory) == [1, 7, 8, 20]
    assert all(letter["stage"] == "sink" and "422" in letter["error_message"] for letter in letters_in(directory))


@pytest.mark.parametrize(("repair", "is_bounded"), [
    ("credential", False),
    ("dead letters", True),
    *(pytest.param(*case, marks=pytest.mark.nightly) for case in [("credential", True), ("dead letters", False), ("url", True), ("url", False)]),
])
def test_failed_job_is_repaired_without_losing_or_repeating_rows(cluster, receiver, directory, repair, is_bounded):
    source = numbers(20) if is_bounded else watched_file(directory, 20)

    def script(path="/old", token="old", prefix=""):
        table = hook(receiver.url + path, {BATCH_SIZE: 4, "http.sink.header.Authorization": token})
        return f"SET 'restart-strategy.type' = 'none'; {prefix} {source} {table} INSERT INTO hook SELECT id FROM numbers"

    def respond(request):
        is_corrected = request.path == "/new" or request.headers["authorization"] == "new"
        return Response() if is_corrected or request.rows[0]["id"] < 9 else Response(404 if repair == "url" else 401)

    receiver.respond = rejecting(10) if repair == "dead letters" else respond
    job = Job(cluster, f"{repair} {is_bounded}", script())
    assert "cannot post to" in job.await_end()
    assert receiver.ids() == up_to(8)

    changes = {"credential": {"token": "new"}, "url": {"path": "/new"}, "dead letters": {"prefix": CHECKPOINTS + dead_letters(f"{directory}/rejected")}}
    job.command("upgrade", job.id, script=script(**changes[repair]))
    bad_ids = [10] if repair == "dead letters" else []
    until("the other rows are posted", lambda: 20 in receiver.ids())
    until("the dead letters are committed", lambda: rejected_ids(f"{directory}/rejected") == bad_ids)
    assert receiver.ids() == up_to(20, bad_ids)
    if is_bounded:
        assert not job.await_end()
    else:
        job.command("cancel", job.id)


@pytest.mark.nightly
@pytest.mark.parametrize(("table", "expected"), [("hook", [1, 2]), ("other", [])], ids=["corrected", "replaced"])
def test_upgrade_during_an_outage_sends_pending_requests_only_for_the_same_table(cluster, receiver, directory, table, expected):
    receiver.respond = lambda request: Response(503 if request.path == "/old" else 200)
    source = watched_file(directory, 2)
    job = Job(cluster, f"outage {table}", f"{source} {hook(f'{receiver.url}/old', {BACKOFF: '1 min'})} INSERT INTO hook SELECT id FROM numbers")
    until("a request", lambda: receiver.requests)

    sink = f"{hook(f'{receiver.url}/new')} INSERT INTO hook SELECT id FROM numbers".replace(" hook ", f" {table} ")
    if table == "other":
        with pytest.raises(pytest.fail.Exception, match="--allow-non-restored-state"):
            job.command("upgrade", job.id, script=source + sink)
    job.command("upgrade", job.id, *["--allow-non-restored-state"] * (table == "other"), script=source + sink)
    Path(directory, "input/.more").write_text("3\n")
    Path(directory, "input/.more").rename(Path(directory, "input/more"))
    until("the new row is posted", lambda: 3 in receiver.ids())
    assert receiver.ids() == [*expected, 3]
    job.command("cancel", job.id)


def test_outage_after_the_final_checkpoint_is_retried(binary, receiver):
    receiver.respond = lambda _: Response(503 if len(receiver.requests) in (2, 3) else 200)
    restarts = "SET 'restart-strategy.type' = 'fixed-delay'; SET 'restart-strategy.fixed-delay.delay' = '10 ms';"
    succeeds(binary, restarts + copy(receiver.url, 3, SINGLE | {"http.sink.max-retries": 0}))
    assert receiver.ids() == [1, 2, 3]


@pytest.mark.parametrize("flags", [pytest.param([], marks=pytest.mark.nightly), ["--drain"]], ids=["stop", "drain"])
def test_stop_passes_a_full_sink_and_posts_its_rows(cluster, receiver, directory, flags):
    table = hook(receiver.url, {"sink.requests.max-buffered": 1})
    settings = f"SET 'execution.checkpointing.interval' = '1 h'; {dead_letters(f'{directory}/rejected')}"
    job = Job(cluster, f"stop {len(flags)}", f"{settings} {watched_file(directory, 20_000)} {table} INSERT INTO hook SELECT id FROM numbers")
    until("the job runs", lambda: job.details()["state"] == "RUNNING")
    time.sleep(1)
    assert not receiver.requests

    job.command("stop", job.id, *flags)
    assert receiver.ids() == up_to(20_000)


def test_updating_query_is_posted_as_a_changelog(binary, receiver, directory):
    tables = hook(receiver.url, columns="op STRING, n BIGINT") + "CREATE TEMPORARY VIEW counts AS SELECT COUNT(*) AS n FROM numbers;"
    error = sql_error(binary, f"{watched_file(directory, 2)} {tables} INSERT INTO hook SELECT 'count', n FROM counts;")
    assert "doesn't support consuming update" in error and "TO_CHANGELOG(input => TABLE" in error
    succeeds(binary, f"{numbers(2)} {tables} INSERT INTO hook SELECT * FROM TO_CHANGELOG(input => TABLE counts);")
    assert receiver.rows[-1]["n"] == 2


@pytest.mark.parametrize(("options", "message"), [
    ({"url": f"http://ada:{SECRET}@127.0.0.1:port/"}, "http[s]://HOST"),
    ({"format": "csv"}, "is not json"),
    ({"http.sink.ignored-response-codes": "404"}, "Unsupported options:\n\nhttp.sink.ignored-response-codes"),
    ({"http.sink.success-codes": "2XX,7XX"}, "a list of statuses"),
    ({BATCH_SIZE: 0}, "a positive number"),
    ({"http.sink.header.Idempotency-Key": "1"}, "the sink sets this header"),
    ({"http.sink.header.A B": "1"}, "not a valid header name"),
    ({"http.sink.header.A": f"{SECRET}\r\nB: 1"}, "control character"),
    ({"http.sink.header.A": "${env:STREAMKEEPER_UNSET}"}, "STREAMKEEPER_UNSET is not set"),
])
def test_invalid_option_is_rejected_before_any_request(binary, receiver, options, message):
    error = sql_error(binary, hook(receiver.url, options) + ONE_ROW)
    assert message in error
    assert SECRET not in error
    assert not receiver.requests


def test_jobs_that_need_periodic_checkpoints_are_rejected_without_them(binary, receiver, directory):
    insert = f"{hook(receiver.url)} INSERT INTO hook SELECT id FROM numbers;"
    assert "never write a row" in sql_error(binary, f"SET 'execution.checkpointing.interval' = '0'; {watched_file(directory, 1)} {insert}")
    assert "could not become dead letters" in sql_error(binary, f"{dead_letters(directory)} {numbers(1)} {insert}")


def test_jar_with_an_http_connector_keeps_its_tables(binary, receiver, directory):
    def add_jar(factory):
        with zipfile.ZipFile(f"{directory}/connector.jar", "w", zipfile.ZIP_DEFLATED) as jar:
            jar.writestr("META-INF/services/org.apache.flink.table.factories.Factory", f"# http://example.com/license\n{factory}\n")
        return f"SET 'java.executable' = '{directory}/no-java'; ADD JAR '{directory}/connector.jar';"

    plain = f"CREATE TABLE hook (id INT) WITH ('connector' = 'http', 'url' = '{receiver.url}', 'format' = 'json'); {ONE_ROW}"
    flink = "org.apache.flink.connector.http.table.lookup.HttpLookupTableSourceFactory"
    assert "a JAR has an 'http' connector" in sql_error(binary, add_jar(flink) + plain)
    succeeds(binary, add_jar(flink) + hook(receiver.url) + ONE_ROW)
    succeeds(binary, add_jar("org.example.QueueFactory") + plain)
    assert receiver.ids() == [1, 1]


def test_server_certificate_must_be_trusted(binary, directory, cleanup):
    certificate, key = f"{directory}/server.pem", f"{directory}/server.key"
    subprocess.run(["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", "/CN=receiver",
                    "-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=critical,CA:FALSE",
                    "-out", certificate, "-keyout", key], check=True, capture_output=True)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=certificate)
    tls.load_cert_chain(certificate, key)
    tls.verify_mode = ssl.CERT_REQUIRED
    receiver = Receiver(tls)
    cleanup.callback(receiver.close)

    client = {"http.security.cert.client": certificate, "http.security.key.client": key}
    assert "invalid peer certificate" in sql_error(binary, hook(receiver.url, client) + ONE_ROW)
    succeeds(binary, hook(receiver.url, client | {"http.security.cert.server": certificate}) + ONE_ROW)
    assert receiver.ids() == [1]


def run_capped(binary, script):
    return subprocess.run([binary, "sql", "--quiet", "-e", script], check=False, capture_output=True, text=True, timeout=600,
                          preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_AS, ADDRESS_SPACE))


@pytest.mark.nightly
def test_million_rows_are_posted_in_order(binary, receiver):
    done = run_capped(binary, copy(receiver.url, 1_000_000))
    assert done.returncode == 0, done.stderr
    assert receiver.ids() == up_to(1_000_000)


@pytest.mark.nightly
@pytest.mark.parametrize("has_checkpoints", [False, True])
def test_rows_past_the_staging_limit_need_checkpoints(binary, receiver, has_checkpoints):
    # The receiver retains no padding.
    posted_ids = []
    receiver.receive = lambda request: posted_ids.extend(row["id"] for row in request.rows) or Response()
    done = run_capped(binary, f"""SET 'parallelism.default' = '1'; {CHECKPOINTS * has_checkpoints} {numbers(400_000)}
        {hook(receiver.url, columns="id INT, padding STRING")} INSERT INTO hook SELECT id, REPEAT('x', 1000) FROM numbers;""")
    if has_checkpoints:
        assert done.returncode == 0, done.stderr
        assert posted_ids == up_to(400_000)
    else:
        assert done.returncode == 1
        assert "more than 256 MiB of rows wait for one checkpoint. SET 'execution.checkpointing.interval'" in done.stderr
        assert not posted_ids
