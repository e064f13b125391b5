"""The JARs of Fluss, Doris and StarRocks. Fluss' server runs on the keeper, and the other two write to mock servers."""

import contextlib
import http.server
import json
import re
import select
import socket
import socketserver
import subprocess
import threading
from pathlib import Path
from typing import Any

import pytest

from harness.checks import is_listening, until
from harness.jobs.runner import SqlRunner, with_clause
from harness.paths import FOREIGN
from harness.peers.connector_jars import OLD_FLINK, downloaded, settings
from harness.servers.mariadb import MariaDb
from server import Server, free_port

pytestmark = [pytest.mark.nightly, pytest.mark.needs("java-modules", "old-pyflink"), pytest.mark.timeout(1200)]
# Key 1 is inserted and updated, and key 2 is also deleted.
CHANGES = """CREATE TEMPORARY TABLE numbers (n INT) WITH ('connector' = 'datagen', 'rows-per-second' = '2', 'fields.n.kind' = 'sequence',
        'fields.n.start' = '1', 'fields.n.end' = '5');
    INSERT INTO t SELECT n % 3, SUM(n) FROM numbers GROUP BY n % 3 HAVING SUM(n) < 7;"""
TABLE = "CREATE TABLE t (k INT PRIMARY KEY NOT ENFORCED, v INT)"


def start_fluss(directory: Path, cleanup: contextlib.ExitStack, main_class: str, zookeeper: str) -> str:
    port = free_port()
    directory.mkdir()
    options = {"zookeeper.address": zookeeper, "bind.listeners": f"FLUSS://127.0.0.1:{port}", "tablet-server.id": 0,
               "data.dir": directory / "data", "remote.data.dir": directory.with_name("remote")}
    (directory / "server.yaml").write_text("".join(f"{key}: {value}\n" for key, value in options.items()))

    command = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx1g", "--add-opens=java.base/java.nio=ALL-UNNAMED",
               "-cp", f"{FOREIGN}/fluss/*:{OLD_FLINK}/lib/*", f"org.apache.fluss.server.{main_class}", "--configDir", str(directory)]
    server = cleanup.enter_context(subprocess.Popen(command, cwd=directory))
    cleanup.callback(server.kill)
    until(f"{main_class} starts", lambda: server.poll() is not None or is_listening(port), 300)
    assert server.poll() is None
    return f"127.0.0.1:{port}"


@pytest.mark.needs("fluss")
def test_fluss_runs_on_the_keeper_and_applies_changes_by_key(binary: str, directory: str, cleanup: contextlib.ExitStack) -> None:
    keeper = cleanup.enter_context(Server(f"keeper:{binary}"))
    address = start_fluss(Path(directory, "coordinator"), cleanup, "coordinator.CoordinatorServer", keeper.address)
    start_fluss(Path(directory, "tablets"), cleanup, "tablet.TabletServer", keeper.address)

    catalog = f"CREATE CATALOG fluss WITH ('type' = 'fluss', 'bootstrap.servers' = '{address}'); USE CATALOG fluss;"
    sql = SqlRunner(binary, settings(*downloaded("fluss"), flink=OLD_FLINK) + catalog)
    sql.succeeds(f"{TABLE} WITH ('bucket.num' = '4'); {CHANGES} CREATE TABLE events (k INT); INSERT INTO events VALUES (0), (1), (2);", "-p", "2")
    sql.rows("SELECT e.k, v FROM (SELECT k, PROCTIME() AS pt FROM events) e LEFT JOIN t FOR SYSTEM_TIME AS OF pt ON e.k = t.k LIMIT 3;",
             ["0,3", "1,5", "2,"], "-p", "1")


def serve(cleanup: contextlib.ExitStack, handler: type[socketserver.BaseRequestHandler]) -> str:
    server = cleanup.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    cleanup.callback(server.shutdown)
    return f"127.0.0.1:{server.server_port}"


def serve_stream_loads(cleanup: contextlib.ExitStack, delete_column: str, rows: dict[int, int]) -> str:
    """Applies the JSON records of each load to `rows`, in a transaction only once it is committed."""
    pending: list[dict[str, Any]] = []

    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def body(self) -> bytes:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            while self.headers.get("Transfer-Encoding") == "chunked":
                size = int(self.rfile.readline(), 16)
                body += self.rfile.read(size + 2)[:size]
                if not size:
                    break
            return body

        def respond(self) -> None:
            pending.extend(map(json.loads, re.findall(rb"{.*?}", self.body())))
            is_direct = self.path.endswith("_stream_load") and self.headers.get("two_phase_commit") != "true"
            if is_direct or self.path.endswith("/commit") or self.headers.get("txn_operation") == "commit":
                for record in pending:
                    rows[int(record["k"])] = int(record["v"])
                    if int(record[delete_column]):
                        del rows[int(record["k"])]
                pending.clear()

            status = "OK" if "/transaction/" in self.path else "Success"
            schema = {"status": 200, "keysType": "UNIQUE_KEYS", "properties": []} if self.path.endswith("_schema") else None
            response = json.dumps({"Status": status, "status": status, "TxnId": 1, "TwoPhaseCommit": "true", "Label": self.headers.get("label"), "Message": "OK",
                                   "msg": "success", "code": 0, "data": schema}).encode()
            self.send_response(200)
            self.send_header("Content-Length", str(len(response)))
            self.end_headers()
            self.wfile.write(response)

        do_GET = do_PUT = do_POST = respond

    return serve(cleanup, Handler)


@pytest.mark.needs("doris-jar")
def test_doris_loads_upserts_and_deletes(binary: str, cleanup: contextlib.ExitStack) -> None:
    rows: dict[int, int] = {}
    address = serve_stream_loads(cleanup, "__DORIS_DELETE_SIGN__", rows)
    options = with_clause({"connector": "doris", "fenodes": address, "benodes": address, "table.identifier": "shop.t", "username": "al", "password": "",
                           "sink.label-prefix": "job", "sink.enable-2pc": "true", "sink.properties.format": "json"})
    SqlRunner(binary, settings(*downloaded("doris"), flink=OLD_FLINK)).succeeds(f"{TABLE} {options}; {CHANGES}", "-p", "1")
    assert rows == {0: 3, 1: 5}


@pytest.mark.needs("starrocks-jar")
def test_starrocks_loads_upserts_and_deletes(binary: str, cleanup: contextlib.ExitStack, mariadb: MariaDb) -> None:
    class Frontend(socketserver.BaseRequestHandler):
        """Lets MariaDB answer StarRocks' catalog queries. The replacements retain the length of each packet."""

        def handle(self) -> None:
            with socket.create_connection(("127.0.0.1", mariadb.port)) as server:
                while data := (sender := select.select([server, self.request], [], [])[0][0]).recv(1 << 16):
                    data = data.replace(b"information_schema", b"starrocks_metadata").replace(b"current_version()", b"'3.3.0'".ljust(17))
                    (self.request if sender is server else server).sendall(data)

    mariadb.ask("""CREATE DATABASE starrocks_metadata; USE starrocks_metadata; GRANT ALL ON * TO loader@localhost IDENTIFIED BY 'sesame';
        CREATE TABLE `COLUMNS` (TABLE_SCHEMA TEXT, TABLE_NAME TEXT, COLUMN_NAME TEXT, ORDINAL_POSITION BIGINT, COLUMN_KEY TEXT, DATA_TYPE TEXT,
            COLUMN_SIZE BIGINT, DECIMAL_DIGITS BIGINT);
        INSERT INTO `COLUMNS` VALUES ('shop', 't', 'k', 1, 'PRI', 'int', 10, 0), ('shop', 't', 'v', 2, '', 'int', 10, 0)""", "mysql")
    rows: dict[int, int] = {}
    options = with_clause({"connector": "starrocks", "jdbc-url": f"jdbc:mysql://{serve(cleanup, Frontend)}?useSSL=false",
                           "load-url": serve_stream_loads(cleanup, "__op", rows), "database-name": "shop", "table-name": "t",
                           "username": "loader", "password": "sesame", "sink.properties.format": "json", "sink.ignore.update-before": "false"})
    SqlRunner(binary, settings(*downloaded("starrocks"), flink=OLD_FLINK)).succeeds(f"{TABLE} {options}; {CHANGES}", "-p", "1")
    assert rows == {0: 3, 1: 5}
