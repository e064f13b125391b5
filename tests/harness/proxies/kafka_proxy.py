"""Proxies for a Kafka broker: they offer older versions of its APIs, or delay a request."""

import contextlib
import io
import socket
import socketserver
import struct
import threading
from collections import Counter
from collections.abc import Callable, Iterator

from harness.proxies.delay_proxy import ResponseReader

PRODUCE = 0
API_VERSIONS = 18

# It receives a request and the function that forwards it, and returns the response.
Interceptor = Callable[[bytes, Callable[[bytes], bytes]], bytes]


def read_frame(stream: io.BufferedIOBase) -> bytes:
    length = stream.read(4)
    return length + stream.read(int.from_bytes(length, "big"))


def encoded_address(port: int) -> bytes:
    return b"127.0.0.1" + struct.pack(">i", port)


def response_reader(broker_port: int) -> ResponseReader:
    """Reads one response, in which the proxy's address replaces the broker's."""
    return lambda responses, port: read_frame(responses).replace(encoded_address(broker_port), encoded_address(port))


@contextlib.contextmanager
def kafka_proxy(broker_port: int, intercept: Interceptor) -> Iterator[str]:
    """Passes each request through `intercept`. Yields the proxy's address."""

    class Connection(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            with contextlib.suppress(ConnectionError), socket.create_connection(("127.0.0.1", broker_port)) as broker, broker.makefile("rb") as responses:
                def forward(request: bytes) -> bytes:
                    broker.sendall(request)
                    return response_reader(broker_port)(responses, port)

                while (request := read_frame(self.rfile)) and (response := intercept(request, forward)):
                    self.wfile.write(response)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Connection) as server:
        server.daemon_threads = True
        port = server.server_address[1]
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield f"127.0.0.1:{port}"
        finally:
            server.shutdown()


@contextlib.contextmanager
def limited_versions(broker_port: int, newest: dict[int, int]) -> Iterator[tuple[str, Counter[tuple[int, int]]]]:
    """Offers the `newest` version by API key. Yields the proxy's address, and the number of requests by key and version."""
    used: Counter[tuple[int, int]] = Counter()

    def intercept(request: bytes, forward: Callable[[bytes], bytes]) -> bytes:
        key, version = struct.unpack_from(">hh", request, 4)
        used[key, version] += 1
        response = bytearray(forward(request))
        for entry in range(14, len(response), 6) if key == API_VERSIONS else ():
            api, _, offered = struct.unpack_from(">hhh", response, entry)
            struct.pack_into(">h", response, entry + 4, newest.get(api, offered))
        return bytes(response)

    with kafka_proxy(broker_port, intercept) as address:
        yield address, used


class LateRequest:
    """An interceptor that holds back the first produce request after `is_armed` is set, until `is_released` is set."""

    def __init__(self) -> None:
        self.is_armed, self.is_held = threading.Event(), threading.Event()
        self.is_released, self.has_arrived = threading.Event(), threading.Event()

    def __call__(self, request: bytes, forward: Callable[[bytes], bytes]) -> bytes:
        (key,) = struct.unpack_from(">h", request, 4)
        if key != PRODUCE or not self.is_armed.is_set() or self.is_held.is_set():
            return forward(request)

        self.is_held.set()
        self.is_released.wait()
        response = forward(request)
        self.has_arrived.set()
        return response
