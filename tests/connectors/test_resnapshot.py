"""The life of a CDC mirror: `--resnapshot`, `TRUNCATE TABLE`, and columns that are added to the target."""

import collections
import contextlib
import itertools
import json
import random
import re
import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest

from harness.checks import until
from harness.clusters.shop import running_cluster
from harness.jobs.job import KEYS, Job, wait_for
from harness.jobs.local_sql import sql_error, sql_rows
from harness.jobs.runner import with_clause
from harness.peers.iceberg_reader import read_table
from harness.servers.binlog_server import BinlogServer
from harness.servers.memory_store import Bucket, serve
from processes import Cluster
from server import Server

pytestmark = pytest.mark.needs("postgres")

COLUMNS = "id INT, p INT, v INT, PRIMARY KEY (id, p) NOT ENFORCED"
DEFINITION = "(id int, p int, v int, PRIMARY KEY (id, p))"
# Several batches, so that a barrier could fall inside the snapshot.
ROWS = 9000
ROWS_OF = "SELECT CONCAT_WS(',', id, p, v) FROM "
SNAPSHOT = "s /*+ OPTIONS('scan.startup.mode' = 'snapshot') */"
NAMES = (f"t{n}" for n in itertools.count())


class Source(NamedTuple):
    ddl: str
    ask: Callable[[str], list[str]]

    def rows(self):
        return sorted(self.ask(ROWS_OF + "{t}"))


class Target(NamedTuple):
    ddl: str
    name: str
    rows: Callable[[], list[str]]
    is_atomic: bool = True
    select: str = "SELECT *"


@pytest.fixture(scope="module")
def mysql(module_directory):
    server = BinlogServer("mariadb", f"{module_directory}/mariadb")
    try:
        server.start()
        server.create_users()
        yield server
    finally:
        server.stop()


@pytest.fixture
def from_postgres(postgres):
    name = next(NAMES)
    postgres.ask(f"CREATE TABLE {name} {DEFINITION}; ALTER TABLE {name} REPLICA IDENTITY FULL; "
                 f"INSERT INTO {name} SELECT n, n % 3, 0 FROM generate_series(1, {ROWS}) n")
    options = {"connector": "postgres-cdc", "hostname": "127.0.0.1", "port": postgres.port, "username": "postgres", "password": "secret",
               "database-name": "postgres", "schema-name": "public", "table-name": name, "slot.name": name}
    return Source(f"CREATE TABLE s ({COLUMNS}) {with_clause(options)};", lambda statement: postgres.ask(statement.format(t=name)))


@pytest.fixture
def from_mysql(mysql):
    name = next(NAMES)
    mysql.ask(f"CREATE TABLE {name} {DEFINITION}; INSERT INTO {name} SELECT seq, seq % 3, 0 FROM seq_1_to_{ROWS}")
    ddl = mysql.log(name, COLUMNS, {"scan.incremental.snapshot.chunk.size": "500"}, "s")
    return Source(ddl, lambda statement: mysql.ask(statement.format(t=name)))


@pytest.fixture
def to_iceberg(binary, directory):
    ddl = f"""CREATE CATALOG lake WITH ('type' = 'iceberg', 'catalog-type' = 'hadoop', 'warehouse' = '{directory}/lake');
        CREATE DATABASE IF NOT EXISTS lake.db;
        CREATE TABLE IF NOT EXISTS lake.db.t ({COLUMNS}) PARTITIONED BY (p) WITH ('write.upsert.enabled' = 'true');"""
    sql_rows(binary, ddl)
    return Target(ddl, "lake.db.t", lambda: sorted("{id},{p},{v}".format(**row) for row in read_table(Path(directory, "lake/db/t"))))


def jdbc_target(server, schema):
    name = f"{schema}.{next(NAMES)}"
    server.ask(f"CREATE TABLE {name} {DEFINITION}")
    options = {"connector": "jdbc", "url": server.url, "username": server.user, "password": "secret", "table-name": name, "sink.buffer-flush.max-rows": 500}
    return Target(f"CREATE TABLE t ({COLUMNS}) {with_clause(options)};", "t", lambda: sorted(server.ask(ROWS_OF + name)))


@pytest.fixture
def to_postgres(postgres):
    return jdbc_target(postgres, "public")


@pytest.fixture
def to_mysql(mysql):
    target = jdbc_target(mysql, "copies")
    return target._replace(ddl=target.ddl + "SET 'table.exec.sink.upsert-write-ahead' = 'FORCE';")


@pytest.fixture
def to_opensearch(opensearch):
    opensearch.ask("PUT", "/t")
    ddl = f"CREATE TABLE t ({COLUMNS}) WITH ('connector' = 'opensearch', 'hosts' = '{opensearch.url}', 'index' = 't');"
    yield Target(ddl, "t", lambda: sorted("{id},{p},{v}".format(**row) for row in opensearch.documents("t").values()), is_atomic=False)
    opensearch.ask("DELETE", "/t")


def materialize(files):
    """Applies the `debezium-json` events of (partition, content) pairs, which may be in any order."""
    counts = collections.Counter()
    for partition, content in files:
        for event in map(json.loads, content.splitlines()):
            row = event["after"] or event["before"]
            counts[f"{row['id']},{partition.removeprefix('p=')},{row['v']}"] += 1 if event["after"] else -1
    return sorted(row for row, count in counts.items() for _ in range(abs(count)))


def files_ddl(path):
    return f"CREATE TABLE t ({COLUMNS}) PARTITIONED BY (p) WITH ('connector' = 'filesystem', 'path' = '{path}', 'format' = 'debezium-json');"


@pytest.fixture
def to_files(directory):
    def rows():
        try:
            return materialize([(file.parent.name, file.read_text()) for file in Path(directory, "t").glob("*/part-*")])
        except FileNotFoundError:
            return rows()

    return Target(files_ddl(f"{directory}/t"), "t", rows, is_atomic=False)


@pytest.fixture
def to_objects(cleanup):
    bucket = Bucket()
    options = cleanup.enter_context(serve(bucket.respond))
    settings = "".join("SET '{}' = '{}';".format(*option.split("=")[1:]) for option in options)

    def rows():
        return materialize((key.split("/")[1], content) for key, content in dict(bucket.objects).items() if "/part-" in key)

    return Target(settings + files_ddl("s3://b/t"), "t", rows, is_atomic=False)


@pytest.fixture
def zookeeper(binary, cleanup):
    keeper = cleanup.enter_context(Server(f"keeper:{binary}"))
    client = pytest.importorskip("kazoo.client").KazooClient(keeper.address, timeout=40)
    client.start(timeout=120)
    cleanup.callback(client.close)
    cleanup.callback(client.stop)
    return keeper.address, client


def znodes_ddl(address, path, mode):
    options = {"connector": "zookeeper", "zookeeper.quorum": address, "path": path, "mode": mode, "format": "json"}
    return f"CREATE TABLE t (name STRING PRIMARY KEY NOT ENFORCED, v INT) {with_clause(options)};"


@pytest.fixture
def to_znodes(zookeeper):
    address, client = zookeeper
    client.create("/t")
    # The name holds the whole row, so that one request reads the table.
    return Target(znodes_ddl(address, "/t", "children"), "t", lambda: sorted(client.get_children("/t")), is_atomic=False,
                  select="SELECT CONCAT_WS(',', CAST(id AS STRING), CAST(p AS STRING), CAST(v AS STRING)), v")


def topic_target(kafka, options):
    name = next(NAMES)
    kafka.create(name)
    options |= {"connector": "upsert-kafka", "topic": name, "properties.bootstrap.servers": kafka.address, "key.format": "json", "value.format": "json"}

    def rows():
        values = {record.key(): record.value() for record in kafka.read(name)}
        return sorted("{id},{p},{v}".format(**json.loads(value)) for value in values.values() if value)

    return Target(f"CREATE TABLE {name} ({COLUMNS}) {with_clause(options)};", name, rows, is_atomic=False)


@pytest.fixture
def to_topic(kafka):
    return topic_target(kafka, {})


@pytest.fixture
def to_transactions(kafka):
    return topic_target(kafka, {"sink.delivery-guarantee": "exactly-once", "sink.transactional-id-prefix": next(NAMES), "properties.transaction.timeout.ms": 20_000})


def mirror(source, target, insert=None):
    return f"SET 'parallelism.default' = '2'; {source.ddl} {target.ddl} INSERT INTO {target.name} {insert or target.select + ' FROM s'};"


def insert_stale_row(binary, target):
    sql_rows(binary, f"{target.ddl} INSERT INTO {target.name} {target.select} FROM (VALUES (-1, 9, 0)) AS stale (id, p, v)")


def catch_up(source, target, job=None):
    expected = source.rows()
    wait_for(lambda: target.rows() == expected, "the target equals the source", job)


def change(source):
    source.ask("UPDATE {t} SET v = v + 1 WHERE id < 10")


@pytest.mark.parametrize(("origin", "destination"), [
    ("postgres", "iceberg"),
    ("postgres", "postgres"),
    ("postgres", "files"),
    pytest.param("postgres", "objects", marks=pytest.mark.nightly),
    pytest.param("postgres", "znodes", marks=pytest.mark.nightly),
    pytest.param("postgres", "topic", marks=[pytest.mark.needs("kafka"), pytest.mark.nightly]),
    pytest.param("postgres", "transactions", marks=[pytest.mark.needs("kafka"), pytest.mark.nightly]),
    pytest.param("mysql", "iceberg", marks=[pytest.mark.needs("mariadb"), pytest.mark.nightly]),
    pytest.param("mysql", "mysql", marks=pytest.mark.needs("mariadb")),
    pytest.param("postgres", "opensearch", marks=[pytest.mark.needs("opensearch"), pytest.mark.nightly]),
])
def test_readers_see_the_old_or_the_new_rows_through_kills(binary, directory, cleanup, request, parameters, origin, destination):
    settings = parameters(kills=(2, 30))
    chance = random.Random(settings.seed)
    source = request.getfixturevalue(f"from_{origin}")
    target = request.getfixturevalue(f"to_{destination}")
    job = Job(binary, KEYS.format(directory=directory).replace("150 ms", "20 ms") + mirror(source, target), directory)
    cleanup.callback(job.kill)

    insert_stale_row(binary, target)
    until("the stale row is visible", target.rows)
    refused = subprocess.run(job.command, check=False, capture_output=True, text=True, timeout=120, cwd=directory)
    assert refused.returncode == 2 and "already has rows" in refused.stderr and len(target.rows()) == 1
    job.command += ["--set", "execution.state-recovery.from-now=true"]
    job.start()
    wait_for(lambda: len(target.rows()) == ROWS + 1 and job.has_checkpoint(), "the first snapshot", job)

    # The key stays set when the job resumes, as in a cluster.
    job.command[-1] = "execution.resnapshot=true"
    for kill in range(settings.kills):
        job.kill()
        shutil.rmtree(job.checkpoints, ignore_errors=True)
        source.ask(f"DELETE FROM {{t}} WHERE id % 100 = {50 + kill}; UPDATE {{t}} SET v = v + 1")
        old, new = target.rows(), source.rows()

        def is_replaced(old=old, new=new):
            rows = target.rows()
            is_whole = rows in (old, new)
            assert is_whole or not target.is_atomic, f"{len(rows)} rows, of which {len(set(rows) & set(new))} are new"
            return rows == new

        job.start()
        time.sleep(chance.uniform(0.1, 1))
        job.kill()
        is_replaced()
        job.start()
        wait_for(lambda: is_replaced() and job.has_checkpoint(), "the replacement", job)

    for command in (job.command, job.command[:-2]):
        job.kill()
        change(source)
        job.command = command
        job.start()
        catch_up(source, target, job)
    job.kill()

    sql_rows(binary, f"{target.ddl} TRUNCATE TABLE {target.name}")
    assert target.rows() == []


@pytest.mark.parametrize("destination", ["iceberg", "postgres", "objects"])
def test_empty_snapshot_empties_the_target(binary, request, from_postgres, destination):
    target = request.getfixturevalue(f"to_{destination}")
    script = mirror(from_postgres, target, f"SELECT * FROM {SNAPSHOT}")
    sql_rows(binary, script, "--resnapshot")
    assert len(target.rows()) == ROWS
    from_postgres.ask("DELETE FROM {t}")
    sql_rows(binary, script, "--resnapshot")
    assert target.rows() == []


def test_replaced_tree_retains_only_the_ancestors_of_new_znodes(binary, from_postgres, zookeeper):
    address, client = zookeeper
    for path in ("/t/1", "/t/1/old/leaf", "/t/1-sibling", "/t/old/leaf", "/other"):
        client.create(path, b"old", makepath=True)
    insert = f"INSERT INTO t SELECT CAST(id AS STRING) || '/row', v FROM {SNAPSHOT} WHERE id < 3"

    assert "has children" in sql_error(binary, znodes_ddl(address, "/t", "children") + "TRUNCATE TABLE t")
    assert "fences" in sql_error(binary, znodes_ddl(address, "/", "tree") + "TRUNCATE TABLE t")
    sql_rows(binary, from_postgres.ddl + znodes_ddl(address, "/t", "tree") + insert, "--resnapshot")
    assert {name: (client.get(f"/t/{name}")[0], client.get_children(f"/t/{name}")) for name in client.get_children("/t")} == dict.fromkeys("12", (b"", ["row"]))

    sql_rows(binary, znodes_ddl(address, "/t", "tree") + "TRUNCATE TABLE t")
    assert client.get_children("/t") == [] and client.exists("/other")


@pytest.mark.nightly
def test_topic_gets_tombstones_only_for_deleted_keys(binary, kafka, from_postgres, to_topic):
    script = mirror(from_postgres, to_topic, f"SELECT * FROM {SNAPSHOT}")
    sql_rows(binary, script, "--resnapshot")
    from_postgres.ask("DELETE FROM {t} WHERE id < 4")
    sql_rows(binary, script, "--resnapshot")
    assert to_topic.rows() == from_postgres.rows()
    assert sorted(json.loads(record.key())["id"] for record in kafka.read(to_topic.name) if record.value() is None) == [1, 2, 3]

    kafka.grow(to_topic.name, 5)
    until("the topic has grown", lambda: len(kafka.producer().list_topics(to_topic.name, timeout=20).topics[to_topic.name].partitions) == 5)
    assert "Choose a new topic" in sql_error(binary, script, "--resnapshot")
    sql_rows(binary, f"{to_topic.ddl} TRUNCATE TABLE {to_topic.name}")
    assert to_topic.rows() == []


@pytest.mark.nightly
def test_topic_that_has_lost_records_is_not_replaced(binary, kafka, from_postgres, to_topic):
    script = mirror(from_postgres, to_topic, f"SELECT * FROM {SNAPSHOT}")
    sql_rows(binary, script, "--resnapshot")
    kafka.forget(to_topic.name, 0, -1)
    from_postgres.ask("DELETE FROM {t} WHERE id < 4")
    remaining = to_topic.rows()
    assert "Delete the topic" in sql_error(binary, script, "--resnapshot")
    assert to_topic.rows() == remaining

    kafka.remake(to_topic.name)
    sql_rows(binary, script, "--resnapshot")
    assert to_topic.rows() == from_postgres.rows()


def test_resnapshot_repairs_a_lost_slot(binary, directory, cleanup, postgres, from_postgres, to_iceberg):
    job = Job(binary, KEYS.format(directory=directory) + mirror(from_postgres, to_iceberg), directory)
    cleanup.callback(job.kill)
    job.start()
    catch_up(from_postgres, to_iceberg, job)
    job.kill()

    def loses_wal():
        for statement in ("DELETE FROM {t} WHERE id = (SELECT MAX(id) FROM {t})", "SELECT pg_switch_wal()", "CHECKPOINT"):
            from_postgres.ask(statement)
        return from_postgres.ask("SELECT wal_status FROM pg_replication_slots WHERE slot_name = '{t}'") == ["lost"]

    def retain_wal(size):
        postgres.ask(f"ALTER SYSTEM SET max_slot_wal_keep_size = {size}")
        postgres.ask("SELECT pg_reload_conf()")

    retain_wal(0)
    until("the slot is lost", loses_wal)
    retain_wal(-1)
    job.start()
    assert job.process.wait(120) != 0
    assert "--resnapshot" in Path(job.log).read_text()

    shutil.rmtree(job.checkpoints)
    job.process = subprocess.Popen([*job.command, "--resnapshot"])
    catch_up(from_postgres, to_iceberg, job)
    job.kill()
    change(from_postgres)
    job.start()
    catch_up(from_postgres, to_iceberg, job)


def test_resnapshot_that_would_lose_rows_is_rejected(binary, directory, from_postgres, to_postgres):
    tables = f"""{from_postgres.ddl} {to_postgres.ddl} CREATE TABLE same LIKE t; CREATE TABLE g (id INT, p INT, v INT) WITH ('connector' = 'datagen');
        CREATE TABLE k ({COLUMNS}) WITH ('connector' = 'kafka', 'topic' = 'k', 'properties.bootstrap.servers' = '127.0.0.1:1', 'format' = 'debezium-json');
        CREATE TABLE f ({COLUMNS}) WITH ('connector' = 'filesystem', 'path' = '{directory}/*.json', 'format' = 'debezium-json');"""
    reasons = {
        "INSERT INTO k SELECT * FROM s": "Write to a new topic",
        "TRUNCATE TABLE k": "connector 'kafka'",
        "TRUNCATE TABLE f": "must be a directory",
        "INSERT INTO t SELECT * FROM s": "execution.checkpointing.interval",
        "INSERT INTO t SELECT * FROM s UNION ALL SELECT * FROM g": "has no CDC snapshot",
        "EXECUTE STATEMENT SET BEGIN INSERT INTO t SELECT * FROM s; INSERT INTO same SELECT * FROM s; END": "several INSERTs",
    }
    for statement, reason in reasons.items():
        assert reason in sql_error(binary, tables + statement, "--resnapshot")
    assert "cannot be used with" in sql_error(binary, tables, "--resnapshot", "--from-checkpoint", directory)


@pytest.mark.parametrize("insert", ["SELECT * FROM s", "(id, p, v) SELECT * FROM s"])
def test_unchanged_script_resumes_after_columns_are_added_to_the_target(binary, directory, cleanup, from_postgres, to_iceberg, insert):
    settings = KEYS.format(directory=directory) + "SET 'table.exec.sink.upsert-materialize' = 'FORCE';"
    job = Job(binary, settings + mirror(from_postgres, to_iceberg, insert), directory)
    cleanup.callback(job.kill)
    job.start()
    catch_up(from_postgres, to_iceberg, job)

    sql_rows(binary, to_iceberg.ddl + "ALTER TABLE lake.db.t ADD note STRING; ALTER TABLE lake.db.t ADD n INT FIRST")
    change(from_postgres)
    catch_up(from_postgres, to_iceberg, job)
    job.kill()
    from_postgres.ask("DELETE FROM {t} WHERE id = 20")
    change(from_postgres)
    job.start()
    catch_up(from_postgres, to_iceberg, job)
    assert "omits the added column `note`" in Path(job.log).read_text()


@pytest.mark.nightly
def test_cluster_job_replaces_its_sinks_once(binary, directory, cleanup, from_postgres, to_iceberg, to_postgres):
    targets = (to_iceberg, to_postgres)
    tables = from_postgres.ddl + to_iceberg.ddl + to_postgres.ddl
    sql_rows(binary, tables + "INSERT INTO t VALUES (-1, 9, 0); INSERT INTO lake.db.t VALUES (-1, 9, 0); ALTER TABLE lake.db.t ADD note STRING")
    script = f"""SET 'execution.checkpointing.interval' = '200 ms'; SET 'parallelism.default' = '2'; {tables}
        EXECUTE STATEMENT SET BEGIN INSERT INTO t SELECT * FROM s; INSERT INTO lake.db.t SELECT * FROM s; END"""
    cluster = Cluster(binary, f"keeper:{binary}", f"{directory}/cluster", job_managers=1, task_managers=2)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()

    job = cluster.submit(script, "--resnapshot")
    cluster.wait_running(job)
    for _ in range(2):
        for name in cluster.workers:
            cluster.kill(name)
            cluster.start(name)
        change(from_postgres)
        for target in targets:
            catch_up(from_postgres, target)

    assert cluster.submit(script, "--resnapshot") == job
    change(from_postgres)
    for target in targets:
        catch_up(from_postgres, target)


@pytest.mark.nightly
def test_snapshot_of_several_write_rounds_is_one_commit(binary, directory, cleanup, from_postgres, to_iceberg):
    """The keys exceed the writer's memory, and the last 300 rows replace the first."""
    table = "CREATE TABLE lake.db.wide (k STRING PRIMARY KEY NOT ENFORCED, id INT) WITH ('write.upsert.enabled' = 'true');"
    insert = "INSERT INTO lake.db.wide SELECT CAST(MOD(id, 8700) AS STRING) || REPEAT('x', 40000), id FROM s"
    settings = KEYS.format(directory=directory) + "SET 'table.exec.sink.upsert-materialize' = 'NONE';"
    job = Job(binary, settings + from_postgres.ddl + to_iceberg.ddl + table + insert, directory)
    job.command += ["--resnapshot", "-p", "1"]
    cleanup.callback(job.kill)
    job.start()
    wait_for(Path(directory, "lake/db/wide/metadata/v2.metadata.json").exists, "the commit", job)
    job.kill()
    assert sorted(row["id"] for row in read_table(Path(directory, "lake/db/wide"))) == list(range(301, ROWS + 1))


@pytest.mark.nightly
@pytest.mark.needs("mariadb")
def test_join_waits_for_both_snapshots_beyond_the_checkpoint_timeout(binary, directory, cleanup, postgres, from_postgres, from_mysql, to_postgres):
    tables = from_postgres.ddl + from_mysql.ddl.replace(" s ", " m ", 1) + to_postgres.ddl
    sql_rows(binary, tables + "INSERT INTO t VALUES (-1, 9, 0)")
    settings = KEYS.format(directory=directory) + "SET 'execution.checkpointing.timeout' = '8 s'; SET 'restart-strategy.type' = 'none';"
    job = Job(binary, settings + tables + "INSERT INTO t SELECT m.id, m.p, s.v FROM m LEFT JOIN s ON m.id = s.id AND m.p = s.p", directory)
    job.command += ["--resnapshot", "-p", "2"]
    cleanup.callback(job.kill)

    # An open transaction delays the creation of the slot.
    with subprocess.Popen(postgres.psql("SELECT pg_current_xact_id(), pg_sleep(20)")):
        job.start()
        wait_for(lambda: to_postgres.rows() != ["-1,9,0"], "the replacement", job)
        assert to_postgres.rows() == from_postgres.rows()


@pytest.mark.parametrize(("origin", "destination"), [
    ("postgres", "iceberg"),
    pytest.param("postgres", "files", marks=pytest.mark.nightly),
    pytest.param("postgres", "znodes", marks=pytest.mark.nightly),
    pytest.param("postgres", "topic", marks=[pytest.mark.needs("kafka"), pytest.mark.nightly]),
    pytest.param("postgres", "transactions", marks=[pytest.mark.needs("kafka"), pytest.mark.nightly]),
    pytest.param("mysql", "mysql", marks=[pytest.mark.needs("mariadb"), pytest.mark.nightly]),
    pytest.param("postgres", "opensearch", marks=[pytest.mark.needs("opensearch"), pytest.mark.nightly]),
])
def test_backfill_replaces_the_contents(binary, directory, cleanup, request, origin, destination):
    source = request.getfixturevalue(f"from_{origin}")
    target = request.getfixturevalue(f"to_{destination}")
    cluster = Cluster(binary, f"keeper:{binary}", f"{directory}/cluster", job_managers=1, task_managers=1, slots=4,
                      keys=["execution.checkpointing.interval=500 ms"])
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()

    def script(condition):
        return mirror(source, target, f"{target.select} FROM s WHERE {condition}").replace("CREATE TABLE s", "CREATE TEMPORARY TABLE s").replace(
            "CREATE TABLE t", "CREATE TEMPORARY TABLE t")

    def wait_for_rows(condition):
        until(condition, lambda: target.rows() == sorted(source.ask(ROWS_OF + "{t} WHERE " + condition)))

    def upgrade(condition):
        command = [binary, "upgrade", job, "-e", script(condition), "--savepoint-dir", directory, *cluster.keys_of("tm0")]
        return subprocess.run(command, check=False, stderr=subprocess.PIPE, text=True, timeout=240)

    job = cluster.submit(script("id <= 100"))
    wait_for_rows("id <= 100")
    assert "95 of its 100 rows" in upgrade("id <= 5").stderr
    wait_for_rows("id <= 100")

    upgraded = upgrade("id < 200 AND p > 0")
    assert upgraded.returncode == 0, upgraded.stderr
    change(source)
    wait_for_rows("id < 200 AND p > 0")


@pytest.mark.nightly
@pytest.mark.needs("mariadb")
def test_backfill_waits_if_mysql_would_reject_its_rows(binary, directory, cleanup, from_postgres, mysql):
    target = jdbc_target(mysql, "copies")
    mysql.ask("ALTER TABLE {} MODIFY v tinyint NOT NULL".format(re.search(r"copies\.\w+", target.ddl)[0]))
    cluster = cleanup.enter_context(contextlib.contextmanager(running_cluster)(binary, directory))

    def script(value):
        tables = f"{from_postgres.ddl} {target.ddl} CREATE TABLE letters (id STRING) WITH ('connector' = 'blackhole');"
        return f"""{tables.replace("CREATE TABLE", "CREATE TEMPORARY TABLE")} SET 'table.exec.dead-letter-table' = 'letters';
            INSERT INTO t SELECT id, p, {value} FROM s WHERE id <= 10"""

    job = cluster.submit(script("v"))
    until("the rows", lambda: len(target.rows()) == 10)
    upgrade = [binary, "upgrade", job, "-e", script("CASE id WHEN 1 THEN NULL WHEN 2 THEN 1000 ELSE v END"), *cluster.keys_of("tm0")]
    assert "would reject 2 rows" in subprocess.run(upgrade, check=False, capture_output=True, text=True, timeout=240).stderr
    assert len(target.rows()) == 10
