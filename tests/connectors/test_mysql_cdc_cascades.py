"""`mysql-cdc` emits the changes of cascading foreign keys, which the binlog omits.

The server is the oracle. The job writes each table's changelog to files exactly once, and it must add up to the table.
"""

import itertools
import json
import random
import shutil
import subprocess
import time
from collections import Counter
from pathlib import Path

import pytest

from harness.checks import until
from harness.jobs.job import KEYS, Job
from harness.jobs.runner import with_clause
from harness.servers.binlog_server import APPEND, KIND, SERVERS, BinlogServer
from processes import Cluster

COLUMNS = "id STRING, a STRING, b STRING"
CASCADE = "ON DELETE CASCADE ON UPDATE CASCADE"
FAMILY = f"""CREATE TABLE parent (id int PRIMARY KEY); INSERT INTO parent VALUES (1), (2), (3), (4), (5), (6), (7);
    CREATE TABLE child (id int PRIMARY KEY, a int, b int, CONSTRAINT up FOREIGN KEY (a) REFERENCES parent (id) {CASCADE});
    INSERT INTO child SELECT id, id, id FROM parent;"""


@pytest.fixture(scope="module", params=SERVERS)
def server(request, module_directory):
    database = BinlogServer(request.param, f"{module_directory}/{request.param}")
    try:
        database.start()
        database.create_users()
        yield database
    finally:
        database.stop()


class Copy:
    """A job that copies the columns `id`, `a` and `b` of some tables of a new database."""

    def __init__(self, binary, server, directory, cleanup, ddl, tables):
        server.ask(f"DROP DATABASE shop; CREATE DATABASE shop CHARACTER SET utf8mb4; USE shop; {ddl}")
        Path(directory).mkdir(exist_ok=True)
        self.binary = binary
        self.server = server
        self.directory = directory
        self.tables = tables
        self.options = APPEND | {"scan.cascades.enabled": "true"}
        self.settings = ""
        self.job = Job(binary, "", directory)
        self.rows = Counter()
        self.read_files = set()
        cleanup.callback(self.kill)

    def kill(self):
        self.job.kill()

    def sink_options(self, table):
        return {"connector": "filesystem", "path": f"{self.directory}/rows/{table}", "format": "json", "sink.rolling-policy.file-size": "1b"}

    def table_statements(self, table):
        source = self.server.log(table, f"{KIND}, {COLUMNS}", self.options, table)
        return f"{source} CREATE TABLE {table}_log (what STRING, {COLUMNS}) {with_clause(self.sink_options(table))};"

    def parse(self, event):
        """Returns a row, and the change of its count."""
        return event, 1 if event["what"].startswith("+") else -1

    def start(self, parallelism=1):
        script = KEYS.format(directory=self.directory) + f"SET 'parallelism.default' = '{parallelism}'; {self.settings}"
        script += "".join(map(self.table_statements, self.tables))
        inserts = "".join(f"INSERT INTO {table}_log SELECT * FROM {table};" for table in self.tables)

        self.kill()
        self.job = Job(self.binary, f"{script} EXECUTE STATEMENT SET BEGIN {inserts} END", self.directory)
        self.job.start()

    def read_changes(self):
        self.job.check()
        for file in set(Path(self.directory).glob("rows/*/[!._]*")) - self.read_files:
            self.read_files.add(file)
            for line in file.read_text().splitlines():
                row, delta = self.parse(json.loads(line))
                values = [row.get(column) or "NULL" for column in ("id", "a", "b")]
                self.rows["\t".join([file.parent.name, *values])] += delta
        return self.rows

    def follows(self, statements="DO 1"):
        self.server.ask(statements)
        expected = Counter(self.server.ask(";".join(f"SELECT '{table}', id, a, b FROM {table}" for table in self.tables)))
        deadline = time.monotonic() + 120
        while self.read_changes() != expected:
            assert time.monotonic() < deadline, f"{self.directory}: surplus {list(self.rows - expected)[:9]}, missing {list(expected - self.rows)[:9]}"
            time.sleep(0.1)

    def prints(self, text):
        until(f"the job prints {text}", lambda: text in Path(self.job.log).read_text(), 120)


class Changelog(Copy):
    """Reads the tables with the default options, as changelogs, so that a missed cascade would fail the job."""

    def table_statements(self, table):
        sink = self.sink_options(table) | {"format": "debezium-json"}
        options = {name: value for name, value in self.options.items() if name not in APPEND}
        return f"{self.server.log(table, COLUMNS, options, table)} CREATE TABLE {table}_log ({COLUMNS}) {with_clause(sink)};"

    def parse(self, event):
        return (event["after"], 1) if event["op"] == "c" else (event["before"], -1)


class Schema:
    """Random tables whose columns `a` and `b` refer to any table's `id`, and random changes of them. No key has `v`."""

    def __init__(self, chance, key_count):
        self.chance = chance
        self.key_count = key_count
        self.type = chance.choice(["int", "int", "varchar(20) COLLATE utf8mb4_unicode_ci", "varchar(20) CHARACTER SET latin1"])
        self.parents = [f"t{n}" for n in range(chance.randint(2, 4))]
        self.tables = [*self.parents, "items", "parts", "keyless"]

    def key(self, number=None):
        number = self.chance.randrange(self.key_count * 3 // 2) if number is None else number
        return str(number) if self.type == "int" else f"'{self.chance.choice('eEé')}{number}{self.chance.choice(['', ' '])}'"

    def create(self, table, *constraints):
        def existing():
            return self.key(self.chance.randrange(self.key_count))

        def optional():
            return existing() if self.chance.random() < 0.45 else "NULL"

        if table in ("items", "parts"):
            rows = [f"({self.key(n)}, {self.key(n)}, {self.key(n)})" for n in range(self.key_count)]
        else:
            rows = [f"({self.key(n)}, {optional()}, {optional()})" for n in range(self.key_count)]
        definition = ", ".join([f"{column} {self.type}" for column in ("id", "a", "b")] + ["v int DEFAULT 0", *constraints])
        return f"CREATE TABLE {table} ({definition}); INSERT INTO {table} (id, a, b) VALUES {', '.join(rows * (2 if table == 'keyless' else 1))};"

    def reference(self, column, rules=None):
        on_delete, on_update = self.chance.choices(["CASCADE", "SET NULL", "RESTRICT"], [5, 4, 1], k=2)
        rules = rules or f"ON DELETE {on_delete} ON UPDATE {on_update}"
        return f"FOREIGN KEY ({column}) REFERENCES {self.chance.choice(self.parents)} (id) {rules}"

    def ddl(self):
        parents = [self.create(table, "PRIMARY KEY (id)", self.reference("a"), self.reference("b")) for table in self.parents]
        return "SET foreign_key_checks = 0;" + "".join([
            *parents,
            self.create("items", "PRIMARY KEY (a, id)", self.reference("a", CASCADE), self.reference("b")),
            self.create("parts", "PRIMARY KEY (a, b, id)", f"FOREIGN KEY (a, b) REFERENCES items (a, id) {CASCADE}"),
            self.create("keyless", self.reference("a"), self.reference("b")),
        ])

    def statement(self):
        table = self.chance.choice(self.tables + self.parents)
        row = f"({self.key()}, {self.key()}, {self.key()})"
        return self.chance.choices([
            f"INSERT INTO {table} (id, a, b) VALUES {row}",
            f"REPLACE INTO {table} (id, a, b) VALUES {row}",
            f"DELETE FROM {table} WHERE id IN ({self.key()}, {self.key()})",
            f"UPDATE {table} SET id = {self.key()} WHERE id = {self.key()}",
            f"UPDATE {table} SET {self.chance.choice('ab')} = {self.key()} WHERE id = {self.key()}",
            f"UPDATE {table} SET v = v + 1 WHERE id >= {self.key()}",
        ], [8, 1, 1, 5, 3, 2])[0]

    def migration(self, captured):
        """DDL after which the job must index some tables again."""
        table = self.chance.choice(self.tables)
        name = f"k{self.chance.getrandbits(32)}"
        add_key = f"ALTER TABLE {table} ADD CONSTRAINT {name} {self.reference('b', CASCADE)}"
        choices = [add_key, f"{add_key}; ALTER TABLE {table} DROP FOREIGN KEY {name}", f"ALTER TABLE {table} ADD {name} int FIRST; {add_key}"]
        if table not in captured:
            choices.append(f"RENAME TABLE {table} TO {name}; RENAME TABLE {name} TO {table}")
        return f"SET foreign_key_checks = 0; {self.chance.choice(choices)}"

    def run_transactions(self, server, count):
        """Calls a procedure that skips the statements which violate a constraint."""
        body = "".join(f"START TRANSACTION; {self.statement()}; {self.statement()}; COMMIT; DO SLEEP(0.003);" for _ in range(count))
        done = server.run(f"""DROP PROCEDURE IF EXISTS changes;\nDELIMITER $$
            CREATE PROCEDURE changes() BEGIN DECLARE CONTINUE HANDLER FOR SQLEXCEPTION BEGIN END; {body} END $$ CALL changes() $$""")
        # No handler catches these errors of a rejected cascade, which end the call.
        is_rejected = "exceeds max depth" in done.stderr or "would lead to a duplicate entry" in done.stderr
        assert done.returncode == 0 or is_rejected, done.stderr


def test_changelogs_add_up_under_random_cascades_and_kills(binary, server, directory, cleanup, parameters):
    settings = parameters(rounds=(1, 20), starts=(2, 4), keys=(60, 400))
    for seed in range(settings.seed, settings.seed + settings.rounds):
        chance = random.Random(seed)
        schema = Schema(chance, settings.keys)
        copy = Copy(binary, server, f"{directory}/seed{seed}", cleanup, schema.ddl(), chance.sample(schema.tables, chance.randint(1, 4)))
        copy.options["scan.incremental.snapshot.chunk.size"] = chance.choice([9, 40, 1000])
        for _ in range(settings.starts):
            copy.settings = f"SET 'execution.checkpointing.incremental' = '{chance.choice(['true', 'false'])}';"
            copy.start(chance.randint(1, 3))
            schema.run_transactions(server, settings.keys // 2)
            if chance.random() < 0.3:
                copy.follows()

        copy.follows()
        schema.run_transactions(server, settings.keys // 2)
        copy.follows()
        copy.kill()


@pytest.mark.nightly
def test_changelogs_add_up_when_random_cascades_overtake_the_index(binary, server, directory, cleanup, parameters):
    settings = parameters(rounds=(2, 10), keys=300)
    for seed in range(settings.seed, settings.seed + settings.rounds):
        chance = random.Random(seed)
        schema = Schema(chance, settings.keys)
        copy = Changelog(binary, server, f"{directory}/seed{seed}", cleanup, schema.ddl(), chance.sample(schema.tables, chance.randint(1, 3)))
        copy.options["scan.incremental.snapshot.chunk.size"] = chance.choice([9, 40, 1000])
        copy.options["scan.transaction.max-checkpoint-delay"] = chance.choice(["0", "5 min"])
        copy.start()
        copy.follows()

        for _ in range(6):
            server.ask(schema.migration(copy.tables))
            schema.run_transactions(server, chance.choice([10, 60]))
            if chance.random() < 0.4:
                copy.start(chance.randint(1, 3))
            if chance.random() < 0.3:
                copy.follows()
        copy.follows()
        copy.kill()


@pytest.mark.parametrize("updated", ["grandchild", pytest.param("child", marks=pytest.mark.nightly)])
def test_cascade_reaches_rows_that_were_updated_ahead_of_the_snapshot(binary, server, directory, cleanup, updated):
    doublings = "".join(f"INSERT INTO child SELECT id + {7 << n}, a, b FROM child;" for n in range(5))
    grandchild = f"""CREATE TABLE grandchild (id int PRIMARY KEY, a int, b int, FOREIGN KEY (a) REFERENCES child (id) {CASCADE});
        INSERT INTO grandchild SELECT id, id, 0 FROM child"""
    copy = Copy(binary, server, directory, cleanup, FAMILY + doublings + grandchild, ["grandchild"])
    copy.options["scan.incremental.snapshot.chunk.size"] = 2
    copy.start()

    def update_until_copied():
        server.ask(f"UPDATE {updated} SET b = b + 1 WHERE id > 210; DO SLEEP(0.005);" * 20)
        return copy.read_changes().total() == 7 << 5

    until("the snapshot has ended", update_until_copied, 120)
    copy.follows("DELETE FROM parent WHERE id > 2")


def test_job_without_a_snapshot_must_decide_on_cascades(binary, server, directory, cleanup):
    copy = Changelog(binary, server, directory, cleanup, FAMILY, ["child"])
    copy.options = {"scan.startup.mode": "latest-offset"}
    copy.start()
    assert copy.job.process.wait(120) != 0
    copy.prints("'scan.cascades.enabled' = 'true' derives them")

    shutil.rmtree(copy.job.checkpoints, ignore_errors=True)
    copy.options["scan.cascades.enabled"] = "true"
    copy.start()
    search = ["grep", "-arqs", '"scan":"Complete"', copy.job.checkpoints]
    until("a checkpoint with the index", lambda: subprocess.run(search, check=False).returncode == 0, 120)
    server.ask("DELETE FROM parent WHERE id = 1")
    until("the cascade", lambda: copy.read_changes()["child\t1\t1\t1"] == -1, 120)


NEW_KEY = f"FOREIGN KEY (b) REFERENCES parent (id) {CASCADE}"
MIGRATIONS = {
    "replaced key": f"ALTER TABLE child DROP FOREIGN KEY up; ALTER TABLE child ADD {NEW_KEY}",
    "temporary key": f"ALTER TABLE child ADD CONSTRAINT brief {NEW_KEY}; DELETE FROM parent WHERE id = 4; "
                     "ALTER TABLE child DROP FOREIGN KEY brief, DROP FOREIGN KEY up",
    "converted column": "ALTER TABLE child MODIFY b decimal(5, 1)",
    "new primary key": "ALTER TABLE child DROP PRIMARY KEY, ADD PRIMARY KEY (b)",
    "dropped primary key": "ALTER TABLE child DROP PRIMARY KEY; INSERT INTO child SELECT * FROM child",
    "renamed parent": "RENAME TABLE parent TO elder; DELETE FROM elder WHERE id = 4; RENAME TABLE elder TO parent",
    "renamed child": "RENAME TABLE child TO child2; DELETE FROM parent WHERE id = 4; RENAME TABLE child2 TO child",
    "new ancestor": "CREATE TABLE root (id int PRIMARY KEY) SELECT id FROM parent; "
                    f"ALTER TABLE parent ADD FOREIGN KEY (id) REFERENCES root (id) {CASCADE}; DELETE FROM root WHERE id = 4; INSERT INTO root VALUES (9)",
    "new child": f"CREATE TABLE child2 (id int PRIMARY KEY, a int, b int, {NEW_KEY}); INSERT INTO child2 VALUES (8, 1, 1)",
    "online schema change": f"CREATE TABLE _child_new (id int PRIMARY KEY, a int, b int, {NEW_KEY}); INSERT INTO _child_new SELECT * FROM child; "
                            "RENAME TABLE child TO _child_old, _child_new TO child; DROP TABLE _child_old",
}


@pytest.mark.parametrize("migration", [pytest.param(name, marks=() if name == "replaced key" else pytest.mark.nightly) for name in MIGRATIONS])
def test_cascade_before_the_new_index_reaches_the_sink(binary, server, directory, cleanup, migration):
    copy = Changelog(binary, server, directory, cleanup, FAMILY, ["child"])
    copy.options["table-name"] = "child2?"
    copy.start()
    copy.follows()
    copy.kill()

    server.ask(f"{MIGRATIONS[migration]}; DELETE FROM parent WHERE id = 1; UPDATE parent SET id = 9 WHERE id = 2; UPDATE child SET id = 0 WHERE id = 3")
    copy.start()
    copy.follows()
    copy.follows("DELETE FROM parent WHERE id = 5; DELETE FROM child WHERE id = 6")


@pytest.mark.nightly
def test_cascades_follow_schema_changes(binary, server, directory, cleanup):
    copy = Copy(binary, server, directory, cleanup, FAMILY, ["child"])
    copy.start()
    copy.follows()
    copy.follows("SET foreign_key_checks = 0; DELETE FROM parent WHERE id = 1; INSERT INTO parent VALUES (1); UPDATE child SET b = 7 WHERE id = 1")
    copy.follows("ALTER TABLE parent ADD x int FIRST; ALTER TABLE child ADD y int FIRST, MODIFY id bigint; DELETE FROM parent WHERE id = 2")

    copy.kill()
    server.ask("DELETE FROM parent WHERE id = 3; ALTER TABLE child DROP FOREIGN KEY up; DELETE FROM parent WHERE id = 4")
    copy.start()
    copy.follows("UPDATE child SET b = 7 WHERE id = 4")

    # Each migration replaces both nodes of the graph.
    last_ids = itertools.count(4, 2)

    def migrate(statement):
        server.ask(statement)
        search = ["grep", "-arqs", f'"scan":"Complete".*"last_id":{next(last_ids)},', copy.job.checkpoints]
        until("a checkpoint with the new index", lambda: subprocess.run(search, check=False).returncode == 0, 120)

    migrate("ALTER TABLE child ADD FOREIGN KEY (b) REFERENCES parent (id) ON DELETE SET NULL")
    copy.follows("DELETE FROM parent WHERE id = 5")
    migrate("RENAME TABLE parent TO elder")
    copy.follows("DELETE FROM elder WHERE id = 6")
    migrate("ALTER TABLE elder RENAME COLUMN id TO code")
    copy.follows("DELETE FROM elder WHERE code = 7")
    assert "cannot be derived" not in Path(copy.job.log).read_text()


@pytest.mark.nightly
@pytest.mark.parametrize(("ddl", "statements", "cause"), [
    ("", f"ALTER TABLE child ADD FOREIGN KEY (b) REFERENCES parent (id) {CASCADE}; DELETE FROM parent", "before the job had indexed"),
    ("", "SET binlog_row_image = MINIMAL; DELETE FROM parent", "without binlog_row_image = FULL"),
    ("ALTER TABLE child DROP b; ALTER TABLE child ADD b int AS (a + 1) VIRTUAL", "UPDATE parent SET id = -id", "generated column `b`"),
])
def test_cascade_that_cannot_be_derived_is_a_divergence(binary, server, directory, cleanup, ddl, statements, cause):
    copy = Copy(binary, server, directory, cleanup, f"{FAMILY} ALTER TABLE parent ADD x int; {ddl}", ["child"])
    copy.options["scan.divergence.mode"] = "fail"
    copy.start()
    copy.follows()
    copy.kill()

    server.ask(statements)
    copy.start()
    copy.prints(cause)
    assert copy.job.process.wait(120) != 0


@pytest.mark.nightly
@pytest.mark.parametrize(("kind", "ddl"), [(Copy, "DO 1"), (Changelog, MIGRATIONS["converted column"])], ids=["derived", "resynced"])
def test_large_cascade_spills_and_resumes_in_its_middle(binary, server, directory, cleanup, kind, ddl):
    doublings = "".join(f"INSERT INTO child SELECT id + {7 << n}, 1, b FROM child;" for n in range(14))
    copy = kind(binary, server, directory, cleanup, FAMILY + doublings, ["child"])
    copy.options["scan.transaction.max-checkpoint-delay"] = "0"
    copy.settings = "SET 'taskmanager.memory.managed.size' = '16 mb';"
    copy.start()
    copy.follows()

    server.ask(f"{ddl}; UPDATE parent SET id = 9 WHERE id = 1")
    until("a part of the cascade", lambda: 0 in copy.read_changes().values(), 120)
    copy.start(2)
    copy.follows()


@pytest.mark.nightly
def test_index_survives_rescales_backfills_savepoints_and_added_columns(binary, server, directory, cleanup):
    server.ask(f"""DROP DATABASE shop; CREATE DATABASE shop; USE shop; {FAMILY}
        CREATE TABLE copies.one (id int PRIMARY KEY, v int); CREATE TABLE copies.two LIKE copies.one""")
    keys = ["execution.checkpointing.interval=300 ms", f"execution.checkpointing.savepoint-dir={directory}/savepoints"]
    cluster = Cluster(binary, f"keeper:{binary}", f"{directory}/cluster", job_managers=1, task_managers=2, slots=2, keys=keys)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()
    queries = {"one": "SELECT id, a FROM child"}

    def script():
        tables = server.log("child", "id INT PRIMARY KEY NOT ENFORCED, a INT, b INT, c INT", {}, "child")
        for sink in queries:
            options = {"connector": "jdbc", "url": server.url, "username": "al", "password": "secret", "table-name": sink}
            tables += f"CREATE TABLE `{sink}` (id INT PRIMARY KEY NOT ENFORCED, v INT) {with_clause(options)};"
        inserts = "".join(f"INSERT INTO `{sink}` {query};" for sink, query in queries.items())
        return f"{tables.replace('CREATE', 'CREATE TEMPORARY')} EXECUTE STATEMENT SET BEGIN {inserts} END"

    def command(*arguments):
        return subprocess.check_output([binary, *arguments, "-m", f"127.0.0.1:{cluster.rest['jm0']}"], text=True, timeout=240)

    def cascade():
        server.ask("UPDATE parent SET id = id + 10; DELETE FROM parent ORDER BY id LIMIT 1")
        until(f"the sinks equal {queries}", lambda: all(set(server.ask(f"SELECT * FROM copies.{sink}")) == set(server.ask(query))
                                                       for sink, query in queries.items()), 120)

    job = cluster.submit(script())
    cascade()
    command("rescale", job, "-p", "3")
    cascade()

    queries["two"] = "SELECT MOD(b, 2), SUM(a) FROM child GROUP BY MOD(b, 2)"
    command("upgrade", job, "-e", script())
    cascade()

    savepoint = command("stop", job).split()[-1]
    server.ask("DELETE FROM parent ORDER BY id LIMIT 1; ALTER TABLE child ADD c int; UPDATE child SET c = 100 WHERE id = 7")
    queries["one"] = "SELECT id, a + COALESCE(c, 0) FROM child"
    command("run", "-d", "-e", script(), "--from-savepoint", savepoint)
    cascade()
