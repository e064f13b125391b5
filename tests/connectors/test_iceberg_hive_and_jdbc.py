"""Iceberg's Hive and JDBC catalogs on real servers, shared with PyIceberg and Iceberg's Java library."""

import itertools
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from types import SimpleNamespace

import pytest

from harness.jobs.local_sql import run_sql, sql_error, sql_rows
from harness.jobs.runner import with_clause
from harness.paths import FOREIGN, PROGRAMS
from harness.proxies.faulty_proxy import FaultyProxy
from harness.servers.hive import JAVA, Metastore, hive_home
from harness.servers.kerberos import REALM, Kdc
from server import free_port

pytest.importorskip("pyiceberg")
pytest.importorskip("thrift")

import pyarrow as pa
from hive_metastore.ThriftHiveMetastore import Client
from hive_metastore.ttypes import GetTableRequest
from pyiceberg.catalog.hive import HiveCatalog
from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.exceptions import CommitFailedException

pytestmark = pytest.mark.needs("postgres")

HIVE = [pytest.param("hive3", marks=pytest.mark.needs("hive3")), pytest.param("hive4", marks=[pytest.mark.needs("hive4"), pytest.mark.nightly])]
JDBC = ["postgresql", pytest.param("mysql", marks=[pytest.mark.needs("mariadb"), pytest.mark.nightly])]
DATABASE_NUMBERS = itertools.count()


def use_catalog(options):
    return f"CREATE CATALOG c {with_clause(options, type='iceberg')}; USE CATALOG c;"


@pytest.fixture(scope="module")
def metastores(postgres, module_directory):
    """Starts the metastore of a major version on first use."""
    started = {}

    def get(major):
        if major not in started:
            started[major] = Metastore(module_directory, postgres, major)
            stack.callback(started[major].stop)
            started[major].start()
        return started[major]

    with ExitStack() as stack:
        yield get


def hive_catalog(request, directory, cleanup):
    server = request.getfixturevalue("metastores")(int(request.param[-1]))
    # PyIceberg calls a method that Hive 4.0.1 has replaced.
    request.getfixturevalue("monkeypatch").setattr(Client, "get_table", lambda self, dbname, tbl_name: self.get_table_req(GetTableRequest(dbname, tbl_name)).table)
    proxy = FaultyProxy(server.port, cleanup)
    options = {"uri": f"thrift://127.0.0.1:{proxy.port}", "clients": 5, "property-version": 1, "warehouse": f"file://{directory}"}
    theirs = HiveCatalog("c", uri=server.uri, **{"lock-check-retries": "100", "lock-check-max-wait-time": "0.2"})
    return SimpleNamespace(options=options, proxy=proxy, theirs=theirs, server=server, commit=b"alter_table", java=["type=hive", f"uri={server.uri}"])


def jdbc_catalog(request, directory, cleanup, name):
    if request.param == "mysql":
        server, user, driver, no_tls = request.getfixturevalue("mariadb"), "root", "pymysql", "jdbc.useSSL"
        server.ask(f"CREATE DATABASE {name} CHARACTER SET utf8mb4", "mysql")
    else:
        server, user, driver, no_tls = request.getfixturevalue("postgres"), "postgres", "psycopg", "jdbc.ssl"
        server.ask(f"CREATE DATABASE {name}")

    proxy = FaultyProxy(server.port, cleanup)
    options = {"catalog-impl": "org.apache.iceberg.jdbc.JdbcCatalog", "uri": f"jdbc:{request.param}://127.0.0.1:{proxy.port}/{name}",
               "jdbc.user": user, no_tls: "false", "warehouse": directory}
    address = f"127.0.0.1:{server.port}/{name}"
    java = ["type=jdbc", f"uri=jdbc:{request.param}://{address}", f"jdbc.user={user}", f"warehouse={directory}", "jdbc.schema-version=V1",
            "jdbc.nullDatabaseMeansCurrent=true"]
    return SimpleNamespace(options=options, proxy=proxy, url=f"{request.param}+{driver}://{user}@{address}", commit=b"UPDATE iceberg_tables", java=java)


@pytest.fixture
def catalog(request, binary, directory, cleanup):
    """A catalog with a new current database, and the table `t` in it."""
    name = f"db{next(DATABASE_NUMBERS)}"
    is_hive = request.param.startswith("hive")
    catalog = hive_catalog(request, directory, cleanup) if is_hive else jdbc_catalog(request, directory, cleanup, name)
    retries = {"commit.retry.num-retries": 100, "commit.retry.max-wait-ms": 200}
    sql_rows(binary, use_catalog(catalog.options) + f"CREATE DATABASE {name}; CREATE TABLE {name}.t (n BIGINT) {with_clause(retries)}")
    if not is_hive:
        catalog.theirs = SqlCatalog("c", uri=catalog.url, warehouse=f"file://{directory}")
        cleanup.callback(catalog.theirs.close)

    catalog.database = name
    catalog.use = lambda more=None: use_catalog(catalog.options | (more or {})) + f"USE {name};"
    catalog.load = lambda table="t": catalog.theirs.load_table((name, table))
    catalog.rows = lambda: sorted(catalog.load().scan().to_arrow()["n"].to_pylist())
    return catalog


@pytest.mark.parametrize("catalog", HIVE + JDBC, indirect=True)
def test_tables_and_their_changes_are_shared_with_pyiceberg(binary, catalog):
    use, database = catalog.use(), catalog.database
    catalog.theirs.create_table((database, "theirs"), pa.schema([("n", pa.int64())])).append(pa.table({"n": [1]}))
    assert sql_rows(binary, use + """
        CREATE TABLE ours (note STRING COMMENT 'it''s 注', nested ROW<a ARRAY<INT>>, seen TIMESTAMP_LTZ(6), n BIGINT) WITH ('a' = '1', 'b' = '2');
        INSERT INTO ours (n) SELECT n FROM theirs;
        ALTER TABLE ours DROP (note, nested, seen);
        ALTER TABLE ours RESET ('a');
        SHOW TABLES""") == ["ours", "t", "theirs"]

    ours = catalog.load("ours")
    assert (ours.properties.get("a"), ours.properties["b"]) == (None, "2")
    ours.append(pa.table({"n": [2]}))
    connector = with_clause(catalog.options | {"catalog-name": "c", "catalog-database": database}, connector="iceberg")
    assert sql_rows(binary, f"CREATE TABLE ours (n BIGINT) {connector}; SELECT * FROM ours") == ["1", "2"]

    elsewhere = use_catalog(catalog.options)
    assert "not empty" in sql_error(binary, elsewhere + f"DROP DATABASE {database}")
    drops = "".join(f"DROP TABLE {database}.{table};" for table in ("ours", "t", "theirs"))
    assert database not in sql_rows(binary, elsewhere + drops + f"DROP DATABASE {database}; SHOW DATABASES")
    assert (database,) not in catalog.theirs.list_namespaces()


@pytest.mark.parametrize("catalog", HIVE + JDBC, indirect=True)
def test_commit_is_applied_once_if_its_request_or_response_is_lost(binary, catalog):
    for n, fault in enumerate([lambda forward: forward(), lambda _: None]):
        catalog.proxy.faults[catalog.commit] = fault
        sql_rows(binary, catalog.use({"hive.txn.timeout": 1}) + f"INSERT INTO t VALUES ({n})")
        assert not catalog.proxy.faults
    assert catalog.rows() == [0, 1]


@pytest.mark.parametrize("catalog", [HIVE[1], *JDBC], indirect=True)
def test_overtaken_commit_without_a_lock_overwrites_nothing(binary, catalog):
    def overtake(forward):
        catalog.load().append(pa.table({"n": [1]}))
        forward()

    catalog.proxy.faults[catalog.commit] = overtake
    sql_rows(binary, catalog.use({"iceberg.engine.hive.lock-enabled": "false"}) + "INSERT INTO t VALUES (2)")
    assert catalog.rows() == [1, 2]


@pytest.mark.nightly
@pytest.mark.parametrize("catalog", HIVE, indirect=True)
def test_late_update_keeps_other_engines_out_until_its_lock_expires(binary, catalog):
    appends = []

    def delay(forward):
        appends.append(pool.submit(append_with_pyiceberg, catalog, 1))
        time.sleep(5)
        forward()

    catalog.proxy.faults[catalog.commit] = delay
    with ThreadPoolExecutor() as pool:
        sql_rows(binary, catalog.use({"hive.metastore.client.socket.timeout": 3, "hive.txn.timeout": 15}) + "INSERT INTO t VALUES (2); INSERT INTO t VALUES (3)")
        appends[0].result()
    assert catalog.rows() == [1, 2, 3]


@pytest.mark.parametrize("catalog", HIVE, indirect=True)
def test_lock_whose_response_is_lost_is_released_at_once(binary, catalog):
    catalog.proxy.faults[b"\4lock"] = lambda forward: forward()
    done = run_sql(binary, catalog.use({"uri": f"thrift://127.0.0.1:{free_port()},{catalog.options['uri']}"}) + "INSERT INTO t VALUES (1)")
    assert "lock failed" in done.stderr
    assert "HIVE_LOCKS" not in done.stderr
    assert catalog.rows() == [1]


@pytest.mark.parametrize("catalog", HIVE, indirect=True)
def test_other_hive_tables_and_parameters_are_left_alone(binary, catalog):
    request = GetTableRequest(catalog.database, "t")
    with catalog.theirs._client as client:
        table = client.get_table_req(request).table
        table.parameters["steward"] = "finance"
        client.alter_table(catalog.database, "t", table)
        table.tableName, table.id, table.parameters = "plain", None, {"EXTERNAL": "TRUE"}
        client.create_table(table)

        assert sql_rows(binary, catalog.use() + "INSERT INTO t VALUES (1), (2); SHOW TABLES") == ["t"]
        parameters = client.get_table_req(request).table.parameters
    assert (parameters["steward"], parameters["numRows"]) == ("finance", "2")
    assert "not an Iceberg table" in sql_error(binary, catalog.use() + "DROP TABLE IF EXISTS plain; SELECT * FROM plain")


@pytest.mark.parametrize("catalog", JDBC, indirect=True)
def test_names_stay_text_and_views_are_not_tables(binary, catalog):
    name = "o'b\\' -- 表"
    sql_rows(binary, catalog.use() + f"CREATE TABLE `{name}` AS SELECT 1 AS n")
    assert catalog.load(name).scan().count() == 1

    with catalog.theirs.engine.begin() as connection:
        connection.exec_driver_sql("ALTER TABLE iceberg_tables ADD iceberg_type VARCHAR(5)")
        connection.exec_driver_sql("UPDATE iceberg_tables SET iceberg_type = 'VIEW' WHERE table_name = 't'")
    assert sql_rows(binary, catalog.use() + "SHOW TABLES") == [name]
    assert "is an Iceberg view" in sql_error(binary, catalog.use() + "DROP TABLE IF EXISTS t; SELECT * FROM t")
    assert catalog.database not in sql_rows(binary, use_catalog(catalog.options | {"catalog-name": "other"}) + "SHOW DATABASES")


def append_with_pyiceberg(catalog, n):
    for _ in range(100):
        with suppress(CommitFailedException):
            return catalog.load().append(pa.table({"n": [n]}))
    raise AssertionError("PyIceberg cannot commit")


@pytest.mark.nightly
@pytest.mark.needs("iceberg-catalogs")
@pytest.mark.parametrize("catalog", HIVE + JDBC, indirect=True)
def test_no_commit_is_lost_beside_java_and_pyiceberg(binary, catalog, cleanup):
    class_path = ":".join(f"{directory}/*" for directory in (FOREIGN / "iceberg/lib", FOREIGN / "hive/client", FOREIGN / "postgres", hive_home(3) / "lib"))
    command = [*JAVA, "-cp", class_path, f"{PROGRAMS}/IcebergCatalogPeer.java", f"{catalog.database}.t", *catalog.java]
    java = cleanup.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
    cleanup.callback(java.kill)

    def append_with_java(n):
        print(n, file=java.stdin, flush=True)
        return int(java.stdout.readline())

    def insert(numbers):
        sql_rows(binary, catalog.use() + ";".join(f"INSERT INTO t VALUES ({n})" for n in numbers))

    append_with_java(0)
    writers = [insert, insert, lambda numbers: [append_with_java(n) for n in numbers], lambda numbers: [append_with_pyiceberg(catalog, n) for n in numbers]]
    with ThreadPoolExecutor(len(writers)) as pool:
        for running in [pool.submit(writer, range(first, 41, len(writers))) for first, writer in enumerate(writers, 1)]:
            running.result()
    assert append_with_java(41) == 42
    assert catalog.rows() == list(range(42))
    assert sql_rows(binary, catalog.use() + "SELECT * FROM t") == sorted(map(str, range(42)))


@pytest.mark.nightly
@pytest.mark.needs("hive4", "kdc")
def test_hive_site_enables_kerberos_and_tls(binary, postgres, directory, cleanup, monkeypatch):
    kdc = Kdc(directory)
    cleanup.callback(kdc.stop)
    kdc.start()
    monkeypatch.setenv("KRB5_CONFIG", str(kdc.config))

    def keytool(store, *arguments):
        subprocess.run(["keytool", *arguments, "-keystore", store, "-storepass", "secret"], check=True, capture_output=True, cwd=directory)

    keytool("key.p12", "-genkeypair", "-keyalg", "EC", "-dname", "CN=localhost", "-ext", "SAN=dns:localhost")
    keytool("key.p12", "-exportcert", "-file", "server.crt")
    keytool("trust.p12", "-importcert", "-noprompt", "-file", "server.crt")
    security = {"sasl.enabled": "true", "kerberos.principal": f"hive/localhost@{REALM}", "kerberos.keytab.file": kdc.keytab("hive/localhost"),
                "client.kerberos.principal": f"hive/_HOST@{REALM}", "use.SSL": "true", "keystore.path": f"{directory}/key.p12",
                "keystore.password": "secret", "truststore.path": f"{directory}/trust.p12", "truststore.password": "secret"}
    server = Metastore(directory, postgres, 4, {"hadoop.security.authentication": "kerberos"} | {f"hive.metastore.{name}": value for name, value in security.items()})
    cleanup.callback(server.stop)
    server.start(kdc.java_option)

    use = use_catalog({"catalog-type": "hive", "hive-conf-dir": server.directory})
    login = ["--set", f"security.kerberos.login.keytab={kdc.keytab('job')}", "--set", f"security.kerberos.login.principal=job@{REALM}"]
    assert sql_rows(binary, use + "CREATE TABLE t AS SELECT 1 AS n; SELECT * FROM t", *login) == ["1"]
    assert "Kerberos" in sql_error(binary, use)
    assert "'hive-conf-dir'" in sql_error(binary, use_catalog({"uri": server.uri}))
