"""A local Iceberg REST catalog on PyIceberg's SQL catalog. Tests also use PyIceberg as the other engine that changes the tables."""

import contextlib
import glob
import http.server
import json
import os
import subprocess
import threading
import urllib.parse
from collections.abc import Callable

import pytest

from harness.checks import check
from server import free_port

pytest.importorskip("pyiceberg")
pytest.importorskip("sqlalchemy")

import pyarrow as pa
from pyiceberg import exceptions
from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.io.pyarrow import _dataframe_to_data_files
from pyiceberg.table import CommitTableRequest, Table

FOLLOW = "/*+ OPTIONS('streaming' = 'true', 'monitor-interval' = '50 ms') */"
Response = tuple[int, dict | None]


class QuietServer(http.server.ThreadingHTTPServer):
    def handle_error(self, request: object, client_address: object) -> None:
        """Tests kill clients in the middle of requests."""


class Handler(http.server.BaseHTTPRequestHandler):
    """Passes each request, with its `body`, to the server's `respond`."""

    def log_message(self, *_: object) -> None:
        pass

    def do_GET(self) -> None:
        self.body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        status, body = self.server.respond(self)
        body = json.dumps(body).encode() if isinstance(body, dict) else body or b""
        self.send_response(status)
        self.send_header("ETag", '"1"')
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_PUT = do_DELETE = do_GET


def serve(respond: Callable[[Handler], tuple[int, dict | bytes | None]], cleanup: contextlib.ExitStack) -> str:
    """Starts an HTTP server, and returns its URL."""
    server = QuietServer(("127.0.0.1", free_port()), Handler)
    server.respond = respond
    threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
    cleanup.callback(server.server_close)
    cleanup.callback(server.shutdown)
    return f"http://127.0.0.1:{server.server_port}"


class Lake:
    """The database `db` of a REST catalog. While a test holds `lock`, the server does not respond."""

    def __init__(self, binary: str, directory: str, cleanup: contextlib.ExitStack) -> None:
        self.binary, self.directory, self.cleanup = binary, directory, cleanup
        os.makedirs(directory, exist_ok=True)
        self.catalog = SqlCatalog("lake", uri=f"sqlite:///{directory}/catalog.db", warehouse=f"file://{directory}/warehouse")
        self.catalog.create_namespace("db")
        self.lock = threading.RLock()
        # A test may answer requests itself, and add fields to the response for a table.
        self.intercept: Callable[[Handler], Response | None] = lambda _: None
        self.table_fields: dict = {}
        self.options = {"type": "iceberg", "catalog-type": "rest", "uri": serve(self.respond, cleanup), "default-database": "db"}

    def respond(self, request: Handler) -> Response:
        url = urllib.parse.urlsplit(request.path)
        match self.intercept(request), [urllib.parse.unquote(part) for part in url.path.split("/")[2:]]:
            case None, ["config"] | ["namespaces", "db"]:
                return 200, {}
            case None, ["namespaces", "db", "tables", name]:
                try:
                    with self.lock:
                        return self.respond_for_table(request, name, url.query)
                except exceptions.NoSuchTableError:
                    return 404, {}
                except (exceptions.CommitFailedException, ValueError) as error:
                    return 400 if isinstance(error, ValueError) else 409, {"error": {"message": str(error)}}
            case response, _:
                return response or (404, {})

    def respond_for_table(self, request: Handler, name: str, query: str) -> Response:
        table = self.load(name)
        if request.command == "DELETE":
            (self.catalog.purge_table if query == "purgeRequested=true" else self.catalog.drop_table)(("db", name))
            return 204, None
        if request.command == "POST":
            commit = CommitTableRequest.model_validate_json(request.body)
            table = self.catalog.commit_table(table, commit.requirements, commit.updates)
        metadata = json.loads(table.metadata.model_dump_json())
        if query == "snapshots=refs":
            heads = {reference.snapshot_id for reference in table.metadata.refs.values()}
            metadata["snapshots"] = [snapshot for snapshot in metadata["snapshots"] if snapshot["snapshot-id"] in heads]
        return 200, {"metadata-location": table.metadata_location, "metadata": metadata} | self.table_fields

    def create(self, name: str, properties: dict[str, str] | None = None, schema: pa.Schema | None = None) -> Table:
        return self.catalog.create_table(("db", name), schema or pa.schema([("n", pa.int64())]), properties=properties or {})

    def load(self, name: str) -> Table:
        return self.catalog.load_table(("db", name))

    def append(self, name: str, *numbers: int) -> int:
        """Appends values of the column `n`, and returns the snapshot's id."""
        with self.lock:
            table = self.load(name)
            schema = table.schema().as_arrow()
            table.append(pa.Table.from_pylist([{"n": n} for n in numbers], schema))
            return table.current_snapshot().snapshot_id

    def numbers(self, name: str) -> list[int]:
        with self.lock:
            return sorted(self.load(name).scan(selected_fields=("n",)).to_arrow()["n"].to_pylist())

    def expire(self, name: str, ids: list[int] | None = None) -> None:
        """Expires these snapshots, or else all but the current one."""
        with self.lock:
            table = self.load(name)
            due = [s.snapshot_id for s in table.snapshots() if s != table.current_snapshot() and (ids is None or s.snapshot_id in ids)]
            if due:
                table.maintenance.expire_snapshots().by_ids(due).commit()

    def rewrite(self, name: str, *, is_marked: bool = False) -> None:
        """Replaces all data files in one snapshot, as a compaction does. PyIceberg cannot write a `replace`, so only a
        marked snapshot differs from an overwrite."""
        summary = {"streamkeeper.compaction": "test"} if is_marked else {}
        with self.lock:
            table = self.load(name)
            if old := [task.file for task in table.scan().plan_files()]:
                rows = table.scan().to_arrow()
                with table.transaction() as transaction, transaction.update_snapshot(summary).overwrite() as overwrite:
                    for file in old:
                        overwrite.delete_data_file(file)
                    for file in _dataframe_to_data_files(table.metadata, rows, table.io):
                        overwrite.append_data_file(file)

    def start(self, script: str, *arguments: str, environment: dict[str, str] | None = None) -> subprocess.Popen:
        options = ", ".join(f"'{key}' = '{value}'" for key, value in self.options.items())
        script = f"CREATE CATALOG lake WITH ({options}); USE CATALOG lake; {script}"
        with open(f"{self.directory}/stdout", "w") as stdout, open(f"{self.directory}/stderr", "w") as stderr:
            process = subprocess.Popen([self.binary, "sql", "--quiet", "--format", "csv", *arguments, "-e", script],
                                       stdout=stdout, stderr=stderr, env=os.environ | (environment or {}))
        self.cleanup.callback(stop, process)
        return process

    def start_streaming(self, script: str, fault: str = "", parallelism: int = 1) -> subprocess.Popen:
        """Starts a job with checkpoints, from its latest checkpoint if it has run before."""
        checkpoints = f"{self.directory}/checkpoints"
        restore = ["--from-checkpoint", checkpoints] if os.path.exists(checkpoints) else []
        settings = f"SET 'execution.checkpointing.interval' = '100 ms'; SET 'execution.checkpointing.dir' = '{checkpoints}';"
        return self.start(f"{settings} {script}", "--parallelism", str(parallelism), *restore, environment={"STREAMKEEPER_FAULT": fault})

    def has_checkpoint(self) -> bool:
        return bool(glob.glob(f"{self.directory}/checkpoints/**/chk-[2-9]*", recursive=True))

    def run(self, script: str, environment: dict[str, str] | None = None) -> list[str]:
        """Returns the sorted rows of the script's query."""
        check(self.start(script, "--parallelism", "1", environment=environment).wait(120) == 0, f"{script}\n{self.stderr()}")
        with open(f"{self.directory}/stdout") as stdout:
            return sorted(stdout.read().replace('"', "").splitlines()[1:])

    def stderr(self) -> str:
        """The warnings and errors of the latest process."""
        with open(f"{self.directory}/stderr") as stderr:
            return stderr.read()


def stop(process: subprocess.Popen) -> None:
    process.kill()
    process.wait()
