"""Jobs continue from Apache Flink's savepoints at their Kafka offsets, without a gap or a duplicate.

The nightly tests stop jobs in Flink itself. The others use the savepoints in `crates/flink-savepoint/fixtures`.
"""

import contextlib
import json
import shutil
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.checks import check, until
from harness.install import CONNECTOR_JARS, OLD_FLINK_VERSION
from harness.jobs.runner import SqlRunner, with_clause
from harness.paths import FOREIGN, PROGRAMS, ROOT
from harness.servers.kafka import Broker, KafkaRunner
from harness.servers.s3 import BUCKET, S3
from processes import Cluster

FIXTURES = ROOT / "crates/flink-savepoint/fixtures"
WAIT_TIMEOUT_S = 240
ALLOW = "--allow-non-restored-state"
UNBOUNDED = {"scan__bounded__mode": None}
FLINK_2 = f"{FOREIGN}/flink/pyflink/lib/*:{CONNECTOR_JARS}/kafka/*"
FLINK_1 = f"{FOREIGN}/flink-kafka-{OLD_FLINK_VERSION}/*"


class Flink:
    """An embedded Flink that runs one job at a time."""

    def __init__(self, class_path: str, directory: str, cleanup: contextlib.ExitStack) -> None:
        java = ["java", "-Xmx700m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "--add-opens=java.base/java.util=ALL-UNNAMED"]
        with open(f"{directory}/flink.log", "w") as log:
            self.process = subprocess.Popen([*java, f"-Djava.io.tmpdir={directory}", "-cp", class_path, PROGRAMS / "FlinkSavepoints.java"],
                                            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True)
        cleanup.callback(self.process.wait)
        cleanup.callback(self.process.kill)

    def ask(self, *words: str) -> str:
        assert self.process.stdout
        print("\t".join(word.strip().removesuffix(";") for word in words), file=self.process.stdin, flush=True)
        response = next((line for line in self.process.stdout if line.startswith(("ok ", "failed "))), "it has exited")
        check(response.startswith("ok "), f"Flink: {response}")
        return response.removeprefix("ok ").strip()


@pytest.fixture(scope="module")
def runner(binary: str, kafka: Broker) -> KafkaRunner:
    return KafkaRunner(binary, kafka)


@pytest.fixture
def cluster(binary: str, directory: str) -> Iterator[Cluster]:
    restarts = ["restart-strategy.type=fixed-delay", "restart-strategy.fixed-delay.attempts=100", "restart-strategy.fixed-delay.delay=200 ms"]
    cluster = Cluster(binary, f"keeper:{binary}", directory, job_managers=1, task_managers=1, keys=restarts)
    try:
        cluster.start_all()
        cluster.leading()
        yield cluster
    finally:
        cluster.stop_all()


def inspect(binary: str, path: object, *options: str) -> str:
    return subprocess.run([binary, "savepoint", "inspect", str(path), *options], check=True, capture_output=True, text=True).stdout


def ids(broker: Broker, topic: str, committed: bool = True) -> list[int]:
    return sorted(json.loads(record.value())["id"] for record in broker.read(topic, committed))


def exactly_once(runner: KafkaRunner, topic: str) -> str:
    return str(runner.table(topic, "id BIGINT", sink__delivery_guarantee="exactly-once", sink__transactional_id_prefix=topic,
                            properties__transaction__timeout__ms="600000", properties__linger__ms="5", **UNBOUNDED))


def offline_table(name: str, **options: object) -> str:
    """A Kafka table for a job that is planned but never started."""
    defaults: dict[str, object] = {"connector": "kafka", "topic": name, "properties.bootstrap.servers": "127.0.0.1:1", "format": "json"}
    return f"CREATE TABLE `{name}` (id BIGINT) {with_clause(defaults, **options)};\n"


def test_inspect_shows_offsets_and_other_state(binary: str) -> None:
    text = inspect(binary, FIXTURES / "2.3-exactly-once")
    for part in ["stop savepoint 1 of Apache Flink", "returns: 'scan.startup.specific-offsets' = 'partition:0,offset:2;partition:1,offset:4'",
                 "open Kafka transactions (moved2.3-", "none is lost if `flink stop` succeeded", ALLOW]:
        check(part in text, f"{part!r} is missing:\n{text}")
    shown = json.loads(inspect(binary, f"file://{FIXTURES}/2.3-merged-files/chk-7/_metadata", "--json"))
    assert [partition["offset"] for partition in shown["kafka_sources"][0]["partitions"]] == [5, 3, "earliest-offset"]
    assert [state["state"] for state in shown["non_restored"]] == ["keyed state"]


def test_state_that_would_be_lost_stops_the_start(binary: str, directory: str) -> None:
    incomplete = Path(directory, "incomplete")
    incomplete.mkdir()
    shutil.copy(FIXTURES / "2.3-compressed-files/_metadata", incomplete)
    script = offline_table("orders") + offline_table("returns") + "SELECT * FROM orders UNION ALL SELECT * FROM `returns`;"
    for savepoint, options, parts in [
        (FIXTURES / "2.3-exactly-once", [], ["open Kafka transactions", ALLOW]),
        (FIXTURES / "1.20-keyed", [], ["keyed state of operator", ALLOW]),
        (FIXTURES / "1.15-legacy-consumer", [], ["the offsets in topic 'x'", ALLOW]),
        (FIXTURES / "2.3-bounded", [ALLOW], ["had finished partition 0 of topic 'returns'"]),
        (FIXTURES / "2.3-unaligned-changelog", [ALLOW], ["unaligned checkpoint"]),
        (incomplete, [ALLOW], ["is missing; copy the savepoint's whole directory"]),
    ]:
        done = SqlRunner(binary).run(script, "--from-savepoint", str(savepoint), *options)
        check(done.returncode == 1 and all(part in done.stderr for part in parts), f"{savepoint}: {done.stderr}")


@pytest.mark.nightly
@pytest.mark.needs("kafka")
def test_topic_that_lacks_a_partition_of_the_savepoint_stops_the_start(runner: KafkaRunner) -> None:
    runner.broker.create("returns", partitions=1)
    script = f"{runner.table('returns', 'id BIGINT', **UNBOUNDED)} SELECT * FROM `returns`;"
    done = SqlRunner(runner.binary).run(script, "--from-savepoint", str(FIXTURES / "2.3-exactly-once"), ALLOW)
    check(done.returncode == 1 and "topic 'returns' has no partition 1" in done.stderr, done.stderr)


def test_explain_shows_what_is_restored(binary: str) -> None:
    script = offline_table("orders") + offline_table("added") + "CREATE TABLE o (id BIGINT) WITH ('connector' = 'blackhole');"
    script += "EXPLAIN INSERT INTO o SELECT * FROM orders UNION ALL SELECT * FROM added;"
    text = SqlRunner(binary).succeeds(script, "--from-savepoint", str(FIXTURES / "2.3-native-rocksdb")).stdout
    for part in ["kept: Flink's Kafka offsets of `orders[Source]`", "lost: keyed state of", "begins without state: `added[Source]`"]:
        check(part in text, f"{part!r} is missing:\n{text}")


def test_continued_changelog_gets_the_newest_plan_without_an_empty_materializer(binary: str) -> None:
    script = "SET 'table.exec.source.cdc-events-duplicate' = 'false';" + offline_table("orders", format="debezium-json")
    script += """CREATE TABLE o (id BIGINT PRIMARY KEY NOT ENFORCED) WITH ('connector' = 'opensearch', 'hosts' = 'http://127.0.0.1:1', 'index' = 'o');
        EXPLAIN INSERT INTO o SELECT MOD(id, 10) FROM orders;"""
    assert "SinkMaterializer" in SqlRunner(binary).succeeds(script).stdout
    text = SqlRunner(binary).succeeds(script, "--from-savepoint", str(FIXTURES / "2.3-native-rocksdb")).stdout
    assert "SinkMaterializer" not in text and "Plan Version" not in text, text

    done = SqlRunner(binary).run(script.replace("EXPLAIN ", ""), "--allow-non-restored-state", "--from-savepoint", str(FIXTURES / "2.3-native-rocksdb"))
    assert done.returncode != 0 and "cannot start in the middle of a changelog" in done.stderr, done.stderr


@pytest.mark.nightly
@pytest.mark.parametrize("class_path", [
    pytest.param(FLINK_2, id="2.3", marks=pytest.mark.needs("flink", "kafka-jar")),
    pytest.param(FLINK_1, id="1.20", marks=pytest.mark.needs("old-flink-kafka")),
])
def test_job_stopped_in_flink_continues_exactly(runner: KafkaRunner, s3: S3, class_path: str, directory: str, cleanup: contextlib.ExitStack) -> None:
    """Flink stops while records arrive. Then a partition is added, and the savepoint is moved."""
    broker, prefix = runner.broker, "new" if class_path == FLINK_2 else "old"
    left, right, out = (f"{prefix}_{name}" for name in ("left", "right", "out"))
    broker.create(left, right, out, partitions=3)
    written, is_stopped = [0], threading.Event()

    def produce(count: int, partitions: int) -> None:
        first = written[0]
        for topic, parity in ((left, 0), (right, 1)):
            runner.write(topic, [(row // 2 % partitions, None, {"id": row}) for row in range(first + parity, first + count, 2)])
        written[0] += count

    def keep_producing() -> None:
        while not is_stopped.wait(0.2):
            produce(12, 2)

    flink = Flink(class_path, directory, cleanup)
    insert = f"INSERT INTO {out} SELECT * FROM src;"
    flink.ask("start", "parallelism.default=2", "execution.checkpointing.interval=1 h", "execution.checkpointing.min-pause=1 h",
              f"execution.checkpointing.dir=file://{directory}/flink", "execution.checkpointing.snapshot-compression=true",
              "execution.checkpointing.data-inline-threshold=0",
              runner.table("src", "id BIGINT", topic=f"{left};{right}", **UNBOUNDED), exactly_once(runner, out), insert)
    producer = threading.Thread(target=keep_producing)
    producer.start()
    try:
        until("Flink's output", lambda: len(ids(broker, out, committed=False)) > 50, WAIT_TIMEOUT_S)
        savepoint = Path(shutil.move(flink.ask("stop", f"file://{directory}", "CANONICAL").removeprefix("file:"), f"{directory}/moved"))
    finally:
        is_stopped.set()
        producer.join()
    for topic in (left, right):
        broker.grow(topic, 4)
    produce(80, 4)
    remaining = set(range(written[0])) - set(ids(broker, out))
    check(80 <= len(remaining) < written[0] - 50, f"{len(remaining)} of {written[0]} rows remain")

    # The startup mode does not count, not even for the partitions in which Flink has read nothing.
    source = runner.table("src", "id BIGINT", topic=None, topic_pattern=f"{left}|{right}", scan__startup__mode="latest-offset")
    done = runner.run(source + "SELECT * FROM src;", "--from-savepoint", str(savepoint))
    check(done.returncode == 1 and f"open Kafka transactions ({out}-" in done.stderr, done.stderr)
    for file in savepoint.iterdir():
        s3.put(f"{prefix}/{file.name}", file.read_bytes())
    keys = [f"--set={key}={value}" for key, value in s3.settings().items()]
    runner.rows(source + "SELECT * FROM src;", [str(row) for row in remaining], "--from-savepoint", f"s3://{BUCKET}/{prefix}", ALLOW, *keys)
    files = sorted(savepoint.iterdir())
    runner.succeeds(source + exactly_once(runner, out) + insert, "--from-savepoint", str(savepoint), ALLOW, "--claim", "--parallelism=3",
                    f"--set=execution.checkpointing.dir={directory}/own", "--set=execution.checkpointing.interval=100 ms")
    assert ids(broker, out) == list(range(written[0]))
    assert sorted(savepoint.iterdir()) == files and len(files) > 1


@pytest.mark.nightly
def test_restarts_before_and_after_the_first_checkpoint(runner: KafkaRunner, cluster: Cluster, directory: str) -> None:
    """The savepoint has two sources on one topic. Both are at the offsets 5 and 3, and have read nothing of the third partition."""
    broker = runner.broker
    broker.create("orders", "copies", partitions=3)
    runner.write("orders", [(partition, None, {"id": 100 * partition + offset}) for partition in range(3) for offset in range(7)])
    expected = [5, 6, 103, 104, 105, 106, *range(200, 207)]
    savepoint = shutil.copytree(FIXTURES / "2.3-compressed-files", f"{directory}/savepoint")
    group = {"scan__startup__mode": "group-offsets", "properties__group__id": "audit", "properties__auto__offset__reset": "earliest"}
    script = runner.table("orders", "id BIGINT", **UNBOUNDED) + runner.table("audit", "id BIGINT", topic="orders", **group, **UNBOUNDED)
    script += exactly_once(runner, "copies") + "SET 'execution.checkpointing.interval' = '1 h'; SET 'parallelism.default' = '2';"
    script += "INSERT INTO copies SELECT id FROM orders UNION ALL SELECT id + 1000 FROM audit;"
    with pytest.raises(SystemExit, match="keyed state of"):
        cluster.submit(script, "--from-savepoint", str(FIXTURES / "2.3-native-rocksdb"))
    job = cluster.submit(f"SET 'execution.savepoint.path' = '{savepoint}';" + script)

    def wait_for_output(records: int) -> None:
        until("the job's output", lambda: len(ids(broker, "copies", committed=False)) >= records, WAIT_TIMEOUT_S)

    def restart(*names: str) -> None:
        for name in names:
            cluster.kill(name)
        for name in names:
            cluster.start(name)

    def commits_exactly(rows: list[int]) -> None:
        subprocess.run([runner.binary, "checkpoint", job, *cluster.keys_of("tm0")], check=True, timeout=WAIT_TIMEOUT_S)
        until("the commit", lambda: len(ids(broker, "copies")) >= 2 * len(rows), WAIT_TIMEOUT_S)
        assert ids(broker, "copies") == [*rows, *(row + 1000 for row in rows)]

    attempt = 2 * len(expected)
    wait_for_output(attempt)
    shutil.rmtree(savepoint)
    restart("tm0")
    wait_for_output(2 * attempt)
    restart("tm0", "jm0")
    wait_for_output(3 * attempt)
    assert cluster.newest_checkpoint() == 1
    commits_exactly(expected)
    restart("tm0", "jm0")
    runner.write("orders", [(0, None, {"id": 999})])
    wait_for_output(3 * attempt + 2)
    commits_exactly([*expected, 999])
