"""Flink's connector and format JARs run in JVM workers, and keep their delivery guarantees through kills and rescales.

Each JVM costs seconds of CPU time, so most of these tests are nightly.
"""

import collections
import contextlib
import http.server
import json
import os
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import psutil
import pytest

from harness.checks import until
from harness.install import PGJDBC_VERSION
from harness.jobs.job import KEYS, Job, wait_for
from harness.jobs.runner import SqlRunner, with_clause
from harness.paths import FOREIGN
from harness.peers.connector_jars import (
    FLINK,
    OLD_FLINK,
    await_checkpoints,
    compile_ledger,
    compile_routed,
    downloaded,
    jvms,
    kill_and_rescale,
    settings,
)
from harness.peers.paimon import needs_paimon
from harness.servers.postgres import Postgres
from processes import Cluster
from server import free_port

if TYPE_CHECKING:
    from harness.servers.kafka import Broker

pytestmark = pytest.mark.needs("flink", "java-modules")
Parameters = Callable[..., SimpleNamespace]
EACH_FLINK = pytest.mark.parametrize("flink", [FLINK, pytest.param(OLD_FLINK, marks=pytest.mark.needs("old-pyflink"))], ids=["2.x", "1.20"])

TYPES = """b BOOLEAN, t TINYINT, sm SMALLINT, i INT, l BIGINT, f FLOAT, d DOUBLE, small DECIMAL(10, 2), large DECIMAL(30, 5), s STRING, y BYTES,
    dt DATE, tm TIME, ts TIMESTAMP(3), ns TIMESTAMP(9), ltz TIMESTAMP_LTZ(6), a ARRAY<INT>, m MAP<STRING, ARRAY<STRING>>, r ROW<x INT, z ROW<s STRING>>"""
RECORDS = [
    {"b": True, "t": -8, "sm": -300, "i": 7, "l": 2**40, "f": 1.5, "d": -0.25, "small": -12.5, "large": "-123456789012345678901234.5", "s": "grüße 🙂",
     "y": "AP8=", "dt": "1969-12-30", "tm": "10:00:01", "ts": "1960-01-02 03:04:05.678", "ns": "2024-02-29 00:00:00.123456789",
     "ltz": "1969-12-31 23:59:59.999999Z", "a": [1, None], "m": {"k": ["v", None]}, "r": {"x": 1, "z": {"s": ""}}},
    {},
    {"b": False, "a": [], "m": {}, "r": {}},
]


def table(name: str, columns: str, connector: str, **options: object) -> str:
    return f"CREATE TABLE {name} ({columns}) {with_clause({'connector': connector}, **options)};\n"


def files(name: str, columns: str, path: object, format: str = "json", **options: object) -> str:
    return table(name, columns, "filesystem", path=path, format=format, **options)


def typed_file(directory: str) -> str:
    Path(directory, "typed.json").write_text("".join(json.dumps(record) + "\n" for record in RECORDS))
    return files("typed", TYPES, f"{directory}/typed.json")


class JsonRunner(SqlRunner):
    """Prints JSON lines, because CSV has no nested values."""

    def command(self, *options: str) -> list[str]:
        return [word if word != "csv" else "json" for word in super().command(*options)]

    def lines(self, script: str) -> list[str]:
        return sorted(self.succeeds(script).stdout.splitlines())


def test_flinks_file_source_returns_the_rows_of_the_built_in_one(binary: str, directory: str) -> None:
    script = typed_file(directory) + "SELECT * FROM typed;"
    expected = JsonRunner(binary, settings()).lines(script)
    assert len(expected) == len(RECORDS)
    assert JsonRunner(binary, settings(forced="filesystem")).lines(script) == expected


@pytest.mark.nightly
@needs_paimon
def test_paimon_stores_all_types(binary: str, directory: str) -> None:
    script = typed_file(directory)
    expected = JsonRunner(binary, settings()).lines(script + "SELECT * FROM typed;")
    script += table("t", TYPES, "paimon", path=f"{directory}/t", auto_create="true")
    script += "SET 'execution.runtime-mode' = 'batch'; INSERT INTO t SELECT * FROM typed; SELECT * FROM t;"
    assert JsonRunner(binary, settings(*downloaded("paimon"), flink=OLD_FLINK)).lines(script) == expected


@pytest.mark.nightly
def test_readers_lookups_and_sinks_run_their_own_copies(binary: str, directory: str) -> None:
    sql = SqlRunner(binary, settings(compile_ledger(Path(directory))))
    script = table("t", "n BIGINT, pt AS PROCTIME()", "unshared") + table("d", "n BIGINT", "unshared") + table("o", "n BIGINT", "ledger", path=directory)
    sql.succeeds(script + "INSERT INTO o SELECT d.n FROM t JOIN d FOR SYSTEM_TIME AS OF t.pt ON t.n = d.n;", "-p", "1")
    assert sorted(row for file in Path(directory).glob("*.done") for row in file.read_text().split()) == ["1", "2", "3", "4"]


def routed_numbers(directory: str) -> list[int]:
    """Checks that each committed number has reached the writer that the partitioner chose."""
    numbers = []
    for file in Path(directory).glob("*.done"):
        subtask, parallelism = map(int, file.name.split("_")[:2])
        written = [int(line) for line in file.read_text().split()]
        assert all(n % parallelism == subtask for n in written), file
        numbers += written
    return sorted(numbers)


def test_steps_after_a_source_and_a_partitioner_before_a_sink_are_applied(binary: str, directory: str) -> None:
    script = table("t", "n BIGINT", "routed", path=directory, sink__parallelism=3) + "INSERT INTO t SELECT * FROM t;"
    # A cluster's queries have this interval, which Flink's environment rejects.
    SqlRunner(binary, settings(compile_routed(Path(directory)))).succeeds(script, "-p", "2", "--set=execution.checkpointing.interval=0 ms")
    assert routed_numbers(directory) == list(range(100, 120))
    assert {file.name[:3] for file in Path(directory).glob("*.done")} == {"0_3", "1_3", "2_3"}


@pytest.mark.nightly
@pytest.mark.timeout(1800)
def test_a_sink_that_partitions_is_exactly_once(binary: str, directory: str, parameters: Parameters, cleanup: contextlib.ExitStack) -> None:
    given = parameters(faults=(4, 20))
    inputs = Path(directory, "in")
    inputs.mkdir()
    count = 1000 * given.faults
    (inputs / "numbers").write_text("".join(f"{n}\n" for n in range(count)))
    script = settings(compile_routed(Path(directory))) + KEYS.format(directory=directory) + table("t", "n BIGINT", "routed", path=directory)
    script += files("numbers", "n BIGINT", inputs, "csv", source__monitor_interval="1 s", source__max_rows_per_second=150)
    job = Job(binary, script + "INSERT INTO t SELECT * FROM numbers;", directory)
    cleanup.callback(job.kill)

    kill_and_rescale(job, given.faults, given.seed, 1)
    wait_for(lambda: count - 1 in routed_numbers(directory), "the last number is committed", job)
    await_checkpoints(job, 2)
    assert_each_once(routed_numbers(directory), count)


@pytest.mark.nightly
def test_a_commit_that_the_connector_gives_up_fails_the_job(binary: str, directory: str, cleanup: contextlib.ExitStack) -> None:
    script = settings(compile_routed(Path(directory))) + KEYS.format(directory=directory) + table("t", "n BIGINT", "routed", path=directory)
    script += table("numbers", "n BIGINT", "datagen", rows_per_second=100, fields__n__kind="sequence", fields__n__start=0, fields__n__end=10**6)
    job = Job(binary, script + "INSERT INTO t SELECT * FROM numbers;", directory)
    cleanup.callback(job.kill)
    Path(directory, "expired").touch()

    for _ in ("the first run", "its restore"):
        Path(job.log).unlink(missing_ok=True)
        job.start()
        assert job.process is not None and job.process.wait(timeout=120) == 1
        assert "the transaction has expired" in (log := Path(job.log).read_text()) and "--allow-non-restored-state" in log, log

    job.start("--allow-non-restored-state")
    wait_for(lambda: "dropping" in Path(job.log).read_text(), "the lost commit is dropped", job)
    job.kill()


def test_a_sink_with_its_own_operators_is_rejected_by_name(binary: str, directory: str) -> None:
    script = files("t", "n INT", directory) + "INSERT INTO t VALUES (1);"
    SqlRunner(binary, settings(forced="filesystem")).fails(script, "needs more of Flink's runtime", "StreamingFileWriter", "default_database.t")


def test_built_in_connectors_need_no_java(binary: str) -> None:
    sql = SqlRunner(binary, settings() + "SET 'java.executable' = '/no/java';")
    sql.rows(table("t", "n INT", "datagen", number_of_rows=2) + table("u", "n INT METADATA", "other") + "SELECT COUNT(*) FROM t;", ["2"])
    sql.fails(table("t", "n INT", "other") + "SELECT * FROM t;", "connector 'other' is not built in", "cannot start Java with `/no/java`")


def test_a_missing_connector_or_format_names_add_jar(binary: str, directory: str) -> None:
    sql = SqlRunner(binary)
    sql.environment = {key: value for key, value in os.environ.items() if key != "FLINK_HOME"}
    for statement in ("SELECT * FROM t;", "INSERT INTO t VALUES (1);"):
        sql.fails(table("t", "n INT", "mongodb") + statement, "Could not find any connector", "ADD JAR")
        sql.fails(files("t", "n INT", directory, "orc") + statement, "Could not find any format", "ADD JAR")


@pytest.mark.nightly
@EACH_FLINK
def test_projection_metadata_formats_and_errors(binary: str, directory: str, flink: Path) -> None:
    sql = SqlRunner(binary, settings(compile_ledger(Path(directory), flink), flink=flink))
    Path(directory, "words.txt").write_text("olleh\ndlrow\n")
    columns = "size BIGINT METADATA FROM 'file.size' VIRTUAL, word STRING, name STRING METADATA FROM 'file.name' VIRTUAL"
    words = files("words", columns, f"{directory}/words.txt", "reversed")
    sql.rows(words + "SELECT name, word, size FROM words;", ["words.txt,hello,12", "words.txt,world,12"])
    sql.rows(words + "SELECT COUNT(*) FROM words;", ["2"], "-p", "3")
    sql.fails(words.replace("file.size", "size") + "SELECT word FROM words;", "Invalid metadata key 'size'", "file.size")
    sql.fails(table("t", "n INT", "mongo") + "SELECT * FROM t;", "Could not find any factory for identifier 'mongo'", "ledger", "ADD JAR")
    done = sql.run(table("t", "n BIGINT", "ledger", path=directory, password="hunter2") + "INSERT INTO t VALUES (1);")
    assert "access denied for ******" in done.stderr and "hunter2" not in done.stderr + done.stdout, done.stderr


@pytest.mark.nightly
def test_a_split_holds_back_the_watermark_until_the_next_one_is_read(binary: str, directory: str) -> None:
    for part in range(2):
        rows = (json.dumps({"ts": f"2024-01-01 00:{minute:02}:00"}) + "\n" for minute in range(60) for _ in range(500))
        Path(directory, f"part-{part}.json").write_text("".join(rows))
    script = files("t", "ts TIMESTAMP(3), WATERMARK FOR ts AS ts", directory)
    script += "SELECT COUNT(*) FROM TUMBLE(TABLE t, DESCRIPTOR(ts), INTERVAL '10' MINUTES) GROUP BY window_start, window_end;"
    SqlRunner(binary, settings(forced="filesystem")).rows(script, ["10000"] * 6, "-p", "2")


@pytest.mark.nightly
def test_backpressure_stops_the_connector(binary: str, directory: str, cleanup: contextlib.ExitStack) -> None:
    file, rows = Path(directory, "wide.txt"), 150_000
    file.write_text(f"{'x' * 999}\n" * rows)
    script = settings(forced="filesystem") + files("t", "s STRING", file, "raw") + "SELECT * FROM t;"
    process = cleanup.enter_context(subprocess.Popen([binary, "sql", "-q", "--format", "csv", "-e", script], stdout=subprocess.PIPE))
    cleanup.callback(process.kill)

    def position() -> int:
        with contextlib.suppress(psutil.NoSuchProcess):
            return sum(opened.position for jvm in jvms(process.pid) for opened in jvm.open_files() if opened.path == str(file))
        return 0

    until("the connector reads", position, 300)
    before = 0
    while (now := position()) != before:
        before = now
        time.sleep(3)
    assert 0 < before < file.stat().st_size / 2
    assert process.stdout and sum(1 for _ in process.stdout) == 1 + rows
    print(f"the connector stopped after {before >> 20} MiB")


def assert_each_once(ids: list[int], count: int) -> None:
    seen = collections.Counter(ids)
    assert not [n for n, times in seen.items() if times > 1][:10], "duplicates"
    assert not [n for n in range(count) if n not in seen][:10], "missing rows"


def kafka_table(broker: Broker, name: str, columns: str, connector: str = "kafka", **options: object) -> str:
    return table(name, columns, connector, **{"topic": name, "properties.bootstrap.servers": broker.address}, **options)


@pytest.mark.nightly
@pytest.mark.timeout(3600)
@pytest.mark.needs("kafka-jar")
def test_kafka_is_exactly_once(binary: str, directory: str, kafka: Broker, parameters: Parameters, cleanup: contextlib.ExitStack) -> None:
    from harness.servers.kafka import produce_numbers

    given = parameters(faults=50, rate=300)
    kafka.create("numbers", "copies")
    script = settings(*downloaded("kafka"), forced="kafka") + KEYS.format(directory=directory).replace("150 ms", "400 ms")
    script += kafka_table(kafka, "numbers", "id BIGINT, customer STRING", format="json", scan__startup__mode="earliest-offset")
    script += kafka_table(kafka, "copies", "id BIGINT", format="json", sink__delivery_guarantee="exactly-once", sink__transactional_id_prefix="copies",
                          **{"properties.transaction.timeout.ms": 900_000})
    job = Job(binary, script + "INSERT INTO copies SELECT id FROM numbers;", directory)
    is_over, written = threading.Event(), [0]
    producer = threading.Thread(target=produce_numbers, args=(kafka, given.rate, is_over, written))
    producer.start()
    cleanup.callback(is_over.set)
    cleanup.callback(job.kill)
    kill_and_rescale(job, given.faults, given.seed, 1)
    is_over.set()
    producer.join()
    await_checkpoints(job, 4)
    wait_for(lambda: len(kafka.read("copies")) >= written[0], "all rows are committed", job)
    await_checkpoints(job, 2)
    assert_each_once([json.loads(message.value())["id"] for message in kafka.read("copies")], written[0])
    print(f"{written[0]} rows, each once, after {given.faults} faults; {len(kafka.read('copies', committed=False)) - written[0]} were aborted")


@pytest.mark.nightly
@pytest.mark.needs("kafka-jar")
@pytest.mark.parametrize("naming", ["INCREMENTING", "POOLING"])
def test_kafka_restore_fails_only_if_its_transaction_timed_out(binary: str, directory: str, kafka: Broker, naming: str,
                                                               cleanup: contextlib.ExitStack, monkeypatch: pytest.MonkeyPatch) -> None:
    from confluent_kafka import IsolationLevel

    def crashed_job(topic: str, fault: str, timeout_ms: int) -> Job:
        kafka.create(topic, partitions=1)
        Path(directory, topic).mkdir()
        script = settings(*downloaded("kafka"), forced="kafka") + KEYS.format(directory=f"{directory}/{topic}") + "SET 'parallelism.default' = '1';"
        script += table("numbers", "n INT", "datagen", rows_per_second=100, fields__n__kind="sequence", fields__n__start=0, fields__n__end=10**6)
        script += kafka_table(kafka, topic, "n INT", format="csv", sink__delivery_guarantee="exactly-once", sink__transactional_id_prefix=topic,
                              sink__transaction_naming_strategy=naming, **{"properties.transaction.timeout.ms": timeout_ms})
        job = Job(binary, script + f"INSERT INTO {topic} TABLE numbers;", f"{directory}/{topic}")
        cleanup.callback(job.kill)
        with monkeypatch.context() as patch:
            patch.setenv("STREAMKEEPER_FAULT", fault)
            job.start()
        assert exit_code(job) < 0 and job.has_checkpoint(), Path(job.log).read_text()
        return job

    def exit_code(job: Job) -> int:
        assert job.process is not None
        return job.process.wait(timeout=300)

    # The restore repeats a successful commit, which usually fences it.
    topic = f"committed_{naming}"
    job = crashed_job(topic, "after-commit:2", 900_000)
    job.start()
    await_checkpoints(job, 3)
    job.kill()
    ids = [int(message.value()) for message in kafka.read(topic)]
    assert ids and ids == list(range(len(ids)))

    topic = f"expired_{naming}"
    job = crashed_job(topic, "before-commit:2", 15_000)
    until("the transaction times out",
          lambda: kafka.ends(topic, 1, IsolationLevel.READ_COMMITTED) == kafka.ends(topic, 1, IsolationLevel.READ_UNCOMMITTED), 120)
    for _ in range(2):
        job.start()
        assert exit_code(job) == 1
    assert "whose rows may be lost" in (log := Path(job.log).read_text()) and "--allow-non-restored-state" in log, log


@pytest.mark.nightly
@pytest.mark.needs("kafka-jar")
def test_kafka_types_metadata_and_upserts(binary: str, directory: str, kafka: Broker) -> None:
    kafka.create("everything", "totals", partitions=2)
    bounded = {"scan__bounded__mode": "latest-offset"}
    columns = TYPES + ", headers MAP<STRING, BYTES> METADATA, at_time TIMESTAMP(3) METADATA FROM 'timestamp', topic STRING METADATA VIRTUAL"
    everything = kafka_table(kafka, "everything", columns, format="json", scan__startup__mode="earliest-offset", **bounded)
    totals = kafka_table(kafka, "totals", "k INT PRIMARY KEY NOT ENFORCED, n BIGINT", "upsert-kafka", key__format="json", value__format="json", **bounded)
    tables = typed_file(directory) + everything + totals
    built_in, jar = JsonRunner(binary, settings() + tables), JsonRunner(binary, settings(*downloaded("kafka"), forced="kafka;upsert-kafka") + tables)
    rows = "SELECT *, MAP['h', X'01'] AS headers, TIMESTAMP '2024-01-01 00:00:00.001' AS at_time{} FROM typed;"
    jar.succeeds("INSERT INTO everything " + rows.format(""))
    expected = built_in.lines(rows.format(", 'everything' AS topic"))
    for sql in (built_in, jar):
        assert sql.lines("SELECT * FROM everything;") == expected
    jar.succeeds("INSERT INTO totals SELECT k, COUNT(*) FROM (VALUES (1), (2), (1), (3), (3), (3)) AS t (k) GROUP BY k HAVING COUNT(*) < 3;")
    for sql in (built_in, jar):
        assert [json.loads(line) for line in sql.lines("SELECT k, n FROM totals;")] == [{"k": 1, "n": 2}, {"k": 2, "n": 1}]


@pytest.mark.nightly
@EACH_FLINK
def test_a_legacy_sink_function_is_exactly_once(binary: str, directory: str, flink: Path, parameters: Parameters, cleanup: contextlib.ExitStack) -> None:
    given = parameters(faults=4)
    source, ledger = Path(directory, "in"), Path(directory, "out")
    source.mkdir()
    ledger.mkdir()
    script = settings(compile_ledger(Path(directory), flink), flink=flink, forced="filesystem") + KEYS.format(directory=directory)
    script += files("numbers", "n BIGINT", source, "csv", source__monitor_interval="100 ms") + table("ledger", "n BIGINT", "ledger", path=ledger)
    job = Job(binary, script + "INSERT INTO ledger SELECT n FROM numbers;", directory)
    is_over, written = threading.Event(), [0]

    def add_files() -> None:
        while not is_over.wait(0.2):
            # The backlog is bounded, so that a slow machine can catch up.
            if written[0] - len(committed()) > 20_000:
                continue
            Path(source, ".next").write_text("".join(f"{written[0] + n}\n" for n in range(500)))
            Path(source, ".next").rename(source / f"{written[0]}.csv")
            written[0] += 500

    def committed() -> list[int]:
        return [int(line) for file in ledger.glob("*.done") for line in file.read_text().split()]

    writer = threading.Thread(target=add_files)
    writer.start()
    cleanup.callback(writer.join)
    cleanup.callback(is_over.set)
    cleanup.callback(job.kill)
    kill_and_rescale(job, given.faults, given.seed, 1)
    is_over.set()
    writer.join()
    wait_for(lambda: len(committed()) >= written[0], "all rows are committed", job)
    await_checkpoints(job, 3)
    assert_each_once(committed(), written[0])


@pytest.mark.nightly
def test_a_job_carries_its_connector_to_a_cluster(binary: str, directory: str, cleanup: contextlib.ExitStack) -> None:
    jar, ledger = compile_ledger(Path(directory)), Path(directory, "out")
    ledger.mkdir()
    cluster = Cluster(binary, f"keeper:{binary}", f"{directory}/cluster", job_managers=1, task_managers=1)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()
    script = settings() + f"SET 'pipeline.jars' = '{jar}'; SET 'execution.checkpointing.interval' = '300 ms'; SET 'parallelism.default' = '1';"
    script += table("numbers", "n BIGINT", "datagen", rows_per_second=100, fields__n__kind="sequence", fields__n__start=0, fields__n__end=10**6)
    cluster.submit(script + table("ledger", "n BIGINT", "ledger", path=ledger) + "INSERT INTO ledger SELECT n FROM numbers;")
    jar.unlink()

    def committed() -> list[int]:
        return [int(line) for file in ledger.glob("*.done") for line in file.read_text().split()]

    cluster.until("rows are committed", committed, 300)
    cluster.kill("tm0")
    before = len(committed())
    cluster.start("tm0")
    cluster.until("more rows are committed", lambda: len(committed()) > before + 300, 300)
    cluster.stop_all()
    assert_each_once(committed(), len(committed()))


@pytest.mark.nightly
@EACH_FLINK
@pytest.mark.parametrize("connector", ["lines", "datagen"], ids=["InputFormat", "SourceFunction"])
def test_legacy_sources_resume_exactly(binary: str, directory: str, flink: Path, connector: str, cleanup: contextlib.ExitStack) -> None:
    count, numbers, out = 3000, Path(directory, "numbers"), Path(directory, "out")
    numbers.write_text("".join(f"{n}\n" for n in range(count)))
    sequence = {"rows_per_second": 150, "fields__n__kind": "sequence", "fields__n__start": 0, "fields__n__end": count - 1}
    script = settings(compile_ledger(Path(directory), flink), flink=flink, forced="datagen") + KEYS.format(directory=directory)
    script += table("numbers", "n BIGINT", connector, **({"path": numbers} if connector == "lines" else sequence))
    job = Job(binary, script + files("copies", "n BIGINT", out, "csv") + "INSERT INTO copies SELECT n FROM numbers;", directory)
    cleanup.callback(job.kill)

    def committed() -> list[int]:
        return [int(line) for file in out.glob("part-*") for line in file.read_text().split()]

    job.command += ["-p", "1"]
    job.start()
    wait_for(lambda: bool(committed()), "rows are committed", job)
    job.kill()
    assert len(committed()) < count

    if connector == "lines":
        original = numbers.read_text()
        numbers.write_text("-1" + original[1:])
        job.start()
        wait_for(lambda: "differ from those before the checkpoint" in Path(job.log).read_text(), "the change is detected", job)
        job.kill()
        numbers.write_text(original)

    job.command[-1] = "2"
    job.start()
    assert job.process is not None and job.process.wait(600) == 0, Path(job.log).read_text()
    assert sorted(committed()) == list(range(count))


@pytest.mark.nightly
@pytest.mark.needs("jdbc-jar", "pgjdbc")
def test_jdbc_scans_upserts_and_looks_up(binary: str, postgres: Postgres) -> None:
    postgres.ask("CREATE TABLE items (id INT PRIMARY KEY, name TEXT, price NUMERIC(8, 2)); CREATE TABLE counts (k INT PRIMARY KEY, n BIGINT); "
                 "INSERT INTO items SELECT n, 'item ' || n, n / 4.0 FROM generate_series(1, 1000) AS n")
    sql = SqlRunner(binary, settings(*downloaded("jdbc"), FOREIGN / f"postgres/postgresql-{PGJDBC_VERSION}.jar", forced="jdbc"))
    login = {"url": postgres.url, "username": postgres.user, "password": "unused"}
    sql.preamble += table("items", "id INT, name STRING, price DECIMAL(8, 2)", "jdbc", table_name="items", lookup__cache="PARTIAL",
                          lookup__partial_cache__max_rows=10, **login)
    sql.preamble += table("counts", "k INT PRIMARY KEY NOT ENFORCED, n BIGINT", "jdbc", table_name="counts", **login)
    orders = "(SELECT item, PROCTIME() AS now FROM (VALUES (2), (5000), (2), (7)) AS t (item)) AS o"
    sql.rows(f"SELECT item, price FROM {orders} LEFT JOIN items FOR SYSTEM_TIME AS OF o.now ON item = id;", ["2,0.5", "2,0.5", "5000,", "7,1.75"])
    sql.succeeds("INSERT INTO counts SELECT MOD(id, 3), COUNT(name) FROM items GROUP BY MOD(id, 3) HAVING COUNT(name) < 334;")
    assert postgres.ask("SELECT k, n FROM counts ORDER BY k") == ["0,333", "2,333"]


@pytest.fixture
def web_service() -> Iterator[tuple[str, list[object]]]:
    """Serves `GET /?id=N`, and collects what is posted."""
    posted: list[object] = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def respond(self, body: bytes) -> None:
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def do_GET(self) -> None:
            self.respond(json.dumps({"id": self.path.split("=")[1], "name": f"customer {self.path.split('=')[1]}"}).encode())

        def do_POST(self) -> None:
            # The connector sends a chunked body.
            body = b""
            while size := int(self.rfile.readline(), 16):
                body += self.rfile.read(size + 2)[:size]
            self.rfile.readline()
            posted.extend(json.loads(body))
            self.respond(b"")

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/", posted
        server.shutdown()


@pytest.mark.nightly
@pytest.mark.needs("http-jar", "old-pyflink")
def test_http_looks_up_and_writes_asynchronously(binary: str, web_service: tuple[str, list[object]]) -> None:
    url, posted = web_service
    script = table("customers", "id STRING, name STRING", "rest-lookup", url=url, format="json", asyncPolling="true")
    script += table("out_rows", "name STRING", "http-sink", url=url, format="json")
    script += """INSERT INTO out_rows SELECT name FROM (SELECT k, PROCTIME() AS now FROM (VALUES ('1'), ('2'), ('1')) AS t (k)) AS o
        JOIN customers FOR SYSTEM_TIME AS OF o.now ON CAST(k AS STRING) = id;"""
    SqlRunner(binary, settings(*downloaded("http"), flink=OLD_FLINK)).succeeds(script)
    assert sorted(posted, key=str) == [{"name": "customer 1"}, {"name": "customer 1"}, {"name": "customer 2"}]


@pytest.fixture
def mongodb(directory: str, cleanup: contextlib.ExitStack) -> tuple[str, Any]:
    """Starts MongoDB, and returns its URI and a database."""
    pymongo = pytest.importorskip("pymongo")
    port, data = free_port(), Path(directory, "mongodb")
    data.mkdir()
    options = ["--bind_ip=127.0.0.1", f"--port={port}", f"--dbpath={data}", f"--logpath={data}.log", "--nounixsocket", "--wiredTigerCacheSizeGB=0.25"]
    server = cleanup.enter_context(subprocess.Popen([FOREIGN / "mongodb/bin/mongod", "--replSet=shop", *options]))
    cleanup.callback(server.kill)
    uri = f"mongodb://127.0.0.1:{port}"
    client = cleanup.enter_context(pymongo.MongoClient(uri, serverSelectionTimeoutMS=240_000, directConnection=True))
    # Change streams need a replica set.
    client.admin.command("replSetInitiate", {"_id": "shop", "members": [{"_id": 0, "host": f"127.0.0.1:{port}"}]})
    until("MongoDB is the primary", lambda: client.admin.command("hello")["isWritablePrimary"])
    return uri, client.shop


@pytest.mark.nightly
@pytest.mark.needs("mongodb-cdc-jar", "old-pyflink")
def test_mongodb_cdc_resumes_after_a_kill(binary: str, directory: str, mongodb: tuple[str, Any], cleanup: contextlib.ExitStack) -> None:
    uri, shop = mongodb
    shop.orders.insert_many([{"_id": name, "amount": 1} for name in "abc"])
    columns = "_id STRING PRIMARY KEY NOT ENFORCED, amount INT"
    script = settings(*downloaded("mongodb-cdc"), flink=OLD_FLINK) + KEYS.format(directory=directory)
    script += table("orders", columns, "mongodb-cdc", hosts=uri.removeprefix("mongodb://"), database="shop", collection="orders")
    job = Job(binary, script + files("copies", columns, f"{directory}/out", "debezium-json") + "INSERT INTO copies SELECT * FROM orders;", directory)
    cleanup.callback(job.kill)

    def amounts() -> dict[str, int]:
        totals: collections.Counter[str] = collections.Counter()
        for file in Path(directory).glob("out/part-*"):
            for event in map(json.loads, file.read_text().splitlines()):
                row = event["after"] or event["before"]
                totals[row["_id"]] += row["amount"] if event["after"] else -row["amount"]
        return totals

    job.start()
    wait_for(lambda: amounts() == {"a": 1, "b": 1, "c": 1}, "the snapshot is copied", job)
    shop.orders.update_one({"_id": "a"}, {"$set": {"amount": 5}})
    wait_for(lambda: amounts()["a"] == 5, "the update is copied", job)
    job.kill()
    shop.orders.delete_one({"_id": "b"})
    job.start()
    wait_for(lambda: amounts() == {"a": 5, "b": 0, "c": 1}, "the delete is copied", job)


@pytest.mark.nightly
@pytest.mark.needs("mongodb-jar", "old-pyflink")
def test_mongodb_scans_looks_up_and_upserts(binary: str, directory: str, mongodb: tuple[str, Any]) -> None:
    uri, shop = mongodb
    # Three megabytes make several splits.
    orders = [{"_id": n, "customer": f"c{n % 7}", "item": {"tags": ["a"] * (n % 3), "amount": n}, "note": "x" * 1000} for n in range(3000)]
    shop.orders.insert_many(orders)
    shop.customers.insert_many([{"_id": f"c{n}", "city": f"city {n % 4}"} for n in range(6)])
    shop.totals.insert_one({"_id": "city 2", "amount": -1})
    # The connector is found in Flink's directory, without ADD JAR.
    lib = Path(directory, "lib")
    lib.mkdir()
    for jar in [*OLD_FLINK.glob("lib/*.jar"), *downloaded("mongodb")]:
        (lib / jar.name).symlink_to(jar)

    def collection(name: str, columns: str, **options: object) -> str:
        return table(name, f"{columns}, PRIMARY KEY (_id) NOT ENFORCED", "mongodb", uri=uri, database="shop", collection=name, **options)

    script = collection("orders", "_id INT, note STRING, customer STRING, item ROW<tags ARRAY<STRING>, amount INT>, now AS PROCTIME()",
                        scan__partition__strategy="split-vector", scan__partition__size="1mb")
    script += collection("customers", "_id STRING, city STRING", lookup__cache="PARTIAL", lookup__partial_cache__max_rows=100)
    script += collection("totals", "_id STRING, amount BIGINT, tags INT")
    # Two of the cities exceed 500 orders, so their totals are written and then deleted.
    script += """INSERT INTO totals SELECT city, SUM(o.item.amount), SUM(CARDINALITY(o.item.tags))
        FROM orders AS o JOIN customers FOR SYSTEM_TIME AS OF o.now AS c ON o.customer = c._id GROUP BY city HAVING COUNT(*) < 500;"""
    SqlRunner(binary, settings(flink=lib)).succeeds(script, "-p", "1")
    rows = {city: range(city, len(orders), 7) for city in (2, 3)}
    expected = [{"_id": f"city {city}", "amount": sum(ids), "tags": sum(n % 3 for n in ids)} for city, ids in rows.items()]
    assert list(shop.totals.find().sort("_id")) == expected
