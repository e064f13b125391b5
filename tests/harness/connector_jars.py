"""Flink installations and connector JARs for the tests of JVM workers."""

import subprocess
import zipfile
from pathlib import Path

import psutil

from harness.install import CONNECTOR_JARS, OLD_FLINK_VERSION
from harness.paths import FOREIGN, PROGRAMS

FLINK = FOREIGN / "flink/pyflink"
OLD_FLINK = FOREIGN / f"pyflink-{OLD_FLINK_VERSION}/pyflink"


def settings(*jars: Path, flink: Path = FLINK, forced: str = "") -> str:
    """The statements that add the JARs. Their JVMs compile little, which halves the cost of a short job."""
    keys = {"java.flink-jars": flink, "java.connectors": forced, "java.options": "-XX:TieredStopAtLevel=1", "table.local-time-zone": "UTC"}
    return "".join(f"SET '{key}' = '{value}';\n" for key, value in keys.items()) + "".join(f"ADD JAR '{jar}';\n" for jar in jars)


def downloaded(connector: str) -> list[Path]:
    return sorted((CONNECTOR_JARS / connector).glob("*.jar"))


def compile_ledger(directory: Path, flink: Path = FLINK) -> Path:
    """Builds the JAR of `programs/Ledger.java` against a Flink installation."""
    source = directory / "Ledger.java"
    text = (PROGRAMS / "Ledger.java").read_text()
    source.write_text(text if flink == FLINK else text.replace(".legacy.", "."))
    return compile_jar(source, directory / "ledger.jar", flink, [f"com.acme.Ledger{nested}" for nested in ("", "$Reversed", "$Unshared", "$Lines")])


def compile_shelf(directory: Path) -> Path:
    """Builds the JAR of `programs/Shelf.java`, which runs on each version of Flink."""
    return compile_jar(PROGRAMS / "Shelf.java", directory / "shelf.jar", FLINK, ["com.acme.Shelf"])


def compile_jar(source: Path, jar: Path, flink: Path, factories: list[str]) -> Path:
    classes = jar.with_suffix(".classes")
    subprocess.run(["javac", "-J-XX:TieredStopAtLevel=1", "-proc:none", "-cp", f"{flink}/lib/*", "-d", classes, source], check=True, capture_output=True)
    with zipfile.ZipFile(jar, "w") as archive:
        archive.writestr("META-INF/services/org.apache.flink.table.factories.Factory", "\n".join(factories))
        for file in classes.rglob("*.class"):
            archive.write(file, file.relative_to(classes))
    return jar


def jvms(pid: int) -> list[psutil.Process]:
    """The JVM workers that a process has started."""
    return psutil.Process(pid).children()


def is_alive(process: psutil.Process) -> bool:
    try:
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False
