"""An upgrade leaves no Kafka transaction of the old version open."""

import contextlib
import json
from pathlib import Path
from typing import Any

import pytest

from harness.checks import until
from harness.clusters.repairs import Standalone
from harness.jobs.runner import with_clause

pytestmark = [pytest.mark.needs("kafka"), pytest.mark.nightly]


@pytest.mark.parametrize("change", ["shared-prefix", "new-prefix", "no-transactions"])
def test_upgrade_aborts_the_transactions_of_removed_sinks(binary: str, directory: str, cleanup: contextlib.ExitStack, kafka: Any, change: str) -> None:
    cluster = Standalone(binary, directory)
    cleanup.callback(cluster.kill)
    topic = change
    kafka.create(topic, partitions=1)
    inputs = Path(directory, "input")
    inputs.mkdir()

    def script(sinks: str, prefix: str, guarantee: str = "exactly-once") -> str:
        source = {"connector": "filesystem", "path": inputs, "format": "csv", "source.monitor-interval": "100 ms"}
        sink = {"connector": "kafka", "topic": topic, "properties.bootstrap.servers": kafka.address, "format": "json",
                "sink.delivery-guarantee": guarantee, "sink.transactional-id-prefix": prefix}
        tables = "".join(f"CREATE TEMPORARY TABLE {name} ({name} INT) {with_clause(sink)};" for name in sinks)
        inserts = "".join(f"INSERT INTO {name} SELECT n FROM numbers;" for name in sinks)
        return f"""SET 'execution.checkpointing.interval' = '500 ms'; SET 'parallelism.default' = '1';
            CREATE TEMPORARY TABLE numbers (n INT) {with_clause(source)}; {tables} EXECUTE STATEMENT SET BEGIN {inserts} END"""

    def add(number: int) -> None:
        (inputs / ".new").write_text(f"{number}\n")
        (inputs / ".new").rename(inputs / str(number))

    def committed() -> list[tuple[str, int]]:
        return sorted(field for record in kafka.read(topic) for field in json.loads(record.value()).items())

    add(1)
    cluster.cli("run", "-d", "-e", script("abc", topic))
    job = cluster.get("/jobs")["jobs"][0]["id"]
    until("the first rows are committed", lambda: len(committed()) == 3, 120)

    # A writer leaves such a transaction if the upgrade cannot wait for a savepoint.
    chain_id = next(Path(directory).rglob("chk-*")).parent.name
    producer = kafka.producer(**{"transactional.id": f"{topic}-{chain_id[:16]}-olduid-a0-0-remote-0-0-1", "transaction.timeout.ms": 900_000})
    producer.init_transactions(120)
    producer.begin_transaction()
    producer.produce(topic, '{"c": 0}')
    assert producer.flush(120) == 0

    upgraded = script("ab", "other" if change == "new-prefix" else topic, "at-least-once" if change == "no-transactions" else "exactly-once")
    cluster.cli("upgrade", job, "-e", upgraded, "--allow-non-restored-state")
    add(2)
    until("consumers see the new rows", lambda: committed() == [("a", 1), ("a", 2), ("b", 1), ("b", 2), ("c", 1)], 120)
