"""Iceberg tables on disk and in S3, also under kills and lost commit responses.

PyIceberg and Iceberg's Java library write the input. They and DuckDB read the output. The Java library serves the REST catalog.
"""

import datetime
import decimal
import glob
import http.client
import http.server
import importlib
import json
import os
import random
import subprocess
import threading
import uuid

import pytest

from harness.checks import check, until
from harness.peers.iceberg_java import Java
from harness.servers.s3 import BUCKET
from processes import Cluster
from server import free_port

pytest.importorskip("duckdb")
pytest.importorskip("pyiceberg")

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq
from pyiceberg import transforms, types
from pyiceberg.catalog.rest import RestCatalog

BATCH = "SET 'execution.runtime-mode' = 'batch';"
UTC = datetime.UTC
WAIT_TIMEOUT_S = 180

pytestmark = pytest.mark.needs("iceberg")


class CatalogProxy(http.server.ThreadingHTTPServer):
    """Stands before a REST server: lets in who has its newest token, and does to the next commits what `fates` says."""

    def __init__(self, port):
        self.behind, self.token, self.fates = port, "first", []
        super().__init__(("127.0.0.1", free_port()), CatalogProxyHandler)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, request, address):
        """Clients are killed."""


class CatalogProxyHandler(http.server.BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def answer(self, body):
        door = self.server
        if self.path == "/v1/oauth/tokens":
            return (200, json.dumps({"access_token": door.token}).encode()) if b"client_secret=hush-hush" in body else (401, b"{}")
        if self.headers["Authorization"] != f"Bearer {door.token}":
            return 401, b"{}"
        fate = door.fates.pop(0) if door.fates and b"add-snapshot" in body else None
        if fate == "busy":
            return 503, b"{}"
        connection = http.client.HTTPConnection("127.0.0.1", door.behind)
        connection.request(self.command, self.path, body or None, {"Content-Type": "application/json"})
        answer = connection.getresponse()
        return (504, b"{}") if fate == "lost" else (answer.status, answer.read())

    def do_GET(self):
        status, body = self.answer(self.rfile.read(int(self.headers["Content-Length"] or 0)))
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_DELETE = do_GET


class IcebergRunner:
    """`files` and `rest` are the same tables; `objects` and `bucket` are in S3."""

    def __init__(self, binary, directory, java, s3):
        self.binary, self.directory, self.java = binary, directory, java
        self.door = CatalogProxy(java.ports[1])
        login = {"s3.endpoint": s3.endpoint, "s3.access-key-id": "key", "s3.secret-access-key": "hush-secret", "s3.region": "us-east-1"}
        self.files, self.objects = (RestCatalog("c", uri=f"http://127.0.0.1:{port}", **login) for port in java.ports)
        self.files.create_namespace("db")
        self.objects.create_namespace("db")
        catalogs = {
            "files": {"catalog-type": "hadoop", "warehouse": f"{directory}/lake"},
            "rest": {"catalog-type": "rest", "uri": f"http://127.0.0.1:{java.ports[0]}"},
            "objects": {"catalog-type": "rest", "uri": f"http://127.0.0.1:{self.door.server_port}", "credential": "al:hush-hush", **login},
            "bucket": {"catalog-type": "hadoop", "warehouse": f"s3://{BUCKET}/hadoop", **login},
        }
        self.catalogs = {name: ", ".join(f"'{key}' = '{value}'" for key, value in options.items()) for name, options in catalogs.items()}
        self.duck = duckdb.connect(config={"autoinstall_known_extensions": False, "autoload_known_extensions": False, "threads": 1})
        for name in ("avro", "httpfs", "iceberg"):
            place = os.path.dirname(importlib.import_module(f"duckdb_extension_{name}").__file__)
            self.duck.execute(f"LOAD '{glob.glob(f'{place}/**/{name}.duckdb_extension', recursive=True)[0]}'")
        self.duck.execute(f"CREATE SECRET (TYPE s3, KEY_ID 'key', SECRET 'secret', REGION 'us-east-1', ENDPOINT '127.0.0.1:{s3.port}', "
                          "URL_STYLE 'path', USE_SSL false)")

    def script(self, catalog, script):
        return f"CREATE CATALOG {catalog} WITH ('type' = 'iceberg', 'default-database' = 'db', {self.catalogs[catalog]}); USE CATALOG {catalog}; {script}"

    def command(self, catalog, script, *arguments):
        return [self.binary, "sql", "--quiet", "--format", "csv", "--parallelism", "2", *arguments, "-e", self.script(catalog, script)]

    def run(self, catalog, script, expected=None):
        done = subprocess.run(self.command(catalog, script), check=False, capture_output=True, text=True, timeout=300)
        check(done.returncode == 0, f"{script}\n{done.stderr}")
        if expected is not None:
            self.same(script, done.stdout.replace('"', "").splitlines()[1:], expected)

    def refused(self, catalog, script, expected):
        done = subprocess.run(self.command(catalog, script), check=False, capture_output=True, text=True, timeout=300)
        check(done.returncode != 0 and expected in done.stderr and "hush" not in done.stderr, f"{script}\n{done.stderr}")

    def same(self, what, found, expected):
        found, expected = sorted(map(str, found)), sorted(map(str, expected))
        check(found == expected, f"{what}\nexpected {len(expected)}: {expected[:20]}\ngot      {len(found)}: {found[:20]}")

    def ducked(self, table, columns="*", where="true"):
        place = table
        if not isinstance(table, str):
            # The server of the tables in S3 has their metadata in memory.
            place = f"{self.directory}/{uuid.uuid4()}.metadata.json"
            with open(place, "w") as file:
                file.write(table.refresh().metadata.model_dump_json())
        rows = self.duck.execute(f"SELECT {columns} FROM iceberg_scan('{place}') WHERE {where}").fetchall()
        return [",".join(map(str, row)) for row in rows]


@pytest.fixture(scope="module")
def runner(binary, s3, module_directory):
    java = Java(module_directory)
    try:
        java.answer()
        yield IcebergRunner(binary, module_directory, java, s3)
    finally:
        java.process.kill()
        java.process.wait()


def test_all_types(runner):
    """What PyIceberg writes is copied, and comes back the same."""
    values = {
        "id": (pa.int64(), 1), "b": (pa.bool_(), True), "i": (pa.int32(), -7), "f": (pa.float32(), 1.5), "d": (pa.float64(), 1e300),
        "small": (pa.decimal128(5, 2), decimal.Decimal("-1.25")), "large": (pa.decimal128(30, 4), decimal.Decimal("12345678901234567890.1234")),
        "dt": (pa.date32(), datetime.date(1969, 12, 31)), "t": (pa.time64("us"), datetime.time(23, 59, 1, 5000)),
        "ts": (pa.timestamp("us"), datetime.datetime.fromisoformat("2024-02-29 10:00:00.123456")),
        "tz": (pa.timestamp("us", "UTC"), datetime.datetime(1960, 1, 1, tzinfo=UTC)), "s": (pa.string(), "ä/ %" + "z" * 80),
        "bin": (pa.binary(), b"\0\xff"), "fix": (pa.binary(2), b"ab"), "l": (pa.list_(pa.int32()), [1, None]),
        "m": (pa.map_(pa.string(), pa.list_(pa.time64("us"))), [("k", [datetime.time(1, 2)])]),
        "r": (pa.struct([("x", pa.int32()), ("y", pa.struct([("z", pa.string())]))]), {"x": 1, "y": {"z": None}}),
    }
    rows = pa.table({name: pa.array([value, 2 if name == "id" else None], kind) for name, (kind, value) in values.items()})
    for name, catalog in (("rest", runner.files), ("objects", runner.objects)):
        catalog.create_table("db.theirs", rows.schema).append(rows)
        runner.run(name, "CREATE TABLE ours PARTITIONED BY (b, i, small, large, dt, t, ts, tz, s, bin) AS SELECT * FROM theirs; "
                       "SELECT id, small, dt, ts, ours.r.x, l[1] FROM ours", ["1,-1.25,1969-12-31,2024-02-29 10:00:00.123456,1,1", "2,,,,,"])
        ours, theirs = catalog.load_table("db.ours"), catalog.load_table("db.theirs")
        runner.same("PyIceberg", ours.scan().to_arrow().to_pylist(), theirs.scan().to_arrow().to_pylist())
        for where in ("small = -1.25", "large > 5.0000", "dt < '1970-01-01'", f"s = '{values['s'][1]}'", "id <= 1", "r.x = 1"):
            runner.same(where, ours.scan(row_filter=where).to_arrow()["id"].to_pylist(), [1])
        columns = "COLUMNS(* EXCLUDE tz), epoch(tz)"
        runner.same("DuckDB", runner.ducked(ours, columns), runner.ducked(theirs, columns))
    columns = "id,b,i,f,d,small,large,dt,t,ts,tz,s,l,m,r"
    runner.same("Java", runner.java.ask(f"read db.ours {columns}"), runner.java.ask(f"read db.theirs {columns}"))
    runner.run("files", "DROP TABLE ours; SHOW TABLES LIKE '%rs'", ["theirs"])
    runner.run("objects", "CREATE DATABASE `o t` COMMENT 'c'; CREATE TABLE `o t`.`a+b` LIKE ours; ALTER TABLE `o t`.`a+b` SET ('k' = 'v')")
    runner.same("properties", [runner.objects.load_table(("o t", "a+b")).properties.get(key) for key in ("k", "credential", "uri")], ["v", None, None])
    runner.run("objects", "DROP TABLE `o t`.`a+b`; DROP DATABASE `o t`; SHOW DATABASES", ["db"])


def test_microseconds_of_a_time_are_not_truncated(runner):
    rows = pa.table({"t": pa.array([datetime.time(0, 0, 1, 5), datetime.time(0, 0, 2)], pa.time64("us"))})
    runner.files.create_table("db.fine_times", rows.schema).append(rows)
    runner.refused("rest", "SELECT t FROM fine_times", "as BIGINT to read microseconds")

    declared = f"""CREATE TEMPORARY TABLE micros (t BIGINT) WITH ('connector' = 'iceberg', {runner.catalogs['rest']},
        'catalog-database' = 'db', 'catalog-table' = 'fine_times');"""
    runner.run("rest", f"{declared} SELECT t FROM micros WHERE t < 1500000", ["1000005"])
    runner.run("rest", f"{declared} INSERT INTO micros VALUES (3000007)")
    assert datetime.time(0, 0, 3, 7) in runner.files.load_table("db.fine_times").scan().to_arrow()["t"].to_pylist()


@pytest.mark.parametrize("catalog", ["files", "rest"])
def test_alter_and_truncate_table(runner, catalog):
    name = f"altered_{catalog}"
    alter = f"ALTER TABLE {name}"
    runner.run(catalog, f"""
        CREATE TABLE {name} (id INT, p INT, f FLOAT, d DECIMAL(5, 2), gone STRING, r ROW<a INT>, PRIMARY KEY (id, p) NOT ENFORCED)
        PARTITIONED BY (p) WITH ('write.upsert.enabled' = 'true');
        INSERT INTO {name} VALUES (1, 7, 0.5, 1.25, 'old', ROW(1)), (2, 7, 0.5, 1.25, 'old', ROW(2));
        INSERT INTO {name} VALUES (1, 7, 1.5, 1.25, 'old', ROW(1));
        {alter} ADD undone INT; {alter} DROP undone;
        {alter} MODIFY (id BIGINT, p BIGINT, f DOUBLE, d DECIMAL(20, 2), r ROW<b STRING, a BIGINT>);
        {alter} DROP gone; {alter} ADD gone STRING COMMENT 'again' FIRST; {alter} RENAME id TO k; {alter} RENAME p TO q;
        INSERT INTO {name} VALUES ('new', 2, 7, 2.5, 123456789012.25, ROW('b', 5000000000));
        INSERT INTO {name} VALUES (3, 7, 3.5, 3.25, ROW('c', 3));
        SELECT gone, k, f, d, t.r.a, t.r.b FROM {name} t WHERE q = 7 AND k > 0 AND f > 1 AND d > 1""",
               [",1,1.5,1.25,1,", "new,2,2.5,123456789012.25,5000000000,b", ",3,3.5,3.25,3,c"])
    runner.same("Java", runner.java.ask(f"read db.{name} gone,k,q,f"), ["null,1,7,1.5", "new,2,7,2.5", "null,3,7,3.5"])

    rejected = {"MODIFY k INT": "only widens", "MODIFY d DECIMAL(21, 3)": "only widens", "MODIFY f DOUBLE NOT NULL": "existing rows",
                "ADD n INT NOT NULL": "existing rows", "DROP k": "primary key", "RENAME f TO d": "already exists", "ADD p INT": "partition field",
                "ADD twice AS k * 2": "physical columns"}
    for change, reason in rejected.items():
        runner.refused(catalog, f"{alter} {change}", reason)

    runner.run(catalog, f"TRUNCATE TABLE {name}; INSERT INTO {name} (k, q) VALUES (1, 8); SELECT k, q FROM {name}", ["1,8"])
    runner.same("Java", runner.java.ask(f"read db.{name} k,q"), ["1,8"])


def test_schema_evolution_and_snapshots(runner):
    """Columns change, and snapshots have names."""
    inner = pa.struct([("a", pa.string()), ("b", pa.string())])
    schema = pa.schema([("id", pa.int32()), ("old", pa.string()), ("gone", pa.string()), ("r", inner)])
    table = runner.files.create_table("db.history", schema, properties={"format-version": "1"})
    table.append(pa.Table.from_pylist([{"id": 1, "old": "x", "gone": "g", "r": {"a": "A", "b": "B"}}], schema))
    first = table.current_snapshot()
    table.manage_snapshots().create_tag(first.snapshot_id, "first").create_branch(first.snapshot_id, "side").commit()
    runner.refused("files", "INSERT INTO history (id) VALUES (1)", "format version 1 is read-only")
    with table.update_schema() as change:
        change.rename_column("old", "new").delete_column("gone").update_column("id", types.LongType()).rename_column("r.a", "c")
    with table.update_schema() as change:
        change.add_column("gone", types.StringType()).rename_column("r.b", "a")
    with table.transaction() as change:
        change.upgrade_table_version(2)
    runner.run("files", "INSERT INTO history (id, `new`, gone) VALUES (5000000000, 'y', 'again')")
    runner.run("rest", "INSERT INTO history /*+ OPTIONS('branch' = 'side') */ (id) VALUES (3)")
    runner.run("files", "SELECT id, `new`, gone, history.r.c, history.r.a FROM history", ["1,x,,A,B", "5000000000,y,again,,"])
    for option, expected in (("'tag' = 'first'", [1]), ("'branch' = 'side'", [1, 3]), (f"'as-of-timestamp' = '{first.timestamp_ms}'", [1]),
                             ("'start-tag' = 'first'", [5000000000])):
        runner.run("rest", f"SELECT id FROM history /*+ OPTIONS({option}) */", expected)
    table.refresh()
    runner.same("the branch", table.scan(snapshot_id=table.snapshot_by_name("side").snapshot_id).to_arrow()["id"].to_pylist(), [1, 3])
    runner.same("Java", runner.java.ask("read db.history id"), [1, 5000000000])
    # A file without ids, with many row groups.
    pq.write_table(pa.table({"n": range(1000)}), f"{runner.directory}/added.parquet", row_group_size=70)
    added = runner.files.create_table("db.added", pa.schema([("n", pa.int64())]))
    added.add_files([f"{runner.directory}/added.parquet"])
    with added.update_schema() as change:
        change.rename_column("n", "m")
    for command in ("delete-place db.added 500", "delete-key db.added m 7"):
        runner.java.ask(command)
    runner.run("files", "SELECT m FROM added /*+ OPTIONS('split-size' = '2000') */ WHERE m > 5", set(range(6, 1000)) - {7, 500})
    runner.run("files", f"INSERT INTO added VALUES (7); {BATCH} SELECT COUNT(*) FROM added", [999])
    runner.java.ask("list db.added orc")
    runner.refused("files", "SELECT * FROM added", "is ORC, but only Parquet is supported")


def test_partition_transforms_and_pruning(runner):
    """Both put the same rows into the same partitions, and leave out those that a query does not need."""
    schema = pa.schema([("n", pa.int64()), ("s", pa.string()), ("at", pa.timestamp("us")), ("price", pa.decimal128(9, 2))])
    start = datetime.datetime.fromisoformat("1969-12-30")
    rows = [{"n": n - 6, "s": f"ö{n}", "at": start + datetime.timedelta(hours=n * 13), "price": decimal.Decimal(n * 37 - 200) / 100} for n in range(12)]
    specs = [[("n", transforms.BucketTransform(4)), ("s", transforms.TruncateTransform(2)), ("at", transforms.DayTransform()),
              ("price", transforms.BucketTransform(3))],
             [("n", transforms.TruncateTransform(5)), ("s", transforms.BucketTransform(7)), ("at", transforms.MonthTransform())]]
    for at, spec in enumerate(specs):
        theirs, ours = (runner.files.create_table(f"db.{name}{at}", schema) for name in ("p", "q"))
        for table in (theirs, ours):
            with table.update_spec() as change:
                for column, transform in spec:
                    change.add_field(column, transform, f"{column}_part")
        theirs.append(pa.Table.from_pylist(rows, schema))
        runner.run("files", f"INSERT INTO q{at} SELECT * FROM p{at}")
        found = [[(task.file.partition, task.file.record_count) for task in table.refresh().scan().plan_files()] for table in (ours, theirs)]
        runner.same("partitions", *found)
        runner.same("Java", runner.java.ask(f"read db.q{at} n s ö7"), [1])
        runner.same("DuckDB", runner.ducked(ours, "n", "\"at\" < '1970-01-01' AND n > -5"), [-4, -3])
        needed = {task.file.file_path for task in theirs.scan(row_filter="at < '1970-01-01T00:00:00'").plan_files()}
        for task in theirs.scan().plan_files():
            if task.file.file_path not in needed:
                os.remove(task.file.file_path.removeprefix("file:"))
        runner.run("files", f"SELECT n FROM p{at} WHERE `at` < TIMESTAMP '1970-01-01 00:00:00'", [-6, -5, -4, -3])
    runner.run("bucket", "CREATE TABLE over1 (n INT, p STRING) PARTITIONED BY (p) WITH ('commit.manifest.min-count-to-merge' = '2', "
                       "'write.metadata.delete-after-commit.enabled' = 'true', 'write.metadata.previous-versions-max' = '1'); "
                       "INSERT INTO over1 VALUES (1, 'a'), (2, 'b'); INSERT INTO over1 VALUES (3, 'a'); INSERT INTO over1 VALUES (4, 'b'); "
                       f"{BATCH} INSERT OVERWRITE over1 PARTITION (p = 'a') SELECT n + 10 FROM over1 WHERE p = 'a'")
    runner.same("DuckDB", runner.ducked(f"s3://{BUCKET}/hadoop/db/over1"), ["11,a", "13,a", "2,b", "4,b"])
    runner.run("bucket", "DROP TABLE over1; SHOW TABLES", [])


def numbers(last, rate):
    return (f"CREATE TEMPORARY TABLE numbers (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '{rate}', "
            f"'fields.n.kind' = 'sequence', 'fields.n.start' = '1', 'fields.n.end' = '{last}');")


def checkpoints(directory):
    return f"SET 'execution.checkpointing.interval' = '200 ms'; SET 'execution.checkpointing.dir' = '{directory}';"


def test_concurrent_writers_and_upserts(runner):
    """Two jobs write one table at the same time; others update and delete rows, with and without upserts."""
    runner.run("files", "CREATE TABLE both1 (n BIGINT); "
                      "CREATE TABLE ups (k BIGINT, p BIGINT, n BIGINT, PRIMARY KEY (k, p) NOT ENFORCED) PARTITIONED BY (p) "
                      "WITH ('write.upsert.enabled' = 'true', 'commit.manifest.min-count-to-merge' = '3'); "
                      "CREATE TABLE moves (k BIGINT PRIMARY KEY NOT ENFORCED, p BIGINT, n BIGINT) PARTITIONED BY (p)")
    counts = "COUNT(*) FROM numbers GROUP BY MOD(n, 50) HAVING MOD(n, 50) >= 10 OR COUNT(*) < 30"
    jobs = [("files", "INSERT INTO both1 SELECT n FROM numbers"), ("rest", "INSERT INTO both1 SELECT -n FROM numbers"),
            ("files", (f"EXECUTE STATEMENT SET BEGIN INSERT INTO ups SELECT MOD(n, 50), MOD(MOD(n, 50), 2), {counts}; "
                      f"INSERT INTO moves SELECT MOD(n, 50), MOD(COUNT(*), 3), {counts}; END"))]
    running = [subprocess.Popen(runner.command(catalog, f"{checkpoints(f'{runner.directory}/changes')} {numbers(2000, 1000)} {job}")) for catalog, job in jobs]
    try:
        statuses = [job.wait(300) for job in running]
        check(statuses == [0, 0, 0], f"the jobs exited with {statuses}; their errors are in the captured stderr")
    finally:
        for job in running:
            job.kill()
    both = runner.files.load_table("db.both1")
    runner.same("two writers", both.scan().to_arrow()["n"].to_pylist(), set(range(-2000, 2001)) - {0})
    runner.same("the summary", [both.current_snapshot().summary["total-records"]], [4000])
    for name, expected in (("ups", [f"{k},{k % 2},40" for k in range(10, 50)]), ("moves", [f"{k},1,40" for k in range(10, 50)])):
        runner.same("Java", runner.java.ask(f"read db.{name} k,p,n"), expected)
        runner.same("DuckDB", runner.ducked(runner.files.load_table(f"db.{name}")), expected)
        runner.run("rest", f"SELECT * FROM {name}", expected)


def test_streaming_read_under_crashes(runner, parameters):
    """A table is copied as it grows, by a job that dies before and after its commits, while snapshots of the copy expire."""
    faults = parameters(faults=(2, 30)).faults
    schema = pa.schema([("n", pa.int64())])
    source, copy = (runner.files.create_table(f"db.{name}", schema) for name in ("grows", "copy"))
    directory = f"{runner.directory}/following"
    job = f"{checkpoints(directory)} INSERT INTO copy SELECT * FROM grows /*+ OPTIONS('streaming' = 'true', 'monitor-interval' = '50 ms') */"
    count = 0
    for fault in [*(["before-commit:1", "after-commit:1"] * faults)[:faults], None]:
        again = ["--from-checkpoint", directory] if count else []
        for _ in range(2):
            source.append(pa.table({"n": range(count, count + 10_000)}))
            count += 10_000
        process = subprocess.Popen(runner.command("files", job, *again), env=os.environ | {"STREAMKEEPER_FAULT": fault or ""})
        try:
            def is_whole(count=count):
                return int(copy.refresh().current_snapshot().summary["total-records"]) >= count if copy.refresh().current_snapshot() else False
            until("the copy", lambda process=process: process.poll() is not None or is_whole(), WAIT_TIMEOUT_S)
            if fault is None:
                source.append(pa.table({"n": [count]}))
                count += 1
                until("a new snapshot", lambda count=count: is_whole(count), WAIT_TIMEOUT_S)
        finally:
            process.kill()
            process.wait()
        if fault == "after-commit:1":
            runner.java.ask("expire db.copy")
    runner.same("the copy", copy.refresh().scan().to_arrow()["n"].to_pylist(), range(count))
    source.append(pa.table({"n": [-1]}))
    runner.java.ask("expire db.grows")
    done = subprocess.run(runner.command("files", job, "--from-checkpoint", directory), check=False, capture_output=True, text=True, timeout=300)
    check(done.returncode == 1 and "have expired" in done.stderr, f"rows that cannot be followed: {done.stderr}")


@pytest.mark.nightly
def test_cluster_commits_once_under_faults(runner, parameters):
    """Into S3 by a catalog that loses answers and renews tokens, while processes are killed and the table's columns change."""
    args = parameters(faults=(2, 30))
    rng, faults = random.Random(args.seed), args.faults
    runner.door.token = str(uuid.uuid4())
    wrong = runner.catalogs["objects"].replace("hush-hush", "hush")
    runner.refused("files", f"CREATE CATALOG wrong WITH ('type' = 'iceberg', {wrong})", "failed to issue a token: 401")
    cluster = Cluster(runner.binary, f"keeper:{runner.binary}", f"{runner.directory}/cluster", task_managers=2, slots=2,
                      keys=["restart-strategy.type=fixed-delay", "restart-strategy.fixed-delay.attempts=1000", "restart-strategy.fixed-delay.delay=200 ms"])
    os.environ["STREAMKEEPER_SECRET_KEY"] = "ab" * 32
    last = 2000 * (faults + 1)
    try:
        cluster.start_all()
        cluster.leading()
        script = (f"SET 'execution.checkpointing.interval' = '300 ms'; SET 'parallelism.default' = '2'; {numbers(last, 700)} "
                  "CREATE VIEW default_catalog.default_database.v AS SELECT n, MOD(n, 3) AS p FROM numbers; "
                  "CREATE TABLE IF NOT EXISTS log PARTITIONED BY (p) AS SELECT * FROM default_catalog.default_database.v")
        runner.door.fates += ["lost", "busy", "lost"]
        job = cluster.submit(runner.script("objects", script))
        table = runner.objects.load_table("db.log")
        for fault in range(faults):
            known = len(table.refresh().snapshots())
            until("a commit", lambda known=known: len(table.refresh().snapshots()) > known or (cluster.job(job) or {}).get("state") in ("FINISHED", "FAILED"), WAIT_TIMEOUT_S)
            if fault == 0:
                with table.update_schema() as change:
                    change.rename_column("n", "m").add_column("later", types.StringType())
                stored = subprocess.run([runner.binary, "zk", "--server", cluster.server.address, "get", f"/streamkeeper/default/jobs/{job}/spec"],
                                        check=False, capture_output=True, text=True).stdout
                check("'credential' = 'streamkeeper-sealed:" in stored and "hush" not in stored, f"secrets are not sealed: {stored}")
            runner.door.token = str(uuid.uuid4())
            runner.door.fates.append(rng.choice(["lost", "busy"]))
            for name in cluster.workers if fault == 0 else [cluster.leading()[0]] if fault == 1 else [rng.choice([*cluster.workers, *cluster.rest])]:
                cluster.kill(name)
                cluster.start(name)
        until("the job's end", lambda: (cluster.job(job) or {}).get("state") in ("FINISHED", "FAILED"), WAIT_TIMEOUT_S)
        check(cluster.job(job)["state"] == "FINISHED", f"the job has failed: {cluster.job(job).get('error')}")
    finally:
        cluster.stop_all()
        del os.environ["STREAMKEEPER_SECRET_KEY"]
    runner.same("PyIceberg", table.refresh().scan().to_arrow()["m"].to_pylist(), range(1, last + 1))
    runner.same("DuckDB", runner.ducked(table, "COUNT(*), COUNT(DISTINCT m), COUNT(later)", "p = m % 3"), [f"{last},{last},0"])


@pytest.mark.nightly
def test_restore_after_snapshots_expired(runner):
    """A job goes on from a savepoint whose rows were committed long ago, by snapshots that have expired."""
    source, copy = (runner.files.create_table(f"db.{name}", pa.schema([("n", pa.int64())])) for name in ("first", "second"))
    source.append(pa.table({"n": [1]}))
    cluster = Cluster(runner.binary, f"keeper:{runner.binary}", f"{runner.directory}/savepoint", job_managers=1, task_managers=1)
    script = runner.script("files", "INSERT INTO `second` SELECT * FROM `first` /*+ OPTIONS('streaming' = 'true', 'monitor-interval' = '50 ms') */")
    try:
        cluster.start_all()
        cluster.leading()
        job = cluster.submit(f"SET 'execution.checkpointing.interval' = '1 h'; {script}")
        until("a row", lambda: any(v.get("metrics", {}).get("read-records") for v in (cluster.ask(f"/jobs/{job}") or {}).get("vertices", [])), WAIT_TIMEOUT_S)
        # The savepoint holds the row back, and the job commits it when it is stopped.
        for command in (["savepoint", job, f"{runner.directory}/savepoints"], ["stop", job, "--savepointPath", f"{runner.directory}/last"]):
            subprocess.run([runner.binary, *command, "-m", f"127.0.0.1:{cluster.rest['jm0']}"], check=True, capture_output=True, timeout=180)
        check(copy.refresh().current_snapshot(), "a job that is stopped commits")
        runner.java.ask("expire db.second")
        source.append(pa.table({"n": [2]}))
        path = glob.glob(f"{runner.directory}/savepoints/*")[0]
        cluster.submit(f"SET 'execution.state-recovery.path' = '{path}'; SET 'execution.checkpointing.interval' = '200 ms'; {script}")
        until("the new row", lambda: 2 in copy.refresh().scan().to_arrow()["n"].to_pylist(), WAIT_TIMEOUT_S)
    finally:
        cluster.stop_all()
    runner.same("after a savepoint", copy.refresh().scan().to_arrow()["n"].to_pylist(), [1, 2])
