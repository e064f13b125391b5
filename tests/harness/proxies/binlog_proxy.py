"""A proxy for MySQL's plaintext protocol that stops a binlog reader at a chosen event."""

import contextlib
import socket
import socketserver
import threading

HEADER_BYTES = 4


class BinlogProxy(socketserver.ThreadingTCPServer):
    """The first connection whose response contains `stall_at` gets neither that packet nor a later one."""

    daemon_threads = True

    def __init__(self, target_port: int, stall_at: bytes, cleanup: contextlib.ExitStack) -> None:
        super().__init__(("127.0.0.1", 0), Connection)
        self.port = self.server_address[1]
        self.target_port = target_port
        self.stall_at = stall_at
        self.first_stall = threading.Lock()
        threading.Thread(target=self.serve_forever, daemon=True).start()
        cleanup.callback(self.server_close)
        cleanup.callback(self.shutdown)


class Connection(socketserver.BaseRequestHandler):
    server: BinlogProxy

    def handle(self) -> None:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.server.target_port)) as target:
            requests = threading.Thread(target=self.forward_requests, args=[target], daemon=True)
            requests.start()
            responses = target.makefile("rb")
            while header := responses.read(HEADER_BYTES):
                payload = responses.read(int.from_bytes(header[:3], "little"))
                if self.server.stall_at in payload and self.server.first_stall.acquire(blocking=False):
                    requests.join()
                    return
                self.request.sendall(header + payload)

    def forward_requests(self, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := self.request.recv(1 << 16):
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)
