"""Object stores that fail, or that are stricter than S3.

The main test records the requests of each stage of a job's life, and reruns the stage once for each request and error status.
The quick round runs a sample.
"""

import collections
import copy
import os
import random
import re
import subprocess
import time
import urllib.parse
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

from harness.checks import expect_that
from harness.servers.memory_store import Bucket, Response, error, serve

ROWS = 6
# The client's attempts of one request. A fault outlasts them, so that the job sees it.
ATTEMPTS = 6
DISCONNECT = 0
TRANSIENT = [DISCONNECT, 408, 429, 500, 502, 503, 504]
STATUSES = [*TRANSIENT, 301, 400, 401, 403, 404, 409, 412, 501]
# With these the request takes effect, and only its response is lost.
AFTER_EFFECT = [DISCONNECT, 500, 504]

SETTINGS = """SET 'execution.checkpointing.interval' = '100 ms'; SET 'execution.checkpointing.dir' = 's3://b/state';
    SET 'restart-strategy.type' = 'fixed-delay'; SET 'restart-strategy.fixed-delay.attempts' = '20'; SET 'restart-strategy.fixed-delay.delay' = '10 ms';"""
FILES = "CREATE TABLE o (n INT) WITH ('connector' = 'filesystem', 'path' = 's3://b/out', 'format' = 'csv');"
INPUT = "CREATE TABLE i (n INT) WITH ('connector' = 'filesystem', 'path' = 's3://b/in', 'format' = 'csv');"
LAKE = "CREATE CATALOG lake WITH ('type' = 'iceberg', 'catalog-type' = 'hadoop', 'warehouse' = 's3://b/lake');"


def numbers(count, rate):
    return f"""CREATE TABLE g (n INT) WITH ('connector' = 'datagen', 'rows-per-second' = '{rate}',
        'fields.n.kind' = 'sequence', 'fields.n.start' = '1', 'fields.n.end' = '{count}');"""


TO_FILES = SETTINGS + numbers(ROWS, 30) + FILES + "INSERT INTO o SELECT * FROM g;"
TO_ICEBERG = SETTINGS + numbers(ROWS, 30) + LAKE + "INSERT INTO lake.`default`.t SELECT * FROM g;"
OVERWRITE = SETTINGS + INPUT + FILES + "SET 'execution.runtime-mode' = 'batch'; INSERT OVERWRITE o SELECT * FROM i;"


def run(binary, respond, script, *options, crash_at=""):
    with serve(respond) as store:
        return subprocess.run([binary, "sql", "--quiet", "--format", "csv", "-p", "1", *store, *options, "-e", script], check=False,
                              capture_output=True, text=True, timeout=300, env=os.environ | {"STREAMKEEPER_FAULT": crash_at})


@dataclass
class Stage:
    """One process of a job, and the bucket that it starts with."""

    script: str
    bucket: Bucket
    origin: str = ""
    restarts: bool = False

    def options(self, bucket):
        """Resumes the newest run, if one has completed a checkpoint."""
        runs = [key.removesuffix("/_latest") for key in bucket.objects if key.endswith("/_latest")]
        path = runs[-1] if runs else self.origin
        return ["--from-checkpoint", f"s3://b/{path}", "--allow-non-restored-state"] if path else []

    def rows(self, binary, bucket):
        if LAKE not in self.script:
            return sorted(map(int, bucket.lines("out/")))
        done = run(binary, bucket.respond, LAKE + "SET 'execution.runtime-mode' = 'batch'; SELECT * FROM lake.`default`.t")
        return sorted(map(int, done.stdout.splitlines()[1:]))


def prepare(binary, name):
    bucket = Bucket()
    if name in ("start", "restart"):
        return Stage(TO_FILES, bucket, restarts=name == "restart")
    if name == "overwrite":
        return Stage(OVERWRITE, Bucket({"in/a.csv": "".join(f"{n + 1}\n" for n in range(ROWS)).encode(), "out/old.csv": b"0\n"}))

    script = TO_ICEBERG if name == "iceberg" else TO_FILES
    if name == "iceberg":
        run(binary, bucket.respond, LAKE + "CREATE TABLE lake.`default`.t (n INT)").check_returncode()
    crashed = run(binary, bucket.respond, script, crash_at="before-commit:1")
    assert crashed.returncode < 0, crashed.stderr
    # The final checkpoint has the same requests as any other.
    script = script.replace("100 ms", "1 h")
    if name != "import":
        return Stage(script, bucket)

    # Without its pointer, a checkpoint is imported with its pending output, as a savepoint is.
    [pointer] = [key for key in bucket.objects if key.endswith("/_latest")]
    checkpoint = re.search(rb'"retained":\[[\d,]*?(\d+)\]', bucket.objects.pop(pointer))[1].decode()
    return Stage(script, bucket, origin=pointer.replace("_latest", f"chk-{checkpoint}"))


class Injector:
    """Fails one request, which is identified by its shape and by how often that shape has occurred."""

    def __init__(self, stage, target=None, status=None):
        self.bucket = copy.deepcopy(stage.bucket)
        self.target = target
        self.status = status
        self.awaits_restart = stage.restarts
        self.counts = collections.Counter()
        self.failing = None
        self.failures_left = ATTEMPTS if status in TRANSIENT else 1
        self.has_written_state = False
        self.was_running = False

    def respond(self, request):
        if self.awaits_restart:
            self.has_written_state = True
            self.awaits_restart = not (request.method == "POST" and "uploadId" in request.query)
            return self.bucket.respond(request) if self.awaits_restart else error(400, "Restart")

        path = request.key or request.query.get("prefix", "")
        shape = " ".join([request.method, re.sub(r"[0-9a-f-]*\d[0-9a-f-]*", "*", path), *(name for name in request.query if name[0] != "X")])
        self.counts[shape] += 1
        if (shape, self.counts[shape]) == self.target:
            self.failing = (shape, path)
            self.was_running = self.has_written_state
        self.has_written_state |= "partNumber" in request.query or (request.method == "PUT" and "/state-0" in path)
        if (shape, path) != self.failing or not self.failures_left:
            return self.bucket.respond(request)

        self.failures_left -= 1
        if self.status in AFTER_EFFECT:
            self.bucket.respond(request)
        return Response(self.status)


def inject(binary, stage, target, status):
    """Returns the outcome, and records what is wrong with it."""
    store = Injector(stage, target, status)
    done = run(binary, store.respond, stage.script, *stage.options(store.bucket))
    what = f"status {status} at {target}: {done.stderr[-700:]}"
    if done.returncode:
        cause = {DISCONNECT: "connection", 301: "redirect", 404: "404|missing|not exist|no longer exists|not found|no completed"}.get(status, f"returned {status}")
        expect_that(f"the error lacks its cause; {what}", re.search(cause, done.stderr))
        # 501 is permanent, and a 404 can mean that data is lost.
        expect_that(f"a running job has ended; {what}", not store.was_running or status in (404, 501))
        resumed = run(binary, store.bucket.respond, stage.script, *stage.options(store.bucket))
        expect_that(f"the job cannot resume: {resumed.stderr}; {what}", resumed.returncode == 0)

    rows = stage.rows(binary, store.bucket)
    expect_that(f"the rows are {rows}; {what}", rows == list(range(1, ROWS + 1)))
    if done.returncode:
        return "failed, then resumed"
    return "exact" if store.failing else "not reached"


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("name", ["start", "restart", "resume", "import", "overwrite", "iceberg"])
def test_each_error_status_at_each_request(binary, parameters, name):
    options = parameters(faults=(6, 100_000), statuses=",".join(map(str, STATUSES)), threads=16)
    stage = prepare(binary, name)
    recorder = Injector(stage)
    done = run(binary, recorder.respond, stage.script, *stage.options(stage.bucket))
    assert done.returncode == 0, done.stderr

    requests = [(shape, index + 1) for shape, count in sorted(recorder.counts.items()) for index in range(count)]
    faults = [(request, int(status)) for request in requests for status in options.statuses.split(",")]
    faults = random.Random(options.seed).sample(faults, min(options.faults, len(faults)))
    with ThreadPoolExecutor(options.threads) as pool:
        outcomes = collections.Counter(pool.map(lambda fault: inject(binary, stage, *fault), faults))
    print(f"{name}: {len(requests)} requests, {dict(outcomes)}")
    assert set(outcomes) != {"not reached"}


@pytest.mark.parametrize("status", [403, 503])
def test_imported_output_is_not_dropped_while_the_store_fails(binary, status):
    assert inject(binary, prepare(binary, "import"), ("POST out/part* uploadId", 1), status) == "exact"


def resume(binary, stage, respond=None):
    return run(binary, respond or stage.bucket.respond, stage.script, *stage.options(stage.bucket))


@pytest.mark.parametrize("interval", ["100 ms", "1 h"], ids=["periodic", "final"])
def test_an_aborted_upload_of_a_completed_checkpoint_fails_every_restore(binary, interval):
    stage = Stage(TO_FILES.replace("100 ms", interval), Bucket())
    assert run(binary, stage.bucket.respond, stage.script, crash_at="before-commit:1").returncode < 0
    stage.bucket.uploads.clear()

    for _ in range(2):
        resumed = resume(binary, stage)
        assert resumed.returncode != 0
        assert "were lost before they were committed" in resumed.stderr

    text, marker = re.search(r"write the text (\d+) into the object s3://b/([\w./-]+)", resumed.stderr).groups()
    stage.bucket.objects[marker] = text.encode()
    assert resume(binary, stage).returncode == 0


@pytest.mark.parametrize("interval", ["100 ms", "1 h"], ids=["periodic", "final"])
@pytest.mark.parametrize("state", ["committed", "interrupted"])
def test_a_missing_object_is_taken_as_consumed_only_after_its_commit(binary, interval, state):
    stage = Stage(TO_FILES.replace("100 ms", interval), Bucket())
    bucket = stage.bucket

    def fail_completion(request):
        return error(501, "NotImplemented") if request.method == "POST" and "uploadId" in request.query else bucket.respond(request)

    assert run(binary, bucket.respond if state == "committed" else fail_completion, stage.script, crash_at="after-commit:1").returncode
    bucket.uploads.clear()
    bucket.objects = {key: content for key, content in bucket.objects.items() if not key.startswith("out/part")}

    resumed = resume(binary, stage)
    assert bool(resumed.returncode) == (state == "interrupted"), resumed.stderr
    assert ("nor its upload exists" in resumed.stderr) == (state != "committed"), resumed.stderr


def test_an_import_reports_a_lost_upload_that_follows_an_intact_one(binary):
    script = TO_FILES.replace("100 ms", "1 h").replace("o (n INT)", "o (n INT, p INT) PARTITIONED BY (p)").replace("SELECT *", "SELECT n, n % 3")
    bucket = Bucket()
    assert run(binary, bucket.respond, script, crash_at="before-commit:1").returncode < 0
    [pointer] = [key for key in bucket.objects if key.endswith("/_latest")]
    del bucket.objects[pointer]
    bucket.uploads = {upload: target for upload, target in bucket.uploads.items() if "p=1" not in urllib.parse.unquote(target[0])}
    origin = ["--from-checkpoint", f"s3://b/{pointer.replace('_latest', 'chk-1')}"]

    for _ in range(2):
        imported = run(binary, bucket.respond, script, *origin)
        assert imported.returncode and "were lost before they were committed" in imported.stderr, imported.stderr
    imported = run(binary, bucket.respond, script, *origin, "--allow-non-restored-state")
    assert imported.returncode == 0 and "dropping the savepoint's uncommitted output" in imported.stderr, imported.stderr
    assert sorted(map(int, bucket.lines("out/"))) == [2, 3, 5, 6]


def test_parts_have_equal_sizes(binary):
    bucket = Bucket()
    sizes = []

    def respond(request):
        if "partNumber" in request.query:
            sizes.append(len(request.body))
        return bucket.respond(request)

    script = numbers(2000, 10**8) + FILES.replace("n INT", "s STRING") + "INSERT INTO o SELECT REPEAT('x', 8000 + n) FROM g"
    run(binary, respond, script).check_returncode()
    assert sizes[0] == sizes[1] > sizes[2]
    assert [line.count("x") for line in bucket.lines("out/")] == list(range(8001, 10_001))


def test_a_store_that_rejects_conditional_writes_fails_the_start(binary):
    bucket = Bucket()
    done = run(binary, lambda request: error(501, "NotImplemented") if request.is_conditional else bucket.respond(request), TO_FILES)
    assert done.returncode and "must support conditional writes" in done.stderr, done.stderr
    assert bucket == Bucket()


def test_a_store_that_ignores_conditions_fails_the_start(binary):
    bucket = Bucket()

    def respond(request):
        del request.headers["If-Match"], request.headers["If-None-Match"]
        return bucket.respond(request)

    done = run(binary, respond, TO_FILES)
    assert done.returncode and "ignores conditional writes" in done.stderr, done.stderr
    assert not bucket.lines("out/")


def test_one_write_per_second_and_object_causes_no_restart(binary):
    bucket = Bucket()
    attempted_at = {}

    def respond(request):
        if request.method == "PUT":
            previous = attempted_at.get(request.key)
            attempted_at[request.key] = time.monotonic()
            if previous and time.monotonic() - previous < 1:
                return error(429, "SlowDown")
        return bucket.respond(request)

    done = run(binary, respond, SETTINGS + "SET 'restart-strategy.type' = 'none';" + numbers(60, 20) + FILES + "INSERT INTO o SELECT * FROM g")
    assert done.returncode == 0, done.stderr
    assert sorted(map(int, bucket.lines("out/"))) == list(range(1, 61))
