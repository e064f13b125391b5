"""Proxies for a Kafka broker: one that offers only older versions of its APIs, and the response reader for `delay_proxy`."""

import contextlib
import io
import socket
import socketserver
import struct
import threading
from collections import Counter
from collections.abc import Iterator

from harness.proxies.delay_proxy import ResponseReader

API_VERSIONS = 18


def read_frame(stream: io.BufferedIOBase) -> bytes:
    length = stream.read(4)
    return length + stream.read(int.from_bytes(length, "big"))


def encoded_address(port: int) -> bytes:
    return b"127.0.0.1" + struct.pack(">i", port)


def response_reader(broker_port: int) -> ResponseReader:
    """Reads one response, in which the proxy's address replaces the broker's."""
    return lambda responses, port: read_frame(responses).replace(encoded_address(broker_port), encoded_address(port))


@contextlib.contextmanager
def limited_versions(broker_port: int, newest: dict[int, int]) -> Iterator[tuple[str, Counter[tuple[int, int]]]]:
    """Offers the `newest` version by API key. Yields the proxy's address, and the number of requests by key and version."""
    used: Counter[tuple[int, int]] = Counter()

    class Connection(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            with contextlib.suppress(ConnectionError), socket.create_connection(("127.0.0.1", broker_port)) as broker, broker.makefile("rb") as responses:
                while request := read_frame(self.rfile):
                    key, version = struct.unpack_from(">hh", request, 4)
                    used[key, version] += 1
                    broker.sendall(request)
                    response = bytearray(read_frame(responses).replace(encoded_address(broker_port), encoded_address(port)))
                    if not response:
                        return
                    for entry in range(14, len(response), 6) if key == API_VERSIONS else ():
                        api, _, offered = struct.unpack_from(">hhh", response, entry)
                        struct.pack_into(">h", response, entry + 4, newest.get(api, offered))
                    self.wfile.write(response)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Connection) as server:
        server.daemon_threads = True
        port = server.server_address[1]
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield f"127.0.0.1:{port}", used
        finally:
            server.shutdown()
