"""A backfill takes over only once it has proved itself, or the user has confirmed it."""

import json
import re
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.shop import COPY, open_shop, running_cluster
from harness.jobs.runner import with_clause

pytestmark = pytest.mark.needs("postgres")

cluster = pytest.fixture(running_cluster, name="cluster", scope="module")
shop = pytest.fixture(open_shop, name="shop")

SHIFTED = "SELECT id + 1000, amount FROM orders"
DEAD_LETTERS = """CREATE TEMPORARY TABLE letters (row_data STRING) WITH ('connector' = 'blackhole');
    SET 'table.exec.dead-letter-table' = 'letters'; SET 'table.exec.deferred-errors.timeout' = '0 s';"""


def test_backfill_that_changes_all_keys_waits_for_a_confirmation(shop):
    shop.run(a=COPY)
    until("the rows", lambda: shop.holds("a", COPY))
    assert "no backfill that waits" in shop.command("upgrade", shop.job, "--confirm", code=2).stderr

    refusal = shop.upgrade(a=SHIFTED, code=1).stderr
    assert re.search(r"delete 300 of its 300 rows, such as those with the keys \d{1,3}, ", refusal)
    assert f"upgrade {shop.job} --confirm" in refusal and f"upgrade {shop.job} --cancel" in refusal
    assert "delete 300 of its 300 rows" in shop.command("info", shop.job).stdout
    shop.follows(a=COPY)

    shop.command("upgrade", shop.job, "--confirm")
    assert shop.holds("a", SHIFTED)


@pytest.mark.nightly
def test_waiting_backfill_raises_an_alert_and_outlasts_the_leader(shop):
    def restart_leader():
        shop.cluster.kill("jm0")
        shop.cluster.start("jm0")
        shop.cluster.wait_running(shop.job)

    def has_alert():
        return "backfill-waits" in str(shop.cluster.ask("/v1/streamkeeper/alerts")["firing"])

    shop.run("-p", "2", a=COPY)
    shop.follows(a=COPY)
    shop.upgrade(a=SHIFTED, code=1)
    until("the alert", has_alert, 180)
    shop.command("upgrade", shop.job, "--cancel")
    shop.wait_for_slots(1)
    until("the alert resolves", lambda: not has_alert())

    shop.upgrade(a=SHIFTED, code=1)
    restart_leader()
    shop.follows(a=COPY)
    assert shop.backfill()["phase"] == "WAITING"
    shop.command("upgrade", shop.job, "--confirm", "-d")
    restart_leader()
    until("the takeover", lambda: shop.holds("a", SHIFTED), 180)


@pytest.mark.nightly
def test_backfill_may_have_the_dead_letters_of_the_job_but_no_others(shop):
    def query(value):
        return f"SELECT id, {value} FROM orders"

    shop.ask("UPDATE orders SET note = 'x' WHERE id IN (101, 102); UPDATE orders SET note = '2000000' WHERE id = 103")
    valid = " WHERE id NOT IN (101, 102, 103)"
    shop.tables += DEAD_LETTERS
    shop.run(a=query("CAST(note AS INT)"))
    shop.follows(a=query("CAST(note AS INT)") + valid)

    # The job's count survives a rescale, a restart and each takeover.
    shop.command("rescale", shop.job, "-p", "2")
    shop.command("checkpoint", shop.job)
    shop.cluster.kill("tm0")
    shop.cluster.start("tm0")
    shop.cluster.wait_running(shop.job)
    for value in "CAST(note AS INT) + 1", "CAST(note AS INT) + 2":
        shop.upgrade(a=query(value))
        assert shop.holds("a", query(value) + valid)

    assert "4 dead letters, and the job only 3" in shop.upgrade(a=query("CAST(note AS INT) + 1 / (id - 200)"), code=1).stderr
    # Only the table's CHECK constraint rejects this row.
    refusal = shop.upgrade(a=query("CAST(note AS INT) + IF(id = 200, 2000000, 0)"), code=1).stderr
    assert re.search("would reject 2 rows, such as those with the keys (103, 200|200, 103): .*a_v_check", refusal)
    shop.follows(a=query(value) + valid)


@pytest.mark.nightly
def test_materialized_table_waits_for_a_confirmation(shop, cleanup):
    shop.command("sql", "-e", shop.tables.splitlines()[0].replace("TEMPORARY ", "") + f"CREATE MATERIALIZED TABLE gated AS {COPY}")
    cleanup.callback(shop.command, "sql", "-e", "DROP MATERIALIZED TABLE gated; DROP TABLE orders")
    shop.run(a="SELECT * FROM gated")
    shop.follows(a=COPY)
    shop.job = shop.refresh_job("gated")

    few = COPY + " WHERE id < 20"
    shop.command("sql", "-e", f"ALTER MATERIALIZED TABLE gated AS {few}")
    until("the backfill waits", lambda: shop.backfill().get("phase") == "WAITING")
    assert "would delete 282 of its 296 rows" in shop.backfill()["objections"][0]
    shop.follows(a=COPY)

    shop.command("upgrade", shop.job, "--confirm")
    shop.follows(a=few)


class Events:
    """A topic whose first partition has one event for each second, and the query that counts them in windows."""

    def __init__(self, shop, kafka, partitions, options):
        self.topic = shop.schema
        self.producer = kafka.producer()
        kafka.create(self.topic, partitions=partitions)
        options = {"connector": "kafka", "topic": self.topic, "properties.bootstrap.servers": kafka.address, "format": "json",
                   "scan.startup.mode": "earliest-offset"} | options
        shop.tables += f"""CREATE TEMPORARY TABLE events (n INT, `second` BIGINT, ts AS TO_TIMESTAMP_LTZ(`second` * 1000, 3),
            WATERMARK FOR ts AS ts - INTERVAL '1' SECOND) {with_clause(options)};"""

    def send(self, seconds):
        for second in seconds:
            self.producer.produce(self.topic, json.dumps({"n": second % 1000, "second": second}), partition=0)
        self.producer.flush()

    @staticmethod
    def windows(factor):
        return f"""SELECT MIN(n), CAST({factor} * COUNT(*) AS INT) FROM TABLE(TUMBLE(TABLE events, DESCRIPTOR(ts), INTERVAL '10' SECOND))
            GROUP BY window_start, window_end"""


def counts(last_start, count):
    return f"SELECT generate_series(0, {last_start}, 10), {count}"


@pytest.mark.nightly
@pytest.mark.needs("kafka")
def test_backfill_waits_until_an_empty_partition_is_idle(shop, kafka):
    events = Events(shop, kafka, 2, {"scan.watermark.idle-timeout": "10 s"})
    events.send(range(200))
    shop.run(a=events.windows(1))
    until("the windows", lambda: shop.holds("a", counts(180, 10)))
    shop.command("checkpoint", shop.job)

    shop.upgrade(a=events.windows(2))
    assert shop.holds("a", counts(180, 20))

    # With a longer delay, the job's watermark is out of reach, and the last window has yet to end.
    shop.tables = shop.tables.replace("INTERVAL '1' SECOND", "INTERVAL '11' SECOND")
    shop.upgrade(a=events.windows(3))
    assert shop.holds("a", counts(170, 30))

    shop.tables = shop.tables.replace("'10 s'", "'1 h'")
    shop.upgrade("-d", a=events.windows(4))
    until("the reason", lambda: re.search(r"waits for the watermark of \S*events", shop.backfill().get("message", "")))
    assert shop.backfill()["phase"] == "FILLING" and shop.holds("a", counts(170, 30))
    shop.command("upgrade", shop.job, "--confirm")
    assert not shop.ask("TABLE a")


@pytest.mark.nightly
@pytest.mark.needs("kafka")
def test_backfill_waits_if_it_repeats_the_timestamp_that_a_reset_has_repaired(shop, kafka):
    events = Events(shop, kafka, 1, {})
    events.send([*range(20), 30_000_000_000])
    shop.run(a=events.windows(1))
    until("the first windows", lambda: shop.holds("a", counts(10, 10)))
    shop.upgrade("--reset-event-time", a=events.windows(1))
    events.send(range(20, 200))
    until("the later windows", lambda: shop.holds("a", counts(180, 10)))

    assert "dropped 180 rows as late, and the job only 0" in shop.upgrade(a=events.windows(2), code=1).stderr
    assert shop.holds("a", counts(180, 10))


@pytest.mark.nightly
def test_large_sink_is_compared_by_a_sample(shop):
    Path(shop.directory, "numbers").write_text("".join(f"{n},1\n" for n in range(300_000)))
    shop.declare("numbers", "v INT", {"connector": "filesystem", "path": f"{shop.directory}/numbers", "format": "csv"})
    shop.run(a="SELECT * FROM numbers", b=COPY)
    until("the rows", lambda: shop.ask("SELECT count(*) FROM a") == ["300000"], 180)

    refusal = shop.upgrade(a="SELECT * FROM numbers WHERE id >= 285000", b=COPY, code=1).stderr
    deleted = re.search(r"delete (\d+) of its 300000 rows \(estimated", refusal)
    assert abs(int(deleted[1]) - 285_000) < 3_000

    shop.upgrade(a="SELECT * FROM numbers WHERE id >= 255000", b=COPY)
    assert shop.holds("a", "SELECT generate_series(255000, 299999), 1")
