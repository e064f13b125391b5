"""The rows that a sink from a JAR rejects follow the policy for bad rows, and no other row is lost."""

from pathlib import Path
from typing import Any

import pytest

from harness.jobs.bad_rows import KEY, LONG_TIMEOUT, committed, events, files, letter_ids, policy
from harness.jobs.local_sql import sql_error, sql_rows
from harness.jobs.runner import with_clause
from harness.paths import PROGRAMS
from harness.peers.connector_jars import FLINK, compile_jar, downloaded, settings

pytestmark = [pytest.mark.nightly, pytest.mark.needs("flink", "java-modules")]
NO_RESTARTS = "SET 'restart-strategy.type' = 'none';"


@pytest.fixture(scope="module")
def jar(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return compile_jar(PROGRAMS / "Picky.java", tmp_path_factory.mktemp("picky") / "picky.jar", FLINK, ["com.acme.Picky", "com.acme.Picky$Format"])


def copy(jar: Path, directory: str, kind: str, writes: list[tuple[int, object]]) -> str:
    options = {"connector": "picky", "kind": kind, "path": f"{directory}/log", "sink.parallelism": 2 if kind == "partitioned" else 1}
    columns = f"id INT, v STRING, {KEY}"
    source = files(directory, "s", columns, "debezium-json", events(writes))
    return LONG_TIMEOUT + settings(jar) + source + f"CREATE TABLE t ({columns}) {with_clause(options)}; INSERT INTO t SELECT * FROM s"


def sink_rows(directory: str) -> dict[int, str]:
    changes = [line.split(",") for line in Path(directory, "log").read_text().splitlines()]
    latest = {int(key): (kind, value) for kind, key, value in changes}
    return {key: value for key, (kind, value) in latest.items() if kind != "-D"}


@pytest.mark.parametrize("kind", ["unbuffered", "buffered", "function", "partitioned"])
def test_rejected_key_retains_its_row_until_its_next_valid_change(binary: str, directory: str, jar: Path, kind: str) -> None:
    rows = dict.fromkeys(range(1100), "a")
    writes: list[tuple[int, object]] = [*rows.items(), (1, "bad"), (2, "b"), (3, "bad"), (4, ...), (3, "b")]
    if kind == "unbuffered":
        writes += [(4, "c"), (4, "bad"), (4, ...)]
    sql_rows(binary, NO_RESTARTS + policy(directory) + copy(jar, directory, kind, writes), "-p", "1")

    del rows[4]
    assert sink_rows(directory) == rows | {2: "b", 3: "b"}
    assert [(letter["stage"], letter["row_data"]) for letter in committed(directory)] == [("sink", '{"id":1,"v":"bad"}')]


def test_restart_without_dead_letters_passes_a_corrected_row(binary: str, directory: str, jar: Path) -> None:
    restarts = "SET 'restart-strategy.type' = 'fixed-delay'; SET 'restart-strategy.fixed-delay.attempts' = '1';"
    sql_rows(binary, restarts + copy(jar, directory, "unbuffered", [(1, "bad"), (2, "a"), (1, "b")]), "-p", "1")
    assert sink_rows(directory) == {1: "b", 2: "a"}


@pytest.mark.parametrize(("kind", "value", "message"), [("buffered", "down", "cannot write"), ("unflushable", "bad", "cannot drop")])
def test_outage_or_unknown_row_fails_the_job(binary: str, directory: str, jar: Path, kind: str, value: str, message: str) -> None:
    script = NO_RESTARTS + policy(directory) + copy(jar, directory, kind, [(1, value), (2, "a"), (3, "a")])
    assert message in sql_error(binary, script, "-p", "1")
    assert not committed(directory)


@pytest.mark.needs("kafka-jar")
@pytest.mark.parametrize(("guarantee", "bad"), [("at-least-once", "x" * 3000), ("exactly-once", "bad")], ids=["broker", "format"])
def test_kafka_jar_rejects_rows(binary: str, directory: str, jar: Path, kafka: Any, guarantee: str, bad: str) -> None:
    kafka.create(guarantee, partitions=1, **{"max.message.bytes": "2000"})
    options = {"connector": "kafka", "topic": guarantee, "properties.bootstrap.servers": kafka.address, "format": "picky",
               "properties.batch.size": 500, "properties.transaction.timeout.ms": 600_000,
               "sink.delivery-guarantee": guarantee, "sink.transactional-id-prefix": "picky"}
    # Kafka's client would append a tiny record to the oversized one, and split their batch in vain until it expires.
    source = files(directory, "s", "id INT, v STRING", "csv", ["1,a", f"2,{bad}", "3," + "a" * 600])
    script = NO_RESTARTS + settings(jar, *downloaded("kafka"), forced="kafka") + source + f"CREATE TABLE t (id INT, v STRING) {with_clause(options)};"
    sql_rows(binary, policy(directory) + script + "INSERT INTO t SELECT * FROM s", "-p", "1")

    ids = [int(record.value().split(b",")[0]) for record in kafka.read(guarantee)]
    assert (ids if guarantee == "exactly-once" else sorted(set(ids)), letter_ids(directory)) == ([1, 3], [2])
    assert committed(directory)[0]["source_position"] == f"{directory}/s, line 2"
