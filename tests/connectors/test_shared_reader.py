"""A job reads its CDC tables of one database through one reader, and its sinks see no part of a transaction."""

import itertools
import json
import random
import re
import subprocess
import time
from collections import Counter
from pathlib import Path

import pytest

from harness.checks import until
from harness.jobs.job import KEYS, Job
from harness.jobs.runner import with_clause
from processes import Cluster

pytestmark = pytest.mark.needs("postgres")

SCHEMAS = (f"shared{n}" for n in itertools.count())
LOGIN = {"username": "postgres", "password": "secret"}
BALANCES = "SELECT d.id, d.v + c.v FROM debits d LEFT JOIN credits c ON d.id = c.id"
ENTRIES = "SELECT -id, v FROM debits UNION ALL SELECT id, v FROM credits"
ALIGNED = {"scan.watermark.alignment.group": "all", "scan.watermark.alignment.max-drift": "1 s", "scan.watermark.alignment.update-interval": "50 ms"}


class Database:
    """A schema, and one job that resumes from its checkpoint. The job is given as the query of each sink."""

    def __init__(self, binary, postgres, directory):
        self.binary = binary
        self.postgres = postgres
        self.directory = directory
        self.schema = next(SCHEMAS)
        self.connection = pytest.importorskip("psycopg").connect(host="127.0.0.1", port=postgres.port, user="postgres", password="secret", autocommit=True)
        self.execute = self.connection.execute
        self.execute(f"CREATE SCHEMA {self.schema}; SET search_path = {self.schema}")
        self.tables = ""
        self.job = Job(binary, "", directory)

    def create(self, name, columns, options, clauses=""):
        self.execute(f"CREATE TABLE {name} (id int PRIMARY KEY, {columns}); ALTER TABLE {name} REPLICA IDENTITY FULL")
        self.tables += f"CREATE TABLE {name} (id INT PRIMARY KEY NOT ENFORCED, {columns}{clauses}) {with_clause(LOGIN | options)};\n"

    def source(self, name, rows, columns="v INT", clauses="", options=None):
        server = {"connector": "postgres-cdc", "hostname": "127.0.0.1", "port": self.postgres.port, "database-name": "postgres"}
        names = {"schema-name": self.schema, "table-name": name, "slot.name": name, "debezium.publication.name": self.schema}
        self.create(name, columns, server | names | (options or {}), clauses)
        self.execute(f"INSERT INTO {name} {rows}")

    def sink(self, name):
        self.create(name, "v INT", {"connector": "jdbc", "url": self.postgres.url, "table-name": f"{self.schema}.{name}"})

    def slow_lookup_table(self):
        self.sink("slow")
        self.execute("""ALTER TABLE slow RENAME TO ids; INSERT INTO ids SELECT generate_series(1, 30000, 2); ANALYZE ids;
            CREATE FUNCTION nap() RETURNS int STABLE LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.001); RETURN NULL; END';
            CREATE VIEW slow AS SELECT id, nap() AS v FROM ids""")

    def audit(self, *sinks):
        """Copies each row that is off balance to the table `torn`."""
        self.execute("CREATE TABLE torn (id int, v int)")
        self.execute(f"CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO {self.schema}.torn SELECT NEW.*; RETURN NEW; END'")
        for sink in sinks:
            self.execute(f"CREATE TRIGGER audit BEFORE INSERT OR UPDATE ON {sink} FOR EACH ROW WHEN (NEW.v IS DISTINCT FROM 0) EXECUTE FUNCTION audit()")

    def printed(self):
        """The distinct rows that a `print` sink or a SELECT has added."""
        return set(re.findall(r"\+[IU][\[,](-?\w+), ?(-?\w+)]?\n", Path(self.job.log).read_text()))

    def has_state(self, name):
        """Whether a checkpoint's manifest lists this state."""
        return subprocess.run(["grep", "-rqs", name, self.job.checkpoints], check=False).returncode == 0

    def script(self, queries, parallelism):
        inserts = "".join(f"INSERT INTO {sink} {query};" for sink, query in queries.items())
        return f"SET 'parallelism.default' = '{parallelism}'; {self.tables} EXECUTE STATEMENT SET BEGIN {inserts} END"

    def start(self, queries, parallelism=2):
        self.job.kill()
        self.job = Job(self.binary, KEYS.format(directory=self.directory) + self.script(queries, parallelism), self.directory)
        self.job.start()

    def rows(self, query):
        return set(self.execute(query))

    def wait(self, what, condition):
        until(what, lambda: self.job.check() or condition(), 120)

    def converge(self, queries):
        for sink, query in queries.items():
            self.wait(f"{sink} equals {query}", lambda sink=sink, query=query: self.rows(f"TABLE {sink}") == self.rows(query))

    def book(self, first, count):
        """Commits one transaction that adds `count` debits, and then their credits."""
        sides = ("debits", -1), ("credits", 1)
        self.execute(";".join(f"INSERT INTO {table} SELECT generate_series({first}, {first + count - 1}), {sign}" for table, sign in sides))

    def checkpoint(self):
        pointers = set()
        self.wait("two checkpoints", lambda: pointers.update(path.read_text() for path in Path(self.job.checkpoints).glob("*/_latest")) or len(pointers) > 2)

    def threads(self):
        return Counter(subprocess.check_output(["ps", "-L", "-o", "comm=", str(self.job.process.pid)], text=True).splitlines())

    def slots(self):
        return self.postgres.ask("SELECT slot_name FROM pg_replication_slots")


@pytest.fixture
def db(binary, postgres, directory):
    database = Database(binary, postgres, directory)
    yield database
    database.job.kill()
    until("the slots are released", lambda: not database.rows("SELECT 1 FROM pg_replication_slots WHERE active"))
    database.execute("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")
    database.connection.close()


@pytest.mark.parametrize("is_local", [True, pytest.param(False, marks=pytest.mark.nightly)], ids=["local", "two-task-managers"])
def test_sinks_get_no_row_of_a_torn_transaction(db, parameters, request, is_local):
    settings = parameters(rounds=(2, 20))
    chance = random.Random(settings.seed)
    db.source("debits", "SELECT generate_series(0, 9), 0")
    db.source("credits", "SELECT generate_series(0, 9), 0")
    queries = {
        "joined": BALANCES,
        "totals": "SELECT MOD(id, 3), SUM(v) FROM (SELECT * FROM debits UNION ALL SELECT * FROM credits) AS entries GROUP BY MOD(id, 3)",
    }
    for sink in queries:
        db.sink(sink)
    db.audit(*queries)
    if is_local:
        db.start(queries)
        db.converge(queries)
        db.checkpoint()
    else:
        cluster = Cluster(db.binary, f"keeper:{db.binary}", f"{db.directory}/cluster", job_managers=1, task_managers=2, slots=1,
                          keys=["execution.checkpointing.interval=700 ms"])
        request.addfinalizer(cluster.stop_all)
        cluster.start_all()
        cluster.leading()
        cluster.submit(db.script(queries, 2))
        db.converge(queries)

    def book(statement):
        sides = chance.sample([("debits", -1), ("credits", 1)], 2)
        db.execute(";".join(statement.format(table=table, sign=sign) for table, sign in sides))

    for first in range(10_000, 10_000 * (settings.rounds + 1), 10_000):
        for _ in range(20):
            book(f"UPDATE {{table}} SET v = v + {{sign}} WHERE id = {chance.randrange(10)}")
            time.sleep(chance.uniform(0, 0.02))
        # More than a batch, so that a barrier could fall inside the transaction.
        book(f"INSERT INTO {{table}} SELECT generate_series({first}, {first + 8500}), {{sign}}")
        db.converge(queries)
        book(f"DELETE FROM {{table}} WHERE id > {first + 8400}")
        time.sleep(chance.uniform(0, 0.4))
        if is_local:
            db.start(queries, chance.randint(1, 3))

    db.converge(queries)
    assert not db.rows("TABLE torn")
    assert len(db.slots()) == 1


def test_many_copies_share_tasks_and_are_added_removed_and_reread_alone(db, parameters):
    count = parameters(tables=(40, 1000)).tables
    db.tables += f"""SET 'execution.state-recovery.ignore-unclaimed-state' = 'true'; SET 'table.exec.deferred-errors.timeout' = '0';
        CREATE TABLE letters (source_table STRING) {with_clause({"connector": "filesystem", "path": f"{db.directory}/letters", "format": "json"})};
        SET 'table.exec.dead-letter-table' = 'letters';"""
    for n in range(count):
        db.source(f"t{n}", f"VALUES (1, {n}), (2, {n})", options={"changelog-mode": "upsert" if n % 2 else "all"})
        db.sink(f"c{n}")
    queries = {f"c{n}": f"SELECT id, v + {n} FROM t{n}" for n in range(count)}

    few = dict(list(queries.items())[:4])
    db.start(few)
    db.converge(few)
    db.checkpoint()
    db.execute("UPDATE c1 SET v = -1 WHERE id = 1; UPDATE c3 SET v = -1; INSERT INTO c3 VALUES (9, 9)")

    del queries["c0"]
    queries["c3"] += " /*+ OPTIONS('scan.snapshot.id' = 'second') */"
    expected = queries | {"c1": queries["c1"] + " WHERE id > 1 UNION SELECT 1, -1"}
    db.start(queries)
    db.converge(expected)

    db.execute("ALTER TABLE c8 ADD CHECK (id <> 4); INSERT INTO t8 VALUES (4, 0)")
    expected["c8"] += " WHERE id <> 4"
    db.checkpoint()
    db.execute("INSERT INTO c3 VALUES (9, 9)")
    expected["c3"] += " UNION SELECT 9, 9"
    db.execute(";".join(f"UPDATE t{n} SET id = 3 WHERE id = 2" for n in range(count)))
    db.start(queries, parallelism=3)
    db.converge(expected)

    db.checkpoint()
    letters = [json.loads(line) for file in Path(db.directory).glob("letters/[!._]*") for line in file.read_text().splitlines()]
    assert letters == [{"source_table": "t8"}]
    assert db.slots() == ["t0"]
    assert db.threads().total() < 30 + count // 20


def test_sink_keeps_its_rows_while_its_reread_cannot_complete(db):
    for name in "ab":
        db.source(name, "VALUES (1, 1), (2, 2)", options={"scan.divergence.mode": "suspend"})
        db.sink(f"{name}_copy")
    queries = {"a_copy": "SELECT * FROM a", "b_copy": "SELECT * FROM b"}
    db.start(queries)
    db.converge(queries)
    db.checkpoint()

    db.job.kill()
    db.execute("DELETE FROM b WHERE id = 2; ALTER TABLE b RENAME TO hidden")
    db.tables += "SET 'execution.state-recovery.ignore-unclaimed-state' = 'true';"
    queries["b_copy"] += " /*+ OPTIONS('scan.snapshot.id' = 'second') */"
    db.start(queries)
    db.wait("the reread fails", lambda: "cannot complete the snapshot" in Path(db.job.log).read_text())
    assert db.rows("TABLE b_copy") == {(1, 1), (2, 2)}

    db.execute("ALTER TABLE hidden RENAME TO b")
    db.converge(queries)


@pytest.mark.nightly
@pytest.mark.parametrize("connector", ["jdbc", "print"])
def test_snapshot_and_large_transaction_stay_whole_across_spills_and_rescales(db, connector):
    db.tables += "SET 'taskmanager.memory.managed.size' = '16 mb';"
    db.source("debits", "SELECT generate_series(1, 60000), -1")
    db.source("credits", "SELECT generate_series(1, 60000), 1")
    db.sink("jdbc")
    db.audit("jdbc")
    db.tables += "CREATE TABLE print (id INT, v INT) WITH ('connector' = 'print');"
    queries = {connector: "SELECT COALESCE(d.id, c.id), d.v + c.v FROM debits d FULL JOIN credits c ON d.id = c.id"}

    def has_rows(count):
        return db.rows("SELECT count(*) FROM jdbc") == {(count,)} or len(db.printed()) == count

    db.start(queries, 2)
    db.wait("held changes", lambda: db.has_state("held-changes") or has_rows(60_000))
    db.start(queries, 3)
    db.wait("the snapshot", lambda: has_rows(60_000))

    db.execute("INSERT INTO debits SELECT -id, v FROM debits; INSERT INTO credits SELECT -id, v FROM credits")
    db.wait("the transaction", lambda: has_rows(120_000))
    assert not db.rows("TABLE torn")
    assert {value for _, value in db.printed()} <= {"0"}


@pytest.mark.parametrize(("entries", "sink"), [
    pytest.param("SELECT v FROM a UNION ALL SELECT v FROM b UNION ALL SELECT 0 FROM ticks", "INSERT INTO print", id="three-sources"),
    pytest.param("SELECT v FROM a UNION ALL VALUES (0)", "INSERT INTO print", id="values", marks=pytest.mark.nightly),
    pytest.param("SELECT v FROM a", "", id="select", marks=pytest.mark.nightly),
    pytest.param("SELECT a.v FROM a LEFT JOIN slow FOR SYSTEM_TIME AS OF a.pt ON a.id = slow.id WHERE slow.v IS NULL", "INSERT INTO print",
                 id="slow-lookup", marks=pytest.mark.nightly),
])
def test_changelog_of_a_total_is_always_in_balance(db, parameters, entries, sink):
    settings = parameters(rounds=(1, 6), rows=(10, 4200))
    db.source("a", "VALUES (1, 1), (-1, -1)", clauses=", pt AS PROCTIME()")
    db.source("b", "VALUES (1, 1), (-1, -1)", options={"debezium.publication.name": f"{db.schema}_b"})
    db.slow_lookup_table()
    db.tables += """CREATE TABLE ticks (n INT) WITH ('connector' = 'datagen', 'rows-per-second' = '50');
        CREATE TABLE print (credits INT, balance INT) WITH ('connector' = 'print'); SET 'parallelism.default' = '2';"""
    query = f"SELECT SUM(GREATEST(v, 0)), SUM(v) FROM ({entries}) AS entries"
    db.job = Job(db.binary, f"{KEYS.format(directory=db.directory)} {db.tables} {sink} {query}", db.directory)
    db.job.command += ["--format", "changelog"]
    db.job.start()
    db.wait("the snapshot", db.printed)

    tables = "ab" if "FROM b" in entries else "a"
    for first, table in itertools.product(range(2, settings.rounds * settings.rows, settings.rows), tables):
        db.execute(";".join(f"INSERT INTO {table} SELECT {sign} * generate_series({first}, {first + settings.rows - 1}), {sign}" for sign in (1, -1)))
        time.sleep(0.1)
    credit_count = len(tables) * (1 + settings.rounds * settings.rows)
    db.wait("the last total", lambda: (str(credit_count), "0") in db.printed())
    assert {balance for _, balance in db.printed()} == {"0"}


@pytest.mark.nightly
def test_sink_advances_while_another_source_floods_a_slow_lookup(db):
    db.source("a", "VALUES (1, 1)")
    db.slow_lookup_table()
    db.sink("counts")
    flood = {"connector": "datagen", "rows-per-second": 100_000, "fields.id.min": 1, "fields.id.max": 120_000}
    db.tables += f"""CREATE TABLE flood (id INT) {with_clause(flood)};
        CREATE VIEW merged AS SELECT id, PROCTIME() AS pt FROM (SELECT id FROM a UNION ALL SELECT id FROM flood);"""
    db.start({"counts": "SELECT 1, CAST(COUNT(*) - COUNT(slow.v) AS INT) FROM merged m LEFT JOIN slow FOR SYSTEM_TIME AS OF m.pt ON m.id = slow.id"})

    counts = set()
    db.wait("four different counts", lambda: counts.update(db.rows("TABLE counts")) or len(counts) >= 4)


@pytest.mark.nightly
def test_backlog_of_transactions_passes_a_slow_lookup_in_small_steps(db):
    db.source("a", "VALUES (0, 0)", clauses=", pt AS PROCTIME()")
    db.slow_lookup_table()
    db.tables += "CREATE TABLE print (n BIGINT, balance INT) WITH ('connector' = 'print');"
    db.start({"print": "SELECT COUNT(*) - COUNT(slow.v), SUM(a.v) FROM a LEFT JOIN slow FOR SYSTEM_TIME AS OF a.pt ON a.id = slow.id"})
    db.wait("the snapshot", db.printed)

    db.execute("""DO 'BEGIN FOR n IN 0..299 LOOP
        INSERT INTO a SELECT n * 100 + i, sign(i - 50.5) FROM generate_series(1, 100) i; COMMIT; END LOOP; END'""")
    db.wait("the last total", lambda: ("30001", "0") in db.printed())
    counts = sorted(int(count) for count, _ in db.printed())
    assert max(after - before for before, after in itertools.pairwise(counts)) <= 1100
    assert {balance for _, balance in db.printed()} == {"0"}


@pytest.mark.nightly
def test_checkpoint_overtakes_one_transaction_in_a_slow_lookup(db):
    db.source("a", "VALUES (0, 0)", clauses=", pt AS PROCTIME()")
    db.slow_lookup_table()
    db.sink("totals")
    db.audit("totals")
    queries = {"totals": "SELECT MOD(a.id / 2, 5), SUM(COALESCE(slow.v, a.v)) FROM a LEFT JOIN slow FOR SYSTEM_TIME AS OF a.pt ON a.id = slow.id GROUP BY MOD(a.id / 2, 5)"}
    db.start(queries)
    db.wait("the snapshot", lambda: db.rows("TABLE totals"))

    db.execute("INSERT INTO a SELECT n, n % 2 * 2 - 1 FROM generate_series(2, 19999) n ORDER BY 2")
    db.wait("an unaligned checkpoint", lambda: db.has_state("in-flight"))
    db.start(queries, 3)
    db.converge({"totals": "SELECT generate_series(0, 4), 0"})
    assert not db.rows("TABLE torn")


def test_watermark_alignment_pauses_the_whole_reader_between_transactions(db):
    time_column = ", t AS TO_TIMESTAMP_LTZ(id, 0), WATERMARK FOR t AS t"
    for name in "debits", "credits":
        db.source(name, "VALUES (1, 0)", clauses=time_column, options=ALIGNED)
    db.source("clock", "VALUES (1, 0)", clauses=time_column, options=ALIGNED | {"debezium.publication.name": f"{db.schema}_clock"})
    queries = {"balances": f"{BALANCES} UNION ALL SELECT -id, v FROM clock"}
    db.sink("balances")
    db.audit("balances")
    db.start(queries)
    db.converge(queries)
    assert len(db.slots()) == 2

    # More than a batch, so that the reader is ahead within the transaction.
    db.book(10, 8300)
    db.converge(queries)
    db.checkpoint()

    db.book(9000, 1)
    db.execute("INSERT INTO clock VALUES (2, 0)")
    db.wait("the other reader's row", lambda: db.rows("SELECT 1 FROM balances WHERE id = -2"))
    db.checkpoint()
    assert not db.rows("SELECT 1 FROM balances WHERE id = 9000")

    db.execute("INSERT INTO clock VALUES (9000, 0)")
    db.converge(queries)
    assert not db.rows("TABLE torn")


@pytest.mark.nightly
def test_each_iceberg_snapshot_has_whole_transactions(db):
    from harness.peers.iceberg_reader import read_table, summaries

    for name in "debits", "credits":
        db.source(name, "SELECT 1, 0 WHERE false", options={"scan.transaction.max-checkpoint-delay": "1 h"})
    queries = {"lake.db.balances": BALANCES, "lake.db.entries": ENTRIES}
    db.tables += f"""SET 'taskmanager.memory.managed.size' = '1 mb';
        CREATE CATALOG lake WITH ('type' = 'iceberg', 'catalog-type' = 'hadoop', 'warehouse' = '{db.directory}/lake'); CREATE DATABASE IF NOT EXISTS lake.db;"""
    db.tables += "".join(f"CREATE TABLE IF NOT EXISTS {sink} (id INT PRIMARY KEY NOT ENFORCED, v INT);" for sink in queries)
    db.start(queries)
    db.checkpoint()

    db.book(1, 40_000)
    db.start(queries, 3)
    db.book(40_001, 40_000)
    for table, query, transaction_rows in ("balances", BALANCES, 40_000), ("entries", ENTRIES, 80_000):
        path = Path(db.directory, "lake/db", table)

        def row_counts(path=path):
            return {int(summary["total-records"]) for summary in summaries(path)}

        db.wait(table, lambda rows=2 * transaction_rows: max(row_counts(), default=0) >= rows)
        assert row_counts() <= {0, transaction_rows, 2 * transaction_rows}
        assert {(row["id"], row["v"]) for row in read_table(path)} == db.rows(query)


@pytest.mark.nightly
@pytest.mark.needs("kafka")
def test_kafka_topics_get_no_row_of_a_torn_transaction(db, cleanup):
    from harness.servers.kafka import Broker

    topics = {
        "upserts": {"connector": "upsert-kafka", "key.format": "json", "value.format": "json"},
        "events": {"connector": "kafka", "key.format": "json", "key.fields": "id", "value.format": "debezium-json",
                   "sink.delivery-guarantee": "exactly-once", "sink.transactional-id-prefix": "events"},
    }
    broker = Broker(db.directory)
    cleanup.callback(broker.stop)
    broker.start()
    broker.wait()
    broker.create(*topics, partitions=2)
    for topic, options in topics.items():
        clause = with_clause(options | {"topic": topic, "properties.bootstrap.servers": broker.address})
        db.tables += f"CREATE TABLE {topic} (id INT PRIMARY KEY NOT ENFORCED, v INT) {clause};"
    for name in "debits", "credits":
        db.source(name, "VALUES (1, 0)")

    def contents(topic):
        rows = {}
        for message in broker.read(topic):
            value = json.loads(message.value() or "{}")
            rows[message.key()] = row = value.get("after", value)
            assert not row or row["v"] == 0
        return {(row["id"], row["v"]) for row in rows.values() if row}

    for parallelism in 2, 3:
        db.start(dict.fromkeys(topics, BALANCES), parallelism)
        db.checkpoint()
        db.book(10_000 * parallelism, 8500)
        db.wait("both topics", lambda: all(contents(topic) == db.rows(BALANCES) for topic in topics))
        db.execute("DELETE FROM credits WHERE id % 2 = 0; DELETE FROM debits WHERE id % 2 = 0; UPDATE debits SET v = 2 * v; UPDATE credits SET v = 2 * v")


@pytest.mark.nightly
@pytest.mark.parametrize("is_append_only", ["false", "true"])
def test_copy_waits_with_the_aggregate_that_it_refers_to(db, is_append_only):
    db.source("items", "SELECT n, n % 10 FROM generate_series(1, 30000) n", options={"scan.read-changelog-as-append-only.enabled": is_append_only})
    queries = {"children": "SELECT * FROM items", "parents": "SELECT v, MAX(id) FROM items GROUP BY v"}
    for sink in queries:
        db.sink(sink)
    db.execute("ALTER TABLE children ADD FOREIGN KEY (v) REFERENCES parents")

    plan = subprocess.check_output([db.binary, "sql", "-e", db.script(queries, 2).replace("EXECUTE", "EXPLAIN")], text=True)
    assert plan.count("TransactionBuffer") == 2
    db.start(queries)
    db.converge(queries)


def test_shards_of_a_union_share_tasks(db):
    shards = range(70)
    for n in shards:
        db.source(f"t{n}", f"VALUES ({n}, 1), ({n + 100}, 2)", options={"changelog-mode": "upsert" if n % 2 else "all"})
    db.sink("merged")
    queries = {"merged": " UNION ALL ".join(f"SELECT id, v + {n} AS v FROM t{n} WHERE v < 3" if n % 3 else f"SELECT * FROM t{n}" for n in shards)}

    for parallelism in 1, 2:
        db.start(queries, parallelism)
        db.converge(queries)
        db.checkpoint()
        db.execute(";".join(f"UPDATE t{n} SET v = v + 1" for n in shards))
    db.converge(queries)
    assert db.threads().total() < 30


def test_each_table_has_a_watermark_that_waits_for_the_snapshot(db):
    def windows(table):
        return f"""SELECT CAST(DAYOFMONTH(window_start) AS INT), CAST(COUNT(*) AS INT)
            FROM TABLE(TUMBLE(TABLE {table}, DESCRIPTOR(t), INTERVAL '1' DAY)) GROUP BY window_start, window_end"""

    for name, last_day, options in ("busy", 5, {}), ("quiet", 2, {"scan.watermark.idle-timeout": "300 ms"}):
        newest_first = f"SELECT -n, DATE '2024-03-01' + n / 10 FROM generate_series({last_day * 10 - 1}, 0, -1) n"
        db.source(name, newest_first, "t TIMESTAMP(3)", ", WATERMARK FOR t AS t", options)
    db.tables += "CREATE VIEW merged AS SELECT * FROM busy UNION ALL SELECT * FROM quiet;"
    queries = {f"{table}_days": windows(table) for table in ("busy", "quiet", "merged")}
    for sink in queries:
        db.sink(sink)

    db.start(queries)
    db.converge({"busy_days": "SELECT generate_series(1, 4), 10", "quiet_days": "VALUES (1, 10)", "merged_days": "VALUES (1, 20), (2, 20), (3, 10), (4, 10)"})
    db.checkpoint()

    db.start(queries, parallelism=1)
    db.execute("INSERT INTO quiet VALUES (1, '2024-03-01'), (2, '2024-03-02'), (3, '2024-03-03'), (4, '2024-03-02')")
    db.converge({"quiet_days": "VALUES (1, 10), (2, 11)"})
