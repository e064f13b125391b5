"""What a mirror validates before it creates anything: `--dry-run`, keys, the target's limits, and the remedies for bad values."""

import contextlib
import itertools
import json
import os
import random
import re
import subprocess
from pathlib import Path

import pytest

from harness.checks import until
from harness.jobs.runner import with_clause
from harness.mirrors.databases import DatabaseError, IcebergDatabase, create_database
from harness.servers.binlog_server import MYSQL, BinlogServer
from processes import Cluster

pytestmark = pytest.mark.needs("postgres", "mariadb")

NAMES = (f"p{n}" for n in itertools.count())
CHECKPOINTS = "execution.checkpointing.interval=300 ms"
nightly = pytest.mark.nightly


@pytest.fixture(scope="module")
def servers(request, module_directory):
    """Starts each kind of server on its first use."""
    started = {}
    with contextlib.ExitStack() as stack:
        def server(kind):
            if kind == "postgres":
                return request.getfixturevalue("postgres")
            if kind not in started:
                started[kind] = BinlogServer(kind, f"{module_directory}/{kind}")
                stack.callback(started[kind].stop)
                started[kind].start()
                started[kind].create_users()
            return started[kind]
        yield server


@pytest.fixture
def create(servers, binary, directory, cleanup):
    def database(kind):
        if kind == "iceberg":
            return IcebergDatabase(binary, Path(directory, "lake"), next(NAMES))
        return create_database(servers(kind), next(NAMES), cleanup)
    return database


class Mirror:
    """The pipeline file in a test's directory, and its process."""

    def __init__(self, binary, directory):
        self.command = [binary, "mirror", "pipeline.yaml", "--set", CHECKPOINTS]
        self.directory, self.process = Path(directory), None
        self.log = self.directory / "mirror.log"

    def define(self, source, target, source_options=None, pipeline=None, **sections):
        route = {"source-table": rf"{source.name}.\.*", "sink-table": f"{target.name}.<>", "replace-symbol": "<>"}
        options = {key: value for key, value in (source.source_options | (source_options or {})).items() if value is not None}
        file = {"source": options, "sink": target.sink_options, "route": [route],
                "pipeline": {"schema.check.interval": "300 ms", "schema.change.behavior": "evolve"} | (pipeline or {})} | sections
        (self.directory / "pipeline.yaml").write_text(json.dumps(file, indent=1))

    def run(self, *arguments, code=0):
        done = subprocess.run([*self.command, *arguments], cwd=self.directory, check=False, capture_output=True, text=True, timeout=300)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def start(self, *arguments):
        self.kill()
        with self.log.open("w") as log:
            self.process = subprocess.Popen([*self.command, *arguments], cwd=self.directory, stdout=log, stderr=log)

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def wait_until(self, what, condition):
        def holds():
            assert self.process.poll() is None, self.log.read_text()
            with contextlib.suppress(DatabaseError):
                return condition()
        try:
            until(what, holds, 120)
        except AssertionError:
            print(self.log.read_text())
            raise

    def await_copy(self, source, target, *tables):
        for table in tables:
            self.wait_until(f"{table} is equal", lambda table=table: texts(target.rows(table)) == texts(source.rows(table)))

    def dead_letters(self):
        files = [file for file in (self.directory / "rejected").glob("*") if file.name[0] not in "._"]
        return [json.loads(line) for file in files for line in file.read_text().splitlines()]


def texts(rows):
    return sorted(sorted((name, str(value)) for name, value in row.items()) for row in rows)


def table_names(database):
    rows = database.execute(f"SELECT table_name AS name FROM information_schema.tables WHERE table_schema = '{database.name}'")
    return {row["name"] for row in rows}


@pytest.fixture
def mirror(binary, directory, cleanup):
    commands = Mirror(binary, directory)
    yield commands
    commands.kill()


def test_all_problems_are_listed_before_anything_is_created(create, mirror):
    source, target = create("mariadb"), create("postgres")
    long_name = "c" * 64
    source.execute(f"""CREATE TABLE a_good (id int PRIMARY KEY, v varchar(9)); INSERT INTO a_good VALUES (1, 'a'), (2, 'b');
        CREATE TABLE _a_good_old LIKE a_good; INSERT INTO _a_good_old VALUES (3, 'c'); CREATE TABLE _a_good_gho LIKE a_good; CREATE TABLE _a_good_ghc LIKE a_good;
        CREATE TABLE names (id int PRIMARY KEY, {long_name} int, xmin int); INSERT INTO names VALUES (1, 2, 3);
        CREATE TABLE hashed (k text NOT NULL, UNIQUE (k(9))); INSERT INTO hashed VALUES ('k'); CREATE TABLE keyless (n int);
        CREATE TABLE audited (id int PRIMARY KEY, n int); INSERT INTO audited VALUES (1, 1); CREATE TABLE rekeyed LIKE audited; ANALYZE TABLE a_good""")
    target.execute("""CREATE TABLE rekeyed (id int, n int PRIMARY KEY); CREATE TABLE audited (id int NOT NULL UNIQUE, n int GENERATED ALWAYS AS IDENTITY);
        CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE $$fired$$; END';
        CREATE TRIGGER audit BEFORE INSERT ON audited FOR EACH ROW EXECUTE FUNCTION fail(); ALTER TABLE audited ENABLE ALWAYS TRIGGER audit""")
    mirror.define(source, target, **{"column-types": {"a_good.typo": "STRING"}})

    report = mirror.run("--dry-run", code=2)
    assert os.listdir(mirror.directory) == ["pipeline.yaml"]
    assert f"{source.name}.a_good -> {target.name}.a_good (new; about 2 rows" in report and "v   varchar(9)" in report
    assert "_a_good_gho is skipped" in report and "7 problems" in report
    for output in report, mirror.run(code=2):
        for problem in [long_name, "`xmin`", "keyless: it has no primary key", "trigger audit", "IDENTITY", "its primary key is (n)", "`typo`"]:
            assert problem in output
    assert table_names(target) == {"audited", "rekeyed"}

    # The remedies are those that the problems name.
    for line in report.splitlines():
        if "Run ALTER TABLE" in line:
            target.execute(line.split("Run ")[1])
    target.execute("DROP TABLE rekeyed")
    transform = {"source-table": f"{source.name}.names", "projection": f"id, {long_name} AS c, xmin AS x"}
    mirror.define(source, target, {"tables.exclude": f"{source.name}.keyless", "scan.startup.mode": "snapshot"}, transform=[transform])
    assert "6 tables can be mirrored" in mirror.run("--dry-run")
    mirror.run()
    assert target.rows("names") == [{"id": "1", "c": "2", "x": "3"}]
    for table in "a_good", "_a_good_old", "hashed", "audited":
        assert texts(target.rows(table)) == texts(source.rows(table))


def test_dry_run_leaves_no_slot_and_reports_skipped_relations(create, mirror):
    source, target = create("postgres"), create("iceberg")
    source.execute("""CREATE TABLE t (id int PRIMARY KEY) PARTITION BY RANGE (id); CREATE TABLE part PARTITION OF t DEFAULT;
        INSERT INTO t SELECT generate_series(1, 50); ANALYZE; CREATE MATERIALIZED VIEW totals AS SELECT 1 AS id""")
    mirror.define(source, target, {"heartbeat.interval": "30s"}, {"dead-letters": "rejected"})
    report = mirror.run("--dry-run")
    assert "about 50 rows" in report and "totals is skipped" in report and "part is skipped" not in report
    assert os.listdir(mirror.directory) == ["pipeline.yaml"]
    assert not source.execute("SELECT slot_name FROM pg_replication_slots WHERE database = current_database() UNION SELECT pubname FROM pg_publication")

    mirror.define(source, target, {"tables": ", ".join(f"{source.name}.{source.name}.{name}" for name in ["part", "totals", "missing"])})
    for output in mirror.run("--dry-run", code=2), mirror.run(code=2):
        assert "it is a partition" in output and "it is a materialized view" in output and "missing` in `tables` matches no table" in output


@pytest.mark.parametrize("identity", ["USING INDEX pair", pytest.param("FULL", marks=nightly)])
def test_unique_index_without_nulls_serves_as_the_key(create, mirror, identity):
    source, target = create("postgres"), create("postgres")
    source.execute("""CREATE TABLE links (a int NOT NULL, b text NOT NULL, note int UNIQUE); CREATE UNIQUE INDEX partial ON links (a) WHERE a < 0;
        CREATE UNIQUE INDEX pair ON links (b, a) INCLUDE (note); INSERT INTO links VALUES (1, 'x'), (1, 'y'), (2, 'x')""")
    mirror.define(source, target)
    assert "REPLICA IDENTITY FULL, or REPLICA IDENTITY USING INDEX" in mirror.run("--dry-run", code=2)

    source.execute(f"ALTER TABLE links REPLICA IDENTITY {identity}")
    mirror.start()
    mirror.await_copy(source, target, "links")
    source.execute("DELETE FROM links WHERE b = 'y'; UPDATE links SET b = 'z' WHERE a = 2; UPDATE links SET note = a")
    mirror.await_copy(source, target, "links")


@pytest.mark.parametrize("destination", ["mariadb", "postgres"])
@nightly
def test_shards_with_equal_keys_are_merged_as_the_error_advises(create, mirror, destination):
    source, target = create("mariadb"), create(destination)
    source.execute("CREATE TABLE s1 (id int PRIMARY KEY, v int); CREATE TABLE s2 LIKE s1; INSERT INTO s1 VALUES (1, 1); INSERT INTO s2 VALUES (1, 2)")
    shards = rf"{source.name}.s\.*"
    route = [{"source-table": shards, "sink-table": f"{target.name}.merged"}]
    mirror.define(source, target, route=route, sink={"type": "kafka", "properties.bootstrap.servers": "unused.invalid:9092"})
    advice = dict(re.findall(r"`([a-z-]+): ([^`]+)`", mirror.run("--print-sql", code=2))[:2])

    mirror.define(source, target, {"scan.startup.mode": "snapshot"}, route=route, transform=[{"source-table": shards} | advice])
    mirror.run()
    assert sorted(int(row["v"]) for row in target.rows("merged")) == [1, 2]


@nightly
def test_server_that_cannot_log_rows_is_rejected_before_a_target_is_created(create, mirror, cleanup):
    source, target = create("mariadb"), create("postgres")
    source.execute("CREATE TABLE t (id int PRIMARY KEY); SET GLOBAL binlog_format = STATEMENT")
    cleanup.callback(source.execute, "SET GLOBAL binlog_format = ROW")
    mirror.define(source, target)
    assert "binlog_format" in mirror.run("--dry-run", code=2) and "binlog_format" in mirror.run(code=2)
    assert not table_names(target)


@nightly
def test_trigger_is_rejected_unless_the_user_may_write_as_a_replica(create, mirror):
    source, target = create("postgres"), create("postgres")
    user = f"{target.name}_writer"
    source.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1); CREATE TABLE added (LIKE t INCLUDING ALL)")
    target.execute(f"""CREATE TABLE t (id int PRIMARY KEY); CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE $$fired$$; END';
        CREATE TRIGGER audit BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION fail();
        CREATE ROLE {user} LOGIN; GRANT ALL ON t TO {user}; GRANT USAGE ON SCHEMA {target.name} TO {user}""")
    mirror.define(source, target, {"scan.startup.mode": "snapshot"}, sink=target.sink_options | {"username": user})
    output = mirror.run(code=2)
    assert "trigger audit" in output and "may not create it" in output

    target.execute(f"ALTER ROLE {user} SET session_replication_role = replica; GRANT CREATE ON SCHEMA {target.name} TO {user}")
    mirror.run()
    assert target.rows("t") == [{"id": "1"}]


@nightly
def test_cluster_checks_a_pipeline_with_its_secrets_and_edits_its_dead_letters(create, mirror, binary, directory, cleanup, monkeypatch):
    monkeypatch.setenv("STREAMKEEPER_SECRET_KEY", "5a" * 32)
    cluster = Cluster(binary, f"keeper:{binary}", f"{directory}/cluster", job_managers=1, task_managers=1, keys=[])
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()

    def command(*arguments):
        address = ["-m", f"127.0.0.1:{cluster.rest['jm0']}"]
        done = subprocess.run([binary, *arguments, *address], cwd=directory, check=False, capture_output=True, text=True, timeout=300)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    source, target = create("mariadb"), create("postgres")
    source.execute("CREATE TABLE t (id int PRIMARY KEY, v text); INSERT INTO t VALUES (1, 'a'), (2, CHAR(0))")
    command("sql", "-e", "CREATE CONNECTION shop " + with_clause({"type": "mysql-cdc"} | source.options))
    connection = {"connection": "shop", "password": None}
    mirror.define(source, target, connection, {"dead-letters": "rejected"})
    assert "1 table can be mirrored" in command("mirror", "pipeline.yaml", "--dry-run")
    assert not table_names(target)

    job = json.loads(command("run", "pipeline.yaml", "-d", "--json", "--set", CHECKPOINTS))["jobid"]
    until("the bad row is a dead letter", mirror.dead_letters, 120)
    mirror.define(source, target, connection, **{"column-types": {"t.v": "BYTES"}})
    command("upgrade", job, "-f", "pipeline.yaml")
    until("the value is copied", lambda: {row["v"] for row in target.rows("t")} == {r"\x61", r"\x00"}, 120)


def random_mysql_table(generator):
    """The columns and options of a table near one of MySQL's limits, and a row for it."""
    charset, char_bytes, letter = generator.choice([("latin1", 1, "é"), ("utf8mb3", 3, "€"), ("utf8mb4", 4, "€"), ("ascii", 1, "a")])
    key_length = generator.choice([10, 700, 3072 // char_bytes])
    key, prefix = generator.choice([("int", ""), (f"varchar({key_length})", ""), (f"varbinary({key_length})", ""), ("varchar(4000)", "(100)"), ("text", "(100)")])
    key_value = "1" if key == "int" else letter * 3 if prefix else ("a" if "binary" in key else letter) * key_length

    length = generator.choice([1, 8, 30, 60, 85, 255, 1000])
    kinds = [f"varchar({length})", f"char({min(length, 255)})", f"varbinary({length})", "text", "tinyblob", "enum('a', 'bb')", "set('a', 'bb')", "bigint", "decimal(30, 4)"]
    kinds = [kinds[0], *generator.sample(kinds, generator.choice([0, 1, 3]))]
    count = min(600, int(generator.uniform(0.5, 1.1) * generator.choice([65535, 8126]) / (length * char_bytes + 1)))
    columns = [generator.choice(kinds) for _ in range(count)]
    values = ["1" if kind[:3] in ("big", "dec") else letter if "char" in kind else "a" for kind in columns]

    declarations = [f"k {key}", *(f"c{n} {kind}" for n, kind in enumerate(columns)), f"PRIMARY KEY (k{prefix})"]
    return f"({', '.join(declarations)}) CHARSET {charset}", ", ".join(f"'{value}'" for value in [key_value, *values])


@pytest.mark.parametrize("kind", ["mariadb", pytest.param("mysql", marks=MYSQL)])
def test_table_that_the_server_accepts_can_be_copied_to_it(create, mirror, parameters, kind):
    given = parameters(tables=(6, 80))
    generator = random.Random(given.seed)
    source, target = create(kind), create(kind)
    tables = [(f"(k int PRIMARY KEY, {', '.join(f'c{n} varchar(255)' for n in range(70))}) CHARSET utf8mb3", "1" + ", '€'" * 70),
              ("(k varchar(1000) PRIMARY KEY) CHARSET latin1", "REPEAT('é', 1000)"),
              *(random_mysql_table(generator) for _ in range(given.tables))]
    for number, (definition, row) in enumerate(tables):
        if is_accepted(source, f"CREATE TABLE t{number} {definition}"):
            source.execute(f"INSERT INTO t{number} VALUES ({row})")

    mirror.define(source, target, {"scan.startup.mode": "snapshot"})
    mirror.run()
    assert {"t0", "t1"} <= table_names(source) == table_names(target)
    for table in table_names(source):
        assert target.rows(table) == source.rows(table), table


def is_accepted(database, statement):
    try:
        database.execute(statement)
    except DatabaseError:
        return False
    return True


@nightly
def test_target_changes_its_layout_when_a_column_is_added(create, mirror):
    source, target = create("mariadb"), create("mariadb")
    source.execute(f"CREATE TABLE t (k int PRIMARY KEY, {', '.join(f'c{n} varchar(255)' for n in range(64))}) CHARSET utf8mb3; INSERT INTO t (k, c0) VALUES (1, 'é')")
    mirror.define(source, target)
    mirror.start()
    mirror.await_copy(source, target, "t")
    source.execute("ALTER TABLE t ADD added varchar(255) DEFAULT 'é' AFTER k")
    mirror.await_copy(source, target, "t")


@nightly
def test_limits_of_a_mysql_target_have_remedies(create, mirror):
    source, target = create("postgres"), create("mariadb")
    source.execute(f"""CREATE TABLE wide (id int PRIMARY KEY, {', '.join(f'c{n} varchar(255)' for n in range(70))}); INSERT INTO wide VALUES (1, 'é');
        CREATE TABLE long_key (k varchar(1000) PRIMARY KEY); INSERT INTO long_key VALUES (repeat('k', 800)), ('\\x41'), ('A');
        CREATE TABLE cased (id int PRIMARY KEY, "ID" int); CREATE TABLE audited (id int PRIMARY KEY)""")
    target.execute("CREATE TABLE audited (id int PRIMARY KEY); INSERT INTO audited VALUES (1);"
                   "CREATE TRIGGER audit BEFORE INSERT ON audited FOR EACH ROW SET NEW.id = 0")
    mirror.define(source, target, {"scan.startup.mode": "snapshot"})
    output = mirror.run(code=2)
    assert "takes 4000 bytes" in output and "only in case" in output and "trigger audit" in output and "rows of another writer" in output
    assert table_names(target) == {"audited"}

    source.execute("DROP TABLE cased")
    target.execute("DROP TRIGGER audit; DELETE FROM audited")
    mirror.run("--column-type", "long_key.k=BYTES")
    assert target.rows("wide") == source.rows("wide")
    assert sorted(bytes.fromhex(row["k"]) for row in target.execute("SELECT HEX(k) AS k FROM long_key")) == [b"A", b"\\x41", b"k" * 800]


# The source, the target, the column `v`, its bad value, the type that holds it, and the value in the target.
BAD_VALUES = [
    pytest.param("mariadb", "postgres", "v text, PRIMARY KEY (id)", "CONCAT('a', CHAR(0))", "BYTES", r"\x6100", id="nul"),
    pytest.param("postgres", "iceberg", "v numeric(10, 2), PRIMARY KEY (id)", "'NaN'", "DOUBLE", "nan", id="nan"),
    pytest.param("postgres", "iceberg", "v int[], PRIMARY KEY (id)", "'{{1},{2}}'", "STRING", "{{1},{2}}", id="nested-array"),
    pytest.param("postgres", "mariadb", "v text PRIMARY KEY", "repeat('k', 800)", "BYTES", "0x" + "6B" * 800, id="long-key"),
]


@pytest.mark.parametrize(("origin", "destination", "column", "value", "sql_type", "stored"), BAD_VALUES)
@nightly
def test_bad_value_becomes_a_dead_letter_or_fits_an_overridden_type(create, mirror, origin, destination, column, value, sql_type, stored):
    source, target = create(origin), create(destination)
    good = "'{1}'" if "[]" in column else "'1'"
    source.execute(f"CREATE TABLE t (id int, {column}); INSERT INTO t VALUES (1, {good}), (2, {value})")
    mirror.define(source, target)
    mirror.start("--dead-letters", "rejected")
    mirror.wait_until("the good row is copied", lambda: [int(row["id"]) for row in target.rows("t")] == [1])
    mirror.wait_until("the bad row is a dead letter", mirror.dead_letters)

    mirror.define(source, target, **{"column-types": {f"{source.name}.t.v": sql_type}})
    mirror.start()
    mirror.wait_until("the value is copied", lambda: stored in [str(row.get("v")) for row in target.rows("t")])
    source.execute("UPDATE t SET id = 3 WHERE id = 2; DELETE FROM t WHERE id = 1")
    mirror.wait_until("the changes are copied", lambda: [(int(row["id"]), str(row["v"])) for row in target.rows("t")] == [(3, stored)])
