"""Runs Iceberg's Java library, through `programs/IcebergPeer.java`, on the Hadoop catalog `lake` in a directory."""

import subprocess
import threading

from harness.checks import check
from harness.paths import FOREIGN, PROGRAMS
from harness.servers.s3 import BUCKET
from server import free_port


class Java:
    def __init__(self, directory: str) -> None:
        self.lock = threading.Lock()
        self.ports = [free_port(), free_port()]
        arguments = [f"{directory}/lake", str(self.ports[0]), f"s3://{BUCKET}/rest", str(self.ports[1])]
        with open(f"{directory}/java.log", "w") as log:
            self.process = subprocess.Popen(
                ["java", "-Xmx400m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", f"{FOREIGN}/iceberg/lib/*", f"{PROGRAMS}/IcebergPeer.java", *arguments],
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True)

    def answer(self) -> list[str]:
        lines = []
        while (line := self.process.stdout.readline()) != "done\n":
            check(line, "Java has exited")
            lines.append(line.rstrip("\n"))
        check(not any(line.startswith("failed") for line in lines), f"Java: {lines[-3:]}")
        return lines

    def ask(self, command: str) -> list[str]:
        with self.lock:
            print(command, file=self.process.stdin, flush=True)
            return self.answer()
