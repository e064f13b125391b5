"""PostgreSQL's protocol by hand, for what no client sends: broken and oversized frames, crowds, and readers that do not read."""
import base64
import contextlib
import hashlib
import hmac
import resource
import socket
import struct
import time

from postgres_checks import SALES, expect, numbers
from served import PASSWORD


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


def frames(host):
    port = host.ports["jm1"]
    before = {
        "a request of HTTP": b"GET / HTTP/1.1\r\nhost: here\r\n\r\n",
        "a length of 0": bytes(8),
        "a length of 1 GiB": struct.pack("!II", 1 << 30, 3 << 16),
        "protocol 9": startup(version=9 << 16),
        "names without an end": frame(b"", struct.pack("!I", 3 << 16) + b"user"),
        "a query in place of the password": startup() + frame(b"Q", b"SELECT 1\0"),
        "a password of 1 MiB": startup() + frame(b"p", bytes(1 << 20)),
        "garbage for SCRAM": startup() + frame(b"p", b"SCRAM-SHA-256\0\0\0\0\3\xff\xff\xff"),
    }
    for what, data in before.items():
        with Wire(port) as wire:
            expect(f"before the login, {what}", lambda wire=wire, data=data: wire.is_turned_away(data), True)
    sync, parsed = frame(b"S"), frame(b"P", b"\0SELECT $1::int\0\0\0")
    after = {
        "an unknown message": frame(b"?", b"what"),
        "a length of 0": b"Q" + bytes(4),
        "a query of 32 MiB": frame(b"Q", b"SELECT 1" + b" " * (32 << 20) + b"\0"),
        "a query that is not UTF-8": frame(b"Q", b"SELECT '\xff'\0"),
        "a Parse that is cut off": frame(b"P", b"\0SELECT 1\0\0\5") + sync,
        "a Bind that is cut off": parsed + frame(b"B", b"\0\0\0\0\0\1\0\0\1\0") + sync,
        "too few parameters": parsed + frame(b"B", bytes(8)) + sync,
        "an integer of three bytes": parsed + frame(b"B", b"\0\0\0\1\0\1\0\1\0\0\0\3abc\0\0") + frame(b"E", bytes(5)) + sync,
        "an unknown portal": frame(b"E", b"nothing\0" + bytes(4)) + sync,
        "10,000 parentheses": frame(b"Q", b"SELECT " + b"(" * 10_000 + b"1" + b")" * 10_000 + b"\0"),
        "a sum of 100,000 terms": frame(b"Q", b"SELECT 1" + b"+1" * 100_000 + b"\0"),
    }
    for what, data in after.items():
        with Wire(port) as wire:
            expect(f"after the login, {what}", lambda wire=wire, data=data: wire.log_in().is_turned_away(data), True)
    with Wire(port) as wire:
        expect("a query after all that", wire.log_in().ask(SALES), (3, None))
        expect("an empty query", wire.ask(""), (0, None))


def large(host):
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    port = host.ports["jm1"]
    print(f"the JobManager has had {host.memory('jm1')} MiB")
    with contextlib.ExitStack() as stack:
        wires, code = [], None
        try:
            while len(wires) < 1_100:
                wires.append(stack.enter_context(Wire(port)).log_in("see"))
        except Refused as refused:
            code = refused.args[0]
        expect("connections until one is refused", (1_000 <= len(wires) <= 1_024, code), (True, "53300"))
        for wire in wires:
            wire.send("SELECT n FROM sales WHERE country = 'FR'")
        expect("each of them reads", {wire.answer() for wire in wires}, {(1, None)})
        print(f"{len(wires)} connections: {host.memory('jm1')} MiB at most")

    def is_admitted():
        with Wire(port) as wire, contextlib.suppress(Refused):
            return wire.log_in()
    host.until("connections are taken again", is_admitted)
    many = "SELECT n, CAST(n AS VARCHAR) FROM many"
    with Wire(port) as wire, contextlib.ExitStack() as stack:
        expect("a table of many rows", wire.log_in().ask(numbers("many", 10_000_000)), (0, None))
        for _ in range(4):
            slow = stack.enter_context(Wire(port)).log_in()
            slow.send(many)
            slow.wait_for(b"D")
        began = time.monotonic()
        expect("many rows, while four readers stand still", wire.ask(many), (10_000_000, None))
        print(f"10,000,000 rows in {time.monotonic() - began:.0f} s, beside four readers that stand still: {host.memory('jm1')} MiB at most")
        expect("a slow reader goes on", slow.answer(), (9_999_999, None))
