"""An HDFS with two NameNodes on 127.0.0.1, and Hadoop's own client as an independent reader."""

import subprocess
from pathlib import Path

from harness.checks import check
from harness.kerberos import REALM, Kdc
from harness.paths import FOREIGN, ROOT
from server import free_port

JAVA = ["java", "-Xmx768m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]


def write_site(directory: Path, properties: dict[str, object]) -> None:
    directory.mkdir(parents=True)
    for file in ("core-site.xml", "hdfs-site.xml"):
        own = {name: value for name, value in properties.items() if name.startswith("dfs.") == (file == "hdfs-site.xml")}
        entries = "".join(f"<property><name>{name}</name><value>{value}</value></property>\n" for name, value in own.items())
        (directory / file).write_text(f"<configuration>\n{entries}</configuration>\n")


class Hdfs:
    """The name service `test`. Clients find it through the directory `config`."""

    def __init__(self, directory: str, kdc: Kdc | None = None) -> None:
        self.directory = Path(directory, "hdfs")
        self.config = self.directory / "client"
        ports = [free_port(), free_port()]
        shared: dict[str, object] = {"dfs.replication": 1}
        # The NameNodes share their edit log as a directory.
        server: dict[str, object] = {"dfs.permissions.enabled": "false", "dfs.namenode.safemode.extension": 0, "dfs.heartbeat.interval": 1}
        if kdc is not None:
            principal, keytab = f"hdfs/localhost@{REALM}", kdc.keytab("hdfs/localhost", "HTTP/localhost")
            shared |= {"hadoop.security.authentication": "kerberos", "dfs.data.transfer.protection": "privacy",
                       "dfs.namenode.kerberos.principal": principal}
            server |= {"dfs.namenode.keytab.file": keytab, "dfs.datanode.keytab.file": keytab, "dfs.datanode.kerberos.principal": principal,
                       "dfs.web.authentication.kerberos.principal": f"HTTP/localhost@{REALM}", "dfs.web.authentication.kerberos.keytab": keytab,
                       "dfs.block.access.token.enable": "true", "ignore.secure.ports.for.testing": "true"}
        write_site(self.directory / "server", shared | server)
        write_site(self.config, shared | {
            "fs.defaultFS": "hdfs://test", "dfs.nameservices": "test", "dfs.ha.namenodes.test": "a,b",
            "dfs.namenode.rpc-address.test.a": f"127.0.0.1:{ports[0]}", "dfs.namenode.rpc-address.test.b": f"127.0.0.1:{ports[1]}",
            "dfs.client.failover.proxy.provider.test": "org.apache.hadoop.hdfs.server.namenode.ha.ConfiguredFailoverProxyProvider"})

        command = [*JAVA, *([kdc.java_option] if kdc else []), "-cp", f"{self.directory}/server:{FOREIGN}/hdfs/lib/*",
                   str(ROOT / "tests/programs/MiniDfs.java"), str(self.directory / "data"), *map(str, ports)]
        with open(self.directory / "log", "w") as log:
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True, cwd=self.directory)

    def wait(self) -> None:
        while self.response() != ["ready"]:
            pass

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()

    def response(self) -> list[str]:
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        check(line, f"HDFS has ended; its log is in {self.directory}")
        return [value for value in line.rstrip("\n").split("\t") if value]

    def request(self, command: str) -> list[str]:
        print(command, file=self.process.stdin, flush=True)
        return self.response()

    def fail_over(self) -> None:
        """Shuts the active NameNode down, activates the other, and restarts the first as its standby."""
        self.request("failover")

    def rows(self, path: str) -> list[str]:
        """The lines of a file, or of the visible files below a directory."""
        return self.request(f"rows {path}")

    def paths(self, path: str) -> list[str]:
        """All files and directories below a directory."""
        return self.request(f"paths {path}")
