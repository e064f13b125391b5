"""A TCP proxy that loses or delays selected requests and responses."""

import select
import socket
import socketserver
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress

# It receives the function that forwards the request and waits for the response.
Fault = Callable[[Callable[[], object]], object]


class FaultyProxy(socketserver.ThreadingTCPServer):
    """Forwards plaintext TCP. A request that contains a key of `faults` goes to that fault, once, and ends its connection."""

    daemon_threads = True

    def __init__(self, target_port: int, cleanup: ExitStack) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.port = self.server_address[1]
        self.target_port = target_port
        self.faults: dict[bytes, Fault] = {}
        threading.Thread(target=self.serve_forever, daemon=True).start()
        cleanup.callback(self.server_close)
        cleanup.callback(self.shutdown)

    def finish_request(self, request: object, client_address: object) -> None:
        assert isinstance(request, socket.socket)
        with suppress(ConnectionError), socket.create_connection(("127.0.0.1", self.target_port)) as server:
            while self.relay(request, server):
                pass

    def relay(self, client: socket.socket, server: socket.socket) -> bool:
        source = select.select([client, server], [], [])[0][0]
        data = source.recv(1 << 20)
        marker = next((marker for marker in list(self.faults) if source is client and marker in data), None)
        if marker is None:
            (server if source is client else client).sendall(data)
            return bool(data)

        def forward() -> None:
            server.sendall(data)
            # The request may continue in further segments.
            while server not in select.select([client, server], [], [])[0] and (rest := client.recv(1 << 20)):
                server.sendall(rest)
            server.recv(1)

        self.faults.pop(marker)(forward)
        return False
