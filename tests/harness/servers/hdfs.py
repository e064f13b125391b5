"""An HDFS with two NameNodes on 127.0.0.1, and Hadoop's own client as an independent reader."""

import subprocess
import time
from pathlib import Path

from harness.checks import check, until
from harness.paths import FOREIGN, ROOT
from harness.servers.kerberos import REALM, Kdc
from server import free_port

JAVA = ["java", "-Xmx768m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]


def write_site(directory: Path, properties: dict[str, object]) -> None:
    directory.mkdir(parents=True)
    for file in ("core-site.xml", "hdfs-site.xml"):
        own = {name: value for name, value in properties.items() if name.startswith("dfs.") == (file == "hdfs-site.xml")}
        entries = "".join(f"<property><name>{name}</name><value>{value}</value></property>\n" for name, value in own.items())
        (directory / file).write_text(f"<configuration>\n{entries}</configuration>\n")


class DataNode:
    """A DataNode in a process of its own, so that it can be killed and frozen."""

    def __init__(self, directory: Path, properties: dict[str, object]) -> None:
        self.directory = directory
        self.port = free_port()
        self.started_ms = 0.0
        self.process: subprocess.Popen[bytes] | None = None
        write_site(directory, properties | {
            "dfs.datanode.data.dir": directory / "data", "dfs.datanode.hostname": "127.0.0.1", "dfs.datanode.address": f"127.0.0.1:{self.port}",
            "dfs.datanode.ipc.address": f"127.0.0.1:{free_port()}", "dfs.datanode.http.address": "127.0.0.1:0"})

    def start(self) -> None:
        self.started_ms = time.time() * 1000
        command = [*JAVA, "-cp", f"{self.directory}:{FOREIGN}/hdfs/lib/*", "org.apache.hadoop.hdfs.server.datanode.DataNode"]
        with open(self.directory / "log", "a") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log, cwd=self.directory)

    def stop(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def replicas(self, block: int) -> list[Path]:
        """The files in which the node stores a block, complete or not."""
        return list(self.directory.glob(f"data/**/blk_{block}"))


class Hdfs:
    """The name service `test`. Clients find it through the directory `config`.

    Without `datanodes`, it has one DataNode in the NameNodes' process. `properties` apply to servers and clients.
    """

    def __init__(self, directory: str, kdc: Kdc | None = None, datanodes: int = 0, properties: dict[str, object] | None = None) -> None:
        self.directory = Path(directory, "hdfs")
        self.config = self.directory / "client"
        ports = [free_port(), free_port()]
        shared: dict[str, object] = {"dfs.replication": 1, **(properties or {})}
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
        client = shared | {
            "fs.defaultFS": "hdfs://test", "dfs.nameservices": "test", "dfs.ha.namenodes.test": "a,b",
            "dfs.namenode.rpc-address.test.a": f"127.0.0.1:{ports[0]}", "dfs.namenode.rpc-address.test.b": f"127.0.0.1:{ports[1]}",
            "dfs.client.failover.proxy.provider.test": "org.apache.hadoop.hdfs.server.namenode.ha.ConfiguredFailoverProxyProvider"}
        write_site(self.config, client)
        self.datanodes = [DataNode(self.directory / f"datanode{number}", client | server) for number in range(datanodes)]

        command = [*JAVA, *([kdc.java_option] if kdc else []), "-cp", f"{self.directory}/server:{FOREIGN}/hdfs/lib/*:{FOREIGN}/hdfs/crypto/*",
                   str(ROOT / "tests/programs/MiniDfs.java"), str(self.directory / "data"), *map(str, ports), "0" if datanodes else "1"]
        with open(self.directory / "log", "w") as log:
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True, cwd=self.directory)

    def wait(self) -> None:
        while self.response() != ["ready"]:
            pass
        self.start_datanodes()

    def start_datanodes(self) -> None:
        """Starts the DataNodes that are not running, and waits for their block reports."""
        for node in self.datanodes:
            if node.process is None or node.process.poll() is not None:
                node.start()

        def have_reported() -> bool:
            time.sleep(0.5)
            times = dict(report.split() for report in self.request("reports", "/"))
            return all(int(times.get(str(node.port), 0)) > node.started_ms for node in self.datanodes)

        if self.datanodes:
            until("the DataNodes' block reports", have_reported, 300)

    def stop(self) -> None:
        for node in self.datanodes:
            node.stop()
        self.process.kill()
        self.process.wait()

    def response(self) -> list[str]:
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        check(line, f"HDFS has ended; its log is in {self.directory}")
        return [value for value in line.rstrip("\n").split("\t") if value]

    def request(self, *words: object) -> list[str]:
        print(*words, sep="\t", file=self.process.stdin, flush=True)
        return self.response()

    def fail_over(self) -> None:
        """Shuts the active NameNode down, activates the other, and restarts the first as its standby."""
        self.request("failover")

    def rows(self, path: str) -> list[str]:
        """The lines of a file, or of the visible files below a directory."""
        return self.request("rows", path)

    def paths(self, path: str) -> list[str]:
        """All files and directories below a directory."""
        return self.request("paths", path)

    def blocks(self, path: str) -> dict[int, list[DataNode]]:
        """The ids of a file's blocks or block groups, each with its DataNodes."""
        by_port = {str(node.port): node for node in self.datanodes}
        blocks = [description.split() for description in self.request("blocks", path)]
        return {int(block): [by_port[port] for port in ports] for block, *ports in blocks}
