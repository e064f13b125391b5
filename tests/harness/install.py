"""Installs third-party servers and clients on demand, into $FOREIGN_DIR or, as root, from Debian's packages.

Each component has one idempotent installer. A test names its components with the `needs` marker, or requests a server
fixture of the same name. A component that cannot be installed skips exactly those tests.
"""

import fcntl
import functools
import glob
import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from harness.paths import FOREIGN, KEEPER_SCRIPTS, REST_SCRIPTS, ROOT

# Package servers fail now and then.
DOWNLOAD_ATTEMPTS = 3
RETRY_DELAY_S = 10
COMMAND_TIMEOUT_S = 1200

FLINK_VERSION = "2.3.0"
OLD_FLINK_VERSION = "1.20.1"
HADOOP_VERSION = "3.5.0"
ICEBERG_VERSION = "1.10.1"
HIVE_VERSIONS = {3: "3.1.3", 4: "4.0.1"}
PGJDBC_VERSION = "42.7.15"
DATABASE_DRIVERS = ("psycopg2-binary", "PyMySQL==1.2.4")
CONNECTOR_JARS = FOREIGN / "connector-jars"
JAVA_17_PATTERN = "/usr/lib/jvm/java-17-openjdk-*/bin/javac"
# The newest Python that both releases of PyFlink support.
PYFLINK_PYTHON_VERSION = "3.11"
# Creates a network namespace, for an unprivileged user inside a user namespace.
UNSHARE = ["unshare", *([] if os.getuid() == 0 else ["--user", "--map-root-user"]), "--net"]


class Unavailable(Exception):
    """A component cannot be installed on this machine."""


def run(*command: object, attempts: int = DOWNLOAD_ATTEMPTS) -> None:
    words = [str(word) for word in command]
    environment = os.environ | {"FOREIGN_DIR": str(FOREIGN), "DEBIAN_FRONTEND": "noninteractive"}
    for attempt in range(attempts):
        time.sleep(RETRY_DELAY_S if attempt else 0)
        try:
            done = subprocess.run(words, check=False, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                                  stderr=subprocess.STDOUT, text=True, timeout=COMMAND_TIMEOUT_S)
        except (OSError, subprocess.TimeoutExpired) as error:
            raise Unavailable(str(error)) from error
        if done.returncode == 0:
            return
    raise Unavailable(f"`{' '.join(words)}` failed: {' '.join(done.stdout.split())[-300:]}")


def debian(program: str, *packages: str) -> None:
    """Installs the packages unless `program` exists: a name on the PATH, or an absolute glob pattern."""
    if glob.glob(program) if program.startswith("/") else shutil.which(program):
        return
    if os.getuid() != 0:
        raise Unavailable(f"{program} is missing: install {' '.join(packages)}")
    apt = ["apt-get", "-qq", "-o", "Acquire::Retries=5", "-o", "DPkg::Lock::Timeout=300"]
    run(*apt, "update")
    run(*apt, "install", "-y", "--no-install-recommends", *packages)


def conda(name: str, *packages: str) -> None:
    prefix = FOREIGN / name
    if not (prefix / "complete").exists():
        if not shutil.which("micromamba"):
            raise Unavailable("it comes from conda-forge, and micromamba is not on the PATH")
        shutil.rmtree(prefix, ignore_errors=True)
        run("micromamba", "create", "-y", "-q", "-p", prefix, "-c", "conda-forge", *packages)
        (prefix / "complete").touch()


def old_python_path(version: str) -> Path:
    return FOREIGN / f"python{version}/bin/python"


def old_python(version: str) -> Path:
    """Installs a Python for a program that does not run on the project's, and returns its interpreter."""
    conda(f"python{version}", f"python={version}", "pip")
    return old_python_path(version)


def jdk() -> None:
    debian("javac", "default-jdk-headless")


def java17() -> None:
    debian(JAVA_17_PATTERN, "openjdk-17-jdk-headless")


def java17_home() -> Path:
    return Path(glob.glob(JAVA_17_PATTERN)[0]).parents[1]


def maven(*arguments: object) -> None:
    debian("mvn", "maven")
    run("mvn", "-q", "-B", *arguments)


def maven_jar(directory: Path, artifact: str) -> None:
    """Downloads `group:name:version` without its dependencies."""
    _, name, version = artifact.split(":")
    if not (directory / f"{name}-{version}.jar").exists():
        maven("dependency:copy", f"-Dartifact={artifact}", f"-DoutputDirectory={directory}")


def maven_classpath(marker: Path, directory: Path, *artifacts: str) -> None:
    """Downloads each `group:name:version[:classifier]` with its dependencies, unless the marker file exists."""
    if marker.exists():
        return
    tags = ("groupId", "artifactId", "version", "classifier")
    fields = ("".join(f"<{tag}>{value}</{tag}>" for tag, value in zip(tags, artifact.split(":"), strict=False)) for artifact in artifacts)
    dependencies = "".join(f"<dependency>{each}</dependency>" for each in fields)
    directory.mkdir(parents=True, exist_ok=True)
    pom = marker.with_name("pom.xml")
    pom.write_text("<project><modelVersion>4.0.0</modelVersion><groupId>streamkeeper</groupId><artifactId>tests</artifactId>"
                   f"<version>1</version><dependencies>{dependencies}</dependencies></project>")
    maven("-f", pom, "dependency:copy-dependencies", f"-DoutputDirectory={directory}")
    marker.touch()


def kafka() -> None:
    jdk()
    maven_classpath(FOREIGN / "kafka/complete-4.4.0", FOREIGN / "kafka/lib", "org.apache.kafka:kafka_2.13:4.4.0")


def flink_cdc_composer() -> None:
    """Flink CDC's pipeline runtime and MySQL source, with an embedded Flink."""
    jdk()
    home = FOREIGN / "flink-cdc-composer"
    for name in ("cli", "composer", "pipeline-connector-mysql"):
        maven_jar(home / "cdc", f"org.apache.flink:flink-cdc-{name}:3.2.0")
    flink = (f"org.apache.flink:flink-{name}:{OLD_FLINK_VERSION}" for name in ("clients", "connector-base", "table-runtime", "table-api-java-bridge"))
    maven_classpath(home / "complete-3.2.0", home / "lib", *flink, "org.apache.flink:flink-cdc-runtime:3.2.0", "mysql:mysql-connector-java:8.0.28")


def flink_cdc_runtime() -> None:
    """The transform operator of the newest Flink CDC. Maven Central lacks the composer of this version."""
    jdk()
    home = FOREIGN / "flink-cdc-runtime"
    maven_classpath(home / "complete-3.6.0", home / "3.6.0", *(f"org.apache.flink:flink-{name}" for name in (
        "cdc-runtime:3.6.0-2.2", "cdc-common:3.6.0-2.2", "cdc-flink2-compat:3.6.0-2.2", "streaming-java:2.2.0", "table-runtime:2.2.0")))


def schema_registry() -> None:
    jdk()
    home = FOREIGN / "registry"
    if not any(home.glob("*-runner.jar")):
        maven("dependency:copy", "-Dartifact=io.apicurio:apicurio-registry-app:2.3.1.Final:tar.gz:all", f"-DoutputDirectory={home}")
        with tarfile.open(next(home.glob("*.tar.gz"))) as archive:
            archive.extractall(home, filter="data")


def hive(major: int) -> None:
    """The standalone metastore, with Hadoop's client and PostgreSQL's driver."""
    pgjdbc()
    home = FOREIGN / "hive"
    version = HIVE_VERSIONS[major]
    hadoop = [f"org.apache.hadoop:hadoop-client-{module}:{HADOOP_VERSION}" for module in ("api", "runtime")]
    maven_classpath(home / "complete-hadoop", home / "hadoop", *hadoop, "commons-logging:commons-logging:1.2", "commons-cli:commons-cli:1.5.0",
                    "commons-collections:commons-collections:3.2.2", "commons-io:commons-io:2.16.1", "javax.servlet:javax.servlet-api:3.1.0",
                    "org.apache.httpcomponents:httpclient:4.5.13", "com.google.code.gson:gson:2.10.1")
    maven_jar(home / "hadoop", f"org.apache.hadoop:hadoop-hdfs:{HADOOP_VERSION}")
    if not (home / f"complete-{version}").exists():
        name = "hive-standalone-metastore" if major == 3 else "hive-standalone-metastore-server"
        maven("dependency:copy", f"-Dartifact=org.apache.hive:{name}:{version}:tar.gz:bin", f"-DoutputDirectory={home}")
        with tarfile.open(home / f"{name}-{version}-bin.tar.gz") as archive:
            archive.extractall(home, filter="data")
        (home / f"complete-{version}").touch()


def iceberg_catalogs() -> None:
    """What Iceberg's Java library needs for its Hive and JDBC catalogs."""
    iceberg()
    hive(3)
    client = [f"org.apache.{name}:{HIVE_VERSIONS[3]}" for name in ("hive:hive-common", "hive:hive-serde", "hive.shims:hive-shims-common")]
    for artifact in (f"org.apache.iceberg:iceberg-hive-metastore:{ICEBERG_VERSION}", "mysql:mysql-connector-java:8.0.28", *client):
        maven_jar(FOREIGN / "hive/client", artifact)


def iceberg() -> None:
    jdk()
    maven_classpath(
        FOREIGN / f"iceberg/complete-{ICEBERG_VERSION}",
        FOREIGN / "iceberg/lib",
        f"org.apache.iceberg:iceberg-core:{ICEBERG_VERSION}",
        f"org.apache.iceberg:iceberg-core:{ICEBERG_VERSION}:tests",
        f"org.apache.iceberg:iceberg-data:{ICEBERG_VERSION}",
        f"org.apache.iceberg:iceberg-parquet:{ICEBERG_VERSION}",
        "org.apache.parquet:parquet-avro:1.16.0",
        f"org.apache.hadoop:hadoop-client-api:{HADOOP_VERSION}",
        f"org.apache.hadoop:hadoop-client-runtime:{HADOOP_VERSION}",
        "org.eclipse.jetty:jetty-servlet:11.0.26",
    )


def hdfs() -> None:
    jdk()
    hadoop = [f"org.apache.hadoop:hadoop-client-{module}:{HADOOP_VERSION}" for module in ("api", "runtime", "minicluster")]
    maven_classpath(FOREIGN / f"hdfs/complete-{HADOOP_VERSION}", FOREIGN / "hdfs/lib", *hadoop, "junit:junit:4.13.2", "org.mockito:mockito-core:4.11.0")


def flink() -> None:
    jdk()
    run(REST_SCRIPTS / "setup.sh", "flink", attempts=1)


def old_flink() -> None:
    home = FOREIGN / f"flink-{OLD_FLINK_VERSION}"
    maven_classpath(home / "complete", home, f"org.apache.flink:flink-table-runtime:{OLD_FLINK_VERSION}")


def pip_target(name: str, *arguments: str) -> None:
    """Installs exactly the named packages, for PyFlink's Python, into a directory of their own."""
    python = old_python(PYFLINK_PYTHON_VERSION)
    target = FOREIGN / name
    if not (target / "complete").exists():
        shutil.rmtree(target, ignore_errors=True)
        run(python, "-m", "pip", "install", "-q", "--timeout", 60, "--no-cache-dir", "--no-compile", "--no-deps", "--target", target, *arguments)
        (target / "complete").touch()


def old_pyflink() -> None:
    jdk()
    packages = [f"{name}=={OLD_FLINK_VERSION}" for name in ("apache-flink", "apache-flink-libraries")]
    pip_target(f"pyflink-{OLD_FLINK_VERSION}", "--only-binary", "apache-flink", *packages, "avro-python3==1.10.2")


def pyflink_dependencies() -> None:
    """Installs what a PyFlink program imports, in versions that both releases accept. Only Flink's own runtime needs Beam."""
    pinned = ["py4j==0.10.9.7", "cloudpickle==2.2.1", "numpy==1.24.4", "pandas==2.2.3", "pyarrow==11.0.0"]
    pip_target("pyflink-dependencies", *pinned, "avro", "python-dateutil", "pytz", "ruamel.yaml", "six", "typing_extensions", "tzdata")


def beam(flink_version: str, *pinned: str) -> None:
    """Installs Apache Beam, in which a release of Flink runs Python UDFs. It adds to `pyflink_dependencies`."""
    common = ["crcmod", "dill==0.3.1.1", "fastavro", "fasteners", "grpcio", "httplib2==0.22.0", "objsize==0.6.1", "pyparsing", "regex", "zstandard"]
    requests = ["requests", "certifi", "charset-normalizer", "idna", "urllib3"]
    # Later releases of setuptools lack `pkg_resources`.
    others = ["packaging", "proto-plus==1.27.1", "pyyaml", "setuptools<81", "sortedcontainers"]
    pip_target(f"beam-{flink_version}", *pinned, *common, *requests, *others)


def scala() -> None:
    jdk()
    artifacts = ["org.scala-lang:scala-compiler:2.12.21", f"org.apache.flink:flink-table-api-scala_2.12:{FLINK_VERSION}"]
    for artifact in [*artifacts, "org.scala-lang:scala-library:2.12.21", "org.scala-lang:scala-reflect:2.12.21"]:
        maven_jar(FOREIGN / "scala", artifact)


def java_modules() -> None:
    """Builds the JARs of `java/`, unless they are newer than their sources."""
    project = ROOT / "java"
    modules = [pom.parent for pom in project.glob("*/pom.xml")]
    jars = [module / f"target/streamkeeper-{module.name}.jar" for module in modules]
    sources = [*project.glob("**/pom.xml"), *project.glob("*/src/main/**/*")]
    changed = max(source.stat().st_mtime for source in sources if "target" not in source.relative_to(project).parts)
    if not all(jar.exists() and jar.stat().st_mtime >= changed for jar in jars):
        jdk()
        maven("-f", project, "package", "-Dmaven.test.skip", "-Dmaven.jar.forceCreation")
    # The binary under test may be outside the checkout.
    os.environ["STREAMKEEPER_JARS"] = str(project)


def flink_gateway() -> None:
    flink()
    maven_jar(FOREIGN / "flink/gateway", f"org.apache.flink:flink-sql-gateway:{FLINK_VERSION}")


def old_flink_kafka() -> None:
    """An embeddable Flink 1 with its SQL planner and the Kafka connector."""
    jdk()
    home = FOREIGN / f"flink-kafka-{OLD_FLINK_VERSION}"
    modules = ["clients", "streaming-java", "connector-base", "connector-files", "json", "table-api-java-bridge", "table-planner-loader", "table-runtime"]
    artifacts = [f"org.apache.flink:flink-{module}:{OLD_FLINK_VERSION}" for module in modules]
    maven_classpath(home / "complete", home, "org.apache.flink:flink-connector-kafka:3.4.0-1.20", *artifacts)


def flink_jdbc() -> None:
    # Installing Flink clears its directory, so it comes first.
    flink()
    for artifact in (f"org.apache.flink:flink-sql-jdbc-driver-bundle:{FLINK_VERSION}", "org.slf4j:slf4j-api:1.7.36"):
        maven_jar(FOREIGN / "flink/jdbc", artifact)


def connector_jar(name: str, *artifacts: str) -> None:
    maven_classpath(CONNECTOR_JARS / name / f"complete-{artifacts[0].split(':')[-1]}", CONNECTOR_JARS / name, *artifacts)


def released_connector(name: str, artifact: str) -> None:
    """Downloads a connector's JAR, unless its directory has JARs: these may also be built from the connector's source."""
    if not any((CONNECTOR_JARS / name).glob("*.jar")):
        maven_jar(CONNECTOR_JARS / name, artifact)


def paimon_jars() -> None:
    """Paimon for Flink 1.20, and the Hadoop classes that it needs even for a local warehouse."""
    hadoop = [f"org.apache.hadoop:hadoop-client-{module}:{HADOOP_VERSION}" for module in ("api", "runtime")]
    for artifact in ("org.apache.paimon:paimon-flink-1.20:1.2.0", *hadoop, "commons-logging:commons-logging:1.2"):
        maven_jar(CONNECTOR_JARS / "paimon", artifact)


def fluss() -> None:
    maven_jar(CONNECTOR_JARS / "fluss", "org.apache.fluss:fluss-flink-1.20:0.9.1-incubating")
    maven_jar(FOREIGN / "fluss", "org.apache.fluss:fluss-server:0.9.1-incubating")


def virtual_environment(name: str, *packages: str, python: Path | str = sys.executable) -> None:
    """Installs a Python application into `NAME-venv`, apart from the tests' own packages."""
    venv = FOREIGN / f"{name}-venv"
    marker = venv / "complete"
    if not marker.exists() or marker.read_text() != " ".join(packages):
        run(python, "-m", "venv", "--clear", venv)
        run(venv / "bin/pip", "install", "-q", "--timeout", 60, "--no-compile", *packages)
        marker.write_text(" ".join(packages))


def dbt() -> None:
    # The adapter does not start on Python 3.11 or later.
    virtual_environment("dbt", "dbt-flink-adapter==1.3.11", python=old_python("3.10"))


def dbt_postgres() -> None:
    # The latest dbt-core downloads its parser from GitHub during the installation.
    virtual_environment("dbt-postgres", "dbt-core==1.10.23", "dbt-postgres==1.9.1", python=old_python("3.11"))


def superset() -> None:
    # Superset imports `rich` and `cachetools` without requiring them, and fails with later versions of its caches.
    packages = ["apache-superset==6.1.0", *DATABASE_DRIVERS, "rich", "cachetools", "flask-caching==2.3.1", "cachelib==0.13.0"]
    virtual_environment("superset", *packages, python=old_python("3.11"))


def sqllogictest() -> None:
    if not (FOREIGN / "sqllogictest/bin/sqllogictest").exists():
        run("cargo", "install", "--quiet", "--debug", "--locked", "--root", FOREIGN / "sqllogictest", "sqllogictest-bin@0.29.1")


def pgjdbc() -> None:
    jdk()
    maven_jar(FOREIGN / "postgres", f"org.postgresql:postgresql:{PGJDBC_VERSION}")


def postgres18() -> None:
    conda("postgres18", "postgresql=18")
    # Under root the server runs as another user, which cannot reach a directory such as /root.
    if os.getuid() == 0:
        run("runuser", "-u", "nobody", "--", FOREIGN / "postgres18/bin/postgres", "--version", attempts=1)


def node_postgres() -> None:
    debian("npm", "nodejs", "npm")
    if not (FOREIGN / "postgres/node_modules/pg").exists():
        run("npm", "install", "--silent", "--prefix", FOREIGN / "postgres", "pg@8.23.1")


def azurite() -> None:
    debian("npm", "nodejs", "npm")
    # Later versions send telemetry by default, or need a newer Node.js than Debian's.
    if not (FOREIGN / "azurite/node_modules/.bin/azurite-blob").exists():
        run("npm", "install", "--silent", "--ignore-scripts", "--prefix", FOREIGN / "azurite", "azurite@3.33.0")


def kubectl() -> None:
    if not shutil.which("kubectl"):
        conda("kubectl", "kubernetes-client")


def mariadb() -> None:
    debian("mariadb-install-db", "mariadb-server-core")
    debian("mariadb", "mariadb-client-core")


def netns() -> None:
    debian("ip", "iproute2")
    run(*UNSHARE, "true", attempts=1)


def simulator() -> None:
    kernel = tuple(map(int, re.findall(r"\d+", platform.release())[:2]))
    if (platform.system(), platform.machine()) != ("Linux", "x86_64") or kernel < (6, 6):
        raise Unavailable("it needs Linux 6.6 on x86-64")
    run(*UNSHARE, "--pid", "--fork", "--mount-proc", "grep", "user_notif", "/proc/sys/kernel/seccomp/actions_avail", attempts=1)


COMPONENTS: dict[str, Callable[[], None]] = {
    "airflow": lambda: virtual_environment("airflow", "apache-airflow==3.4.1", *DATABASE_DRIVERS, "asyncpg", "aiomysql"),
    "azurite": azurite,
    "beam": lambda: beam(FLINK_VERSION, "apache-beam==2.61.0", "protobuf==5.29.5"),
    "bouncy-castle": lambda: maven_jar(FOREIGN / "hdfs/crypto", "org.bouncycastle:bcprov-jdk18on:1.78.1"),
    "busybox": lambda: debian("busybox", "busybox"),
    "chromium": lambda: run(REST_SCRIPTS / "setup.sh", "chromium", attempts=1),
    "dbt": dbt,
    "dbt-postgres": dbt_postgres,
    "doris-jar": lambda: released_connector("doris", "org.apache.doris:flink-doris-connector-1.20:25.0.0"),
    "flink": flink,
    "flink-cdc-composer": flink_cdc_composer,
    "flink-cdc-runtime": flink_cdc_runtime,
    "flink-gateway": flink_gateway,
    "flink-jdbc": flink_jdbc,
    "fluss": fluss,
    "hdfs": hdfs,
    "hive3": lambda: hive(3),
    "hive4": lambda: hive(4),
    "http-jar": lambda: connector_jar("http", "com.getindata:flink-http-connector:0.25.0"),
    "iceberg": iceberg,
    "iceberg-catalogs": iceberg_catalogs,
    "jdbc-jar": lambda: connector_jar("jdbc", "org.apache.flink:flink-connector-jdbc-postgres:4.1.0-2.2"),
    "kafka-jar": lambda: maven_jar(CONNECTOR_JARS / "kafka", "org.apache.flink:flink-sql-connector-kafka:5.0.0-2.2"),
    "java-modules": java_modules,
    "java17": java17,
    "jdk": jdk,
    "kafka": kafka,
    "kdc": lambda: debian("/usr/sbin/kadmin.local", "krb5-kdc", "krb5-admin-server"),
    "kubectl": kubectl,
    "mariadb": mariadb,
    "mdbook": lambda: conda("mdbook", "mdbook=0.5.2"),
    "mongodb": lambda: conda("mongodb", "mongodb=8.0"),
    "mongodb-cdc-jar": lambda: released_connector("mongodb-cdc", "org.apache.flink:flink-sql-connector-mongodb-cdc:3.5.0"),
    "mongodb-jar": lambda: released_connector("mongodb", "org.apache.flink:flink-sql-connector-mongodb:2.0.0-1.20"),
    "mysql": lambda: conda("mysql8", "mysql-server=8.4", "mysql-client=8.4"),
    "new-paimon-jar": lambda: released_connector("new-paimon", "org.apache.paimon:paimon-flink-2.0:2.0.0"),
    "nft": lambda: debian("nft", "nftables"),
    "netns": netns,
    "node-postgres": node_postgres,
    "old-beam": lambda: beam(OLD_FLINK_VERSION, "apache-beam==2.48.0", "protobuf==4.23.4"),
    "old-jdbc-jar": lambda: released_connector("old-jdbc", "org.apache.flink:flink-connector-jdbc:3.3.0-1.20"),
    "old-flink": old_flink,
    "old-flink-kafka": old_flink_kafka,
    "old-pyflink": old_pyflink,
    "opensearch": lambda: conda("opensearch", "opensearch=3.5"),
    "paimon-jar": paimon_jars,
    "pgbouncer": lambda: debian("pgbouncer", "pgbouncer"),
    "pgjdbc": pgjdbc,
    "postgres": lambda: debian("/usr/lib/postgresql/*/bin/initdb", "postgresql"),
    "postgres-cdc-jar": lambda: released_connector("postgres-cdc", "org.apache.flink:flink-sql-connector-postgres-cdc:3.2.0"),
    "postgres18": postgres18,
    "psql": lambda: debian("psql", "postgresql-client"),
    "pyflink-dependencies": pyflink_dependencies,
    "rest-clients": lambda: run(REST_SCRIPTS / "setup.sh", "clients", attempts=1),
    "scala": scala,
    "schema-registry": schema_registry,
    "simulator": simulator,
    "sqllogictest": sqllogictest,
    "starrocks-jar": lambda: released_connector("starrocks", "com.starrocks:flink-connector-starrocks:1.2.10_flink-1.19"),
    "superset": superset,
    "wagtail": lambda: virtual_environment("wagtail", "wagtail==8.1.1", *DATABASE_DRIVERS),
    "zookeeper": lambda: run(KEEPER_SCRIPTS / "setup.sh", attempts=1),
}


@contextmanager
def install_lock() -> Iterator[None]:
    """Serializes installers across pytest workers."""
    FOREIGN.mkdir(parents=True, exist_ok=True)
    with open(FOREIGN / "install.lock", "w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


@functools.cache
def install(component: str) -> str | None:
    """Installs a component. Returns the reason if that is impossible."""
    try:
        with install_lock():
            COMPONENTS[component]()
    except Unavailable as error:
        return f"cannot install {component}: {error}"
    return None
