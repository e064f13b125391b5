"""A TCP proxy that delays a server's responses without limiting their rate, as a long network path does."""

import collections
import contextlib
import io
import queue
import socket
import socketserver
import threading
import time
from collections.abc import Callable, Iterator

# Reads the next part of the server's responses, given the proxy's port. An empty result closes the connection.
ResponseReader = Callable[[io.BufferedReader, int], bytes]


def read_available(stream: io.BufferedReader, _port: int) -> bytes:
    return stream.read1(1 << 20)


class Stall:
    """Makes a proxy pause each connection after more than a batch of rows. Releasing it closes those connections."""

    LIMIT_BYTES = 400_000

    def __init__(self) -> None:
        self.received: collections.Counter[io.BufferedReader] = collections.Counter()
        self.is_released = threading.Event()

    def __call__(self, stream: io.BufferedReader, _port: int) -> bytes:
        if self.received[stream] > self.LIMIT_BYTES and not self.is_released.is_set():
            self.is_released.wait()
            return b""
        data = stream.read1(8192)
        self.received[stream] += len(data)
        return data

    def count(self) -> int:
        return sum(size > self.LIMIT_BYTES for size in list(self.received.values()))


def shut_down(*connections: socket.socket) -> None:
    for connection in connections:
        with contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)


def forward_requests(client: socket.socket, server: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := client.recv(1 << 20):
            server.sendall(data)
    shut_down(server)


def deliver_when_due(pending: queue.Queue[tuple[float, bytes]], client: socket.socket) -> None:
    while True:
        due, data = pending.get()
        if not data:
            return
        time.sleep(max(due - time.monotonic(), 0))
        with contextlib.suppress(OSError):
            client.sendall(data)


@contextlib.contextmanager
def delayed(server_port: int, delay_s: float, read: ResponseReader = read_available) -> Iterator[int]:
    """Yields the port of a proxy for a local server."""

    class Connection(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            client = self.request
            pending: queue.Queue[tuple[float, bytes]] = queue.Queue(4096)
            delivery = threading.Thread(target=deliver_when_due, args=(pending, client), daemon=True)
            delivery.start()
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", server_port)) as server, server.makefile("rb") as responses:
                for connection in (client, server):
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=forward_requests, args=(client, server), daemon=True).start()
                while data := read(responses, port):
                    pending.put((time.monotonic() + delay_s, data))
                shut_down(server)

            pending.put((0, b""))
            delivery.join()
            shut_down(client)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Connection) as proxy:
        proxy.daemon_threads = True
        port = proxy.server_address[1]
        threading.Thread(target=proxy.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield port
        finally:
            proxy.shutdown()
