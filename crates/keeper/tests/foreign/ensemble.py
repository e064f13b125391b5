"""An ensemble of servers, each ours or Apache's, to which one can do what happens to servers.

    with Ensemble(["keeper:PATH", "keeper:PATH", "apache39"]) as ensemble: ensemble.leader().kill()

Members listen on 127.0.0.1, or each on a host of its own (hosts.py), where their network can be cut as well.
"""

import os
import random
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from typing import Any, Self

import apache
from server import PROPERTIES, free_port

DEFAULTS = {
    **apache.DEFAULTS,
    "DigestAuthenticationProvider.superDigest": apache.digest_id(apache.SUPER),
    "initLimit": 20,
    "syncLimit": 4,
}
# The files of a data directory.
VERSION = "version-2"


class Member:
    """A server of an ensemble."""

    def __init__(self, number: int, target: str, data: str, host: str, within: list[str]) -> None:
        if not target.startswith("keeper:") and target not in ("apache38", "apache39"):
            raise SystemExit(f"a member is keeper:PATH, apache38 or apache39, not {target}")
        self.number, self.target, self.data, self.host, self.within = number, target, data, host, within
        self.keeper = target.startswith("keeper:")
        self.port, self.quorum_port, self.election_port = free_port(), free_port(), free_port()
        # What follows the ports in its line: its kind, and where its clients connect.
        self.suffix = ""
        self.process: subprocess.Popen[bytes] | None = None
        os.makedirs(data)
        with open(f"{data}/myid", "w") as file:
            file.write(str(number))

    def __repr__(self) -> str:
        return f"server {self.number} ({self.target.partition(':')[0]})"

    @property
    def address(self) -> str:
        """Where its clients connect."""
        return f"{self.host}:{self.port}"

    @property
    def line(self) -> str:
        """Its line in zoo.cfg."""
        return f"{self.host}:{self.quorum_port}:{self.election_port}{self.suffix}"

    def configure(self, members: list[Member], cfg: dict[str, Any]) -> None:
        """Writes zoo.cfg. What Apache reads from system properties only becomes a -D for it, as in server.py."""
        self.properties = {} if self.keeper else {k: v for k, v in cfg.items() if k.startswith(PROPERTIES)}
        lines = {"dataDir": self.data, "clientPort": self.port, "clientPortAddress": self.host, **DEFAULTS}
        lines |= {k: v for k, v in cfg.items() if k not in self.properties}
        lines |= {f"server.{member.number}": member.line for member in members}
        with open(f"{self.data}/zoo.cfg", "w") as file:
            file.writelines(f"{k}={v}\n" for k, v in lines.items())

    def start(self) -> None:
        """Returns at once: without a quorum nobody serves."""
        path = f"{self.data}/zoo.cfg"
        if self.keeper:
            command = [os.path.abspath(self.target.removeprefix("keeper:")), "keeper", "--config", path]
        else:
            version = "3.8" if self.target == "apache38" else "3.9"
            command = apache.java(version, props=self.properties)
            command += ["org.apache.zookeeper.server.quorum.QuorumPeerMain", path]
        with open(f"{self.data}/server.log", "ab") as log:
            self.process = subprocess.Popen(
                [*self.within, *command], stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )

    def ended(self) -> bool:
        """Whether it has no process."""
        return self.process is None or self.process.poll() is not None

    def send(self, number: int) -> None:
        """Sends its process a signal."""
        if self.process and not self.ended():
            self.process.send_signal(number)

    def stop(self, how: int = signal.SIGTERM) -> None:
        """Ends its process and waits for that."""
        if self.process:
            self.send(how)
            self.send(signal.SIGCONT)
            self.process.wait(30)

    def kill(self) -> None:
        """Ends its process without a last word."""
        self.stop(signal.SIGKILL)

    def freeze(self) -> None:
        """Its process stands still; its connections stay."""
        self.send(signal.SIGSTOP)

    def thaw(self) -> None:
        """Its process goes on."""
        self.send(signal.SIGCONT)

    def wipe(self) -> None:
        """Loses all that it has stored."""
        shutil.rmtree(f"{self.data}/{VERSION}", ignore_errors=True)

    def damage(self, rng: random.Random) -> str:
        """Overwrites some bytes in the newest log that has transactions; tells where."""
        folder = f"{self.data}/{VERSION}"
        logs = [f"{folder}/{name}" for name in os.listdir(folder) if name.startswith("log.")]
        for path in sorted(logs, key=lambda path: int(path.rpartition(".")[2], 16), reverse=True):
            with open(path, "rb+") as file:
                used = len(file.read().rstrip(b"\0"))
                if used > 200:
                    place = rng.randrange(100, used - 16)
                    file.seek(place)
                    file.write(rng.randbytes(8))
                    return f"{os.path.basename(path)} at {place} of {used}"
        return "no log"

    def log(self) -> str:
        """The end of what it printed."""
        with open(f"{self.data}/server.log", errors="replace") as file:
            return file.read()[-3000:]

    def four_letter(self, word: str) -> str:
        """Its answer; empty if there is none."""
        try:
            return apache.four_letter(self.port, word, 1.0, self.host)
        except OSError:
            return ""

    def told(self, word: str, separator: str) -> dict[str, str]:
        """Its answer's lines, as pairs."""
        pairs = (line.split(separator, 1) for line in self.four_letter(word).splitlines() if separator in line)
        return {key.strip(): value.strip() for key, value in pairs}

    def mode(self) -> str:
        """`leader`, `follower`, or nothing while it serves nobody."""
        return self.told("srvr", ":").get("Mode", "")

    def zxid(self) -> int:
        """Its newest transaction; -1 while it serves nobody."""
        return int(self.told("srvr", ":").get("Zxid", "-1"), 16)

    def metrics(self) -> dict[str, str]:
        """What `mntr` tells."""
        return self.told("mntr", "\t")

    def digests(self) -> dict[int, str]:
        """Digests of all znodes, by the transaction after which they were taken."""
        return {int(zxid, 16): digest for zxid, digest in self.told("hash", ":").items()}


class Ensemble:
    """Members that know of each other; `hosts` is given where their network is to be cut."""

    def __init__(self, targets: list[str], cfg: dict[str, Any] | None = None, hosts: Any = None) -> None:
        self.data = tempfile.mkdtemp(prefix="ensemble-")
        self.hosts = hosts
        self.members = []
        for number, target in enumerate(targets, 1):
            host = hosts.address(str(number)) if hosts else "127.0.0.1"
            within = hosts.within(str(number)) if hosts else []
            self.members.append(Member(number, target, f"{self.data}/{number}", host, within))
        for member in self.members:
            member.configure(self.members, cfg or {})

    @property
    def addresses(self) -> str:
        """What a client connects to."""
        return ",".join(member.address for member in self.members)

    def others(self, member: Member) -> list[Member]:
        """All but this one."""
        return [other for other in self.members if other is not member]

    def until(self, what: str, condition: Callable[[], Any], seconds: float = 60) -> Any:
        """The first true value. Ends the test if there is none in time."""
        end = time.monotonic() + seconds
        while not (value := condition()):
            if time.monotonic() > end:
                state = "\n".join(f"{m}: {m.four_letter('srvr')!r}\n{m.log()}" for m in self.members)
                raise RuntimeError(f"after {seconds:.0f} s there is not: {what}\n{state}")
            time.sleep(0.05)
        return value

    def leader(self) -> Member:
        """Who leads, once there is somebody. Of two the one with the newer transactions: the other does not know yet."""

        def find() -> Member | None:
            leaders = [member for member in self.members if member.mode() == "leader"]
            return max(leaders, key=Member.zxid, default=None)

        return self.until("a leader", find)

    def settle(self) -> None:
        """Waits until all serve and have what any of them has now."""
        self.until("a leader of all", lambda: sorted(m.mode() for m in self.members)[-1:] == ["leader"])
        # An epoch's first number is no transaction's, and not every member of Apache's names it.
        newest = max((zxid for zxid in (member.zxid() for member in self.members) if zxid & 0xFFFFFFFF), default=0)
        self.until(f"0x{newest:x} everywhere", lambda: min(m.zxid() for m in self.members) >= newest)

    def compare(self) -> int:
        """Waits until all are at the same transaction, and compares their digests. Returns how many were compared."""
        self.until("the same zxid everywhere", lambda: len({member.zxid() for member in self.members}) == 1)
        compared = 0
        first, *rest = [(member, member.digests()) for member in self.members]
        for member, digests in rest:
            common = digests.keys() & first[1].keys()
            wrong = sorted(zxid for zxid in common if digests[zxid] != first[1][zxid])
            if wrong or not common:
                raise RuntimeError(
                    f"{first[0]} and {member}: {len(wrong)} of {len(common)} digests differ, the first at {wrong[:1]}"
                )
            compared += len(common)
        for member in self.members:
            if int(member.metrics().get("zk_digest_mismatches_count", 0)):
                raise RuntimeError(f"{member} has found a digest of its leader's that is not its own")
        return compared

    def __enter__(self) -> Self:
        for member in self.members:
            member.start()
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        for member in self.members:
            member.kill()
        if kind is None and not os.environ.get("KEEP"):
            shutil.rmtree(self.data, ignore_errors=True)


class Seat:
    """A member of an ensemble of three in the place of a single server (server.py), for the tours.

    Its target is that of a server behind `leader:` or `follower:`. A restarted leader comes back as a follower.
    """

    def __init__(self, target: str, cfg: dict[str, Any] | None = None) -> None:
        self.target = target
        self.role, _, kind = target.partition(":")
        self.keeper = kind.startswith("keeper:")
        self.version = (3, 8) if kind == "apache38" else (3, 9)
        self.ensemble = Ensemble([kind] * 3, cfg)
        # Of the first two to start, the one with the larger id leads.
        self.id = 2 if self.role == "leader" else 1
        self.member = self.ensemble.members[self.id - 1]
        self.port, self.address = self.member.port, self.member.address
        # What only one of them can have on one machine.
        single = {k: v for k, v in (cfg or {}).items() if k in ("secureClientPort", "secureClientPortAddress", "admin.serverPort")}
        for member in self.ensemble.others(self.member):
            member.configure(self.ensemble.members, {k: v for k, v in (cfg or {}).items() if k not in single})

    def other(self, **cfg: object) -> Seat:
        """Another ensemble of the same kind, configured otherwise."""
        return Seat(self.target, cfg)

    def start(self) -> Self:
        """Starts the whole ensemble, or this member again."""
        members = self.ensemble.members
        if members[2].process is None:
            members[0].start()
            members[1].start()
            self.ensemble.until("a leader of two", lambda: [m.mode() for m in members[:2]] == ["follower", "leader"])
            members[2].start()
        else:
            self.member.start()
        self.ensemble.settle()
        return self

    def stop(self) -> None:
        """Ends this member alone."""
        self.member.stop()

    def four_letter(self, word: str) -> str:
        """Its answer."""
        return self.member.four_letter(word)

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *stopped: object) -> None:
        self.ensemble.__exit__(*stopped)
