"""Flink installations and connector JARs for the tests of JVM workers."""

import contextlib
import random
import subprocess
import time
import zipfile
from pathlib import Path

import psutil

from harness.checks import until
from harness.install import CONNECTOR_JARS, OLD_FLINK_VERSION
from harness.jobs.job import Job, wait_for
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


def compile_routed(directory: Path) -> Path:
    return compile_jar(PROGRAMS / "Routed.java", directory / "routed.jar", FLINK, ["com.acme.Routed$In", "com.acme.Routed$Out"])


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


def latest_checkpoint(job: Job) -> list[bytes]:
    return [pointer.read_bytes() for pointer in Path(job.checkpoints).glob("*/_latest")]


def await_checkpoints(job: Job, count: int) -> None:
    for _ in range(count):
        before = latest_checkpoint(job)
        wait_for(lambda: latest_checkpoint(job) != before, "a checkpoint completes", job)  # noqa: B023


def kill_and_rescale(job: Job, faults: int, seed: int, parallelism: int) -> None:
    """Kills one of the job's JVMs, or the job's process, which then restarts with another parallelism."""
    rng, command = random.Random(seed), job.command
    job.start()
    for fault in range(faults):
        # The second checkpoint begins after the restart, whatever was in flight at the fault.
        await_checkpoints(job, 2)
        time.sleep(rng.uniform(0, 0.3))
        assert job.process is not None
        workers = jvms(job.process.pid)
        assert workers
        if fault % 2:
            with contextlib.suppress(psutil.NoSuchProcess):
                # The first may be the planner's.
                rng.choice(sorted(workers, key=psutil.Process.create_time)[-parallelism:] if fault % 4 == 1 else workers).kill()
            continue
        job.kill()
        until("no JVM outlives its process", lambda: not any(map(is_alive, workers)))  # noqa: B023
        parallelism = rng.choice([other for other in (1, 2, 3) if other != parallelism])
        job.command = [*command, "-p", str(parallelism)]
        job.start()
