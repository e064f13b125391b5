"""Catalogs from JARs: a small one of our own (`programs/Shelf.java`), Paimon's and Flink's JDBC catalog.

Each JVM costs seconds of CPU time, so most of these tests are nightly.
"""

import collections
import contextlib
import json
import os
import subprocess
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from harness.checks import until
from harness.install import PGJDBC_VERSION
from harness.jobs.job import KEYS, Job, wait_for
from harness.jobs.runner import SqlRunner, with_clause
from harness.paths import FOREIGN, PROGRAMS
from harness.peers.connector_jars import FLINK, OLD_FLINK, compile_shelf, downloaded, is_alive, jvms, settings
from harness.servers.postgres import Postgres
from processes import Cluster

pytestmark = pytest.mark.needs("flink", "java-modules")


@pytest.fixture(scope="module")
def shelf(module_directory: str) -> Path:
    return compile_shelf(Path(module_directory))


def catalog(name: str, kind: str, **options: object) -> str:
    return f"CREATE CATALOG {name} {with_clause({'type': kind}, **options)};\n"


def output(sql: SqlRunner, script: str) -> list[str]:
    return [line for line in sql.succeeds(script, "-p", "1").stdout.splitlines() if line]


def files(name: str, columns: str, path: object) -> str:
    return f"CREATE TEMPORARY TABLE {name} ({columns}) {with_clause({'connector': 'filesystem'}, path=path, format='csv')};\n"


def committed(directory: Path) -> list[str]:
    return sorted(line for file in directory.glob("part-*") for line in file.read_text().splitlines())


def test_a_catalog_stores_tables_and_views_of_built_in_connectors(binary: str, directory: str, shelf: Path) -> None:
    Path(directory, "events", "k=a").mkdir(parents=True)
    Path(directory, "events", "k=a", "rows.csv").write_text("1,2024-01-01 00:00:01\n2,2024-01-01 00:00:02\n3,2024-01-01 00:01:00\n")
    script = catalog("c", "shelf") + f"""
        USE CATALOG c; SHOW CURRENT DATABASE; CREATE DATABASE db; CREATE DATABASE IF NOT EXISTS db; USE db;
        CREATE TABLE events (
            n INT COMMENT 'it''s n', ts TIMESTAMP(3), k STRING, twice AS n * 2, size BIGINT METADATA FROM 'file.size' VIRTUAL,
            WATERMARK FOR ts AS ts - INTERVAL '1' SECOND, PRIMARY KEY (n) NOT ENFORCED
        ) PARTITIONED BY (k) WITH ('connector' = 'filesystem', 'path' = '{directory}/events', 'format' = 'json');
        ALTER TABLE events SET ('format' = 'csv');
        CREATE VIEW sums AS SELECT k, SUM(twice) AS total FROM TUMBLE(TABLE events, DESCRIPTOR(ts), INTERVAL '1' MINUTE)
            GROUP BY k, window_start, window_end;
        CREATE TABLE old (n INT) DISTRIBUTED BY HASH(n) INTO 2 BUCKETS WITH ('connector' = 'blackhole'); ALTER TABLE old RENAME TO buckets;
        SHOW CREATE TABLE buckets; DROP TABLE buckets; DROP TABLE IF EXISTS sums;
        SHOW TABLES; SHOW VIEWS; DESCRIBE events; DESCRIBE sums;
        USE main; SELECT * FROM db.sums; DROP VIEW db.sums; SHOW TABLES FROM db; DROP DATABASE db CASCADE; SHOW DATABASES;"""
    assert output(SqlRunner(binary, settings(shelf)), script) == [
        "current database name", "main",
        "CREATE TABLE `c`.`db`.`buckets` (", "  `n` INT", ")", "DISTRIBUTED BY HASH(`n`) INTO 2 BUCKETS", "WITH (", "  'connector' = 'blackhole'", ")",
        "table name", "events", "sums", "view name", "sums",
        "name,type,null,key,extras,watermark,comment",
        "n,INT,FALSE,PRI(n),,,it's n",
        "ts,TIMESTAMP(3) *ROWTIME*,TRUE,,,`ts` - INTERVAL '1' SECOND,",
        "k,STRING,TRUE,,,,",
        "twice,INT,FALSE,,AS `n` * 2,,",
        "size,BIGINT,TRUE,,METADATA FROM 'file.size' VIRTUAL,,",
        "name,type,null,key,extras,watermark", "k,STRING,TRUE,,,", "total,INT,FALSE,,,",
        "k,total", "a,6", "a,6",
        "table name", "events", "database name", "main",
    ]


@pytest.mark.parametrize("flink", [FLINK, pytest.param(OLD_FLINK, marks=[pytest.mark.nightly, pytest.mark.needs("old-pyflink")])], ids=["2.x", "1.20"])
def test_the_catalogs_factory_gets_its_own_table(binary: str, directory: str, shelf: Path, flink: Path) -> None:
    script = catalog("c", "shelf", directory=directory) + """
        USE CATALOG c; SET 'execution.runtime-mode' = 'batch';
        CREATE TABLE copied AS SELECT origin || ' ' || CAST(twice AS STRING) AS line FROM numbers /*+ OPTIONS('rows' = '2') */;"""
    SqlRunner(binary, settings(shelf, flink=flink)).succeeds(script, "-p", "1")
    assert Path(directory, "copied").read_text().splitlines() == ["c.main.numbers BATCH 0", "c.main.numbers BATCH 2"]


@pytest.mark.nightly
def test_a_table_program_uses_a_catalog_from_its_own_jar(binary: str, directory: str, shelf: Path) -> None:
    command = [binary, "run", str(shelf), "-c", "com.acme.Shelf$Program", "-p", "1", directory]
    done = subprocess.run(command, env=os.environ | {"FLINK_HOME": str(FLINK)}, check=False, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    assert Path(directory, "copied").read_text().splitlines() == ["c.main.numbers STREAMING"] * 2


def test_an_unknown_type_names_add_jar(binary: str) -> None:
    sql = SqlRunner(binary)
    sql.environment = {key: value for key, value in os.environ.items() if key != "FLINK_HOME"}
    sql.fails(catalog("c", "paimon"), "unknown catalog 'type' = 'paimon'", "ADD JAR")

    sql.preamble = settings() + "SET 'java.executable' = '/no/java';"
    sql.succeeds(catalog("c", "generic_in_memory"))
    sql.fails(catalog("c", "paimon"), "catalog `c`", "cannot start Java with `/no/java`")
    sql.fails(catalog("c", "jdbc", base_url="jdbc:crate://127.0.0.1"), "cannot start Java")


class GatewaySession:
    """A session that survives the errors of its statements."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.path = "/v4/sessions/" + cluster.ask("/v4/sessions", "POST", {}, timeout=60)["sessionHandle"]

    def run(self, statement: str) -> str:
        """The first page of the result, or the error, as JSON."""
        operation = self.cluster.ask(f"{self.path}/statements", "POST", {"statement": statement}, timeout=300)["operationHandle"]
        url = f"http://127.0.0.1:{self.cluster.rest['jm0']}{self.path}/operations/{operation}/result/0"

        def page() -> str:
            try:
                text = urllib.request.urlopen(url, timeout=300).read().decode()
            except urllib.error.HTTPError as error:
                text = error.read().decode()
            return "" if json.loads(text).get("resultType") == "NOT_READY" else text

        return str(until(statement, page, 400))


@pytest.fixture
def cluster(binary: str, directory: str, cleanup: contextlib.ExitStack) -> Cluster:
    cluster = Cluster(binary, f"keeper:{binary}", f"{directory}/cluster", job_managers=1, task_managers=1)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()
    return cluster


@pytest.mark.nightly
@pytest.mark.timeout(1200)
def test_a_failing_catalog_fails_one_statement_and_leaks_no_secret(directory: str, shelf: Path, cluster: Cluster) -> None:
    session = GatewaySession(cluster)
    for statement in settings(shelf).splitlines():
        session.run(statement)

    for statement, expected in [
        (catalog("c", "shelves"), "Could not find any factory for identifier 'shelves'"),
        (catalog("c", "shelf", unreachable="yes", password="hunter2"), "cannot log in with"),
        (catalog("c", "shelf", directory=directory, password="hunter2"), "OK"),
        ("SELECT * FROM c.main.denied", "access denied for ******"),
        ("SELECT * FROM c.main.missing", "does not exist"),
        ("SHOW CREATE CATALOG c", "'password' = '******'"),
        ("SHOW CREATE TABLE c.main.numbers", "WITH (\\n  'rows' = '6'\\n)"),
        ("EXPLAIN SELECT n FROM c.main.numbers", "numbers"),
        ("SELECT n FROM c.main.numbers /*+ OPTIONS('typo' = '1') */", "unknown options [typo]"),
        ("CREATE TABLE c.main.numbers (n INT)", "already exists"),
        ("ALTER TABLE c.main.numbers ADD x INT", "only the options and the name"),
        ("TRUNCATE TABLE c.main.numbers", "errors"),
        ("CREATE TABLE local_table (n INT) WITH ('connector' = 'datagen')", "OK"),
        ("CREATE VIEW c.main.v AS SELECT n FROM local_table", "qualify their names"),
        ("CREATE TABLE liked LIKE c.main.numbers", "OK"),
        ("SELECT n FROM liked", "'connector'"),
        ("DESCRIBE c.main.crash", "JVM exited (exit status: 7)"),
        ("DESCRIBE c.main.numbers", "*ROWTIME*"),
        ("DESCRIBE c.main.hang", "did not respond within 180 s"),
        ("SHOW DATABASES FROM c", "main"),
    ]:
        result = session.run(statement)
        assert expected in result and "hunter2" not in result, (statement, result)

    workers = jvms(cluster.running["jm0"].pid)
    assert workers
    session.run("DROP CATALOG c")
    until("no JVM outlives its catalog", lambda: not any(map(is_alive, workers)))
    assert not [log for log in Path(directory).rglob("*.log") if "hunter2" in log.read_text()]


@pytest.mark.nightly
@pytest.mark.timeout(1200)
def test_a_cluster_restarts_a_job_after_its_table_is_altered(directory: str, shelf: Path, cluster: Cluster) -> None:
    out, jar = Path(directory, "out"), Path(directory, "uploaded.jar")
    jar.write_bytes(shelf.read_bytes())
    script = settings() + f"SET 'pipeline.jars' = '{jar}'; SET 'execution.checkpointing.interval' = '300 ms'; SET 'parallelism.default' = '1';"
    script += catalog("c", "shelf", directory=directory) + "USE CATALOG c;" + files("copies", "n BIGINT, twice BIGINT", out)
    script += "CREATE VIEW slow AS SELECT n, twice FROM numbers /*+ OPTIONS('rows' = '1000000', 'rate' = '100') */;"
    job = cluster.submit(script + "INSERT INTO copies SELECT * FROM slow;")
    jar.unlink()
    cluster.until("rows are committed", lambda: committed(out), 300)

    cluster.kill("tm0")
    cluster.kill("jm0")
    Path(directory, "added").touch()
    before = len(committed(out))
    cluster.start("jm0")
    cluster.start("tm0")
    cluster.until("more rows are committed", lambda: len(committed(out)) > before + 300, 300)

    Path(directory, "retyped").touch()
    jvms(cluster.running["tm0"].pid)[-1].kill()
    cluster.until("the new type is reported", lambda: "no longer has the column `n`" in json.dumps(cluster.ask(f"/jobs/{job}/exceptions")), 300)
    cluster.stop_all()
    rows = committed(out)
    assert rows == sorted(f"{n},{2 * n}" for n in range(len(rows)))


def write_to_paimon(warehouse: str, *changes: str) -> None:
    class_path = ":".join([*map(str, downloaded("paimon")), f"{OLD_FLINK}/lib/*"])
    subprocess.run(["java", "-XX:TieredStopAtLevel=1", "-cp", class_path, PROGRAMS / "PaimonWriter.java", warehouse, *changes], check=True, capture_output=True)


@pytest.mark.nightly
@pytest.mark.timeout(1800)
@pytest.mark.needs("paimon-jar", "old-pyflink")
def test_paimon_is_read_as_a_snapshot_and_as_a_changelog(binary: str, directory: str, cleanup: contextlib.ExitStack) -> None:
    warehouse = f"{directory}/warehouse"
    preamble = settings(*downloaded("paimon"), flink=OLD_FLINK) + catalog("lake", "paimon", warehouse=warehouse) + "USE CATALOG lake;"
    sql = SqlRunner(binary, preamble)
    sql.succeeds("""
        CREATE DATABASE shop; USE shop;
        CREATE TABLE orders (
            region STRING, id INT COMMENT 'the id', amount BIGINT, ts TIMESTAMP(3), twice AS amount * 2, WATERMARK FOR ts AS ts,
            PRIMARY KEY (region, id) NOT ENFORCED
        ) PARTITIONED BY (region) WITH ('bucket' = '2');
        ALTER TABLE orders SET ('continuous.discovery-interval' = '200 ms');
        CREATE TABLE copied AS SELECT 1 AS n;""")
    write_to_paimon(warehouse, "+I,eu,1,10 +I,eu,2, +I,us,3,30", "+U,eu,1,11 -D,us,3,30 +I,us,4,40")

    assert output(sql, """
        USE shop; SHOW TABLES; SHOW PARTITIONS orders; SHOW COLUMNS FROM orders LIKE 'id'; SET 'execution.runtime-mode' = 'batch';
        SELECT id, twice FROM orders ORDER BY id;
        SELECT SUM(amount) AS first_total FROM orders /*+ OPTIONS('scan.snapshot-id' = '1') */;
        SELECT COUNT(*) AS snapshots FROM `orders$snapshots`;""") == [
        "table name", "copied", "orders", "partition name", "region=eu", "region=us",
        "name,type,null,key,extras,watermark,comment", 'id,INT,FALSE,"PRI(region, id)",,,the id',
        "id,twice", "1,22", "2,", "4,80", "first_total", "40", "snapshots", "2",
    ]

    out = Path(directory, "out")
    sink = f"CREATE TEMPORARY TABLE changes (id INT, amount BIGINT) {with_clause({'connector': 'filesystem'}, path=out, format='debezium-json')};"
    job = Job(binary, preamble + KEYS.format(directory=directory) + sink + "INSERT INTO changes SELECT id, amount FROM shop.orders;", directory)
    cleanup.callback(job.kill)

    def current_rows() -> set[tuple[int, int | None, int]]:
        """Each row of the sink's changelog, with how often it was added rather than retracted."""
        counts: collections.Counter[tuple[int, int | None]] = collections.Counter()
        for event in map(json.loads, committed(out)):
            for side, sign in (("before", -1), ("after", 1)):
                if event.get(side):
                    counts[event[side]["id"], event[side]["amount"]] += sign
        return {(*row, count) for row, count in counts.items() if count}

    job.command += ["-p", "2"]
    job.start()
    wait_for(lambda: current_rows() == {(1, 11, 1), (2, None, 1), (4, 40, 1)}, "the snapshot is read", job)
    job.kill()
    write_to_paimon(warehouse, "+U,eu,2,20 -D,eu,1,11", "add-column", "+I,us,5,50")
    job.command[-1] = "1"
    job.start()
    wait_for(lambda: current_rows() == {(2, 20, 1), (4, 40, 1), (5, 50, 1)}, "the later changes are read", job)


@pytest.mark.nightly
@pytest.mark.needs("jdbc-jar", "pgjdbc")
def test_flinks_jdbc_catalog_reads_and_writes(binary: str, postgres: Postgres) -> None:
    postgres.ask("CREATE TABLE prices (id INT PRIMARY KEY, price NUMERIC(8, 2)); CREATE TABLE totals (k INT PRIMARY KEY, total NUMERIC(10, 2)); "
                 "INSERT INTO prices VALUES (1, 1.5), (2, 2.25), (3, 4), (4, NULL)")
    server, database = postgres.url.rsplit("/", 1)
    preamble = settings(*downloaded("jdbc"), FOREIGN / f"postgres/postgresql-{PGJDBC_VERSION}.jar") + "SET 'java.catalogs' = 'jdbc';"
    preamble += catalog("pg", "jdbc", base_url=server, default_database=database, username=postgres.user, password="hunter2") + "USE CATALOG pg;"
    lines = output(SqlRunner(binary, preamble), """
        SHOW TABLES; SHOW CREATE TABLE prices; INSERT INTO totals SELECT MOD(id, 2), SUM(price) FROM prices GROUP BY MOD(id, 2);""")
    assert {"public.prices", "public.totals"} <= set(lines) and "hunter2" not in str(lines), lines
    assert postgres.ask("SELECT k, total FROM totals ORDER BY k") == ["0,2.25", "1,5.50"]
