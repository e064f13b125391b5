"""An endpoint for the `http` sink, which records its requests and applies each idempotency key once."""

import contextlib
import http.server
import json
import ssl
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any


@dataclass
class Request:
    method: str
    path: str
    headers: dict[str, str]
    body: bytes
    received_at: float

    @property
    def key(self) -> str:
        return self.headers["idempotency-key"]

    @property
    def rows(self) -> list[Any]:
        decoded = json.loads(self.body)
        return decoded if isinstance(decoded, list) else [decoded]


@dataclass
class Response:
    status: int = 200
    headers: dict[str, str] = field(default_factory=dict)
    body: str = ""
    # Whether the connection closes instead of carrying the response.
    is_lost: bool = False


class Receiver:
    def __init__(self, tls: ssl.SSLContext | None = None, host: str = "127.0.0.1") -> None:
        self.respond: Callable[[Request], Response] = lambda _: Response()
        self.requests: list[Request] = []
        # The rows of the first successful request with each key, in order.
        self.rows: list[Any] = []
        self.applied_keys: set[str] = set()
        self.lock = threading.Lock()
        receiver = self

        class Handler(http.server.BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True

            def handle(self) -> None:
                # Tests kill the sender.
                with contextlib.suppress(ConnectionError):
                    super().handle()

            def do_POST(self) -> None:
                length = int(self.headers["Content-Length"])
                body = self.rfile.read(length)
                headers = {name.lower(): value for name, value in self.headers.items()}
                # A killed sender leaves a truncated body.
                response = Response(is_lost=True)
                if len(body) == length:
                    response = receiver.receive(Request(self.command, self.path, headers, body, time.monotonic()))
                if response.is_lost:
                    self.close_connection = True
                    return

                self.send_response(response.status)
                for name, value in (response.headers | {"Content-Length": str(len(response.body.encode()))}).items():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(response.body.encode())

            def do_PUT(self) -> None:
                self.do_POST()

            def log_message(self, *_: object) -> None:
                pass

        self.server = http.server.ThreadingHTTPServer((host, 0), Handler)
        if tls:
            self.server.socket = tls.wrap_socket(self.server.socket, server_side=True)
        self.url = f"{'https' if tls else 'http'}://{host}:{self.server.server_port}"
        threading.Thread(target=self.server.serve_forever, args=[0.02], daemon=True).start()

    def receive(self, request: Request) -> Response:
        with self.lock:
            self.requests.append(request)
            response = self.respond(request)
            if 200 <= response.status < 300 and request.key not in self.applied_keys:
                self.applied_keys.add(request.key)
                self.rows.extend(request.rows)
            return response

    def ids(self) -> list[int]:
        with self.lock:
            return [row["id"] for row in self.rows]

    def keys_with_several_bodies(self) -> set[str]:
        bodies: dict[str, bytes] = {}
        with self.lock:
            return {request.key for request in self.requests if bodies.setdefault(request.key, request.body) != request.body}

    def close(self) -> None:
        self.server.shutdown()
        self.server.server_close()
