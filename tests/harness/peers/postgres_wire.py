"""A minimal PostgreSQL protocol client, for input that no driver sends: malformed frames, oversized frames and stalled reads."""

import base64
import contextlib
import hashlib
import hmac
import socket
import struct

from harness.clusters.secured_cluster import PASSWORD


class Refused(Exception):
    """It has the SQLSTATE and the message."""


def frame(kind, body=b""):
    return kind + struct.pack("!I", len(body) + 4) + body


def startup(user="operate", version=3 << 16):
    return frame(b"", struct.pack("!I", version) + f"user\0{user}\0database\0shop\0\0".encode())


def refusal(body):
    fields = {field[:1]: field[1:].decode() for field in body.split(b"\0")}
    return Refused(fields[b"C"], fields[b"M"])


class Wire(contextlib.AbstractContextManager):
    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=120)
        self.input = self.socket.makefile("rb")

    def __exit__(self, *_):
        self.input.close()
        self.socket.close()

    def next(self):
        """The kind and the body of a message. Both are empty once the server has closed."""
        with contextlib.suppress(ConnectionError):
            if len(head := self.input.read(5)) == 5:
                return head[:1], self.input.read(struct.unpack("!I", head[1:])[0] - 4)
        return b"", b""

    def wait_for(self, wanted):
        while (message := self.next())[0] != wanted:
            if message[0] in (b"E", b""):
                raise refusal(message[1]) if message[0] else Refused("closed", "")
        return message[1]

    def log_in(self, user="operate"):
        """By SCRAM-SHA-256."""
        self.socket.sendall(startup(user))
        self.wait_for(b"R")
        first = "n=,r=abcdefghijklmnopqrstuvwx"
        self.socket.sendall(frame(b"p", b"SCRAM-SHA-256\0" + struct.pack("!I", len(first) + 3) + f"n,,{first}".encode()))
        challenge = self.wait_for(b"R")[4:].decode()
        given = dict(item.split("=", 1) for item in challenge.split(","))
        key = hmac.digest(hashlib.pbkdf2_hmac("sha256", PASSWORD.encode(), base64.b64decode(given["s"]), int(given["i"])), b"Client Key", "sha256")
        last = f"c=biws,r={given['r']}"
        signature = hmac.digest(hashlib.sha256(key).digest(), f"{first},{challenge},{last}".encode(), "sha256")
        self.socket.sendall(frame(b"p", f"{last},p=".encode() + base64.b64encode(bytes(a ^ b for a, b in zip(key, signature, strict=True)))))
        self.wait_for(b"Z")
        return self

    def send(self, statement):
        self.socket.sendall(frame(b"Q", statement.encode() + b"\0"))

    def answer(self):
        """How many rows come until the server is ready, and the code of its error. `closed` if it closes without one."""
        rows, code = 0, None
        while (message := self.next())[0] not in (b"Z", b""):
            rows += message[0] == b"D"
            code = refusal(message[1]).args[0] if message[0] == b"E" else code
        return rows, code or (None if message[0] else "closed")

    def ask(self, statement):
        self.send(statement)
        return self.answer()

    def is_turned_away(self, data):
        """Whether an error or the end of the connection follows, without the client sending more."""
        with contextlib.suppress(ConnectionError):
            self.socket.sendall(data)
        return self.answer()[1] is not None
