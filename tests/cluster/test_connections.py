"""Connections and secret references on a cluster. Each test checks the rows that arrive, or the refusal."""

import contextlib
import os
import re
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.repairs import Standalone
from harness.jobs.local_sql import sql_rows
from harness.paths import ROOT
from harness.servers.binlog_server import BinlogServer

psycopg = pytest.importorskip("psycopg")

MARKER = "planted"
EXAMPLE = re.search(r"(?s)```sql\n(.*?)```", Path(ROOT, "docs/connectors/connections.md").read_text())[1]


@pytest.fixture(scope="module")
def secrets(tmp_path_factory):
    return tmp_path_factory.mktemp("secrets")


@pytest.fixture(scope="module")
def cluster(binary, module_directory, secrets):
    with pytest.MonkeyPatch.context() as patch:
        # Only the cluster has the variable, so a client cannot connect by itself.
        patch.setenv("SHOP_PASSWORD", f"{MARKER}-1")
        cluster = Standalone(binary, module_directory, "execution.checkpointing.default-interval=200ms", "table.local-time-zone=UTC",
                             f"security.references.directories={secrets}", "security.references.variables=SHOP_*")
    yield cluster
    cluster.kill()


@pytest.fixture(scope="module")
def server(postgres):
    Path(postgres.directory, "data/pg_hba.conf").write_text("host all postgres 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 scram-sha-256\n")
    with psycopg.connect(host="127.0.0.1", port=postgres.port, user="postgres", autocommit=True) as connection:
        connection.execute("SELECT pg_reload_conf()")
        yield connection


@pytest.fixture
def new_shop(server, cleanup):
    def create(name):
        """A database and a role of this name, with the tables `orders` and `report`."""
        server.execute(f"CREATE ROLE {name} SUPERUSER LOGIN PASSWORD '{MARKER}-1'")
        server.execute(f"CREATE DATABASE {name}")
        shop = cleanup.enter_context(psycopg.connect(host="127.0.0.1", port=server.info.port, user="postgres", dbname=name, autocommit=True))
        shop.execute("""CREATE TABLE orders (id int PRIMARY KEY, customer text NOT NULL, amount int NOT NULL);
                        CREATE TABLE report (customer text PRIMARY KEY, total int);
                        INSERT INTO orders VALUES (1, 'al', 10), (2, 'al', 5), (3, 'bo', 7)""")
        return shop
    return create


def connection(shop, password):
    name = shop.info.dbname
    return f"""CREATE CONNECTION {name} WITH ('type' = 'postgres-cdc', 'hostname' = '127.0.0.1', 'port' = '{shop.info.port}',
                 'database-name' = '{name}', 'username' = '{name}', 'password' = '{password}');"""


def sql(cluster, script, succeeds=True):
    return cluster.cli("sql", "-e", script, succeeds=succeeds)


def start_report(cluster, shop, query):
    name = shop.info.dbname
    return cluster.cli("run", "-d", "-e", f"""SET 'pipeline.name' = '{name}';
        CREATE TABLE {name}_report USING CONNECTION {name} WITH ('connector' = 'jdbc', 'table-name' = 'report');
        INSERT INTO {name}_report {query}""")


def await_report(shop, **expected):
    until(f"the report is {expected}", lambda: dict(shop.execute("TABLE report").fetchall()) == expected)


def disconnect(server, user):
    assert server.execute("SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE usename = %s", [user]).fetchall()


def leaks(cluster):
    """The cluster's files that contain a password: ZooKeeper's data, logs and checkpoints."""
    found = []
    for path in (Path(parent, name) for parent, _, names in os.walk(cluster.directory) for name in names):
        # The cluster deletes temporary files and old checkpoints.
        with contextlib.suppress(FileNotFoundError):
            found += [path] if path.is_file() and MARKER.encode() in path.read_bytes() else []
    return found


def test_running_jobs_follow_a_rotated_password(cluster, server, secrets, new_shop):
    shop = new_shop("shop")
    (secrets / "shop").write_text(f"{MARKER}-1\n")
    replacements = {"'db'": "'127.0.0.1'", "5432": str(shop.info.port), "'streamkeeper'": "'shop'", "/run/secrets": str(secrets)}
    sql(cluster, re.sub("|".join(replacements), lambda found: replacements[found[0]], EXAMPLE))
    sql(cluster, "CREATE VIEW amounts AS SELECT customer, amount FROM shop.public.orders")
    start_report(cluster, shop, "SELECT customer, SUM(amount) FROM amounts GROUP BY customer")
    await_report(shop, al=15, bo=7)

    # The jobs fail to log in until the file has the new password too.
    server.execute(f"ALTER ROLE shop PASSWORD '{MARKER}-2'")
    disconnect(server, "shop")
    shop.execute("UPDATE orders SET amount = 20 WHERE id = 1; DELETE FROM orders WHERE id = 3")
    until("a rejected login", lambda: "password authentication failed" in cluster.cli("info", "shop"))
    (secrets / "shop").write_text(f"{MARKER}-2\n")

    await_report(shop, al=25)
    until("the table follows", lambda: "al=25" in sql(cluster, "SELECT CONCAT(customer, '=', CAST(total AS STRING)) FROM totals"))
    assert f"${{file:{secrets}/shop}}" in sql(cluster, "SHOW CREATE CONNECTION shop")
    refusal = sql(cluster, "DROP CONNECTION shop", succeeds=False)
    assert all(name in refusal for name in ["amounts", "shop_report", "totals"])
    assert leaks(cluster) == []
    cluster.cli("cancel", "shop")


def test_changed_connection_never_continues_state_on_another_database(cluster, server, new_shop):
    first, second = new_shop("first"), new_shop("second")
    second.execute("UPDATE orders SET amount = 100")
    sql(cluster, connection(first, f"{MARKER}-1"))
    query = "SELECT customer, SUM(amount) FROM `first`.public.orders GROUP BY customer"
    sql(cluster, f"CREATE MATERIALIZED TABLE sums AS {query.replace('(amount)', '(amount) AS total')}")
    start_report(cluster, first, query)
    await_report(first, al=15, bo=7)
    total = "SELECT CONCAT('sum=', CAST(SUM(total) AS STRING)) FROM sums"
    until("the table is filled", lambda: "sum=22" in sql(cluster, total))

    assert "Existing jobs keep" in sql(cluster, "ALTER CONNECTION `first` SET ('database-name' = 'second')")
    disconnect(server, "first")
    first.execute("INSERT INTO orders VALUES (4, 'bo', 1)")
    await_report(first, al=15, bo=8)
    until("the table follows the first database", lambda: "sum=23" in sql(cluster, total))

    sql(cluster, "ALTER MATERIALIZED TABLE sums RESUME")
    until("the table has only the second database's rows", lambda: "sum=300" in sql(cluster, total))
    assert MARKER not in sql(cluster, "SHOW CREATE CONNECTION `first`; DESCRIBE CONNECTION `first`; SHOW CREATE TABLE `first`.public.orders")
    assert leaks(cluster) == []
    cluster.cli("cancel", "first")


def test_view_of_all_columns_follows_the_database(cluster, new_shop):
    shop = new_shop("altered")
    script = connection(shop, "${env:SHOP_PASSWORD}").replace("WITH (", "WITH ('scan.startup.mode' = 'snapshot', ")
    script += "CREATE VIEW everything AS SELECT * FROM altered.public.orders;"
    sql(cluster, script)

    shop.execute("ALTER TABLE orders DROP customer, ADD note text DEFAULT 'new'")
    assert "10=new" in sql(cluster, script + "SELECT CONCAT(CAST(amount AS STRING), '=', note) FROM everything")
    assert not shop.execute("SELECT 1 FROM pg_replication_slots WHERE database = 'altered' AND NOT temporary").fetchall()


def test_mirror_uses_secrets_that_only_the_cluster_can_read(cluster, new_shop, tmp_path):
    source, target = new_shop("origin"), new_shop("replica")
    target.execute("DROP TABLE orders")
    sql(cluster, connection(source, "${env:SHOP_PASSWORD}") + connection(target, f"{MARKER}-1"))
    pipeline = tmp_path / "copy.yaml"
    pipeline.write_text("source: {connection: origin, tables: public.orders}\nsink: {connection: replica}\n")

    assert "${env:SHOP_PASSWORD}" in cluster.cli("mirror", str(pipeline), "--print-sql")
    job = re.search(r"\w{32}", cluster.cli("mirror", str(pipeline), "-d"))[0]
    assert job in cluster.cli("mirror", str(pipeline), "-d")
    source.execute("DELETE FROM orders WHERE id > 1")
    until("the copy", lambda: target.execute("TABLE orders").fetchall() == [(1, "al", 10)])

    catalog = "CREATE CATALOG snapshots USING CONNECTION replica WITH ('type' = 'jdbc');"
    assert "al=10" in sql(cluster, f"{catalog} SELECT CONCAT(customer, '=', CAST(amount AS STRING)) FROM snapshots.replica.orders")
    assert leaks(cluster) == []
    cluster.cli("cancel", job)


def test_references_reach_only_what_the_operator_allows(cluster, secrets, new_shop, tmp_path):
    shop = new_shop("guarded")
    outside = tmp_path / "password"
    outside.write_text(f"{MARKER}-1")
    (secrets / "link").symlink_to(outside)

    def table(password):
        return f"""CREATE TEMPORARY TABLE t (id INT) WITH ('connector' = 'jdbc', 'table-name' = 'orders', 'username' = 'guarded',
                     'url' = 'jdbc:postgresql://127.0.0.1:{shop.info.port}/guarded', 'password' = '{password}'); SELECT id FROM t"""

    refusals = {
        f"${{file:{outside}}}": "add its directory to security.references.directories",
        f"${{file:{secrets}/../{tmp_path.name}/password}}": "without `..`",
        "${env:PATH}": "add the variable to security.references.variables",
    }
    for reference, remedy in refusals.items():
        assert remedy in sql(cluster, connection(shop, reference), succeeds=False)
        assert remedy in sql(cluster, table(reference), succeeds=False)
    assert "symbolic link" in sql(cluster, table(f"${{file:{secrets}/link}}"), succeeds=False)
    assert "cannot have a secret reference" in sql(cluster, table("x").replace("'guarded',", "'${env:SHOP_USER}',"), succeeds=False)
    assert "guarded" not in sql(cluster, "SHOW CONNECTIONS")


def test_repeated_definition_is_compared_with_its_secrets(cluster):
    definitions = ["CONNECTION {} kept WITH ('type' = 'jdbc', 'url' = 'jdbc:postgresql://127.0.0.1/a', 'password' = '{}')",
                   "TABLE {} kept_table (id INT) WITH ('connector' = 'jdbc', 'url' = 'jdbc:postgresql://al:{}@127.0.0.1/a')"]
    for definition in definitions:
        def create(condition, password, definition=definition):
            return sql(cluster, "CREATE " + definition.format(condition, password))

        create("", "one")
        assert "has changed" not in create("", "one")
        assert "different definition" not in create("IF NOT EXISTS", "one")
        assert "different definition" in create("IF NOT EXISTS", "two")
        assert "has changed" in create("", "two")
        assert "different definition" not in create("IF NOT EXISTS", "two")


@pytest.mark.needs("mariadb")
def test_mysql_tables_are_read_through_a_connection(binary, directory, cleanup, tmp_path):
    server = BinlogServer("mariadb", f"{directory}/server")
    cleanup.callback(server.stop)
    server.start()
    server.create_users()
    server.ask("""CREATE TABLE shop.orders (id int PRIMARY KEY); CREATE TABLE shop.Orders (id int PRIMARY KEY);
                  INSERT INTO shop.orders VALUES (1); INSERT INTO shop.Orders VALUES (2)""")
    (tmp_path / "password").write_text("secret")
    script = f"""CREATE CONNECTION db WITH ('type' = 'mysql-cdc', 'hostname' = '127.0.0.1', 'port' = '{server.port}', 'username' = 'cdc',
                   'password' = '${{file:{tmp_path}/password}}', 'scan.startup.mode' = 'snapshot');
                 SELECT id FROM db.shop.orders"""
    assert sql_rows(binary, script) == ["1"]
