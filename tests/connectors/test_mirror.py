"""`streamkeeper mirror` and pipeline files: targets, types, schema changes, and the comparison with Flink CDC."""

import collections
import csv
import itertools
import json
import os
import random
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest

from harness.checks import expect, until
from harness.jobs.job import KEYS, Job, wait_for
from harness.jobs.local_sql import run_sql
from harness.jobs.runner import with_clause
from harness.paths import FOREIGN, ROOT
from harness.peers import flink_cdc_cases
from harness.peers.paimon import needs_paimon, paimon_settings, snapshots
from harness.proxies.delay_proxy import Stall, delayed
from harness.releases import PREVIOUS, needs_previous_release
from harness.servers.binlog_server import BinlogServer
from processes import Cluster

pytestmark = pytest.mark.needs("postgres", "mariadb")

NAMES = (f"d{n}" for n in itertools.count())
CHECKPOINTS = "execution.checkpointing.interval=300 ms"
BRIEF_DEFERRAL = "--set=table.exec.deferred-errors.timeout=200 ms"
PASSWORD = "pa55'w0rd"
ENVIRONMENT = os.environ | {"PGPASSWORD": PASSWORD, "MYSQL_PWD": "secret", "STREAMKEEPER_JARS": str(ROOT / "java")}
FLINK_CDC_RESULTS = Path(__file__).with_name("flink_cdc_results.json")
nightly = pytest.mark.nightly


@pytest.fixture(scope="module")
def mysql(module_directory):
    server = BinlogServer("mariadb", f"{module_directory}/mariadb")
    try:
        server.start()
        server.create_users()
        server.ask("GRANT ALL ON *.* TO al@'127.0.0.1'; " + flink_cdc_cases.SCHEMA)
        yield server
    finally:
        server.stop()


@pytest.fixture(autouse=True)
def _free_slots(postgres):
    """Each mirror leaves its slot behind, and the server has fewer slots than this module has tests."""
    yield
    postgres.ask("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE NOT active")


class PostgresDatabase:
    schema = "public"

    def __init__(self, server):
        self.server, self.name = server, next(NAMES)
        server.ask(f"CREATE DATABASE {self.name}")
        self.url = f"postgres://postgres@127.0.0.1:{server.port}/{self.name}"
        self.options = {"type": "postgres", "hostname": "127.0.0.1", "port": server.port, "username": "postgres", "database": self.name}

    def run(self, statements, check=True):
        done = subprocess.run([*self.server.psql(statements), "-d", self.name, "--csv", "-P", "tuples_only=off"], check=False, capture_output=True, text=True)
        assert done.returncode == 0 or not check, done.stderr
        return list(csv.DictReader(done.stdout.splitlines()))

    def rows(self, table):
        return self.run(f'SELECT * FROM "{table}"', check=False)


class MySqlDatabase:
    def __init__(self, server):
        self.server, self.schema = server, next(NAMES)
        server.ask(f"CREATE DATABASE {self.schema} CHARACTER SET utf8mb4")
        self.url = f"mysql://al@127.0.0.1:{server.port}/{self.schema}"
        self.options = {"type": "mysql", "hostname": "127.0.0.1", "port": server.port, "username": "al"}

    def run(self, statements):
        self.server.ask(statements, self.schema)

    def rows(self, table):
        def query(prefix):
            text = self.server.run(f"SET time_zone = '+00:00', sql_mode = ANSI_QUOTES; {prefix} FROM \"{table}\"", self.schema).stdout
            return [line.replace("NULL", "").split("\t") for line in text.splitlines()]
        names = [column[0] for column in query("SHOW COLUMNS")]
        return [dict(zip(names, row, strict=False)) for row in query("SELECT *")]


class Lake:
    schema = "public"

    def __init__(self, binary, directory):
        self.binary, self.url = binary, f"{directory}/lake"
        self.options = {"type": "iceberg", "catalog.properties.type": "hadoop", "catalog.properties.warehouse": self.url}

    def rows(self, table):
        catalog = f"CREATE CATALOG lake WITH ('type' = 'iceberg', 'catalog-type' = 'hadoop', 'warehouse' = '{self.url}')"
        name = table.replace("`", "``").replace('""', '"')
        return list(csv.DictReader(run_sql(self.binary, f"{catalog}; SELECT * FROM lake.`public`.`{name}`").stdout.splitlines()))


class PaimonLake:
    schema = "public"

    def __init__(self, reader, directory):
        self.reader = reader
        self.warehouse = Path(directory, "lake")
        self.options = {"type": "paimon", "catalog.properties.metastore": "filesystem", "catalog.properties.warehouse": str(self.warehouse)}
        self.settings = [f"--set={key}={value}" for key, value in paimon_settings().items()]

    def rows(self, table):
        return [{name: "" if value is None else value for name, value in row.items()} for row in self.reader.read(self.warehouse / "public.db" / table)]


class Topics:
    def __init__(self, kafka, value_format):
        self.kafka, self.schema = kafka, next(NAMES)
        self.options = {"type": "kafka", "properties.bootstrap.servers": kafka.address, "value.format": value_format}

    def rows(self, table):
        """Applies the events as a multiset, so that a missing, repeated or inexact delete shows."""
        topic = f"{self.schema}.{table}"
        if topic not in self.kafka.producer().list_topics(timeout=20).topics:
            return []
        counts = collections.Counter()
        for record in self.kafka.read(topic):
            event = json.loads(record.value())
            row = event["data"][0] if "data" in event else event["after"] or event["before"]
            values = tuple((name, str(value)) for name, value in row.items() if value is not None)
            counts[values] += 1 if event.get("op") == "c" or event.get("type") == "INSERT" else -1
            assert counts[values] in (0, 1), event
        return [dict(values) for values in counts.elements()]


@pytest.fixture
def create(request, binary, directory):
    def system(kind):
        if kind == "iceberg":
            return Lake(binary, directory)
        if kind.endswith("-json"):
            return Topics(request.getfixturevalue("kafka"), kind)
        return {"postgres": PostgresDatabase, "mysql": MySqlDatabase}[kind](request.getfixturevalue(kind))
    return system


class Commands:
    """Runs commands in one directory, and at most one local mirror."""

    def __init__(self, binary, directory):
        self.binary, self.directory, self.process = binary, Path(directory), None
        self.log = self.directory / "mirror.log"
        self.log.touch()

    def define(self, source, target, behavior="evolve", sink_table="<>", **more):
        tables = rf"{source.schema}.\.*"
        pipeline = {"source": source.options | {"tables": tables}, "sink": target.options,
                    "route": [{"source-table": tables, "sink-table": f"{target.schema}.{sink_table}", "replace-symbol": "<>"}],
                    "pipeline": {"schema.change.behavior": behavior, "schema.check.interval": "300 ms", "parallelism": 2}} | more
        (self.directory / "pipeline.yaml").write_text(json.dumps(pipeline, indent=1), encoding="utf-8-sig", newline="\r\n")

    def run(self, *arguments, code=0):
        done = subprocess.run([self.binary, *arguments], cwd=self.directory, env=ENVIRONMENT, check=False, capture_output=True, text=True, timeout=300)
        assert done.returncode == code, done.stderr
        return done.stderr if code else done.stdout

    def start(self, *arguments):
        with self.log.open("a") as log:
            command = [self.binary, "mirror", *(arguments or ["pipeline.yaml"]), "--set", CHECKPOINTS]
            self.process = subprocess.Popen(command, cwd=self.directory, env=ENVIRONMENT, stdout=log, stderr=log)

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def await_rows(self, target, table, expected):
        def normalize(rows):
            return sorted(sorted((name, str(value)) for name, value in row.items() if value != "" or not isinstance(target, Topics)) for row in rows)

        deadline = time.monotonic() + (600 if isinstance(target, PaimonLake) else 120)
        while (actual := normalize(target.rows(table))) != normalize(expected) and time.monotonic() < deadline:
            self.is_alive()
            time.sleep(0.7)
        assert actual == normalize(expected), self.log.read_text()

    def await_copy(self, source, target, *tables):
        for table in tables:
            assert source.rows(table)
            self.await_rows(target, table, source.rows(table))

    def await_message(self, text):
        until(text, lambda: self.is_alive() and text in self.log.read_text(), 120)

    def is_alive(self):
        assert self.process is None or self.process.poll() is None, self.log.read_text()
        return True

    def await_checkpoint(self):
        until("a checkpoint", lambda: self.is_alive() and list(self.directory.glob("*.mirror/*/*/chk-*/_completed")), 120)


@pytest.fixture
def mirror(binary, directory, cleanup):
    commands = Commands(binary, directory)
    cleanup.callback(commands.kill)
    return commands


def table(name, first=1):
    return f"CREATE TABLE {name} (id int PRIMARY KEY, n int, v varchar(3)); INSERT INTO {name} VALUES ({first}, 1, 'a'), ({first + 1}, 2, 'b');"


def retype(source, column, new_type):
    return f"ALTER {column} TYPE {new_type}" if isinstance(source, PostgresDatabase) else f"MODIFY {column} {new_type}"


@pytest.mark.parametrize(("origin", "destination"), [
    ("postgres", "postgres"),
    pytest.param("mysql", "iceberg", marks=nightly),
    pytest.param("postgres", "iceberg", marks=nightly),
    pytest.param("mysql", "mysql", marks=nightly),
    pytest.param("postgres", "debezium-json", marks=[nightly, pytest.mark.needs("kafka")]),
    pytest.param("mysql", "canal-json", marks=[nightly, pytest.mark.needs("kafka")]),
])
def test_target_follows_ddl_with_right_values_in_old_rows(create, mirror, origin, destination):
    source, target = create(origin), create(destination)
    source.run(table("t") + table("other"))
    mirror.define(source, target)
    mirror.start()
    mirror.await_copy(source, target, "t", "other")
    mirror.await_checkpoint()

    source.run("ALTER TABLE other ADD e int")
    mirror.await_message("other has new columns")
    for statements in [
        "ALTER TABLE t ADD w int NOT NULL DEFAULT 7",
        "ALTER TABLE t RENAME COLUMN v TO name; ALTER TABLE t RENAME COLUMN id TO k; DELETE FROM t WHERE k = 1",
        f"ALTER TABLE t {retype(source, 'n', 'bigint')}, {retype(source, 'name', 'varchar(9)')}; INSERT INTO t VALUES (3, 5000000000, 'longer', 8)",
        "TRUNCATE t; INSERT INTO t VALUES (4, 4, 'd', 4), (5, 5, 'e', 5)",
    ]:
        source.run(statements)
        mirror.await_copy(source, target, "t")

    mirror.kill()
    source.run(f"ALTER TABLE t DROP w, {retype(source, 'n', 'varchar(20)')}; DELETE FROM t WHERE k = 4; {table('added')}"
               "UPDATE other SET e = 9 WHERE id = 1; DELETE FROM other WHERE id = 2")
    mirror.start("pipeline.yaml", "-p", "3")
    mirror.await_copy(source, target, "t", "other", "added")

    source.run("DROP TABLE added")
    mirror.await_message("added is no longer mirrored")
    source.run(table("added", first=8))
    mirror.await_copy(source, target, "added")
    assert "other is read again" not in mirror.log.read_text()


def test_shards_are_merged_while_their_schemas_differ(create, mirror):
    source, target = create("mysql"), create("iceberg")
    source.run(table("s1") + table("s2", first=3))
    mirror.define(source, target, sink_table="merged")
    assert "would replace each other" in mirror.run("mirror", "pipeline.yaml", code=2)
    mirror.define(source, target, sink_table="merged", transform=[{"source-table": rf"{source.schema}.\.*", "primary-keys": "id"}])
    mirror.start()
    mirror.await_checkpoint()

    source.run("ALTER TABLE s1 CHANGE v name varchar(3), MODIFY n bigint; UPDATE s1 SET n = 5000000000; DELETE FROM s2 WHERE id = 3")
    mirror.await_rows(target, "merged", [{"v": "", "name": ""} | row for row in source.rows("s1") + source.rows("s2")])
    source.run("ALTER TABLE s2 CHANGE v name varchar(3)")
    mirror.await_rows(target, "merged", source.rows("s1") + source.rows("s2"))


@nightly
@pytest.mark.parametrize("origin", ["mysql", "postgres"])
def test_shards_that_share_a_declared_key_pause_their_target(create, mirror, origin):
    source, target = create(origin), create("postgres")
    source.run(table("s1") + table("s2", first=3) + table("other"))
    shards = rf"{source.schema}.s[0-9]"
    route = [{"source-table": shards, "sink-table": "public.merged"}, {"source-table": f"{source.schema}.other", "sink-table": "public.other"}]
    mirror.define(source, target, route=route, transform=[{"source-table": shards, "primary-keys": "id"}])
    mirror.start("pipeline.yaml", "--set=table.exec.deferred-errors.timeout=2 s")
    mirror.await_checkpoint()
    mirror.run("verify", "pipeline.mirror")

    # A row that moves is briefly in both shards.
    source.run("INSERT INTO s2 VALUES (1, 9, 'new')")
    time.sleep(0.5)
    source.run("DELETE FROM s1 WHERE id = 1")
    mirror.await_rows(target, "merged", source.rows("s1") + source.rows("s2"))
    time.sleep(4)
    assert "is paused" not in mirror.log.read_text()

    source.run("INSERT INTO s1 VALUES (3, 9, 'two')")
    mirror.await_message("merged is paused with its old rows")
    assert "Conflicting key: [id=3]. If they are different rows, add a column" in mirror.log.read_text()
    source.run("DELETE FROM other WHERE id = 1")
    mirror.await_copy(source, target, "other")

    mirror.kill()
    target.run("DROP TABLE merged")
    mirror.define(source, target, route=route, transform=[{"source-table": shards, "projection": "\\*, __table_name__ AS shard", "primary-keys": "shard, id"}])
    mirror.start()
    mirror.await_rows(target, "merged", [row | {"shard": shard} for shard in ("s1", "s2") for row in source.rows(shard)])


def test_shards_without_a_snapshot_need_disjoint_keys(create, mirror):
    source, target = create("mysql"), create("postgres")
    source.options |= source.server.here()
    source.run(table("s1") + table("s2") + "DELETE FROM s1 WHERE id = 1")

    def define(shard, key):
        transform = {"source-table": rf"{source.schema}.\.*", "projection": rf"\*, {shard} AS shard", "primary-keys": key}
        mirror.define(source, target, "exception", sink_table="merged", transform=[transform])

    for shard, key in [("__table_name__", "id"), ("__schema_name__", "shard, id"), ("SUBSTRING(__table_name__, 1, 1)", "shard, id")]:
        define(shard, key)
        assert "would replace each other unnoticed" in mirror.run("mirror", "pipeline.yaml", code=2)

    define("__schema_name__ || '.' || __table_name__", "shard, id")
    mirror.start()
    mirror.await_rows(target, "merged", [row | {"shard": f"{source.schema}.{shard}"} for shard in ("s1", "s2") for row in source.rows(shard)])


@nightly
def test_one_time_copy_of_shards_that_share_a_declared_key_fails(create, mirror):
    source, target = create("mysql"), create("postgres")
    source.run(table("s1") + table("s2", first=2))
    source.options["scan.startup.mode"] = "snapshot"
    mirror.define(source, target, sink_table="merged", transform=[{"source-table": rf"{source.schema}.\.*", "primary-keys": "id"}])
    assert "Conflicting key: [id=2]" in mirror.run("mirror", "pipeline.yaml", code=1)


@nightly
@pytest.mark.parametrize("moment", ["snapshot", "log"])
def test_code_without_a_unicode_mapping_fails_the_only_table_with_a_working_remedy(create, mirror, moment):
    source, target = create("mysql"), create("postgres")
    source.run("CREATE TABLE t (id int PRIMARY KEY, v varchar(9) CHARACTER SET cp1250); INSERT INTO t VALUES (1, 'a?')")
    bad_row = "INSERT INTO t VALUES (2, x'6181')"
    if moment == "snapshot":
        source.run(bad_row)
    mirror.define(source, target)
    mirror.start("pipeline.yaml", BRIEF_DEFERRAL)
    if moment == "log":
        mirror.await_copy(source, target, "t")
        source.run(bad_row)

    assert mirror.process.wait(120) == 1
    log = mirror.log.read_text()
    assert all(part in log.splitlines()[-1] for part in ("column `v`", "BYTES", "--column-type", "--dead-letters")), log
    assert "table.exec.dead-letter-table" not in log.splitlines()[-1]
    assert "2" not in [row["id"] for row in target.rows("t")]

    mirror.start("pipeline.yaml", "--column-type", "t.v=BYTES")
    mirror.await_rows(target, "t", [{"id": 1, "v": r"\x613f"}, {"id": 2, "v": r"\x6181"}])


@pytest.mark.parametrize(("behavior", "expected"), [
    ("lenient", [{"id": 1, "n": 1, "v": "a", "w": 7}, {"id": 2, "n": 5000000000, "v": "b", "w": 7}]),
    pytest.param("ignore", [{"id": 1, "n": 1, "v": ""}, {"id": 2, "n": 5, "v": ""}], marks=nightly),
    pytest.param("try_evolve", [{"id": 1, "n": 1, "w": 7}, {"id": 2, "n": 5, "w": 7}], marks=nightly),
    pytest.param("exception", [{"id": 1, "n": 1, "w": 7}, {"id": 2, "n": 5000000000, "w": 7}], marks=nightly),
])
def test_schema_change_behavior(create, mirror, behavior, expected):
    source, target = create("mysql"), create("postgres")
    source.run(table("t") + table("other"))
    mirror.define(source, target, behavior)
    mirror.start("pipeline.yaml", BRIEF_DEFERRAL)
    mirror.await_copy(source, target, "t")
    if behavior == "try_evolve":
        target.run("CREATE VIEW blocks_the_new_type AS SELECT n FROM t")

    source.run("ALTER TABLE t DROP v, ADD w int DEFAULT 7, MODIFY n bigint; UPDATE t SET n = 5000000000 WHERE id = 2")
    if behavior == "exception":
        assert mirror.process.wait(120) == 1
        assert f"table {source.schema}.t was altered" in mirror.log.read_text()
        mirror.define(source, target, "evolve")
        mirror.start()
    elif behavior != "lenient":
        mirror.await_message(".t is paused with its old rows")
        assert "column `n` = 5000000000" in mirror.log.read_text()
        assert all(row["n"] for row in target.rows("t"))
        source.run("UPDATE t SET n = 5 WHERE id = 2")
    mirror.await_rows(target, "t", expected)


# A column's old and new type, a value that both hold, and one that the old type would change.
NARROWER_TYPES = [
    ("smallint", "int", "-32768", "40000"), ("int", "numeric(12, 2)", "7", "7.25"), ("int", "text", "7", "seven"),
    ("numeric(5, 2)", "numeric(9, 4)", "1.25", "1.2501"), ("numeric(5, 2)", "numeric(9, 2)", "999.99", "1000"),
    ("real", "double precision", "0.5", "0.1234567890123"), ("varchar(3)", "text", "abc", "abcd"),
    ("date", "timestamp", "2024-02-29", "2024-02-29 00:00:01"), ("timestamp(3)", "timestamp(6)", "2024-02-29 10:00:00.123", "2024-02-29 10:00:00.1234"),
]


@nightly
def test_value_that_a_retained_type_would_change_is_a_bad_row(create, mirror):
    source, target = create("postgres"), create("postgres")
    source.run(f"CREATE TABLE t (id int PRIMARY KEY, {', '.join(f'c{at} {types[0]}' for at, types in enumerate(NARROWER_TYPES))});"
               + "".join(f"INSERT INTO t (id, c{at}) VALUES ({at}, '{fitting}');" for at, (_, _, fitting, _) in enumerate(NARROWER_TYPES)))
    mirror.define(source, target, "ignore")
    mirror.start("pipeline.yaml", "--dead-letters", "rejected", BRIEF_DEFERRAL)
    mirror.await_copy(source, target, "t")
    fitting_rows = source.rows("t")

    source.run("".join(f"ALTER TABLE t ALTER c{at} TYPE {new}; INSERT INTO t (id, c{at}) VALUES ({100 + at}, '{value}');"
                       for at, (_, new, _, value) in enumerate(NARROWER_TYPES)) + "INSERT INTO t (id) VALUES (99)")

    def letters():
        return "".join(file.read_text() for file in mirror.directory.glob("rejected/part-*"))

    until("the dead letters", lambda: mirror.is_alive() and len(letters().splitlines()) >= len(NARROWER_TYPES), 120)
    mirror.await_rows(target, "t", fitting_rows + source.run("SELECT * FROM t WHERE id = 99"))


@nightly
def test_target_that_retains_an_array_type_is_paused(create, mirror):
    source, target = create("postgres"), create("iceberg")
    source.run(table("other") + "CREATE TABLE t (id int PRIMARY KEY, v int[]); INSERT INTO t VALUES (1, '{1}')")
    mirror.define(source, target, "ignore")
    mirror.start()
    mirror.await_rows(target, "t", [{"id": 1, "v": "1"}])

    source.run("ALTER TABLE t ALTER v TYPE bigint[]; INSERT INTO t VALUES (2, '{5000000000}')")
    mirror.await_message("its column `v` cannot hold the values")
    mirror.await_rows(target, "t", [{"id": 1, "v": "1"}])

    mirror.kill()
    mirror.define(source, target, "evolve")
    mirror.start()
    mirror.await_rows(target, "t", [{"id": 1, "v": "1"}, {"id": 2, "v": "5000000000"}])


@nightly
def test_rows_move_between_partitions(create, mirror):
    source, target = create("postgres"), create("iceberg")
    source.run("""CREATE TABLE t (id int PRIMARY KEY, n int, v text, g int GENERATED ALWAYS AS (n + 1) STORED) PARTITION BY RANGE (id);
        CREATE TABLE low PARTITION OF t FOR VALUES FROM (0) TO (10); INSERT INTO t SELECT n, n, 'a' FROM generate_series(1, 4) n""")
    rules = [{"source-table": "public.t", "projection": "id, v, CASE WHEN n > 2 THEN 'large' ELSE 'small' END AS size", "filter": "n > 0",
              "partition-keys": "size"}]
    mirror.define(source, target, transform=rules)
    mirror.start()

    for statements in [
        "SELECT",
        "UPDATE t SET n = 4 - n",
        "CREATE TABLE high PARTITION OF t DEFAULT; INSERT INTO t VALUES (20, 1, 'b'); UPDATE t SET id = 11, v = 'c' WHERE id = 1",
        "DROP TABLE low",
    ]:
        source.run(statements)
        mirror.await_rows(target, "t", source.run("SELECT id, v, CASE WHEN n > 2 THEN 'large' ELSE 'small' END AS size FROM t WHERE n > 0"))


@nightly
def test_table_with_an_unlogged_generated_column_needs_a_projection(create, mirror):
    source, target = create("postgres"), create("postgres")
    source.run(table("other"))
    mirror.define(source, target)
    mirror.start()
    mirror.await_copy(source, target, "other")

    source.run("CREATE TABLE t (id int PRIMARY KEY, g int GENERATED ALWAYS AS (id + 1) STORED); INSERT INTO t VALUES (1)")
    mirror.await_message("the WAL lacks its generated columns g")
    mirror.kill()
    mirror.define(source, target, transform=[{"source-table": "public.t", "projection": "\\*, id + 1 AS g"}])
    mirror.start()
    mirror.await_rows(target, "t", source.run("SELECT * FROM t"))


@nightly
@pytest.mark.parametrize(("origin", "destination"), [("postgres", "postgres"), ("postgres", "mysql"), ("mysql", "postgres"), ("mysql", "mysql")])
def test_target_follows_a_new_key(create, mirror, origin, destination):
    source, target = create(origin), create(destination)
    source.run(table("t"))
    mirror.define(source, target)
    mirror.start()
    mirror.await_copy(source, target, "t")
    target.run("CREATE INDEX users_index ON t (n)")

    drop_key = "DROP CONSTRAINT t_pkey" if origin == "postgres" else "DROP PRIMARY KEY"
    for migration in [
        f"ALTER TABLE t {drop_key}, ADD PRIMARY KEY (id, n); INSERT INTO t VALUES (1, 5, 'c')",
        # The old rows have no value of this key, and a column of the old key is dropped.
        f"""ALTER TABLE t ADD code varchar(9); UPDATE t SET code = CONCAT(v, n); ALTER TABLE t {drop_key}, ADD PRIMARY KEY (code);
            ALTER TABLE t DROP id""",
        f"ALTER TABLE t {'ALTER n DROP NOT NULL' if origin == 'postgres' else 'MODIFY n int'}; INSERT INTO t (v, code) VALUES ('d', 'd')",
        f"UPDATE t SET code = UPPER(v); ALTER TABLE t {drop_key}, ADD PRIMARY KEY (v); UPDATE t SET code = 'same'",
    ]:
        source.run(migration)
        mirror.await_copy(source, target, "t")
    target.run("DROP INDEX users_index" + (" ON t" if destination == "mysql" else ""))


@nightly
@pytest.mark.parametrize("obstacle", ["lenient", "foreign table"])
def test_table_with_a_new_key_pauses_until_its_target_is_dropped(create, mirror, obstacle):
    source, target = create("postgres"), create("postgres")
    source.run(table("t") + table("other"))
    if obstacle == "foreign table":
        target.run("CREATE TABLE t (id int PRIMARY KEY, n int, v varchar(3))")
    mirror.define(source, target, "lenient" if obstacle == "lenient" else "evolve")
    mirror.start()
    mirror.await_copy(source, target, "t")

    source.run("ALTER TABLE t DROP CONSTRAINT t_pkey, ADD PRIMARY KEY (id, n); INSERT INTO t VALUES (1, 5, 'c')")
    mirror.await_message("Drop the target")
    source.run("UPDATE other SET n = 9")
    mirror.await_copy(source, target, "other")
    target.run("DROP TABLE t")
    mirror.await_copy(source, target, "t")


POSTGRES_VALUES = {
    "boolean": "t", "real": "1.2345678", "numeric": "1.000000000000000000000001", "numeric(50, 2)": "1.5", "numeric(9, 2)": "1.5", "char(4)": "ab",
    "uuid": "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11", "jsonb": '{"a": [1]}', "time": "01:02:03.456789", "time(0)": "01:02:03", "interval": "1 mon 2 s",
    "timestamptz": "2500-01-01 01:02:03.456789+02", "date": "2024-02-29", "bytea": "ab", "int[]": "{1,NULL}", "int[][]": "{{1},{2}}", "mood": "ok",
    "mood[]": "{ok}", "code": "abc", "inet": "10.0.0.1", "bit(3)": "101", "money": "1.5",
}
MYSQL_VALUES = {
    "tinyint(1)": "5", "bigint unsigned": "18446744073709551615", "decimal(65, 2)": "1.5", "float": "1.5", "time(6)": "-800:00:00.000001",
    "year": "2024", "datetime(3)": "2024-02-29 01:02:03.456", "timestamp(6)": "2024-02-29 01:02:03.456789", "enum('a (1)', 'b')": "a (1)",
    "set('a', 'b')": "a,b", "json": '{"a":  1}', "varbinary(4)": "ab", "varchar(3000)": "é ",
}


@pytest.mark.parametrize(("origin", "destination"), [
    ("postgres", "postgres"), ("mysql", "mysql"),
    *(pytest.param(*pair, marks=nightly) for pair in [("postgres", "mysql"), ("postgres", "iceberg")]),
])
def test_urls_copy_all_types_and_unusual_names(create, mirror, origin, destination):
    source, target = create(origin), create(destination)
    values = POSTGRES_VALUES if origin == "postgres" else MYSQL_VALUES
    odd = "é'`\"\"; DROP TABLE t; -- (<b>*"
    setup = "CREATE TYPE mood AS ENUM ('ok'); CREATE DOMAIN code AS varchar(3)" if origin == "postgres" else "SET sql_mode = ANSI_QUOTES"
    columns = ", ".join(f"c{index} {kind}" for index, kind in enumerate(values))
    row = ", ".join(f"'{value}'" for value in values.values())
    source.run(f"""{setup}; CREATE TABLE t (id int PRIMARY KEY, {columns}); INSERT INTO t VALUES (1, {row}); CREATE TABLE keyless (n int);
        CREATE TABLE "{odd}" ("{odd}" varchar(5) PRIMARY KEY, "select" int); INSERT INTO "{odd}" VALUES ('a', 1)""")
    if origin == "postgres":
        source.run(f"""INSERT INTO "{odd}" VALUES ('A', 2), ('a ', 3)""")

    assert "keyless: it has no primary key" in mirror.run("mirror", source.url, target.url, code=2)
    assert "would itself be captured" in mirror.run("mirror", source.url, source.url.replace("127.0.0.1", "localhost"), code=2)
    sql = mirror.run("mirror", source.url, target.url, "--exclude", "keyless", "--print-sql")
    assert "'password' = '******'" in sql
    mirror.run("sql", "-e", sql.replace("EXECUTE STATEMENT", "EXPLAIN STATEMENT"))

    mirror.start(source.url, target.url, "--exclude", "keyless")
    mirror.await_copy(source, target, odd)
    snapshot_row, = source.rows("t") if origin == destination else until("the snapshot", lambda: target.rows("t"), 120)
    source.run(f"INSERT INTO t VALUES (2, {row})")
    mirror.await_rows(target, "t", [snapshot_row, snapshot_row | {"id": 2}])
    assert "another name or source" in mirror.run("mirror", source.url, target.url, "--tables", "t", "--name", "second", code=2)
    assert "w0rd" not in sql + mirror.log.read_text() + next(mirror.directory.glob("*.mirror/pipeline.json")).read_text()


@pytest.fixture
def cluster(binary, directory, cleanup, monkeypatch):
    monkeypatch.setenv("STREAMKEEPER_SECRET_KEY", "5a" * 32)
    started = Cluster(binary, f"keeper:{binary}", f"{directory}/cluster", job_managers=1, task_managers=1, keys=[CHECKPOINTS])
    cleanup.callback(started.stop_all)
    started.start_all()
    started.leading()
    return started


def test_leader_follows_the_source(create, mirror, cluster):
    source, target = create("postgres"), create("postgres")
    source.run(table("t"))
    mirror.define(source, target)
    address = ["-m", f"127.0.0.1:{cluster.rest['jm0']}"]
    job = json.loads(mirror.run("run", "pipeline.yaml", "-d", "--json", *address))["jobid"]
    mirror.await_copy(source, target, "t")

    source.run(f"ALTER TABLE t DROP v, ADD w int DEFAULT 7; CREATE TABLE keyless (n int); {table('added')}")
    mirror.await_copy(source, target, "t", "added")
    assert json.loads(mirror.run("run", "pipeline.yaml", "-d", "--json", "--job-id", job, *address))["already"]
    until("both tables stream", lambda: [each["phase"] for each in (cluster.job(job) or {}).get("tables", [])] == ["streaming"] * 2, 120)
    until("the problem is shown", lambda: "cannot mirror public.keyless" in mirror.run("info", job, *address), 120)
    assert "public.added | streaming" in mirror.run("info", job, *address)
    assert not any(b"w0rd" in file.read_bytes() for name in ("zookeeper", "logs") for file in Path(cluster.directory, name).rglob("*") if file.is_file())


@nightly
@needs_paimon
@pytest.mark.timeout(1800)
def test_paimon_follows_ddl_through_a_kill(create, mirror, paimon, directory):
    source, target = create("postgres"), PaimonLake(paimon, directory)
    source.run(table("t") + "ALTER TABLE t ADD a int DEFAULT 1, ADD b int DEFAULT 2")
    mirror.define(source, target)
    mirror.start("pipeline.yaml", *target.settings)
    mirror.await_copy(source, target, "t")

    mirror.kill()
    source.run("ALTER TABLE t RENAME v TO name; ALTER TABLE t ALTER n TYPE bigint, ALTER a TYPE text, DROP b, ADD w text DEFAULT 'w'; DELETE FROM t WHERE id = 1")
    mirror.start("pipeline.yaml", *target.settings)
    mirror.await_copy(source, target, "t")
    for statements in ["UPDATE t SET id = 3, n = 5000000000", "TRUNCATE t; INSERT INTO t (id) VALUES (4)"]:
        source.run(statements)
        mirror.await_copy(source, target, "t")


@nightly
@needs_paimon
@pytest.mark.timeout(1800)
def test_leader_alters_a_paimon_target_with_the_jobs_jars(create, mirror, cluster, paimon, directory):
    source, target = create("postgres"), PaimonLake(paimon, directory)
    source.run(table("t"))
    mirror.define(source, target, "lenient")
    address = ["-m", f"127.0.0.1:{cluster.rest['jm0']}"]
    job = json.loads(mirror.run("run", "pipeline.yaml", "-d", "--json", *address, *target.settings))["jobid"]
    mirror.await_copy(source, target, "t")

    source.run("ALTER TABLE t DROP n, ADD w int DEFAULT 7")
    mirror.await_rows(target, "t", [row | {"n": ""} for row in source.rows("t")])
    report = mirror.run("verify", job, *address, *target.settings)
    assert "public.t" in report and "cannot read" not in report, report


@nightly
@needs_paimon
@pytest.mark.timeout(1800)
def test_paimon_tables_share_a_jvm_and_its_write_buffers(create, mirror, paimon, directory, parameters):
    """The snapshots precede the first checkpoint, and together exceed the heap."""
    given = parameters(tables=(40, 40), rows=(800, 800), heap_mb=(256, 256))
    source, target = create("postgres"), PaimonLake(paimon, directory)
    names = [f"t{n}" for n in range(given.tables)]
    for name in names:
        source.run(f"""CREATE TABLE {name} (id int PRIMARY KEY, v text); ALTER TABLE {name} REPLICA IDENTITY FULL;
                       INSERT INTO {name} SELECT generate_series(1, {given.rows}), rpad('{name}', 8000)""")
    mirror.define(source, target)
    mirror.start("pipeline.yaml", *target.settings, f"--set=java.options=-XX:TieredStopAtLevel=1 -Xmn32m -Xmx{given.heap_mb}m")
    process = psutil.Process(mirror.process.pid)

    def is_committed():
        assert len(process.children()) <= 3, "only the catalog, the planner and the writers have a JVM"
        return mirror.is_alive() and all((target.warehouse / f"public.db/{name}/snapshot/LATEST").exists() for name in names)

    until("all tables are committed", is_committed, 900)
    until("only the writers' JVM remains", lambda: len(process.children()) == 1, 120)
    [jvm] = process.children()
    for each in process, jvm:
        print(f"{each.name()}: {each.num_threads()} threads, {each.memory_info().rss >> 20} MiB")
    assert jvm.num_threads() < 30 + 2 * os.cpu_count() + given.tables // 64, "64 tables share a task, and its thread"
    assert "OutOfMemoryError" not in mirror.log.read_text()
    assert {snapshots(target.warehouse / "public.db" / name)[-1]["totalRecordCount"] for name in names} == {given.rows}

    source.run("".join(f"DELETE FROM {name} WHERE id = 1; UPDATE {name} SET v = '{name}' WHERE id = 2;" for name in names))
    jvm.kill()
    mirror.await_copy(source, target, *names[::len(names) // 4])


@nightly
def test_cluster_job_is_edited_repaired_and_resumed(create, mirror, cluster):
    source, target = create("mysql"), create("postgres")
    source.run(table("t"))
    mirror.define(source, target, "exception")
    address = ["-m", f"127.0.0.1:{cluster.rest['jm0']}"]
    job = json.loads(mirror.run("run", "pipeline.yaml", "-d", "--json", *address))["jobid"]
    mirror.await_copy(source, target, "t")

    source.run("ALTER TABLE t ADD w int DEFAULT 7")
    until("the job fails", lambda: "was altered" in str(cluster.job(job)), 120)
    mirror.define(source, target)
    job = json.loads(mirror.run("upgrade", job, "-f", "pipeline.yaml", "--json", *address))["jobid"]
    mirror.await_copy(source, target, "t")

    target.run("UPDATE t SET id = -id")
    mirror.run("verify", job, "--repair", *address)
    mirror.await_copy(source, target, "t")

    cluster.kill("jm0")
    source.run("ALTER TABLE t DROP v")
    cluster.start("jm0")
    mirror.await_copy(source, target, "t")

    mirror.define(source, target, transform=[{"source-table": f"{source.schema}.t", "projection": "id, n * 10 AS n", "filter": "id > 1"}])
    mirror.run("upgrade", job, "-f", "pipeline.yaml", *address)
    mirror.await_rows(target, "t", [{"id": 2, "n": 20}])


@pytest.mark.parametrize("destination", [
    "mysql",
    pytest.param("debezium-json", marks=[nightly, pytest.mark.needs("kafka")]),
    pytest.param("canal-json", marks=[nightly, pytest.mark.needs("kafka")]),
])
def test_verify_takes_passwords_from_its_environment(create, mirror, cluster, monkeypatch, destination):
    source, target = create("mysql"), create(destination)
    source.run(table("t"))
    mirror.define(source, target)
    address = ["-m", f"127.0.0.1:{cluster.rest['jm0']}"]
    job = json.loads(mirror.run("run", "pipeline.yaml", "-d", "--json", *address))["jobid"]
    mirror.await_copy(source, target, "t")

    source.run("UPDATE t SET n = 9; DELETE FROM t WHERE id = 1; SET sql_log_bin = 0; INSERT INTO t VALUES (3, 3, 'c')")
    report = json.loads(mirror.run("verify", job, "--repair", "--json", *address))
    assert report["equal"] and len(report["repaired"]) == 1
    mirror.await_copy(source, target, "t")

    monkeypatch.delitem(ENVIRONMENT, "MYSQL_PWD")
    assert "STREAMKEEPER_SOURCE_PASSWORD" in mirror.run("verify", job, *address, code=1)


def test_local_mirror_listens_on_no_port_and_resumes_after_a_signal_or_kill(create, mirror):
    source, target = create("postgres"), create("postgres")
    source.run(table("t") + table("daily"))
    mirror.define(source, target)
    mirror.start()
    mirror.await_copy(source, target, "t", "daily")
    mirror.await_checkpoint()
    assert [each for each in psutil.Process(mirror.process.pid).net_connections() if each.status == psutil.CONN_LISTEN] == []

    # A new snapshot would overwrite this.
    target.run("UPDATE t SET v = 'old' WHERE id = 1")
    source.run("DROP TABLE daily")
    state = mirror.directory / "pipeline.mirror"
    until("the dropped table has no state", lambda: mirror.is_alive() and "daily" not in (state / "pipeline.json").read_text(), 120)
    for key, how in [(3, signal.SIGTERM), (4, signal.SIGKILL)]:
        mirror.process.send_signal(how)
        assert mirror.process.wait(120) == -how
        source.run(f"INSERT INTO t (id) VALUES ({key})")
        mirror.start()
        mirror.await_rows(target, "t", [row | {"v": "old"} if row["id"] == "1" else row for row in source.rows("t")])

    source.run(table("daily", first=8))
    mirror.await_copy(source, target, "daily")
    until("only one checkpoint chain remains", lambda: len(list(state.glob("*/*/_owner"))) == 1, 120)
    assert not any(b"w0rd" in file.read_bytes() for file in [state / "pipeline.json", mirror.log])


@nightly
@needs_previous_release
@pytest.mark.parametrize("destination", ["postgres", "iceberg"])
def test_directory_of_the_previous_release_resumes_without_a_snapshot(create, mirror, binary, destination):
    source, target = create("postgres"), create(destination)
    source.run(table("t") + table("other"))
    mirror.define(source, target)
    mirror.binary = PREVIOUS
    mirror.start()
    mirror.await_copy(source, target, "t", "other")
    until("a checkpoint", lambda: list(mirror.directory.glob("*.mirror/*/*/_latest")), 120)
    mirror.kill()

    source.run("UPDATE t SET id = 3 WHERE id = 1; ALTER TABLE other ADD w int DEFAULT 7")
    mirror.binary = binary
    mirror.start()
    mirror.await_copy(source, target, "t", "other")
    log = mirror.log.read_text()
    assert "Resuming" in log and "other is read again" in log and "public.t is read again" not in log, log
    until("the old checkpoint chain is deleted", lambda: not list(mirror.directory.glob("*.mirror/*/*/_latest")), 120)


@pytest.mark.parametrize(("side", "moment", "place"), [
    ("target", "log", "local"),
    *(pytest.param(*case, marks=nightly) for case in [("source", "log", "local"), ("source", "snapshot", "local"), ("target", "snapshot", "local"), ("source", "log", "cluster")]),
])
def test_bad_value_pauses_only_its_table(request, create, mirror, side, moment, place):
    source = create("mysql" if side == "target" else "postgres")
    target = create("postgres" if side == "target" else "iceberg")
    source.run(table("other") + f"CREATE TABLE t (id int PRIMARY KEY, v {'text' if side == 'target' else 'numeric(5, 2)'}); INSERT INTO t VALUES (1, 1.25)")
    bad_row = f"INSERT INTO t VALUES (2, {'CHAR(0)' if side == 'target' else repr('NaN')})"
    if moment == "snapshot":
        source.run(bad_row)
    mirror.define(source, target)
    if place == "local":
        mirror.start("pipeline.yaml", BRIEF_DEFERRAL)
    else:
        cluster = request.getfixturevalue("cluster")
        mirror.run("run", "pipeline.yaml", "-d", BRIEF_DEFERRAL, "-m", f"127.0.0.1:{cluster.rest['jm0']}")
    if moment == "log":
        mirror.await_copy(source, target, "t", "other")
        source.run(bad_row)

    if place == "local":
        mirror.await_message(".t is paused with its old rows")
        assert "--dead-letters" in mirror.log.read_text()
    else:
        until("the alert", lambda: "mirror-paused" in str(cluster.ask("/v1/streamkeeper/alerts")["firing"]), 120)
    source.run("DELETE FROM other WHERE id = 1")
    mirror.await_copy(source, target, "other")

    source.run("UPDATE t SET v = 2.25 WHERE id = 2; DELETE FROM t WHERE id = 1")
    mirror.await_copy(source, target, "t")


@nightly
@pytest.mark.parametrize("place", ["local", "cluster"])
def test_migrations_do_not_stall_an_unrelated_table(request, create, mirror, parameters, place):
    """Each migration adds a table, and alters it and an old one before the new snapshot can complete."""
    psycopg = pytest.importorskip("psycopg")
    given = parameters(tables=(30, 30), migrations=(4, 4), max_stall_s=(5, 5))
    source, target = create("postgres"), create("postgres")
    for first in range(0, given.tables, 10):
        source.run("".join(table(f"t{n}") for n in range(first, first + 10)))
    source.run(table("orders"))
    mirror.define(source, target, pipeline={"schema.change.behavior": "evolve", "parallelism": 1})
    start_mirror(request, mirror, place)
    mirror.await_copy(source, target, "orders")

    stalls = []
    with psycopg.connect(source.url, autocommit=True) as shop, psycopg.connect(target.url, autocommit=True) as copy:
        def place_orders(seconds):
            deadline = time.monotonic() + seconds
            while (started_at := time.monotonic()) < deadline:
                key = 3 + len(stalls)
                shop.execute("INSERT INTO orders (id) VALUES (%s)", [key])
                until("the order", lambda key=key: copy.execute("SELECT 1 FROM orders WHERE id = %s", [key]).fetchall(), 120)
                stalls.append(time.monotonic() - started_at)
                time.sleep(0.1)

        chance = random.Random(place)
        for step in range(given.migrations):
            shop.execute(table(f"added{step}"))
            with shop.transaction():
                shop.execute(f"ALTER TABLE added{step} RENAME v TO name")
                time.sleep(chance.uniform(0, 2))
                shop.execute(f"ALTER TABLE t{step} " + chance.choice(["RENAME v TO name", "DROP v", "ALTER n TYPE text", "ADD w int DEFAULT 7"]))
            place_orders(chance.uniform(1, 6))
        place_orders(5)

    mirror.await_copy(source, target, *(f"{prefix}{step}" for prefix in ("t", "added") for step in range(given.migrations)))
    print(f"the longest stalls were {[round(stall, 1) for stall in sorted(stalls)[-5:]]} s")
    log = (mirror.log if place == "local" else Path(request.getfixturevalue("cluster").directory, "logs/jm0.log")).read_text()
    assert "a rollback has since changed" not in log
    assert max(stalls) < given.max_stall_s, log


@nightly
@pytest.mark.parametrize("kind", ["postgres", "mysql"])
def test_unrelated_table_advances_during_an_endless_migration(create, mirror, kind):
    """The migrated table changes again before any version of the job can take its snapshot."""
    source, target = create(kind), create("postgres")
    source.run(table("orders") + "CREATE TABLE migrated (id int PRIMARY KEY, c0 int); INSERT INTO migrated VALUES (1, 7)")
    mirror.define(source, target)
    mirror.start()
    mirror.await_copy(source, target, "orders", "migrated")

    is_over = threading.Event()

    def migrate():
        step = 0
        while not is_over.wait(0.02):
            source.run(f"ALTER TABLE migrated RENAME COLUMN c{step} TO c{step + 1}")
            step += 1

    with ThreadPoolExecutor(1) as pool:
        migration = pool.submit(migrate)
        try:
            for attempt in range(1, 4):
                until("a failed snapshot", lambda attempt=attempt: mirror.log.read_text().count("migrated waits until") >= attempt, 120)
                source.run(f"UPDATE orders SET n = {attempt}")
                mirror.await_copy(source, target, "orders")
        finally:
            is_over.set()
        migration.result()
    mirror.await_copy(source, target, "migrated")


def test_local_mirror_is_verified_and_repaired_without_passwords(create, mirror, monkeypatch):
    source, target = create("mysql"), create("postgres")
    source.run(table("t") + table("other"))
    mirror.define(source, target)
    # This path is too long for a socket's address.
    state = "state" * 25
    mirror.start("pipeline.yaml", "--state", state)
    mirror.await_copy(source, target, "t", "other")
    monkeypatch.delitem(ENVIRONMENT, "MYSQL_PWD")
    assert (mirror.directory / state / "pipeline-control").stat().st_mode & 0o077 == 0

    target.run("UPDATE t SET id = -id")
    report = json.loads(mirror.run("verify", state, "--repair", "--json"))
    assert report["equal"] and len(report["repaired"]) == 1
    assert sorted(row["id"] for row in target.rows("t")) == ["1", "2"]

    mirror.kill()
    assert "Only a running mirror" in mirror.run("verify", state, code=1)


@nightly
@pytest.mark.parametrize("place", ["local", "cluster"])
@pytest.mark.parametrize("side", ["source", "target"])
def test_failing_reread_pauses_only_its_table(request, create, mirror, place, side):
    source, target = create("postgres"), create("postgres")
    owner = f"{source.name}_owner"
    source.run(f"CREATE ROLE {owner} LOGIN REPLICATION; ALTER DATABASE {source.name} OWNER TO {owner}")
    source.run(f"SET ROLE {owner}; {table('bad')} {table('good')} {table('other')}")
    source.options["username"] = owner
    mirror.define(source, target)
    if place == "local":
        mirror.start()
        job = ["pipeline.mirror"]
    else:
        address = ["-m", f"127.0.0.1:{request.getfixturevalue('cluster').rest['jm0']}"]
        job = [json.loads(mirror.run("run", "pipeline.yaml", "-d", "--json", *address))["jobid"], *address]
    mirror.await_copy(source, target, "bad", "good", "other")
    mirror.run("verify", *job)

    database, fault, remedy = {
        "source": (source, "ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY", "DISABLE ROW LEVEL SECURITY"),
        "target": (target, "ADD CONSTRAINT never CHECK (false) NOT VALID", "DROP CONSTRAINT never"),
    }[side]
    database.run(f"ALTER TABLE bad {fault}")
    source.run("ALTER TABLE bad DROP v, ADD w int DEFAULT 7; ALTER TABLE good ADD w int DEFAULT 7")
    mirror.await_copy(source, target, "good")
    source.run(f"SET ROLE {owner}; DELETE FROM other WHERE id = 1; {table('added')}")
    mirror.await_copy(source, target, "other", "added")
    assert len(target.rows("bad")) == 2
    mirror.run("verify", *job, "--timeout", "10 s", code=1)

    database.run(f"ALTER TABLE bad {remedy}")
    mirror.await_copy(source, target, "bad")


@nightly
def test_long_reread_outlasts_the_checkpoint_timeout_with_a_warning(create, mirror, cluster):
    psycopg = pytest.importorskip("psycopg")
    source = create("postgres")
    target = create("postgres")
    source.run(table("slow") + table("other"))
    mirror.define(source, target)
    address = ["-m", f"127.0.0.1:{cluster.rest['jm0']}"]
    job = json.loads(mirror.run("run", "pipeline.yaml", "-d", "--json", "--set=execution.checkpointing.timeout=8 s", *address))["jobid"]
    mirror.await_copy(source, target, "slow", "other")

    with psycopg.connect(source.url) as connection:
        connection.execute("ALTER TABLE slow ADD w int DEFAULT 7; COMMIT; BEGIN; LOCK slow")
        source.run("DELETE FROM other WHERE id = 1")
        until("the warning", lambda: time.sleep(1) or "checkpoints wait for the new snapshot" in mirror.run("info", job, *address), 120)
    mirror.await_copy(source, target, "slow", "other")
    assert cluster.job(job)["state"] == "RUNNING"


@nightly
def test_replacement_of_a_target_outlasts_the_checkpoint_timeout(create, mirror):
    source = create("postgres")
    target = create("postgres")
    source.run(table("t"))
    mirror.define(source, target)
    mirror.start()
    mirror.await_copy(source, target, "t")
    mirror.await_checkpoint()
    mirror.kill()

    target.run("""CREATE FUNCTION nap() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(8); RETURN NULL; END';
                  CREATE TRIGGER nap AFTER DELETE ON t EXECUTE FUNCTION nap(); ALTER TABLE t ENABLE REPLICA TRIGGER nap""")
    source.run("ALTER TABLE t ADD w int DEFAULT 7")
    mirror.start("pipeline.yaml", "--set=execution.checkpointing.timeout=3 s")
    mirror.await_copy(source, target, "t")
    source.run("INSERT INTO t VALUES (3)")
    mirror.await_copy(source, target, "t")


@nightly
@pytest.mark.parametrize(("place", "ddl"), [("local", "ALTER TABLE t ADD w int DEFAULT 7"), ("cluster", "TRUNCATE t")])
def test_transaction_with_ddl_is_not_committed_in_part(request, create, mirror, place, ddl):
    from harness.peers.iceberg_reader import summaries

    source = create("postgres")
    target = create("iceberg")
    source.run(table("t") + table("other"))
    mirror.define(source, target, pipeline={"schema.check.interval": "5 s"})
    start_mirror(request, mirror, place)
    mirror.await_copy(source, target, "t")

    # The reader checks the catalog at a table's first change, and would find the DDL before emitting any row.
    source.run("INSERT INTO t VALUES (-1)")
    mirror.await_copy(source, target, "t")

    source.run(f"INSERT INTO t SELECT generate_series(3, 20000); {ddl}; INSERT INTO t VALUES (0); INSERT INTO other VALUES (0)")
    mirror.await_copy(source, target, "other", "t")
    assert {int(summary["total-records"]) for summary in summaries(Path(target.url, "public/t"))} == {2, 3, len(source.rows("t"))}


def committed_counts(target, names):
    """The row counts of Iceberg tables without deletes, after each checkpoint that has changed any."""
    from harness.peers.iceberg_reader import summaries

    changes = collections.defaultdict(dict)
    for name in names:
        for summary in summaries(Path(target.url, "public", name)):
            if checkpoint := summary.get("streamkeeper.checkpoint-id"):
                changes[int(checkpoint)][name] = int(summary["total-records"])
    return list(itertools.accumulate((changes[checkpoint] for checkpoint in sorted(changes)), lambda counts, changed: counts | changed))


def start_mirror(request, mirror, place):
    if place == "local":
        mirror.start()
    else:
        mirror.run("run", "pipeline.yaml", "-d", "--set", CHECKPOINTS, "-m", f"127.0.0.1:{request.getfixturevalue('cluster').rest['jm0']}")


@pytest.mark.parametrize(("origin", "place"), [
    ("postgres", "local"),
    pytest.param("postgres", "cluster", marks=nightly),
    pytest.param("mysql", "local", marks=nightly),
    pytest.param("mysql", "cluster", marks=nightly),
])
def test_no_target_is_committed_ahead_of_a_suspended_table(request, create, mirror, parameters, origin, place):
    source = create(origin)
    target = create("iceberg")
    names = ["a", "b", "c"]
    source.run("".join(table(name) for name in names))
    mirror.define(source, target, pipeline={"schema.change.behavior": "evolve", "schema.check.interval": "1 s"})
    start_mirror(request, mirror, place)
    mirror.await_copy(source, target, *names)

    chance = random.Random(f"{origin} {place}")
    ids = itertools.count(3)
    for migration in range(parameters(migrations=(1, 12)).migrations):
        # The second statement tends to arrive while the first one's table is read again.
        for step, name in enumerate(chance.sample(names, 2)):
            statements = [f"ALTER TABLE {name} {retype(source, 'v', f'varchar({10 + 2 * migration + step})')};", f"ALTER TABLE {name} DROP n, ADD n int DEFAULT {migration};"]
            if origin == "postgres":
                statements.append(f"TRUNCATE {name}; INSERT INTO {name} (id) SELECT id FROM {names[names.index(name) - 1]};")
            source.run(chance.choice(statements))

            for _ in range(chance.randint(3, 10)):
                key = next(ids)
                source.run("BEGIN;" + "".join(f"INSERT INTO {name} (id) VALUES ({key});" for name in names) + "COMMIT")
                time.sleep(0.15)
        mirror.await_copy(source, target, *names)

    history = committed_counts(target, names)
    assert len(history) > 1
    assert [counts for counts in history if len(set(counts.values())) > 1] == []


@nightly
@pytest.mark.parametrize("place", ["local", "cluster"])
def test_table_that_is_truncated_all_the_time_does_not_starve_the_others(request, create, mirror, cleanup, place):
    source = create("mysql")
    target = create("iceberg")
    source.run(table("staging") + table("other"))
    mirror.define(source, target)
    start_mirror(request, mirror, place)
    mirror.await_copy(source, target, "staging", "other")

    is_done = threading.Event()

    def reload_staging():
        while not is_done.wait(0.3):
            source.run("TRUNCATE staging; INSERT INTO staging (id) VALUES (7)")

    thread = threading.Thread(target=reload_staging)
    thread.start()
    cleanup.callback(is_done.set)
    for step in range(3):
        source.run(f"ALTER TABLE other ADD c{step} int DEFAULT 7; INSERT INTO other (id) VALUES ({10 + step})")
        mirror.await_copy(source, target, "other")

    is_done.set()
    thread.join()
    mirror.await_copy(source, target, "staging")


@nightly
@pytest.mark.needs("kafka")
@pytest.mark.parametrize("rows", [2, 60_000])
def test_reread_outlasts_the_transaction_timeout_of_kafka(create, mirror, rows):
    source = create("mysql")
    target = create("debezium-json")
    target.options["properties.transaction.timeout.ms"] = 10_000
    source.run(f"CREATE TABLE t (id int PRIMARY KEY, v text); INSERT INTO t SELECT seq, repeat('x', 200) FROM seq_1_to_{rows};" + table("other"))
    mirror.define(source, target)
    mirror.start()
    mirror.await_copy(source, target, "t", "other")

    # The lock holds the snapshot back. Brokers look for expired transactions every 10 s.
    migration = threading.Thread(target=source.run, args=["LOCK TABLES t WRITE; ALTER TABLE t ADD w int DEFAULT 7; DO sleep(30)"])
    migration.start()
    keys = itertools.count(3)
    while migration.is_alive():
        source.run(f"INSERT INTO other (id) VALUES ({next(keys)})")
        time.sleep(0.5)
    mirror.await_copy(source, target, "t", "other")

    log = mirror.log.read_text()
    # This warning appears after 10 s.
    assert "checkpoints wait for the new snapshot" in log
    assert "transaction.timeout.ms' (" not in log and "restart" not in log, log
    assert ("committed in parts" in log) == (rows > 2), log


@nightly
def test_failed_jobs_are_each_resumed_once(create, mirror, cluster):
    address = ["-m", f"127.0.0.1:{cluster.rest['jm0']}"]
    pairs = [(create("postgres"), create("postgres")) for _ in range(2)]
    for name, (source, target) in zip("ab", pairs, strict=True):
        source.run(table("t"))
        mirror.define(source, target, pipeline={"name": name, "schema.change.behavior": "evolve", "schema.check.interval": "2 h", "parallelism": 1})
        mirror.run("run", "pipeline.yaml", "-d", "--set=restart-strategy.type=none", *address)
        mirror.await_copy(source, target, "t")

    # A migration that reaches the target first fails the job.
    for source, target in pairs:
        target.run("ALTER TABLE t DROP v")
        source.run(f"{table('added')} UPDATE t SET n = 7")
        mirror.await_copy(source, target, "t", "added")
    states = collections.Counter(job["status"] for job in cluster.ask("/jobs", timeout=60)["jobs"])
    assert states == {"FAILED": 2, "RUNNING": 2}


@nightly
@pytest.mark.needs("kafka")
@pytest.mark.parametrize("ddl", ["ALTER TABLE t ADD w int DEFAULT 7", "DROP TABLE t"])
def test_open_transaction_of_a_replaced_or_removed_sink_is_aborted(create, mirror, kafka, ddl):
    source = create("postgres")
    target = create("debezium-json")
    source.run(table("t") + table("other"))
    mirror.define(source, target)
    mirror.start()
    mirror.await_copy(source, target, "t")
    mirror.kill()

    # A writer on another machine leaves such a transaction when its checkpoint is aborted.
    topic = f"{target.schema}.t"
    pipeline = json.loads((mirror.directory / "pipeline.mirror/pipeline.json").read_text())["state"]["id"]
    chain_id = next(mirror.directory.glob("*.mirror/*/*/chk-*/_completed")).parents[1].name
    producer = kafka.producer(**{"transactional.id": f"{pipeline}-{chain_id[:16]}-olduid-a0-0-remote-0-0-1", "transaction.timeout.ms": 900_000})
    producer.init_transactions(120)
    producer.begin_transaction()
    producer.produce(topic, "{}", "{}")
    assert producer.flush(120) == 0

    # Consumers do not get past an open transaction to this record.
    other_producer = kafka.producer()
    other_producer.produce(topic, json.dumps({"before": None, "after": {"id": 9}, "op": "c"}, separators=(",", ":")), '{"id":9}')
    assert other_producer.flush(120) == 0

    rows = source.rows("t") + [{"id": 9}]
    source.run(ddl)
    mirror.start()
    mirror.await_rows(target, "t", source.rows("t") or rows)


@nightly
def test_write_that_waits_for_ddl_on_other_columns_of_its_target_is_retried(create, mirror):
    psycopg = pytest.importorskip("psycopg")
    source = create("postgres")
    target = create("postgres")
    source.run(table("t"))
    mirror.define(source, target)
    mirror.start()
    mirror.await_copy(source, target, "t")

    for n, clause in enumerate(["ADD own numeric", "DROP own"], 7):
        with psycopg.connect(target.url) as connection:
            connection.execute(f"ALTER TABLE t {clause}")
            source.run(f"UPDATE t SET n = {n}")
            until("a blocked write", lambda: target.run("SELECT pid FROM pg_locks WHERE relation = 't'::regclass AND NOT granted"), 120)
        until("the write", lambda n=n: mirror.is_alive() and len(target.run(f"SELECT id FROM t WHERE n = {n}")) == 2, 120)


@nightly
def test_job_with_a_large_spec_is_upgraded_and_rerun(create, mirror, cluster):
    source, target = create("postgres"), create("postgres")
    # Each name occurs four times in the spec, which then exceeds a znode's 256 KiB.
    long_columns = ", ".join(f"ADD c{n:062} int" for n in range(55))
    source.run("".join(f"{table(f't{n}')} ALTER TABLE t{n} {long_columns};" for n in range(20)))
    address = ["-m", f"127.0.0.1:{cluster.rest['jm0']}"]
    mirror.run("mirror", source.url, target.url, "-d", "--set", "execution.checkpointing.interval=5 s", *address)
    mirror.await_copy(source, target, "t19")
    source.run("ALTER TABLE t7 ADD w int DEFAULT 7")
    mirror.await_copy(source, target, "t7")

    job = cluster.ask("/jobs", timeout=60)["jobs"][0]["id"]
    mirror.run("cancel", job, *address)
    source.run("ALTER TABLE t8 DROP v; DELETE FROM t9 WHERE id = 1")
    mirror.run("rerun", job, *address)
    mirror.await_copy(source, target, "t8", "t9")


@nightly
def test_upgrade_cost_is_linear_in_the_number_of_tables(create, mirror, cluster, parameters):
    address = ["-m", f"127.0.0.1:{cluster.rest['jm0']}"]

    def cpu_s():
        return sum(sum(psutil.Process(process.pid).cpu_times()[:2]) for process in cluster.running.values())

    def upgrade_cost_per_table(count):
        source = create("postgres")
        target = create("postgres")
        for first in range(0, count, 100):
            source.run("".join(table(f"t{n}") for n in range(first, min(first + 100, count))))
        # On a busy machine, a debug build plans for longer than the client waits. The job starts regardless.
        command = [mirror.binary, "mirror", source.url, target.url, "-d", "--set", "execution.checkpointing.interval=30 s", *address]
        subprocess.run(command, env=ENVIRONMENT, check=False)
        until("the snapshot", lambda: time.sleep(2) or target.rows("t7"), 900)
        job = next(job["id"] for job in cluster.ask("/jobs", timeout=60)["jobs"] if job["status"] == "RUNNING")
        mirror.run("checkpoint", job, *address)

        before = cpu_s()
        source.run("ALTER TABLE t7 ADD w int DEFAULT 7")
        expected = sorted(map(str, source.rows("t7")))
        until("the upgrade", lambda: time.sleep(2) or sorted(map(str, target.rows("t7"))) == expected, 900)
        cost = cpu_s() - before
        print(f"upgrading {count} tables took {cost:.1f} CPU s")
        mirror.run("cancel", job, *address)
        return cost / count

    count = parameters(tables=1000).tables
    small_cost = upgrade_cost_per_table(count // 10)
    assert upgrade_cost_per_table(count) < 3 * small_cost


@nightly
@pytest.mark.parametrize("fault", ["disconnect", "kill"])
@pytest.mark.parametrize("origin", ["postgres", "mysql"])
def test_interrupted_snapshot_repeats_only_the_keyless_table(binary, directory, cleanup, create, origin, fault):
    source = create(origin)
    target = create("postgres")
    numbers = "generate_series(1, 20000) seq" if origin == "postgres" else "seq_1_to_20000"
    source.run(table("keyed") + f"CREATE TABLE keyless (id int, n int, v text); INSERT INTO keyless SELECT seq, seq, 'some text as padding' FROM {numbers}")
    stall = Stall()
    is_checkpointed = threading.Event()

    def read_response(stream, port):
        data = stall(stream, port)
        if b"as padding" in data:
            is_checkpointed.wait(300)
        return data

    port = cleanup.enter_context(delayed(source.server.port, 0, read_response))
    cleanup.callback(stall.is_released.set)

    options = {"connector": f"{origin}-cdc", "hostname": "127.0.0.1", "port": port, "username": source.options["username"], "password": "secret",
               "database-name": source.schema}
    if origin == "postgres":
        source.run("ALTER TABLE keyed REPLICA IDENTITY FULL; ALTER TABLE keyless REPLICA IDENTITY FULL")
        options |= {"database-name": source.name, "schema-name": "public", "slot.name": source.name}
    sink = {"connector": "jdbc", "url": f"jdbc:postgresql://127.0.0.1:{target.server.port}/{target.name}", "username": "postgres", "password": ""}
    script = KEYS.format(directory=directory) + "SET 'parallelism.default' = '1';"
    for name in "keyed", "keyless":
        target.run(f"CREATE TABLE {name} (id int PRIMARY KEY, n int, v text)")
        script += f"CREATE TABLE {name} (id INT, n INT, v STRING) {with_clause(options | {'table-name': name})};"
        script += f"CREATE TABLE {name}_copy (id INT PRIMARY KEY NOT ENFORCED, n INT, v STRING) {with_clause(sink | {'table-name': name})};"
    job = Job(binary, script + "EXECUTE STATEMENT SET BEGIN INSERT INTO keyed_copy SELECT * FROM keyed; INSERT INTO keyless_copy SELECT * FROM keyless; END", directory)
    cleanup.callback(job.kill)

    def latest_checkpoint():
        return max((int(path.name[4:]) for path in Path(job.checkpoints).glob("*/chk-*")), default=0)

    # The scan pauses before its first batch, until a checkpoint has the keyed table.
    job.start()
    wait_for(lambda: target.rows("keyed"), "the keyed table is copied", job)
    wanted = latest_checkpoint() + 3
    wait_for(lambda: latest_checkpoint() >= wanted, "a checkpoint", job)
    is_checkpointed.set()
    wait_for(lambda: stall.count() and target.rows("keyless"), "a part of the keyless table is copied", job)

    target.run("UPDATE keyed SET v = 'not read again'")
    source.run("DELETE FROM keyless WHERE id % 89 = 0; UPDATE keyless SET n = 0 WHERE id % 97 = 0; UPDATE keyless SET id = -id WHERE id % 83 = 0")
    if fault == "kill":
        job.kill()
        job.start()
    stall.is_released.set()

    expected = {tuple(row.values()) for row in source.rows("keyless")}
    wait_for(lambda: time.sleep(1) or {tuple(row.values()) for row in target.rows("keyless")} == expected, "the copy is exact", job)
    assert {row["v"] for row in target.rows("keyed")} == {"not read again"}


@nightly
def test_ddl_and_kills_during_snapshots(create, mirror):
    source, target = create("postgres"), create("postgres")
    source.run("CREATE TABLE t (id int PRIMARY KEY, c0 int); INSERT INTO t SELECT n, n FROM generate_series(1, 60000) n")
    mirror.define(source, target)
    for step in range(1, 4):
        mirror.kill()
        mirror.start()
        until("the target is altered", lambda step=step: mirror.is_alive() and target.run(f"SELECT count(c{step - 1}) FROM t", check=False), 120)
        time.sleep(step * 0.3)
        source.run(f"ALTER TABLE t RENAME c{step - 1} TO c{step}; ALTER TABLE t ADD d{step} int DEFAULT {step}; DELETE FROM t WHERE id % 50 = {step}")
    mirror.await_copy(source, target, "t")


@nightly
@pytest.mark.parametrize("place", ["local", "cluster"])
@pytest.mark.parametrize("destination", ["postgres", "iceberg"])
def test_ddl_while_tables_are_read_again(request, create, mirror, place, destination):
    source, target = create("postgres"), create(destination)
    source.run(table("t") + table("dropped"))
    mirror.define(source, target)
    if place == "local":
        mirror.start()
    else:
        mirror.run("run", "pipeline.yaml", "-d", "-m", f"127.0.0.1:{request.getfixturevalue('cluster').rest['jm0']}")
    mirror.await_copy(source, target, "t", "dropped")

    # The lock holds the new snapshots back until the second migration commits.
    source.run("""ALTER TABLE t DROP v; ALTER TABLE dropped ADD w int DEFAULT 7; COMMIT;
        BEGIN; LOCK t, dropped; SELECT pg_sleep(10); ALTER TABLE t RENAME n TO m; DROP TABLE dropped; DELETE FROM t WHERE id = 1; COMMIT""")
    mirror.await_copy(source, target, "t")
    assert len(target.rows("dropped")) == 2


# The cases that docs/reference/pipeline-files.md lists as differences: our rows, or a part of our error.
DIFFERENCES = {
    "route without database": "is not a table pattern",
    "like with percent": "% is no wildcard",
}
QUICK_CASES = ["exclusion", "all routes apply", "filter on redefined column", "transform before route"]
DUMP_AND_DROP = """
CREATE FUNCTION dump_and_drop() RETURNS TABLE (name text, key text, "row" json) LANGUAGE plpgsql AS $$ BEGIN
    FOR name, key IN SELECT conrelid::regclass, translate(substr(pg_get_constraintdef(oid), 12), '() ', '') FROM pg_constraint
                     WHERE contype = 'p' AND connamespace <> 'pg_catalog'::regnamespace LOOP
        RETURN QUERY EXECUTE format('SELECT $1, $2, row_to_json(t) FROM %s t', name) USING name, key;
        EXECUTE 'DROP TABLE ' || name;
    END LOOP;
END $$"""


@pytest.mark.parametrize("names", [pytest.param(QUICK_CASES, id="some"), pytest.param(list(flink_cdc_cases.CASES), id="all", marks=nightly)])
def test_patterns_routes_and_transforms_match_flink_cdc(create, mirror, mysql, names):
    target = create("postgres")
    target.run(DUMP_AND_DROP)
    recorded = json.loads(FLINK_CDC_RESULTS.read_text())

    def copied_rows(file):
        mirror.run("mirror", file)
        for row in target.run("SELECT * FROM dump_and_drop()"):
            values = {name: value for name, value in json.loads(row["row"], parse_float=str).items() if value is not None}
            yield flink_cdc_cases.format_row(row["name"], row["key"], values)

    for name in names:
        file = mirror.directory / f"{name}.yaml"
        file.write_text(flink_cdc_cases.pipeline_file(flink_cdc_cases.CASES[name], mysql.port, target.options))
        difference = DIFFERENCES.get(name)
        if isinstance(difference, str):
            assert difference in mirror.run("mirror", file, code=2)
        else:
            expect(name, lambda file=file: sorted(copied_rows(file)), [f"app.item (id): {row}" for row in difference] if difference else recorded[name])


@pytest.mark.manual
@pytest.mark.needs("flink-cdc-composer")
def test_recorded_results_are_those_of_flink_cdc(directory, cleanup):
    server = BinlogServer("mariadb", f"{directory}/mariadb")
    # Flink CDC checks for a version of MySQL.
    server.command.append("--version=5.7.10")
    cleanup.callback(server.stop)
    server.start()
    server.create_users()
    server.ask(flink_cdc_cases.SCHEMA)

    home = FOREIGN / "flink-cdc-composer"
    results = flink_cdc_cases.run_flink_cdc(f"{home}/cdc/*:{home}/lib/*", server.port, Path(directory))
    if os.environ.get("UPDATE_EXPECT"):
        FLINK_CDC_RESULTS.write_text(json.dumps(results, indent=1) + "\n")
    assert results == json.loads(FLINK_CDC_RESULTS.read_text())
