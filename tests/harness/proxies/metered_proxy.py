"""A TCP proxy that records requests, counts a local server's response bytes, and stalls them at a limit."""

import contextlib
import socket
import socketserver
import threading
import time


class MeteredProxy(socketserver.ThreadingTCPServer):
    """Holds back all responses beyond `limit` bytes until `released` is set, and delays each by `delay_s`."""

    daemon_threads = True

    def __init__(self, target_port: int, limit: int, cleanup: contextlib.ExitStack) -> None:
        super().__init__(("127.0.0.1", 0), Connection)
        self.port = self.server_address[1]
        self.target_port = target_port
        self.limit = limit
        self.delay_s = 0.0
        self.requests = bytearray()
        self.response_bytes = 0
        self.released = threading.Event()
        threading.Thread(target=self.serve_forever, daemon=True).start()
        for step in self.server_close, self.shutdown, self.released.set:
            cleanup.callback(step)


class Connection(socketserver.BaseRequestHandler):
    server: MeteredProxy

    def handle(self) -> None:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.server.target_port)) as target:
            threading.Thread(target=self.forward_requests, args=[target], daemon=True).start()
            while data := target.recv(1 << 16):
                if self.server.response_bytes > self.server.limit:
                    self.server.released.wait()
                self.server.response_bytes += len(data)
                time.sleep(self.server.delay_s)
                self.request.sendall(data)

    def forward_requests(self, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := self.request.recv(1 << 16):
                self.server.requests.extend(data)
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)
