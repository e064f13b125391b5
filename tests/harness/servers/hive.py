"""Apache Hive's standalone metastore on 127.0.0.1, with its tables in PostgreSQL."""

import subprocess
from pathlib import Path

from harness.checks import check, is_listening, until
from harness.install import HIVE_VERSIONS
from harness.paths import FOREIGN, PROGRAMS
from harness.servers.postgres import Postgres
from server import free_port

JAVA = ["java", "-Xmx400m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]


def hive_home(major: int) -> Path:
    return FOREIGN / f"hive/apache-hive-metastore-{HIVE_VERSIONS[major]}-bin"


class Metastore:
    """The directory has the `hive-site.xml` of both the server and its clients."""

    def __init__(self, directory: str, postgres: Postgres, major: int, properties: dict[str, object] | None = None) -> None:
        self.major = major
        self.port = free_port()
        self.uri = f"thrift://127.0.0.1:{self.port}"
        self.directory = Path(directory, f"hive{self.port}")
        self.process: subprocess.Popen[bytes] | None = None

        database = self.directory.name
        postgres.ask(f"CREATE DATABASE {database}")
        minor = HIVE_VERSIONS[major].rsplit(".", 1)[0]
        schema = hive_home(major) / f"scripts/metastore/upgrade/postgres/hive-schema-{minor}.0.postgres.sql"
        subprocess.run([*postgres.psql(), "-q1", "-v", "ON_ERROR_STOP=1", "-d", database, "-f", schema], check=True, capture_output=True)

        site = {
            "javax.jdo.option.ConnectionURL": f"jdbc:postgresql://127.0.0.1:{postgres.port}/{database}",
            "javax.jdo.option.ConnectionDriverName": "org.postgresql.Driver",
            "javax.jdo.option.ConnectionUserName": postgres.user,
            "datanucleus.connectionPool.maxPoolSize": 4,
            "hive.metastore.uris": f"thrift://localhost:{self.port}",
            "hive.metastore.warehouse.dir": f"file:{self.directory}/warehouse",
            "metastore.thrift.bind.host": "127.0.0.1",
            # The defaults need Hive's query engine.
            "metastore.expression.proxy": "org.apache.hadoop.hive.metastore.DefaultPartitionExpressionProxy",
            "metastore.task.threads.always": "org.apache.hadoop.hive.metastore.events.EventCleanerTask",
        } | (properties or {})
        entries = "".join(f"<property><name>{name}</name><value>{value}</value></property>\n" for name, value in site.items())
        self.directory.mkdir()
        for name in ("hive-site.xml", "core-site.xml"):
            (self.directory / name).write_text(f"<configuration>\n{entries}</configuration>\n")

    def start(self, *java_options: str) -> None:
        class_path = f"{self.directory}:{FOREIGN}/postgres/*:{hive_home(self.major)}/lib/*:{FOREIGN}/hive/hadoop/*"
        main = [f"{PROGRAMS}/LoopbackMetastore.java"] if self.major == 3 else ["org.apache.hadoop.hive.metastore.HiveMetaStore", "-p"]
        with open(self.directory / "log", "a") as log:
            process = subprocess.Popen([*JAVA, *java_options, "-cp", class_path, *main, str(self.port)], stdout=log, stderr=log, cwd=self.directory)
        self.process = process
        until("the metastore", lambda: process.poll() is not None or is_listening(self.port), 300)
        check(process.poll() is None, f"the metastore has ended: see {self.directory}/log")

    def stop(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()
