"""`verify` lists exactly the keys in which a target differs from its source, whatever is written meanwhile."""

import contextlib
import json
import random
import re
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.shop import COPY, FILTERED, NEGATED, TOTALS, open_shop, running_cluster
from harness.proxies.metered_proxy import MeteredProxy

pytestmark = pytest.mark.needs("postgres")

GUIDE = Path(__file__).parents[2] / "docs/guides/verifying-a-mirror.md"

cluster = pytest.fixture(running_cluster, name="cluster", scope="module")
shop = pytest.fixture(open_shop, name="shop")


def verify(shop, *options, code=0):
    return json.loads(shop.command("verify", shop.job, "--json", *options, code=code).stdout)


def differences(report):
    return {(table["table"].split(".")[-1], int(key["key"][0]), key["kind"]) for table in report["tables"] for key in table["keys"]}


@contextlib.contextmanager
def flickering(shop):
    """Changes the orders above 200, and changes them back."""
    stopped = threading.Event()

    def write():
        while not stopped.wait(0.1):
            shop.ask("UPDATE orders SET amount = 6 - amount WHERE id > 200; INSERT INTO orders VALUES (500, 1, 5, 1)")
            shop.ask("UPDATE orders SET amount = 6 - amount WHERE id > 200; DELETE FROM orders WHERE id = 500")

    writer = threading.Thread(target=write)
    writer.start()
    try:
        yield
    finally:
        stopped.set()
        writer.join()


def test_guide_finds_and_repairs_differences(shop):
    check, repair = (line.replace("JOB", "{}") for line in re.findall(r"^streamkeeper (.*)", GUIDE.read_text(), re.MULTILINE))
    shop.run(a=COPY, b=NEGATED)
    shop.command(*check.format(shop.job).split())

    shop.ask("DELETE FROM a WHERE id = 7; UPDATE a SET v = NULL WHERE id = 8; INSERT INTO a VALUES (1000, 0)")
    output = shop.command(*check.format(shop.job).split(), code=3).stdout
    assert f"```text\n{output}```" in GUIDE.read_text()
    assert "it writes a, b" in shop.command("verify", shop.job, "--table", "c", code=2).stderr

    versions = shop.ask("SELECT xmin FROM b ORDER BY id")
    shop.command(*repair.format(shop.job).split())
    assert shop.holds("a", COPY)
    assert shop.ask("SELECT xmin FROM b ORDER BY id") == versions
    shop.follows(a=COPY, b=NEGATED)
    shop.wait_for_slots(1)


def test_concurrent_writes_neither_cause_nor_hide_differences(shop, parameters):
    shop.run(a=FILTERED, b=f"{COPY} WHERE id < 100; {NEGATED} WHERE id >= 100")
    shop.follows(a=FILTERED, b=f"{COPY} WHERE id < 100; {NEGATED} WHERE id >= 100")

    rng = random.Random(parameters().seed)
    injected = set()
    for sink in "ab":
        missing, different = rng.sample([int(key) for key in shop.ask(f"SELECT id FROM {sink} WHERE id <= 200")], 2)
        shop.ask(f"DELETE FROM {sink} WHERE id = {missing}; UPDATE {sink} SET v = v + 1 WHERE id = {different}; INSERT INTO {sink} VALUES (-1, 0)")
        injected |= {(sink, missing, "missing"), (sink, different, "different"), (sink, -1, "extra")}

    with flickering(shop):
        assert differences(verify(shop, code=3)) == injected


def test_irreproducible_columns_and_queries_are_named(shop):
    shop.run(a="SELECT id, RAND_INTEGER(1000) FROM orders", b=TOTALS)
    report = verify(shop)
    assert [(table["rows"], table["ignored_columns"]) for table in report["tables"]] == [(300, ["v"])]
    assert [table["table"] for table in report["skipped"]] == ["default_catalog.default_database.b"]
    assert "b: not compared" in shop.command("verify", shop.job, "--table", "b", code=2).stderr


@pytest.mark.nightly
def test_table_that_an_upgrade_removes_meanwhile_is_not_awaited(shop):
    shop.run(a=COPY, b="SELECT id, bonus FROM customers")
    shop.follows(a=COPY)
    with ThreadPoolExecutor() as pool, shop.hold_backfills():
        verification = pool.submit(shop.command, "verify", shop.job, "--timeout", "2 min", code=1)
        until("verify waits for its slot", lambda: shop.ask("SELECT 1 FROM pg_locks WHERE locktype = 'transactionid' AND NOT granted"))
        shop.upgrade("--allow-non-restored-state", a=COPY)
    assert "SQL has changed during the verification" in verification.result().stderr


@pytest.mark.nightly
def test_script_is_fetched_without_planning_the_job(shop, cleanup):
    shop.run(a=COPY)
    proxy = MeteredProxy(shop.cluster.rest["jm0"], sys.maxsize, cleanup)
    subprocess.run([shop.cluster.binary, "verify", shop.job, "-m", f"127.0.0.1:{proxy.port}"], check=True, timeout=240)

    # Only a plan has the slots.
    route = f"/v1/streamkeeper/jobs/{shop.job}/sql"
    [requested] = set(re.findall(rf"GET ({route}\S*)", proxy.requests.decode()))
    assert "slots" in shop.cluster.ask(route, timeout=60)
    assert "slots" not in shop.cluster.ask(requested, timeout=60)


def test_lake_table_that_commits_late_is_equal(shop):
    options = {"connector": "iceberg", "catalog-name": "lake", "catalog-type": "hadoop", "warehouse": f"{shop.directory}/lake", "write.upsert.enabled": "true"}
    shop.declare("lake", "v INT", options)
    shop.job = shop.cluster.submit("SET 'execution.checkpointing.interval' = '1 h';" + shop.script(lake=COPY))
    with flickering(shop):
        assert verify(shop)["tables"][0]["rows"] >= 300
    shop.change()
    assert verify(shop)["tables"][0]["rows"] == 296
