"""Three chained jobs without delivery options write each row once, through kills and aborted transactions.

The jobs copy a topic through two others into a keyless PostgreSQL table. The default transaction timeout is too long to wait for,
so the test aborts the open transactions as a timeout does: by raising the epoch of their ids.
"""

import collections
import random
import signal
import threading
import time
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.repairs import Standalone
from harness.servers.kafka import Broker, produce_numbers

KILLS = 50
TOPICS = ["numbers", "first", "second"]


def script(broker, postgres, source, sink):
    def topic(name):
        return f"'connector' = 'kafka', 'topic' = '{name}', 'properties.bootstrap.servers' = '{broker.address}', 'format' = 'json'"

    table = f"'connector' = 'jdbc', 'url' = '{postgres.url}?user={postgres.user}', 'table-name' = '{sink}'"
    target = topic(sink) if sink in TOPICS else table
    return f"""CREATE TEMPORARY TABLE i (id BIGINT) WITH ({topic(source)}, 'scan.startup.mode' = 'earliest-offset');
        CREATE TEMPORARY TABLE o (id BIGINT) WITH ({target});
        INSERT INTO o SELECT * FROM i"""


def abort_new_transactions(broker, aborted):
    # A key of the transaction log is a version, a length and the id.
    ids = {message.key()[4:].decode() for message in broker.read("__transaction_state", committed=False)} - aborted
    for transactional_id in ids:
        broker.producer(**{"transactional.id": transactional_id}).init_transactions(30)
    aborted |= ids


@pytest.mark.nightly
@pytest.mark.needs("kafka")
def test_chained_jobs_write_each_row_once(binary, directory, postgres, parameters, cleanup, monkeypatch):
    rng = random.Random(parameters().seed)
    postgres.ask("CREATE TABLE output (id bigint)")
    broker = Broker(directory)
    cleanup.callback(broker.stop)
    broker.start()
    broker.wait()
    broker.create(*TOPICS, partitions=2)

    cluster = Standalone(binary, directory)
    cleanup.callback(cluster.kill)
    for source, sink in zip(TOPICS, [*TOPICS[1:], "output"], strict=True):
        cluster.cli("run", "-d", "-p", "2", "-e", script(broker, postgres, source, sink))

    is_over, written = threading.Event(), [0]
    writing = threading.Thread(target=produce_numbers, args=(broker, 1000, is_over, written), daemon=True)
    writing.start()
    cleanup.callback(is_over.set)

    def copied():
        return collections.Counter(map(int, postgres.ask("TABLE output")))

    until("the first rows", copied)
    aborted = set()
    for number in range(KILLS):
        time.sleep(rng.uniform(0.5, 4))
        cluster.kill()
        if number % 10 == 5:
            with monkeypatch.context() as environment:
                environment.setenv("STREAMKEEPER_FAULT", "before-commit:5")
                cluster.start()
            assert cluster.process.wait(timeout=120) == -signal.SIGABRT
            abort_new_transactions(broker, aborted)
        cluster.start()

    is_over.set()
    writing.join()
    until("all rows", lambda: len(copied()) >= written[0], 180)
    # A duplicate would follow within the checkpoint intervals of the three jobs.
    time.sleep(8)
    assert copied() == collections.Counter(range(written[0]))
    resent_count = Path(directory, "log").read_text().count("its records were sent again")
    assert resent_count > 0
    print(f"{written[0]} rows, each once, after {KILLS} kills and {resent_count} reports of resent transactions")
