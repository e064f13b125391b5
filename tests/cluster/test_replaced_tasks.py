"""A TaskManager is frozen until the cluster has replaced it. Its tasks must then block no topic, slot or table, and overwrite no key."""

import itertools
import json
import os
import threading
import time

import pytest

from harness.checks import until
from harness.proxies.faulty_proxy import FaultyProxy
from harness.proxies.kafka_proxy import LateRequest, kafka_proxy
from harness.servers.kafka import Broker
from processes import Cluster

psycopg = pytest.importorskip("psycopg")

pytestmark = pytest.mark.nightly

SHOP_NUMBERS = itertools.count()
CHECKPOINTS = "SET 'execution.checkpointing.interval' = '300 ms';"


@pytest.fixture
def cluster(binary, directory):
    """A cluster in which `tm0` gets the first job, because `tm1` is not started yet."""
    cluster = Cluster(binary, f"keeper:{binary}", directory, job_managers=1, task_managers=2, keys=["heartbeat.timeout=6 s"])
    try:
        for name in ("zk", "jm0", "tm0"):
            cluster.start(name)
        cluster.leading()
        yield cluster
    finally:
        cluster.stop_all()


@pytest.fixture
def broker(directory):
    broker = Broker(directory)
    broker.start()
    try:
        broker.wait()
        broker.create("out", partitions=1)
        yield broker
    finally:
        broker.stop()


@pytest.fixture
def shop(postgres):
    """A database with a table `t`, and a role of the same name that owns it and is no superuser."""
    name = f"shop{next(SHOP_NUMBERS)}"
    with psycopg.connect(host="127.0.0.1", port=postgres.port, user="postgres", autocommit=True) as server:
        server.execute(f"CREATE ROLE {name} LOGIN REPLICATION")
        server.execute(f"CREATE DATABASE {name} OWNER {name}")
    with psycopg.connect(host="127.0.0.1", port=postgres.port, user=name, dbname=name, autocommit=True) as shop:
        shop.execute("CREATE TABLE t (id int PRIMARY KEY, n int); CREATE TABLE copy (LIKE t INCLUDING ALL); INSERT INTO t VALUES (1, 0)")
        yield shop


def copy_script(shop, slot, settings=""):
    name, port = shop.info.dbname, shop.info.port
    columns = "id INT, n INT, PRIMARY KEY (id) NOT ENFORCED"
    return f"""{CHECKPOINTS} {settings}
        CREATE TEMPORARY TABLE t ({columns}) WITH ('connector' = 'postgres-cdc', 'hostname' = '127.0.0.1', 'port' = '{port}',
          'database-name' = '{name}', 'username' = '{name}', 'password' = 'unused', 'schema-name' = 'public', 'table-name' = 't',
          'changelog-mode' = 'upsert', {slot});
        CREATE TEMPORARY TABLE copied ({columns}) WITH ('connector' = 'jdbc', 'table-name' = 'copy', 'username' = '{name}',
          'password' = 'unused', 'url' = 'jdbc:postgresql://127.0.0.1:{port}/{name}');
        INSERT INTO copied SELECT * FROM t"""


def await_copy(shop, n, seconds=60):
    shop.execute("UPDATE t SET n = %s", [n])
    until(f"the copy has {n}", lambda: shop.execute("SELECT n FROM copy").fetchall() == [(n,)], seconds)


def await_checkpoints(cluster, job, count=2):
    def completed():
        return cluster.ask(f"/v1/jobs/{job}/checkpoints", timeout=30)["counts"]["completed"]
    target = completed() + count
    until("checkpoints complete", lambda: completed() >= target)


def slots(shop):
    """Whether each slot of the database is active."""
    return dict(shop.execute("SELECT slot_name, active FROM pg_replication_slots WHERE database = current_database()").fetchall())


def cancel(cluster, job):
    cluster.ask(f"/v1/jobs/{job}", method="PATCH", timeout=30)
    until("the job is cancelled", lambda: (cluster.job(job) or {}).get("state") == "CANCELED")


def test_successor_takes_the_slot_from_a_frozen_reader(cluster, shop):
    job = cluster.submit(copy_script(shop, "'slot.name' = 'frozen'"))
    await_copy(shop, 1)
    await_checkpoints(cluster, job)

    cluster.freeze("tm0")
    cluster.start("tm1")
    # The server itself would release the slot after 60 s.
    await_copy(shop, 2, seconds=45)
    holder = "SELECT active_pid FROM pg_replication_slots WHERE slot_name = 'frozen'"
    successor = shop.execute(holder).fetchall()

    cluster.thaw("tm0")
    time.sleep(3)
    await_copy(shop, 3)
    assert shop.execute(holder).fetchall() == successor


def test_cancelled_job_releases_the_slot_of_a_frozen_reader(cluster, shop):
    job = cluster.submit(copy_script(shop, "'slot.name' = 'cancelled'"))
    await_copy(shop, 1)
    until("the slot is read", lambda: slots(shop) == {"cancelled": True})

    cluster.freeze("tm0")
    cancel(cluster, job)
    until("the slot is free", lambda: slots(shop) == {"cancelled": False}, 20)


def test_derived_slot_goes_with_the_last_checkpoint(cluster, shop):
    job = cluster.submit(copy_script(shop, "'slot.prefix' = 'expiring'", "SET 'execution.checkpointing.retention-after-cancel' = '8 s';"))
    await_copy(shop, 1)
    await_checkpoints(cluster, job)

    cancel(cluster, job)
    time.sleep(3)
    assert len(slots(shop)) == 1
    until("the slot is dropped", lambda: not slots(shop), 90)


@pytest.mark.parametrize("kept_by", ["nothing", "savepoint", "name"])
def test_slot_of_a_job_without_checkpoints_stays_only_for(cluster, shop, directory, kept_by):
    slot = f"'slot.{'name' if kept_by == 'name' else 'prefix'}' = 'kept_by_{kept_by}'"
    settings = "SET 'execution.checkpointing.externalized-checkpoint-retention' = 'DELETE_ON_CANCELLATION';"
    settings += "SET 'execution.checkpointing.interval' = '3 s';"
    job = cluster.submit(copy_script(shop, slot, settings))
    await_copy(shop, 1)
    await_checkpoints(cluster, job, count=1)
    if kept_by == "savepoint":
        target = os.path.join(directory, "savepoints")
        request = cluster.ask(f"/v1/jobs/{job}/savepoints", method="POST", body={"target-directory": target}, timeout=30)["request-id"]
        until("the savepoint completes", lambda: cluster.ask(f"/v1/jobs/{job}/savepoints/{request}")["status"]["id"] == "COMPLETED")

    cancel(cluster, job)
    if kept_by == "nothing":
        until("the slot is dropped", lambda: not slots(shop), 20)
    else:
        time.sleep(5)
        assert len(slots(shop)) == 1


def forward(cluster, broker, rate):
    return cluster.submit(f"""{CHECKPOINTS}
        CREATE TEMPORARY TABLE numbers (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '{rate}',
          'fields.n.kind' = 'sequence', 'fields.n.start' = '0', 'fields.n.end' = '1000000');
        CREATE TEMPORARY TABLE forwarded (n BIGINT) WITH ('connector' = 'kafka', 'topic' = 'out', 'format' = 'json',
          'properties.bootstrap.servers' = '{broker.address}');
        INSERT INTO forwarded SELECT * FROM numbers""")


def stable_offset(broker):
    from confluent_kafka import IsolationLevel
    return broker.ends("out", 1, IsolationLevel.READ_COMMITTED)[0]


@pytest.mark.needs("kafka")
def test_thawed_writer_leaves_no_transaction_open(cluster, broker):
    forward(cluster, broker, rate=20)
    until("rows are committed", lambda: stable_offset(broker))

    cluster.freeze("tm0")
    cluster.start("tm1")
    frozen_at = stable_offset(broker)
    until("the successor commits", lambda: stable_offset(broker) > frozen_at + 30)
    cluster.thaw("tm0")
    time.sleep(3)
    thawed_at = stable_offset(broker)
    until("consumers get further rows", lambda: stable_offset(broker) > thawed_at + 30, 20)

    numbers = [json.loads(message.value())["n"] for message in broker.read("out")]
    assert numbers == list(range(len(numbers)))


@pytest.mark.needs("kafka")
def test_late_request_of_a_replaced_writer_overwrites_no_key(cluster, broker, cleanup):
    late = LateRequest()
    address = cleanup.enter_context(kafka_proxy(broker.port, late))
    cleanup.callback(late.is_released.set)
    job = cluster.submit(f"""{CHECKPOINTS}
        CREATE TEMPORARY TABLE numbers (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '10',
          'fields.n.kind' = 'sequence', 'fields.n.start' = '1', 'fields.n.end' = '60');
        CREATE TEMPORARY TABLE counted (id BIGINT, n BIGINT, PRIMARY KEY (id) NOT ENFORCED) WITH ('connector' = 'upsert-kafka',
          'topic' = 'out', 'key.format' = 'json', 'value.format' = 'json', 'properties.bootstrap.servers' = '{address}');
        INSERT INTO counted SELECT n / 1000, COUNT(*) FROM numbers GROUP BY n / 1000""")
    until("a record is written", lambda: stable_offset(broker))
    late.is_armed.set()
    assert late.is_held.wait(30)

    cluster.freeze("tm0")
    cluster.start("tm1")
    until("the successor finishes", lambda: (cluster.job(job) or {}).get("state") == "FINISHED")
    late.is_released.set()
    assert late.has_arrived.wait(30)
    assert json.loads(broker.read("out")[-1].value()) == {"id": 0, "n": 60}


@pytest.mark.parametrize("query", [
    "SELECT n / 1000, COUNT(*) FROM numbers WHERE n <= 60 GROUP BY n / 1000",
    "SELECT n / 1000, n FROM numbers WHERE n <= 60",
], ids=["updates", "inserts"])
def test_keys_that_a_late_request_has_overwritten_are_rewritten_when_its_host_returns(cluster, opensearch, cleanup, query, request):
    index = request.node.callspec.id
    proxy = FaultyProxy(int(opensearch.url.rsplit(":", 1)[1]), cleanup)
    is_held, is_released = threading.Event(), threading.Event()
    cleanup.callback(is_released.set)

    def hold(forward):
        is_held.set()
        is_released.wait()
        forward()

    def stored():
        return opensearch.documents(f"{index}*").get(f"{index}/0", {}).get("n")

    cluster.submit(f"""{CHECKPOINTS}
        CREATE TEMPORARY TABLE numbers (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '10',
          'fields.n.kind' = 'sequence', 'fields.n.start' = '1', 'fields.n.end' = '100000');
        CREATE TEMPORARY TABLE counted (id BIGINT, n BIGINT, PRIMARY KEY (id) NOT ENFORCED) WITH ('connector' = 'elasticsearch-7',
          'hosts' = 'http://127.0.0.1:{proxy.port}', 'index' = '{index}');
        INSERT INTO counted {query}""")
    until("a document is written", stored)
    proxy.faults[b"doc_as_upsert"] = hold
    assert is_held.wait(30)

    cluster.freeze("tm0")
    cluster.start("tm1")
    until("the successor has written the last row", lambda: stored() == 60)
    is_released.set()
    until("the late request has overwritten it", lambda: stored() < 60)
    cluster.thaw("tm0")
    until("the key is rewritten", lambda: stored() == 60, 20)
