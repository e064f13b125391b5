"""A new version replaces only the version that it was derived from.

The races are too narrow to hit by timing, so the tests capture a request, and store it again later.
"""

import concurrent.futures
import contextlib
import json
import subprocess
import sys
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.shop import open_shop, running_cluster

pytestmark = pytest.mark.needs("postgres")

# All read the same columns, so that `b` needs no backfill when `a` leaves.
MAXIMA = "SELECT customer, MAX(id + amount) FROM orders GROUP BY customer"
SUMS = "SELECT id, amount + customer FROM orders"
DIFFERENCES = "SELECT id, amount - customer FROM orders"

# A JobManager that imports this module waits while the file `gate` exists.
GATED_UDF = """import os, pathlib, time
gate = pathlib.Path({gate!r})
if b"jobmanager" in pathlib.Path(f"/proc/{{os.getppid()}}/cmdline").read_bytes() and gate.exists():
    gate.write_text("planning")
    while gate.exists():
        time.sleep(0.05)

def twice(n: int) -> int:
    return 2 * n
"""
DOUBLED = "SELECT id, CAST(twice(amount) AS INT) FROM orders"

cluster = pytest.fixture(running_cluster, name="cluster", scope="module")
shop = pytest.fixture(open_shop, name="shop")


def access_desired(shop, verb, *data):
    znode = f"/streamkeeper/default/jobs/{shop.job}/desired"
    command = [shop.cluster.binary, "zk", "-server", f"127.0.0.1:{shop.cluster.server.port}", verb, znode, *data]
    return subprocess.run(command, check=True, capture_output=True, text=True, timeout=60).stdout


def read_desired(shop):
    return json.loads(access_desired(shop, "get"))


def store_late(shop, desired):
    """Stores a captured request as a new one."""
    request = desired["details"]["upgrade"] | {"id": "late", "savepoint_directory": ""}
    access_desired(shop, "set", json.dumps(desired | {"details": desired["details"] | {"upgrade": request}}))


def await_late(shop):
    def outcome():
        status = shop.cluster.job(shop.job)["upgrade"]
        return status if status["id"] == "late" and status["state"] != "IN_PROGRESS" else None

    return until("the late upgrade has ended", outcome)


@contextlib.contextmanager
def frozen_worker(shop):
    """Delays each switch, which needs a checkpoint."""
    shop.cluster.freeze("tm0")
    try:
        yield
    finally:
        shop.cluster.thaw("tm0")


@contextlib.contextmanager
def slow_upgrade(shop, code):
    """Upgrades `a` to DOUBLED. The planning lasts as long as the block."""
    gate = Path(shop.directory, "gate")
    gate.touch()
    Path(shop.directory, "gated.py").write_text(GATED_UDF.format(gate=str(gate)))
    function = f"SET 'python.executable' = '{sys.executable}'; CREATE TEMPORARY FUNCTION twice AS 'gated.twice' LANGUAGE PYTHON;"

    with concurrent.futures.ThreadPoolExecutor() as pool:
        command = pool.submit(shop.command, "upgrade", shop.job, "-e", function + shop.script(a=DOUBLED), code=code)
        try:
            until("the planning", lambda: command.done() or gate.read_text())
            assert not command.done(), command.result()
            yield
        finally:
            gate.unlink()
        command.result()


def with_retries(tables, count):
    return tables.replace("'jdbc'", f"'jdbc', 'sink.max-retries' = '{count}'")


def test_upgrade_that_another_one_has_overtaken_is_refused(shop):
    """A request that keeps `a` is stored only after another upgrade has dropped the state of `a`."""
    shop.run(a=MAXIMA, b=SUMS)
    shop.follows(a=MAXIMA, b=SUMS)
    shop.tables = with_retries(shop.tables, 9)
    shop.upgrade(a=MAXIMA, b=SUMS)
    late = read_desired(shop)

    shop.upgrade(b=SUMS)
    store_late(shop, late)
    outcome = await_late(shop)

    shop.upgrade(a=MAXIMA, b=SUMS)
    shop.follows(a=MAXIMA, b=SUMS)
    assert outcome["state"] == "REFUSED" and "repeat the command" in outcome["reason"]


@pytest.mark.nightly
def test_backfill_that_an_upgrade_has_overtaken_is_abandoned(shop):
    """A request that drops the state of `a` is stored only after a backfill that keeps `a` has begun."""
    shop.run(a=MAXIMA, b=SUMS)
    shop.follows(a=MAXIMA, b=SUMS)
    shop.upgrade("--savepoint-dir", "/proc/nowhere", b=SUMS, code=1)
    late = read_desired(shop)

    with shop.hold_backfills():
        shop.upgrade("-d", a=MAXIMA, b=DIFFERENCES)
        store_late(shop, late)
        assert await_late(shop)["state"] == "COMPLETED"
    until("the end of the backfill", lambda: shop.backfill().get("phase") == "DONE")
    backfill = shop.backfill()

    shop.upgrade(a=MAXIMA, b=DIFFERENCES)
    shop.follows(a=MAXIMA, b=DIFFERENCES)
    shop.wait_for_slots(1)
    assert "repeat the command" in backfill["upgrade"]["reason"]


@pytest.mark.nightly
def test_suspension_does_not_revert_an_upgrade(shop, request):
    definition = "CREATE OR ALTER MATERIALIZED TABLE large AS SELECT id FROM orders WHERE amount > "
    shop.command("sql", "-e", f"CREATE DATABASE late; USE late; {shop.tables.replace('TEMPORARY ', '')} {definition} 100")
    request.addfinalizer(lambda: shop.command("sql", "-e", "DROP MATERIALIZED TABLE late.large"))

    def table():
        return next(each for each in shop.cluster.ask("/v1/streamkeeper/tables")["tables"] if each["name"] == "large")

    def execute(statement):
        return shop.command("sql", "-e", f"USE late; {statement}").stdout

    shop.job = table()["jobid"]
    until("a checkpoint", lambda: shop.cluster.job(shop.job)["checkpoints"]["retained"])
    shop.command("upgrade", shop.job, "--from-now", "--savepoint-dir", "/proc/nowhere", "-e", f"USE late; {definition} 50", code=1)
    upgrade = read_desired(shop)

    def suspension():
        desired = read_desired(shop)
        return desired if desired != upgrade else None

    with concurrent.futures.ThreadPoolExecutor() as pool:
        with frozen_worker(shop):
            statement = pool.submit(execute, "ALTER MATERIALIZED TABLE large SUSPEND")
            overtaken = until("the request of the suspension", suspension)
            store_late(shop, upgrade)
        assert await_late(shop)["state"] == "COMPLETED"

        access_desired(shop, "set", json.dumps(overtaken))
        statement.result()

    until("the suspension", lambda: table()["state"] == "SUSPENDED")
    execute("ALTER MATERIALIZED TABLE large RESUME")
    shop.ask("INSERT INTO orders VALUES (7777, 1, 60)")
    until("a row of the new query", lambda: "7777" in execute("SELECT id FROM large"))


@pytest.mark.nightly
def test_upgrade_waits_for_the_switch_of_the_previous_one(shop):
    tables = shop.tables
    shop.run(a=MAXIMA)

    with concurrent.futures.ThreadPoolExecutor() as pool:
        with frozen_worker(shop):
            shop.tables = with_retries(tables, 8)
            shop.upgrade("-d", a=MAXIMA)
            first = read_desired(shop)

            shop.tables = with_retries(tables, 9)
            second = pool.submit(shop.upgrade, a=MAXIMA)
            concurrent.futures.wait([second], timeout=2)
            assert read_desired(shop) == first
        second.result()

    assert "already runs" in shop.upgrade(a=MAXIMA).stdout
    shop.follows(a=MAXIMA)


@pytest.mark.nightly
def test_upgrade_is_planned_again_after_the_takeover_of_an_earlier_backfill(shop):
    shop.run(a=SUMS)
    with shop.hold_backfills() as hold:
        shop.upgrade("-d", a=DIFFERENCES)
        with slow_upgrade(shop, code=0):
            hold.rollback()
            until("the takeover", lambda: shop.backfill().get("phase") == "DONE")
    shop.follows(a="SELECT id, 2 * amount FROM orders")


@pytest.mark.nightly
def test_slow_upgrade_does_not_revert_a_later_one(shop):
    shop.run(a=SUMS)
    with shop.hold_backfills() as hold:
        shop.upgrade("-d", a=MAXIMA)
        with slow_upgrade(shop, code=2):
            shop.upgrade("-d", a=DIFFERENCES)
            hold.rollback()
            until("the takeover", lambda: shop.backfill().get("phase") == "DONE")
    shop.follows(a=DIFFERENCES)
