"""A backfill reads monitored files in the order in which the job found them, whatever their names and times."""

import os
import random
import uuid
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.shop import open_shop, running_cluster
from harness.jobs.runner import with_clause

pytestmark = pytest.mark.needs("postgres")

LATEST = "SELECT id, MOD(n, {modulus}) FROM events"
DAILY = """SELECT CAST(EXTRACT(DOY FROM window_start) AS INT), MOD(SUM(n), {modulus})
    FROM TABLE(TUMBLE(TABLE events, DESCRIPTOR(ts), INTERVAL '1' DAY)) GROUP BY window_start, window_end"""

cluster = pytest.fixture(running_cluster, name="cluster", scope="module")
shop = pytest.fixture(open_shop, name="shop")


class Events:
    """One file a day, each with a new version of the same key."""

    def __init__(self, shop, seed):
        self.shop = shop
        self.random = random.Random(seed)
        self.days = 0
        self.path = Path(shop.directory, "events")
        self.path.mkdir()
        options = {"connector": "filesystem", "path": self.path, "format": "csv", "source.monitor-interval": "50 ms"}
        self.columns = f"(id INT, n INT, ts TIMESTAMP(3), WATERMARK FOR ts AS ts) {with_clause(options)};"
        shop.tables += f"CREATE TEMPORARY TABLE events {self.columns}"

    def add(self, count):
        """Adds files one by one, each after the sink `a` has shown the previous one."""
        for _ in range(count):
            self.days += 1
            hidden = self.path / ".new"
            hidden.write_text(f"1,{self.days},2026-01-{self.days:02} 12:00:00\n")
            os.utime(hidden, (0, self.random.randrange(1 << 30)))
            hidden.rename(self.path / self.random.choice([f"part-{self.days}", str(uuid.UUID(int=self.random.getrandbits(128)))]))
            until("the latest row", lambda: self.shop.holds("a", f"SELECT 1, {self.days}"))


@pytest.mark.parametrize(("seed", "parallelism"), [(0, 1), *(pytest.param(seed, 2, marks=pytest.mark.nightly) for seed in (1, 2))])
def test_windows_and_latest_rows_survive_successive_backfills(shop, seed, parallelism):
    events = Events(shop, seed)
    shop.run("-p", str(parallelism), a=LATEST.format(modulus=100), b=DAILY.format(modulus=100))
    windows = 0
    for modulus in 101, 102:
        events.add(8)
        # A window closes once every reader has passed it.
        until("further windows", lambda closed=windows: len(shop.ask("TABLE b")) > closed)
        shop.command("checkpoint", shop.job)
        windows = len(shop.ask("TABLE b"))

        upgraded = shop.upgrade(a=LATEST.format(modulus=modulus), b=DAILY.format(modulus=modulus))
        assert upgraded.stderr.count("is backfilled") == 2
        assert shop.holds("a", f"SELECT 1, {events.days}")
        assert shop.holds("b", f"SELECT n, n FROM generate_series(1, {max(windows, len(shop.ask('TABLE b')))}) n")


@pytest.mark.nightly
def test_refresh_of_a_materialized_table_keeps_its_windows(shop, cleanup):
    events = Events(shop, 3)
    query = DAILY.format(modulus=100).replace("AS INT),", "AS INT) AS id,").replace("FROM TABLE", "AS v FROM TABLE")
    shop.command("sql", "-e", f"CREATE TABLE events {events.columns} CREATE MATERIALIZED TABLE daily AS {query}")
    cleanup.callback(shop.command, "sql", "-e", "DROP MATERIALIZED TABLE daily; DROP TABLE events")
    shop.run(a=LATEST.format(modulus=100))
    events.add(10)

    def table():
        return next(table for table in shop.cluster.ask("/v1/streamkeeper/tables", timeout=30)["tables"] if table["name"] == "daily")

    def has_all_windows():
        return "windows=9" in shop.command("sql", "-e", "SELECT 'windows=' || CAST(COUNT(*) AS STRING) FROM daily").stdout

    until("the windows", has_all_windows)
    for statement in "ALTER MATERIALIZED TABLE daily REFRESH", f"CREATE OR ALTER MATERIALIZED TABLE daily AS {query.replace('100', '101')}":
        job = table()["jobid"]
        shop.command("checkpoint", job)
        shop.command("sql", "-e", statement)
        until("the takeover", lambda old=job: table()["jobid"] != old)
        assert has_all_windows()


@pytest.mark.nightly
def test_only_an_order_dependent_backfill_is_refused_after_interleaved_appends(shop):
    events = Events(shop, 4)
    total = "SELECT id, SUM(n) + {} FROM events GROUP BY id"
    shop.run(a=LATEST.format(modulus=100), b=total.format(0))
    events.add(1)
    [first] = events.path.iterdir()
    events.add(1)
    for _ in range(2):
        shop.command("checkpoint", shop.job)
    with first.open("a") as file:
        file.write("1,3,2026-01-03 12:00:00\n")
    until("the appended row", lambda: shop.holds("a", "SELECT 1, 3"))
    shop.command("checkpoint", shop.job)

    assert "has grown after" in shop.upgrade(a=LATEST.format(modulus=101), b=total.format(0), code=2).stderr
    shop.upgrade(a=LATEST.format(modulus=100), b=total.format(10))
    assert shop.holds("a", "SELECT 1, 3")
    assert shop.holds("b", "SELECT 1, 16")
