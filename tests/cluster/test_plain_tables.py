"""Tables without a connector on a cluster: results beside PostgreSQL's, transactions, clients, and durability through kills."""

import base64
import collections
import datetime
import json
import random
import re
import subprocess
import threading
import time
import urllib.request
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.postgres_cluster import PostgresCluster
from harness.clusters.secured_cluster import PASSWORD
from harness.generators.write_generator import TABLES, WriteGenerator
from harness.install import PGJDBC_VERSION
from harness.jobs import sqllogictest
from harness.jobs.large_state import file_sizes
from harness.paths import FOREIGN, PROGRAMS, ROOT
from harness.peers.postgres_drivers import connect, engine_of, outcome

psycopg = pytest.importorskip("psycopg")

SLT_FILES = sorted((ROOT / "tests/sql/slt").glob("*.slt"))


@pytest.fixture(scope="module")
def host(binary: str, module_directory: str) -> Iterator[PostgresCluster]:
    keys = [f"security.rest.audit-log={module_directory}/audit.log"]
    cluster = PostgresCluster(binary, f"{module_directory}/cluster", keys=keys, task_managers=2, slots=2)
    cluster.audit_log = f"{module_directory}/audit.log"
    try:
        cluster.start_all()
        yield cluster
    finally:
        cluster.stop_all()


@pytest.fixture
def db(host):
    with connect(host.url("jm0", "jm1")) as connection:
        yield connection


def unordered(result):
    return collections.Counter(result) if isinstance(result, list) else result


def rest(host, method, path, body=None):
    request = urllib.request.Request(f"http://127.0.0.1:{host.rest['jm1']}{path}", body and json.dumps(body).encode(), method=method)
    request.add_header("authorization", "Basic " + base64.b64encode(f"operate:{PASSWORD}".encode()).decode())
    with urllib.request.urlopen(request, timeout=60) as response:
        return json.load(response)


def command(host, *words):
    done = host.command("jm0", "operate", *words)
    return done.stdout + done.stderr


def job_of(host, table):
    return next(one["jobid"] for one in rest(host, "GET", "/v1/streamkeeper/tables")["tables"] if one["name"] == table)


@pytest.mark.needs("postgres")
def test_random_writes_have_postgresqls_results(db, postgres, parameters):
    args = parameters(transactions=(80, 3000))
    generator = WriteGenerator(args.seed)
    totals = "SELECT k.n, count(*) AS pairs, sum(b.d) AS total FROM keyed k LEFT JOIN bag b ON b.id = k.id GROUP BY k.n"
    with connect(f"postgresql://postgres@127.0.0.1:{postgres.port}/postgres") as oracle:
        for statement in TABLES:
            assert outcome(db, statement) == outcome(oracle, statement)
        db.execute(f"CREATE MATERIALIZED VIEW totals AS {totals}")

        seen = set()
        for number in range(1, args.transactions + 1):
            statements = generator.statements()
            for statement in [*statements, "SELECT * FROM keyed", "SELECT * FROM bag"]:
                expected = outcome(oracle, statement)
                assert unordered(outcome(db, statement)) == unordered(expected), f"{statement}\nof {statements}"
                seen.add(expected if isinstance(expected, str) else "rows")
            if number % 40 == 0:
                db.execute("FLUSH")
                assert unordered(outcome(db, "SELECT * FROM totals")) == unordered(outcome(oracle, totals))
    assert {"23505", "23502", "ROLLBACK"} <= seen
    assert {tag.split()[0] for tag in seen if not tag.endswith(" 0")} >= {"INSERT", "UPDATE", "DELETE"}


@pytest.mark.parametrize("path", SLT_FILES, ids=lambda path: path.stem)
def test_sqllogictest_files(db, path):
    sqllogictest.run(db, path)


@pytest.mark.nightly
@pytest.mark.needs("sqllogictest")
def test_the_standard_sqllogictest_runner(host):
    login = ["--host", "127.0.0.1", "--port", str(host.ports["jm0"]), "--user", "operate", "--pass", PASSWORD]
    for engine in ["postgres", "postgres-extended"]:
        runner = [FOREIGN / "sqllogictest/bin/sqllogictest", "--engine", engine, *login, *SLT_FILES]
        done = subprocess.run(runner, capture_output=True, text=True, timeout=300, check=False)
        assert done.returncode == 0, done.stdout + done.stderr


def test_a_table_that_mentions_a_connector_stores_rows(db):
    db.execute("CREATE TABLE cables (id int, kind text DEFAULT 'connector')")
    db.execute("INSERT INTO cables (id) VALUES (1)")
    assert db.execute("SELECT * FROM cables").fetchall() == [(1, "connector")]
    db.execute("DROP TABLE cables")


def test_transactions_are_honoured_or_rejected_by_name(host, db):
    db.execute("CREATE TABLE a (id int PRIMARY KEY); CREATE TABLE b (id int)")
    with connect(host.url("jm1"), autocommit=False) as first, connect(host.url("jm0"), autocommit=False) as second:
        for connection in (first, second):
            connection.execute("INSERT INTO a VALUES (1)")
        assert outcome(db, "SELECT * FROM a") == []
        first.commit()
        with pytest.raises(psycopg.errors.UniqueViolation):
            second.commit()

        for statements, state in [
            (["INSERT INTO b VALUES (2)", "INSERT INTO a VALUES (1)"], "23505"),
            (["INSERT INTO a VALUES (2)", "FLUSH"], "0A000"),
            (["INSERT INTO a VALUES (2)", "SAVEPOINT s", "INSERT INTO a VALUES (3)", "ROLLBACK TO s"], "0A000"),
            (["SET TRANSACTION ISOLATION LEVEL SERIALIZABLE", "INSERT INTO a VALUES (2)"], "0A000"),
            (["SET TRANSACTION READ ONLY", "DELETE FROM a"], "25006"),
        ]:
            assert [outcome(first, statement) for statement in statements][-1] == state, statements
            first.commit()
        assert outcome(db, "SELECT * FROM a UNION ALL SELECT * FROM b") == [(1,)]

        first.execute("INSERT INTO a VALUES (2)")
        with pytest.raises(psycopg.errors.UniqueViolation), first.transaction():
            first.execute("INSERT INTO a VALUES (1)")
        first.commit()
        second.execute("DELETE FROM a")
        second.close()
    assert outcome(db, "INSERT INTO a VALUES (3); INSERT INTO a VALUES (1)") == "23505"
    assert outcome(db, "SELECT * FROM a ORDER BY id") == [(1,), (2,)]


@pytest.mark.nightly
def test_an_idle_transaction_loses_its_lock_to_a_waiting_one(host, db):
    db.execute("CREATE TABLE contended AS SELECT 0 AS n")
    with connect(host.url("jm1"), autocommit=False) as idle:
        idle.execute("UPDATE contended SET n = n + 1")
        db.execute("UPDATE contended SET n = n + 10")
        with pytest.raises(psycopg.errors.SerializationFailure):
            idle.commit()
    assert outcome(db, "SELECT n FROM contended") == [(10,)]


@pytest.mark.nightly
def test_an_idle_table_frees_the_storage_of_deleted_rows(db, module_directory):
    earlier = file_sizes(Path(module_directory))

    def stored_bytes():
        return sum(size for name, size in file_sizes(Path(module_directory)).items() if name.endswith(".run") and name not in earlier)

    db.execute("CREATE TABLE shrinking (k BIGINT PRIMARY KEY, v TEXT)")
    db.execute("INSERT INTO shrinking SELECT n, repeat(md5(n::text), 10) FROM generate_series(1, 20000) n")
    full_bytes = stored_bytes()
    db.execute("DELETE FROM shrinking WHERE k > 4000")
    until("at most twice the live rows are stored", lambda: stored_bytes() < full_bytes * 2 / 5)
    assert outcome(db, "SELECT count(*) FROM shrinking") == [(4000,)]


ROWS = [
    (1, True, 2**53 + 1, -0.1, Decimal("-12345.060"), "grüß\t'dich'\n\\N", b"\0\xff", datetime.date(1999, 12, 31), datetime.time(12, 30, 45),
     datetime.datetime.fromisoformat("2024-02-29 12:30:45.123456"), datetime.datetime.fromisoformat("2024-02-29 12:30:45+02"),
     datetime.timedelta(days=1, seconds=2), [1, None]),
    (2, *[None] * 12),
]
TYPES = ["int4", "bool", "int8", "float8", "numeric", "text", "bytea", "date", "time", "timestamp", "timestamptz", "interval", "int4[]"]


def await_definition(connection, table):
    """A catalog change reaches the other JobManagers asynchronously."""
    until(f"the JobManager knows {table}", lambda: (table,) in outcome(connection, "SHOW TABLES"))


@pytest.mark.parametrize("way", ["text", "binary", "copy", "copy binary"])
def test_psycopg_loads_every_type(host, db, way):
    name = "kinds_" + way.replace(" ", "_")
    with connect(host.url(), autocommit=False) as connection, connection.cursor() as cursor:
        cursor.execute(f"CREATE TABLE {name} ({', '.join(f'c{at} {kind}' for at, kind in enumerate(TYPES))})")
        if way.startswith("copy"):
            with cursor.copy(f"COPY {name} FROM STDIN {way.removeprefix('copy')}") as copy:
                copy.set_types(TYPES)
                for row in ROWS:
                    copy.write_row(row)
        else:
            cursor.executemany(f"INSERT INTO {name} VALUES ({', '.join(['%' + way[0]] * len(TYPES))})", ROWS)
        assert cursor.rowcount == len(ROWS)
    await_definition(db, name)
    assert outcome(db, f"SELECT * FROM {name} ORDER BY c0") == ROWS


def test_a_bad_line_of_a_copy_is_named_and_nothing_is_loaded(db):
    db.execute("CREATE TABLE loaded (id int PRIMARY KEY, v text)")
    lines = [f"{id},v\n" for id in range(20_000)]
    for bad, error, message in [("x,v\n", psycopg.errors.InvalidTextRepresentation, "line 9002: "), ("5,v\n", psycopg.errors.UniqueViolation, r"\(5\)")]:
        with pytest.raises(error, match=message), db.cursor().copy("COPY loaded FROM STDIN CSV HEADER") as copy:
            copy.write("".join(["id,v\n", *lines[:9000], bad, *lines[9000:]]))
    assert outcome(db, "SELECT count(*) FROM loaded") == [(0,)]


def test_pandas_loads_and_replaces_a_table(host):
    pandas = pytest.importorskip("pandas")
    pytest.importorskip("sqlalchemy")
    count = 1200
    frame = pandas.DataFrame({"Name": [f"n{at}" for at in range(count)], "price": [at / 4 if at else None for at in range(count)], "ok": True,
                              "at": pandas.date_range("2024-01-01", periods=count, freq="min", unit="us")})
    engine = engine_of(host)
    for part, options in [(frame.head(50), {}), (frame, {"if_exists": "replace", "method": "multi"}), (frame.head(9), {"if_exists": "delete_rows"})]:
        part.to_sql("frame", engine, **options)
        read = pandas.read_sql('SELECT * FROM frame ORDER BY "index"', engine, index_col="index")
        pandas.testing.assert_frame_equal(read, part, check_names=False, check_index_type=False)


@pytest.mark.needs("pgjdbc")
def test_jdbc_loads_a_table(host, db):
    url = f"jdbc:postgresql://127.0.0.1:{host.ports['jm1']}/shop?user=operate&password={PASSWORD.replace(' ', '%20')}"
    java = ["java", "-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", f"{FOREIGN}/postgres/postgresql-{PGJDBC_VERSION}.jar"]
    done = subprocess.run([*java, f"{PROGRAMS}/LoadByJdbc.java", url], capture_output=True, text=True, timeout=300, check=False)
    assert done.stdout.split() == ["300", "1", "2"], done.stderr
    await_definition(db, "by_jdbc")
    assert outcome(db, "SELECT count(*), sum(price), max(at) FROM by_jdbc") == [(302, Decimal("457.50"), datetime.datetime.fromisoformat("2024-01-02 03:04:05"))]


def test_the_shell_a_script_the_gateway_and_the_web_ui_write(host, db):
    script = "CREATE TABLE shared (id INT PRIMARY KEY NOT ENFORCED, via STRING); INSERT INTO shared VALUES (1, 'shell'), (9, 'gone'); SELECT COUNT(*) FROM shared"
    assert command(host, "sql", "--format", "csv", "-e", script).split()[-1] == "2"
    assert "1 row deleted" in command(host, "run", "-e", "INSERT INTO shared VALUES (2, 'run'); DELETE FROM shared WHERE id = 9; FLUSH")

    session = "/v1/sessions/" + rest(host, "POST", "/v1/sessions", {"properties": {}})["sessionHandle"]
    operation = rest(host, "POST", f"{session}/statements", {"statement": "INSERT INTO shared VALUES (3, 'gateway')"})["operationHandle"]
    page = until("the write ends", lambda: rest(host, "GET", f"{session}/operations/{operation}/result/0").get("results"))
    assert page["data"] == [{"kind": "INSERT", "fields": [1]}]

    [step] = rest(host, "POST", "/v1/streamkeeper/sql", {"script": "UPDATE shared SET via = UPPER(via) WHERE id > 1"})["steps"]
    write = rest(host, "POST", "/v1/streamkeeper/writes", {"spec": step["spec"]})["writeid"]
    assert until("the write ends", lambda: rest(host, "GET", f"/v1/streamkeeper/writes/{write}")["result"])["message"] == "2 rows updated"
    assert outcome(db, "SELECT via FROM shared ORDER BY id") == [("shell",), ("RUN",), ("GATEWAY",)]

    assert "division" in command(host, "sql", "-e", "CREATE TABLE failed AS SELECT 1 / (id - 1) AS x FROM shared").lower()
    assert outcome(db, "SELECT * FROM failed") == "42P01"
    command(host, "run", "-e", "DROP TABLE shared; CREATE TABLE shared (id INT PRIMARY KEY NOT ENFORCED, via STRING); INSERT INTO shared VALUES (4, 'new')")
    assert outcome(db, "SELECT * FROM shared") == [(4, "new")]


def test_writes_need_the_role_operate_and_are_audited(host, db):
    db.execute("CREATE TABLE guarded (id int, secret text); INSERT INTO guarded VALUES (1, 'hunter2'); UPDATE guarded SET secret = 'hunter2'")
    with connect(host.url(user="see")) as reader:
        for statement in ["INSERT INTO guarded VALUES (2)", "UPDATE guarded SET id = 2", "DELETE FROM guarded", "TRUNCATE guarded", "COPY guarded FROM STDIN"]:
            assert outcome(reader, statement) == "42501", statement
        assert outcome(reader, "SELECT id FROM guarded") == [(1,)]
    assert host.send("jm0", "POST", "/v1/streamkeeper/writes", "see")[0] == 403

    with open(host.audit_log) as file:
        log = file.read()
    assert "INSERT default_database.guarded" in log
    assert "UPDATE default_database.guarded" in log
    assert "hunter2" not in log


def test_only_drop_removes_rows_and_a_savepoint_restores_them(host, db):
    db.execute("CREATE TABLE template (id int); CREATE TABLE precious AS SELECT 42 AS n")
    assert "template" not in command(host, "list")

    job = job_of(host, "precious")
    for words in [["cancel", job], ["stop", job, "--savepoint-path", f"{host.directory}/savepoints"]]:
        assert "DROP TABLE" in command(host, *words)
    assert outcome(db, "ALTER TABLE precious SET ('connector' = 'print')") == "0A000"
    assert "error" not in command(host, "gc", "--yes")
    savepoint = re.search(rf"{host.directory}/savepoints/\S+", command(host, "savepoint", job, f"{host.directory}/savepoints"))[0]

    db.execute("UPDATE precious SET n = 43")
    db.execute(f"CREATE TABLE restored (n int); ALTER TABLE restored SET ('execution.state-recovery.path' = '{savepoint}')")
    db.execute("INSERT INTO restored SELECT n FROM precious")
    assert outcome(db, "SELECT n FROM restored ORDER BY n") == [(42,), (43,)]


class Writer(threading.Thread):
    """Inserts unique rows and increments a shared counter, and records which of its writes may have taken effect."""

    def __init__(self, url, number, seed, stop):
        super().__init__()
        self.url, self.number, self.stop, self.rng = url, number, stop, random.Random(seed * 100 + number)
        self.acknowledged, self.unknown, self.problems = collections.Counter(), collections.Counter(), []

    def write(self, connection, serial):
        ids = [(self.number, serial, part) for part in range(3)]
        if self.rng.random() < 0.3:
            write, statement = "increment", "UPDATE counter SET n = n + 1"
        else:
            write, statement = (self.number, serial), f"INSERT INTO log VALUES {', '.join(map(str, ids))}"
        try:
            connection.execute(statement)
        except psycopg.Error as error:
            if error.sqlstate in (None, "40003"):
                self.unknown[write] += 1
            elif error.sqlstate not in ("40001", "55000", "58000"):
                self.problems.append(error)
            raise

        self.acknowledged[write] += 1
        read = f"SELECT count(*) FROM log WHERE writer = {self.number} AND serial = {serial}"
        if write != "increment" and serial % 5 == 0 and connection.execute(read).fetchall() != [(3,)]:
            self.problems.append(f"{write} is acknowledged, but not visible")

    def run(self):
        serials = iter(range(10**9))
        while not self.stop.wait(0.05):
            try:
                with connect(self.url, connect_timeout=2) as connection:
                    while not self.stop.wait(0.02):
                        self.write(connection, next(serials))
            except psycopg.Error:
                continue


def test_no_acknowledged_write_is_lost_or_repeated_through_kills(host, parameters):
    # With the ballast, the table is large enough for incremental checkpoints.
    args = parameters(rounds=(1, 8), ballast=(0, 50_000), victim_step=(3, 1))
    with connect(host.url("jm0")) as db:
        db.execute("CREATE TABLE log (writer int, serial int, part int); CREATE TABLE counter AS SELECT 0 AS n")
        db.execute("CREATE MATERIALIZED VIEW parts AS SELECT writer, serial, count(*) AS n FROM log GROUP BY writer, serial")
        with db.cursor().copy("COPY log FROM STDIN") as copy:
            copy.write("".join(f"-1\t{serial}\t{part}\n" for serial in range(args.ballast) for part in range(3)))

    rng, stop = random.Random(args.seed), threading.Event()
    writers = [Writer(host.url(*names), number, args.seed, stop) for number, names in enumerate([("jm0", "jm1"), ("jm1", "jm0")] * 2)]

    def await_progress():
        before = [writer.acknowledged.total() for writer in writers]
        until("all writers make progress", lambda: all(writer.acknowledged.total() > count + 2 for writer, count in zip(writers, before, strict=True)), 120)

    try:
        for writer in writers:
            writer.start()
        for _ in range(args.rounds):
            everything = list(host.running)
            victims = [[name] for name in everything[:: args.victim_step]] + [everything]
            for names in rng.sample(victims, len(victims)):
                await_progress()
                time.sleep(rng.random() / 10)
                for name in names:
                    host.kill(name)
                for name in names:
                    host.start(name)
        await_progress()
    finally:
        stop.set()
        for writer in writers:
            writer.join()

    acknowledged = sum((writer.acknowledged for writer in writers), collections.Counter())
    unknown = sum((writer.unknown for writer in writers), collections.Counter())
    print(f"{acknowledged.total()} writes were acknowledged, and {unknown.total()} have an unknown outcome")
    acknowledged.update((-1, serial) for serial in range(args.ballast))
    assert [problem for writer in writers for problem in writer.problems] == []
    with connect(host.url("jm0", "jm1")) as db:
        db.execute("FLUSH")
        [(increments,)] = outcome(db, "SELECT n FROM counter")
        assert 0 <= increments - acknowledged.pop("increment") <= unknown["increment"]

        stored = collections.Counter(outcome(db, "SELECT writer, serial FROM log"))
        assert set(stored.values()) == {3}
        assert set(acknowledged) <= set(stored) <= set(acknowledged) | set(unknown)
        assert {(writer, serial): n for writer, serial, n in outcome(db, "SELECT * FROM parts")} == stored
