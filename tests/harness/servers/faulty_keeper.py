"""A standalone keeper with injectable faults: delayed responses, and a slow or full disk. The disk faults need a C compiler."""

import contextlib
import os
import socket
import socketserver
import subprocess
import threading
import time

import server
from harness.paths import PROGRAMS
from server import free_port


def pass_on(source, sink, delay):
    """Each piece after as many seconds as `delay` says then, until there are no more."""
    with contextlib.suppress(OSError):
        while piece := source.recv(1 << 16):
            time.sleep(delay())
            sink.sendall(piece)
    with contextlib.suppress(OSError):
        sink.shutdown(socket.SHUT_WR)


class DelayingProxy(socketserver.BaseRequestHandler):
    """From a client to the server, and back."""

    def handle(self):
        ailing = self.server.ailing
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", ailing.port)) as there:
            threading.Thread(target=pass_on, args=(self.request, there, lambda: 0), daemon=True).start()
            pass_on(there, self.request, lambda: ailing.delay)


class FaultyKeeper(server.Server):
    """A server of ours. `delay` is how late its answers are, in seconds."""

    def __init__(self, binary, directory):
        super().__init__(f"keeper:{binary}", cfg={"tickTime": 500}, data=f"{directory}/zookeeper")
        self.delay, self.directory = 0, directory
        os.makedirs(self.data, exist_ok=True)
        self.way = socketserver.ThreadingTCPServer(("127.0.0.1", free_port()), DelayingProxy)
        self.way.daemon_threads, self.way.ailing = True, self
        threading.Thread(target=self.way.serve_forever, daemon=True).start()
        subprocess.run(["cc", "-shared", "-fPIC", "-o", f"{directory}/disk.so", f"{PROGRAMS}/faulty_disk.c", "-ldl"], check=True)

    @property
    def address(self):
        """Where clients find it: they do not know of the way in between."""
        return f"127.0.0.1:{self.way.server_address[1]}"

    def command(self):
        return ["env", f"LD_PRELOAD={self.directory}/disk.so", f"AILING={self.directory}", *super().command()]

    @contextlib.contextmanager
    def disk(self, ails):
        """Its disk is `slow` or `full` meanwhile."""
        with open(f"{self.directory}/{ails}", "w"):
            pass
        yield
        os.remove(f"{self.directory}/{ails}")
