"""One `postgres-cdc` reader serves many tables: parallel snapshots, and tables that are added, suspended or read again."""

import os
import random
import subprocess
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.repairs import Standalone
from harness.jobs.job import KEYS, Job
from harness.jobs.runner import with_clause
from harness.peers.postgres_drivers import connect
from harness.proxies.delay_proxy import Stall, delayed

COLUMNS = "id INT, v STRING, PRIMARY KEY (id) NOT ENFORCED"
FROM_NOW = "SET 'execution.state-recovery.from-now' = 'true';"
SUSPEND = {"scan.divergence.mode": "suspend"}
CREDENTIALS = {"username": "postgres", "password": ""}
SESSIONS = "pg_stat_activity WHERE starts_with(application_name, 'streamkeeper')"


class Shop:
    """A database, and a job that writes to its schema `copy`."""

    def __init__(self, binary, server, connection, directory):
        self.binary = binary
        self.server = server
        self.execute = connection.execute
        self.directory = directory
        self.job = Job(binary, "", directory)

    def rows(self, query):
        return self.execute(query).fetchall()

    def create(self, *names):
        for name in names:
            self.execute(f"""CREATE TABLE {name} (id int PRIMARY KEY, v varchar(20)); ALTER TABLE {name} REPLICA IDENTITY FULL;
                INSERT INTO {name} VALUES (1, 'first'), (2, 'second'); CREATE TABLE copy.{name} (id int PRIMARY KEY, v text)""")

    def source(self, name, options, columns=COLUMNS):
        defaults = {"connector": "postgres-cdc", "hostname": "127.0.0.1", "port": self.server.port, "database-name": "postgres",
                    "schema-name": "public", "table-name": name, "slot.name": "shop", "scan.catalog-check.interval": "500 ms"}
        return f"CREATE TABLE {name} ({columns}) {with_clause(defaults | CREDENTIALS | options)};"

    def sink(self, name, columns=COLUMNS):
        options = {"connector": "jdbc", "url": self.server.url, "table-name": f"copy.{name}", "sink.buffer-flush.interval": "50 ms"}
        return f"CREATE TABLE {name}_copy ({columns}) {with_clause(options | CREDENTIALS)};"

    def run(self, script, parallelism=1):
        """Kills the job, and resumes it with this script."""
        self.job.kill()
        keys = f"SET 'parallelism.default' = '{parallelism}'; SET 'execution.state-recovery.ignore-unclaimed-state' = 'true';"
        self.job = Job(self.binary, KEYS.format(directory=self.directory) + keys + script, self.directory)
        self.job.start()

    def copy(self, options_by_table, keys=""):
        tables = "\n".join(self.source(name, options) + self.sink(name) for name, options in options_by_table.items())
        inserts = "\n".join(f"INSERT INTO {name}_copy SELECT * FROM {name};" for name in options_by_table)
        self.run(f"{keys} {tables} EXECUTE STATEMENT SET BEGIN {inserts} END;")

    def log(self):
        return Path(self.job.log).read_text()

    def wait(self, what, condition):
        until(what, lambda: self.job.check() or condition(), 300)

    def await_rows(self, query, expected_query):
        self.wait(f"{query} to equal {expected_query}", lambda: sorted(self.rows(query)) == sorted(self.rows(expected_query)))

    def await_copies(self, *names):
        for name in names:
            self.await_rows(f"TABLE copy.{name}", f"SELECT id, v FROM {name}")

    def await_checkpoint(self):
        def latest():
            return max((int(path.name[4:]) for path in Path(self.job.checkpoints).glob("*/chk-*")), default=0)

        wanted = latest() + 3
        self.wait("a checkpoint", lambda: latest() >= wanted)


@pytest.fixture
def shop(binary, postgres, directory):
    with connect(f"postgresql://postgres@127.0.0.1:{postgres.port}/postgres", prepare_threshold=None) as connection:
        connection.execute("SET synchronous_commit = off; CREATE SCHEMA copy")
        shop = Shop(binary, postgres, connection, directory)
        yield shop

        shop.job.kill()
        until("the job is disconnected", lambda: not shop.rows(f"SELECT pg_terminate_backend(pid) FROM {SESSIONS}"))
        shop.execute("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots; DROP PUBLICATION IF EXISTS dbz_publication")
        # One transaction cannot lock a thousand tables with their indexes.
        for (table,) in shop.rows("SELECT relid::regclass::text FROM pg_stat_user_tables"):
            shop.execute(f"DROP TABLE {table}")
        shop.execute("DROP SCHEMA copy")


def sum_events(shop, cleanup, key):
    """Starts a job that sums a large table through a proxy. Returns the proxy's `Stall`, and the script."""
    shop.execute(f"""CREATE TABLE events (id int, odd bool, code char(8), n int, padding text {key}); ALTER TABLE events REPLICA IDENTITY FULL;
        INSERT INTO events SELECT id, id % 2 = 1, id, id, repeat('x', 22) FROM generate_series(1, 54000) id;
        CREATE TABLE copy.events (padding text PRIMARY KEY, number bigint, total bigint)""")
    stall = Stall()
    port = cleanup.enter_context(delayed(shop.server.port, 0, stall))
    cleanup.callback(stall.is_released.set)

    script = shop.source("events", {"port": port, "connect.max-retries": 1}, "n BIGINT, padding STRING")
    script += shop.sink("events", "padding STRING PRIMARY KEY NOT ENFORCED, number BIGINT, total BIGINT")
    script += "INSERT INTO events_copy SELECT padding, COUNT(*), SUM(n) FROM events GROUP BY padding;"
    shop.run(script, parallelism=3)
    return stall, script


EVENT_CHANGES = """UPDATE events SET n = n + 1 WHERE id % 97 = 0; DELETE FROM events WHERE id % 89 = 0;
    UPDATE events SET id = -id, odd = NOT odd WHERE id % 83 = 0"""
EVENT_TOTALS = "SELECT padding, COUNT(*), SUM(n) FROM events GROUP BY padding"


@pytest.mark.parametrize("key", [pytest.param("id", marks=pytest.mark.nightly), "odd, code"])
def test_parallel_snapshot_resumes_inside_each_range(shop, cleanup, key):
    stall, script = sum_events(shop, cleanup, f", PRIMARY KEY ({key})")
    shop.wait("three scans", lambda: stall.count() == 3)
    shop.await_checkpoint()
    shop.job.kill()

    stall.is_released.set()
    shop.execute(EVENT_CHANGES)
    shop.run(script, parallelism=2)
    shop.await_rows("TABLE copy.events", EVENT_TOTALS)


# A type, and an expression that gives each `id` a distinct value. The types sort neither as `id` nor as their text in UTF-8.
KEY_TYPES = [
    ("bigint", "id::bigint * 7919 % 1000003 - 500000"),
    ('text COLLATE "C"', "(ARRAY['я', 'ё', 'Ё', 'А'])[id % 4 + 1] || id"),
    ('varchar(20) COLLATE "en-x-icu"', "(ARRAY['a', 'B', '_', chr(92) || chr(39), 'Z'])[id % 5 + 1] || id"),
    ("char(9)", "id"),
    ("numeric", "(id - 30000) * 0.1"),
    ("date", "'0001-01-01'::date + (id - 30000)"),
    ("inet", "'9.255.200.0'::inet + id"),
    ("int[]", "ARRAY[id % 11, -id]"),
    ("pair", "ROW((ARRAY['low', 'high'])[id % 2 + 1], id)::pair"),
    ("hidden.citext", "(ARRAY['a', 'B'])[id % 2 + 1] || id"),
]
FULL = "ALTER TABLE t REPLICA IDENTITY FULL"
# The DDL of a key on `{0}`, and the changelog mode.
KEY_KINDS = [
    (f"ALTER TABLE t ADD PRIMARY KEY ({{0}}); {FULL}", "all"),
    (f"ALTER TABLE t ADD PRIMARY KEY ({{0}}) DEFERRABLE; {FULL}", "all"),
    (f"CREATE UNIQUE INDEX ON t ({{0}}); {FULL}", "all"),
    ("ALTER TABLE t ADD PRIMARY KEY ({0})", "upsert"),
    ("CREATE UNIQUE INDEX i ON t ({0}); ALTER TABLE t REPLICA IDENTITY USING INDEX i", "upsert"),
    ("ALTER TABLE t ADD PRIMARY KEY (id); CREATE UNIQUE INDEX i ON t ({0}); ALTER TABLE t REPLICA IDENTITY USING INDEX i", "upsert"),
]


def read_through_two_failures(shop, cleanup, seed):
    """Changes, deletes and restores rows between the attempts of a snapshot, and compares sums that notice any lost or repeated row."""
    rng = random.Random(seed)
    (key_type, key_value), (key_ddl, mode) = KEY_TYPES[seed % len(KEY_TYPES)], rng.choice(KEY_KINDS)
    key, encoding, name = rng.choice(["k", "part, k"]), rng.choice(["WIN1251", "KOI8R", "UTF8"]), f"keys{seed}"
    print(seed, key_type, key_ddl.format(key), encoding)
    shop.execute(f"CREATE DATABASE {name} TEMPLATE template0 ENCODING {encoding} LOCALE 'C'")
    source = cleanup.enter_context(connect(f"postgresql://postgres@127.0.0.1:{shop.server.port}/{name}?client_encoding=UTF8"))
    source.execute(f"""CREATE SCHEMA hidden; CREATE EXTENSION citext SCHEMA hidden;
        CREATE TYPE level AS ENUM ('low', 'high'); CREATE TYPE pair AS (level level, number int);
        CREATE TABLE t (id int, part int NOT NULL, k {key_type} NOT NULL, n int);
        INSERT INTO t SELECT id, id % 3, {key_value}, id FROM generate_series(1, 60000) id; {key_ddl.format(key)}""")
    shop.execute(f"CREATE TABLE copy.{name} (part int PRIMARY KEY, number bigint, total bigint)")
    declared = "" if mode == "all" and "PRIMARY" in key_ddl else f", PRIMARY KEY ({key}) NOT ENFORCED"
    shop.directory = Path(shop.directory, name)
    shop.directory.mkdir()

    def run(port):
        options = {"port": port, "database-name": name, "slot.name": name, "changelog-mode": mode}
        script = shop.source("t", options, f"part INT, k STRING, n BIGINT{declared}")
        script += shop.sink(name, "part INT PRIMARY KEY NOT ENFORCED, number BIGINT, total BIGINT")
        shop.run(f"{script} INSERT INTO {name}_copy SELECT part, COUNT(*), SUM(n) FROM t GROUP BY part;", parallelism=rng.randint(1, 2))

    def is_equal():
        return shop.rows(f"TABLE copy.{name} ORDER BY 1") == source.execute("SELECT part, COUNT(*), SUM(n) FROM t GROUP BY 1 ORDER BY 1").fetchall()

    for attempt in 1, 2:
        stall = Stall()
        cleanup.callback(stall.is_released.set)
        run(cleanup.enter_context(delayed(shop.server.port, 0, stall)))
        shop.wait("a stalled scan", lambda stall=stall: stall.count() or is_equal())
        shop.await_checkpoint()
        shop.job.kill()
        stall.is_released.set()

        some = [f"id % 600 = {rng.randrange(4)}" for _ in range(3)]
        source.execute(f"UPDATE t SET n = n + {attempt} WHERE {some[0]}")
        source.execute(f"DELETE FROM t WHERE {some[1]} OR id % 600 = {4 + attempt}")
        source.execute(f"""INSERT INTO t SELECT id, id % 3, {key_value}, -id FROM generate_series(5, 60000, 1200) id
            WHERE id NOT IN (SELECT id FROM t)""")
        source.execute(f"UPDATE t SET id = id + 60000 WHERE {some[2]}; UPDATE t SET k = {key_value} WHERE id > 60000")
        if "DEFERRABLE" in key_ddl:
            source.execute("UPDATE t SET k = other.k FROM t other WHERE t.id % 600 IN (20, 23) AND t.id + other.id = t.id / 600 * 1200 + 43")

    run(shop.server.port)
    shop.wait("equal sums", is_equal)
    source.execute(f"INSERT INTO t SELECT id, 3, {key_value}, 1 FROM (VALUES (0)) AS last (id)")
    shop.wait("equal sums after the last change", is_equal)
    shop.job.kill()
    shop.directory = shop.directory.parent


def test_resumed_snapshot_is_exact_for_any_key(shop, cleanup, parameters):
    args = parameters(seeds=(1, 30))
    for seed in range(args.seed, args.seed + args.seeds):
        read_through_two_failures(shop, cleanup, seed)


@pytest.mark.nightly
def test_new_collation_of_a_key_stops_its_partial_snapshot(shop, cleanup):
    stall, script = sum_events(shop, cleanup, ", PRIMARY KEY (code)")
    shop.wait("three scans", lambda: stall.count() == 3)
    shop.await_checkpoint()
    shop.job.kill()

    stall.is_released.set()
    shop.execute('ALTER TABLE events ALTER code TYPE char(8) COLLATE "en-x-icu"')
    shop.run(script)
    assert shop.job.process.wait(60)
    assert "was changed during its snapshot" in shop.log()


def test_text_key_is_read_once_and_without_sorting(shop):
    shop.execute("""CREATE TABLE t (id text COLLATE "en-x-icu" PRIMARY KEY, v text);
        INSERT INTO t SELECT md5(n::text), repeat('x', 1000) FROM generate_series(1, 8000) n; CREATE TABLE copy.t (id int PRIMARY KEY, n bigint)""")
    script = shop.source("t", {"scan.startup.mode": "snapshot"}, "v STRING") + shop.sink("t", "id INT PRIMARY KEY NOT ENFORCED, n BIGINT")
    shop.run(script + "INSERT INTO t_copy SELECT 1, COUNT(v) FROM t;", parallelism=4)
    assert shop.job.process.wait(60) == 0, shop.log()
    assert shop.rows("TABLE copy.t") == [(1, 8000)]

    # The sample that splits the table reads a quarter of it.
    reads = "SELECT idx_tup_fetch + seq_tup_read FROM pg_stat_user_tables WHERE relid = 't'::regclass AND idx_tup_fetch >= 8000"
    until("the server counts an index scan of all rows", lambda: shop.rows(reads))
    assert shop.rows(reads)[0][0] < 12000


@pytest.mark.nightly
def test_interrupted_snapshot_of_a_keyless_table_starts_again(shop, cleanup):
    stall, _ = sum_events(shop, cleanup, "")
    shop.wait("a scan", stall.count)
    shop.execute(EVENT_CHANGES)
    stall.is_released.set()
    shop.await_rows("TABLE copy.events", EVENT_TOTALS)


def test_table_that_is_rewritten_during_the_snapshot_is_copied(shop):
    """A rewritten table appears empty to an earlier transaction snapshot."""
    shop.create("a", "b")
    shop.execute("CREATE PUBLICATION dbz_publication FOR TABLE a, b")
    shop.execute("SELECT pg_create_logical_replication_slot('shop', 'pgoutput')")
    shop.execute("BEGIN; ALTER TABLE b ADD other float DEFAULT random()")
    shop.copy({"a": {}, "b": {}})
    shop.wait("a blocked scan", lambda: shop.rows("SELECT FROM pg_locks WHERE relation = 'b'::regclass AND NOT granted"))
    shop.execute("COMMIT")
    shop.await_copies("a", "b")


def test_tables_are_added_and_removed_without_reading_the_others(shop):
    shop.create("kept", "removed", "added")
    shop.copy({"removed": {}, "kept": {}})
    shop.await_copies("kept", "removed")
    shop.await_checkpoint()
    shop.job.kill()

    shop.execute("UPDATE copy.kept SET v = 'not read again' WHERE id = 1")
    shop.execute("".join(f"UPDATE {name} SET v = 'changed' WHERE id = 2;" for name in ["kept", "removed", "added"]))
    shop.copy({"added": {}, "kept": {}})
    shop.await_copies("added")
    shop.execute("DELETE FROM added WHERE id = 1; INSERT INTO kept VALUES (3, 'third')")
    shop.await_copies("added")
    shop.await_rows("TABLE copy.kept", "VALUES (1, 'not read again'), (2, 'changed'), (3, 'third')")
    assert shop.rows("SELECT slot_name FROM pg_replication_slots") == [("shop",)]


def test_added_sink_of_a_table_that_was_already_read_is_refused(shop):
    shop.create("kept", "other")
    shop.copy({"kept": {}})
    shop.await_copies("kept")
    shop.await_checkpoint()

    inserts = "INSERT INTO kept_copy SELECT * FROM kept; INSERT INTO other_copy SELECT * FROM kept;"
    shop.run(f"{shop.source('kept', {})} {shop.sink('kept')} {shop.sink('other')} EXECUTE STATEMENT SET BEGIN {inserts} END;")
    assert shop.job.process.wait(300) != 0
    assert "--from-now" in shop.log()
    assert shop.rows("TABLE copy.other") == []


def test_added_table_loses_no_delete_in_a_crash_before_its_first_checkpoint(shop):
    # Without an undo log, as for a changelog in Kafka, only the source can remove the row.
    keys = "SET 'table.exec.sink.upsert-write-ahead' = 'NONE';"
    shop.create("kept", "added")
    shop.copy({"kept": {}}, keys)
    shop.await_copies("kept")
    shop.await_checkpoint()

    tables = {"kept": {}, "added": {}}
    shop.copy(tables, keys + "SET 'execution.checkpointing.interval' = '1 h';")
    shop.await_copies("added")
    shop.job.kill()
    shop.execute("DELETE FROM added WHERE id = 1")
    shop.copy(tables, keys + FROM_NOW)
    shop.await_copies("added")


def test_ddl_suspends_only_its_table_until_that_is_read_again(shop):
    statements = {
        "truncated": "TRUNCATE truncated",
        "widened": "ALTER TABLE widened ALTER v TYPE varchar(40)",
        "replaced": "ALTER TABLE replaced DROP v, ADD v text DEFAULT 'new'",
        "recreated": "DROP TABLE recreated; CREATE TABLE recreated (LIKE kept INCLUDING ALL); ALTER TABLE recreated REPLICA IDENTITY FULL",
    }
    tables = dict.fromkeys(["kept", *statements], SUSPEND)
    shop.create(*tables)
    shop.copy(tables)
    shop.await_copies(*tables)

    shop.execute(";".join([*statements.values(), *(f"INSERT INTO {name} VALUES (3, 'third')" for name in tables)]))
    shop.await_copies("kept")
    shop.await_checkpoint()
    for name in statements:
        assert f"{name}` is suspended" in shop.log()
        assert not shop.rows(f"SELECT FROM copy.{name} WHERE id = 3")

    shop.copy(tables | dict.fromkeys(statements, SUSPEND | {"scan.snapshot.id": "1"}))
    shop.await_copies(*tables)
    shop.execute("".join(f"UPDATE {name} SET v = 'last';" for name in tables))
    shop.await_copies(*tables)


def test_snapshot_without_old_rows_ends_with_whole_transactions(shop):
    shop.execute("""CREATE TABLE a (id int PRIMARY KEY, n int); CREATE TABLE b (LIKE a INCLUDING ALL); INSERT INTO a VALUES (1, 0);
        CREATE PUBLICATION dbz_publication FOR TABLE a, b""")
    shop.execute("SELECT pg_create_logical_replication_slot('shop', 'pgoutput')")
    # The insert can be undone, but not the update.
    shop.execute("UPDATE a SET n = -5; INSERT INTO b VALUES (1, 5)")

    tables = "".join(shop.source(name, {"changelog-mode": "upsert"}, "id INT PRIMARY KEY NOT ENFORCED, n INT") for name in "ab")
    shop.execute("CREATE TABLE copy.total (id int PRIMARY KEY, n int CHECK (n = 0))")
    tables += shop.sink("total", "id INT PRIMARY KEY NOT ENFORCED, n INT")
    shop.run(tables + "INSERT INTO total_copy SELECT id, SUM(n) FROM (TABLE a UNION ALL TABLE b) GROUP BY id;")
    shop.await_rows("TABLE copy.total", "VALUES (1, 0)")
    assert "violates" not in shop.log()


def test_latest_offset_skips_nothing_in_a_restart_before_the_first_checkpoint(shop):
    shop.create("t")
    shop.execute("CREATE PUBLICATION dbz_publication FOR TABLE t")
    shop.execute("SELECT pg_create_logical_replication_slot('shop', 'pgoutput')")
    shop.execute("INSERT INTO t VALUES (3, 'before the job')")
    keys = "SET 'execution.checkpointing.interval' = '1 h'; SET 'restart-strategy.fixed-delay.delay' = '1 s';"
    shop.copy({"t": {"scan.startup.mode": "latest-offset", "connect.max-retries": 0}}, keys)

    shop.wait("a stream", lambda: shop.rows("SELECT pg_terminate_backend(active_pid, 60000) FROM pg_replication_slots WHERE active"))
    shop.execute("INSERT INTO t VALUES (4, 'during the restart')")
    shop.await_rows("TABLE copy.t", "SELECT * FROM t WHERE id = 4")


def test_many_tables_share_a_slot_and_few_connections(shop, parameters):
    names = [f"t{number}" for number in range(parameters(tables=(20, 1000)).tables)]
    shop.create(*names)
    shop.copy({name: {} for name in names}, "SET 'execution.checkpointing.interval' = '5 s';")
    shop.await_copies(*names)
    shop.execute("".join(f"UPDATE {name} SET v = '{name}'; DELETE FROM {name} WHERE id = 1;" for name in names))
    shop.await_copies(*names)
    assert shop.rows("SELECT slot_name FROM pg_replication_slots") == [("shop",)]
    assert len(shop.rows(f"SELECT FROM {SESSIONS}")) < 20


@pytest.mark.nightly
def test_doctor_lists_unused_slots_but_not_that_of_a_running_snapshot(shop, binary, directory, cleanup):
    cluster = Standalone(binary, directory)
    cleanup.callback(cluster.kill)
    shop.create("t")
    shop.execute("CREATE PUBLICATION dbz_publication FOR TABLE t")
    shop.execute("SELECT pg_create_logical_replication_slot(name, 'pgoutput') FROM unnest(ARRAY['shop', 'abandoned']) name")
    cluster.cli("sql", "-e", shop.source("t", {}))

    shop.execute("BEGIN; LOCK t")
    shop.copy({"t": {}})
    shop.wait("a blocked scan", lambda: shop.rows("SELECT FROM pg_locks WHERE relation = 't'::regclass AND NOT granted"))
    environment = os.environ | {"STREAMKEEPER_SECRET_KEY_FILE": f"{directory}/data/secret-key"}
    report = subprocess.run([binary, "doctor", "-m", f"127.0.0.1:{cluster.port}"], env=environment, capture_output=True, text=True, check=False)
    shop.execute("COMMIT")
    assert "slot 'abandoned'" in report.stdout
    assert "slot 'shop'" not in report.stdout
