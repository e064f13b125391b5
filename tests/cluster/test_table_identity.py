"""`upgrade` identifies a table at its server, however a script spells its address."""

import json
import os
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from harness.checks import until
from harness.clusters.shop import COPY, FILTERED, open_shop, running_cluster
from harness.jobs.runner import with_clause
from harness.peers.iceberg_reader import read_table
from harness.servers.mariadb import MariaDb
from harness.servers.postgres import Postgres

pytestmark = pytest.mark.needs("postgres")

DDL = "CREATE TABLE t (id int PRIMARY KEY, v int)"

cluster = pytest.fixture(running_cluster, name="cluster", scope="module")
shop = pytest.fixture(open_shop, name="shop")


@dataclass
class Sink:
    """The options of one table in two spellings, and those of an empty table. Each function returns `id,v` lines."""

    options: dict
    respelled: dict
    rows: Any
    # Makes the empty table, and returns its options and the function for its rows.
    move: Any


def second_server(kind, cleanup):
    server = kind(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="streamkeeper-test-")))
    cleanup.callback(server.stop)
    server.start()
    return server


def postgres_sink(shop, request):
    shop.ask(DDL)
    options = {"connector": "jdbc", "url": shop.postgres.url, "username": "postgres", "table-name": f"{shop.schema}.t"}
    url = shop.postgres.url.replace("127.0.0.1", "localhost") + f"?ApplicationName=b&currentSchema={shop.schema}"

    def move():
        other = second_server(Postgres, request.getfixturevalue("cleanup"))
        other.ask(f"CREATE SCHEMA {shop.schema}; SET search_path = {shop.schema}; {DDL}")
        return {"url": other.url}, lambda: other.ask(f"TABLE {shop.schema}.t")

    return Sink(options, {"url": url, "table-name": "t"}, lambda: shop.ask("TABLE t"), move)


def mariadb_sink(_shop, request):
    def prepare(server):
        server.ask(f"CREATE DATABASE shop; USE shop; {DDL}; CREATE USER al IDENTIFIED BY 'pw'; GRANT ALL ON shop.* TO al; "
                   "DELETE FROM mysql.user WHERE user = ''; FLUSH PRIVILEGES", "mysql")
        return {"url": server.url}, lambda: server.ask("SELECT * FROM t")

    server = request.getfixturevalue("mariadb")
    url, rows = prepare(server)
    options = {"connector": "jdbc", **url, "username": "al", "password": "pw", "table-name": "t"}
    respelled = {"url": server.at("localhost", "useSSL=false&tcpKeepAlive=true"), "table-name": "shop.t"}
    return Sink(options, respelled, rows, lambda: prepare(second_server(MariaDb, request.getfixturevalue("cleanup"))))


def kafka_sink(_shop, request):
    kafka = request.getfixturevalue("kafka")
    kafka.create("t", partitions=1)
    options = {"connector": "upsert-kafka", "topic": "t", "properties.bootstrap.servers": kafka.address, "key.format": "json", "value.format": "json"}

    def rows():
        latest = {message.key(): message.value() for message in kafka.read("t")}
        return ["{id},{v}".format(**json.loads(value)) for value in latest.values() if value]

    def move():
        kafka.remake("t")
        return {}, rows

    return Sink(options, {"properties.bootstrap.servers": f"localhost:{kafka.port},{kafka.address}"}, rows, move)


def opensearch_sink(_shop, request):
    server = request.getfixturevalue("opensearch")
    server.ask("PUT", "/t", {"aliases": {"alias": {}}})

    def rows():
        return ["{id},{v}".format(**document) for document in server.documents("t*").values()]

    def move():
        server.ask("DELETE", "/t")
        return {}, rows

    options = {"connector": "opensearch", "hosts": server.url, "index": "t"}
    return Sink(options, {"hosts": server.url.replace("127.0.0.1", "localhost"), "index": "alias"}, rows, move)


def iceberg_sink(shop, _request):
    def rows_in(warehouse):
        table = Path(shop.directory, warehouse, "db", "t")
        return lambda: ["{id},{v}".format(**row) for row in read_table(table)] if any(table.glob("metadata/snap-*")) else []

    os.symlink("lake", f"{shop.directory}/link")
    options = {"connector": "iceberg", "catalog-type": "hadoop", "warehouse": f"{shop.directory}/lake", "catalog-database": "db", "catalog-table": "t"}
    return Sink(options, {"warehouse": f"{shop.directory}/link/"}, rows_in("lake"), lambda: ({"warehouse": f"{shop.directory}/other"}, rows_in("other")))


@pytest.mark.parametrize("make_sink", [
    postgres_sink,
    pytest.param(mariadb_sink, marks=[pytest.mark.nightly, pytest.mark.needs("mariadb")]),
    pytest.param(kafka_sink, marks=[pytest.mark.nightly, pytest.mark.needs("kafka")]),
    pytest.param(opensearch_sink, marks=[pytest.mark.nightly, pytest.mark.needs("opensearch")]),
    pytest.param(iceberg_sink, marks=pytest.mark.nightly),
])
def test_sink_is_identified_at_its_server(shop, request, make_sink):
    sink = make_sink(shop, request)
    sources = shop.tables

    def declare(changes):
        shop.tables = f"{sources} CREATE TEMPORARY TABLE t (id INT PRIMARY KEY NOT ENFORCED, v INT) {with_clause(sink.options | changes)};"

    def wait_for(rows, query):
        until(f"the sink equals {query}", lambda: sorted(rows()) == sorted(shop.ask(query)))

    declare({})
    shop.run(t=COPY)
    first = shop.job
    wait_for(sink.rows, COPY)

    # Another spelling is the same table.
    declare(sink.respelled)
    assert "keeps its state" in shop.upgrade(t=COPY).stderr
    shop.change()
    wait_for(sink.rows, COPY)

    # So a backfill would delete the row of a second job with the first spelling.
    inbox = Path(shop.directory, "in")
    inbox.mkdir()
    (inbox / "row").write_text("-1,0\n")
    declare({})
    shop.declare("extra", "v INT", {"connector": "filesystem", "path": inbox, "format": "csv", "source.monitor-interval": "1 s"})
    shop.run(t="SELECT * FROM extra")
    second, shop.job = shop.job, first
    wait_for(sink.rows, f"{COPY} UNION ALL SELECT -1, 0")
    declare(sink.respelled)
    assert second in shop.upgrade(t=FILTERED, code=2).stderr
    assert "-1,0" in sink.rows()
    shop.command("cancel", second)

    # An empty table is another one, even under the same name.
    changes, rows = sink.move()
    declare(changes)
    assert "is backfilled" in shop.upgrade(t=COPY).stderr
    wait_for(rows, COPY)
