"""An in-memory S3 server with one bucket, whose responses a test can replace. It costs far less CPU time than moto."""

import contextlib
import email.utils
import hashlib
import http.server
import re
import threading
import urllib.parse
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from email.message import Message

MODIFIED = "2026-01-01T00:00:00Z"
MODIFIED_HEADER = email.utils.formatdate(1_767_225_600, usegmt=True)


@dataclass
class Request:
    method: str
    key: str
    query: dict[str, str]
    headers: Message
    body: bytes

    @property
    def is_conditional(self) -> bool:
        return self.method == "PUT" and ("If-Match" in self.headers or "If-None-Match" in self.headers)


@dataclass
class Response:
    """The status 0 closes the connection without a response."""

    status: int
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)


def element(name: str, *children: object) -> str:
    return f"<{name}>{''.join(map(str, children))}</{name}>"


def document(name: str, *children: str) -> Response:
    return Response(200, element(name, *children).encode())


def error(status: int, code: str) -> Response:
    return Response(status, element("Error", element("Code", code)).encode())


def etag(content: bytes) -> str:
    """Hashes only the ends of a large object, so that a range request stays cheap."""
    sample = content if len(content) <= 1 << 16 else content[: 1 << 15] + content[-(1 << 15) :]
    return f'"{hashlib.sha1(sample).hexdigest()}"'


@dataclass
class Bucket:
    objects: dict[str, bytes] = field(default_factory=dict)
    uploads: dict[str, tuple[str, dict[int, bytes]]] = field(default_factory=dict)

    def lines(self, prefix: str) -> list[str]:
        """The lines of the visible objects directly below a prefix."""
        visible = [content for key, content in self.objects.items() if key.startswith(prefix) and key[len(prefix)] not in "._"]
        return b"".join(visible).decode().splitlines()

    def respond(self, request: Request) -> Response:
        if "uploads" in request.query or "uploadId" in request.query:
            return self._upload(request)
        if "delete" in request.query:
            keys = re.findall("<Key>(.*?)</Key>", request.body.decode())
            self.objects = {key: content for key, content in self.objects.items() if key not in keys}
            return document("DeleteResult", *(element("Deleted", element("Key", key)) for key in keys))
        return self._object(request) if request.key else self._list(request.query.get("prefix", ""), "delimiter" in request.query)

    def _object(self, request: Request) -> Response:
        content = self.objects.get(request.key)
        if request.method == "PUT":
            current = None if content is None else etag(content)
            if request.headers.get("If-Match", current) != current or (current and "If-None-Match" in request.headers):
                return error(412, "PreconditionFailed")
            source = urllib.parse.unquote(request.headers.get("x-amz-copy-source", "")).partition("/")[2]
            self.objects[request.key] = self.objects[source] if source else request.body
            return Response(200, headers={"ETag": etag(self.objects[request.key])})
        if content is None:
            return error(404, "NoSuchKey")

        headers = {"ETag": etag(content), "Last-Modified": MODIFIED_HEADER}
        if span := re.fullmatch(r"bytes=(\d+)-(\d+)", request.headers.get("Range", "")):
            start, end = int(span[1]), min(int(span[2]) + 1, len(content))
            return Response(206, content[start:end], headers | {"Content-Range": f"bytes {start}-{end - 1}/{len(content)}"})
        return Response(200, content, headers)

    def _list(self, prefix: str, is_delimited: bool) -> Response:
        entries = set()
        for key, content in self.objects.items():
            name, slash, _ = key.removeprefix(prefix).partition("/")
            if key.startswith(prefix) and slash and is_delimited:
                entries.add(element("CommonPrefixes", element("Prefix", f"{prefix}{name}/")))
            elif key.startswith(prefix):
                entries.add(element("Contents", element("Key", key), element("Size", len(content)), element("LastModified", MODIFIED)))
        return document("ListBucketResult", *sorted(entries))

    def _upload(self, request: Request) -> Response:
        if request.method == "GET":
            found = [element("Upload", element("Key", key), element("UploadId", upload))
                     for upload, (key, _) in self.uploads.items() if key.startswith(request.query["prefix"])]
            return document("ListMultipartUploadsResult", *found)
        if "uploads" in request.query:
            upload = uuid.uuid4().hex
            self.uploads[upload] = (request.key, {})
            return document("InitiateMultipartUploadResult", element("UploadId", upload))

        upload = request.query["uploadId"]
        if upload not in self.uploads:
            return error(404, "NoSuchUpload")
        if request.method == "PUT":
            self.uploads[upload][1][int(request.query["partNumber"])] = request.body
            return Response(200, headers={"ETag": etag(request.body)})
        _, parts = self.uploads.pop(upload)
        if request.method == "DELETE":
            return Response(204)
        self.objects[request.key] = b"".join(parts[number] for number in sorted(parts))
        return document("CompleteMultipartUploadResult", element("ETag", etag(self.objects[request.key])))


class Server(http.server.ThreadingHTTPServer):
    # A restore opens dozens of connections at once. Those beyond the backlog would be retried after seconds.
    request_queue_size = 1024


@contextlib.contextmanager
def serve(respond: Callable[[Request], Response], delay: Callable[[Request], None] = lambda _: None) -> Iterator[list[str]]:
    """Serves one request at a time, after its concurrent `delay`. Yields the command line options that select this server."""
    lock = threading.Lock()

    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        wbufsize = -1

        def handle(self) -> None:
            with contextlib.suppress(ConnectionError):
                super().handle()

        def do_GET(self) -> None:
            length = int(self.headers["Content-Length"] or 0)
            if len(body := self.rfile.read(length)) < length:
                return
            url = urllib.parse.urlsplit(self.path)
            key = urllib.parse.unquote(url.path)[1:].partition("/")[2]
            request = Request(self.command, key, dict(urllib.parse.parse_qsl(url.query, True)), self.headers, body)
            delay(request)
            with lock:
                response = respond(request)

            if not response.status:
                self.close_connection = True
                return
            self.send_response_only(response.status)
            for name, value in (response.headers | {"Content-Length": str(len(response.body))}).items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(b"" if self.command == "HEAD" else response.body)

        do_HEAD = do_PUT = do_POST = do_DELETE = do_GET

    with Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.1,), daemon=True).start()
        try:
            yield [f"--set=s3.endpoint=http://127.0.0.1:{server.server_port}", "--set=s3.access-key=key", "--set=s3.secret-key=secret"]
        finally:
            server.shutdown()
