"""Tables and checkpoints in Google Cloud Storage and Azure, also under kills.

Azure is the Azurite emulator. Cloud Storage is a mock of the XML API's requests that the client sends.
"""

import base64
import email.utils
import hashlib
import hmac
import http.server
import itertools
import json
import os
import re
import subprocess
import threading
import urllib.parse
import urllib.request
from xml.sax.saxutils import escape

import pytest

from harness.checks import check, is_listening, until
from harness.paths import FOREIGN
from server import free_port

ROWS = 3000


class GcsMock(http.server.ThreadingHTTPServer):
    """One bucket, with generations, conditional writes and multipart uploads."""

    def __init__(self):
        super().__init__(("127.0.0.1", free_port()), GcsHandler)
        self.objects, self.uploads, self.generations, self.lock = {}, {}, itertools.count(1), threading.Lock()

    def handle_error(self, request, address):
        """Clients are killed."""


def element(name, *children):
    return f"<{name}>{''.join(map(str, children))}</{name}>"


def error(status, code):
    return status, element("Error", element("Code", code), element("Message", "The request failed.")), None


class GcsHandler(http.server.BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def do_GET(self):
        length = int(self.headers["Content-Length"] or 0)
        if len(body := self.rfile.read(length)) < length:
            return
        url = urllib.parse.urlsplit(self.path)
        key = urllib.parse.unquote(url.path).removeprefix("/data").removeprefix("/")
        with self.server.lock:
            status, content, generation = self.respond(key, dict(urllib.parse.parse_qsl(url.query, keep_blank_values=True)), body)
        content = content.encode() if isinstance(content, str) else content
        headers = {"ETag": f'"{generation}"', "x-goog-generation": generation, "Last-Modified": email.utils.formatdate(usegmt=True)}
        if status == 200 and (wanted := re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers["Range"] or "")):
            start, end = int(wanted[1]), min(int(wanted[2]) + 1, len(content))
            status, headers["Content-Range"], content = 206, f"bytes {start}-{end - 1}/{len(content)}", content[start:end]
        self.send_response(status)
        for name, value in (headers | {"Content-Length": len(content)}).items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else content)

    do_HEAD = do_PUT = do_POST = do_DELETE = do_GET

    def respond(self, key, query, body):
        objects, generation = self.server.objects, next(self.server.generations)
        if not self.headers["Authorization"].startswith("Bearer ey"):
            return error(401, "AuthenticationRequired")
        if "uploads" in query or "uploadId" in query:
            return self.respond_for_upload(key, query, body, generation)
        if not key:
            return 200, self.listing(query.get("prefix", ""), "delimiter" in query), None
        content, current = objects.get(key, (None, 0))
        if self.command == "PUT":
            if self.headers["x-goog-if-generation-match"] not in (None, str(current)):
                return error(412, "PreconditionFailed")
            source = urllib.parse.unquote(self.headers["x-goog-copy-source"] or "").partition("/")[2]
            objects[key] = (objects[source][0] if source else body, generation)
            return 200, "", generation
        if content is None:
            return error(404, "NoSuchKey")
        if self.command == "DELETE":
            del objects[key]
            return 204, "", None
        return 200, content, current

    def respond_for_upload(self, key, query, body, generation):
        uploads = self.server.uploads
        if "uploads" in query and self.command == "GET":
            found = [element("Upload", element("Key", escape(name)), element("UploadId", upload))
                     for upload, (name, _) in uploads.items() if name.startswith(query["prefix"])]
            return 200, element("ListMultipartUploadsResult", *found), None
        if "uploads" in query:
            uploads[str(generation)] = (key, {})
            return 200, element("InitiateMultipartUploadResult", element("UploadId", generation)), None
        if query["uploadId"] not in uploads:
            return error(404, "NoSuchUpload")
        if self.command == "PUT":
            uploads[query["uploadId"]][1][int(query["partNumber"])] = body
            return 200, "", generation
        _, parts = uploads.pop(query["uploadId"])
        if self.command == "DELETE":
            return 204, "", None
        self.server.objects[key] = (b"".join(parts[number] for number in sorted(parts)), generation)
        return 200, element("CompleteMultipartUploadResult", element("ETag", generation)), generation

    def listing(self, prefix, is_delimited):
        files, directories = [], set()
        for key, (content, generation) in sorted(self.server.objects.items()):
            if key.startswith(prefix) and is_delimited and "/" in key[len(prefix):]:
                directories.add(element("CommonPrefixes", element("Prefix", escape(key[:key.index("/", len(prefix)) + 1]))))
            elif key.startswith(prefix):
                files.append(element("Contents", element("Key", escape(key)), element("Size", len(content)),
                                     element("LastModified", "2026-01-01T00:00:00Z"), element("ETag", f'"{generation}"')))
        return element("ListBucketResult", *files, *sorted(directories))


def start_gcs(directory, cleanup):
    server = GcsMock()
    threading.Thread(target=server.serve_forever, daemon=True).start()
    cleanup.callback(server.shutdown)
    # A service account signs its own tokens, so no token endpoint is involved.
    key = subprocess.run(["openssl", "genpkey", "-algorithm", "RSA"], check=True, capture_output=True, text=True).stdout
    with open(f"{directory}/account.json", "w") as file:
        json.dump({"type": "service_account", "private_key": key, "private_key_id": "1", "client_email": "test@example.invalid"}, file)
    return "gs://data", {"gs.storage.root.url": f"http://127.0.0.1:{server.server_port}",
                         "gs.auth.service.account.json.keyfile": f"{directory}/account.json"}


def start_azure(directory, cleanup):
    port, secret = free_port(), os.urandom(32)
    key, endpoint = base64.b64encode(secret).decode(), f"http://127.0.0.1:{port}/account"
    with open(f"{directory}/azurite.log", "w") as log:
        server = subprocess.Popen([FOREIGN / "azurite/node_modules/.bin/azurite-blob", "--blobHost", "127.0.0.1", "--blobPort", str(port),
                                   "--inMemoryPersistence", "--skipApiVersionCheck"],
                                  stdout=log, stderr=log, cwd=directory, env=os.environ | {"AZURITE_ACCOUNTS": f"account:{key}"})
    cleanup.callback(server.wait)
    cleanup.callback(server.kill)

    def is_ready():
        check(server.poll() is None, "Azurite has ended")
        return is_listening(port)

    until("Azurite", is_ready, 180)
    headers = {"x-ms-date": email.utils.formatdate(usegmt=True), "x-ms-version": "2021-08-06"}
    signed = "PUT" + "\n" * 12 + "".join(f"{name}:{value}\n" for name, value in headers.items()) + "/account/account/data\nrestype:container"
    headers["Authorization"] = f"SharedKey account:{base64.b64encode(hmac.digest(secret, signed.encode(), hashlib.sha256)).decode()}"
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    opener.open(urllib.request.Request(f"{endpoint}/data?restype=container", headers=headers, method="PUT")).close()
    return "abfss://data@account.dfs.core.windows.net", {"fs.azure.blob.endpoint": endpoint, "fs.azure.account.key.account.dfs.core.windows.net": key}


@pytest.mark.parametrize("start", [start_gcs, pytest.param(start_azure, marks=[pytest.mark.needs("azurite"), pytest.mark.nightly])])
def test_files_and_iceberg_tables_are_written_exactly_once(binary, directory, cleanup, start):
    root, settings = start(directory, cleanup)

    def run(script, *arguments, fault=""):
        command = [binary, "sql", "--quiet", "--format", "csv", "--parallelism", "2", *arguments, "-e", f"""
            CREATE CATALOG lake WITH ('type' = 'iceberg', 'catalog-type' = 'hadoop', 'warehouse' = '{root}/lake');
            CREATE TABLE IF NOT EXISTS lake.`default`.t (n BIGINT);
            CREATE TABLE files (n BIGINT) WITH ('connector' = 'filesystem', 'path' = '{root}/a b', 'format' = 'parquet'); {script}"""]
        command += [part for key, value in settings.items() for part in ("--set", f"{key}={value}")]
        done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=180, env=os.environ | {"STREAMKEEPER_FAULT": fault})
        check(done.returncode == 0 or fault and done.returncode < 0, done.stderr)
        return done.stdout.splitlines()[1:]

    job = f"""SET 'execution.checkpointing.interval' = '200 ms'; SET 'execution.checkpointing.dir' = '{root}/checkpoints';
        CREATE TABLE numbers (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '1500',
            'fields.n.kind' = 'sequence', 'fields.n.start' = '1', 'fields.n.end' = '{ROWS}');
        EXECUTE STATEMENT SET BEGIN INSERT INTO files SELECT * FROM numbers; INSERT INTO lake.`default`.t SELECT * FROM numbers; END"""
    run(job, fault="before-commit:1")
    for fault in ("after-commit:2", ""):
        run(job, "--from-checkpoint", f"{root}/checkpoints", fault=fault)
    for table in ("files", "lake.`default`.t"):
        assert run(f"SET 'execution.runtime-mode' = 'batch'; SELECT COUNT(*), COUNT(DISTINCT n) FROM {table}") == [f"{ROWS},{ROWS}"]
